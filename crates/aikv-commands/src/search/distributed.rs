//! FT.SEARCH in a sharded cluster. A shard cannot know which of its matches belong on the requested page, so
//! each shard normally sends its first `offset + limit` rows. The coordinator, which is the node that
//! received the command, sorts the rows of all shards and extracts the page.

use super::index_entry;
use super::merge::merge_rows;
use super::query::{SearchPage, SearchRow, parse_search, start_search};
use super::reply::{FOR_CLIENT, PageFormat};
use super::request::SearchRequest;
use super::rows::EncodedRows;
use aikv_db::command::cluster_scope::{Distributed, INVALID_PART};
use aikv_db::command::task::{Progress, Task, continue_with};
use aikv_db::command::{CmdError, CmdResult, Ctx};
use aikv_db::resp::Reply;
use aikv_db::resp::byte_list::{decode_list, encode_list, item_header, take_item};
use aikv_db::search::{IndexId, ReturnedField};
use aikv_search::exec::{Direction, Explanation, SortKey, compare_sort_keys};
use aikv_search::query::Knn;
use bytes::Bytes;

pub(super) const SEARCH: Distributed = Distributed::new(part, merge);
const FOR_COORDINATOR: PageFormat = PageFormat { write_row, write_page };

fn knn_clause(ctx: &Ctx<'_>, id: IndexId, request: &SearchRequest) -> Result<Option<Knn>, CmdError> {
    Ok(request.options.parse_query(&request.query, index_entry(ctx, id)?.index(), ctx.config)?.knn)
}

fn part(ctx: &mut Ctx<'_>) -> CmdResult {
    let (id, mut request) = parse_search(ctx)?;
    if request.limit > 0 {
        request.limit += request.offset;
        // Send all k nearest documents of this shard. The coordinator first selects the k nearest of the
        // whole cluster and then applies SORTBY, so any of this shard's k may end up on the page.
        if let (Some(knn), Some(sort_by)) = (knn_clause(ctx, id, &request)?, &request.sort_by)
            && (sort_by.name != knn.distance_name().as_bytes() || sort_by.direction == Direction::Descending)
        {
            request.limit = knn.k.max(1);
        }
    }
    request.offset = 0;
    start_search(ctx, id, request, &FOR_COORDINATOR)
}

fn merge(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let (id, request) = parse_search(ctx)?;
    let knn = knn_clause(ctx, id, &request)?;
    let mut page = SearchPage { total: 0, rows: EncodedRows::new(ctx), is_partial: false };
    let mut lists = Vec::new();
    for part in parts {
        let items = decode_list(part).ok_or(INVALID_PART)?;
        let [total, is_partial, rows, ..] = items[..] else { return Err(INVALID_PART) };
        page.total += u64::from_le_bytes(total.try_into().map_err(|_| INVALID_PART)?);
        page.is_partial |= is_partial != [0];
        lists.push(part.slice_ref(rows));
    }
    merge_rows(lists, decode_row, move |_, mut rows| {
        sort_rows(&mut rows, &request, knn.as_ref());
        page.total = page.total.min(knn.map_or(u64::MAX, |knn| knn.k as u64));
        let mut unwanted = rows.split_off(rows.len().min(request.offset + request.limit));
        unwanted.extend(rows.drain(..rows.len().min(request.offset)));
        continue_with(MergedPage { request, unwanted, rows: rows.into_iter(), page })
    })
}

/// The sorts are stable, so rows that compare equal stay in shard order. This prevents consecutive pages from
/// overlapping.
fn sort_rows(rows: &mut Vec<SearchRow>, request: &SearchRequest, knn: Option<&Knn>) {
    if let Some(knn) = knn {
        rows.sort_by(|a, b| a.knn_distance.total_cmp(&b.knn_distance));
        rows.truncate(knn.k);
    }
    if let Some(sort_by) = &request.sort_by {
        rows.sort_by(|a, b| compare_sort_keys(a.sort_key.as_ref(), b.sort_key.as_ref(), sort_by.direction));
    } else if knn.is_none() {
        rows.sort_by(|a, b| b.score.total_cmp(&a.score));
    }
}

/// Frees the rows that are not on the page, and then writes the page.
struct MergedPage {
    request: SearchRequest,
    unwanted: Vec<SearchRow>,
    /// The rows that `page` still lacks.
    rows: std::vec::IntoIter<SearchRow>,
    page: SearchPage,
}

impl Task for MergedPage {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        const FREE_ROW_WORK: usize = 40;
        let kept = self.unwanted.len().saturating_sub(ctx.search.step_work().div_ceil(FREE_ROW_WORK));
        self.unwanted.truncate(kept);
        let work = ctx.search.work();
        while kept == 0
            && !work.is_exhausted()
            && let Some(row) = self.rows.next()
        {
            self.page
                .rows
                .push(ctx.budget, &work, |reply| (FOR_CLIENT.write_row)(reply, &self.request, &row))?;
        }
        if kept > 0 || self.rows.len() > 0 {
            return Ok(Progress::Pending);
        }
        (FOR_CLIENT.write_page)(ctx.reply, &self.request, &self.page);
        Ok(Progress::Done)
    }
}

// A shard's partial result is encoded as nested lists of byte strings. An optional value is a list of at most
// one item.

fn write_page(reply: &mut Reply, _: &SearchRequest, page: &SearchPage) {
    reply.raw(&encode_list([&page.total.to_le_bytes()[..], &[page.is_partial.into()]]));
    reply.raw(&item_header(page.rows.size_bytes()));
    page.rows.write(reply);
}

fn write_row(reply: &mut Reply, _: &SearchRequest, row: &SearchRow) {
    reply.raw(&encode_list([encode_row(row)]));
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

fn decode_row(rows: &mut &[u8]) -> Option<SearchRow> {
    let bytes = take_item(rows)?;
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
