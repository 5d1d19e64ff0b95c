//! Microbenchmarks of the data types. Run with `cargo bench --bench values`.

use aikv_config::Config;
use aikv_db::value::{Direction, EncodingLimits, Entry, ValueType, empty_entry, encoding};
use aikv_db::value::{hash, list, set, zset};
use aikv_sys::alloc;
use aikv_sys::clock::Moment;
use aikv_sys::util::rng::Rng;
use std::hint::black_box;

const COUNT: u64 = 1_000_000;

/// Returns the prefix followed by eight digits. This is cheap compared with the measured operations.
fn text(prefix: &[u8; 8], mut number: u64) -> [u8; 16] {
    let mut text = *b"element:00000000";
    text[..8].copy_from_slice(prefix);
    for digit in text[8..].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    text
}

fn time<R>(label: &str, count: u64, work: impl FnOnce() -> R) -> R {
    let start = Moment::now();
    let result = work();
    println!("  {label}: {:.0} ns", start.elapsed().as_nanos() as f64 / count as f64);
    result
}

/// Builds a value, and prints the time and memory per element.
fn build(label: &str, kind: ValueType, mut add: impl FnMut(&mut Entry, u64)) -> Entry {
    let before = alloc::used_memory();
    let mut entry = empty_entry(kind);
    time(label, COUNT, || {
        for i in 0..COUNT {
            add(&mut entry, i);
        }
    });
    let bytes = (alloc::used_memory() - before) as f64 / COUNT as f64;
    println!("  {} bytes per element: {bytes:.1}", encoding(&entry));
    entry
}

fn lists(limits: &EncodingLimits, random: &mut Rng) {
    for end in [list::ListEnd::Back, list::ListEnd::Front] {
        let entry = build("push", ValueType::List, |entry, i| {
            list::push(entry, &limits.list, end, [&text(b"element:", i)[..]].into_iter());
        });
        time("range of 100 in the middle, each", COUNT, || {
            for _ in 0..COUNT / 100 {
                let mut sum = 0;
                let start = random.below(COUNT - 100) as usize;
                let view = list::view(&entry);
                view.range(start, 100, Direction::Forward, &mut |value| sum += value.len());
                black_box(sum);
            }
        });
    }
}

fn sets(limits: &EncodingLimits, random: &mut Rng) {
    let entry = build("sadd", ValueType::Set, |entry, i| {
        set::add(entry, &limits.set, &set::Probe::new(&text(b"element:", i)));
    });
    time("contains", COUNT, || {
        for _ in 0..COUNT {
            black_box(set::view(&entry).contains(&set::Probe::new(&text(b"element:", random.below(COUNT)))));
        }
    });
}

fn hashes(limits: &EncodingLimits, random: &mut Rng) {
    let entry = build("hset", ValueType::Hash, |entry, i| {
        let (field, value) = (text(b"field:00", i), text(b"value:00", i));
        hash::set(entry, &limits.hash, &field, &value, hash::FieldTtl::Clear);
    });
    time("hget", COUNT, || {
        for _ in 0..COUNT {
            black_box(hash::view(&entry, 0).get(&text(b"field:00", random.below(COUNT))));
        }
    });
    drop(entry);
    let mut entry = empty_entry(ValueType::Hash);
    time("hset into 50 fields", COUNT, || {
        for i in 0..COUNT {
            let (field, value) = (text(b"field:00", random.below(50)), text(b"value:00", i));
            hash::set(&mut entry, &limits.hash, &field, &value, hash::FieldTtl::Clear);
        }
    });
    time("all of 50 fields, each", COUNT, || {
        for _ in 0..COUNT / 50 {
            let items = hash::view(&entry, 0).iter();
            black_box(items.map(|item| item.field.len() + item.value.len()).sum::<usize>());
        }
    });
}

fn sorted_sets(limits: &EncodingLimits, random: &mut Rng) {
    let entry = build("zadd", ValueType::Zset, |entry, i| {
        let score = random.below(1 << 40) as f64;
        zset::set(entry, &limits.zset, &text(b"element:", i), score);
    });
    time("range of 100, each", COUNT, || {
        for _ in 0..COUNT / 100 {
            let start = random.below(COUNT - 100) as usize;
            let items = zset::view(&entry).range(start..start + 100, Direction::Forward);
            black_box(items.map(|(member, _)| member.len()).sum::<usize>());
        }
    });
    drop(entry);
    let mut entry = empty_entry(ValueType::Zset);
    time("zadd into 100 members", COUNT, || {
        for _ in 0..COUNT {
            let score = random.below(1000) as f64;
            zset::set(&mut entry, &limits.zset, &text(b"element:", random.below(100)), score);
        }
    });
    time("range of 100 small, each", COUNT, || {
        for _ in 0..COUNT / 100 {
            black_box(zset::view(&entry).iter().map(|(member, _)| member.len()).sum::<usize>());
        }
    });
}

fn main() {
    let limits = EncodingLimits::from_config(&Config::default());
    let mut random = Rng::from_seed(1);
    time("baseline: format and box one element", COUNT, || {
        for i in 0..COUNT {
            black_box(Box::new(text(b"element:", i)));
        }
    });
    for (name, run) in [
        ("lists", lists as fn(&EncodingLimits, &mut Rng)),
        ("sets", sets),
        ("hashes", hashes),
        ("sorted sets", sorted_sets),
    ] {
        println!("{name}:");
        run(&limits, &mut random);
    }
}
