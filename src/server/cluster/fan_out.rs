//! The steps of a cluster-wide command that block its client, write its reply or open an execution unit.

use crate::cluster::fan_out::coordinator::{ClusterCall, Completion, FinishedCall};
use crate::cluster::fan_out::definitions::ProposedChange;
use crate::cluster::fan_out::shard::Job;
use crate::rejection::Rejection;
use crate::server::Server;
use aikv_clients::client::{BlockReason, Client};
use aikv_cluster::topology::TopologyError;
use aikv_db::command::Outcome;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;

impl Server {
    /// Handles the queued messages and continues all requests. Called once per event loop iteration.
    #[cold]
    pub(crate) fn advance_fan_out(&mut self, deadline_ns: u64) {
        if let Some(job) = self.cluster.take_oldest_job() {
            self.run_job(job, deadline_ns);
        }
        self.with_cluster(|cluster, ctx| cluster.report_shard_work(ctx));
        loop {
            while let Some(job) = self.with_cluster(|cluster, ctx| cluster.handle_messages(ctx)) {
                self.run_job(job, self.time.clock.mono_ns() + self.tasks.slice_ns());
            }
            for ended in self.cluster.poll_coordinations(&self.clients, self.time.now.mono()) {
                if let Some(finished) = self.with_cluster(|cluster, ctx| cluster.continue_call(ctx, ended)) {
                    self.complete_call(finished);
                }
            }
            if !self.cluster.fan_out().has_messages() {
                break;
            }
        }
    }

    /// Starts a command that involves all shards. Blocks the client unless the reply is already known.
    #[cold]
    pub(crate) fn call_cluster_wide(
        &mut self,
        client: &mut Client,
        command: &'static Command,
        args: Args<'_>,
    ) -> Outcome {
        let original = command.with_original_name(&args);
        let call = ClusterCall { client_id: client.id, command, args: original, proto: client.reply.proto };
        self.record_if_destructive(client, &call);
        if let Some(completion) = self.with_cluster(|cluster, ctx| cluster.start_call(ctx, call)) {
            return Outcome::Continue(Box::new(Box::new(completion)));
        }
        self.blocked.block(client, BlockReason::Cluster);
        Outcome::Done
    }

    fn record_if_destructive(&mut self, client: &Client, call: &ClusterCall) {
        if call.command.has_flag(Flags::LOGS_CALLER)
            && self.with_node(|node, ctx| node.would_change_definitions(ctx, call))
        {
            self.record_destruction(client, call.command, call.args.as_args(), 0);
        }
    }

    pub(super) fn on_definition_result(
        &mut self,
        change: ProposedChange,
        result: &Result<(), TopologyError>,
    ) {
        if change.is_barrier() && result.is_ok() {
            // The command may now name an index whose key prefixes the admission could not check.
            let Some(client) = self.clients.check_out_by_id(change.client_id()) else { return };
            let admitted = self.admit_again(&client, change.call.command, change.call.args.as_args());
            if admitted.is_ok() {
                self.record_if_destructive(&client, &change.call);
            }
            self.clients.check_in(client);
            if let Err(Rejection::Error(error)) = admitted {
                let completion = Completion::Error(error);
                return self.complete_call(FinishedCall { call: change.call, completion });
            }
        }
        if let Some(finished) =
            self.with_cluster(|cluster, ctx| cluster.on_definition_result(ctx, change, result))
        {
            self.complete_call(finished);
        }
    }

    /// Unblocks the client and writes its reply.
    fn complete_call(&mut self, FinishedCall { call, mut completion }: FinishedCall) {
        if let Completion::Settings(reply) = completion {
            return self.reply_to_settings_change(call.client_id, Ok(reply));
        }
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

    /// Runs one slice of a job, and then responds or queues the job again.
    fn run_job(&mut self, job: Job, deadline_ns: u64) {
        let write_error = if job.is_write() { self.write_rejection() } else { None };
        let slice = self.with_cluster(|cluster, ctx| cluster.begin_slice(ctx, job, write_error));
        let Some(mut slice) = slice else { return };
        self.time.refresh();
        self.enter_unit();
        let result = self.with_cluster(|_, ctx| slice.run_job_steps(ctx, deadline_ns));
        self.leave_unit();
        self.with_cluster(|cluster, ctx| cluster.finish_slice(ctx, slice, result));
    }
}
