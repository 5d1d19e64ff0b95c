//! The pub/sub commands: the SUBSCRIBE and UNSUBSCRIBE variants, PUBLISH and PUBSUB. Subscriptions are stored
//! in the `pubsub` module, and messages are delivered in `server::notify`.

use crate::server::notify::names_key;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::client::AdmissionFlags;
use aikv_clients::client::push::INVALIDATE_CHANNEL;
use aikv_clients::pubsub::SubscriptionKind;
use aikv_cluster::message::PublishedMessage;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, ChannelArgs, Flags, KeySpec, SPEC, Spec, access, key, range};
use aikv_db::command::{Outcome, Propagate};
use aikv_db::resp::request_len;
use aikv_db::stats::slots::SlotUsage;
use aikv_sys::util::hash_slot::key_slot;

const SUBSCRIBE_FLAGS: Flags = Flags::PUBSUB
    .with(Flags::NOSCRIPT)
    .with(Flags::LOADING)
    .with(Flags::STALE)
    .with(Flags::PUBSUB_OK)
    .with(Flags::PUSH_REPLY);
const PUBLISH_FLAGS: Flags =
    Flags::PUBSUB.with(Flags::LOADING).with(Flags::STALE).with(Flags::FAST).with(Flags::MAY_REPLICATE);
const QUERY_FLAGS: Flags = Flags::PUBSUB.with(Flags::LOADING).with(Flags::STALE);
const BASE_SPEC: Spec = Spec { flags: QUERY_FLAGS, group: "pubsub", since: "2.8.0", ..SPEC };
/// Shard channels are not keys, but cluster routing treats them like keys.
const SHARD_CHANNELS: &[KeySpec] = &[range(1, -1, 1, access::NOT_KEY)];

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "subscribe",
            arity: -2,
            flags: SUBSCRIBE_FLAGS.with(Flags::DENYOOM),
            channels: ChannelArgs::All,
            since: "2.0.0",
            summary: "Subscribes to channels.",
            complexity: "O(N) where N is the number of channels to subscribe to.",
            usage: "channel [channel ...]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| subscribe(ctx, SubscriptionKind::Channel)),
    ),
    (
        Spec {
            name: "psubscribe",
            arity: -2,
            flags: SUBSCRIBE_FLAGS.with(Flags::DENYOOM),
            channels: ChannelArgs::Patterns,
            since: "2.0.0",
            summary: "Subscribes to channels that match patterns.",
            complexity: "O(N) where N is the number of patterns to subscribe to.",
            usage: "pattern [pattern ...]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| subscribe(ctx, SubscriptionKind::Pattern)),
    ),
    (
        Spec {
            name: "ssubscribe",
            arity: -2,
            flags: SUBSCRIBE_FLAGS.with(Flags::DENYOOM),
            keys: SHARD_CHANNELS,
            channels: ChannelArgs::All,
            since: "7.0.0",
            summary: "Subscribes to shard channels.",
            complexity: "O(N) where N is the number of shard channels to subscribe to.",
            usage: "shardchannel [shardchannel ...]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| subscribe(ctx, SubscriptionKind::Shard)),
    ),
    (
        Spec {
            name: "unsubscribe",
            arity: -1,
            flags: SUBSCRIBE_FLAGS,
            since: "2.0.0",
            summary: "Unsubscribes from the named channels, or from all.",
            complexity: "O(N) where N is the number of channels to unsubscribe.",
            usage: "[channel [channel ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| unsubscribe(ctx, SubscriptionKind::Channel)),
    ),
    (
        Spec {
            name: "punsubscribe",
            arity: -1,
            flags: SUBSCRIBE_FLAGS,
            since: "2.0.0",
            summary: "Unsubscribes from the named patterns, or from all.",
            complexity: "O(N) where N is the number of patterns to unsubscribe.",
            usage: "[pattern [pattern ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| unsubscribe(ctx, SubscriptionKind::Pattern)),
    ),
    (
        Spec {
            name: "sunsubscribe",
            arity: -1,
            flags: SUBSCRIBE_FLAGS.with(Flags::NOT_ROUTED),
            keys: SHARD_CHANNELS,
            since: "7.0.0",
            summary: "Unsubscribes from the named shard channels, or from all.",
            complexity: "O(N) where N is the number of shard channels to unsubscribe.",
            usage: "[shardchannel [shardchannel ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| unsubscribe(ctx, SubscriptionKind::Shard)),
    ),
    (
        Spec {
            name: "publish",
            arity: 3,
            flags: PUBLISH_FLAGS,
            channels: ChannelArgs::First,
            since: "2.0.0",
            summary: "Sends a message to the subscribers of a channel.",
            complexity: "O(N+M) where N is the number of clients subscribed to the receiving channel and M \
                         is the total number of subscribed patterns (by any client).",
            usage: "channel message",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| publish(ctx, SubscriptionKind::Channel)),
    ),
    (
        Spec {
            name: "spublish",
            arity: 3,
            flags: PUBLISH_FLAGS,
            keys: &[key(1, access::NOT_KEY)],
            channels: ChannelArgs::First,
            since: "7.0.0",
            summary: "Sends a message to the subscribers of a shard channel.",
            complexity: "O(N) where N is the number of clients subscribed to the receiving shard channel.",
            usage: "shardchannel message",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| publish(ctx, SubscriptionKind::Shard)),
    ),
    (
        Spec {
            name: "pubsub",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "Inspects channels and their subscribers.",
            complexity: "Depends on subcommand.",
            ..BASE_SPEC
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "pubsub|channels",
            arity: -2,
            summary: "Lists the channels that have subscribers.",
            complexity: "O(N) where N is the number of active channels, and assuming constant time pattern \
                         matching (relatively short channels and patterns)",
            usage: "[pattern]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| channels(ctx, SubscriptionKind::Channel)),
    ),
    (
        Spec {
            name: "pubsub|numpat",
            arity: 2,
            summary: "Counts the patterns that have subscribers.",
            ..BASE_SPEC
        },
        ServerHandler::Server(numpat),
    ),
    (
        Spec {
            name: "pubsub|numsub",
            arity: -2,
            summary: "Counts the subscribers of channels.",
            complexity: "O(N) for the NUMSUB subcommand, where N is the number of requested channels",
            usage: "[channel [channel ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| numsub(ctx, SubscriptionKind::Channel)),
    ),
    (
        Spec {
            name: "pubsub|shardchannels",
            arity: -2,
            since: "7.0.0",
            summary: "Lists the shard channels that have subscribers.",
            complexity: "O(N) where N is the number of active shard channels, and assuming constant time \
                         pattern matching (relatively short shard channels).",
            usage: "[pattern]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| channels(ctx, SubscriptionKind::Shard)),
    ),
    (
        Spec {
            name: "pubsub|shardnumsub",
            arity: -2,
            since: "7.0.0",
            summary: "Counts the subscribers of shard channels.",
            complexity: "O(N) for the SHARDNUMSUB subcommand, where N is the number of requested shard \
                         channels",
            usage: "[shardchannel [shardchannel ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(|ctx| numsub(ctx, SubscriptionKind::Shard)),
    ),
    (
        Spec {
            name: "pubsub|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            acl: Acl(0),
            since: "6.2.0",
            summary: "Returns help for the subcommands.",
            ..BASE_SPEC
        },
        ServerHandler::Server(help),
    ),
];

/// Returns the labels of the subscribe and unsubscribe confirmations.
fn reply_labels(kind: SubscriptionKind) -> (&'static str, &'static str) {
    match kind {
        SubscriptionKind::Channel => ("subscribe", "unsubscribe"),
        SubscriptionKind::Pattern => ("psubscribe", "punsubscribe"),
        SubscriptionKind::Shard => ("ssubscribe", "sunsubscribe"),
    }
}

/// SSUBSCRIBE is rejected in a transaction, where each command must have exactly one reply.
const DENY_BLOCKING: CmdError = CmdError::new("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client");
const LACKS_MESSAGES: CmdError = CmdError::new(
    "ERR This standby does not get the messages that are published on its source. Subscribe on the source",
);

/// Returns true for a channel or pattern of keyspace events or invalidations, which follow from the writes.
fn follows_writes(name: &[u8]) -> bool {
    name.starts_with(b"__key") || name.starts_with(b"__subkey") || name == INVALIDATE_CHANNEL
}

fn subscribe(ctx: &mut ServerCtx<'_>, kind: SubscriptionKind) -> CmdResult {
    // SUBSCRIBE and PSUBSCRIBE remain allowed in transactions for backward compatibility.
    if kind == SubscriptionKind::Shard && ctx.server.unit.deny_blocking {
        return Err(DENY_BLOCKING);
    }
    if ctx.server.cluster.standby_state().lacks_messages() && !ctx.args.iter().skip(1).all(follows_writes) {
        return Err(LACKS_MESSAGES);
    }
    let (client, registry) = (&mut *ctx.client, &mut ctx.server.pubsub);
    let subscriptions = client.subscriptions.get_or_insert_default();
    for name in ctx.args.iter().skip(1) {
        registry.subscribe(subscriptions, client.index, kind, name);
        client.reply.push(3);
        client.reply.bulk_str(reply_labels(kind).0);
        client.reply.bulk(name);
        client.reply.len_int(subscriptions.reply_count(kind));
    }
    client.set_check(AdmissionFlags::SUBSCRIBED, true);
    ctx.server.refresh_change_observers();
    Ok(Outcome::Done)
}

fn unsubscribe(ctx: &mut ServerCtx<'_>, kind: SubscriptionKind) -> CmdResult {
    let (client, registry) = (&mut *ctx.client, &mut ctx.server.pubsub);
    let subscriptions = client.subscriptions.get_or_insert_default();
    let mut confirm = |name: Option<&[u8]>, count: usize| {
        client.reply.push(3);
        client.reply.bulk_str(reply_labels(kind).1);
        match name {
            Some(name) => client.reply.bulk(name),
            None => client.reply.null(),
        }
        client.reply.len_int(count);
    };
    if ctx.args.len() > 1 {
        for name in ctx.args.iter().skip(1) {
            registry.unsubscribe(subscriptions, client.index, kind, name);
            confirm(Some(name), subscriptions.reply_count(kind));
        }
    } else if subscriptions.len(kind) == 0 {
        confirm(None, subscriptions.reply_count(kind));
    } else {
        let names: Vec<_> = subscriptions.iter(kind).cloned().collect();
        for name in names {
            registry.unsubscribe(subscriptions, client.index, kind, &name);
            confirm(Some(&name), subscriptions.reply_count(kind));
        }
    }
    if subscriptions.is_empty() {
        client.subscriptions = None;
        client.set_check(AdmissionFlags::SUBSCRIBED, false);
    }
    ctx.server.refresh_change_observers();
    Ok(Outcome::Done)
}

fn publish(ctx: &mut ServerCtx<'_>, kind: SubscriptionKind) -> CmdResult {
    if !ctx.server.keyspace.changes.is_empty() {
        // Send pending keyspace events first, so that subscribers see events and messages in order.
        ctx.server.notify_pending_changes();
    }
    let receivers =
        ctx.server.notifier().publish_from_client(ctx.client, kind, ctx.args.get(1), ctx.args.get(2));
    ctx.client.reply.len_int(receivers);
    if let Some(node) = ctx.server.cluster.node_mut() {
        // Forward the message directly to the other nodes. If it went through the Raft log, each shard member
        // would publish it again.
        let message = PublishedMessage { channel: ctx.args.get(1), text: ctx.args.get(2) };
        if ctx.server.unit.is_transaction_or_script() {
            ctx.server.unit.messages.defer_for_nodes(kind, message);
        } else {
            node.publish_to_nodes(kind, message);
        }
        if kind == SubscriptionKind::Shard && ctx.server.config.cluster_slot_stats_enabled.is_tracking() {
            // Each `smessage` is as long as the SPUBLISH request.
            let bytes_out = (receivers * request_len(ctx.args.iter())) as u64;
            let usage = SlotUsage { bytes_out, ..SlotUsage::default() };
            ctx.server.stats.slots.record(key_slot(ctx.args.get(1)), usage);
        }
    } else if ctx.server.replication.has_recent_replicas(
        &ctx.server.repl_stream,
        &ctx.server.config,
        ctx.server.time.now,
    ) && ctx.server.persistence.aof.failure().is_none()
    {
        // Propagate the message for the subscribers on replicas. Do not propagate it after an AOF failure:
        // propagated messages also go to the AOF, and would accumulate in memory while the AOF cannot be
        // written.
        ctx.propagate = Propagate::Always;
    }
    Ok(Outcome::Done)
}

fn channels(ctx: &mut ServerCtx<'_>, kind: SubscriptionKind) -> CmdResult {
    if ctx.args.len() > 3 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let (pattern, budget) = (ctx.args.try_get(2), &ctx.server.budget);
    let hides_keys = ctx.hides_other_keys();
    let names = ctx.server.pubsub.active(kind, |name| {
        !(hides_keys && names_key(name)) && pattern.is_none_or(|pattern| budget.matches_glob(pattern, name))
    });
    ctx.client.reply.array(names.len());
    for name in &names {
        ctx.client.reply.bulk(name);
    }
    Ok(Outcome::Done)
}

fn numpat(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.len_int(ctx.server.pubsub.len(SubscriptionKind::Pattern));
    Ok(Outcome::Done)
}

fn numsub(ctx: &mut ServerCtx<'_>, kind: SubscriptionKind) -> CmdResult {
    ctx.client.reply.array(2 * (ctx.args.len() - 2));
    for name in ctx.args.iter().skip(2) {
        ctx.client.reply.bulk(name);
        ctx.client.reply.len_int(ctx.server.pubsub.subscriber_count(kind, name));
    }
    Ok(Outcome::Done)
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::help(
        ctx,
        "PUBSUB",
        &[
            "CHANNELS [<pattern>]",
            "    Return the channels that have subscribers, all or those that match the pattern.",
            "NUMPAT",
            "    Return the number of patterns that have subscribers.",
            "NUMSUB [<channel> ...]",
            "    Return each channel with its number of subscribers; patterns do not count.",
            "SHARDCHANNELS [<pattern>]",
            "    Return the shard channels that have subscribers.",
            "SHARDNUMSUB [<shardchannel> ...]",
            "    Return each shard channel with its number of subscribers.",
        ],
    );
    Ok(Outcome::Done)
}
