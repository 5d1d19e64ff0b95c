//! Runs a sequence of operations on the collections and on models made from the standard library.

use aikv_collections::blob::Blob;
use aikv_collections::dict::Dict;
use aikv_collections::element::HashField;
use aikv_collections::entry::{Entry, NewPayload, Payload};
use aikv_collections::hash::{hash_bytes, hash_key};
use aikv_collections::quicklist::{Quicklist, QuicklistLimits};
use aikv_collections::sorted_set::{Direction, SortedSet};
use aikv_collections::thin_vec::ThinVec;
use aikv_sys::defrag::{DefragSelection, Defragger};
use std::collections::BTreeMap;

/// Enough to split hash table segments and B-tree nodes.
const MAX_OPERATIONS: usize = 1_500;

#[derive(Clone, Copy)]
enum Action {
    Insert,
    Remove,
    Modify,
    Defrag,
}

struct Operation {
    action: Action,
    /// Selects the key or the position.
    number: usize,
    key: Vec<u8>,
    value: Vec<u8>,
}

/// The first byte selects the collection. Every four further bytes are an action on a run of adjacent keys.
pub fn collections(input: &[u8]) {
    let Some((kind, runs)) = input.split_first() else { return };
    let operations = runs.as_chunks().0.iter().flat_map(|&[action, first, count, length]| {
        let numbers = (usize::from(first) * 8..).take(usize::from(count) + 1);
        numbers.map(move |number| Operation {
            action: [Action::Insert, Action::Remove, Action::Modify, Action::Defrag][usize::from(action % 4)],
            number,
            key: format!("{number:00$}", usize::from(action / 64) * 100).into_bytes(),
            value: vec![action; usize::from(length)],
        })
    });
    let check = [keyspace, hash, sorted_set, lists][usize::from(kind % 4)];
    check(operations.take(MAX_OPERATIONS).collect(), &mut Defragger::new(DefragSelection::All));
}

fn keyspace(operations: Vec<Operation>, defragger: &mut Defragger) {
    let (mut table, mut model, mut cursor) = (Dict::<Entry<Vec<u8>>>::new(), BTreeMap::new(), 0);
    for Operation { action, key, value, .. } in operations {
        let (hash, expiry) = (hash_key(&key), (value.len() % 2 == 1).then_some(7));
        let payload = match value.len() % 3 {
            0 => NewPayload::Inline(&value),
            1 => NewPayload::Blob(Blob::from_slice(&value)),
            _ => NewPayload::Object(Box::new(value.clone())),
        };
        match action {
            Action::Remove => assert_eq!(table.remove(hash, &key).is_some(), model.remove(&key).is_some()),
            Action::Defrag => cursor = table.defrag_step(cursor, defragger, &mut Entry::defrag),
            _ if model.insert(key.clone(), value.clone()).is_none() => {
                table.insert_new(hash, Entry::new(b"old", 0, payload, expiry).renamed(&key));
            }
            _ => {
                let mut entry = table.get_mut(hash, &key).expect("the model has the key");
                entry.set_payload(0, payload);
                entry.set_expiry(expiry);
            }
        }
    }
    assert_eq!(table.iter().count(), model.len());
    for entry in &table {
        let value = match entry.payload() {
            Payload::Inline(bytes) => bytes,
            Payload::Blob(blob) => blob.as_slice(),
            Payload::Object(bytes) => bytes,
            Payload::Int(_) => panic!("no integer was stored"),
        };
        assert_eq!(value, model[entry.key()]);
        assert_eq!(entry.expiry().is_some(), value.len() % 2 == 1);
    }
}

fn hash(operations: Vec<Operation>, defragger: &mut Defragger) {
    let (mut table, mut model, mut cursor) = (Dict::new(), BTreeMap::new(), 0);
    for Operation { action, key, value, .. } in operations {
        let (hash, expiry) = (hash_bytes(&key), (value.len() % 2 == 1).then_some(7));
        match action {
            Action::Remove => assert_eq!(table.remove(hash, &key).is_some(), model.remove(&key).is_some()),
            Action::Defrag => cursor = table.defrag_step(cursor, defragger, &mut HashField::defrag),
            _ if model.insert(key.clone(), value.clone()).is_none() => {
                table.insert_new(hash, HashField::new(&key, &value, expiry));
            }
            _ => {
                let mut field = table.get_mut(hash, &key).expect("the model has the field");
                field.set_expiry(expiry);
                field.set_value(&value);
            }
        }
    }
    assert_eq!(model, table.iter().map(|field| (field.name().to_vec(), field.value().to_vec())).collect());
}

fn sorted_set(operations: Vec<Operation>, defragger: &mut Defragger) {
    let (mut set, mut model, mut cursor) = (SortedSet::new(), BTreeMap::new(), 0);
    for Operation { action, number, key, value } in operations {
        let (hash, score) = (hash_bytes(&key), (number * value.len() % 251) as f64);
        match action {
            Action::Insert => assert_eq!(set.insert(hash, &key, score), model.insert(key, score)),
            Action::Remove => assert_eq!(set.remove(hash, &key), model.remove(&key)),
            Action::Modify => {
                let ranks = number..number + value.len();
                for (member, score) in set.range(ranks.clone(), Direction::Forward) {
                    assert_eq!(model.remove(member), Some(score));
                }
                set.remove_range(ranks);
            }
            Action::Defrag => cursor = set.defrag_step(cursor, defragger).unwrap_or(0),
        }
    }
    let mut expected: Vec<_> = model.iter().map(|(member, score)| (&member[..], *score)).collect();
    expected.sort_by(|a, b| a.1.total_cmp(&b.1));
    assert!(set.range(0..usize::MAX, Direction::Forward).eq(expected));
}

/// Compares a quicklist, whose nodes are listpacks, with a `ThinVec`.
fn lists(operations: Vec<Operation>, defragger: &mut Defragger) {
    let limits = QuicklistLimits { fill: 5, compress_depth: 1, plain_threshold: 200 };
    let (mut list, mut vector, mut cursor) = (Quicklist::new(), ThinVec::with_capacity((), 0), 0);
    for Operation { action, number, value, .. } in operations {
        let index = number % (vector.len() + 1);
        match action {
            Action::Insert => {
                list.insert(index, &value, &limits);
                vector.push(value);
                vector[index..].rotate_right(1);
            }
            Action::Remove => {
                assert_eq!(list.remove_range(index, 1, &limits) == 1, vector.remove(index).is_some())
            }
            Action::Modify if index < vector.len() => {
                list.replace(index, &value, &limits);
                vector[index] = value;
            }
            Action::Modify | Action::Defrag => cursor = list.defrag_step(cursor, defragger).unwrap_or(0),
        }
    }
    assert_eq!(list.len(), vector.len());
    for (index, expected) in vector.iter().enumerate() {
        assert_eq!(&list.get(index, &mut Vec::new()).expect("the index is valid").to_vec(), expected);
    }
}
