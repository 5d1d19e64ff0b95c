//! Reads the replication stream of one source, and resumes it after a broken link or a failover.

use super::reconnect::{Backoff, Fault, elapsed_since};
use super::source::{Progress, ServerSource};
use super::stream::StreamApplier;
use crate::connection::Connection;
use crate::full_resync::{self, Position, ResyncError};
use crate::layout::Info;
use crate::{ToolResult, progress};
use aikv_sys::clock::boot_time_us;
use std::time::Duration;

/// Maximum time that a source's thread blocks while waiting for data on the replication stream. After each
/// wait, the thread acknowledges its offset to the source.
const IDLE_WAIT: Duration = Duration::from_millis(100);
/// A primary sends PING every ten seconds, so a link that is silent for this long is broken. Equals the
/// default of `repl-timeout`.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// When a source's thread runs out of input, it reports its applied offset to the main thread. Under
/// continuous input, it reports the offset after this many bytes of the stream.
const PUBLISH_INTERVAL_BYTES: u64 = 1 << 20;

/// The end of one replication link.
enum LinkEnd {
    /// The source had this number of keys at the last applied offset.
    Finished {
        keys: u64,
    },
    Broken {
        cause: String,
    },
}

pub(super) struct Follower<'a> {
    server: &'a ServerSource,
    progress: &'a Progress,
    applier: StreamApplier<'a>,
    /// The end of the last complete command or transaction. The applier has everything up to there.
    position: Position,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        server: &'a ServerSource,
        progress: &'a Progress,
        applier: StreamApplier<'a>,
        position: Position,
    ) -> Self {
        Follower { server, progress, applier, position }
    }

    /// Applies the stream until the main thread asks this thread to finish. Returns the number of keys that
    /// the source had at the last applied offset.
    pub(super) fn run(mut self, mut link: Connection) -> ToolResult<u64> {
        let mut backoff = Backoff::default();
        loop {
            let start_offset = self.position.offset;
            let cause = match self.apply_stream(link)? {
                LinkEnd::Finished { keys } => return Ok(keys),
                LinkEnd::Broken { cause } => cause,
            };
            self.progress.set_resuming(true);
            self.applier.discard_transaction();
            self.applier.sync()?;
            if self.position.offset > start_offset {
                backoff = Backoff::default();
            }
            link = backoff
                .retry(|| self.reconnect())
                .map_err(|fault| format!("{cause}. {}", fault.into_message()))?;
            self.progress.set_resuming(false);
            progress(&format!(
                "{cause}. Resumed from {} at offset {}.",
                link.address(),
                self.position.offset
            ));
        }
    }

    /// # Errors
    /// Fails if a command cannot be applied to the target.
    fn apply_stream(&mut self, mut link: Connection) -> ToolResult<LinkEnd> {
        let (start_offset, start_position) = (self.position.offset, link.position());
        let (mut published, mut last_info) = (start_offset, None::<Info>);
        let mut idle_since_us = None;
        loop {
            let offset = self.position.offset;
            let is_due = !link.has_buffered_input() || offset - published >= PUBLISH_INTERVAL_BYTES;
            if is_due && !self.applier.is_in_transaction() {
                self.applier.sync()?;
                published = offset;
                self.progress.publish(offset, self.applier.client_writes());
                // FAILOVER promotes the first replica that has acknowledged everything, which must not be
                // this one.
                let acknowledged = offset.saturating_sub(1).to_string();
                // A broken link shows when it is read, after the commands that have still arrived.
                let _lost = link.send(&[b"REPLCONF", b"ACK", acknowledged.as_bytes()]);
                if last_info.is_none() && self.progress.should_finish() {
                    // INFO reports the replication offset and the key count from the same instant. The thread
                    // stops at that offset, so that the count can be compared with the target.
                    last_info =
                        Some(self.server.poll(&mut self.server.connect()?).map_err(Fault::into_message)?);
                }
            }
            if let Some(info) = last_info.as_ref().filter(|info| offset >= info.repl_offset()) {
                return self.applier.sync().map(|()| LinkEnd::Finished { keys: info.key_counts().keys });
            }
            match read_command(&mut link, &mut idle_since_us) {
                Ok(Some(args)) => self.applier.apply(args)?,
                Ok(None) => {}
                Err(cause) => return Ok(LinkEnd::Broken { cause }),
            }
            if !self.applier.is_in_transaction() {
                self.position.offset = start_offset + (link.position() - start_position);
            }
        }
    }

    fn reconnect(&mut self) -> Result<Connection, Fault> {
        self.refuse_in_cutover()?;
        let found = self.server.find_primary()?;
        let mut link = found.connection;
        self.position.replid = match full_resync::resume(&mut link, &self.position) {
            Ok(Some(replid)) => replid,
            Ok(None) => {
                return Err(Fault::Permanent(format!(
                    "{} demands a full resync, because it has another history, or its backlog lacks the \
                     missed writes. Raise repl-backlog-size, and check its server log for \
                     client-output-buffer-limit",
                    link.address()
                )));
            }
            Err(ResyncError::Refused(reason)) => return Err(Fault::Permanent(reason)),
            Err(ResyncError::Failed(reason)) => return Err(Fault::Temporary(reason)),
        };
        self.server.set_primary(found.primary);
        // A cutover that has begun in the meantime may have paused the old primary.
        self.refuse_in_cutover()?;
        Ok(link)
    }

    /// A pause belongs to one primary, so the next one would take writes that the import never sees.
    fn refuse_in_cutover(&self) -> Result<(), Fault> {
        if self.progress.is_in_cutover() {
            return Err(Fault::Permanent("The source may have failed over during the cutover".to_owned()));
        }
        Ok(())
    }
}

/// Returns `None` if no command has begun within [`IDLE_WAIT`].
fn read_command(link: &mut Connection, idle_since_us: &mut Option<u64>) -> ToolResult<Option<Vec<Vec<u8>>>> {
    if link.has_buffered_input() || link.wait_for_input(IDLE_WAIT)? {
        *idle_since_us = None;
        return Ok(Some(link.read_value()?.into_strings()));
    }
    if elapsed_since(*idle_since_us.get_or_insert_with(boot_time_us)) >= SILENCE_LIMIT {
        return Err(format!("{} has been silent for {} seconds", link.address(), SILENCE_LIMIT.as_secs()));
    }
    Ok(None)
}
