//! Coordinates a cluster-wide command. The coordinator is the node that the client is connected to. This node
//! sends the command to the other nodes, and replies to the client when all have responded.

use crate::cluster::{Cluster, ClusterCtx};
use aikv_clients::client::Clients;
use aikv_cluster::fan_out::{Audience, FanOutMessage, Gather, GatherError, Outgoing};
use aikv_cluster::ids::GatherId;
use aikv_db::budget::TemporaryMemory;
use aikv_db::client_id::ClientId;
use aikv_db::command::cluster_scope::{ClusterScope, Distributed};
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::command::task::{Progress, Task};
use aikv_db::command::{CmdError, Ctx, Outcome};
use aikv_db::resp::byte_list::encode_list;
use aikv_db::resp::{OwnedArgs, Proto};
use aikv_sys::clock::MonoMs;
use bytes::Bytes;

const LEFT_CLUSTER: CmdError = CmdError::new("ERR The node has left its cluster");

/// A command whose client is blocked until the other nodes have responded.
pub(crate) struct ClusterCall {
    pub client_id: ClientId,
    pub command: &'static Command,
    pub args: OwnedArgs,
    pub proto: Proto,
}

/// The step that follows when all nodes have responded.
pub(in crate::cluster) enum Continuation {
    Merge(&'static Distributed),
    /// Propose the change to the index definitions. The shards have finished the work that must precede it.
    Define,
    /// Drop the index that the command creates, if all shards have flushed it. Then run the command.
    DropFlushed {
        conflicts: u32,
    },
    /// Run the command. The nodes have dropped its flushed index, so none takes that for the new one.
    Create,
    /// Send this reply. The change of the topology is committed, so the reply is sent even if some node of
    /// the audience has not confirmed the change.
    Reply(Audience, Vec<u8>),
}

/// A request that waits for other nodes.
pub(super) struct Coordination {
    call: ClusterCall,
    gather: Gather,
    continuation: Continuation,
    /// The parts that have arrived.
    memory: TemporaryMemory,
}

impl Coordination {
    pub(super) fn next_poll(&self) -> MonoMs {
        self.gather.next_poll()
    }

    pub(super) fn confirms_settings_of(&self, client_id: ClientId) -> bool {
        self.call.client_id == client_id
            && matches!(self.continuation, Continuation::Reply(Audience::Settings(_), _))
    }
}

/// Writes the reply of a [`ClusterCall`]. It runs as a task, so that the request budget, time slicing and
/// command statistics apply to it.
pub(crate) enum Completion {
    Reply(Vec<u8>),
    /// The reply to a change of the users, options or functions, whose command has been counted already.
    Settings(Vec<u8>),
    Error(CmdError),
    Merge(&'static Distributed, Vec<Bytes>),
    Merging(Box<dyn Task>),
}

impl Task for Completion {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        match self {
            Completion::Reply(bytes) | Completion::Settings(bytes) => ctx.reply.raw(bytes),
            Completion::Error(error) => return Err(error.clone()),
            Completion::Merging(task) => return task.step(ctx),
            Completion::Merge(distributed, parts) => {
                ctx.budget.measure_command(parts.iter().map(Bytes::len).sum());
                if let Outcome::Continue(task) = (distributed.merge)(ctx, parts)? {
                    *self = Completion::Merging(*task);
                    return Ok(Progress::Pending);
                }
            }
        }
        Ok(Progress::Done)
    }
}

fn error_reply(error: GatherError) -> CmdError {
    match error {
        GatherError::Failed(text) => CmdError::text(text),
        other => CmdError::text(other.to_string()),
    }
}

/// A gather for which all nodes have responded or an error has occurred.
pub(crate) struct EndedGather {
    id: GatherId,
    result: Result<Vec<Bytes>, CmdError>,
}

/// A call whose reply can now be written.
pub(crate) struct FinishedCall {
    pub call: ClusterCall,
    pub completion: Completion,
}

impl Cluster {
    /// Starts a call. Returns the reply if it is known at once, or `None` if the client must wait.
    pub(crate) fn start_call(&mut self, ctx: &ClusterCtx<'_>, call: ClusterCall) -> Option<Completion> {
        let ClusterScope::Shards(distributed) = call.command.spec.cluster_scope else {
            return self.start_definition_change(ctx, call, 0).map(|finished| finished.completion);
        };
        self.start_gather(ctx, call, Continuation::Merge(distributed));
        None
    }

    pub(in crate::cluster) fn start_gather(
        &mut self,
        ctx: &ClusterCtx<'_>,
        call: ClusterCall,
        continuation: Continuation,
    ) -> &mut Gather {
        let (id, max_bytes) = (GatherId(self.expect_node().random_id()), ctx.budget.memory_limit());
        let timing = self.expect_node().raft_status.timing();
        let (audience, payload) = match continuation {
            Continuation::Reply(audience, _) => (audience, Bytes::new()),
            Continuation::Create => (Audience::Nodes, Bytes::new()),
            Continuation::Merge(_) | Continuation::Define | Continuation::DropFlushed { .. } => {
                (Audience::Shards, encode_list(call.args.as_args().iter()).into())
            }
        };
        let gather = Gather::new(id, audience, payload, max_bytes, timing);
        let memory = TemporaryMemory::default();
        let coordination = Coordination { call, gather, continuation, memory };
        &mut self.fan_out.coordinations.entry(id).or_insert(coordination).gather
    }

    pub(super) fn on_shard_response(&mut self, now: MonoMs, message: FanOutMessage) {
        if let Some(node) = &self.node
            && let Some(coordination) = self.fan_out.coordinations.get_mut(&message.id.gather)
        {
            coordination.memory.set(coordination.memory.bytes() + message.payload.len());
            coordination.gather.on_message(node.topology(), message, now);
        }
    }

    /// Sends the requests that are due, and returns the gathers that have ended.
    pub(crate) fn poll_coordinations(&mut self, clients: &Clients, now: MonoMs) -> Vec<EndedGather> {
        let (mut outgoing, mut ended) = (Vec::new(), Vec::new());
        for (id, Coordination { call, gather, continuation, .. }) in &mut self.fan_out.coordinations {
            let is_abandoned =
                matches!(continuation, Continuation::Merge(_)) && clients.index_of(call.client_id).is_none();
            let result = match &self.node {
                Some(node) if !is_abandoned => {
                    gather.poll(node.topology(), now).map(|result| result.map_err(error_reply))
                }
                _ => Some(Err(LEFT_CLUSTER)),
            };
            match result {
                Some(result) => ended.push(EndedGather { id: *id, result }),
                None => outgoing.extend(gather.take_outgoing()),
            }
        }
        for Outgoing { to, message } in outgoing {
            self.send_fan_out(to, message);
        }
        ended
    }

    /// Takes the step that follows a gather. Returns `None` if the client must keep waiting.
    pub(crate) fn continue_call(&mut self, ctx: &ClusterCtx<'_>, ended: EndedGather) -> Option<FinishedCall> {
        let Coordination { call, continuation, .. } = self.fan_out.coordinations.remove(&ended.id)?;
        let completion = match (continuation, ended.result) {
            (Continuation::Reply(_, reply), _) if !call.command.has_flag(Flags::MODULE) => {
                Completion::Settings(reply)
            }
            (Continuation::Reply(_, reply), _) => Completion::Reply(reply),
            (Continuation::DropFlushed { conflicts }, Ok(_)) => {
                return self.expect_node().drop_flushed_index(ctx, call, conflicts);
            }
            (Continuation::DropFlushed { conflicts }, Err(_)) if self.node.is_some() => {
                return self.expect_node().resume_definition_change(ctx, call, conflicts);
            }
            (Continuation::Define, Ok(_)) | (Continuation::Create, _) if self.node.is_some() => {
                return self.expect_node().resume_definition_change(ctx, call, 0);
            }
            (_, Err(error)) => Completion::Error(error),
            (Continuation::Define | Continuation::Create, Ok(_)) => Completion::Error(LEFT_CLUSTER),
            (Continuation::Merge(distributed), Ok(parts)) => Completion::Merge(distributed, parts),
        };
        Some(FinishedCall { call, completion })
    }
}
