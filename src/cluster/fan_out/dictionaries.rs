//! Limits the work for a spelling dictionary to the words that change. Its entry in the topology is one
//! sorted list, in which those words are found without decoding the others into a catalog.

use aikv_cluster::byte_string::ByteString;
use aikv_cluster::topology::definitions::{DefinitionMap, Splice};
use aikv_db::resp::byte_list::{encode_list, item_header, take_item};
use aikv_db::search::saved::SavedCatalog;
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// Which of two lists has a word.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Left,
    Both,
    Right,
}

/// Iterates over the words of two sorted lists, in order and each word once.
fn merge<'a>(mut left: &'a [u8], mut right: &'a [u8]) -> impl Iterator<Item = (Side, &'a [u8])> {
    let (mut first, mut second) = (take_item(&mut left), take_item(&mut right));
    std::iter::from_fn(move || {
        let found = match (first, second) {
            (Some(a), Some(b)) => match a.cmp(b) {
                Ordering::Less => (Side::Left, a),
                Ordering::Equal => (Side::Both, a),
                Ordering::Greater => (Side::Right, b),
            },
            (Some(a), None) => (Side::Left, a),
            (None, b) => (Side::Right, b?),
        };
        if found.0 != Side::Right {
            first = take_item(&mut left);
        }
        if found.0 != Side::Left {
            second = take_item(&mut right);
        }
        Some(found)
    })
}

/// Returns the lists of the words that are only in `left`, in both, and only in `right`.
fn partition(left: &[u8], right: &[u8]) -> [ByteString; 3] {
    let mut lists = <[ByteString; 3]>::default();
    for (side, word) in merge(left, right) {
        lists[side as usize].0.extend(item_header(word.len()));
        lists[side as usize].0.extend_from_slice(word);
    }
    lists
}

fn is_dictionary(name: &ByteString) -> bool {
    SavedCatalog::is_dictionary_entry(&name.0)
}

/// The words of some dictionaries that a command does not name.
pub(super) struct OtherWords(DefinitionMap);

impl OtherWords {
    /// Leaves only the `named` words in the dictionaries among `entries`.
    pub(super) fn take_from<'a>(entries: &mut DefinitionMap, named: impl Iterator<Item = &'a [u8]>) -> Self {
        let (named, mut taken) = (encode_list(BTreeSet::from_iter(named)), DefinitionMap::new());
        for (name, contents) in entries.iter_mut().filter(|(name, _)| is_dictionary(name)) {
            let [others, kept, _] = partition(&contents.0, &named);
            *contents = kept;
            taken.insert(name.clone(), others);
        }
        OtherWords(taken)
    }

    /// Adds the words to their dictionaries again.
    pub(super) fn return_to(self, entries: &mut DefinitionMap) {
        for (name, others) in self.0.into_iter().filter(|(_, others)| !others.0.is_empty()) {
            let contents = entries.entry(name).or_default();
            contents.0 = encode_list(merge(&others.0, &contents.0).map(|(_, word)| word));
        }
    }
}

/// Removes the words that a dictionary has in both `old` and `new`.
pub(super) fn remove_common_words(old: &mut DefinitionMap, new: &mut DefinitionMap) {
    for (name, old) in old.iter_mut().filter(|(name, _)| is_dictionary(name)) {
        if let Some(new) = new.get_mut(name) {
            [*old, _, *new] = partition(&old.0, &new.0);
        }
    }
}

/// Returns the steps from the `old` contents of an entry to the `new` ones, if the entry is a dictionary.
pub(super) fn splices(name: &ByteString, old: &[u8], new: &[u8]) -> Option<Vec<Splice>> {
    if !is_dictionary(name) {
        return None;
    }
    let (mut splices, mut step) = (Vec::new(), Splice::default());
    for (side, word) in merge(old, new) {
        let header = item_header(word.len());
        match side {
            Side::Left => step.skip += header.len() + word.len(),
            Side::Right => step.insert.0.extend(header.iter().chain(word)),
            Side::Both => {
                if step.is_change() {
                    splices.push(std::mem::take(&mut step));
                }
                step.keep += header.len() + word.len();
            }
        }
    }
    splices.extend(step.is_change().then_some(step));
    Some(splices)
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::{Rng, test_seed};

    #[test]
    fn splices_hold_only_the_changed_words_and_give_the_new_list() {
        let (mut rng, name) = (Rng::from_seed(test_seed()), ByteString(b"dictionary:d".to_vec()));
        for _ in 0..200 {
            let mut words = || BTreeSet::from_iter((0..rng.below(30)).map(|_| rng.below(20).to_string()));
            let (old, new) = (words(), words());
            let steps = splices(&name, &encode_list(&old), &encode_list(&new)).unwrap();
            assert_eq!(Splice::apply(&steps, &encode_list(&old)), Some(encode_list(&new)));
            let inserted = Vec::from_iter(steps.into_iter().flat_map(|step| step.insert.0));
            assert_eq!(inserted, encode_list(new.difference(&old)));
        }
    }
}
