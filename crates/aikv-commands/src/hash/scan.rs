//! HSCAN.

use super::HASH;
use crate::generic::scan::scan_value;
use aikv_db::command::error::CmdResult;
use aikv_db::command::spec::{Flags, READS_KEY, Spec};
use aikv_db::command::{Ctx, DataFn};
use aikv_db::value::hash;
use aikv_db::value::{self, DigitBuffer, ListpackValue, ValueType};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "hscan",
        arity: -3,
        flags: Flags::READONLY,
        keys: READS_KEY,
        since: "2.8.0",
        summary: "Iterates incrementally over the fields of a hash.",
        complexity: "O(1) per call; O(N) for a full iteration over N fields.",
        usage: "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        tips: &["nondeterministic_output"],
        ..HASH
    },
    hscan,
)];

fn hscan(ctx: &mut Ctx<'_>) -> CmdResult {
    let cutoff_ms = ctx.expiry_cutoff_ms();
    scan_value(ctx, ValueType::Hash, |entry, cursor, options, reply| {
        let mut found = 0;
        let is_match = |field: ListpackValue<'_>| options.is_match(field.bytes(&mut DigitBuffer::default()));
        let next = hash::view(entry, cutoff_ms).scan(cursor, options.count, &mut |item| {
            if is_match(item.field) {
                value::reply(item.field, reply);
                found += 1;
                if !options.no_values {
                    value::reply(item.value, reply);
                    found += 1;
                }
            }
        });
        (next, found)
    })
}
