//! Finds a primary again after a broken connection or a failover, for both sides of an import.

use crate::ToolResult;
use crate::connection::{Access, Connection};
use crate::layout::{Info, Layout, Primary};
use aikv_sys::clock::boot_time_us;
use std::time::Duration;

/// How long an import tries to get over an interruption.
pub(super) const RETRY_LIMIT: Duration = Duration::from_secs(60);
/// The first delays are short, because the backlog of the source fills in the meantime.
const FIRST_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Advice for an import that cannot continue.
pub(super) const START_AGAIN: &str =
    "When both sides are stable, empty the target and start the import again";

pub(crate) enum Fault {
    /// A broken connection or a failover, after which another attempt can succeed.
    Temporary(String),
    Permanent(String),
}

impl Fault {
    pub(crate) fn into_reason(self) -> String {
        let (Fault::Temporary(reason) | Fault::Permanent(reason)) = self;
        reason
    }

    /// Returns the error of an import that ends because of this fault.
    pub(super) fn into_message(self) -> String {
        format!("{}. {START_AGAIN}", self.into_reason())
    }
}

pub(crate) fn elapsed_since(start_us: u64) -> Duration {
    Duration::from_micros(boot_time_us().saturating_sub(start_us))
}

/// Paces the attempts after an interruption. Keep it until the import has made progress, so that a
/// connection that breaks again at once cannot cause an endless loop.
#[derive(Default)]
pub(super) struct Backoff {
    delay: Duration,
    spent: Duration,
}

impl Backoff {
    /// Repeats `attempt` while its fault is temporary, for at most [`RETRY_LIMIT`].
    pub(super) fn retry<T>(&mut self, mut attempt: impl FnMut() -> Result<T, Fault>) -> Result<T, Fault> {
        let mut reason = "Each new connection has failed too".to_owned();
        while self.spent < RETRY_LIMIT {
            let start_us = boot_time_us();
            std::thread::sleep(self.delay);
            self.delay = (2 * self.delay).clamp(FIRST_DELAY, MAX_DELAY);
            let result = attempt();
            self.spent += elapsed_since(start_us);
            match result {
                Err(Fault::Temporary(last)) => reason = last,
                result => return result,
            }
        }
        Err(Fault::Permanent(format!("Gave up after {} seconds: {reason}", RETRY_LIMIT.as_secs())))
    }
}

/// Fetches the layout of a cluster whose slots must still be divided as in `known`.
pub(super) fn fetch_same_shards(connection: &mut Connection, known: &Layout) -> Result<Layout, Fault> {
    let layout = Layout::fetch_even_if_resharding(connection).map_err(Fault::Temporary)?;
    if layout.has_resharded_since(known) {
        return Err(Fault::Permanent(format!("The cluster of {} is resharding", connection.address())));
    }
    Ok(layout)
}

/// A server that says that it is the primary.
pub(super) struct Found {
    pub primary: Primary,
    pub connection: Connection,
}

/// Finds the owner of `slot`. Asks the last known owner first, and then the other nodes, because a node can
/// be down or have an outdated view.
pub(super) fn find_owner(known: &Layout, slot: u16, access: &Access) -> Result<Found, Fault> {
    let last = known.owner_of(slot).map(|primary| &primary.address);
    let mut reasons = Vec::new();
    for seed in last.into_iter().chain(known.nodes.iter().map(|node| &node.address)) {
        let seed = Connection::open(seed, access).map_err(Fault::Temporary);
        let layout = seed.and_then(|mut seed| fetch_same_shards(&mut seed, known));
        match layout.and_then(|layout| connect_to_owner(&layout, slot, access).map_err(Fault::Temporary)) {
            Err(Fault::Temporary(reason)) => reasons.push(reason),
            result => return result,
        }
    }
    Err(Fault::Temporary(reasons.into_iter().next().unwrap_or_default()))
}

fn connect_to_owner(layout: &Layout, slot: u16, access: &Access) -> ToolResult<Found> {
    let primary = layout.owner_of(slot).ok_or_else(|| format!("The slot {slot} has no primary"))?.clone();
    let mut connection = Connection::open(&primary.address, access)?;
    require_primary(&mut connection)?;
    Ok(Found { primary, connection })
}

pub(super) fn require_primary(connection: &mut Connection) -> ToolResult<()> {
    if Info::fetch(connection)?.is_primary() {
        return Ok(());
    }
    Err(format!("{} is not the primary", connection.address()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_end_with_the_last_reason_and_share_their_limit() {
        let mut backoff = Backoff { delay: Duration::ZERO, spent: RETRY_LIMIT - FIRST_DELAY };
        let failed = backoff.retry::<()>(|| Err(Fault::Temporary("down".to_owned())));
        assert!(matches!(failed, Err(Fault::Permanent(message)) if message.ends_with("seconds: down")));
        assert!(backoff.retry(|| Ok(())).is_err());
    }
}
