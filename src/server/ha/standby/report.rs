//! The state of a standby as its leader reports it, in INFO and in the warnings.

use crate::cluster::ha::standby::{Position, StandbyState, Token};
use crate::cluster::ha::standby_link::Stop;
use crate::server::Server;
use aikv_metrics::health::{Warning, WarningKind};
use aikv_persistence::replication::PrimaryLink;

pub(in crate::server) struct StandbyReport<'a> {
    /// The value of `standby_state`.
    pub state: &'static str,
    /// `None` without a complete copy. Only a lower bound if the position is undated.
    pub age_ms: Option<u64>,
    /// The position that the leader has reached, which may not have committed yet.
    pub position: Option<&'a Position>,
    /// The token of a demoted source, once all its writes have committed here.
    pub source_token: Option<Token>,
}

impl Server {
    /// Returns `None` unless this node leads a standby.
    pub(in crate::server) fn standby_report(&self) -> Option<StandbyReport<'_>> {
        let standby = &self.cluster.primary_term().filter(|_| self.lifecycle.is_standby())?.standby;
        let (link, position) = (standby.connection.as_ref(), standby.position.as_ref());
        let is_committed = self.repl_stream.durable_offset() >= standby.drained_at;
        let source_token = position.and_then(|position| position.source_token).filter(|_| is_committed);
        let state = match standby.stop {
            Some(Stop::NeedsCopy) => "needs_copy",
            Some(Stop::Halted(_)) => "halted",
            None if link.is_some_and(PrimaryLink::is_syncing) => "copying",
            None if source_token.is_some() => "drained",
            None if link.is_some_and(PrimaryLink::is_up) => "streaming",
            None => "connecting",
        };
        Some(StandbyReport {
            state,
            age_ms: position.map(|at| self.time.now.wall_ms.saturating_sub(at.as_of_ms).max(0) as u64),
            position,
            source_token: source_token.filter(|_| state == "drained"),
        })
    }

    pub(in crate::server) fn standby_warnings(&self) -> Vec<Warning> {
        let Some(StandbyReport { state, age_ms, position, .. }) = self.standby_report() else {
            return Vec::new();
        };
        let problem = match age_ms.map(|ms| ms / 1000) {
            None => Some("has no complete copy of its source".to_owned()),
            Some(age_s) if age_s >= u64::from(self.config.repl_timeout) => {
                let bound = if position.is_some_and(|at| at.is_undated) { " or more" } else { "" };
                Some(format!("is missing its source's writes of the last {age_s} seconds{bound}"))
            }
            Some(_) => None,
        };
        let behind = problem.map(|problem| {
            let text =
                format!("this standby {problem} (state {state}); check the link and the leader's server log");
            WarningKind::StandbyBehind.warn(text)
        });
        let stop = self.cluster.primary_term().and_then(|primary| primary.standby.stop.as_ref());
        let stopped =
            stop.map(|it| WarningKind::StandbyStopped.warn(describe_stop(it, self.cluster.standby_state())));
        behind.into_iter().chain(stopped).chain(self.users_warning()).collect()
    }
}

pub(super) fn describe_stop(stop: &Stop, state: &StandbyState) -> String {
    let standby = state.standby.as_ref().expect("only a standby has a link");
    let command = format!("REPLICAOF {} {}", standby.host.escape_debug(), standby.port);
    match stop {
        Stop::NeedsCopy => format!(
            "this standby has stopped, because its source offers only a full copy, which would delete the \
             data here; check the source, keep this data with aikv backup, and run {command} REPLACE"
        ),
        Stop::Halted(cause) => {
            let option = if standby.must_replace { " REPLACE" } else { "" };
            format!("this standby has stopped, because {cause}, and run {command}{option}")
        }
    }
}
