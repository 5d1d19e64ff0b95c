//! Published messages on their way to other nodes. The publisher's main thread encodes them once, and all
//! queues and connections share those bytes.

use super::{EncodedMessage, LinkPosition, Reader, ZERO_COPY_MIN_BYTES, push_bytes, push_u64s};
use crate::ids::{GroupId, ShardId, Term};
use bytes::Bytes;

/// Consecutive messages of one node and one kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessageBatch {
    /// True for `SPUBLISH`, which reaches only the nodes of the sender's shard.
    pub is_sharded: bool,
    /// `None` unless the sender is the leader of an HA cluster.
    pub position: Option<StreamPosition>,
    /// Set by the Raft thread for each receiver. `None` until the first message to that receiver.
    pub link: Option<LinkPosition>,
    /// The number of messages. A batch without any only repeats the positions.
    pub count: u64,
    /// The messages, as written by [`PublishedMessage::encode`].
    pub bytes: Bytes,
}

/// A point in the messages that a leader publishes during its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamPosition {
    /// The leader's shard. A node that is joining still leads a shard of its own.
    pub shard_id: ShardId,
    /// The leader's term.
    pub term: Term,
    /// The number of messages up to this point. The position of a batch includes its own.
    pub count: u64,
    /// The final count of the previous term, if this leader has seen one. A follower may have missed that the
    /// predecessor went on after a failed handover.
    pub previous_count: Option<u64>,
    /// The leader has paused for a handover, so no message follows unless that fails.
    pub is_final: bool,
}

/// One message of a [`MessageBatch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedMessage<'a> {
    /// The channel to which the message was published.
    pub channel: &'a [u8],
    /// The published payload.
    pub text: &'a [u8],
}

impl PublishedMessage<'_> {
    /// Returns the number of bytes that [`PublishedMessage::encode`] appends.
    pub fn encoded_len(self) -> usize {
        2 * size_of::<u64>() + self.channel.len() + self.text.len()
    }

    /// Appends the message to the bytes of a batch.
    pub fn encode(self, bytes: &mut Vec<u8>) {
        bytes.reserve(self.encoded_len());
        push_bytes(bytes, self.channel);
        push_bytes(bytes, self.text);
    }
}

impl MessageBatch {
    /// An upper estimate of the memory that a batch takes in queues, apart from its bytes.
    pub const OVERHEAD_BYTES: usize = 1024;

    /// Iterates over the messages, up to the first malformed one.
    pub fn messages(&self) -> impl Iterator<Item = PublishedMessage<'_>> {
        let mut reader = Reader(&self.bytes);
        std::iter::from_fn(move || {
            Some(PublishedMessage { channel: reader.read_bytes()?, text: reader.read_bytes()? })
        })
    }

    pub(super) fn encode(&self, encoded: &mut EncodedMessage) {
        encoded.bytes.push(if self.link.is_some() { b'P' } else { b'p' });
        if let Some(LinkPosition { started_us, earlier_count, quiet_ms }) = self.link {
            push_u64s(&mut encoded.bytes, &[started_us, earlier_count, quiet_ms]);
        }
        encoded.bytes.extend([u8::from(self.is_sharded), u8::from(self.position.is_some())]);
        if let Some(position) = self.position {
            encoded.bytes.extend([position.previous_count.is_some(), position.is_final].map(u8::from));
            push_u64s(&mut encoded.bytes, &[position.shard_id.get(), position.term.0, position.count]);
            push_u64s(&mut encoded.bytes, position.previous_count.as_slice());
        }
        push_u64s(&mut encoded.bytes, &[self.count]);
        encoded.push_payload(&self.bytes);
    }

    pub(super) fn decode_counted(reader: &mut Reader<'_>, frame: &Bytes) -> Option<MessageBatch> {
        let (started_us, earlier_count) = (reader.read_u64()?, reader.read_u64()?);
        let link = Some(LinkPosition { started_us, earlier_count, quiet_ms: reader.read_u64()? });
        Some(MessageBatch { link, ..MessageBatch::decode(reader, frame)? })
    }

    /// A small batch is copied, because it would keep the whole receive buffer alive.
    pub(super) fn decode(reader: &mut Reader<'_>, frame: &Bytes) -> Option<MessageBatch> {
        let (is_sharded, mut position) = (reader.read_u8()? != 0, None);
        if reader.read_u8()? != 0 {
            let (has_previous, is_final) = (reader.read_u8()? != 0, reader.read_u8()? != 0);
            let shard_id = GroupId(reader.read_u64()?).shard_id()?;
            let (term, count) = (Term(reader.read_u64()?), reader.read_u64()?);
            let previous_count = if has_previous { Some(reader.read_u64()?) } else { None };
            position = Some(StreamPosition { shard_id, term, count, previous_count, is_final });
        }
        let count = reader.read_u64()?;
        let is_large = reader.0.len() >= ZERO_COPY_MIN_BYTES;
        let bytes = if is_large { frame.slice_ref(reader.0) } else { Bytes::copy_from_slice(reader.0) };
        Some(MessageBatch { is_sharded, position, link: None, count, bytes })
    }
}
