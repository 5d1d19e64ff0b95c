//! The reply of FT.SEARCH, which is a flat array in RESP2 and a map in RESP3.

use super::TIMEOUT_WARNING;
use super::options::ValueFormat;
use super::query::{SearchPage, SearchRow};
use super::request::{Content, SearchRequest};
use crate::command::json::write_expanded;
use crate::resp::{Proto, Reply};
use crate::search::ReturnedField;
use crate::value::json;
use aikv_search::exec::{Explanation, SortKey};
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
                row.explanation.iter().for_each(|_| reply.array(2));
                reply.double(row.score);
                row.explanation.iter().for_each(|explanation| write_explanation(reply, explanation));
            }
            RowPart::Payload => write_optional(reply, row.payload.as_deref()),
            RowPart::SortKey => write_optional(reply, row.sort_key.as_ref().map(format_sort_key).as_deref()),
            RowPart::Fields => {
                reply.map(row.fields.len());
                row.fields.iter().for_each(|field| write_field(reply, field, format));
            }
        }
    }
}

pub(crate) fn write_page(reply: &mut Reply, request: &SearchRequest, page: &SearchPage) {
    let parts = [
        (RowPart::Key, true),
        (RowPart::Score, request.with_scores),
        (RowPart::Payload, request.with_payloads),
        (RowPart::SortKey, request.with_sort_keys),
        (RowPart::Fields, !matches!(request.content, Content::None)),
    ];
    let parts: Vec<RowPart> = parts.into_iter().filter_map(|(part, is_on)| is_on.then_some(part)).collect();
    let format = request.options.format;
    if reply.proto == Proto::Resp3 {
        return write_resp3(reply, page, &parts, format);
    }
    reply.array(1 + page.rows.len() * parts.len());
    reply.len_int(page.total as usize);
    for row in &page.rows {
        parts.iter().for_each(|part| part.write(reply, row, format));
    }
}

fn write_resp3(reply: &mut Reply, page: &SearchPage, parts: &[RowPart], format: ValueFormat) {
    reply.map(5);
    reply.simple("attributes");
    reply.array(0);
    reply.simple("total_results");
    reply.len_int(page.total as usize);
    reply.simple("format");
    reply.simple(if format == ValueFormat::Expand { "EXPAND" } else { "STRING" });
    reply.simple("results");
    reply.array(page.rows.len());
    for row in &page.rows {
        reply.map(parts.len() + 1);
        for part in parts {
            reply.simple(part.name());
            part.write(reply, row, format);
        }
        reply.simple("values");
        reply.array(0);
    }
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
    // With EXPAND, the values from the document are JSON arrays. A distance remains a string.
    let array = field.value.as_deref().filter(|text| format == ValueFormat::Expand && text.starts_with(b"["));
    match array.and_then(|text| json::parse::parse_stored(std::str::from_utf8(text).ok()?).ok()) {
        Some(node) => write_expanded(&node, reply),
        None => write_optional(reply, field.value.as_deref()),
    }
}

fn format_sort_key(key: &SortKey) -> Vec<u8> {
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
    explanation.children.iter().for_each(|child| write_explanation(reply, child));
}
