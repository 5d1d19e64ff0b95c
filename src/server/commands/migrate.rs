//! MIGRATE: moves or copies keys to another server. As in Redis, the command blocks the whole server. As a
//! result, a key cannot change after it is sent and before it is deleted, and the reply describes what
//! actually happened.

use crate::environment::migrate_conn::{MigrateConn, MigrateDestination};
use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_db::budget::Exceeded;
use aikv_db::command::args::{self, ArgCursor};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::metering::can_thaw;
use aikv_db::command::spec::{Acl, BeginSearch, FindKeys, Flags, KeySpec, SPEC, Spec, access, key};
use aikv_db::command::{Outcome, Propagate};
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::keyspace::change_log::event;
use aikv_db::keyspace::cold::Fetch;
use aikv_db::keyspace::{DeleteReason, HashedKey};
use aikv_db::resp::{Args, OwnedArgs, push_request};
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::log;
use aikv_sys::util::num;
use std::io;
use std::ops::Range;
use std::time::Duration;

/// The access flags of the migrated keys.
const KEY_ACCESS: u32 = access::RW | access::ACCESS | access::DELETE;

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[(
    Spec {
        name: "migrate",
        arity: -6,
        flags: Flags::WRITE.with(Flags::SENSITIVE).with(Flags::MOVES_KEYS),
        acl: Acl::KEYSPACE.with(Acl::DANGEROUS),
        keys: &[
            key(3, KEY_ACCESS),
            KeySpec {
                begin: BeginSearch::Keyword("KEYS", -2),
                find: FindKeys::Range { last: -1, step: 1, limit: 0 },
                access: KEY_ACCESS | access::INCOMPLETE,
                notes: "",
            },
        ],
        since: "2.6.0",
        summary: "Moves or copies keys to another server.",
        complexity: "DUMP and DEL on the source and RESTORE on the target for each key, plus O(N) to send.",
        usage: "host port <key | \"\"> destination-db timeout [COPY] [REPLACE] \
                [AUTH password | AUTH2 username password] [KEYS key [key ...]]",
        tips: &["nondeterministic_output"],
        history: &[
            ("3.0.0", "Added the `COPY` and `REPLACE` options."),
            ("3.0.6", "Added the `KEYS` option."),
            ("4.0.7", "Added the `AUTH` option."),
            ("6.0.0", "Added the `AUTH2` option."),
        ],
        get_keys: Some(find_keys),
        ..SPEC
    },
    ServerHandler::Server(migrate),
)];

const KEY_AND_KEYS: CmdError =
    CmdError::new("ERR When using MIGRATE KEYS option, the key argument must be set to the empty string");
/// The target is unreachable. The text is misleading, but matches Redis.
const CONNECT_FAILED: CmdError = CmdError::new("IOERR error or timeout connecting to the client");
/// Sending failed, or the connection was refused.
const WRITE_FAILED: CmdError = CmdError::new("IOERR error or timeout writing to target instance");
/// The target did not reply.
const READ_FAILED: CmdError = CmdError::new("IOERR error or timeout reading to target instance");

/// The timeout used if the argument is zero or negative.
const DEFAULT_TIMEOUT_MS: u64 = 1000;
/// RESTORE commands are sent in batches of about this size.
const SEND_BYTES: usize = 64 * 1024;

/// The arguments that follow the timeout.
struct MigrateOptions<'a> {
    copy: bool,
    replace: bool,
    /// The arguments of AUTH for the target.
    login: Vec<&'a [u8]>,
    /// The indexes of the key arguments.
    keys: Range<usize>,
}

fn parse<'a>(argv: &Args<'a>) -> Result<MigrateOptions<'a>, CmdError> {
    let mut options = MigrateOptions { copy: false, replace: false, login: Vec::new(), keys: 3..4 };
    let mut cursor = ArgCursor::new(*argv, 6);
    while !cursor.is_done() {
        if cursor.take_keyword("copy") {
            options.copy = true;
        } else if cursor.take_keyword("replace") {
            options.replace = true;
        } else if cursor.take_keyword("auth") {
            options.login = vec![cursor.take()?];
        } else if cursor.take_keyword("auth2") {
            options.login = vec![cursor.take()?, cursor.take()?];
        } else if cursor.take_keyword("keys") {
            if !argv.get(3).is_empty() {
                return Err(KEY_AND_KEYS);
            }
            options.keys = cursor.index()..argv.len();
            break;
        } else {
            return Err(error::SYNTAX);
        }
    }
    Ok(options)
}

/// The number of BLESS commands whose replies the target may have to buffer.
const BLESS_BATCH: usize = 1000;

/// Finds the keys with the command's own parser, so that no key can bypass ACL checks. Searching for the KEYS
/// keyword would not be enough, because a password may also be the string KEYS. After a syntax error, only
/// the single-key argument (argument 3) is reported.
fn find_keys(argv: &Args<'_>, out: &mut Vec<(usize, u32)>) -> bool {
    match parse(argv) {
        Ok(options) => out.extend(options.keys.map(|i| (i, KEY_ACCESS))),
        Err(error) if error == KEY_AND_KEYS => return false,
        Err(_) => out.push((3, KEY_ACCESS)),
    }
    true
}

fn migrate(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let options = parse(&ctx.args)?;
    let idle_ms = match args::int(ctx.args.get(5))? {
        ms @ 1.. => ms as u64,
        _ => DEFAULT_TIMEOUT_MS,
    };
    let remote_db = args::int(ctx.args.get(4))?;
    let owned = |bytes: &[u8]| bytes.to_vec();
    let destination = MigrateDestination {
        host: owned(ctx.args.get(1)),
        port: owned(ctx.args.get(2)),
        login: options.login.iter().map(|arg| owned(arg)).collect(),
    };
    let (server, local_db, argv) = (&mut *ctx.server, ctx.client.db, ctx.args);
    let keys: Vec<HashedKey<'_>> = options.keys.clone().map(|i| HashedKey::new(argv.get(i))).collect();
    let mut cold_values = Fetch::default();
    for key in &keys {
        cold_values.add(&server.keyspace, local_db, *key);
    }
    if !can_thaw(cold_values.hot_bytes()) {
        server.budget.exceed(Exceeded::Memory)?;
    }
    let keys: Vec<_> = keys.into_iter().filter(|k| server.keyspace.read(local_db, *k).is_some()).collect();
    if keys.is_empty() {
        ctx.client.reply.simple("NOKEY");
        return Ok(Outcome::Done);
    }
    for entry in keys.iter().filter_map(|key| server.keyspace.peek(local_db, *key)) {
        super::dump_restore::reserve_payload(&server.budget, &entry)?;
    }
    let idle = Duration::from_millis(idle_ms);
    let mut removed = Vec::new();
    let mut job = MigrateJob { destination, remote_db, local_db, idle, options, keys, removed: &mut removed };
    let mut result = job.run(server);
    // Retry once. The target may have closed a cached connection, and this server notices that only when it
    // uses the connection.
    if let Err(MigrateError { retryable: true, .. }) = result {
        result = job.run(server);
    }
    // The keys that the target acknowledged were deleted locally, so propagate their deletion even if other
    // keys failed.
    ctx.propagate = if removed.is_empty() || !server.keyspace.is_propagating() {
        Propagate::Never
    } else {
        Propagate::As(vec![del(&removed)])
    };
    result.map_err(|failure| failure.error)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn del(keys: &[&[u8]]) -> OwnedArgs {
    let parts: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(keys.iter().copied()).collect();
    OwnedArgs::from_slices(&parts)
}

/// The reason why a migration attempt failed.
struct MigrateError {
    error: CmdError,
    /// Whether a retry may succeed: the connection was lost before any key was acknowledged.
    retryable: bool,
}

impl MigrateError {
    fn from_io(error: CmdError, cause: &io::Error) -> MigrateError {
        MigrateError { error, retryable: cause.kind() != io::ErrorKind::TimedOut }
    }

    /// Wraps an error reply from the target. `line` includes the RESP type byte.
    fn from_reply(line: &[u8]) -> MigrateError {
        let mut text = b"ERR Target instance replied with error: ".to_vec();
        text.extend_from_slice(line.get(1..).unwrap_or_default());
        MigrateError { error: CmdError::text(text), retryable: false }
    }
}

/// One MIGRATE call.
struct MigrateJob<'a, 'r> {
    destination: MigrateDestination,
    remote_db: i64,
    local_db: usize,
    /// Timeout for each I/O operation.
    idle: Duration,
    options: MigrateOptions<'a>,
    /// The requested keys that exist.
    keys: Vec<HashedKey<'a>>,
    /// The keys deleted locally so far.
    removed: &'r mut Vec<&'a [u8]>,
}

impl<'a> MigrateJob<'a, '_> {
    fn run(&mut self, server: &mut Server) -> Result<(), MigrateError> {
        let mut conn = match server.env.migrate_conns.take(&self.destination) {
            Some(conn) => conn,
            None => self.dial(server)?,
        };
        let result = self.exchange(server, &mut conn);
        if result.is_err() {
            conn.selected_db = None;
        }
        server.env.migrate_conns.put(self.destination.clone(), conn, server.time.now.mono());
        result
    }

    fn dial(&self, server: &Server) -> Result<MigrateConn, MigrateError> {
        let failed = |error| MigrateError { error, retryable: false };
        let host = std::str::from_utf8(&self.destination.host).map_err(|_| failed(CONNECT_FAILED))?;
        let port = num::parse_i64(&self.destination.port).and_then(|port| u16::try_from(port).ok());
        let tls = server.env.tls.as_ref().filter(|_| server.config.tls_cluster);
        match (server.env.dial)(host, port.unwrap_or(0), self.idle, tls) {
            Ok(transport) => Ok(MigrateConn::new(transport)),
            // Report a write error, as Redis does. Redis notices a refused connection at its first write.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Err(failed(WRITE_FAILED)),
            Err(_) => Err(failed(CONNECT_FAILED)),
        }
    }

    fn exchange(&mut self, server: &mut Server, conn: &mut MigrateConn) -> Result<(), MigrateError> {
        self.auth_and_select(conn)?;
        self.send(server, conn)?;
        let mut blessed = Vec::new();
        let result = self.read_replies(server, conn, &mut blessed);
        let is_sharded = server.cluster.is_sharded(&server.config);
        // Redis moves a key without its blessing, so a target without BLESS must not fail the command.
        if let Err(reason) =
            blessed.chunks(BLESS_BATCH).try_for_each(|keys| self.bless(keys, is_sharded, conn))
        {
            log::warn!("MIGRATE has moved blessed keys, but could not bless all on the target: {reason}");
            conn.broken = true;
        }
        result
    }

    /// Blesses keys that the target has stored. Doing so together with RESTORE could bless a key of the
    /// target that RESTORE has refused to replace.
    fn bless(&self, keys: &[&[u8]], is_sharded: bool, conn: &mut MigrateConn) -> io::Result<()> {
        let mut out = Vec::new();
        for key in keys {
            if is_sharded {
                push_request(&mut out, [&b"ASKING"[..]].into_iter());
            }
            push_request(&mut out, bless_command(key).into_iter());
        }
        conn.send(&out, self.idle)?;
        let mut blessed = 0;
        for _ in 0..keys.len() * (1 + usize::from(is_sharded)) {
            blessed += usize::from(conn.receive_line(self.idle)?.starts_with(b":"));
        }
        if blessed == keys.len() { Ok(()) } else { Err(io::Error::other("it rejects BLESS SET")) }
    }

    /// Sends AUTH and SELECT as needed and waits for their replies. Redis instead pipelines these commands
    /// with the keys, so the keys end up in the wrong database if SELECT fails.
    fn auth_and_select(&self, conn: &mut MigrateConn) -> Result<(), MigrateError> {
        let (mut out, mut replies) = (Vec::new(), 0);
        if !self.destination.login.is_empty() {
            let login = self.destination.login.iter().map(Vec::as_slice);
            let parts: Vec<&[u8]> = [&b"AUTH"[..]].into_iter().chain(login).collect();
            push_request(&mut out, parts.into_iter());
            replies += 1;
        }
        if conn.selected_db != Some(self.remote_db) {
            push_request(&mut out, [&b"SELECT"[..], self.remote_db.to_string().as_bytes()].into_iter());
            replies += 1;
        }
        if replies == 0 {
            return Ok(());
        }
        conn.send(&out, self.idle).map_err(|cause| MigrateError::from_io(WRITE_FAILED, &cause))?;
        let mut first_error = None;
        for _ in 0..replies {
            let line =
                conn.receive_line(self.idle).map_err(|cause| MigrateError::from_io(READ_FAILED, &cause))?;
            if line != b"+OK" && first_error.is_none() {
                first_error = Some(MigrateError::from_reply(&line));
            }
        }
        conn.selected_db = Some(self.remote_db);
        first_error.map_or(Ok(()), Err)
    }

    /// Sends a RESTORE for each key.
    fn send(&self, server: &Server, conn: &mut MigrateConn) -> Result<(), MigrateError> {
        let now_ms = server.keyspace.now_ms();
        let compression = Compression::from_enabled(server.config.rdbcompression);
        // In a sharded cluster, the target node does not own the slot yet, so it would redirect a plain
        // RESTORE.
        let restore: &[u8] =
            if server.cluster.is_sharded(&server.config) { b"RESTORE-ASKING" } else { b"RESTORE" };
        let mut out = Vec::new();
        for (i, key) in self.keys.iter().enumerate() {
            let entry = server.keyspace.peek(self.local_db, *key);
            let entry = entry.expect("a key cannot disappear during its command");
            let ttl_ms = entry.expiry().map_or(0, |at| (at - now_ms).max(1)).to_string();
            let payload = dump::dump(&entry, compression);
            let parts: [&[u8]; 5] = [restore, key.bytes, ttl_ms.as_bytes(), &payload, b"REPLACE"];
            let count = if self.options.replace { 5 } else { 4 };
            push_request(&mut out, parts.into_iter().take(count));
            if out.len() >= SEND_BYTES || i + 1 == self.keys.len() {
                conn.send(&out, self.idle).map_err(|cause| MigrateError::from_io(WRITE_FAILED, &cause))?;
                out.clear();
            }
        }
        Ok(())
    }

    /// Reads the reply for each key, and deletes the acknowledged keys unless COPY was passed. Returns the
    /// first error. Adds the acknowledged keys that are blessed to `blessed`.
    fn read_replies(
        &mut self,
        server: &mut Server,
        conn: &mut MigrateConn,
        blessed: &mut Vec<&'a [u8]>,
    ) -> Result<(), MigrateError> {
        let mut first_error = None;
        for (i, key) in self.keys.iter().enumerate() {
            let line = match conn.receive_line(self.idle) {
                Ok(line) => line,
                Err(cause) => {
                    let mut failure = MigrateError::from_io(READ_FAILED, &cause);
                    failure.retryable &= i == 0;
                    return Err(first_error.unwrap_or(failure));
                }
            };
            if line == b"+OK" && server.keyspace.is_blessed(self.local_db, *key) {
                blessed.push(key.bytes);
            }
            if line != b"+OK" {
                // The key was not stored. A reply that is neither OK nor an error means that the target is
                // not a Redis server, so the connection must not be reused.
                conn.broken |= !line.starts_with(b"-");
                first_error = first_error.or_else(|| Some(MigrateError::from_reply(&line)));
            } else if !self.options.copy && server.keyspace.remove(self.local_db, *key, DeleteReason::Server)
            {
                server.keyspace.record_write(self.local_db, key.bytes, event::DEL);
                self.removed.push(key.bytes);
            }
        }
        first_error.map_or(Ok(()), Err)
    }
}
