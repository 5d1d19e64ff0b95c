//! Reads the replication stream of one source, and resumes it after a broken link or a failover.

use super::reconnect::{Backoff, Fault, elapsed_since};
use super::source::{Progress, ServerSource};
use super::stream::{Applied, StreamApplier};
use crate::connection::Connection;
use crate::full_resync::{self, Position, ResyncError};
use crate::layout::Info;
use crate::{ToolResult, progress};
use aikv_sys::clock::boot_time_us;
use std::time::Duration;

/// Maximum time that a source's thread blocks while waiting for data on the replication stream. After each
/// wait, the thread shows the source that it is alive.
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
    /// The end of the last command with an effect. The stream can resume anywhere from there to `position`.
    needed_offset: u64,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        server: &'a ServerSource,
        progress: &'a Progress,
        applier: StreamApplier<'a>,
        position: Position,
    ) -> Self {
        Follower { server, progress, applier, needed_offset: position.offset, position }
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
                // WAIT and FAILOVER would take any higher offset for a copy that can become the primary. A
                // broken link shows when it is read, after the commands that have still arrived.
                let _lost = link.send(&[b"REPLCONF", b"ACK", b"0"]);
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
            // A shutdown waits for an acknowledgment of all writes, or for the end of the link.
            if is_due && last_info.is_none() && self.server.is_shutting_down_at(offset) {
                return Ok(LinkEnd::Broken { cause: describe_shutdown(&link) });
            }
            let applied = match read_command(&mut link, &mut idle_since_us) {
                Ok(Some(args)) => self.applier.apply(args)?,
                Ok(None) => Applied::Ignored,
                Err(cause) => return Ok(LinkEnd::Broken { cause }),
            };
            if !self.applier.is_in_transaction() {
                self.position.offset = start_offset + (link.position() - start_position);
                if applied == Applied::Effective {
                    self.needed_offset = self.position.offset;
                }
            }
        }
    }

    fn reconnect(&mut self) -> Result<Connection, Fault> {
        self.refuse_in_cutover()?;
        let needed = Position { replid: self.position.replid.clone(), offset: self.needed_offset };
        let found = self.server.find_primary(&needed)?;
        let mut link = found.connection;
        let info = Info::fetch(&mut link).map_err(Fault::Temporary)?;
        if info.is_shutting_down() {
            return Err(Fault::Temporary(describe_shutdown(&link)));
        }
        // The old primary may have sent PINGs that its successor never got.
        if let Some(end) = info.end_of_history(&needed.replid).filter(|end| *end >= needed.offset) {
            self.position.offset = self.position.offset.min(end);
        }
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
            Err(ResyncError::Rejected(reason) | ResyncError::Failed(reason)) => {
                return Err(Fault::Temporary(reason));
            }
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

fn describe_shutdown(server: &Connection) -> String {
    format!("{} is shutting down", server.address())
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
