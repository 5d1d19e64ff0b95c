//! Notices the edits of a node's files that have no effect, because a cluster-wide command overrides the user
//! or option. An *entry* is one such user or option. Only digests of its definitions are compared and stored.

use aikv_sys::util::quote::{join_delimited, split_args};
use std::collections::{BTreeMap, BTreeSet};

/// The two definitions of an overridden entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryDigests {
    /// The definition that is in effect.
    pub cluster: u64,
    /// The definition in the files, as this node has last loaded or saved them.
    pub files: u64,
}

/// The overridden entries of one kind, by name.
#[derive(Default)]
pub struct EditWatch {
    /// The digests from the time before any edit.
    baselines: BTreeMap<Vec<u8>, EntryDigests>,
    edited: BTreeSet<Vec<u8>>,
}

impl EditWatch {
    /// Returns true if the files have changed since the override was applied, and now differ from it.
    pub fn is_edited(&self, name: &[u8], now: EntryDigests) -> bool {
        let has_changed = |old: &EntryDigests| old.cluster == now.cluster && old.files != now.files;
        now.files != now.cluster && self.baselines.get(name).is_some_and(has_changed)
    }

    /// Takes all entries that are overridden now.
    pub fn update(&mut self, entries: impl Iterator<Item = (Vec<u8>, EntryDigests)>) {
        let mut old = std::mem::take(self).baselines;
        for (name, digests) in entries {
            self.baselines.extend(old.remove_entry(&name));
            self.update_entry(name, digests);
        }
    }

    /// An entry without an edit gets a new baseline, so a new override, or files that agree with the
    /// override, are what a later edit is compared with.
    pub fn update_entry(&mut self, name: Vec<u8>, digests: EntryDigests) {
        if self.is_edited(&name, digests) {
            self.edited.insert(name);
        } else {
            self.edited.remove(&name);
            self.baselines.insert(name, digests);
        }
    }

    /// Removes an entry that is no longer overridden.
    pub fn remove(&mut self, name: &[u8]) {
        self.baselines.remove(name);
        self.edited.remove(name);
    }

    /// Returns the names of all entries.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.baselines.keys().map(Vec::as_slice)
    }

    /// Returns the names of the entries that were edited as of the last update.
    pub fn edited(&self) -> &BTreeSet<Vec<u8>> {
        &self.edited
    }

    /// Returns one line for each entry. Each line starts with the word `kind`.
    pub fn encode(&self, kind: &str) -> Vec<String> {
        self.baselines.keys().filter_map(|name| self.encode_entry(kind, name)).collect()
    }

    /// Returns the line for the entry `name`, which replaces an earlier line for that entry.
    pub fn encode_entry(&self, kind: &str, name: &[u8]) -> Option<String> {
        let EntryDigests { cluster, files } = self.baselines.get(name)?;
        let [cluster, files] = [cluster, files].map(u64::to_string);
        Some(join_delimited(&[kind.as_bytes(), name, cluster.as_bytes()], files.as_bytes()))
    }

    /// Decodes the lines of [`EditWatch::encode`], and skips all others.
    pub fn decode(kind: &str, lines: &[String]) -> EditWatch {
        let number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse().ok();
        let decode = |line: &String| {
            let [first, name, cluster, files] =
                <[Vec<u8>; 4]>::try_from(split_args(line.as_bytes())?).ok()?;
            let digests = EntryDigests { cluster: number(&cluster)?, files: number(&files)? };
            (first == kind.as_bytes()).then_some((name, digests))
        };
        EditWatch { baselines: lines.iter().filter_map(decode).collect(), edited: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_counts_until_the_files_agree_or_the_override_changes() {
        let mut watch = EditWatch::default();
        let steps = [(1, 2, false), (1, 3, true), (1, 3, true), (1, 2, false), (1, 1, false), (1, 2, true)];
        for (cluster, files, is_edited) in steps.into_iter().chain([(4, 2, false), (4, 5, true)]) {
            watch = EditWatch::decode("user", &watch.encode("user"));
            watch.update([(b"a \xff".to_vec(), EntryDigests { cluster, files })].into_iter());
            assert_eq!(watch.edited().len(), usize::from(is_edited), "{cluster} {files}");
        }
        assert!(EditWatch::decode("option", &watch.encode("user")).baselines.is_empty());
    }
}
