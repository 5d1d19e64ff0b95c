//! A log and its ring on a simulated disk, with a power cut at each step.

use super::*;
use crate::util::rng::Rng;
use std::cell::{Cell, RefCell};

const SMALL_RING_BYTES: u64 = 32 * BLOCK_BYTES;
const SECTOR_BYTES: usize = 512;

struct SimRing {
    bytes: RefCell<Vec<u8>>,
    /// If set, the next write fails, and stores only the sectors that these bits select.
    tear: Cell<Option<u64>>,
}

impl RingFile for SimRing {
    fn store(&self, offset: u64, blocks: &[u8]) -> io::Result<()> {
        assert!(offset.is_multiple_of(BLOCK_BYTES) && (blocks.len() as u64).is_multiple_of(BLOCK_BYTES));
        let (tear, ring) = (self.tear.take(), &mut self.bytes.borrow_mut()[offset as usize..]);
        for (number, sector) in blocks.chunks(SECTOR_BYTES).enumerate() {
            if tear.is_none_or(|bits| bits >> (number % 64) & 1 == 1) {
                ring[number * SECTOR_BYTES..][..SECTOR_BYTES].copy_from_slice(sector);
            }
        }
        tear.map_or(Ok(()), |_| Err(io::Error::other("the power has failed")))
    }
}

fn reader(log: &[u8]) -> impl Fn(u64, &mut [u8]) -> io::Result<()> {
    |offset, out| {
        out.copy_from_slice(&log[offset as usize..][..out.len()]);
        Ok(())
    }
}

struct Disk {
    journal: Journal<SimRing>,
    log: Vec<u8>,
    synced: usize,
    acknowledged: usize,
}

impl Disk {
    fn new(log: &[u8]) -> Disk {
        let ring = SimRing { bytes: vec![0; SMALL_RING_BYTES as usize].into(), tear: Cell::default() };
        let journal = Journal::new(ring, SMALL_RING_BYTES);
        Disk { journal, log: log.to_vec(), synced: log.len(), acknowledged: log.len() }
    }

    fn commit(&mut self, bytes: &[u8]) -> io::Result<Commit> {
        self.log.extend_from_slice(bytes);
        let (synced, length) = (self.synced as u64, self.log.len() as u64);
        let commit = self.journal.commit(LogState { synced, length, read: &reader(&self.log) })?;
        if commit == Commit::NeedsLogSync {
            self.sync_and_close()?;
        }
        self.acknowledged = self.log.len();
        Ok(commit)
    }

    fn sync_and_close(&mut self) -> io::Result<()> {
        self.synced = self.log.len();
        self.journal.close(self.synced as u64)
    }

    fn tail(&self) -> Option<JournalTail> {
        JournalTail::decode(&self.journal.ring.bytes.borrow()).unwrap()
    }

    fn fit(&self, log: &[u8]) -> LogFit {
        self.tail().unwrap().fit(log.len() as u64, &reader(log)).unwrap()
    }

    /// Returns the log that a start recovers, after a power cut has shortened it and left a hole.
    fn recover(&self, rng: &mut Rng) -> Vec<u8> {
        let mut unsynced = |end: usize| self.synced + rng.below((end - self.synced) as u64 + 1) as usize;
        let mut log = self.log[..unsynced(self.log.len())].to_vec();
        let hole = unsynced(log.len());
        log[unsynced(hole)..hole].fill(0);
        if let Some(tail) = self.tail() {
            assert_ne!(self.fit(&log), LogFit::Conflict);
            assert!(tail.end() >= self.acknowledged as u64 || self.synced >= self.acknowledged);
            log.resize(log.len().max(tail.end() as usize), 0);
            tail.overlay(0, &mut log);
        }
        assert!(log.starts_with(&self.log[..self.acknowledged]), "acknowledged bytes are lost");
        log.truncate(self.acknowledged);
        log
    }
}

fn random_batch(rng: &mut Rng) -> Vec<u8> {
    let limit = if rng.below(40) == 0 { 12_000 } else { [40, 4200, 8000][rng.below(3) as usize] };
    let mut bytes = vec![0; rng.below(limit) as usize];
    rng.fill(&mut bytes);
    bytes
}

#[test]
fn every_acknowledged_byte_survives_a_power_cut_at_each_step() {
    for seed in 0..40 {
        let (mut rng, mut disk) = (Rng::from_seed(seed), Disk::new(b""));
        for _ in 0..200 {
            disk.journal.ring.tear.set((rng.below(20) == 0).then(|| rng.next_u64()));
            let result = match rng.below(60) {
                0 => disk.sync_and_close(),
                // The background fsync comes late, or not at all.
                1..6 if seed % 2 == 0 => {
                    disk.synced += rng.below((disk.log.len() - disk.synced) as u64 + 1) as usize;
                    Ok(())
                }
                6..12 => {
                    disk.log.extend(random_batch(&mut rng));
                    Ok(())
                }
                _ => disk.commit(&random_batch(&mut rng)).map(drop),
            };
            let recovered = disk.recover(&mut rng);
            if result.is_err() && rng.below(2) == 0 {
                disk = Disk::new(&recovered);
            }
        }
    }
}

#[test]
fn open_ring_ends_where_the_acknowledged_bytes_end() {
    let mut disk = Disk::new(b"start");
    assert_eq!(disk.commit(b"one").unwrap(), Commit::Durable);
    disk.log.extend(b"fsynced before its commit");
    disk.synced = disk.log.len();
    assert_eq!(disk.commit(b"").unwrap(), Commit::Durable);
    assert_eq!(disk.tail().unwrap().end(), disk.log.len() as u64);
    assert_eq!(disk.commit(&[1; 9000]).unwrap(), Commit::NeedsLogSync);
    assert!(disk.tail().is_none(), "the ring knows nothing about a large batch");
}

#[test]
fn half_is_reused_only_after_the_log_is_fsynced() {
    let mut disk = Disk::new(b"start");
    for record in 0..31 {
        assert_eq!(disk.commit(b"x").unwrap(), Commit::Durable);
        assert_eq!(disk.journal.is_log_sync_due(disk.synced as u64), record >= 15);
    }
    disk.synced += 14;
    assert_eq!(disk.commit(b"x").unwrap(), Commit::NeedsLogSync);
}

#[test]
fn records_of_an_earlier_lap_or_opening_are_not_replayed() {
    let mut disk = Disk::new(b"start");
    for _ in 0..40 {
        disk.synced = disk.log.len();
        assert_eq!(disk.commit(b"lap").unwrap(), Commit::Durable);
    }
    assert_eq!(disk.tail().unwrap().bytes(), b"lap");
    assert_eq!(disk.fit(&disk.log[..disk.log.len() - 4]), LogFit::Conflict, "no power cut removes these");

    // The log is cut, and grows again at the offsets of the old records.
    disk.sync_and_close().unwrap();
    disk.log.truncate(5);
    disk.synced = 5;
    assert_eq!(disk.commit(b"new").unwrap(), Commit::Durable);
    assert_eq!(disk.tail().unwrap().bytes(), b"new");
}

#[test]
fn ring_does_not_fit_a_log_with_other_bytes() {
    let mut disk = Disk::new(b"start");
    assert_eq!(disk.commit(b" tail").unwrap(), Commit::Durable);
    for (log, fit) in [
        (&b"start tail"[..], LogFit::Complete),
        (b"start tail and more", LogFit::Complete),
        (b"start", LogFit::Incomplete),
        (b"start\0\0a", LogFit::Incomplete),
        (b"start else", LogFit::Conflict),
        (b"other", LogFit::Conflict),
        (b"star", LogFit::Conflict),
    ] {
        assert_eq!(disk.fit(log), fit, "{}", log.escape_ascii());
    }
}

#[test]
fn damaged_ring_yields_only_bytes_of_its_log() {
    let (mut rng, mut disk) = (Rng::from_seed(1), Disk::new(b"start"));
    for number in 1..9 {
        assert_eq!(disk.commit(&vec![number; usize::from(number) * 700]).unwrap(), Commit::Durable);
    }
    for _ in 0..1000 {
        let mut ring = disk.journal.ring.bytes.borrow().clone();
        ring[rng.below(12) as usize * BLOCK_BYTES as usize + 8 + rng.below(60) as usize] ^= 1 << rng.below(8);
        ring.truncate(ring.len() - rng.below(SMALL_RING_BYTES) as usize);
        if let Some(tail) = JournalTail::decode(&ring).unwrap() {
            assert_eq!(tail.bytes(), &disk.log[tail.offset() as usize..tail.end() as usize]);
        }
    }
}

#[test]
fn format_is_stable_and_a_later_one_is_refused() {
    let (mut ring, secret, read) = (Vec::new(), Secret::new(7), &reader(b"log+tail"));
    frame::push_header(&mut ring, secret, 3, read).unwrap();
    frame::push_record(&mut ring, secret, 3, LogState { synced: 3, length: 8, read }).unwrap();
    assert_eq!((ring.len(), crate::util::checksum::crc64(&ring)), (8192, 3_722_335_509_293_471_594));
    assert_eq!(JournalTail::decode(&ring).unwrap().unwrap().bytes(), b"+tail");
    ring[7] = 2;
    assert!(JournalTail::decode(&ring).unwrap_err().to_string().contains("format 2"));
}
