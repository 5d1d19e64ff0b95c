//! The FPHA option of JSON.SET, which rounds the arrays of numbers in the new value. The document does not
//! remember the option. Rounded arrays need less memory because their values have fewer digits.

use aikv_collections::packed_floats::shortest_decimal;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::CmdError;
use aikv_db::value::json::{JsonView, Node, NodeExt};
use half::{bf16, f16};

/// Powers of ten up to this one are exact as doubles.
const MAX_EXACT_POWER: i32 = 22;

/// An argument of FPHA.
pub(super) struct FloatType {
    name: &'static str,
    /// Returns a value that is not finite if the number is out of range.
    round: fn(f64) -> f64,
}

const FLOAT_TYPES: &[FloatType] = &[
    FloatType {
        name: "BF16",
        round: |number| round_to_half(number, |it| bf16::from_f32(it as f32).to_f64()),
    },
    FloatType { name: "FP16", round: |number| round_to_half(number, |it| f16::from_f32(it as f32).to_f64()) },
    FloatType { name: "FP32", round: |number| shortest_decimal(number as f32) },
    FloatType { name: "FP64", round: |number| number },
];

/// Returns the shortest decimal that `narrow` rounds like `number`, so that 0.3 stays 0.3. As in
/// Redis, an integer keeps its digits. Uses only operations that have the same result on every machine.
fn round_to_half(number: f64, narrow: fn(f64) -> f64) -> f64 {
    let exact = narrow(number);
    if !exact.is_finite() || exact.fract() == 0.0 {
        return shortest_decimal(exact as f32);
    }
    let mut power = 1.0;
    for _ in 0..=MAX_EXACT_POWER {
        let rounded = (exact * power).round() / power;
        if narrow(rounded) == exact {
            return rounded;
        }
        power *= 10.0;
    }
    shortest_decimal(exact as f32)
}

impl FloatType {
    pub(super) fn parse(name: &[u8]) -> Result<&'static FloatType, CmdError> {
        FLOAT_TYPES.iter().find(|it| is_keyword(name, it.name)).ok_or(CmdError::new("ERR invalid FPHA type"))
    }

    /// Rounds each array in `node` that has only numbers. Integers in such an array become floats.
    ///
    /// # Errors
    /// Fails if a number is out of range. Some arrays may have been rounded by then.
    pub(super) fn round_arrays(&self, node: &mut Node) -> Result<(), CmdError> {
        let numbers: Option<Vec<f64>> = match node.view() {
            JsonView::Array(elements) => elements.iter().map(|it| it.as_f64().map(self.round)).collect(),
            _ => None,
        };
        let Some(numbers) = numbers else {
            return node.children_mut().iter_mut().try_for_each(|child| self.round_arrays(child));
        };
        if !numbers.iter().all(|number| number.is_finite()) {
            return Err(CmdError::text(format!("ERR value out of range for {}", self.name)));
        }
        *node = Node::floats(&numbers);
        Ok(())
    }
}
