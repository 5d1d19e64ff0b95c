//! The charges that apply to every data command without any code in its handler: repeated keys and the size
//! of the reply. Also the rule that linear work is free. All derive from the command's spec, so they cover a
//! new command too.

use super::key_specs::{find_cold_values, find_keys};
use super::spec::{FindKeys, Flags, KeySpec, Spec, access};
use super::table::Command;
use super::{CmdError, CmdResult, Ctx, DataFn};
use crate::budget::Exceeded;
use crate::keyspace::cold::Fetch;
use crate::keyspace::{HashedKey, Keyspace};
use crate::resp::Args;
use crate::value::module_type::module_value;
use crate::value::{Entry, timeseries};
use aikv_sys::alloc::headroom;
use std::collections::HashSet;

/// A request with at most this many keys or other arguments cannot repeat enough of them to be expensive.
const UNCHECKED_ARGS_MAX: usize = 4;
/// Bytes of a collection that can be processed in one step of the request budget.
const COLLECTION_BYTES_PER_STEP: usize = 4;

fn is_only_read(flags: u32) -> bool {
    flags & (access::ACCESS | access::UPDATE | access::INSERT | access::DELETE) == access::ACCESS
}

/// Returns true if the command reads a list of keys, in a time that depends on their sizes.
pub(super) fn rereads_keys(spec: &Spec) -> bool {
    let is_list =
        |keys: &KeySpec| !matches!(keys.find, FindKeys::Range { last: 0.., .. } | FindKeys::Unknown);
    !spec.flags.any(Flags::FAST | Flags::READS_PARTS)
        && spec.keys.iter().any(|keys| is_list(keys) && is_only_read(keys.access))
}

/// Returns the sum of [`pass_bytes`] over the distinct values that a request names.
fn named_value_bytes(ks: &Keyspace, db: usize, spec: &Spec, args: &Args<'_>) -> usize {
    let mut keys = Vec::new();
    find_keys(spec, args, &mut keys);
    let names: HashSet<&[u8]> = keys.iter().map(|(index, _)| args.get(*index)).collect();
    names.into_iter().filter_map(|name| ks.peek(db, HashedKey::new(name))).map(|it| pass_bytes(&it)).sum()
}

/// Returns true if the headroom allows one command to thaw `hot_bytes` of cold values.
pub fn can_thaw(hot_bytes: usize) -> bool {
    headroom::grant(hot_bytes, hot_bytes) == hot_bytes
}

/// Returns the bytes that one pass over a value visits. A document can share its keys, and a series
/// compresses its samples.
pub(super) fn pass_bytes(entry: &Entry) -> usize {
    let decoded_bytes = match timeseries::view(entry) {
        Some(series) => series.decoded_bytes(),
        None => module_value(entry).map_or(0, |value| value.saved_bytes()),
    };
    decoded_bytes.max(crate::value::memory_bytes(entry))
}

impl Ctx<'_> {
    /// Runs the handler of a data command. Short requests for the core types skip the charges. The module
    /// types do not, because one path or query can repeat stored data.
    ///
    /// # Errors
    /// Returns the handler's error, or the limit that the request exceeds.
    #[inline(always)]
    pub fn run(&mut self, command: &Command, handler: DataFn) -> CmdResult {
        if self.args.len() <= 1 + UNCHECKED_ARGS_MAX && !command.has_flag(Flags::MODULE) {
            return handler(self);
        }
        self.run_metered(command, handler)
    }

    /// Measuring the values would slow down every command. A command therefore gets the steps for its linear
    /// work only after it has run out. It has changed nothing at that point, and starts again.
    #[inline(never)]
    fn run_metered(&mut self, command: &Command, handler: DataFn) -> CmdResult {
        self.budget.measure_command(0);
        if self.ks.uses_cold_values() && !command.has_one_key {
            self.check_cold_values(command)?;
        }
        let (mark, dirty) = (self.reply.mark(), self.ks.changes.dirty());
        let lookups = (self.ks.stats.hits, self.ks.stats.misses);
        let result = self.run_charged(command, handler);
        if self.budget.status() != Err(Exceeded::Work) || self.ks.changes.dirty() != dirty {
            return result;
        }
        drop(result);
        (self.ks.stats.hits, self.ks.stats.misses) = lookups;
        self.reply.discard_since(mark);
        self.budget.take_exceeded();
        self.budget.renew_work();
        let value_bytes = named_value_bytes(self.ks, self.db, command.spec, &self.args);
        self.budget.allow_pass(self.args.bytes() + value_bytes);
        self.run_charged(command, handler)
    }

    /// Checks that the process can hold the command's cold values at once. They are not an allocation of the
    /// request, so `request-memory-limit` does not apply.
    fn check_cold_values(&self, command: &Command) -> Result<(), Exceeded> {
        let mut fetch = Fetch::default();
        find_cold_values(command.spec, &self.args, self.ks, self.db, &mut fetch);
        if can_thaw(fetch.hot_bytes()) { Ok(()) } else { self.budget.exceed(Exceeded::Memory) }
    }

    /// Runs a handler with a reply that the work limit bounds. The reply to a write is exempt, because a
    /// write cannot be undone.
    fn run_charged(&mut self, command: &Command, handler: DataFn) -> CmdResult {
        let mut keys = Vec::new();
        if command.rereads_keys && find_keys(command.spec, &self.args, &mut keys) {
            keys.retain(|(_, flags)| is_only_read(*flags));
            self.charge_repeated_keys(keys.into_iter().map(|(index, _)| index))?;
        }
        if command.has_flag(Flags::WRITE) {
            return handler(self);
        }
        let outer_limit = self.reply.lower_limit(self.budget.max_output_bytes());
        let result = handler(self);
        if let Some(limit) = outer_limit {
            let is_full = self.reply.is_full();
            self.reply.restore_limit(limit);
            if is_full {
                self.budget.exceed(Exceeded::Work)?;
            }
        }
        result
    }

    /// Charges the request budget for keys that appear more than once among the argument indexes `keys`.
    /// Returns the total size of the repeated values in bytes.
    ///
    /// # Errors
    /// Fails if the request budget is exhausted.
    pub fn charge_repeated_keys(
        &self,
        keys: impl ExactSizeIterator<Item = usize>,
    ) -> Result<usize, CmdError> {
        if keys.len() <= UNCHECKED_ARGS_MAX {
            return Ok(0);
        }
        let (mut seen, mut total_bytes) = (HashSet::with_capacity(keys.len()), 0);
        for at in keys.filter(|at| !seen.insert(self.args.get(*at))) {
            let bytes = self.ks.peek(self.db, self.key(at)).map_or(0, |entry| entry.memory_bytes());
            self.budget.charge(bytes / COLLECTION_BYTES_PER_STEP)?;
            total_bytes += bytes;
        }
        Ok(total_bytes)
    }
}
