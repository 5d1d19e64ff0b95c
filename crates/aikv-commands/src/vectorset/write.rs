//! VADD, VREM and VSETATTR.

use super::{
    EF_RANGE, INVALID_EF, INVALID_VECTOR, check_finite, dimension_mismatch, input_dimension_mismatch,
    parse_in, parse_vector, set_of_mut,
};
use aikv_db::budget::Budget;
use aikv_db::command::args::ArgCursor;
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome, error};
use aikv_db::keyspace::DeleteReason;
use aikv_db::keyspace::change_log::event;
use aikv_db::resp::Args;
use aikv_db::value::vectorset::projection::Projection;
use aikv_db::value::vectorset::{DEFAULT_BUILD_EF, DEFAULT_M, MAX_M, Shape, VectorSet};
use aikv_db::value::{ValueType, module_type};
use aikv_vector::{MAX_DIMENSIONS, Quantization};

const MIN_M: usize = 4;
/// Parsing attributes needs at most this many bytes of memory per byte of attribute text.
const BYTES_PER_ATTRIBUTE_BYTE: usize = 32;

const INVALID_OPTION: CmdError = CmdError::new("ERR invalid option after element");
const INVALID_M: CmdError = CmdError::new("ERR invalid M");

struct AddRequest<'a> {
    /// The vector before any projection.
    vector: Vec<f32>,
    reduced_dim: Option<usize>,
    element: &'a [u8],
    quantization: Quantization,
    m: usize,
    ef: usize,
    attributes: Option<&'a [u8]>,
}

impl<'a> AddRequest<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CmdError> {
        let mut cursor = ArgCursor::new(args, 2);
        let mut reduced_dim = None;
        if cursor.take_keyword("REDUCE") {
            reduced_dim = Some(parse_in(cursor.take()?, 1..=MAX_DIMENSIONS).ok_or(INVALID_VECTOR)?);
        }
        let vector = parse_vector(&mut cursor)?;
        if reduced_dim.is_some_and(|dim| dim > vector.len()) {
            return Err(INVALID_VECTOR);
        }
        let mut request = AddRequest {
            vector,
            reduced_dim,
            element: cursor.take().map_err(|_| error::wrong_arity("VADD"))?,
            quantization: Quantization::Int8,
            m: DEFAULT_M,
            ef: DEFAULT_BUILD_EF,
            attributes: None,
        };
        while let Ok(option) = cursor.take() {
            let mut value = || cursor.take().map_err(|_| INVALID_OPTION);
            match &option.to_ascii_uppercase()[..] {
                // Ignore CAS. In Redis, it moves some of the work to a thread but does not change the result.
                b"CAS" => {}
                b"NOQUANT" => request.quantization = Quantization::Float,
                b"Q8" => request.quantization = Quantization::Int8,
                b"BIN" => request.quantization = Quantization::Binary,
                b"EF" => request.ef = parse_in(value()?, EF_RANGE).ok_or(INVALID_EF)?,
                b"M" => request.m = parse_in(value()?, MIN_M..=MAX_M).ok_or(INVALID_M)?,
                b"SETATTR" => request.attributes = Some(value()?),
                _ => return Err(INVALID_OPTION),
            }
        }
        Ok(request)
    }

    fn new_set(&self, budget: &Budget) -> Result<VectorSet, CmdError> {
        let input_dim = self.vector.len();
        let projection = self.reduced_dim.map(|dim| Projection::new(input_dim, dim, budget)).transpose()?;
        let dim = self.reduced_dim.unwrap_or(input_dim);
        Ok(VectorSet::new(Shape { dim, quantization: self.quantization, m: self.m }, projection))
    }

    /// Checks that the request fits the set, and returns the vector to store.
    fn vector_for(&self, set: &VectorSet, budget: &Budget) -> Result<Vec<f32>, CmdError> {
        let (shape, input_dim) = (set.shape(), self.vector.len());
        if self.quantization != shape.quantization {
            return Err(CmdError::new("ERR asked quantization mismatch with existing vector set"));
        }
        if self.m != shape.m {
            return Err(CmdError::new("ERR asked M value mismatch with existing vector set"));
        }
        match set.projection() {
            None if input_dim != shape.dim => Err(dimension_mismatch(input_dim, set)),
            None if self.reduced_dim.is_some() => {
                Err(CmdError::new("ERR cannot add projection to existing set without projection"))
            }
            None => Ok(self.vector.clone()),
            Some(_) if self.reduced_dim != Some(shape.dim) => Err(dimension_mismatch(input_dim, set)),
            Some(projection) if input_dim != projection.input_dim() => {
                Err(input_dimension_mismatch(input_dim, projection.input_dim()))
            }
            Some(projection) => check_finite(projection.apply(&self.vector, budget)?),
        }
    }

    /// Stores the element, and returns true if it is new.
    fn apply(&self, set: &mut VectorSet, budget: &Budget) -> Result<bool, CmdError> {
        let (vector, old_len) = (self.vector_for(set, budget)?, set.len());
        let id = set.put(self.element, &vector, self.ef);
        if let Some(text) = self.attributes {
            set.set_attributes(id, text);
        }
        Ok(set.len() > old_len)
    }
}

fn reserve_attributes(budget: &Budget, text: &[u8]) -> Result<(), CmdError> {
    Ok(budget.reserve(text.len().saturating_mul(BYTES_PER_ATTRIBUTE_BYTE))?)
}

pub(super) fn vadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let (request, key) = (AddRequest::parse(ctx.args)?, ctx.key(1));
    if let Some(text) = request.attributes {
        reserve_attributes(ctx.budget, text)?;
    }
    let applied =
        set_of_mut(ctx.ks.write(ctx.db, key).as_deref_mut())?.map(|set| request.apply(set, ctx.budget));
    let is_new = match applied {
        Some(result) => result?,
        None => {
            let mut set = request.new_set(ctx.budget)?;
            request.apply(&mut set, ctx.budget)?;
            ctx.ks.insert(ctx.db, key, ValueType::VectorSet, module_type::payload(set), None);
            true
        }
    };
    ctx.ks.record_write(ctx.db, key.bytes, event::NONE);
    ctx.reply.bool(is_new);
    Ok(Outcome::Done)
}

pub(super) fn vrem(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, element) = (ctx.key(1), ctx.args.get(2));
    let remaining = set_of_mut(ctx.ks.write(ctx.db, key).as_deref_mut())?
        .and_then(|set| set.remove(element).then(|| set.len()));
    if remaining == Some(0) {
        ctx.ks.remove(ctx.db, key, DeleteReason::Server);
    }
    reply_changed(ctx, remaining.is_some())
}

pub(super) fn vsetattr(ctx: &mut Ctx<'_>) -> CmdResult {
    let (key, element, text) = (ctx.key(1), ctx.args.get(2), ctx.args.get(3));
    reserve_attributes(ctx.budget, text)?;
    let is_changed = set_of_mut(ctx.ks.write(ctx.db, key).as_deref_mut())?
        .is_some_and(|set| set.find(element).inspect(|id| set.set_attributes(*id, text)).is_some());
    reply_changed(ctx, is_changed)
}

fn reply_changed(ctx: &mut Ctx<'_>, is_changed: bool) -> CmdResult {
    if is_changed {
        ctx.ks.record_write(ctx.db, ctx.args.get(1), event::NONE);
    }
    ctx.reply.bool(is_changed);
    Ok(Outcome::Done)
}
