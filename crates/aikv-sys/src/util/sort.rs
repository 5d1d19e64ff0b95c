//! Sorting by dynamic dispatch, for code that runs rarely. The standard sort is compiled again for each
//! element type and each comparison, at several kilobytes of machine code per copy. All sorts of [`DynSort`]
//! share one copy.

use std::cmp::Ordering;

/// Stable sorts that cost one allocation, and an indirect call per comparison.
pub trait DynSort<T> {
    /// Like [`slice::sort_by`].
    fn dyn_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn dyn_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.dyn_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like [`slice::sort`].
    fn dyn_sort(&mut self)
    where
        T: Ord,
    {
        self.dyn_sort_by(T::cmp);
    }
}

impl<T> DynSort<T> for [T] {
    fn dyn_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() > 1 {
            let order = sorted_indexes(self.len(), &mut |a, b| compare(&self[a], &self[b]));
            permute(order, &mut |a, b| self.swap(a, b));
        }
    }
}

#[inline(never)]
fn sorted_indexes(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..len).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves the element at `order[i]` to `i`, one cycle at a time. A finished position points to itself.
#[inline(never)]
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut at = start;
        while order[at] != start {
            swap(at, order[at]);
            at = std::mem::replace(&mut order[at], at);
        }
        order[at] = at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn dyn_sort_equals_standard_stable_sort(numbers: Vec<u8>) {
            let (mut cold, mut expected) = (numbers.clone(), numbers);
            cold.dyn_sort_by_key(|number| number % 8);
            expected.sort_by_key(|number| number % 8);
            assert_eq!(cold, expected);
        }
    }
}
