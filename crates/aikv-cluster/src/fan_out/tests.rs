//! Tests of the coordinator against model shards whose keys move while the messages are in flight.

use super::*;
use crate::topology::{JoiningNode, SlotState, TopologyChange};
use aikv_sys::clock::MonoMs;
use aikv_sys::util::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};

const NODES: [&str; 2] = ["a", "b"];
/// The model's keys are single bytes, and belong to the first four slots.
const KEYS: u8 = 24;

fn slot_of(key: u8) -> u16 {
    u16::from(key % 4)
}

fn at(ms: u64) -> MonoMs {
    MonoMs::default().plus_ms(ms)
}

fn two_shards() -> Topology {
    let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![SlotRange::new(0, 1)]));
    let second = JoiningNode::example("b", 2, vec![SlotRange::new(2, 16383)]);
    topology.apply(2, &TopologyChange::AddNode(second)).expect("valid change");
    topology
}

fn gather() -> Gather {
    Gather::new(GatherId(1), Audience::Shards, Bytes::new(), 100, Default::default())
}

fn response(id: RequestId, body: Body, payload: &[u8]) -> FanOutMessage {
    FanOutMessage { id, body, payload: Bytes::copy_from_slice(payload) }
}

/// Two shards and an operator who moves slots key by key.
struct Model {
    topology: Topology,
    keys: BTreeMap<NodeId, BTreeSet<u8>>,
}

impl Model {
    fn new() -> Model {
        let topology = two_shards();
        let mut keys = BTreeMap::from(NODES.map(|node| (NodeId::from(node), BTreeSet::new())));
        for key in 0..KEYS {
            keys.get_mut(topology.primary_of_slot(slot_of(key)).unwrap()).unwrap().insert(key);
        }
        Model { topology, keys }
    }

    fn set_slot(&mut self, slot: u16, node_id: &NodeId, state: SlotState) {
        let change = TopologyChange::SetSlot { slot, node_id: node_id.clone(), state };
        self.topology.apply(self.topology.version + 1, &change).expect("valid change");
    }

    /// Takes the next step in the migration of `slot`. As with MIGRATE, the target receives a key before the
    /// source deletes it.
    fn advance_migration(&mut self, slot: u16) {
        let source = self.topology.primary_of_slot(slot).unwrap().clone();
        let target = self.keys.keys().find(|node| **node != source).unwrap().clone();
        if !self.topology.migrating.contains_key(&slot) {
            self.set_slot(slot, &target, SlotState::Importing(source.clone()));
            return self.set_slot(slot, &source, SlotState::Migrating(target));
        }
        let Some(key) = self.keys[&source].iter().copied().find(|key| slot_of(*key) == slot) else {
            return self.set_slot(slot, &target, SlotState::Owner(target.clone()));
        };
        if !self.keys.get_mut(&target).unwrap().insert(key) {
            self.keys.get_mut(&source).unwrap().remove(&key);
        }
    }

    fn respond(&self, Outgoing { to, message }: Outgoing) -> FanOutMessage {
        let Body::Request(Request { scope, .. }) = message.body else { panic!("expected a request") };
        let mut open_slots = match scope.check(&self.topology, self.topology.nodes[&to].shard_id) {
            Ok(open_slots) => open_slots,
            Err(refusal) => return response(message.id, Body::Refused(refusal), b""),
        };
        let keys_in = |ranges: &[SlotRange]| -> Vec<u8> {
            self.keys[&to].iter().copied().filter(|key| ranges_contain(ranges, slot_of(*key))).collect()
        };
        for open in &mut open_slots {
            open.covered = keys_in(&[open.slot]).into_iter().map(|key| ByteString(vec![key])).collect();
        }
        let mut part = keys_in(scope.slots());
        if let Scope::Imported { covered, .. } = &scope {
            part.retain(|key| !covered.contains(&ByteString(vec![*key])));
        }
        response(message.id, Body::Part { open_slots }, &part)
    }
}

#[test]
fn every_key_is_covered_once_during_key_by_key_migrations() {
    let (mut model, mut rng) = (Model::new(), Rng::from_seed(36));
    let mut with_open_slots = 0;
    for round in 0..60 {
        let (mut gather, mut in_flight) = (gather(), Vec::new());
        let mut known = model.topology.clone();
        let mut attempt = (0..).map(|ms| {
            for _ in 0..rng.below(4) {
                model.advance_migration(rng.below(4) as u16);
            }
            if rng.below(3) == 0 {
                known = model.topology.clone();
            }
            in_flight.extend(gather.take_outgoing());
            if !in_flight.is_empty() {
                let request = in_flight.swap_remove(rng.below(in_flight.len() as u64) as usize);
                gather.on_message(&known, model.respond(request), at(ms));
            }
            gather.poll(&known, at(ms))
        });
        let parts = attempt.find_map(|result| result).unwrap().unwrap();
        with_open_slots += usize::from(parts.len() > NODES.len());
        let mut keys = parts.concat();
        keys.sort_unstable();
        assert_eq!(keys, (0..KEYS).collect::<Vec<_>>(), "seed 36, round {round}");
    }
    assert!(with_open_slots > 20, "{with_open_slots}");
}

#[test]
fn silent_shard_causes_an_error_but_a_slow_one_does_not() {
    let topology = two_shards();
    let run = |body_for_b: Option<Body>| {
        let (mut gather, mut to_b) = (gather(), None);
        (0..100).map(|step| at(step * PROGRESS_INTERVAL_MS)).find_map(|now| {
            for Outgoing { to, message } in gather.take_outgoing() {
                if to == NodeId::from("b") {
                    to_b = Some(message.id);
                } else {
                    let part = response(message.id, Body::Part { open_slots: vec![] }, b"1");
                    gather.on_message(&topology, part, now);
                }
            }
            if let Some((id, body)) = to_b.zip(body_for_b.clone()) {
                gather.on_message(&topology, response(id, body, &[b'x'; 100]), now);
            }
            gather.poll(&topology, now)
        })
    };
    assert_eq!(run(None), Some(Err(GatherError::Unreachable("b".into()))));
    assert_eq!(run(Some(Body::Progress)), None);
    let refused = GatherError::Refused("b".into(), Refusal::NotPrimary);
    assert_eq!(run(Some(Body::Refused(Refusal::NotPrimary))), Some(Err(refused)));
    assert_eq!(run(Some(Body::Failed)), Some(Err(GatherError::Failed(vec![b'x'; 100].into()))));
    assert_eq!(run(Some(Body::Part { open_slots: vec![] })), Some(Err(GatherError::TooLarge)));
}

#[test]
fn unassigned_slot_causes_an_error() {
    let mut topology = two_shards();
    topology.slot_owners[7] = None;
    assert_eq!(gather().poll(&topology, at(0)), Some(Err(GatherError::SlotNotServed(7))));
}

#[test]
fn parts_of_an_older_revision_are_discarded() {
    let (mut model, mut gather) = (Model::new(), gather());
    assert_eq!(gather.poll(&model.topology, at(0)), None);
    for request in gather.take_outgoing() {
        gather.on_message(&model.topology, model.respond(request), at(0));
    }
    let change = model.topology.definitions.replacement(&BTreeMap::new(), BTreeMap::new()).unwrap();
    model.topology.apply(3, &TopologyChange::Define(change)).unwrap();
    assert_eq!((gather.poll(&model.topology, at(0)), gather.poll(&model.topology, at(1))), (None, None));
    assert_eq!(gather.take_outgoing().len(), 2);
}
