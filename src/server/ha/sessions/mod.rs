//! Moves the sessions of the service port to the next leader, and closes the connections of a node that
//! stops. The connections are in `relay`. See "Moving sessions" in `docs/design/high-availability.md`.

mod arrival;
mod closing;
mod departure;

use crate::cluster::Cluster;
use crate::cluster::ha::session_move::HandoverId;
use crate::lifecycle::Lifecycle;
use crate::server::Server;
use crate::server::effects::Effects;
use crate::server::scripting::state::ScriptState;
use aikv_clients::acl::Acl;
use aikv_clients::client::session::SessionRecord;
use aikv_clients::client::{BlockedClients, Client, ClientRole, Clients};
use aikv_clients::pubsub::Pubsub;
use aikv_clients::tracking::Tracking;
use aikv_config::Config;
use aikv_db::budget::scale_buffer;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::table::CommandTable;
use aikv_db::propagation::ReplStream;
use aikv_db::stats::Stats;
use aikv_persistence::replication::replicas::Replicas;
use aikv_sys::clock::MonoMs;
use serde::{Deserialize, Serialize};

/// How long a stopping node keeps relaying. Docker kills a container 10 s after SIGTERM.
pub(in crate::server) const DRAIN_MS: u64 = 4_000;

/// Returns the limit of the records, input and output that one handover copies. The connections that do not
/// fit are closed.
pub(crate) fn moved_bytes_max(config: &Config) -> usize {
    scale_buffer(config, 256 << 20)
}

/// The message from one leader to the next, which the relay carries without reading it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MovedSession {
    record: SessionRecord,
    /// Set if the session must arrive during the pause of this handover.
    awaited_in: Option<HandoverId>,
    /// Set if the session needs the scripts of this handover.
    scripts_of: Option<HandoverId>,
    /// The IDs of the clients that redirect their invalidations to this session.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trackers: Vec<u64>,
}

/// The bytes that accompany a moving session.
#[derive(Default)]
pub(crate) struct PendingBytes {
    /// Requests that no leader has executed.
    pub input: Vec<u8>,
    /// Replies that the client has not received.
    pub output: Vec<u8>,
}

/// A session that has left this leader. Its client is marked for closing, and the caller takes its socket.
pub(crate) struct OutgoingSession {
    pub index: ClientIndex,
    /// The argument for [`Sessions::resume`].
    pub session: String,
    /// The session receives pushes, so the next leader pauses all commands until it has arrived.
    pub is_awaited: bool,
    pub pending: PendingBytes,
}

/// The parts of the server that moving and closing sessions can access.
pub(crate) struct Sessions<'a> {
    cluster: &'a mut Cluster,
    clients: &'a mut Clients,
    blocked: &'a mut BlockedClients,
    pubsub: &'a mut Pubsub,
    tracking: &'a mut Tracking,
    scripting: &'a mut ScriptState,
    repl_stream: &'a mut ReplStream,
    lifecycle: &'a mut Lifecycle,
    stats: &'a mut Stats,
    replicas: &'a Replicas,
    acl: &'a Acl,
    table: &'a CommandTable,
    config: &'a Config,
    databases: usize,
    now: MonoMs,
    effects: &'a mut Effects,
}

impl Server {
    /// Runs an operation on the sessions, and applies its [`Effects`].
    pub(crate) fn with_sessions<R>(&mut self, work: impl FnOnce(&mut Sessions<'_>) -> R) -> R {
        let mut effects = Effects::default();
        let result = work(&mut Sessions {
            cluster: &mut self.cluster,
            clients: &mut self.clients,
            blocked: &mut self.blocked,
            pubsub: &mut self.pubsub,
            tracking: &mut self.tracking,
            scripting: &mut self.scripting,
            repl_stream: &mut self.repl_stream,
            lifecycle: &mut self.lifecycle,
            stats: &mut self.stats,
            replicas: &self.replication.replicas,
            acl: &self.acl,
            table: &self.table,
            config: &self.config,
            databases: self.keyspace.databases(),
            now: self.time.now.mono(),
            effects: &mut effects,
        });
        self.apply_effects(effects);
        result
    }
}

impl Sessions<'_> {
    fn has_scripts(&self, of: Option<HandoverId>) -> bool {
        of.is_none_or(|id| self.cluster.service().moves.has_scripts_of(id))
    }

    fn open_index_of(&self, id: ClientId) -> Option<ClientIndex> {
        self.client_of(id).filter(|client| client.close.is_none()).map(|client| client.index)
    }

    /// REDIRECT can name any client, and must not let a user close the connections of others.
    fn is_own_target(&self, tracker: &Client, target: ClientId) -> bool {
        let name = |client: &Client| client.user().map(|user| user.name.clone());
        self.client_of(target).is_some_and(|it| it.role == ClientRole::Normal && name(it) == name(tracker))
    }

    fn client_of(&self, id: ClientId) -> Option<&Client> {
        self.clients.get(self.clients.index_of(id)?)
    }
}

/// Returns the open clients of all service ports.
fn service_clients(clients: &Clients) -> impl Iterator<Item = &Client> {
    clients.iter().filter(|client| client.conn.is_service() && client.close.is_none())
}
