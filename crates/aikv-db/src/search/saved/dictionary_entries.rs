//! The spelling dictionaries in the topology of a sharded cluster. The log holds whole entries, so a
//! dictionary is spread over many entries, its *parts*, and a command changes only those of its words.
//!
//! Cluster version 5 has one entry for a whole dictionary. From version 6 on, the first command that names
//! such a dictionary replaces that entry with parts.

use crate::resp::byte_list::encode_list;
use aikv_config::ClusterVersion;
use aikv_search::spelling::Dictionaries;
use aikv_sys::util::checksum::crc64;
use std::collections::{BTreeMap, BTreeSet};

const WHOLE_PREFIX: &[u8] = b"dictionary:";
/// Followed by the part's number in [`PART_DIGITS`] hex digits, and by the name of the dictionary.
const PART_PREFIX: &str = "words:";
const PART_DIGITS: usize = 3;
/// Part of the stored format. A part has about 4 KiB if one dictionary fills the space for definitions.
const PARTS: u64 = 1024;

fn part_of(word: &[u8]) -> u64 {
    crc64(word) % PARTS
}

fn part_name(dictionary: &[u8], part: u64) -> Vec<u8> {
    [format!("{PART_PREFIX}{part:0PART_DIGITS$x}").as_bytes(), dictionary].concat()
}

/// Returns true if the entry has a whole dictionary. After a merge of two clusters, its words can also be
/// in parts.
pub fn is_whole_dictionary(entry_name: &[u8]) -> bool {
    entry_name.starts_with(WHOLE_PREFIX)
}

/// Returns the dictionary to which an entry belongs.
pub(super) fn dictionary_of(entry_name: &[u8]) -> Option<&[u8]> {
    let of_part = || entry_name.strip_prefix(PART_PREFIX.as_bytes())?.get(PART_DIGITS..);
    entry_name.strip_prefix(WHOLE_PREFIX).or_else(of_part)
}

/// Returns the names of the entries that a change of `words` in `dictionary` can read or replace.
pub(super) fn entry_names<'a>(
    dictionary: &[u8],
    words: impl Iterator<Item = &'a [u8]>,
    has_entry: impl Fn(&[u8]) -> bool,
) -> Vec<Vec<u8>> {
    let whole = [WHOLE_PREFIX, dictionary].concat();
    let parts: BTreeSet<u64> =
        if has_entry(&whole) { (0..PARTS).collect() } else { words.map(part_of).collect() };
    parts.into_iter().map(|part| part_name(dictionary, part)).chain([whole]).collect()
}

/// Returns the names and the contents of the entries for `dictionaries`.
pub(super) fn entries(dictionaries: &Dictionaries, version: ClusterVersion) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut entries = Vec::new();
    for (name, words) in dictionaries.iter() {
        if version < ClusterVersion::V6 {
            entries.push(([WHOLE_PREFIX, name].concat(), encode_list(words)));
            continue;
        }
        let mut parts = BTreeMap::<u64, Vec<_>>::new();
        for word in words {
            parts.entry(part_of(word)).or_default().push(word);
        }
        entries.extend(parts.into_iter().map(|(part, words)| (part_name(name, part), encode_list(words))));
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_the_entries_are_stable() {
        let mut dictionaries = Dictionaries::default();
        dictionaries.add(b"d", [&b"123456789"[..]]);
        let name_in = |version| entries(&dictionaries, version).remove(0).0;
        assert_eq!(name_in(ClusterVersion(5)), b"dictionary:d");
        assert_eq!(name_in(ClusterVersion::V6), b"words:1cad");
        assert_eq!(dictionary_of(b"words:1cad"), Some(&b"d"[..]));
    }

    #[test]
    fn change_names_only_the_parts_of_its_words_unless_the_dictionary_is_whole() {
        let names = |is_whole| entry_names(b"d", [&b"a"[..], b"b", b"a"].into_iter(), |_| is_whole).len();
        assert_eq!([names(false), names(true)], [3, 1025]);
    }
}
