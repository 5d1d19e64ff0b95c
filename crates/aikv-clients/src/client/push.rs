//! Encodes pushes: pub/sub messages and client-side caching invalidations. A push is encoded at most once per
//! protocol version, regardless of the number of receivers.

use super::Client;
use crate::pubsub::SubscriptionKind;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::resp::{Proto, Reply};
use bytes::Bytes;

/// The channel on which RESP2 clients receive redirected invalidations.
pub const INVALIDATE_CHANNEL: &[u8] = b"__redis__:invalidate";

/// An out-of-band message to a client.
pub enum Push<'a> {
    /// A published message.
    Message {
        /// The kind of subscription that matched.
        kind: SubscriptionKind,
        /// The matching pattern, for a PSUBSCRIBE delivery.
        pattern: Option<&'a [u8]>,
        /// The channel to which the message was published.
        channel: &'a [u8],
        /// The published payload.
        text: &'a [u8],
    },
    /// The client's subscription to a shard channel has ended, because the channel's slot has moved to
    /// another shard.
    Moved {
        /// The name of the shard channel.
        channel: &'a [u8],
        /// Number of shard channels to which the client is still subscribed.
        remaining: usize,
    },
    /// Some keys have changed, and the client may have cached their old values.
    Invalidate {
        /// `None` invalidates all keys.
        keys: Option<&'a [&'a [u8]]>,
        /// Whether the receiver is the REDIRECT target of the tracking client.
        redirected: bool,
    },
    /// The REDIRECT target with this ID has disconnected.
    RedirectBroken(ClientId),
}

impl Push<'_> {
    /// Returns true if a RESP2 client needs a subscription to receive this push.
    fn needs_subscription(&self) -> bool {
        matches!(self, Push::Invalidate { .. })
    }

    /// Encodes the push in the protocol of `reply`. Writes nothing if that protocol cannot express it.
    fn write(&self, reply: &mut Reply) {
        match *self {
            Push::Message { kind, pattern, channel, text } => {
                let label: &[u8] = match (kind, pattern) {
                    (SubscriptionKind::Shard, _) => b"smessage",
                    (_, Some(_)) => b"pmessage",
                    (_, None) => b"message",
                };
                reply.push(3 + usize::from(pattern.is_some()));
                reply.bulk(label);
                if let Some(pattern) = pattern {
                    reply.bulk(pattern);
                }
                reply.bulk(channel);
                reply.bulk(text);
            }
            Push::Moved { channel, remaining } => {
                reply.push(3);
                reply.bulk(b"sunsubscribe");
                reply.bulk(channel);
                reply.len_int(remaining);
            }
            Push::Invalidate { keys, redirected } => {
                match reply.proto {
                    Proto::Resp2 if !redirected => return,
                    Proto::Resp2 => {
                        reply.push(3);
                        reply.bulk(b"message");
                        reply.bulk(INVALIDATE_CHANNEL);
                    }
                    Proto::Resp3 => {
                        reply.push(2);
                        reply.bulk(b"invalidate");
                    }
                }
                match keys {
                    Some(keys) => {
                        reply.array(keys.len());
                        for key in keys {
                            reply.bulk(key);
                        }
                    }
                    None => reply.null(),
                }
            }
            Push::RedirectBroken(id) => {
                if reply.proto == Proto::Resp3 {
                    reply.push(2);
                    reply.bulk(b"tracking-redir-broken");
                    reply.int(id.get() as i64);
                }
            }
        }
    }
}

/// A push with its RESP2 and RESP3 encodings, each created on first use.
pub struct EncodedPush<'a> {
    push: Push<'a>,
    bytes: [Option<Bytes>; 2],
}

impl<'a> EncodedPush<'a> {
    /// Wraps a push. Each protocol's encoding is made when it is first needed.
    pub fn new(push: Push<'a>) -> EncodedPush<'a> {
        EncodedPush { push, bytes: [None, None] }
    }

    fn bytes(&mut self, proto: Proto) -> &Bytes {
        let cached = &mut self.bytes[usize::from(proto == Proto::Resp3)];
        cached.get_or_insert_with(|| {
            let mut reply = Reply::new(proto);
            self.push.write(&mut reply);
            reply.take_shared()
        })
    }

    /// Appends the push to a client's output if the client can receive it.
    pub(super) fn write_to(&mut self, client: &mut Client) {
        if can_receive(client, self.push.needs_subscription()) {
            let proto = client.reply.proto;
            let is_invalidation = self.push.needs_subscription();
            append(client, self.bytes(proto), is_invalidation);
        }
    }

    /// Encodes the push for a client that is checked out of the registry, which usually means that its
    /// command is running. Both the RESP2 and the RESP3 encoding are needed, because that command may switch
    /// protocols.
    pub(super) fn encode_pending(&mut self, index: ClientIndex) -> PendingPush {
        let needs_subscription = self.push.needs_subscription();
        let resp2 = self.bytes(Proto::Resp2).clone();
        PendingPush { index, resp2, resp3: self.bytes(Proto::Resp3).clone(), needs_subscription }
    }
}

/// A push for a checked-out client. It is delivered after the reply to the current command.
pub struct PendingPush {
    pub(super) index: ClientIndex,
    resp2: Bytes,
    resp3: Bytes,
    /// Whether a RESP2 client needs a subscription to receive this push.
    pub(super) needs_subscription: bool,
}

impl PendingPush {
    /// Returns the size of the larger encoding.
    pub(crate) fn bytes(&self) -> u64 {
        self.resp2.len().max(self.resp3.len()) as u64
    }

    /// Appends the push to the client's output if the client can receive it now.
    pub fn write_to(&self, client: &mut Client) {
        if client.close.is_none() && can_receive(client, self.needs_subscription) {
            let is_resp2 = client.reply.proto == Proto::Resp2;
            append(client, if is_resp2 { &self.resp2 } else { &self.resp3 }, self.needs_subscription);
        }
    }
}

#[inline]
fn append(client: &mut Client, push: &Bytes, is_invalidation: bool) {
    if is_invalidation {
        let bytes = &mut client.buffer_stats.invalidation_bytes;
        *bytes = client.reply.pending_bytes().min(*bytes) + push.len();
    }
    client.reply.encoded(push);
}

/// Returns true if the client can receive the push. If `needs_subscription` is set, the client must use RESP3
/// or have a subscription.
fn can_receive(client: &Client, needs_subscription: bool) -> bool {
    !needs_subscription || client.reply.proto == Proto::Resp3 || client.subscriptions.is_some()
}
