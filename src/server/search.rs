//! Connects the search indexes to the rest of the server. This module runs their background work, expires
//! TEMPORARY indexes, and checks the key prefixes of an index against a user's ACL. The indexes themselves
//! are in `aikv_db::search`.

use super::Server;
use aikv_clients::acl::{AclRequest, Denial, DenialReason, User};
use aikv_commands::drop_commands;
use aikv_db::budget::TemporaryMemory;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::{Command, CommandTable};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::search::{Catalog, IndexId, definition};
use aikv_sys::alloc::headroom::Pressure;
use aikv_sys::alloc::ledger;

impl Server {
    /// Runs the background work of the indexes: scanning keys, inserting vectors into the vector graph and
    /// purging deleted documents.
    #[inline(never)]
    pub(super) fn run_index_slice(&mut self, deadline_ns: u64) {
        self.refresh_index_limits();
        self.enter_unit();
        let mut now_ns = self.time.clock.mono_ns();
        while let Some(entry) = self.search.step_background_work(&mut self.keyspace) {
            let start_ns = std::mem::replace(&mut now_ns, self.time.clock.mono_ns());
            entry.record_background_time(now_ns - start_ns);
            if now_ns >= deadline_ns {
                break;
            }
        }
        self.leave_unit();
        if self.config.maxmemory.bytes() > 0 {
            self.memory.eviction.schedule_eviction();
        }
    }

    pub(super) fn refresh_index_limits(&mut self) {
        // Indexing need not pause for memory that freezing is about to free.
        let freezable_bytes =
            if self.keyspace.can_free_by_freezing() { self.keyspace.excess_bytes(0) } else { 0 };
        self.search.set_limits(&self.config, ledger::total_bytes() + freezable_bytes);
        // Every admitted write must be indexed. But the rest of a log cannot be refused, so it has priority.
        let is_replaying =
            self.is_loading() || self.cluster.node().is_some_and(|node| !node.has_applied_log());
        let limit = if is_replaying { Pressure::Short } else { Pressure::Exhausted };
        self.search.set_container_full(self.memory.guard.has_caused(limit));
    }

    pub(super) fn search_cron(&mut self) {
        if self.search.is_empty() {
            return;
        }
        self.search.cursors.expire(self.keyspace.now_ms());
        if TemporaryMemory::total_bytes() > self.budget.client_memory_limit() {
            self.search.release_retired_documents();
        }
        self.refresh_index_limits();
        self.search.schedule_maintenance();
        // Only a primary that accepts writes may expire an index. The same rule applies to keys. In a sharded
        // cluster, indexes never expire, because one shard does not know whether the other shards are using
        // an index.
        if self.keyspace.expire_policy.deletes_on_access()
            && !self.is_loading()
            && !self.cluster.is_sharded(&self.config)
        {
            for id in self.search.idle_indexes(self.time.now.mono()) {
                self.drop_idle_index(id);
            }
        } else {
            self.search.restart_idle_timers();
            if let Some(node) = self.cluster.node_mut().filter(|_| self.config.is_ha_mode()) {
                node.report_used_indexes(self.search.take_used_temporary_indexes());
            }
        }
    }

    /// Drops a TEMPORARY index. As in Redis, its documents are deleted too.
    fn drop_idle_index(&mut self, id: IndexId) {
        let Some((db, name)) = self.search.get(id).map(|entry| (entry.db(), entry.name().to_vec())) else {
            return;
        };
        self.enter_unit();
        let keys = self.search.remove_with_documents(&mut self.keyspace, id);
        self.keyspace.record_keyless_writes(1);
        if self.keyspace.is_propagating() {
            for command in drop_commands(&self.config, &name, &keys) {
                self.repl_stream.also_propagate(db, command);
            }
        }
        self.leave_unit();
    }
}

fn index_position(command: &Command) -> Option<usize> {
    command.has_flag(Flags::NAMES_INDEX).then(|| 1 + usize::from(command.spec.container().is_some()))
}

/// Returns the index that a command names.
pub(crate) fn named_index(
    search: &Catalog,
    db: usize,
    command: &Command,
    args: &Args<'_>,
) -> Option<IndexId> {
    search.find(db, args.try_get(index_position(command)?)?)
}

/// Checks the access of users to search indexes.
pub(super) struct IndexAccess<'a> {
    pub search: &'a Catalog,
    pub table: &'a CommandTable,
    pub databases: usize,
}

impl IndexAccess<'_> {
    /// Returns a denial if the command names an index whose prefixes can match keys that `user` may not
    /// access, or creates an index that would delete keys on behalf of a user who may not.
    pub(crate) fn find_denial(
        &self,
        user: &User,
        request: &AclRequest<'_>,
        command: &Command,
        args: &Args<'_>,
    ) -> Option<Denial> {
        let (search, db, position) = (self.search, request.db(), index_position(command)?);
        let name = args.try_get(position)?;
        let allows = |prefixes: &[Vec<u8>], may_delete| user.can_use_index(request, prefixes, may_delete);
        let denial = |index: usize| Some(Denial { reason: DenialReason::Key, index });
        let may_delete = command.has_flag(Flags::DELETES_DOCUMENTS);
        let allows_index = |id: Option<IndexId>| {
            id.and_then(|id| search.get(id)).is_none_or(|it| allows(&it.schema().prefixes, may_delete))
        };
        // Check the name both as an index and as an alias, because one name can be both. If it is both, the
        // alias commands act on the alias. A command that creates an index also needs the alias check: if the
        // new index has the same name as an alias, the index takes over the queries that used to go to the
        // alias.
        if !allows_index(search.find_name(db, name)) || !allows_index(search.find_alias(db, name)) {
            return denial(position);
        }
        if command.has_flag(Flags::NAMES_TARGET_INDEX)
            && !allows_index(search.find_name(db, args.try_get(position + 1)?))
        {
            return denial(position + 1);
        }
        if command.has_flag(Flags::CREATES_INDEX) {
            let words: Vec<Vec<u8>> = (position + 1..args.len()).map(|at| args.get(at).to_vec()).collect();
            // The command itself reports an invalid definition.
            let schema = definition::parse(&words).ok()?;
            let is_temporary = schema.idle_timeout_s.is_some();
            if !allows(&schema.prefixes, is_temporary) {
                return denial(position);
            }
            if is_temporary && !self.can_drop_with_documents(user, db, name, &schema.prefixes) {
                return Some(Denial { reason: DenialReason::Command, index: 0 });
            }
        }
        None
    }

    /// Returns true if `user` may do what the expiry of a TEMPORARY index does.
    fn can_drop_with_documents(&self, user: &User, db: usize, name: &[u8], prefixes: &[Vec<u8>]) -> bool {
        let args = OwnedArgs::from_slices(&[b"FT.DROPINDEX", name, b"DD"]);
        self.table.resolve_original(&args.as_args()).is_some_and(|command| {
            let request = AclRequest::new(command, args.as_args(), db, self.databases);
            user.can_use_index(&request, prefixes, true)
        })
    }
}
