//! `aikv backup` and `aikv backups`, and access to backups for `aikv restore` and `aikv import`.
//!
//! A backup is a directory with a unique name. It is complete if and only if it has a manifest, which is
//! written last and deleted first. A run can therefore be killed at any moment. The tool deletes only an
//! intact backup, or a directory that it has marked as incomplete.
//!
//! - `create`: fetches and checks the snapshots. `settings`: the ACL users and cluster-wide options.
//! - `manifest`: the names and the manifest. `catalog`: finds, verifies and expires stored backups.
//! - `store`: the interface to the storage, which `directory`, `s3` and `archive` implement.
//! - `credentials` and `http`: the keys and the HTTP client of `s3`.

mod archive;
pub(super) mod catalog;
mod create;
mod credentials;
mod directory;
mod http;
pub(super) mod list;
mod manifest;
mod s3;
pub(super) mod settings;
pub(super) mod store;

use super::command_line::{self, Endpoint, SERVER_HELP, flag, option, server_arg, text};
use super::{CommandResult, Failure, ToolResult, report};
use crate::loss::Loss;
use aikv::write_ignoring_errors;
use aikv_sys::clock::Clock;
use clap::{ArgMatches, Command, value_parser};
use create::{Job, Progress};
use jiff::{SignedDuration, Timestamp};
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

pub(super) use store::is_remote;

const DRAWS_PER_SECOND: u32 = 5;
/// Without a lock, an incomplete backup counts as abandoned this long after its timeout.
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_hours(24);

const S3_HELP: &str = "S3 uses AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN, AWS_REGION,\n\
    AWS_ENDPOINT_URL, AWS_S3_ADDRESSING_STYLE and AWS_CA_BUNDLE. Without keys, it uses the role of\n\
    an EKS pod or an ECS task. See docs/guides/backup.md.";
const EXAMPLES: &str = "\
Examples:
  aikv backup --to /backup/aikv --keep 14
  aikv backup db-1:6379 --to s3://bucket/aikv --user backup";

pub(crate) fn command() -> Command {
    let number = |name, value| option(name, value).value_parser(value_parser!(u32).range(1..));
    Command::new("backup")
        .about("Back up an AiKv, Redis or Valkey server or cluster")
        .arg(server_arg())
        .arg(
            option("to", "LOCATION")
                .value_parser(command_line::parse_location)
                .required(true)
                .help("A directory, s3://BUCKET/PREFIX, or - for a tar archive"),
        )
        .arg(number("keep", "N").help("Afterward, delete all but the newest N backups of this source"))
        .arg(
            option("name", "NAME")
                .value_parser(clap::builder::NonEmptyStringValueParser::new())
                .help("Identifies the source for --keep and restores [default: the ID that AiKv keeps]"),
        )
        .arg(number("timeout", "SECONDS").default_value("3600").help("Fail after this time"))
        .arg(flag("accept-loss").help("Succeed without the cluster's options, if the user may not read them"))
        .arg(flag("quiet").help("Print only warnings and errors"))
        .args(command_line::connection_args())
        .after_help(format!("{SERVER_HELP}\n{S3_HELP}\n\n{EXAMPLES}"))
}

/// Runs `aikv backup`.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let endpoint = command_line::endpoint(text(matches, "server"), matches)?;
    let (location, name) = (text(matches, "to").to_owned(), matches.get_one("name").cloned());
    let keep = matches.get_one::<u32>("keep").map(|count| *count as usize);
    let timeout_s = *matches.get_one::<u32>("timeout").expect("the option has a default");
    let loss = Loss::from_flag(matches.get_flag("accept-loss"));
    let progress = Arc::<Progress>::default();
    let counters = Arc::clone(&progress);
    let connect = move || Job::new(endpoint, name, keep.is_some(), counters);
    let is_quiet = matches.get_flag("quiet");
    let progress = Some(&*progress).filter(|_| !is_quiet);
    if location != "-" {
        let work = move || back_up_to_store(&connect()?, &location, keep, timeout_s, loss);
        let stored = supervise(timeout_s, progress, work)?;
        if !is_quiet {
            report(&stored.summary);
        }
    } else if keep.is_some() || io::stdout().is_terminal() {
        return Err(Failure::Usage(
            "--to - writes one archive. Redirect the output, and do not use --keep".to_owned(),
        ));
    } else {
        let summary = supervise(timeout_s, progress, move || {
            let backup = connect()?.run(&archive::Archive)?;
            archive::finish().map_err(|error| format!("Cannot write to standard output: {error}"))?;
            backup.check_options(loss)?;
            Ok(backup.manifest.summary("standard output"))
        })?;
        if !is_quiet {
            crate::progress(&summary);
        }
    }
    Ok(())
}

/// Backs up a server without a time limit, and returns the location of that one backup.
pub(crate) fn save(endpoint: &Endpoint, location: &str) -> ToolResult<String> {
    let (progress, location) = (Arc::<Progress>::default(), location.to_owned());
    let job = Job::new(endpoint.clone(), None, false, Arc::clone(&progress))?;
    // A rollback leaves the options as they are.
    let work = move || back_up_to_store(&job, &location, None, u32::MAX, Loss::Accept);
    let stored = supervise(u32::MAX, Some(&progress), work)?;
    report(&stored.summary);
    Ok(stored.location)
}

/// Returns the `source_id` that the backups of a server have.
pub(crate) fn source_of(endpoint: &Endpoint) -> ToolResult<String> {
    Ok(Job::new(endpoint.clone(), None, false, Arc::default())?.source().to_owned())
}

/// A backup that has just been written to a store.
struct Stored {
    location: String,
    summary: String,
}

fn now() -> Timestamp {
    Timestamp::from_microsecond(Clock::real().wall_us()).expect("the clock is before the year 10000")
}

/// Creates a backup, records it on the server, and applies the retention.
fn back_up_to_store(
    job: &Job,
    location: &str,
    keep: Option<usize>,
    timeout_s: u32,
    loss: Loss,
) -> ToolResult<Stored> {
    let store = store::open(location)?;
    let lock =
        store.lock(&manifest::source_tag(job.source())).map_err(|error| store.error("use", "", &error))?;
    let margin = ABANDONED_AFTER + SignedDuration::from_secs(timeout_s.into());
    let abandoned_before = if lock.is_some() { Timestamp::MAX } else { now() - margin };
    catalog::delete_abandoned(&*store, job.source(), abandoned_before)?;
    let backup = job.run(&*store)?;
    let location = store.describe(&backup.name);
    let summary = backup.manifest.summary(&location);
    backup.check_options(loss).map_err(|error| format!("{error}. {summary}"))?;
    let recorded = job.record();
    let deleted = keep.map_or(Ok(0), |keep| catalog::expire(&*store, &backup, keep));
    match recorded.and(deleted) {
        Ok(0) => Ok(Stored { location, summary }),
        Ok(count) => Ok(Stored { location, summary: format!("{summary}. Old backups deleted: {count}") }),
        Err(error) => Err(format!("{error}. The new backup is complete. {summary}")),
    }
}

/// Runs `work` on a thread, so that the timeout also ends a blocked system call, and draws the progress.
fn supervise<T: Send + 'static>(
    timeout_s: u32,
    progress: Option<&Progress>,
    work: impl FnOnce() -> ToolResult<T> + Send + 'static,
) -> ToolResult<T> {
    let (sender, receiver) = channel();
    let thread = std::thread::Builder::new().name("aikv-backup".to_owned());
    thread
        .spawn(move || drop(sender.send(work())))
        .map_err(|error| format!("Cannot start a thread: {error}"))?;
    let draw = |line: &str| {
        if progress.is_some() && io::stderr().is_terminal() {
            write_ignoring_errors(&mut io::stderr(), &format!("\r{line}\x1b[K"));
        }
    };
    let result = (0..timeout_s.saturating_mul(DRAWS_PER_SECOND)).find_map(|_| {
        draw(&progress.map(Progress::to_string).unwrap_or_default());
        match receiver.recv_timeout(Duration::from_secs(1) / DRAWS_PER_SECOND) {
            Err(RecvTimeoutError::Timeout) => None,
            received => Some(received.unwrap_or_else(|_| Err("The backup thread has crashed".to_owned()))),
        }
    });
    draw("");
    result.ok_or_else(|| {
        format!(
            "The backup timed out after {timeout_s} s. Check the server and the store, or raise --timeout"
        )
    })?
}
