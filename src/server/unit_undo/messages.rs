//! The pushes and published messages of the running transaction or script, which an undo takes back.

use crate::server::Server;
use aikv_clients::client::{Client, Clients};
use aikv_clients::pubsub::SubscriptionKind;
use aikv_cluster::message::PublishedMessage;
use aikv_db::client_id::ClientIndex;
use std::collections::BTreeMap;

/// The pushes of a unit in the output of one client.
struct Pushed {
    /// The output offset of the first push.
    start: u64,
    bytes: u64,
}

impl Pushed {
    /// Removes the pushes. Returns false if other output lies between or behind them.
    fn try_remove(&self, client: &mut Client) -> bool {
        let is_tail = client.output_end() == self.start + self.bytes;
        if is_tail {
            client.reply.truncate((self.start - client.bytes_out) as usize);
        }
        is_tail
    }
}

struct NodeMessage {
    kind: SubscriptionKind,
    channel: Box<[u8]>,
    text: Box<[u8]>,
}

#[derive(Default)]
pub(crate) struct UnitMessages {
    receivers: BTreeMap<ClientIndex, Pushed>,
    /// The messages that the other nodes get when the unit ends or is suspended.
    for_nodes: Vec<NodeMessage>,
    /// True once the event loop has run during the unit, and so may have sent its pushes.
    was_suspended: bool,
}

impl UnitMessages {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.receivers.is_empty() && self.for_nodes.is_empty() && !self.was_suspended
    }

    /// Records a push from the output offset `start` to the end of the client's output.
    pub(crate) fn record_push(&mut self, client: &Client, start: u64) {
        let pushed = self.receivers.entry(client.index).or_insert(Pushed { start, bytes: 0 });
        pushed.bytes += client.output_end() - start;
    }

    pub(crate) fn record_suspension(&mut self) {
        self.was_suspended = true;
    }

    pub(crate) fn defer_for_nodes(&mut self, kind: SubscriptionKind, message: PublishedMessage<'_>) {
        self.for_nodes.push(NodeMessage { kind, channel: message.channel.into(), text: message.text.into() });
    }

    /// Removes the pushes from the output of their receivers. Returns the clients for which that is
    /// impossible, and which must be closed.
    pub(super) fn retract(self, clients: &mut Clients) -> Vec<ClientIndex> {
        let mut remaining = Vec::new();
        for (index, pushed) in self.receivers {
            if clients.get_mut(index).is_some_and(|client| self.was_suspended || !pushed.try_remove(client)) {
                remaining.push(index);
            }
        }
        remaining
    }
}

impl Server {
    /// Passes on the messages that the running unit has published for other nodes.
    pub(in crate::server) fn forward_unit_messages(&mut self) {
        let Some(node) = self.cluster.node_mut() else { return };
        for NodeMessage { kind, channel, text } in std::mem::take(&mut self.unit.messages.for_nodes) {
            node.publish_to_nodes(kind, PublishedMessage { channel: &channel, text: &text });
        }
    }
}
