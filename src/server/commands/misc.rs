//! TIME and LOLWUT.

use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::args::{self, ArgCursor};
use aikv_db::command::error::CmdResult;
use aikv_db::command::spec::{Acl, Flags, SPEC, Spec};

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "time",
            arity: 1,
            flags: Flags::LOADING.with(Flags::STALE).with(Flags::FAST),
            group: "server",
            since: "2.6.0",
            summary: "Returns the server's time.",
            tips: &["nondeterministic_output"],
            ..SPEC
        },
        ServerHandler::Server(time),
    ),
    (
        Spec {
            name: "lolwut",
            arity: -1,
            flags: Flags::READONLY.with(Flags::FAST),
            acl: Acl(0),
            group: "server",
            since: "5.0.0",
            summary: "Draws a picture, and names the version.",
            complexity: "",
            usage: "[VERSION version]",
            ..SPEC
        },
        ServerHandler::Server(lolwut),
    ),
];

fn time(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let us = ctx.server.command_time_us();
    let reply = &mut ctx.client.reply;
    reply.array(2);
    reply.bulk_int(us / 1_000_000);
    reply.bulk_int(us % 1_000_000);
    Ok(Outcome::Done)
}

/// Width of the LOLWUT picture. Each line is one generation of a cellular automaton. The cells are the bits
/// of a `u64`, and the first and last cells are neighbors.
const COLUMNS: u32 = u64::BITS;
/// Height of the picture.
const LINES: usize = 16;
/// The automaton's default rule: Wolfram's rule 90, which draws Sierpinski triangles. The VERSION argument
/// selects another rule.
const RULE: u8 = 90;

fn lolwut(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 1);
    let mut rule = RULE;
    if cursor.remaining() >= 2 && cursor.take_keyword("version") {
        rule = args::int(cursor.take()?)? as u8;
    }
    let mut text = draw(rule, ctx.server.keyspace.rng.next_u64());
    text.push_str("\nRedis ver. ");
    text.push_str(ctx.server.config.announced_version());
    text.push('\n');
    ctx.client.reply.verbatim("txt", text.as_bytes());
    Ok(Outcome::Done)
}

/// Draws successive generations of an elementary cellular automaton, starting from a few random cells.
fn draw(rule: u8, seed: u64) -> String {
    let mut cells = (0..3).fold(0u64, |cells, i| cells | 1 << (seed >> (i * 6) & 63));
    let mut text = String::new();
    for _ in 0..LINES {
        text.extend((0..COLUMNS).map(|column| if cells >> column & 1 == 1 { '#' } else { ' ' }));
        text.truncate(text.trim_end().len());
        text.push('\n');
        cells = (0..COLUMNS).fold(0, |next, column| {
            let neighbors = cells.rotate_right(column).rotate_left(1) & 7;
            next | u64::from(rule >> neighbors & 1) << column
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picture_has_expected_line_count() {
        for seed in [0, 1, 0x1234_5678_9abc_def0] {
            let picture = draw(RULE, seed);
            assert_eq!(picture.lines().count(), LINES);
            assert!(picture.lines().next().unwrap().contains('#'));
        }
    }
}
