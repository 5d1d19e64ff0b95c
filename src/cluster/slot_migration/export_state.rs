//! The phases of a slot export. Decides when to start, abort and retry a cutover.

use super::send_window::{RETRANSMIT_INTERVAL_MS, SendWindow};
use aikv_cluster::timing::Timing;
use aikv_sys::clock::MonoMs;

/// The cutover starts when at most this many bytes are unacknowledged. The threshold doubles for each second
/// that the cutover has to wait.
const CUTOVER_THRESHOLD_BYTES: u64 = 64 * 1024;
/// Interval between repeated proposals to cancel a migration.
const CANCEL_RETRY_INTERVAL_MS: u64 = 10_000;
/// Maximum time for which requests are postponed before a cutover attempt is aborted. While the target
/// responds, the time doubles with each abort, so that a slow cutover ends too.
pub(crate) const CUTOVER_TIMEOUT_MS: u64 = 1_000;
/// Maximum number of times that the delay between cutover attempts doubles.
const BACKOFF_DOUBLINGS_MAX: u64 = 6;

enum Phase {
    /// Streaming keys and writes.
    Streaming { earliest_cutover: MonoMs },
    /// Requests for the slots are postponed for the cutover.
    Paused { since: MonoMs, final_chunk_due: MonoMs },
    /// Waiting for the result of the proposal that invalidates the cutover attempt. Requests remain
    /// postponed.
    Aborting,
}

/// The source's next action in a cutover.
pub(super) enum CutoverStep {
    /// Pause the slots.
    Start,
    /// Send or retransmit the final chunk.
    SendFinalChunk,
    /// Propose invalidating the attempt.
    Abort,
}

/// The progress of an export toward its cutover.
pub(crate) struct ExportState {
    phase: Phase,
    attempt: u64,
    /// Number of attempts that this stream has aborted. The count starts at zero when the export restarts
    /// with a new stream. Earlier aborts do not count toward the backoff, because the earlier streams may
    /// have gone to a different target primary.
    aborts: u64,
    needs_restart: bool,
    failure: Option<String>,
    /// When cancellation was last proposed.
    cancel_proposed: Option<MonoMs>,
}

impl ExportState {
    pub(super) fn new(attempt: u64, now: MonoMs) -> ExportState {
        ExportState {
            phase: Phase::Streaming { earliest_cutover: now },
            attempt,
            aborts: 0,
            needs_restart: false,
            failure: None,
            cancel_proposed: None,
        }
    }

    /// Returns the number of the current cutover attempt. The topology rejects a cutover that has a different
    /// attempt number.
    pub(crate) fn attempt(&self) -> u64 {
        self.attempt
    }

    /// Returns when the next cutover may start, or `None` while one is in progress.
    pub(crate) fn earliest_cutover(&self) -> Option<MonoMs> {
        match self.phase {
            Phase::Streaming { earliest_cutover } => Some(earliest_cutover),
            Phase::Paused { .. } | Phase::Aborting => None,
        }
    }

    /// Returns true unless a cutover is in progress. The export must not be dropped or restarted during a
    /// cutover.
    pub(super) fn is_streaming(&self) -> bool {
        self.earliest_cutover().is_some()
    }

    /// Advances the cutover and returns the step that the caller must take, if any.
    pub(super) fn advance(
        &mut self,
        has_keys_left: bool,
        window: &SendWindow,
        now: MonoMs,
        timing: Timing,
    ) -> Option<CutoverStep> {
        let doublings = if window.is_target_silent(now, timing) { 0 } else { self.aborts };
        let timeout_ms = timing.scale(CUTOVER_TIMEOUT_MS) << doublings.min(BACKOFF_DOUBLINGS_MAX);
        match &mut self.phase {
            // Requests must not pause while the target restores a large key.
            Phase::Streaming { earliest_cutover } if has_keys_left || window.has_unacked_keys() => {
                *earliest_cutover = now.max(*earliest_cutover);
                None
            }
            Phase::Streaming { earliest_cutover } => {
                let waited_s = now.ms_since(*earliest_cutover) / 1_000;
                let threshold = CUTOVER_THRESHOLD_BYTES << waited_s.min(20);
                if now < *earliest_cutover || window.len() as u64 > threshold {
                    return None;
                }
                self.phase = Phase::Paused { since: now, final_chunk_due: now };
                Some(CutoverStep::Start)
            }
            Phase::Paused { since, .. } if self.needs_restart || now > since.plus_ms(timeout_ms) => {
                Some(CutoverStep::Abort)
            }
            // The target ignores a final chunk that arrives before the rest of the stream.
            Phase::Paused { final_chunk_due, .. } if now >= *final_chunk_due && window.is_released() => {
                *final_chunk_due = now.plus_ms(RETRANSMIT_INTERVAL_MS);
                Some(CutoverStep::SendFinalChunk)
            }
            Phase::Paused { .. } | Phase::Aborting => None,
        }
    }

    pub(crate) fn begin_abort(&mut self) {
        self.phase = Phase::Aborting;
    }

    pub(super) fn is_aborting(&self) -> bool {
        matches!(self.phase, Phase::Aborting)
    }

    /// Returns to streaming after an abort. Backs off exponentially, because the target may remain unable to
    /// finish for a long time.
    pub(super) fn finish_abort(&mut self, now: MonoMs) {
        self.attempt += 1;
        self.aborts += 1;
        let delay_ms = CUTOVER_TIMEOUT_MS << self.aborts.min(BACKOFF_DOUBLINGS_MAX);
        self.phase = Phase::Streaming { earliest_cutover: now.plus_ms(delay_ms) };
    }

    /// Records that the target no longer knows this stream.
    pub(super) fn request_restart(&mut self) {
        self.needs_restart = true;
    }

    pub(super) fn needs_restart(&self) -> bool {
        self.needs_restart
    }

    /// Records that a key cannot be migrated, so the migration must be canceled.
    pub(crate) fn fail(&mut self, reason: String) {
        self.failure = Some(reason);
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Returns true if cancellation must be proposed now. Returns true at most once per retry interval.
    pub(super) fn take_cancel_due(&mut self, now: MonoMs) -> bool {
        let is_due = self.cancel_proposed.is_none_or(|at| now >= at.plus_ms(CANCEL_RETRY_INTERVAL_MS));
        if is_due {
            self.cancel_proposed = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_with_the_aborts_of_this_stream_only() {
        let now = MonoMs::default();
        let mut state = ExportState::new(5, now);
        for delay_ms in [2_000, 4_000] {
            state.finish_abort(now);
            assert_eq!(state.earliest_cutover(), Some(now.plus_ms(delay_ms)));
        }
        assert_eq!(state.attempt(), 7);
    }

    #[test]
    fn cutover_starts_only_after_the_last_key_is_acknowledged() {
        let (now, timing) = (MonoMs::default(), Timing::default());
        let (mut state, mut window) = (ExportState::new(0, now), SendWindow::new(now));
        window.push_key("key".into());
        assert!(state.advance(false, &window, now, timing).is_none());
        window.ack(3, now);
        assert!(matches!(state.advance(false, &window, now, timing), Some(CutoverStep::Start)));
    }
}
