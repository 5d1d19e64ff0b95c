//! The source of a scenario's sizes, rates and choices.

use aikv_sys::util::rng::Rng;
use std::ops::RangeInclusive;
use std::time::Duration;

/// A random scenario draws each quantity from its range. An enumerated pair takes the typical value.
pub enum Draw {
    Typical,
    Random(Rng),
}

impl Draw {
    pub fn from_seed(seed: u64) -> Draw {
        Draw::Random(Rng::from_seed(seed))
    }

    /// Draws from `range` on a logarithmic scale.
    pub fn size(&mut self, typical: usize, range: RangeInclusive<usize>) -> usize {
        let Draw::Random(rng) = self else { return typical };
        let (low, high) = (*range.start() as f64, *range.end() as f64);
        (low * (high / low).powf(rng.next_f64())).round() as usize
    }

    /// Like [`Draw::size`], for a quantity that no pair has.
    pub fn within(&mut self, range: RangeInclusive<usize>) -> usize {
        self.size(*range.start(), range)
    }

    pub fn millis(&mut self, range: RangeInclusive<usize>) -> Duration {
        Duration::from_millis(self.within(range) as u64)
    }

    /// Returns true with the given probability. A pair always gets false.
    pub fn chance(&mut self, probability: f64) -> bool {
        match self {
            Draw::Typical => false,
            Draw::Random(rng) => rng.next_f64() < probability,
        }
    }

    /// Picks any item. A pair gets the first.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        match self {
            Draw::Typical => items[0],
            Draw::Random(rng) => items[rng.below(items.len() as u64) as usize],
        }
    }
}
