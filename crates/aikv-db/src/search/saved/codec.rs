//! AiKv's own encoding of index definitions and vector graphs. RDB files store both in aux fields, which
//! Redis skips.
//!
//! Values are nested [byte lists](crate::resp::byte_list). A reader ignores extra items at the end of an
//! index's list, so that a later release can append new items.

use super::{SavedCatalog, SavedIndex};
use crate::resp::byte_list::{decode_list, encode_list};
use aikv_search::schema::FieldId;
use aikv_sys::util::num;

/// The aux field with the definition of one index.
const INDEX_FIELD: &str = "aikv-index";
/// The aux field with a piece of a graph. It belongs to the preceding [`INDEX_FIELD`].
const GRAPH_FIELD: &str = "aikv-index-graph";
const GRAPH_CHUNK_BYTES: usize = 1 << 20;

fn decode_strings<C: FromIterator<Vec<u8>>>(bytes: &[u8]) -> Option<C> {
    Some(decode_list(bytes)?.into_iter().map(<[u8]>::to_vec).collect())
}

fn decode_number(digits: &[u8]) -> Option<usize> {
    num::parse_u64(digits)?.try_into().ok()
}

impl SavedIndex {
    /// Encodes everything except the graphs.
    pub(super) fn encode(&self) -> Vec<u8> {
        let synonyms = self.synonyms.iter().flat_map(|(group, words)| [group.clone(), encode_list(words)]);
        encode_list([
            self.db.to_string().into_bytes(),
            self.name.clone(),
            encode_list(&self.definition),
            encode_list(&self.aliases),
            encode_list(synonyms),
        ])
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<SavedIndex> {
        let [db, name, definition, aliases, synonyms, ..] = decode_list(bytes)?[..] else { return None };
        let decode_group = |pair: &[&[u8]]| Some((pair[0].to_vec(), decode_strings(pair.get(1)?)?));
        Some(SavedIndex {
            db: decode_number(db)?,
            name: name.to_vec(),
            definition: decode_strings(definition)?,
            aliases: decode_strings(aliases)?,
            synonyms: decode_list(synonyms)?.chunks(2).map(decode_group).collect::<Option<_>>()?,
            ..SavedIndex::default()
        })
    }
}

/// The result of offering an aux field to [`SavedCatalog::read_aux_field`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuxField {
    /// The field holds search data and needs no further handling.
    Consumed,
    /// The field has nothing to do with search.
    Other,
    /// The field holds an index definition that cannot be decoded.
    Corrupt,
}

impl SavedCatalog {
    /// Emits the name and the value of each aux field. Dictionaries are saved as module data instead.
    pub fn write_aux_fields(&self, emit: &mut dyn FnMut(&str, &[u8])) {
        for index in &self.indexes {
            emit(INDEX_FIELD, &index.encode());
            for (field, graph) in &index.graphs {
                for chunk in graph.encode().chunks(GRAPH_CHUNK_BYTES) {
                    emit(GRAPH_FIELD, &encode_list([field.0.to_string().as_bytes(), chunk]));
                }
            }
        }
    }

    /// Adds the contents of a field that [`SavedCatalog::write_aux_fields`] has emitted.
    pub fn read_aux_field(&mut self, name: &[u8], value: &[u8]) -> AuxField {
        if name == INDEX_FIELD.as_bytes() {
            let Some(index) = SavedIndex::decode(value) else { return AuxField::Corrupt };
            self.indexes.push(index);
        } else if name != GRAPH_FIELD.as_bytes() {
            return AuxField::Other;
        } else if let Some([field, chunk]) = decode_list(value).as_deref()
            && let (Some(field), Some(index)) = (decode_number(field), self.indexes.last_mut())
        {
            // A piece that cannot be decoded is skipped instead of appended. Its graph is then incomplete, so
            // the graph is later rejected and rebuilt.
            index.graphs.entry(FieldId(field)).or_default().append(chunk);
        }
        AuxField::Consumed
    }
}
