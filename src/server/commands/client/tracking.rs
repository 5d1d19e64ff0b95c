//! The CLIENT subcommands for client-side caching: TRACKING, CACHING, TRACKINGINFO and GETREDIR. The state is
//! in the `tracking` module, and invalidations are sent in `server::notify::tracking`.

use crate::server::effects::Effects;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::tracking::{PrefixOverlap, Tracker, TrackingMode, TrackingOptions};
use aikv_db::client_id::ClientId;
use aikv_db::command::Outcome;
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec};

const BASE_SPEC: Spec = Spec {
    flags: Flags::NOSCRIPT.with(Flags::LOADING).with(Flags::STALE).with(Flags::KEEPS_CACHING),
    acl: Acl::CONNECTION,
    group: "connection",
    since: "6.0.0",
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "client|caching",
            arity: 3,
            summary: "Controls whether the keys of the next command are tracked (OPTIN and OPTOUT modes).",
            usage: "<YES | NO>",
            ..BASE_SPEC
        },
        ServerHandler::Server(caching),
    ),
    (
        Spec {
            name: "client|getredir",
            arity: 2,
            summary: "Returns the ID of the client that receives the connection's invalidations.",
            ..BASE_SPEC
        },
        ServerHandler::Server(getredir),
    ),
    (
        Spec {
            name: "client|tracking",
            arity: -3,
            summary: "Enables or disables invalidation messages for client-side caching.",
            complexity: "O(1). Some options may introduce additional complexity.",
            usage: "<ON | OFF> [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] \
                    [OPTOUT] [NOLOOP]",
            ..BASE_SPEC
        },
        ServerHandler::Server(tracking),
    ),
    (
        Spec {
            name: "client|trackinginfo",
            arity: 2,
            since: "6.2.0",
            summary: "Returns the tracking status of the connection.",
            ..BASE_SPEC
        },
        ServerHandler::Server(trackinginfo),
    ),
];

const NOT_TRACKING: CmdError = CmdError::new(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode \
     enabled",
);
const NOT_OPTIN: CmdError =
    CmdError::new("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.");
const NOT_OPTOUT: CmdError =
    CmdError::new("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.");

fn caching(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let tracker = ctx.server.tracking.get_mut(ctx.client.id).ok_or(NOT_TRACKING)?;
    let (mode, wrong_mode) = match ctx.args.get(2) {
        arg if is_keyword(arg, "yes") => (TrackingMode::OptIn, NOT_OPTIN),
        arg if is_keyword(arg, "no") => (TrackingMode::OptOut, NOT_OPTOUT),
        _ => return Err(error::SYNTAX),
    };
    if tracker.mode != mode {
        return Err(wrong_mode);
    }
    tracker.caching = true;
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn getredir(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let tracker = ctx.server.tracking.get(ctx.client.id);
    ctx.client.reply.int(tracker.map_or(-1, Tracker::reported_redirect));
    Ok(Outcome::Done)
}

fn trackinginfo(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let tracker = ctx.server.tracking.get(ctx.client.id);
    let mut flags = vec![if tracker.is_some() { "on" } else { "off" }];
    if let Some(tracker) = tracker {
        let (mode_flag, caching_flag) = match tracker.mode {
            TrackingMode::Default => (None, None),
            TrackingMode::Broadcast => (Some("bcast"), None),
            TrackingMode::OptIn => (Some("optin"), Some("caching-yes")),
            TrackingMode::OptOut => (Some("optout"), Some("caching-no")),
        };
        flags.extend(mode_flag);
        flags.extend(caching_flag.filter(|_| tracker.caching));
        flags.extend(tracker.noloop.then_some("noloop"));
        flags.extend(tracker.redirect_broken.then_some("broken_redirect"));
    }
    let reply = &mut ctx.client.reply;
    reply.map(3);
    reply.bulk_str("flags");
    reply.set(flags.len());
    for flag in &flags {
        reply.bulk_str(flag);
    }
    reply.bulk_str("redirect");
    reply.int(tracker.map_or(-1, Tracker::reported_redirect));
    reply.bulk_str("prefixes");
    reply.array(tracker.map_or(0, |t| t.prefixes().len()));
    for prefix in tracker.iter().flat_map(|t| t.prefixes()) {
        reply.bulk(prefix);
    }
    Ok(Outcome::Done)
}

/// The arguments that follow ON or OFF.
#[derive(Default)]
struct TrackingArgs {
    redirect: Option<ClientId>,
    bcast: bool,
    optin: bool,
    optout: bool,
    noloop: bool,
    prefixes: Vec<Box<[u8]>>,
}

const REDIRECT_TWICE: CmdError = CmdError::new("ERR A client can only redirect to a single other client");
const REDIRECT_UNKNOWN: CmdError = CmdError::new("ERR The client ID you want redirect to does not exist");
const PREFIX_WITHOUT_BCAST: CmdError = CmdError::new("ERR PREFIX option requires BCAST mode to be enabled");
const SWITCHES_BCAST: CmdError = CmdError::new(
    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling \
     it with a different mode.",
);
const OPT_WITH_BCAST: CmdError = CmdError::new("ERR OPTIN and OPTOUT are not compatible with BCAST");
const OPTIN_AND_OPTOUT: CmdError = CmdError::new("ERR You can't specify both OPTIN mode and OPTOUT mode");
const SWITCHES_OPT: CmdError = CmdError::new(
    "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling \
     it with a different mode.",
);

fn parse(ctx: &ServerCtx<'_>) -> Result<TrackingArgs, CmdError> {
    let mut args = TrackingArgs::default();
    let mut cursor = ArgCursor::new(ctx.args, 3);
    while !cursor.is_done() {
        if cursor.remaining() > 1 && cursor.take_keyword("redirect") {
            if args.redirect.is_some() {
                return Err(REDIRECT_TWICE);
            }
            let id = ClientId::new(cursor.int()? as u64);
            if ctx.server.clients.index_of(id).is_none() {
                return Err(REDIRECT_UNKNOWN);
            }
            args.redirect = Some(id);
        } else if cursor.remaining() > 1 && cursor.take_keyword("prefix") {
            args.prefixes.push(cursor.take()?.into());
        } else {
            let flag = match cursor.take()? {
                arg if is_keyword(arg, "bcast") => &mut args.bcast,
                arg if is_keyword(arg, "optin") => &mut args.optin,
                arg if is_keyword(arg, "optout") => &mut args.optout,
                arg if is_keyword(arg, "noloop") => &mut args.noloop,
                _ => return Err(error::SYNTAX),
            };
            *flag = true;
        }
    }
    Ok(args)
}

fn tracking(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let args = parse(ctx)?;
    match ctx.args.get(2) {
        arg if is_keyword(arg, "on") => enable(ctx, args)?,
        arg if is_keyword(arg, "off") => {
            let mut effects = Effects::default();
            ctx.server.notifier().end_tracking(ctx.client, &mut effects);
            ctx.server.apply_effects(effects);
        }
        _ => return Err(error::SYNTAX),
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// Returns the requested mode after validating it. `old` is the client's current mode, if it is tracking.
fn requested_mode(args: &TrackingArgs, old: Option<TrackingMode>) -> Result<TrackingMode, CmdError> {
    if !args.bcast && !args.prefixes.is_empty() {
        return Err(PREFIX_WITHOUT_BCAST);
    }
    if old.is_some_and(|old| (old == TrackingMode::Broadcast) != args.bcast) {
        return Err(SWITCHES_BCAST);
    }
    if args.bcast && (args.optin || args.optout) {
        return Err(OPT_WITH_BCAST);
    }
    let mode = match (args.bcast, args.optin, args.optout) {
        (true, ..) => TrackingMode::Broadcast,
        (_, true, true) => return Err(OPTIN_AND_OPTOUT),
        (_, true, false) => TrackingMode::OptIn,
        (_, false, true) => TrackingMode::OptOut,
        (_, false, false) => TrackingMode::Default,
    };
    if matches!(
        (old, mode),
        (Some(TrackingMode::OptIn), TrackingMode::OptOut) | (Some(TrackingMode::OptOut), TrackingMode::OptIn)
    ) {
        return Err(SWITCHES_OPT);
    }
    Ok(mode)
}

fn enable(ctx: &mut ServerCtx<'_>, args: TrackingArgs) -> Result<(), CmdError> {
    let (server, client) = (&mut *ctx.server, &mut *ctx.client);
    let mode = requested_mode(&args, server.tracking.get(client.id).map(|t| t.mode))?;
    let TrackingArgs { redirect, noloop, prefixes, .. } = args;
    server
        .tracking
        .enable(client.id, TrackingOptions { mode, noloop, redirect, prefixes })
        .map_err(overlap)?;
    client.flags.is_tracking = true;
    server.refresh_derived_state();
    Ok(())
}

fn overlap(overlap: PrefixOverlap) -> CmdError {
    let (prefix, which, other) = match &overlap {
        PrefixOverlap::Existing { new, existing } => (new, &b"an existing prefix"[..], existing),
        PrefixOverlap::Provided { first, second } => (first, &b"another provided prefix"[..], second),
    };
    let suffix = b"'. Prefixes for a single client must not overlap.";
    CmdError::text([b"ERR Prefix '", &**prefix, b"' overlaps with ", which, b" '", other, suffix].concat())
}
