//! Proposes changes of a sharded cluster's function libraries, and writes the results to the shard's log.

use crate::cluster::fan_out::coordinator::ClusterCall;
use crate::cluster::libraries::LibraryUpdate;
use crate::cluster::state::proposals::Purpose;
use crate::scripting::functions::RestorePolicy;
use crate::server::{Server, ServerCtx};
use aikv_clients::client::BlockReason;
use aikv_cluster::topology::TopologyChange;
use aikv_cluster::topology::libraries::LibraryChange;
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::resp::{OwnedArgs, Reply};
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::log;

const IN_TRANSACTION: CmdError =
    CmdError::new("ERR This command changes the functions of all shards, so it cannot run in a transaction");

impl ServerCtx<'_> {
    /// Blocks the client until all shards have made the change. The reply is `name`, or else OK.
    pub(crate) fn propose_libraries(&mut self, change: LibraryChange, name: Option<&[u8]>) -> CmdResult {
        if self.server.unit.deny_blocking {
            return Err(IN_TRANSACTION);
        }
        let (client_id, proto) = (self.client.id, self.client.reply.proto);
        let mut reply = Reply::new(proto);
        match name {
            Some(name) => reply.bulk(name),
            None => reply.ok(),
        }
        let call = ClusterCall { client_id, command: self.command, args: self.args.to_owned(), proto };
        let purpose = Purpose::Libraries(Box::new(call), reply.take());
        self.server.cluster.expect_node().propose_for(purpose, TopologyChange::Libraries(change));
        self.server.blocked.block(self.client, BlockReason::Cluster);
        Ok(Outcome::Done)
    }
}

impl Server {
    /// Gives a primary the libraries of the topology. Runs after a topology change or a pause, at the start
    /// of a term, and periodically, because a busy script or an open unit postpones the work.
    pub(crate) fn follow_libraries(&mut self) {
        let is_free = !self.lifecycle.is_loading() && !self.scripting.is_suspended() && self.unit.depth == 0;
        let Some(node) = self.cluster.node_mut().filter(|node| is_free && node.is_primary()) else { return };
        let functions = &self.scripting.scripts.functions;
        if node.await_adoption(functions) || self.lifecycle.current_pause().is_some() {
            return;
        }
        let Some(LibraryUpdate { deleted, sources }) = node.library_update(functions) else { return };
        // One RESTORE lets a function move between two libraries.
        let payload = (!sources.is_empty()).then(|| dump::dump_libraries(&sources, Compression::Off));
        self.time.refresh();
        self.enter_unit();
        self.unit.atomic = true;
        let functions = &mut self.scripting.scripts.functions;
        let mut propagate = |args: &[&[u8]]| {
            self.keyspace.record_keyless_writes(1);
            self.repl_stream.also_propagate(0, OwnedArgs::from_slices(args));
        };
        for name in &deleted {
            functions.delete(name);
            propagate(&[b"FUNCTION", b"DELETE", name]);
        }
        if let Some(payload) = &payload {
            match functions.as_accepted(|it| it.restore(payload, RestorePolicy::Replace, || || false)) {
                Ok(()) => propagate(&[b"FUNCTION", b"RESTORE", payload, b"REPLACE"]),
                Err(error) => log::limited!(
                    Warn,
                    "library errors",
                    "Failed to load the cluster's function libraries, and will retry: {}",
                    error.as_bytes().escape_ascii()
                ),
            }
        }
        self.leave_unit();
        self.time.refresh();
    }
}
