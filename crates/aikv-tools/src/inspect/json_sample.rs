//! JSON objects with the same field names share one list of those names, whose bytes are divided among its
//! users. A document that is decoded alone would pay for much of that list, and so seem far larger than in a
//! server. A bounded sample of earlier documents therefore stays in memory.

use aikv_db::value::json::Node;
use aikv_db::value::{self, Entry, Object};

const MAX_DOCUMENTS: usize = 1024;
const MAX_DOCUMENT_BYTES: usize = 16 << 10;
/// A full sample copies only one document in this many.
const STRIDE: usize = 16;

#[derive(Default)]
pub(super) struct JsonSample {
    documents: Vec<Node>,
    offered: usize,
}

impl JsonSample {
    pub(super) fn offer(&mut self, entry: &Entry) {
        let Some(Object::Json(document)) = entry.object() else { return };
        self.offered += 1;
        let is_full = self.documents.len() == MAX_DOCUMENTS;
        if (is_full && !self.offered.is_multiple_of(STRIDE))
            || value::memory_bytes(entry) > MAX_DOCUMENT_BYTES
        {
            return;
        }
        if is_full {
            self.documents[self.offered / STRIDE % MAX_DOCUMENTS] = document.clone();
        } else {
            self.documents.push(document.clone());
        }
    }
}
