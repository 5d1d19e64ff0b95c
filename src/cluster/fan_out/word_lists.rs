//! Limits the work for a spelling dictionary, or for the synonyms of an index, to the words or groups that
//! change. Each is a sorted list at the end of an entry of the topology, in which those records are found
//! without decoding the others into a catalog.

use aikv_cluster::byte_string::ByteString;
use aikv_cluster::topology::definitions::{DefinitionMap, Splice};
use aikv_db::resp::byte_list::{item_header, take_item};
use aikv_db::search::saved::SavedCatalog;
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// A word of a dictionary, or a group of synonyms.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Record<'a> {
    /// The word, or the ID of the group.
    key: &'a [u8],
    encoded: &'a [u8],
}

/// The contents of an entry, split before its list.
#[derive(Clone, Copy, Default)]
struct Entry<'a> {
    /// The rest of an index's definition, which ends with the length of `list`. Empty for a dictionary.
    head: &'a [u8],
    list: &'a [u8],
}

impl<'a> Entry<'a> {
    /// An entry of an unknown form has only a head, and is handled as a whole.
    fn new(name: &ByteString, contents: &'a [u8]) -> Entry<'a> {
        let (head, list) = contents.split_at(contents.len() - SavedCatalog::list_bytes(&name.0, contents));
        Entry { head, list }
    }

    fn records(self) -> impl Iterator<Item = Record<'a>> {
        let mut rest = self.list;
        std::iter::from_fn(move || {
            let (start, key) = (rest, take_item(&mut rest)?);
            if !self.head.is_empty() {
                take_item(&mut rest)?;
            }
            Some(Record { key, encoded: &start[..start.len() - rest.len()] })
        })
    }

    /// Returns the contents with `records` in place of the list.
    fn with(self, records: impl Iterator<Item = Record<'a>>) -> ByteString {
        let mut contents = self.head.to_vec();
        for record in records {
            contents.extend_from_slice(record.encoded);
        }
        let len = contents.len() - self.head.len();
        if let Some(header) = contents[..self.head.len()].last_chunk_mut().filter(|_| len != self.list.len())
        {
            *header = item_header(len);
        }
        ByteString(contents)
    }
}

/// Which of two lists has a record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Left,
    Both,
    Right,
}

/// Iterates over the records of two sorted lists, in order and each record once.
fn merge<'a>(
    left: impl Iterator<Item = Record<'a>>,
    right: impl Iterator<Item = Record<'a>>,
) -> impl Iterator<Item = (Side, Record<'a>)> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    std::iter::from_fn(move || {
        let order =
            left.peek().map_or(Ordering::Greater, |a| right.peek().map_or(Ordering::Less, |b| a.cmp(b)));
        Some(match order {
            Ordering::Less => (Side::Left, left.next()?),
            Ordering::Equal => (Side::Both, left.next().and(right.next())?),
            Ordering::Greater => (Side::Right, right.next()?),
        })
    })
}

/// Copies `entries` with only the `named` words and groups.
pub(super) fn select_named(entries: &DefinitionMap, named: &BTreeSet<&[u8]>) -> DefinitionMap {
    let select = |entry: Entry<'_>| entry.with(entry.records().filter(|it| named.contains(it.key)));
    entries.iter().map(|(name, contents)| (name.clone(), select(Entry::new(name, &contents.0)))).collect()
}

/// Adds the records that [`select_named`] has left out of `old` to `new`, unless their index is gone.
pub(super) fn restore_others(old: &DefinitionMap, named: &BTreeSet<&[u8]>, new: &mut DefinitionMap) {
    for (name, contents) in old {
        let (old, changed) = (Entry::new(name, &contents.0), new.get(name).map(|it| Entry::new(name, &it.0)));
        let mut others = old.records().filter(|it| !named.contains(it.key)).peekable();
        if others.peek().is_some() && (changed.is_some() || old.head.is_empty()) {
            let changed = changed.unwrap_or_default();
            let contents = changed.with(merge(others, changed.records()).map(|(_, record)| record));
            new.insert(name.clone(), contents);
        }
    }
}

/// Removes the records that an entry has in both `old` and `new`.
pub(super) fn remove_common(old: &mut DefinitionMap, new: &mut DefinitionMap) {
    for (name, old) in old {
        let Some(new) = new.get_mut(name) else { continue };
        let (left, right) = (Entry::new(name, &old.0), Entry::new(name, &new.0));
        let changes = Vec::from_iter(merge(left.records(), right.records()).filter(|it| it.0 != Side::Both));
        let only = |side| changes.iter().filter(move |it| it.0 == side).map(|it| it.1);
        (*old, *new) = (left.with(only(Side::Left)), right.with(only(Side::Right)));
    }
}

/// Returns the steps from the `old` contents of an entry to the `new` ones, if the entry has a list.
pub(super) fn splices(name: &ByteString, old: &[u8], new: &[u8]) -> Option<Vec<Splice>> {
    let (old, new, mut splices) = (Entry::new(name, old), Entry::new(name, new), Vec::new());
    let mut step = Splice { keep: 0, skip: old.head.len(), insert: new.head.into() };
    for (side, Record { encoded, .. }) in merge(old.records(), new.records()) {
        match side {
            Side::Left => step.skip += encoded.len(),
            Side::Right => step.insert.0.extend_from_slice(encoded),
            Side::Both => {
                if step.is_change() {
                    splices.push(std::mem::take(&mut step));
                }
                step.keep += encoded.len();
            }
        }
    }
    splices.extend(step.is_change().then_some(step));
    (!old.list.is_empty()).then_some(splices)
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_db::resp::byte_list::encode_list;
    use aikv_sys::util::rng::{Rng, test_seed};

    #[test]
    fn splices_hold_only_the_changed_words_and_give_the_new_list() {
        let (mut rng, name) = (Rng::from_seed(test_seed()), ByteString(b"dictionary:d".to_vec()));
        for _ in 0..200 {
            let mut words = || BTreeSet::from_iter((0..=rng.below(30)).map(|_| rng.below(20).to_string()));
            let (old, new) = (words(), words());
            let steps = splices(&name, &encode_list(&old), &encode_list(&new)).unwrap();
            assert_eq!(Splice::apply(&steps, &encode_list(&old)), Some(encode_list(&new)));
            let inserted = Vec::from_iter(steps.into_iter().flat_map(|step| step.insert.0));
            assert_eq!(inserted, encode_list(new.difference(&old)));
        }
    }

    #[test]
    fn change_of_one_synonym_group_neither_decodes_nor_logs_the_others() {
        let name = ByteString(b"index:i".to_vec());
        let index = |groups: &[(&str, &str)]| {
            let groups =
                groups.iter().flat_map(|(id, words)| [id.as_bytes().to_vec(), encode_list(words.split(' '))]);
            let contents = encode_list([&b"0"[..], b"i", b"", b"", &encode_list(groups)]);
            DefinitionMap::from([(name.clone(), ByteString(contents))])
        };
        let mut old = index(&[("a", "other"), ("b", "x"), ("c", "other")]);
        let (named, mut new) = (BTreeSet::from([&b"b"[..]]), index(&[("b", "x y")]));
        assert_eq!(select_named(&old, &named), index(&[("b", "x")]));
        restore_others(&old, &named, &mut new);
        assert_eq!(new, index(&[("a", "other"), ("b", "x y"), ("c", "other")]));

        let steps = splices(&name, &old[&name].0, &new[&name].0).unwrap();
        assert_eq!(Splice::apply(&steps, &old[&name].0).as_ref(), Some(&new[&name].0));
        assert!(steps.iter().all(|step| !step.insert.0.windows(5).any(|word| word == b"other")));

        let mut dropped = DefinitionMap::new();
        restore_others(&old, &named, &mut dropped);
        assert_eq!(dropped, DefinitionMap::new());
        remove_common(&mut old, &mut new);
        assert_eq!((old, new), (index(&[("b", "x")]), index(&[("b", "x y")])));
    }
}
