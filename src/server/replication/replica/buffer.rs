//! Buffers the primary's stream while the RDB of a full resync is loaded, and applies it afterward.
//!
//! The link's query buffer only passes the input on to the [`StreamBuffer`], until that is empty. The replica
//! thus keeps reading while it catches up, and the primary needs no room for that time either.
//!
//! [`StreamBuffer`]: aikv_persistence::replication::stream_buffer::StreamBuffer

use super::input::LinkStep;
use crate::server::Server;
use aikv_clients::client::Client;
use aikv_sys::alloc::headroom;

impl Server {
    /// Moves the link's input to its buffer, and stops reading while that is full.
    pub(super) fn buffer_repl_stream(&mut self, client: &mut Client) {
        let limit_bytes = self.stream_buffer_limit();
        let Some(link) = self.primary_link_mut() else { return };
        let Some(buffer) = &mut link.buffer else { return };
        let input = client.query_buf.unparsed();
        buffer.push(input);
        client.query_buf.consume(input.len());
        client.query_buf.set_read_paused(buffer.queued_bytes() >= limit_bytes);
        client.query_buf.reserve(super::full_resync::TRANSFER_BUFFER_BYTES);
        link.peak_buffered_bytes = link.peak_buffered_bytes.max(buffer.pending_bytes());
    }

    /// Applies one batch of the buffered commands. Once the parser has the last of them, it becomes the
    /// link's query buffer.
    pub(super) fn apply_buffered_stream(&mut self, client: &mut Client) -> LinkStep {
        self.buffer_repl_stream(client);
        let Some(link) = self.primary_link_mut() else { return LinkStep::Stop };
        let Some(buffer) = &mut link.buffer else { return LinkStep::Stop };
        let mut parser = buffer.take_parser();
        if buffer.queued_bytes() == 0 {
            (link.buffer, client.query_buf) = (None, parser);
            return self.apply_repl_stream(client);
        }
        self.apply_repl_batch(client, &mut parser);
        if let Some(buffer) = self.primary_link_mut().and_then(|link| link.buffer.as_mut()) {
            buffer.restore_parser(parser);
        }
        LinkStep::Stop
    }

    /// Returns the size at which the buffer is full. It may take half of the headroom that the rest of the
    /// load is expected to leave.
    fn stream_buffer_limit(&self) -> usize {
        let buffered_bytes = self.primary_link().map_or(0, |link| link.buffered_bytes());
        let load_bytes = self.load.as_ref().map_or(0, |load| load.progress().expected_growth_bytes());
        let half_bytes = (headroom::for_buffers() + buffered_bytes).saturating_sub(load_bytes) / 2;
        let limits =
            [self.config.replica_full_sync_buffer_limit, self.config.client_output_buffer_limit.replica.hard];
        let configured = limits.into_iter().find(|bytes| *bytes > 0);
        configured.map_or(half_bytes, |bytes| half_bytes.min(bytes as usize))
    }
}
