//! Microbenchmark of the sorted set. Run with `cargo bench -p aikv-collections --bench sorted_set`.

use aikv_collections::hash::hash_bytes;
use aikv_collections::sorted_set::{Direction, SortedSet};
use aikv_sys::clock::Moment;
use aikv_sys::util::rng::Rng;
use std::hint::black_box;

fn member(number: u64) -> [u8; 16] {
    let mut bytes = *b"element:00000000";
    let digits = format!("{number:08}");
    bytes[8..].copy_from_slice(&digits.as_bytes()[..8]);
    bytes
}

fn time(label: &str, count: u64, work: impl FnOnce()) {
    let start = Moment::now();
    work();
    println!("  {label}: {:.0} ns", start.elapsed().as_nanos() as f64 / count as f64);
}

fn main() {
    const COUNT: u64 = 1_000_000;
    type Score = fn(&mut Rng, u64) -> f64;
    let kinds: [(&str, Score); 3] = [
        ("random scores", |random, _| random.below(1 << 40) as f64),
        ("millisecond timestamps", |random, _| 1.7e12 + random.below(86_400_000) as f64),
        ("ascending scores", |_, i| i as f64),
    ];
    for (name, score) in kinds {
        println!("{name}:");
        let mut random = Rng::from_seed(1);
        let mut set = SortedSet::new();
        time("insert", COUNT, || {
            for i in 0..COUNT {
                let bytes = member(i);
                set.insert(hash_bytes(&bytes), &bytes, score(&mut random, i));
            }
        });
        println!("  bytes per member: {:.1}", set.memory_bytes() as f64 / COUNT as f64);
        let sampled: Vec<_> = (0..COUNT).map(|_| member(random.below(COUNT))).collect();
        time("rank", COUNT, || {
            for bytes in &sampled {
                black_box(set.rank(hash_bytes(bytes), bytes));
            }
        });
        time("rescore", COUNT, || {
            for (i, bytes) in sampled.iter().enumerate() {
                let score = score(&mut random, i as u64);
                set.insert(hash_bytes(bytes), bytes, score);
            }
        });
        time("range of 100, per member", COUNT, || {
            for _ in 0..COUNT / 100 {
                let start = random.below(COUNT - 100) as usize;
                black_box(
                    set.range(start..start + 100, Direction::Forward)
                        .map(|(b, s)| b.len() as f64 + s)
                        .sum::<f64>(),
                );
            }
        });
        time("remove", COUNT, || {
            for i in 0..COUNT {
                let bytes = member(i);
                set.remove(hash_bytes(&bytes), &bytes);
            }
        });
    }
}
