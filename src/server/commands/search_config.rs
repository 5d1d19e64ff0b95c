//! FT.CONFIG, the older interface to the `search-*` options. It uses the names of RediSearch 2, such as
//! `ON_TIMEOUT` for `search-on-timeout`.

use crate::server::settings::options::{check_scope, replicate_options};
use crate::server::{ServerCtx, ServerHandler};
use aikv_commands::SEARCH;
use aikv_config::{IMMUTABLE, OldOption, TomlValue};
use aikv_db::command::Outcome;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Deprecated, Flags, Scope, Spec};
use aikv_db::resp::{Proto, Reply};
use aikv_sys::util::num::parse_i64;

const ADMIN: Spec = Spec {
    scope: Some(Scope::Cluster),
    flags: SEARCH.flags.with(Flags::ADMIN).with(Flags::NOSCRIPT),
    acl: Acl::SEARCH.with(Acl::ADMIN),
    ..SEARCH
};
const USE_CONFIG_GET: Option<Deprecated> = Some(Deprecated { since: "8.0.0", replaced_by: "`CONFIG GET`" });

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "ft.config",
            arity: -2,
            flags: SEARCH.flags.with(Flags::CONTAINER),
            summary: "A container for the commands that configure search.",
            complexity: "Depends on subcommand.",
            ..ADMIN
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "ft.config|get",
            arity: 3,
            summary: "Returns the value of one search option, or of all for `*`.",
            usage: "option",
            deprecated: USE_CONFIG_GET,
            ..ADMIN
        },
        ServerHandler::Server(|ctx| list(ctx, Detail::Value)),
    ),
    (
        Spec {
            name: "ft.config|help",
            arity: 3,
            summary: "Returns the description and the value of one search option, or of all for `*`.",
            usage: "option",
            deprecated: USE_CONFIG_GET,
            ..ADMIN
        },
        ServerHandler::Server(|ctx| list(ctx, Detail::Description)),
    ),
    (
        Spec {
            name: "ft.config|set",
            arity: 4,
            summary: "Sets a search option.",
            usage: "option value",
            deprecated: Some(Deprecated { since: "8.0.0", replaced_by: "`CONFIG SET`" }),
            ..ADMIN
        },
        ServerHandler::Server(set),
    ),
];

fn old_options() -> Vec<OldOption> {
    OldOption::with_prefix("search-")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    Value,
    Description,
}

fn list(ctx: &mut ServerCtx<'_>, detail: Detail) -> CmdResult {
    let wanted = ctx.args.get(2);
    let mut options = old_options();
    options.retain(|option| wanted == b"*" || is_keyword(wanted, &option.name));
    let reply = &mut ctx.client.reply;
    match reply.proto {
        Proto::Resp2 => reply.array(options.len()),
        Proto::Resp3 => reply.map(options.len()),
    }
    for option in options {
        let value = match option.spec.value(&ctx.server.config).literal() {
            TomlValue::Bool(is_set) => is_set.to_string(),
            _ => option.spec.value(&ctx.server.config).text(),
        };
        write_option(reply, &option, &value, detail);
    }
    Ok(Outcome::Done)
}

fn write_option(reply: &mut Reply, option: &OldOption, value: &str, detail: Detail) {
    if reply.proto == Proto::Resp2 {
        reply.array(if detail == Detail::Description { 5 } else { 2 });
    }
    reply.simple(&option.name);
    if detail == Detail::Description {
        if reply.proto == Proto::Resp3 {
            reply.map(2);
        }
        reply.simple("Description");
        reply.simple(option.spec.doc.concat().trim());
        reply.simple("Value");
    }
    match value {
        "" => reply.null(),
        _ if option.is_unlimited(value) => reply.bulk_str("unlimited"),
        _ => reply.bulk_str(value),
    }
}

fn set(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let found = old_options().into_iter().find(|option| is_keyword(ctx.args.get(2), &option.name));
    let option = found.ok_or(CmdError::new("SEARCH_OPTION_INVALID Invalid option"))?;
    let (name, spec) = (&option.name, option.spec);
    if spec.has(IMMUTABLE) {
        return Err(CmdError::new("SEARCH_OPTION_BAD Not modifiable at runtime"));
    }
    check_scope(ctx, &[spec])?;
    let number = parse_i64(ctx.args.get(3));
    let value = option.convert(ctx.args.get(3));
    let is_numeric = parse_i64(spec.value(&ctx.server.config).text().as_bytes()).is_some();
    // Search options are read where they are used, so there is no hook to run.
    ctx.server.config.set(&[(spec.name.as_bytes(), value)]).map_err(|_| match number {
        _ if !is_numeric => CmdError::text(format!("SEARCH_VALUE_BAD Invalid {name} value")),
        Some(_) => CmdError::new("SEARCH_PARSE_ARGS Value is outside acceptable bounds"),
        None => CmdError::new("SEARCH_PARSE_ARGS Could not convert argument to expected type"),
    })?;
    replicate_options(ctx, &[spec]);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}
