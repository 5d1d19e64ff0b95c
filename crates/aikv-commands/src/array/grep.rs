//! ARGREP, which searches the elements of an array for text.

use super::read::{reply_pair, with_array};
use super::regex::PosixRegex;
use super::{parse_index, parse_limit, reply_index};
use aikv_db::budget::{BYTES_PER_STEP, Budget};
use aikv_db::command::Ctx;
use aikv_db::command::args::{ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::value::DigitBuffer;
use aikv_db::value::array::IndexRange;
use aikv_sys::util::glob::Case;
use memchr::memmem::Finder;

/// Lower than for key names, because the elements can make up the whole dataset.
const FREE_COMPARISONS_PER_BYTE: usize = 2;
const PREDICATES_MAX: usize = 250;
const REGEX_BYTES_MAX: usize = 2048;

#[derive(Clone, Copy, PartialEq, Eq)]
enum PredicateKind {
    Exact,
    Substring,
    Glob,
    Regex,
}

const PREDICATE_KINDS: &[(&str, PredicateKind)] = &[
    ("exact", PredicateKind::Exact),
    ("match", PredicateKind::Substring),
    ("glob", PredicateKind::Glob),
    ("re", PredicateKind::Regex),
];

#[derive(Clone, Copy)]
enum Combination {
    All,
    Any,
}

/// The arguments after the range.
struct Options<'a> {
    patterns: Vec<(PredicateKind, &'a [u8])>,
    combination: Combination,
    case: Case,
    limit: usize,
    with_values: bool,
}

impl<'a> Options<'a> {
    fn parse(mut args: ArgCursor<'a>) -> Result<Options<'a>, CmdError> {
        let mut options = Options {
            patterns: Vec::new(),
            combination: Combination::Any,
            case: Case::Sensitive,
            limit: usize::MAX,
            with_values: false,
        };
        while !args.is_done() {
            match args.take()? {
                word if is_keyword(word, "and") => options.combination = Combination::All,
                word if is_keyword(word, "or") => options.combination = Combination::Any,
                word if is_keyword(word, "nocase") => options.case = Case::Insensitive,
                word if is_keyword(word, "limit") => options.limit = parse_limit(args.take()?)?,
                word if is_keyword(word, "withvalues") => options.with_values = true,
                word => {
                    let known = PREDICATE_KINDS.iter().find(|(name, _)| is_keyword(word, name));
                    options.add_pattern(known.ok_or(error::SYNTAX)?.1, args.take()?)?;
                }
            }
        }
        if options.patterns.is_empty() { Err(error::SYNTAX) } else { Ok(options) }
    }

    fn add_pattern(&mut self, kind: PredicateKind, pattern: &'a [u8]) -> Result<(), CmdError> {
        if self.patterns.len() == PREDICATES_MAX {
            return Err(CmdError::text(format!("ERR too many predicates, maximum is {PREDICATES_MAX}")));
        }
        if kind == PredicateKind::Regex && pattern.len() > REGEX_BYTES_MAX {
            let text = format!("ERR regular expression is too long, maximum is {REGEX_BYTES_MAX} bytes");
            return Err(CmdError::text(text));
        }
        self.patterns.push((kind, pattern));
        Ok(())
    }
}

enum Predicate<'a> {
    Exact(Vec<u8>),
    Substring(Box<Finder<'static>>),
    Glob(&'a [u8]),
    Regex(PosixRegex),
}

/// The compiled predicates. With `NOCASE`, the strings of `EXACT` and `MATCH` are in lowercase, and they are
/// compared with a lowercase copy of each element.
struct Matcher<'a> {
    predicates: Vec<Predicate<'a>>,
    combination: Combination,
    case: Case,
    lowercase: Vec<u8>,
    budget: &'a Budget,
}

impl<'a> Matcher<'a> {
    fn new(options: &Options<'a>, budget: &'a Budget) -> Result<Matcher<'a>, CmdError> {
        let Options { combination, case, .. } = *options;
        let fold = |text: &[u8]| match case {
            Case::Sensitive => text.to_vec(),
            Case::Insensitive => text.to_ascii_lowercase(),
        };
        let mut predicates = Vec::new();
        for &(kind, pattern) in &options.patterns {
            predicates.push(match kind {
                PredicateKind::Exact => Predicate::Exact(fold(pattern)),
                PredicateKind::Substring => {
                    Predicate::Substring(Box::new(Finder::new(&fold(pattern)).into_owned()))
                }
                PredicateKind::Glob => Predicate::Glob(pattern),
                PredicateKind::Regex => Predicate::Regex(PosixRegex::compile(pattern, case, budget)?),
            });
        }
        Ok(Matcher { predicates, combination, case, lowercase: Vec::new(), budget })
    }

    /// Returns true if `text` satisfies the predicates. The result is meaningless once the budget is
    /// exceeded.
    #[inline]
    fn is_match(&mut self, text: &[u8]) -> bool {
        let folded = match self.case {
            Case::Sensitive => text,
            Case::Insensitive => {
                self.lowercase.clear();
                self.lowercase.extend(text.iter().map(u8::to_ascii_lowercase));
                &self.lowercase
            }
        };
        let is_match = |predicate: &Predicate<'_>| match predicate {
            Predicate::Exact(wanted) => folded == wanted,
            Predicate::Substring(finder) => finder.find(folded).is_some(),
            Predicate::Glob(pattern) => {
                self.budget.matches_glob_as(pattern, text, self.case, FREE_COMPARISONS_PER_BYTE)
            }
            Predicate::Regex(regex) => regex.is_match(text, self.budget),
        };
        if let [predicate] = &self.predicates[..] {
            return is_match(predicate);
        }
        // Each predicate reads the text once. The first predicate is free, and the others are charged to the
        // request budget.
        let steps = (self.predicates.len() - 1) * (1 + text.len() / (4 * BYTES_PER_STEP));
        self.budget.charge(steps).is_ok()
            && match self.combination {
                Combination::All => self.predicates.iter().all(is_match),
                Combination::Any => self.predicates.iter().any(is_match),
            }
    }
}

/// Parses a range bound, which is an index, `-` or `+`. Returns 0 for `-`. Returns `None` for `+`, which
/// stands for the highest index in use.
fn parse_bound(text: &[u8]) -> Result<Option<u64>, CmdError> {
    match text {
        b"-" => Ok(Some(0)),
        b"+" => Ok(None),
        _ => parse_index(text).map(Some),
    }
}

pub(super) fn argrep(ctx: &mut Ctx<'_>) -> CmdResult {
    let (start, end) = (parse_bound(ctx.args.get(2))?, parse_bound(ctx.args.get(3))?);
    let (options, budget) = (Options::parse(ArgCursor::new(ctx.args, 4))?, ctx.budget);
    let mut matcher = Matcher::new(&options, budget)?;
    with_array(ctx, |array, reply| {
        let (mark, mut count) = (reply.mark(), 0);
        if let Some(array) = array {
            let last = array.length() - 1;
            array.visit(IndexRange::between(start.unwrap_or(last), end.unwrap_or(last)), |index, value| {
                if matcher.is_match(value.bytes(&mut DigitBuffer::default())) {
                    count += 1;
                    if options.with_values {
                        reply_pair(reply, index, value);
                    } else {
                        reply_index(reply, index);
                    }
                }
                // If the budget is exceeded, the server replaces the reply with an error.
                count < options.limit && budget.status().is_ok()
            });
        }
        reply.insert_header(mark, |header| header.array(count));
        Ok(())
    })
}
