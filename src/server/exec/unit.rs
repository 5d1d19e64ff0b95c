//! Execution units. A unit is one command, transaction or script. When the outermost call ends, the unit's
//! commands are propagated. The change log, which lists the unit's changes to the keyspace, is then processed
//! once: notifications are sent, watched keys are marked and blocked clients are served.

use crate::server::Server;
use crate::server::unit_undo::messages::UnitMessages;
use aikv_db::keyspace::change_log::{ChangeKind, KeyspaceChange, Subscribers};
use aikv_db::propagation::{Atomicity, SinkId, SinkKind};
use aikv_persistence::manager::Persistence;

/// Change log capacity retained between units. During a long script, changes are processed before the log
/// grows to this size.
const CHANGE_LOG_CAPACITY: usize = 1024;

impl Server {
    /// Opens an execution unit or increases its depth. The outermost level fixes the time that the unit sees.
    #[inline]
    pub(crate) fn enter_unit(&mut self) {
        if self.unit.depth == 0 {
            self.unit.atomic = false;
            self.unit.usage = None;
            self.budget.begin_request();
            self.unit.time_ns = self.time.now.mono_ns;
            self.keyspace.begin(self.time.now.wall_ms);
        }
        self.unit.depth += 1;
    }

    /// Leaves one level. Leaving the outermost level processes the change log.
    #[inline(always)]
    pub(crate) fn leave_unit(&mut self) {
        self.unit.depth -= 1;
        if self.unit.depth > 0 {
            return;
        }
        if !self.keyspace.changes.is_empty()
            || !self.repl_stream.is_pending_empty()
            || !self.unit.pushes_to_hold.is_empty()
            || (self.unit.usage.is_some() && !self.unit.messages.is_empty())
        {
            self.end_of_unit();
        }
        if self.config.debug_cold_values {
            self.keyspace.freeze_forced_keys();
        }
        if cfg!(debug_assertions) && (self.config.enable_debug_assert || self.unit.sample()) {
            self.check_invariants();
        }
    }

    /// Propagates the unit's commands and passes its changes to all observers.
    #[inline(never)]
    fn end_of_unit(&mut self) {
        let atomicity = if self.unit.atomic { Atomicity::Transaction } else { Atomicity::Individual };
        self.repl_stream.flush_pending(&mut self.keyspace.changes, atomicity);
        if !self.unit.messages.is_empty() {
            self.forward_unit_messages();
            self.unit.messages = UnitMessages::default();
        }
        let mut changes = self.take_changes();
        debug_assert!(
            !self.lifecycle.is_standby()
                || self.lifecycle.is_applying()
                || self.lifecycle.is_replica()
                || !changes.iter().any(
                    |it| matches!(it, KeyspaceChange::Key { kind, .. } if *kind != ChangeKind::EventOnly)
                ),
            "only its link changes the data of a standby"
        );
        // Each unit may do only a limited amount of indexing. A load gets no new allowance for each command,
        // because the indexes scan all keys afterward anyway.
        if !self.is_loading() {
            self.search.renew_unit_work();
        }
        self.process_changes(changes.drain(..));
        if changes.capacity() <= CHANGE_LOG_CAPACITY {
            self.keyspace.changes.put_back(changes);
        }
        if std::mem::take(&mut self.unit.flushed_all) {
            self.with_persistence(Persistence::on_flushall);
        }
        let end = self.repl_stream.strict_end();
        self.holds().hold_pushes(end);
        self.serve_ready_keys();
    }

    /// Processes the change log between the commands of a long script or transaction, to bound its memory.
    /// This is skipped while replies are held, because notifications must then wait for the end of the unit.
    #[inline]
    pub(super) fn maybe_drain_changes(&mut self) {
        if self.keyspace.changes.count() >= CHANGE_LOG_CAPACITY / 2 && !self.repl_stream.is_holding_replies()
        {
            self.drain_all_but_last_change();
        }
    }

    /// Processes all changes except the last. The last change stays in the log, so that `leave_unit` still
    /// sees that the unit changed something.
    #[cold]
    fn drain_all_but_last_change(&mut self) {
        let mut changes = self.take_changes();
        let (last, notified) = (changes.len() - 1, self.unit.notified_changes);
        self.process_changes(changes.drain(..last));
        self.unit.notified_changes = notified.saturating_sub(last);
        self.keyspace.changes.put_back(changes);
    }

    /// Updates the search indexes, and then removes and returns the changes of the unit.
    #[inline]
    fn take_changes(&mut self) -> Vec<KeyspaceChange> {
        if self.search.is_empty() { self.keyspace.changes.take() } else { self.take_indexed_changes() }
    }

    fn take_indexed_changes(&mut self) -> Vec<KeyspaceChange> {
        let start_ns = self.time.now.mono_ns;
        self.search.sync(&mut self.keyspace);
        self.time.refresh();
        self.unit.write_ns += self.time.now.mono_ns - start_ns;
        let changes = self.keyspace.changes.take();
        // A flush from the log can be older than the indexes, which come from the topology.
        if self.cluster.node().is_some_and(|node| !node.is_primary())
            && changes.iter().any(|change| matches!(change, KeyspaceChange::Flush(_)))
        {
            self.search.forget_flushes();
        }
        changes
    }

    fn process_changes(&mut self, changes: impl Iterator<Item = KeyspaceChange>) {
        let notified = std::mem::take(&mut self.unit.notified_changes);
        if self.unit_undo.is_active() {
            // The observers have seen these changes when they were first made.
            return;
        }
        for (i, change) in changes.enumerate() {
            if self.repl_stream.is_holding_replies() && !self.is_expiry_during_aof_failure(&change) {
                self.repl_stream.record_change(&change);
            }
            if i >= notified {
                self.notifier().notify_change(&change);
            }
            self.unit.flushed_all |= matches!(change, KeyspaceChange::Flush(None));
            if matches!(change, KeyspaceChange::Flush(_)) {
                self.if_node(|node, ctx| node.on_flush_restart_migrations(ctx.keyspace));
            }
            self.blocked.on_change(&change, &self.keyspace);
            if let KeyspaceChange::Key { db, key, .. } = &change {
                self.keyspace.queue_forced_freeze(*db, key);
            }
            if let KeyspaceChange::Key { db, key, kind, .. } = &change
                && matches!(kind, ChangeKind::Modified | ChangeKind::ExpireTime)
                && self.keyspace.changes.subscriptions.contains(Subscribers::WRITABLE_REPLICA)
                && !self.lifecycle.is_applying()
            {
                self.replication.local_expires.track(&self.keyspace, *db, key);
            }
        }
    }

    /// Sends the invalidations and keyspace events for the unit's changes so far. Called before a PUBLISH,
    /// and before a read is recorded for client-side caching. The notifications for earlier changes must come
    /// first in both cases.
    pub(crate) fn notify_pending_changes(&mut self) {
        let changes = self.take_changes();
        for change in &changes[self.unit.notified_changes..] {
            self.notifier().notify_change(change);
        }
        self.unit.notified_changes = changes.len();
        self.keyspace.changes.put_back(changes);
    }

    /// Registers a consumer of the replication stream, starting at its current end.
    pub fn add_sink(&mut self, kind: SinkKind) -> SinkId {
        let sink = self
            .repl_stream
            .add_sink(kind, self.repl_stream.end_offset())
            .expect("the end offset is always valid");
        self.refresh_change_observers();
        sink
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{START_MS, TestServer};
    use aikv_config::Config;
    use aikv_db::client_id::ClientIndex;

    /// A server with one client and a sink that captures propagated commands.
    struct Fixture {
        server: TestServer,
        index: ClientIndex,
        sink: SinkId,
    }

    impl Fixture {
        fn new() -> Fixture {
            let mut server = TestServer::new(Config::default());
            let sink = server.add_sink(SinkKind::Replica);
            let index = server.connect();
            Fixture { server, index, sink }
        }

        /// Runs inline requests and returns the propagated commands, one string each.
        fn propagated(&mut self, requests: &[&str]) -> Vec<String> {
            for request in requests {
                self.server.send(self.index, request);
            }
            self.take_propagated()
        }

        fn wait(&mut self, ms: u64) -> Vec<String> {
            self.server.advance_ms(ms);
            self.server.begin_iteration();
            while self.server.before_sleep() {}
            self.take_propagated()
        }

        fn take_propagated(&mut self) -> Vec<String> {
            let chunks = std::iter::from_fn(|| self.server.repl_stream.read_chunk(self.sink, usize::MAX));
            let bytes = chunks.flat_map(|chunk| chunk.bytes.to_vec()).collect();
            let text = String::from_utf8(bytes).unwrap();
            let commands = text.split('*').skip(1).map(|command| {
                let args = command.split("\r\n").skip(1).filter(|line| !line.starts_with('$'));
                args.collect::<Vec<_>>().join(" ").trim_end().to_string()
            });
            commands.collect()
        }
    }

    #[test]
    fn long_script_bounds_change_log_and_still_notifies() {
        let mut server = Fixture::new().server;
        let [script, watcher, blocker, subscriber] = [(); 4].map(|()| server.connect());
        server.request(script, "CONFIG SET notify-keyspace-events E$");
        server.request(watcher, "WATCH first");
        server.request(blocker, "BLPOP list 0");
        server.request(subscriber, "SUBSCRIBE __keyevent@0__:set");
        let code = "redis.call('set', 'first', 1) redis.call('rpush', 'list', 1) redis.call('flushall') \
                    for i = 1, 5000 do redis.call('set', i, i) end redis.call('rpush', 'list', 2)";
        assert_eq!(server.request(script, &format!("EVAL \"{code}\" 0")), "$-1\r\n");
        let capacity = server.keyspace.changes.take().capacity();
        assert!(
            (CHANGE_LOG_CAPACITY / 2..=CHANGE_LOG_CAPACITY).contains(&capacity),
            "a larger buffer would have been freed"
        );
        assert_eq!(server.request(blocker, ""), "*2\r\n$4\r\nlist\r\n$1\r\n2\r\n");
        let received = server.request(subscriber, "");
        assert_eq!((received.matches("message").count(), received.ends_with("\r\n5000\r\n")), (5001, true));
        assert_eq!(server.request(watcher, "MULTI\r\nPING\r\nEXEC"), "+OK\r\n+QUEUED\r\n*-1\r\n");
    }

    #[test]
    fn relative_ttls_propagate_as_absolute_times() {
        let mut fixture = Fixture::new();
        assert_eq!(
            fixture.propagated(&["SET k v", "EXPIRE k 10"])[2],
            format!("PEXPIREAT k {}", START_MS + 10_000)
        );
        assert_eq!(fixture.propagated(&["pexpire k 5 LT"]), [format!("PEXPIREAT k {} LT", START_MS + 5)]);
        assert_eq!(fixture.propagated(&["EXPIRE k 10 LT", "EXPIRE none 1"]), [""; 0]);
        assert_eq!(fixture.propagated(&["PERSIST k", "PERSIST k"]), ["PERSIST k"]);
        assert_eq!(fixture.propagated(&["EXPIRE k -1"]), ["DEL k"]);
        fixture.propagated(&["CONFIG SET lazyfree-lazy-expire yes", "SET k v"]);
        assert_eq!(fixture.propagated(&["PEXPIREAT k 1"]), ["UNLINK k"]);
    }

    #[test]
    fn expired_key_deletions_propagate_before_the_command() {
        let mut fixture = Fixture::new();
        fixture.propagated(&["DEBUG SET-ACTIVE-EXPIRE 0"]);
        let set = ["SET a 1 PX 10", "SET b 1 PX 10", "SET c 1 PX 10"];
        fixture.propagated(&set);
        assert_eq!(fixture.wait(20), [""; 0]);
        assert_eq!(fixture.propagated(&["GET a"]), ["DEL a"]);
        fixture.propagated(&["SET d 1 PX 10", "SET e 1 PX 10"]);
        fixture.wait(20);
        assert_eq!(fixture.propagated(&["EXISTS d e"]), ["MULTI", "DEL d", "DEL e", "EXEC"]);
        assert_eq!(fixture.propagated(&["SET b 2"]), ["MULTI", "DEL b", "SET b 2", "EXEC"]);
        assert_eq!(fixture.propagated(&["SCAN 0 COUNT 100", "GET c"]), ["DEL c"]);
        fixture.propagated(&set);
        fixture.propagated(&["DEBUG SET-ACTIVE-EXPIRE 1"]);
        let mut removed = fixture.wait(20);
        removed.sort();
        assert_eq!(removed, ["DEL a", "DEL b", "DEL c"]);
    }

    #[test]
    fn expired_key_deletions_keep_their_position_in_transaction() {
        let mut fixture = Fixture::new();
        fixture.propagated(&["SET other 1"]);
        let commands = fixture.propagated(&["MULTI", "MSETEX 1 k 1 PXAT 1", "SET k 2 KEEPTTL", "EXEC"]);
        assert_eq!(commands.join("; "), "MULTI; SET k 1 PXAT 1; DEL k; SET k 2 KEEPTTL; EXEC");
        let commands = fixture.propagated(&["MULTI", "MSETEX 1 a 1 PXAT 1", "SET b 1", "GET a", "EXEC"]);
        assert_eq!(commands.join("; "), "MULTI; SET a 1 PXAT 1; SET b 1; DEL a; EXEC");
    }

    #[test]
    fn no_op_commands_are_not_propagated_except_flushes() {
        let mut fixture = Fixture::new();
        fixture.propagated(&["SET a 1"]);
        assert_eq!(
            fixture.propagated(&["DEL x", "RENAMENX a a", "COPY a a", "COPY x y", "MOVE a 0"]),
            [""; 0]
        );
        assert_eq!(fixture.propagated(&["DEL a x"]), ["DEL a x"]);
        assert_eq!(fixture.propagated(&["FLUSHDB", "FLUSHALL ASYNC"]), ["FLUSHDB", "FLUSHALL ASYNC"]);
        assert_eq!(
            fixture.propagated(&["MULTI", "SET a 1", "GET a", "DEL a", "EXEC"]).join("; "),
            "MULTI; SET a 1; DEL a; EXEC"
        );
        assert_eq!(fixture.propagated(&["SELECT 3", "SET a 1"]), ["SELECT 3", "SET a 1"]);
        assert_eq!(fixture.propagated(&["DEBUG REPLICATE ONE two"]), ["ONE two"]);
    }
}
