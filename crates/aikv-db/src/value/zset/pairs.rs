//! The listpack encoding of a sorted set: alternating members and scores, ordered by score and then by
//! member. As in Redis, integral scores are stored as integers and other scores in their shortest text form.

use super::{BoundSide, SortedBound};
use crate::value::ListpackValue;
use aikv_collections::buffer::Buffer;
use aikv_collections::listpack::{self, DigitBuffer};
use aikv_sys::util::num;
use std::cmp::Ordering;

const STRIDE: usize = 2;
/// Integral scores of greater magnitude are stored as text. As in Redis, this is half the range of an `i64`.
const MAX_INT: f64 = (i64::MAX / 2) as f64;

/// Decodes a score element.
#[inline]
pub(super) fn score(value: ListpackValue<'_>) -> f64 {
    match value {
        ListpackValue::Int(n) => n as f64,
        ListpackValue::Str(text) => num::parse_f64(text).unwrap_or(0.0),
    }
}

/// Returns true if an element is a valid score.
pub(super) fn is_score(value: ListpackValue<'_>) -> bool {
    matches!(value, ListpackValue::Int(_))
        || matches!(value, ListpackValue::Str(text) if num::parse_f64(text).is_some())
}

/// Encodes a score as a listpack element, using `text` as a buffer.
fn element(score: f64, text: &mut Vec<u8>) -> ListpackValue<'_> {
    if score.abs() <= MAX_INT && score.trunc() == score {
        return ListpackValue::Int(score as i64);
    }
    text.clear();
    num::push_f64(text, score);
    ListpackValue::new(text)
}

/// Returns the member and score at byte offset `at`.
#[inline]
pub(super) fn get(bytes: &[u8], at: usize) -> (ListpackValue<'_>, f64) {
    (listpack::get(bytes, at), score(listpack::get(bytes, listpack::after(bytes, at))))
}

/// Returns the byte offset of a member.
#[inline]
pub(super) fn find(bytes: &[u8], member: &[u8]) -> Option<usize> {
    listpack::find(bytes, listpack::first(bytes)?, ListpackValue::new(member), STRIDE)
}

/// Iterates over the members and their stored scores.
pub(super) fn iter(bytes: &[u8]) -> impl Iterator<Item = (ListpackValue<'_>, ListpackValue<'_>)> {
    let mut values = listpack::iter(bytes);
    std::iter::from_fn(move || values.next().zip(values.next()))
}

/// Returns a member's rank and score.
pub(super) fn rank(bytes: &[u8], member: &[u8]) -> Option<(usize, f64)> {
    let wanted = ListpackValue::new(member);
    let found = iter(bytes).enumerate().find(|(_, (member, _))| *member == wanted);
    found.map(|(index, (_, value))| (index, score(value)))
}

/// Returns true if a member sorts before `bound`.
#[inline]
pub(super) fn is_before(member: ListpackValue<'_>, score: f64, bound: &SortedBound<'_>) -> bool {
    let bytes = |other: &[u8]| member.bytes(&mut DigitBuffer::default()).cmp(other);
    match bound {
        SortedBound::Score(bound, BoundSide::Before) => score < *bound,
        SortedBound::Score(bound, BoundSide::After) => score <= *bound,
        SortedBound::Lex(bound, BoundSide::Before) => bytes(bound) == Ordering::Less,
        SortedBound::Lex(bound, BoundSide::After) => bytes(bound) != Ordering::Greater,
        SortedBound::Member(bound, other) => {
            score < *bound || (score == *bound && bytes(other) == Ordering::Less)
        }
    }
}

/// Returns the number of members before `bound`.
pub(super) fn count_before(bytes: &[u8], bound: &SortedBound<'_>) -> usize {
    match bound {
        // If the scores differ, the members are not in lexicographic order, and the first mismatch decides.
        SortedBound::Lex(..) => iter(bytes).take_while(|(member, _)| is_before(*member, 0.0, bound)).count(),
        _ => locate(bytes, bound).rank,
    }
}

/// The place of a pair, or the end of the listpack.
struct Position {
    rank: usize,
    offset: usize,
}

/// Returns the first pair that is not before `bound`. Parsing a score costs as much as skipping several
/// pairs, so the search tests only the last pair of each group, and then the pairs of one group.
fn locate(bytes: &[u8], bound: &SortedBound<'_>) -> Position {
    let end = listpack::end(bytes);
    let mut position = Position { rank: 0, offset: listpack::first(bytes).unwrap_or(end) };
    for group_len in [8, 1] {
        while let (last, _) = listpack::advance(bytes, position.offset, (group_len - 1) * STRIDE)
            && last < end
        {
            let (member, middle) = listpack::get_with_end_offset(bytes, last);
            let (value, next) = listpack::get_with_end_offset(bytes, middle);
            if !is_before(member, score(value), bound) {
                break;
            }
            position = Position { rank: position.rank + group_len, offset: next };
        }
    }
    position
}

/// Inserts a new member, or updates the score of the member at offset `old`.
pub(super) fn insert(lp: &mut impl Buffer, old: Option<usize>, member: &[u8], score: f64) {
    let mut text = Vec::new();
    let element = element(score, &mut text);
    let Some(old) = old else {
        let at = insert_offset(lp.bytes(), member, score);
        return listpack::splice(lp, at, 0, &[ListpackValue::new(member), element]);
    };
    let at =
        if keeps_position(lp.bytes(), old, score) { old } else { insert_offset(lp.bytes(), member, score) };
    let (len, second) = (lp.bytes().len(), listpack::after(lp.bytes(), old));
    listpack::replace(lp, second, element);
    // Move the pair to its new position by rotating the bytes between the old and the new position.
    let bytes = lp.bytes_mut();
    let end = listpack::after(bytes, second);
    if at <= old {
        bytes[at..end].rotate_right(end - old);
    } else {
        let at = at + bytes.len() - len;
        bytes[old..at].rotate_left(end - old);
    }
}

/// Returns true if the member at `at` would keep its position after its score changed to `new`.
/// Conservatively returns false if a neighbor's score equals `new`, because the members would then have to be
/// compared.
fn keeps_position(bytes: &[u8], at: usize, new: f64) -> bool {
    let next_at = listpack::after(bytes, listpack::after(bytes, at));
    let after = (next_at < listpack::end(bytes)).then(|| get(bytes, next_at).1);
    let before = listpack::prev(bytes, at).map(|at| score(listpack::get(bytes, at)));
    before.is_none_or(|score| score < new) && after.is_none_or(|score| new < score)
}

/// Returns the byte offset at which a pair with this member and score belongs.
fn insert_offset(bytes: &[u8], member: &[u8], new: f64) -> usize {
    let end = listpack::end(bytes);
    // Members are often added in order, so check the last one first.
    if last(bytes).is_none_or(|(_, score)| score < new) {
        return end;
    }
    locate(bytes, &SortedBound::Member(new, member)).offset
}

fn last(bytes: &[u8]) -> Option<(ListpackValue<'_>, f64)> {
    let score = listpack::last(bytes)?;
    Some(get(bytes, listpack::prev(bytes, score)?))
}

/// Removes the pair at byte offset `at`.
pub(super) fn remove(lp: &mut impl Buffer, at: usize) {
    listpack::delete(lp, at, STRIDE);
}

/// Returns the byte offset of the pair with this rank, or the end offset if there is none.
pub(super) fn seek(bytes: &[u8], index: usize) -> usize {
    listpack::seek(bytes, index * STRIDE).unwrap_or(listpack::end(bytes))
}

/// Iterates over the elements between two byte offsets.
pub(super) fn range(bytes: &[u8], front: usize, back: usize) -> listpack::ListpackIter<'_> {
    listpack::iter_between(bytes, front, back)
}
