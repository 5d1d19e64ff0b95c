//! A primary's warnings about its `PSYNC` replicas, which include a standby cluster.

use aikv_config::Config;
use aikv_db::propagation::{ReplOffset, ReplStream};
use aikv_metrics::health::{Warning, WarningKind};
use aikv_persistence::replication::replicas::Replicas;
use aikv_sys::clock::MonoMs;
use aikv_sys::util::memsize::human_bytes;
use std::collections::VecDeque;

/// The backlog should let a standby continue after a link has been down for this long.
const MIN_BACKLOG_MS: u64 = 300_000;

/// The history since this server became a primary.
#[derive(Default)]
pub(super) struct ReplicaWatch {
    /// The expected replicas have had the writes up to this time. `None` while none are expected.
    confirmed_at: Option<MonoMs>,
    /// The end of the stream at each check within [`MIN_BACKLOG_MS`], while a standby is attached.
    offsets: VecDeque<(MonoMs, ReplOffset)>,
}

impl ReplicaWatch {
    pub(super) fn check_count(
        &mut self,
        replicas: &Replicas,
        stream: &ReplStream,
        config: &Config,
        now: MonoMs,
    ) -> Option<Warning> {
        let (earlier, expected) =
            (self.confirmed_at.take().unwrap_or(now), config.expected_replicas as usize);
        let last_rank = expected.checked_sub(1)?;
        let mut times = Vec::from_iter(replicas.iter().filter_map(|(_, it)| replicas.current_at(it, stream)));
        times.sort_unstable_by(|a, b| b.cmp(a));
        let confirmed_at = times.get(last_rank).map_or(earlier, |time| earlier.max(*time));
        self.confirmed_at = Some(confirmed_at);
        (now.ms_since(confirmed_at) > u64::from(config.repl_timeout) * 1000).then(|| {
            WarningKind::ReplicaMissing.warn(format!(
                "fewer replicas and standbys keep up than the {expected} of expected-replicas; check them \
                 with aikv status, or lower the option"
            ))
        })
    }

    pub(super) fn check_backlog(
        &mut self,
        replicas: &Replicas,
        stream: &ReplStream,
        now: MonoMs,
    ) -> Option<Warning> {
        let (end, has_standby) = (stream.end_offset(), replicas.standby_count() > 0);
        self.offsets
            .retain(|(at, offset)| has_standby && now.ms_since(*at) < MIN_BACKLOG_MS && *offset <= end);
        self.offsets.extend(has_standby.then_some((now, end)));
        let (since, start) = *self.offsets.front()?;
        let (written_bytes, size_bytes) = (end - start, stream.backlog_size());
        (written_bytes > size_bytes).then(|| {
            let needed_bytes = (written_bytes / now.ms_since(since).max(1)).saturating_mul(MIN_BACKLOG_MS);
            WarningKind::BacklogShort.warn(format!(
                "the backlog of {} holds less than five minutes of writes, so a short loss of the link can \
                 stop the standby; raise repl-backlog-size to {}",
                human_bytes(size_bytes),
                human_bytes(needed_bytes.max(written_bytes))
            ))
        })
    }
}
