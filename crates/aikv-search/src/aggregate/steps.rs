//! Parses the steps of an aggregation: LOAD, APPLY, FILTER, GROUPBY, SORTBY and LIMIT.

use super::AggregateError;
use super::reducer::Reducer;
use super::sort::{SortKey, Window};
use crate::args::ArgError::{self, Malformed};
use crate::args::{Arguments, Problem, parse_count, quoted};
use crate::expr::Expr;
use crate::query::lossy;
use bitflags::bitflags;

const MAX_STEPS: usize = 256;
/// The maximum number of arguments in a step's property list, and the maximum number of columns in a row.
pub(super) const MAX_PROPERTIES: usize = 4096;
/// The number of rows that SORTBY and FT.HYBRID return without an explicit limit, as in Redis.
pub(super) const DEFAULT_WINDOW: Window = Window { offset: 0, count: 10 };

bitflags! {
    /// The options that determine how a reply shows the rows of an aggregation.
    #[derive(Clone, Copy, Debug, Default)]
    pub struct Layout: u8 {
        /// WITHSCORES: each row follows the score of its document.
        const SCORES = 1;
        /// WITHSORTKEYS: each row follows the first value by which it is sorted.
        const SORT_KEYS = 1 << 1;
        /// NOCONTENT: the properties are left out.
        const NO_CONTENT = 1 << 2;
        /// The values from documents are JSON arrays of all matches, as from dialect 3 on.
        const JSON_ARRAYS = 1 << 3;
        /// FORMAT EXPAND: numbers and JSON values have RESP3 types.
        const EXPAND = 1 << 4;
    }
}

/// The steps of an aggregation, in order.
#[derive(Clone, Debug, Default)]
pub struct Steps {
    list: Vec<Step>,
    layout: Layout,
    /// FT.HYBRID requires `@` or `$` before each name, which FT.AGGREGATE does not.
    requires_prefixes: bool,
}

/// One parsed step, which still refers to properties by name.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Load(Vec<Load>),
    LoadAll,
    Apply { expr: Expr, name: String },
    Filter(Expr),
    Group { keys: Vec<String>, reducers: Vec<NamedReducer> },
    Arrange(Arrangement),
}

/// One `identifier [AS name]` of LOAD.
#[derive(Clone, Debug)]
pub(super) struct Load {
    /// A property, a hash field or a JSON path.
    pub(crate) identifier: String,
    pub(crate) name: String,
}

/// A REDUCE clause with the name of its result.
#[derive(Clone, Debug)]
pub(super) struct NamedReducer {
    pub(crate) reducer: Reducer<String>,
    pub(crate) name: String,
}

/// SORTBY and LIMIT. As in Redis, all SORTBY and LIMIT clauses between two GROUPBY steps are merged into one
/// step. That step runs at the position of the first clause.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrangement {
    pub(crate) keys: Vec<SortKey<String>>,
    pub(crate) window: Option<Window>,
}

impl Steps {
    /// Returns an empty list that parses steps by the rules of FT.HYBRID.
    pub fn for_hybrid() -> Steps {
        Steps { requires_prefixes: true, ..Steps::default() }
    }

    /// Adds options to the layout of the reply.
    pub fn add_layout(&mut self, layout: Layout) {
        self.layout |= layout;
    }

    pub(super) fn layout(&self) -> Layout {
        self.layout
    }

    /// Consumes one step. Returns false if the next argument does not start one.
    ///
    /// # Errors
    /// Fails if the step is malformed.
    pub fn parse_step(&mut self, args: &mut Arguments<'_>) -> Result<bool, AggregateError> {
        if args.take_keyword("LOAD") {
            self.list.push(parse_load(args, self)?);
        } else if args.take_keyword("APPLY") {
            let text = args.value("APPLY/FILTER")?;
            let name = parse_alias(args)?.unwrap_or_else(|| lossy(text));
            self.list.push(Step::Apply { expr: Expr::parse(text)?, name });
        } else if args.take_keyword("FILTER") {
            self.list.push(Step::Filter(Expr::parse(args.value("APPLY/FILTER")?)?));
        } else if args.take_keyword("GROUPBY") {
            self.list.push(parse_group(args, self)?);
        } else if args.take_keyword("SORTBY") {
            self.parse_sort(args)?;
        } else if args.take_keyword("LIMIT") {
            let window = Window::parse(args)?;
            self.arrange(|arrangement| arrangement.window = Some(window));
        } else {
            return Ok(false);
        }
        if self.list.len() > MAX_STEPS { Err(AggregateError::TooComplex) } else { Ok(true) }
    }

    /// Applies the default LIMIT of FT.HYBRID, if the steps do not already limit the final result.
    pub(super) fn limit_by_default(&mut self) {
        self.arrange(|arrangement| _ = arrangement.window.get_or_insert(DEFAULT_WINDOW));
    }

    pub(super) fn list(&self) -> &[Step] {
        &self.list
    }

    pub(super) fn has_load(&self) -> bool {
        self.list.iter().any(|step| matches!(step, Step::Load(_) | Step::LoadAll))
    }

    pub(super) fn has_sort(&self) -> bool {
        self.list.iter().any(|step| matches!(step, Step::Arrange(it) if !it.keys.is_empty()))
    }

    fn check_prefix(&self, name: &[u8], clause: &str) -> Result<(), ArgError> {
        if !self.requires_prefixes || matches!(name, [b'@' | b'$', ..]) {
            return Ok(());
        }
        Err(ArgError::Invalid(format!(
            "Missing prefix: name requires '@' prefix, JSON path require '$' prefix, got: {} in {clause}",
            quoted(name)
        )))
    }

    fn parse_sort(&mut self, args: &mut Arguments<'_>) -> Result<(), AggregateError> {
        let keys = SortKey::parse_list(args);
        if let Err(AggregateError::SortDirection(name)) = &keys {
            self.check_prefix(name.as_bytes(), "SORTBY")?;
        }
        let keys = keys?;
        let max = if args.take_keyword("MAX") { args.count("MAX", 0)? } else { 0 };
        if keys.is_empty() && max == 0 {
            return Ok(());
        }
        let is_repeated = self.arrange(|arrangement| {
            if max > 0 {
                arrangement.window.get_or_insert(DEFAULT_WINDOW).count = max;
            }
            !std::mem::replace(&mut arrangement.keys, keys).is_empty()
        });
        if is_repeated {
            return Err(Malformed(
                "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
            )
            .into());
        }
        Ok(())
    }

    /// Changes the arrangement that follows the latest GROUPBY. Creates the arrangement if there is none yet.
    fn arrange<T>(&mut self, change: impl FnOnce(&mut Arrangement) -> T) -> T {
        let latest = self.list.iter_mut().rfind(|step| matches!(step, Step::Arrange(_) | Step::Group { .. }));
        if let Some(Step::Arrange(arrangement)) = latest {
            return change(arrangement);
        }
        let mut arrangement = Arrangement::default();
        let result = change(&mut arrangement);
        self.list.push(Step::Arrange(arrangement));
        result
    }
}

/// Consumes a count and that many arguments, which describe properties. Fails if there are more than
/// `MAX_PROPERTIES` arguments.
pub(super) fn parse_list<'a>(
    args: &mut Arguments<'a>,
    option: &str,
) -> Result<Arguments<'a>, AggregateError> {
    Some(args.list(option)?)
        .filter(|list| list.rest().len() <= MAX_PROPERTIES)
        .ok_or(AggregateError::TooComplex)
}

/// Returns the name of a property, which may be given with or without a leading `@`.
pub(super) fn property_name(arg: &[u8]) -> String {
    lossy(arg.strip_prefix(b"@").unwrap_or(arg))
}

fn parse_alias(args: &mut Arguments<'_>) -> Result<Option<String>, ArgError> {
    args.take_keyword("AS").then(|| args.take().map(lossy).ok_or(Malformed("AS needs argument"))).transpose()
}

fn parse_load(args: &mut Arguments<'_>, steps: &Steps) -> Result<Step, AggregateError> {
    if args.take_keyword("*") {
        return Ok(Step::LoadAll);
    }
    if args.rest().first().is_some_and(|count| parse_count(count, 0) == Err(Problem::WrongType)) {
        return Err(Malformed("Bad arguments for LOAD: Expected number of fields or `*`").into());
    }
    let mut list = parse_list(args, "LOAD")?;
    let mut loads = Vec::new();
    while let Some(identifier) = list.take() {
        steps.check_prefix(identifier, "LOAD")?;
        let identifier = property_name(identifier);
        let alias = parse_alias(&mut list);
        let alias = alias.map_err(|_| Malformed("LOAD path AS name - must be accompanied with NAME"))?;
        if alias.as_ref().is_some_and(|alias| alias.eq_ignore_ascii_case("AS")) {
            return Err(Malformed("Alias for LOAD cannot be `AS`").into());
        }
        loads.push(Load { name: alias.unwrap_or_else(|| identifier.clone()), identifier });
    }
    Ok(Step::Load(loads))
}

fn parse_group(args: &mut Arguments<'_>, steps: &Steps) -> Result<Step, AggregateError> {
    let mut keys = Vec::new();
    for key in parse_list(args, "GROUPBY")?.rest() {
        keys.push(lossy(
            key.strip_prefix(b"@").ok_or_else(|| AggregateError::BareGroupProperty(lossy(key)))?,
        ));
    }
    let mut reducers = Vec::new();
    while args.take_keyword("REDUCE") {
        let function = args.text("REDUCE")?;
        let list = parse_list(args, &function)?;
        let reducer = Reducer::parse(&function, list)?;
        if let Some(input) = list.rest().first().filter(|arg| !arg.eq_ignore_ascii_case(b"FIELDS")) {
            steps.check_prefix(input, &function)?;
        }
        let name = parse_alias(args)?.unwrap_or_else(|| {
            let arguments: Vec<String> = list.rest().iter().map(|arg| property_name(arg)).collect();
            format!("__generated_alias{function}{}", arguments.join(",")).to_ascii_lowercase()
        });
        reducers.push(NamedReducer { reducer, name });
        if reducers.len() > MAX_STEPS {
            return Err(AggregateError::TooComplex);
        }
    }
    Ok(Step::Group { keys, reducers })
}
