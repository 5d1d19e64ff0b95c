//! Tests of `ReplStream` with AOF, replica and Raft sinks attached at the same time.

use super::*;
use crate::keyspace::HashedKey;
use crate::keyspace::change_log::ChangeKind;
use crate::keyspace::change_log::KeyspaceChange;
use crate::keyspace::reads::ReadSet;

fn request(line: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    crate::resp::push_request(&mut bytes, line.split(' ').map(str::as_bytes).collect::<Vec<_>>().into_iter());
    bytes
}

impl ReplStream {
    /// Propagates `lines` as one execution unit and returns the end offset.
    fn run_unit(&mut self, db: usize, lines: &[&str]) -> ReplOffset {
        for line in lines {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            self.also_propagate(db, OwnedArgs::from_slices(&args));
        }
        self.flush_pending(&mut ChangeLog::default(), Atomicity::Transaction)
    }

    /// Reads all unread bytes of a sink.
    fn read_all(&mut self, sink: SinkId) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(chunk) = self.read_chunk(sink, 7) {
            all.extend_from_slice(&chunk.bytes);
        }
        all
    }
}

#[test]
fn sinks_read_identical_bytes_independently() {
    let mut stream = ReplStream::default();
    assert_eq!(stream.run_unit(0, &["SET a 1"]), ReplOffset(0), "the offset must not advance without sinks");
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(0)).unwrap();
    let first = stream.run_unit(0, &["SET a 1"]);
    let replica = stream.add_sink(SinkKind::Replica, first).unwrap();
    stream.run_unit(1, &["SET b 1", "DEL c"]);
    let second: Vec<u8> =
        ["MULTI", "SELECT 1", "SET b 1", "DEL c", "EXEC"].iter().flat_map(|line| request(line)).collect();
    assert_eq!(stream.read_all(replica), second);
    assert_eq!(stream.read_all(aof), [request("SELECT 0"), request("SET a 1"), second].concat());
    assert!(stream.read_chunk(aof, 100).is_none());
    assert!(stream.add_sink(SinkKind::Replica, stream.end_offset() + 1).is_none());
}

#[test]
fn forwarded_bytes_are_unchanged_and_survive_promotion() {
    let mut stream = ReplStream::default();
    let (id, other) = ("a".repeat(40), "b".repeat(40));
    stream.set_repl_ids(ReplIds { replid: id.clone(), previous: None }, ReplOffset(1000));
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(1000)).unwrap();
    let bytes = [request("SELECT 3"), request("PING"), request("REPLCONF GETACK *")].concat();
    assert_eq!(stream.forward(&bytes, 3), ReplOffset(1000 + bytes.len() as u64));
    assert_eq!(stream.read_all(aof), bytes);
    // Promotion changes the replication ID but keeps the history up to this offset.
    let end = stream.end_offset();
    stream.set_repl_ids(ReplIds { replid: other, previous: Some((id, end)) }, end);
    assert_eq!(stream.start_offset(), ReplOffset(1000), "the backlog must survive a promotion");
    stream.run_unit(3, &["SET a 1"]);
    assert_eq!(stream.read_all(aof), [request("SELECT 3"), request("SET a 1")].concat());
    // An unrelated history discards the backlog.
    stream.set_repl_ids(ReplIds::default(), ReplOffset(5));
    assert_eq!(
        (stream.start_offset(), stream.end_offset(), stream.read_offset(aof)),
        (ReplOffset(5), ReplOffset(5), ReplOffset(5))
    );
}

#[test]
fn trim_retains_unread_bytes_and_backlog() {
    let mut stream = ReplStream::default();
    stream.set_backlog_size(10_000);
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(0)).unwrap();
    let replica = stream.add_sink(SinkKind::Replica, ReplOffset(0)).unwrap();
    let value = format!("SET a {}", "x".repeat(1000));
    for _ in 0..1000 {
        stream.run_unit(0, &[&value]);
        stream.read_all(aof);
        stream.trim();
    }
    assert_eq!(stream.start_offset(), ReplOffset(0));
    stream.ack(replica, SinkAck::Closed);
    stream.trim();
    let kept = stream.end_offset() - stream.start_offset();
    assert!((10_000..40_000).contains(&kept), "{kept}");
    assert!(
        stream.add_sink(SinkKind::Replica, ReplOffset(0)).is_none(),
        "a trimmed offset must require a full resync"
    );
    stream.ack(aof, SinkAck::Closed);
    assert!(stream.has_sinks(), "the backlog counts as a sink");
    let end = stream.end_offset();
    assert!(stream.run_unit(0, &["SET a 1"]) > end);
    stream.set_backlog_size(0);
    assert!(!stream.has_sinks());
}

#[test]
fn policy_is_limited_by_its_slowest_requirement() {
    let mut stream = ReplStream::default();
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(0)).unwrap();
    let replicas = [(); 3].map(|()| stream.add_sink(SinkKind::Replica, ReplOffset(0)).unwrap());
    let group = stream.add_sink(SinkKind::RaftGroup, ReplOffset(0)).unwrap();
    let value = format!("SET a {}", "x".repeat(100));
    stream.run_unit(0, &[&value]);
    stream.ack(aof, SinkAck::Written(ReplOffset(50)));
    stream.ack(aof, SinkAck::Fsynced(ReplOffset(40)));
    for (replica, at) in replicas.into_iter().zip([10, 30, 20]) {
        stream.ack(replica, SinkAck::Written(ReplOffset(at)));
    }
    stream.ack(replicas[0], SinkAck::Fsynced(ReplOffset(5)));
    stream.ack(group, SinkAck::Fsynced(ReplOffset(25)));
    let satisfied = |promise| stream.satisfied_offset(promise).0;
    assert_eq!(
        [Durability::Memory, Durability::Written, Durability::Fsynced]
            .map(|k| satisfied(DurabilityPolicy::local(k))),
        [u64::MAX, 50, 40]
    );
    let of_replicas = |replicas, on_replicas| {
        satisfied(DurabilityPolicy { replicas, on_replicas, ..DurabilityPolicy::default() })
    };
    assert_eq!([1, 2, 3, 4].map(|n| of_replicas(n, Durability::Written)), [30, 20, 10, 0]);
    assert_eq!([1, 2].map(|n| of_replicas(n, Durability::Fsynced)), [5, 0]);
    let all = DurabilityPolicy {
        local: Durability::Fsynced,
        replicas: 1,
        on_replicas: Durability::Written,
        quorum: true,
    };
    assert_eq!(satisfied(all), 25);
    stream.set_policy(all);
    assert!(stream.is_holding_replies());
    assert_eq!(
        stream.durable_offset(),
        ReplOffset(stream.end_offset().0),
        "earlier writes keep the earlier policy"
    );
}

#[test]
fn replies_stay_held_after_policy_is_relaxed_until_writes_are_durable() {
    let mut stream = ReplStream::default();
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(0)).unwrap();
    stream.set_policy(DurabilityPolicy::local(Durability::Fsynced));
    let first = stream.run_unit(0, &["SET a 1"]);
    stream.set_policy(DurabilityPolicy::local(Durability::Written));
    let second = stream.run_unit(0, &["SET a 2"]);
    assert!(stream.is_holding_replies() && stream.needs_fsync_for_old_policy());
    stream.ack(aof, SinkAck::Fsynced(first));
    assert!(
        stream.is_holding_replies() && !stream.needs_fsync_for_old_policy(),
        "the second write is not written yet"
    );
    assert_eq!(stream.durable_offset(), first);
    stream.ack(aof, SinkAck::Written(second));
    assert!(!stream.is_holding_replies() && stream.durable_offset() == second);
    stream.run_unit(0, &["SET a 3"]);
    stream.ack(aof, SinkAck::Fsynced(second));
    assert!(!stream.is_holding_replies());
}

#[test]
fn reads_depend_only_on_non_durable_writes_to_their_keys() {
    let mut stream = ReplStream::default();
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(0)).unwrap();
    stream.set_policy(DurabilityPolicy::local(Durability::Fsynced));
    let event = crate::keyspace::change_log::event::DEL;
    let write = |stream: &mut ReplStream, key: &str| {
        let offset = stream.run_unit(0, &[&format!("SET {key} 1")]);
        stream.record_change(&KeyspaceChange::Key {
            db: 0,
            key: key.as_bytes().into(),
            event,
            kind: ChangeKind::Modified,
        });
        offset
    };
    let (a, b) = (write(&mut stream, "a"), write(&mut stream, "b"));
    let dependency = |stream: &ReplStream, keys: &[&str]| {
        let mut reads = ReadSet::default();
        reads.begin();
        for key in keys {
            reads.record(0, HashedKey::new(key.as_bytes()));
        }
        if keys.is_empty() {
            reads.record_db(0);
        }
        stream.read_dependency(&mut reads, OtherReads::None)
    };
    assert_eq!(dependency(&stream, &["a"]), a);
    assert_eq!(dependency(&stream, &["a", "b"]), b);
    assert_eq!(dependency(&stream, &["c"]), ReplOffset(0));
    assert_eq!(dependency(&stream, &[]), b);
    stream.ack(aof, SinkAck::Fsynced(a));
    assert_eq!((dependency(&stream, &["a"]), stream.durable_offset()), (a, a));
    stream.record_change(&KeyspaceChange::Flush(None));
    assert_eq!(dependency(&stream, &["c"]), b);
    stream.ack(aof, SinkAck::Closed);
    assert_eq!(stream.durable_offset(), b, "replies must not wait for a closed AOF sink");
}

#[test]
fn leading_select_is_decided_when_unit_is_flushed() {
    let mut stream = ReplStream::default();
    let aof = stream.add_sink(SinkKind::Aof, ReplOffset(0)).unwrap();
    stream.run_unit(1, &["SET a 1"]);
    stream.read_all(aof);
    stream.also_propagate(1, OwnedArgs::from_slices(&[b"DEL", b"a"]));
    stream.reset_selected_db();
    stream.run_unit(2, &["DEL b", "DEL c"]);
    stream.run_unit(2, &[]);
    stream.run_unit(2, &["DEL d"]);
    let expected = ["MULTI", "SELECT 1", "DEL a", "SELECT 2", "DEL b", "DEL c", "EXEC", "DEL d"];
    assert_eq!(stream.read_all(aof), expected.map(request).concat());
}
