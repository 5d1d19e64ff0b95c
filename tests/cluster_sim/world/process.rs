//! Starts and stops the simulated processes, and runs their main and Raft threads.

use super::outages::DISK_BYTES;
use super::relay::SimRelay;
use super::{
    ConnOwner, Connection, DiskJob, MAX_BUSY_ITERATIONS, MemberDisk, START_US, SimEvent, SimNode, TICK_US,
    World,
};
use crate::node::{LoopInput, LoopOutput, SimServer};
use aikv::testing::net::Ticker;
use aikv::testing::server::cluster::NodeBootstrap;
use aikv::testing::server::environment::NetOp;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::{
    ClusterEvent, DriverState, LocalInput, MultiRaftReady, RaftDriver, RecoveredMember, WalJob, run_pass,
};
use aikv_cluster::node_file::NodeIdentity;
use aikv_cluster::raft_group::{ApplyTask, RaftConfig};
use aikv_cluster::version::claim_node_dir;
use aikv_cluster::wal::ResetMode;
use aikv_config::ClusterMode;
use aikv_sys::file::DiskSpace;
use aikv_sys::util::rng::random_hex;
use std::ops::ControlFlow;

impl SimNode {
    fn has_only_progress_reports(&self) -> bool {
        self.inbox.is_empty()
            && !self.tick_due
            && self.ticker.is_none()
            && self.local_inputs.iter().all(LocalInput::is_progress_report)
    }
}

/// Checks the output of a pass for which the real Raft thread would not have woken up.
fn assert_nothing_delayed(ready: &MultiRaftReady) {
    let is_awaited = |event: &ClusterEvent| {
        matches!(
            event,
            ClusterEvent::ApplyTask { task: ApplyTask::Committed(_) | ApplyTask::Apply { .. }, .. }
        )
    };
    let is_raft = |(_, message): &(_, ClusterMessage)| {
        // The next topology proposal is sent in any pass after the previous one is applied.
        matches!(message, ClusterMessage::Raft { group_id, .. } if !group_id.is_meta())
    };
    assert!(
        !ready.messages.iter().any(is_raft) && !ready.events.iter().any(is_awaited),
        "delayed: {ready:?}"
    );
}

/// Returns limits that a short run reaches, and a coarse timing.
pub fn small_raft_config(seed: u64) -> RaftConfig {
    RaftConfig {
        tick_us: TICK_US,
        heartbeat_ticks: 2,
        election_ticks: 15,
        max_election_ticks: 27,
        retained_entries: 20,
        snapshot_threshold_bytes: 2_000,
        max_witness_log_bytes: u64::MAX,
        max_pending_bytes: 4_000,
        max_apply_queue_bytes: 1_000,
        max_idle_commits_per_tick: if seed.is_multiple_of(2) { 0 } else { 8 },
        max_paced_commit_us: 5_000,
        ..RaftConfig::default()
    }
}

impl World {
    /// Starts a node's process, unless it is running.
    pub fn boot(&mut self, idx: usize) {
        let seed = self.rng.next_u64();
        self.set_clock(idx);
        let node_dir = self.dir.join(format!("node-{idx}"));
        let is_standalone = self.is_standalone(idx);
        let node = &mut self.nodes[idx];
        if node.up || node.is_absent {
            return;
        }
        let lost_power = std::mem::take(&mut node.lost_power);
        node.up = true;
        node.incarnation += 1;
        let mut members = Vec::new();
        for (member, stored) in &mut node.disk.members {
            stored.written.lost_tail |= lost_power;
            stored.written.recover();
            // Like `Wal::open`, fsync the recovered log before sending anything.
            stored.synced = stored.written.clone();
            members.push(RecoveredMember {
                group_id: stored.group_id,
                member_id: *member,
                kind: stored.kind,
                log: stored.written.clone(),
            });
        }
        let identity = NodeIdentity {
            node_id: node.node_id.clone(),
            cluster_secret: node.cluster_secret.clone(),
            incarnation: node.incarnation,
            boot_id: String::new(),
        };
        let bootstrap = NodeBootstrap {
            identity,
            recovered: members,
            format: claim_node_dir(&node_dir, node.release).expect("the release runs on the directory"),
            dir: node_dir,
            raft_config: self.raft_config.unwrap_or_else(|| small_raft_config(seed)),
            rules: self.rules,
            seed,
        };
        let clock = node.clock.clone();
        let mode = if self.is_ha_mode { ClusterMode::Ha } else { ClusterMode::Sharded };
        let policy = ("appendfsync", if self.everysec { "everysec" } else { "always" });
        let options = [&[policy], &self.options[..]].concat();
        let mode = (!is_standalone).then_some(mode);
        let mut server = Box::new(SimServer::start(idx, node, mode, &options, clock, bootstrap));
        if let Some(network) = &self.service {
            server.open_service_port(seed);
            node.relay = Some(Box::new(SimRelay::new(network, &server.server)));
        }
        node.server = Some(server);
        self.log_trace(|| format!("node {idx} starts"));
        self.wake_main_thread(idx, 0);
    }

    /// Kills a node's process. A random prefix of its pending disk jobs still completes.
    pub fn kill(&mut self, idx: usize) {
        let queued = self.nodes[idx].disk.queue.len() as u64;
        let completed = self.rng.below(queued + 1);
        if !self.nodes[idx].up {
            return;
        }
        self.log_trace(|| format!("node {idx} is killed"));
        for _ in 0..completed {
            self.complete_disk_job(idx);
        }
        let node = &mut self.nodes[idx];
        node.disk.queue.clear();
        node.disk.shared_fsync_at = None;
        node.up = false;
        node.server = None;
        node.raft = None;
        node.relay = None;
        node.input = LoopInput::default();
        node.inbox.clear();
        node.local_inputs.clear();
        node.raft_scheduled = false;
        node.main_due_at = u64::MAX;
        node.tick_due = false;
        node.paused_until = 0;
        node.busy_until = 0;
        self.close_links(idx);
        let broken: Vec<u64> =
            self.connections.iter().filter(|(_, c)| c.to == idx).map(|(conn_id, _)| *conn_id).collect();
        for conn_id in broken {
            self.schedule(100, SimEvent::ServerClosed(conn_id));
        }
        let is_outgoing =
            |it: &Connection| [ConnOwner::Node(idx), ConnOwner::Standby(idx)].contains(&it.owner);
        let outgoing: Vec<u64> =
            self.connections.iter().filter(|(_, c)| is_outgoing(c)).map(|(conn_id, _)| *conn_id).collect();
        for conn_id in outgoing {
            self.close_connection(conn_id);
        }
    }

    /// Restarts a node with an empty disk and a new secret. After a hard reset, the node also gets a new ID.
    pub(super) fn reset(&mut self, idx: usize, mode: ResetMode) {
        self.kill(idx);
        let node = &mut self.nodes[idx];
        node.disk.members.clear();
        node.cluster_secret = random_hex(&mut self.rng, 64);
        if mode == ResetMode::Hard {
            node.node_id = random_hex(&mut self.rng, 40).into();
        }
        self.boot(idx);
    }

    /// Simulates a power loss: kills the process and discards everything that was not fsynced.
    pub fn cut_power(&mut self, idx: usize) {
        self.kill(idx);
        let everysec = self.everysec;
        let node = &mut self.nodes[idx];
        node.lost_power = everysec;
        for stored in node.disk.members.values_mut() {
            if everysec {
                let state = &stored.written.hard_state;
                stored.synced.hard_state.term = state.term;
                stored.synced.hard_state.vote = state.vote;
                stored.written = stored.synced.clone();
            }
        }
    }

    /// Returns true if any node may be missing entries that it acknowledged.
    pub fn any_lost_tail(&self) -> bool {
        (0..self.nodes.len()).any(|idx| self.has_lost_tail(idx))
    }

    pub fn has_lost_tail(&self, idx: usize) -> bool {
        let node = &self.nodes[idx];
        node.lost_power || node.disk.members.values().any(|stored| stored.written.lost_tail)
    }

    // ---- main thread ----

    pub(super) fn wake_main_thread(&mut self, idx: usize, after_us: u64) {
        let now = self.now;
        let node = &mut self.nodes[idx];
        let due = (now + after_us).max(node.paused_until).max(node.busy_until);
        if node.up && due < node.main_due_at {
            node.main_due_at = due;
            let incarnation = node.incarnation;
            self.schedule(due - now, SimEvent::MainThread(idx, incarnation));
        }
    }

    /// Ends all pauses and disk faults of a node. Pending disk jobs complete at once, because a slow disk
    /// could take minutes to drain them.
    pub fn clear_node_faults(&mut self, idx: usize) {
        while !self.nodes[idx].disk.queue.is_empty() {
            self.complete_disk_job(idx);
        }
        let node = &mut self.nodes[idx];
        node.disk.free_at = 0;
        node.paused_until = 0;
        node.busy_until = 0;
        node.slow_disk_until = 0;
        node.free_bytes = DISK_BYTES;
        node.is_absent = false;
        node.raft_scheduled = false;
        node.main_due_at = u64::MAX;
        self.wake_raft_thread(idx, 0);
        self.wake_main_thread(idx, 0);
    }

    /// Stalls a node's disk until [`World::clear_node_faults`] is called.
    pub fn stall_disk(&mut self, idx: usize) {
        self.nodes[idx].disk.free_at = u64::MAX / 2;
    }

    pub(super) fn start_iteration(
        &mut self,
        idx: usize,
        incarnation: u64,
    ) -> Option<(Box<SimServer>, LoopInput)> {
        let now = self.now;
        let node = &mut self.nodes[idx];
        if node.incarnation != incarnation || node.main_due_at != now {
            return None;
        }
        node.main_due_at = u64::MAX;
        let due = node.paused_until.max(node.busy_until);
        if due > now {
            self.wake_main_thread(idx, 0);
            return None;
        }
        // A server that is blocked on another one is rescheduled when its current iteration ends.
        let server = node.server.take()?;
        let input = std::mem::take(&mut node.input);
        self.set_clock(idx);
        self.running.push(idx);
        Some((server, input))
    }

    pub(super) fn finish_iteration(
        &mut self,
        idx: usize,
        incarnation: u64,
        server: Box<SimServer>,
        output: LoopOutput,
    ) {
        self.running.pop();
        if self.nodes[idx].incarnation != incarnation || !self.nodes[idx].up {
            return;
        }
        self.nodes[idx].server = Some(server);
        if let Some(index) = self.halted_index(idx).filter(|_| !self.expects_halts) {
            self.failure.get_or_insert(format!("node {idx} cannot apply entry {index}"));
        }
        if let Some(relay) = &mut self.nodes[idx].relay {
            relay.inbox.extend(output.relay_input);
        }
        for op in output.net_ops {
            self.handle_net_op(idx, op);
        }
        if !output.cluster_requests.is_empty() {
            self.nodes[idx].local_inputs.extend(output.cluster_requests.into_iter().map(LocalInput::Request));
            let after = self.rng.below(100);
            self.wake_raft_thread(idx, after);
        }
        let is_outgoing = |world: &World, conn_id| {
            world.connections.get(&conn_id).is_some_and(|it| it.owner == ConnOwner::Standby(idx))
        };
        for (conn_id, bytes) in output.replies {
            if is_outgoing(self, conn_id) {
                self.send_request(conn_id, bytes);
            } else {
                self.send_reply(conn_id, bytes);
            }
        }
        for conn_id in output.closed {
            if is_outgoing(self, conn_id) {
                self.close_connection(conn_id);
            } else {
                self.schedule(self.delay_us(conn_id) + 300, SimEvent::ServerClosed(conn_id));
            }
        }
        let next_us = if self.nodes[idx].input.is_empty() { output.next_us } else { 50 };
        let busy_iterations = if output.next_us == 50 { self.nodes[idx].busy_iterations + 1 } else { 0 };
        self.nodes[idx].busy_iterations = busy_iterations;
        if busy_iterations > MAX_BUSY_ITERATIONS {
            self.failure.get_or_insert(format!("the server of node {idx} is in a busy loop"));
        }
        // `DEBUG SLEEP` moves only this node's clock, so its main thread waits for the rest of the world.
        let slept_us = self.nodes[idx].clock.boot_time_us().saturating_sub(self.local_us(idx).max(START_US));
        if slept_us > 0 {
            self.nodes[idx].busy_until = self.nodes[idx].busy_until.max(self.now + slept_us);
        }
        self.wake_main_thread(idx, next_us);
    }

    pub(super) fn handle_net_op(&mut self, idx: usize, op: NetOp) {
        match op {
            NetOp::StartRaftThread(params) => {
                let node = &mut self.nodes[idx];
                node.status = params.raft_status;
                node.links.cluster_port = params.cluster_port;
                for RecoveredMember { group_id, member_id, kind, log } in params.recovered {
                    let stored = MemberDisk { group_id, kind, written: log.clone(), synced: log };
                    node.disk.members.entry(member_id).or_insert(stored);
                }
                node.raft = Some(Box::new(params.multi_raft));
                let incarnation = node.incarnation;
                let ticker = self.skips_ticks.then(|| Ticker::new(self.tick_us(), self.local_us(idx)));
                (self.nodes[idx].ticker, self.nodes[idx].sleep_end_at) = (ticker, 0);
                self.schedule(TICK_US, SimEvent::Tick(idx, incarnation));
                if self.everysec {
                    self.schedule(50_000, SimEvent::Fsync(idx, incarnation));
                }
            }
            NetOp::ConnectToNode(contact) => self.connect_to_node(idx, contact),
            NetOp::Meet(exchange) => self.start_exchange(idx, *exchange),
            NetOp::LeaveCluster { mode, .. } => self.schedule(0, SimEvent::Reset(idx, mode)),
            NetOp::Exit(_) => self.exit(idx),
            NetOp::Fail(error) => drop(self.failure.get_or_insert(format!("node {idx} fails: {error}"))),
            _ => {}
        }
    }

    // ---- Raft thread ----

    fn tick_us(&self) -> u64 {
        self.raft_config.as_ref().map_or(TICK_US, |config| config.tick_us)
    }

    pub(super) fn on_tick(&mut self, idx: usize) {
        self.reconcile_addresses(idx);
        self.wake_raft_thread(idx, 0);
        if self.nodes[idx].ticker.is_none() {
            self.nodes[idx].tick_due = true;
            let after = self.tick_us() * 1000 / self.nodes[idx].clock_rate;
            self.schedule(after, SimEvent::Tick(idx, self.nodes[idx].incarnation));
        }
    }

    /// Lets a node that skips ticks sleep until its next tick that must be on time.
    fn plan_sleep(&mut self, idx: usize) {
        let (now, now_us) = (self.now, self.local_us(idx));
        let node = &mut self.nodes[idx];
        let (Some(ticker), Some(raft)) = (&mut node.ticker, &node.raft) else { return };
        let after = (ticker.plan_sleep(raft.ticks_until_due(), now_us) * 1000).div_ceil(node.clock_rate) + 2;
        if node.sleep_end_at <= now || now + after + 10 < node.sleep_end_at {
            node.sleep_end_at = now + after;
            let incarnation = node.incarnation;
            self.schedule(after, SimEvent::Tick(idx, incarnation));
        }
    }

    pub(super) fn wake_raft_thread(&mut self, idx: usize, after_us: u64) {
        let now = self.now;
        let node = &mut self.nodes[idx];
        if node.up && !std::mem::replace(&mut node.raft_scheduled, true) {
            let (incarnation, wait) = (node.incarnation, node.paused_until.saturating_sub(now));
            self.schedule(after_us.max(wait), SimEvent::RaftThread(idx, incarnation));
        }
    }

    pub(super) fn run_raft_thread(&mut self, idx: usize) {
        let now_us = self.local_us(idx);
        let node = &mut self.nodes[idx];
        node.raft_scheduled = false;
        if node.paused_until > self.now {
            return self.wake_raft_thread(idx, 0);
        }
        let has_only_progress_reports = node.has_only_progress_reports();
        let Some(raft) = &mut node.raft else { return };
        let could_skip =
            has_only_progress_reports && !raft.awaits_local_progress() && raft.appends_due_us().is_none();
        // `publish_status` can leave work for the next pass, as when a replica gets its first reader.
        // That work waits for the next tick with or without the reports.
        let mut ready = MultiRaftReady::default();
        if could_skip {
            raft.handle_ready(now_us, &mut ready);
            self.deliver(idx, &mut ready);
        }
        run_pass(&mut SimDriver { world: self, idx, could_skip }, &mut ready);
        self.plan_sleep(idx);
        let node = &self.nodes[idx];
        if let Some(due_us) = node.raft.as_ref().and_then(|raft| raft.appends_due_us()) {
            self.schedule(due_us.saturating_sub(now_us), SimEvent::RaftThread(idx, node.incarnation));
        }
    }

    fn deliver(&mut self, idx: usize, ready: &mut MultiRaftReady) {
        for (node_id, message) in ready.messages.drain(..) {
            self.send(idx, &node_id, message);
        }
        for node_id in ready.probes.drain(..) {
            self.probe_link(idx, node_id);
        }
        for line in ready.log_lines.drain(..).chain(ready.log_warnings.drain(..)) {
            self.log_trace(|| format!("node {idx}: {line}"));
            self.stats.elections += u64::from(line.starts_with("Elected leader of shard"));
            self.stats.replaced_members += u64::from(line.ends_with("resynchronizing"));
        }
        if !ready.events.is_empty() {
            self.nodes[idx].input.events.append(&mut ready.events);
            let after = self.rng.below(150);
            self.wake_main_thread(idx, after);
        }
    }
}

/// The Raft thread of a node during one pass. The clock stands still.
struct SimDriver<'a> {
    world: &'a mut World,
    idx: usize,
    /// The real Raft thread would not have woken up for this pass.
    could_skip: bool,
}

impl SimDriver<'_> {
    fn node(&mut self) -> &mut SimNode {
        &mut self.world.nodes[self.idx]
    }
}

impl RaftDriver for SimDriver<'_> {
    fn state(&mut self) -> DriverState<'_> {
        let node = self.node();
        DriverState { raft: node.raft.as_mut().expect("the Raft thread runs"), status: &node.status }
    }

    fn now_us(&self) -> u64 {
        self.world.local_us(self.idx)
    }

    fn take_skipped_tick(&mut self, now_us: u64) -> Option<u64> {
        self.node().ticker.as_mut()?.take_skipped(now_us)
    }

    fn take_due_tick(&mut self, now_us: u64) -> bool {
        match &mut self.node().ticker {
            Some(ticker) => ticker.take_due(now_us).is_some(),
            None => std::mem::take(&mut self.node().tick_due),
        }
    }

    fn on_tick(&mut self, _now_us: u64) {
        let (now, node) = (self.world.now, self.node());
        let space = DiskSpace { available_bytes: node.free_bytes, total_bytes: DISK_BYTES };
        node.status.vitals.report_disk_space(space);
        let is_measured = node.disk.measured_at.is_some_and(|at| at <= now);
        node.status.vitals.report_fsync_time(if is_measured { node.fsync_us } else { 0 });
    }

    fn receive_messages(&mut self, ready: &mut MultiRaftReady) {
        for (from, message) in std::mem::take(&mut self.node().inbox) {
            self.state().raft.handle_message(&from, message, ready);
        }
    }

    fn receive_inputs(&mut self, ready: &mut MultiRaftReady) -> ControlFlow<()> {
        let mut inputs = std::mem::take(&mut self.node().local_inputs);
        inputs.dedup_by(|later, input| input.try_merge(later));
        for input in inputs {
            self.state().raft.handle_input(input, ready);
        }
        ControlFlow::Continue(())
    }

    fn submit(&mut self, job: WalJob) {
        let world = &mut *self.world;
        match job {
            WalJob::Write(write) => {
                world.stats.snapshots +=
                    u64::from(write.batch.snapshot.is_some() && !write.group_id.is_meta());
                world.queue_for_disk(self.idx, DiskJob::Write(write));
            }
            WalJob::KeepMember(_) => world.stats.kept_members += 1,
            WalJob::RemoveMember(member) => world.queue_for_disk(self.idx, DiskJob::Drop(member.member_id)),
            // The copies of a disk refer to the original snapshot files.
            WalJob::RemoveSnapshot(_) => {}
        }
    }

    fn dispatch(&mut self, _now_us: u64, ready: &mut MultiRaftReady) {
        if self.could_skip {
            assert_nothing_delayed(ready);
        }
        self.world.deliver(self.idx, ready);
    }
}
