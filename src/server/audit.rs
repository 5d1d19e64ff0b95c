//! Log lines that record who has changed the server, or destroyed or copied its data. Clients control how
//! often that happens, so each command has its own rate limit. The lines are warnings, so that the common
//! `loglevel warning` does not hide them.

use super::cron::history;
use super::{Server, ServerCtx};
use aikv_clients::client::info::quoted_name;
use aikv_clients::client::{Client, ClientRole};
use aikv_db::command::Outcome;
use aikv_db::command::spec::{DbAccess, Flags};
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_db::stats::Flush;
use aikv_sys::log;

const UNDO_ADVICE: &str = ". To undo it, see \"Keys were deleted by mistake\" in docs/TROUBLESHOOTING.md";

/// Logs that `client` runs `command`. `subjects` are the options, users or data that the command changes. The
/// commands of a primary or the AOF were logged when they first ran.
#[cold]
fn log_change(client: &Client, command: &Command, subjects: &[&str], advice: &str) {
    if client.user().is_none() || client.role == ClientRole::Primary {
        return;
    }
    let title = command.spec.name.replace('|', " ").to_ascii_uppercase();
    let action = || [&[title.as_str()], subjects].concat().join(" ");
    log::limited!(Warn, &title, "{} by {}{advice}", action(), client.log_label());
}

/// Logs that `client` gets all data, as a backup, an import or a replica does.
pub(super) fn log_full_copy(client: &Client) {
    log::limited!(Warn, "full copies", "Full copy of the data requested by {}", client.log_label());
}

impl Server {
    /// Records a command with `Flags::LOGS_CALLER` that has changed nothing yet, if it continues as a task.
    #[cold]
    pub(super) fn record_started_destruction(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        outcome: &Outcome,
    ) {
        if matches!(outcome, Outcome::Continue(_)) {
            self.record_destruction(client, command, args, 0);
        }
    }

    /// Records a command with `Flags::LOGS_CALLER` that has taken effect, or has started to. `keys` is the
    /// number of keys that the command has deleted so far.
    #[cold]
    pub(super) fn record_destruction(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        keys: u64,
    ) {
        if command.has_flag(Flags::NAMES_INDEX) {
            let index = quoted_name(args.get(1));
            // The shards have work to do only if the documents are deleted too.
            match command.spec.cluster_scope.shard_handler(&args) {
                Some(_) => log_change(client, command, &[&index, "with its documents"], UNDO_ADVICE),
                None => log_change(client, command, &[&index], ""),
            }
        } else if command.spec.databases == DbAccess::Pair {
            let [first, second] = [1, 2].map(|at| String::from_utf8_lossy(args.get(at)));
            log_change(client, command, &[&first, &second], "");
        } else {
            self.record_flush(client, command, keys);
        }
    }

    /// Records a FLUSHALL or FLUSHDB in the server log, the history and the statistics.
    fn record_flush(&mut self, client: &Client, command: &Command, keys: u64) {
        log_change(client, command, &[], UNDO_ADVICE);
        let now = self.time.now.unix();
        if self.has_write_log() {
            history(&self.cluster, &self.persistence, &self.config, now).record_flush();
        }
        self.stats.keys_restored_since_flush = 0;
        let is_live = !self.is_loading() && self.cluster.node().is_none_or(|node| node.has_applied_log());
        let db = (command.spec.databases != DbAccess::All).then_some(client.db);
        self.stats.last_flush.record(Flush { time: is_live.then_some(now), db, keys });
    }

    fn has_write_log(&self) -> bool {
        self.cluster.is_enabled() || self.config.writes_aof()
    }

    /// Returns true if the live log or the history has the last flush, so that `aikv undo` can find it.
    pub(super) fn can_undo_last_flush(&self) -> bool {
        let history = history(&self.cluster, &self.persistence, &self.config, self.time.now.unix());
        let kept_at = self.resources.history().flush_kept_at;
        let is_kept = kept_at.is_some() && kept_at >= self.stats.last_flush.time();
        self.has_write_log() && (history.has_live_flush() || is_kept)
    }
}

impl ServerCtx<'_> {
    /// Calls [`log_change`] for the running command. Call this before the command can log its own
    /// client out.
    pub(crate) fn log_change(&mut self, subjects: &[&str]) {
        log_change(self.client, self.command, subjects, "");
    }
}
