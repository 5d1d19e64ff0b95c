//! The regular expressions of ARGREP: POSIX extended syntax on bytes, with the escapes and error messages of
//! TRE, the library that Redis uses. An expression is translated to the syntax of the `regex` crate.

use ::regex::bytes::{Regex, RegexBuilder};
use aikv_db::budget::Budget;
use aikv_db::command::error::CmdError;
use aikv_sys::util::glob::Case;

/// Size limit of a compiled expression.
const COMPILED_BYTES_MAX: usize = 1 << 20;
/// The most positions that can fit in [`COMPILED_BYTES_MAX`]. A position is one literal byte or character
/// class of the expression. Counted repetitions are expanded first, so `a{3}` has three positions.
const POSITIONS_MAX: usize = COMPILED_BYTES_MAX / 16;
const COMPILE_STEPS: usize = 4_000;
const COMPILE_STEPS_PER_POSITION: usize = 100;
/// Number of positions that are not charged to the request budget during matching. For each byte of text,
/// matching does work in proportion to the number of positions. An expression with at most this many
/// positions counts as one ordinary pass over the data.
const FREE_POSITIONS: usize = 64;
const REPETITIONS_MAX: usize = 255;
const CLASS_NAMES: &str = "alnum alpha blank cntrl digit graph lower print punct space upper xdigit";

const INVALID_SYNTAX: &str = "Invalid regexp";
const INVALID_BOUNDS: &str = "Invalid contents of {}";
const INVALID_RANGE: &str = "Invalid character range";
const MISSING_BRACKET: &str = "Missing ']'";

fn invalid(reason: &str) -> CmdError {
    CmdError::text(format!("ERR invalid regular expression: {reason}"))
}

pub(super) struct PosixRegex {
    regex: Regex,
    /// The work that is charged for each byte of a text.
    steps_per_byte: usize,
}

impl PosixRegex {
    pub(super) fn compile(pattern: &[u8], case: Case, budget: &Budget) -> Result<PosixRegex, CmdError> {
        if pattern.is_empty() {
            return Err(CmdError::new("ERR regular expression is empty"));
        }
        let translation = Translator { rest: pattern, ..Translator::default() }.run()?;
        budget.charge(COMPILE_STEPS + translation.positions * COMPILE_STEPS_PER_POSITION)?;
        let regex = RegexBuilder::new(&translation.output)
            .unicode(false)
            .dot_matches_new_line(true)
            .case_insensitive(matches!(case, Case::Insensitive))
            .size_limit(COMPILED_BYTES_MAX)
            .build()
            .map_err(|_| invalid("Out of memory"))?;
        // A choice among fixed strings, such as `foo|bar`, has a small DFA that takes constant time per byte.
        // Matching such a pattern is therefore not charged.
        let is_literal_choice = !pattern.iter().any(|byte| b"*+?{[.\\(".contains(byte));
        let positions = if is_literal_choice { 0 } else { translation.positions };
        Ok(PosixRegex { regex, steps_per_byte: positions.saturating_sub(FREE_POSITIONS) / 2 })
    }

    /// Returns true if the expression matches `text`. Always returns false if the match would exceed the
    /// budget.
    #[inline]
    pub(super) fn is_match(&self, text: &[u8], budget: &Budget) -> bool {
        budget.charge(text.len() * self.steps_per_byte).is_ok() && self.regex.is_match(text)
    }
}

/// The point in the translation at which an atom or group starts.
#[derive(Clone, Copy, Default)]
struct Mark {
    output_len: usize,
    positions: usize,
}

#[derive(Default)]
struct Translator<'a> {
    rest: &'a [u8],
    output: String,
    positions: usize,
    /// The start of the atom to which a repetition would apply. The atom can be empty.
    atom: Mark,
    open_groups: Vec<Mark>,
    capture_groups: u8,
    highest_backreference: Option<u8>,
}

fn byte_pattern(byte: u8) -> String {
    format!("\\x{byte:02x}")
}

impl<'a> Translator<'a> {
    fn run(mut self) -> Result<Self, CmdError> {
        while let Some(byte) = self.next_byte() {
            self.translate(byte).map_err(invalid)?;
        }
        match self.highest_backreference {
            _ if !self.open_groups.is_empty() => Err(invalid("Missing ')'")),
            Some(group) if group > self.capture_groups => Err(invalid("Invalid back reference")),
            Some(_) => Err(CmdError::new("ERR regular expression backreferences are not supported")),
            None => Ok(self),
        }
    }

    fn next_byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    /// Consumes `prefix` if the rest starts with it.
    fn skip(&mut self, prefix: &[u8]) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, max_bytes: usize, accepts: impl Fn(&u8) -> bool) -> &'a str {
        let count = self.rest.iter().take(max_bytes).take_while(|byte| accepts(byte)).count();
        let (taken, rest) = self.rest.split_at(count);
        self.rest = rest;
        str::from_utf8(taken).unwrap_or_default()
    }

    fn mark(&self) -> Mark {
        Mark { output_len: self.output.len(), positions: self.positions }
    }

    fn push_atom(&mut self, text: &str) {
        self.atom = self.mark();
        self.output.push_str(text);
        self.positions += 1;
    }

    /// Appends a separator, such as `|` or the opening of a group. A new sequence of atoms starts after the
    /// separator.
    fn push_separator(&mut self, text: &str) {
        self.output.push_str(text);
        self.atom = self.mark();
    }

    fn translate(&mut self, byte: u8) -> Result<(), &'static str> {
        match byte {
            b'.' => self.push_atom("."),
            b'^' => self.push_atom("^"),
            b'$' => self.push_atom("$"),
            b'|' => self.push_separator("|"),
            b'*' | b'+' | b'?' => self.repeat(&char::from(byte).to_string(), 1)?,
            b'{' => self.bounds()?,
            b'[' => self.bracket()?,
            b'\\' => self.escape()?,
            b'(' => self.open_group()?,
            b')' => match self.open_groups.pop() {
                Some(start) => {
                    self.output.push(')');
                    self.atom = start;
                }
                None => self.push_atom(&byte_pattern(byte)),
            },
            _ => self.push_atom(&byte_pattern(byte)),
        }
        Ok(())
    }

    fn open_group(&mut self) -> Result<(), &'static str> {
        let mut flag = "";
        if self.skip(b"?") {
            flag = self.take_while(2, |byte| b"-i".contains(byte));
            match (flag, self.next_byte()) {
                ("i" | "-i", Some(b')')) => {
                    self.push_separator(&format!("(?{flag})"));
                    return Ok(());
                }
                ("" | "i" | "-i", Some(b':')) => {}
                _ => return Err(INVALID_SYNTAX),
            }
        } else {
            self.capture_groups = self.capture_groups.saturating_add(1);
        }
        self.open_groups.push(self.mark());
        self.push_separator(&format!("(?{flag}:"));
        Ok(())
    }

    /// Applies a repetition operator to the last atom. `copies` is the number of copies of that atom in the
    /// compiled expression, for example 3 for `{3}`.
    fn repeat(&mut self, operator: &str, copies: usize) -> Result<(), &'static str> {
        // Drop the `?` of a lazy repetition such as `a*?`. The lazy and greedy forms match the same array
        // elements.
        if !self.skip(b"?") && matches!(self.rest.first(), Some(b'*' | b'+')) {
            return Err("Invalid use of repetition operators");
        }
        self.output.insert_str(self.atom.output_len, "(?:");
        self.output.push(')');
        self.output.push_str(operator);
        let added = (self.positions - self.atom.positions) * copies.saturating_sub(1);
        self.positions += added.min(POSITIONS_MAX.saturating_sub(self.positions));
        Ok(())
    }

    fn count(&mut self) -> Option<usize> {
        let digits = self.take_while(usize::MAX, u8::is_ascii_digit);
        (!digits.is_empty()).then(|| digits.parse().unwrap_or(usize::MAX))
    }

    /// Translates `{n}`, `{n,}`, `{,m}` or `{n,m}`.
    fn bounds(&mut self) -> Result<(), &'static str> {
        let min = self.count();
        let has_comma = self.skip(b",");
        let max = if has_comma { self.count() } else { min };
        let largest = min.max(max).unwrap_or(0);
        if max.is_some() && min > max {
            return Err(INVALID_BOUNDS);
        }
        if largest > REPETITIONS_MAX {
            return Err("Maximum repetition in {} larger than 255");
        }
        match self.next_byte() {
            None => return Err("Missing '}'"),
            Some(b'}') if min.is_some() || has_comma => {}
            Some(_) => return Err(INVALID_BOUNDS),
        }
        let max = max.map(|max| max.to_string()).unwrap_or_default();
        self.repeat(&format!("{{{},{max}}}", min.unwrap_or(0)), largest)
    }

    /// Translates a bracket expression, in which a backslash is an ordinary character.
    fn bracket(&mut self) -> Result<(), &'static str> {
        let negation = if self.skip(b"^") { "^" } else { "" };
        let mut items = self.bracket_item()?;
        while !self.skip(b"]") {
            if matches!(self.rest, [b'-', next, ..] if *next != b']' && *next != b'-') {
                return Err(INVALID_RANGE);
            }
            items += &self.bracket_item()?;
        }
        self.push_atom(&format!("[{negation}{items}]"));
        Ok(())
    }

    fn bracket_item(&mut self) -> Result<String, &'static str> {
        match *self.rest {
            [low, b'-', high, ..] if high != b']' => {
                self.rest = &self.rest[3..];
                let range = format!("{}-{}", byte_pattern(low), byte_pattern(high));
                if low <= high { Ok(range) } else { Err(INVALID_RANGE) }
            }
            [b'[', b'.' | b'=', ..] => Err("Unknown collating element"),
            [b'[', b':', ..] => {
                self.rest = &self.rest[2..];
                let name = self.take_while(usize::MAX, u8::is_ascii_lowercase);
                let is_known = CLASS_NAMES.split(' ').any(|known| known == name) && self.skip(b":]");
                if is_known { Ok(format!("[:{name}:]")) } else { Err("Unknown character class name") }
            }
            _ => self.next_byte().map(byte_pattern).ok_or(MISSING_BRACKET),
        }
    }

    fn escape(&mut self) -> Result<(), &'static str> {
        let byte = self.next_byte().ok_or("Trailing backslash")?;
        match byte {
            _ if b"afnrtdDsSwWbB<>".contains(&byte) => self.push_atom(&format!("\\{}", char::from(byte))),
            b'e' => self.push_atom(&byte_pattern(0x1b)),
            b'x' => {
                let has_braces = self.skip(b"{");
                let digits = self.take_while(if has_braces { usize::MAX } else { 2 }, u8::is_ascii_hexdigit);
                if has_braces && !self.skip(b"}") {
                    return Err("Missing '}'");
                }
                let code = u8::from_str_radix(&format!("0{digits}"), 16).map_err(|_| INVALID_SYNTAX)?;
                self.push_atom(&byte_pattern(code));
            }
            b'Q' => {
                while !self.skip(b"\\E")
                    && let Some(quoted) = self.next_byte()
                {
                    self.push_atom(&byte_pattern(quoted));
                }
            }
            b'0'..=b'9' => self.highest_backreference = self.highest_backreference.max(Some(byte - b'0')),
            _ => self.push_atom(&byte_pattern(byte)),
        }
        Ok(())
    }
}
