//! Differential test of time series, and their exchange in RDB files and `DUMP` payloads.
//!
//! The module may be RedisTimeSeries 1.12. AiKv follows the newer module of Redis 8, so the generator avoids
//! the cases in which the two differ.

use super::{Session, from_env};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, reference};

const AGGREGATORS: &str = "min max sum avg count first last range std.p std.s var.p var.s twa";
const POLICIES: &str = "block last last first min max sum";
/// `source` has a rule to `closed`, and `appended` has one to `weighted`. `recent` has a retention period.
const ALL_KEYS: &str = "a b c source closed recent appended weighted";
/// Omits `closed`. Redis does not update the last sample of that series if a late sample adds a bucket at its
/// end.
const KEYS_WITH_LAST_SAMPLE: &str = "a b c source recent appended weighted";
const COMMANDS_PER_EPISODE: u64 = 250;

struct Generator {
    rng: Rng,
    /// Grows with each sample, so that most samples are appended.
    now: u64,
}

impl Generator {
    /// Picks one of the alternatives, which are separated by `|` or else by spaces.
    fn pick(&mut self, list: &'static str) -> &'static str {
        let all: Vec<&str> = list.split(if list.contains('|') { '|' } else { ' ' }).collect();
        all[self.rng.below(all.len() as u64) as usize]
    }

    fn sometimes(&mut self, one_in: u64, make: impl FnOnce(&mut Generator) -> String) -> String {
        if self.rng.below(one_in) == 0 { make(self) } else { String::new() }
    }

    fn past(&mut self) -> u64 {
        self.rng.below(self.now + 10)
    }

    fn next_timestamp(&mut self) -> u64 {
        self.now += 1 + self.rng.below(4);
        self.now
    }

    fn timestamp(&mut self) -> u64 {
        match self.rng.below(6) {
            0 => self.rng.below(self.now + 1),
            1 => self.now,
            _ => self.next_timestamp(),
        }
    }

    /// Multiples of 1/4 have exact sums, so filters select the same samples on both servers.
    fn value(&mut self) -> f64 {
        (self.rng.below(81) as f64 - 40.0) / 4.0
    }

    fn sample(&mut self) -> String {
        format!("{} {} {}", self.pick("a b c source source recent"), self.timestamp(), self.value())
    }

    fn settings(&mut self) -> String {
        let chunks = self.pick("|CHUNK_SIZE 48|CHUNK_SIZE 128|ENCODING compressed");
        let ignore = self.pick("||||IGNORE 3 2.5");
        let labels = format!("all 1 kind {} {}", self.pick("x y z"), self.pick("|zone p|zone q|Zone r"));
        format!("{chunks} DUPLICATE_POLICY {} {ignore} LABELS {labels}", self.pick(POLICIES))
    }

    fn setup(&mut self) -> Vec<String> {
        self.now = 50;
        let mut lines =
            vec!["FLUSHALL".to_owned(), format!("HELLO {}", self.pick("2 3")), "SET text 1".to_owned()];
        lines.extend(
            ["a", "source", "recent RETENTION 60 UNCOMPRESSED"]
                .map(|key| format!("TS.CREATE {key} {}", self.settings())),
        );
        // RedisTimeSeries 1.12 can crash if TS.DEL reopens a bucket of a compressed destination.
        lines.push("TS.CREATE closed UNCOMPRESSED".to_owned());
        lines.extend(["appended", "weighted"].map(|key| format!("TS.CREATE {key} LABELS all 1")));
        let aggregator = self.pick(AGGREGATORS.trim_end_matches(" twa"));
        for rule in [
            format!("source closed AGGREGATION {aggregator}"),
            "appended weighted AGGREGATION twa".to_owned(),
        ] {
            lines.push(format!("TS.CREATERULE {rule} {} {}", self.pick("1 7 20"), self.pick("|3|45")));
        }
        lines
    }

    /// Avoids these defects of RedisTimeSeries 1.12:
    ///
    /// - `twa` reads its neighbors without the filters, and miscounts empty buckets with `BUCKETTIMESTAMP`.
    /// - Other aggregators omit the empty buckets at both ends of the range.
    /// - In reverse, `first` and `last` are swapped, `EMPTY` returns stale memory, and a `LATEST` sample
    ///   outside the range empties the result.
    fn range(&mut self, is_reversed: bool) -> String {
        let aggregator = match self.pick(AGGREGATORS) {
            "first" | "last" if is_reversed => "",
            _ if self.rng.below(3) == 0 => "",
            name => name,
        };
        let is_empty = !aggregator.is_empty() && !is_reversed && self.rng.below(3) == 0;
        // RedisTimeSeries 1.12 reports a wrong timestamp for an empty bucket that starts before 0.
        let (from, length) = (self.past() + if is_empty { 25 } else { 0 }, self.past());
        let is_bounded = self.rng.below(3) > 0 && (aggregator == "twa" || !is_empty);
        let mut line = if is_bounded { format!("{from} {}", from + length) } else { "- +".to_owned() };
        if aggregator != "twa" {
            line += if is_reversed && is_bounded { "" } else { self.pick("|| LATEST") };
            line += &self.sometimes(5, |g| format!(" FILTER_BY_VALUE {} 10.1", g.value() - 0.01));
            line += &self.sometimes(8, |g| {
                (0..20).fold(" FILTER_BY_TS".to_owned(), |all, _| format!("{all} {}", g.past()))
            });
        }
        line += self.pick("||| COUNT 1| COUNT 5");
        if !aggregator.is_empty() {
            line += self.pick("||| ALIGN -| ALIGN end| ALIGN 3| ALIGN 1000");
            line += &format!(" AGGREGATION {aggregator} {}", self.pick("1 3 10 25"));
            if !(is_empty && aggregator == "twa") {
                line += self.pick("||| BUCKETTIMESTAMP ~| BUCKETTIMESTAMP end");
            }
            line += if is_empty { " EMPTY" } else { "" };
        }
        line
    }

    fn filter(&mut self) -> String {
        let others = self.pick("||zone=|zone!=|zone!=p|kind!=(x,y)|zone=(p,q)|kind=()|bad");
        format!("{} {others}", self.pick("all=1 all=1 kind=x kind=(y,z) kind!=x"))
    }

    fn write(&mut self) -> String {
        match self.rng.below(40) {
            0 => format!("TS.DEL {} {} {}", self.pick("a b source"), self.past(), self.past()),
            // RedisTimeSeries 1.12 can lose a sample after the chunk size has shrunk.
            1 => format!("TS.ALTER {} CHUNK_SIZE 4096 {}", self.pick("a b c"), self.settings()),
            2 => format!("TS.CREATE {} {}", self.pick("a b c"), self.settings()),
            // RedisTimeSeries 1.12 keeps the labels of an overwritten series in its index.
            3 => self.pick("DEL b|RENAMENX b c|RENAMENX c b|COPY a c|DEL c").to_owned(),
            4..7 => {
                let (name, key) = (self.pick("TS.INCRBY TS.DECRBY"), self.pick("a b source"));
                format!("{name} {key} {} TIMESTAMP {}", self.value(), self.timestamp())
            }
            7..12 => format!("TS.MADD {} {} {}", self.sample(), self.sample(), self.sample()),
            12..16 => format!("TS.ADD appended {} {}", self.next_timestamp(), self.value()),
            16..22 => format!("TS.ADD {} ON_DUPLICATE {}", self.sample(), self.pick(POLICIES)),
            _ => format!("TS.ADD {} {}", self.sample(), self.sometimes(2, Generator::settings)),
        }
    }

    fn command(&mut self) -> String {
        let labels = self.pick("|WITHLABELS|SELECTED_LABELS zone kind");
        match self.rng.below(30) {
            0..4 => format!("TS.RANGE {} {}", self.pick(ALL_KEYS), self.range(false)),
            4..7 => format!("TS.REVRANGE {} {}", self.pick(ALL_KEYS), self.range(true)),
            7 => format!("TS.GET {} {}", self.pick(KEYS_WITH_LAST_SAMPLE), self.pick("|LATEST")),
            8 => format!("TS.INFO {}", self.pick(KEYS_WITH_LAST_SAMPLE)),
            9 => format!("TS.QUERYINDEX {}", self.filter()),
            10 => format!("TS.MGET {} {labels} FILTER {}", self.pick("|LATEST"), self.filter()),
            kind @ (11 | 12) => {
                let (name, range) =
                    (if kind == 11 { "TS.MRANGE" } else { "TS.MREVRANGE" }, self.range(kind == 12));
                let grouping =
                    self.pick("||||GROUPBY kind REDUCE sum|GROUPBY zone REDUCE max|GROUPBY all REDUCE std.s");
                let grouping = if range.contains("EMPTY") { "" } else { grouping };
                format!("{name} {range} {labels} FILTER {} {grouping}", self.filter())
            }
            13 => self.pick(INVALID).to_owned(),
            _ => self.write(),
        }
    }
}

const INVALID: &str = "TS.ADD a 1 x|TS.ADD a x 1|TS.ADD a -1 1|TS.ADD a 1 .5|TS.ADD a 1 01|TS.ADD a 1 1.|\
    TS.ADD a 1 inf|TS.ADD text 1 1|TS.ADD a 1 1 ON_DUPLICATE x|TS.ADD a 1 1 ON_DUPLICATE|\
    TS.MADD none 1 1 text 1 1|TS.GET text|TS.GET none|TS.GET a x|TS.CREATE text|TS.CREATE n RETENTION x|\
    TS.CREATE n RETENTION -1|TS.CREATE n CHUNK_SIZE 50|TS.CREATE n CHUNK_SIZE x|TS.CREATE n ENCODING x|\
    TS.CREATE n LABELS a b,c|TS.CREATE n IGNORE 1|TS.CREATE n IGNORE -1 1|TS.ALTER none|TS.INCRBY a x|\
    TS.INCRBY a 1 TIMESTAMP x|TS.DEL a x 1|TS.DEL none 1 2|TS.RANGE a 1 x|TS.RANGE a - + COUNT|\
    TS.RANGE a - + COUNT x|TS.RANGE a - + AGGREGATION x 1|TS.RANGE a - + AGGREGATION min 0|\
    TS.RANGE a - + AGGREGATION min|TS.RANGE a - + ALIGN 1|TS.RANGE a - + ALIGN x|\
    TS.RANGE a - + EMPTY AGGREGATION min 1|TS.RANGE a - + AGGREGATION min 1 BUCKETTIMESTAMP x|\
    TS.RANGE a - + FILTER_BY_VALUE 1|TS.RANGE a - + FILTER_BY_VALUE x 1|TS.RANGE a - + FILTER_BY_TS x|\
    TS.CREATERULE a a AGGREGATION min 1|TS.CREATERULE closed a AGGREGATION min 1|TS.DELETERULE a closed|\
    TS.CREATERULE a source AGGREGATION min 1|TS.CREATERULE a closed AGGREGATION min 1|\
    TS.CREATERULE a none AGGREGATION min 1|TS.CREATERULE a closed AGGREGATION min 1 x|TS.MRANGE - + COUNT 1|\
    TS.MRANGE - + FILTER all=1 GROUPBY all REDUCE twa|TS.MGET WITHLABELS SELECTED_LABELS a FILTER all=1|\
    TS.MGET SELECTED_LABELS FILTER all=1|TS.QUERYINDEX a=(b";

/// Returns the lines of a reply without those that may differ.
fn reply_lines(client: &mut Client, line: &str) -> Vec<String> {
    let reply = client
        .try_call_raw(&line.split_whitespace().collect::<Vec<_>>())
        .unwrap_or_else(|error| panic!("{line}: {error}"));
    let (text, mut previous) = (String::from_utf8(reply).unwrap(), "");
    let mut lines = Vec::new();
    for line in text.lines() {
        lines.push(
            match (previous, line) {
                ("+memoryUsage" | "+chunkCount", _) => "",
                ("+duplicatePolicy", "$-1" | "_") => "+block",
                // Redis 8 adds a remark about NaN.
                _ => line.split(", or either current").next().unwrap_or(line),
            }
            .to_owned(),
        );
        previous = line;
    }
    lines
}

fn is_same_line(theirs: &str, ours: &str) -> bool {
    let number = |line: &str| line.strip_prefix(['+', ','])?.parse::<f64>().ok();
    match (number(theirs), number(ours)) {
        // In Redis, rounding can turn a variance of 0 into a small number of either sign.
        (Some(a), Some(b)) => {
            (a - b).abs() < 1e-5 * a.abs().max(1.0)
                || (a.is_nan() && (b.is_nan() || b == 0.0 && theirs.contains('-')))
        }
        _ => theirs == ours,
    }
}

/// Describes the difference between the replies, if there is one.
fn difference(theirs: &mut Client, ours: &mut Client, line: &str) -> Option<String> {
    let [theirs, ours] = [theirs, ours].map(|client| reply_lines(client, line));
    let same = theirs.iter().zip(&ours).take_while(|(a, b)| is_same_line(a, b)).count();
    let excerpt = |lines: &[String]| lines[same.saturating_sub(6)..lines.len().min(same + 12)].join(" ");
    let differs = same < theirs.len().max(ours.len()) && !line.starts_with("HELLO");
    differs.then(|| format!("{line}\n  Redis: {}\n  AiKv:  {}", excerpt(&theirs), excerpt(&ours)))
}

#[test]
#[ignore = "needs redis-8, redistimeseries.so"]
fn time_series_commands_match_redis() {
    let [program, module] = ["redis-8", "redistimeseries.so"].map(reference);
    let (mut redis, mut aikv) =
        (Session::start_with(&program, &["--loadmodule", &module]), Session::start(AIKV));
    let (mut generator, mut differences) =
        (Generator { rng: Rng::from_seed(test_seed()), now: 0 }, Vec::new());
    for _ in 0..from_env("AIKV_DIFF_COMMANDS").unwrap_or(20_000).div_ceil(COMMANDS_PER_EPISODE) {
        let mut lines = generator.setup();
        lines.extend((0..COMMANDS_PER_EPISODE).map(|_| generator.command()));
        differences
            .extend(lines.iter().find_map(|line| difference(&mut redis.client, &mut aikv.client, line)));
    }
    assert!(differences.is_empty(), "{} episodes differ:\n{}", differences.len(), differences.join("\n"));
}

/// Adds samples to two series, one per encoding, that have a rule for each aggregator.
fn fill(client: &mut Client, seed: u64, first: u64) {
    let (mut rng, mut timestamp) = (Rng::from_seed(seed), first);
    for _ in 0..1500 {
        let max_step = 1 << rng.below(12);
        timestamp += 1 + rng.below(max_step);
        let value = [rng.next_f64(), rng.below(999) as f64 / 100.0, 1.0][rng.below(3) as usize];
        client.line(&format!("TS.MADD compressed {timestamp} {value} uncompressed {timestamp} {value}"));
    }
}

fn create_series(client: &mut Client) {
    for encoding in ["compressed", "uncompressed"] {
        client.line(&format!(
            "TS.CREATE {encoding} ENCODING {encoding} DUPLICATE_POLICY MAX CHUNK_SIZE 256 LABELS all 1"
        ));
        client.line(&format!("TS.CREATE empty:{encoding} ENCODING {encoding} IGNORE 1 2 LABELS all 1"));
        for aggregator in AGGREGATORS.split(' ') {
            let key = format!("{encoding}:{aggregator}");
            client
                .line(&format!("TS.CREATE {key} RETENTION 9000000000 LABELS all 1 aggregator {aggregator}"));
            let reply =
                client.line(&format!("TS.CREATERULE {encoding} {key} AGGREGATION {aggregator} 1000000 7"));
            assert_eq!(reply, Reply::Text("OK".into()));
        }
    }
}

#[test]
#[ignore = "needs redis-8, redistimeseries.so"]
fn time_series_move_between_aikv_and_redis() {
    let [program, module] = ["redis-8", "redistimeseries.so"].map(reference);
    let (redis, aikv) =
        ((&program[..], &["--save", "", "--loadmodule", &module][..]), (AIKV, &["--save", ""][..]));
    for (from, to) in [(aikv, redis), (redis, aikv)] {
        let (mut source, seed) = (Session::start_with(from.0, from.1), test_seed());
        create_series(&mut source.client);
        fill(&mut source.client, seed, 0);
        assert_eq!(source.client.line("SAVE"), Reply::Text("OK".into()));
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(source.process.dir().join("dump.rdb"), dir.path().join("dump.rdb")).unwrap();
        let process = ServerProcess::start(to.0, dir.path(), to.1, Readiness::Logged);
        let mut target = process.connect();
        // After loading, the open buckets must continue to aggregate, and the chunks must accept samples both
        // at their end and in their middle.
        for first in [900_000, 5] {
            assert_eq!(
                difference(&mut source.client, &mut target, "TS.MRANGE - + LATEST WITHLABELS FILTER all=1"),
                None
            );
            for client in [&mut source.client, &mut target] {
                fill(client, seed, first);
                client.line(&format!("TS.MADD empty:compressed {first} 1 empty:uncompressed {first} 1"));
            }
        }
        for key in ["compressed", "uncompressed", "empty:compressed"] {
            let reply = target.try_call_raw(&["DUMP", key]).unwrap();
            let payload = &reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..reply.len() - 2];
            let restored = source.client.call(&[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"]);
            assert_eq!(restored, Reply::Text("OK".into()), "{key}");
        }
        assert_eq!(
            difference(&mut source.client, &mut target, "TS.MRANGE - + WITHLABELS FILTER all=1"),
            None
        );
    }
}
