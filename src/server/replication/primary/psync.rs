//! Serves `PSYNC` and `SYNC`: turns a client into a replica and chooses between a partial and a full resync.

use super::Primary;
use super::change_repl_id;
use crate::environment::NetOp;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole, ReplyMode};
use aikv_db::command::error::CmdError;
use aikv_db::propagation::{ReplOffset, ReplStream, SinkAck, SinkKind};
use aikv_persistence::replication::replicas::{Replica, ReplicaState};
use aikv_sys::log;

/// The error for `SYNC` or `PSYNC` while replies are unsent. The replica would mistake those replies for
/// replication data.
pub(crate) const PENDING_OUTPUT: CmdError =
    CmdError::new("ERR SYNC and PSYNC are invalid with pending output");

/// How a replica catches up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Resync {
    Partial,
    Full,
}

impl Primary<'_> {
    /// Turns a client into a replica. Falls back to a full resync if it cannot continue from `from`.
    pub(super) fn attach(&mut self, client: &mut Client, from: Option<(&[u8], i64)>) -> Resync {
        self.effects.refresh_derived_state();
        self.ensure_backlog();
        let name = self.replica_name(client);
        log::info!("Replica {name} asks for synchronization");
        if let Some((id, offset)) = from {
            if let Some(start) = resolve_psync_offset(self.repl_stream, &name, id, offset)
                && let Some(sink) = self.repl_stream.add_sink(SinkKind::Replica, start)
            {
                self.replication.stats.sync_partial_ok += 1;
                let missing_bytes = self.repl_stream.end_offset() - start;
                log::info!(
                    "Partial resynchronization request from {name} accepted. Sending {missing_bytes} bytes \
                     of backlog starting from offset {offset}."
                );
                let id = self.repl_stream.repl_ids().replid.clone();
                let replica = self.make_replica(client, ReplicaState::Online { streaming: true });
                let id_suffix = if replica.capa.psync2 { format!(" {id}") } else { String::new() };
                replica.pending_preamble = format!("+CONTINUE{id_suffix}\r\n").into_bytes();
                replica.sink = Some(sink);
                replica.start_offset = start;
                return Resync::Partial;
            }
            self.replication.stats.sync_partial_err += u64::from(!id.starts_with(b"?"));
        }
        self.replication.stats.sync_full += 1;
        self.make_replica(client, ReplicaState::WaitBgsaveStart(self.now)).pre_psync = from.is_none();
        if !self.try_attach_to_bgsave(client.id) && self.config.repl_diskless_sync_delay > 0 {
            log::info!("Delay next BGSAVE for diskless SYNC");
        }
        Resync::Full
    }

    /// Returns the offset at which a `PSYNC` with these arguments would continue without a full resync.
    pub(crate) fn partial_start(
        &mut self,
        client: &Client,
        (id, offset): (&[u8], i64),
    ) -> Option<ReplOffset> {
        let name = self.replica_name(client);
        let start = resolve_psync_offset(self.repl_stream, &name, id, offset)?;
        let sink = self.repl_stream.add_sink(SinkKind::Replica, start)?;
        self.repl_stream.ack(sink, SinkAck::Closed);
        Some(start)
    }

    /// Creates the backlog if there is none. A stream with neither a backlog nor a consumer (sink) does not
    /// record writes, so a partial resync could miss them. In that case this function also changes the
    /// replication ID, which forces a full resync. A cluster node counts every write, and shares its ID.
    fn ensure_backlog(&mut self) {
        if self.repl_stream.backlog_size() > 0 {
            return;
        }
        if !self.repl_stream.has_sinks() && !self.is_node {
            change_repl_id(self.repl_stream);
            let id = &self.repl_stream.repl_ids().replid;
            log::info!("Replication backlog created, my new replication ID is '{id}'");
        }
        self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
    }

    fn make_replica(&mut self, client: &mut Client, state: ReplicaState) -> &mut Replica {
        client.role = ClientRole::Replica;
        client.reply.count_all_as_output();
        client.reply_mode = ReplyMode::Replica;
        client.set_check(AdmissionFlags::MONITORS, true);
        self.env.request(NetOp::TuneForReplica(client.index));
        let replica = self.replication.replicas.attach(client.id, state);
        replica.client_index = client.index;
        replica.peer_addr = client.conn.addr.clone();
        replica.last_ack_at = self.now;
        replica
    }

    pub(crate) fn replica_name(&mut self, client: &Client) -> String {
        let replica = self.replication.replicas.get_or_insert(client.id);
        replica.peer_addr = client.conn.addr.clone();
        replica.name()
    }
}

/// Converts the arguments of `PSYNC` to a stream offset, and logs why a partial resync may fail. Returns
/// `None` if the ID and offset do not belong to this server's history. The caller checks whether the
/// bytes are still available.
fn resolve_psync_offset(repl_stream: &ReplStream, name: &str, id: &[u8], offset: i64) -> Option<ReplOffset> {
    let repl_ids = repl_stream.repl_ids();
    let requested = ReplOffset(u64::try_from(offset.checked_sub(1)?).ok()?);
    let matches_id = |known: &str| known.as_bytes().eq_ignore_ascii_case(id);
    let previous = repl_stream.earlier_ids().find(|(known, _)| matches_id(known));
    if !matches_id(&repl_ids.replid) && previous.is_none_or(|(_, end)| requested > *end) {
        let id = String::from_utf8_lossy(id);
        match previous {
            Some((_, end)) => log::info!(
                "Partial resynchronization not accepted: Requested offset for second ID was \
                     {offset}, but I can reply up to {}",
                end.0 + 1
            ),
            None if id == "?" => {
                log::info!("Full resync requested by replica {name}");
            }
            None => log::info!(
                "Partial resynchronization not accepted: Replication ID mismatch (Replica asked for \
                     '{id}', my replication ID is '{}')",
                repl_ids.replid
            ),
        }
        return None;
    }
    if requested > repl_stream.end_offset() {
        log::warn!(
            "Warning: replica {name} tried to PSYNC with an offset that is greater than the master \
                 replication offset."
        );
    } else if requested < repl_stream.start_offset() {
        log::info!(
            "Unable to partial resync with replica {name} for lack of backlog (Replica request was: \
                 {offset})."
        );
    }
    Some(requested)
}
