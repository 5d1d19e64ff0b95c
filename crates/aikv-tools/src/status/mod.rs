//! `aikv status`: reports the health of a server or cluster, and lists its problems. The tool has no
//! thresholds of its own. See `docs/design/procedures.md`.
//!
//! - `survey`: queries the servers. `groups`: parses CLUSTER RAFT.
//! - `assess`: derives the verdict. `render`: the report for a person.

mod assess;
pub(crate) mod groups;
mod render;
mod survey;

use crate::command_line::{self, Endpoint, SERVER_HELP, flag, option, server_arg, text};
use crate::{CommandResult, Failure, ToolResult, progress, report};
use aikv_sys::clock::boot_time_us;
use assess::{Goal, Judge, Status};
use clap::{ArgMatches, Command, value_parser};
use std::time::Duration;
use survey::{Survey, SurveyError};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The time that a member has to reply. Without `--wait`, it has the same time to catch up.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Applies where the cluster's view cannot replace a reply.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

const AFTER_HELP: &str = "\
Exits with 0 if the server is healthy, and every member is online and has caught up. Warnings do not count,
but a broken link between nodes does, and so does a primary that does not answer while other nodes do.
With --wait, each shard that has slots and replicas must also tolerate a failure. In a rolling restart, use
--wait before and after each node, the leader last. An ACL user needs +info +cluster|raft.
A standby that is behind or has stopped, and a missing replica, also fail the command, except with --wait.

Examples:
  aikv status
  aikv status db-1:6379 --wait 300
  aikv status west:6379 --wait-standby 3600";

pub(crate) fn command() -> Command {
    let [wait, wait_standby] =
        ["wait", "wait-standby"].map(|name| option(name, "SECONDS").value_parser(value_parser!(u32)));
    Command::new("status")
        .about("Say whether a server or cluster is well, and what is not")
        .arg(server_arg())
        .arg(wait.help("Wait until every member answers directly, is ready and has caught up"))
        .arg(
            wait_standby
                .conflicts_with("wait")
                .help("Wait until this standby cluster is streaming, and has no problem"),
        )
        .arg(flag("json").help("Print JSON, with full IDs, versions and process IDs"))
        .args(command_line::connection_args())
        .after_help(format!("{SERVER_HELP}\n{AFTER_HELP}"))
}

/// Runs `aikv status`.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let server = command_line::endpoint(text(matches, "server"), matches)?;
    let limit = |name| matches.get_one::<u32>(name).map(|seconds| Duration::from_secs((*seconds).into()));
    let status = match (limit("wait"), limit("wait-standby")) {
        (Some(limit), _) => wait(&server, Goal::Restart, limit)?,
        (None, Some(limit)) => wait(&server, Goal::Streaming, limit)?,
        (None, None) => check(&server)?,
    };
    if matches.get_flag("json") {
        report(&serde_json::to_string_pretty(&status).expect("the status is serializable"));
    } else {
        report(&render::render(&status));
    }
    if status.problems.is_empty() { Ok(()) } else { Err(Failure::Reported) }
}

fn now() -> Duration {
    Duration::from_micros(boot_time_us())
}

/// Repeats the survey only for a member that is behind, which under load is the normal state for a moment.
fn check(server: &Endpoint) -> ToolResult<Status> {
    let (mut judge, mut deadline) = (Judge::new(Goal::Health), None);
    loop {
        let survey = Survey::take(server, SHORT_TIMEOUT).map_err(SurveyError::into_reason)?;
        let status = judge.assess(&survey);
        if !status.is_only_behind || now() >= *deadline.get_or_insert(now() + SHORT_TIMEOUT) {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the first status without a problem, or the last one within `limit`.
fn wait(server: &Endpoint, goal: Goal, limit: Duration) -> ToolResult<Status> {
    let mut judge = Judge::new(goal);
    let (deadline, mut next_progress) = (now() + limit, now() + PROGRESS_INTERVAL);
    loop {
        let timeout = deadline.saturating_sub(now()).clamp(SHORT_TIMEOUT, LONG_TIMEOUT);
        let reason = match Survey::take(server, timeout).map(|survey| judge.assess(&survey)) {
            Ok(status) if status.problems.is_empty() || now() >= deadline => return Ok(status),
            Ok(status) if goal == Goal::Streaming && !status.can_start_streaming() => return Ok(status),
            Ok(status) => status.problems[0].to_string(),
            Err(SurveyError::Temporary(reason)) if now() < deadline => reason,
            Err(error) => return Err(error.into_reason()),
        };
        if now() >= next_progress {
            next_progress = now() + PROGRESS_INTERVAL;
            progress(&format!("Waiting: {reason}"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
