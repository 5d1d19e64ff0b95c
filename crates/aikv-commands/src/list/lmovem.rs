//! LMOVEM and BLMOVEM, which move several elements between lists at once. Both are propagated as a pop
//! followed by a push.

use super::blocking::block_on_lists;
use super::lmove::BAD_COUNT;
use super::{
    GROUP, MOVE_KEYS, Removal, finish_removal, parse_end, pop_command, pop_event, push_command, push_event,
};
use aikv_db::command::args::{ArgCursor, int_in, timeout_ms};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, OnTimeout, SPEC, Spec, WRITE_DENYOOM};
use aikv_db::command::{Ctx, DataFn, Outcome, check_type};
use aikv_db::resp::OwnedArgs;
use aikv_db::value::list::{self, ListEnd};
use aikv_db::value::{DigitBuffer, Direction, ValueType};

const MOVES_MANY: Spec = Spec {
    acl: Acl::LIST,
    keys: MOVE_KEYS,
    group: GROUP,
    since: "8.10.0",
    complexity: "O(N) for N elements moved.",
    on_timeout: OnTimeout::NullArray,
    ..SPEC
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "lmovem",
            arity: -5,
            flags: WRITE_DENYOOM,
            summary: "Pops elements from one list, pushes them to another and returns them.",
            usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT> \
                    [<COUNT count | EXACTLY count> <OBO | BULK>]",
            ..MOVES_MANY
        },
        lmovem,
    ),
    (
        Spec {
            name: "blmovem",
            arity: -6,
            flags: WRITE_DENYOOM.with(Flags::BLOCKING),
            summary: "Moves elements between lists, like LMOVEM. Blocks until they are available.",
            usage: "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout \
                    [<COUNT count | EXACTLY count> <OBO | BULK>]",
            ..MOVES_MANY
        },
        blmovem,
    ),
];

/// Temporary memory for each moved element. This overhead can be many times the size of a short element.
const BYTES_PER_MOVED_ELEMENT: usize = 48;

/// The parsed arguments of LMOVEM and BLMOVEM.
struct MoveArgs {
    from: ListEnd,
    to: ListEnd,
    count: usize,
    /// The EXACTLY option: move nothing unless `count` elements are available.
    exactly: bool,
    /// The BULK option: keep the order of the elements instead of moving them one by one.
    bulk: bool,
}

impl MoveArgs {
    fn parse(ctx: &Ctx<'_>, options: usize) -> Result<MoveArgs, CmdError> {
        let (from, to) = (parse_end(ctx.args.get(3))?, parse_end(ctx.args.get(4))?);
        let mut request = MoveArgs { from, to, count: 1, exactly: false, bulk: false };
        let mut cursor = ArgCursor::new(ctx.args, options);
        if cursor.is_done() {
            return Ok(request);
        }
        request.exactly = cursor.take_keyword("exactly");
        if !request.exactly && !cursor.take_keyword("count") {
            return Err(error::SYNTAX);
        }
        request.count = int_in(cursor.take()?, 1, i64::MAX, BAD_COUNT).map_err(|_| BAD_COUNT)? as usize;
        request.bulk = cursor.take_keyword("bulk");
        if (!request.bulk && !cursor.take_keyword("obo")) || !cursor.is_done() {
            return Err(error::SYNTAX);
        }
        Ok(request)
    }
}

fn lmovem(ctx: &mut Ctx<'_>) -> CmdResult {
    let request = MoveArgs::parse(ctx, 5)?;
    if !move_elements(ctx, &request)? {
        ctx.reply.null_array();
    }
    Ok(Outcome::Done)
}

fn blmovem(ctx: &mut Ctx<'_>) -> CmdResult {
    let request = MoveArgs::parse(ctx, 6)?;
    let timeout_ms = timeout_ms(ctx.args.get(5), ctx.now_ms())?;
    if move_elements(ctx, &request)? { Ok(Outcome::Done) } else { block_on_lists(ctx, 1..2, timeout_ms) }
}

/// Moves the elements and replies with them. The reply has the same order as the destination list. Returns
/// false if the source has too few elements.
fn move_elements(ctx: &mut Ctx<'_>, request: &MoveArgs) -> Result<bool, CmdError> {
    let (db, source, target, limits) = (ctx.db, ctx.key(1), ctx.key(2), ctx.list_limits());
    let len =
        check_type(ctx.ks.write(db, source), ValueType::List)?.map_or(0, |entry| list::view(&entry).len());
    if len == 0 || (request.exactly && len < request.count) {
        return Ok(false);
    }
    check_type(ctx.ks.write(db, target), ValueType::List)?;
    let count = request.count.min(len);
    ctx.budget.reserve(count * BYTES_PER_MOVED_ELEMENT)?;
    let mut entry = ctx.ks.write(db, source).expect("the source key exists");
    let (start, direction) = match request.from {
        ListEnd::Front => (0, Direction::Forward),
        ListEnd::Back => (len - 1, Direction::Backward),
    };
    // Collect the elements in pop order.
    let mut moved: Vec<Box<[u8]>> = Vec::with_capacity(count);
    list::view(&entry).range(start, count, direction, &mut |value| {
        moved.push(value.bytes(&mut DigitBuffer::default()).into());
    });
    let should_reverse =
        if request.bulk { request.from == ListEnd::Back } else { request.to == ListEnd::Front };
    if should_reverse {
        moved.reverse();
    }
    ctx.reply.array(count);
    for element in &moved {
        ctx.reply.bulk(element);
    }
    // Pushing at the front reverses the order, so start with the last element.
    if request.to == ListEnd::Front {
        moved.reverse();
    }
    let elements = || moved.iter().map(|element| &**element);
    let is_rotation = source.bytes == target.bytes;
    if is_rotation {
        list::push(&mut entry, &limits, request.to, elements());
        let old = if request.from == ListEnd::Front { 0 } else { len - count };
        list::remove_range(
            &mut entry,
            &limits,
            if request.to == ListEnd::Front { old + count } else { old },
            count,
        );
        drop(entry);
    } else {
        if count < len {
            let first = if request.from == ListEnd::Front { 0 } else { len - count };
            list::remove_range(&mut entry, &limits, first, count);
        }
        drop(entry);
        if ctx.ks.write(db, target).is_none() {
            drop(ctx.ks.insert(db, target, ValueType::List, list::empty(), None));
        }
        let mut entry = ctx.ks.write(db, target).expect("the destination key exists");
        list::push(&mut entry, &limits, request.to, elements());
    }
    ctx.ks.record_related_write(db, target.bytes, push_event(request.to));
    let remaining = if is_rotation { len } else { len - count };
    finish_removal(ctx, source, pop_event(request.from), Removal { count, remaining });
    if ctx.is_propagating() {
        // If the source is also the destination and all elements are moved, the TTL must be propagated too.
        // On a replica, the pop empties the list and deletes the key, and the push then recreates the key
        // without a TTL.
        let entry = ctx.ks.peek(db, source).filter(|_| is_rotation && count == len);
        let expiry = entry.and_then(|entry| entry.expiry());
        ctx.propagate_rebuilt(
            target,
            propagated_commands(request, source.bytes, target.bytes, &moved, expiry),
        );
    }
    Ok(true)
}

/// Builds the commands to propagate: a pop, a push and, if `expiry` is set, a PEXPIREAT.
fn propagated_commands(
    request: &MoveArgs,
    source: &[u8],
    target: &[u8],
    moved: &[Box<[u8]>],
    expiry: Option<i64>,
) -> Vec<OwnedArgs> {
    let mut digits = itoa::Buffer::new();
    let pop = [pop_command(request.from), source, digits.format(moved.len()).as_bytes()];
    let mut push = OwnedArgs::from_slices(&[push_command(request.to), target]);
    for element in moved {
        push.push(element);
    }
    let mut commands = vec![OwnedArgs::from_slices(&pop), push];
    commands.extend(expiry.map(|at_ms| {
        OwnedArgs::from_slices(&[b"PEXPIREAT", target, itoa::Buffer::new().format(at_ms).as_bytes()])
    }));
    commands
}
