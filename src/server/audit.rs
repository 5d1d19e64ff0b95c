//! Log lines that record who has changed the server. Clients control how often that happens, so each command
//! has its own rate limit. The lines are warnings, so that the common `loglevel warning` does not hide them.

use super::cron::history;
use super::{Server, ServerCtx};
use aikv_clients::client::{Client, ClientRole};
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_sys::log;

/// The only writes that are logged are flushes.
const UNDO_ADVICE: &str = ". To undo it, see \"Keys were deleted by mistake\" in docs/TROUBLESHOOTING.md";

/// Logs that `client` runs `command`. `subjects` are the options or users that the command changes. The
/// commands of a primary or the AOF were logged when they first ran.
#[cold]
fn log_change(client: &Client, command: &Command, subjects: &[&str]) {
    if client.user().is_none() || client.role == ClientRole::Primary {
        return;
    }
    let title = command.spec.name.replace('|', " ").to_ascii_uppercase();
    let advice = if command.has_flag(Flags::WRITE) { UNDO_ADVICE } else { "" };
    let action = || [&[title.as_str()], subjects].concat().join(" ");
    log::limited!(Warn, &title, "{} by {}{advice}", action(), client.log_label());
}

impl Server {
    /// Records a FLUSHALL or FLUSHDB in the server log, the history and the statistics.
    #[cold]
    pub(super) fn record_flush(&mut self, client: &Client, command: &Command) {
        log_change(client, command, &[]);
        history(&self.cluster, &self.persistence, &self.config, self.time.now.unix()).record_flush();
        self.stats.keys_restored_since_flush = 0;
        // A flush that is replayed has happened at an earlier time.
        if !self.is_loading() && self.cluster.node().is_none_or(|node| node.has_applied_log()) {
            self.stats.last_flush = Some(self.time.now.unix());
        }
    }
}

impl ServerCtx<'_> {
    /// Calls [`log_change`] for the running command. Call this before the command can log its own
    /// client out.
    pub(crate) fn log_change(&mut self, subjects: &[&str]) {
        log_change(self.client, self.command, subjects);
    }
}
