//! The commands that create, change and drop indexes and aliases.
//!
//! A Redis primary replicates these commands in forms such as `FT._CREATEIFNX`, which succeed even if there
//! is nothing to do, for example because the index already exists.

use super::deletion::Deletion;
use super::{
    OldError, READS, READS_INDEX, WRITE_ACL, WRITES, WRITES_INDEX, build_index, find_index, index_entry,
};
use aikv_config::Config;
use aikv_db::command::args::is_keyword;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::error::wrong_arity;
use aikv_db::command::spec::{Acl, Deprecated, Flags, Scope, Spec};
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome, Propagate};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::search::{Definition, Goal, IndexId, Readiness, SearchError, definition, delete_keys};
use aikv_search::args::{Arguments, Code, quoted};
use aikv_search::schema::{Field, FieldKind, IndexFlags, Schema};
use aikv_sys::util::hash_slot::key_slot;
use std::collections::BTreeMap;

const CREATE: Spec = Spec {
    name: "ft.create",
    arity: -5,
    flags: WRITES_INDEX.flags.with(Flags::DENYOOM).with(Flags::CREATES_INDEX),
    summary: "Creates an index on the hashes or JSON documents whose keys have certain prefixes.",
    complexity: "O(N) in the background, where N is the number of keys in the database.",
    usage: "index [ON <HASH | JSON>] [PREFIX count prefix [prefix ...]] [FILTER filter] [LANGUAGE language] \
        [LANGUAGE_FIELD field] [SCORE score] [SCORE_FIELD field] [PAYLOAD_FIELD field] [MAXTEXTFIELDS] \
        [TEMPORARY seconds] [NOOFFSETS] [NOHL] [NOFIELDS] [NOFREQS] [STOPWORDS count [word [word ...]]] \
        [SKIPINITIALSCAN] SCHEMA field definition [definition ...]",
    cluster_scope: ClusterScope::NewIndex { check_flushed },
    ..WRITES
};
const ALTER: Spec = Spec {
    name: "ft.alter",
    arity: -6,
    flags: WRITES_INDEX.flags.with(Flags::DENYOOM),
    summary: "Adds fields to an index.",
    usage: "index [SKIPINITIALSCAN] SCHEMA ADD field definition [definition ...]",
    cluster_scope: WRITES.cluster_scope,
    ..CREATE
};
const DROP_INDEX: Spec = Spec {
    name: "ft.dropindex",
    arity: -2,
    flags: WRITES_INDEX.flags.with(Flags::DELETES_DOCUMENTS).with(Flags::LOGS_CALLER),
    acl: WRITE_ACL.with(Acl::SLOW).with(Acl::DANGEROUS),
    since: "2.0.0",
    summary: "Drops an index and, with DD, deletes its documents.",
    complexity: "O(1), or O(N) with DD, where N is the number of documents.",
    usage: "index [DD]",
    cluster_scope: ClusterScope::Definitions { prepare: |args| drop_index_option(args)?.shard_handler() },
    ..WRITES
};
const DROP: Spec = Spec {
    name: "ft.drop",
    since: "1.0.0",
    summary: "Drops an index and, without KEEPDOCS, deletes its documents.",
    complexity: "O(N) where N is the number of documents, or O(1) with KEEPDOCS.",
    usage: "index [KEEPDOCS]",
    deprecated: Some(Deprecated { since: "2.0.0", replaced_by: "FT.DROPINDEX" }),
    cluster_scope: ClusterScope::Definitions { prepare: |args| legacy_drop_option(args)?.shard_handler() },
    ..DROP_INDEX
};
const ALIAS_ADD: Spec = Spec {
    name: "ft.aliasadd",
    arity: 3,
    flags: WRITES_INDEX.flags.with(Flags::DENYOOM).with(Flags::NAMES_TARGET_INDEX),
    summary: "Adds an alias to an index.",
    usage: "alias index",
    ..WRITES
};
const ALIAS_DEL: Spec =
    Spec { name: "ft.aliasdel", arity: 2, summary: "Deletes an alias.", usage: "alias", ..WRITES_INDEX };

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (CREATE, create),
    (ALTER, alter),
    (DROP_INDEX, drop_index),
    (DROP, legacy_drop),
    (ALIAS_ADD, alias_add),
    (ALIAS_DEL, alias_del),
    (
        Spec { name: "ft.aliasupdate", summary: "Adds an alias, or moves it to another index.", ..ALIAS_ADD },
        alias_update,
    ),
    (
        Spec {
            name: "ft.aliaslist",
            arity: 2,
            since: "8.10.0",
            summary: "Returns the aliases of an index.",
            complexity: "O(N) where N is the number of aliases.",
            usage: "index",
            cluster_scope: ClusterScope::Node,
            ..READS_INDEX
        },
        alias_list,
    ),
    (
        Spec {
            name: "ft._list",
            scope: Some(Scope::Cluster),
            arity: -1,
            acl: Acl::SEARCH.with(Acl::SLOW).with(Acl::ADMIN),
            since: "2.0.0",
            summary: "Returns the names of the indexes in the selected database, or of the dictionaries.",
            complexity: "O(N) where N is the number of indexes or dictionaries.",
            usage: "[DICTIONARIES]",
            ..READS
        },
        list,
    ),
    (replicated(CREATE, "ft._createifnx"), |ctx| if has_index(ctx) { skip(ctx) } else { create(ctx) }),
    (replicated(ALTER, "ft._alterifnx"), alter_if_missing),
    (replicated(DROP_INDEX, "ft._dropindexifx"), |ctx| {
        if has_index(ctx) || has_alias(ctx) { drop_index(ctx) } else { skip(ctx) }
    }),
    (replicated(Spec { acl: WRITE_ACL, ..DROP }, "ft._dropifx"), |ctx| {
        if has_index(ctx) || has_alias(ctx) { legacy_drop(ctx) } else { skip(ctx) }
    }),
    (
        replicated(ALIAS_ADD, "ft._aliasaddifnx"),
        |ctx| if has_alias(ctx) { skip(ctx) } else { alias_add(ctx) },
    ),
    (replicated(ALIAS_DEL, "ft._aliasdelifx"), |ctx| if has_alias(ctx) { alias_del(ctx) } else { skip(ctx) }),
];

const fn replicated(spec: Spec, name: &'static str) -> Spec {
    let summary = "An internal form that a Redis primary replicates. Succeeds if there is nothing to do.";
    Spec { name, summary, since: "2.0.0", deprecated: None, ..spec }
}

/// How long FT.CREATE and FT.ALTER wait for the index to scan the existing keys. A small index finishes
/// within this time, so an FT.INFO right after the command shows the index as complete.
const SCAN_WAIT_MS: u64 = 10;
/// Maximum number of keys in one propagated DEL.
const KEYS_PER_DEL: usize = 1024;

const UNKNOWN_ALIAS_TARGET: &str = "Unknown index name (or name is an alias itself)";

/// Returns the error of an alias command. Redis 8.8 has added the code.
fn alias_error(ctx: &Ctx<'_>, message: &str) -> CmdError {
    let code = if ctx.config.is_announced_at_least(8, 8) { "SEARCH_INDEX_NOT_FOUND " } else { "" };
    CmdError::text(format!("{code}{message}"))
}

fn has_index(ctx: &mut Ctx<'_>) -> bool {
    ctx.search.sync(ctx.ks);
    ctx.search.find_name(ctx.db, ctx.args.get(1)).is_some()
}

fn has_alias(ctx: &mut Ctx<'_>) -> bool {
    ctx.search.sync(ctx.ks);
    ctx.search.find_alias(ctx.db, ctx.args.get(1)).is_some()
}

/// Finishes a command that has nothing to do.
fn skip(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.reply.ok();
    Ok(Outcome::Done)
}

/// Finishes a command that has changed the catalog.
fn finish_change(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.ks.record_keyless_writes(1);
    skip(ctx)
}

fn args_from(ctx: &Ctx<'_>, first: usize) -> Definition {
    ctx.args.skip(first).iter().map(<[u8]>::to_vec).collect()
}

/// Propagates and returns `portable` in place of `original`, which are the last arguments of the command.
fn use_portable(ctx: &mut Ctx<'_>, original: &Definition, portable: Definition) -> Definition {
    if portable != *original {
        let args = ctx.args;
        let head =
            [ctx.name.as_bytes()].into_iter().chain((1..args.len() - original.len()).map(|at| args.get(at)));
        ctx.propagate_as(&Vec::from_iter(head.chain(portable.iter().map(Vec::as_slice))));
    }
    portable
}

fn create(ctx: &mut Ctx<'_>) -> CmdResult {
    let definition = args_from(ctx, 2);
    let schema = if has_index(ctx) { None } else { Some(definition::parse(&definition)?) };
    if let Some(schema) = &schema {
        if schema.flags.contains(IndexFlags::NO_FIELDS | IndexFlags::MAX_TEXT_FIELDS) && !ctx.is_applying {
            return Err(Code::Query.error("MAXTEXTFIELDS cannot be used with NOFIELDS").into());
        }
        check_fields(ctx, schema, &schema.fields)?;
    }
    let definition = use_portable(ctx, &definition, definition::to_portable(&definition));
    let id = ctx.search.create(ctx.ks, ctx.db, ctx.args.get(1), definition, ctx.config)?;
    if schema.is_some_and(|schema| schema.flags.contains(IndexFlags::SKIP_INITIAL_SCAN)) {
        return finish_change(ctx);
    }
    await_scan(ctx, id)
}

fn check_flushed(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.search.sync(ctx.ks);
    let entry = ctx.search.find_name(ctx.db, ctx.args.get(1)).and_then(|id| ctx.search.get(id));
    entry.filter(|entry| entry.is_flushed()).ok_or(SearchError::IndexExists)?;
    Ok(Outcome::Done)
}

fn check_fields(ctx: &Ctx<'_>, schema: &Schema, fields: &[Field]) -> Result<(), CmdError> {
    if ctx.is_applying {
        return Ok(());
    }
    definition::check_path_memory(schema, fields, ctx.budget)?;
    definition::check_new_fields(ctx.args.get(1), schema.key_type, fields)?;
    let max = ctx.config.search_max_dimensions;
    let is_too_large = |field: &&Field| matches!(&field.kind, FieldKind::Vector(it) if it.dimensions > max);
    match fields.iter().find(is_too_large) {
        Some(field) => Err(CmdError::text(format!(
            "SEARCH_LIMIT_OVER Field `{}` has more dimensions than search-max-dimensions allows",
            quoted(&field.name)
        ))),
        None => Ok(()),
    }
}

/// Finishes a command that has started a scan.
fn await_scan(ctx: &mut Ctx<'_>, id: IndexId) -> CmdResult {
    if ctx.is_applying {
        return finish_change(ctx);
    }
    ctx.ks.record_keyless_writes(1);
    continue_with(AwaitScan(id))
}

/// Works on the scan of an index for a short time, and then replies OK.
struct AwaitScan(IndexId);

impl Task for AwaitScan {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if build_index(ctx, self.0, Goal::Complete) == Ok(Readiness::Building) {
            return Ok(Progress::Pending);
        }
        ctx.reply.ok();
        Ok(Progress::Done)
    }

    fn timeout_ms(&self) -> Option<u64> {
        Some(SCAN_WAIT_MS)
    }

    fn has_succeeded(&self) -> bool {
        true
    }

    fn on_timeout(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        ctx.reply.ok();
        Ok(Progress::Done)
    }
}

/// The arguments of FT.ALTER.
struct Alteration {
    id: IndexId,
    skips_scan: bool,
    fields: Definition,
}

fn parse_alteration(ctx: &mut Ctx<'_>) -> Result<Alteration, CmdError> {
    let id = find_index(ctx, ctx.args.get(1), OldError::Definition)?;
    let args: Vec<_> = ctx.args.skip(2).iter().collect();
    let mut cursor = Arguments::new(&args);
    let skips_scan = cursor.take_keyword("SKIPINITIALSCAN");
    if !cursor.take_keyword("SCHEMA") {
        return Err(CmdError::new("ALTER must be followed by SCHEMA"));
    }
    if !cursor.take_keyword("ADD") {
        return Err(CmdError::new("Unknown action passed to ALTER SCHEMA"));
    }
    Ok(Alteration { id, skips_scan, fields: cursor.to_vec() })
}

fn alter(ctx: &mut Ctx<'_>) -> CmdResult {
    let Alteration { id, skips_scan, fields } = parse_alteration(ctx)?;
    let entry = index_entry(ctx, id)?;
    check_fields(ctx, entry.schema(), &definition::parse_added_fields(entry.schema(), &fields)?)?;
    let fields = use_portable(ctx, &fields, definition::to_portable_fields(&fields));
    ctx.search.alter(id, &fields)?;
    if skips_scan {
        return finish_change(ctx);
    }
    ctx.search.rescan(id);
    await_scan(ctx, id)
}

fn alter_if_missing(ctx: &mut Ctx<'_>) -> CmdResult {
    let Alteration { id, fields, .. } = parse_alteration(ctx)?;
    let name = match fields.as_slice() {
        [_, keyword, name, ..] if is_keyword(keyword, "AS") => Some(name),
        fields => fields.first(),
    };
    let schema = index_entry(ctx, id)?.schema();
    if name.is_some_and(|name| schema.field_id(name).is_some()) { skip(ctx) } else { alter(ctx) }
}

/// The treatment of the keys of a dropped index.
#[derive(Clone, Copy)]
pub(super) enum Documents {
    Keep,
    Delete,
}

impl Documents {
    /// Returns the handler that each shard of a cluster must run before the index is dropped, or `None` if
    /// the documents are kept.
    fn shard_handler(self) -> Option<DataFn> {
        matches!(self, Documents::Delete).then_some(delete_documents)
    }
}

fn drop_index_option(args: &Args<'_>) -> Option<Documents> {
    drop_option(args, Documents::Keep, "DD", Documents::Delete)
}

fn legacy_drop_option(args: &Args<'_>) -> Option<Documents> {
    drop_option(args, Documents::Delete, "KEEPDOCS", Documents::Keep)
}

/// Returns `None` if the arguments are invalid. Some clients send an empty string instead of no option.
fn drop_option(args: &Args<'_>, default: Documents, keyword: &str, named: Documents) -> Option<Documents> {
    match args.try_get(2).unwrap_or_default() {
        _ if args.len() > 3 => None,
        b"" => Some(default),
        option if is_keyword(option, keyword) => Some(named),
        option => is_keyword(option, "_FORCEKEEPDOCS").then_some(Documents::Keep),
    }
}

fn drop_index(ctx: &mut Ctx<'_>) -> CmdResult {
    remove_index(ctx, drop_index_option(&ctx.args))
}

fn legacy_drop(ctx: &mut Ctx<'_>) -> CmdResult {
    remove_index(ctx, legacy_drop_option(&ctx.args))
}

/// Completes an index whose documents a client wants to delete.
fn finish_scan(ctx: &mut Ctx<'_>, id: IndexId) -> Result<(), CmdError> {
    while !ctx.is_applying && index_entry(ctx, id)?.is_building() {
        build_index(ctx, id, Goal::Complete)?;
    }
    Ok(())
}

/// Deletes the documents of an index on one shard, and keeps the index.
fn delete_documents(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Other)?;
    finish_scan(ctx, id)?;
    let mut keys = ctx.search.document_keys(ctx.ks, id);
    keys.retain(|key| ctx.key_filter.is_none_or(|is_in_scope| is_in_scope(key)));
    ctx.propagate = Propagate::As(del_commands(ctx.config, &delete_keys(ctx.ks, ctx.db, keys)));
    Ok(Outcome::Done)
}

fn remove_index(ctx: &mut Ctx<'_>, documents: Option<Documents>) -> CmdResult {
    if ctx.args.len() > 3 {
        return Err(wrong_arity(ctx.name));
    }
    let id = find_index(ctx, ctx.args.get(1), OldError::Other)?;
    let documents = documents.ok_or_else(|| Code::Unrecognized.error("Unknown argument"))?;
    match (documents, Deletion::new(ctx, id)) {
        (Documents::Delete, Some(deletion)) => continue_with(deletion),
        _ => drop_now(ctx, id, documents),
    }
}

pub(super) fn drop_now(ctx: &mut Ctx<'_>, id: IndexId, documents: Documents) -> CmdResult {
    let name = index_entry(ctx, id)?.name().to_vec();
    let keys = match documents {
        Documents::Delete => {
            finish_scan(ctx, id)?;
            ctx.search.remove_with_documents(ctx.ks, id)
        }
        Documents::Keep => {
            ctx.search.remove(ctx.ks, id);
            Vec::new()
        }
    };
    if ctx.is_propagating() {
        ctx.propagate.extend(drop_commands(ctx.config, &name, &keys));
    }
    finish_change(ctx)
}

/// Returns the commands that propagate dropping an index and deleting `keys`. The keys are listed in DEL
/// commands, because a replica may still be building its index and may not know all the documents yet.
pub fn drop_commands(config: &Config, name: &[u8], keys: &[Vec<u8>]) -> Vec<OwnedArgs> {
    let drop = OwnedArgs::from_slices(&[b"FT._DROPINDEXIFX", name, b"_FORCEKEEPDOCS"]);
    std::iter::once(drop).chain(del_commands(config, keys)).collect()
}

/// On shards, each DEL names the keys of one slot, because a migration forwards only whole commands.
pub(super) fn del_commands(config: &Config, keys: &[Vec<u8>]) -> Vec<OwnedArgs> {
    let mut by_slot: BTreeMap<Option<u16>, Vec<&[u8]>> = BTreeMap::new();
    for key in keys {
        by_slot.entry(config.uses_slots().then(|| key_slot(key))).or_default().push(key);
    }
    let del = |chunk: &[&[u8]]| OwnedArgs::from_slices(&[&[&b"DEL"[..]], chunk].concat());
    by_slot.values().flat_map(|keys| keys.chunks(KEYS_PER_DEL)).map(del).collect()
}

fn alias_target(ctx: &mut Ctx<'_>) -> Result<IndexId, CmdError> {
    if ctx.config.is_announced_at_least(8, 0) && !ctx.config.is_announced_at_least(8, 8) {
        // Only these versions report a missing index as the other commands do.
        find_index(ctx, ctx.args.get(2), OldError::Other)?;
    }
    ctx.search.sync(ctx.ks);
    let id = ctx
        .search
        .find_name(ctx.db, ctx.args.get(2))
        .ok_or_else(|| alias_error(ctx, UNKNOWN_ALIAS_TARGET))?;
    if has_index(ctx) && !ctx.is_applying {
        return Err(CmdError::new("SEARCH_ALIAS_CONFLICT Alias conflicts with an existing index name"));
    }
    Ok(id)
}

fn alias_add(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = alias_target(ctx)?;
    ctx.search.add_alias(id, ctx.args.get(1))?;
    finish_change(ctx)
}

fn alias_update(ctx: &mut Ctx<'_>) -> CmdResult {
    alias_target(ctx)?;
    ctx.search.remove_alias(ctx.db, ctx.args.get(1));
    alias_add(ctx)
}

fn alias_del(ctx: &mut Ctx<'_>) -> CmdResult {
    let is_index = has_index(ctx);
    if ctx.search.remove_alias(ctx.db, ctx.args.get(1)) {
        return finish_change(ctx);
    }
    if is_index {
        return Err(alias_error(ctx, "Alias does not belong to provided spec"));
    }
    Err(CmdError::new("Alias does not exist"))
}

fn alias_list(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.search.sync(ctx.ks);
    let entry = ctx.search.find_name(ctx.db, ctx.args.get(1)).and_then(|id| ctx.search.get(id));
    let aliases = entry.ok_or_else(|| alias_error(ctx, UNKNOWN_ALIAS_TARGET))?.aliases();
    ctx.reply.set(aliases.len());
    for alias in aliases {
        ctx.reply.bulk(alias);
    }
    Ok(Outcome::Done)
}

fn list(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() == 2 && is_keyword(ctx.args.get(1), "dictionaries") {
        ctx.reply.set(ctx.search.dictionaries.iter().len());
        for (name, _) in ctx.search.dictionaries.iter() {
            ctx.reply.bulk(name);
        }
        return Ok(Outcome::Done);
    }
    if ctx.args.len() > 1 {
        return Err(wrong_arity(ctx.name));
    }
    ctx.search.sync(ctx.ks);
    let entries: Vec<_> = ctx.search.iter().filter(|entry| entry.db() == ctx.db).collect();
    ctx.reply.set(entries.len());
    for entry in &entries {
        ctx.reply.status(&super::info::escape_line_breaks(entry.name()));
    }
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_documents_are_logged_by_slot_on_shards_only() {
        let keys = ["{a}1", "{b}1", "{a}2"].map(Vec::from);
        let logged = |cluster_enabled| {
            let commands = del_commands(&Config { cluster_enabled, ..Config::default() }, &keys);
            Vec::from_iter(commands.iter().map(|del| Vec::from_iter(del.as_args().iter()).join(&b' ')))
        };
        assert_eq!(logged(true), ["DEL {b}1", "DEL {a}1 {a}2"].map(Vec::from));
        assert_eq!(logged(false), [Vec::from("DEL {a}1 {b}1 {a}2")]);
    }
}
