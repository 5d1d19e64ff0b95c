//! RDB encoding of streams: the nodes keyed by master ID, the stream metadata, and the consumer groups with
//! their pending entries lists (PELs) and consumers. Streams have five RDB types, numbered as versions 1 to 5
//! of the stream encoding. Version 2 adds the first ID, the maximum deleted ID and entry counters; version 3
//! adds consumer active times; version 4 adds idempotency records; version 5 adds entries released by
//! `XNACK`.

use super::format::kind as types;
use super::input::{RdbInput, RdbResult};
use super::output::RdbOutput;
use aikv_db::value::stream::{
    Consumer, ConsumerGroup, IdmpRetention, IdmpState, Stream, StreamId, StreamMeta, record_idmp_or_xnack_use,
};
use aikv_sys::clock::Clock;
use std::io::{Read, Write};

/// Encodes an unknown `entries-read` counter. Redis: `SCG_INVALID_ENTRIES_READ`.
const UNKNOWN_ENTRIES_READ: u64 = u64::MAX;
/// The active time of a consumer that has never received an entry.
const NEVER_ACTIVE: i64 = -1;

/// Returns the oldest RDB type that represents the stream without loss. `STREAM_LISTPACKS_2` stores no active
/// times, so it is lossless only if each consumer's active time equals that consumer's seen time.
pub(super) fn rdb_type_for(stream: &Stream) -> u8 {
    let differs = |consumer: &Consumer| consumer.active_ms != Some(consumer.seen_ms);
    if stream.groups().any(|group| !group.nacked_ids().is_empty()) {
        types::STREAM_LISTPACKS_5
    } else if stream.idmp.is_some() {
        types::STREAM_LISTPACKS_4
    } else if stream.groups().any(|group| group.consumers().any(differs)) {
        types::STREAM_LISTPACKS_3
    } else {
        types::STREAM_LISTPACKS_2
    }
}

/// Returns the next older stream type, or `None` if there is none. Used to downgrade a stream for readers
/// that do not support `rdb_type`. A downgrade loses no entries or pending IDs: entries that `XNACK` released
/// are assigned to the first consumer and can be claimed immediately.
pub(super) fn older_type(rdb_type: u8) -> Option<u8> {
    match rdb_type {
        types::STREAM_LISTPACKS_5 => Some(types::STREAM_LISTPACKS_4),
        types::STREAM_LISTPACKS_4 => Some(types::STREAM_LISTPACKS_3),
        types::STREAM_LISTPACKS_3 => Some(types::STREAM_LISTPACKS_2),
        _ => None,
    }
}

fn encode_id(id: StreamId) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&id.ms.to_be_bytes());
    bytes[8..].copy_from_slice(&id.seq.to_be_bytes());
    bytes
}

fn decode_id(bytes: &[u8; 16]) -> StreamId {
    let number = |at: usize| u64::from_be_bytes(*bytes[at..].first_chunk().expect("an ID has 16 bytes"));
    StreamId { ms: number(0), seq: number(8) }
}

/// Writes a stream as `rdb_type`.
pub(super) fn write_stream<W: Write>(
    out: &mut RdbOutput<W>,
    stream: &Stream,
    rdb_type: u8,
    times: ConsumerTimes,
) {
    out.length(stream.nodes_len() as u64);
    for (master, listpack) in stream.nodes_to_save() {
        out.string(&encode_id(master));
        out.string(&listpack);
    }
    let meta = stream.meta();
    out.length(meta.len);
    write_id(out, meta.last_id);
    write_id(out, meta.first_id);
    write_id(out, meta.max_deleted_id);
    out.length(meta.entries_added);
    out.length(stream.groups_len() as u64);
    for group in stream.groups() {
        write_group(out, group, rdb_type, times);
    }
    if rdb_type >= types::STREAM_LISTPACKS_4 {
        write_idmp(out, stream);
    }
}

/// Whether a serialized stream has the times of its consumers. Without them, it only serves for a comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConsumerTimes {
    Stored,
    Omitted,
}

fn write_idmp<W: Write>(out: &mut RdbOutput<W>, stream: &Stream) {
    let empty = IdmpState::new(IdmpRetention::default());
    let idmp = stream.idmp.as_deref().unwrap_or(&empty);
    out.length(idmp.retention.seconds);
    out.length(idmp.retention.messages);
    // Only a later message removes an expired record, which would keep the IDs of a deleted entry for good.
    let cutoff = idmp.retention_cutoff(Clock::real().wall_ms());
    let is_saved = |(id, _): &&(StreamId, _)| *id >= cutoff || stream.get(*id).is_some();
    let producers = || idmp.producers().filter(|(_, messages)| messages.keys().any(|it| is_saved(&it)));
    out.length(producers().count() as u64);
    for (producer, messages) in producers() {
        out.string(producer);
        out.length(messages.keys().filter(is_saved).count() as u64);
        for (id, message) in messages.keys().filter(is_saved) {
            out.string(message);
            write_id(out, *id);
        }
    }
    out.length(idmp.added);
    out.length(idmp.duplicates);
}

fn write_id<W: Write>(out: &mut RdbOutput<W>, id: StreamId) {
    out.length(id.ms);
    out.length(id.seq);
}

fn write_group<W: Write>(out: &mut RdbOutput<W>, group: &ConsumerGroup, rdb_type: u8, times: ConsumerTimes) {
    out.string(group.name());
    write_id(out, group.last_id);
    out.length(group.entries_read.unwrap_or(UNKNOWN_ENTRIES_READ));
    out.length(group.pending_len() as u64);
    for (id, pending) in group.pending(StreamId::MIN) {
        out.bytes(&encode_id(id));
        out.fixed64(pending.delivered_ms() as u64);
        out.length(pending.deliveries);
    }
    let nacked = group.nacked_ids();
    // A nacked entry is a pending entry that `XNACK` released, so it has no owner. Older types require an
    // owner. Use the group's first consumer, or add a consumer with an empty name if the group has none.
    let mut unassigned = if rdb_type < types::STREAM_LISTPACKS_5 { &nacked[..] } else { &[] };
    let needs_placeholder = !unassigned.is_empty() && group.consumers_len() == 0;
    out.length(group.consumers_len() as u64 + u64::from(needs_placeholder));
    if needs_placeholder {
        out.string(b"");
        out.fixed64(0);
        if rdb_type >= types::STREAM_LISTPACKS_3 {
            out.fixed64(NEVER_ACTIVE as u64);
        }
        out.length(nacked.len() as u64);
        for id in &nacked {
            out.bytes(&encode_id(*id));
        }
    }
    for consumer in group.consumers() {
        out.string(consumer.name());
        if times == ConsumerTimes::Stored {
            out.fixed64(consumer.seen_ms as u64);
            if rdb_type >= types::STREAM_LISTPACKS_3 {
                out.fixed64(consumer.active_ms.unwrap_or(NEVER_ACTIVE) as u64);
            }
        }
        out.length((consumer.pending_len() + unassigned.len()) as u64);
        for id in consumer.pending(StreamId::MIN).chain(unassigned.iter().copied()) {
            out.bytes(&encode_id(id));
        }
        unassigned = &[];
    }
    if rdb_type >= types::STREAM_LISTPACKS_5 {
        out.length(nacked.len() as u64);
        for id in &nacked {
            out.bytes(&encode_id(*id));
        }
    }
}

/// Reads one node, using `listpack` as a scratch buffer.
pub(super) fn read_node<R: Read>(
    input: &mut RdbInput<R>,
    stream: &mut Stream,
    listpack: &mut Vec<u8>,
) -> RdbResult<()> {
    input.string_into(listpack)?;
    let Ok(master) = <&[u8; 16]>::try_from(&listpack[..]).map(decode_id) else {
        return Err(input.corrupt("Stream node key entry is not the size of a stream ID"));
    };
    input.string_into(listpack)?;
    let loaded = stream.load_node(master, listpack);
    loaded.map_err(|_| input.corrupt("Stream listpack integrity check failed."))
}

/// Reads everything after the nodes: metadata, consumer groups and idempotency records.
pub(super) fn read_metadata<R: Read>(
    input: &mut RdbInput<R>,
    stream: &mut Stream,
    rdb_type: u8,
) -> RdbResult<()> {
    let loaded = stream.load_meta(read_meta(input, rdb_type)?);
    loaded.map_err(|_| input.corrupt("Stream length or last ID inconsistent with its entries"))?;
    read_groups_and_idmp(input, stream, rdb_type)
}

/// Like [`read_metadata`], for a stream whose nodes were skipped.
pub(super) fn skip_metadata<R: Read>(input: &mut RdbInput<R>, rdb_type: u8) -> RdbResult<()> {
    read_meta(input, rdb_type)?;
    read_groups_and_idmp(input, &mut Stream::default(), rdb_type)
}

fn read_meta<R: Read>(input: &mut RdbInput<R>, rdb_type: u8) -> RdbResult<StreamMeta> {
    let (len, last_id) = (input.length()?, read_id(input)?);
    let mut meta = StreamMeta { len, last_id, ..StreamMeta::default() };
    if rdb_type != types::STREAM_LISTPACKS {
        meta.first_id = read_id(input)?;
        meta.max_deleted_id = read_id(input)?;
        meta.entries_added = input.length()?;
    }
    Ok(meta)
}

fn read_groups_and_idmp<R: Read>(
    input: &mut RdbInput<R>,
    stream: &mut Stream,
    rdb_type: u8,
) -> RdbResult<()> {
    for _ in 0..input.length()? {
        read_group(input, stream, rdb_type)?;
    }
    if rdb_type >= types::STREAM_LISTPACKS_4 {
        let idmp = read_idmp(input)?;
        // Redis 8.8 writes every stream as `STREAM_LISTPACKS_5`, which includes idempotency state. Drop that
        // state if it is unused, so that the stream can be saved in a type that older servers read. There are
        // two exceptions. First, keep the state if the type is `STREAM_LISTPACKS_4`: AiKv chooses that type
        // for a stream that has such state, so a client may have explicitly set the default values. Second,
        // keep the state if the stream needs `STREAM_LISTPACKS_5` anyway, because dropping the state would
        // not allow an older type.
        let needs_type = rdb_type == types::STREAM_LISTPACKS_4 || rdb_type_for(stream) == rdb_type;
        if needs_type || !is_unused(&idmp) {
            record_idmp_or_xnack_use();
            stream.idmp = Some(Box::new(idmp));
        }
    }
    Ok(())
}

/// Returns true if the state has the default settings and has never recorded a message.
fn is_unused(idmp: &IdmpState) -> bool {
    idmp.is_empty() && idmp.added == 0 && idmp.retention == IdmpRetention::default()
}

/// Reads the idempotency settings, records and counters.
fn read_idmp<R: Read>(input: &mut RdbInput<R>) -> RdbResult<IdmpState> {
    let retention = IdmpRetention { seconds: input.length()?, messages: input.length()? };
    let mut idmp = IdmpState::new(retention);
    let (mut producer, mut message) = (Vec::new(), Vec::new());
    for _ in 0..input.length()? {
        input.string_into(&mut producer)?;
        for _ in 0..input.length()? {
            input.string_into(&mut message)?;
            let id = read_id(input)?;
            idmp.record(&producer, &message, id);
        }
    }
    idmp.added = input.length()?;
    idmp.duplicates = input.length()?;
    Ok(idmp)
}

fn read_id<R: Read>(input: &mut RdbInput<R>) -> RdbResult<StreamId> {
    Ok(StreamId { ms: input.length()?, seq: input.length()? })
}

fn read_group<R: Read>(input: &mut RdbInput<R>, stream: &mut Stream, rdb_type: u8) -> RdbResult<()> {
    let mut name = Vec::new();
    input.string_into(&mut name)?;
    let last_id = read_id(input)?;
    let entries_read = match rdb_type {
        types::STREAM_LISTPACKS => stream.meta().entries_up_to(last_id),
        _ => Some(input.length()?).filter(|read| *read != UNKNOWN_ENTRIES_READ),
    };
    let Some(group) = stream.create_group(&name, last_id, entries_read) else {
        return Err(input.corrupt("Duplicated consumer group name"));
    };
    for _ in 0..input.length()? {
        let (id, delivered_ms) = (decode_id(&input.array()?), input.fixed64()? as i64);
        let deliveries = input.length()?;
        let added = group.load_pending(id, delivered_ms, deliveries);
        added.map_err(|_| input.corrupt("Duplicated global PEL entry loading stream consumer group"))?;
    }
    for _ in 0..input.length()? {
        read_consumer(input, group, rdb_type, &mut name)?;
    }
    if rdb_type >= types::STREAM_LISTPACKS_5 {
        for _ in 0..input.length()? {
            let loaded = group.load_nacked(decode_id(&input.array()?));
            loaded.map_err(|_| input.corrupt("NACKed entry is not pending or has a consumer"))?;
        }
    }
    if group.is_fully_assigned() {
        Ok(())
    } else {
        Err(input.corrupt("Stream CG PEL entry without consumer"))
    }
}

fn read_consumer<R: Read>(
    input: &mut RdbInput<R>,
    group: &mut ConsumerGroup,
    rdb_type: u8,
    name: &mut Vec<u8>,
) -> RdbResult<()> {
    input.string_into(name)?;
    let seen_ms = input.fixed64()? as i64;
    let active_ms = match rdb_type {
        types::STREAM_LISTPACKS_3.. => Some(input.fixed64()? as i64).filter(|at| *at != NEVER_ACTIVE),
        _ => Some(seen_ms),
    };
    let Some(id) = group.create_consumer(name, seen_ms) else {
        return Err(input.corrupt("Duplicate stream consumer detected."));
    };
    group.consumer_mut(id).active_ms = active_ms;
    for _ in 0..input.length()? {
        let assigned = group.assign(decode_id(&input.array()?), id);
        let message = "Consumer entry not found in group global PEL, or owned by two consumers";
        assigned.map_err(|_| input.corrupt(message))?;
    }
    Ok(())
}
