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

    /// Returns true if the definitions have never been changed.
    pub(super) fn is_initial(&self) -> bool {
        self.revision == Revision::default()
    }

    /// Returns the change that replaces `old`, a selection of the entries, with `wanted`. All other entries
    /// stay, and `wanted` must not name them.
    ///
    /// # Errors
    /// Fails if the result exceeds [`MAX_DEFINITION_BYTES`].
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
        // Always allow a change that only removes definitions, because a merge of two clusters can leave the
        // total above the limit.
        if bytes > MAX_DEFINITION_BYTES && !wanted.is_empty() {
            return Err(TopologyError::DefinitionsTooLarge);
        }
        Ok(DefinitionChange { base: self.revision, set: wanted, remove })
    }

    pub(super) fn apply(&mut self, change: &DefinitionChange) -> Result<(), TopologyError> {
        if change.base != self.revision {
            return Err(TopologyError::DefinitionsChanged);
        }
        for name in &change.remove {
            self.entries.remove(&name.0);
        }
        for (name, contents) in &change.set {
            self.entries.insert(&name.0, contents.clone());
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
}
