//! Tests of WAL replay, compaction and crash recovery.

use super::load::load_members;
use super::offload::OFFLOAD_BATCH_BYTES;
use super::*;
use crate::ids::{GroupId, LogIndex, MemberId, ShardId, Term};
use crate::multi_raft::{RecoveredMember, bootstrap_members};
use crate::node_file::DiskIntegrity;
use crate::topology::{JoiningNode, Topology};
use aikv_sys::util::checksum::crc64;
use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};
use std::fs;

#[test]
fn shared_rdb_file_is_removed_with_last_member() {
    let dir = tempfile::tempdir().expect("temp dir");
    let file = dir.path().join("saved.rdb");
    fs::write(&file, "data").expect("write");
    let data = file.as_os_str().as_encoded_bytes().to_vec().into();
    let mut log = MemberLog::bootstrap(&[MemberId(1)]);
    log.snapshot = Arc::new(GroupSnapshot { data, ..(*log.snapshot).clone() });
    for member in [1, 2] {
        Wal::open(dir.path(), GroupId(7), MemberId(member), MemberKind::Data, &log).expect("open WAL");
    }
    let exists_after_removing = |member| {
        remove_member_files(dir.path(), GroupId(7), member).expect("remove member");
        file.exists()
    };
    assert_eq!((exists_after_removing(MemberId(1)), exists_after_removing(MemberId(2))), (true, false));
}

fn entries(range: std::ops::Range<u64>) -> WalBatch {
    let entries = range.map(|index| Entry { index, term: 1, ..Entry::default() }).collect();
    WalBatch { entries, ..WalBatch::default() }
}

#[test]
fn replay_skips_superseded_segment_and_flags_truncated_tail() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut wal = Wal::open(
        dir.path(),
        GroupId(1),
        MemberId(1),
        MemberKind::Witness,
        &MemberLog::bootstrap(&[MemberId(1)]),
    )
    .expect("open WAL");
    wal.write(&entries(2..50)).expect("write");
    let old = wal.segments.last().expect("active segment").path.clone();
    let bytes = fs::read(&old).expect("read file");
    let last_included = LogId { term: Term(1), index: LogIndex(1000) };
    let snapshot = Some(Arc::new(GroupSnapshot {
        last_included,
        ..(*MemberLog::bootstrap(&[MemberId(1)]).snapshot).clone()
    }));
    wal.write(&WalBatch { install_snapshot: snapshot, ..WalBatch::default() }).expect("write");
    fs::write(&old, bytes).expect("restore old segment");
    wal.write(&entries(1001..1003)).expect("write");
    let log = load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    assert_eq!((log.base, log.last_id().index.0, log.lost_tail), (last_included, 1002, false));
    // Truncate the last record. That record may have been acknowledged, so replay must set `lost_tail`.
    let last = wal.segments.last().expect("active segment").path.clone();
    let bytes = fs::read(&last).expect("read file");
    fs::write(&last, &bytes[..bytes.len() - 3]).expect("truncate segment");
    let log = load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    assert_eq!((log.last_id().index.0, log.lost_tail), (1001, true));
    // Once the member has recovered, the segment that was truncated above must not set `lost_tail` again.
    let mut wal =
        Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Witness, &log).expect("open WAL");
    wal.write(&entries(1002..1003)).expect("write");
    wal.write(&WalBatch { lost_tail: Some(false), ..WalBatch::default() }).expect("write");
    let log = load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    assert_eq!((log.last_id().index.0, log.lost_tail), (1002, false));
}

/// A new leader may truncate the log to an index before the start of the last segment.
#[test]
fn replay_restores_log_truncated_across_segments() {
    let dir = tempfile::tempdir().expect("temp dir");
    let reopen = |log: &MemberLog| {
        Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, log).expect("open WAL")
    };
    let read = || load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    reopen(&MemberLog::bootstrap(&[MemberId(1)])).write(&entries(2..101)).expect("write");
    let later = |range: std::ops::Range<u64>| {
        let entries = range.map(|index| Entry { index, term: 2, ..Entry::default() }).collect();
        WalBatch { entries, ..WalBatch::default() }
    };
    reopen(&read()).write(&later(90..96)).expect("write");
    reopen(&read()).write(&later(96..97)).expect("write");
    let log = read();
    assert_eq!(
        (log.last_id(), log.term_of(LogIndex(89)), log.term_of(LogIndex(90))),
        (LogId { term: Term(2), index: LogIndex(96) }, Some(Term(1)), Some(Term(2)))
    );
    // Compaction deletes the oldest segments. Replay must then take the term of the last deleted entry from
    // the file name of the oldest remaining segment.
    let mut wal = reopen(&log);
    wal.write(&later(97..151)).expect("write");
    let last_included = LogId { term: Term(2), index: LogIndex(150) };
    let snapshot = Some(Arc::new(GroupSnapshot { last_included, ..(*log.snapshot).clone() }));
    let job = wal.write(&WalBatch { snapshot, compact_index: LogIndex(120), ..WalBatch::default() });
    assert_eq!(read().base, log.base, "nothing is deleted before the snapshot is durable");
    job.expect("write").expect("a snapshot job").run().expect("store the snapshot");
    let log = read();
    assert_eq!((log.base.term, log.last_id()), (Term(2), last_included));
}

#[test]
fn erasure_cuts_the_segment_with_the_surviving_entry_and_keeps_the_rdb_file_of_a_moved_node() {
    let dir = tempfile::tempdir().expect("temp dir");
    let reopen = |log: &MemberLog| {
        Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, log).expect("open WAL")
    };
    let read = || load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    let numbered = |term, range: std::ops::Range<u64>| {
        let entry = |index| Entry { index, term, data: format!("<{index}>").into(), ..Entry::default() };
        WalBatch { entries: range.map(entry).collect(), ..WalBatch::default() }
    };
    reopen(&MemberLog::bootstrap(&[MemberId(1)])).write(&numbered(1, 2..9)).expect("write");
    let (log, last) = (read(), LogId { term: Term(2), index: LogIndex(6) });
    let mut wal = reopen(&log);
    wal.write(&numbered(2, 5..10)).expect("write");
    let original = wal.segments.last().expect("active segment").path.clone();
    let mut store = |data: &'static str, last_erased: Option<LogId>| {
        let snapshot = GroupSnapshot { last_included: last, data: data.into(), ..(*log.snapshot).clone() };
        let (snapshot, compact_index) = (Some(Arc::new(snapshot)), last.index);
        let job = wal.write(&WalBatch { snapshot, compact_index, last_erased, ..WalBatch::default() });
        job.expect("write").expect("a snapshot job").run().expect("store the snapshot");
    };
    let stored_indexes = || {
        let segments = list_segments(&OsFiles, original.parent().expect("member directory")).expect("list");
        let text = String::from_iter(segments.iter().map(|at| fs::read_to_string(&at.path).expect("read")));
        Vec::from_iter((2..10).filter(|index| text.contains(&format!("<{index}>"))))
    };
    store("", None);
    assert_eq!(stored_indexes(), [2, 3, 4, 5, 6, 7, 8, 9]);
    store("", Some(last));
    assert_eq!(stored_indexes(), [7, 8, 9]);
    assert_eq!((read().base, read().payloads().count(), read().lost_tail), (last, 3, false));

    fs::write(dir.path().join("saved.rdb"), "data").expect("write");
    store("/old/saved.rdb", None);
    store("/new/saved.rdb", Some(last));
    assert!(dir.path().join("saved.rdb").exists());
}

/// A power loss can bring back entries that a new leader has overwritten. They must not count as committed.
#[test]
fn commit_index_never_outlives_the_entries_that_it_covers() {
    let dir = tempfile::tempdir().expect("temp dir");
    let log = MemberLog::bootstrap(&[MemberId(1)]);
    let mut wal = Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, &log).expect("open WAL");
    wal.write(&entries(2..6)).expect("write");
    let (path, synced_size) = (wal.segments.last().expect("active segment").path.clone(), wal.size as usize);
    let entries = (3..6).map(|index| Entry { index, term: 2, ..Entry::default() }).collect();
    let hard_state = Some(HardState { term: 2, commit: 5, ..HardState::default() });
    wal.write(&WalBatch { entries, hard_state, ..WalBatch::default() }).expect("write");
    let bytes = fs::read(&path).expect("read file");
    let line_ends = (synced_size..=bytes.len()).filter(|size| bytes[size - 1] == b'\n');
    let committed = line_ends.map(|size| {
        fs::write(&path, &bytes[..size]).expect("truncate segment");
        let log = load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
        (log.hard_state.commit, log.term_of(LogIndex(log.hard_state.commit)).expect("an entry").0)
    });
    assert_eq!(Vec::from_iter(committed), [(1, 1), (3, 2), (4, 2), (5, 2)]);
}

#[test]
fn offloaded_entries_use_no_heap_and_stay_readable() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut log = MemberLog::bootstrap(&[MemberId(1)]);
    let mut wal = Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, &log).expect("open WAL");
    let data = |index: u64| Bytes::from(vec![index as u8; 1000]);
    let write = |range: std::ops::Range<u64>, term: u64| {
        let entry = |index| Entry { index, term, data: data(index), ..Entry::default() };
        WalBatch { entries: range.map(entry).collect(), ..WalBatch::default() }
    };
    let mut offloaded = Vec::new();
    for first in (2..20_002).step_by(100) {
        let write = write(first..first + 100, 1);
        log.apply_batch(&write);
        wal.write(&write).expect("write");
        offloaded.extend(wal.take_offloaded());
    }
    // Starting a new segment maps the remaining payloads of the previous one.
    wal.roll_segment().expect("write");
    offloaded.extend(wal.take_offloaded());
    let all = log.heap_bytes();
    // A new leader overwrites some of the entries before the log switches to the mapped payloads.
    log.apply_batch(&write(10_000..20_002, 2));
    log.offload(offloaded);
    assert!(all > 20_000_000 && log.heap_bytes() < 13_000_000, "{} of {all}", log.heap_bytes());
    let reloaded = load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    assert!(
        reloaded.heap_bytes() < 5_000_000
            && reloaded.entry(LogIndex(20_001)).is_some_and(|e| e.data == data(20_001))
    );
    // The mappings stay readable after the files are deleted.
    remove_member_files(dir.path(), GroupId(1), MemberId(1)).expect("remove member");
    assert!(
        (2..20_002).all(|index| log.entry(LogIndex(index)).is_some_and(|entry| entry.data == data(index)))
    );
}

/// On a full disk, even the truncation after a failed write can fail.
#[test]
fn torn_write_is_truncated_before_next_append() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut wal = Wal::open(
        dir.path(),
        GroupId(1),
        MemberId(1),
        MemberKind::Data,
        &MemberLog::bootstrap(&[MemberId(1)]),
    )
    .expect("open WAL");
    let entry = |index| Entry { index, term: 1, data: vec![index as u8; 9].into(), ..Entry::default() };
    let write = |index| WalBatch { entries: vec![entry(index)], ..WalBatch::default() };
    wal.write(&write(2)).expect("write");
    wal.file.append(wal.size, &mut [IoSlice::new(b"#RAFT:entry")]).1.expect("write");
    wal.has_torn_write = true;
    wal.write(&write(3)).expect("write");
    let reloaded = load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
    assert_eq!((reloaded.last_id().index.0, reloaded.lost_tail), (3, false));
}

/// The crash happens after the snapshot file is written and before the next segment is created.
#[test]
fn crash_during_snapshot_install_is_completed_on_open() {
    // The old log either ends before the snapshot or conflicts with it.
    for old in [50, 2000] {
        let dir = tempfile::tempdir().expect("temp dir");
        let first = MemberLog::bootstrap(&[MemberId(1)]);
        let mut wal =
            Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, &first).expect("open WAL");
        wal.write(&entries(2..old)).expect("write");
        let last_included = LogId { term: Term(2), index: LogIndex(1000) };
        wal.write_snapshot(&GroupSnapshot { last_included, ..(*first.snapshot).clone() }).expect("write");
        drop(wal);
        let read = || load_members(dir.path(), DiskIntegrity::Intact).expect("load members").remove(0).log;
        let mut wal =
            Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, &read()).expect("open WAL");
        let entry = Entry { index: 1001, term: 2, ..Entry::default() };
        wal.write(&WalBatch { entries: vec![entry], ..WalBatch::default() }).expect("write");
        let log = read();
        assert_eq!(
            (log.base, log.last_id()),
            (last_included, LogId { term: Term(2), index: LogIndex(1001) }),
            "{old}"
        );
    }
}

// ---- corruption and power loss ----

/// A node directory with a metadata member and a data member that has written entries 2 to 5.
struct NodeDir {
    dir: tempfile::TempDir,
    wal: Wal,
}

impl NodeDir {
    /// `data_members` is the size of the shard. `policy` is the fsync policy under which entries 2 to 5 are
    /// written.
    fn new(data_members: u64, policy: FsyncPolicy) -> NodeDir {
        let dir = tempfile::tempdir().expect("temp dir");
        let joining = JoiningNode { shard_id: ShardId::new(11), ..JoiningNode::example("a", 1, Vec::new()) };
        let mut topology = Topology::single_node(joining);
        let shard = topology.shards.values_mut().next().expect("one shard");
        shard.members.extend((1..data_members).map(|n| (MemberId(100 + n), "b".into())));
        let open = |RecoveredMember { group_id, member_id, kind, log }| {
            let mut wal = Wal::open(dir.path(), group_id, member_id, kind, &log).expect("open WAL");
            let hard_state = Some(HardState { term: 3, vote: 7, ..log.hard_state });
            wal.write(&WalBatch { hard_state, ..WalBatch::default() }).expect("write");
            wal
        };
        let mut wals: Vec<Wal> = bootstrap_members(&"a".into(), &topology).into_iter().map(open).collect();
        let mut wal = wals.pop().expect("the data member");
        for index in 2..6 {
            let entry = Entry { index, term: 1, data: "payload".into(), ..Entry::default() };
            wal.write(&WalBatch { entries: vec![entry], ..WalBatch::default() }).expect("write");
            wal.prepare_acks(policy).expect("write");
        }
        NodeDir { dir, wal }
    }

    fn segment(&self) -> PathBuf {
        self.wal.segments.last().expect("active segment").path.clone()
    }

    fn load(&self, integrity: DiskIntegrity) -> io::Result<MemberLog> {
        let members = load_members(self.dir.path(), integrity)?;
        Ok(members.into_iter().find(|member| member.kind == MemberKind::Data).expect("a data member").log)
    }
}

#[test]
fn large_segment_loses_its_torn_tail_but_no_mapped_bytes() {
    let mut node = NodeDir::new(1, FsyncPolicy::EverySecond);
    let mut batch = entries(6..8);
    batch.entries[0].data = vec![1; OFFLOAD_BATCH_BYTES as usize].into();
    node.wal.write(&batch).expect("write");
    let mapped = node.load(DiskIntegrity::Intact).expect("load members");
    node.wal.file.truncate(node.wal.size - 1).expect_err("the last byte is mapped");
    drop(mapped);
    node.wal.file.truncate(node.wal.size - 1).expect("truncate");
    assert_eq!(node.load(DiskIntegrity::Intact).expect("load members").last_id().index, LogIndex(6));
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("read file");
    change(&mut bytes);
    fs::write(path, bytes).expect("write file");
}

#[test]
fn any_flipped_bit_in_the_only_copy_stops_the_node() {
    let node = NodeDir::new(1, FsyncPolicy::EverySecond);
    let member_dir = &node.wal.member_dir;
    for path in [node.segment(), member_dir.join("state"), member_dir.join("snapshot")] {
        let original = fs::read(&path).expect("read file");
        // Skip the last line break. Flipping it makes the last record look like an interrupted write rather
        // than corruption.
        let last_line_break = original.iter().rposition(|byte| *byte == b'\n');
        for pos in (0..original.len()).filter(|pos| Some(*pos) != last_line_break) {
            edit(&path, |bytes| bytes[pos] ^= 1);
            let error = node.load(DiskIntegrity::Intact).expect_err(&format!("{path:?} at {pos}"));
            assert!(error.to_string().starts_with(&path.display().to_string()), "{error}");
            edit(&path, |bytes| bytes[pos] ^= 1);
        }
        assert_eq!(fs::read(&path).expect("read file"), original);
    }
    assert_eq!(node.load(DiskIntegrity::Intact).expect("intact files").last_id().index, LogIndex(5));
}

#[test]
fn corrupt_log_is_set_aside_if_the_shard_has_another_data_member() {
    let node = NodeDir::new(2, FsyncPolicy::EverySecond);
    edit(&node.segment(), |bytes| bytes[10] ^= 1);
    let damaged = fs::read(node.segment()).expect("read file");
    // The second start must still know that the log is incomplete.
    for _ in 0..2 {
        let log = node.load(DiskIntegrity::Intact).expect("repairable");
        assert!(log.lost_tail && log.was_discarded && log.last_id() == LogId::default());
        assert_eq!((log.hard_state.term, log.hard_state.vote), (3, 7));
    }
    let kept =
        node.dir.path().join("corrupt.1").join(node.segment().strip_prefix(&node.dir).expect("a prefix"));
    assert_eq!(fs::read(kept).expect("the segment is kept"), damaged);
}

#[test]
fn damage_after_power_loss_is_a_torn_tail_only_if_it_was_not_fsynced() {
    for (policy, is_torn) in [(FsyncPolicy::EverySecond, true), (FsyncPolicy::Always, false)] {
        let node = NodeDir::new(1, policy);
        edit(&node.segment(), |bytes| {
            let middle = bytes.len() / 2 - 10;
            bytes[middle..middle + 5].fill(0)
        });
        let loaded = node.load(DiskIntegrity::PowerLoss).map(|log| (log.last_id().index.0, log.lost_tail));
        assert_eq!(loaded.ok(), is_torn.then_some((2, true)), "{policy:?}");
    }
}

#[test]
fn power_loss_under_fsync_always_loses_no_acknowledged_entry() {
    let lost_tail = |node: &NodeDir| node.load(DiskIntegrity::PowerLoss).expect("load members").lost_tail;
    let mut node = NodeDir::new(2, FsyncPolicy::Always);
    assert!(!lost_tail(&node));
    edit(&node.segment(), |bytes| bytes.extend(b"#RAFT:entry 1\0\0\0"));
    assert!(!lost_tail(&node), "an interrupted write was not acknowledged");
    node.wal.prepare_acks(FsyncPolicy::EverySecond).expect("write");
    assert!(lost_tail(&node));
}

#[test]
fn record_that_is_cut_off_costs_the_vote_unless_a_kill_explains_it() {
    use DiskIntegrity::{Copied, Crashed, Intact, PowerLoss};
    for (integrity, is_flagged) in [(Crashed, false), (Intact, true), (PowerLoss, true), (Copied, true)] {
        let node = NodeDir::new(2, FsyncPolicy::EverySecond);
        // The second kill must not clear a flag.
        for (integrity, last) in [(integrity, 4), (Crashed, 3)] {
            edit(&node.segment(), |bytes| bytes.truncate(bytes.len() - 3));
            let log = node.load(integrity).expect("load members");
            assert_eq!((log.last_id().index.0, log.lost_tail), (last, is_flagged), "{integrity:?}");
        }
    }
}

#[test]
fn damage_before_an_early_segment_is_a_torn_tail_only_until_an_fsync_is_recorded() {
    for is_synced in [false, true] {
        let mut node = NodeDir::new(1, FsyncPolicy::EverySecond);
        let first = node.segment();
        node.wal.roll_segment().expect("write");
        // A process that has ended maps nothing.
        node.wal.take_offloaded();
        node.wal.write(&entries(6..7)).expect("write");
        if is_synced {
            node.wal.sync().expect("fsync");
        }
        node.wal.write(&entries(7..8)).expect("write");
        edit(&first, |bytes| bytes.truncate(bytes.len() - 3));
        node.load(DiskIntegrity::Crashed).expect_err("a kill tears only the last segment");
        let loaded = node.load(DiskIntegrity::PowerLoss).map(|log| (log.last_id().index.0, log.lost_tail));
        assert_eq!((loaded.ok(), node.segment().exists()), ((!is_synced).then_some((4, true)), is_synced));
    }
}

#[test]
fn log_is_fsynced_before_a_snapshot_replaces_it_and_before_a_new_segment_under_fsync_always() {
    let NodeDir { dir: _dir, mut wal } = NodeDir::new(1, FsyncPolicy::Always);
    wal.write(&entries(6..7)).expect("write");
    let end = wal.position();
    wal.roll_segment().expect("write");
    assert!(wal.is_synced(end));

    wal.write(&entries(7..8)).expect("write");
    fs::create_dir(file::temp_path(&wal.member_dir.join("snapshot"))).expect("create an obstacle");
    let install = WalBatch { install_snapshot: Some(Arc::default()), ..WalBatch::default() };
    assert!(wal.write(&install).is_err() && wal.is_synced(wal.position()));
}

#[test]
fn log_is_fsynced_before_the_state_file_calls_it_complete() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut wal = Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, &MemberLog::default())
        .expect("open WAL");
    // The first batch creates the state file, and the last one clears the flag.
    for (index, lost_tail, is_synced) in [(1, false, true), (2, true, false), (3, false, true)] {
        wal.write(&WalBatch { lost_tail: Some(lost_tail), ..entries(index..index + 1) }).expect("write");
        assert_eq!(wal.is_synced(wal.position()), is_synced, "{index}");
    }
}

#[test]
fn failure_of_any_parallel_fsync_is_reported() {
    let dir = tempfile::tempdir().expect("temp dir");
    for names in [["missing", "."], [".", "missing"]] {
        let targets = names.map(|name| SyncTarget::Directory(dir.path().join(name)));
        sync_or_exit(&targets).expect_err("one directory is missing");
    }
}

#[test]
fn missing_segment_stops_the_node_even_with_a_replica() {
    for missing in 0..2 {
        let mut node = NodeDir::new(2, FsyncPolicy::EverySecond);
        for index in 6..8 {
            // Reaching the size limit starts a new segment.
            node.wal.size = SEGMENT_BYTES;
            node.wal.write(&entries(index..index + 1)).expect("write");
        }
        assert_eq!((node.wal.segments.len(), node.load(DiskIntegrity::Intact).is_ok()), (3, true));
        fs::remove_file(&node.wal.segments[missing].path).expect("remove segment");
        let error = node.load(DiskIntegrity::Intact).expect_err("a gap").to_string();
        assert!(error.contains("before this segment are missing") && node.segment().exists(), "{error}");
    }
}

#[test]
fn rdb_file_is_verified_unless_it_has_no_checksum() {
    let dir = tempfile::tempdir().expect("temp dir");
    let path = dir.path().join("saved.rdb");
    let is_valid = |parts: &[&[u8]]| {
        fs::write(&path, parts.concat()).expect("write");
        read_rdb_file(&path, |_| Ok(())).is_ok()
    };
    let checksum = crc64(b"REDIS0012\xff").to_le_bytes();
    assert!(is_valid(&[b"REDIS0012\xff", &checksum]) && is_valid(&[b"REDIS0012\xff", &[0; 8]]));
    assert!(!is_valid(&[b"REDIS0013\xff", &checksum]) && !is_valid(&[&[0; 100]]) && !is_valid(&[]));
}
