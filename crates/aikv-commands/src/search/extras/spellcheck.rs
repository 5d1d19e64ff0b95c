//! FT.SPELLCHECK, which proposes corrections for each query word that occurs in no document.

use crate::search::options::QueryOptions;
use crate::search::{OldError, READS_INDEX, UNKNOWN_INDEX, find_index, prepare_index};
use aikv_db::command::args::is_keyword;
use aikv_db::command::cluster_scope::{ClusterScope, Distributed, INVALID_PART};
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::Spec;
use aikv_db::command::task::{self, Progress, Task};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::resp::byte_list::{decode_list, encode_list};
use aikv_db::resp::{Proto, Reply};
use aikv_db::search::{IndexId, Readiness};
use aikv_search::args::{Arguments, parse_count, quoted};
use aikv_search::query::Query;
use aikv_search::spelling::{Dictionaries, Misspelling, SpellCheck, SpellCheckOptions};
use bytes::Bytes;
use std::collections::BTreeMap;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.spellcheck",
        arity: -3,
        since: "1.4.0",
        summary: "Returns corrections for the misspelled words of a query.",
        complexity: "O(N) for each misspelled word, where N is the number of distinct words in the index",
        usage: "index query [DISTANCE distance] [TERMS <INCLUDE | EXCLUDE> dictionary] [DIALECT dialect]",
        cluster_scope: ClusterScope::Shards(&Distributed::new(|ctx| spellcheck(ctx, write_part), merge)),
        ..READS_INDEX
    },
    |ctx| spellcheck(ctx, write_reply),
)];

const MAX_DISTANCE: usize = 4;
const NO_DISTANCE: CmdError = CmdError::new("DISTANCE arg is given but no DISTANCE comes after");
const BAD_DISTANCE: CmdError =
    CmdError::new("bad distance given, distance must be a natural number between 1 to 4");
const NO_TERMS: CmdError = CmdError::new("TERM arg is given but no TERM params comes after");
const BAD_TERMS: CmdError = CmdError::new("bad format, exclude/include operation was not given");

/// Writes the misspellings, given the number of documents.
type Writer = fn(&mut Reply, &[Misspelling], u64);

fn spellcheck(ctx: &mut Ctx<'_>, write: Writer) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Other)?;
    let key_filter = ctx.key_filter.cloned();
    let mut options = SpellCheckOptions { distance: 1, include: Vec::new(), exclude: Vec::new(), key_filter };
    let mut query_options = QueryOptions::for_query(ctx.args.get(2));
    let args: Vec<_> = ctx.args.skip(3).iter().collect();
    let mut cursor = Arguments::new(&args);
    while !cursor.is_done() {
        if cursor.take_keyword("DISTANCE") {
            let distance = parse_count(cursor.take().ok_or(NO_DISTANCE)?, 1).ok();
            options.distance = distance.filter(|distance| *distance <= MAX_DISTANCE).ok_or(BAD_DISTANCE)?;
        } else if cursor.take_keyword("TERMS") {
            parse_terms(&mut cursor, &ctx.search.dictionaries, &mut options)?;
        } else if !query_options.parse_option(&mut cursor)? {
            // Redis ignores unknown arguments.
            cursor.take();
        }
    }
    let index = ctx.search.get(id).ok_or(UNKNOWN_INDEX)?.index();
    let query = query_options.parse_query(ctx.args.get(2), index, ctx.config)?;
    task::continue_with(SpellCheckTask { id, query, options, check: None, write })
}

fn parse_terms(
    cursor: &mut Arguments<'_>,
    dictionaries: &Dictionaries,
    options: &mut SpellCheckOptions,
) -> Result<(), CmdError> {
    let Some(&[operation, name]) = cursor.take_many(2) else { return Err(NO_TERMS) };
    let names = match operation {
        _ if is_keyword(operation, "INCLUDE") => &mut options.include,
        _ if is_keyword(operation, "EXCLUDE") => &mut options.exclude,
        _ => return Err(BAD_TERMS),
    };
    if dictionaries.get(name).is_none() {
        return Err(CmdError::text(format!("Dict does not exist: {}", quoted(name))));
    }
    names.push(name.to_vec());
    Ok(())
}

struct SpellCheckTask {
    id: IndexId,
    query: Query,
    options: SpellCheckOptions,
    /// `None` until the index has scanned the existing keys.
    check: Option<SpellCheck>,
    write: Writer,
}

impl Task for SpellCheckTask {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if prepare_index(ctx, self.id)? == Readiness::Building {
            return Ok(Progress::Pending);
        }
        let index = ctx.search.get(self.id).ok_or(UNKNOWN_INDEX)?.index();
        let dictionaries = &ctx.search.dictionaries;
        let start = || SpellCheck::new(index, &self.query, self.options.clone());
        let check = self.check.get_or_insert_with(start);
        let progress = check.step(index, dictionaries, &ctx.search.work());
        if progress == Progress::Done {
            (self.write)(ctx.reply, check.misspellings(), check.document_count(index));
        }
        Ok(progress)
    }
}

/// A shard's part is a list of its number of documents and its misspellings. Each of those is a list of the
/// position, the word, and each correction with its number of documents.
fn write_part(reply: &mut Reply, misspellings: &[Misspelling], documents: u64) {
    reply.raw(&encode_list([documents.to_le_bytes()]));
    for Misspelling { position, word, document_counts } in misspellings {
        let mut row = encode_list([&(*position as u64).to_le_bytes()[..], word]);
        for (correction, count) in document_counts {
            row.extend(encode_list([correction.as_slice(), &count.to_le_bytes()]));
        }
        reply.raw(&encode_list([row]));
    }
}

fn merge(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let (misspellings, documents) = combine_parts(parts).ok_or(INVALID_PART)?;
    write_reply(ctx.reply, &misspellings, documents);
    Ok(Outcome::Done)
}

/// Returns the words that no shard has, and the number of documents. Returns `None` for a malformed part.
fn combine_parts(parts: &[Bytes]) -> Option<(Vec<Misspelling>, u64)> {
    let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_le_bytes);
    // Each misspelling has the number of parts that list it.
    let (mut by_position, mut documents) = (BTreeMap::<usize, (Misspelling, usize)>::new(), 0);
    for part in parts {
        let items = decode_list(part)?;
        let (count, rows) = items.split_first()?;
        documents += number(count)?;
        for row in rows {
            let row = decode_list(row)?;
            let ([position, word], corrections) = row.split_first_chunk()?;
            let position = number(position)? as usize;
            let new = Misspelling { position, word: word.to_vec(), document_counts: BTreeMap::new() };
            let (misspelling, listed) = by_position.entry(position).or_insert((new, 0));
            *listed += 1;
            for [correction, count] in corrections.as_chunks().0 {
                *misspelling.document_counts.entry(correction.to_vec()).or_default() += number(count)?;
            }
        }
    }
    let in_all_parts = by_position.into_values().filter(|(_, listed)| *listed == parts.len());
    Some((in_all_parts.map(|(misspelling, _)| misspelling).collect(), documents))
}

fn write_reply(reply: &mut Reply, misspellings: &[Misspelling], documents: u64) {
    match reply.proto {
        Proto::Resp2 => write_resp2(reply, misspellings, documents),
        Proto::Resp3 => write_resp3(reply, misspellings, documents),
    }
}

fn write_resp2(reply: &mut Reply, misspellings: &[Misspelling], documents: u64) {
    reply.array(misspellings.len());
    for misspelling in misspellings {
        reply.array(3);
        reply.simple("TERM");
        reply.bulk(&misspelling.word);
        let corrections = misspelling.corrections(documents);
        reply.array(corrections.len());
        for correction in corrections {
            reply.array(2);
            reply.double(correction.score);
            reply.bulk(correction.word);
        }
    }
}

fn write_resp3(reply: &mut Reply, misspellings: &[Misspelling], documents: u64) {
    reply.map(1);
    reply.simple("results");
    reply.map(misspellings.len());
    for misspelling in misspellings {
        reply.bulk(&misspelling.word);
        let corrections = misspelling.corrections(documents);
        reply.array(corrections.len());
        for correction in corrections {
            reply.map(1);
            reply.bulk(correction.word);
            reply.double(correction.score);
        }
    }
}
