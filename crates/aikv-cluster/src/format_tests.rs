//! Pins the encodings that are stored on disk or sent to other nodes. A change that fails these tests breaks
//! compatibility with existing node directories and with the other nodes of a rolling upgrade.

use crate::byte_string::ByteString;
use crate::fan_out::{Body, FanOutMessage, OpenSlot, Pacing, Refusal, Request, RequestId, Scope};
use crate::ids::{GatherId, Revision};
use crate::ids::{GroupId, LogIndex, MemberId, MergeId, MigrationId, NodeId, ShardId, SlotRange, Term};
use crate::message::{
    ClusterMessage, LinkPosition, MessageBatch, MetaPosition, PublishedMessage, StreamPosition,
};
use crate::raft_group::{LogId, MessageBody, RaftMessage, SenderStatus};
use crate::topology::merge::{MergeRank, NodeContact, NodeSecret, PendingMerge};
use crate::topology::slot_migration::{Cutover, MigrationChunk, MigrationState, SlotMigration};
use crate::topology::slot_migration::{ImportStatus, MigrationEndpoint};
use crate::topology::{ClientAddress, JoiningNode, NodeAddress, SlotState, Topology, TopologyChange};
use aikv_sys::clock::UnixMs;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

fn node(id: &str) -> NodeId {
    id.into()
}

fn migration() -> SlotMigration {
    SlotMigration {
        id: MigrationId(7),
        source: MigrationEndpoint { shard_id: ShardId::new(11), node_id: node("a") },
        target: MigrationEndpoint { shard_id: ShardId::new(20), node_id: node("b") },
        slots: vec![SlotRange::new(0, 1), SlotRange::new(3, 3)],
        attempt: 2,
        state: MigrationState::InProgress,
        start_time: UnixMs::from_ms(5),
        end_time: UnixMs::from_ms(6),
    }
}

fn pending_merge() -> PendingMerge {
    let secret = NodeSecret { value: "key".to_owned(), incarnation: 4 };
    let contact = NodeContact { node_id: node("x"), host: "h".to_owned(), cluster_port: 9, secret };
    PendingMerge { id: MergeId(77), contact }
}

/// Checks that `text` still decodes to `change`. The current encoding may have additional fields.
fn assert_change(change: TopologyChange, text: &str) {
    assert_eq!(TopologyChange::decode(&change.encode()).as_ref(), Some(&change));
    assert_eq!(TopologyChange::decode(text), Some(change));
}

#[test]
fn membership_change_encodings_are_stable() {
    let joining = JoiningNode::example("b", 2, vec![SlotRange::new(0, 5), SlotRange::new(7, 7)]);
    assert_change(
        TopologyChange::AddNode(joining),
        concat!(
            r#"{"add_node":{"node_id":"b","meta_member_id":2,"shard_id":20,"member_id":200,"#,
            r#""address":{"host":"10.0.0.1","port":7000,"tls_port":0,"cluster_port":50672,"hostname":""},"#,
            r#""slots":[[0,5],[7,7]],"protocol_version":5}}"#
        ),
    );
    assert_change(
        TopologyChange::MergeIn(Box::default()),
        concat!(
            r#"{"merge_in":{"version":0,"nodes":{},"shards":{},"slot_owners":{},"migrating":{},"#,
            r#""migrations":[],"forgotten":[],"merging_into":null,"decided_merges":[],"#,
            r#""mode":"sharded","origin":"manual","cluster_version":5}}"#
        ),
    );
    assert_change(
        TopologyChange::JoinCluster {
            merge: pending_merge(),
            target_rank: MergeRank { nodes: 2, first_member: MemberId(3) },
        },
        concat!(
            r#"{"join_cluster":{"target_rank":{"nodes":2,"first_member":3},"merge":{"id":77,"contact":"#,
            r#"{"node_id":"x","host":"h","cluster_port":9,"secret":{"value":"key","incarnation":4}}}}}"#
        ),
    );
    assert_change(TopologyChange::AbortMerge(MergeId(77)), r#"{"abort_merge":77}"#);
    assert_change(TopologyChange::ForgetNode(node("a")), r#"{"forget_node":"a"}"#);
}

#[test]
fn shard_and_node_change_encodings_are_stable() {
    assert_change(
        TopologyChange::SetPrimary { shard_id: ShardId::new(10), member_id: MemberId(100), term: Term(7) },
        r#"{"set_primary":{"shard_id":10,"member_id":100,"term":7}}"#,
    );
    assert_change(
        TopologyChange::AddReplica { node_id: node("a"), primary_id: node("b"), member_id: MemberId(9) },
        r#"{"add_replica":{"node_id":"a","primary_id":"b","member_id":9}}"#,
    );
    assert_change(
        TopologyChange::ForceNewShard {
            node_id: node("a"),
            old_shard_id: ShardId::new(10),
            new_shard_id: ShardId::new(11),
            member_id: MemberId(13),
        },
        r#"{"force_new_shard":{"node_id":"a","old_shard_id":10,"new_shard_id":11,"member_id":13}}"#,
    );
    assert_change(
        TopologyChange::AddWitness { shard_id: ShardId::new(10), node_id: node("b"), member_id: MemberId(8) },
        r#"{"add_witness":{"shard_id":10,"node_id":"b","member_id":8}}"#,
    );
    assert_change(
        TopologyChange::RemoveWitness { shard_id: ShardId::new(10), member_id: MemberId(8) },
        r#"{"remove_witness":{"shard_id":10,"member_id":8}}"#,
    );
    assert_change(
        TopologyChange::SetZone { node_id: node("a"), zone: "z".to_owned() },
        r#"{"set_zone":{"node_id":"a","zone":"z"}}"#,
    );
    assert_change(
        TopologyChange::ReplaceMetaMember { old_member_id: MemberId(9), new_member_id: MemberId(11) },
        r#"{"replace_meta_member":{"old_member_id":9,"new_member_id":11}}"#,
    );
    assert_change(TopologyChange::Noop, r#""noop""#);
    assert_change(
        TopologyChange::ReplaceMember {
            shard_id: ShardId::new(10),
            old_member_id: MemberId(9),
            new_member_id: MemberId(11),
        },
        r#"{"replace_member":{"shard_id":10,"old_member_id":9,"new_member_id":11}}"#,
    );
    assert_change(
        TopologyChange::SetFailed { node_id: node("a"), failed: true },
        r#"{"set_failed":{"node_id":"a","failed":true}}"#,
    );
    assert_change(
        TopologyChange::SetNoFailover { node_id: node("a"), no_failover: false },
        r#"{"set_no_failover":{"node_id":"a","no_failover":false}}"#,
    );
    let address =
        NodeAddress { host: String::new(), port: 1, tls_port: 2, cluster_port: 3, hostname: "h".to_owned() };
    assert_change(
        TopologyChange::SetAddress { node_id: node("a"), address },
        concat!(
            r#"{"set_address":{"node_id":"a","#,
            r#""address":{"host":"","port":1,"tls_port":2,"cluster_port":3,"hostname":"h"}}}"#
        ),
    );
}

#[test]
fn client_address_has_a_stable_encoding() {
    let address =
        ClientAddress { ipv4: "1.2.3.4".to_owned(), port: 1, tls_port: 2, ..ClientAddress::default() };
    let change = TopologyChange::SetClientAddress { node_id: node("a"), address };
    assert_change(
        change,
        concat!(
            r#"{"set_client_address":{"node_id":"a","#,
            r#""address":{"ipv4":"1.2.3.4","ipv6":"","port":1,"tls_port":2}}}"#
        ),
    );
}

#[test]
fn slot_change_encodings_are_stable() {
    assert_change(
        TopologyChange::AddSlots { shard_id: ShardId::new(10), slots: vec![SlotRange::new(100, 200)] },
        r#"{"add_slots":{"shard_id":10,"slots":[[100,200]]}}"#,
    );
    assert_change(
        TopologyChange::DelSlots { shard_id: ShardId::new(10), slots: vec![] },
        r#"{"del_slots":{"shard_id":10,"slots":[]}}"#,
    );
    assert_change(TopologyChange::Batch(vec![TopologyChange::Noop]), r#"{"batch":["noop"]}"#);
    let set_slot = |state| TopologyChange::SetSlot { slot: 5, node_id: node("a"), state };
    assert_change(
        set_slot(SlotState::Migrating(node("b"))),
        r#"{"set_slot":{"slot":5,"node_id":"a","state":{"migrating":"b"}}}"#,
    );
    assert_change(
        set_slot(SlotState::Importing(node("b"))),
        r#"{"set_slot":{"slot":5,"node_id":"a","state":{"importing":"b"}}}"#,
    );
    assert_change(
        set_slot(SlotState::Owner(node("b"))),
        r#"{"set_slot":{"slot":5,"node_id":"a","state":{"owner":"b"}}}"#,
    );
    assert_change(set_slot(SlotState::Stable), r#"{"set_slot":{"slot":5,"node_id":"a","state":"stable"}}"#);
    let start = TopologyChange::StartMigrations(vec![migration()]);
    assert_change(
        start,
        concat!(
            r#"{"start_migrations":["#,
            r#"{"id":7,"source":{"shard_id":11,"node_id":"a"},"target":{"shard_id":20,"node_id":"b"},"#,
            r#""slots":[[0,1],[3,3]],"attempt":2,"state":"in_progress","start_time":5,"end_time":6}]}"#
        ),
    );
    assert_change(TopologyChange::BeginImport(MigrationId(7)), r#"{"begin_import":7}"#);
    let cutover = Cutover { attempt: 3, member: MemberId(100), term: Term(8) };
    assert_change(
        TopologyChange::Cutover { migration_id: MigrationId(7), cutover, time: UnixMs::from_ms(-1) },
        r#"{"cutover":{"migration_id":7,"cutover":{"attempt":3,"member":100,"term":8},"time":-1}}"#,
    );
    assert_change(
        TopologyChange::NewCutoverAttempt { migration_id: MigrationId(7), attempt: 3 },
        r#"{"new_cutover_attempt":{"migration_id":7,"attempt":3}}"#,
    );
    assert_change(
        TopologyChange::CancelMigrations {
            migration_ids: vec![MigrationId(2), MigrationId(3)],
            time: UnixMs::from_ms(9),
        },
        r#"{"cancel_migrations":{"migration_ids":[2,3],"time":9}}"#,
    );
}

#[test]
fn topology_encoding_is_stable() {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 100)]));
    let changes = [
        TopologyChange::AddNode(JoiningNode::example("b", 2, vec![SlotRange::new(101, 200)])),
        TopologyChange::AddNode(JoiningNode::example("c", 3, vec![])),
        TopologyChange::ForgetNode(node("c")),
        TopologyChange::ForceNewShard {
            node_id: node("a"),
            old_shard_id: ShardId::new(10),
            new_shard_id: ShardId::new(11),
            member_id: MemberId(13),
        },
        TopologyChange::SetPrimary { shard_id: ShardId::new(11), member_id: MemberId(13), term: Term(4) },
        TopologyChange::AddWitness {
            shard_id: ShardId::new(11),
            node_id: node("b"),
            member_id: MemberId(15),
        },
        TopologyChange::SetFailed { node_id: node("b"), failed: true },
        TopologyChange::SetNoFailover { node_id: node("b"), no_failover: true },
        TopologyChange::SetSlot { slot: 100, node_id: node("b"), state: SlotState::Owner(node("b")) },
        TopologyChange::SetSlot { slot: 50, node_id: node("a"), state: SlotState::Migrating(node("b")) },
        TopologyChange::SetSlot { slot: 50, node_id: node("b"), state: SlotState::Importing(node("a")) },
        TopologyChange::StartMigrations(vec![migration()]),
    ];
    for change in changes {
        topology.apply(topology.version + 1, &change).expect("valid change");
    }
    topology.merging_into = Some(pending_merge());
    topology.decided_merges.push(MergeId(5));
    topology.set_secret(&node("a"), NodeSecret { value: "s".to_owned(), incarnation: 2 });
    let text = r#"{"version":13,
        "nodes":{
          "a":{"address":{"host":"10.0.0.1","port":7000,"tls_port":0,"cluster_port":50672,"hostname":""},
            "meta_member_id":1,"shard_id":11,"failed":false,"no_failover":false,"joined_version":1,
            "last_proposal_seq":0,"zone":"","machine":"",
            "secret":{"value":"s","incarnation":2}},
          "b":{"address":{"host":"10.0.0.1","port":7000,"tls_port":0,"cluster_port":50672,"hostname":""},
            "meta_member_id":2,"shard_id":20,"failed":true,"no_failover":true,"joined_version":2,
            "last_proposal_seq":0,"zone":"","machine":"",
            "secret":{"value":"","incarnation":0}}},
        "shards":{
          "11":{"members":{"13":"a"},"witnesses":{"15":"b"},"primary":13,"term":4,"epoch":6,
            "seeded_from":100,"migrated_slots":[[100,100]],"importing":{}},
          "20":{"members":{"200":"b"},"witnesses":{},"primary":200,"term":0,"epoch":2,
            "seeded_from":null,"migrated_slots":[],"importing":{"50":"a"}}},
        "slot_owners":{"11":[[0,99]],"20":[[100,200]]},
        "migrating":{"50":"b"},
        "migrations":[{"id":7,"source":{"shard_id":11,"node_id":"a"},"target":{"shard_id":20,"node_id":"b"},
          "slots":[[0,1],[3,3]],"attempt":2,"state":"in_progress","start_time":5,"end_time":6}],
        "forgotten":["c"],
        "merging_into":{"id":77,
          "contact":{"node_id":"x","host":"h","cluster_port":9,"secret":{"value":"key","incarnation":4}}},
        "decided_merges":[5],"mode":"sharded","origin":"manual","cluster_version":5,
        "field_of_a_newer_release":1}"#;
    assert_eq!(Topology::decode(text), Some(topology));
}

fn u64s(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn assert_message(message: ClusterMessage, parts: &[&[u8]]) {
    let bytes = Bytes::from(parts.concat());
    assert_eq!(message.encode().to_vec(), bytes);
    assert_eq!(format!("{:?}", ClusterMessage::decode(&bytes)), format!("{:?}", Some(message)));
}

#[test]
fn raft_message_encodings_are_stable() {
    let assert_body = |body, bytes: &[u8]| {
        let status = SenderStatus {
            last_id: LogId { term: Term(4), index: LogIndex(5) },
            lost_tail: true,
            conf_index: LogIndex(6),
            snapshot_index: LogIndex(7),
            min_snapshot_index: LogIndex(8),
            applied_index: LogIndex(9),
            witness_base: Some(LogId { term: Term(1), index: LogIndex(2) }),
        };
        let message = ClusterMessage::Raft {
            group_id: GroupId(77),
            envelope: RaftMessage { from: MemberId(3), to: MemberId(2), status, body },
        };
        assert_message(
            message,
            &[b"l", &u64s(&[77, 3, 2, 4, 5, 1, 6, 7, 8, 9]), b"\x01", &u64s(&[1, 2]), bytes],
        );
    };
    let mut append = Message { from: 3, to: 2, term: 9, ..Message::default() };
    append.set_msg_type(MessageType::MsgAppend);
    append.entries.push(Entry { index: 6, term: 9, data: Bytes::from_static(b"SET"), ..Entry::default() });
    let bytes = b"r\x08\x03\x10\x02\x18\x03\x20\x09\x3a\x09\x10\x09\x18\x06\x22\x03SET";
    assert_body(MessageBody::Raft(Box::new(append)), bytes);
    assert_body(MessageBody::RecoveryRequest(5), &[&b"h"[..], &u64s(&[5])].concat());
    let response = MessageBody::RecoveryResponse { request_id: 1, term: Term(2), last_index: LogIndex(3) };
    assert_body(response, &[&b"w"[..], &u64s(&[1, 2, 3])].concat());
    assert_body(MessageBody::MemberRemoved, b"f");
    let committed = LogId { term: Term(2), index: LogIndex(3) };
    let notice = MessageBody::CommitNotice { committed, wants_report: true };
    assert_body(notice, &[&b"c\x01"[..], &u64s(&[2, 3])].concat());
    assert_body(MessageBody::ApplyReport, b"a");
    assert_body(MessageBody::NotVoter, b"n");
}

#[test]
fn published_message_encoding_is_stable() {
    let mut bytes = Vec::new();
    PublishedMessage { channel: b"c", text: b"text" }.encode(&mut bytes);
    let position = Some(StreamPosition {
        shard_id: ShardId::new(3),
        term: Term(5),
        count: 9,
        previous_count: Some(7),
        is_final: false,
    });
    let batch = MessageBatch { is_sharded: true, position, link: None, count: 1, bytes: bytes.into() };
    assert_message(
        ClusterMessage::Publish(batch),
        &[b"p\x01\x01\x01\x00", &u64s(&[3, 5, 9, 7, 1, 1]), b"c", &u64s(&[4]), b"text"],
    );
    let link = Some(LinkPosition { started_us: 2, earlier_count: 3, quiet_ms: 4 });
    let counted = ClusterMessage::Publish(MessageBatch { link, ..MessageBatch::default() });
    assert_message(counted, &[b"P", &u64s(&[2, 3, 4]), b"\x00\x00", &u64s(&[0])]);
}

#[test]
fn cluster_message_encodings_are_stable() {
    assert_message(ClusterMessage::Propose("a 1 take 7".to_owned()), &[b"aa 1 take 7"]);
    let probe = ClusterMessage::LeaderProbe { node_id: node("a"), proposal: "bc".to_owned() };
    assert_message(probe, &[b"h", &u64s(&[1]), b"a", &u64s(&[2]), b"bc"]);
    let transfer = |failover| ClusterMessage::TransferLeadership {
        shard_id: ShardId::new(1),
        member_id: MemberId(2),
        failover,
    };
    assert_message(transfer(None), &[b"t", &u64s(&[1, 2])]);
    assert_message(
        transfer(Some(crate::raft_group::ManualFailover { id: 3, timeout_us: 4, is_forced: true })),
        &[b"t", &u64s(&[1, 2]), br#"m{"id":3,"timeout_us":4,"is_forced":true}"#],
    );
    assert_message(ClusterMessage::TransferFailed(3), &[b"T3"]);
    assert_message(ClusterMessage::HandoverStarted(Term(3)), &[b"H3"]);
    assert_message(ClusterMessage::Settings([("users".to_owned(), 3)].into()), &[br#"S{"users":3}"#]);
    assert_message(ClusterMessage::IndexesUsed(vec![(2, b"i"[..].into())]), &[br#"I[[2,"i"]]"#]);
    let position = MetaPosition { group_id: GroupId(2), term: Term(3), index: LogIndex(4) };
    assert_message(ClusterMessage::TakeoverIntent(position), &[b"o", &u64s(&[2, 3, 4])]);
    let offer = ClusterMessage::TopologyOffer { position, topology: "{}".to_owned() };
    assert_message(offer, &[b"O", &u64s(&[2, 3, 4]), b"{}"]);
    assert_message(ClusterMessage::MetaLeaderAlive(GroupId(2)), &[b"L", &u64s(&[2])]);
    assert_message(ClusterMessage::ShardDissolved(GroupId(2)), &[b"D", &u64s(&[2])]);
    assert_message(ClusterMessage::ObservedAddress("::1".to_owned()), &[b"w::1"]);
    let moved = vec![(node("a"), "10.0.0.1:9".parse().expect("an address"))];
    assert_message(ClusterMessage::MovedNodes(moved), &[br#"M[["a","10.0.0.1:9"]]"#]);
    assert_message(ClusterMessage::MergeRejected(MergeId(7)), &[b"N7"]);
    let sent = aikv_sys::clock::MonoMs::from_ms(7);
    assert_message(ClusterMessage::Ping(sent), &[b"e7"]);
    assert_message(ClusterMessage::Pong(sent), &[b"E7"]);
    assert_message(
        ClusterMessage::MergeRequest(Box::default()),
        &[b"J", Topology::default().encode().as_bytes()],
    );
    let chunk = |cutover| {
        let bytes = b"DEL".to_vec();
        ClusterMessage::MigrationChunk(MigrationChunk {
            migration_id: MigrationId(1),
            stream_id: 2,
            offset: 7,
            bytes: bytes.into(),
            cutover,
        })
    };
    assert_message(chunk(None), &[b"c\x00", &u64s(&[1, 2, 7, 0, 0, 0, 3]), b"DEL"]);
    let cutover = Cutover { attempt: 4, member: MemberId(5), term: Term(6) };
    assert_message(chunk(Some(cutover)), &[b"c\x01", &u64s(&[1, 2, 7, 4, 5, 6, 3]), b"DEL"]);
    let statuses = [
        (ImportStatus::Received(3), 3),
        (ImportStatus::Restart, u64::MAX),
        (ImportStatus::Rejected, u64::MAX - 1),
    ];
    for (status, number) in statuses {
        assert_message(
            ClusterMessage::MigrationAck { migration_id: MigrationId(1), stream_id: 2, status },
            &[b"d", &u64s(&[1, 2, number])],
        );
    }
}

#[test]
fn fan_out_message_encodings_are_stable() {
    let assert_body = |body, text: &str| {
        let (id, payload) = (RequestId { gather: GatherId(7), seq: 2 }, Bytes::from_static(b"data"));
        let header = format!(r#"{{"id":{{"gather":7,"seq":2}},"body":{text}}}"#);
        let parts: [&[u8]; 4] = [b"f", &u64s(&[header.len() as u64]), header.as_bytes(), b"data"];
        assert_message(ClusterMessage::FanOut(FanOutMessage { id, body, payload }), &parts);
    };
    let (slot, covered) = (SlotRange::new(5, 5), vec![ByteString(b"k".to_vec())]);
    let scopes = [
        (Scope::Node, r#""node""#),
        (Scope::Owned(vec![slot]), r#"{"owned":[[5,5]]}"#),
        (
            Scope::Imported { slot, covered: covered.clone() },
            r#"{"imported":{"slot":[5,5],"covered":["k"]}}"#,
        ),
    ];
    for (scope, text) in scopes {
        let request = Request { scope, revision: Revision(3), pacing: Pacing::Sliced };
        let text = format!(r#"{{"request":{{"scope":{text},"revision":3,"pacing":"sliced"}}}}"#);
        assert_body(Body::Request(request), &text);
    }
    assert_body(Body::Progress, r#""progress""#);
    assert_body(Body::Refused(Refusal::SlotsMoved), r#"{"refused":"slots_moved"}"#);
    assert_body(Body::Failed, r#""failed""#);
    assert_body(
        Body::Part { open_slots: vec![OpenSlot { slot, target: node("b"), covered }] },
        r#"{"part":{"open_slots":[{"slot":[5,5],"target":"b","covered":["k"]}]}}"#,
    );
}
