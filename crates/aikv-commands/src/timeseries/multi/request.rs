//! The arguments of the queries that select series by label.

use crate::timeseries::options::{Words, fail, parse_range};
use aikv_db::command::args::is_keyword;
use aikv_db::command::{CmdError, Ctx};
use aikv_timeseries::{Aggregator, Direction, FilterError, LabelFilter, RangeQuery};

const MAX_SELECTED_LABELS: usize = 50;
/// The keywords that end the list of `SELECTED_LABELS`.
const LIST_TERMINATORS: [&str; 10] = [
    "WITHLABELS",
    "AGGREGATION",
    "LIMIT",
    "GROUPBY",
    "REDUCE",
    "FILTER",
    "FILTER_BY_VALUE",
    "FILTER_BY_TS",
    "COUNT",
    "EXCLUDEEMPTY",
];

pub(in crate::timeseries) struct Request {
    pub(super) filter: LabelFilter,
    pub(super) output: Output,
    pub(super) labels: ShownLabels,
    pub(super) includes_latest: bool,
}

/// The content of the reply.
pub(super) enum Output {
    Keys,
    LabelNames,
    /// The values of the label with this name.
    LabelValues(Vec<u8>),
    NewestSamples,
    Ranges(Box<Ranges>),
}

pub(super) struct Ranges {
    pub(crate) query: RangeQuery,
    pub(crate) excludes_empty: bool,
    pub(crate) grouping: Option<Grouping>,
}

pub(super) struct Grouping {
    pub(crate) label: Vec<u8>,
    pub(crate) reducer: Aggregator,
}

/// The labels that the reply has for each series.
pub(super) enum ShownLabels {
    All,
    /// May be empty.
    Selected(Vec<Vec<u8>>),
}

impl Request {
    fn new(filter: LabelFilter, output: Output) -> Request {
        Request { filter, output, labels: ShownLabels::Selected(Vec::new()), includes_latest: false }
    }

    pub(super) fn needs_labels(&self) -> bool {
        match &self.output {
            Output::LabelNames | Output::LabelValues(_) => true,
            Output::Ranges(ranges) if ranges.grouping.is_some() => true,
            _ => !matches!(&self.labels, ShownLabels::Selected(names) if names.is_empty()),
        }
    }
}

/// The argument parser of one command. The three functions that implement a command share this parser:
/// `select` on a server that has all keys, and `part` and `merge` in a sharded cluster.
pub(in crate::timeseries) trait Syntax {
    fn parse(ctx: &Ctx<'_>) -> Result<Request, CmdError>;
}

pub(in crate::timeseries) struct Mget;
pub(in crate::timeseries) struct Mrange;
pub(in crate::timeseries) struct Mrevrange;
pub(in crate::timeseries) struct QueryIndex;
pub(in crate::timeseries) struct QueryLabels;

impl Syntax for Mget {
    fn parse(ctx: &Ctx<'_>) -> Result<Request, CmdError> {
        let words = Words::new(ctx, 1);
        let at = words.find("FILTER").ok_or_else(|| words.wrong_arity())?;
        let (labels, filter) = (parse_shown_labels(words)?, parse_filter(words.after(at))?);
        Ok(Request { filter, output: Output::NewestSamples, labels, includes_latest: words.has("LATEST") })
    }
}

impl Syntax for Mrange {
    fn parse(ctx: &Ctx<'_>) -> Result<Request, CmdError> {
        parse_ranges(Words::new(ctx, 1), Direction::Forward)
    }
}

impl Syntax for Mrevrange {
    fn parse(ctx: &Ctx<'_>) -> Result<Request, CmdError> {
        parse_ranges(Words::new(ctx, 1), Direction::Backward)
    }
}

impl Syntax for QueryIndex {
    fn parse(ctx: &Ctx<'_>) -> Result<Request, CmdError> {
        Ok(Request::new(parse_filter(Words::new(ctx, 0).after(0))?, Output::Keys))
    }
}

impl Syntax for QueryLabels {
    fn parse(ctx: &Ctx<'_>) -> Result<Request, CmdError> {
        let words = Words::new(ctx, 1);
        let (output, at) = match &ctx.args.get(1).to_ascii_uppercase()[..] {
            b"LABELS" => (Output::LabelNames, 1),
            b"VALUES" => (Output::LabelValues(words.get(1).ok_or_else(|| words.wrong_arity())?.to_vec()), 2),
            _ => return Err(fail("unknown subtype, must be one of LABELS|VALUES")),
        };
        let filter = match words.get(at) {
            None => LabelFilter::default(),
            Some(word) if !is_keyword(word, "FILTER") => {
                return Err(fail("unknown argument, expected FILTER"));
            }
            Some(_) if words.len() == at + 1 => return Err(fail("FILTER given with no filter expressions")),
            Some(_) => parse_filter(words.after(at))?,
        };
        Ok(Request::new(filter, output))
    }
}

fn parse_filter<'a>(expressions: impl Iterator<Item = &'a [u8]>) -> Result<LabelFilter, CmdError> {
    LabelFilter::parse(expressions).map_err(|error| match error {
        FilterError::Syntax => fail("failed parsing labels"),
        FilterError::NoPositiveMatcher => fail("please provide at least one matcher"),
    })
}

fn parse_shown_labels(words: Words<'_>) -> Result<ShownLabels, CmdError> {
    let at = match (words.has("WITHLABELS"), words.find("SELECTED_LABELS")) {
        (true, Some(_)) => return Err(fail("cannot accept WITHLABELS and SELECT_LABELS together")),
        (true, None) => return Ok(ShownLabels::All),
        (false, None) => return Ok(ShownLabels::Selected(Vec::new())),
        (false, Some(at)) => at,
    };
    let is_name = |word: &&[u8]| !LIST_TERMINATORS.iter().any(|keyword| is_keyword(word, keyword));
    let names: Vec<Vec<u8>> = words.after(at).take_while(is_name).map(Vec::from).collect();
    match names.len() {
        0 => Err(fail("SELECT_LABELS should have at least 1 parameter")),
        1..=MAX_SELECTED_LABELS => Ok(ShownLabels::Selected(names)),
        _ => Err(fail("reached max size for SELECT_LABELS")),
    }
}

fn parse_ranges(words: Words<'_>, direction: Direction) -> Result<Request, CmdError> {
    let options = parse_range(words, direction, 1)?;
    let at = words.find("FILTER").ok_or_else(|| fail("missing FILTER argument"))?;
    let labels = parse_shown_labels(words)?;
    let group_by = words.find("GROUPBY");
    let filter = match group_by.unwrap_or(words.len()).checked_sub(at + 1) {
        None => return Err(fail("GROUPBY should always come after filter")),
        Some(0) => return Err(fail("missing labels for filter argument")),
        Some(count) => parse_filter(words.after(at).take(count))?,
    };
    let excludes_empty = words.find("EXCLUDEEMPTY").is_some_and(|at| group_by != Some(at - 1));
    if excludes_empty && group_by.is_some() {
        return Err(fail("EXCLUDEEMPTY is not allowed with GROUPBY"));
    }
    let grouping = group_by.map(|at| parse_grouping(words, at)).transpose()?;
    if grouping.is_some() && options.query.width() > 1 {
        return Err(fail("GROUPBY is not allowed when multiple aggregators are specified"));
    }
    let output = Output::Ranges(Box::new(Ranges { query: options.query, excludes_empty, grouping }));
    Ok(Request { filter, output, labels, includes_latest: options.includes_latest })
}

fn parse_grouping(words: Words<'_>, at: usize) -> Result<Grouping, CmdError> {
    match words.after(at).collect::<Vec<_>>()[..] {
        [label, keyword, reducer] if is_keyword(keyword, "REDUCE") => {
            let reducer = Aggregator::from_name(reducer).filter(|reducer| reducer.can_reduce());
            Ok(Grouping {
                label: label.to_vec(),
                reducer: reducer.ok_or_else(|| fail("Invalid reducer type"))?,
            })
        }
        _ => Err(words.wrong_arity()),
    }
}
