//! The steps of a role change that matter only until the next cron, or at an order of events that the
//! simulation rarely has.

use super::{Leader, TERM, leaders};
use aikv::testing::relay::take_departures;
use aikv_clients::acl::StoredUsers;
use aikv_clients::client::{ConnInfo, PortKind};
use aikv_cluster::ids::{MemberId, Term};
use aikv_cluster::message::StreamPosition;
use aikv_cluster::multi_raft::{ClusterEvent, ClusterRequest};
use aikv_cluster::raft_group::{ApplyResult, ApplyTask};
use aikv_cluster::topology::TopologyError;
use aikv_config::YesNoLocal;
use aikv_sys::util::hash_slot::SLOTS;
use std::sync::atomic::Ordering;

const NEXT_TERM: Term = Term(2);

impl Leader {
    fn take_requests(&mut self) -> Vec<ClusterRequest> {
        self.server.cluster.node_mut().expect("a node").take_outbox()
    }

    /// Runs a task, and returns what the Raft thread receives because of it.
    fn requests_for(&mut self, task: ApplyTask) -> Vec<ClusterRequest> {
        self.take_requests();
        self.apply(task);
        self.take_requests()
    }

    fn has_sent_message(&mut self) -> bool {
        self.take_requests().iter().any(|it| matches!(it, ClusterRequest::Publish(batch) if batch.count > 0))
    }

    /// Returns the writes that a task submits before its own result.
    fn writes_before_result_of(&mut self, task: ApplyTask) -> String {
        let results = self.requests_for(task).into_iter().filter_map(|request| match request {
            ClusterRequest::ApplyResult { result, .. } => Some(result),
            _ => None,
        });
        let writes = results.map_while(|result| match result {
            ApplyResult::ProposeWrites { commands, .. } => {
                Some(String::from_utf8_lossy(&commands).into_owned())
            }
            _ => None,
        });
        writes.collect()
    }

    /// Delivers the first task of this node's member in another shard.
    fn move_to_another_shard(&mut self) {
        let task = ApplyTask::Committed(0);
        self.server.handle_cluster_event(ClusterEvent::ApplyTask { member_id: MemberId(2), task });
    }

    /// Returns an HA leader of [`NEXT_TERM`] that waits for the subscribers of another node.
    fn awaiting_sessions() -> Leader {
        let mut leader = Leader::new("ha");
        leader.replay(&["REPLCONF GETACK aikv-handover 7 other"]);
        leader.promote(NEXT_TERM);
        assert_eq!(leader.ask("PING"), "");
        leader
    }
}

fn find_position(requests: Vec<ClusterRequest>) -> Option<StreamPosition> {
    requests.into_iter().find_map(|request| match request {
        ClusterRequest::Publish(batch) => batch.position,
        _ => None,
    })
}

#[test]
fn writes_of_the_same_iteration_reach_the_log_before_a_pause_or_a_step_down() {
    for task in [ApplyTask::Pause, ApplyTask::StepDown] {
        for mut leader in leaders() {
            let client = leader.server.connect();
            leader.server.send(client, "SET last-write 1");
            assert!(leader.writes_before_result_of(task(TERM)).contains("last-write"));
        }
    }
}

#[test]
fn handover_in_import_mode_ends_the_log_with_its_record() {
    for mut leader in leaders() {
        leader.send("CONFIG SET import-mode yes");
        assert!(leader.writes_before_result_of(ApplyTask::Pause(TERM)).ends_with("aikv-import-mode\r\n"));
    }
}

#[test]
fn failed_handover_passes_no_import_mode_to_a_later_term() {
    let mut leader = Leader::new("sharded");
    leader.send("CONFIG SET import-mode yes");
    leader.apply(ApplyTask::Pause(TERM));
    leader.apply(ApplyTask::BecomePrimary(TERM));
    leader.apply(ApplyTask::StepDown(TERM));
    leader.promote(NEXT_TERM);
    assert!(!leader.server.config.import_mode);
}

#[test]
fn failed_handover_waits_for_the_subscribers_that_have_left() {
    let mut leader = Leader::new("ha");
    leader.send("SUBSCRIBE news");
    leader.apply(ApplyTask::Pause(TERM));
    leader.commit();
    assert_eq!(take_departures(&mut leader.server).len(), 1);
    leader.apply(ApplyTask::BecomePrimary(TERM));
    let publisher = leader.server.connect();
    assert_eq!(leader.server.request(publisher, "PUBLISH news text"), "");
}

/// After a final position, the followers would not notice that a crash has lost later messages.
#[test]
fn message_position_is_final_only_during_a_handover() {
    let mut leader = Leader::new("ha");
    for (task, is_final) in [(ApplyTask::Pause(TERM), true), (ApplyTask::BecomePrimary(TERM), false)] {
        let position = find_position(leader.requests_for(task));
        assert_eq!(position.map(|position| position.is_final), Some(is_final));
    }
}

/// The followers must learn at once if the messages of the previous term have a gap.
#[test]
fn new_leader_sends_its_message_position() {
    let mut leader = Leader::new("ha");
    leader.apply(ApplyTask::StepDown(TERM));
    leader.promote(NEXT_TERM);
    assert_eq!(find_position(leader.take_requests()).map(|position| position.term), Some(NEXT_TERM));
}

#[test]
fn message_that_an_ended_term_has_held_is_never_sent() {
    let mut leader = Leader::new("ha");
    leader.send("SET lost 1\r\nPUBLISH news lost");
    leader.apply(ApplyTask::StepDown(TERM));
    leader.promote(NEXT_TERM);
    leader.wait_ms(0);
    leader.commit();
    assert!(!leader.has_sent_message());
}

#[test]
fn primary_of_a_shard_sends_its_held_message_before_it_hands_over() {
    let mut leader = Leader::new("sharded");
    leader.send("SET key new\r\nPUBLISH news key");
    let is_report = |request: &ClusterRequest| {
        matches!(request, ClusterRequest::ApplyResult { result: ApplyResult::Paused(_), .. })
    };
    assert!(!leader.requests_for(ApplyTask::Pause(TERM)).iter().any(is_report));
    leader.commit();
    let requests = leader.take_requests();
    assert!(requests.iter().any(|it| matches!(it, ClusterRequest::Publish(batch) if batch.count == 1)));
    assert!(requests.iter().any(is_report));
}

#[test]
fn former_leader_holds_no_new_message() {
    let mut leader = Leader::new("ha");
    leader.apply(ApplyTask::StepDown(TERM));
    let client = leader.server.connect();
    leader.server.run(client, "PUBLISH news hello");
    assert!(leader.has_sent_message());
}

#[test]
fn primary_that_has_handed_over_serves_replica_reads_before_the_next_entry() {
    let mut leader = Leader::new("sharded");
    leader.server.config.set(&[(&b"cluster-consistent-reads"[..], &b"no"[..])]).expect("a known option");
    leader.send("SET key old");
    leader.apply(ApplyTask::Pause(TERM));
    leader.commit();
    leader.apply(ApplyTask::StepDown(TERM));
    leader.server.cluster.node().expect("a node").raft_status.has_caught_up.store(true, Ordering::Relaxed);
    assert_eq!(leader.ask("READONLY\r\nGET key"), "+OK\r\n$3\r\nold\r\n");
}

#[test]
fn commit_latency_ignores_the_writes_of_an_ended_term() {
    let mut leader = Leader::new("ha");
    leader.send("SET lost 1");
    leader.apply(ApplyTask::StepDown(TERM));
    leader.wait_ms(60_000);
    leader.promote(NEXT_TERM);
    leader.wait_ms(0);
    leader.commit();
    let client = leader.server.connect();
    let info = leader.server.request(client, "INFO raft");
    assert!(info.contains("raft_commit_latency_usec:count=2,"), "one entry for each term: {info}");
}

#[test]
fn step_down_closes_the_service_port_and_ends_the_wait_for_sessions() {
    let mut leader = Leader::awaiting_sessions();
    let service_client = leader.send("");
    leader.apply(ApplyTask::StepDown(NEXT_TERM));
    assert!(!leader.is_open(service_client));
    let operator = leader.server.connect();
    assert_eq!(leader.server.request(operator, "PING"), "+PONG\r\n");
}

#[test]
fn handover_that_fails_during_the_wait_for_sessions_does_not_start_after_it() {
    let mut leader = Leader::awaiting_sessions();
    leader.apply(ApplyTask::Pause(NEXT_TERM));
    leader.apply(ApplyTask::BecomePrimary(NEXT_TERM));
    leader.wait_ms(60_000);
    leader.server.run_cron();
    leader.wait_ms(0);
    leader.commit();
    assert_eq!(leader.ask("PING"), "+PONG\r\n");
}

#[test]
fn former_primary_deletes_no_expired_key() {
    for mut leader in leaders() {
        leader.send("SET key 1 PX 10");
        leader.commit();
        leader.apply(ApplyTask::StepDown(TERM));
        leader.wait_ms(1_000);
        leader.server.run_cron();
        leader.wait_ms(1_000);
        assert_eq!(leader.server.keyspace.total_keys(), 1);
    }
}

#[test]
fn new_primary_wakes_the_requests_that_waited_for_the_election() {
    let mut leader = Leader::new("sharded");
    leader.apply(ApplyTask::StepDown(TERM));
    let client = leader.send("GET key");
    assert_eq!(leader.received(client), "");
    leader.promote(NEXT_TERM);
    assert_eq!(leader.server.clients.take_woken(), [client]);
}

#[test]
fn restarted_node_serves_with_the_replicated_users_as_soon_as_it_leads() {
    let mut leader = Leader::new("ha");
    leader.apply(ApplyTask::StepDown(TERM));
    leader.server.acl.stored = StoredUsers::Recovering(Default::default());
    leader.promote(NEXT_TERM);
    assert!(!matches!(leader.server.acl.stored, StoredUsers::Recovering(_)));
}

#[test]
fn failed_promotion_is_proposed_again() {
    let mut leader = Leader::new("sharded");
    leader.apply(ApplyTask::StepDown(TERM));
    leader.apply(ApplyTask::BecomePrimary(NEXT_TERM));
    for (result, term) in [(Err(TopologyError::NoQuorum), None), (Ok(()), Some(NEXT_TERM))] {
        let proposal_id = leader.take_requests().into_iter().find_map(|request| match request {
            ClusterRequest::Propose { proposal_id, .. } => proposal_id,
            _ => None,
        });
        let proposal_id = proposal_id.expect("a promotion is proposed");
        leader.server.handle_cluster_event(ClusterEvent::ProposalResult { proposal_id, result });
        assert_eq!(leader.server.cluster.node().expect("a node").shard.term(), term);
    }
}

#[test]
fn primary_that_moves_to_another_shard_ends_its_term() {
    let mut leader = Leader::new("sharded");
    leader.move_to_another_shard();
    let shard = &leader.server.cluster.node().expect("a node").shard;
    assert_eq!((shard.member_id(), shard.term()), (MemberId(2), None));
}

/// The index of a round means nothing in the log of another shard.
#[test]
fn replica_that_moves_to_another_shard_starts_a_new_read_round() {
    let mut node = Leader::new("sharded");
    node.replay(&["SET key 1"]);
    for round in [1, 2] {
        assert_eq!(node.ask("READONLY\r\nGET key"), "+OK\r\n");
        assert!(
            node.take_requests().iter().any(|it| matches!(it, ClusterRequest::ReadIndex(n) if *n == round))
        );
        node.move_to_another_shard();
    }
}

#[test]
fn step_down_closes_held_writers_and_idle_replicas_of_the_node_port() {
    for request in ["SET lost 1", "SYNC"] {
        let mut leader = Leader::new("sharded");
        leader.server.config.repl_diskless_sync_delay = 1_000;
        let client = leader.send("REPLCONF capa eof");
        leader.server.output(client);
        leader.server.send(client, request);
        assert!(leader.is_open(client));
        leader.apply(ApplyTask::StepDown(TERM));
        assert!(!leader.is_open(client), "{request}");
    }
}

#[test]
fn step_down_before_the_promotion_closes_the_service_port() {
    let mut leader = Leader::new("ha");
    leader.apply(ApplyTask::StepDown(TERM));
    leader.apply(ApplyTask::BecomePrimary(NEXT_TERM));
    let client = leader.send("");
    assert!(leader.is_open(client));
    leader.apply(ApplyTask::StepDown(NEXT_TERM));
    assert!(!leader.is_open(client));
}

#[test]
fn unfinished_query_of_a_reader_survives_a_step_down_only_without_unresolved_writes() {
    for is_committed in [true, false] {
        let mut leader = Leader::new("ha");
        leader.send("FT.CREATE i SCHEMA n NUMERIC\r\nHSET a n 1\r\nHSET b n 2\r\nHSET c n 3");
        if is_committed {
            leader.commit();
        }
        leader.server.use_single_step_slices(1);
        let conn = ConnInfo { is_local: true, port: PortKind::Reader, ..ConnInfo::default() };
        let reader = leader.server.accept(conn).expect("the client is accepted");
        assert_eq!(leader.server.request(reader, "FT.SEARCH i *"), "", "the query needs more slices");
        leader.apply(ApplyTask::StepDown(TERM));
        assert_eq!(leader.is_open(reader), is_committed);
    }
}

#[test]
fn keys_expire_again_after_a_term_that_has_ended_in_a_cutover() {
    let mut leader = Leader::new("sharded");
    leader.send("SET key 1 PX 10");
    leader.commit();
    leader.server.keyspace.set_paused_slots(0..SLOTS);
    leader.apply(ApplyTask::StepDown(TERM));
    leader.promote(NEXT_TERM);
    leader.wait_ms(1_000);
    leader.send("GET key");
    assert_eq!(leader.server.keyspace.total_keys(), 0);
}

#[test]
fn busy_script_that_is_undone_ends_the_term_and_sends_no_message() {
    let mut leader = Leader::new("ha");
    leader.server.config.busy_reply_threshold = 20;
    leader.server.config.enable_debug_command = YesNoLocal::Yes;
    let script = "redis.call('incr', 'a') redis.call('publish', 'news', 'half') \
                  for i = 1, 10 do redis.call('debug', 'sleep', '0.01') for j = 1, 2e5 do end end \
                  redis.call('topk.reserve', 'top', 200000000)";
    let client = leader.send(format!("DEBUG SET-DISABLE-DENY-SCRIPTS 1\r\nEVAL \"{script}\" 0"));
    leader.commit();
    for _ in 0..50 {
        leader.wait_ms(1);
    }
    let reply = leader.server.output(client);
    assert!(reply.contains("The script was undone"), "{reply}");
    let requests = leader.take_requests();
    assert!(!requests.iter().any(|it| matches!(it, ClusterRequest::Publish(batch) if batch.count > 0)));
    assert!(requests.iter().any(|request| {
        matches!(request, ClusterRequest::ApplyResult { result: ApplyResult::Diverged(TERM), .. })
    }));
    assert_eq!(leader.server.cluster.node().expect("a node").shard.term(), None);
    let operator = leader.server.connect();
    assert!(leader.server.request(operator, "KEYS *").starts_with("-CLUSTERDOWN"));
}
