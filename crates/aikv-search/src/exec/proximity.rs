//! Distances between the words of a document. Every list of positions is in ascending order.

const FEW_CLAUSES: usize = 6;

/// The condition of a phrase, or of SLOP and INORDER.
#[derive(Clone, Copy)]
pub(super) struct Proximity {
    /// The number of other words that may lie between the first and the last clause.
    pub(super) slop: u32,
    pub(super) in_order: bool,
}

impl Proximity {
    pub(super) const PHRASE: Proximity = Proximity { slop: 0, in_order: true };

    /// `lists` has the positions of each clause. Clauses without positions, such as tags, are ignored.
    pub(super) fn holds(self, lists: &[Vec<u32>]) -> bool {
        // Most phrases are short, and need no allocation.
        let (mut few, mut len) = ([&[][..]; FEW_CLAUSES], 0);
        let slots =
            if lists.len() <= FEW_CLAUSES { &mut few[..] } else { &mut vec![&[][..]; lists.len()][..] };
        for list in lists.iter().filter(|list| !list.is_empty()) {
            slots[len] = list;
            len += 1;
        }
        let lists = &mut slots[..len];
        if lists.len() < 2 {
            return true;
        }
        let max_span = u64::from(self.slop) + lists.len() as u64 - 1;
        if self.in_order { has_ordered_span(lists, max_span) } else { has_span(lists, max_span) }
    }
}

fn has_ordered_span(lists: &mut [&[u32]], max_span: u64) -> bool {
    for first in lists[0] {
        let mut last = *first;
        for list in &mut lists[1..] {
            while let [position, later @ ..] = *list
                && *position <= last
            {
                *list = later;
            }
            let Some(next) = list.first() else { return false };
            last = *next;
        }
        if u64::from(last - first) <= max_span {
            return true;
        }
    }
    false
}

fn has_span(lists: &mut [&[u32]], max_span: u64) -> bool {
    loop {
        let last = lists.iter().map(|list| list[0]).max().unwrap_or(0);
        let Some(first) = lists.iter_mut().min_by_key(|list| list[0]) else { return false };
        if (1..=max_span).contains(&u64::from(last - first[0])) {
            return true;
        }
        *first = &first[1..];
        if first.is_empty() {
            return false;
        }
    }
}

/// Returns the number by which TFIDF and BM25 divide a score. Each pair of consecutive clauses contributes
/// the smallest distance between their word positions. The result is the Euclidean norm of those distances.
/// There must be at least two clauses.
pub(super) fn distance_penalty(lists: &[Vec<u32>]) -> u64 {
    let with_positions = lists.iter().filter(|list| !list.is_empty());
    let gaps = with_positions.clone().zip(with_positions.skip(1)).map(|(a, b)| smallest_gap(a, b));
    match gaps.fold(0u64, |sum, gap| sum.saturating_add(u64::from(gap).pow(2))) {
        0 => lists.len() as u64 - 1,
        sum => sum.isqrt(),
    }
}

fn smallest_gap(mut a: &[u32], mut b: &[u32]) -> u32 {
    let mut gap = u32::MAX;
    while let ([x, after_x @ ..], [y, after_y @ ..], 2..) = (a, b, gap) {
        gap = gap.min(x.abs_diff(*y));
        if y > x {
            a = after_x;
        } else {
            b = after_y;
        }
    }
    gap
}
