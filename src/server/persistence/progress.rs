//! Logs the progress of long operations: loading, receiving a full resync and saving. `INFO` reports the same
//! values on demand.

use super::state::LoadJob;
use crate::server::Server;
use aikv_persistence::manager::child::ChildKind;
use aikv_persistence::progress_bar::ProgressBar;
use aikv_persistence::replication::primary_link::{LinkState, PrimaryLink};
use aikv_sys::log;
use aikv_sys::util::memsize::human_bytes;

/// Minimum duration of a load or save before its progress is logged.
const MIN_LOGGED_DURATION_S: u64 = 5;

/// Formats the percentage done and, if it can be estimated, the remaining time at the current rate.
fn format_progress(done: u64, total: u64, elapsed_s: u64) -> String {
    let percent = (done * 100).checked_div(total).unwrap_or(0).min(100);
    match (elapsed_s * total.saturating_sub(done)).checked_div(done) {
        Some(left_s) if done < total => format!("{percent}% done, about {left_s} s to go"),
        _ => format!("{percent}% done"),
    }
}

impl LoadJob {
    /// Shows the progress in `bar`.
    pub fn draw_progress(&self, bar: &mut ProgressBar) {
        let progress = self.progress();
        bar.draw(progress.loaded_bytes, progress.total_bytes);
    }
}

impl Server {
    /// Logs one line for each long operation in progress.
    pub(crate) fn log_long_operations(&mut self) {
        let now_s = self.time.now.wall_ms / 1000;
        if let Some(progress) = self.load.as_ref().map(|load| load.progress()) {
            let elapsed_s = now_s.saturating_sub(progress.started_s).max(0) as u64;
            let (done, total) = (progress.loaded_bytes, progress.total_bytes);
            if elapsed_s >= MIN_LOGGED_DURATION_S {
                let (status, size) = (format_progress(done, total, elapsed_s), human_bytes(total));
                log::info!("Loading data: {status} (of {size})");
            }
        }
        if let Some(LinkState::Receiving(receiver)) = self.primary_link().map(PrimaryLink::state) {
            let received = human_bytes(receiver.received);
            log::info!("Receiving RDB from the primary: {received} received");
        }
        let Some(child) = &self.persistence.child else { return };
        let elapsed_s = self.time.now.mono().ms_since(child.started_at) / 1000;
        if elapsed_s >= MIN_LOGGED_DURATION_S {
            let operation = match child.kind {
                ChildKind::Rdb => "Saving RDB",
                ChildKind::RaftSnapshot => "Saving Raft snapshot",
                ChildKind::RdbToReplicas => "Sending RDB to replicas",
                ChildKind::AofRewrite => "Rewriting AOF",
            };
            let status = format_progress(child.info.keys, child.keys_total, elapsed_s);
            log::info!("{operation}: {status} (of {} keys)", child.keys_total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::format_progress;

    #[test]
    fn progress_includes_estimate_only_when_computable() {
        assert_eq!(format_progress(25, 100, 10), "25% done, about 30 s to go");
        assert_eq!(
            (format_progress(0, 100, 10), format_progress(100, 100, 10)),
            ("0% done".into(), "100% done".into())
        );
        assert_eq!(format_progress(5, 0, 10), "0% done");
    }
}
