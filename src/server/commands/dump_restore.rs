//! DUMP and RESTORE, which serialize and deserialize a value in the RDB format.

use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_clients::acl::{DenialContext, DenialReason};
use aikv_clients::client::{Client, ClientRole};
use aikv_config::{ClusterVersion, SanitizeDumpPayload};
use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::args::{self, ArgCursor};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::large_read::{InlineLimit, ReadCtx, ReplyKind, is_large_value};
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec, access, key};
use aikv_db::command::{Outcome, Propagate};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent, event};
use aikv_db::keyspace::{DeleteReason, HashedKey};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::module_type::module_value;
use aikv_db::value::{EncodingLimits, Entry, NewKey};
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::log;

const RESTORE: Spec = Spec {
    arity: -4,
    flags: Flags::WRITE.with(Flags::DENYOOM),
    acl: Acl::KEYSPACE.with(Acl::DANGEROUS),
    keys: &[key(1, access::OW | access::UPDATE)],
    complexity: "O(N*M) for N elements of average size M; O(N*M*log(N)) for sorted sets.",
    usage: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
    history: &[
        ("3.0.0", "Added the `REPLACE` modifier."),
        ("5.0.0", "Added the `ABSTTL` modifier."),
        ("5.0.0", "Added the `IDLETIME` and `FREQ` options."),
    ],
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "dump",
            arity: 2,
            flags: Flags::READONLY,
            acl: Acl::KEYSPACE,
            keys: &[key(1, access::RO | access::ACCESS)],
            since: "2.6.0",
            summary: "Returns the serialized value of a key, for RESTORE.",
            complexity: "O(N*M) for N elements of average size M.",
            usage: "key",
            tips: &["nondeterministic_output"],
            ..SPEC
        },
        ServerHandler::Server(dump_value),
    ),
    (
        Spec {
            name: "restore",
            since: "2.6.0",
            summary: "Creates a key from a value serialized by DUMP.",
            ..RESTORE
        },
        ServerHandler::Server(restore),
    ),
    (
        Spec {
            name: "restore-asking",
            flags: Flags::WRITE.with(Flags::DENYOOM).with(Flags::ASKING),
            group: "server",
            since: "3.0.0",
            summary: "RESTORE for a key that is being migrated between cluster nodes.",
            ..RESTORE
        },
        ServerHandler::Server(restore),
    ),
];

const BUSY_KEY: CmdError = CmdError::new("BUSYKEY Target key name already exists.");
/// The payload is too short, or its checksum is wrong.
const BAD_PAYLOAD: CmdError = CmdError::new("ERR DUMP payload version or checksum are wrong");
/// The checksum is valid, but the value cannot be decoded.
const BAD_FORMAT: CmdError = CmdError::new("ERR Bad data format");
const BAD_TTL: CmdError = CmdError::new("ERR Invalid TTL value, must be >= 0");
const BAD_IDLE: CmdError = CmdError::new("ERR Invalid IDLETIME value, must be >= 0");
const BAD_FREQUENCY: CmdError = CmdError::new("ERR Invalid FREQ value, must be >= 0 and <= 255");

const RESTORED: KeyspaceEvent = KeyspaceEvent::new(EventClass::GENERIC, "restore");

fn dump_value(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let compression = Compression::from_enabled(ctx.server.config.rdbcompression);
    let (db, key) = (ctx.client.db, HashedKey::new(ctx.args.get(1)));
    let server = &mut *ctx.server;
    let inline = InlineLimit::new(&server.config, !server.unit.deny_blocking, ctx.args, &server.budget);
    let Some(entry) = server.keyspace.read(db, key) else {
        ctx.client.reply.null();
        return Ok(Outcome::Done);
    };
    let write = move |read: ReadCtx<'_>| {
        let value = read.value();
        reserve_payload(read.budget, value)?;
        read.reply.bulk_with(|out| dump::dump_into(out, value, compression));
        Ok(())
    };
    let is_large = |limit| is_large_value(&entry, limit);
    inline.reply_from(&[Some(&entry)], ReplyKind::Bulk, &mut ctx.client.reply, is_large, write)
}

/// Checks that the serialized value fits in the command's memory budget. Only values of module types are
/// counted, because only their serialized form can be much larger than their size in memory.
pub(super) fn reserve_payload(budget: &Budget, entry: &Entry) -> Result<(), Exceeded> {
    // Reserve twice the size, because the value is serialized first and then copied into the payload.
    budget.reserve(module_value(entry).map_or(0, |value| 2 * value.saved_bytes()))
}

/// The options of RESTORE.
#[derive(Default)]
struct RestoreOptions {
    replace: bool,
    absolute: bool,
    idle_seconds: Option<u32>,
    frequency: Option<u8>,
}

fn parse(ctx: &ServerCtx<'_>) -> Result<RestoreOptions, CmdError> {
    let mut options = RestoreOptions::default();
    let mut cursor = ArgCursor::new(ctx.args, 4);
    while !cursor.is_done() {
        if cursor.take_keyword("replace") {
            options.replace = true;
        } else if cursor.take_keyword("absttl") {
            options.absolute = true;
        } else if cursor.remaining() >= 2 && options.frequency.is_none() && cursor.take_keyword("idletime") {
            let seconds = args::int_in(cursor.take()?, 0, i64::MAX, BAD_IDLE)?;
            options.idle_seconds = Some(seconds.try_into().unwrap_or(u32::MAX));
        } else if cursor.remaining() >= 2 && options.idle_seconds.is_none() && cursor.take_keyword("freq") {
            options.frequency = Some(args::int_in(cursor.take()?, 0, 255, BAD_FREQUENCY)? as u8);
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok(options)
}

fn restore(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let options = parse(ctx)?;
    let (db, key, payload) = (ctx.client.db, HashedKey::new(ctx.args.get(1)), ctx.args.get(3));
    let server = &mut *ctx.server;
    if !options.replace && server.keyspace.exists(db, key) {
        return Err(BUSY_KEY);
    }
    let ttl = args::int_in(ctx.args.get(2), 0, i64::MAX, BAD_TTL)?;
    let now_ms = server.keyspace.now_ms();
    let expiry = match ttl {
        0 => None,
        ttl if options.absolute => Some(ttl),
        ttl => Some(ttl.checked_add(now_ms).ok_or_else(|| error::invalid_expire("restore"))?),
    };
    let mut entry = read_payload(server, ctx.client, payload, key.bytes, expiry)?;
    check_links(server, ctx.client, &ctx.args, &entry)?;
    let mut portable = None;
    if server.keyspace.is_propagating() {
        let propagated_bytes = server.limits().propagation_bytes(&ctx.args);
        server.budget.reserve(propagated_bytes)?;
        portable = dump::portable(payload, &entry, Compression::from_enabled(server.config.rdbcompression));
        server.budget.reserve(propagated_bytes + portable.as_ref().map_or(0, Vec::len))?;
    }
    entry.set_clock(access_clock(server, &options));
    // A payload has no blessing. As in Redis, the replaced key keeps its own.
    entry.set_blessed(server.keyspace.is_blessed(db, key));
    let old_kind = server.keyspace.type_before_overwrite(db, key);
    let replaced = options.replace && server.keyspace.remove(db, key, DeleteReason::Server);
    if expiry.is_some_and(|at| server.keyspace.should_expire_now(at)) {
        // The requested expire time has already passed, so the only effect is to delete the key's old value,
        // if any.
        server.keyspace.stats.expired += 1;
        if replaced {
            let removal = if server.config.lazyfree_lazy_server_del { "UNLINK" } else { "DEL" };
            ctx.propagate = Propagate::As(vec![OwnedArgs::from_slices(&[removal.as_bytes(), key.bytes])]);
            server.keyspace.record_write(db, key.bytes, event::DEL);
        }
    } else {
        if server.keyspace.is_propagating() {
            ctx.propagate = propagation(&ctx.args, portable, expiry.filter(|_| !options.absolute));
        }
        assert!(server.keyspace.insert_restored(db, entry).is_ok(), "the key is absent");
        server.keyspace.record_write(db, key.bytes, RESTORED);
        server.keyspace.record_overwrite(db, key, old_kind);
        server.stats.keys_restored_since_flush += 1;
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// Checks the ACL for the keys that the payload names in compaction rules.
fn check_links(server: &mut Server, client: &Client, args: &Args<'_>, entry: &Entry) -> Result<(), CmdError> {
    let Some(user) = client.user().filter(|user| !user.can_create_links_of(client.db, entry)) else {
        return Ok(());
    };
    let context =
        if client.role == ClientRole::Script { DenialContext::Lua } else { DenialContext::Toplevel };
    server.auth().log_denial(
        client,
        args,
        DenialReason::Key,
        context,
        entry.key().to_vec(),
        user.name.clone(),
    );
    Err(CmdError::new("NOPERM No permissions to access a key"))
}

fn read_payload(
    server: &mut Server,
    client: &Client,
    payload: &[u8],
    key: &[u8],
    expiry: Option<i64>,
) -> Result<Entry, CmdError> {
    let checksum = if server.config.debug.skip_checksums {
        dump::PayloadChecksum::Skip
    } else {
        dump::PayloadChecksum::Verify
    };
    if !dump::verify(payload, checksum) {
        return Err(BAD_PAYLOAD);
    }
    if let Some(reason) = dump::unsupported_type(payload) {
        return Err(CmdError::text(format!("ERR {reason}")));
    }
    // Whatever a primary runs enters its log, also the stream of a standby's source.
    if dump::has_member_ttls(payload) && server.cluster.primary_term().is_some() {
        error::check_cluster_version(server.cluster.version(), ClusterVersion::V7, "a set with member TTLs")?;
    }
    // Every payload is validated. `sanitize-dump-payload` and the user's `sanitize-payload` flag only decide
    // whether the validation is counted in INFO.
    let sanitize = match server.config.sanitize_dump_payload {
        SanitizeDumpPayload::No => false,
        SanitizeDumpPayload::Yes => true,
        SanitizeDumpPayload::Clients => client.user().is_some_and(|user| user.sanitize_payload),
    };
    server.stats.counters.sanitized_payloads += u64::from(sanitize);
    let limits = EncodingLimits::from_config(&server.config);
    match dump::restore_within(payload, NewKey { key, expiry }, &limits, &server.budget) {
        Ok(Some(entry)) => Ok(entry),
        Ok(None) => Err(BAD_FORMAT),
        Err(error) => {
            log::warn!("RESTORE rejected a payload: {error}");
            Err(BAD_FORMAT)
        }
    }
}

/// Returns the LRU/LFU value requested by IDLETIME or FREQ, or the default for a new key.
fn access_clock(server: &Server, options: &RestoreOptions) -> u32 {
    let access = &server.keyspace.access;
    let lfu = matches!(access.policy, aikv_db::keyspace::lru_lfu::AccessPolicy::Lfu { .. });
    match (options.idle_seconds, options.frequency) {
        (Some(seconds), _) if !lfu => access.encode_idle_seconds(seconds),
        (_, Some(frequency)) if lfu => access.encode_frequency(frequency),
        _ => access.initial(),
    }
}

/// Returns the command with another payload, and with an absolute expire time instead of its TTL, as far as
/// these are given.
fn propagation(args: &Args<'_>, payload: Option<Vec<u8>>, expiry: Option<i64>) -> Propagate {
    if payload.is_none() && expiry.is_none() {
        return Propagate::Verbatim;
    }
    let expiry = expiry.map(|at| at.to_string());
    let ttl = expiry.as_ref().map_or(args.get(2), String::as_bytes);
    let mut rewritten = OwnedArgs::from_slices(&[args.get(0), args.get(1), ttl]);
    match payload {
        Some(payload) => rewritten.push(&payload),
        None => rewritten.push_from(args, 3),
    }
    rewritten.extend(&args.skip(4));
    if expiry.is_some() {
        rewritten.push(b"ABSTTL");
    }
    Propagate::As(vec![rewritten])
}
