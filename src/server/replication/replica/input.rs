//! Dispatches the input from the primary according to the state of the link, and handles handshake replies.

use crate::cluster::ha::standby_link::Stop;
use crate::server::Server;
use crate::server::exec::request::BatchResult;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{AdmissionFlags, Client};
use aikv_db::propagation::{ReplId, ReplIds};
use aikv_persistence::manager::Persistence;
use aikv_persistence::replication::handshake::{HandshakeEvent, HandshakeParams};
use aikv_persistence::replication::primary_link::{LinkState, PrimaryLink};
use aikv_sys::log;

/// Length limit for a handshake reply or RDB header.
const MAX_LINE_BYTES: usize = 64 * 1024;

/// Whether `process_primary_input` should take another step with the buffered input.
#[derive(PartialEq, Eq)]
pub(super) enum LinkStep {
    Continue,
    Stop,
}

impl Server {
    /// Processes the buffered input of the client that represents the primary.
    #[cold]
    pub(crate) fn process_primary_input(&mut self, mut client: Box<Client>) -> BatchResult {
        client.info.last_active_at = self.time.now.mono();
        self.keyspace.touch_on_access = true;
        if self.scripting.is_suspended() || self.lifecycle.is_replaying() {
            // Nothing else may access the keyspace while a script is busy or DEBUG LOADAOF replays the AOF.
            client.query_buf.set_read_paused(true);
            self.clients.check_in(client);
            return BatchResult::More;
        }
        while client.close.is_none()
            && client.blocked.is_none()
            && self.step_primary_link(&mut client) == LinkStep::Continue
        {}
        let is_stalled = self.primary_link().is_some_and(|link| link.stalled_on_disk);
        let can_continue = client.close.is_none() && client.blocked.is_none() && !is_stalled;
        let is_catching_up = self.primary_link().is_some_and(PrimaryLink::is_catching_up);
        let more = can_continue && (client.query_buf.has_more() || is_catching_up);
        self.clients.check_in(client);
        if more { BatchResult::More } else { BatchResult::Done }
    }

    fn step_primary_link(&mut self, client: &mut Client) -> LinkStep {
        if self.probe_client() == Some(client.id) {
            client.query_buf.set_read_paused(false);
            let Some(line) = take_line(client) else { return LinkStep::Stop };
            self.read_offset_reply(client, &line);
            return LinkStep::Continue;
        }
        let now = self.time.now.mono();
        let has_disk_error = self.is_replica_stalled_on_disk();
        let is_paused = self.lifecycle.current_pause().is_some();
        let Some(link) = self.primary_link_mut() else { return LinkStep::Stop };
        if link.client != Some(client.id) {
            return LinkStep::Stop;
        }
        link.last_io_at = now;
        if matches!(link.state(), LinkState::Handshake(_) | LinkState::Receiving(_)) {
            // These states do not parse requests, which is what otherwise ends a pause.
            client.query_buf.set_read_paused(false);
        }
        match link.state() {
            LinkState::Handshake(_) => self.handle_handshake_reply(client),
            LinkState::Receiving(_) => self.receive_rdb(client),
            LinkState::Up if is_paused => {
                client.query_buf.set_read_paused(true);
                self.postpone(client, WaitCause::Pause);
                LinkStep::Stop
            }
            LinkState::Up if has_disk_error => {
                let is_new = !std::mem::replace(&mut link.stalled_on_disk, true);
                if is_new && link.is_standby() {
                    log::limited!(
                        Warn,
                        "stalled standby",
                        "This standby applies no writes until it has free memory and disk space"
                    );
                } else if is_new {
                    log::warn!(
                        "Replica is unable to write to disk. Replication is paused until the error is \
                         resolved (see replica-ignore-disk-write-errors)"
                    );
                }
                client.query_buf.set_read_paused(true);
                LinkStep::Stop
            }
            LinkState::Up if link.is_catching_up() => self.apply_buffered_stream(client),
            LinkState::Up => self.apply_repl_stream(client),
            LinkState::Loading => {
                self.buffer_repl_stream(client);
                LinkStep::Stop
            }
            LinkState::Down(_) | LinkState::Connecting => {
                client.query_buf.set_read_paused(true);
                LinkStep::Stop
            }
        }
    }

    /// Returns true if a persistence error must stop the replica from applying the primary's writes. A
    /// standby also stops without memory, because the source's backlog keeps the writes.
    pub(in crate::server) fn is_replica_stalled_on_disk(&self) -> bool {
        if self.lifecycle.is_standby() {
            return self.active_checks.contains(AdmissionFlags::DISK) || self.is_standby_out_of_memory();
        }
        self.active_checks.contains(AdmissionFlags::DISK) && !self.config.replica_ignore_disk_write_errors
    }

    fn handle_handshake_reply(&mut self, client: &mut Client) -> LinkStep {
        let Some(line) = take_line(client) else { return LinkStep::Stop };
        let standby_token = self.handshake_token();
        let params =
            HandshakeParams { standby_token, ..self.with_primary_conn(|conn| conn.handshake_params()) };
        let Some(link) = self.primary_link_mut() else { return LinkStep::Stop };
        match link.handle_reply(&line, &params) {
            HandshakeEvent::Pending => {}
            HandshakeEvent::Send(bytes) => client.reply.raw(&bytes),
            HandshakeEvent::Continue(id) if link.is_standby() => self.resume_source_stream(client, id),
            HandshakeEvent::FullResync if link.is_standby() => self.on_full_copy_offered(client),
            HandshakeEvent::Sharded => {
                client.close_now();
                let cause = "its source has slots; substitute a service port or a standalone server";
                self.stop_standby(Stop::Halted(cause.to_owned()));
            }
            HandshakeEvent::Continue(id) => {
                self.on_failover_psync_result(true);
                client.db = self.repl_stream.selected_db();
                self.finish_partial_resync(id);
                self.repl_stream.forward(&[], client.db);
            }
            HandshakeEvent::FullResync => self.on_failover_psync_result(true),
            HandshakeEvent::Failed(reason) => {
                log::warn!("{reason}");
                client.close_now();
                self.on_failover_psync_result(false);
            }
        }
        LinkStep::Continue
    }

    /// Completes a partial resync after `+CONTINUE`. `replid` is the primary's replication ID, if the reply
    /// included one.
    fn finish_partial_resync(&mut self, replid: Option<ReplId>) {
        let Some(link) = &mut self.replication.link else { return };
        let Some((requested_id, offset)) = link.resume_from().cloned() else { return };
        link.mark_up(self.time.now.wall_ms / 1000);
        let replid = replid.unwrap_or_else(|| requested_id.clone());
        if replid != self.repl_stream.repl_ids().replid {
            log::info!("Master replication ID changed to {replid}");
            // Disconnect sub-replicas, so that they learn the new ID through a partial resync.
            self.with_primary(|primary| primary.close_replicas());
            let previous = (requested_id != replid).then_some((requested_id, offset));
            self.repl_stream.set_repl_ids(ReplIds { replid, previous }, offset);
        }
        self.repl_stream.mark_shared();
        self.with_persistence(Persistence::record_primary_id);
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
        log::info!("MASTER <-> REPLICA sync: Master accepted a Partial Resynchronization.");
        self.refresh_derived_state();
        self.restart_aof_if_stopped();
    }
}

/// Consumes one line of input and returns it without the line ending. Returns `None` if the line is
/// incomplete. Closes the connection if the line exceeds [`MAX_LINE_BYTES`].
pub(super) fn take_line(client: &mut Client) -> Option<Vec<u8>> {
    let bytes = client.query_buf.unparsed();
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        if bytes.len() > MAX_LINE_BYTES {
            log::warn!("The primary sent an overlong reply line; disconnecting");
            client.close_now();
        }
        return None;
    };
    let line = bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]).to_vec();
    client.query_buf.consume(end + 1);
    Some(line)
}
