//! The execution unit: what one client's command, transaction or script does as a whole. When the outermost
//! call ends, its changes are read once: watchers are marked, blocked clients served, effects propagated.

use super::Server;
use crate::effects::{Kind, SinkId, Together};
use crate::keyspace::change::{Change, Effect, listener};
use crate::persist::Persist;

/// Room for changes that is kept from one unit to the next. A long script's are read before it is full.
const CHANGES_KEPT: usize = 1024;

impl Server {
    /// Begins a unit or goes one level deeper. The outermost level fixes the unit's time.
    #[inline]
    pub(super) fn enter_unit(&mut self) {
        if self.unit.depth == 0 {
            self.unit.together = false;
            self.unit.time_ns = self.time.now.mono_ns;
            self.keyspace.begin(self.time.now.wall_ms);
        }
        self.unit.depth += 1;
    }

    /// Leaves a level; leaving the outermost one reads the change log.
    #[inline(always)]
    pub(super) fn leave_unit(&mut self) {
        self.unit.depth -= 1;
        if self.unit.depth > 0 {
            return;
        }
        if !self.keyspace.changes.is_empty() || !self.effects.is_unit_empty() || !self.unit.pushed.is_empty()
        {
            self.end_of_unit();
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Reads the change log once for all who listen.
    #[inline(never)]
    fn end_of_unit(&mut self) {
        let together = if self.unit.together { Together::Whole } else { Together::Apart };
        self.effects.seal(&mut self.keyspace.changes, together);
        let mut changes = self.keyspace.changes.take();
        self.read_changes(changes.drain(..));
        if changes.capacity() <= CHANGES_KEPT {
            self.keyspace.changes.put_back(changes);
        }
        if std::mem::take(&mut self.unit.flushed_all) {
            self.disk(Persist::flushed_all);
        }
        self.gate_pushes(self.effects.end());
        self.serve_ready();
    }

    /// Between the commands of a script or transaction: a long one's changes are read on the way, so that
    /// they take no memory. Where replies are held back, what is told of them has to wait for its end.
    #[inline]
    pub(super) fn read_many_changes(&mut self) {
        if self.keyspace.changes.count() >= CHANGES_KEPT / 2 && !self.effects.is_holding() {
            self.read_all_but_last();
        }
    }

    /// The last one stays: by it the unit knows that it has changed something.
    #[cold]
    fn read_all_but_last(&mut self) {
        let mut changes = self.keyspace.changes.take();
        let (last, told) = (changes.len() - 1, self.unit.told);
        self.read_changes(changes.drain(..last));
        self.unit.told = told.saturating_sub(last);
        self.keyspace.changes.put_back(changes);
    }

    fn read_changes(&mut self, changes: impl Iterator<Item = Change>) {
        let told = std::mem::take(&mut self.unit.told);
        for (i, change) in changes.enumerate() {
            if self.effects.is_holding() {
                self.effects.changed(&change);
            }
            if i >= told {
                self.tell(&change);
            }
            self.unit.flushed_all |= matches!(change, Change::Flush(None));
            if matches!(change, Change::Flush(_)) {
                self.carry_flushed();
            }
            self.waits.changed(&change, &self.keyspace);
            if let Change::Key { db, key, effect: Effect::Modified, .. } = &change
                && self.keyspace.changes.listening & listener::LOCAL != 0
                && !self.life.applies()
            {
                self.note_local_key(*db, key);
            }
        }
    }

    /// Tells clients that track keys, and those that listen to events, of what the unit has changed so far.
    /// For what must not come before it: a message of PUBLISH, a key that is read and tracked.
    pub(super) fn tell_changes(&mut self) {
        let changes = self.keyspace.changes.take();
        changes[self.unit.told..].iter().for_each(|change| self.tell(change));
        self.unit.told = changes.len();
        self.keyspace.changes.put_back(changes);
    }

    fn tell(&mut self, change: &Change) {
        if !self.tracking.is_empty() {
            self.track_change(change);
        }
        match change {
            Change::Key { effect: Effect::Silent | Effect::Aside, .. } => {}
            Change::Key { db, key, event, .. } => self.notify(*db, key, *event),
            Change::Fields { db, key, event, fields } => self.notify_fields(*db, key, *event, fields),
            Change::Flush(_) | Change::Swap(..) => {}
        }
    }

    /// Whether effects are taken by anyone.
    #[inline]
    pub(super) fn propagating(&self) -> bool {
        self.keyspace.changes.listening & listener::PROPAGATION != 0
    }

    /// Lets somebody take the effects from now on.
    pub fn add_sink(&mut self, kind: Kind) -> SinkId {
        let sink = self.effects.join(kind, self.effects.end()).expect("the end is always there");
        self.listen();
        sink
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::session::Peer;
    use crate::sys::background::Background;
    use crate::sys::clock::Clock;

    const START_MS: i64 = 1_767_225_600_000;

    /// A server with one client, and what it propagates.
    struct World {
        server: Server,
        slot: usize,
        sink: SinkId,
    }

    impl World {
        fn new() -> World {
            crate::collections::hash::seed_hashes(7);
            let server = Server::new(Config::default(), Clock::fake(START_MS), 7, Background::inline());
            let mut server = server.unwrap();
            let sink = server.add_sink(Kind::Replica);
            let slot = server.accept(Peer { is_local: true, ..Peer::default() }).unwrap();
            World { server, slot, sink }
        }

        /// Runs inline requests and gives the commands that were propagated, each as one line.
        fn effects(&mut self, requests: &[&str]) -> Vec<String> {
            for request in requests {
                let input = &mut self.server.clients.get_mut(self.slot).unwrap().input;
                input.feed(format!("{request}\r\n").as_bytes());
                self.server.begin_turn();
                self.server.run(self.slot);
            }
            self.taken()
        }

        fn wait(&mut self, ms: u64) -> Vec<String> {
            self.server.time.clock.advance(ms * 1_000_000);
            self.server.begin_turn();
            while self.server.before_sleep() {}
            self.taken()
        }

        fn taken(&mut self) -> Vec<String> {
            let taken = std::iter::from_fn(|| self.server.effects.take(self.sink, usize::MAX));
            let bytes = taken.flat_map(|piece| piece.bytes.to_vec()).collect();
            let text = String::from_utf8(bytes).unwrap();
            let commands = text.split('*').skip(1).map(|command| {
                let words = command.split("\r\n").skip(1).filter(|line| !line.starts_with('$'));
                words.collect::<Vec<_>>().join(" ").trim_end().to_string()
            });
            commands.collect()
        }
    }

    /// What a client was answered.
    fn ask(server: &mut Server, slot: usize, request: &str) -> String {
        server.clients.get_mut(slot).unwrap().input.feed(format!("{request}\r\n").as_bytes());
        server.begin_turn();
        server.run(slot);
        String::from_utf8(server.clients.get_mut(slot).unwrap().reply.take()).unwrap()
    }

    #[test]
    fn a_long_script_keeps_no_list_of_its_writes_for_those_who_wait() {
        let mut server = World::new().server;
        let [script, watches, waits, listens] =
            [(); 4].map(|()| server.accept(Peer { is_local: true, ..Peer::default() }).unwrap());
        ask(&mut server, script, "CONFIG SET notify-keyspace-events E$");
        ask(&mut server, watches, "WATCH first");
        ask(&mut server, waits, "BLPOP list 0");
        ask(&mut server, listens, "SUBSCRIBE __keyevent@0__:set");
        let code = "redis.call('set', 'first', 1) redis.call('rpush', 'list', 1) redis.call('flushall') \
                    for i = 1, 5000 do redis.call('set', i, i) end redis.call('rpush', 'list', 2)";
        assert_eq!(ask(&mut server, script, &format!("EVAL \"{code}\" 0")), "$-1\r\n");
        let room = server.keyspace.changes.take().capacity();
        assert!(
            (CHANGES_KEPT / 2..=CHANGES_KEPT).contains(&room),
            "more was never taken, or it would be gone"
        );
        assert_eq!(ask(&mut server, waits, ""), "*2\r\n$4\r\nlist\r\n$1\r\n2\r\n");
        let told = ask(&mut server, listens, "");
        assert_eq!((told.matches("message").count(), told.ends_with("\r\n5000\r\n")), (5001, true));
        assert_eq!(ask(&mut server, watches, "MULTI\r\nPING\r\nEXEC"), "+OK\r\n+QUEUED\r\n*-1\r\n");
    }

    #[test]
    fn relative_times_propagate_as_absolute_ones() {
        let mut world = World::new();
        assert_eq!(
            world.effects(&["SET k v", "EXPIRE k 10"])[2],
            format!("PEXPIREAT k {}", START_MS + 10_000)
        );
        assert_eq!(world.effects(&["pexpire k 5 LT"]), [format!("PEXPIREAT k {} LT", START_MS + 5)]);
        assert_eq!(world.effects(&["EXPIRE k 10 LT", "EXPIRE none 1"]), [""; 0]);
        assert_eq!(world.effects(&["PERSIST k", "PERSIST k"]), ["PERSIST k"]);
        assert_eq!(world.effects(&["EXPIRE k -1"]), ["DEL k"]);
        world.effects(&["CONFIG SET lazyfree-lazy-expire yes", "SET k v"]);
        assert_eq!(world.effects(&["PEXPIREAT k 1"]), ["UNLINK k"]);
    }

    #[test]
    fn removals_of_the_keyspace_come_first_and_apart() {
        let mut world = World::new();
        world.effects(&["DEBUG SET-ACTIVE-EXPIRE 0"]);
        let set = ["SET a 1 PX 10", "SET b 1 PX 10", "SET c 1 PX 10"];
        world.effects(&set);
        assert_eq!(world.wait(20), [""; 0]);
        assert_eq!(world.effects(&["GET a"]), ["DEL a"]);
        world.effects(&["SET d 1 PX 10", "SET e 1 PX 10"]);
        world.wait(20);
        assert_eq!(world.effects(&["EXISTS d e"]), ["MULTI", "DEL d", "DEL e", "EXEC"]);
        assert_eq!(world.effects(&["SET b 2"]), ["MULTI", "DEL b", "SET b 2", "EXEC"]);
        assert_eq!(world.effects(&["SCAN 0 COUNT 100", "GET c"]), ["DEL c"]);
        world.effects(&set);
        world.effects(&["DEBUG SET-ACTIVE-EXPIRE 1"]);
        let mut removed = world.wait(20);
        removed.sort();
        assert_eq!(removed, ["DEL a", "DEL b", "DEL c"]);
    }

    #[test]
    fn in_a_transaction_removals_stand_where_they_happened() {
        let mut world = World::new();
        world.effects(&["SET other 1"]);
        let effects = world.effects(&["MULTI", "SET k 1 PXAT 1", "SET k 2 KEEPTTL", "EXEC"]);
        assert_eq!(effects.join("; "), "MULTI; SET k 1 PXAT 1; DEL k; SET k 2 KEEPTTL; EXEC");
        let effects = world.effects(&["MULTI", "SET a 1 PXAT 1", "SET b 1", "GET a", "EXEC"]);
        assert_eq!(effects.join("; "), "MULTI; SET a 1 PXAT 1; SET b 1; DEL a; EXEC");
    }

    #[test]
    fn commands_that_change_nothing_are_not_propagated_but_flushes_are() {
        let mut world = World::new();
        world.effects(&["SET a 1"]);
        assert_eq!(world.effects(&["DEL x", "RENAMENX a a", "COPY a a", "COPY x y", "MOVE a 0"]), [""; 0]);
        assert_eq!(world.effects(&["DEL a x"]), ["DEL a x"]);
        assert_eq!(world.effects(&["FLUSHDB", "FLUSHALL ASYNC"]), ["FLUSHDB", "FLUSHALL ASYNC"]);
        assert_eq!(
            world.effects(&["MULTI", "SET a 1", "GET a", "DEL a", "EXEC"]).join("; "),
            "MULTI; SET a 1; DEL a; EXEC"
        );
        assert_eq!(world.effects(&["SELECT 3", "SET a 1"]), ["SELECT 3", "SET a 1"]);
        assert_eq!(world.effects(&["DEBUG REPLICATE ONE two"]), ["ONE two"]);
    }
}
