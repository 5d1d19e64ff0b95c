//! Finds the search indexes that a sharded AiKv source has changed during an import with `--follow`. Such a
//! source keeps its definitions in the topology, so the replication streams lack the changes.

use super::source::{ServerSource, Source};
use super::target::{Target, show};
use crate::ToolResult;
use crate::connection::{Connection, Value};
use crate::loss::Loss;
use std::collections::{BTreeMap, BTreeSet};

/// The fields of FT.INFO that do not depend on the documents.
const SCHEMA_FIELDS: [&[u8]; 4] = [b"index_options", b"index_definition", b"attributes", b"stopwords_list"];

/// The schema, aliases and synonyms of each index, by its name.
type Indexes = BTreeMap<Vec<u8>, Vec<Value>>;

/// A server that refuses `FT._LIST` has no indexes.
fn fetch(server: &mut Connection) -> ToolResult<Indexes> {
    let mut indexes = Indexes::new();
    for name in server.try_call(&[b"FT._LIST"])?.into_strings() {
        let mut info = server.try_call(&[b"FT.INFO", &name])?;
        let mut parts = Vec::from_iter(SCHEMA_FIELDS.iter().filter_map(|field| info.take_field(field)));
        parts.push(server.try_call(&[b"FT.ALIASLIST", &name])?);
        parts.push(server.try_call(&[b"FT.SYNDUMP", &name])?);
        indexes.insert(name, parts);
    }
    Ok(indexes)
}

/// Returns the error if the user may not run a command of [`fetch`], which would then show no change.
fn find_denial(server: &mut Connection) -> ToolResult<Option<String>> {
    let probes: [&[&[u8]]; 4] =
        [&[b"FT._LIST"], &[b"FT.INFO", b""], &[b"FT.ALIASLIST", b""], &[b"FT.SYNDUMP", b""]];
    for probe in probes {
        if let Some(error) = server.try_call(probe)?.error().filter(|error| error.starts_with("NOPERM")) {
            return Ok(Some(error.to_owned()));
        }
    }
    Ok(None)
}

pub(super) struct IndexWatch<'a> {
    /// One shard, and its indexes before the first copy. `None` for any other source.
    watched: Option<(&'a ServerSource, Indexes)>,
}

impl<'a> IndexWatch<'a> {
    pub(super) fn start(sources: &'a [Source], loss: Loss) -> ToolResult<Self> {
        let mut servers = sources.iter().filter_map(Source::as_server);
        let Some(server) = servers.find(|server| server.is_aikv_shard()) else {
            return Ok(IndexWatch { watched: None });
        };
        let mut connection = server.connect()?;
        if let Some(error) = find_denial(&mut connection)? {
            loss.omit(&format!("Cannot check whether the source changes a search index: {error}"))?;
            return Ok(IndexWatch { watched: None });
        }
        Ok(IndexWatch { watched: Some((server, fetch(&mut connection)?)) })
    }

    /// Describes the changes that the operator has not repeated on the target, if any.
    pub(super) fn find_changes(&self, target: &mut Target) -> ToolResult<Option<String>> {
        let Some((server, before)) = &self.watched else { return Ok(None) };
        let (now, copied) = (fetch(&mut server.connect()?)?, fetch(target.connection_for(b"")?)?);
        let mut names = BTreeSet::from_iter(before.keys().chain(now.keys()));
        names.retain(|name| before.get(*name) != now.get(*name) && copied.get(*name) != now.get(*name));
        let shown = Vec::from_iter(names.iter().map(|name| show(name))).join("' and '");
        Ok((!names.is_empty()).then(|| {
            format!(
                "the source has changed the search index '{shown}' during the import. Give the target the \
                 same schema, aliases and synonyms"
            )
        }))
    }
}
