//! The COMMAND command, which exposes the command table to clients. redis-cli builds its help and hints from
//! COMMAND DOCS.

use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::key_specs::{find_keys, legacy_range};
use aikv_db::command::spec::{
    ACL_NAMES, Acl, BeginSearch, FLAG_NAMES, FindKeys, Flags, KeySpec, SPEC, Spec, access,
};
use aikv_db::command::table::{Command, CommandTable, subcommand};
use aikv_db::command::usage::{self, ArgKind, UsageArg};
use aikv_db::resp::{Proto, Reply};
use aikv_db::value::MODULES;
use aikv_sys::util::glob;
use bytes::Bytes;
use std::cell::OnceCell;

const UNORDERED: &[&str] = &["nondeterministic_output_order"];
const LOOKUP: &str = "O(N) where N is the number of commands to look up";
const BASE_SPEC: Spec = Spec {
    flags: Flags::LOADING.with(Flags::STALE).with(Flags::WITHOUT_USERS),
    acl: Acl::CONNECTION,
    group: "server",
    since: "2.8.13",
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "command",
            arity: -1,
            summary: "Returns the arity, flags, key specs and ACL categories of all commands.",
            complexity: "O(N) where N is the total number of commands",
            tips: UNORDERED,
            ..BASE_SPEC
        },
        ServerHandler::Server(command),
    ),
    (
        Spec { name: "command|count", arity: 2, summary: "Counts the commands.", ..BASE_SPEC },
        ServerHandler::Server(count),
    ),
    (
        Spec {
            name: "command|docs",
            arity: -2,
            since: "7.0.0",
            summary: "Returns the documentation of commands.",
            complexity: LOOKUP,
            usage: "[command-name [command-name ...]]",
            tips: UNORDERED,
            ..BASE_SPEC
        },
        ServerHandler::Server(docs),
    ),
    (
        Spec {
            name: "command|getkeys",
            arity: -3,
            summary: "Extracts the key names from a command.",
            complexity: "O(N) where N is the number of arguments to the command",
            usage: "command [arg [arg ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(getkeys),
    ),
    (
        Spec {
            name: "command|getkeysandflags",
            arity: -3,
            since: "7.0.0",
            summary: "Extracts the key names and their access flags from a command.",
            complexity: "O(N) where N is the number of arguments to the command",
            usage: "command [arg [arg ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(getkeysandflags),
    ),
    (
        Spec {
            name: "command|help",
            arity: 2,
            since: "5.0.0",
            summary: "Returns help for the subcommands.",
            ..BASE_SPEC
        },
        ServerHandler::Server(help),
    ),
    (
        Spec {
            name: "command|info",
            arity: -2,
            summary: "Returns the arity, flags, key specs and ACL categories of the named commands.",
            complexity: LOOKUP,
            usage: "[command-name [command-name ...]]",
            tips: UNORDERED,
            history: &[("7.0.0", "Returns all commands if no name is passed.")],
            ..BASE_SPEC
        },
        ServerHandler::Server(info),
    ),
    (
        Spec {
            name: "command|list",
            arity: -2,
            since: "7.0.0",
            summary: "Lists the names of commands.",
            complexity: "O(N) where N is the total number of commands",
            usage: "[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]",
            tips: UNORDERED,
            ..BASE_SPEC
        },
        ServerHandler::Server(list),
    ),
];

/// Looks up a command by name. Subcommands are written `container|sub`.
fn by_name(table: &CommandTable, name: &[u8]) -> Option<&'static Command> {
    match name.iter().position(|b| *b == b'|') {
        None => table.get(name),
        Some(at) => subcommand(table.get(&name[..at])?, &name[at + 1..]),
    }
}

/// Returns all callable top-level commands, sorted by name.
fn all(ctx: &ServerCtx<'_>) -> Vec<&'static Command> {
    ctx.server.table.named().into_iter().map(|(_, command)| command).collect()
}

/// The replies about all commands, which clients request when they connect. The command table never changes.
#[derive(Default)]
pub(crate) struct CommandListings {
    info: Listing,
    docs: Listing,
}

/// The number of commands and their encoded entries, for RESP2 and RESP3. Each is built on first use.
#[derive(Default)]
struct Listing([OnceCell<(usize, Bytes)>; 2]);

impl Listing {
    fn get(&self, table: &CommandTable, proto: Proto, write: fn(&mut Reply, &Command)) -> &(usize, Bytes) {
        self.0[usize::from(proto == Proto::Resp3)].get_or_init(|| {
            let (commands, mut entries) = (table.named(), Reply::new(proto));
            for (_, command) in &commands {
                write(&mut entries, command);
            }
            (commands.len(), entries.take().into())
        })
    }
}

/// COMMAND without a subcommand is COMMAND INFO for all commands.
fn command(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let reply = &mut ctx.client.reply;
    let (count, entries) = ctx.server.command_listings.info.get(&ctx.server.table, reply.proto, write_info);
    reply.array(*count);
    reply.encoded(entries);
    Ok(Outcome::Done)
}

fn count(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let count = all(ctx).len();
    ctx.client.reply.len_int(count);
    Ok(Outcome::Done)
}

// ---- INFO ----

fn info(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.len() == 2 {
        return command(ctx);
    }
    let commands = Vec::from_iter(ctx.args.iter().skip(2).map(|name| by_name(&ctx.server.table, name)));
    let reply = &mut ctx.client.reply;
    reply.array(commands.len());
    for command in commands {
        match command {
            _ if reply.is_full() => break,
            Some(command) => write_info(reply, command),
            None => reply.null(),
        }
    }
    Ok(Outcome::Done)
}

fn write_info(reply: &mut Reply, command: &Command) {
    let spec = command.spec;
    let range = legacy_range(spec);
    reply.array(10);
    reply.bulk_str(spec.name);
    reply.int(i64::from(spec.arity));
    let flags = if range.movable { spec.flags.with(Flags::MOVABLEKEYS) } else { spec.flags };
    let names: Vec<&str> = FLAG_NAMES.iter().filter(|(f, _)| flags.has(*f)).map(|(_, n)| *n).collect();
    write_names(reply, names.iter().filter(|name| !name.is_empty()));
    for n in [range.first, range.last, range.step] {
        reply.int(i64::from(n));
    }
    let categories = ACL_NAMES.iter().filter(|(category, _)| command.acl.has(*category));
    write_names(reply, categories.map(|(_, name)| format!("@{name}")));
    reply.set(spec.tips.len());
    for tip in spec.tips {
        reply.bulk_str(tip);
    }
    reply.set(spec.keys.len());
    for key_spec in spec.keys {
        write_key_spec(reply, key_spec);
    }
    match command.subcommands.len() {
        0 => reply.set(0),
        n => reply.array(n),
    }
    for (_, sub) in &command.subcommands {
        write_info(reply, sub);
    }
}

/// Writes a set of simple strings.
fn write_names<S: AsRef<str>>(reply: &mut Reply, names: impl Iterator<Item = S>) {
    let names: Vec<S> = names.collect();
    reply.set(names.len());
    for name in &names {
        reply.simple(name.as_ref());
    }
}

fn write_access(reply: &mut Reply, flags: u32) {
    write_names(reply, access::NAMES.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, name)| name));
}

fn write_key_spec(reply: &mut Reply, spec: &KeySpec) {
    reply.map(3 + usize::from(!spec.notes.is_empty()));
    if !spec.notes.is_empty() {
        reply.bulk_str("notes");
        reply.bulk_str(spec.notes);
    }
    reply.bulk_str("flags");
    write_access(reply, spec.access);
    reply.bulk_str("begin_search");
    match spec.begin {
        BeginSearch::Index(index) => write_search(reply, "index", &[("index", index)]),
        BeginSearch::Keyword(keyword, from) => {
            write_search_head(reply, "keyword", 2);
            reply.bulk_str("keyword");
            reply.bulk_str(keyword);
            write_number(reply, "startfrom", from);
        }
        BeginSearch::Unknown => write_search(reply, "unknown", &[]),
    }
    reply.bulk_str("find_keys");
    match spec.find {
        FindKeys::Range { last, step, limit } => {
            write_search(reply, "range", &[("lastkey", last), ("keystep", step), ("limit", limit)]);
        }
        FindKeys::KeyNum { at, first, step } => {
            write_search(reply, "keynum", &[("keynumidx", at), ("firstkey", first), ("keystep", step)]);
        }
        FindKeys::Unknown => write_search(reply, "unknown", &[]),
    }
}

fn write_search_head(reply: &mut Reply, kind: &str, fields: usize) {
    reply.map(2);
    reply.bulk_str("type");
    reply.bulk_str(kind);
    reply.bulk_str("spec");
    reply.map(fields);
}

fn write_search(reply: &mut Reply, kind: &str, fields: &[(&str, i32)]) {
    write_search_head(reply, kind, fields.len());
    for (name, number) in fields {
        write_number(reply, name, *number);
    }
}

fn write_number(reply: &mut Reply, name: &str, number: i32) {
    reply.bulk_str(name);
    reply.int(i64::from(number));
}

// ---- DOCS ----

fn docs(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (table, reply) = (&ctx.server.table, &mut ctx.client.reply);
    if ctx.args.len() == 2 {
        let (count, entries) = ctx.server.command_listings.docs.get(table, reply.proto, write_docs);
        reply.map(*count);
        reply.encoded(entries);
        return Ok(Outcome::Done);
    }
    let commands = Vec::from_iter(ctx.args.iter().skip(2).filter_map(|name| by_name(table, name)));
    reply.map(commands.len());
    for command in commands {
        if reply.is_full() {
            break;
        }
        write_docs(reply, command);
    }
    Ok(Outcome::Done)
}

/// Writes a map entry with the name and the documentation of a command.
fn write_docs(reply: &mut Reply, command: &Command) {
    let spec = command.spec;
    reply.bulk_str(spec.name);
    // Empty text fields are omitted.
    let deprecated = spec.deprecated.as_ref();
    let head = [("summary", spec.summary), ("since", spec.origin().1), ("group", spec.group)];
    let head = head.into_iter().chain([("complexity", spec.complexity)]).filter(|(_, text)| !text.is_empty());
    let head: Vec<(&str, &str)> = head.collect();
    let args = usage::arguments(spec);
    let present = [!spec.history.is_empty(), !args.is_empty(), !command.subcommands.is_empty()];
    let flags = if deprecated.is_some() { 3 } else { 0 };
    reply.map(head.len() + flags + present.into_iter().filter(|on| *on).count());
    for (name, text) in head {
        reply.bulk_str(name);
        reply.bulk_str(text);
    }
    if let Some(deprecated) = deprecated {
        reply.bulk_str("doc_flags");
        write_names(reply, ["deprecated"].into_iter());
        reply.bulk_str("deprecated_since");
        reply.bulk_str(deprecated.since);
        reply.bulk_str("replaced_by");
        reply.bulk_str(deprecated.replaced_by);
    }
    if !spec.history.is_empty() {
        reply.bulk_str("history");
        reply.set(spec.history.len());
        for (version, change) in spec.history {
            reply.array(2);
            reply.bulk_str(version);
            reply.bulk_str(change);
        }
    }
    if !args.is_empty() {
        reply.bulk_str("arguments");
        write_args(reply, &args);
    }
    if !command.subcommands.is_empty() {
        reply.bulk_str("subcommands");
        reply.map(command.subcommands.len());
        for (_, sub) in &command.subcommands {
            write_docs(reply, sub);
        }
    }
}

fn write_args(reply: &mut Reply, args: &[UsageArg]) {
    reply.array(args.len());
    for arg in args {
        write_arg(reply, arg);
    }
}

fn write_arg(reply: &mut Reply, arg: &UsageArg) {
    let flags =
        [("optional", arg.optional), ("multiple", arg.multiple), ("multiple_token", arg.multiple_token)];
    let flags: Vec<&str> = flags.iter().filter(|(_, on)| *on).map(|(name, _)| *name).collect();
    let is_group = matches!(arg.kind, ArgKind::OneOf(_) | ArgKind::Block(_));
    let present = [arg.key_spec.is_some(), arg.token.is_some(), !flags.is_empty()];
    // Three fields are always present: `name`, `type`, and either `arguments` (for a group) or `display_text`
    // (for any other argument).
    reply.map(3 + present.into_iter().filter(|on| *on).count());
    reply.bulk_str("name");
    reply.bulk_str(&arg.name);
    reply.bulk_str("type");
    reply.bulk_str(arg.type_name());
    if !is_group {
        reply.bulk_str("display_text");
        reply.bulk_str(&arg.name);
    }
    if let Some(index) = arg.key_spec {
        reply.bulk_str("key_spec_index");
        reply.len_int(index);
    }
    if let Some(token) = &arg.token {
        reply.bulk_str("token");
        reply.bulk_str(if token == "\"\"" { "" } else { token });
    }
    if !flags.is_empty() {
        reply.bulk_str("flags");
        write_names(reply, flags.iter());
    }
    if is_group {
        reply.bulk_str("arguments");
        write_args(reply, arg.parts());
    }
}

// ---- LIST ----

/// The FILTERBY option of COMMAND LIST.
enum ListFilter<'a> {
    All,
    Module(&'a [u8]),
    Category(Option<Acl>),
    Pattern(&'a [u8]),
}

fn parse_list<'a>(ctx: &ServerCtx<'a>) -> Result<ListFilter<'a>, CmdError> {
    let mut cursor = ArgCursor::new(ctx.args, 2);
    match cursor.remaining() {
        0 => return Ok(ListFilter::All),
        3 if cursor.take_keyword("filterby") => {}
        _ => return Err(error::SYNTAX),
    }
    let (kind, value) = (cursor.take()?, cursor.take()?);
    match kind {
        kind if is_keyword(kind, "module") => Ok(ListFilter::Module(value)),
        kind if is_keyword(kind, "aclcat") => {
            let found =
                ACL_NAMES.iter().find(|(_, name)| is_keyword(value, name)).map(|(category, _)| *category);
            Ok(ListFilter::Category(found))
        }
        kind if is_keyword(kind, "pattern") => Ok(ListFilter::Pattern(value)),
        _ => Err(error::SYNTAX),
    }
}

fn list(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let filter = parse_list(ctx)?;
    let is_match = |command: &Command| match &filter {
        ListFilter::All => true,
        ListFilter::Module(name) => MODULES.iter().any(|module| {
            is_keyword(name, module.name) && module.command_groups.contains(&command.spec.group)
        }),
        ListFilter::Category(category) => category.is_some_and(|category| command.acl.has(category)),
        ListFilter::Pattern(pattern) => {
            glob::matches(pattern, command.spec.name.as_bytes(), glob::Case::Insensitive)
        }
    };
    let mut names = Vec::new();
    for command in all(ctx) {
        let mut add =
            |command: &'static Command| names.extend(is_match(command).then_some(command.spec.name));
        add(command);
        for (_, sub) in &command.subcommands {
            add(sub);
        }
    }
    ctx.client.reply.array(names.len());
    for name in names {
        ctx.client.reply.bulk_str(name);
    }
    Ok(Outcome::Done)
}

// ---- GETKEYS ----

fn getkeys(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let keys = inner_command_keys(ctx)?;
    let inner = ctx.args.skip(2);
    ctx.client.reply.array(keys.len());
    for (at, _) in keys {
        ctx.client.reply.bulk(inner.get(at));
    }
    Ok(Outcome::Done)
}

fn getkeysandflags(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let keys = inner_command_keys(ctx)?;
    let inner = ctx.args.skip(2);
    let reply = &mut ctx.client.reply;
    reply.array(keys.len());
    for (at, flags) in keys {
        reply.array(2);
        reply.bulk(inner.get(at));
        write_access(reply, flags);
    }
    Ok(Outcome::Done)
}

/// Returns the argument index and access flags of each key of the command passed to GETKEYS.
fn inner_command_keys(ctx: &ServerCtx<'_>) -> Result<Vec<(usize, u32)>, CmdError> {
    let inner = ctx.args.skip(2);
    let command = ctx.server.table.resolve(&inner);
    let command = command.ok_or(CmdError::new("ERR Invalid command specified"))?;
    let spec = command.spec;
    if command.is_container() && inner.len() > 1 {
        return Err(CmdError::new("ERR Invalid command specified"));
    }
    if spec.keys.iter().all(|key_spec| key_spec.access & access::NOT_KEY != 0) && spec.get_keys.is_none() {
        return Err(CmdError::new("ERR The command has no key arguments"));
    }
    if !spec.accepts_argc(inner.len()) {
        return Err(CmdError::new("ERR Invalid number of arguments specified for command"));
    }
    let mut keys = Vec::new();
    let is_valid = find_keys(spec, &inner, &mut keys);
    keys.retain(|(_, flags)| flags & access::NOT_KEY == 0);
    match (is_valid && !keys.is_empty(), spec.flags.has(Flags::NO_MANDATORY_KEYS)) {
        (true, _) => Ok(keys),
        (false, true) => Ok(Vec::new()),
        (false, false) => Err(CmdError::new("ERR Invalid arguments specified for command")),
    }
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::help(
        ctx,
        "COMMAND",
        &[
            "(no subcommand)",
            "    Return COMMAND INFO for all commands.",
            "COUNT",
            "    Return the number of commands.",
            "DOCS [<command-name> ...]",
            "    Return the documentation of the named commands (default: all).",
            "GETKEYS <full-command>",
            "    Return the keys of a command.",
            "GETKEYSANDFLAGS <full-command>",
            "    Return the keys of a command and their access flags.",
            "INFO [<command-name> ...]",
            "    Return arity, flags, categories and keys of the named commands (default: all).",
            "LIST [FILTERBY (MODULE <module-name>|ACLCAT <category>|PATTERN <pattern>)]",
            "    Return the names of all commands, or of those that match the filter.",
        ],
    );
    Ok(Outcome::Done)
}
