//! The DEBUG subcommands that inspect data, and DEBUG POPULATE. Inspection does not update access times or
//! statistics, and it sees expired keys that have not been deleted yet.

use crate::server::ServerCtx;
use aikv_collections::dict::DictStats;
use aikv_collections::entry::Payload;
use aikv_collections::quicklist::QuicklistNode;
use aikv_config::Config;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Outcome, args};
use aikv_db::keyspace::lru_lfu::AccessPolicy;
use aikv_db::keyspace::{HashedKey, Keyspace, TtlUpdate};
use aikv_db::resp::{Proto, Reply};
use aikv_db::value::cold::StoredRef;
use aikv_db::value::digest::{self, Digest, DigestBuilder};
use aikv_db::value::{
    DigitBuffer, Entry, ListpackValue, Object, ValueType, array, encoding, entry_type, hash, list,
    module_type, set, stream, string, zset,
};
use aikv_sys::alloc;
use aikv_sys::crash::loggable;
use aikv_sys::log;
use aikv_sys::util::digest::hex;
use aikv_sys::util::glob::{self, Case};
use std::ffi::CString;

/// Looks up the key in argument `i`, even if it has expired.
fn find<'a>(ctx: &'a ServerCtx<'_>, i: usize) -> Option<StoredRef<'a>> {
    let key = HashedKey::new(ctx.args.get(i));
    ctx.server.keyspace.db(ctx.client.db).find(key)
}

pub(crate) fn object(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let entry = find(ctx, 2).ok_or(error::NO_SUCH_KEY)?;
    let access = &ctx.server.keyspace.access;
    // An LFU counter holds no access time, so report an idle time of 0.
    let idle = if matches!(access.policy, AccessPolicy::Lru | AccessPolicy::Hits) {
        access.idle_seconds(entry.clock())
    } else {
        0
    };
    let text = format!(
        "Value at:{:p} refcount:1 encoding:{} serializedlength:{} lru:{} lru_seconds_idle:{idle}{}",
        entry.key().as_ptr(),
        zset::announced_encoding(encoding(&entry), &ctx.server.config),
        serialized_len(&entry),
        entry.clock(),
        quicklist_fields(&entry, &ctx.server.config),
    );
    ctx.client.reply.simple(&text);
    Ok(Outcome::Done)
}

/// Returns the value's uncompressed size in an RDB file, excluding the type byte.
fn serialized_len(entry: &Entry) -> usize {
    let value_len = |value: ListpackValue<'_>| string_len(value.bytes(&mut DigitBuffer::default()));
    match entry_type(entry) {
        ValueType::String => string_len(string::bytes(entry, &mut string::Digits::default())),
        ValueType::List => match list::view(entry) {
            list::ListView::Listpack(bytes) => 2 + string_len(bytes),
            list::ListView::Quicklist(list) => {
                let nodes = list.nodes().map(|node| 1 + length_len(raw_len(node)) + raw_len(node));
                length_len(list.node_count()) + nodes.sum::<usize>()
            }
        },
        ValueType::Set => match set::view(entry) {
            set::SetView::Intset(bytes) | set::SetView::Listpack(bytes) if !set::is_table(entry) => {
                string_len(bytes)
            }
            set::SetView::ListpackEx(bytes, _) if !set::is_table(entry) => {
                size_of::<i64>() + string_len(bytes)
            }
            set => length_len(set.len()) + set.iter().map(value_len).sum::<usize>(),
        },
        ValueType::Zset => match zset::view(entry) {
            zset::ZsetView::Listpack(bytes) if !zset::is_skiplist(entry) => string_len(bytes),
            set => {
                let members = set.iter().map(|(member, _)| value_len(member) + size_of::<f64>());
                length_len(set.len()) + members.sum::<usize>()
            }
        },
        ValueType::Hash => {
            let hash = hash::view_with_expired(entry);
            match hash.repr() {
                hash::HashRepr::Listpack(bytes) if !hash.is_table() => string_len(bytes),
                hash::HashRepr::Shaped(shaped) if !hash.is_table() => string_len(&shaped.to_listpack()),
                hash::HashRepr::ListpackEx(bytes) if !hash.is_table() => size_of::<i64>() + string_len(bytes),
                _ => {
                    let fields = hash.iter().map(|item| value_len(item.field) + value_len(item.value));
                    length_len(hash.len()) + fields.sum::<usize>()
                }
            }
        }
        // Each node adds 17 bytes for its ID and 2 for its length.
        ValueType::Stream => stream::view(entry).nodes().map(|(_, node)| node.len() + 19).sum(),
        ValueType::Array => {
            let array = array::view(entry);
            let last_inserted = array.cursor().checked_sub(1);
            let mut len =
                length_len(array.count()) + 1 + last_inserted.map_or(0, |at| length_len(at as usize));
            array.for_each(|index, value| len += length_len(index as usize) + 1 + value_len(value));
            len
        }
        _ => module_type::module_value(entry).map_or(0, |value| value.saved_bytes()),
    }
}

/// Returns the uncompressed size of a quicklist node.
fn raw_len(node: &QuicklistNode) -> usize {
    node.lzf().map_or_else(|| node.contents(&mut Vec::new()).len(), |(_, len)| len)
}

/// Returns the `ql_*` fields of DEBUG OBJECT, or an empty string if the value is not a quicklist.
fn quicklist_fields(entry: &Entry, config: &Config) -> String {
    let Payload::Object(Object::List(list)) = entry.payload() else { return String::new() };
    format!(
        " ql_nodes:{} ql_avg_node:{:.2} ql_listpack_max:{} ql_compressed:{} ql_uncompressed_size:{}",
        list.node_count(),
        list.len() as f64 / list.node_count().max(1) as f64,
        config.list_max_listpack_size,
        u8::from(config.list_compress_depth != 0),
        list.nodes().map(raw_len).sum::<usize>(),
    )
}

/// Returns the RDB-encoded size of a string.
fn string_len(bytes: &[u8]) -> usize {
    match string::parse_canonical_int(bytes) {
        Some(-0x80..=0x7f) => 2,
        Some(-0x8000..=0x7fff) => 3,
        Some(-0x8000_0000..=0x7fff_ffff) => 5,
        _ => length_len(bytes.len()) + bytes.len(),
    }
}

/// Returns the RDB-encoded size of a length.
fn length_len(len: usize) -> usize {
    match len {
        0..=0x3f => 1,
        0x40..=0x3fff => 2,
        0x4000..=0xffff_ffff => 5,
        _ => 9,
    }
}

const NOT_A_STRING: CmdError = CmdError::new("ERR Not an sds encoded string.");

pub(crate) fn sdslen(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let entry = find(ctx, 2).ok_or(error::NO_SUCH_KEY)?;
    if entry_type(&entry) != ValueType::String || encoding(&entry) == "int" {
        return Err(NOT_A_STRING);
    }
    let (key, value, bytes) = (entry.key().len(), string::len(&entry), entry.allocated_bytes());
    ctx.client.reply.simple(&format!(
        "key_sds_len:{key}, key_sds_avail:0, key_zmalloc: {bytes}, val_sds_len:{value}, val_sds_avail:0, \
         val_zmalloc: {bytes}"
    ));
    Ok(Outcome::Done)
}

pub(crate) fn digest(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let ks = &ctx.server.keyspace;
    let mut all = DigestBuilder::default();
    for db in (0..ks.databases()).filter(|db| !ks.db(*db).is_empty()) {
        digest::add_database(&mut all, db);
        let visited = ks.for_each_key_in(db, &mut |key| {
            digest::add_key(&mut all, key.entry);
            Ok(())
        });
        visited.expect("the visitor does not fail");
    }
    ctx.client.reply.simple(&hex(&all.digest()));
    Ok(Outcome::Done)
}

pub(crate) fn digest_value(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let digests: Vec<Digest> = (2..ctx.args.len())
        .map(|i| find(ctx, i).map_or(Digest::default(), |entry| digest::value_digest(&entry)))
        .collect();
    ctx.client.reply.array(digests.len());
    for digest in &digests {
        ctx.client.reply.simple(&hex(digest));
    }
    Ok(Outcome::Done)
}

const WRONG_TYPE_NAME: CmdError = CmdError::new(
    "ERR Wrong protocol type name. Please use one of the following: \
     string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
);
const NO_PUSH: CmdError = CmdError::new("ERR RESP2 is not supported by this command");

/// The sample double that client test suites expect. Written as a division so that it is not mistaken for pi.
const SAMPLE_DOUBLE: f64 = 3141.0 / 1000.0;
/// The name of a reply type and a function that writes a sample of it.
type Sample = (&'static str, fn(&mut Reply));

/// The replies of DEBUG PROTOCOL, exactly as client test suites expect them.
const SAMPLES: &[Sample] = &[
    ("string", |reply| reply.bulk_str("Hello World")),
    ("integer", |reply| reply.int(12345)),
    ("double", |reply| reply.double(SAMPLE_DOUBLE)),
    ("bignum", |reply| reply.big_number(b"1234567999999999999999999999999999999")),
    ("null", Reply::null),
    ("array", |reply| {
        reply.array(3);
        for i in 0..3 {
            reply.int(i);
        }
    }),
    ("set", |reply| {
        reply.set(3);
        for i in 0..3 {
            reply.int(i);
        }
    }),
    ("map", |reply| {
        reply.map(3);
        for i in 0..3 {
            reply.int(i);
            reply.bool(i == 1);
        }
    }),
    ("attrib", |reply| {
        if reply.proto == Proto::Resp3 {
            reply.attribute(1);
            reply.bulk_str("key-popularity");
            reply.array(2);
            reply.bulk_str("key:123");
            reply.int(90);
        }
        reply.bulk_str("Some real reply following the attribute");
    }),
    ("push", |reply| {
        reply.push(2);
        reply.bulk_str("server-cpu-usage");
        reply.int(42);
        reply.bulk_str("Some real reply following the push reply");
    }),
    ("verbatim", |reply| reply.verbatim("txt", b"This is a verbatim\nstring")),
    ("true", |reply| reply.bool(true)),
    ("false", |reply| reply.bool(false)),
];

pub(crate) fn protocol(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let type_name = ctx.args.get(2);
    let reply = &mut ctx.client.reply;
    let (name, write) =
        SAMPLES.iter().find(|(name, _)| args::is_keyword(type_name, name)).ok_or(WRONG_TYPE_NAME)?;
    if *name == "push" && reply.proto == Proto::Resp2 {
        return Err(NO_PUSH);
    }
    write(reply);
    Ok(Outcome::Done)
}

const NO_SUCH_DB: CmdError = CmdError::new("ERR Out of range database");

/// Formats hash table statistics, using Redis' labels where scripts rely on them.
fn format_table_stats(title: &str, stats: &DictStats) -> String {
    format!(
        "[Dictionary HT]\nHash table 0 stats ({title}):\n table size: {}\n number of elements: {}\n \
         segments: {}\n directory depth: {}\n longest segment: {}\n displaced elements: {}\n \
         max chain length: {}\n",
        stats.slots,
        stats.entries,
        stats.segments,
        stats.depth,
        stats.longest_segment,
        stats.displaced,
        stats.max_chain,
    )
}

pub(crate) fn htstats(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let db = args::int(ctx.args.get(2))?;
    let ks = &ctx.server.keyspace;
    let db = usize::try_from(db).ok().filter(|db| *db < ks.databases()).ok_or(NO_SUCH_DB)?;
    let db = ks.db(db);
    let text = format!(
        "{} bytes: {}\n[Expires HT]\n number of elements: {}\n",
        format_table_stats("main hash table", &db.stats()),
        db.overhead_bytes(),
        db.volatile(),
    );
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

const NO_TABLE: CmdError =
    CmdError::new("ERR The value stored at the specified key is not represented using an hash table");

pub(crate) fn htstats_key(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let entry = find(ctx, 2).ok_or(error::NO_SUCH_KEY)?;
    let stats = aikv_db::value::table_stats(&entry).ok_or(NO_TABLE)?;
    let text = format_table_stats("main hash table", &stats);
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

const NO_LISTPACK: CmdError = CmdError::new("ERR Not a listpack encoded object.");

/// Writes the elements of a listpack to the server log.
pub(crate) fn listpack(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let entry = find(ctx, 2).ok_or(error::NO_SUCH_KEY)?;
    let listpack;
    let bytes = match entry_type(&entry) {
        ValueType::List => match list::view(&entry) {
            list::ListView::Listpack(bytes) => bytes,
            list::ListView::Quicklist(_) => return Err(NO_LISTPACK),
        },
        ValueType::Set => match set::view(&entry) {
            set::SetView::Listpack(bytes) | set::SetView::ListpackEx(bytes, _) if !set::is_table(&entry) => {
                bytes
            }
            _ => return Err(NO_LISTPACK),
        },
        ValueType::Zset => match zset::view(&entry) {
            zset::ZsetView::Listpack(bytes) if !zset::is_skiplist(&entry) => bytes,
            _ => return Err(NO_LISTPACK),
        },
        ValueType::Hash if !hash::view_with_expired(&entry).is_table() => {
            match hash::view_with_expired(&entry).repr() {
                hash::HashRepr::Listpack(bytes) | hash::HashRepr::ListpackEx(bytes) => bytes,
                hash::HashRepr::Shaped(shaped) => {
                    listpack = shaped.to_listpack();
                    &listpack
                }
                hash::HashRepr::Table(_) => return Err(NO_LISTPACK),
            }
        }
        _ => return Err(NO_LISTPACK),
    };
    log::info!("DEBUG LISTPACK: {} bytes", bytes.len());
    for value in aikv_collections::listpack::iter(bytes) {
        log::info!("DEBUG LISTPACK: {}", loggable(value.bytes(&mut DigitBuffer::default())));
    }
    ctx.client.reply.simple("Listpack structure printed to the log");
    Ok(Outcome::Done)
}

const NO_QUICKLIST: CmdError = CmdError::new("ERR Not a quicklist encoded object.");

/// Writes the nodes of a quicklist, and optionally their elements, to the server log.
pub(crate) fn quicklist(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let entry = find(ctx, 2).ok_or(error::NO_SUCH_KEY)?;
    let Payload::Object(Object::List(quicklist)) = entry.payload() else { return Err(NO_QUICKLIST) };
    let with_elements = ctx.args.try_get(3).is_some_and(|arg| arg != b"0");
    let mut scratch = Vec::new();
    for (i, node) in quicklist.nodes().enumerate() {
        let form = if node.is_plain() { "plain" } else { "packed" };
        let packed = node.lzf().map_or(String::new(), |(data, _)| format!(", {} compressed", data.len()));
        let (len, bytes) = (node.len(), raw_len(node));
        log::info!("DEBUG QUICKLIST: node {i} {form}: {len} elements, {bytes} bytes{packed}");
        if with_elements && !node.is_plain() {
            for value in aikv_collections::listpack::iter(node.contents(&mut scratch)) {
                log::info!("DEBUG QUICKLIST: {}", loggable(value.bytes(&mut DigitBuffer::default())));
            }
        }
    }
    ctx.client.reply.simple("Quicklist structure printed to the log");
    Ok(Outcome::Done)
}

pub(crate) fn client_eviction(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut sizes: Vec<usize> = ctx.server.clients.iter().map(|c| c.buffer_stats.accounted_bytes()).collect();
    sizes.sort();
    let (total, largest) = (ctx.server.clients.memory.bytes, sizes.last().copied().unwrap_or(0));
    let text = format!("clients: {}, tot-mem: {total}, largest: {largest}\n", sizes.len());
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// The error for a jemalloc control that does not exist or does not have the expected type.
const NO_CONTROL: CmdError = CmdError::new("ERR No such file or directory");

fn control_name(bytes: &[u8]) -> Result<CString, CmdError> {
    CString::new(bytes).map_err(|_| NO_CONTROL)
}

pub(crate) fn mallctl(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let name = control_name(ctx.args.get(2))?;
    ctx.client.reply.int(alloc::control_value(&name).ok_or(NO_CONTROL)?);
    Ok(Outcome::Done)
}

pub(crate) fn mallctl_action(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.get(3) != b"VOID" {
        return Err(error::SYNTAX);
    }
    let name = control_name(ctx.args.get(2))?;
    if !alloc::control_action(&name) {
        return Err(NO_CONTROL);
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

pub(crate) fn string_match(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let matches = glob::matches(ctx.args.get(2), ctx.args.get(3), Case::Sensitive);
    ctx.client.reply.int(i64::from(matches));
    Ok(Outcome::Done)
}

pub(crate) fn string_match_test(ctx: &mut ServerCtx<'_>) -> CmdResult {
    const TRIES: usize = 100_000;
    /// Mask for the random length of patterns and texts.
    const LEN_MASK: u64 = 31;
    let rng = &mut ctx.server.keyspace.rng;
    let mut random = || {
        let mut bytes = vec![0; (rng.next_u64() & LEN_MASK) as usize];
        rng.fill(&mut bytes);
        bytes
    };
    let hits = (0..TRIES).filter(|_| glob::matches(&random(), &random(), Case::Insensitive)).count();
    log::debug!("{hits} of {TRIES} random patterns matched");
    ctx.client.reply.simple("Apparently Redis did not crash: test passed");
    Ok(Outcome::Done)
}

pub(crate) fn struct_size(ctx: &mut ServerCtx<'_>) -> CmdResult {
    use aikv_clients::client::Client;
    let text = format!(
        "bits:64 entry:{} client:{} server:{} ",
        size_of::<Entry>(),
        size_of::<Client>(),
        size_of::<crate::server::Server>()
    );
    ctx.client.reply.bulk_str(&text);
    Ok(Outcome::Done)
}

/// Creates the missing keys among `prefix:0` to `prefix:<count - 1>`. If `size` is set, each value is
/// truncated or zero-padded to that length.
pub(crate) fn populate(ks: &mut Keyspace, db: usize, prefix: &[u8], count: usize, size: Option<usize>) {
    let mut name = prefix.to_vec();
    name.push(b':');
    let prefix_len = name.len();
    for n in 0..count {
        name.truncate(prefix_len);
        aikv_sys::util::num::push_u64(&mut name, n as u64);
        let key = HashedKey::new(&name);
        if ks.exists(db, key) {
            continue;
        }
        let mut value = format!("value:{n}").into_bytes();
        value.resize(size.unwrap_or(value.len()), 0);
        ks.set(db, key, ValueType::String, string::payload(&value, None), TtlUpdate::Clear);
        ks.record_silent_writes(db, key.bytes, 0);
    }
}
