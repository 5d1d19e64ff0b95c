//! Wire format of node-to-node messages. The transport authenticates the sender and frames each message.
//! Decoding still treats the bytes as untrusted and rejects malformed input.

mod link_count;
mod pubsub;

pub(crate) use link_count::SentCounts;
pub use link_count::{LinkPosition, MissedMessages, ReceivedCounts};
pub use pubsub::{MessageBatch, PublishedMessage, StreamPosition};

use crate::byte_string::ByteString;
use crate::fan_out::FanOutMessage;
use crate::health::{NodeReport, SettingDigests};
use crate::ids::{GroupId, LogIndex, MemberId, MergeId, MigrationId, NodeId, ShardId, Term};
use crate::raft_group::message::{MessageBody, RaftMessage, SenderStatus};
use crate::raft_group::storage::{LogId, MAX_ENTRY_BYTES};
use crate::raft_group::{LeaderView, ManualFailover};
use crate::topology::Topology;
use crate::topology::slot_migration::{Cutover, ImportStatus, MigrationChunk};
use aikv_sys::alloc::ledger::Buffer;
use aikv_sys::clock::{MonoMs, UnixMs};
use bytes::Bytes;
use protobuf::wire_format::WireTypeLengthDelimited;
use protobuf::{CodedOutputStream, Message as _};
use raft::eraftpb::{Message, MessageType};
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum size of an encoded message. The limit is large because a Raft entry must hold at least one whole
/// command, transaction or script.
pub const MAX_MESSAGE_BYTES: usize = MAX_ENTRY_BYTES + (1 << 20);
/// Payloads of at least this many bytes are shared instead of copied when encoded or decoded.
pub const ZERO_COPY_MIN_BYTES: usize = 4 * 1024;
/// Protobuf field numbers of `Message::entries` and `Entry::data` in the `raft` crate.
const ENTRIES_FIELD: u32 = 7;
const DATA_FIELD: u32 = 4;

/// The values that encode [`ImportStatus::Restart`] and [`ImportStatus::Rejected`] in place of an offset.
const RESTART_OFFSET: u64 = u64::MAX;
const REJECTED_OFFSET: u64 = u64::MAX - 1;

/// A message from one cluster node to another.
#[derive(Clone, Debug)]
pub enum ClusterMessage {
    /// A message for a member of a Raft group.
    Raft {
        /// The group of the sender and the receiver.
        group_id: GroupId,
        /// The message, with the IDs of both members.
        envelope: RaftMessage,
    },
    /// A topology proposal, forwarded to the metadata leader. The text becomes the log entry.
    Propose(String),
    /// A liveness signal from `node_id`, which other nodes relay to the metadata leader. `proposal` is that
    /// node's oldest pending proposal, in the same format as in [`ClusterMessage::Propose`]. The string is
    /// empty if no proposal is pending.
    LeaderProbe {
        /// The node that is alive.
        node_id: NodeId,
        /// The encoded proposal, or empty.
        proposal: String,
    },
    /// The meaning depends on the receiver. For the shard's leader, the message is a request to transfer
    /// leadership to `member_id`. For `member_id` itself, this is an invitation to take over. A member that
    /// is ready accepts the invitation by sending the same message back.
    TransferLeadership {
        /// The shard whose leader is to change.
        shard_id: ShardId,
        /// The intended leader.
        member_id: MemberId,
        /// `None` unless `CLUSTER FAILOVER` has caused the request.
        failover: Option<ManualFailover>,
    },
    /// The leader has tried the transfer for the [`ManualFailover`] with this ID, and will not try again.
    TransferFailed(u64),
    /// The leader of this term of an HA cluster has paused, and will return the relayed sessions.
    HandoverStarted(Term),
    /// The settings with which the sender would serve its shard.
    Settings(SettingDigests),
    /// The sender is about to force a takeover. If the receiver is about to force one too and has a higher
    /// node ID, the receiver postpones its own takeover. The position identifies the newest topology that the
    /// sender has.
    TakeoverIntent(MetaPosition),
    /// A response to a takeover intent: the sender's encoded topology, which is newer than the position in
    /// the intent.
    TopologyOffer {
        /// The end of the sender's metadata log.
        position: MetaPosition,
        /// The topology as JSON.
        topology: String,
    },
    /// A response to a takeover intent: the sender is in contact with the leader of this metadata group.
    MetaLeaderAlive(GroupId),
    /// A response to a Raft message from a forgotten node: the group's shard no longer exists.
    ShardDissolved(GroupId),
    /// The host at which the sender reached the receiver. Sent when that host differs from the receiver's
    /// host in the topology.
    ObservedAddress(String),
    /// The state of the sender's Raft members, for monitoring.
    NodeReport(Arc<NodeReport>),
    /// Nodes that have moved, each with its new address. The sender's topology still has their old addresses,
    /// or none.
    MovedNodes(Vec<(NodeId, SocketAddr)>),
    /// The sender's cluster asks to merge into the receiver's cluster. The field is the sender's topology,
    /// which is sealed until the merge is decided.
    MergeRequest(Box<Topology>),
    /// The sender's cluster will never accept this merge.
    MergeRejected(MergeId),
    /// Pub/Sub messages.
    Publish(MessageBatch),
    /// Data of an atomic slot migration, from the source primary to the target primary.
    MigrationChunk(MigrationChunk),
    /// Measures the round trip of the network. The receiver's Raft thread returns the send time in a `Pong`,
    /// so neither its main thread nor a queue of bulk messages adds to the result.
    Ping(MonoMs),
    /// The response to a `Ping`.
    Pong(MonoMs),
    /// The target primary's response to a chunk of migration data.
    MigrationAck {
        /// The migration to which the chunk belongs.
        migration_id: MigrationId,
        /// The [`MigrationChunk::stream_id`] of the chunk.
        stream_id: u64,
        /// The state of the import on the target.
        status: ImportStatus,
    },
    /// A request to all shards, or a response to such a request.
    FanOut(FanOutMessage),
    /// The TEMPORARY search indexes that clients of an HA follower have just used, each with its database.
    IndexesUsed(Vec<(usize, ByteString)>),
}

/// The end of a metadata log. A greater position has the newer topology. A takeover replaces the metadata
/// group with one that has a higher ID, so group IDs are compared first. Logs of the same group are compared
/// as in an election (Raft paper, section 5.4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetaPosition {
    pub(crate) group_id: GroupId,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
}

impl MetaPosition {
    fn encode(self, message_type: u8, bytes: &mut Vec<u8>) {
        bytes.push(message_type);
        push_u64s(bytes, &[self.group_id.0, self.term.0, self.index.0]);
    }

    fn decode(reader: &mut Reader<'_>) -> Option<MetaPosition> {
        let (group_id, term) = (GroupId(reader.read_u64()?), Term(reader.read_u64()?));
        Some(MetaPosition { group_id, term, index: LogIndex(reader.read_u64()?) })
    }
}

/// Identifies the entries of an append message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntrySpan {
    pub(crate) group_id: GroupId,
    /// The receiving member.
    pub(crate) to: MemberId,
    /// The leader's term.
    pub(crate) term: Term,
    pub(crate) first_index: LogIndex,
    pub(crate) last_index: LogIndex,
}

impl ClusterMessage {
    /// Returns the range of log entries in this message, or `None` if it has no entries.
    pub fn entry_span(&self) -> Option<EntrySpan> {
        let ClusterMessage::Raft {
            group_id,
            envelope: RaftMessage { to, body: MessageBody::Raft(message), .. },
        } = self
        else {
            return None;
        };
        Some(EntrySpan {
            group_id: *group_id,
            to: *to,
            term: Term(message.term),
            first_index: LogIndex(message.entries.first()?.index),
            last_index: LogIndex(message.entries.last()?.index),
        })
    }

    /// Returns true for an append, with or without entries.
    pub fn is_append(&self) -> bool {
        self.raft_type() == Some(MessageType::MsgAppend)
    }

    /// Returns true for the response to an append.
    pub fn is_acknowledgment(&self) -> bool {
        self.raft_type() == Some(MessageType::MsgAppendResponse)
    }

    fn raft_type(&self) -> Option<MessageType> {
        match self {
            ClusterMessage::Raft {
                envelope: RaftMessage { body: MessageBody::Raft(message), .. }, ..
            } => Some(message.msg_type),
            _ => None,
        }
    }

    /// Returns true if the message may be large. Bulk messages stay in order among themselves and use their
    /// own connection, so that they do not delay heartbeats.
    pub fn is_bulk(&self) -> bool {
        match self {
            ClusterMessage::Raft { envelope, .. } => envelope.has_log_data(),
            ClusterMessage::Publish(_) | ClusterMessage::MigrationChunk(_) | ClusterMessage::FanOut(_) => {
                true
            }
            ClusterMessage::Propose(_)
            | ClusterMessage::LeaderProbe { .. }
            | ClusterMessage::TransferLeadership { .. }
            | ClusterMessage::TransferFailed(_)
            | ClusterMessage::HandoverStarted(_)
            | ClusterMessage::IndexesUsed(_)
            | ClusterMessage::Settings(_) => false,
            ClusterMessage::TakeoverIntent(_)
            | ClusterMessage::TopologyOffer { .. }
            | ClusterMessage::MetaLeaderAlive(_)
            | ClusterMessage::ShardDissolved(_)
            | ClusterMessage::ObservedAddress(_)
            | ClusterMessage::NodeReport(_)
            | ClusterMessage::MovedNodes(_)
            | ClusterMessage::MergeRequest(_)
            | ClusterMessage::MergeRejected(_)
            | ClusterMessage::Ping(_)
            | ClusterMessage::Pong(_)
            | ClusterMessage::MigrationAck { .. } => false,
        }
    }
}

/// An encoded [`ClusterMessage`] without its length prefix. Large payloads are referenced instead of copied.
#[derive(Debug, Default)]
pub struct EncodedMessage {
    /// Everything except the large payloads.
    pub bytes: Vec<u8>,
    /// Large payloads, each with the offset in `bytes` at which it belongs.
    pub large_payloads: Vec<(usize, Bytes)>,
}

impl EncodedMessage {
    /// Copies the message into one contiguous buffer.
    pub fn to_vec(&self) -> Vec<u8> {
        let (mut out, mut copied) = (Vec::new(), 0);
        for (offset, value) in &self.large_payloads {
            out.extend_from_slice(&self.bytes[copied..*offset]);
            out.extend_from_slice(value);
            copied = *offset;
        }
        out.extend_from_slice(&self.bytes[copied..]);
        out
    }

    fn push_payload(&mut self, value: &Bytes) {
        if value.len() >= ZERO_COPY_MIN_BYTES {
            self.large_payloads.push((self.bytes.len(), value.clone()))
        } else {
            self.bytes.extend_from_slice(value)
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn read_u8(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn read_u64(&mut self) -> Option<u64> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*bytes))
    }

    fn read_log_id(&mut self) -> Option<LogId> {
        Some(LogId { term: Term(self.read_u64()?), index: LogIndex(self.read_u64()?) })
    }

    fn read_bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.read_u64()?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }
}

fn to_utf8(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
}

fn push_u64s(bytes: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        bytes.extend(number.to_le_bytes());
    }
}

fn push_log_id(bytes: &mut Vec<u8>, log_id: LogId) {
    push_u64s(bytes, &[log_id.term.0, log_id.index.0]);
}

fn push_postcard(bytes: &mut Vec<u8>, value: &impl serde::Serialize) {
    *bytes = postcard::to_extend(value, std::mem::take(bytes)).expect("all lengths are known");
}

/// Appends a message type and a payload that extends to the end of the message.
fn push_json(bytes: &mut Vec<u8>, kind: u8, payload: &impl serde::Serialize) {
    bytes.push(kind);
    serde_json::to_writer(bytes, payload).expect("all map keys are strings or integers");
}

fn push_bytes(bytes: &mut Vec<u8>, value: &[u8]) {
    push_u64s(bytes, &[value.len() as u64]);
    bytes.extend_from_slice(value);
}

impl ClusterMessage {
    /// Converts the message to its wire format.
    pub fn encode(&self) -> EncodedMessage {
        let mut encoded = EncodedMessage::default();
        self.encode_into(&mut encoded);
        encoded
    }

    /// Like [`ClusterMessage::encode`], for an empty `encoded` whose allocations are reused.
    pub fn encode_into(&self, encoded: &mut EncodedMessage) {
        let bytes = &mut encoded.bytes;
        match self {
            ClusterMessage::Raft { group_id, envelope } => {
                bytes.push(b'l');
                push_u64s(bytes, &[group_id.0]);
                encode_envelope(envelope, encoded);
            }
            ClusterMessage::Propose(text) => bytes.extend(b"a".iter().chain(text.as_bytes())),
            ClusterMessage::LeaderProbe { node_id, proposal } => {
                bytes.push(b'h');
                push_bytes(bytes, node_id.as_bytes());
                push_bytes(bytes, proposal.as_bytes());
            }
            ClusterMessage::TransferLeadership { shard_id, member_id, failover } => {
                bytes.push(b't');
                push_u64s(bytes, &[shard_id.get(), member_id.0]);
                if let Some(failover) = failover {
                    push_json(bytes, b'm', failover);
                }
            }
            ClusterMessage::TransferFailed(id) => push_json(bytes, b'T', id),
            ClusterMessage::HandoverStarted(term) => push_json(bytes, b'H', term),
            ClusterMessage::Settings(digests) => push_json(bytes, b'S', digests),
            ClusterMessage::TakeoverIntent(position) => position.encode(b'o', bytes),
            ClusterMessage::TopologyOffer { position, topology } => {
                position.encode(b'O', bytes);
                bytes.extend_from_slice(topology.as_bytes());
            }
            ClusterMessage::MetaLeaderAlive(group_id) => {
                bytes.push(b'L');
                push_u64s(bytes, &[group_id.0]);
            }
            ClusterMessage::ShardDissolved(group_id) => {
                bytes.push(b'D');
                push_u64s(bytes, &[group_id.0]);
            }
            ClusterMessage::NodeReport(report) => {
                bytes.push(b'R');
                push_postcard(bytes, &**report);
            }
            ClusterMessage::ObservedAddress(host) => bytes.extend(b"w".iter().chain(host.as_bytes())),
            ClusterMessage::MovedNodes(addresses) => push_json(bytes, b'M', addresses),
            ClusterMessage::MergeRequest(topology) => push_json(bytes, b'J', topology),
            ClusterMessage::MergeRejected(id) => push_json(bytes, b'N', id),
            ClusterMessage::Publish(batch) => batch.encode(encoded),
            ClusterMessage::MigrationChunk(chunk) => encode_chunk(chunk, encoded),
            ClusterMessage::MigrationAck { migration_id, stream_id, status } => {
                let offset = match status {
                    ImportStatus::Received(offset) => *offset,
                    ImportStatus::Restart => RESTART_OFFSET,
                    ImportStatus::Rejected => REJECTED_OFFSET,
                };
                bytes.push(b'd');
                push_u64s(bytes, &[migration_id.0, *stream_id, offset]);
            }
            ClusterMessage::Ping(sent) => push_json(bytes, b'e', &sent.as_ms()),
            ClusterMessage::Pong(sent) => push_json(bytes, b'E', &sent.as_ms()),
            ClusterMessage::FanOut(message) => encode_fan_out(message, encoded),
            ClusterMessage::IndexesUsed(indexes) => push_json(bytes, b'I', indexes),
        }
    }

    /// Decodes a message. Returns `None` if it is malformed or of an unknown type.
    pub fn decode(bytes: &Bytes) -> Option<ClusterMessage> {
        let mut reader = Reader(bytes);
        let message = match reader.read_u8()? {
            b'l' => ClusterMessage::Raft {
                group_id: GroupId(reader.read_u64()?),
                envelope: decode_envelope(&mut reader, bytes)?,
            },
            b'a' => ClusterMessage::Propose(to_utf8(reader.0)?),
            b'h' => ClusterMessage::LeaderProbe {
                node_id: to_utf8(reader.read_bytes()?)?.into(),
                proposal: to_utf8(reader.read_bytes()?)?,
            },
            b't' => ClusterMessage::TransferLeadership {
                shard_id: ShardId::from_raw(reader.read_u64()?)?,
                member_id: MemberId(reader.read_u64()?),
                failover: reader.0.strip_prefix(b"m").map(serde_json::from_slice).transpose().ok()?,
            },
            b'T' => ClusterMessage::TransferFailed(serde_json::from_slice(reader.0).ok()?),
            b'H' => ClusterMessage::HandoverStarted(serde_json::from_slice(reader.0).ok()?),
            b'S' => ClusterMessage::Settings(serde_json::from_slice(reader.0).ok()?),
            b'o' => ClusterMessage::TakeoverIntent(MetaPosition::decode(&mut reader)?),
            b'O' => ClusterMessage::TopologyOffer {
                position: MetaPosition::decode(&mut reader)?,
                topology: to_utf8(reader.0)?,
            },
            b'L' => ClusterMessage::MetaLeaderAlive(GroupId(reader.read_u64()?)),
            b'D' => ClusterMessage::ShardDissolved(GroupId(reader.read_u64()?)),
            b'R' => ClusterMessage::NodeReport(Arc::new(postcard::from_bytes(reader.0).ok()?)),
            b'w' => ClusterMessage::ObservedAddress(to_utf8(reader.0)?),
            b'M' => ClusterMessage::MovedNodes(serde_json::from_slice(reader.0).ok()?),
            b'J' => ClusterMessage::MergeRequest(serde_json::from_slice(reader.0).ok()?),
            b'N' => ClusterMessage::MergeRejected(serde_json::from_slice(reader.0).ok()?),
            b'p' => ClusterMessage::Publish(MessageBatch::decode(&mut reader, bytes)?),
            b'P' => ClusterMessage::Publish(MessageBatch::decode_counted(&mut reader, bytes)?),
            b'c' => ClusterMessage::MigrationChunk(decode_chunk(&mut reader, bytes)?),
            b'd' => ClusterMessage::MigrationAck {
                migration_id: MigrationId(reader.read_u64()?),
                stream_id: reader.read_u64()?,
                status: match reader.read_u64()? {
                    RESTART_OFFSET => ImportStatus::Restart,
                    REJECTED_OFFSET => ImportStatus::Rejected,
                    offset => ImportStatus::Received(offset),
                },
            },
            b'e' => ClusterMessage::Ping(MonoMs::from_ms(serde_json::from_slice(reader.0).ok()?)),
            b'E' => ClusterMessage::Pong(MonoMs::from_ms(serde_json::from_slice(reader.0).ok()?)),
            b'f' => ClusterMessage::FanOut(decode_fan_out(&mut reader, bytes)?),
            b'I' => ClusterMessage::IndexesUsed(serde_json::from_slice(reader.0).ok()?),
            _ => return None,
        };
        Some(message)
    }
}

fn encode_chunk(chunk: &MigrationChunk, encoded: &mut EncodedMessage) {
    let MigrationChunk { migration_id, stream_id, offset, bytes: commands, cutover } = chunk;
    let bytes = &mut encoded.bytes;
    bytes.extend([b'c', u8::from(cutover.is_some())]);
    let Cutover { attempt, member, term } = cutover.unwrap_or_default();
    push_u64s(bytes, &[migration_id.0, *stream_id, *offset, attempt, member.0, term.0]);
    push_u64s(bytes, &[commands.len() as u64]);
    encoded.push_payload(commands);
}

fn decode_chunk(reader: &mut Reader<'_>, bytes: &Bytes) -> Option<MigrationChunk> {
    let is_last = reader.read_u8()? != 0;
    let migration_id = MigrationId(reader.read_u64()?);
    let stream_id = reader.read_u64()?;
    let offset = reader.read_u64()?;
    let cutover = Cutover {
        attempt: reader.read_u64()?,
        member: MemberId(reader.read_u64()?),
        term: Term(reader.read_u64()?),
    };
    let bytes = bytes.slice_ref(reader.read_bytes()?);
    Some(MigrationChunk { migration_id, stream_id, offset, bytes, cutover: is_last.then_some(cutover) })
}

fn encode_fan_out(message: &FanOutMessage, encoded: &mut EncodedMessage) {
    encoded.bytes.push(b'f');
    push_bytes(&mut encoded.bytes, &serde_json::to_vec(message).expect("the message has no maps"));
    encoded.push_payload(&message.payload);
}

fn decode_fan_out(reader: &mut Reader<'_>, buffer: &Bytes) -> Option<FanOutMessage> {
    let message = serde_json::from_slice(reader.read_bytes()?).ok()?;
    Some(FanOutMessage { payload: buffer.slice_ref(reader.0), ..message })
}

fn encode_envelope(envelope: &RaftMessage, encoded: &mut EncodedMessage) {
    let bytes = &mut encoded.bytes;
    let RaftMessage { from, to, status, body } = envelope;
    push_u64s(bytes, &[from.0, to.0]);
    push_log_id(bytes, status.last_id);
    push_u64s(bytes, &[u64::from(status.lost_tail), status.conf_index.0, status.snapshot_index.0]);
    push_u64s(bytes, &[status.min_snapshot_index.0, status.applied_index.0]);
    bytes.push(u8::from(status.witness_base.is_some()));
    if let Some(base) = status.witness_base {
        push_log_id(bytes, base);
    }
    match body {
        MessageBody::Raft(message) => {
            bytes.push(b'r');
            encode_message(message, encoded).expect("a raft message is always encodable");
        }
        MessageBody::RecoveryRequest(request_id) => {
            bytes.push(b'h');
            push_u64s(bytes, &[*request_id]);
        }
        MessageBody::RecoveryResponse { request_id, term, last_index } => {
            bytes.push(b'w');
            push_u64s(bytes, &[*request_id, term.0, last_index.0]);
        }
        MessageBody::MemberRemoved => bytes.push(b'f'),
        MessageBody::CommitNotice { committed, wants_report } => {
            bytes.extend([b'c', u8::from(*wants_report)]);
            push_log_id(bytes, *committed);
        }
        MessageBody::ReadRequest(id) => {
            bytes.push(b'q');
            push_u64s(bytes, &[*id]);
        }
        MessageBody::ReadResponse { id, committed, leader } => {
            bytes.push(b'Q');
            push_u64s(bytes, &[*id, leader.time.as_ms().cast_unsigned(), leader.topology_version]);
            push_log_id(bytes, *committed);
        }
        MessageBody::ApplyReport => bytes.push(b'a'),
        MessageBody::NotVoter => bytes.push(b'n'),
        MessageBody::SnapshotRequest(index) => {
            bytes.push(b's');
            push_u64s(bytes, &[index.0]);
        }
    }
}

/// Encodes a `raft` message without copying large entry payloads. Protobuf allows fields in any order, so the
/// entries are written last, each with its payload as the last field.
fn encode_message(message: &Message, encoded: &mut EncodedMessage) -> protobuf::ProtobufResult<()> {
    if message.entries.iter().all(|entry| entry.data.len() < ZERO_COPY_MIN_BYTES) {
        return message.write_to_vec(&mut encoded.bytes);
    }
    let mut message = message.clone();
    let entries = message.take_entries();
    message.write_to_vec(&mut encoded.bytes)?;
    for mut entry in entries {
        let data = std::mem::take(&mut entry.data);
        let mut head = entry.write_to_bytes()?;
        push_field_header(&mut head, DATA_FIELD, data.len())?;
        push_field_header(&mut encoded.bytes, ENTRIES_FIELD, head.len() + data.len())?;
        encoded.bytes.append(&mut head);
        encoded.push_payload(&data);
    }
    Ok(())
}

/// Writes the tag and the length of a length-delimited protobuf field.
fn push_field_header(bytes: &mut Vec<u8>, number: u32, length: usize) -> protobuf::ProtobufResult<()> {
    let mut stream = CodedOutputStream::vec(bytes);
    stream.write_tag(number, WireTypeLengthDelimited)?;
    stream.write_raw_varint64(length as u64)?;
    stream.flush()
}

fn decode_envelope(reader: &mut Reader<'_>, buffer: &Bytes) -> Option<RaftMessage> {
    let (from, to) = (reader.read_u64()?, reader.read_u64()?);
    let status = SenderStatus {
        last_id: reader.read_log_id()?,
        lost_tail: reader.read_u64()? != 0,
        conf_index: LogIndex(reader.read_u64()?),
        snapshot_index: LogIndex(reader.read_u64()?),
        min_snapshot_index: LogIndex(reader.read_u64()?),
        applied_index: LogIndex(reader.read_u64()?),
        witness_base: if reader.read_u8()? == 0 { None } else { Some(reader.read_log_id()?) },
    };
    let body = match reader.read_u8()? {
        b'r' => {
            // A small entry must not keep the connection's whole input buffer alive.
            let encoded = if reader.0.len() >= ZERO_COPY_MIN_BYTES {
                buffer.slice_ref(reader.0)
            } else {
                Buffer::from(reader.0.to_vec()).into()
            };
            let message = Message::parse_from_carllerche_bytes(&encoded).ok()?;
            // The `raft` crate trusts these IDs, so they must match the envelope.
            if (message.from, message.to) != (from, to) {
                return None;
            }
            MessageBody::Raft(Box::new(message))
        }
        b'h' => MessageBody::RecoveryRequest(reader.read_u64()?),
        b'w' => MessageBody::RecoveryResponse {
            request_id: reader.read_u64()?,
            term: Term(reader.read_u64()?),
            last_index: LogIndex(reader.read_u64()?),
        },
        b'f' => MessageBody::MemberRemoved,
        b'c' => {
            let wants_report = reader.read_u8()? != 0;
            MessageBody::CommitNotice { committed: reader.read_log_id()?, wants_report }
        }
        b'q' => MessageBody::ReadRequest(reader.read_u64()?),
        b'Q' => MessageBody::ReadResponse {
            id: reader.read_u64()?,
            leader: LeaderView {
                time: UnixMs::from_ms(reader.read_u64()?.cast_signed()),
                topology_version: reader.read_u64()?,
            },
            committed: reader.read_log_id()?,
        },
        b'a' => MessageBody::ApplyReport,
        b'n' => MessageBody::NotVoter,
        b's' => MessageBody::SnapshotRequest(LogIndex(reader.read_u64()?)),
        _ => return None,
    };
    Some(RaftMessage { from: MemberId(from), to: MemberId(to), status, body })
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Entry;

    fn raft_messages() -> [ClusterMessage; 5] {
        let status = SenderStatus {
            last_id: LogId { term: Term(4), index: LogIndex(5) },
            lost_tail: true,
            conf_index: LogIndex(6),
            snapshot_index: LogIndex(7),
            min_snapshot_index: LogIndex(8),
            applied_index: LogIndex(3),
            witness_base: None,
        };
        let mut message = Message { from: 1, to: 2, term: 9, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.set_entries(
            vec![Entry { index: 6, term: 9, data: b"SET".as_slice().into(), ..Entry::default() }].into(),
        );
        let mut large = message.clone();
        large.entries.push(Entry {
            index: 7,
            term: 9,
            data: vec![b'x'; ZERO_COPY_MIN_BYTES].into(),
            ..Entry::default()
        });
        let bodies = [
            MessageBody::Raft(Box::new(message)),
            MessageBody::Raft(Box::new(large)),
            MessageBody::RecoveryRequest(5),
            MessageBody::RecoveryResponse { request_id: 1, term: Term(2), last_index: LogIndex(3) },
            MessageBody::MemberRemoved,
        ];
        bodies.map(|body| ClusterMessage::Raft {
            group_id: GroupId(77),
            envelope: RaftMessage { from: MemberId(1), to: MemberId(2), status, body },
        })
    }

    #[test]
    fn generated_types_keep_their_encoding_and_reject_unknown_types() {
        let bytes = b"\x08\x03\x10\x02\x18\x01\x20\x09\x3a\x07\x18\x06\x22\x03SET";
        let mut message = Message { from: 1, to: 2, term: 9, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.entries.push(Entry { index: 6, data: "SET".into(), ..Entry::default() });
        assert_eq!(message.write_to_bytes().expect("encode"), bytes);
        assert!(Message::parse_from_bytes(b"\x08\x63").is_err());
        assert!(Entry::parse_from_bytes(b"\x08\x63").is_err());
    }

    #[test]
    fn messages_round_trip_and_truncated_input_does_not_panic() {
        let others = [
            ClusterMessage::Propose("a 1 forget b".to_owned()),
            ClusterMessage::LeaderProbe {
                node_id: ("a".to_owned()).into(),
                proposal: "a 1 forget b".to_owned(),
            },
            ClusterMessage::TransferLeadership {
                shard_id: ShardId::new(1),
                member_id: MemberId(2),
                failover: None,
            },
            ClusterMessage::TakeoverIntent(MetaPosition {
                group_id: GroupId(2),
                term: Term(3),
                index: LogIndex(4),
            }),
            ClusterMessage::Publish(MessageBatch {
                bytes: vec![b'x'; ZERO_COPY_MIN_BYTES].into(),
                ..MessageBatch::default()
            }),
            ClusterMessage::MigrationChunk(MigrationChunk {
                migration_id: MigrationId(1),
                stream_id: 2,
                offset: 3,
                bytes: "DEL".into(),
                cutover: None,
            }),
            ClusterMessage::MigrationAck {
                migration_id: MigrationId(1),
                stream_id: 2,
                status: ImportStatus::Received(3),
            },
        ];
        for original in raft_messages().into_iter().chain(others) {
            let encoded = original.encode();
            let bytes = Bytes::from(encoded.to_vec());
            assert_eq!(
                encoded.large_payloads.is_empty(),
                bytes.len() < ZERO_COPY_MIN_BYTES,
                "large payloads must not be copied"
            );
            let decoded = ClusterMessage::decode(&bytes).expect("decode");
            assert_eq!(format!("{decoded:?}"), format!("{original:?}"));
            assert_eq!(decoded.encode().to_vec(), bytes);
            for length in 0..bytes.len().min(1000) {
                // A prefix may decode as a shorter message, but it must not cause a panic.
                let _shorter = ClusterMessage::decode(&bytes.slice(..length));
            }
        }
        assert!(
            [&b"x"[..], b""]
                .iter()
                .all(|invalid| ClusterMessage::decode(&Bytes::from_static(invalid)).is_none())
        );
    }
}
