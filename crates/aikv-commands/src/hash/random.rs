//! HRANDFIELD.

use super::HASH;
use aikv_db::command::args::{ArgCursor, PICK_STEPS, parse_random_count, repeated_count};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Flags, READS_KEY, Spec};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::resp::{Proto, Reply};
use aikv_db::value::hash::{self, FieldEntry};
use aikv_db::value::{self, ValueType};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "hrandfield",
        arity: -2,
        flags: Flags::READONLY,
        keys: READS_KEY,
        since: "6.2.0",
        summary: "Returns random fields of a hash.",
        complexity: "O(N) for N fields returned.",
        usage: "key [count [WITHVALUES]]",
        tips: &["nondeterministic_output"],
        ..HASH
    },
    hrandfield,
)];

/// The `count` and WITHVALUES arguments of HRANDFIELD.
struct RandFieldArgs {
    count: i64,
    with_values: bool,
}

fn parse_rand_field_args(ctx: &Ctx<'_>) -> Result<Option<RandFieldArgs>, CmdError> {
    if ctx.args.len() == 2 {
        return Ok(None);
    }
    let count = parse_random_count(ctx.args.get(2))?;
    let mut cursor = ArgCursor::new(ctx.args, 3);
    let with_values = cursor.take_keyword("withvalues");
    if !cursor.is_done() {
        return Err(error::SYNTAX);
    }
    if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(error::OUT_OF_RANGE);
    }
    Ok(Some(RandFieldArgs { count, with_values }))
}

fn hrandfield(ctx: &mut Ctx<'_>) -> CmdResult {
    let (request, key, cutoff_ms) = (parse_rand_field_args(ctx)?, ctx.key(1), ctx.expiry_cutoff_ms());
    let reply_empty = |reply: &mut Reply| if request.is_some() { reply.array(0) } else { reply.null() };
    let Some(entry) = check_type(ctx.ks.read(ctx.db, key), ValueType::Hash)? else {
        reply_empty(ctx.reply);
        return Ok(Outcome::Done);
    };
    if hash::view(&entry, cutoff_ms).has_expired_fields() {
        ctx.ks.expire_any_fields(ctx.db, key, usize::MAX);
    }
    let mut rng = ctx.ks.rng.clone();
    let entry = ctx.ks.peek(ctx.db, key);
    let Some(hash) = entry.as_ref().map(|entry| hash::view(entry, cutoff_ms)) else {
        reply_empty(ctx.reply);
        return Ok(Outcome::Done);
    };
    match &request {
        None => match hash.random(&mut rng) {
            Some(item) => value::reply(item.field, ctx.reply),
            None => ctx.reply.null(),
        },
        Some(RandFieldArgs { count: count @ 0.., with_values }) => {
            let count = usize::try_from(*count).unwrap_or(usize::MAX).min(hash.live_len());
            reply_header(ctx.reply, count, *with_values);
            hash.sample(count, &mut rng, &mut |item| reply_item(ctx.reply, item, *with_values));
        }
        Some(RandFieldArgs { count, with_values }) => {
            let picks = if hash.live_len() == 0 { 0 } else { repeated_count(*count)? };
            reply_header(ctx.reply, picks, *with_values);
            for _ in 0..picks {
                if ctx.reply.is_full() {
                    break;
                }
                ctx.budget.charge(PICK_STEPS)?;
                let item = hash.random(&mut rng).expect("the hash is not empty");
                reply_item(ctx.reply, item, *with_values);
            }
        }
    }
    ctx.ks.rng = rng;
    Ok(Outcome::Done)
}

/// Writes the array header. With values, RESP3 uses nested pairs and RESP2 uses a flat list.
fn reply_header(reply: &mut Reply, count: usize, with_values: bool) {
    let flat = with_values && reply.proto == Proto::Resp2;
    reply.array(if flat { 2 * count } else { count });
}

fn reply_item(reply: &mut Reply, item: FieldEntry<'_>, with_values: bool) {
    if with_values && reply.proto == Proto::Resp3 {
        reply.array(2);
    }
    value::reply(item.field, reply);
    if with_values {
        value::reply(item.value, reply);
    }
}
