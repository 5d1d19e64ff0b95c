//! Tests of invalid and outdated messages, and of the bugs that raft-rs fixed after version 0.7.0.

use super::cost_tests::data_member;
use super::tests::{append, deliver, env_or, witness};
use crate::ids::{LogIndex, MemberId, Term};
use crate::raft_group::safety_rules::{SafetyRule, SafetyRules};
use crate::raft_group::{
    ApplyResult, GroupParams, GroupReady, InvalidMessage, LeaderView, LogId, MemberKind, MemberLog,
    MessageBody, RaftConfig, RaftGroup, RaftMessage, SenderStatus,
};
use aikv_sys::util::rng::{Rng, test_size};
use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb::{ConfChangeSingle, ConfChangeV2, ConfState, Entry, Message, MessageType};

fn persist_all(group: &mut RaftGroup) {
    group.on_persisted(Some(u64::MAX), &mut GroupReady::default());
}

/// Returns a log of term 1 that is committed up to its end at index 20.
fn committed_log(voters: &[MemberId]) -> MemberLog {
    let mut log = MemberLog::bootstrap(voters);
    for index in 2..=20 {
        log.append(&[Entry { term: 1, index, ..Entry::default() }]);
    }
    log.hard_state.commit = 20;
    log
}

/// Returns member 3 as the leader of term 2.
fn leader() -> RaftGroup {
    leader_with(SafetyRules::default())
}

fn leader_with(rules: SafetyRules) -> RaftGroup {
    let (id, kind, log) = (MemberId(3), MemberKind::Data, committed_log(&[1, 2, 3].map(MemberId)));
    let config = RaftConfig::default();
    let mut group = RaftGroup::new(GroupParams { id, kind, log, incarnation: 1, config, rules, seed: 1 });
    group.campaign();
    for msg_type in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        deliver(&mut group, Message { msg_type, from: 1, to: 3, term: 2, ..Message::default() });
    }
    assert!(group.is_leader());
    group
}

fn near(rng: &mut Rng, number: u64) -> u64 {
    match rng.below(20) {
        0 => 0,
        1 => u64::MAX,
        2..8 => number.saturating_add(rng.below(5)).saturating_sub(2),
        _ => number,
    }
}

fn any<E: ProtobufEnum>(rng: &mut Rng) -> E {
    E::values()[rng.below(E::values().len() as u64) as usize]
}

/// Returns a message whose fields are close to those that `group` expects.
fn random_message(rng: &mut Rng, group: &RaftGroup) -> RaftMessage {
    let (from, term, last) = (rng.below(5), near(rng, group.term().0), group.log().last_id());
    let msg_type = if rng.below(5) == 0 { MessageType::MsgAppend } else { any(rng) };
    let mut message =
        Message { msg_type, from, to: 3, term, reject: rng.below(3) == 0, ..Message::default() };
    [message.index, message.commit, message.reject_hint] = [(); 3].map(|()| near(rng, last.index.0));
    [message.log_term, message.commit_term] = [(); 2].map(|()| near(rng, last.term.0));
    message.priority = -i64::from(rng.below(30) == 0);
    for offset in 1..rng.below(4) {
        let mut change = ConfChangeV2 { transition: any(rng), ..Default::default() };
        for _ in 0..rng.below(3) {
            change.changes.push(ConfChangeSingle {
                change_type: any(rng),
                node_id: rng.below(5),
                ..Default::default()
            });
        }
        let (term, index) = (near(rng, term), near(rng, message.index.saturating_add(offset)));
        let data = change.write_to_bytes().expect("encodable").into();
        message.entries.push(Entry { entry_type: any(rng), term, index, data, ..Entry::default() });
    }
    let [voters, learners, voters_outgoing, learners_next] =
        [2, 9, 9, 30].map(|one_in| (1..5).filter(|_| rng.below(one_in) == 0).collect());
    let (metadata, auto_leave) = (message.mut_snapshot().mut_metadata(), rng.below(5) == 0);
    metadata.set_conf_state(ConfState {
        voters,
        learners,
        voters_outgoing,
        learners_next,
        auto_leave,
        ..Default::default()
    });
    (metadata.term, metadata.index) = (near(rng, term), near(rng, last.index.0 + 1));
    let (term, index) = (Term(term), LogIndex(near(rng, last.index.0)));
    let last_id = LogId { term, index };
    let body = match rng.below(20) {
        0 => MessageBody::RecoveryRequest(0),
        1 => MessageBody::RecoveryResponse { request_id: 1 << 20, term, last_index: index },
        2 => MessageBody::CommitNotice { committed: last_id, wants_report: true },
        _ => MessageBody::Raft(Box::new(message)),
    };
    let lost_tail = rng.below(9) == 0;
    let status = SenderStatus { last_id, lost_tail, min_snapshot_index: index, ..SenderStatus::default() };
    RaftMessage { from: MemberId(from), to: group.id(), status, body }
}

#[test]
fn random_messages_cause_no_panic() {
    let (first, config) = (env_or("AIKV_SEED", 1), RaftConfig::default());
    for seed in first..first + env_or("AIKV_SEEDS", test_size(200, 5_000)) {
        println!("AIKV_SEED={seed}");
        let (rng, out) = (&mut Rng::from_seed(seed), &mut GroupReady::default());
        let mut empty = MemberLog::default();
        empty.lost_tail = rng.below(3) == 0;
        let mut group = match seed % 3 {
            0 => leader(),
            1 => witness(config),
            _ => data_member(3, empty, config),
        };
        for _ in 0..300 {
            match rng.below(30) {
                0 => group.campaign(),
                1 => {
                    for _ in 0..30 {
                        group.tick(0, out);
                    }
                }
                2 => group.on_apply_result(ApplyResult::SnapshotLoaded, out),
                3..6 => persist_all(&mut group),
                6..12 => group.handle_ready(out),
                _ => group.step(random_message(rng, &group), out),
            }
        }
    }
}

#[test]
fn append_with_a_gap_is_an_error_and_changes_nothing() {
    let (mut group, mut message) = (witness(RaftConfig::default()), append(2, 2, 1, 1));
    message.entries[0].index = 9;
    let out = deliver(&mut group, message);
    assert_eq!((out.invalid_message, out.wal_batches.len()), (Some(InvalidMessage::Entries), 0));
}

/// A new leader also has neither a lease nor a confirmed heartbeat. That second barrier is off here, because
/// it would hide the loss of the first.
#[test]
fn new_leader_returns_no_read_index_before_its_first_commit() {
    let mut group = leader_with(SafetyRules { disabled: Some(SafetyRule::ReadIndexLease) });
    let (from, to, body) = (MemberId(1), MemberId(3), MessageBody::ReadRequest(1));
    group.step(RaftMessage { from, to, status: SenderStatus::default(), body }, &mut GroupReady::default());
    let read_index = |group: &mut RaftGroup| {
        let mut out = GroupReady::default();
        group.respond_to_reads(0, LeaderView::default(), &mut out);
        let MessageBody::ReadResponse { committed, .. } = out.messages.pop()?.body else { return None };
        Some(committed.index)
    };
    assert_eq!(read_index(&mut group), None);
    for from in [1, 2] {
        let msg_type = MessageType::MsgAppendResponse;
        let message = Message { msg_type, from, to: 3, term: 2, index: 21, ..Message::default() };
        let (status, body) = (SenderStatus::default(), MessageBody::Raft(Box::new(message)));
        group.step(RaftMessage { from: MemberId(from), to, status, body }, &mut GroupReady::default());
    }
    assert_eq!(read_index(&mut group), Some(LogIndex(21)));
}

/// raft-rs pull request 557.
#[test]
fn leader_probes_below_the_match_index_only_if_the_entries_are_lost() {
    use MessageType::{MsgAppendResponse, MsgHeartbeatResponse};
    let mut group = leader();
    // Member 1, whose log ends at `last`, responds. Returns the index after which the leader continues.
    let mut respond = |msg_type, index, last| {
        let (reject, log_term) = (index > last, 1);
        let message = Message {
            msg_type,
            from: 1,
            to: 3,
            term: 2,
            index,
            reject,
            reject_hint: last,
            log_term,
            ..Message::default()
        };
        let last_id = LogId { term: Term(1), index: LogIndex(last) };
        let (status, mut out) = (SenderStatus { last_id, ..SenderStatus::default() }, GroupReady::default());
        let body = MessageBody::Raft(Box::new(message));
        group.step(RaftMessage { from: MemberId(1), to: MemberId(3), status, body }, &mut out);
        group.handle_ready(&mut out);
        let MessageBody::Raft(sent) = out.messages.pop()?.body else { return None };
        Some(sent.index)
    };
    respond(MsgAppendResponse, 15, 15);
    assert_eq!(respond(MsgAppendResponse, 21, 15), Some(15));
    assert_eq!(respond(MsgAppendResponse, 15, 5), None, "the rejection was delayed");
    assert_eq!(respond(MsgHeartbeatResponse, 0, 5), Some(15));
    respond(MsgAppendResponse, 15, 5);
    assert_eq!(respond(MsgHeartbeatResponse, 0, 5), Some(21));
    assert_eq!(respond(MsgAppendResponse, 21, 5), Some(5));
}

/// raft-rs pull request 530: a campaign copies all entries between the applied index and the commit index.
#[test]
fn restarted_sole_voter_campaigns_without_unapplied_entries() {
    let mut group = data_member(3, committed_log(&[MemberId(3)]), RaftConfig::default());
    group.tick(0, &mut GroupReady::default());
    assert_eq!((group.is_leader(), group.applied_index()), (true, LogIndex(20)));
}
