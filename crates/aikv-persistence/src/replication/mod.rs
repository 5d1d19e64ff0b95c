//! State of Redis-style (`PSYNC`) replication: this server's replicas, its link to a primary, and a
//! `FAILOVER` in progress. `server::replication` connects this state to clients and the keyspace.
//!
//! The offset in a `PSYNC` request is one-based: it identifies the first missing byte, so it is one more than
//! the replica's [`ReplOffset`].
//!
//! - `primary`, `replicas` and `rdb_pipe`: the primary's side.
//! - `primary_link`, `handshake`, `rdb_receiver`, `stream_buffer` and `local_expires`: the replica's side.
//! - `failover`: the `FAILOVER` command.

pub mod failover;
pub mod handshake;
pub mod local_expires;
mod primary;
pub mod primary_link;
pub mod rdb_pipe;
pub mod rdb_receiver;
pub mod replicas;
pub mod source_options;
pub mod stream_buffer;

use aikv_db::propagation::{ReplOffset, ReplStream};
use aikv_sys::clock::MonoMs;
pub use failover::Failover;
use local_expires::LocalExpires;
pub use primary_link::PrimaryLink;
use rdb_pipe::RdbPipe;
use replicas::Replicas;

/// Length of a replication ID, and of the EOF mark that ends a diskless RDB transfer.
pub const ID_LENGTH: usize = 40;

/// Replication counters for `INFO stats`. `CONFIG RESETSTAT` clears them.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplStats {
    /// Full resyncs served.
    pub sync_full: u64,
    /// Partial resyncs accepted.
    pub sync_partial_ok: u64,
    /// Requests for a partial resync that could not be served.
    pub sync_partial_err: u64,
    /// Bytes received from the primary.
    pub input_bytes: u64,
    /// Bytes sent to replicas.
    pub output_bytes: u64,
}

/// What a primary asks for with `REPLCONF GETACK`. The later variant includes the earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AckRequest {
    /// The replica's offsets.
    Offset,
    /// An fsync of the replica's AOF too, for `WAITAOF`.
    Fsync,
}

impl AckRequest {
    /// Returns the argument of `REPLCONF GETACK`. Redis and Valkey ignore it.
    pub fn argument(self) -> &'static str {
        match self {
            AckRequest::Offset => "*",
            AckRequest::Fsync => "fsync",
        }
    }
}

/// The most demanding replica that a server or shard has had since it created its backlog. The numbers are
/// those of the Raft log and its snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BacklogUse {
    /// No replica has taken the stream, so followers keep no backlog.
    #[default]
    None = 0,
    /// All members keep `repl-backlog-size`.
    Replicas = 1,
    /// All members keep a larger backlog, unless `repl-backlog-size` is set.
    Standby = 2,
}

impl BacklogUse {
    /// Reads the number of a variant.
    pub fn decode(text: &[u8]) -> Option<BacklogUse> {
        match text {
            b"0" => Some(BacklogUse::None),
            b"1" => Some(BacklogUse::Replicas),
            b"2" => Some(BacklogUse::Standby),
            _ => None,
        }
    }

    /// Returns the input of [`BacklogUse::decode`].
    pub fn encode(self) -> String {
        (self as u8).to_string()
    }
}

/// The replication state of a server, which can be a replica and have replicas at the same time.
#[derive(Default)]
pub struct Replication {
    /// The servers that replicate from this one.
    pub replicas: Replicas,
    /// The diskless RDB transfer in progress.
    pub rdb_pipe: Option<RdbPipe>,
    /// The link to the primary, if this server is a standalone replica.
    pub link: Option<PrimaryLink>,
    /// The `FAILOVER` in progress.
    pub failover: Option<Failover>,
    /// Counters for `INFO stats`.
    pub stats: ReplStats,
    /// Keys with a TTL that clients wrote to this writable replica.
    pub local_expires: LocalExpires,
    /// True if clients wrote to this server while it was a replica. Those writes are not in the AOF.
    pub has_local_writes: bool,
    /// The `REPLCONF GETACK` that should be sent to the replicas.
    pub pending_getack: Option<AckRequest>,
    /// The end of the replication stream when the replicas were last fed.
    pub fed_offset: ReplOffset,
    /// True if the RDB file was created only for replication, so that `rdb-del-sync-files` applies to it.
    pub rdb_is_for_sync: bool,
    /// On a node, this is part of the shard's replicated state.
    pub backlog_use: BacklogUse,
    /// Time at which the server last had a replica.
    pub no_replicas_since: MonoMs,
    /// Time of the last `PING` to the replicas.
    pub last_ping_at: MonoMs,
}

impl Replication {
    /// Returns false only on a standalone replica whose link is down.
    pub fn is_primary_or_connected(&self) -> bool {
        self.link.as_ref().is_none_or(PrimaryLink::is_up)
    }

    /// Makes the replicas receive a `REPLCONF GETACK` at the end of the iteration.
    pub fn request_acks(&mut self, request: AckRequest) {
        self.pending_getack = self.pending_getack.max(Some(request));
    }

    /// Appends complete execution units to this server's stream unchanged. An incomplete transaction is
    /// buffered until its `EXEC`, so that the replication offset never points inside a transaction.
    pub fn forward_repl_bytes(
        &mut self,
        repl_stream: &mut ReplStream,
        db: usize,
        complete: &[u8],
        partial: &[u8],
    ) {
        let Some(link) = &mut self.link else { return };
        if !complete.is_empty() {
            if link.partial_unit.is_empty() {
                repl_stream.forward(complete, db);
            } else {
                let mut unit = std::mem::take(&mut link.partial_unit);
                unit.extend_from_slice(complete);
                repl_stream.forward(&unit, db);
            }
            repl_stream.trim();
        }
        link.partial_unit.extend_from_slice(partial);
    }
}
