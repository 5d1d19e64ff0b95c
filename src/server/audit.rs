//! Log lines that record who has changed the server, and whose login failed. Clients control how often these
//! events occur, so each kind of event has its own rate limit. The lines are warnings, so that the common
//! `loglevel warning` does not hide them.

use super::{Server, ServerCtx};
use aikv_clients::client::{Client, ClientRole};
use aikv_db::command::error::clip;
use aikv_db::command::table::Command;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use std::collections::BTreeMap;

/// Each kind of event gets at most [`LINES_PER_PERIOD`] lines in a period of this length.
const PERIOD_MS: u64 = 10_000;
const LINES_PER_PERIOD: u64 = 20;
const USER_NAME_MAX_BYTES: usize = 128;

/// The events of one kind since `start`.
struct Period {
    start: MonoMs,
    events: u64,
}

/// The current period of each kind of event. A kind is a command name, or a description.
#[derive(Default)]
pub(super) struct LogRates(BTreeMap<&'static str, Period>);

impl LogRates {
    /// Counts an event, and returns true if it may be logged.
    pub(super) fn admit(&mut self, kind: &'static str, now: MonoMs) -> bool {
        let period = self.0.entry(kind).or_insert(Period { start: now, events: 0 });
        period.events += 1;
        period.events <= LINES_PER_PERIOD
    }

    /// Ends the periods that are over, and logs how many lines each has suppressed.
    pub(super) fn end_periods(&mut self, now: MonoMs) {
        self.0.retain(|kind, period| {
            let is_over = now.ms_since(period.start) >= PERIOD_MS;
            if is_over && period.events > LINES_PER_PERIOD {
                log::warn!("Suppressed {} log lines about {}", period.events - LINES_PER_PERIOD, title(kind));
            }
            !is_over
        });
    }

    /// Like [`LogRates::end_periods`], for all periods. Runs before the server exits.
    pub(super) fn end_all_periods(&mut self, now: MonoMs) {
        self.end_periods(now.plus_ms(PERIOD_MS));
    }
}

fn title(kind: &str) -> String {
    kind.replace('|', " ").to_ascii_uppercase()
}

/// Formats the name of an existing user. Any other name could be a mistyped password.
pub(crate) fn quoted_user(name: &[u8]) -> String {
    format!("'{}'", clip(name, USER_NAME_MAX_BYTES).escape_ascii())
}

impl Server {
    /// Logs that `client` runs `command`. `subjects` are the options or users that the command changes. The
    /// commands of a primary or the AOF were logged when they first ran.
    #[cold]
    pub(crate) fn log_change(&mut self, client: &Client, command: &Command, subjects: &[&str]) {
        let Some(user) = client.user().filter(|_| client.role != ClientRole::Primary) else { return };
        if self.log_rates.admit(command.spec.name, self.time.now.mono()) {
            let action = format!("{} {}", title(command.spec.name), subjects.join(" "));
            log::warn!("{} by user {} from {}", action.trim_end(), quoted_user(&user.name), client.conn.addr);
        }
    }

    pub(super) fn log_failed_login(&mut self, client: &Client, name: &[u8]) {
        if self.log_rates.admit("failed logins", self.time.now.mono()) {
            let user = match self.acl.user(name) {
                Some(user) => format!("user {}", quoted_user(&user.name)),
                None => "an unknown user".to_owned(),
            };
            log::warn!("Failed login as {user} from {}", client.conn.addr);
        }
    }
}

impl ServerCtx<'_> {
    /// Calls [`Server::log_change`] for the running command. Call this before the command can log its own
    /// client out.
    pub(crate) fn log_change(&mut self, subjects: &[&str]) {
        self.server.log_change(self.client, self.command, subjects);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_its_own_limit_until_its_period_ends() {
        let (mut rates, start) = (LogRates::default(), MonoMs::from_ms(5));
        assert_eq!((0..100).filter(|_| rates.admit("flushdb", start)).count() as u64, LINES_PER_PERIOD);
        assert!(rates.admit("flushall", start));
        for (elapsed_ms, is_admitted) in [(PERIOD_MS - 1, false), (PERIOD_MS, true)] {
            rates.end_periods(start.plus_ms(elapsed_ms));
            assert_eq!(rates.admit("flushdb", start.plus_ms(elapsed_ms)), is_admitted);
        }
    }
}
