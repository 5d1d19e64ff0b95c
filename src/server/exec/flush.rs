//! The last step of the request path before replies are sent: the writes of an iteration go to the logs.

use crate::server::Server;
use aikv_persistence::manager::Persistence;

impl Server {
    /// Passes new commands to the Raft thread in cluster mode, and flushes the AOF. Called once per
    /// event-loop iteration, before replies are sent.
    pub(in crate::server) fn flush_propagated(&mut self) {
        if self.cluster.is_enabled() {
            self.submit_executed_writes();
            let has_keys = self.cluster.migrations().is_some_and(|running| running.has_work());
            let deadline_ns = if has_keys { self.proportional_deadline_ns() } else { 0 };
            self.if_node(|node, ctx| node.advance_slot_export(ctx, deadline_ns));
            if self.cluster.expect_node().take_resumable_writers() {
                self.waits().resume_postponed_clients();
            }
        }
        if self.persistence.aof.has_work(&self.repl_stream) {
            self.with_persistence(Persistence::flush_aof_before_sleep);
        }
        self.follow_aof_room();
    }
}
