//! Tests [`share_object`] with the types that consist of shared chunks.

use super::module_type::{payload, view_mut};
use super::sketch::count_min::CountMinSketch;
use super::sketch::tests::{UNLIMITED, bloom, cuckoo, top_k};
use super::sketch::{Grid, bloom::BloomFilter, cuckoo::CuckooFilter, top_k::TopK};
use super::stream::{IdmpRetention, IdmpState, StreamId, StreamLimits, TrimPrecision, TrimStrategy};
use super::suggestions::Suggestions;
use super::vectorset::{Shape, VectorSet};
use super::*;
use aikv_collections::quicklist::ListEnd;
use aikv_sys::alloc::ledger::{self, RetainedMemory};
use aikv_sys::alloc::used_memory;
use aikv_sys::defrag::{DefragSelection, Defragger};
use aikv_timeseries::{Compaction, DuplicatePolicy, Encoding, Labels, Sample, Series, Settings};
use std::hash::Hasher;
use xxhash_rust::xxh3::Xxh3Default;

/// Covers what the digest leaves out: consumer groups and the links of a vector set.
fn fingerprint(entry: &Entry) -> u64 {
    let mut hasher = Xxh3Default::new();
    if let Some(value) = module_type::module_value(entry) {
        value.save(b"", &mut |field| match field {
            module_type::ModuleField::String(bytes) => hasher.write(&bytes),
            module_type::ModuleField::Unsigned(number) => hasher.write_u64(number),
            module_type::ModuleField::PagedString(bytes) => hasher.write(&bytes.to_vec(0..bytes.len())),
            other => hasher.write(format!("{other:?}").as_bytes()),
        });
        return hasher.finish();
    }
    if let Some(Object::Stream(stream)) = entry.object() {
        hasher.write(format!("{:?} {:?}", Vec::from_iter(stream.groups()), stream.idmp).as_bytes());
    }
    hasher.write(&digest::value_digest(entry));
    hasher.finish()
}

/// Leaves the successor in `entry`, and returns the read view.
fn take_read_view(entry: &mut Entry) -> Entry {
    let PayloadMut::Object(object) = entry.payload_mut() else { panic!("the value is too small") };
    let view = std::mem::replace(object, share_object(object));
    Entry::new(b"", entry.kind(), NewPayload::Object(Box::new(view)), None)
}

/// Builds a value with `len` writes. Then applies further writes once without and once with read views.
fn check_sharing(new: impl Fn() -> Entry, len: u64, write: impl Fn(&mut Entry, u64)) {
    ledger::isolate_thread();
    let (mut defragger, mut views) = (Defragger::new(DefragSelection::All), Vec::with_capacity(3));
    let batches = [0, 1, 2].map(|batch| len + batch * len / 8..len + (batch + 1) * len / 8);
    let counted = || used_memory() - RetainedMemory::total_bytes();
    let (start, mut alone) = (counted(), new());
    for step in 0..batches[2].end {
        write(&mut alone, step);
    }
    let (alone_bytes, expected) = (counted() - start, fingerprint(&alone));
    drop(alone);

    let (start, mut entry, mut view_bytes) = (counted(), new(), 0);
    for step in 0..len {
        write(&mut entry, step);
    }
    for mut batch in batches {
        let (contents, before) = (fingerprint(&entry), used_memory());
        views.push((take_read_view(&mut entry), contents));
        let share_bytes = used_memory() - before;
        assert!(share_bytes < 16 << 10, "sharing took {share_bytes} bytes");
        view_bytes += share_bytes;
        defrag::defrag_all(&mut entry, &mut defragger);
        write(&mut entry, batch.next().unwrap());
        let copied_bytes = used_memory().saturating_sub(before);
        assert!(
            copied_bytes < (alone_bytes / 2).min(1 << 20),
            "copied {copied_bytes} of {alone_bytes} bytes"
        );
        for step in batch {
            write(&mut entry, step);
        }
    }
    assert_eq!(fingerprint(&entry), expected);
    let is_close = |bytes: usize, goal: usize| bytes.abs_diff(goal) <= alone_bytes * 3 / 100;
    let bytes = counted() - start - view_bytes;
    assert!(is_close(bytes, alone_bytes), "{bytes} bytes with views, {alone_bytes} without");
    drop(entry);
    assert!(is_close(counted() - start, view_bytes), "{} bytes without the owner", counted() - start);
    for at in [1, 1, 0] {
        let (view, contents) = views.remove(at);
        assert_eq!(fingerprint(&view), contents);
    }
    assert_eq!((used_memory(), RetainedMemory::total_bytes()), (start, 0));
}

fn module_entry(value: impl ModuleValue) -> Entry {
    Entry::new(b"", MODULE_TAG, payload(value), None)
}

/// Returns a position in `0..len` that jumps around as `step` grows.
fn scattered(step: u64, len: u64) -> u64 {
    step * 7_919 % len
}

#[test]
fn list_is_shared_in_chunks() {
    let limits = list::QuicklistLimits { fill: -1, ..Default::default() };
    check_sharing(
        || empty_entry(ValueType::List),
        1_600,
        |entry, step| {
            let list = list::make_quicklist(entry);
            list.push(
                ListEnd::Back,
                &vec![step as u8; if step % 400 == 100 { 600_000 } else { 900 }],
                &limits,
            );
            if step % 4 == 3 && step > 1_600 {
                list.remove_range(0, 1, &limits);
            }
        },
    );
}

#[test]
fn stream_is_shared_in_chunks() {
    let limits = StreamLimits { node_max_bytes: 4096, node_max_entries: 10 };
    check_sharing(
        || empty_entry(ValueType::Stream),
        4_000,
        |entry, step| {
            let (stream, id) = (stream::view_mut(entry), StreamId::new(step + 1, 0));
            stream.append(&limits, id, [(&b"field"[..], &[step as u8; 200][..])].into_iter());
            let idmp = stream.idmp.get_or_insert_with(|| Box::new(IdmpState::new(IdmpRetention::default())));
            idmp.record(b"producer", &step.to_le_bytes(), id);
            stream.create_group(b"group", StreamId::MIN, None);
            let (group, name) = (stream.group_mut(b"group").unwrap(), (step % 300).to_le_bytes());
            let consumer = group.find_consumer(&name).or_else(|| group.create_consumer(&name, 0)).unwrap();
            group.deliver(id, consumer, step as i64);
            group.pending_by_time().next();
            if step % 3 == 0 {
                group.acknowledge(StreamId::new(scattered(step, step + 1), 0));
            }
            stream.trim(TrimStrategy::MaxLen(4_000), TrimPrecision::Exact);
        },
    );
}

#[test]
fn array_is_shared_in_chunks() {
    let limits = array::ArrayLimits { slice_size: 256, sparse_kmax: 10, sparse_kmin: 5 };
    check_sharing(
        || empty_entry(ValueType::Array),
        8_000,
        |entry, step| {
            let value = vec![step as u8; if step % 100 == 0 { 5_000 } else { 30 }];
            array::set(entry, &limits, scattered(step, 9_000), ListpackValue::Str(&value));
            if step % 1_000 == 999 {
                array::remove(entry, &limits, array::IndexRange::between(step / 2, step / 2 + 600));
            }
        },
    );
}

#[test]
fn suggestions_are_shared_in_chunks() {
    check_sharing(
        || module_entry(Suggestions::default()),
        3_000,
        |entry, step| {
            let suggestions = view_mut::<Suggestions>(entry).unwrap();
            suggestions.insert(scattered(step, 3_500).to_string().as_bytes(), step as f32, b"payload");
            suggestions.remove((step / 4).to_string().as_bytes());
        },
    );
}

#[test]
fn vector_set_is_shared_in_chunks() {
    let shape = Shape { dim: 256, quantization: aikv_vector::Quantization::Float, m: 4 };
    check_sharing(
        || module_entry(VectorSet::new(shape, None)),
        1_200,
        |entry, step| {
            let (set, mut vector) = (view_mut::<VectorSet>(entry).unwrap(), [1.0; 256]);
            vector[step as usize % 256] = step as f32;
            let id = set.put(&step.to_le_bytes(), &vector, 8);
            set.set_attributes(id, br#"{"color":"red"}"#);
            if step % 4 == 0 {
                set.remove(&scattered(step, step + 1).to_le_bytes());
            }
        },
    );
}

#[test]
fn time_series_is_shared_in_chunks() {
    let settings = Settings {
        retention_ms: 80_000,
        chunk_bytes: 4096,
        encoding: Encoding::Uncompressed,
        duplicate_policy: None,
        ignore_time_diff_ms: 0,
        ignore_value_diff: 0.0,
    };
    check_sharing(
        || module_entry(Series::new(settings, Labels::default())),
        8_000,
        |entry, step| {
            let series = view_mut::<Series>(entry).unwrap();
            for timestamp in (10 * step..10 * step + 10).chain((step % 50 == 0).then_some(9 * step)) {
                let sample = Sample { timestamp, value: step as f64 };
                series.add(sample, DuplicatePolicy::Last, &mut Compaction::default()).unwrap();
            }
        },
    );
}

#[test]
fn sketches_are_shared_in_pages() {
    check_sharing(
        || module_entry(bloom(2_000_000, 2)),
        200,
        |entry, step| {
            view_mut::<BloomFilter>(entry).unwrap().add(&step.to_le_bytes(), UNLIMITED).unwrap();
        },
    );
    check_sharing(
        || module_entry(cuckoo(1 << 20, 2)),
        200,
        |entry, step| {
            view_mut::<CuckooFilter>(entry).unwrap().add(&step.to_le_bytes(), UNLIMITED).unwrap();
        },
    );
    let grid = Grid::new(100_000, 3).unwrap();
    check_sharing(
        || module_entry(CountMinSketch::new(grid, UNLIMITED).unwrap()),
        200,
        |entry, step| {
            view_mut::<CountMinSketch>(entry).unwrap().add(&step.to_le_bytes(), 1);
        },
    );
    check_sharing(
        || module_entry(top_k(10, 50_000, 3, 0.9)),
        200,
        |entry, step| {
            view_mut::<TopK>(entry).unwrap().add(&step.to_le_bytes(), 1);
        },
    );
}
