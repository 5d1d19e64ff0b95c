//! Coordinates a cluster-wide command. The coordinator is the node that the client is connected to. This node
//! sends the command to the other nodes, and replies to the client when all have responded.

use crate::server::Server;
use crate::server::exec::admission::Rejection;
use aikv_clients::client::{BlockReason, Client};
use aikv_cluster::fan_out::{Audience, FanOutMessage, Gather, GatherError, Outgoing};
use aikv_cluster::ids::GatherId;
use aikv_db::client_id::ClientId;
use aikv_db::command::cluster_scope::{ClusterScope, Distributed};
use aikv_db::command::table::Command;
use aikv_db::command::task::{Progress, Task};
use aikv_db::command::{CmdError, Ctx, Outcome};
use aikv_db::resp::byte_list::encode_list;
use aikv_db::resp::{Args, OwnedArgs, Proto};
use aikv_sys::clock::MonoMs;
use bytes::Bytes;

const LEFT_CLUSTER: CmdError = CmdError::new("ERR The node has left its cluster");

/// A command whose client is blocked until the other nodes have responded.
pub(super) struct ClusterCall {
    pub client_id: ClientId,
    pub command: &'static Command,
    pub args: OwnedArgs,
    pub proto: Proto,
}

/// The step that follows when all nodes have responded.
pub(super) enum Continuation {
    Merge(&'static Distributed),
    /// Propose the change to the index definitions. The shards have finished the work that must precede it.
    Define,
    /// Send this reply. The change to the index definitions is committed, so the reply is sent even if some
    /// node has not confirmed the change.
    Reply(Vec<u8>),
}

/// A request that waits for other nodes.
pub(super) struct Coordination {
    call: ClusterCall,
    gather: Gather,
    continuation: Continuation,
}

impl Coordination {
    pub(super) fn next_poll(&self) -> MonoMs {
        self.gather.next_poll()
    }
}

/// Writes the reply of a [`ClusterCall`]. It runs as a task, so that the request budget, time slicing and
/// command statistics apply to it.
pub(super) enum Completion {
    Reply(Vec<u8>),
    Error(CmdError),
    Merge(&'static Distributed, Vec<Bytes>),
    Merging(Box<dyn Task>),
}

impl Task for Completion {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        match self {
            Completion::Reply(bytes) => ctx.reply.raw(bytes),
            Completion::Error(error) => return Err(error.clone()),
            Completion::Merging(task) => return task.step(ctx),
            Completion::Merge(distributed, parts) => {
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

impl Server {
    /// Starts a command that involves all shards. Blocks the client unless the reply is already known.
    #[cold]
    pub(crate) fn call_cluster_wide(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
    ) -> Outcome {
        let call =
            ClusterCall { client_id: client.id, command, args: args.to_owned(), proto: client.reply.proto };
        if let ClusterScope::Shards(distributed) = command.spec.cluster_scope {
            self.start_gather(call, Continuation::Merge(distributed));
        } else if let Some(completion) = self.start_definition_change(call) {
            return Outcome::Continue(Box::new(Box::new(completion)));
        }
        self.blocked.block(client, BlockReason::Cluster);
        Outcome::Done
    }

    pub(super) fn start_gather(&mut self, call: ClusterCall, continuation: Continuation) {
        let Some(cluster) = &mut self.cluster else { return };
        let (id, max_bytes) = (GatherId(cluster.random_id()), self.budget.memory_limit());
        let gather = if let Continuation::Reply(_) = continuation {
            Gather::new(id, Audience::Nodes, Bytes::new(), max_bytes)
        } else {
            Gather::new(id, Audience::Shards, encode_list(call.args.as_args().iter()).into(), max_bytes)
        };
        self.fan_out.coordinations.insert(id, Coordination { call, gather, continuation });
    }

    pub(super) fn on_shard_response(&mut self, message: FanOutMessage) {
        if let Some(cluster) = &self.cluster
            && let Some(coordination) = self.fan_out.coordinations.get_mut(&message.id.gather)
        {
            coordination.gather.on_message(cluster.topology(), message, self.time.now.mono());
        }
    }

    /// Sends the requests that are due, and continues each call for which all nodes have responded or an
    /// error has occurred.
    pub(super) fn poll_coordinations(&mut self) {
        let (mut outgoing, mut ended) = (Vec::new(), Vec::new());
        for (id, Coordination { call, gather, continuation }) in &mut self.fan_out.coordinations {
            let is_abandoned = matches!(continuation, Continuation::Merge(_))
                && self.clients.index_of(call.client_id).is_none();
            let result = match &self.cluster {
                Some(cluster) if !is_abandoned => gather
                    .poll(cluster.topology(), self.time.now.mono())
                    .map(|result| result.map_err(error_reply)),
                _ => Some(Err(LEFT_CLUSTER)),
            };
            match result {
                Some(result) => ended.push((*id, result)),
                None => outgoing.extend(gather.take_outgoing()),
            }
        }
        outgoing.into_iter().for_each(|Outgoing { to, message }| self.send_fan_out(to, message));
        for (id, result) in ended {
            let Some(Coordination { call, continuation, .. }) = self.fan_out.coordinations.remove(&id) else {
                continue;
            };
            match (continuation, result) {
                (Continuation::Reply(reply), _) => self.complete_call(&call, Completion::Reply(reply)),
                (_, Err(error)) => self.complete_call(&call, Completion::Error(error)),
                (Continuation::Define, Ok(_)) => self.resume_definition_change(call, 0),
                (Continuation::Merge(distributed), Ok(parts)) => {
                    self.complete_call(&call, Completion::Merge(distributed, parts))
                }
            }
        }
    }

    /// Unblocks the client and writes its reply.
    pub(super) fn complete_call(&mut self, call: &ClusterCall, mut completion: Completion) {
        let write = |server: &mut Server, client: &mut Client, _: &BlockReason| {
            let args = call.args.as_args();
            // Run the admission checks again. While the client waited, the index may have been replaced by
            // one with the same name but with key prefixes that the user may not read.
            if let Completion::Merge(..) = completion
                && let Err(Rejection::Error(error)) = server.admit_again(client, call.command, args)
            {
                completion = Completion::Error(error);
            }
            server.start_task(client, call.command, args, Box::new(completion));
        };
        self.unblock_with_reply(call.client_id, |reason| matches!(reason, BlockReason::Cluster), write);
    }
}
