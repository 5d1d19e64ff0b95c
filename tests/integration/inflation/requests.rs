//! Derives inflated requests from the usage line of a command. Each request has the required arguments and
//! inflates one argument, which is called the focus.

use super::inputs::values;
use aikv_db::command::spec::Spec;
use aikv_db::command::usage::{ArgKind, UsageArg, arguments};
use std::fmt;

/// The bytes that RESP adds to a short argument.
const FRAME_BYTES: usize = 6;
const LONG_STRING: &str = "«x»";
/// A long string costs little time, so even the smallest requests can afford this size.
const LONG_STRING_MIN_BYTES: usize = 24_000;

#[derive(PartialEq)]
pub struct Request {
    pub args: Vec<String>,
    /// The name that the key `k` must have during the request.
    pub long_key: Option<String>,
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.args.iter().take(12).try_for_each(|arg| match arg.len() {
            ..=40 => write!(f, "{arg} "),
            len => write!(f, "{arg:.24}..({len}) "),
        })?;
        write!(f, "({} arguments)", self.args.len())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Inflation {
    /// The focus has the value at this position of its list.
    Value(usize),
    /// The focus is repeated with the same value.
    Same,
    /// The focus is repeated with different values, and the key has a long name.
    Distinct,
    /// The focus is repeated with different values, and the other strings are long.
    DistinctWithLongStrings,
}

#[derive(Clone, Copy)]
struct Plan<'a> {
    spec: &'a Spec,
    focus: &'a UsageArg,
    inflation: Inflation,
    repetitions: usize,
    bytes: usize,
    /// False inside a repeated argument, which replaces `#` itself.
    replaces_number: bool,
}

fn descendants(arg: &UsageArg) -> Vec<&UsageArg> {
    std::iter::once(arg).chain(arg.parts().iter().flat_map(descendants)).collect()
}

impl Plan<'_> {
    fn contains_focus(self, arg: &UsageArg) -> bool {
        std::ptr::eq(arg, self.focus) || arg.parts().iter().any(|part| self.contains_focus(part))
    }

    /// Returns the length of each list. Lists grow together, because many must have equal lengths.
    fn list_len(self) -> usize {
        if self.focus.multiple { self.repetitions } else { 1 }
    }

    fn render_all(self, args: &[UsageArg]) -> Vec<String> {
        let mut out = Vec::new();
        for (at, arg) in args.iter().enumerate() {
            let list = args.get(at + 1).filter(|next| next.multiple && arg.name == "count");
            match list.filter(|_| arg.token.is_none()) {
                Some(list) => out.push((self.list_len() * list.parts().len().max(1)).to_string()),
                None => out.extend(self.render(arg)),
            }
        }
        out
    }

    fn render(self, arg: &UsageArg) -> Vec<String> {
        if arg.optional && !self.contains_focus(arg) && !(arg.multiple && arg.token.is_none()) {
            return Vec::new();
        }
        let is_focus = std::ptr::eq(arg, self.focus);
        let repetitions =
            if is_focus || (arg.multiple && self.focus.multiple) { self.repetitions } else { 1 };
        let inner = Plan { replaces_number: self.replaces_number && repetitions == 1, ..self };
        let once = match &arg.kind {
            ArgKind::PureToken => Vec::new(),
            ArgKind::Block(parts) => inner.render_all(parts),
            ArgKind::OneOf(parts) => {
                inner.render(parts.iter().find(|it| self.contains_focus(it)).unwrap_or(&parts[0]))
            }
            ArgKind::Value(_) => match self.inflation {
                Inflation::Value(position) if is_focus => self.expand(values(self.spec, arg)[position]),
                Inflation::DistinctWithLongStrings
                    if inner.replaces_number && values(self.spec, arg).contains(&LONG_STRING) =>
                {
                    Plan { bytes: self.bytes / 8, ..self }.expand(LONG_STRING)
                }
                _ => self.expand(values(self.spec, arg)[0]),
            },
        };
        let (mut out, mut digits) = (Vec::new(), String::from(if self.replaces_number { "1" } else { "#" }));
        for number in 0..repetitions {
            if let Some(token) = &arg.token
                && (number == 0 || arg.multiple_token || !arg.multiple)
            {
                out.push(token.clone());
            }
            if number > 0 && self.inflation != Inflation::Same {
                digits = (number + 1).to_string();
            }
            for word in &once {
                out.push(substitute(word, &digits));
            }
        }
        out
    }

    /// Expands a value in the notation of [`values`], except for `#`.
    fn expand(self, value: &str) -> Vec<String> {
        let text = match value.split(['«', '»']).collect::<Vec<_>>()[..] {
            _ if value == LONG_STRING => return vec!["x".repeat(self.bytes.max(LONG_STRING_MIN_BYTES))],
            ["LEN"] => self.list_len().to_string(),
            [before, part, after] => {
                let count = self.bytes / part.replace('#', "12345").len();
                let numbered = || (1..=count).map(|number| substitute(part, &number.to_string())).collect();
                let middle: String = if part.contains('#') { numbered() } else { part.repeat(count) };
                return vec![[before, &middle, after].concat().replace('~', " ")];
            }
            _ => value.to_owned(),
        };
        text.split(';').map(|word| word.replace('~', " ")).collect()
    }

    fn request(mut self, args: &[UsageArg]) -> Request {
        if !matches!(self.inflation, Inflation::Value(_)) {
            let number_bytes = if self.inflation == Inflation::Same { 0 } else { 12 };
            let size = |repetitions| -> usize {
                let words = Plan { repetitions, ..self }.render_all(args);
                words.iter().map(|word| word.len() + FRAME_BYTES + number_bytes).sum()
            };
            self.repetitions = self.bytes / (size(3) - size(2)).max(FRAME_BYTES);
        }
        let name = self.spec.name.split('|').map(str::to_owned);
        let mut args: Vec<_> = name.chain(self.render_all(args)).collect();
        let mut long_key = None;
        if matches!(self.inflation, Inflation::Distinct | Inflation::DistinctWithLongStrings)
            && let [key] = &mut args.iter_mut().filter(|arg| *arg == "k").collect::<Vec<_>>()[..]
        {
            key.clone_from(long_key.insert("k".repeat(self.bytes / 3)));
        }
        Request { args, long_key }
    }
}

fn substitute(word: &str, digits: &str) -> String {
    match word {
        "#" => digits.to_owned(),
        _ if word.as_bytes().contains(&b'#') => word.replace('#', digits),
        _ => word.to_owned(),
    }
}

/// Returns the requests for a command. Each has at most about `bytes` bytes.
pub fn inflate(spec: &Spec, bytes: usize) -> Vec<Request> {
    let (args, mut requests) = (arguments(spec), Vec::new());
    if args.iter().all(|arg| arg.optional) {
        requests.push(Request { args: spec.name.split('|').map(str::to_owned).collect(), long_key: None });
    }
    for focus in args.iter().flat_map(descendants) {
        let choices = if matches!(focus.kind, ArgKind::Value(_)) { values(spec, focus).len() } else { 1 };
        let mut inflations: Vec<_> = (0..choices).map(Inflation::Value).collect();
        if focus.multiple {
            inflations.extend([Inflation::Same, Inflation::Distinct, Inflation::DistinctWithLongStrings]);
        } else if focus.optional && focus.token.is_some() && matches!(focus.type_name(), "block" | "string") {
            // Most commands accept an option several times, although their usage does not say so.
            inflations.push(Inflation::Distinct);
        }
        for inflation in inflations {
            let request =
                Plan { spec, focus, inflation, repetitions: 1, bytes, replaces_number: true }.request(&args);
            if !requests.contains(&request) {
                requests.push(request);
            }
        }
    }
    requests
}
