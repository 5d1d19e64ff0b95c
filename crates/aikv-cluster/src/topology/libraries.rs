//! The function libraries of a sharded cluster, from cluster version 7. The proposing node has run the code
//! of each library, so a change can be checked here by names alone.

use super::shared_map::SharedMap;
use super::{Topology, TopologyError};
use crate::byte_string::ByteString;
use crate::ids::ShardId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Limit for the code of all libraries, because the whole topology must fit in one message.
pub(super) const MAX_LIBRARY_BYTES: usize = 16 << 20;

/// Libraries by name.
pub type Libraries = SharedMap<SharedLibrary>;

/// A function library in the topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLibrary {
    /// The source code, including the `#!` line.
    pub code: ByteString,
    /// The names of the functions that the code registers, in lowercase.
    pub functions: Vec<ByteString>,
}

/// A change of the libraries. Clients send their command to every primary, so a repetition succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LibraryChange {
    /// Fails if a library of the same name has other code.
    Append(Libraries),
    /// Replaces the libraries of the same names.
    Replace(Libraries),
    /// Replaces all libraries.
    Flush(Libraries),
    /// Deletes a library, if there is one of this name.
    Delete(ByteString),
    /// Shares the libraries that a shard had before. Takes effect once for each shard, and ignores the size
    /// limit. The shard keeps those that conflict with a shared one to itself.
    Adopt(ShardId, Libraries),
}

impl SharedLibrary {
    fn find_function(&self, names: &BTreeSet<ByteString>) -> Option<&ByteString> {
        self.functions.iter().find(|name| names.contains(*name))
    }
}

fn function_names(libraries: &Libraries) -> BTreeSet<ByteString> {
    libraries.iter().flat_map(|(_, library)| library.functions.iter().cloned()).collect()
}

impl Topology {
    /// Returns the code of each library that a shard must have, by name.
    pub fn libraries_of(&self, shard_id: ShardId) -> BTreeMap<&[u8], &[u8]> {
        let own = self.shards.get(&shard_id).and_then(|shard| shard.own_libraries.as_ref());
        let taken = own.map(function_names).unwrap_or_default();
        let shared = self.libraries.iter().filter(|(_, library)| library.find_function(&taken).is_none());
        let all = shared.chain(own.into_iter().flat_map(Libraries::iter));
        all.map(|(name, library)| (name, &library.code.0[..])).collect()
    }

    /// Iterates over the shared libraries, and those of each shard.
    fn library_sets(&self) -> impl Iterator<Item = &Libraries> {
        let own = self.shards.values().filter_map(|shard| shard.own_libraries.as_ref());
        own.chain([&self.libraries])
    }

    pub(super) fn change_libraries(&mut self, change: &LibraryChange) -> Result<(), TopologyError> {
        let before = Vec::from_iter(self.library_sets().cloned());
        match change {
            LibraryChange::Append(new) => {
                let is_same = |name: &[u8], old: &SharedLibrary| {
                    new.get(name).is_some_and(|library| library.code == old.code)
                };
                self.replace_libraries(new, is_same)?;
            }
            LibraryChange::Replace(new) => self.replace_libraries(new, |name, _| new.get(name).is_some())?,
            LibraryChange::Flush(new) => self.replace_libraries(new, |_, _| true)?,
            LibraryChange::Delete(deleted) => {
                self.replace_libraries(&Libraries::default(), |name, _| name == deleted.0)?;
            }
            LibraryChange::Adopt(shard_id, offered) => self.adopt_libraries(*shard_id, offered),
        }
        if before.iter().ne(self.library_sets()) {
            self.definitions.advance_revision();
        }
        Ok(())
    }

    /// Adds `new`, and removes the libraries that pass `is_replaced`, on all shards.
    fn replace_libraries(
        &mut self,
        new: &Libraries,
        is_replaced: impl Fn(&[u8], &SharedLibrary) -> bool,
    ) -> Result<(), TopologyError> {
        let taken = function_names(new);
        let all = self.library_sets().flat_map(Libraries::iter);
        for (name, kept) in all.filter(|(name, old)| !is_replaced(name, old)) {
            if new.get(name).is_some() {
                return Err(TopologyError::LibraryExists(name.escape_ascii().to_string()));
            }
            if let Some(function) = kept.find_function(&taken) {
                return Err(TopologyError::FunctionExists(function.0.escape_ascii().to_string()));
            }
        }
        let remaining = |old: &Libraries| {
            let mut remaining = old.clone();
            for (name, _) in old.iter().filter(|(name, old)| is_replaced(name, old)) {
                remaining.remove(name);
            }
            remaining
        };
        let mut shared = remaining(&self.libraries);
        for (name, library) in new.iter() {
            shared.insert(name, library.clone());
        }
        let bytes = |all: &Libraries| all.iter().map(|(_, library)| library.code.0.len()).sum::<usize>();
        // An adoption can leave the total above the limit.
        if bytes(&shared) > MAX_LIBRARY_BYTES.max(bytes(&self.libraries)) {
            return Err(TopologyError::LibrariesTooLarge);
        }
        self.libraries = shared;
        for own in self.shards.values_mut().filter_map(|shard| shard.own_libraries.as_mut()) {
            *own = remaining(own);
        }
        Ok(())
    }

    fn adopt_libraries(&mut self, shard_id: ShardId, offered: &Libraries) {
        let shard = self.shards.get_mut(&shard_id).filter(|shard| shard.own_libraries.is_none());
        let Some(own) = shard.map(|shard| shard.own_libraries.insert(Libraries::default())) else { return };
        let taken = function_names(&self.libraries);
        for (name, library) in offered.iter() {
            match self.libraries.get(name) {
                Some(shared) if shared.code == library.code => {}
                None if library.find_function(&taken).is_none() => {
                    self.libraries.insert(name, library.clone());
                }
                _ => own.insert(name, library.clone()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ClusterVersion, MemberId};
    use crate::topology::{JoiningNode, TopologyChange};
    use LibraryChange::{Adopt, Append, Delete, Flush, Replace};

    const A: ShardId = ShardId::new(10);
    const B: ShardId = ShardId::new(20);

    /// Each entry is a name, the code and one function.
    fn libraries(entries: &[(&str, &str, &str)]) -> Libraries {
        let library = |code: &str, function: &str| SharedLibrary {
            code: code.as_bytes().into(),
            functions: vec![function.as_bytes().into()],
        };
        entries
            .iter()
            .map(|(name, code, function)| (name.as_bytes().into(), library(code, function)))
            .collect()
    }

    fn two_shards() -> Topology {
        let mut topology = Topology::single_node(JoiningNode::example("a", 1, vec![]));
        assert_eq!(topology.apply(2, &TopologyChange::AddNode(JoiningNode::example("b", 2, vec![]))), Ok(()));
        topology
    }

    fn code_of(topology: &Topology, shard_id: ShardId) -> String {
        String::from_utf8(Vec::from_iter(topology.libraries_of(shard_id).into_values()).join(&b' ')).unwrap()
    }

    #[test]
    fn repetition_succeeds_and_a_collision_changes_nothing() {
        let mut topology = two_shards();
        let add = Append(libraries(&[("x", "x1", "f")]));
        assert_eq!(topology.change_libraries(&add), Ok(()));
        let before = topology.clone();
        for (change, expected) in [
            (add, Ok(())),
            (Delete(b"absent"[..].into()), Ok(())),
            (Append(libraries(&[("x", "x2", "g")])), Err(TopologyError::LibraryExists("x".to_owned()))),
            (Replace(libraries(&[("y", "y1", "f")])), Err(TopologyError::FunctionExists("f".to_owned()))),
        ] {
            assert_eq!(topology.change_libraries(&change), expected);
            assert_eq!(topology, before);
        }
        let moved = Replace(libraries(&[("x", "x2", "g"), ("y", "y1", "f")]));
        assert_eq!(topology.change_libraries(&moved), Ok(()));
        assert_eq!(code_of(&topology, B), "x2 y1");
        assert!(topology.definitions.revision() > before.definitions.revision());
        assert_eq!(topology.change_libraries(&Flush(libraries(&[("z", "z1", "f")]))), Ok(()));
        assert_eq!(code_of(&topology, A), "z1");
    }

    #[test]
    fn shard_keeps_conflicting_libraries_until_they_are_replaced() {
        let mut topology = two_shards();
        for change in [
            Adopt(A, libraries(&[("w", "w1", "e"), ("x", "x1", "f")])),
            Adopt(B, libraries(&[("x", "x2", "f"), ("y", "y1", "e"), ("z", "z1", "g")])),
            Adopt(B, libraries(&[("late", "late", "h")])),
        ] {
            assert_eq!(topology.change_libraries(&change), Ok(()));
        }
        assert_eq!([code_of(&topology, A), code_of(&topology, B)], ["w1 x1 z1", "x2 y1 z1"]);
        let successor = ShardId::new(30);
        assert_eq!(topology.force_new_shard(3, &"b".into(), B, successor, MemberId(5)), Ok(()));
        assert_eq!(code_of(&topology, successor), "x2 y1 z1");
        for change in [Replace(libraries(&[("x", "x1", "f")])), Delete(b"y"[..].into())] {
            assert_eq!(topology.change_libraries(&change), Ok(()));
        }
        assert_eq!(code_of(&topology, successor), "w1 x1 z1");
    }

    #[test]
    fn only_an_adoption_exceeds_the_size_limit() {
        let (mut topology, code) = (two_shards(), "x".repeat(MAX_LIBRARY_BYTES + 1));
        let large = libraries(&[("x", &code, "f")]);
        assert_eq!(topology.change_libraries(&Append(large.clone())), Err(TopologyError::LibrariesTooLarge));
        assert_eq!(topology.change_libraries(&Adopt(A, large.clone())), Ok(()));
        assert_eq!(topology.change_libraries(&Replace(large)), Ok(()));
    }

    #[test]
    fn merge_fails_if_the_libraries_conflict() {
        let cluster = |name, n, entry| Topology {
            libraries: libraries(&[entry]),
            ..Topology::single_node(JoiningNode::example(name, n, vec![]))
        };
        let merge = |entry| cluster("a", 1, ("x", "x1", "f")).check_merge(&cluster("b", 2, entry));
        let conflict = |name: &str| Err(TopologyError::DefinitionInBothClusters(name.to_owned()));
        assert_eq!([merge(("x", "x1", "f")), merge(("y", "y1", "g"))], [Ok(()), Ok(())]);
        assert_eq!([merge(("x", "x2", "f")), merge(("y", "y1", "f"))], [conflict("x"), conflict("f")]);
    }

    #[test]
    fn encoding_is_stable_and_needs_version_7() {
        let mut topology = two_shards();
        assert!(!topology.encode().contains("libraries"));
        let change = TopologyChange::Libraries(Adopt(A, libraries(&[("x", "x1", "f")])));
        assert_eq!(change.encode(), r#"{"libraries":{"adopt":[10,{"x":{"code":"x1","functions":["f"]}}]}}"#);
        assert_eq!(change.required_version(), ClusterVersion::V7);
        assert_eq!(topology.apply(3, &change), Ok(()));
        let text = topology.encode();
        assert!(text.contains(r#""own_libraries":{}"#) && text.contains(r#""libraries":{"x":"#), "{text}");
        assert_eq!(Topology::decode(&text), Some(topology));
    }
}
