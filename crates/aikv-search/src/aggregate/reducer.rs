//! The reducers of GROUPBY: their arguments, and their state for one group.

use super::sort::{SortKey, Sorter, Window};
use super::steps::{DEFAULT_WINDOW, property_name};
use super::value::cell;
use super::{AggregateError, MapEntry, Row, Value};
use crate::args::ArgError::{self, Malformed};
use crate::args::{Arguments, Code};
use aikv_sys::budget::Budget;
use aikv_sys::util::rng::Rng;
use foldhash::fast::FixedState;
use std::collections::{BTreeSet, btree_set};
use std::hash::BuildHasher;
use std::sync::Arc;

const MAX_SAMPLE_SIZE: usize = 1000;

keyword_enum! {
    /// The function that REDUCE names.
    pub enum Function {
        Count = "COUNT",
        CountDistinct = "COUNT_DISTINCT",
        CountDistinctish = "COUNT_DISTINCTISH",
        Sum = "SUM",
        Min = "MIN",
        Max = "MAX",
        Avg = "AVG",
        StdDev = "STDDEV",
        Quantile = "QUANTILE",
        ToList = "TOLIST",
        FirstValue = "FIRST_VALUE",
        RandomSample = "RANDOM_SAMPLE",
        Collect = "COLLECT",
    }
}

/// A reducer with its arguments. `P` identifies a property: by name after parsing, and by column number after
/// planning.
#[derive(Clone, Debug)]
pub(super) struct Reducer<P> {
    function: Function,
    /// The properties that are reduced. Only COLLECT has more than one.
    inputs: Vec<P>,
    /// The names of `inputs`, for the results of COLLECT. A last input without a name is that of `LOAD *`.
    names: Vec<Arc<[u8]>>,
    /// The order of the rows, for FIRST_VALUE and COLLECT.
    order: Vec<SortKey<P>>,
    /// The rows that FIRST_VALUE, RANDOM_SAMPLE and COLLECT keep.
    window: Window,
    quantile: f64,
    is_distinct: bool,
}

impl Reducer<String> {
    pub(super) fn parse(name: &str, mut args: Arguments<'_>) -> Result<Self, AggregateError> {
        let unknown = || AggregateError::UnknownReducer(name.to_owned());
        let function = Function::parse(name.as_bytes()).ok_or_else(unknown)?;
        let mut reducer = Reducer {
            function,
            inputs: Vec::new(),
            names: Vec::new(),
            order: Vec::new(),
            window: Window::ALL,
            quantile: 0.0,
            is_distinct: false,
        };
        match function {
            Function::Count if !args.is_done() => {
                return Err(Code::Attribute.error("Count accepts 0 values only").into());
            }
            Function::Count => {}
            _ if args.is_done() => return Err(AggregateError::ReducerArguments(function.name())),
            Function::Collect => reducer.parse_collect(&mut args)?,
            _ => reducer.parse_single_input(&mut args)?,
        }
        if args.is_done() { Ok(reducer) } else { Err(args.unknown(function.name()).into()) }
    }

    fn parse_single_input(&mut self, args: &mut Arguments<'_>) -> Result<(), ArgError> {
        let name = self.function.name();
        self.inputs.push(property_name(args.value(name)?));
        match self.function {
            Function::Quantile => {
                let quantile = args.non_negative(name).ok().filter(|quantile| *quantile <= 1.0);
                self.quantile = quantile.ok_or(Malformed("Percentage must be between 0.0 and 1.0"))?;
                // Redis estimates quantiles and accepts a resolution argument. AiKv computes exact quantiles,
                // so it ignores that argument.
                if !args.is_done() {
                    args.count(name, 1)?;
                }
            }
            Function::RandomSample => {
                self.window.count = args.count(name, 0)?;
                if self.window.count > MAX_SAMPLE_SIZE {
                    return Err(Malformed("Sample size too large"));
                }
            }
            Function::FirstValue => {
                self.window.count = 1;
                if args.take_keyword("BY") {
                    let property = property_name(args.value(name)?);
                    self.order.push(SortKey::with_direction(property, args));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Parses the arguments of COLLECT. `FIELDS *` leaves `inputs` empty, and `bind` selects the properties
    /// later.
    fn parse_collect(&mut self, args: &mut Arguments<'_>) -> Result<(), AggregateError> {
        if !args.take_keyword("FIELDS") {
            return Err(Malformed("Bad arguments for COLLECT: FIELDS must come first").into());
        }
        if !args.take_keyword("*") {
            self.inputs = args.list("FIELDS")?.rest().iter().map(|arg| property_name(arg)).collect();
            if self.inputs.is_empty() {
                return Err(AggregateError::ReducerArguments("FIELDS"));
            }
        }
        loop {
            if args.take_keyword("DISTINCT") {
                self.is_distinct = true;
            } else if args.take_keyword("SORTBY") {
                self.order = SortKey::parse_list(args)?;
            } else if args.take_keyword("LIMIT") {
                self.window = Window::parse(args)?;
            } else {
                if !self.order.is_empty() && self.window == Window::ALL {
                    self.window = DEFAULT_WINDOW;
                }
                return Ok(());
            }
        }
    }

    /// Replaces names with columns. `visible` lists the properties that `COLLECT FIELDS *` selects,
    /// apart from those in `all_fields`, the column of `LOAD *`.
    pub(super) fn bind(
        &self,
        visible: &[String],
        all_fields: Option<usize>,
        mut column: impl FnMut(&str) -> Result<usize, AggregateError>,
    ) -> Result<Reducer<usize>, AggregateError> {
        let is_all = self.function == Function::Collect && self.inputs.is_empty();
        let names = if is_all { visible } else { &self.inputs };
        let mut inputs: Vec<usize> = names.iter().map(|name| column(name)).collect::<Result<_, _>>()?;
        inputs.extend(all_fields.filter(|_| is_all));
        let mut order = Vec::new();
        for key in &self.order {
            order.push(SortKey { property: column(&key.property)?, direction: key.direction });
        }
        let names = names.iter().map(|name| name.as_bytes().into()).collect();
        let Reducer { function, window, quantile, is_distinct, .. } = *self;
        Ok(Reducer { function, inputs, names, order, window, quantile, is_distinct })
    }
}

/// A value after its hash, which decides most comparisons. The hash is 0 for TOLIST, whose result is sorted.
/// A hash table would block all clients while it grows.
pub(super) type DistinctValue = (u64, Value);

/// The state of one reducer for one group.
pub(super) enum Accumulator {
    Count(u64),
    Moments(Moments),
    Numbers(Vec<f64>),
    Distinct(BTreeSet<DistinctValue>),
    /// Each row holds the values of the reducer's `inputs`, followed by the values of its sort keys.
    Rows(Box<Sorter>),
    Sample {
        values: Vec<Value>,
        seen: u64,
    },
}

/// Running statistics of the numbers in a group.
pub(super) struct Moments {
    count: f64,
    sum: f64,
    min: f64,
    max: f64,
    mean: f64,
    /// The sum of the squared deviations from the mean (Welford's algorithm).
    squares: f64,
}

impl Moments {
    const EMPTY: Moments =
        Moments { count: 0.0, sum: 0.0, min: f64::INFINITY, max: f64::NEG_INFINITY, mean: 0.0, squares: 0.0 };

    fn add(&mut self, number: f64, function: Function) {
        self.count += 1.0;
        self.sum += number;
        self.min = self.min.min(number);
        self.max = self.max.max(number);
        if function == Function::StdDev {
            let deviation = number - self.mean;
            self.mean += deviation / self.count;
            self.squares += deviation * (number - self.mean);
        }
    }

    fn result(&self, function: Function) -> f64 {
        match function {
            Function::Min => self.min,
            Function::Max => self.max,
            Function::Avg => self.sum / self.count,
            Function::StdDev if self.count < 2.0 => 0.0,
            Function::StdDev => (self.squares / (self.count - 1.0)).sqrt(),
            _ if self.count == 0.0 => f64::NAN,
            _ => self.sum,
        }
    }
}

impl Reducer<usize> {
    /// Returns the number of cells that the reducer reads from each row.
    pub(super) fn width(&self) -> usize {
        self.inputs.len() + self.order.len()
    }

    pub(super) fn columns(&self) -> impl Iterator<Item = usize> {
        self.inputs.iter().copied().chain(self.order.iter().map(|key| key.property))
    }

    pub(super) fn start(&self) -> Accumulator {
        match self.function {
            Function::Count => Accumulator::Count(0),
            Function::CountDistinct | Function::CountDistinctish | Function::ToList => {
                Accumulator::Distinct(BTreeSet::new())
            }
            Function::Quantile => Accumulator::Numbers(Vec::new()),
            Function::RandomSample => Accumulator::Sample { values: Vec::new(), seen: 0 },
            Function::FirstValue | Function::Collect => {
                let keys = self.order.iter().zip(self.inputs.len()..);
                let keys = keys.map(|(key, property)| SortKey { property, direction: key.direction });
                // With DISTINCT, the sorter must keep all rows. `collect` removes the duplicates from the
                // sorted rows, and only then applies the LIMIT.
                let window = if self.is_distinct { Window::ALL } else { self.window };
                Accumulator::Rows(Box::new(Sorter::new(keys.collect(), window)))
            }
            _ => Accumulator::Moments(Moments::EMPTY),
        }
    }

    /// A shortcut for [`Reducer::add`]. Returns false unless the reducer counts rows or takes a plain number.
    #[inline(always)]
    pub(super) fn try_add(&self, accumulator: &mut Accumulator, row: &[Option<Value>]) -> bool {
        match (accumulator, self.inputs.first().and_then(|column| cell(row, *column))) {
            (Accumulator::Count(count), _) => *count += 1,
            (Accumulator::Moments(it), Some(Value::Number(number))) => it.add(*number, self.function),
            _ => return false,
        }
        true
    }

    #[inline(never)]
    pub(super) fn add(
        &self,
        accumulator: &mut Accumulator,
        row: &[Option<Value>],
        memory: &Budget,
        rng: &mut Rng,
    ) -> Result<(), AggregateError> {
        let value = self.inputs.first().and_then(|column| cell(row, *column));
        let value = value.filter(|value| !matches!(value, Value::Null));
        let items = match value {
            Some(Value::Array(items)) if !self.is_counting() => items,
            _ => value.map_or(&[][..], std::slice::from_ref),
        };
        let numbers = items.iter().filter_map(Value::to_number);
        match accumulator {
            Accumulator::Count(count) => *count += 1,
            Accumulator::Moments(moments) => {
                for number in numbers {
                    moments.add(number, self.function);
                }
            }
            Accumulator::Numbers(all) => {
                memory.allocate(items.len() * size_of::<f64>())?;
                all.extend(numbers);
            }
            Accumulator::Distinct(set) => {
                let hash = |item| if self.is_counting() { FixedState::default().hash_one(item) } else { 0 };
                for item in items.iter().filter(|item| set.insert((hash(*item), (*item).clone()))) {
                    memory.allocate(size_of::<u64>() + item.size_bytes())?;
                }
            }
            Accumulator::Rows(sorter) if sorter.rejects(|key| cell(row, self.order[key].property)) => {}
            Accumulator::Rows(sorter) => {
                sorter
                    .push(&mut self.columns().map(|column| cell(row, column).cloned()).collect(), memory)?;
            }
            Accumulator::Sample { values, seen } => {
                let Some(value) = value else { return Ok(()) };
                *seen += 1;
                if values.len() < self.window.count {
                    values.push(value.clone());
                } else if let Some(slot) = values.get_mut(rng.below(*seen) as usize) {
                    memory.release(std::mem::replace(slot, value.clone()).size_bytes());
                } else {
                    return Ok(());
                }
                memory.allocate(value.size_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns true for the reducers that count distinct values. These reducers treat an array as one value
    /// instead of reading its elements.
    fn is_counting(&self) -> bool {
        matches!(self.function, Function::CountDistinct | Function::CountDistinctish)
    }

    /// Returns the reducer's result for one group. If the reducer only counts distinct values, the set of
    /// those values is moved to `garbage`, so that the caller can free the set incrementally.
    pub(super) fn finish(
        &self,
        accumulator: Accumulator,
        garbage: &mut Vec<btree_set::IntoIter<DistinctValue>>,
    ) -> Value {
        match accumulator {
            Accumulator::Count(count) => Value::Number(count as f64),
            Accumulator::Moments(moments) => Value::Number(moments.result(self.function)),
            Accumulator::Numbers(numbers) if numbers.is_empty() => Value::Number(f64::NAN),
            Accumulator::Numbers(mut numbers) => {
                let rank = (self.quantile * numbers.len() as f64).ceil() as usize;
                let position = rank.clamp(1, numbers.len()) - 1;
                Value::Number(*numbers.select_nth_unstable_by(position, f64::total_cmp).1)
            }
            Accumulator::Distinct(set) if self.is_counting() => {
                let count = Value::Number(set.len() as f64);
                garbage.push(set.into_iter());
                count
            }
            Accumulator::Distinct(set) => Value::Array(set.into_iter().map(|(_, value)| value).collect()),
            Accumulator::Sample { values, .. } => Value::Array(values.into()),
            Accumulator::Rows(sorter) if self.function == Function::Collect => {
                self.collect(sorter.into_rows())
            }
            Accumulator::Rows(sorter) => {
                sorter.into_rows().next().and_then(|row| cell(&row, 0).cloned()).unwrap_or(Value::Null)
            }
        }
    }

    fn to_map(&self, row: Row) -> Value {
        let mut values = row.into_iter().take(self.inputs.len());
        let named = self.names.iter().zip(values.by_ref());
        let mut entries = Vec::from_iter(
            named.filter_map(|(name, value)| Some(MapEntry { name: name.clone(), value: value? })),
        );
        if let Some(Value::Map(fields)) = values.next().flatten() {
            let is_new = |field: &&MapEntry| entries.iter().all(|entry| entry.name != field.name);
            entries.extend(Vec::from_iter(fields.iter().filter(is_new).cloned()));
        }
        Value::Map(entries.into())
    }

    fn collect(&self, rows: impl Iterator<Item = Row>) -> Value {
        let maps = rows.map(|row| self.to_map(row));
        if !self.is_distinct {
            return Value::Array(maps.collect());
        }
        let mut seen = BTreeSet::new();
        let distinct = maps.filter(|map| seen.insert(map.clone()));
        Value::Array(distinct.skip(self.window.offset).take(self.window.count).collect())
    }
}
