//! [`Ctx`], the execution context of a data command.
//!
//! A handler has no access to clients, sockets or the AOF. The handler records each write in the change log
//! of the keyspace, and sets [`Propagate`] to control what the AOF and replicas receive.

use super::cluster_scope::KeyFilter;
use super::error::CmdError;
use crate::budget::{Budget, Exceeded};
use crate::keyspace::change_log::Subscribers;
use crate::keyspace::listing::ReadableKeys;
use crate::keyspace::room::{Eviction, PropagatedCopies};
use crate::keyspace::{HashedKey, Keyspace};
use crate::resp::{Args, OwnedArgs, Reply};
use crate::search::Catalog;
use crate::value::list;
use crate::value::string;
use aikv_collections::dict::PREFETCH_BATCH_SIZE;
use aikv_collections::hash::hash_key;
use aikv_config::ClusterVersion;
use aikv_config::Config;
use std::ops::Range;

/// Approximate size of the keywords, numbers and framing of a propagated command.
const PROPAGATED_COMMAND_BYTES: usize = 160;
/// A smaller value may push the used memory above `maxmemory`, as any write can.
const LARGE_VALUE_BYTES: usize = 1 << 20;

/// How a command is propagated to the AOF and to replicas.
#[derive(Default)]
pub enum Propagate {
    /// Propagate the original command if it changed the dataset.
    #[default]
    Verbatim,
    /// Propagate the original command even if it changed nothing (FLUSHALL).
    Always,
    /// Propagate these commands instead, in order, if the command changed the dataset.
    As(Vec<OwnedArgs>),
    /// Propagate these commands instead, even if the command did not increment the dirty counter.
    AlwaysAs(Vec<OwnedArgs>),
    /// Do not propagate.
    Never,
}

impl Propagate {
    /// Propagates `commands` instead of the original command. If this method was called before, `commands`
    /// follow the commands from the earlier calls.
    pub fn extend(&mut self, commands: impl IntoIterator<Item = OwnedArgs>) {
        match self {
            Propagate::As(earlier) => earlier.extend(commands),
            _ => *self = Propagate::As(commands.into_iter().collect()),
        }
    }
}

/// The execution context of a data command: everything that its handler may access.
pub struct Ctx<'a> {
    /// All databases of the server.
    pub ks: &'a mut Keyspace,
    /// The search indexes.
    pub search: &'a mut Catalog,
    /// Index of the selected database.
    pub db: usize,
    /// The arguments, including the command name at index 0.
    pub args: Args<'a>,
    /// The buffer to which the handler appends its reply.
    pub reply: &'a mut Reply,
    /// The current option values.
    pub config: &'a Config,
    /// The command name from the spec, for error messages.
    pub name: &'static str,
    /// The form in which a write is propagated. Verbatim unless the handler changes this field.
    pub propagate: Propagate,
    /// True if a script called the command. Unordered results must then be made deterministic.
    pub in_script: bool,
    /// True if the handler may return `Outcome::Defer`.
    pub may_defer: bool,
    /// True if the client has already sent a further request. Valid only with `TOUCHES_ARBITRARY_KEYS`.
    pub is_pipelined: bool,
    /// True while a task runs inside a transaction or script, so that all clients wait until the task ends.
    pub is_nested_task: bool,
    /// True if the transaction or script of this command has already written.
    pub follows_write: bool,
    /// True if the ACL user may read every key. The BY and GET options of SORT require this.
    pub reads_all_keys: bool,
    /// True if the command comes from the AOF, the primary or an import source. Such a command was already
    /// validated when it first ran.
    pub is_applying: bool,
    /// The memory and work that the request may still use.
    pub budget: &'a Budget,
    /// The key hash computed during prefetching.
    pub hash_hint: KeyHashHint,
    /// In a sharded cluster, selects the keys that this shard's partial result may include. The filter is
    /// present only if the shard may also hold keys that belong in another partial result.
    pub key_filter: Option<&'a KeyFilter>,
    /// Selects the keys that the ACL user may read. The filter is present only if the user lacks read access
    /// to some keys, and only in a `LISTS_KEYS` command or in the task of a `READS_OTHER_KEYS` command.
    pub readable_keys: Option<&'a ReadableKeys>,
}

/// The hash of one key argument, computed during prefetching so that the command need not compute it again.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyHashHint {
    /// Index of the argument, or 0 if no hash was computed.
    pub index: u32,
    /// The hash of the key's bytes.
    pub hash: u64,
}

impl<'a> Ctx<'a> {
    /// Creates the context for one call of the command `name` on database `db`.
    #[expect(clippy::too_many_arguments, reason = "each argument borrows another part of the server")]
    pub fn new(
        ks: &'a mut Keyspace,
        search: &'a mut Catalog,
        db: usize,
        args: Args<'a>,
        reply: &'a mut Reply,
        config: &'a Config,
        budget: &'a Budget,
        name: &'static str,
    ) -> Self {
        let propagate = Propagate::Verbatim;
        Ctx {
            ks,
            search,
            db,
            args,
            reply,
            config,
            name,
            propagate,
            in_script: false,
            may_defer: false,
            is_pipelined: false,
            is_nested_task: false,
            follows_write: false,
            reads_all_keys: true,
            is_applying: false,
            budget,
            hash_hint: KeyHashHint::default(),
            key_filter: None,
            readable_keys: None,
        }
    }

    /// Runs a handler with rearranged arguments. Each key must have the same index in `args` as in the
    /// original arguments, because `hash_hint` identifies a key by its index.
    ///
    /// # Errors
    /// Returns the handler's error.
    pub fn with_args(&mut self, args: Args<'_>, handler: super::DataFn) -> super::CmdResult {
        let mut inner = Ctx {
            ks: &mut *self.ks,
            search: &mut *self.search,
            reply: &mut *self.reply,
            args,
            propagate: Propagate::Verbatim,
            ..*self
        };
        let result = handler(&mut inner);
        self.propagate = inner.propagate;
        result
    }

    /// Returns argument `i` as a key, reusing the hash from prefetching if there is one.
    #[inline(always)]
    pub fn key(&self, i: usize) -> HashedKey<'a> {
        /// Not inlined, to keep the code that is inlined into every handler small.
        #[inline(never)]
        fn hash_now(bytes: &[u8]) -> u64 {
            hash_key(bytes)
        }
        let bytes = self.args.get(i);
        HashedKey {
            bytes,
            hash: if i == self.hash_hint.index as usize { self.hash_hint.hash } else { hash_now(bytes) },
        }
    }

    /// Propagates `commands`, which may delete `key` and create it again, and then its blessing.
    pub fn propagate_rebuilt(&mut self, key: HashedKey<'_>, mut commands: Vec<OwnedArgs>) {
        if self.ks.is_blessed(self.db, key) {
            commands.push(OwnedArgs::from_slices(&crate::keyspace::blessed::bless_command(key.bytes)));
        }
        self.propagate = Propagate::As(commands);
    }

    /// Parses argument `i` as an integer.
    ///
    /// # Errors
    /// Fails unless the argument is a 64-bit integer in Redis' strict syntax.
    pub fn int(&self, i: usize) -> Result<i64, CmdError> {
        super::args::int(self.args.get(i))
    }

    /// Checks that all nodes can apply a newer `feature` of this command, such as an argument. Commands from
    /// a log or a primary always pass.
    ///
    /// # Errors
    /// Fails on a node whose cluster is below `version`.
    pub fn require_cluster_version(&self, version: ClusterVersion, feature: &str) -> Result<(), CmdError> {
        if self.is_applying {
            return Ok(());
        }
        super::error::check_cluster_version(self.ks.cluster_version, version, feature)
    }

    /// Returns the maximum length of a value in bytes. Commands from the AOF or the primary have no limit,
    /// because they passed the check when they first ran.
    pub fn max_value_bytes(&self) -> usize {
        if self.is_applying { usize::MAX } else { self.config.proto_max_bulk_len }
    }

    /// Like [`Budget::reserve`], for a new value whose size is a parameter, such as the capacity of a filter.
    /// A mistyped size must not evict every key or block all writes. As in Redis, `maxmemory` never stops a
    /// transaction or script that has written.
    ///
    /// # Errors
    /// Fails if the budget or `maxmemory` leaves no room.
    pub fn reserve_value(&self, bytes: usize) -> Result<(), Exceeded> {
        if bytes >= LARGE_VALUE_BYTES && !self.follows_write && !self.ks.has_room(bytes, Eviction::Allowed) {
            self.budget.exceed(Exceeded::Maxmemory)?;
        }
        self.budget.reserve(bytes)
    }

    /// Returns the Unix time in ms. The time stays constant for a whole command, transaction or script.
    pub fn now_ms(&self) -> i64 {
        self.ks.now_ms()
    }

    /// Returns the Unix time in ms at or before which keys and fields count as expired. See
    /// [`Keyspace::expiry_cutoff_ms`].
    #[inline]
    pub fn expiry_cutoff_ms(&self) -> i64 {
        self.ks.expiry_cutoff_ms()
    }

    /// Returns the encoding limits for lists.
    #[inline]
    pub fn list_limits(&self) -> list::QuicklistLimits {
        list::QuicklistLimits {
            fill: self.config.list_max_listpack_size,
            compress_depth: self.config.list_compress_depth,
            plain_threshold: self.ks.list_plain_threshold,
        }
    }

    /// Returns true if propagated commands have a consumer, such as the AOF or a replica. Otherwise a handler
    /// can skip building those commands.
    pub fn is_propagating(&self) -> bool {
        self.ks.changes.subscriptions.contains(Subscribers::PROPAGATION)
    }

    /// Returns the memory needed to propagate one command. `name_bytes` is the total length of the command's
    /// key and of its other name arguments, such as a consumer group name. A handler that propagates one
    /// command per element repeats the key each time, so it must reserve this amount per element.
    pub fn propagation_bytes(&self, name_bytes: usize) -> usize {
        self.rewritten_copies() * (PROPAGATED_COMMAND_BYTES + name_bytes)
    }

    /// Returns how many copies exist of the data that the handler propagates in place of its command.
    pub fn rewritten_copies(&self) -> usize {
        PropagatedCopies::of(self.ks, self.follows_write).rewritten()
    }

    /// Propagates `argv` instead of the original command. Does not allocate if propagation has no consumer.
    pub fn propagate_as(&mut self, argv: &[&[u8]]) {
        if self.is_propagating() {
            self.propagate = Propagate::As(vec![OwnedArgs::from_slices(argv)]);
        }
    }

    /// Calls `run` with the index and key of every `step`th argument, starting at `first`. Keys are hashed
    /// and prefetched in batches, so that their cache misses overlap.
    ///
    /// # Errors
    /// Stops at the first error of `run` and returns it.
    pub fn for_each_key(
        &mut self,
        first: usize,
        step: usize,
        run: impl FnMut(&mut Self, usize, HashedKey<'a>) -> Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        self.for_each_key_in(first..self.args.len(), step, run)
    }

    /// Like [`Ctx::for_each_key`], but limited to a range of argument indexes.
    ///
    /// # Errors
    /// Stops at the first error of `run` and returns it.
    #[inline]
    pub fn for_each_key_in(
        &mut self,
        Range { start: first, end: argc }: Range<usize>,
        step: usize,
        mut run: impl FnMut(&mut Self, usize, HashedKey<'a>) -> Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        if first + step >= argc {
            return run(self, first, self.key(first));
        }
        let mut hashes = [0u64; PREFETCH_BATCH_SIZE];
        let mut at = first;
        while at < argc {
            let chunk = (argc - at).div_ceil(step).min(PREFETCH_BATCH_SIZE);
            for (i, hash) in hashes[..chunk].iter_mut().enumerate() {
                *hash = hash_key(self.args.get(at + i * step));
            }
            self.prefetch(&hashes[..chunk]);
            for (i, hash) in hashes[..chunk].iter().enumerate() {
                let index = at + i * step;
                run(self, index, HashedKey { bytes: self.args.get(index), hash: *hash })?;
            }
            at += chunk * step;
        }
        Ok(())
    }

    /// Not inlined, so that all handlers share one copy of the code.
    #[inline(never)]
    fn prefetch(&self, hashes: &[u64]) {
        let entries = self.ks.prefetch(hashes.iter().map(|hash| (self.db, *hash)));
        if super::table::copies_strings(self.name) && string::is_worth_prefetching(&entries) {
            string::prefetch_all(entries.iter().flatten().copied());
        }
    }
}
