//! JSONPath evaluation. All work is charged to the request budget, so a path that would traverse the document
//! many times fails instead of blocking the server.

use super::cost::lookup_steps;
use super::keys::ObjectKeys;
use super::path_parser::LeadingSpaces;
use super::regex::FilterRegex;
use super::text::JsonString;
use super::{Elements, Found, JsonError, JsonView, Node, path_parser};
use super::{NodeExt, ObjectExt};
use crate::budget::{BYTES_PER_STEP, Budget, Exceeded};
use std::borrow::Cow;
use std::cell::OnceCell;
use std::cmp::Ordering;
use std::sync::Arc;

/// The work of applying a selector or a condition to a node.
const VISIT_STEPS: usize = 4;
/// The fixed work of building the `NodeLocation` of a node that an update matches. The segments of the
/// location are charged separately.
const LOCATION_STEPS: usize = 16;
/// Number of passes over each segment of a location: it is copied, resolved and freed.
const PASSES_PER_SEGMENT: usize = 3;

/// A parsed JSONPath expression.
#[derive(Debug)]
pub struct JsonPath {
    pub(super) steps: Vec<Selector>,
    pub(super) has_newer_operator: bool,
    pub(super) has_leading_space: bool,
}

/// One selector of a JSONPath, which maps a node to zero or more nodes.
#[derive(Debug)]
pub(super) enum Selector {
    /// The object member with this key.
    Key(JsonString),
    /// The object members with these keys.
    Keys(Vec<JsonString>),
    /// Array elements by index. Negative indexes count from the end.
    Indexes(Vec<i64>),
    /// An array slice.
    Range { start: Option<i64>, end: Option<i64>, stride: usize },
    /// All children (`*`).
    Wildcard,
    /// The node and all its descendants (`..`).
    Descend,
    /// The children that match the filter. For a scalar, the filter tests the scalar itself.
    Filter(Filter),
}

impl Selector {
    /// Returns the work of applying this selector in a definite path, which is a path that matches at most
    /// one node.
    fn lookup_steps(&self) -> usize {
        if let Selector::Key(key) = self { lookup_steps(key.bytes()) } else { 1 }
    }
}

/// A filter expression as a disjunction of conjunctions: all conditions in at least one list must hold.
#[derive(Debug)]
pub(super) struct Filter(pub Vec<Vec<Condition>>);

#[derive(Debug)]
pub(super) enum Condition {
    /// True if the operand evaluates to exactly one value.
    Exists(Operand),
    Comparison(Operand, Operator, Operand),
    Nested(Filter),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Ge,
    Gt,
    Le,
    Lt,
    Eq,
    Ne,
    Matches,
}

#[derive(Debug)]
pub(super) enum Operand {
    Int(i64),
    Float(f64),
    /// A string literal, with its lazily compiled regular expression.
    Text(JsonString, OnceCell<FilterRegex>),
    Bool(bool),
    Null,
    Current(Vec<Selector>),
    Root(Vec<Selector>),
}

impl Operand {
    pub(super) fn text(text: JsonString) -> Operand {
        Operand::Text(text, OnceCell::new())
    }
}

/// One segment of a [`NodeLocation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathSegment {
    /// A position in an array.
    Index(u32),
    /// The name of an object member.
    Key(JsonString),
}

/// The concrete path from the root to one node. The path can be resolved again after the document has
/// changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLocation(pub Vec<PathSegment>);

/// The path to the current node during evaluation, as a linked list on the call stack.
#[derive(Clone, Copy)]
struct PathStack<'t, 'd> {
    parent: Option<&'t PathStack<'t, 'd>>,
    last: BorrowedSegment<'d>,
}

#[derive(Clone, Copy)]
enum BorrowedSegment<'d> {
    Root,
    Index(usize),
    Key(&'d JsonString),
}

impl<'t, 'd> PathStack<'t, 'd> {
    fn child(&'t self, last: BorrowedSegment<'d>) -> PathStack<'t, 'd> {
        PathStack { parent: Some(self), last }
    }

    fn location(&self) -> NodeLocation {
        let mut segments = Vec::new();
        let mut at = Some(self);
        while let Some(stack) = at {
            match stack.last {
                BorrowedSegment::Root => {}
                BorrowedSegment::Index(index) => segments.push(PathSegment::Index(index as u32)),
                BorrowedSegment::Key(key) => segments.push(PathSegment::Key(key.clone())),
            }
            at = stack.parent;
        }
        segments.reverse();
        NodeLocation(segments)
    }
}

impl NodeLocation {
    /// Mutable version of [`NodeLocation::resolve`]. Unpacks the array that contains the node.
    pub fn resolve_mut<'d>(&self, root: &'d mut Node) -> Option<&'d mut Node> {
        self.0.iter().try_fold(root, |node, segment| match segment {
            PathSegment::Index(index) => node.element_mut(*index as usize),
            PathSegment::Key(key) => node.member_mut(key.bytes()),
        })
    }

    /// Returns the node at this location, or `None` if it no longer exists.
    pub fn resolve<'d>(&self, root: &'d Node) -> Option<Found<'d>> {
        NodeLocation::follow(&self.0, root)
    }

    /// Returns the container of the node at this location.
    pub fn resolve_parent<'d>(&self, root: &'d Node) -> Option<Found<'d>> {
        NodeLocation::follow(self.0.split_last()?.1, root)
    }

    fn follow<'d>(segments: &[PathSegment], root: &'d Node) -> Option<Found<'d>> {
        segments.iter().try_fold(Cow::Borrowed(root), |node, segment| match (segment, view(&node)) {
            (PathSegment::Index(index), JsonView::Array(elements)) => elements.get(*index as usize),
            (PathSegment::Key(key), JsonView::JsonObjectView(object)) => {
                object.get(key.bytes()).map(Cow::Borrowed)
            }
            _ => None,
        })
    }

    /// Returns the work of one pass over the segments.
    pub fn steps(&self) -> usize {
        let steps = |segment: &PathSegment| match segment {
            PathSegment::Index(_) => 1,
            PathSegment::Key(key) => 2 + key.bytes().len() / BYTES_PER_STEP,
        };
        self.0.iter().map(steps).sum()
    }

    /// Returns the number of containers above the node.
    pub fn depth(&self) -> usize {
        self.0.len()
    }
}

/// Converts a path in the legacy syntax, which has no leading `$`, to JSONPath. A path that is already
/// JSONPath is returned unchanged.
pub fn from_any_syntax(path: &str) -> Cow<'_, str> {
    match path.as_bytes() {
        [b'$'] | [b'$', b'.' | b'[', ..] => Cow::Borrowed(path),
        [b'.'] => Cow::Borrowed("$"),
        [b'.', ..] => Cow::Owned(format!("${path}")),
        _ => Cow::Owned(format!("$.{path}")),
    }
}

impl JsonPath {
    /// Parses a path that starts with `$`.
    ///
    /// # Errors
    /// Fails if `text` is not a valid JSONPath.
    pub fn parse(text: &str) -> Result<JsonPath, JsonError> {
        JsonPath::parse_within(text, None)
    }

    /// Like [`JsonPath::parse`], for a request. The result can be dozens of times as large as `text`.
    ///
    /// # Errors
    /// Also fails if the result exceeds the memory of the budget.
    pub fn parse_within(text: &str, budget: Option<&Budget>) -> Result<JsonPath, JsonError> {
        path_parser::parse(text, LeadingSpaces::Keep, budget)
    }

    /// Parses the path of a write from a log or a primary. AiKv 0.2.0 and Redis 8.12 drop the leading spaces
    /// of a quoted string, and an AOF has no version, so every log keeps that meaning.
    ///
    /// # Errors
    /// Fails if `text` is not a valid JSONPath.
    pub fn parse_logged(text: &str) -> Result<JsonPath, JsonError> {
        path_parser::parse(text, LeadingSpaces::Drop, None)
    }

    /// Returns true if a quoted string starts with a space, so that the path has another meaning in a log.
    pub fn has_leading_space(&self) -> bool {
        self.has_leading_space
    }

    /// Returns true if Redis 8.10 could read a name in this path as an expression, as in `[?(@.x+1==2)]`.
    pub fn has_newer_operator(&self) -> bool {
        self.has_newer_operator
    }

    /// Returns the matching nodes.
    ///
    /// # Errors
    /// Fails if the evaluation exceeds its budget.
    pub fn select<'d>(&self, root: &'d Node, budget: &Budget) -> Result<Vec<Found<'d>>, Exceeded> {
        if let Some(found) = self.resolve_definite(root) {
            // Charge even for this simple lookup, because JSON.MGET repeats it for each of its keys.
            budget.charge(self.steps.iter().map(Selector::lookup_steps).sum())?;
            return Ok(found.into_iter().collect());
        }
        let mut all = Vec::new();
        let mut found = |node, _: &PathStack<'_, 'd>| {
            all.push(node);
            Ok(())
        };
        Evaluator { root, budget, on_match: &mut found }.start(&self.steps, root)?;
        Ok(all)
    }

    /// Returns the location of each matching node and the result of `predicate` for it.
    ///
    /// # Errors
    /// Fails if the evaluation or the locations exceed the budget.
    pub fn locate(
        &self,
        root: &Node,
        budget: &Budget,
        predicate: impl Fn(&Node) -> bool,
    ) -> Result<Vec<(NodeLocation, bool)>, Exceeded> {
        let mut all = Vec::new();
        let mut found = |node: Found<'_>, stack: &PathStack<'_, '_>| {
            let location = stack.location();
            budget.charge(LOCATION_STEPS + PASSES_PER_SEGMENT * location.steps())?;
            all.push((location, predicate(&node)));
            Ok(())
        };
        Evaluator { root, budget, on_match: &mut found }.start(&self.steps, root)?;
        Ok(all)
    }

    /// Returns true if the path can match at most one node.
    pub fn is_definite(&self) -> bool {
        self.steps.iter().all(|step| match step {
            Selector::Key(_) => true,
            Selector::Indexes(all) => all.len() == 1,
            _ => false,
        })
    }

    /// Splits the path into its parent and final key.
    ///
    /// # Errors
    /// Returns the path unchanged as `Err` if the last selector is not a single key.
    pub fn split_key(mut self) -> Result<(JsonPath, JsonString), JsonPath> {
        match self.steps.pop() {
            Some(Selector::Key(key)) => Ok((self, key)),
            last => {
                self.steps.extend(last);
                Err(self)
            }
        }
    }

    /// Fast path for a definite path. Returns `None` if the path is not definite, and `Some(None)` if no node
    /// matches.
    fn resolve_definite<'d>(&self, root: &'d Node) -> Option<Option<Found<'d>>> {
        let mut node = Some(Cow::Borrowed(root));
        for step in &self.steps {
            node = match (step, node.as_ref().map(view)) {
                (Selector::Key(key), Some(JsonView::JsonObjectView(object))) => {
                    object.get(key.bytes()).map(Cow::Borrowed)
                }
                (Selector::Indexes(all), Some(JsonView::Array(elements))) if all.len() == 1 => {
                    elements.get(normalize_index(all[0], elements.len()))
                }
                (Selector::Key(_), _) => None,
                (Selector::Indexes(all), _) if all.len() == 1 => None,
                _ => return None,
            };
        }
        Some(node)
    }

    /// Resolves a definite path for modification. Returns `None` if the path is not definite, and
    /// `Some(None)` if no node matches.
    pub fn resolve_definite_mut<'d>(&self, root: &'d mut Node) -> Option<Option<&'d mut Node>> {
        if !self.is_definite() {
            return None;
        }
        Some(self.steps.iter().try_fold(root, |node, step| match step {
            Selector::Key(key) => node.member_mut(key.bytes()),
            Selector::Indexes(all) => node.element_mut(normalize_index(all[0], node.count())),
            _ => None,
        }))
    }
}

/// Returns a view that outlives `node`.
#[inline]
fn view<'d>(node: &Found<'d>) -> JsonView<'d> {
    match node {
        Cow::Borrowed(node) => node.view(),
        Cow::Owned(element) => element.as_f64().map_or(JsonView::Null, JsonView::Float),
    }
}

/// Converts a possibly negative index to a position, clamped to `0..=len`.
fn normalize_index(index: i64, len: usize) -> usize {
    match usize::try_from(index) {
        Ok(index) => index.min(len),
        Err(_) => len.saturating_sub(index.unsigned_abs() as usize),
    }
}

struct Evaluator<'w, 'd> {
    root: &'d Node,
    budget: &'w Budget,
    on_match: &'w mut dyn FnMut(Found<'d>, &PathStack<'_, 'd>) -> Result<(), Exceeded>,
}

impl<'d> Evaluator<'_, 'd> {
    fn start(&mut self, steps: &[Selector], from: &'d Node) -> Result<(), Exceeded> {
        self.eval(steps, Cow::Borrowed(from), &PathStack { parent: None, last: BorrowedSegment::Root })
    }

    fn eval(
        &mut self,
        steps: &[Selector],
        node: Found<'d>,
        stack: &PathStack<'_, 'd>,
    ) -> Result<(), Exceeded> {
        self.budget.charge(VISIT_STEPS)?;
        let Some((step, rest)) = steps.split_first() else { return (self.on_match)(node, stack) };
        match (step, view(&node)) {
            (Selector::Key(key), value) => self.member(rest, &value, key, stack),
            (Selector::Keys(keys), value) => {
                // Charge for every key, because missing keys also cost a lookup.
                self.budget.charge(keys.len())?;
                keys.iter().try_for_each(|key| self.member(rest, &value, key, stack))
            }
            (Selector::Indexes(all), JsonView::Array(elements)) => {
                self.budget.charge(all.len())?;
                let all = all.iter().map(|index| normalize_index(*index, elements.len()));
                self.elements(rest, elements, all, stack)
            }
            (Selector::Range { start, end, stride }, JsonView::Array(elements)) => {
                let at =
                    |index: Option<i64>, or| index.map_or(or, |index| normalize_index(index, elements.len()));
                let range = at(*start, 0)..at(*end, elements.len());
                self.elements(rest, elements, range.step_by(*stride), stack)
            }
            (Selector::Indexes(_) | Selector::Range { .. }, _) => Ok(()),
            (Selector::Wildcard, value) => {
                for_each_child(value, stack, &mut |child, stack| self.eval(rest, child, stack))
            }
            (Selector::Descend, _) => self.descend(rest, node, stack),
            (Selector::Filter(filter), value) if node.is_container() => {
                for_each_child(value, stack, &mut |child, stack| {
                    if self.eval_filter(filter, &child)? { self.eval(rest, child, stack) } else { Ok(()) }
                })
            }
            (Selector::Filter(filter), _) => {
                if self.eval_filter(filter, &node)? {
                    self.eval(rest, node, stack)
                } else {
                    Ok(())
                }
            }
        }
    }

    fn member(
        &mut self,
        rest: &[Selector],
        value: &JsonView<'d>,
        key: &JsonString,
        stack: &PathStack<'_, 'd>,
    ) -> Result<(), Exceeded> {
        let JsonView::JsonObjectView(object) = *value else { return Ok(()) };
        self.budget.charge(object.extra.position_steps(key.bytes()))?;
        let Some(at) = object.extra.position(key.bytes()) else { return Ok(()) };
        self.eval(
            rest,
            Cow::Borrowed(&object.values[at]),
            &stack.child(BorrowedSegment::Key(&object.keys()[at])),
        )
    }

    fn elements(
        &mut self,
        rest: &[Selector],
        elements: Elements<'d, Arc<ObjectKeys>>,
        mut indexes: impl Iterator<Item = usize>,
        stack: &PathStack<'_, 'd>,
    ) -> Result<(), Exceeded> {
        indexes.try_for_each(|at| match elements.get(at) {
            Some(element) => self.eval(rest, element, &stack.child(BorrowedSegment::Index(at))),
            None => Ok(()),
        })
    }

    /// Applies `rest` to `node` and to all its descendants.
    fn descend(
        &mut self,
        rest: &[Selector],
        node: Found<'d>,
        stack: &PathStack<'_, 'd>,
    ) -> Result<(), Exceeded> {
        let value = view(&node);
        self.eval(rest, node, stack)?;
        match (value, rest.first()) {
            // A float has no members, so `$..name` need not decode an embedding. The charge stays the same,
            // because the limits of indexing must not depend on how a document is stored.
            (JsonView::Array(Elements::Packed(floats)), Some(Selector::Key(_))) => {
                self.budget.charge(floats.count() * VISIT_STEPS)
            }
            (value, Some(Selector::Key(_))) => for_each_child(value, stack, &mut |child, stack| {
                if child.is_container() {
                    self.descend(rest, child, stack)
                } else {
                    self.budget.charge(VISIT_STEPS)
                }
            }),
            (value, _) => for_each_child(value, stack, &mut |child, stack| self.descend(rest, child, stack)),
        }
    }

    // ---- filters ----

    fn eval_filter(&self, filter: &Filter, node: &Node) -> Result<bool, Exceeded> {
        for all in &filter.0 {
            let mut holds = true;
            for condition in all {
                holds = self.condition(condition, node)?;
                if !holds {
                    break;
                }
            }
            if holds {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn condition(&self, condition: &Condition, node: &Node) -> Result<bool, Exceeded> {
        self.budget.charge(VISIT_STEPS)?;
        let (left, operator, right) = match condition {
            Condition::Nested(filter) => return self.eval_filter(filter, node),
            Condition::Exists(operand) => {
                return Ok(!matches!(self.eval_operand(operand, node)?, OperandValue::Missing));
            }
            Condition::Comparison(left, operator, right) => (left, operator, right),
        };
        let (a, b) = (self.eval_operand(left, node)?, self.eval_operand(right, node)?);
        if let Operator::Matches = operator {
            return self.matches(&a, &b, right);
        }
        let order = match (&a, &b) {
            (OperandValue::Node(a), OperandValue::Node(b))
                if matches!(operator, Operator::Eq | Operator::Ne) =>
            {
                let before = self.budget.steps_left();
                let mut left = before;
                let same = a.equals_within_budget(b, &mut left);
                self.budget.charge(before - left)?;
                self.budget.charge(VISIT_STEPS)?;
                same.then_some(Ordering::Equal)
            }
            _ => {
                let (a, b) = (a.to_scalar(), b.to_scalar());
                if let (OperandValue::Text(a), OperandValue::Text(b)) = (&a, &b) {
                    self.budget.charge(a.len().min(b.len()) / BYTES_PER_STEP)?;
                }
                a.compare(&b)
            }
        };
        Ok(match operator {
            Operator::Ge => order.is_some_and(Ordering::is_ge),
            Operator::Gt => order.is_some_and(Ordering::is_gt),
            Operator::Le => order.is_some_and(Ordering::is_le),
            Operator::Lt => order.is_some_and(Ordering::is_lt),
            Operator::Eq => order.is_some_and(Ordering::is_eq),
            Operator::Ne | Operator::Matches => order.is_none_or(Ordering::is_ne),
        })
    }

    /// Evaluates an operand. A path must match exactly one node to produce a value.
    fn eval_operand<'a>(
        &'a self,
        operand: &'a Operand,
        node: &'a Node,
    ) -> Result<OperandValue<'a>, Exceeded> {
        let (steps, from) = match operand {
            Operand::Int(n) => return Ok(OperandValue::Int(*n)),
            Operand::Float(n) => return Ok(OperandValue::Float(*n)),
            Operand::Text(text, _) => return Ok(OperandValue::Text(text.bytes())),
            Operand::Bool(value) => return Ok(OperandValue::Bool(*value)),
            Operand::Null => return Ok(OperandValue::Null),
            Operand::Current(steps) => (steps, node),
            Operand::Root(steps) => (steps, self.root),
        };
        let mut one = None;
        let mut count = 0;
        let mut found = |node: Found<'a>, _: &PathStack<'_, 'a>| {
            one = Some(node);
            count += 1;
            Ok(())
        };
        Evaluator { root: self.root, budget: self.budget, on_match: &mut found }.start(steps, from)?;
        Ok(one.filter(|_| count == 1).map_or(OperandValue::Missing, OperandValue::Node))
    }

    fn matches(
        &self,
        text: &OperandValue<'_>,
        regex: &OperandValue<'_>,
        operand: &Operand,
    ) -> Result<bool, Exceeded> {
        let (OperandValue::Node(_), OperandValue::Text(text), OperandValue::Text(pattern)) =
            (text, text.to_scalar(), regex.to_scalar())
        else {
            return Ok(false);
        };
        let Operand::Text(_, known) = operand else {
            return FilterRegex::compile(pattern, self.budget)?.is_match(text, self.budget);
        };
        let regex = match known.get() {
            Some(regex) => regex,
            None => {
                let regex = FilterRegex::compile_literal(pattern, self.budget)?;
                known.get_or_init(|| regex)
            }
        };
        regex.is_match(text, self.budget)
    }
}

/// Calls `visit` for each element or member of `value`.
fn for_each_child<'d>(
    value: JsonView<'d>,
    stack: &PathStack<'_, 'd>,
    visit: &mut impl FnMut(Found<'d>, &PathStack<'_, 'd>) -> Result<(), Exceeded>,
) -> Result<(), Exceeded> {
    match value {
        JsonView::Array(elements) => {
            let mut all = elements.iter().enumerate();
            all.try_for_each(|(at, element)| visit(element, &stack.child(BorrowedSegment::Index(at))))
        }
        JsonView::JsonObjectView(object) => object.members().try_for_each(|(key, value)| {
            visit(Cow::Borrowed(value), &stack.child(BorrowedSegment::Key(key)))
        }),
        _ => Ok(()),
    }
}

/// The value of a filter operand for one node.
enum OperandValue<'a> {
    Int(i64),
    Float(f64),
    Text(&'a [u8]),
    Bool(bool),
    Null,
    Node(Found<'a>),
    Missing,
}

impl OperandValue<'_> {
    fn compare(&self, other: &OperandValue<'_>) -> Option<Ordering> {
        match (self, other) {
            (OperandValue::Int(a), OperandValue::Int(b)) => Some(a.cmp(b)),
            (OperandValue::Int(a), OperandValue::Float(b)) => (*a as f64).partial_cmp(b),
            (OperandValue::Float(a), OperandValue::Int(b)) => a.partial_cmp(&(*b as f64)),
            (OperandValue::Float(a), OperandValue::Float(b)) => a.partial_cmp(b),
            (OperandValue::Text(a), OperandValue::Text(b)) => Some(a.cmp(b)),
            (OperandValue::Bool(a), OperandValue::Bool(b)) => Some(a.cmp(b)),
            (OperandValue::Null, OperandValue::Null) => Some(Ordering::Equal),
            _ => None,
        }
    }

    /// Unwraps a scalar node. Containers become `Missing`.
    fn to_scalar(&self) -> OperandValue<'_> {
        match self {
            OperandValue::Int(n) => OperandValue::Int(*n),
            OperandValue::Float(n) => OperandValue::Float(*n),
            OperandValue::Text(text) => OperandValue::Text(text),
            OperandValue::Bool(value) => OperandValue::Bool(*value),
            OperandValue::Null => OperandValue::Null,
            OperandValue::Missing => OperandValue::Missing,
            OperandValue::Node(node) => match node.view() {
                JsonView::Null => OperandValue::Null,
                JsonView::Bool(value) => OperandValue::Bool(value),
                JsonView::Int(n) => OperandValue::Int(n),
                JsonView::UInt(n) => OperandValue::Float(n as f64),
                JsonView::Float(n) => OperandValue::Float(n),
                JsonView::Text(text) => OperandValue::Text(text),
                JsonView::Array(_) | JsonView::JsonObjectView(_) => OperandValue::Missing,
            },
        }
    }
}
