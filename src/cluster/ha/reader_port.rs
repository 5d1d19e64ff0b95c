//! The state of the reader port, and the commands that the port accepts. The steps that involve clients are
//! in `server::ha::reader_port`. See "The reader port" in `docs/design/high-availability.md`.

use crate::cluster::read_rounds::ReadRounds;
use crate::cluster::state::ClusterState;
use aikv_clients::client::{Client, Clients};
use aikv_cluster::byte_string::ByteString;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::{Config, Scope};
use aikv_db::command::CmdError;
use aikv_db::command::spec::{Flags, OnReaderPort};
use aikv_db::command::table::Command;
use aikv_metrics::info::{Info, InfoValue};
use aikv_sys::clock::MonoMs;
use std::fmt;

const READ_ONLY: CmdError =
    CmdError::new("READONLY You can't write against a read only replica. Send writes to the service port.");

/// Why the reader port accepts no connections.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Closure {
    NotReady,
    Unconfirmed,
    NoPassword,
    Draining { since: MonoMs },
    BindFailed(String),
}

impl fmt::Display for Closure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Closure::NotReady => "this node is not ready yet",
            Closure::Unconfirmed => {
                "this node lags, or reaches no leader with cluster-write-acks quorum; check its links"
            }
            Closure::NoPassword => "this node lacks the password of the others; set the same requirepass",
            Closure::Draining { .. } => "this node is shutting down",
            Closure::BindFailed(error) => return write!(f, "it cannot be bound ({error}); free that port"),
        })
    }
}

/// The state of the reader port.
pub(crate) struct ReaderPort {
    /// `None` while the port is open.
    closure: Option<Closure>,
    requests: u64,
}

impl Default for ReaderPort {
    fn default() -> ReaderPort {
        ReaderPort { closure: Some(Closure::NotReady), requests: 0 }
    }
}

impl ReaderPort {
    pub(crate) fn closure(&self) -> Option<&Closure> {
        self.closure.as_ref()
    }

    pub(crate) fn set_closure(&mut self, closure: Option<Closure>) {
        self.closure = closure;
    }

    pub(crate) fn count_request(&mut self) {
        self.requests += 1;
    }

    /// The time that requests have waited is in the fields of `WaitCause::ReadIndex`.
    pub(super) fn add_info_fields(
        &self,
        config: &Config,
        clients: &Clients,
        rounds: &ReadRounds,
        info: &mut Info,
    ) {
        info.add("reader_port", config.reader_port);
        info.add("reader_tls_port", config.reader_tls_port);
        info.add("reader_state", InfoValue::state(self.closure.is_none(), "open", "closed"));
        info.add("reader_clients", reader_clients(clients).count());
        info.add("reader_requests", self.requests);
        info.add("reader_rounds", rounds.started());
    }
}

/// Returns the clients of the reader port, including those whose last replies are being sent.
pub(crate) fn reader_clients(clients: &Clients) -> impl Iterator<Item = &Client> {
    clients.iter().filter(|client| client.conn.is_reader())
}

/// Checks that the reader port accepts a command. The result does not depend on the node's role.
///
/// # Errors
/// Fails with an error that names the right port.
pub(crate) fn check_reader_command(command: &Command) -> Result<(), CmdError> {
    const ANY_PORT: &str = "the service port, or to the node port (the option 'port') for this node alone";
    let spec = command.spec;
    if let Some(error) = spec.service_port_error {
        return Err(CmdError::new(error));
    }
    let port = match spec.on_reader_port {
        OnReaderPort::Allowed | OnReaderPort::Immediate => return Ok(()),
        _ if command.has_flag(Flags::WRITE) => return Err(READ_ONLY),
        _ if command.has_flag(Flags::PUBSUB | Flags::MAY_REPLICATE) => "the service port",
        _ if spec.scope == Some(Scope::Node) => "the node port (the option 'port')",
        _ if spec.flags.any(Flags::ADMIN | Flags::WRITE_IN_CLUSTER) => ANY_PORT,
        OnReaderPort::Refused => ANY_PORT,
        OnReaderPort::ByFlags => return Ok(()),
    };
    Err(CmdError::text(format!("ERR '{}' is not allowed on the reader port. Connect to {port}", spec.name)))
}

impl ClusterState {
    /// Keeps the leader from expiring the TEMPORARY indexes that the clients of this follower use.
    pub(crate) fn report_used_indexes(&mut self, indexes: Vec<(usize, Vec<u8>)>) {
        if !indexes.is_empty()
            && let Some(to) = self.recorded_primary().filter(|id| *id != self.my_id()).cloned()
        {
            let indexes = indexes.into_iter().map(|(db, name)| (db, ByteString(name))).collect();
            self.send(ClusterRequest::Send { to, message: ClusterMessage::IndexesUsed(indexes) });
        }
    }
}
