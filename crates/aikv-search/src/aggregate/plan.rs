//! Binds the property names of [`Steps`] to columns, and determines what must be read from each document.
//!
//! Every LOAD is moved to the start, so that documents are read in one place. If a step uses a field of the
//! schema, that field is loaded even if no LOAD names it.

use super::group::Grouping;
use super::sort::{SortKey, Window};
use super::steps::{Arrangement, DEFAULT_WINDOW, Load, MAX_PROPERTIES, NamedReducer, Step};
use super::value::cell;
use super::{AggregateError, KEY_PROPERTY, Layout, Row, SCORE_PROPERTY, Steps, Value};
use crate::args::Code;
use crate::expr::{Expr, MATCHED_TERMS};
use crate::schema::{FieldId, Schema};
use hashbrown::HashMap;
use std::sync::Arc;

/// Where the value of a column comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The document's key.
    Key,
    /// The document's score.
    Score,
    /// A number that the query yields under an alias: a vector distance, or a score of FT.HYBRID.
    Yielded(usize),
    /// An array of the query words that occur in the document.
    MatchedTerms,
    /// A field of the schema, with the original value that is stored in the key.
    Field(FieldId),
    /// A field that a step uses without LOAD. If the field is SORTABLE, the column holds the normalized value
    /// that the index uses for sorting.
    SortValue(FieldId),
    /// A hash field or a JSON path that is not in the schema.
    Path(String),
    /// All fields, as a map.
    AllFields,
}

/// A value that the query computes for each document.
#[derive(Clone, Debug)]
pub struct Property {
    /// The name by which steps refer to the value, without `@`.
    pub name: String,
    /// Where the value comes from.
    pub source: Source,
    /// True if the reply includes the property by default. Otherwise the reply includes it only if a LOAD
    /// names it.
    pub is_returned: bool,
}

/// A column that the caller fills for each document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    pub(crate) column: usize,
    pub(crate) source: Source,
}

/// One property of a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell<'a> {
    /// The name that the reply shows.
    pub name: &'a [u8],
    /// The value in this row.
    pub value: &'a Value,
}

/// An expression whose properties are bound to columns.
#[derive(Clone, Debug)]
pub(super) struct BoundExpr {
    pub(crate) expr: Expr,
    /// The column of each property of `expr`.
    pub(crate) columns: Vec<usize>,
}

/// A step whose properties are bound to columns.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Apply { expr: BoundExpr, column: usize },
    Filter(BoundExpr),
    Group(Grouping),
    Sort { keys: Arc<[SortKey<usize>]>, window: Window },
    Limit(Window),
}

/// A named position in a row.
#[derive(Clone, Debug)]
struct Column {
    name: String,
    role: Role,
}

/// How a column appears in the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Returned,
    Hidden,
    /// The column of `LOAD *`, which holds a map. Each entry of the map is returned as a separate property.
    AllFields,
}

/// The columns of a row. Each GROUPBY step replaces them with a new set.
#[derive(Clone, Debug, Default)]
struct Columns {
    list: Vec<Column>,
    positions: HashMap<Vec<u8>, usize>,
}

impl Columns {
    fn find(&self, name: &[u8]) -> Option<usize> {
        self.positions.get(name).copied()
    }

    fn add(&mut self, name: &str, role: Role) -> Result<usize, AggregateError> {
        if self.list.len() == MAX_PROPERTIES {
            return Err(AggregateError::TooComplex);
        }
        if role != Role::AllFields && self.positions.insert(name.into(), self.list.len()).is_some() {
            return Err(AggregateError::DuplicateProperty(name.to_owned()));
        }
        self.list.push(Column { name: name.to_owned(), role });
        Ok(self.list.len() - 1)
    }
}

/// An aggregation that is ready to run.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    inputs: Vec<Input>,
    operations: Vec<Operation>,
    columns: Columns,
    layout: Layout,
}

impl Plan {
    /// # Errors
    /// Fails if a step uses an unknown property or defines one twice.
    pub fn new(steps: &Steps, schema: &Schema, properties: &[Property]) -> Result<Plan, AggregateError> {
        let mut planner = Planner { plan: Plan::default(), schema, properties, is_grouped: false };
        for property in properties.iter().filter(|property| property.is_returned) {
            planner.load(&Load { identifier: property.name.clone(), name: property.name.clone() })?;
        }
        planner.plan.layout = steps.layout();
        if steps.layout().contains(Layout::SCORES)
            && planner.plan.columns.find(SCORE_PROPERTY.as_bytes()).is_none()
        {
            planner.add_input(SCORE_PROPERTY, Role::Hidden, Source::Score)?;
        }
        steps.list().iter().try_for_each(|step| planner.add_step(step))?;
        Ok(planner.plan)
    }

    /// Returns the values that the caller must read from each document.
    pub fn inputs(&self) -> &[Input] {
        &self.inputs
    }

    /// Returns the source of each input.
    pub fn sources(&self) -> impl Iterator<Item = &Source> {
        self.inputs.iter().map(|input| &input.source)
    }

    /// Replaces `row` with the input row of one document. `read` fills each cell in place, because moving a
    /// value that has just been written stalls the CPU.
    #[inline]
    pub fn read_row(&self, row: &mut Row, mut read: impl FnMut(&Source, &mut Option<Value>)) {
        row.clear();
        // The inputs are in the order of their columns.
        row.resize_with(self.inputs.last().map_or(0, |last| last.column + 1), || None);
        for input in &self.inputs {
            read(&input.source, &mut row[input.column]);
        }
    }

    /// Calls `visit` for each value of an input row.
    pub fn visit_inputs(&self, row: &mut Row, mut visit: impl FnMut(&Source, &mut Value)) {
        for input in &self.inputs {
            if let Some(Some(value)) = row.get_mut(input.column) {
                visit(&input.source, value);
            }
        }
    }

    /// Returns the options of the reply.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Returns the score of a result for [`Layout::SCORES`]. The score of a group is 0.
    pub fn score(&self, row: &[Option<Value>]) -> f64 {
        self.columns.find(SCORE_PROPERTY.as_bytes()).and_then(|at| cell(row, at)?.to_number()).unwrap_or(0.0)
    }

    /// Returns the first value by which a result is sorted.
    pub fn sort_key<'a>(&self, row: &'a [Option<Value>]) -> Option<&'a Value> {
        let last =
            self.operations.iter().rfind(|it| matches!(it, Operation::Sort { .. } | Operation::Group(_)));
        let Operation::Sort { keys, .. } = last? else { return None };
        cell(row, keys.first()?.property).map(Value::plain)
    }

    /// Returns the properties of a result, in the order of the reply.
    pub fn cells<'a>(&'a self, row: &'a [Option<Value>]) -> Vec<Cell<'a>> {
        let (mut cells, mut other_fields) = (Vec::new(), Vec::new());
        for (column, value) in self.columns.list.iter().zip(row) {
            match (column.role, value) {
                (Role::Returned, Some(value)) => cells.push(Cell { name: column.name.as_bytes(), value }),
                (Role::AllFields, Some(Value::Map(entries))) => {
                    let entries = entries.iter().filter(|entry| !self.is_returned(&entry.name, row));
                    other_fields.extend(entries.map(|entry| Cell { name: &entry.name, value: &entry.value }));
                }
                _ => {}
            }
        }
        cells.append(&mut other_fields);
        cells
    }

    fn is_returned(&self, name: &[u8], row: &[Option<Value>]) -> bool {
        let column = self.columns.find(name);
        column.is_some_and(|it| self.columns.list[it].role == Role::Returned && cell(row, it).is_some())
    }

    pub(super) fn operations(&self) -> &[Operation] {
        &self.operations
    }
}

/// Builds a [`Plan`], one step at a time.
struct Planner<'a> {
    plan: Plan,
    schema: &'a Schema,
    properties: &'a [Property],
    /// True after the first GROUPBY. From then on, a row represents a group and not a document.
    is_grouped: bool,
}

impl Planner<'_> {
    fn add_step(&mut self, step: &Step) -> Result<(), AggregateError> {
        let operation = match step {
            Step::Load(_) | Step::LoadAll if self.is_grouped => {
                return Err(Code::Query.error("LOAD cannot be applied after projectors or reducers").into());
            }
            Step::Load(loads) => return loads.iter().try_for_each(|load| self.load(load)),
            Step::LoadAll if self.loads_all() => return Ok(()),
            Step::LoadAll => return self.add_input("*", Role::AllFields, Source::AllFields).map(|_| ()),
            Step::Apply { expr, name } => {
                Operation::Apply { expr: self.bind(expr)?, column: self.define(name)? }
            }
            Step::Filter(expr) => Operation::Filter(self.bind(expr)?),
            Step::Group { keys, reducers } => Operation::Group(self.group(keys, reducers)?),
            Step::Arrange(arrangement) => self.arrange(arrangement)?,
        };
        self.plan.operations.push(operation);
        Ok(())
    }

    fn loads_all(&self) -> bool {
        self.plan.inputs.iter().any(|input| input.source == Source::AllFields)
    }

    fn add_input(&mut self, name: &str, role: Role, source: Source) -> Result<usize, AggregateError> {
        let column = self.plan.columns.add(name, role)?;
        self.plan.inputs.push(Input { column, source });
        Ok(column)
    }

    fn computed_source(&self, name: &str) -> Option<Source> {
        match name {
            KEY_PROPERTY => Some(Source::Key),
            MATCHED_TERMS => Some(Source::MatchedTerms),
            _ => self.properties.iter().find(|it| it.name == name).map(|property| property.source.clone()),
        }
    }

    fn load(&mut self, Load { identifier, name }: &Load) -> Result<(), AggregateError> {
        let field = || self.schema.field_id(identifier.as_bytes()).map(Source::Field);
        let source = self.computed_source(identifier).or_else(field);
        let source = source.unwrap_or_else(|| Source::Path(identifier.clone()));
        let Some(column) = self.plan.columns.find(name.as_bytes()) else {
            return self.add_input(name, Role::Returned, source).map(|_| ());
        };
        self.plan.columns.list[column].role = Role::Returned;
        if let Some(input) = self.plan.inputs.iter_mut().find(|input| input.column == column) {
            input.source = source;
        }
        Ok(())
    }

    /// Returns the column that APPLY writes.
    fn define(&mut self, name: &str) -> Result<usize, AggregateError> {
        let Some(column) = self.plan.columns.find(name.as_bytes()) else {
            return self.plan.columns.add(name, Role::Returned);
        };
        self.plan.columns.list[column].role = Role::Returned;
        Ok(column)
    }

    /// Returns the column of a property that a step reads. `unknown` builds the error for a property that
    /// does not exist.
    fn resolve(
        &mut self,
        name: &str,
        unknown: fn(String) -> AggregateError,
    ) -> Result<usize, AggregateError> {
        if let Some(column) = self.plan.columns.find(name.as_bytes()) {
            return Ok(column);
        }
        if self.is_grouped {
            return Err(unknown(name.to_owned()));
        }
        if let Some(source) = self.computed_source(name) {
            return self.add_input(name, Role::Hidden, source);
        }
        let source = match self.schema.field_id(name.as_bytes()) {
            Some(field) if self.loads_all() => Source::Field(field),
            Some(field) => Source::SortValue(field),
            None if self.loads_all() => Source::Path(name.to_owned()),
            None => return Err(unknown(name.to_owned())),
        };
        self.add_input(name, Role::Returned, source)
    }

    fn bind(&mut self, expr: &Expr) -> Result<BoundExpr, AggregateError> {
        let columns =
            expr.properties().iter().map(|it| self.resolve(it, AggregateError::UnknownExpressionProperty));
        Ok(BoundExpr { expr: expr.clone(), columns: columns.collect::<Result<_, _>>()? })
    }

    fn arrange(&mut self, Arrangement { keys, window }: &Arrangement) -> Result<Operation, AggregateError> {
        if keys.is_empty() {
            return Ok(Operation::Limit(window.unwrap_or(DEFAULT_WINDOW)));
        }
        let mut bound = Vec::new();
        for key in keys {
            let property = self.resolve(&key.property, AggregateError::UnknownSortProperty)?;
            bound.push(SortKey { property, direction: key.direction });
        }
        Ok(Operation::Sort { keys: bound.into(), window: window.unwrap_or(DEFAULT_WINDOW) })
    }

    fn group(&mut self, keys: &[String], reducers: &[NamedReducer]) -> Result<Grouping, AggregateError> {
        let mut grouping = Grouping { keys: Vec::new(), reducers: Vec::new() };
        let mut columns = Columns::default();
        for key in keys {
            grouping.keys.push(self.resolve(key, AggregateError::UnknownGroupProperty)?);
            columns.add(key, Role::Returned)?;
        }
        let returned = self.plan.columns.list.iter().filter(|column| column.role == Role::Returned);
        let returned: Vec<String> = returned.map(|column| column.name.clone()).collect();
        let all_fields = self.plan.columns.list.iter().position(|column| column.role == Role::AllFields);
        for NamedReducer { reducer, name } in reducers {
            let column = |name: &str| self.resolve(name, AggregateError::UnknownExpressionProperty);
            grouping.reducers.push(reducer.bind(&returned, all_fields, column)?);
            columns.add(name, Role::Returned)?;
        }
        self.plan.columns = columns;
        self.is_grouped = true;
        Ok(grouping)
    }
}
