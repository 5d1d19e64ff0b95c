//! Lists the times and flushes in the logs of a server, and finds the place at which `--until` cuts one.

use super::generation::{Generation, Loss, Record};
use super::{ToolResult, warn};
use aikv_config::Config;
use aikv_db::command::args::is_keyword;
use aikv_db::resp::Args;
use aikv_persistence::history::PRECISION_MS;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::num::parse_u64;
use aikv_sys::util::text::io_error_text;
use jiff::Timestamp;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The argument of `--until`.
pub(super) enum Until {
    Flush,
    Time(UnixMs),
    Position { generation: String, position: u64 },
}

impl Until {
    pub(super) fn parse(text: &str) -> ToolResult<Until> {
        if text.eq_ignore_ascii_case("flush") {
            return Ok(Until::Flush);
        }
        if let Some((generation, position)) = text.split_once('@')
            && let Ok(position) = position.parse()
        {
            return Ok(Until::Position { generation: generation.to_owned(), position });
        }
        let time = text.parse::<Timestamp>().map_err(|_| {
            format!(
                "--until takes `flush`, a time with a zone such as 2027-01-31T14:05:00Z, or a position from \
                 aikv --list-backups, but not '{text}'"
            )
        })?;
        Ok(Until::Time(UnixMs::from_ms(time.as_millisecond())))
    }
}

/// Formats a time as the server log does.
fn show(time: UnixMs) -> String {
    format!("{:.3}", Timestamp::from_millisecond(time.as_ms()).unwrap_or(Timestamp::MAX))
}

fn plus_ms(time: UnixMs, ms: i64) -> UnixMs {
    UnixMs::from_ms(time.as_ms().saturating_add(ms))
}

/// An execution unit that contains FLUSHALL or FLUSHDB.
struct Flush {
    /// The start of the unit.
    position: u64,
    /// `None` unless the unit flushes exactly one database.
    db: Option<u64>,
    time: Option<UnixMs>,
}

impl fmt::Display for Flush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.db {
            Some(db) => write!(f, "FLUSHDB of database {db}")?,
            None => f.write_str("FLUSHALL")?,
        }
        match self.time {
            Some(time) => write!(f, " at about {}", show(time)),
            None => f.write_str(" at an unknown time"),
        }
    }
}

/// A position between two units. All earlier writes were made by `time`.
#[derive(Clone, Copy)]
struct Moment {
    position: u64,
    time: UnixMs,
}

/// Collects the flushes and times of one log.
#[derive(Default)]
struct Scan {
    flushes: Vec<Flush>,
    moments: Vec<Moment>,
    last_mark: Option<UnixMs>,
    /// Some writes precede the first mark, so the time of the base says nothing about them.
    has_unmarked_start: bool,
    commands: u64,
    /// The position after the last complete unit.
    unit_start: u64,
    is_in_transaction: bool,
    db: u64,
    /// In an AOF, the start of the second of the current commands.
    second: Option<UnixMs>,
}

impl Scan {
    fn add(&mut self, record: &Record<'_>, config: &Config) {
        match *record {
            Record::Command(args) => self.add_command(args, config),
            Record::SecondStarts(time) => {
                self.end_second();
                self.second = Some(time);
                self.last_mark = Some(time);
            }
            Record::WrittenBy(time) => {
                self.moments.push(Moment { position: self.unit_start, time });
                self.last_mark = Some(time);
                for flush in self.flushes.iter_mut().rev().take_while(|flush| flush.time.is_none()) {
                    flush.time = Some(time);
                }
            }
        }
    }

    fn end_second(&mut self) {
        if let Some(start) = self.second.take() {
            self.moments.push(Moment { position: self.unit_start, time: plus_ms(start, 1000) });
        }
    }

    fn add_command(&mut self, args: Args<'_>, config: &Config) {
        let mut renamed = config.renamed_commands.iter();
        let original = renamed.find(|(_, new)| args.get(0).eq_ignore_ascii_case(new.as_bytes()));
        let is = |name| is_keyword(original.map_or(args.get(0), |(old, _)| old.as_bytes()), name);
        if is("select") {
            self.db = args.try_get(1).and_then(parse_u64).unwrap_or(self.db);
        } else if is("multi") || is("exec") {
            self.is_in_transaction = is("multi");
        } else if !is("ping") && !is("replconf") {
            self.has_unmarked_start |= self.last_mark.is_none();
        }
        if is("flushall") || is("flushdb") {
            let db = is("flushdb").then_some(self.db);
            match self.flushes.last_mut().filter(|flush| flush.position == self.unit_start) {
                Some(same_unit) => same_unit.db = db.filter(|_| db == same_unit.db),
                None => self.flushes.push(Flush { position: self.unit_start, db, time: self.second }),
            }
        }
        self.commands += 1;
        if !self.is_in_transaction {
            self.unit_start = self.commands;
        }
    }
}

/// The result of reading one generation.
struct Survey {
    path: PathBuf,
    /// Stays the same when the generation moves into the history.
    name: String,
    number: u64,
    successor: Option<u64>,
    /// All writes in the base were made by this time.
    base_time: Option<UnixMs>,
    scan: Scan,
}

impl Survey {
    fn new(path: &Path, generation: &Generation, config: &Config, loss: Loss) -> io::Result<Survey> {
        let mut scan = Scan::default();
        generation.read(config, loss, &mut |record| {
            scan.add(&record, config);
            Ok(())
        })?;
        scan.end_second();
        let (number, second) = (generation.number(), generation.base_second()?);
        Ok(Survey {
            path: path.to_owned(),
            name: format!("{}-{number}", second.unwrap_or(0)),
            number,
            successor: generation.successor,
            base_time: second.map(|second| plus_ms(UnixMs::from_ms(second.saturating_mul(1000)), 1000)),
            scan,
        })
    }

    /// Returns the earliest time to which this generation can be restored.
    fn start(&self) -> Option<UnixMs> {
        let base_time = self.base_time.filter(|_| !self.scan.has_unmarked_start);
        self.scan.moments.first().map(|moment| moment.time).into_iter().chain(base_time).min()
    }
}

/// The part of a log that a restore applies.
pub(super) struct Cut {
    pub generation: Generation,
    pub position: u64,
    /// The flush or the time at which the log is cut.
    pub description: String,
    /// The database of a FLUSHDB.
    pub flushed_db: Option<u64>,
}

/// The generations of one server, oldest first.
pub(super) struct Timeline {
    surveys: Vec<Survey>,
    /// The newest generation stays open, because the server may replace it. The others do not, so that the
    /// server can free their space.
    newest: Option<Generation>,
    /// The errors of the generations that are left out.
    errors: Vec<String>,
}

impl Timeline {
    /// Reads the logs at `paths`, which are in the order of their age.
    pub(super) fn read(paths: &[PathBuf], config: &Config, loss: Loss) -> Timeline {
        let mut timeline = Timeline { surveys: Vec::new(), newest: None, errors: Vec::new() };
        for path in paths.iter().rev() {
            let mut add = |generation: Generation| {
                let survey = Survey::new(path, &generation, config, loss)?;
                // A generation enters the history before its replacement, which can fail.
                let is_repeated = survey.successor.is_some()
                    && timeline.surveys.last().is_some_and(|newer| newer.name == survey.name);
                if !is_repeated {
                    timeline.surveys.push(survey);
                }
                timeline.newest.get_or_insert(generation);
                Ok(())
            };
            // A generation that no longer exists has been pruned.
            if let Err(error) = Generation::open(path).and_then(&mut add)
                && path.exists()
            {
                timeline.errors.push(format!("Cannot read {}: {}", path.display(), io_error_text(&error)));
            }
        }
        timeline.surveys.reverse();
        timeline
    }

    pub(super) fn is_complete(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns the generation that continues the one at `index` without a gap.
    fn successor(&self, index: usize) -> Option<&Survey> {
        self.surveys.get(index + 1).filter(|next| Some(next.number) == self.surveys[index].successor)
    }

    /// Returns the times to which the generation at `index` can be restored.
    fn times(&self, index: usize) -> Option<RangeInclusive<UnixMs>> {
        let survey = &self.surveys[index];
        let start = survey.start()?;
        let own_end = survey.scan.last_mark.map(|mark| plus_ms(mark, PRECISION_MS));
        let next_start = self.successor(index).and_then(|next| next.start().or(next.base_time));
        Some(start..=own_end.max(next_start).unwrap_or(start).max(start))
    }

    /// Returns each flush, with the index of its generation.
    fn flushes(&self) -> impl Iterator<Item = (usize, &Flush)> {
        let surveys = self.surveys.iter().enumerate();
        surveys.flat_map(|(index, survey)| survey.scan.flushes.iter().map(move |flush| (index, flush)))
    }

    /// Finds the cut. An error lists what is available.
    pub(super) fn cut(self, until: &Until) -> ToolResult<Cut> {
        let found = match until {
            Until::Time(time) => return self.cut_at(*time),
            Until::Flush => match self.flushes().collect::<Vec<_>>()[..] {
                _ if !self.is_complete() => Err("a log is unreadable. Name a position to use another one"),
                [only] => Ok(only),
                [] => {
                    Err("the log has no flush. If a rewrite or snapshot has replaced that part of the log, \
                           try another node, a replica or a backup")
                }
                _ => Err("the log has several flushes. Repeat the command with the --until of one of them"),
            },
            Until::Position { generation, position } => self
                .flushes()
                .find(|(index, flush)| {
                    self.surveys[*index].name == *generation && flush.position == *position
                })
                .ok_or("the log has no flush at that position"),
        };
        let (index, flush) = found.map_err(|reason| format!("{reason}:\n{self}"))?;
        let (position, flushed_db) = (flush.position, flush.db);
        let description = format!("before the {flush} ({}@{position})", self.surveys[index].name);
        Ok(Cut { generation: self.open(index)?, position, description, flushed_db })
    }

    fn cut_at(self, target: UnixMs) -> ToolResult<Cut> {
        let covers =
            |index| Some((index, *self.times(index).filter(|times| times.contains(&target))?.start()));
        let Some((index, start)) = (0..self.surveys.len()).rev().find_map(covers) else {
            return Err(format!("no log covers {}. These are available:\n{self}", show(target)));
        };
        // The clock can go back, so stop at the first moment beyond the target.
        let earlier = self.surveys[index].scan.moments.iter().take_while(|moment| moment.time <= target);
        let Moment { position, time } =
            earlier.last().copied().unwrap_or(Moment { position: 0, time: start });
        let description = format!("at {}, the last time in the log up to {}", show(time), show(target));
        Ok(Cut { generation: self.open(index)?, position, description, flushed_db: None })
    }

    fn open(self, index: usize) -> ToolResult<Generation> {
        for error in &self.errors {
            warn(error);
        }
        match self.newest.filter(|_| index + 1 == self.surveys.len()) {
            Some(generation) => Ok(generation),
            None => Generation::open(&self.surveys[index].path).map_err(|error| io_error_text(&error)),
        }
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = self.errors.clone();
        for (index, survey) in self.surveys.iter().enumerate() {
            if index > 0 && self.successor(index - 1).is_none() {
                lines.push("Gap: writes may be missing here, as after a full resync or a restore".to_owned());
            }
            let times = match self.times(index) {
                Some(times) => format!("from {} to {}", show(*times.start()), show(*times.end())),
                None => "without times (see history-max-size)".to_owned(),
            };
            lines.push(format!("Log {times} in {}", aikv_sys::file::directory_of(&survey.path).display()));
            for flush in &survey.scan.flushes {
                lines.push(format!("    {flush}: --until {}@{}", survey.name, flush.position));
            }
        }
        f.write_str(&lines.join("\n"))
    }
}
