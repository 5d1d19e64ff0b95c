//! Differential tests against RediSearch 2.10, with random writes and queries on hashes and JSON documents.
//!
//! Results are compared as sets unless the query fixes their order.

mod generator;

use super::{Session, format_command, from_env};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Reply, reference};
use generator::{Command, Comparison, Generator, Index, KEYS, words};

/// Returns true if two replies are equal, apart from the rounding of numbers and the error codes of 8.8.
fn is_equivalent(theirs: &Reply, ours: &Reply) -> bool {
    match (theirs, ours) {
        (Reply::Array(a), Reply::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_equivalent(a, b))
        }
        (Reply::Text(a), Reply::Text(b)) if a != b => match (a.parse::<f64>(), b.parse::<f64>()) {
            (Ok(a), Ok(b)) => (a - b).abs() <= 1e-6 * a.abs().max(1.0),
            _ => false,
        },
        (Reply::Error(a), Reply::Error(b)) if a != b && b.starts_with("SEARCH_") => {
            b.split_once(' ').is_some_and(|(_, message)| message == a)
        }
        _ => theirs == ours,
    }
}

/// Sorts groups of `width` elements by their first element.
fn sort_chunks(items: &mut [Reply], width: usize) {
    let mut chunks: Vec<Vec<Reply>> = items.chunks(width).map(<[_]>::to_vec).collect();
    chunks.sort_by_cached_key(|chunk| format!("{:?}", chunk[0]));
    items.clone_from_slice(&chunks.concat());
}

fn call(session: &mut Session, command: &Command) -> Reply {
    let reply = session.client.try_call(&command.request.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let reply = reply
        .unwrap_or_else(|| panic!("no reply to {}\n{}", format_command(&command.request), session.log()));
    let Reply::Array(mut items) = reply else { return reply };
    match command.comparison {
        Comparison::InOrder => {}
        Comparison::AsSet => sort_chunks(&mut items, 1),
        Comparison::Rows(width) => sort_chunks(&mut items[1..], width),
        Comparison::AllFields => {
            for item in &mut items {
                if let Reply::Array(fields) = item {
                    sort_chunks(fields, 2);
                }
            }
        }
    }
    Reply::Array(items)
}

/// Both servers, with the two empty indexes.
struct Servers {
    redis: Session,
    aikv: Session,
    differences: Vec<String>,
}

impl Servers {
    fn start() -> Servers {
        let [program, json, search] = ["redis-8", "rejson.so", "redisearch.so"].map(reference);
        let modules = ["--loadmodule", &json, "--loadmodule", &search, "TIMEOUT", "0"];
        let mut servers = Servers {
            redis: Session::start_with(&program, &modules),
            // RediSearch 2.10 belongs to Redis 7.4, and some defaults follow the announced version.
            aikv: Session::start_with(AIKV, &["--announce-redis-version", "7.4.0"]),
            differences: Vec::new(),
        };
        // Only a listpack keeps the fields of a hash in order.
        servers.compare(words("CONFIG SET hash-max-listpack-value 1000").into());
        for index in [Index::Hash, Index::Json] {
            servers.compare(index.create().into());
        }
        servers
    }

    fn compare(&mut self, command: Command) {
        let (theirs, ours) = (call(&mut self.redis, &command), call(&mut self.aikv, &command));
        if !is_equivalent(&theirs, &ours) {
            let request = format_command(&command.request);
            self.differences.push(format!("{request}\n redis: {theirs:?}\n aikv:  {ours:?}"));
        }
    }

    #[track_caller]
    fn assert_no_differences(mut self) {
        // The shortest examples are the easiest to examine.
        self.differences.sort_by_key(String::len);
        let count = self.differences.len();
        assert!(count == 0, "{count} differences:\n{}", self.differences[..count.min(20)].join("\n"));
    }
}

fn command_count() -> u64 {
    from_env("AIKV_DIFF_COMMANDS").unwrap_or(5000)
}

#[test]
#[ignore = "needs redis-8, rejson.so, redisearch.so"]
fn search_commands_match_redisearch() {
    let mut servers = Servers::start();
    let mut generator = Generator::new(Rng::from_seed(test_seed()));
    // RediSearch replies differently while the suggestion dictionary does not exist.
    servers.compare(words("FT.SUGADD names first 1").into());
    for _ in 0..command_count() {
        servers.compare(match generator.rng.below(20) {
            0..6 => generator.write(),
            6 => generator.suggestion(),
            7..10 => generator.aggregate(),
            _ => generator.search(),
        });
    }
    servers.assert_no_differences();
}

/// No document is replaced, because RediSearch counts the old version in its scores until its garbage
/// collector runs.
#[test]
#[ignore = "needs redis-8, rejson.so, redisearch.so"]
fn text_scores_match_redisearch() {
    let mut servers = Servers::start();
    let mut generator = Generator::new(Rng::from_seed(test_seed()));
    generator.has_vectors = false;
    for number in 0..KEYS {
        for index in [Index::Hash, Index::Json] {
            servers.compare(generator.document(index, number).into());
        }
    }
    for _ in 0..command_count() / 5 {
        servers.compare(generator.scored_search());
    }
    servers.assert_no_differences();
}
