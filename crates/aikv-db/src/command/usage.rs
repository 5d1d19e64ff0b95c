//! Parses the `usage` line of a command spec into the argument tree that COMMAND DOCS returns. The notation
//! is that of the Redis documentation:
//!
//! - `word` is a value. `WORD` or a symbol is a literal *token*.
//! - In `TOKEN value ...`, the token belongs to the values after it, up to the next token or bracket.
//! - `[a]` is optional, `[a | b]` is an optional choice, and `<a | b>` is a required choice.
//! - `a b [a b ...]` means that `a b` occurs one or more times.
//! - `<a | b> ...` is short for `<a | b> [<a | b> ...]`.

use super::spec::Spec;

/// A node in the argument tree of COMMAND DOCS: one argument or a group of arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageArg {
    /// The name in the usage line. The name of a group is derived from its parts.
    pub name: String,
    /// Whether the node is a value, a token or a group.
    pub kind: ArgKind,
    /// The literal token that precedes the value, or the token itself for a pure token.
    pub token: Option<String>,
    /// The argument may be omitted (`[...]` in a usage line).
    pub optional: bool,
    /// True if the argument can be repeated.
    pub multiple: bool,
    /// True if the token precedes every repetition, not only the first.
    pub multiple_token: bool,
    /// Index of the key spec that finds this argument, if it is a key.
    pub key_spec: Option<usize>,
}

/// The type of an argument in COMMAND DOCS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArgKind {
    /// A value with a type name such as `key` or `integer`.
    Value(&'static str),
    /// A token without a value.
    PureToken,
    /// A choice among alternatives.
    OneOf(Vec<UsageArg>),
    /// A sequence of arguments.
    Block(Vec<UsageArg>),
}

impl UsageArg {
    fn new(name: String, kind: ArgKind) -> UsageArg {
        UsageArg {
            name,
            kind,
            token: None,
            optional: false,
            multiple: false,
            multiple_token: false,
            key_spec: None,
        }
    }

    /// Returns the `type` field for COMMAND DOCS.
    pub fn type_name(&self) -> &'static str {
        match self.kind {
            ArgKind::Value(name) => name,
            ArgKind::PureToken => "pure-token",
            ArgKind::OneOf(_) => "oneof",
            ArgKind::Block(_) => "block",
        }
    }

    /// Returns the children of a group, or an empty slice for other arguments.
    pub fn parts(&self) -> &[UsageArg] {
        match &self.kind {
            ArgKind::OneOf(parts) | ArgKind::Block(parts) => parts,
            ArgKind::Value(_) | ArgKind::PureToken => &[],
        }
    }
}

/// Returns the argument tree of a command.
///
/// # Panics
/// Panics if the usage line is malformed. The conformance test parses the usage of every command.
pub fn arguments(spec: &Spec) -> Vec<UsageArg> {
    let mut args = parse(spec.usage).expect("the usage line of a spec is well formed");
    let mut keys = 0;
    for arg in &mut args {
        apply_spec(arg, spec, &mut keys);
    }
    args
}

/// Applies the command-specific types and links each key argument to its key spec.
fn apply_spec(arg: &mut UsageArg, spec: &Spec, keys: &mut usize) {
    match &mut arg.kind {
        ArgKind::OneOf(parts) | ArgKind::Block(parts) => {
            for p in parts.iter_mut() {
                apply_spec(p, spec, keys);
            }
        }
        ArgKind::Value(kind) => {
            let special = SPECIAL_TYPES.iter().find(|(name, commands, _)| {
                *name == arg.name && commands.split(' ').any(|command| command == spec.name)
            });
            if let Some((_, _, special)) = special {
                *kind = special;
            }
            if *kind == "key" && !spec.keys.is_empty() {
                arg.key_spec = Some((*keys).min(spec.keys.len() - 1));
                *keys += 1;
            }
        }
        ArgKind::PureToken => {}
    }
}

/// The types of arguments, as (type, space-separated argument names). Unlisted names are strings.
const TYPES: &[(&str, &str)] = &[
    ("key", "destination destkey dst key key1 key2 newkey source sourcekey src"),
    ("double", "component delta height latitude longitude radius score width"),
    ("double", "max-value max-value-diff min-value"),
    ("integer", "bucket-duration chunk-size max-time-diff min-count retention"),
    ("double", "decay error-rate high-cut-quantile low-cut-quantile probability quantile"),
    ("integer", "bucket-size capacity compression depth expansion iterator max-iterations topk"),
    ("pattern", "pattern"),
    ("unix-time", "unix-time-milliseconds unix-time-seconds"),
    (
        "integer",
        "bit bits client-id cluster-bus-port config-epoch count current-epoch cursor db decrement \
         destination-db end end-slot entries-added entries-read frequency increment index index1 index2 len \
         limit maxage milliseconds min-match-len ms num-matches numfields numkeys numlocal nummembers \
         numreplicas offset port protover quorum rank seconds slot start start-slot stop timeout ttl version \
         weight",
    ),
];

/// Exceptions to `TYPES`, as (argument name, commands, type).
const SPECIAL_TYPES: &[(&str, &str, &str)] = &[
    ("timeout", "blpop brpop blmove brpoplpush blmpop bzpopmin bzpopmax bzmpop", "double"),
    ("increment", "incrbyfloat hincrbyfloat", "double"),
    ("min", "zcount zrangebyscore zrevrangebyscore zremrangebyscore", "double"),
    ("max", "zcount zrangebyscore zrevrangebyscore zremrangebyscore", "double"),
    ("start", "xautoclaim xpending zrange xrange xrevrange", "string"),
    ("start", "argrep", "string"),
    ("end", "argrep", "string"),
    ("size", "arring", "integer"),
    ("stop", "zrange", "string"),
    ("end", "xpending xrange xrevrange", "string"),
    ("min-idle-time", "xpending", "integer"),
    ("value", "setbit bitfield", "integer"),
    ("value", "ts.add ts.madd", "double"),
    ("value", "tdigest.add tdigest.cdf tdigest.rank tdigest.revrank", "double"),
    ("width", "cms.initbydim topk.reserve", "integer"),
    ("num", "vadd vsim", "integer"),
    ("dim", "vadd", "integer"),
    ("numlinks", "vadd", "integer"),
    ("build-exploration-factor", "vadd", "integer"),
    ("search-exploration-factor", "vsim", "integer"),
    ("max-filtering-effort", "vsim", "integer"),
    ("key", "cluster|keyslot", "string"),
];

fn type_of(name: &str) -> &'static str {
    let has = |names: &str| names.split_whitespace().any(|known| known == name);
    TYPES.iter().find(|(_, names)| has(names)).map_or("string", |(kind, _)| kind)
}

// ---- parsing ----

/// A node of the syntax tree of a usage line.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Word(String),
    Group { optional: bool, alternatives: Vec<Vec<Node>>, repeats: bool },
}

/// A syntax error in a usage line, which is a bug in the command's spec.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsageError {
    /// This lexeme follows the last argument.
    #[error("unexpected {0}")]
    Unexpected(String),
    /// This closing bracket has no opening bracket.
    #[error("unmatched {0}")]
    Unmatched(String),
    /// A group or a repetition is invalid in the described way.
    #[error("{0}")]
    Malformed(&'static str),
}

/// Parses a usage line, or returns a description of the syntax error.
///
/// # Errors
/// Fails if the brackets, alternatives or repetitions are malformed.
pub fn parse(usage: &str) -> Result<Vec<UsageArg>, UsageError> {
    let lexemes = lex(usage);
    let mut at = 0;
    let (mut alternatives, _) = read_alternatives(&lexemes, &mut at, None)?;
    match (alternatives.len(), at == lexemes.len()) {
        (1, true) => interpret(&alternatives.remove(0)),
        (_, true) => Err(UsageError::Malformed("alternatives must be enclosed in brackets")),
        (_, false) => Err(UsageError::Unexpected(lexemes[at].to_owned())),
    }
}

/// Splits a usage line at whitespace. Each bracket and `|` is a separate lexeme.
fn lex(usage: &str) -> Vec<&str> {
    let mut lexemes = Vec::new();
    for chunk in usage.split_whitespace() {
        let mut rest = chunk;
        while let Some(at) = rest.find(['[', ']', '<', '>', '|']) {
            lexemes.extend([&rest[..at], &rest[at..=at]].into_iter().filter(|word| !word.is_empty()));
            rest = &rest[at + 1..];
        }
        lexemes.extend(Some(rest).filter(|word| !word.is_empty()));
    }
    lexemes
}

/// Parses alternatives up to the closing bracket `until`, or to the end. The returned `bool` is true if the
/// alternatives end with `...`.
fn read_alternatives(
    lexemes: &[&str],
    at: &mut usize,
    until: Option<&str>,
) -> Result<(Vec<Vec<Node>>, bool), UsageError> {
    let mut alternatives = vec![Vec::new()];
    let mut repeats = false;
    while let Some(word) = lexemes.get(*at).copied() {
        if Some(word) == until {
            *at += 1;
            return Ok((alternatives, repeats));
        }
        if repeats {
            return Err(UsageError::Malformed("unexpected input after ..."));
        }
        *at += 1;
        let last = alternatives.last_mut().expect("the list starts with one alternative");
        match word {
            "[" | "<" => last.push(read_group(lexemes, at, word == "[")?),
            "]" | ">" => return Err(UsageError::Unmatched(word.to_owned())),
            "|" => alternatives.push(Vec::new()),
            "..." => repeats = true,
            word => last.push(Node::Word(word.to_owned())),
        }
    }
    if until.is_some() || repeats {
        return Err(UsageError::Malformed("unclosed bracket, or ... outside brackets"));
    }
    Ok((alternatives, false))
}

fn read_group(lexemes: &[&str], at: &mut usize, optional: bool) -> Result<Node, UsageError> {
    let close = if optional { "]" } else { ">" };
    let (alternatives, mut repeats) = read_alternatives(lexemes, at, Some(close))?;
    if alternatives.iter().any(Vec::is_empty) {
        return Err(UsageError::Malformed("an empty alternative"));
    }
    if !optional {
        if repeats {
            return Err(UsageError::Malformed("... inside <>"));
        }
        repeats = lexemes.get(*at) == Some(&"...");
        *at += usize::from(repeats);
    }
    Ok(Node::Group { optional, alternatives, repeats })
}

// ---- interpretation ----

/// Returns true for a literal token, which has no lowercase characters.
fn is_token(word: &str) -> bool {
    !word.bytes().any(|b| b.is_ascii_lowercase())
}

/// Converts a sequence of syntax nodes to arguments.
fn interpret(nodes: &[Node]) -> Result<Vec<UsageArg>, UsageError> {
    // Keep the index of each argument's first node, so that a repetition can find the arguments it repeats.
    let mut args: Vec<(usize, UsageArg)> = Vec::new();
    let mut at = 0;
    while at < nodes.len() {
        match &nodes[at] {
            Node::Group { optional: true, alternatives, repeats: true } => {
                repeat(nodes, at, alternatives, &mut args)?;
                at += 1;
            }
            Node::Group { optional, alternatives, repeats } => {
                let mut arg = group(alternatives)?;
                if *optional && arg.optional {
                    arg = block(vec![arg]);
                }
                arg.optional |= *optional;
                arg.multiple |= *repeats;
                args.push((at, arg));
                at += 1;
            }
            Node::Word(word) if is_token(word) => {
                let end = end_of_values(nodes, at + 1);
                args.push((at, with_token(word, &nodes[at + 1..end])?));
                at = end;
            }
            Node::Word(word) => {
                args.push((at, UsageArg::new(word.clone(), ArgKind::Value(type_of(word)))));
                at += 1;
            }
        }
    }
    Ok(args.into_iter().map(|(_, arg)| arg).collect())
}

/// Returns the end index of the values that belong to a token. These values are either one `<...>` group, or
/// consecutive value words with their repetitions, such as `key [key ...]`.
fn end_of_values(nodes: &[Node], from: usize) -> usize {
    if let Some(Node::Group { optional: false, .. }) = nodes.get(from) {
        return from + 1;
    }
    let belongs = |node: &Node| match node {
        Node::Word(word) => !is_token(word),
        Node::Group { optional: true, alternatives, repeats: true } => {
            matches!(&alternatives[0][0], Node::Word(word) if !is_token(word))
        }
        Node::Group { .. } => false,
    };
    from + nodes[from..].iter().take_while(|node| belongs(node)).count()
}

fn with_token(word: &str, values: &[Node]) -> Result<UsageArg, UsageError> {
    let mut values = interpret(values)?;
    let mut arg = match values.len() {
        0 => UsageArg::new(token_name(word), ArgKind::PureToken),
        1 => values.remove(0),
        _ => block(values),
    };
    if arg.token.is_some() {
        arg = block(vec![arg]);
    }
    arg.token = Some(word.to_owned());
    Ok(arg)
}

/// Handles an `[x ...]` group by marking the preceding `x` as repeatable.
fn repeat(
    nodes: &[Node],
    at: usize,
    alternatives: &[Vec<Node>],
    args: &mut Vec<(usize, UsageArg)>,
) -> Result<(), UsageError> {
    let [content] = alternatives else {
        return Err(UsageError::Malformed("a repetition cannot have alternatives"));
    };
    let from = at.checked_sub(content.len()).filter(|from| nodes[*from..at] == content[..]);
    let from = from.ok_or(UsageError::Malformed("a repetition differs from what it repeats"))?;
    let first = args
        .iter()
        .position(|(start, _)| *start >= from)
        .ok_or(UsageError::Malformed("a repetition of nothing"))?;
    if args[first].0 != from {
        return Err(UsageError::Malformed("a repetition starts inside an argument"));
    }
    let mut repeated: Vec<UsageArg> = args.drain(first..).map(|(_, arg)| arg).collect();
    let mut arg = if repeated.len() == 1 { repeated.remove(0) } else { block(repeated) };
    arg.multiple = true;
    arg.multiple_token = arg.token.is_some();
    args.push((from, arg));
    Ok(())
}

fn group(alternatives: &[Vec<Node>]) -> Result<UsageArg, UsageError> {
    let mut args = Vec::new();
    for alternative in alternatives {
        let mut parts = interpret(alternative)?;
        args.push(if parts.len() == 1 { parts.remove(0) } else { block(parts) });
    }
    if args.len() == 1 {
        return Ok(args.remove(0));
    }
    let name = match &args[..] {
        [a, b] => format!("{}-or-{}", a.name, b.name),
        more => format!("{}-or-other", more[0].name),
    };
    Ok(UsageArg::new(name, ArgKind::OneOf(args)))
}

fn block(parts: Vec<UsageArg>) -> UsageArg {
    let names: Vec<&str> = parts.iter().map(|arg| arg.name.as_str()).collect();
    UsageArg::new(names.join("-"), ArgKind::Block(parts))
}

/// Returns the argument name of a pure token.
fn token_name(token: &str) -> String {
    let name = match token {
        "=" => "equal",
        "~" => "approximately",
        "*" => "auto-id",
        "$" => "new-id",
        "\"\"" => "empty-string",
        word => return word.to_ascii_lowercase(),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a tree compactly as `token:name=type?*`, with children in parentheses.
    fn format_tree(args: &[UsageArg]) -> String {
        let one = |arg: &UsageArg| {
            let token = arg.token.as_ref().map_or(String::new(), |token| format!("{token}:"));
            let inner = match &arg.kind {
                ArgKind::Value(kind) => format!("{}={kind}", arg.name),
                ArgKind::PureToken => "!".to_owned(),
                ArgKind::OneOf(parts) => format!("one({})", format_tree(parts)),
                ArgKind::Block(parts) => format!("all({})", format_tree(parts)),
            };
            let mark = |on: bool, mark: &'static str| if on { mark } else { "" };
            let (optional, multiple) = (mark(arg.optional, "?"), mark(arg.multiple, "*"));
            format!("{token}{inner}{optional}{multiple}{}", mark(arg.multiple_token, "T"))
        };
        args.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn usage_lines_parse_into_expected_trees() {
        for (usage, tree) in [
            ("", ""),
            ("key [key ...]", "key=key*"),
            (
                "key value [NX | XX] [GET] [EX seconds | KEEPTTL]",
                "key=key value=string one(NX:! XX:!)? GET:!? one(EX:seconds=integer KEEPTTL:!)?",
            ),
            ("key value [key value ...]", "all(key=key value=string)*"),
            ("[section [section ...]]", "section=string?*"),
            (
                "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC]",
                "key=key BY:pattern=pattern? LIMIT:all(offset=integer count=integer)? GET:pattern=pattern?*T \
              one(ASC:! DESC:!)?",
            ),
            (
                "[COUNT count] STREAMS key [key ...] id [id ...]",
                "COUNT:count=integer? STREAMS:all(key=key* id=string*)",
            ),
            (
                "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX>]",
                "numkeys=integer key=key* WEIGHTS:weight=integer?* AGGREGATE:one(SUM:! MIN:! MAX:!)?",
            ),
            (
                "key [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id>",
                "key=key all(one(MAXLEN:! MINID:!) one(=:! ~:!)? threshold=string LIMIT:count=integer?)? \
              one(*:! id=string)",
            ),
            ("<host port | NO ONE>", "one(all(host=string port=integer) all(NO:! ONE:!))"),
            (
                "<BYRADIUS radius <M | KM> | BYBOX width height <M | KM>>",
                "one(all(BYRADIUS:radius=double one(M:! KM:!)) \
              all(BYBOX:all(width=double height=double) one(M:! KM:!)))",
            ),
            (
                "key bit [start [end [BYTE | BIT]]]",
                "key=key bit=integer all(start=integer all(end=integer one(BYTE:! BIT:!)?)?)?",
            ),
            (
                "<ip:port | <[ID client-id] | [ADDR ip:port]> ...>",
                "one(ip:port=string one(ID:client-id=integer? ADDR:ip:port=string?)*)",
            ),
        ] {
            assert_eq!(format_tree(&parse(usage).unwrap()), tree, "{usage}");
        }
    }

    #[test]
    fn malformed_usage_lines_are_rejected() {
        for usage in
            ["[key", "key]", "a | b", "key [value ...]", "[]", "<a | >", "key ...", "[a ... b]", "<a ...>"]
        {
            assert!(parse(usage).is_err(), "{usage}");
        }
    }
}
