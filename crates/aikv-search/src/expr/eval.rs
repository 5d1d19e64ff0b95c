//! Evaluates an expression for one row.

use super::{Expr, ExprError, Function, Lookup, Missing, Node, Operation, Operator};
use crate::aggregate::Value;
use crate::query::lossy;
use aikv_sys::budget::Budget;
use std::cmp::Ordering;

/// The limit for the total size of the operands and intermediate results of one evaluation.
const MAX_BYTES: usize = 64 << 20;
/// The bytes that can be scanned in one unit of work.
const BYTES_PER_WORK_UNIT: usize = 8;

/// The evaluation of one expression on one row.
pub(super) struct Evaluation<'a> {
    expr: &'a Expr,
    lookup: Lookup<'a>,
    processed_bytes: usize,
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(expr: &'a Expr, lookup: Lookup<'a>) -> Evaluation<'a> {
        Evaluation { expr, lookup, processed_bytes: 0 }
    }

    pub(super) fn work(&self) -> usize {
        self.processed_bytes / BYTES_PER_WORK_UNIT
    }

    pub(super) fn evaluate(&mut self, node: &Node) -> Result<Value, ExprError> {
        let value = match node {
            Node::Literal(value) => value.clone(),
            Node::Property(position) => (self.lookup)(*position)
                .ok_or_else(|| ExprError::NoValue(self.expr.properties[*position].clone()))?,
            Node::Not(operand) => Value::from_bool(!self.evaluate(operand)?.is_true()),
            Node::Chain { first, rest } => self.chain(first, rest)?,
            Node::Call { function, args } => self.call(*function, args)?,
        };
        self.count(value.size_bytes())?;
        Ok(value)
    }

    /// Counts bytes that are copied or compared, or other work that takes as long.
    pub(super) fn count(&mut self, bytes: usize) -> Result<(), ExprError> {
        self.processed_bytes += bytes;
        if self.processed_bytes > MAX_BYTES { Err(ExprError::TooMuchData) } else { Ok(()) }
    }

    fn operate(&mut self, left: &Value, operation: &Operation) -> Result<Value, ExprError> {
        match operation.operator {
            Operator::Or if left.is_true() => Ok(Value::from_bool(true)),
            Operator::And if !left.is_true() => Ok(Value::from_bool(false)),
            operator => apply(operator, left, &self.evaluate(&operation.operand)?),
        }
    }

    fn chain(&mut self, first: &Node, rest: &[Operation]) -> Result<Value, ExprError> {
        let mut result = self.evaluate(first);
        for (position, operation) in rest.iter().enumerate() {
            let is_tolerant = self.expr.missing == Missing::IsFalse && !operation.operator.is_arithmetic();
            let is_missing = |error: &ExprError, node: &Node| {
                is_tolerant && matches!((error, node), (ExprError::NoValue(_), Node::Property(_)))
            };
            let left = match result {
                Err(error) if position == 0 && is_missing(&error, first) => {
                    (operation.operator == Operator::Or).then_some(Value::Null)
                }
                left => Some(left?),
            };
            result = match left.map(|left| self.operate(&left, operation)) {
                Some(Err(error)) if !is_missing(&error, &operation.operand) => return Err(error),
                Some(Ok(value)) => Ok(value),
                _ => Ok(Value::from_bool(false)),
            };
        }
        result
    }

    /// `exists` and `case` do not evaluate all of their arguments.
    fn call(&mut self, function: Function, args: &[Node]) -> Result<Value, ExprError> {
        match (function, args) {
            (Function::Exists, [arg]) => match self.evaluate(arg) {
                Err(ExprError::NoValue(_)) => Ok(Value::from_bool(false)),
                result => Ok(Value::from_bool(result? != Value::Null)),
            },
            (Function::Case, [condition, if_true, if_false]) => {
                let branch = if self.evaluate(condition)?.is_true() { if_true } else { if_false };
                self.evaluate(branch)
            }
            (_, [a]) => function.call(&[self.evaluate(a)?], self),
            (_, [a, b]) => function.call(&[self.evaluate(a)?, self.evaluate(b)?], self),
            (_, [a, b, c]) => function.call(&[self.evaluate(a)?, self.evaluate(b)?, self.evaluate(c)?], self),
            _ => function
                .call(&args.iter().map(|arg| self.evaluate(arg)).collect::<Result<Vec<_>, _>>()?, self),
        }
    }
}

pub(super) fn calculate<'a>(
    node: &Node,
    lookup: &impl Fn(usize) -> Option<&'a Value>,
    work: &Budget,
) -> Option<f64> {
    work.spend(1);
    let value = match node {
        Node::Literal(value) => value,
        Node::Property(position) => lookup(*position)?,
        Node::Chain { first, rest } => {
            let step = |left, it: &Operation| {
                Some(combine(it.operator, left, calculate(&it.operand, lookup, work)?))
            };
            return rest.iter().try_fold(calculate(first, lookup, work)?, step);
        }
        Node::Call { function, args } if args.len() == 1 => {
            return function.calculate(calculate(&args[0], lookup, work)?);
        }
        _ => return None,
    };
    if let Value::Number(number) = value { Some(*number) } else { None }
}

#[inline]
fn combine(operator: Operator, left: f64, right: f64) -> f64 {
    match operator {
        Operator::Or => f64::from(left != 0.0 || right != 0.0),
        Operator::And => f64::from(left != 0.0 && right != 0.0),
        Operator::Equal => f64::from(left == right),
        Operator::NotEqual => f64::from(left != right),
        Operator::Less => f64::from(left < right),
        Operator::LessOrEqual => f64::from(left <= right),
        Operator::Greater => f64::from(left > right),
        Operator::GreaterOrEqual => f64::from(left >= right),
        Operator::Add => left + right,
        Operator::Subtract => left - right,
        Operator::Multiply => left * right,
        Operator::Divide => left / right,
        Operator::Remainder => left % right,
        Operator::Power => left.powf(right),
    }
}

fn apply(operator: Operator, left: &Value, right: &Value) -> Result<Value, ExprError> {
    // An order compares with zero as the operands do with each other.
    let sign = |order: Option<Ordering>| order.map_or(f64::NAN, |order| f64::from(order as i8));
    let (left, right) = match operator {
        // `operate` has handled the short-circuit cases, so the right operand decides the result.
        Operator::Or | Operator::And => return Ok(Value::from_bool(right.is_true())),
        Operator::Equal | Operator::NotEqual => (sign(compare(left, right).unwrap_or_default()), 0.0),
        _ if operator.is_arithmetic() => {
            left.to_number().zip(right.to_number()).ok_or(ExprError::NotANumber)?
        }
        _ => (sign(compare(left, right)?), 0.0),
    };
    Ok(Value::Number(combine(operator, left, right)))
}

/// Null is less than every other value. If one operand is a number, the other must be convertible to a
/// number.
fn compare(left: &Value, right: &Value) -> Result<Option<Ordering>, ExprError> {
    let number = |value: &Value| {
        value.to_number().ok_or_else(|| ExprError::Incomparable(lossy(value.as_bytes().unwrap_or_default())))
    };
    Ok(match (left.plain(), right.plain()) {
        (Value::Null, _) | (_, Value::Null) => Some(left.cmp(right)),
        (Value::Number(_), _) | (_, Value::Number(_)) => number(left)?.partial_cmp(&number(right)?),
        _ => Some(left.cmp(right)),
    })
}
