//! Model tests for streams, and a comparison with node bytes written by Redis.

use super::*;
use aikv_collections::shared::testing::ReadViews;
use aikv_collections::testing::Random;
use aikv_sys::defrag::{DefragSelection, Defragger};
use std::collections::BTreeMap;

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn pairs(pairs: &Pairs) -> impl Iterator<Item = (&[u8], &[u8])> + Clone {
    pairs.iter().map(|(field, value)| (field.as_slice(), value.as_slice()))
}

fn read(item: &StreamEntry<'_>) -> (StreamId, Pairs) {
    (item.id, item.fields().map(|(field, value)| (field.to_vec(), value.to_vec())).collect())
}

fn random_pairs(random: &mut Random) -> Pairs {
    let names: &[&str] = &["temperature", "humidity", "12", "-7", ""];
    let count = if random.below(4) == 0 { 1 + random.below(4) } else { 2 } as usize;
    (0..count)
        .map(|i| {
            let name = if random.below(6) == 0 { names[random.below(5) as usize] } else { names[i] };
            let value = match random.below(3) {
                0 => (random.next() as i64 >> random.below(64)).to_string().into_bytes(),
                _ => vec![b'v'; random.below(90) as usize],
            };
            (name.as_bytes().to_vec(), value)
        })
        .collect()
}

fn random_id(model: &BTreeMap<StreamId, Pairs>, random: &mut Random) -> StreamId {
    match random.below(8) {
        0 => StreamId::MIN,
        1 => StreamId::MAX,
        2 => StreamId::new(random.below(100_000), random.below(3)),
        _ => {
            let at = random.below(model.len().max(1) as u64) as usize;
            model.keys().nth(at).copied().unwrap_or(StreamId::MIN)
        }
    }
}

fn compare(stream: &Stream, model: &BTreeMap<StreamId, Pairs>, random: &mut Random) {
    let (start, end) = (random_id(model, random), random_id(model, random));
    let forward: Vec<_> = stream.range(start, end, Direction::Forward).map(|item| read(&item)).collect();
    let mut backward: Vec<_> =
        stream.range(start, end, Direction::Backward).map(|item| read(&item)).collect();
    backward.reverse();
    let expected: Vec<_> = if start <= end {
        model.range(start..=end).map(|(id, pairs)| (*id, pairs.clone())).collect()
    } else {
        vec![]
    };
    assert_eq!(forward, expected);
    assert_eq!(backward, expected);
    assert_eq!(stream.get(start).map(|item| read(&item).1), model.get(&start).cloned());
    assert_eq!(stream.last_entry_id(), model.keys().next_back().copied());
    assert_eq!(stream.meta().first_id, model.keys().next().copied().unwrap_or(StreamId::MIN));
    assert_eq!(stream.len(), model.len() as u64);
}

fn trim_model(model: &mut BTreeMap<StreamId, Pairs>, strategy: TrimStrategy) {
    match strategy {
        TrimStrategy::MaxLen(len) => {
            while model.len() as u64 > len {
                model.pop_first();
            }
        }
        TrimStrategy::MinId(id) => *model = model.split_off(&id),
    }
}

/// Round-trips a stream's nodes and metadata through the RDB loading interface.
fn reloaded(stream: &Stream) -> Stream {
    let mut other = Stream::default();
    for (master, lp) in stream.nodes() {
        other.load_node(master, lp).expect("stored nodes are valid");
    }
    other.load_meta(stream.meta()).expect("the metadata matches the nodes");
    assert_eq!(other.meta(), stream.meta());
    other
}

#[test]
fn entries_match_model() {
    let mut random = Random::from_env();
    let (mut stream, mut model) = (Stream::default(), BTreeMap::<StreamId, Pairs>::new());
    let mut added = 0;
    let (mut defragger, mut cursor) = (Defragger::new(DefragSelection::All), StreamId::MIN);
    let mut views =
        ReadViews::new(|stream: &Stream| Vec::from_iter(stream.nodes().map(|(id, lp)| (id, lp.to_vec()))));
    for round in 0..6_000 {
        views.step(&mut stream, 50);
        // Interleave defragmentation steps with the operations, as active defrag does.
        cursor = stream.defrag_nodes(cursor, &mut defragger).unwrap_or(StreamId::MIN);
        let limits = StreamLimits {
            node_max_bytes: [0, 300, 4096][random.below(3) as usize],
            node_max_entries: [0, 3, 7, 150][random.below(4) as usize],
        };
        match random.below(20) {
            0 => {
                let strategy = match random.below(2) {
                    0 => TrimStrategy::MaxLen(random.below(300)),
                    _ => TrimStrategy::MinId(random_id(&model, &mut random)),
                };
                let before = model.len();
                if random.below(2) == 0 {
                    let deleted = stream.trim(strategy, TrimPrecision::Exact);
                    trim_model(&mut model, strategy);
                    assert_eq!(deleted, (before - model.len()) as u64);
                } else {
                    let limit = random.below(60);
                    let deleted = stream.trim(strategy, TrimPrecision::Approximate(limit));
                    assert!(limit == 0 || deleted <= limit);
                    let mut exact = model.clone();
                    trim_model(&mut exact, strategy);
                    for _ in 0..deleted {
                        model.pop_first();
                    }
                    assert!(
                        exact.keys().all(|id| model.contains_key(id)),
                        "the approximate trim removed too many entries"
                    );
                }
            }
            1..=4 => {
                let id = random_id(&model, &mut random);
                assert_eq!(stream.delete(id), model.remove(&id).is_some());
                stream.update_first_id();
            }
            6 if random.below(20) == 0 => stream = reloaded(&stream),
            7 if random.below(20) == 0 => stream = stream.clone(),
            _ => {
                let spec = match random.below(3) {
                    0 => IdSpec::AutoSeq(stream.meta().last_id.ms),
                    _ => IdSpec::Explicit(StreamId::new(
                        stream.meta().last_id.ms + 1 + random.below(50),
                        random.below(10),
                    )),
                };
                let id = stream.next_id(spec, 0).expect("the ID is greater than the last ID");
                let pairs_of = random_pairs(&mut random);
                stream.append(&limits, id, pairs(&pairs_of));
                model.insert(id, pairs_of);
                added += 1;
            }
        }
        assert_eq!(stream.meta().entries_added, added);
        compare(&stream, &model, &mut random);
        if round % 16 == 0 {
            stream.assert_invariants();
        }
    }
}

#[test]
fn consumer_group_matches_model() {
    let mut random = Random::from_env();
    let mut group = ConsumerGroup::new(b"g", StreamId::MIN, None);
    let mut model = BTreeMap::<StreamId, (Vec<u8>, i64, u64)>::new();
    let names: Vec<Vec<u8>> = (0..9).map(|i| format!("consumer{i}").into_bytes()).collect();
    let mut defragger = Defragger::new(DefragSelection::All);
    let mut views = ReadViews::new(|group: &ConsumerGroup| format!("{group:?}"));
    for round in 5..6_000i64 {
        views.step(&mut group, 50);
        if round % 7 == 0 {
            let mut at = Some(0);
            while let Some(slot) = at {
                at = group.defrag_step(slot, &mut defragger);
            }
        }
        let name = &names[random.below(9) as usize];
        let id = StreamId::new(random.below(300), 0);
        let found = group.find_consumer(name);
        if random.below(300) == 0 {
            let before = model.len();
            model.retain(|_, (owner, ..)| owner != name);
            let removed = found.map_or(0, |consumer| group.remove_consumer(consumer));
            assert_eq!(removed, before - model.len());
            continue;
        }
        let consumer =
            found.unwrap_or_else(|| group.create_consumer(name, round).expect("the name is unused"));
        assert_eq!(group.create_consumer(name, round), None);
        match random.below(5) {
            0 | 1 => {
                group.deliver(id, consumer, round);
                model.insert(id, (name.clone(), round, 1));
            }
            2 => {
                let update =
                    [DeliveryCountUpdate::Increment, DeliveryCountUpdate::Keep, DeliveryCountUpdate::Set(7)]
                        [random.below(3) as usize];
                let before = model.get(&id).map_or(1, |(_, _, count)| *count);
                let count = match update {
                    DeliveryCountUpdate::Increment => before + 1,
                    DeliveryCountUpdate::Keep => before,
                    DeliveryCountUpdate::Set(n) => n,
                };
                let now = group.claim(id, consumer, round - 5, update, round);
                assert_eq!(now.deliveries, count);
                model.insert(id, (name.clone(), round - 5, count));
            }
            3 => assert_eq!(group.acknowledge(id).is_some(), model.remove(&id).is_some()),
            _ => {
                group.redeliver(id, round);
                if let Some((_, time, count)) = model.get_mut(&id) {
                    *time = round;
                    *count += 1;
                }
            }
        }
        group.assert_invariants();
        let ours = group.pending(StreamId::MIN).map(|(id, pending)| {
            let name = group.owner(pending).to_vec();
            (id, (name, pending.delivered_ms(), pending.deliveries))
        });
        assert!(ours.eq(model.iter().map(|(id, pending)| (*id, pending.clone()))));
    }
}

#[test]
fn lag_stays_exact_when_read_entries_are_deleted() {
    let mut random = Random::from_env();
    let (mut stream, limits) = (Stream::default(), StreamLimits { node_max_bytes: 0, node_max_entries: 7 });
    let names = [b"a", b"b"];
    for name in names {
        stream.create_group(name, StreamId::MIN, None).unwrap().create_consumer(b"c", 0).unwrap();
    }
    for ms in 1..2_000 {
        stream.append(&limits, StreamId::new(ms, 0), [(&b"f"[..], &b"v"[..])].into_iter());
        for name in names {
            let consumer = stream.group(name).unwrap().find_consumer(b"c");
            if ms > 50 {
                stream.deliver(name, consumer, 1, 0, &mut |_, _| {});
            }
            let group = stream.group_mut(name).unwrap();
            let pending: Vec<StreamId> = group.pending(StreamId::MIN).map(|(id, _)| id).collect();
            if pending.len() == 5 {
                group.acknowledge(pending[random.below(5) as usize]);
            }
        }
        let last_read = stream.group(b"a").unwrap().last_id;
        let strategy = [TrimStrategy::MaxLen(0), TrimStrategy::MinId(last_read)][random.below(2) as usize];
        if random.below(4) == 0 {
            stream.delete(last_read);
            stream.update_first_id();
        } else {
            stream.trim_with_policy(strategy, TrimPrecision::Exact, RefPolicy::Acked);
        }
        for group in stream.groups() {
            assert_eq!(stream.meta().lag(group), Some((ms - group.last_id.ms) as i64), "after entry {ms}");
        }
    }
}

fn hex(text: &str) -> Vec<u8> {
    (0..text.len() / 2).map(|i| u8::from_str_radix(&text[2 * i..2 * i + 2], 16).unwrap()).collect()
}

#[test]
fn node_bytes_match_redis() {
    // From `DUMP` after: XADD s 100-5 a 1 b 2; XADD s 100-6 a x b y; XADD s 101-0 c 9; XDEL s 100-6.
    let redis = hex(REDIS_NODE);
    let limits = StreamLimits { node_max_bytes: 4096, node_max_entries: 100 };
    let mut stream = Stream::default();
    for (id, entry) in [
        (StreamId::new(100, 5), vec![("a", "1"), ("b", "2")]),
        (StreamId::new(100, 6), vec![("a", "x"), ("b", "y")]),
        (StreamId::new(101, 0), vec![("c", "9")]),
    ] {
        stream.append(&limits, id, entry.iter().map(|(f, v)| (f.as_bytes(), v.as_bytes())));
    }
    assert!(stream.delete(StreamId::new(100, 6)));
    assert_eq!(stream.nodes().collect::<Vec<_>>(), [(StreamId::new(100, 5), redis.as_slice())]);
    assert_eq!(node::validate(&redis, StreamId::new(100, 5)), Some(StreamId::new(101, 0)));
}

const REDIS_NODE: &str = concat!(
    "3f00000019000201010102018161028162020001020100010001010102010501",
    "030100010101817802817902050100010101dffb02010181630209010601ff"
);

#[test]
fn corrupted_nodes_are_rejected_or_usable() {
    let mut random = Random::from_env();
    let mut stream = Stream::default();
    let limits = StreamLimits { node_max_bytes: 0, node_max_entries: 0 };
    for i in 1..9 {
        stream.append(&limits, StreamId::new(i, 0), pairs(&random_pairs(&mut random)));
    }
    stream.delete(StreamId::new(3, 0));
    let (master, original) = stream.nodes().next().map(|(id, lp)| (id, lp.to_vec())).expect("a node");
    let mut accepted = 0;
    for _ in 0..50_000 {
        let mut bytes = original.clone();
        for _ in 0..1 + random.below(2) {
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] = random.next() as u8;
        }
        let mut other = Stream::default();
        if other.load_node(master, &bytes).is_ok() {
            accepted += 1;
            let seen: Vec<_> = other
                .range(StreamId::MIN, StreamId::MAX, Direction::Backward)
                .map(|item| read(&item))
                .collect();
            assert_eq!(seen.len() as u64, other.len());
            other.update_first_id();
            other.assert_invariants();
        }
    }
    println!("{accepted} corrupted nodes passed validation");
    let mut twice = Stream::default();
    assert_eq!(twice.load_node(master, &original), Ok(()));
    assert_eq!(twice.load_node(master, &original), Err(CorruptValue));
    assert_eq!(twice.load_meta(StreamMeta { len: 3, ..twice.meta() }), Err(CorruptValue));
}

#[test]
fn groups_stay_sorted_and_reachable_after_a_removal() {
    let mut stream = Stream::default();
    for name in [b"c", b"d", b"a", b"b"] {
        stream.create_group(name, StreamId::MIN, None).unwrap();
    }
    assert_eq!(stream.remove_group(b"c").unwrap().name(), b"c");
    assert_eq!(Vec::from_iter(stream.groups().map(ConsumerGroup::name)), [b"a", b"b", b"d"]);
    stream.assert_invariants();
}

#[test]
fn short_stream_wastes_less_than_a_size_class() {
    let (mut stream, limits) = (Stream::default(), StreamLimits::from_config(&Config::default()));
    for seq in 1..=50 {
        stream.append(&limits, StreamId::new(1, seq), [(&b"f"[..], &[b'v'; 64][..])].into_iter());
    }
    assert_eq!(stream.nodes.memory_bytes(0), 4096);
}
