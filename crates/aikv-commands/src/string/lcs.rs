//! LCS: the longest common subsequence of two strings, computed by dynamic programming. Backtracking breaks
//! ties as Redis does, so the reply is the same as in Redis when several subsequences are equally long.

use super::STRING;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, Spec, access, range};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::resp::{Args, Reply};
use aikv_db::value::string::{self, Digits};
use aikv_db::value::{ValueType, entry_type};
use std::ops::Range;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "lcs",
        arity: -3,
        flags: Flags::READONLY,
        keys: &[range(1, 1, 1, access::RO | access::ACCESS)],
        since: "7.0.0",
        summary: "Finds the longest common subsequence of two strings.",
        complexity: "O(N*M) where N and M are the lengths of s1 and s2, respectively",
        usage: "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]",
        ..STRING
    },
    lcs,
)];

const NOT_STRINGS: CmdError = CmdError::new("ERR The specified keys must contain string values");
const LEN_AND_IDX: CmdError =
    CmdError::new("ERR If you want both the length and indexes, please just use IDX.");
const TOO_LONG: CmdError = CmdError::new("ERR String too long for LCS");
const TOO_MUCH_MEMORY: CmdError =
    CmdError::new("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len");
const NO_MEMORY: CmdError =
    CmdError::new("ERR Insufficient memory, failed allocating transient memory for LCS");

/// Number of table cells whose computation is charged to the request budget as one step.
const CELLS_PER_STEP: usize = 5;

/// The reply format, selected by the LEN and IDX options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplyFormat {
    Text,
    Length,
    Matches,
}

struct LcsOptions {
    format: ReplyFormat,
    min_match_len: i64,
    with_match_len: bool,
}

fn lcs(ctx: &mut Ctx<'_>) -> CmdResult {
    let (a, b) = (operand(ctx, 1), operand(ctx, 2));
    let (a, b) = (a.ok_or(NOT_STRINGS)?, b.ok_or(NOT_STRINGS)?);
    let options = parse(ctx.args)?;
    let table_bytes = table_bytes(a.len(), b.len())?;
    if table_bytes > ctx.config.proto_max_bulk_len as u64 {
        return Err(TOO_MUCH_MEMORY);
    }
    ctx.budget.charge(a.len() * b.len() / CELLS_PER_STEP)?;
    if options.format == ReplyFormat::Length {
        ctx.budget.reserve(2 * size_of::<u32>() * b.len())?;
        ctx.reply.int(i64::from(length(&a, &b)));
        return Ok(Outcome::Done);
    }
    ctx.budget.reserve(table_bytes as usize)?;
    let table = Table::new(&a, &b)?;
    let path = table.backtrack(&a, &b);
    match options.format {
        ReplyFormat::Matches => reply_matches(ctx.reply, &path, &options),
        ReplyFormat::Text | ReplyFormat::Length => ctx.reply.bulk(&path.text),
    }
    Ok(Outcome::Done)
}

/// Returns a copy of the string value of the key in argument `i`. Returns `None` if the key has another type.
/// A missing key counts as an empty string.
fn operand(ctx: &mut Ctx<'_>, i: usize) -> Option<Vec<u8>> {
    match ctx.ks.read(ctx.db, ctx.key(i)) {
        Some(entry) if entry_type(&entry) != ValueType::String => None,
        Some(entry) => Some(string::bytes(&entry, &mut Digits::default()).to_vec()),
        None => Some(Vec::new()),
    }
}

fn parse(args: Args<'_>) -> Result<LcsOptions, CmdError> {
    let (mut len, mut idx, mut with_match_len, mut min_match_len) = (false, false, false, 0);
    let mut cursor = ArgCursor::new(args, 3);
    while !cursor.is_done() {
        if cursor.take_keyword("idx") {
            idx = true;
        } else if cursor.take_keyword("len") {
            len = true;
        } else if cursor.take_keyword("withmatchlen") {
            with_match_len = true;
        } else if cursor.take_keyword("minmatchlen") {
            min_match_len = cursor.int()?;
        } else {
            return Err(error::SYNTAX);
        }
    }
    let format = match (len, idx) {
        (true, true) => return Err(LEN_AND_IDX),
        (true, false) => ReplyFormat::Length,
        (false, true) => ReplyFormat::Matches,
        (false, false) => ReplyFormat::Text,
    };
    Ok(LcsOptions { format, min_match_len, with_match_len })
}

/// Returns the size in bytes of the table for strings of lengths `a` and `b`.
fn table_bytes(a: usize, b: usize) -> Result<u64, CmdError> {
    if a.max(b) >= u32::MAX as usize - 1 {
        return Err(TOO_LONG);
    }
    let cells = (a as u64 + 1) * (b as u64 + 1);
    cells.checked_mul(size_of::<u32>() as u64).ok_or(NO_MEMORY)
}

/// Computes row `i` of the table from the previous row. `row[j]` is the LCS length of `a[..i]` and `b[..j]`.
fn fill_row(above: &[u32], row: &mut [u32], a: u8, b: &[u8]) {
    row[0] = 0;
    let mut left = 0;
    // A match is never shorter than its neighbors, so a maximum replaces the unpredictable branch.
    for ((cell, byte), (diagonal, up)) in row[1..].iter_mut().zip(b).zip(above.iter().zip(&above[1..])) {
        left = left.max((diagonal + u32::from(*byte == a)).max(*up));
        *cell = left;
    }
}

/// Computes only the length, which needs just two rows of the table.
fn length(a: &[u8], b: &[u8]) -> u32 {
    let (mut above, mut row) = (vec![0; b.len() + 1], vec![0; b.len() + 1]);
    for byte in a {
        fill_row(&above, &mut row, *byte, b);
        std::mem::swap(&mut above, &mut row);
    }
    above[b.len()]
}

/// Lengths of the longest common subsequences of all pairs of prefixes.
struct Table {
    cells: Vec<u32>,
    width: usize,
}

/// A pair of ranges, one in each string, that contain the same bytes.
struct Match {
    a: Range<usize>,
    b: Range<usize>,
}

/// The subsequence and the matches that form it, last match first.
struct Path {
    text: Vec<u8>,
    matches: Vec<Match>,
}

impl Table {
    fn new(a: &[u8], b: &[u8]) -> Result<Table, CmdError> {
        let width = b.len() + 1;
        let len = width * (a.len() + 1);
        let mut cells = Vec::new();
        cells.try_reserve_exact(len).map_err(|_| NO_MEMORY)?;
        cells.resize(len, 0);
        for (i, byte) in a.iter().enumerate() {
            let (above, row) = cells[i * width..].split_at_mut(width);
            fill_row(above, row, *byte, b);
        }
        Ok(Table { cells, width })
    }

    fn at(&self, i: usize, j: usize) -> u32 {
        self.cells[i * self.width + j]
    }

    fn backtrack(&self, a: &[u8], b: &[u8]) -> Path {
        let (mut i, mut j) = (a.len(), b.len());
        let mut path = Path { text: Vec::new(), matches: Vec::new() };
        while i > 0 && j > 0 {
            if a[i - 1] == b[j - 1] {
                i -= 1;
                j -= 1;
                path.text.push(a[i]);
                path.prepend(i, j);
            } else if self.at(i - 1, j) > self.at(i, j - 1) {
                i -= 1;
            } else {
                j -= 1;
            }
        }
        path.text.reverse();
        path
    }
}

impl Path {
    /// Adds one matching byte. Extends the most recent match if the byte is adjacent to it, and starts a new
    /// match otherwise.
    fn prepend(&mut self, i: usize, j: usize) {
        match self.matches.last_mut() {
            Some(last) if last.a.start == i + 1 && last.b.start == j + 1 => {
                last.a.start = i;
                last.b.start = j;
            }
            _ => self.matches.push(Match { a: i..i + 1, b: j..j + 1 }),
        }
    }
}

fn reply_matches(reply: &mut Reply, path: &Path, options: &LcsOptions) {
    let matches: Vec<&Match> =
        path.matches.iter().filter(|found| found.a.len() as i64 >= options.min_match_len).collect();
    reply.map(2);
    reply.bulk_str("matches");
    reply.array(matches.len());
    for found in matches {
        reply.array(if options.with_match_len { 3 } else { 2 });
        for range in [&found.a, &found.b] {
            reply.array(2);
            reply.len_int(range.start);
            reply.len_int(range.end - 1);
        }
        if options.with_match_len {
            reply.len_int(found.a.len());
        }
    }
    reply.bulk_str("len");
    reply.len_int(path.text.len());
}
