//! The coordinator's side of a request to all shards. An *attempt* either collects parts that cover every key
//! exactly once, or is discarded as a whole and repeated with the newest topology.

use super::{Body, FanOutMessage, OpenSlot, Pacing, Refusal, Request, RequestId, Scope};
use crate::ids::{GatherId, NodeId, Revision, ShardId, SlotRange};
use crate::timing::Timing;
use crate::topology::Topology;
use aikv_sys::clock::MonoMs;
use bytes::Bytes;
use std::collections::BTreeMap;

/// A request counts as lost if its receiver has sent nothing for this long.
const SILENCE_TIMEOUT_MS: u64 = 1_500;
/// How long the coordinator keeps retrying after the first failed attempt. This is long enough for several
/// elections.
const RETRY_PERIOD_MS: u64 = 3_000;
/// Limit for the delay between attempts, which starts at 1 ms and doubles.
const MAX_BACKOFF_MS: u64 = 50;

/// The nodes that receive a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The primaries, which together cover all keys.
    Shards,
    /// All nodes that are not flagged as failed.
    Nodes,
    /// Like `Nodes`, and each must put this revision of the users and options into effect.
    Settings(Revision),
}

/// The reason why a request has no result. `Display` gives the RESP error text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GatherError {
    /// No primary serves this slot.
    #[error("CLUSTERDOWN The request needs all slots, but slot {0} is not served")]
    SlotNotServed(u16),
    /// This node did not respond.
    #[error("CLUSTERDOWN The request needs all shards, but node {0} does not respond")]
    Unreachable(NodeId),
    /// This node cannot serve its part now.
    #[error("TRYAGAIN The request needs all shards, but node {0} {1}")]
    Refused(NodeId, Refusal),
    /// The index definitions changed while the request was running.
    #[error("TRYAGAIN The index definitions changed during the request")]
    DefinitionsChanged,
    /// The parts together exceed the memory limit of a request.
    #[error("ERR The results of the shards exceed the memory limit of a request; request fewer results")]
    TooLarge,
    /// The error reply of a shard.
    #[error("{}", String::from_utf8_lossy(.0))]
    Failed(Bytes),
}

/// A message and its receiver, which may be the coordinator itself.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The receiving node.
    pub to: NodeId,
    /// The message to deliver.
    pub message: FanOutMessage,
}

/// A request whose part has not arrived.
struct Pending {
    node_id: NodeId,
    last_message: MonoMs,
}

enum State {
    /// The next attempt starts at this time.
    Waiting(MonoMs),
    /// An attempt runs under this revision.
    Running(Revision),
    Failed(GatherError),
}

/// Collects the parts of one client request. The caller passes each response to [`Gather::on_message`]. The
/// caller runs [`Gather::poll`] after each response, and also when the deadline from [`Gather::next_poll`] is
/// reached. The caller sends the messages from [`Gather::take_outgoing`].
pub struct Gather {
    id: GatherId,
    audience: Audience,
    payload: Bytes,
    max_bytes: usize,
    pacing: Pacing,
    timing: Timing,
    silence_timeout_ms: u64,
    state: State,
    last_seq: u64,
    pending: BTreeMap<u64, Pending>,
    /// Keyed by request number, so that the order of the parts does not depend on timing.
    parts: BTreeMap<u64, Bytes>,
    /// The first error reply in this attempt. Like a part, it counts only if no shard refuses the attempt,
    /// because its sender may lag as much as the coordinator, and lack an index that exists.
    error: Option<Bytes>,
    outgoing: Vec<Outgoing>,
    first_failure: Option<MonoMs>,
    backoff_ms: u64,
}

impl Gather {
    /// Creates a request. `max_bytes` limits the total size of its parts. The first call to [`Gather::poll`]
    /// starts the request.
    pub fn new(id: GatherId, audience: Audience, payload: Bytes, max_bytes: usize, timing: Timing) -> Gather {
        Gather {
            id,
            audience,
            payload,
            max_bytes,
            pacing: Pacing::Sliced,
            timing,
            silence_timeout_ms: timing.scale(SILENCE_TIMEOUT_MS),
            state: State::Waiting(MonoMs::default()),
            last_seq: 0,
            pending: BTreeMap::new(),
            parts: BTreeMap::new(),
            error: None,
            outgoing: Vec::new(),
            first_failure: None,
            backoff_ms: 1,
        }
    }

    /// Replaces the time after which a silent receiver counts as unreachable.
    pub fn set_silence_timeout(&mut self, ms: u64) {
        self.silence_timeout_ms = ms;
    }

    /// Removes and returns the messages that the caller must send.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outgoing)
    }

    /// Returns the deadline for the next call to [`Gather::poll`]. A response or a topology change may
    /// require an earlier call.
    pub fn next_poll(&self) -> MonoMs {
        match self.state {
            State::Waiting(until) => until,
            State::Failed(_) => MonoMs::default(),
            State::Running(_) => {
                let oldest = self.pending.values().map(|pending| pending.last_message).min();
                oldest.map_or(MonoMs::default(), |at| at.plus_ms(self.silence_timeout_ms))
            }
        }
    }

    /// Starts or abandons an attempt as needed. Returns the parts or the error once the request has ended.
    /// The parts were computed under the revision of `topology`.
    pub fn poll(&mut self, topology: &Topology, now: MonoMs) -> Option<Result<Vec<Bytes>, GatherError>> {
        match self.state {
            State::Waiting(until) if now >= until => {
                if let Err(error) = self.start_attempt(topology, now) {
                    self.state = State::Failed(error);
                }
            }
            State::Running(revision) => match self.find_obstacle(topology, revision, now) {
                Some(error) => self.retry(error, now),
                None if !self.pending.is_empty() => {}
                None => match self.error.take() {
                    Some(text) => self.state = State::Failed(GatherError::Failed(text)),
                    None => return Some(Ok(self.parts.values().cloned().collect())),
                },
            },
            State::Waiting(_) | State::Failed(_) => {}
        }
        if let State::Failed(error) = &self.state { Some(Err(error.clone())) } else { None }
    }

    /// Handles a response. Responses of earlier attempts and duplicates are ignored.
    pub fn on_message(&mut self, topology: &Topology, message: FanOutMessage, now: MonoMs) {
        let (FanOutMessage { id, body, payload }, State::Running(revision)) = (message, &self.state) else {
            return;
        };
        let revision = *revision;
        let Some(pending) = self.pending.get_mut(&id.seq) else { return };
        pending.last_message = now;
        match body {
            Body::Request(_) | Body::Progress => {}
            Body::Failed => {
                self.pending.remove(&id.seq);
                self.error.get_or_insert(payload);
            }
            Body::Refused(refusal) => {
                let error = GatherError::Refused(pending.node_id.clone(), refusal);
                if refusal == Refusal::SlotsMoved {
                    // Make the next attempt run in one step. A resharding moves a slot every few
                    // milliseconds, so work that runs in time slices might be refused every time.
                    self.pacing = Pacing::Atomic;
                }
                self.retry(error, now);
            }
            Body::Part { open_slots } => {
                self.pending.remove(&id.seq);
                self.parts.insert(id.seq, payload);
                if self.parts.values().map(Bytes::len).sum::<usize>() > self.max_bytes {
                    self.state = State::Failed(GatherError::TooLarge);
                } else if let Err(error) = self.follow_keys(topology, open_slots, revision, now) {
                    self.retry(error, now);
                }
            }
        }
    }

    fn start_attempt(&mut self, topology: &Topology, now: MonoMs) -> Result<(), GatherError> {
        let revision = match self.audience {
            Audience::Shards | Audience::Nodes => topology.definitions.revision(),
            Audience::Settings(revision) => revision,
        };
        self.state = State::Running(revision);
        let to_all_nodes = |scope: Scope| {
            let nodes = topology.nodes.iter().filter(|(_, node)| !node.failed);
            nodes.map(|(node_id, _)| (node_id, scope.clone())).collect()
        };
        let requests = match self.audience {
            Audience::Shards => divide_slots(topology)?,
            Audience::Nodes => to_all_nodes(Scope::Node),
            Audience::Settings(_) => to_all_nodes(Scope::Settings),
        };
        for (node_id, scope) in requests {
            self.send(node_id, Request { scope, revision, pacing: self.pacing }, now);
        }
        Ok(())
    }

    /// Sends a follow-up request for each slot that is migrating key by key. The request asks the migration's
    /// target for the keys that the source no longer had. Keys move only toward the target, which is queried
    /// after the source responds, so no key is missed.
    fn follow_keys(
        &mut self,
        topology: &Topology,
        open_slots: Vec<OpenSlot>,
        revision: Revision,
        now: MonoMs,
    ) -> Result<(), GatherError> {
        for OpenSlot { slot, target, covered } in open_slots {
            let primary = topology.nodes.get(&target).and_then(|node| topology.primary_of(node.shard_id));
            let primary = primary.ok_or(GatherError::Unreachable(target))?;
            let scope = Scope::Imported { slot, covered };
            self.send(primary, Request { scope, revision, pacing: self.pacing }, now);
        }
        Ok(())
    }

    fn send(&mut self, to: &NodeId, request: Request, now: MonoMs) {
        self.last_seq += 1;
        self.pending.insert(self.last_seq, Pending { node_id: to.clone(), last_message: now });
        let id = RequestId { gather: self.id, seq: self.last_seq };
        let message = FanOutMessage { id, body: Body::Request(request), payload: self.payload.clone() };
        self.outgoing.push(Outgoing { to: to.clone(), message });
    }

    /// Returns the reason why the current attempt cannot succeed, if there is one.
    fn find_obstacle(&self, topology: &Topology, revision: Revision, now: MonoMs) -> Option<GatherError> {
        let needs_primaries = self.audience == Audience::Shards;
        if needs_primaries && revision != topology.definitions.revision() {
            return Some(GatherError::DefinitionsChanged);
        }
        let is_lost = |pending: &&Pending| {
            now >= pending.last_message.plus_ms(self.silence_timeout_ms)
                || (needs_primaries && !topology.is_primary(&pending.node_id))
        };
        self.pending.values().find(is_lost).map(|pending| GatherError::Unreachable(pending.node_id.clone()))
    }

    fn retry(&mut self, error: GatherError, now: MonoMs) {
        self.pending.clear();
        self.parts.clear();
        self.error = None;
        let is_late =
            now >= self.first_failure.get_or_insert(now).plus_ms(self.timing.scale(RETRY_PERIOD_MS));
        // If a primary is unreachable, a retry can reach its successor. A request to all nodes needs the
        // unreachable node itself, so a retry would not help.
        let is_final = self.audience != Audience::Shards && matches!(error, GatherError::Unreachable(_));
        self.state = if is_late || is_final {
            State::Failed(error)
        } else {
            State::Waiting(now.plus_ms(self.backoff_ms))
        };
        self.backoff_ms = (2 * self.backoff_ms).min(MAX_BACKOFF_MS);
    }
}

/// Assigns every slot to the primary of its shard.
fn divide_slots(topology: &Topology) -> Result<Vec<(&NodeId, Scope)>, GatherError> {
    let mut slots = BTreeMap::<ShardId, Vec<SlotRange>>::new();
    for (range, owner) in topology.owner_runs() {
        slots.entry(owner.ok_or(GatherError::SlotNotServed(range.first))?).or_default().push(range);
    }
    let assign = |(shard_id, ranges): (ShardId, Vec<SlotRange>)| {
        let primary = topology.primary_of(shard_id).ok_or(GatherError::SlotNotServed(ranges[0].first))?;
        if topology.nodes.get(primary).is_none_or(|node| node.failed) {
            return Err(GatherError::Unreachable(primary.clone()));
        }
        Ok((primary, Scope::Owned(ranges)))
    };
    slots.into_iter().map(assign).collect()
}
