//! The stream as sinks see it: the log, replicas and a group at the same time.

use super::*;
use crate::keyspace::change::Effect;

fn request(line: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    crate::resp::push_request(&mut bytes, line.split(' ').map(str::as_bytes).collect::<Vec<_>>().into_iter());
    bytes
}

impl Effects {
    /// One unit with these effects.
    fn unit(&mut self, db: usize, lines: &[&str]) -> Position {
        for line in lines {
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            self.note_also(db, OwnedArgs::from_slices(&words));
        }
        self.seal(&mut ChangeLog::default(), Together::Whole)
    }

    /// Everything a sink has not had.
    fn rest(&mut self, sink: SinkId) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(piece) = self.take(sink, 7) {
            all.extend_from_slice(&piece.bytes);
        }
        all
    }
}

#[test]
fn all_sinks_take_the_same_bytes_each_at_its_own_pace() {
    let mut effects = Effects::default();
    assert_eq!(effects.unit(0, &["SET a 1"]), Position(0), "nobody listens: the stream stands still");
    let log = effects.join(Kind::Log, Position(0)).unwrap();
    let first = effects.unit(0, &["SET a 1"]);
    let replica = effects.join(Kind::Replica, first).unwrap();
    effects.unit(1, &["SET b 1", "DEL c"]);
    let second: Vec<u8> =
        ["MULTI", "SELECT 1", "SET b 1", "DEL c", "EXEC"].iter().flat_map(|line| request(line)).collect();
    assert_eq!(effects.rest(replica), second);
    assert_eq!(effects.rest(log), [request("SELECT 0"), request("SET a 1"), second].concat());
    assert!(effects.take(log, 100).is_none());
    assert!(effects.join(Kind::Replica, effects.end() + 1).is_none());
}

#[test]
fn what_a_primary_sent_is_handed_on_unchanged() {
    let mut effects = Effects::default();
    let (id, other) = ("a".repeat(40), "b".repeat(40));
    effects.follow(History { id: id.clone(), before: None }, Position(1000));
    let log = effects.join(Kind::Log, Position(1000)).unwrap();
    let bytes = [request("SELECT 3"), request("PING"), request("REPLCONF GETACK *")].concat();
    assert_eq!(effects.relay(&bytes, 3), Position(1000 + bytes.len() as u64));
    assert_eq!(effects.rest(log), bytes);
    // Promoted: the same stream up to here, another from now on.
    let end = effects.end();
    effects.follow(History { id: other, before: Some((id, end)) }, end);
    assert_eq!(effects.start(), Position(1000), "the replicas of the old primary can go on");
    effects.unit(3, &["SET a 1"]);
    assert_eq!(effects.rest(log), [request("SELECT 3"), request("SET a 1")].concat());
    // Another stream: what was there before is worth nothing.
    effects.follow(History::default(), Position(5));
    assert_eq!((effects.start(), effects.end(), effects.taken(log)), (Position(5), Position(5), Position(5)));
}

#[test]
fn what_somebody_has_not_taken_is_kept_and_a_backlog_beyond() {
    let mut effects = Effects::default();
    effects.keep_backlog(10_000);
    let log = effects.join(Kind::Log, Position(0)).unwrap();
    let replica = effects.join(Kind::Replica, Position(0)).unwrap();
    let value = format!("SET a {}", "x".repeat(1000));
    for _ in 0..1000 {
        effects.unit(0, &[&value]);
        effects.rest(log);
        effects.release();
    }
    assert_eq!(effects.start(), Position(0));
    effects.confirm(replica, Report::Gone);
    effects.release();
    let kept = effects.end() - effects.start();
    assert!((10_000..40_000).contains(&kept), "{kept}");
    assert!(effects.join(Kind::Replica, Position(0)).is_none(), "it has to begin anew");
    effects.confirm(log, Report::Gone);
    assert!(effects.is_heard(), "for whoever comes back");
    let end = effects.end();
    assert!(effects.unit(0, &["SET a 1"]) > end);
    effects.keep_backlog(0);
    assert!(!effects.is_heard());
}

#[test]
fn a_promise_is_as_good_as_its_worst_part() {
    let mut effects = Effects::default();
    let log = effects.join(Kind::Log, Position(0)).unwrap();
    let replicas = [(); 3].map(|()| effects.join(Kind::Replica, Position(0)).unwrap());
    let group = effects.join(Kind::Group, Position(0)).unwrap();
    let value = format!("SET a {}", "x".repeat(100));
    effects.unit(0, &[&value]);
    effects.confirm(log, Report::Written(Position(50)));
    effects.confirm(log, Report::Synced(Position(40)));
    for (replica, at) in replicas.into_iter().zip([10, 30, 20]) {
        effects.confirm(replica, Report::Written(Position(at)));
    }
    effects.confirm(replicas[0], Report::Synced(Position(5)));
    effects.confirm(group, Report::Synced(Position(25)));
    let reach = |promise| effects.reach(promise).0;
    assert_eq!(
        [Kept::Nowhere, Kept::Written, Kept::Synced].map(|k| reach(Promise::here(k))),
        [u64::MAX, 50, 40]
    );
    let of_replicas = |replicas, there| reach(Promise { replicas, there, ..Promise::default() });
    assert_eq!([1, 2, 3, 4].map(|n| of_replicas(n, Kept::Written)), [30, 20, 10, 0]);
    assert_eq!([1, 2].map(|n| of_replicas(n, Kept::Synced)), [5, 0]);
    let all = Promise { here: Kept::Synced, replicas: 1, there: Kept::Written, quorum: true };
    assert_eq!(reach(all), 25);
    effects.promise(all);
    assert!(effects.is_holding());
    assert_eq!(effects.open(), Position(effects.end().0), "what was there was promised nothing");
}

#[test]
fn replies_are_held_until_nothing_is_on_its_way() {
    let mut effects = Effects::default();
    let log = effects.join(Kind::Log, Position(0)).unwrap();
    effects.promise(Promise::here(Kept::Synced));
    let first = effects.unit(0, &["SET a 1"]);
    effects.promise(Promise::here(Kept::Written));
    let second = effects.unit(0, &["SET a 2"]);
    assert!(effects.is_holding() && effects.owes_sync());
    effects.confirm(log, Report::Synced(first));
    assert!(effects.is_holding() && !effects.owes_sync(), "the second one is not even written");
    assert_eq!(effects.open(), first);
    effects.confirm(log, Report::Written(second));
    assert!(!effects.is_holding() && effects.open() == second);
    effects.unit(0, &["SET a 3"]);
    effects.confirm(log, Report::Synced(second));
    assert!(!effects.is_holding());
}

#[test]
fn readers_depend_on_what_they_may_have_seen() {
    let mut effects = Effects::default();
    let log = effects.join(Kind::Log, Position(0)).unwrap();
    effects.promise(Promise::here(Kept::Synced));
    let event = crate::keyspace::change::event::DEL;
    let write = |effects: &mut Effects, key: &str| {
        let position = effects.unit(0, &[&format!("SET {key} 1")]);
        effects.changed(&Change::Key { db: 0, key: key.as_bytes().into(), event, effect: Effect::Modified });
        position
    };
    let (a, b) = (write(&mut effects, "a"), write(&mut effects, "b"));
    let depends =
        |effects: &Effects, keys: &[&str]| effects.depends(0, keys.iter().map(|key| key.as_bytes()));
    assert_eq!(depends(&effects, &["a"]), a);
    assert_eq!(depends(&effects, &["a", "b"]), b);
    assert_eq!(depends(&effects, &["c"]), Position(0));
    assert_eq!(depends(&effects, &[]), b);
    effects.confirm(log, Report::Synced(a));
    assert_eq!((depends(&effects, &["a"]), effects.open()), (Position(0), a));
    effects.changed(&Change::Flush(None));
    assert_eq!(depends(&effects, &["c"]), b);
    effects.confirm(log, Report::Gone);
    assert_eq!(effects.open(), b, "nobody waits for a log that is gone");
}

#[test]
fn a_unit_names_its_databases_as_they_are_at_its_end() {
    let mut effects = Effects::default();
    let log = effects.join(Kind::Log, Position(0)).unwrap();
    effects.unit(1, &["SET a 1"]);
    effects.rest(log);
    effects.note_also(1, OwnedArgs::from_slices(&[b"DEL", b"a"]));
    effects.forget_selected();
    effects.unit(2, &["DEL b", "DEL c"]);
    effects.unit(2, &[]);
    effects.unit(2, &["DEL d"]);
    let expected = ["MULTI", "SELECT 1", "DEL a", "SELECT 2", "DEL b", "DEL c", "EXEC", "DEL d"];
    assert_eq!(effects.rest(log), expected.map(request).concat());
}
