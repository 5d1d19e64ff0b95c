//! Per-client field sets. A field set is a named list of hash field names. HIMPORT creates a hash from a
//! field set and a list of values, so the client does not have to send the field names again.

use std::collections::{BTreeMap, BTreeSet};

type Fields = Box<[Box<[u8]>]>;

/// A client's named lists of hash fields.
#[derive(Default)]
pub struct Fieldsets {
    sets: BTreeMap<Box<[u8]>, Fields>,
    bytes: usize,
}

/// Error: a field appears twice in a field set.
#[derive(Debug, PartialEq, Eq)]
pub struct DuplicateField;

fn bytes_of(name: &[u8], fields: &Fields) -> usize {
    let field_bytes: usize = fields.iter().map(|field| field.len()).sum();
    name.len() + size_of::<(Box<[u8]>, Fields)>() + size_of_val(&**fields) + field_bytes
}

impl Fieldsets {
    /// Stores a field set, replacing any set of the same name.
    ///
    /// # Errors
    /// Fails if a field is named twice. Nothing is changed in that case.
    pub fn add(&mut self, name: &[u8], fields: &[&[u8]]) -> Result<(), DuplicateField> {
        if fields.iter().collect::<BTreeSet<_>>().len() < fields.len() {
            return Err(DuplicateField);
        }
        self.remove(name);
        let fields: Fields = fields.iter().map(|field| Box::from(*field)).collect();
        self.bytes += bytes_of(name, &fields);
        self.sets.insert(name.into(), fields);
        Ok(())
    }

    /// Returns the fields of the named set, in the order in which they were given.
    pub fn get(&self, name: &[u8]) -> Option<&[Box<[u8]>]> {
        self.sets.get(name).map(|fields| &**fields)
    }

    /// Removes a field set. Returns false if it did not exist.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        let Some(fields) = self.sets.remove(name) else { return false };
        self.bytes -= bytes_of(name, &fields);
        true
    }

    /// Returns the number of field sets.
    pub fn len(&self) -> usize {
        self.sets.len()
    }

    /// Returns true if the client has no field sets.
    pub fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    /// Returns the approximate heap usage.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes
    }
}
