//! Command templates for streams. They mostly use their own keys, so that other commands do not keep
//! overwriting the streams.
//!
//! The comparison excludes what changed in Redis 7.2 and later (consumer times, some error texts, XSETID
//! below a deleted ID) and what differs by design (`radix-tree-nodes`).

use super::Arg::{self, Field, Fixed, Generated, Int, Offset, OneOf, Value};
use aikv_sys::util::rng::Rng;

const S: Arg = Generated(key);
const I: Arg = Generated(id);
const G: Arg = OneOf(&["g1", "g1", "g2", "none"]);
const C: Arg = OneOf(&["Alice", "Bob", "Carol"]);

pub const STREAMS: &[&[Arg]] = &[
    &[Fixed("XADD"), S, I, Field, Value],
    &[Fixed("XADD"), S, I, Fixed("f1"), Value],
    &[Fixed("XADD"), S, I, Fixed("f1"), Int, Fixed("f2"), Value],
    &[Fixed("XADD"), S, I, Fixed("f1"), Int, Fixed("f2"), Value],
    &[Fixed("XADD"), S, OneOf(&["MAXLEN", "MINID"]), OneOf(&["=", "~"]), Offset, I, Field, Value],
    &[Fixed("XADD"), S, Fixed("MAXLEN"), Fixed("~"), Offset, Fixed("LIMIT"), Offset, I, Field, Int],
    &[Fixed("XADD"), S, Fixed("NOMKSTREAM"), I, Field, Value],
    &[Fixed("XADD"), S, I, Field],
    &[Fixed("XLEN"), S],
    &[Fixed("XRANGE"), S, I, I],
    &[Fixed("XRANGE"), S, OneOf(&["-", "(5", "(7-1", "9"]), Fixed("+"), Fixed("COUNT"), Offset],
    &[Fixed("XREVRANGE"), S, I, OneOf(&["-", "(5", "(7-1"])],
    &[Fixed("XREVRANGE"), S, Fixed("+"), Fixed("-"), Fixed("COUNT"), Offset],
    &[Fixed("XDEL"), S, I, I],
    &[Fixed("XDEL"), S, I],
    &[Fixed("XTRIM"), S, OneOf(&["MAXLEN", "MINID"]), OneOf(&["=", "~"]), Offset],
    &[Fixed("XTRIM"), S, Fixed("MAXLEN"), Fixed("~"), Offset, Fixed("LIMIT"), Offset],
    &[Fixed("XSETID"), S, OneOf(&["300-3", "x"])],
    &[Fixed("XSETID"), S, Fixed("300-3"), Fixed("ENTRIESADDED"), Offset, Fixed("MAXDELETEDID"), I],
    &[Fixed("XREAD"), Fixed("COUNT"), Offset, Fixed("STREAMS"), S, S, I, I],
    &[Fixed("XREAD"), Fixed("STREAMS"), S, OneOf(&["$", ">", "0"])],
    &[Fixed("XGROUP"), Fixed("CREATE"), S, G, OneOf(&["$", "0", "5"]), Fixed("MKSTREAM")],
    &[Fixed("XGROUP"), Fixed("CREATE"), S, G, I, Fixed("ENTRIESREAD"), Offset],
    &[Fixed("XGROUP"), Fixed("SETID"), S, G, OneOf(&["$", "0", "5", "-"])],
    &[Fixed("XGROUP"), Fixed("SETID"), S, G, I, Fixed("ENTRIESREAD"), Offset],
    &[Fixed("XGROUP"), Fixed("DESTROY"), S, G],
    &[Fixed("XGROUP"), Fixed("CREATECONSUMER"), S, G, C],
    &[Fixed("XGROUP"), Fixed("DELCONSUMER"), S, G, C],
    &[Fixed("XREADGROUP"), Fixed("GROUP"), G, C, Fixed("COUNT"), Offset, Fixed("STREAMS"), S, Fixed(">")],
    &[Fixed("XREADGROUP"), Fixed("GROUP"), G, C, Fixed("STREAMS"), S, Fixed(">")],
    &[Fixed("XREADGROUP"), Fixed("GROUP"), G, C, Fixed("NOACK"), Fixed("STREAMS"), S, Fixed(">")],
    &[Fixed("XREADGROUP"), Fixed("GROUP"), G, C, Fixed("STREAMS"), S, S, I, Fixed("0")],
    &[Fixed("XACK"), S, G, I, I],
    &[Fixed("XPENDING"), S, G],
    &[Fixed("XPENDING"), S, G, Fixed("-"), Fixed("+"), Offset],
    &[Fixed("XPENDING"), S, G, I, I, Fixed("10"), C],
    &[Fixed("XCLAIM"), S, G, C, Fixed("0"), I, I],
    &[Fixed("XCLAIM"), S, G, C, Fixed("0"), I, OneOf(&["FORCE", "JUSTID", "IDLE", "BAD"])],
    &[Fixed("XCLAIM"), S, G, C, OneOf(&["0", "9999999", "x"]), I, Fixed("LASTID"), I],
    &[Fixed("XCLAIM"), S, G, C, Fixed("0"), I, Fixed("RETRYCOUNT"), Offset, Fixed("FORCE")],
    &[Fixed("XAUTOCLAIM"), S, G, C, OneOf(&["0", "9999999"]), I, Fixed("COUNT"), Offset],
    &[Fixed("XAUTOCLAIM"), S, G, C, Fixed("0"), Fixed("-"), Fixed("JUSTID")],
    &[Fixed("XINFO"), Fixed("GROUPS"), S],
    &[Fixed("DEBUG"), Fixed("DIGEST-VALUE"), S],
    &[Fixed("COPY"), S, S, Fixed("REPLACE")],
    &[Fixed("RENAME"), S, S],
    &[Fixed("DEL"), S],
];

/// Generates a key that usually holds a stream.
pub fn key(rng: &mut Rng) -> Vec<u8> {
    let (name, count) = if rng.below(30) == 0 { ("key", 12) } else { ("s", 4) };
    format!("{name}:{}", rng.below(count)).into_bytes()
}

/// Generates an entry ID, which may be invalid.
pub fn id(rng: &mut Rng) -> Vec<u8> {
    const EDGE_CASES: &[&str] = &["0", "0-0", "0-1", "x", "5-", "-", "18446744073709551615"];
    match rng.below(12) {
        0 => format!("{}-*", rng.below(300)).into_bytes(),
        1 => EDGE_CASES[rng.below(EDGE_CASES.len() as u64) as usize].as_bytes().to_vec(),
        2..5 => rng.below(300).to_string().into_bytes(),
        _ => format!("{}-{}", rng.below(300), rng.below(3)).into_bytes(),
    }
}

/// Removes the idle times from an XPENDING reply. An idle time is the first of two consecutive integers.
pub fn without_idle_times(reply: &[u8]) -> Vec<u8> {
    let lines: Vec<&[u8]> = reply.split(|byte| *byte == b'\n').collect();
    let is_int = |i: usize| lines.get(i).is_some_and(|line| line.starts_with(b":"));
    let kept = (0..lines.len()).filter(|i| !(is_int(*i) && is_int(i + 1)));
    kept.map(|i| lines[i]).collect::<Vec<_>>().join(&b'\n')
}

/// Removes consumer counts. Since 7.2, a claim creates its consumer even if it claims nothing.
pub fn without_consumers(reply: &[u8]) -> Vec<u8> {
    let lines: Vec<&[u8]> = reply.split(|byte| *byte == b'\n').collect();
    let kept = (0..lines.len()).filter(|i| *i == 0 || lines[i - 1] != b"consumers\r");
    kept.map(|i| lines[i]).collect::<Vec<_>>().join(&b'\n')
}

/// Removes `entries-read` and `lag` from an XINFO reply. Before 8.2.2, Redis accepts an `ENTRIESREAD` that
/// exceeds the number of entries added.
pub fn without_reads(reply: &[u8]) -> Vec<u8> {
    let lines: Vec<&[u8]> = reply.split(|byte| *byte == b'\n').collect();
    let is_read_counter = |line: &[u8]| matches!(line, b"entries-read\r" | b"lag\r");
    let is_shown = |i: &usize| *i == 0 || !is_read_counter(lines[*i - 1]);
    let shown: Vec<&[u8]> = (0..lines.len()).filter(is_shown).map(|i| lines[i]).collect();
    shown.join(&b'\n')
}

/// Returns true if the replies show an XSETID below a deleted ID, which is an error since 7.2.
pub fn is_below_deleted(theirs: &[u8], ours: &[u8]) -> bool {
    theirs.starts_with(b"+OK") && ours.ends_with(b"smaller than current max_deleted_entry_id\r\n")
}
