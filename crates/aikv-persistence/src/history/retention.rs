//! Decides which generations stay, and deletes the others.

use super::{Disk, DiskLimits, HistoryStatus, KeptGeneration, PRECISION_MS, Settings};
use aikv_sys::clock::UnixMs;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::{file, log};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Bounds the cost of listing the history, which happens every second.
const MAX_GENERATIONS: usize = 1000;
/// The share of the disk that stays free for the writes until the next check, and for other programs.
const SPARE_PERCENT: u64 = 15;
const MAX_SPARE_BYTES: u64 = 10 << 30;

/// A limit on the history that a failed write has revealed, as under a quota. The limit doubles each hour,
/// because nothing shows when its cause is gone.
#[derive(Clone, Copy)]
pub(super) struct SpaceCap {
    bytes: u64,
    failed_at: UnixMs,
}

impl SpaceCap {
    pub(super) fn new(bytes: u64, failed_at: UnixMs) -> SpaceCap {
        SpaceCap { bytes, failed_at }
    }

    pub(super) fn bytes_at(self, now: UnixMs) -> u64 {
        const HOUR_MS: i64 = 3_600_000;
        let hours = u32::try_from(now.ms_since(self.failed_at) / HOUR_MS).unwrap_or(0);
        self.bytes.saturating_mul(2_u64.saturating_pow(hours))
    }
}

/// The sizes of the files under a directory.
#[derive(Default)]
struct Usage {
    bytes: u64,
    /// The largest AOF base or Raft snapshot.
    base_bytes: u64,
    /// The other files, except those that the history has linked.
    log_bytes: u64,
}

impl Usage {
    /// Counts the files whose inodes are not in `seen`, and adds those inodes.
    fn measure(dir: &Path, seen: &mut BTreeSet<u64>) -> Usage {
        let (mut usage, mut dirs) = (Usage::default(), vec![dir.to_owned()]);
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                match entry.metadata() {
                    Ok(found) if found.is_dir() => dirs.push(entry.path()),
                    Ok(found) if seen.insert(found.ino()) => {
                        usage.add(&entry.file_name().to_string_lossy(), &found)
                    }
                    _ => {}
                }
            }
        }
        usage
    }

    fn add(&mut self, name: &str, found: &fs::Metadata) {
        // A log can have reserved blocks beyond its end.
        self.bytes += found.len().max(found.blocks() * 512);
        if name.ends_with(".rdb") || name.ends_with(".base.aof") {
            self.base_bytes = self.base_bytes.max(found.len());
        } else if found.nlink() == 1 {
            self.log_bytes += found.len();
        }
    }
}

/// A complete generation within the age limit.
struct Candidate {
    bytes: u64,
    has_flush: bool,
    /// The next generation does not continue this one, as after a full resync.
    ends_in_gap: bool,
    /// The generation would still be the live log if it had not been replaced for its age. It must not
    /// displace another one.
    is_aged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    OverSize,
    NoRoom,
}

/// Returns the indexes of the `candidates` that have the first claim to the room, and are exempt from
/// the size. One has the latest flush, or is the newest. Another is the largest with a flush or a gap,
/// because a second flush or resync of an emptied server must not displace the lost data.
fn protected(candidates: &[Candidate], mut room_bytes: u64) -> Vec<usize> {
    let latest_flush = candidates.iter().position(|candidate| candidate.has_flush);
    let largest_loss = (candidates.iter().enumerate().rev())
        .filter(|(_, candidate)| {
            (candidate.has_flush || candidate.ends_in_gap) && candidate.bytes <= room_bytes
        })
        .max_by_key(|(_, candidate)| candidate.bytes)
        .map(|(index, _)| index);
    let claims = match latest_flush.filter(|index| candidates[*index].bytes <= room_bytes) {
        Some(index) => [Some(index), largest_loss, None],
        None => [largest_loss, Some(0), candidates.iter().position(|candidate| !candidate.is_aged)],
    };
    let mut indexes = Vec::new();
    for index in claims.into_iter().flatten() {
        if !indexes.contains(&index) && candidates[index].bytes <= room_bytes {
            room_bytes -= candidates[index].bytes;
            indexes.push(index);
        }
    }
    indexes
}

/// Judges one or more `candidates`, which are newest first. Of the unprotected ones, the oldest go first.
fn judge(candidates: &[Candidate], max_bytes: u64, room_bytes: u64) -> Vec<Verdict> {
    let protected = protected(candidates, room_bytes);
    let mut claimed_bytes: u64 = protected.iter().map(|index| candidates[*index].bytes).sum();
    let (mut total_bytes, mut verdicts) = (0, Vec::new());
    for (index, candidate) in candidates.iter().enumerate() {
        total_bytes += if candidate.is_aged { 0 } else { candidate.bytes };
        if protected.contains(&index) {
            verdicts.push(Verdict::Keep);
            continue;
        }
        claimed_bytes += candidate.bytes;
        verdicts.push(if claimed_bytes > room_bytes {
            Verdict::NoRoom
        } else if total_bytes > max_bytes || index >= MAX_GENERATIONS {
            Verdict::OverSize
        } else {
            Verdict::Keep
        });
    }
    verdicts
}

/// Returns the space that the history may use, including the `used_bytes` that it has. A file system that
/// does not report its size counts as unlimited.
fn room_bytes(settings: &Settings, disk: DiskLimits, live: &Usage, used_bytes: u64) -> u64 {
    let space = File::open(&settings.data_dir).ok().and_then(|dir| file::disk_space(&dir));
    let Some(space) = space else { return u64::MAX };
    // The next base can be as large as the base and the log together, and is written faster than the history
    // is checked. A node also refuses writes without that much room.
    let growth_bytes = live.base_bytes.max(live.log_bytes);
    let spare_bytes = (space.total_bytes / 100 * SPARE_PERCENT).min(MAX_SPARE_BYTES);
    let needed_bytes = live.base_bytes + growth_bytes + disk.reserve_bytes + spare_bytes;
    space.available_bytes.saturating_add(used_bytes).saturating_sub(needed_bytes)
}

fn delete(generation: &KeptGeneration) {
    if let Err(error) = generation.delete() {
        let path = generation.path.display();
        log::limited!(Warn, "the history", "Failed to delete {path} from the history: {error}");
    }
}

/// Deletes the generations that go whatever their size. Returns the others, newest first.
fn delete_unwanted(settings: &Settings, disk: DiskLimits) -> Vec<KeptGeneration> {
    let mut generations = KeptGeneration::list_of(&settings.data_dir, &settings.owner).readable;
    let is_too_old = |kept: &KeptGeneration| settings.now.ms_since(kept.replaced_at) > settings.max_age_ms;
    let reason_to_keep_none = if settings.max_bytes == Some(0) {
        Some("history-max-size is 0")
    } else if disk.is_charged_as_memory {
        Some("its files count as memory")
    } else {
        generations.iter().all(is_too_old).then_some("it is older than history-max-age")
    };
    if let Some(reason) = reason_to_keep_none.filter(|_| !generations.iter().all(KeptGeneration::is_partial))
    {
        log_total_deletion(settings, reason);
    }
    let is_unwanted =
        |kept: &mut KeptGeneration| reason_to_keep_none.is_some() || is_too_old(kept) || kept.is_partial();
    for generation in generations.extract_if(.., is_unwanted) {
        delete(&generation);
    }
    generations.reverse();
    generations
}

fn log_total_deletion(settings: &Settings, reason: &str) {
    log::warn!("Deleting the whole history of {}, because {reason}", settings.data_dir.display());
}

/// Applies all limits, and returns what remains.
pub(super) fn prune(settings: &Settings, disk: Disk) -> HistoryStatus {
    let first_recoverable = |timed_since: UnixMs| UnixMs::from_ms(timed_since.as_ms() + PRECISION_MS);
    let mut status =
        HistoryStatus { oldest_time: settings.timed_since.map(first_recoverable), ..Default::default() };
    let generations = delete_unwanted(settings, disk.limits);
    if generations.is_empty() {
        return status;
    }
    // A Raft segment can belong to two generations, and counts for the newer one.
    let mut seen = BTreeSet::new();
    let live_dir = settings.data_dir.join(settings.owner.iter().next().unwrap_or_default());
    let live = Usage::measure(&live_dir, &mut seen);
    let measure = |kept: &KeptGeneration| Candidate {
        bytes: Usage::measure(&kept.path, &mut seen).bytes,
        has_flush: kept.has_flush,
        ends_in_gap: kept.successor.is_none(),
        is_aged: disk.aged_at == Some(kept.replaced_at),
    };
    let candidates: Vec<Candidate> = generations.iter().map(measure).collect();
    let used_bytes = candidates.iter().map(|candidate| candidate.bytes).sum();
    let cap_bytes = disk.cap.map_or(u64::MAX, |cap| cap.bytes_at(settings.now));
    let room_bytes = room_bytes(settings, disk.limits, &live, used_bytes).min(cap_bytes);
    let limit = if room_bytes == cap_bytes {
        "an earlier failed write has limited the history to"
    } else {
        "the disk has room for a history of only"
    };
    let reason = || format!("{limit} {}", human_bytes(room_bytes));
    let verdicts = judge(&candidates, settings.max_bytes.unwrap_or(u64::MAX), room_bytes);
    status.protected_bytes = protected(&candidates, room_bytes).iter().map(|at| candidates[*at].bytes).sum();
    if !verdicts.contains(&Verdict::Keep) {
        log_total_deletion(settings, &reason());
    }
    for ((generation, candidate), verdict) in generations.iter().zip(candidates).zip(verdicts) {
        match verdict {
            Verdict::Keep => {
                status.generations += 1;
                status.bytes += candidate.bytes;
                status.oldest_time = status.oldest_time.map(|_| first_recoverable(generation.timed_since));
                let flush_kept_at = generation.has_flush.then_some(generation.replaced_at);
                status.flush_kept_at = status.flush_kept_at.max(flush_kept_at);
            }
            Verdict::OverSize if candidate.has_flush => {
                let path = generation.path.display();
                log::info!(
                    "Deleting {path}, which has a flush, because the history exceeds history-max-size"
                );
                delete(generation);
            }
            Verdict::OverSize => delete(generation),
            Verdict::NoRoom => {
                log::limited!(
                    Warn,
                    "the history",
                    "Deleting {} for lack of space: {}. Provide more space to undo older mistakes",
                    generation.path.display(),
                    reason()
                );
                delete(generation);
            }
        }
    }
    status
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Keep, NoRoom, OverSize};
    use super::*;

    #[test]
    fn protected_generations_may_exceed_the_size_but_not_the_room() {
        for (sizes, flushes, room_bytes, expected) in [
            ([4, 4, 4], &[][..], 99, [Keep, Keep, OverSize]),
            ([20, 4, 4], &[], 99, [Keep, OverSize, OverSize]),
            ([20, 4, 4], &[], 19, [NoRoom, NoRoom, NoRoom]),
            ([6, 6, 20], &[2], 99, [Keep, OverSize, Keep]),
            ([20, 20, 20], &[1, 2], 99, [OverSize, Keep, OverSize]),
            ([4, 4, 20], &[2], 25, [Keep, NoRoom, Keep]),
            ([1, 1, 20], &[0, 2], 99, [Keep, Keep, Keep]),
            ([15, 18, 20], &[0, 1, 2], 99, [Keep, OverSize, Keep]),
            ([15, 1, 20], &[0, 2], 30, [Keep, OverSize, NoRoom]),
            ([15, 1, 20], &[2], 19, [Keep, OverSize, NoRoom]),
        ] {
            let candidates = [0, 1, 2].map(|at| Candidate {
                bytes: sizes[at],
                has_flush: flushes.contains(&at),
                ends_in_gap: false,
                is_aged: false,
            });
            assert_eq!(judge(&candidates, 10, room_bytes), expected, "{sizes:?} {flushes:?} {room_bytes}");
        }
    }

    #[test]
    fn generation_before_a_full_resync_outlasts_newer_ones() {
        let candidates = [12, 4, 20].map(|bytes| Candidate {
            bytes,
            has_flush: false,
            ends_in_gap: bytes != 12,
            is_aged: false,
        });
        assert_eq!(judge(&candidates, 10, 99), [Keep, OverSize, Keep]);
        assert_eq!(judge(&candidates, 10, 25), [NoRoom, NoRoom, Keep]);
    }
}
