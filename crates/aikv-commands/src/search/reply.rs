//! The reply of FT.SEARCH, which is a flat array in RESP2 and a map in RESP3.

use super::TIMEOUT_WARNING;
use super::options::ValueFormat;
use super::query::{SearchPage, SearchRow};
use super::request::{Content, SearchRequest};
use crate::json::write_expanded;
use aikv_db::resp::{Proto, Reply};
use aikv_db::search::ReturnedField;
use aikv_db::value::json;
use aikv_search::exec::{Counting, Explanation, SortKey};
use aikv_sys::util::num;

/// One element of a row.
#[derive(Clone, Copy)]
enum RowPart {
    Key,
    Score,
    Payload,
    SortKey,
    Fields,
}

impl RowPart {
    /// Returns the name of the element in RESP3.
    fn name(self) -> &'static str {
        match self {
            RowPart::Key => "id",
            RowPart::Score => "score",
            RowPart::Payload => "payload",
            RowPart::SortKey => "sortkey",
            RowPart::Fields => "extra_attributes",
        }
    }

    fn write(self, reply: &mut Reply, row: &SearchRow, format: ValueFormat) {
        match self {
            RowPart::Key => reply.bulk(&row.key),
            RowPart::Score => {
                if row.explanation.is_some() {
                    reply.array(2);
                }
                reply.double(row.score);
                if let Some(explanation) = &row.explanation {
                    write_explanation(reply, explanation);
                }
            }
            RowPart::Payload => write_optional(reply, row.payload.as_deref()),
            RowPart::SortKey => write_optional(reply, row.sort_key.as_ref().map(format_sort_key).as_deref()),
            RowPart::Fields => {
                reply.map(row.fields.len());
                for field in &row.fields {
                    write_field(reply, field, format);
                }
            }
        }
    }
}

/// The functions that encode a page. There is one format for clients and another for the coordinator of a
/// cluster.
pub(super) struct PageFormat {
    pub(crate) write_row: fn(&mut Reply, &SearchRequest, &SearchRow),
    /// Writes the entire reply.
    pub(crate) write_page: fn(&mut Reply, &SearchRequest, &SearchPage),
}

pub(super) const FOR_CLIENT: PageFormat = PageFormat { write_row, write_page };

fn row_parts(request: &SearchRequest) -> impl Iterator<Item = RowPart> + use<> {
    let parts = [
        (RowPart::Key, true),
        (RowPart::Score, request.with_scores),
        (RowPart::Payload, request.with_payloads),
        (RowPart::SortKey, request.with_sort_keys),
        (RowPart::Fields, !matches!(request.content, Content::None)),
    ];
    parts.into_iter().filter_map(|(part, is_on)| is_on.then_some(part))
}

fn write_row(reply: &mut Reply, request: &SearchRequest, row: &SearchRow) {
    let format = request.options.format;
    if reply.proto != Proto::Resp3 {
        for part in row_parts(request) {
            part.write(reply, row, format);
        }
        return;
    }
    reply.map(row_parts(request).count() + 1);
    for part in row_parts(request) {
        reply.simple(part.name());
        part.write(reply, row, format);
    }
    reply.simple("values");
    reply.array(0);
}

fn write_page(reply: &mut Reply, request: &SearchRequest, page: &SearchPage) {
    let rows = &page.rows;
    // As in Redis, WITHOUTCOUNT reports the size of the page, wherever the query has stopped.
    let total = if request.options.counting == Counting::All { page.total as usize } else { rows.len() };
    if reply.proto != Proto::Resp3 {
        reply.array(1 + rows.len() * row_parts(request).count());
        reply.len_int(total);
        return rows.write(reply);
    }
    reply.map(5);
    reply.simple("attributes");
    reply.array(0);
    reply.simple("total_results");
    reply.len_int(total);
    reply.simple("format");
    reply.simple(if request.options.format == ValueFormat::Expand { "EXPAND" } else { "STRING" });
    reply.simple("results");
    reply.array(rows.len());
    rows.write(reply);
    reply.simple("warning");
    reply.array(page.is_partial.into());
    if page.is_partial {
        reply.simple(TIMEOUT_WARNING);
    }
}

fn write_optional(reply: &mut Reply, value: Option<&[u8]>) {
    match value {
        Some(bytes) => reply.bulk(bytes),
        None => reply.null(),
    }
}

fn write_field(reply: &mut Reply, field: &ReturnedField, format: ValueFormat) {
    reply.bulk(&field.name);
    // With EXPAND, each value except the key is JSON text: an array from the document, or a distance.
    match &field.value {
        Some(text) if format == ValueFormat::Expand && field.name != b"__key" => write_json(reply, text),
        value => write_optional(reply, value.as_deref()),
    }
}

/// Writes a JSON array or a number with RESP3 types, and any other text as a string.
pub(super) fn write_json(reply: &mut Reply, text: &[u8]) {
    let array = str::from_utf8(text).ok().filter(|text| text.starts_with('['));
    match array.and_then(|text| json::parse::parse_stored(text).ok()) {
        Some(node) => write_expanded(&node, reply),
        None => match num::parse_f64(text) {
            Some(number) => write_number(reply, number),
            None => reply.bulk(text),
        },
    }
}

/// Writes a number for FORMAT EXPAND, in which a whole number is an integer.
pub(super) fn write_number(reply: &mut Reply, number: f64) {
    if number as i64 as f64 == number { reply.int(number as i64) } else { reply.double(number) }
}

pub(super) fn format_sort_key(key: &SortKey) -> Vec<u8> {
    match key {
        SortKey::Number(number) => {
            let mut text = vec![b'#'];
            num::push_f64(&mut text, *number);
            text
        }
        SortKey::String(text) => [b"$", text.as_slice()].concat(),
    }
}

/// The recursion is limited by the maximum depth of a query.
fn write_explanation(reply: &mut Reply, explanation: &Explanation) {
    if explanation.children.is_empty() {
        return reply.status(explanation.text.as_bytes());
    }
    reply.array(2);
    reply.status(explanation.text.as_bytes());
    reply.array(explanation.children.len());
    for child in &explanation.children {
        write_explanation(reply, child);
    }
}
