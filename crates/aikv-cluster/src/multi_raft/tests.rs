//! Tests of a single-node [`MultiRaft`]. The test code stands in for the main thread and the disk.

use super::*;
use crate::ids::{GroupId, MemberId, MigrationId, ProposalId, ShardId, SlotRange};
use crate::raft_group::storage::MAX_ENTRY_BYTES;
use crate::raft_group::{ApplyResult, ApplyTask, MemberKind, SnapshotSource, WalBatch};
use crate::topology::settings::SettingsChange;
use crate::topology::{JoiningNode, TopologyError};
use raft::eraftpb::Entry;
use std::ops::ControlFlow;

struct TestNode {
    raft: MultiRaft,
    now_us: u64,
    ready: MultiRaftReady,
    status: SharedRaftStatus,
    /// Sequence numbers of the requested snapshots.
    snapshot_requests: Vec<u64>,
    /// `(member_id, ready_number)` of the batches that are not written yet.
    unwritten: Vec<(MemberId, Option<u64>)>,
    disk_stalled: bool,
    dropped: Vec<GroupMember>,
    /// The write stall events received so far.
    write_stalls: Vec<bool>,
}

impl TestNode {
    /// Creates a node that serves as primary of its shard.
    fn new() -> TestNode {
        let mut node = TestNode::recover(bootstrap_members(&"a".into(), &TestNode::topology()));
        node.run();
        assert!(node.raft.groups.data().is_serving());
        node
    }

    fn topology() -> Topology {
        Topology::single_node(JoiningNode {
            shard_id: ShardId::new(11),
            member_id: MemberId(13),
            ..JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)])
        })
    }

    /// Starts a node from the given on-disk members.
    fn recover(members: Vec<RecoveredMember>) -> TestNode {
        let raft = MultiRaft::new(MultiRaftParams {
            node_id: ("a".to_owned()).into(),
            incarnation: 1,
            members,
            config: RaftConfig {
                snapshot_threshold_bytes: 10,
                max_pending_bytes: 10_000,
                ..RaftConfig::default()
            },
            node_timeout_us: 1_000_000,
            timing: Default::default(),
            rules: SafetyRules::default(),
            seed: 1,
            now_us: 0,
        });
        TestNode {
            raft,
            now_us: 0,
            ready: MultiRaftReady::default(),
            status: SharedRaftStatus::default(),
            snapshot_requests: Vec::new(),
            unwritten: Vec::new(),
            disk_stalled: false,
            dropped: Vec::new(),
            write_stalls: Vec::new(),
        }
    }

    fn report(&mut self, result: ApplyResult) {
        self.raft.handle_request(
            ClusterRequest::ApplyResult { member_id: self.raft.data_member_id(), result },
            &mut self.ready,
        );
    }

    fn execute(&mut self, commands: Bytes) {
        let (term, end_offset) = (self.raft.groups.data().term(), commands.len() as u64);
        self.report(ApplyResult::ProposeWrites { term, commands, end_offset });
    }

    /// Runs for half a second and returns the files that became obsolete.
    fn run(&mut self) -> Vec<Bytes> {
        let mut obsolete = Vec::new();
        for _ in 0..50 {
            let ready = self.tick();
            obsolete.extend(ready.obsolete_files);
            self.dropped.extend(ready.dropped_members);
            for event in ready.events {
                self.handle_event(event);
            }
        }
        obsolete
    }

    /// Runs one tick of 10 ms.
    fn tick(&mut self) -> MultiRaftReady {
        self.now_us += 10_000;
        self.raft.tick(self.now_us, &mut self.ready);
        self.iterate()
    }

    /// Runs one iteration of the Raft thread, without advancing the clock.
    fn iterate(&mut self) -> MultiRaftReady {
        self.raft.handle_ready(self.now_us, &mut self.ready);
        self.raft.publish_status(&self.status, &mut self.ready);
        let ready = std::mem::take(&mut self.ready);
        self.unwritten
            .extend(ready.wal_batches.iter().map(|write| (write.member_id, write.batch.ready_number)));
        for (member, ready_number) in self.unwritten.extract_if(.., |_| !self.disk_stalled) {
            self.raft.on_persisted(member, ready_number, &mut self.ready);
        }
        ready
    }

    fn handle_event(&mut self, event: ClusterEvent) {
        match event {
            ClusterEvent::ApplyTask { task: ApplyTask::LoadSnapshot(_), .. } => {
                self.report(ApplyResult::SnapshotLoaded)
            }
            ClusterEvent::ApplyTask { task: ApplyTask::BecomePrimary(term), .. } => {
                self.report(ApplyResult::BecamePrimary(term))
            }
            ClusterEvent::ApplyTask { task: ApplyTask::StepDown(term), .. } => {
                self.report(ApplyResult::SteppedDown(term))
            }
            ClusterEvent::ApplyTask { task: ApplyTask::SaveSnapshot(seq), .. } => {
                self.snapshot_requests.push(seq);
                self.report(ApplyResult::SnapshotStarted {
                    seq,
                    source: SnapshotSource::Primary(self.raft.groups.data().term()),
                });
            }
            ClusterEvent::ApplyTask { task: ApplyTask::Apply { last_index, .. }, .. } => {
                self.report(ApplyResult::Applied(last_index))
            }
            ClusterEvent::WriteStall(stall) => self.write_stalls.push(stall),
            _ => {}
        }
    }
}

#[test]
fn clock_skew_is_reported_but_a_delayed_report_is_not() {
    use std::sync::atomic::Ordering::Relaxed;
    let (mut node, status) = (TestNode::new(), SharedRaftStatus::default());
    status.boot_wall_ms.store(1, Relaxed);
    let mut receive = |differences_ms: &[i64]| {
        let mut ready = MultiRaftReady::default();
        for ahead_ms in differences_ms {
            node.now_us += 1_000_000;
            node.raft.tick(node.now_us, &mut ready);
            let wall_ms = Some(1 + node.now_us as i64 / 1000 + ahead_ms);
            let report = crate::health::NodeReport { wall_ms, ..Default::default() };
            node.raft.handle_message(&"b".into(), ClusterMessage::NodeReport(report.into()), &mut ready);
            node.raft.publish_status(&status, &mut ready);
        }
        ready.log_warnings.retain(|line| line.starts_with("Clock skew"));
        (status.clock_skew_ms.load(Relaxed), ready.log_warnings)
    };
    assert_eq!(receive(&[-5, -9000, -8000, -5, -7000, -5, -5]), (5, Vec::new()));
    let (skew_ms, warnings) = receive(&[7_200_000; 9]);
    assert_eq!((skew_ms, warnings.len()), (7_200_000, 1));
    assert!(warnings[0].contains("node b is 7200.0 seconds ahead"), "{warnings:?}");
    assert_eq!(receive(&[0; 3]), (0, Vec::new()));
}

#[test]
fn election_after_a_power_loss_is_a_warning() {
    let mut ready = MultiRaftReady::default();
    let event = GroupEvent::Elected { term: Term(2), may_have_lost_writes: true };
    TestNode::new().raft.log_event(GroupId(11), event, &mut ready);
    assert!(ready.log_warnings.concat().contains("writes may be missing"));
}

#[test]
fn unadopted_snapshot_file_is_deleted() {
    let mut node = TestNode::new();
    node.execute(Bytes::from_static(b"SET a 1, SET b 2"));
    assert!(node.run().is_empty());
    assert_eq!(node.snapshot_requests, [1]);
    node.report(ApplyResult::SnapshotFinished { seq: 1, data: Some(Bytes::from_static(b"first")) });
    assert!(node.run().is_empty());
    node.report(ApplyResult::SnapshotFinished { seq: 1, data: Some(Bytes::from_static(b"second")) });
    assert_eq!(node.run(), ["second"]);
}

/// The WAL has the last topology change, but the persisted commit index does not cover that change.
#[test]
fn restart_with_outdated_topology_keeps_newer_data_member() {
    let mut members = bootstrap_members(&"a".into(), &TestNode::topology());
    let takeover = TopologyChange::ForceNewShard {
        node_id: ("a".to_owned()).into(),
        old_shard_id: ShardId::new(11),
        new_shard_id: ShardId::new(31),
        member_id: MemberId(33),
    };
    let data = meta_group::encode_entry(&"a".into(), 5, &takeover).into();
    members[0].log.append(&[Entry { term: 1, index: 2, data, ..Entry::default() }]);
    members.push(RecoveredMember {
        group_id: GroupId(31),
        member_id: MemberId(33),
        kind: MemberKind::Data,
        log: MemberLog::bootstrap(&[MemberId(33)]),
    });
    let mut node = TestNode::recover(members);
    node.run();
    assert_eq!(node.raft.data_member_id(), MemberId(33));
    assert_eq!(node.dropped, [GroupMember { group_id: GroupId(11), member_id: MemberId(13) }]);
}

/// The node has crashed before it created the data member that the topology assigns to it.
#[test]
fn restart_during_a_shard_change_replaces_the_unlisted_member_and_keeps_its_data() {
    let mut members = bootstrap_members(&"a".into(), &TestNode::topology());
    let old = GroupMember { group_id: GroupId(31), member_id: MemberId(33) };
    let mut log = MemberLog::bootstrap(&[old.member_id]);
    log.append(&[Entry { term: 1, index: 2, data: "SET a 1".into(), ..Entry::default() }]);
    members[1] =
        RecoveredMember { group_id: old.group_id, member_id: old.member_id, kind: MemberKind::Data, log };
    let mut node = TestNode::recover(members);
    let mut kept: Vec<_> = (0..50).flat_map(|_| node.tick().kept_members).collect();
    kept.dedup();
    assert_eq!((node.raft.data_member_id(), kept), (MemberId(13), vec![old]));
}

fn proposal_results(ready: MultiRaftReady) -> Vec<Result<(), TopologyError>> {
    let result_of = |event| match event {
        ClusterEvent::ProposalResult { result, .. } => Some(result),
        _ => None,
    };
    ready.events.into_iter().filter_map(result_of).collect()
}

#[test]
fn primary_accepts_a_takeover_for_as_long_as_the_takeovers_of_other_shards_can_take() {
    let mut node = TestNode::new();
    // With this timing, each takeover waits for nine seconds.
    (node.raft.timing, node.raft.last_replica_us) = (Timing::from_ms(1200), Some(0));
    for (seconds, expected) in [(89, Ok(())), (91, Err(TopologyError::AlreadyPrimary))] {
        let mut ready = MultiRaftReady::default();
        node.raft.now_us = seconds * 1_000_000;
        node.raft.schedule_takeover(ProposalId(1), &mut ready);
        assert_eq!(proposal_results(ready), [expected]);
    }
}

#[test]
fn takeover_succeeds_if_the_snapshot_of_the_new_metadata_group_contains_it() {
    let force = |shard| TopologyChange::ForceNewShard {
        node_id: "a".into(),
        old_shard_id: ShardId::new(9),
        new_shard_id: ShardId::new(shard),
        member_id: MemberId(13),
    };
    for (change, is_ok) in [(TopologyChange::Noop, true), (force(11), true), (force(31), false)] {
        let (mut node, mut topology) = (TestNode::new(), TestNode::topology());
        node.raft.proposals.push(&"a".into(), Some(ProposalId(1)), &change, node.now_us);
        let myself = topology.nodes.get_mut(&NodeId::from("a")).expect("the node");
        (myself.meta_member_id, myself.last_proposal_seq) = (MemberId(77), u64::MAX);
        let meta = bootstrap_members(&"a".into(), &topology).remove(0);
        let group = node.raft.create_member(meta.member_id, meta.kind, meta.log);
        node.raft.groups.set_next_meta(MetaGroup::new(meta.group_id, group));
        let expected = if is_ok { Ok(()) } else { Err(TopologyError::ChangedDuringMerge) };
        assert_eq!(proposal_results(node.iterate()), [expected]);
    }
}

/// The node restarts after it has persisted the cluster's topology, but before it has created the data member
/// that this topology assigns to it.
#[test]
fn restart_while_joining_replaces_the_provisional_member() {
    let mut members = bootstrap_members(&"a".into(), &TestNode::topology());
    let member_id = crate::formation::provisional_member_id(&"a".into());
    let (group_id, log) = (GroupId(31), MemberLog::bootstrap(&[member_id]));
    members[1] = RecoveredMember { group_id, member_id, kind: MemberKind::Data, log };
    let mut node = TestNode::recover(members);
    node.run();
    assert_eq!(node.raft.data_member_id(), MemberId(13));
    assert_eq!(node.dropped, [GroupMember { group_id, member_id }]);
}

#[test]
fn oversized_entry_causes_step_down_and_is_undone() {
    let mut node = TestNode::new();
    let (term, last) = (node.raft.groups.data().term(), node.raft.groups.data().log().last_id());
    node.execute(vec![0; MAX_ENTRY_BYTES + 1].into());
    let warning = node.ready.log_warnings.concat();
    assert!(warning.contains("1072693249 bytes, which exceeds the limit of 1072693248 bytes"), "{warning}");
    node.raft.handle_ready(node.now_us, &mut node.ready);
    assert!(!node.raft.groups.data().is_leader());
    node.run();
    let group = node.raft.groups.data();
    assert!(group.is_serving() && group.term() > term && group.log().last_id().index <= last.index + 2);
}

#[test]
fn sole_voter_is_reelected_only_after_log_is_persisted() {
    let mut node = TestNode::new();
    node.disk_stalled = true;
    node.execute(Bytes::from_static(b"SET a 1"));
    node.execute(vec![0; MAX_ENTRY_BYTES + 1].into());
    for _ in 0..4 {
        node.run();
    }
    let wait =
        FailoverWait { proposal_id: ProposalId(1), timeout_us: 1_000_000, overrides: Default::default() };
    node.raft.start_failover(FailoverMode::Elect(wait), &mut MultiRaftReady::default());
    assert!(!node.raft.groups.data().is_leader());
    node.disk_stalled = false;
    for _ in 0..2 {
        node.run();
    }
    assert!(node.raft.groups.data().is_serving());
}

/// The main thread repeats its proposals whenever it receives a topology. Publishing a topology after a
/// rejected proposal would therefore cause an endless loop.
#[test]
fn rejected_proposal_publishes_no_topology() {
    let mut node = TestNode::new();
    let mut propose = |change| {
        node.raft.handle_request(
            ClusterRequest::Propose { proposal_id: Some(ProposalId(1)), change },
            &mut node.ready,
        );
        let (mut succeeded, mut topologies) = (None, 0);
        while succeeded.is_none() {
            for event in node.tick().events {
                match event {
                    ClusterEvent::Topology(_) => topologies += 1,
                    ClusterEvent::ProposalResult { proposal_id: ProposalId(1), result } => {
                        succeeded = Some(result.is_ok())
                    }
                    _ => {}
                }
            }
        }
        (succeeded, topologies)
    };
    assert_eq!(propose(TopologyChange::BeginImport(MigrationId(7))), (Some(false), 0));
    assert_eq!(
        propose(TopologyChange::AddSlots {
            shard_id: ShardId::new(11),
            slots: vec![SlotRange::new(200, 200)]
        }),
        (Some(true), 1)
    );
}

#[test]
fn new_replica_does_not_keep_the_status_of_its_former_shard() {
    use std::sync::atomic::Ordering::Relaxed;
    let empty_node = |name, number| JoiningNode {
        shard_id: ShardId::new(number * 10 + 1),
        ..JoiningNode::example(name, number, Vec::new())
    };
    let topology = Topology::single_node(empty_node("a", 1));
    let mut node = TestNode::recover(bootstrap_members(&"a".into(), &topology));
    node.run();
    assert!(node.status.is_voter.load(Relaxed) && node.status.has_caught_up.load(Relaxed));
    for change in [
        TopologyChange::AddNode(empty_node("b", 2)),
        TopologyChange::AddReplica { node_id: "a".into(), primary_id: "b".into(), member_id: MemberId(7) },
    ] {
        node.raft.handle_request(ClusterRequest::Propose { proposal_id: None, change }, &mut node.ready);
    }
    assert!((0..20).any(|_| {
        node.iterate();
        node.raft.data_member_id() == MemberId(7)
    }));
    assert!(!node.status.is_voter.load(Relaxed) && !node.status.has_caught_up.load(Relaxed));
}

#[test]
fn stalled_disk_accumulates_no_batches() {
    let mut node = TestNode::new();
    node.disk_stalled = true;
    node.execute(Bytes::from_static(b"SET a 1"));
    for _ in 0..10 {
        node.run();
    }
    let waiting = node.unwritten.len();
    for _ in 0..100 {
        node.run();
    }
    assert_eq!(node.unwritten.len(), waiting);
    assert!(node.raft.groups.data().is_serving());
}

/// A single WAL thread writes the batches of all groups in turn, so progress in any group shows that the disk
/// works.
#[test]
fn progress_in_one_group_resets_stall_timer_of_all() {
    let mut node = TestNode::new();
    node.disk_stalled = true;
    let data_member = node.raft.data_member_id();
    let stalled = |node: &TestNode| {
        [node.raft.groups.data(), &node.raft.groups.meta().group].map(RaftGroup::is_disk_stalled)
    };
    for _ in 0..30 {
        node.execute(Bytes::from_static(b"SET a 1"));
        node.run();
        assert_eq!(stalled(&node), [false; 2]);
        let first =
            node.unwritten.iter().position(|(member, _)| *member == data_member).expect("a batch is pending");
        let (member, ready_number) = node.unwritten.remove(first);
        node.raft.on_persisted(member, ready_number, &mut node.ready);
    }
    for _ in 0..10 {
        node.run();
    }
    assert_eq!(stalled(&node), [true; 2]);
}

#[test]
fn writes_stall_while_too_much_is_unpersisted() {
    let mut node = TestNode::new();
    node.disk_stalled = true;
    node.execute(vec![0; 9_000].into());
    node.run();
    assert!(node.write_stalls.is_empty());
    node.execute(vec![0; 9_000].into());
    node.run();
    assert_eq!(node.write_stalls, [true]);
    node.disk_stalled = false;
    node.run();
    assert_eq!(node.write_stalls, [true, false]);
}

#[test]
fn former_data_member_becomes_a_witness_after_a_restart() {
    let mut members = bootstrap_members(&"a".into(), &TestNode::topology());
    let log = MemberLog::bootstrap(&[MemberId(23), MemberId(25)]);
    members.insert(
        0,
        RecoveredMember { group_id: GroupId(21), member_id: MemberId(23), kind: MemberKind::Data, log },
    );
    let mut node = TestNode::recover(members);
    node.run();
    let kinds: Vec<_> =
        node.raft.groups.shards().map(|local| (local.group.id().0, local.group.kind())).collect();
    assert_eq!(kinds, [(23, MemberKind::Witness), (13, MemberKind::Data)]);
}

#[test]
fn primary_of_a_restored_shard_passes_the_recorded_term() {
    let mut node = TestNode::new();
    let (shard_id, member_id) = (ShardId::new(11), MemberId(13));
    node.raft.propose(None, &TopologyChange::SetPrimary { shard_id, member_id, term: Term(9) });
    for _ in 0..4 {
        node.run();
    }
    assert!(node.raft.groups.data().is_serving() && node.raft.groups.data().term() > Term(9));
}

#[test]
fn large_write_of_one_group_extends_the_stall_timeout_of_all() {
    let mut node = TestNode::new();
    node.disk_stalled = true;
    node.run();
    node.execute(vec![0; 30 << 20].into());
    let mut stalled_groups_after = |seconds| {
        for _ in 0..2 * seconds {
            node.run();
        }
        node.raft.groups.current().filter(|(_, group)| group.is_disk_stalled()).count()
    };
    assert_eq!([stalled_groups_after(5), stalled_groups_after(3)], [0, 2]);
}

#[test]
fn missing_snapshot_is_fatal_only_if_nothing_has_replaced_it() {
    let mut members = bootstrap_members(&"a".into(), &TestNode::topology());
    for member in members.iter_mut().filter(|member| !member.group_id.is_meta()) {
        std::sync::Arc::make_mut(&mut member.log.snapshot).data = "current.rdb".into();
    }
    let mut node = TestNode::recover(members);
    node.tick();
    let mut report = |member_id, data: &'static str| {
        node.raft.handle_request(
            ClusterRequest::SnapshotMissing { member_id, data: data.into() },
            &mut node.ready,
        );
        let outcome = |event| match event {
            ClusterEvent::ApplyTask { task: ApplyTask::LoadSnapshot(_), .. } => Some("load"),
            ClusterEvent::Fatal(_) => Some("fatal"),
            _ => None,
        };
        node.tick().events.into_iter().find_map(outcome)
    };
    assert_eq!(report(MemberId(12), "of-a-dropped-member.rdb"), None);
    assert_eq!(report(MemberId(13), "superseded.rdb"), Some("load"));
    assert_eq!(report(MemberId(13), "current.rdb"), Some("fatal"));
}

#[test]
fn only_the_entry_of_a_settings_change_is_recognized_as_one() {
    let is_recognized = |change: TopologyChange| {
        SettingsChange::is_in_entry(meta_group::encode_entry(&"{a".into(), 1, &change).as_bytes())
    };
    assert!(is_recognized(TopologyChange::Configure(TestNode::topology().settings.begin_change())));
    assert!(!is_recognized(TopologyChange::BeginImport(MigrationId(1))));
    assert!(!SettingsChange::is_in_entry(b""));
}

/// A driver that records the steps of a pass.
struct StepRecorder {
    node: TestNode,
    skipped_ticks: Vec<u64>,
    steps: Vec<&'static str>,
}

impl StepRecorder {
    fn run_pass(skipped_ticks: Vec<u64>, mut ready: MultiRaftReady) -> Vec<&'static str> {
        let mut recorder = StepRecorder { node: TestNode::new(), skipped_ticks, steps: Vec::new() };
        run_pass(&mut recorder, &mut ready);
        recorder.steps.dedup();
        recorder.steps
    }
}

impl RaftDriver for StepRecorder {
    fn state(&mut self) -> DriverState<'_> {
        DriverState { raft: &mut self.node.raft, status: &self.node.status }
    }

    fn now_us(&self) -> u64 {
        self.node.now_us
    }

    fn take_skipped_tick(&mut self, _now_us: u64) -> Option<u64> {
        self.skipped_ticks.pop().inspect(|_| self.steps.push("skipped tick"))
    }

    fn take_due_tick(&mut self, _now_us: u64) -> bool {
        false
    }

    fn on_tick(&mut self, _now_us: u64) {}

    fn receive_messages(&mut self, _ready: &mut MultiRaftReady) {
        self.steps.push("messages");
    }

    fn receive_inputs(&mut self, _ready: &mut MultiRaftReady) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }

    fn submit(&mut self, job: WalJob) {
        self.steps.push(match job {
            WalJob::KeepMember(_) => "keep",
            WalJob::Write(_) => "write",
            WalJob::RemoveMember(_) | WalJob::RemoveSnapshot(_) => "remove",
        });
    }

    fn dispatch(&mut self, _now_us: u64, _ready: &mut MultiRaftReady) {}
}

/// Otherwise a tick from before a heartbeat would shorten the promise that the heartbeat starts.
#[test]
fn pass_counts_skipped_ticks_before_it_reads_messages() {
    let steps = StepRecorder::run_pass(vec![500_000; 2], MultiRaftReady::default());
    assert_eq!(steps[..2], ["skipped tick", "messages"]);
}

/// Otherwise a crash in between could leave neither the old member nor its replacement.
#[test]
fn pass_keeps_files_before_it_writes_and_deletes_them_afterward() {
    let (group_id, member_id) = (GroupId(1), MemberId(1));
    let batch = WalBatch { entries: vec![Entry::default()], ..WalBatch::default() };
    let ready = MultiRaftReady {
        kept_members: vec![GroupMember { group_id, member_id }],
        wal_batches: vec![MemberBatch { group_id, member_id: MemberId(2), kind: MemberKind::Data, batch }],
        dropped_members: vec![GroupMember { group_id, member_id }],
        obsolete_files: vec!["old.rdb".into()],
        ..MultiRaftReady::default()
    };
    assert_eq!(StepRecorder::run_pass(Vec::new(), ready), ["messages", "keep", "write", "remove"]);
}
