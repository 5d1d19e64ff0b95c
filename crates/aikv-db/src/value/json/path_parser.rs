//! A JSONPath parser for the grammar of RedisJSON. RedisJSON's error messages list the grammar rules that
//! could have matched at the farthest position reached. To reproduce them exactly, this parser tries the same
//! rules in the same order and records failures in the same way as pest, the parser generator that RedisJSON
//! uses.

use super::path::{Condition, Filter, JsonPath, Operand, Operator, Selector};
use super::{JsonError, JsonString};
use crate::budget::Budget;

/// Maximum nesting depth of filters and parentheses.
const NESTED_MAX: usize = 256;
/// Maximum nesting depth of filters alone. Each can descend through the whole document again, on the stack.
const FILTERS_MAX: usize = 8;
/// Maximum number of selectors that lead to one value. The operands of a filter count separately.
const STEPS_MAX: usize = 256;

const TOO_LONG: JsonError = JsonError::new("ERR the path has too many steps or nested filters");

/// The grammar rules that appear in error messages, in the order in which they are listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    End,
    Literal,
    StringList,
    PosNumber,
    Number,
    Decimal,
    NumbersList,
    NumbersRange,
    RightRange,
    AllRange,
    LeftRange,
    FullRange,
    FromCurrent,
    FromRoot,
    Ge,
    Gt,
    Le,
    Lt,
    Eq,
    Ne,
    Re,
    True,
    False,
    Null,
    SingleFilter,
    And,
    Or,
    Filter,
    All,
    FullScan,
    Root,
}

impl Rule {
    fn name(self) -> &'static str {
        match self {
            Rule::End => "EOI",
            Rule::Literal => "<string>",
            Rule::StringList => "'<string>[,<string>,...]'",
            Rule::PosNumber => "pos_number",
            Rule::Number => "'<number>'",
            Rule::Decimal => "decimal",
            Rule::NumbersList => "'<number>[,<number>,...]'",
            Rule::NumbersRange => "['start:end:steps']",
            Rule::RightRange => "right_range",
            Rule::AllRange => "all_range",
            Rule::LeftRange => "left_range",
            Rule::FullRange => "full_range",
            Rule::FromCurrent => "from_current",
            Rule::FromRoot => "from_root",
            Rule::Ge => "ge",
            Rule::Gt => "gt",
            Rule::Le => "le",
            Rule::Lt => "lt",
            Rule::Eq => "eq",
            Rule::Ne => "ne",
            Rule::Re => "re",
            Rule::True => "boolean_true",
            Rule::False => "boolean_false",
            Rule::Null => "null",
            Rule::SingleFilter => "single_filter",
            Rule::And => "and",
            Rule::Or => "or",
            Rule::Filter => "'[?(filter_expression)]'",
            Rule::All => "'*'",
            Rule::FullScan => "'..'",
            Rule::Root => "root",
        }
    }
}

/// The meaning of the spaces at the start of a quoted string.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LeadingSpaces {
    #[default]
    Keep,
    Drop,
}

/// Parses a path that starts with `$`. Without a budget, the memory of the result has no limit.
pub(super) fn parse(
    text: &str,
    spaces: LeadingSpaces,
    budget: Option<&Budget>,
) -> Result<JsonPath, JsonError> {
    let mut parser = PathParser { text: text.as_bytes(), spaces, budget, ..PathParser::default() };
    let steps = parser.query();
    if parser.is_too_long {
        budget.map_or(Ok(()), Budget::status)?;
        return Err(TOO_LONG);
    }
    let steps = steps.ok_or_else(|| parser.syntax_error(text))?;
    Ok(JsonPath {
        steps,
        has_newer_operator: parser.has_newer_operator,
        has_leading_space: parser.has_leading_space,
    })
}

/// Returns true if an unquoted name, such as `x+1`, could be an expression of Redis 8.10. A hyphen does not
/// count, because names such as `line-1` are common.
fn is_expression(name: &[u8], is_in_filter: bool) -> bool {
    let is_arithmetic = |pair: &[u8]| matches!(pair, [b'+' | b'/' | b'%', b'0'..=b'9' | b'$' | b'-']);
    matches!(name, [_, .., b'~']) || (is_in_filter && name.windows(2).any(is_arithmetic))
}

#[derive(Default)]
struct PathParser<'t> {
    text: &'t [u8],
    spaces: LeadingSpaces,
    budget: Option<&'t Budget>,
    at: usize,
    /// The farthest offset at which a rule failed. `tried` lists the rules that failed there.
    farthest: usize,
    tried: Vec<Rule>,
    nested: usize,
    filters: usize,
    /// The selectors that lead to the current position.
    steps: usize,
    /// True once the path has exceeded a fixed limit or the budget.
    is_too_long: bool,
    has_newer_operator: bool,
    has_leading_space: bool,
}

impl<'t> PathParser<'t> {
    fn syntax_error(&mut self, text: &str) -> JsonError {
        self.tried.sort();
        self.tried.dedup();
        let names: Vec<&str> = self.tried.iter().map(|rule| rule.name()).collect();
        let expected = if names.is_empty() {
            "parsing error".to_owned()
        } else {
            format!("expected one of the following: {}", names.join(", "))
        };
        let at = self.farthest;
        let (before, after) = text.split_at_checked(at).unwrap_or((text, ""));
        let shown = match after {
            "" => format!("\"{text} <<<<----\""),
            after => format!("\"{before} ---->>>> {after}\""),
        };
        JsonError(format!("Error occurred on position {at}, {shown}, {expected}.").into())
    }

    // ---- pest-compatible backtracking and error tracking ----

    fn tried_at(&self, at: usize) -> usize {
        if at == self.farthest { self.tried.len() } else { 0 }
    }

    /// Tries a named rule and backtracks on failure. A failed rule is recorded for the error message, unless
    /// exactly one of its subrules was recorded at the same offset.
    fn rule<T>(&mut self, rule: Rule, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let (from, before) = (self.at, self.tried_at(self.at));
        let found = read(self);
        if found.is_some() {
            return found;
        }
        self.at = from;
        if self.tried_at(from) == before + 1 {
            return None;
        }
        if from > self.farthest {
            self.tried.clear();
            self.farthest = from;
        }
        if from == self.farthest {
            self.tried.truncate(before);
            self.tried.push(rule);
        }
        None
    }

    /// Tries an unnamed alternative and backtracks on failure.
    fn attempt<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let from = self.at;
        let found = read(self);
        if found.is_none() {
            self.at = from;
        }
        found
    }

    fn skip_spaces(&mut self) {
        while self.text.get(self.at) == Some(&b' ') {
            self.at += 1;
        }
    }

    fn token(&mut self, token: &str) -> Option<()> {
        let found = self.text[self.at..].starts_with(token.as_bytes());
        self.at += if found { token.len() } else { 0 };
        found.then_some(())
    }

    /// Consumes `token` and any spaces after it.
    fn token_and_spaces(&mut self, token: &str) -> Option<()> {
        self.token(token)?;
        self.skip_spaces();
        Some(())
    }

    fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'t [u8] {
        let rest = &self.text[self.at..];
        let len = rest.iter().position(|byte| !accepts(*byte)).unwrap_or(rest.len());
        self.at += len;
        &rest[..len]
    }

    // ---- the grammar ----

    fn query(&mut self) -> Option<Vec<Selector>> {
        self.token_and_spaces("$")?;
        let steps = self.root().unwrap_or_default();
        self.skip_spaces();
        self.rule(Rule::End, |r| (r.at == r.text.len()).then_some(()))?;
        Some(steps)
    }

    fn root(&mut self) -> Option<Vec<Selector>> {
        self.rule(Rule::Root, |r| {
            let mut steps = Vec::new();
            if r.element(&mut steps).is_none() {
                steps.push(r.literal().or_else(|| r.all())?);
                r.count_step();
            }
            while !r.is_too_long {
                let next = r.attempt(|r| {
                    r.skip_spaces();
                    r.element(&mut steps)
                });
                if next.is_none() {
                    break;
                }
            }
            Some(steps)
        })
    }

    fn element(&mut self, steps: &mut Vec<Selector>) -> Option<()> {
        let known = steps.len();
        let scanned = |r: &mut Self, steps: &mut Vec<Selector>| {
            r.rule(Rule::FullScan, |r| r.token(".."))?;
            r.skip_spaces();
            steps.push(Selector::Descend);
            steps.push(r.literal().or_else(|| r.all()).or_else(|| r.brackets())?);
            Some(())
        };
        let step = self.attempt(|r| {
            r.token_and_spaces(".")?;
            r.literal()
        });
        if let Some(step) = step {
            steps.push(step);
        } else if self.attempt(|r| scanned(r, steps)).is_none() {
            steps.truncate(known);
            let all = self.attempt(|r| {
                r.token_and_spaces(".")?;
                r.all()
            });
            steps.push(match all {
                Some(all) => all,
                None => self.attempt(|r| {
                    r.attempt(|r| r.token_and_spaces("."));
                    r.brackets()
                })?,
            });
        }
        self.count_step();
        Some(())
    }

    fn count_step(&mut self) {
        self.steps += 1;
        self.is_too_long |= self.steps > STEPS_MAX;
    }

    /// Checks that the budget covers the path so far, and a list of `bytes` that may double.
    fn reserve(&mut self, bytes: usize) -> Option<()> {
        self.is_too_long |= self.budget.is_some_and(|budget| budget.reserve(bytes).is_err());
        (!self.is_too_long).then_some(())
    }

    fn literal(&mut self) -> Option<Selector> {
        let accepts = |byte: u8| byte.is_ascii_alphanumeric() || b"-_`~+#%$^/:".contains(&byte);
        self.rule(Rule::Literal, |r| {
            let name = r.take_while(accepts);
            r.has_newer_operator |= is_expression(name, r.nested > 0);
            (!name.is_empty()).then(|| Selector::Key(JsonString::new(name)))
        })
    }

    fn all(&mut self) -> Option<Selector> {
        self.rule(Rule::All, |r| r.token("*")).map(|()| Selector::Wildcard)
    }

    fn brackets(&mut self) -> Option<Selector> {
        self.attempt(|r| {
            r.token_and_spaces("[")?;
            let ranged = r.range();
            let step = ranged.or_else(|| r.numbers()).or_else(|| r.strings()).or_else(|| r.all());
            let step = step.or_else(|| {
                r.attempt(|r| {
                    r.token_and_spaces("?")?;
                    r.filters += 1;
                    let filter = r.filter();
                    r.filters -= 1;
                    filter.map(Selector::Filter)
                })
            })?;
            r.skip_spaces();
            r.token("]")?;
            Some(step)
        })
    }

    fn digits(&mut self) -> Option<i64> {
        let from = self.at;
        self.attempt(|r| {
            let _ = r.token("-");
            match r.text.get(r.at)? {
                b'0' => r.at += 1,
                b'1'..=b'9' => drop(r.take_while(|byte| byte.is_ascii_digit())),
                _ => return None,
            }
            // Saturate on overflow. Such an index is out of range for any array.
            let text = std::str::from_utf8(&r.text[from..r.at]).ok()?;
            let saturated = if text.starts_with('-') { i64::MIN } else { i64::MAX };
            Some(text.parse().unwrap_or(saturated))
        })
    }

    fn number(&mut self) -> Option<i64> {
        self.rule(Rule::Number, Self::digits)
    }

    fn numbers(&mut self) -> Option<Selector> {
        self.rule(Rule::NumbersList, |r| r.comma_separated(Self::number)).map(Selector::Indexes)
    }

    fn strings(&mut self) -> Option<Selector> {
        let mut all = self.rule(Rule::StringList, |r| r.comma_separated(Self::string))?;
        let one = if all.len() == 1 { all.pop() } else { None };
        Some(one.map_or_else(|| Selector::Keys(all), Selector::Key))
    }

    fn comma_separated<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut all = vec![read(self)?];
        loop {
            let next = self.attempt(|r| {
                r.skip_spaces();
                r.token_and_spaces(",")?;
                r.reserve(size_of_val(all.as_slice()))?;
                read(r)
            });
            match next {
                Some(next) => all.push(next),
                None => return Some(all),
            }
        }
    }

    fn range(&mut self) -> Option<Selector> {
        type Bounds = (Option<i64>, Option<i64>, usize);
        let forms: [(Rule, bool, bool); 4] = [
            (Rule::FullRange, true, true),
            (Rule::RightRange, false, true),
            (Rule::AllRange, false, false),
            (Rule::LeftRange, true, false),
        ];
        let bounds = self.rule(Rule::NumbersRange, |r| {
            forms.into_iter().find_map(|(rule, has_start, has_end)| {
                r.rule(rule, |r| -> Option<Bounds> {
                    let start = if has_start { Some(r.number()?) } else { None };
                    r.skip_spaces();
                    r.token(":")?;
                    if has_end {
                        r.skip_spaces();
                    }
                    let end = if has_end { Some(r.number()?) } else { None };
                    Some((start, end, r.stride()))
                })
            })
        });
        bounds.map(|(start, end, stride)| Selector::Range { start, end, stride })
    }

    /// Parses the optional `:step` of a slice. The default is 1.
    fn stride(&mut self) -> usize {
        let stride = self.attempt(|r| {
            r.skip_spaces();
            r.token_and_spaces(":")?;
            r.rule(Rule::PosNumber, |r| r.digits().filter(|n| *n > 0))
        });
        if stride.is_none() {
            self.attempt(|r| {
                r.skip_spaces();
                r.token(":")
            });
        }
        stride.map_or(1, |stride| stride as usize)
    }

    /// Parses a quoted string. First tries to read it as a plain string, which contains no quotes or
    /// backslashes, and then as a string with escapes.
    fn string(&mut self) -> Option<JsonString> {
        for (quote, plain) in [("'", true), ("\"", true), ("\"", false), ("'", false)] {
            let found = self.attempt(|r| {
                r.token(quote)?;
                if r.spaces == LeadingSpaces::Drop {
                    r.skip_spaces();
                }
                let text = if plain {
                    JsonString::new(r.take_while(|byte| !b"\"\\'".contains(&byte)))
                } else {
                    r.escaped(quote.as_bytes()[0])
                };
                r.token(quote)?;
                r.has_leading_space |= text.bytes().starts_with(b" ");
                Some(text)
            });
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Parses string contents in which quotes and backslashes are escaped.
    fn escaped(&mut self, quote: u8) -> JsonString {
        let mut text = Vec::new();
        loop {
            text.extend_from_slice(self.take_while(|byte| byte != quote && byte != b'\\'));
            match self.text[self.at..] {
                [b'\\', next, ..] if next == quote || next == b'\\' => text.push(next),
                _ => return JsonString::new(&text),
            }
            self.at += 2;
        }
    }

    fn filter(&mut self) -> Option<Filter> {
        self.is_too_long |= self.nested == NESTED_MAX || self.filters > FILTERS_MAX;
        if self.is_too_long {
            return None;
        }
        self.nested += 1;
        let filter = self.rule(Rule::Filter, |r| {
            let mut any = vec![vec![r.condition()?]];
            loop {
                r.reserve(size_of_val(any.as_slice()).max(size_of_val(any.last()?.as_slice())))?;
                let next = r.attempt(|r| {
                    r.skip_spaces();
                    let and = r.rule(Rule::And, |r| r.token("&&")).is_some();
                    if !and {
                        r.rule(Rule::Or, |r| r.token("||"))?;
                    }
                    r.skip_spaces();
                    Some((and, r.condition()?))
                });
                match next {
                    Some((true, condition)) => any.last_mut()?.push(condition),
                    Some((false, condition)) => any.push(vec![condition]),
                    None => return Some(Filter(any)),
                }
            }
        });
        self.nested -= 1;
        filter
    }

    fn condition(&mut self) -> Option<Condition> {
        let single = self.rule(Rule::SingleFilter, |r| {
            let left = r.term()?;
            let compared = r.attempt(|r| {
                r.skip_spaces();
                let operator = r.operator()?;
                r.skip_spaces();
                Some((operator, r.term()?))
            });
            Some(match compared {
                Some((operator, right)) => Condition::Comparison(left, operator, right),
                None => Condition::Exists(left),
            })
        });
        single.or_else(|| {
            self.attempt(|r| {
                r.token_and_spaces("(")?;
                let inner = r.filter()?;
                r.skip_spaces();
                r.token(")")?;
                Some(Condition::Nested(inner))
            })
        })
    }

    fn operator(&mut self) -> Option<Operator> {
        let all = [
            (Rule::Ge, ">=", Operator::Ge),
            (Rule::Gt, ">", Operator::Gt),
            (Rule::Le, "<=", Operator::Le),
            (Rule::Lt, "<", Operator::Lt),
            (Rule::Eq, "==", Operator::Eq),
            (Rule::Ne, "!=", Operator::Ne),
            (Rule::Re, "=~", Operator::Matches),
        ];
        all.into_iter()
            .find_map(|(rule, sign, operator)| self.rule(rule, |r| r.token(sign)).map(|()| operator))
    }

    fn term(&mut self) -> Option<Operand> {
        let from = |r: &mut Self, rule, sign: &str| {
            r.rule(rule, |r| {
                r.token(sign)?;
                let outer_steps = r.steps;
                let steps = r.attempt(|r| {
                    r.skip_spaces();
                    r.root()
                });
                r.steps = outer_steps;
                Some(steps.unwrap_or_default())
            })
        };
        if let Some(steps) = from(self, Rule::FromCurrent, "@") {
            return Some(Operand::Current(steps));
        }
        if let Some(steps) = from(self, Rule::FromRoot, "$") {
            return Some(Operand::Root(steps));
        }
        if let Some(number) = self.decimal() {
            return Some(number);
        }
        if let Some(text) = self.string() {
            return Some(Operand::text(text));
        }
        let keywords = [
            (Rule::True, "true", Operand::Bool(true)),
            (Rule::False, "false", Operand::Bool(false)),
            (Rule::Null, "null", Operand::Null),
        ];
        keywords
            .into_iter()
            .find_map(|(rule, keyword, term)| self.rule(rule, |r| r.token(keyword)).map(|()| term))
    }

    fn decimal(&mut self) -> Option<Operand> {
        self.rule(Rule::Decimal, |r| {
            let from = r.at;
            r.digits()?;
            r.attempt(|r| {
                r.token(".")?;
                (!r.take_while(|byte| byte.is_ascii_digit()).is_empty()).then_some(())
            });
            let text = std::str::from_utf8(&r.text[from..r.at]).ok()?;
            text.parse().map(Operand::Int).or_else(|_| text.parse().map(Operand::Float)).ok()
        })
    }
}
