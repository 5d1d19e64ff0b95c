//! FT.DICTADD, FT.DICTDEL and FT.DICTDUMP, which manage the word lists of FT.SPELLCHECK. The dictionaries are
//! shared by all databases.

use crate::search::{READS, WRITES};
use aikv_db::command::error::CmdResult;
use aikv_db::command::spec::{Flags, Spec};
use aikv_db::command::{Ctx, DataFn, Outcome};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "ft.dictadd",
            arity: -3,
            flags: WRITES.flags.with(Flags::DENYOOM),
            since: "1.4.0",
            summary: "Adds words to a spelling dictionary.",
            complexity: "O(log N) for each word, where N is the size of the dictionary",
            usage: "dictionary word [word ...]",
            ..WRITES
        },
        dictadd,
    ),
    (
        Spec {
            name: "ft.dictdel",
            arity: -3,
            since: "1.4.0",
            summary: "Removes words from a spelling dictionary.",
            complexity: "O(log N) for each word, where N is the size of the dictionary",
            usage: "dictionary word [word ...]",
            ..WRITES
        },
        dictdel,
    ),
    (
        Spec {
            name: "ft.dictdump",
            arity: 2,
            since: "1.4.0",
            summary: "Returns all words of a spelling dictionary.",
            complexity: "O(N) where N is the size of the dictionary",
            usage: "dictionary",
            ..READS
        },
        dictdump,
    ),
];

fn dictadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let added = ctx.search.dictionaries.add(ctx.args.get(1), ctx.args.iter().skip(2));
    ctx.ks.record_keyless_writes(added);
    ctx.reply.len_int(added);
    Ok(Outcome::Done)
}

fn dictdel(ctx: &mut Ctx<'_>) -> CmdResult {
    let removed = ctx.search.dictionaries.remove(ctx.args.get(1), ctx.args.iter().skip(2));
    ctx.ks.record_keyless_writes(removed);
    ctx.reply.len_int(removed);
    Ok(Outcome::Done)
}

fn dictdump(ctx: &mut Ctx<'_>) -> CmdResult {
    let words = ctx.search.dictionaries.get(ctx.args.get(1));
    ctx.reply.set(words.map_or(0, |words| words.len()));
    for word in words.into_iter().flatten() {
        ctx.reply.bulk(word);
    }
    Ok(Outcome::Done)
}
