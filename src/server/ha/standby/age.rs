//! Dates the copy of a source that sends no time marks. The time of arrival would hide a slow link, so the
//! leader asks for the source's offset on a second connection. Once the position has reached a reported
//! offset, the copy has all writes from before that request.

use crate::cluster::ha::standby_link::{OffsetProbe, StandbyLink};
use crate::server::Server;
use crate::server::replication::replica::connection::OFFSET_REQUEST;
use aikv_clients::client::{Client, CloseMode};
use aikv_sys::util::num::parse_u64;

const REQUEST_INTERVAL_MS: u64 = 1000;
/// Each refusal is an event in the source's ACL log.
const RETRY_INTERVAL_MS: u64 = 10_000;
/// Dropping further reports only makes the copy seem older.
const MAX_REPORTS: usize = 3600;

impl Server {
    /// Dates the position by the reports that it has reached, and sends the next request if that is due.
    pub(in crate::server) fn ask_source_for_offset(&mut self) {
        let Some(link) = self.primary_link().filter(|link| link.is_standby()) else { return };
        if !link.is_up() || link.has_time_marks {
            let probe = std::mem::take(&mut self.standby_link().probe);
            return self.close_probe(probe);
        }
        let (now, timeout_ms) = (self.time.now, u64::from(self.config.repl_timeout) * 1000);
        let index = self.standby_link().probe.client.and_then(|id| self.clients.index_of(id));
        let StandbyLink { probe, position: Some(position), .. } = self.standby_link() else { return };
        while let Some(&(_, asked_ms)) = probe.reports.front().filter(|it| it.0 <= position.offset) {
            (position.as_of_ms, position.is_undated) = (asked_ms, false);
            probe.reports.pop_front();
        }
        if index.is_none() && probe.asked_ms.take().is_some() {
            probe.due = now.mono().plus_ms(REQUEST_INTERVAL_MS);
        }
        if now.mono() < probe.due {
            return;
        }
        probe.due = now.mono().plus_ms(timeout_ms);
        let has_timed_out = probe.asked_ms.replace(now.wall_ms).is_some();
        match index {
            Some(index) if has_timed_out => self.close_client(index, CloseMode::Now),
            Some(index) => self.clients.send(index, OFFSET_REQUEST),
            None => self.standby_link().probe.client = self.with_primary_conn(|conn| conn.open_connection()),
        }
    }

    /// Handles a line of the replies to `AUTH` and `INFO replication`, where the ID precedes the offset.
    pub(in crate::server) fn read_offset_reply(&mut self, client: &mut Client, line: &[u8]) {
        let now = self.time.now.mono();
        let StandbyLink { probe, position: Some(position), .. } = self.standby_link() else { return };
        let replid = line.strip_prefix(b"master_replid:");
        if line.starts_with(b"-") || replid.is_some_and(|id| id != position.replid.as_bytes()) {
            (probe.is_refused, probe.asked_ms, probe.due) = (true, None, now.plus_ms(RETRY_INTERVAL_MS));
            client.close_now();
        } else if let Some(offset) = line.strip_prefix(b"master_repl_offset:").and_then(parse_u64)
            && let Some(asked_ms) = probe.asked_ms.take()
        {
            (probe.is_refused, probe.due) = (false, now.plus_ms(REQUEST_INTERVAL_MS));
            if probe.reports.len() < MAX_REPORTS {
                probe.reports.push_back((offset, asked_ms));
            }
        }
    }

    pub(super) fn close_probe(&mut self, probe: OffsetProbe) {
        if let Some(index) = probe.client.and_then(|id| self.clients.index_of(id)) {
            self.close_client(index, CloseMode::Now);
        }
    }
}
