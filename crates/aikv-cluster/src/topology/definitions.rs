//! Definitions that all shards share, such as search indexes and their aliases. Their contents are opaque
//! here. The proposing node validates a change against one revision, and the topology accepts the change only
//! if that revision is still current.

use super::TopologyError;
use super::shared_map::SharedMap;
use crate::byte_string::ByteString;
use crate::ids::Revision;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Limit for the total size of the names and contents of all definitions. The limit exists because the
/// whole topology must fit in one message.
pub(crate) const MAX_DEFINITION_BYTES: usize = 4 << 20;

/// The contents of definitions, by name.
pub type DefinitionMap = BTreeMap<ByteString, ByteString>;

/// The definitions of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definitions {
    revision: Revision,
    entries: SharedMap<ByteString>,
}

/// A change of [`Definitions`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionChange {
    /// The revision against which the change was validated.
    base: Revision,
    set: DefinitionMap,
    remove: Vec<ByteString>,
    /// The entries of which only a part changes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    edit: BTreeMap<ByteString, Vec<Splice>>,
}

/// One step through the old contents of an entry. The contents after the last step stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Splice {
    /// The number of bytes that stay.
    pub keep: usize,
    /// The number of bytes after those that `insert` replaces.
    pub skip: usize,
    /// The new bytes.
    pub insert: ByteString,
}

impl Splice {
    /// Returns false if the step only keeps bytes.
    pub fn is_change(&self) -> bool {
        self.skip > 0 || !self.insert.0.is_empty()
    }

    /// Returns the new contents, or `None` if the steps lead beyond the end of `old`.
    pub fn apply(steps: &[Splice], mut old: &[u8]) -> Option<Vec<u8>> {
        let mut parts = Vec::new();
        for step in steps {
            parts.extend([old.split_off(..step.keep)?, &step.insert.0]);
            old.split_off(..step.skip)?;
        }
        parts.push(old);
        Some(parts.concat())
    }
}

impl DefinitionChange {
    /// Replaces the new contents of entries with the steps from their contents in `old`, wherever `compare`
    /// returns such steps for the name, the old and the new contents.
    pub fn shorten(
        &mut self,
        old: &DefinitionMap,
        compare: impl Fn(&ByteString, &[u8], &[u8]) -> Option<Vec<Splice>>,
    ) {
        for (name, old) in old {
            if let Some(steps) = self.set.get(name).and_then(|new| compare(name, &old.0, &new.0)) {
                self.set.remove(name);
                self.edit.insert(name.clone(), steps);
            }
        }
    }
}

impl Definitions {
    /// Returns the revision that identifies this state of the definitions.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns all definitions by name.
    pub fn entries(&self) -> &SharedMap<ByteString> {
        &self.entries
    }

    /// Copies those of the named entries that exist.
    pub fn select(&self, names: impl IntoIterator<Item = Vec<u8>>) -> DefinitionMap {
        let copy = |name: Vec<u8>| self.entries.get(&name).map(|it| (ByteString(name), it.clone()));
        names.into_iter().filter_map(copy).collect()
    }

    /// Returns a copy that lacks the entry `name`.
    pub fn without(&self, name: &[u8]) -> Definitions {
        let mut others = self.clone();
        others.entries.remove(name);
        others
    }

    /// Records a change of the function libraries, so that a request can wait for that change.
    pub(super) fn advance_revision(&mut self) {
        self.revision.0 += 1;
    }

    /// Returns true if the definitions have never been changed.
    pub(super) fn is_initial(&self) -> bool {
        self.revision == Revision::default()
    }

    /// Returns the change that replaces `old`, a selection of the entries, with `wanted`. All other entries
    /// stay, and `wanted` must not name them.
    ///
    /// # Errors
    /// Fails if the definitions would grow past [`MAX_DEFINITION_BYTES`].
    pub fn replacement(
        &self,
        old: &DefinitionMap,
        mut wanted: DefinitionMap,
    ) -> Result<DefinitionChange, TopologyError> {
        let size = |(name, contents): (&ByteString, &ByteString)| name.0.len() + contents.0.len();
        let total: usize = self.entries.iter().map(|(name, contents)| name.len() + contents.0.len()).sum();
        let bytes = total + wanted.iter().map(size).sum::<usize>() - old.iter().map(size).sum::<usize>();
        let remove: Vec<_> = old.keys().filter(|name| !wanted.contains_key(name)).cloned().collect();
        wanted.retain(|name, contents| old.get(name) != Some(contents));
        // A merge of two clusters can leave the total above the limit.
        if bytes > MAX_DEFINITION_BYTES.max(total) {
            return Err(TopologyError::DefinitionsTooLarge);
        }
        Ok(DefinitionChange { base: self.revision, set: wanted, remove, edit: BTreeMap::new() })
    }

    pub(super) fn apply(&mut self, change: &DefinitionChange) -> Result<(), TopologyError> {
        if change.base != self.revision {
            return Err(TopologyError::DefinitionsChanged);
        }
        let mut edited = DefinitionMap::new();
        for (name, steps) in &change.edit {
            let new = self.entries.get(&name.0).and_then(|old| Splice::apply(steps, &old.0));
            edited.insert(name.clone(), ByteString(new.ok_or(TopologyError::DefinitionsChanged)?));
        }
        for name in &change.remove {
            self.entries.remove(&name.0);
        }
        for (name, contents) in change.set.clone().into_iter().chain(edited) {
            self.entries.insert(&name.0, contents);
        }
        self.revision.0 += 1;
        Ok(())
    }

    /// Adds the definitions of a cluster that merges into this one. The new revision is higher than the
    /// revision of either cluster, so that no node mistakes the merged definitions for ones that it already
    /// has.
    pub(super) fn merge(&mut self, other: Definitions) -> Result<(), TopologyError> {
        if self.is_initial() && other.is_initial() {
            return Ok(());
        }
        for (name, contents) in other.entries.iter() {
            if self.entries.get(name).is_some_and(|own| own != contents) {
                return Err(TopologyError::DefinitionInBothClusters(name.escape_ascii().to_string()));
            }
            self.entries.insert(name, contents.clone());
        }
        self.revision = Revision(self.revision.max(other.revision).0 + 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{JoiningNode, Topology, TopologyChange};

    fn map(entries: &[(&str, &str)]) -> DefinitionMap {
        entries.iter().map(|(name, contents)| (name.as_bytes().into(), contents.as_bytes().into())).collect()
    }

    fn define(topology: &Topology, entries: DefinitionMap) -> TopologyChange {
        let definitions = &topology.definitions;
        let all = definitions.select(definitions.entries.iter().map(|(name, _)| name.to_vec()));
        TopologyChange::Define(definitions.replacement(&all, entries).expect("small definitions"))
    }

    fn cluster(name: &str, n: u64, entries: &[(&str, &str)]) -> Topology {
        let mut topology = Topology::single_node(JoiningNode::example(name, n, vec![]));
        assert_eq!(topology.apply(2, &define(&topology, map(entries))), Ok(()));
        topology
    }

    #[test]
    fn only_the_first_of_two_concurrent_changes_is_applied() {
        let mut topology = cluster("a", 1, &[("kept", "1"), ("removed", "2")]);
        let wanted = map(&[("kept", "1"), ("new", "3")]);
        let (first, second) = (define(&topology, wanted.clone()), define(&topology, map(&[])));
        assert_eq!(topology.apply(3, &first), Ok(()));
        assert_eq!(topology.apply(4, &second), Err(TopologyError::DefinitionsChanged));
        let entries = wanted.into_iter().collect();
        assert_eq!(topology.definitions, Definitions { revision: Revision(2), entries });
    }

    #[test]
    fn encoding_is_stable_and_binary_safe() {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![]));
        assert!(!topology.encode().contains("definitions"));
        let change = define(&topology, [(ByteString(b"i".to_vec()), ByteString(vec![0, 0xff]))].into());
        let text = r#"{"define":{"base":0,"set":{"i":"\u0000ÿ"},"remove":[]}}"#;
        assert_eq!(TopologyChange::decode(text).as_ref(), Some(&change));
        assert_eq!(topology.apply(2, &change), Ok(()));
        assert!(topology.encode().contains(r#""definitions":{"revision":1,"entries":{"i":"\u0000ÿ"}}"#));
        assert_eq!(Topology::decode(&topology.encode()), Some(topology));
    }

    #[test]
    fn edit_of_an_entry_works_at_any_version_and_must_fit_the_entry() {
        let mut topology = cluster("a", 1, &[("d", "one two")]);
        let edit = |skip| {
            let old = map(&[("d", "one two")]);
            let mut change = topology.definitions.replacement(&old, map(&[("d", "one 2")])).unwrap();
            let insert = ByteString(b"2".to_vec());
            change.shorten(&old, |_, _, _| Some(vec![Splice { keep: 4, skip, insert: insert.clone() }]));
            TopologyChange::Define(change)
        };
        let [short, too_long] = [edit(3), edit(4)];
        assert_eq!(topology.cluster_version(), crate::version::FIRST_VERSION);
        assert_eq!(topology.check_version(short.required_version()), Ok(()));
        let text =
            r#"{"define":{"base":1,"set":{},"remove":[],"edit":{"d":[{"keep":4,"skip":3,"insert":"2"}]}}}"#;
        assert_eq!(TopologyChange::decode(text).as_ref(), Some(&short));
        assert_eq!(topology.apply(3, &too_long), Err(TopologyError::DefinitionsChanged));
        assert_eq!(topology.apply(4, &short), Ok(()));
        assert_eq!(topology.definitions.select([b"d".to_vec()]), map(&[("d", "one 2")]));
    }

    #[test]
    fn merge_combines_definitions_unless_they_conflict() {
        let mut target = cluster("a", 1, &[("both", "1"), ("a", "2")]);
        let conflict = target.check_merge(&cluster("b", 2, &[("both", "other")]));
        assert_eq!(conflict, Err(TopologyError::DefinitionInBothClusters("both".to_owned())));
        let source = cluster("b", 2, &[("both", "1"), ("b", "3")]);
        assert_eq!(target.definitions.merge(source.definitions), Ok(()));
        let entries = map(&[("a", "2"), ("b", "3"), ("both", "1")]).into_iter().collect();
        assert_eq!(target.definitions, Definitions { revision: Revision(2), entries });
    }

    #[test]
    fn oversized_definitions_are_rejected() {
        let half = "x".repeat(MAX_DEFINITION_BYTES / 2);
        let definitions = cluster("a", 1, &[("a", &half)]).definitions;
        let replace = |old| definitions.replacement(&old, map(&[("b", &half)])).err();
        assert_eq!(replace(map(&[])), Some(TopologyError::DefinitionsTooLarge));
        assert_eq!(replace(map(&[("a", &half)])), None);
    }

    #[test]
    fn entry_can_shrink_while_the_total_is_above_the_limit() {
        let full = "x".repeat(MAX_DEFINITION_BYTES);
        let entries = map(&[("a", "12"), ("b", &full)]).into_iter().collect();
        let definitions = Definitions { revision: Revision(1), entries };
        let replace = |new| definitions.replacement(&map(&[("a", "12")]), map(&[("a", new)])).err();
        assert_eq!([replace("1"), replace("123")], [None, Some(TopologyError::DefinitionsTooLarge)]);
    }
}
