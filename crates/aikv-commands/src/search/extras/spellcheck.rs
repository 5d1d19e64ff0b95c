//! FT.SPELLCHECK, which proposes corrections for each query word that occurs in no document.

use crate::search::options::QueryOptions;
use crate::search::{OldError, READS_INDEX, UNKNOWN_INDEX, find_index, prepare_index};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::Spec;
use aikv_db::command::task::{self, Progress, Task};
use aikv_db::command::{Ctx, DataFn};
use aikv_db::resp::{Proto, Reply};
use aikv_db::search::{IndexId, Readiness};
use aikv_search::args::{Arguments, parse_count, quoted};
use aikv_search::query::Query;
use aikv_search::spelling::{Dictionaries, Misspelling, SpellCheck, SpellCheckOptions};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.spellcheck",
        arity: -3,
        since: "1.4.0",
        summary: "Returns corrections for the misspelled words of a query.",
        complexity: "O(N) for each misspelled word, where N is the number of distinct words in the index",
        usage: "index query [DISTANCE distance] [TERMS <INCLUDE | EXCLUDE> dictionary] [DIALECT dialect]",
        ..READS_INDEX
    },
    spellcheck,
)];

const MAX_DISTANCE: usize = 4;
const NO_DISTANCE: CmdError = CmdError::new("DISTANCE arg is given but no DISTANCE comes after");
const BAD_DISTANCE: CmdError =
    CmdError::new("bad distance given, distance must be a natural number between 1 to 4");
const NO_TERMS: CmdError = CmdError::new("TERM arg is given but no TERM params comes after");
const BAD_TERMS: CmdError = CmdError::new("bad format, exclude/include operation was not given");

fn spellcheck(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Other)?;
    let mut options = SpellCheckOptions { distance: 1, include: Vec::new(), exclude: Vec::new() };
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
    task::continue_with(SpellCheckTask { id, query, options, check: None })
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
            match ctx.reply.proto {
                Proto::Resp2 => write_resp2(ctx.reply, check.misspellings()),
                Proto::Resp3 => write_resp3(ctx.reply, check.misspellings()),
            }
        }
        Ok(progress)
    }
}

fn write_resp2(reply: &mut Reply, misspellings: &[Misspelling]) {
    reply.array(misspellings.len());
    for misspelling in misspellings {
        reply.array(3);
        reply.simple("TERM");
        reply.bulk(misspelling.word());
        let corrections = misspelling.corrections();
        reply.array(corrections.len());
        for correction in corrections {
            reply.array(2);
            reply.double(correction.score);
            reply.bulk(correction.word);
        }
    }
}

fn write_resp3(reply: &mut Reply, misspellings: &[Misspelling]) {
    reply.map(1);
    reply.simple("results");
    reply.map(misspellings.len());
    for misspelling in misspellings {
        reply.bulk(misspelling.word());
        let corrections = misspelling.corrections();
        reply.array(corrections.len());
        for correction in corrections {
            reply.map(1);
            reply.bulk(correction.word);
            reply.double(correction.score);
        }
    }
}
