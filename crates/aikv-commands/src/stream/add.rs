//! XADD and XTRIM, which share their trimming options. XADD is on the hot path and appends to the stream's
//! last node in place.

use super::idmp::{self, ID_GIVEN, IdmpOption};
use super::{DELETES, NONDETERMINISTIC, STREAM, id, refs};
use aikv_config::Config;
use aikv_db::command::args::{ArgCursor, int, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult, wrong_arity};
use aikv_db::command::spec::{Flags, KeySpec, Spec, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::keyspace::change_log::{EventClass, KeyspaceEvent};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::value::ValueType;
use aikv_db::value::stream::{
    self, ENTRY_BYTES_MAX, IdSpec, RefPolicy, RemovedIds, Stream, StreamId, StreamLimits, TrimPrecision,
    TrimStrategy,
};

const XADD: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xadd");
const XTRIM: KeyspaceEvent = KeyspaceEvent::new(EventClass::STREAM, "xtrim");

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "xadd",
            arity: -5,
            flags: Flags::WRITE.with(Flags::DENYOOM).with(Flags::FAST),
            keys: &[KeySpec {
                notes: "UPDATE instead of INSERT because of the optional trimming feature",
                ..key(1, access::RW | access::UPDATE)
            }],
            summary: "Appends an entry to a stream. Creates the key if it doesn't exist.",
            complexity: "O(1) for the entry, O(N) for trimming N entries.",
            usage: "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO producer-id | \
                    IDMP producer-id idempotent-id] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] \
                    <* | id> field value [field value ...]",
            tips: NONDETERMINISTIC,
            history: &[
                ("6.2.0", "Added the `NOMKSTREAM` option, `MINID` trimming strategy and the `LIMIT` option."),
                ("7.0.0", "Added support for the `<ms>-*` explicit ID form."),
                ("8.2.0", "Added the `KEEPREF`, `DELREF` and `ACKED` options."),
                ("8.6.0", "Added the `IDMP` and `IDMPAUTO` options."),
            ],
            ..STREAM
        },
        xadd,
    ),
    (
        Spec {
            name: "xtrim",
            arity: -4,
            flags: Flags::WRITE,
            keys: DELETES,
            summary: "Deletes the oldest entries of a stream.",
            complexity: "O(N) for N entries deleted. Entire nodes are deleted at once.",
            usage: "key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]",
            tips: NONDETERMINISTIC,
            history: &[("6.2.0", "Added the `MINID` trimming strategy and the `LIMIT` option.")],
            ..STREAM
        },
        xtrim,
    ),
];

const TWO_STRATEGIES: CmdError =
    CmdError::new("ERR syntax error, MAXLEN and MINID options at the same time are not compatible");
const NEGATIVE_MAXLEN: CmdError = CmdError::new("ERR The MAXLEN argument must be >= 0.");
const NEGATIVE_LIMIT: CmdError = CmdError::new("ERR The LIMIT argument must be >= 0.");
const LIMIT_WITHOUT_STRATEGY: CmdError =
    CmdError::new("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
const LIMIT_WITHOUT_TILDE: CmdError =
    CmdError::new("ERR syntax error, LIMIT cannot be used without the special ~ option");
const NO_STRATEGY: CmdError =
    CmdError::new("ERR syntax error, XTRIM must be called with a trimming strategy");
const LOWEST_ID: CmdError = CmdError::new("ERR The ID specified in XADD must be greater than 0-0");
const EXHAUSTED: CmdError =
    CmdError::new("ERR The stream has exhausted the last possible ID, unable to add more items");
const NOT_HIGHER: CmdError =
    CmdError::new("ERR The ID specified in XADD is equal or smaller than the target stream top item");
const TOO_LARGE: CmdError = CmdError::new("ERR Elements are too large to be stored");

/// Default LIMIT of an approximate (`~`) trim, in full nodes.
const NODES_PER_TRIM: i64 = 100;
/// Default LIMIT in entries if `stream-node-max-entries` is 0.
const ENTRIES_PER_TRIM: i64 = 10_000;
/// Upper bound of the default LIMIT, in entries.
const ENTRIES_PER_TRIM_MAX: i64 = 1_000_000;

/// The command whose options are parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrimCommand {
    Xadd,
    Xtrim,
}

/// The context that option parsing depends on.
struct ParseCtx<'a> {
    config: &'a Config,
    /// See [`Ctx::is_applying`].
    is_applying: bool,
}

impl<'a> ParseCtx<'a> {
    fn of(ctx: &Ctx<'a>) -> Self {
        ParseCtx { config: ctx.config, is_applying: ctx.is_applying }
    }
}

/// The trimming options of XADD and XTRIM.
#[derive(Clone, Copy)]
struct Trim {
    keep: TrimStrategy,
    precision: TrimPrecision,
    refs: RefPolicy,
    /// Index of the threshold argument.
    at: usize,
}

/// The options of XADD and XTRIM.
struct AddTrimOptions<'a> {
    trim: Option<Trim>,
    /// True if KEEPREF, DELREF or ACKED was given. Older servers reject these options, so the propagated
    /// command omits them.
    has_refs_option: bool,
    message: Option<IdmpOption<'a>>,
    no_mkstream: bool,
    id: IdSpec,
    /// Index of the ID argument, or the argument count if there is no ID.
    id_at: usize,
}

impl<'a> AddTrimOptions<'a> {
    fn parse(
        args: Args<'a>,
        command: TrimCommand,
        parse_ctx: &ParseCtx<'_>,
    ) -> Result<AddTrimOptions<'a>, CmdError> {
        let (id, id_at) = (IdSpec::Auto, args.len());
        let mut options = AddTrimOptions {
            trim: None,
            has_refs_option: false,
            message: None,
            no_mkstream: false,
            id,
            id_at,
        };
        let (mut limit, mut refs) = (None, None);
        let mut at = 2;
        while at < args.len() {
            let (arg, remaining) = (args.get(at), args.len() - 1 - at);
            if command == TrimCommand::Xadd && arg == b"*" {
                options.id_at = at;
                break;
            }
            if remaining > 0 && (is_keyword(arg, "MAXLEN") || is_keyword(arg, "MINID")) {
                if options.trim.is_some() {
                    return Err(TWO_STRATEGIES);
                }
                let trim = parse_trim(args, at)?;
                at = trim.at;
                options.trim = Some(trim);
            } else if remaining > 0 && is_keyword(arg, "LIMIT") {
                at += 1;
                let value = int(args.get(at))?;
                if value < 0 {
                    return Err(NEGATIVE_LIMIT);
                }
                limit = Some(value);
            } else if refs.is_none() && refs::parse_refs(arg).is_some() {
                refs = refs::parse_refs(arg);
                options.has_refs_option = true;
            } else if command == TrimCommand::Xadd && is_keyword(arg, "NOMKSTREAM") {
                options.no_mkstream = true;
            } else if command == TrimCommand::Xadd {
                let mut cursor = ArgCursor::new(args, at);
                if let Some(message) = IdmpOption::take(&mut cursor, options.message)? {
                    options.message = Some(message);
                    at = cursor.index();
                    continue;
                }
                options.id = id::new(arg)?;
                if options.message.is_some() && options.id != IdSpec::Auto && !parse_ctx.is_applying {
                    return Err(ID_GIVEN);
                }
                options.id_at = at;
                break;
            } else {
                return Err(error::SYNTAX);
            }
            at += 1;
        }
        options.finalize(command, limit, parse_ctx)?;
        if let Some(trim) = &mut options.trim {
            trim.refs = refs.unwrap_or_default();
        }
        Ok(options)
    }

    /// Validates the combination of options and determines the effective LIMIT.
    fn finalize(
        &mut self,
        command: TrimCommand,
        limit: Option<i64>,
        parse_ctx: &ParseCtx<'_>,
    ) -> Result<(), CmdError> {
        let Some(trim) = &mut self.trim else {
            return match command {
                _ if limit.is_some_and(|limit| limit != 0) => Err(LIMIT_WITHOUT_STRATEGY),
                TrimCommand::Xtrim => Err(NO_STRATEGY),
                TrimCommand::Xadd if limit.is_some() && !parse_ctx.is_applying => Err(LIMIT_WITHOUT_TILDE),
                TrimCommand::Xadd => Ok(()),
            };
        };
        match (trim.precision, limit) {
            // Accept LIMIT with an exact trim in a command from the AOF or a primary. Redis rewrites an
            // approximate trim to an exact one before propagating it, but keeps the LIMIT.
            (TrimPrecision::Exact, _) if parse_ctx.is_applying => {}
            (TrimPrecision::Approximate(_), _) if parse_ctx.is_applying => {
                trim.precision = TrimPrecision::Approximate(0)
            }
            (TrimPrecision::Exact, Some(_)) => return Err(LIMIT_WITHOUT_TILDE),
            (TrimPrecision::Exact, None) => {}
            (TrimPrecision::Approximate(_), Some(limit)) => {
                trim.precision = TrimPrecision::Approximate(limit as u64)
            }
            (TrimPrecision::Approximate(_), None) => {
                let entries = NODES_PER_TRIM.saturating_mul(parse_ctx.config.stream_node_max_entries as i64);
                let entries = if entries <= 0 { ENTRIES_PER_TRIM } else { entries };
                trim.precision = TrimPrecision::Approximate(entries.min(ENTRIES_PER_TRIM_MAX) as u64);
            }
        }
        Ok(())
    }
}

/// Parses a MAXLEN or MINID clause that starts at argument `at`.
fn parse_trim(args: Args<'_>, at: usize) -> Result<Trim, CmdError> {
    let sign = (args.len() - 1 - at >= 2).then(|| args.get(at + 1));
    let (precision, threshold_at) = match sign {
        Some(b"~") => (TrimPrecision::Approximate(0), at + 2),
        Some(b"=") => (TrimPrecision::Exact, at + 2),
        _ => (TrimPrecision::Exact, at + 1),
    };
    let threshold = args.get(threshold_at);
    let keep = if is_keyword(args.get(at), "MINID") {
        TrimStrategy::MinId(id::strict(threshold, 0)?)
    } else {
        TrimStrategy::MaxLen(u64::try_from(int(threshold)?).map_err(|_| NEGATIVE_MAXLEN)?)
    };
    Ok(Trim { keep, precision, refs: RefPolicy::Keep, at: threshold_at })
}

/// The result of a trim.
enum TrimResult {
    /// The number of entries deleted. Pending entries lists were not touched.
    Count(u64),
    /// The stream entries that a DELREF or ACKED trim deleted, and the IDs that it removed from pending
    /// entries lists.
    WithRefs(RemovedIds),
}

impl TrimResult {
    fn len(&self) -> u64 {
        match self {
            TrimResult::Count(len) => *len,
            TrimResult::WithRefs(removed) => removed.entries.len() as u64,
        }
    }
}

impl Trim {
    fn run(&self, stream: &mut Stream) -> TrimResult {
        match self.refs {
            RefPolicy::Keep => TrimResult::Count(stream.trim(self.keep, self.precision)),
            refs => TrimResult::WithRefs(stream.trim_with_policy(self.keep, self.precision, refs)),
        }
    }

    /// Returns the threshold that makes an exact trim produce the same result as this approximate trim.
    /// Returns `None` if this trim was already exact.
    fn exact_threshold(&self, stream: &Stream) -> Option<Vec<u8>> {
        match (self.precision, self.keep) {
            (TrimPrecision::Exact, _) => None,
            (_, TrimStrategy::MaxLen(_)) => Some(stream.len().to_string().into_bytes()),
            (_, TrimStrategy::MinId(_)) => {
                Some(stream.first_stored_id().unwrap_or(StreamId::MAX).text().to_vec())
            }
        }
    }

    /// Rewrites the command as an exact trim with the same result: replaces `~` with `=` and drops LIMIT.
    fn rewritten(&self, args: Args<'_>, threshold: &[u8], id: Option<(usize, StreamId)>) -> OwnedArgs {
        let mut out = OwnedArgs::default();
        let end = id.map_or(args.len(), |(at, _)| at);
        let mut at = 0;
        while at < args.len() {
            if at == self.at - 1 {
                out.push(b"=");
            } else if at == self.at {
                out.push(threshold);
            } else if at >= 2 && at < end && is_keyword(args.get(at), "LIMIT") {
                at += 1;
            } else {
                push_arg(&mut out, args, at, id);
            }
            at += 1;
        }
        out
    }

    /// Appends the arguments of an equivalent exact trim, in a syntax that older servers support.
    fn push_exact_trim(&self, out: &mut OwnedArgs, args: Args<'_>, threshold: Option<&[u8]>) {
        out.push(if matches!(self.keep, TrimStrategy::MaxLen(_)) { b"MAXLEN" } else { b"MINID" });
        out.push(b"=");
        out.push(threshold.unwrap_or_else(|| args.get(self.at)));
    }
}

/// Appends argument `at` to `out`. If that argument is the entry ID, appends the generated ID instead.
fn push_arg(out: &mut OwnedArgs, args: Args<'_>, at: usize, id: Option<(usize, StreamId)>) {
    match id {
        Some((id_at, id)) if id_at == at => out.push(&id.text()),
        _ => out.push_from(&args, at),
    }
}

/// Builds the commands that replicate a DELREF or ACKED trim on any server version. If the deleted entries
/// form a prefix of the stream, XTRIM MAXLEN removes them. Otherwise XDEL lists them.
fn removal_commands(key: &[u8], stream: &Stream, removed: RemovedIds) -> Vec<OwnedArgs> {
    if removed.has_holes || removed.entries.is_empty() {
        return refs::removal_commands(key, stream, &removed);
    }
    let pending = RemovedIds { entries: Vec::new(), ..removed };
    let mut commands = refs::removal_commands(key, stream, &pending);
    let len = stream.len().to_string();
    commands.push(OwnedArgs::from_slices(&[b"XTRIM", key, b"MAXLEN", b"=", len.as_bytes()]));
    commands
}

/// The result of adding an entry.
struct AddResult {
    id: StreamId,
    trimmed: bool,
    threshold: Option<Vec<u8>>,
    /// Commands to propagate after the XADD. If the trim used DELREF or ACKED, these commands also replicate
    /// the trim.
    extra_commands: Option<Vec<OwnedArgs>>,
}

fn xadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let args = ctx.args;
    let options = AddTrimOptions::parse(args, TrimCommand::Xadd, &ParseCtx::of(ctx))?;
    let first = options.id_at + 1;
    if args.len() < first + 2 || (args.len() - first) % 2 == 1 {
        return Err(wrong_arity(ctx.name));
    }
    if options.id == IdSpec::Explicit(StreamId::MIN) {
        return Err(LOWEST_ID);
    }
    if let Some(message) = options.message {
        return xadd_idempotent(ctx, &options, message);
    }
    let added = add_entry(ctx, &options)?;
    finish_add(ctx, &options, added)
}

/// Implements XADD with IDMP or IDMPAUTO. If the producer has already sent a message with the same idempotent
/// ID, replies with the ID of the original entry and adds nothing.
fn xadd_idempotent(ctx: &mut Ctx<'_>, options: &AddTrimOptions<'_>, message: IdmpOption<'_>) -> CmdResult {
    let (key, config) = (ctx.key(1), ctx.config);
    let name = message.idempotent_id(ctx.args, options.id_at + 1);
    if let Some(id) = count_duplicate(ctx, options.id, message.producer, &name)? {
        id::reply(ctx.reply, id);
        ctx.ks.record_metadata_writes(ctx.db, key.bytes, 1);
        ctx.propagate = Propagate::As(vec![idmp::duplicate_command(key.bytes, message.producer, &name, id)]);
        return Ok(Outcome::Done);
    }
    let Some(mut added) = add_entry(ctx, options)? else { return finish_add(ctx, options, None) };
    let mut entry = ctx.ks.write(ctx.db, key).expect("an entry was just added");
    let is_first = stream::view(&entry).idmp.is_none();
    let idmp = idmp::idmp(stream::view_mut(&mut entry), config);
    idmp.record(message.producer, &name, added.id);
    idmp.added = idmp.added.saturating_add(1);
    let retention = idmp.retention;
    drop(entry);
    let extra_commands = added.extra_commands.get_or_insert_default();
    extra_commands.extend(is_first.then(|| idmp::retention_command(key.bytes, retention)));
    extra_commands.push(idmp::record_command(key.bytes, message.producer, &name, added.id));
    finish_add(ctx, options, Some(added))
}

/// If the message is a duplicate, counts it and returns the ID of the original entry.
///
/// A replayed XADD must follow the primary's decision on whether the message is a duplicate. The local IDMP
/// records may disagree, because each server expires them by its own clock. The ID argument shows the
/// primary's decision. A new entry has a new ID. A duplicate has the ID of the original entry, or `*` if the
/// command comes from a Redis server.
fn count_duplicate(
    ctx: &mut Ctx<'_>,
    id: IdSpec,
    producer: &[u8],
    message: &[u8],
) -> Result<Option<StreamId>, CmdError> {
    let (key, now_ms, is_applying) = (ctx.key(1), ctx.now_ms(), ctx.is_applying);
    let mut entry = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)?;
    let Some(stream) = entry.as_deref_mut().map(stream::view_mut) else { return Ok(None) };
    let last_id = stream.meta().last_id;
    let Some(idmp) = &mut stream.idmp else { return Ok(None) };
    if !is_applying {
        idmp.expire(now_ms);
    }
    let recorded = idmp.find(producer, message);
    let original = match id {
        IdSpec::Explicit(id) => recorded.filter(|recorded| *recorded == id),
        _ if is_applying => recorded.or(Some(last_id)),
        _ => recorded,
    };
    idmp.duplicates = idmp.duplicates.saturating_add(u64::from(original.is_some()));
    Ok(original)
}

/// Appends the entry and trims the stream. Returns `None` if the key is missing and NOMKSTREAM was given.
fn add_entry(ctx: &mut Ctx<'_>, options: &AddTrimOptions<'_>) -> Result<Option<AddResult>, CmdError> {
    let (args, first) = (ctx.args, options.id_at + 1);
    let (key, limits, now_ms) = (ctx.key(1), StreamLimits::from_config(ctx.config), ctx.now_ms());
    let add = |stream: &mut Stream, limits: &StreamLimits, now_ms: i64| {
        if stream.meta().last_id == StreamId::MAX {
            return Err(EXHAUSTED);
        }
        let id = stream.next_id(options.id, now_ms).ok_or(NOT_HIGHER)?;
        let pairs = (first..args.len()).step_by(2).map(|i| (args.get(i), args.get(i + 1)));
        if pairs.clone().map(|(field, value)| field.len() + value.len()).sum::<usize>() > ENTRY_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        stream.append(limits, id, pairs);
        let Some(trim) = options.trim else {
            return Ok(AddResult { id, trimmed: false, threshold: None, extra_commands: None });
        };
        let trimmed = trim.run(stream);
        let (len, threshold) = (trimmed.len(), trim.exact_threshold(stream));
        let extra_commands = match trimmed {
            TrimResult::Count(_) => None,
            TrimResult::WithRefs(removed) => Some(removal_commands(key.bytes, stream, removed)),
        };
        Ok(AddResult { id, trimmed: len > 0, threshold, extra_commands })
    };
    if let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)? {
        return add(stream::view_mut(&mut entry), &limits, now_ms).map(Some);
    }
    if options.no_mkstream {
        return Ok(None);
    }
    let mut stream = Stream::default();
    let added = add(&mut stream, &limits, now_ms)?;
    ctx.ks.insert(ctx.db, key, ValueType::Stream, stream::payload(stream), None);
    Ok(Some(added))
}

/// Writes the reply of XADD, records the change and sets the commands to propagate.
fn finish_add(ctx: &mut Ctx<'_>, options: &AddTrimOptions<'_>, added: Option<AddResult>) -> CmdResult {
    let Some(added) = added else {
        ctx.reply.null();
        return Ok(Outcome::Done);
    };
    let key = ctx.key(1);
    id::reply(ctx.reply, added.id);
    ctx.ks.record_write(ctx.db, key.bytes, XADD);
    if added.trimmed {
        ctx.ks.record_event(ctx.db, key.bytes, XTRIM);
    }
    if ctx.is_propagating() {
        propagate_xadd(ctx, options, added);
    }
    Ok(Outcome::Done)
}

/// Propagates XADD with the generated ID, and with an exact trim instead of an approximate one.
fn propagate_xadd(ctx: &mut Ctx<'_>, options: &AddTrimOptions<'_>, added: AddResult) {
    if let Some(mut extra_commands) = added.extra_commands.or_else(|| options.has_refs_option.then(Vec::new))
    {
        let mut argv = OwnedArgs::from_slices(&[b"XADD", ctx.args.get(1)]);
        // A DELREF or ACKED trim is already among the extra commands.
        if let Some(trim) = options.trim.filter(|trim| trim.refs == RefPolicy::Keep) {
            trim.push_exact_trim(&mut argv, ctx.args, added.threshold.as_deref());
        }
        argv.push(&added.id.text());
        for at in options.id_at + 1..ctx.args.len() {
            argv.push_from(&ctx.args, at);
        }
        extra_commands.insert(0, argv);
        ctx.propagate = Propagate::As(extra_commands);
        return;
    }
    let id = (!matches!(options.id, IdSpec::Explicit(_))).then_some((options.id_at, added.id));
    let rewritten = match (&options.trim, &added.threshold) {
        (Some(trim), Some(threshold)) => trim.rewritten(ctx.args, threshold, Some((options.id_at, added.id))),
        _ if id.is_some() => {
            let mut out = OwnedArgs::default();
            for at in 0..ctx.args.len() {
                push_arg(&mut out, ctx.args, at, id);
            }
            out
        }
        _ => return,
    };
    ctx.propagate = Propagate::As(vec![rewritten]);
}

fn xtrim(ctx: &mut Ctx<'_>) -> CmdResult {
    let options = AddTrimOptions::parse(ctx.args, TrimCommand::Xtrim, &ParseCtx::of(ctx))?;
    let trim = options.trim.ok_or(NO_STRATEGY)?;
    let key = ctx.key(1);
    let Some(mut entry) = check_type(ctx.ks.write(ctx.db, key), ValueType::Stream)? else {
        ctx.reply.int(0);
        return Ok(Outcome::Done);
    };
    let stream = stream::view_mut(&mut entry);
    let trimmed = trim.run(stream);
    let (deleted, threshold) = (trimmed.len(), trim.exact_threshold(stream));
    let commands = match trimmed {
        TrimResult::WithRefs(removed) => Some(removal_commands(key.bytes, stream, removed)),
        TrimResult::Count(_) if options.has_refs_option => {
            let mut argv = OwnedArgs::from_slices(&[b"XTRIM", key.bytes]);
            trim.push_exact_trim(&mut argv, ctx.args, threshold.as_deref());
            Some(vec![argv])
        }
        TrimResult::Count(_) => threshold.map(|threshold| vec![trim.rewritten(ctx.args, &threshold, None)]),
    };
    drop(entry);
    if deleted > 0 {
        ctx.ks.record_writes(ctx.db, key.bytes, XTRIM, deleted as usize);
        if let Some(commands) = commands.filter(|_| ctx.is_propagating()) {
            ctx.propagate = Propagate::As(commands);
        }
    }
    ctx.reply.int(deleted as i64);
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replayed_trim_ignores_limit() {
        let config = Config::default();
        let precision = |argv: &[&[u8]], is_applying| {
            let args = OwnedArgs::from_slices(argv);
            let options = AddTrimOptions::parse(
                args.as_args(),
                TrimCommand::Xtrim,
                &ParseCtx { config: &config, is_applying },
            );
            options.map(|options| options.trim.map(|trim| trim.precision))
        };
        let exact: [&[u8]; 7] = [b"XTRIM", b"s", b"MAXLEN", b"=", b"5", b"LIMIT", b"3"];
        assert_eq!(precision(&exact, false), Err(LIMIT_WITHOUT_TILDE));
        assert_eq!(precision(&exact, true), Ok(Some(TrimPrecision::Exact)));
        let nodes: [&[u8]; 7] = [b"XTRIM", b"s", b"MAXLEN", b"~", b"5", b"LIMIT", b"3"];
        assert_eq!(precision(&nodes, false), Ok(Some(TrimPrecision::Approximate(3))));
        assert_eq!(precision(&nodes, true), Ok(Some(TrimPrecision::Approximate(0))));
        assert_eq!(precision(&nodes[..5], false), Ok(Some(TrimPrecision::Approximate(10_000))));
    }
}
