//! FT.SEARCH in a sharded cluster. Each shard sends its rows up to the end of the requested page, and the
//! coordinator sorts them together and cuts out the page.

use super::query::{SearchPage, SearchRow, parse_search, start_search};
use super::request::SearchRequest;
use super::{index_entry, reply};
use crate::command::cluster_scope::{Distributed, INVALID_PART};
use crate::command::{CmdError, CmdResult, Ctx, Outcome};
use crate::resp::Reply;
use crate::resp::byte_list::{decode_list, encode_list};
use crate::search::{IndexId, ReturnedField};
use aikv_search::exec::{Direction, Explanation, SortKey, compare_sort_keys};
use aikv_search::query::Knn;
use bytes::Bytes;

pub(super) const SEARCH: Distributed = Distributed { part, merge };

fn knn_clause(ctx: &Ctx<'_>, id: IndexId, request: &SearchRequest) -> Result<Option<Knn>, CmdError> {
    Ok(request.options.parse_query(&request.query, index_entry(ctx, id)?.index(), ctx.config)?.knn)
}

fn part(ctx: &mut Ctx<'_>) -> CmdResult {
    let (id, mut request) = parse_search(ctx)?;
    if request.limit > 0 {
        request.limit += request.offset;
        // SORTBY applies to the k nearest documents of the whole cluster, so any of ours may be on the page.
        if let (Some(knn), Some(sort_by)) = (knn_clause(ctx, id, &request)?, &request.sort_by)
            && (sort_by.name != knn.distance_name().as_bytes() || sort_by.direction == Direction::Descending)
        {
            request.limit = knn.k.max(1);
        }
    }
    request.offset = 0;
    start_search(ctx, id, request, write_part)
}

fn merge(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let (id, request) = parse_search(ctx)?;
    let mut page = SearchPage::default();
    for part in parts {
        let SearchPage { total, rows, is_partial } = decode_part(part).ok_or(INVALID_PART)?;
        page.total += total;
        page.is_partial |= is_partial;
        page.rows.extend(rows);
        ctx.budget.reserve(0)?;
    }
    // The sorts are stable, so ties keep the order of the shards and consecutive pages do not overlap.
    let knn = knn_clause(ctx, id, &request)?;
    if let Some(knn) = &knn {
        page.rows.sort_by(|a, b| a.knn_distance.total_cmp(&b.knn_distance));
        page.rows.truncate(knn.k);
        page.total = page.total.min(knn.k as u64);
    }
    if let Some(sort_by) = &request.sort_by {
        page.rows
            .sort_by(|a, b| compare_sort_keys(a.sort_key.as_ref(), b.sort_key.as_ref(), sort_by.direction));
    } else if knn.is_none() {
        page.rows.sort_by(|a, b| b.score.total_cmp(&a.score));
    }
    page.rows = page.rows.into_iter().skip(request.offset).take(request.limit).collect();
    reply::write_page(ctx.reply, &request, &page);
    Ok(Outcome::Done)
}

// A part consists of nested byte lists. An optional value is a list of at most one item.

fn write_part(reply: &mut Reply, _: &SearchRequest, page: &SearchPage) {
    let rows = encode_list(page.rows.iter().map(encode_row));
    reply.raw(&encode_list([&page.total.to_le_bytes()[..], &[page.is_partial.into()], &rows]));
}

fn decode_part(bytes: &[u8]) -> Option<SearchPage> {
    let [total, is_partial, rows, ..] = decode_list(bytes)?[..] else { return None };
    Some(SearchPage {
        total: u64::from_le_bytes(total.try_into().ok()?),
        rows: decode_list(rows)?.into_iter().map(decode_row).collect::<Option<_>>()?,
        is_partial: is_partial != [0],
    })
}

fn encode_row(row: &SearchRow) -> Vec<u8> {
    let encode_field = |field: &ReturnedField| encode_list(std::iter::once(&field.name).chain(&field.value));
    let sort_key = match &row.sort_key {
        None => Vec::new(),
        Some(SortKey::Number(number)) => [&b"#"[..], &number.to_le_bytes()].concat(),
        Some(SortKey::String(text)) => [&b"$"[..], text].concat(),
    };
    encode_list([
        row.key.as_slice(),
        &row.score.to_le_bytes(),
        &row.knn_distance.to_le_bytes(),
        &sort_key,
        &encode_list(&row.payload),
        &encode_list(row.explanation.iter().map(encode_explanation)),
        &encode_list(row.fields.iter().map(encode_field)),
    ])
}

fn decode_row(bytes: &[u8]) -> Option<SearchRow> {
    let [key, score, distance, sort_key, payload, explanation, fields, ..] = decode_list(bytes)?[..] else {
        return None;
    };
    let decode_number = |bytes: &[u8]| bytes.try_into().ok().map(f64::from_le_bytes);
    let decode_field = |bytes: &[u8]| {
        let mut items = decode_list(bytes)?.into_iter().map(<[u8]>::to_vec);
        Some(ReturnedField { name: items.next()?, value: items.next() })
    };
    Some(SearchRow {
        key: key.to_vec(),
        score: decode_number(score)?,
        knn_distance: decode_number(distance)?,
        sort_key: match sort_key {
            [] => None,
            [b'#', number @ ..] => Some(SortKey::Number(decode_number(number)?)),
            [_, text @ ..] => Some(SortKey::String(text.to_vec())),
        },
        payload: decode_list(payload)?.pop().map(<[u8]>::to_vec),
        explanation: decode_explanations(explanation)?.pop(),
        fields: decode_list(fields)?.into_iter().map(decode_field).collect::<Option<_>>()?,
    })
}

/// The recursion is limited by the maximum depth of a query.
fn encode_explanation(explanation: &Explanation) -> Vec<u8> {
    encode_list([
        explanation.text.as_bytes(),
        &encode_list(explanation.children.iter().map(encode_explanation)),
    ])
}

fn decode_explanations(bytes: &[u8]) -> Option<Vec<Explanation>> {
    let decode = |bytes: &[u8]| {
        let [text, children] = decode_list(bytes)?[..] else { return None };
        let text = String::from_utf8_lossy(text).into_owned();
        Some(Explanation { text, children: decode_explanations(children)? })
    };
    decode_list(bytes)?.into_iter().map(decode).collect()
}
