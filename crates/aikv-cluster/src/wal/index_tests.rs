//! Tests of the index that replaces the written entries in memory.

use super::load::load_members;
use super::*;
use crate::node_file::DiskIntegrity;
use crate::raft_group::storage::OFFLOAD_BATCH_ENTRIES;
use aikv_sys::alloc::{ledger, used_memory};
use aikv_sys::util::rng::Rng;
use raft::eraftpb::EntryType;

/// A log and its WAL.
struct Member {
    log: MemberLog,
    wal: Wal,
    dir: tempfile::TempDir,
}

impl Member {
    fn new() -> Member {
        let (dir, log) = (tempfile::tempdir().expect("temp dir"), MemberLog::bootstrap(&[MemberId(1)]));
        let wal = Wal::open(dir.path(), GroupId(1), MemberId(1), MemberKind::Data, &log).expect("open WAL");
        Member { log, wal, dir }
    }

    fn write(&mut self, batch: &WalBatch) {
        self.log.apply_batch(batch);
        self.wal.write(batch).expect("write");
    }

    fn write_small_entries(&mut self, count: usize) {
        let entry = |index| Entry { index, term: 1, data: "INCR hits".into(), ..Entry::default() };
        for _ in 0..count / 32 {
            let entries = (self.log.last_id().index.0 + 1..).take(32).map(entry).collect();
            self.write(&WalBatch { entries, ..WalBatch::default() });
            self.log.offload(self.wal.take_offloaded());
        }
    }

    fn replay(&self) -> MemberLog {
        load_members(self.dir.path(), DiskIntegrity::Crashed).expect("load members").remove(0).log
    }
}

#[test]
fn small_entries_cost_a_few_bytes_also_after_a_torn_write_and_a_takeover() {
    const ENTRIES: usize = 20 * OFFLOAD_BATCH_ENTRIES;
    ledger::isolate_thread();
    let mut member = Member::new();
    member.write_small_entries(OFFLOAD_BATCH_ENTRIES);
    let counted = |log: &MemberLog| used_memory() as i64 - (ledger::total_bytes() + log.list_bytes()) as i64;
    let (start, counted_at_start) = (used_memory(), counted(&member.log));
    let mut used = start;
    let mut assert_small = |step: &str, copies: usize| {
        let grown = used_memory().saturating_sub(std::mem::replace(&mut used, used_memory()));
        assert!(grown < 6 * copies * ENTRIES, "{step} took {grown} bytes");
    };
    member.write_small_entries(ENTRIES);
    assert_small("writing", 1);
    assert!(counted(&member.log) - counted_at_start < 8_000, "the index is in the ledger");
    let maps = std::fs::read_to_string("/proc/self/maps").expect("read the mappings");
    assert_eq!(maps.matches(&*member.dir.path().to_string_lossy()).count(), 1);
    drop(maps);

    member.wal.file.append(member.wal.size, &mut [IoSlice::new(b"#RAFT:entry")]).1.expect("write");
    let replayed = member.replay();
    assert_small("replay", 1);
    let fork = replayed.fork_for_takeover(MemberId(2));
    let batch = fork.to_wal_batch();
    assert_small("a takeover", 2);
    assert_eq!(fork.payloads().filter(|data| data == "INCR hits").count(), ENTRIES + OFFLOAD_BATCH_ENTRIES);
    drop((replayed, fork, batch));
    member.wal.file.truncate(member.wal.size - 1).expect_err("the last entry is mapped");

    member.log.compact(member.log.last_id().index);
    assert!(used_memory() < start + ENTRIES / 2, "compaction frees the index");
}

/// Returns entries that continue `log`, or that replace its end in a new term.
fn random_batch(log: &MemberLog, rng: &mut Rng) -> WalBatch {
    let LogId { term: Term(mut term), index: LogIndex(mut last) } = log.last_id();
    if rng.below(4) == 0 {
        term += 1;
        last = last.saturating_sub(rng.below(60)).max(log.base.index.0);
    }
    let count = 1 + rng.below(40);
    let entry = |index: u64| {
        let max_bytes = if rng.below(40) == 0 { 90_000 } else { [1, 50, 3_000][index as usize % 3] };
        let data = vec![rng.below(256) as u8; rng.below(max_bytes) as usize].into();
        let entry_type =
            if rng.below(50) == 0 { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal };
        Entry { entry_type, term, index, data, ..Entry::default() }
    };
    WalBatch { entries: (last + 1..=last + count).map(entry).collect(), ..WalBatch::default() }
}

fn assert_same(log: &MemberLog, model: &MemberLog, rng: &mut Rng) {
    assert_eq!((log.base, log.last_id()), (model.base, model.last_id()));
    for index in (0..model.last_id().index.0 + 3).map(LogIndex) {
        assert!(log.entry(index) == model.entry(index), "entry {index}");
        assert_eq!(log.term_of(index), model.term_of(index));
        assert_eq!(log.bytes_after(index), model.bytes_after(index));
        let exact = model.bytes_after(LogIndex(rng.below(index.0 + 1))) - model.bytes_after(index);
        let limit = exact.saturating_sub(rng.below(2));
        assert_eq!(log.first_index_within(index, limit), model.first_index_within(index, limit));
    }
}

#[test]
fn indexed_log_equals_a_log_on_the_heap() {
    for seed in 0..8 {
        println!("seed {seed}");
        let (mut rng, mut member) = (Rng::from_seed(seed), Member::new());
        let mut model = member.log.clone();
        for _ in 0..60 {
            let batch = random_batch(&model, &mut rng);
            model.apply_batch(&batch);
            member.write(&batch);
            match rng.below(12) {
                0..4 => member.wal.map_written_entries(),
                4..8 => member.log.offload(member.wal.take_offloaded()),
                8 => member.wal.offloader.map_until(member.wal.size, |_| None),
                9 => member.wal.roll_segment().expect("start a segment"),
                10 => member.log = member.replay(),
                _ => model.compact(model.base.index + rng.below(100)),
            }
            member.log.compact(model.base.index);
            assert_same(&member.log, &model, &mut rng);
        }
        let snapshot = Arc::new(GroupSnapshot { last_included: model.base, ..GroupSnapshot::default() });
        member.log.snapshot = Arc::clone(&snapshot);
        model.snapshot = snapshot;
        let (mut successor, model) = (Member::new(), model.fork_for_takeover(MemberId(1)));
        successor.write(&member.log.fork_for_takeover(MemberId(1)).to_wal_batch());
        assert_same(&successor.log, &model, &mut rng);
        assert_same(&successor.replay(), &model, &mut rng);
    }
}
