//! Lists the times and flushes in the logs of a server, and finds the place at which `--until` cuts one.

use super::generation::{Generation, Record};
use crate::loss::Loss;
use crate::{ToolResult, warn};
use aikv_config::Config;
use aikv_db::resp::Args;
use aikv_persistence::history::PRECISION_MS;
use aikv_sys::clock::{Clock, UnixMs};
use aikv_sys::util::num::parse_u64;
use aikv_sys::util::text::io_error_text;
use jiff::Timestamp;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// `MARK@ID` ends the second key of the first UNLINK of `aikv delete`, and names the position before it.
pub(crate) const DELETION_MARK: &str = "aikv-delete";

/// The argument of `--until`.
pub(crate) enum Until {
    Flush,
    Time(UnixMs),
    Position { generation: String, position: u64 },
}

impl Until {
    pub(crate) fn parse(text: &str) -> ToolResult<Until> {
        if text.eq_ignore_ascii_case("flush") {
            return Ok(Until::Flush);
        }
        if let Some((generation, position)) = text.split_once('@')
            && !generation.is_empty()
            && let Ok(position) = position.parse()
        {
            return Ok(Until::Position { generation: generation.to_owned(), position });
        }
        let time = parse_time(text).ok_or_else(|| {
            format!(
                "--until takes `flush`, a time in a format such as 2027-01-31T14:05:00Z, a Unix time, or a \
                 position from aikv history, but not '{text}'. The zone of a time must be UTC, GMT or an \
                 offset such as +0100, because other names are ambiguous"
            )
        })?;
        Ok(Until::Time(UnixMs::from_ms(time.as_millisecond())))
    }
}

/// The formats besides ISO 8601. jiff's parser for RFC 2822 is not used, because it reads `CET` as UTC.
const TIME_FORMATS: [&str; 11] = [
    "%a, %d %b %Y %T %z",         // HTTP, date -R
    "%a %b %d %T %Y %z",          // git log
    "%a %b %d %T %z %Y",          // date
    "%a %b %d %I:%M:%S %p %z %Y", // date in en_US
    "%a %d %b %Y %I:%M:%S %p %z", // older date in en_US
    "%a %d %b %T %z %Y",          // date in en_GB
    "%a %F %T%.f %z",             // systemd
    "%d/%b/%Y:%T %z",             // Common Log Format
    "[%d/%b/%Y:%T %z]",
    "%d %b %Y %T%.f %z", // Redis' log, with a zone added
    "%Y/%m/%d %T%.f %z", // the logs of nginx and Go, with a zone added
];

/// Parses a time with an offset, `UTC` or `GMT`, or a Unix time in seconds or milliseconds.
fn parse_time(text: &str) -> Option<Timestamp> {
    /// The year 1973 in milliseconds, and 5138 in seconds.
    const MIN_UNIX_MS: f64 = 1e11;
    if let Ok(number @ 0.0..) = text.trim_start_matches('@').parse::<f64>() {
        let ms = if number < MIN_UNIX_MS { number * 1000.0 } else { number };
        return Timestamp::from_millisecond(ms.round() as i64).ok();
    }
    // Go prints `+0000 UTC`, and the dashboard names a zone like `UTC+01:00`.
    let text = text.trim().to_ascii_uppercase().replace("GMT", "UTC").replace("+0000 UTC", "UTC");
    let text = text.replace("UTC+", "+").replace("UTC-", "-").replace("UTC", "+0000");
    let iso_8601 = text.replace(" +", "+").replace(" -", "-");
    // `%z` reads only `+0300`, and `date` prints `+03` for a zone without a name.
    let words = text.split_whitespace().map(|word| match word.as_bytes() {
        [b'+' | b'-', _, _] => format!("{word}00"),
        [b'+' | b'-', ..] => word.replace(':', ""),
        _ => word.to_owned(),
    });
    let text = Vec::from_iter(words).join(" ");
    let mut others = TIME_FORMATS.iter().filter_map(|format| Timestamp::strptime(format, &text).ok());
    iso_8601.parse().ok().or_else(|| others.next())
}

/// Formats a time as the server log does.
fn show(time: UnixMs) -> String {
    format!("{:.3}", Timestamp::from_millisecond(time.as_ms()).unwrap_or(Timestamp::MAX))
}

/// Returns a text such as "3 hours ago".
pub(crate) fn describe_age(time: UnixMs) -> String {
    let seconds = Clock::real().wall_ms().saturating_sub(time.as_ms()).max(0).unsigned_abs() / 1000;
    format!("{} ago", crate::describe_duration(seconds))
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

impl Moment {
    /// Returns true if the clock was set back between this moment and `next`. A step within the precision
    /// does not count, because the clocks of two primaries always differ a little.
    fn is_set_back_by(&self, next: &Moment) -> bool {
        plus_ms(next.time, PRECISION_MS) < self.time
    }
}

/// A part of a generation in which the clock was not set back.
struct Span<'a> {
    /// The index of the generation.
    index: usize,
    /// How often the clock had been set back before.
    setbacks: usize,
    /// The times to which this part can be restored.
    times: RangeInclusive<UnixMs>,
    moments: &'a [Moment],
}

impl Span<'_> {
    /// Returns the moment before the first one beyond `target`, which may be the base.
    fn moment_at(&self, target: UnixMs) -> Moment {
        let earlier = self.moments.iter().take_while(|moment| moment.time <= target);
        earlier.last().copied().unwrap_or(Moment { position: 0, time: *self.times.start() })
    }
}

/// Returns the name that a logged command has without `rename-command`.
fn original_name<'a>(name: &'a [u8], config: &'a Config) -> &'a [u8] {
    let renamed = config.renamed_commands.iter().find(|(_, new)| name.eq_ignore_ascii_case(new.as_bytes()));
    renamed.map_or(name, |(old, _)| old.as_bytes())
}

fn deletion_id(key: &[u8]) -> Option<u64> {
    let end = key.rsplit(|byte| *byte == b':').next()?;
    parse_u64(end.strip_prefix(DELETION_MARK.as_bytes())?.strip_prefix(b"@")?)
}

/// Collects the flushes and times of one log.
#[derive(Default)]
struct Scan {
    flushes: Vec<Flush>,
    /// The ID and the position of each `aikv delete`.
    deletions: Vec<(u64, u64)>,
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
        match &original_name(args.get(0), config).to_ascii_lowercase()[..] {
            b"select" => self.db = args.try_get(1).and_then(parse_u64).unwrap_or(self.db),
            b"multi" => self.is_in_transaction = true,
            b"exec" => self.is_in_transaction = false,
            b"ping" | b"replconf" => {}
            b"flushall" => self.add_flush(None),
            b"flushdb" => self.add_flush(Some(self.db)),
            b"unlink" if let Some(id) = args.try_get(2).and_then(deletion_id) => {
                self.deletions.push((id, self.unit_start));
                self.add_write();
            }
            _ => self.add_write(),
        }
        self.commands += 1;
        if !self.is_in_transaction {
            self.unit_start = self.commands;
        }
    }

    fn add_write(&mut self) {
        self.has_unmarked_start |= self.last_mark.is_none();
    }

    /// The flushes of one unit count as one, because no cut can separate them. `None` means all databases.
    fn add_flush(&mut self, db: Option<u64>) {
        self.add_write();
        match self.flushes.last_mut().filter(|flush| flush.position == self.unit_start) {
            Some(same_unit) if same_unit.db != db => same_unit.db = None,
            Some(_) => {}
            None => self.flushes.push(Flush { position: self.unit_start, db, time: self.second }),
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

    /// Returns a line of a list of positions.
    fn offer(&self, label: &dyn fmt::Display, position: u64) -> String {
        format!("    {label}: --until {}@{position}", self.name)
    }

    /// Returns the earliest time to which this generation can be restored.
    fn start(&self) -> Option<UnixMs> {
        let base_time = self.base_time.filter(|_| !self.scan.has_unmarked_start);
        self.scan.moments.first().map(|moment| moment.time).into_iter().chain(base_time).min()
    }
}

/// The part of a log that a restore applies.
pub(crate) struct Cut {
    pub generation: Generation,
    pub position: u64,
    /// The flush or the time at which the log is cut.
    pub description: String,
    pub kind: CutKind,
    /// A line for each flush that precedes the cut, oldest first.
    pub earlier_flushes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CutKind {
    /// `db` is the database of a FLUSHDB.
    BeforeFlush {
        db: Option<u64>,
    },
    AtTime,
}

/// The place of a [`Cut`], in the generation at `index`.
struct Place {
    index: usize,
    position: u64,
    description: String,
    kind: CutKind,
}

/// The generations of one server, oldest first.
pub(crate) struct Timeline {
    surveys: Vec<Survey>,
    /// The newest generation stays open, because the server may replace it. The others do not, so that the
    /// server can free their space.
    newest: Option<Generation>,
    /// The errors of the generations that are left out.
    errors: Vec<io::Error>,
}

impl Timeline {
    /// Reads the logs at `paths`, which are in the order of their age.
    pub(crate) fn read(paths: &[PathBuf], config: &Config, loss: Loss) -> Timeline {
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
                && aikv_sys::file::exists(path).unwrap_or(true)
            {
                let text = format!("Cannot read {}: {}", path.display(), io_error_text(&error));
                timeline.errors.push(io::Error::new(error.kind(), text));
            }
        }
        timeline.surveys.reverse();
        timeline
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns why the newest of the unreadable generations is left out.
    pub(crate) fn error_kind(&self) -> io::ErrorKind {
        self.errors.first().map_or(io::ErrorKind::Other, io::Error::kind)
    }

    /// Returns the generation that continues the one at `index` without a gap.
    fn successor(&self, index: usize) -> Option<&Survey> {
        self.surveys.get(index + 1).filter(|next| Some(next.number) == self.surveys[index].successor)
    }

    /// Returns the parts of all generations that have times, in the order in which they were written.
    fn spans(&self) -> Vec<Span<'_>> {
        let (mut spans, mut setbacks, mut previous) = (Vec::new(), 0, None::<&Moment>);
        for (index, survey) in self.surveys.iter().enumerate() {
            let Some(start) = survey.start() else { continue };
            let mut span = Span { index, setbacks, times: start..=start, moments: &[] };
            for moments in survey.scan.moments.chunk_by(|a, b| !a.is_set_back_by(b)) {
                let (first, last) = (&moments[0], &moments[moments.len() - 1]);
                setbacks += usize::from(previous.replace(last).is_some_and(|it| it.is_set_back_by(first)));
                let start = if span.moments.is_empty() {
                    start
                } else {
                    spans.push(span);
                    first.time
                };
                span = Span { index, setbacks, times: start..=last.time, moments };
            }
            let start = *span.times.start();
            let own_end = survey.scan.last_mark.map(|mark| plus_ms(mark, PRECISION_MS));
            let next_start = self.successor(index).and_then(|next| next.start().or(next.base_time));
            spans.push(Span { times: start..=own_end.max(next_start).unwrap_or(start).max(start), ..span });
        }
        spans
    }

    /// Returns each flush, with the index of its generation.
    fn flushes(&self) -> impl Iterator<Item = (usize, &Flush)> {
        let surveys = self.surveys.iter().enumerate();
        surveys.flat_map(|(index, survey)| survey.scan.flushes.iter().map(move |flush| (index, flush)))
    }

    /// Like [`Timeline::cut`] at [`Until::Flush`], but among several flushes, `choose` picks the index of one
    /// from their descriptions.
    pub(crate) fn cut_at_chosen_flush(self, choose: fn(&[&str]) -> ToolResult<usize>) -> ToolResult<Cut> {
        let mut places: Vec<_> =
            self.flushes().map(|(index, flush)| self.place_before(index, flush)).collect();
        if places.len() < 2 || !self.is_complete() {
            return self.cut(&Until::Flush);
        }
        let chosen = choose(&Vec::from_iter(places.iter().map(|place| place.description.as_str())))?;
        let Place { index, position, description, kind } = places.swap_remove(chosen);
        // The operator has just seen the earlier flushes, and needs no warning about them.
        Ok(Cut { generation: self.open(index)?, position, description, kind, earlier_flushes: Vec::new() })
    }

    /// Finds the cut. An error lists what is available.
    pub(crate) fn cut(self, until: &Until) -> ToolResult<Cut> {
        let Place { index, position, description, kind } = match until {
            Until::Time(time) => self.find_time(*time)?,
            Until::Flush => self.find_only_flush().map_err(|reason| format!("{reason}:\n{self}"))?,
            Until::Position { generation, position: id } if generation == DELETION_MARK => self
                .find_deletion(*id)
                .ok_or_else(|| format!("the log does not have the start of that deletion:\n{self}"))?,
            Until::Position { generation, position } => self
                .find_position(generation, *position)
                .ok_or_else(|| format!("the log has no flush or time at that position:\n{self}"))?,
        };
        let earlier = self.flushes().filter(|(at, flush)| (*at, flush.position) < (index, position));
        let earlier_flushes =
            earlier.map(|(at, flush)| self.surveys[at].offer(flush, flush.position)).collect();
        Ok(Cut { generation: self.open(index)?, position, description, kind, earlier_flushes })
    }

    fn place_before(&self, index: usize, flush: &Flush) -> Place {
        let age = flush.time.map(|time| format!(", {}", describe_age(time))).unwrap_or_default();
        let description =
            format!("before the {flush}{age} ({}@{})", self.surveys[index].name, flush.position);
        Place { index, position: flush.position, description, kind: CutKind::BeforeFlush { db: flush.db } }
    }

    fn find_only_flush(&self) -> Result<Place, &'static str> {
        match self.flushes().collect::<Vec<_>>()[..] {
            _ if !self.is_complete() => Err("a log is unreadable. Name a position to use another one"),
            [(index, flush)] => Ok(self.place_before(index, flush)),
            [] => {
                Err("the log has no flush. For other deletions, pass --until TIME. If a rewrite or snapshot \
                     has replaced that part of the log, try another node, a replica or a backup")
            }
            _ => Err("the log has several flushes. Repeat the command with the --until of one of them"),
        }
    }

    fn find_deletion(&self, id: u64) -> Option<Place> {
        self.surveys.iter().enumerate().find_map(|(index, survey)| {
            let &(_, position) = survey.scan.deletions.iter().find(|(found, _)| *found == id)?;
            Some(Place {
                index,
                position,
                description: "before aikv delete".to_owned(),
                kind: CutKind::AtTime,
            })
        })
    }

    fn find_position(&self, generation: &str, position: u64) -> Option<Place> {
        let mut surveys = self.surveys.iter().enumerate().filter(|(_, survey)| survey.name == generation);
        surveys.find_map(|(index, Survey { scan, .. })| {
            if let Some(flush) = scan.flushes.iter().find(|flush| flush.position == position) {
                return Some(self.place_before(index, flush));
            }
            let is_moment = position == 0 || scan.moments.iter().any(|moment| moment.position == position);
            let description = format!("at {generation}@{position}");
            is_moment.then_some(Place { index, position, description, kind: CutKind::AtTime })
        })
    }

    fn find_time(&self, target: UnixMs) -> ToolResult<Place> {
        let mut spans = self.spans();
        spans.retain(|span| span.times.contains(&target));
        // Consecutive generations overlap, and the newer one is more precise.
        spans.reverse();
        spans.dedup_by_key(|span| span.setbacks);
        match &spans[..] {
            [] => Err(format!("no log covers {}. These are available:\n{self}", show(target))),
            [span] => {
                let Moment { position, time } = span.moment_at(target);
                let description =
                    format!("at {}, the last time in the log up to {}", show(time), show(target));
                Ok(Place { index: span.index, position, description, kind: CutKind::AtTime })
            }
            _ => {
                let mut lines = vec![format!(
                    "{} is ambiguous, because the clock was set back. Choose one:",
                    show(target)
                )];
                for (number, span) in (1..).zip(spans.iter().rev()) {
                    let label = format!("Occurrence {number}");
                    lines.push(self.surveys[span.index].offer(&label, span.moment_at(target).position));
                }
                Err(lines.join("\n"))
            }
        }
    }

    fn open(self, index: usize) -> ToolResult<Generation> {
        for error in &self.errors {
            warn(&error.to_string());
        }
        match self.newest.filter(|_| index + 1 == self.surveys.len()) {
            Some(generation) => Ok(generation),
            None => Generation::open(&self.surveys[index].path).map_err(|error| io_error_text(&error)),
        }
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut lines, spans) = (Vec::from_iter(self.errors.iter().map(io::Error::to_string)), self.spans());
        for (index, survey) in self.surveys.iter().enumerate() {
            if index > 0 && self.successor(index - 1).is_none() {
                lines.push("Gap: writes may be missing here, as after a full resync or a restore".to_owned());
            }
            let ranges = spans.iter().filter(|span| span.index == index).map(|span| &span.times);
            let ranges: Vec<_> = ranges
                .map(|times| format!("from {} to {}", show(*times.start()), show(*times.end())))
                .collect();
            let times = if ranges.is_empty() {
                "without times (see history-max-size)".to_owned()
            } else {
                ranges.join(" and ")
            };
            lines.push(format!("Log {times} in {}", aikv_sys::file::directory_of(&survey.path).display()));
            for flush in &survey.scan.flushes {
                lines.push(survey.offer(flush, flush.position));
            }
        }
        f.write_str(&lines.join("\n"))
    }
}
