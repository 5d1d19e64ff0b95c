//! Commands that involve all shards; see [`ClusterScope`]. The protocol is in `aikv_cluster::fan_out`.
//!
//! - `coordinator`: collects each shard's result (its *part*) and writes the reply.
//! - `shard`: computes this primary's part.
//! - `definitions`: changes the index definitions in the topology, and updates this node's search catalog to
//!   match.
//! - `word_lists`: limits those changes to the words and synonym groups that differ.
//!
//! All messages, including those to this node, pass through a queue that is processed before the event loop
//! sleeps. As a result, no message is handled in the middle of another client's command.

pub(crate) mod coordinator;
pub(crate) mod definitions;
pub(crate) mod shard;
mod word_lists;

use super::{Cluster, ClusterCtx};
use aikv_clients::client::{Client, ClientRole};
use aikv_cluster::fan_out::{Body, FanOutMessage};
use aikv_cluster::ids::{GatherId, NodeId};
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::Config;
use aikv_db::client_id::ClientId;
use aikv_db::command::CmdError;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_sys::clock::MonoMs;
use coordinator::Coordination;
use shard::{Job, ShardWork};
use std::collections::{BTreeMap, VecDeque};

/// Capacity of the message queue. Further messages are dropped, as if the network had lost them. Messages
/// accumulate only while a busy script keeps the queue from being processed.
const MAX_QUEUED_MESSAGES: usize = 1 << 16;

const UNSUPPORTED: CmdError = CmdError::new(
    "ERR This command is not supported in a sharded cluster, because it would see the keys of only one shard",
);
const CANNOT_WAIT: CmdError = CmdError::new(
    "ERR This command waits for other shards, which is not possible inside a transaction or script",
);

/// The requests that this node coordinates or works on.
#[derive(Default)]
pub(crate) struct FanOutState {
    inbox: VecDeque<(NodeId, FanOutMessage)>,
    coordinations: BTreeMap<GatherId, Coordination>,
    shard_work: ShardWork,
}

impl FanOutState {
    /// Returns true if the client waits until the other nodes have its change of the settings.
    pub(super) fn confirms_settings_of(&self, client_id: ClientId) -> bool {
        self.coordinations.values().any(|coordination| coordination.confirms_settings_of(client_id))
    }

    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.inbox.is_empty() && self.coordinations.is_empty() && self.shard_work.is_empty()
    }

    /// Returns true if some work can run now, without waiting for a message or a timer.
    #[inline]
    pub(crate) fn has_urgent_work(&self) -> bool {
        !self.inbox.is_empty() || self.shard_work.has_running_jobs()
    }

    pub(crate) fn next_deadline(&self) -> Option<MonoMs> {
        self.coordinations.values().map(Coordination::next_poll).min()
    }

    pub(crate) fn receive(&mut self, from: NodeId, message: FanOutMessage) {
        if self.inbox.len() < MAX_QUEUED_MESSAGES {
            self.inbox.push_back((from, message));
        }
    }

    pub(crate) fn has_messages(&self) -> bool {
        !self.inbox.is_empty()
    }
}

impl Cluster {
    /// Returns true if a client's command must go through `Server::call_cluster_wide`.
    #[inline]
    pub(crate) fn is_cluster_wide(&self, config: &Config, command: &Command) -> bool {
        command.has_flag(Flags::MODULE)
            && self.is_sharded(config)
            && !matches!(command.spec.cluster_scope, ClusterScope::Node)
    }

    /// Handles queued messages until one starts a job, which the caller must run. Returns `None` once the
    /// queue is empty.
    pub(crate) fn handle_messages(&mut self, ctx: &ClusterCtx<'_>) -> Option<Job> {
        loop {
            let (from, message) = self.fan_out.inbox.pop_front()?;
            let Body::Request(request) = message.body else {
                self.on_shard_response(ctx.time.now.mono(), message);
                continue;
            };
            if let Some(job) = self.accept_shard_request(ctx, from, message.id, request, &message.payload) {
                return Some(job);
            }
        }
    }

    fn send_fan_out(&mut self, to: NodeId, message: FanOutMessage) {
        match &mut self.node {
            Some(node) if to == *node.my_id() => self.fan_out.receive(to, message),
            Some(node) => node.send(ClusterRequest::Send { to, message: ClusterMessage::FanOut(message) }),
            None => {}
        }
    }
}

/// The admission check for a command without keys.
pub(crate) fn check_cluster_scope(
    config: &Config,
    client: &Client,
    command: &Command,
) -> Result<(), CmdError> {
    match command.spec.cluster_scope {
        ClusterScope::Node => Ok(()),
        _ if config.is_ha_mode() => Ok(()),
        ClusterScope::Unsupported => Err(UNSUPPORTED),
        _ if client.multi.is_some() || client.role == ClientRole::Script => Err(CANNOT_WAIT),
        ClusterScope::Shards(_) | ClusterScope::Definitions { .. } | ClusterScope::NewIndex { .. } => Ok(()),
    }
}
