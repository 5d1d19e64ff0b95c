//! Active defragmentation of standard library containers. Boxes, vectors and deques have a single allocation,
//! which is moved. B-tree nodes are not accessible, so small trees are rebuilt instead. This crate's own
//! collections move their allocations in a `defrag` method. If moving them can take a long time, the
//! collection instead has a `defrag_step` method that takes a cursor.
//!
//! These functions are safe because the caller borrows the container mutably, so no other pointer into it
//! exists.

use aikv_sys::defrag::Defragger;
use std::alloc::Layout;
use std::collections::{BTreeSet, VecDeque};
use std::mem::{ManuallyDrop, take};
use std::ptr::NonNull;

/// Larger trees are skipped, because rebuilding them would take too long.
const MAX_REBUILD_LEN: usize = 16_384;
/// Number of elements whose addresses are sampled to decide whether to rebuild a tree. Each sample is in a
/// different node. The samples come from the start of the tree. Spreading the samples over the entire tree
/// would need a traversal, which takes longer than the rebuild.
const REBUILD_SAMPLES: usize = 8;
/// Maximum number of elements in a standard library B-tree node.
const NODE_ELEMENTS: usize = 11;

/// Moves the allocation of a box if the defragger selects it.
pub fn defrag_box<T>(owner: &mut Box<T>, defragger: &mut Defragger) {
    if size_of::<T>() == 0 {
        return;
    }
    let old = NonNull::from(&mut **owner).cast();
    // SAFETY: a box owns its block, which has the layout of `T`. The old pointer is overwritten without being
    // dereferenced or dropped.
    unsafe {
        if let Some(new) = defragger.maybe_move(old, Layout::new::<T>()) {
            std::ptr::from_mut(owner).write(Box::from_raw(new.cast().as_ptr()));
        }
    }
}

/// Moves the allocation of a boxed slice if the defragger selects it.
pub fn defrag_slice<T>(owner: &mut Box<[T]>, defragger: &mut Defragger) {
    let (len, layout) = (owner.len(), Layout::for_value(&**owner));
    if layout.size() == 0 {
        return;
    }
    let old = NonNull::from(&mut **owner).cast();
    // SAFETY: as in `defrag_box`, with the layout of the slice.
    unsafe {
        if let Some(new) = defragger.maybe_move(old, layout) {
            let slice = std::ptr::slice_from_raw_parts_mut(new.cast().as_ptr(), len);
            std::ptr::from_mut(owner).write(Box::from_raw(slice));
        }
    }
}

/// Moves the allocation of a vector if the defragger selects it.
pub fn defrag_vec<T>(owner: &mut Vec<T>, defragger: &mut Defragger) {
    if owner.capacity() == 0 || size_of::<T>() == 0 {
        return;
    }
    let layout = Layout::array::<T>(owner.capacity()).expect("vector size overflow");
    let mut vec = ManuallyDrop::new(take(owner));
    // A pointer from a slice would not cover the spare capacity.
    let old = NonNull::new(vec.as_mut_ptr()).expect("the vector has a block").cast();
    let (len, capacity) = (vec.len(), vec.capacity());
    // SAFETY: the vector is in a `ManuallyDrop`, so its block, which has this layout, has no other owner. The
    // new vector has the same length and capacity.
    unsafe {
        let block = defragger.maybe_move(old, layout).unwrap_or(old);
        *owner = Vec::from_raw_parts(block.cast().as_ptr(), len, capacity);
    }
}

/// Moves the allocation of a deque if the defragger selects it. Moving a deque first makes its elements
/// contiguous, so use this function only for deques of at most a few hundred elements.
pub fn defrag_deque<T>(owner: &mut VecDeque<T>, defragger: &mut Defragger) {
    // Use the address of an element to check whether the allocation should move. This avoids rearranging a
    // deque that then stays in place.
    if should_rebuild(1, owner.front().map(std::ptr::from_ref).into_iter(), defragger) {
        let mut vec = Vec::from(take(owner));
        defrag_vec(&mut vec, defragger);
        *owner = VecDeque::from(vec);
    }
}

/// Rebuilds a small set if at least half of the sampled nodes should move. During a defrag time slice,
/// jemalloc's thread cache is off. Otherwise, the cache would hand out the blocks of the old nodes again, and
/// the new nodes would end up in the same sparsely used slabs.
pub fn rebuild_set<K: Ord>(owner: &mut BTreeSet<K>, defragger: &mut Defragger) {
    if should_rebuild(owner.len(), owner.iter().map(std::ptr::from_ref), defragger) {
        *owner = take(owner).into_iter().collect();
        defragger.record_rebuild();
    }
}

fn should_rebuild<T>(
    len: usize,
    elements: impl Iterator<Item = *const T>,
    defragger: &mut Defragger,
) -> bool {
    if size_of::<T>() == 0 || len > MAX_REBUILD_LEN {
        return false;
    }
    let samples = elements.step_by(NODE_ELEMENTS).take(REBUILD_SAMPLES);
    let (mut to_move, mut sampled) = (0, 0);
    for element in samples {
        // SAFETY: the callers in this module pass elements of a container that stores them on the heap.
        to_move += usize::from(unsafe { defragger.should_move(element.cast()) });
        sampled += 1;
    }
    sampled > 0 && 2 * to_move >= sampled
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::defrag::DefragSelection;

    #[test]
    fn defrag_preserves_container_contents() {
        let mut defragger = Defragger::new(DefragSelection::All);
        let text = |i: usize| format!("element {i}");
        for len in [0, 1, 5, 100] {
            let model: Vec<String> = (0..len).map(text).collect();
            let mut boxed = Box::new(model.clone());
            let mut slice = model.clone().into_boxed_slice();
            let mut vec = Vec::with_capacity(len * 2);
            vec.extend(model.iter().cloned());
            let mut deque: VecDeque<String> = model.iter().skip(len / 2).cloned().collect();
            for text in model.iter().take(len / 2).rev() {
                deque.push_front(text.clone());
            }
            let mut set: BTreeSet<usize> = (0..len).collect();
            defrag_box(&mut boxed, &mut defragger);
            defrag_slice(&mut slice, &mut defragger);
            defrag_vec(&mut vec, &mut defragger);
            defrag_deque(&mut deque, &mut defragger);
            rebuild_set(&mut set, &mut defragger);
            assert_eq!((&*boxed, &*slice, &vec), (&model, &model[..], &model));
            assert!(deque.iter().eq(&model) && set.iter().copied().eq(0..len));
            vec.push("one more".to_owned());
            deque.push_front("one more".to_owned());
        }
        defrag_box(&mut Box::new(()), &mut defragger);
        assert_eq!(defragger.hits, 1 + 3 * 5);
    }
}
