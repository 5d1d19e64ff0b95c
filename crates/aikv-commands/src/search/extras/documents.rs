//! FT.GET, FT.MGET and FT.DEL, which date from RediSearch 1, where an index owned its documents. These
//! commands take keys as arguments, so a cluster routes them by key, like ordinary commands.

use crate::search::{OldError, READ_ACL, READS_INDEX, WRITE_ACL, WRITES_INDEX, find_index};
use aikv_db::budget::BYTES_PER_STEP;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::error::{CmdError, CmdResult, wrong_arity};
use aikv_db::command::spec::{Deprecated, Spec, access, key, range};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::keyspace::DeleteReason;
use aikv_db::keyspace::change_log::event;
use aikv_db::search::{IndexId, JsonFormat, ReturnedField};
use aikv_search::schema::KeyType;

const GET: Spec = Spec {
    name: "ft.get",
    acl: READ_ACL,
    arity: 3,
    keys: &[key(2, access::RO | access::ACCESS)],
    summary: "Returns the fields of a hash, if the hash is a document of an index.",
    complexity: "O(N) where N is the number of fields",
    usage: "index key",
    deprecated: Some(Deprecated { since: "2.0.0", replaced_by: "`HGETALL`" }),
    cluster_scope: ClusterScope::Node,
    ..READS_INDEX
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (GET, get),
    (
        Spec {
            name: "ft.mget",
            arity: -3,
            keys: &[range(2, -1, 1, access::RO | access::ACCESS)],
            summary: "Returns the fields of each hash that is a document of an index.",
            usage: "index key [key ...]",
            ..GET
        },
        mget,
    ),
    (
        Spec {
            name: "ft.del",
            acl: WRITE_ACL,
            arity: -3,
            keys: &[key(2, access::RM | access::DELETE)],
            summary: "Deletes a key, which also removes it from all indexes.",
            complexity: "That of DEL",
            usage: "index key [DD]",
            deprecated: Some(Deprecated { since: "2.0.0", replaced_by: "`DEL`" }),
            cluster_scope: ClusterScope::Node,
            ..WRITES_INDEX
        },
        del,
    ),
];

fn get(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Document)?;
    reply_document(ctx, id, ctx.args.get(2))?;
    Ok(Outcome::Done)
}

fn mget(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Other)?;
    ctx.reply.array(ctx.args.len() - 2);
    (2..ctx.args.len()).try_for_each(|at| reply_document(ctx, id, ctx.args.get(at)))?;
    Ok(Outcome::Done)
}

/// Returns `None` if the key holds no document. As in Redis, returns an empty list for a JSON document.
fn load_fields(ctx: &Ctx<'_>, id: IndexId, key: &[u8]) -> Option<Vec<ReturnedField>> {
    let entry = ctx.search.get(id)?;
    let document = entry.document(ctx.ks, key)?;
    let mut fields = match entry.schema().key_type {
        KeyType::Hash => document.load_all(JsonFormat::FirstValue),
        KeyType::Json => Vec::new(),
    };
    fields.retain(|field| !entry.schema().is_metadata_field(&field.name));
    Some(fields)
}

fn reply_document(ctx: &mut Ctx<'_>, id: IndexId, key: &[u8]) -> Result<(), CmdError> {
    let is_indexed = ctx.budget.without_counting_memory(|| ctx.search.has_indexed(ctx.ks, id, key))?;
    let Some(fields) = is_indexed.then(|| load_fields(ctx, id, key)).flatten() else {
        ctx.reply.null();
        return Ok(());
    };
    ctx.reply.array(2 * fields.len());
    for ReturnedField { name, value } in fields {
        let value = value.unwrap_or_default();
        ctx.budget.charge(1 + (name.len() + value.len()) / BYTES_PER_STEP)?;
        ctx.reply.bulk(&name);
        ctx.reply.bulk(&value);
    }
    Ok(())
}

/// As in Redis, the key need not belong to the index, and the DD option has no effect.
fn del(ctx: &mut Ctx<'_>) -> CmdResult {
    if ctx.args.len() > 4 {
        return Err(wrong_arity(ctx.name));
    }
    find_index(ctx, ctx.args.get(1), OldError::Document)?;
    let key = ctx.key(2);
    let is_removed = ctx.ks.remove(ctx.db, key, DeleteReason::User);
    if is_removed {
        ctx.ks.record_write(ctx.db, key.bytes, event::DEL);
        ctx.propagate_as(&[b"DEL", key.bytes]);
    }
    ctx.reply.int(is_removed.into());
    Ok(Outcome::Done)
}
