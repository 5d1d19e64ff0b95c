//! The commands of RedisBloom: BF.*, CF.*, CMS.*, TOPK.* and TDIGEST.*. Replies and error texts are those of
//! Redis 8.8. As in Redis, the commands send no keyspace events of their own.

pub(crate) mod bloom;
pub(crate) mod count_min;
pub(crate) mod cuckoo;
mod filter;
pub(crate) mod t_digest;
pub(crate) mod top_k;

use aikv_db::budget::{Budget, Exceeded};
use aikv_db::command::args::is_keyword;
use aikv_db::command::spec::{Acl, Flags, KeySpec, READS_KEY, SPEC, Spec, access, key, keynum};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, error};
use aikv_db::keyspace::change_log::event;
use aikv_db::resp::{Args, Reply};
use aikv_db::value::module_type;
use aikv_db::value::sketch::{Limits, Sketch};
use aikv_sys::util::num::parse_i64;
use std::ops::RangeInclusive;

const READ: Spec = Spec { flags: Flags::MODULE.with(Flags::READONLY), keys: READS_KEY, ..SPEC };
const READ_FAST: Spec = Spec { flags: READ.flags.with(Flags::FAST), ..READ };
const WRITE: Spec =
    Spec { flags: Flags::MODULE.with(Flags::WRITE).with(Flags::DENYOOM), keys: &[UPDATED_KEY], ..SPEC };
const UPDATED_KEY: KeySpec = key(1, access::RW | access::UPDATE);
/// The key specs of a write that returns stored counts or items.
const READS_AND_UPDATES_KEY: &[KeySpec] = &[key(1, UPDATED_KEY.access | access::ACCESS)];
const MERGE_KEYS: &[KeySpec] = &[UPDATED_KEY, keynum(2, access::RO | access::ACCESS)];
/// The argument index of the first source key in CMS.MERGE and TDIGEST.MERGE.
const FIRST_SOURCE: usize = 3;

/// Adds a command to the ACL category `@fast`. For sketch commands, that category is independent of the
/// command flag `fast`.
const fn fast(spec: Spec) -> Spec {
    Spec { acl: spec.acl.with(Acl::FAST), ..spec }
}

/// Number of probes per item that are not charged to the request budget. A probe is one visit to a bit,
/// bucket or counter. With ordinary sketch parameters, an item needs fewer probes than this, so a command is
/// not charged for probes however many items it has.
const FREE_PROBES: usize = 64;
/// In a large sketch, each probe misses the CPU cache.
const STEPS_PER_PROBE: usize = 3;
/// Number of bytes of an item that can be hashed in one step.
const HASHED_BYTES_PER_STEP: usize = 64;
/// Charges the budget for the work on one item.
#[inline]
fn charge_item(budget: &Budget, item: &[u8], probes: usize) -> Result<(), Exceeded> {
    match probes.saturating_sub(FREE_PROBES) {
        0 => Ok(()),
        excess => budget.charge(excess.saturating_mul(STEPS_PER_PROBE + item.len() / HASHED_BYTES_PER_STEP)),
    }
}

/// Limits a client's command by the request budget. Commands from the AOF or a primary are not limited.
struct RequestLimits<'a> {
    budget: &'a Budget,
    /// Set while a sketch is created, because only then is its size given by the arguments.
    creation: Option<&'a Ctx<'a>>,
}

impl<'a> RequestLimits<'a> {
    fn for_creation(ctx: &'a Ctx<'a>) -> RequestLimits<'a> {
        RequestLimits { budget: ctx.budget, creation: Some(ctx) }
    }

    fn for_growth(budget: &'a Budget) -> RequestLimits<'a> {
        RequestLimits { budget, creation: None }
    }
}

impl Limits for RequestLimits<'_> {
    fn can_allocate(&self, bytes: usize) -> bool {
        let reserve =
            || self.creation.map_or_else(|| self.budget.reserve(bytes), |ctx| ctx.reserve_value(bytes));
        self.budget.check_block(bytes).and_then(|()| reserve()).is_ok()
    }

    fn record_probes(&self, probes: usize) {
        // The error can be ignored here. The budget stores it, and the caller checks the budget before the
        // next item.
        let _ = charge_item(self.budget, b"", probes);
    }
}

/// The parts of a [`Ctx`] that remain available while a key is borrowed.
struct Call<'a> {
    args: Args<'a>,
    budget: &'a Budget,
    reply: &'a mut Reply,
}

impl Call<'_> {
    /// Replies with an array that has one element for each argument after the key.
    fn reply_per_item(self, probes: usize, write: impl Fn(&[u8], &mut Reply)) -> Result<(), CmdError> {
        let items = self.args.skip(2);
        self.reply.array(items.len());
        for item in items.iter() {
            charge_item(self.budget, item, probes)?;
            write(item, self.reply);
        }
        Ok(())
    }
}

/// Runs a command that reads the sketch in its first argument. `missing` is the error for a missing key.
#[inline]
fn read<T: Sketch>(
    ctx: &mut Ctx<'_>,
    missing: CmdError,
    run: impl FnOnce(&T, Call<'_>) -> Result<(), CmdError>,
) -> CmdResult {
    let key = ctx.key(1);
    let entry = ctx.ks.read(ctx.db, key).ok_or(missing)?;
    let sketch = module_type::view(&entry).ok_or(error::WRONG_TYPE)?;
    run(sketch, Call { args: ctx.args, budget: ctx.budget, reply: ctx.reply })?;
    Ok(Outcome::Done)
}

/// Like [`read`], but for a command that changes the sketch. Records a write if `run` succeeds.
#[inline]
fn write<T: Sketch>(
    ctx: &mut Ctx<'_>,
    missing: CmdError,
    run: impl FnOnce(&mut T, Call<'_>) -> Result<(), CmdError>,
) -> CmdResult {
    let key = ctx.key(1);
    {
        let mut entry = ctx.ks.write(ctx.db, key).ok_or(missing)?;
        let sketch = module_type::view_mut(&mut entry).ok_or(error::WRONG_TYPE)?;
        run(sketch, Call { args: ctx.args, budget: ctx.budget, reply: ctx.reply })?;
    }
    ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
    Ok(Outcome::Done)
}

/// Checks that the key in the first argument does not exist. Fails with `exists` if the key holds a `T`, and
/// with WRONGTYPE if it holds another type.
fn check_unused<T: Sketch>(ctx: &mut Ctx<'_>, exists: CmdError) -> Result<(), CmdError> {
    let key = ctx.key(1);
    let Some(entry) = ctx.ks.write(ctx.db, key) else { return Ok(()) };
    Err(if module_type::view::<T>(&entry).is_some() { exists } else { error::WRONG_TYPE })
}

/// Stores a sketch under the key in the first argument. The key must not exist yet.
fn store<T: Sketch>(ctx: &mut Ctx<'_>, sketch: T) {
    let key = ctx.key(1);
    ctx.ks.insert(ctx.db, key, T::TYPE.kind, module_type::payload(sketch), None);
    ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
}

/// Completes a command that creates a sketch.
fn store_and_reply<T: Sketch>(ctx: &mut Ctx<'_>, sketch: T) -> CmdResult {
    store(ctx, sketch);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

/// Returns the arity error if `is_valid` is false. Used for argument counts that a spec cannot express.
fn check_arity(ctx: &Ctx<'_>, is_valid: bool) -> Result<(), CmdError> {
    if is_valid { Ok(()) } else { Err(error::wrong_arity(ctx.name)) }
}

/// Returns the arguments after the first occurrence of a keyword. RedisBloom finds options in this way, and
/// ignores arguments that it does not know.
fn after_keyword<'a>(options: Args<'a>, keyword: &str) -> Option<Args<'a>> {
    options.iter().position(|arg| is_keyword(arg, keyword)).map(|index| options.skip(index + 1))
}

fn parse_within<N: TryFrom<i64> + PartialOrd>(bytes: &[u8], range: RangeInclusive<N>) -> Option<N> {
    N::try_from(parse_i64(bytes)?).ok().filter(|number| range.contains(number))
}

/// Writes entries of a map whose header the caller has written.
fn reply_fields(reply: &mut Reply, fields: &[(&str, u64)]) {
    for (name, value) in fields {
        reply.simple(name);
        reply.int(*value as i64);
    }
}

fn reply_map(reply: &mut Reply, fields: &[(&str, u64)]) {
    reply.map(fields.len());
    reply_fields(reply, fields);
}
