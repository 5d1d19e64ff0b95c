//! HIMPORT: a client declares a list of hash fields once and then sends only values. Field sets are private
//! to the connection. The resulting hashes are ordinary hashes.

use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::fieldsets::DuplicateField;
use aikv_commands::set_fields;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec, access, key};
use aikv_db::command::{Ctx, Outcome, Propagate};
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::keyspace::{DeleteReason, HashedKey};
use aikv_db::resp::OwnedArgs;
use aikv_db::value::{ValueType, entry_type};

const HIMPORT: Spec = Spec { group: "hash", acl: Acl::HASH, since: "8.10.0", ..SPEC };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "himport",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "A container for commands that create hashes from prepared field sets.",
            complexity: "Depends on subcommand.",
            ..HIMPORT
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "himport|prepare",
            arity: -4,
            flags: Flags::DENYOOM,
            summary: "Prepares a named field set for this connection.",
            complexity: "O(N log N) for N fields.",
            usage: "fieldset-name field [field ...]",
            ..HIMPORT
        },
        ServerHandler::Server(prepare),
    ),
    (
        Spec {
            name: "himport|set",
            arity: -5,
            flags: Flags::WRITE.with(Flags::DENYOOM),
            keys: &[key(2, access::OW | access::UPDATE)],
            summary: "Creates or replaces a hash from a prepared field set and its values.",
            complexity: "O(N) for N fields.",
            usage: "key fieldset-name value [value ...]",
            ..HIMPORT
        },
        ServerHandler::Server(set),
    ),
    (
        Spec {
            name: "himport|discard",
            arity: 3,
            summary: "Discards a prepared field set.",
            usage: "fieldset-name",
            ..HIMPORT
        },
        ServerHandler::Server(|ctx| {
            let found = ctx.client.fieldsets.as_mut().is_some_and(|sets| sets.remove(ctx.args.get(2)));
            ctx.client.reply.int(i64::from(found));
            Ok(Outcome::Done)
        }),
    ),
    (
        Spec {
            name: "himport|discardall",
            arity: 2,
            summary: "Discards all prepared field sets.",
            complexity: "O(N) for N field sets.",
            ..HIMPORT
        },
        ServerHandler::Server(|ctx| {
            let sets = ctx.client.fieldsets.take();
            ctx.client.reply.len_int(sets.map_or(0, |sets| sets.len()));
            Ok(Outcome::Done)
        }),
    ),
];

const DUPLICATE: CmdError = CmdError::new("ERR duplicate field name in fieldset");
const NO_FIELDSET: CmdError = CmdError::new("ERR no such fieldset");
const MISMATCH: CmdError = CmdError::new("ERR value count does not match fieldset field count");

fn prepare(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (name, fields) = (ctx.args.get(2), ctx.args.skip(3).iter().collect::<Vec<_>>());
    let sets = ctx.client.fieldsets.get_or_insert_default();
    sets.add(name, &fields).map_err(|DuplicateField| DUPLICATE)?;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn set(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (server, client, args) = (&mut *ctx.server, &mut *ctx.client, ctx.args);
    let (db, key) = (client.db, HashedKey::new(args.get(2)));
    if server.keyspace.write(db, key).is_some_and(|entry| entry_type(&entry) != ValueType::Hash) {
        return Err(error::WRONG_TYPE);
    }
    let sets = client.fieldsets.as_ref();
    let fields = sets.and_then(|sets| sets.get(args.get(3))).ok_or(NO_FIELDSET)?;
    if fields.len() != args.len() - 4 {
        return Err(MISMATCH);
    }
    let mut hset = OwnedArgs::from_slices(&[b"HSET", key.bytes]);
    for (i, field) in fields.iter().enumerate() {
        hset.push(field);
        hset.push_from(&args, 4 + i);
    }
    let is_blessed = server.keyspace.is_blessed(db, key);
    let replaced = server.keyspace.remove(db, key, DeleteReason::Server);
    let (keyspace, reply) = (&mut server.keyspace, &mut client.reply);
    set_fields(&mut Ctx::new(
        keyspace,
        &mut server.search,
        db,
        hset.as_args(),
        reply,
        &server.config,
        &server.budget,
        "hset",
    ))?;
    let removal = replaced.then(|| OwnedArgs::from_slices(&[b"DEL", key.bytes]));
    let blessing = is_blessed.then(|| OwnedArgs::from_slices(&bless_command(key.bytes)));
    server.keyspace.set_blessed(db, key, is_blessed);
    ctx.propagate = Propagate::As(removal.into_iter().chain([hset]).chain(blessing).collect());
    client.reply.ok();
    Ok(Outcome::Done)
}
