//! The state of a client that waits for the reply to a large read.

use super::{BlockReason, Client, Clients};
use aikv_db::client_id::ClientIndex;
use aikv_db::command::large_read::ReadJob;
use aikv_db::command::table::Command;
use aikv_db::resp::OwnedArgs;
use std::sync::Arc;

/// A command that has returned `Outcome::Defer`.
pub struct BlockedRead {
    /// The command that is counted when the read ends.
    pub command: &'static Command,
    /// A copy of the request, including the command name.
    pub args: OwnedArgs,
    /// `None` if the read is the keyspace's listing.
    pub job: Option<Arc<ReadJob>>,
    /// The time that the read has taken on the main thread.
    pub busy_ns: u64,
    /// The limit of the reply that follows from the request budget.
    pub max_reply_bytes: usize,
    /// See [`Clients::probe_after_eof`].
    pub first_byte: FirstByte,
}

/// The first byte of a reply that is not written yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FirstByte {
    /// The reply may be an error.
    Unknown,
    /// The byte can be sent ahead.
    Known(u8),
    /// The byte is in the client's output.
    Sent,
}

impl Client {
    /// Returns true if the client's command has taken effect, and only its reply is missing.
    #[inline]
    pub fn awaits_large_read(&self) -> bool {
        matches!(self.blocked.as_deref(), Some(BlockReason::LargeRead(_)))
    }

    /// Returns true if output starts at offset `start`, now or once a large read has ended.
    #[inline]
    pub fn has_output_from(&self, start: u64) -> bool {
        self.output_end() > start || self.awaits_large_read()
    }

    /// Returns true if the client has sent more than the requests that have run.
    #[inline]
    pub fn has_pending_input(&self) -> bool {
        self.query_buf.needs_processing() || self.query_buf.is_mid_request()
    }
}

impl Clients {
    /// Called when a blocked client has sent EOF. A client that has closed only its sending side still
    /// expects its reply, and TCP reports a full close in the same way. So the first byte of a large
    /// read is sent ahead. A fully closed socket returns a reset, which cancels the read.
    pub fn probe_after_eof(&mut self, index: ClientIndex) {
        let Some(client) = self.get_mut(index).filter(|client| !client.has_pending_input()) else { return };
        if let Some(BlockReason::LargeRead(read)) = client.blocked.as_deref_mut()
            && let FirstByte::Known(byte) = read.first_byte
        {
            read.first_byte = FirstByte::Sent;
            client.reply.raw(&[byte]);
            self.schedule_write(index);
        }
    }
}
