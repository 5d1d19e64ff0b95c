//! `aikv switchover`: promotes a standby cluster after it has all writes of its source.
//!
//! The tool keeps no state, so a run can be interrupted and repeated. It never lets the source write again,
//! because a promotion by an earlier run may be on its way. See `docs/design/standby.md`.

use crate::backup::settings::{fetch_users, find_different_user};
use crate::command_line::{self, Endpoint, SERVER_HELP, flag, option, text};
use crate::connection::{Connection, Value};
use crate::consent::Consent;
use crate::layout::{Info, is_ha_mode};
use crate::transfer::cutover::{PAUSE_MS, check_sentinel};
use crate::transfer::reconnect::{Fault, elapsed_since};
use crate::transfer::room::{Eviction, Room};
use crate::{CommandResult, ToolResult, progress, report};
use aikv_sys::clock::boot_time_us;
use clap::{Arg, ArgMatches, Command};
use std::time::Duration;

const ALLOW_DIFFERENT_USERS: &str = "allow-different-users";
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Short, because no side takes writes in the meantime.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const AFTER_HELP: &str = "\
Name the service port of each cluster. A source in HA mode becomes the standby of the target, and connects
to the address of --to. A standalone AiKv, Redis or Valkey has its writes paused for a day instead.
The command is safe to interrupt and repeat.

Examples:
  aikv switchover east:6379 --to west:6379";

pub(crate) fn command() -> Command {
    Command::new("switchover")
        .about("Promote a standby cluster without losing a write of its source")
        .arg(Arg::new("source").value_name("SOURCE").required(true).help("The server that takes the writes"))
        .arg(option("to", "SERVER").required(true).help("Its standby cluster"))
        .arg(Consent::yes_arg())
        .arg(flag(ALLOW_DIFFERENT_USERS).help("Promote the standby even if its ACL users differ"))
        .arg(flag("allow-eviction").help("Promote the standby even if it must then evict keys"))
        .args(command_line::connection_args())
        .after_help(format!("{SERVER_HELP}\n{AFTER_HELP}"))
}

/// Runs the switchover that the command line describes.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let source = command_line::endpoint(text(matches, "source"), matches)?;
    let target = command_line::endpoint(text(matches, "to"), matches)?;
    let mut switchover = Switchover::open(source, target)?;
    let (source, target) = (switchover.source.info()?, switchover.target.info()?);
    // An earlier run may have lacked only the last check.
    let is_swapped = target.is_primary() && switchover.is_standby_of_target(&source);
    if !is_swapped {
        switchover.check(&source, &target)?;
        if !matches.get_flag(ALLOW_DIFFERENT_USERS) {
            switchover.check_users()?;
        }
        switchover.confirm(Consent::parse(matches))?;
        if !source.is_standby() {
            switchover.catch_up().map_err(|error| format!("{error}. Nothing was changed"))?;
        }
        switchover.check_room(&source, &target, Eviction::parse(matches))?;
        switchover.swap(&source).map_err(|error| switchover.describe_ways_on(&error))?;
    }
    Ok(switchover.finish()?)
}

/// The source or the target.
struct Side {
    endpoint: Endpoint,
    /// `None` after a failure. The next command connects again.
    connection: Option<Connection>,
}

impl Side {
    fn open(endpoint: Endpoint) -> ToolResult<Side> {
        let mut side = Side { endpoint, connection: None };
        if side.info()?.field("cluster_enabled") == "1" {
            return Err(format!(
                "{} is the node port of a cluster. In HA mode, name the service port. A sharded cluster has \
                 no standby, and moves with aikv import --follow",
                side.endpoint.address
            ));
        }
        Ok(side)
    }

    fn with_connection<T>(&mut self, work: impl FnOnce(&mut Connection) -> ToolResult<T>) -> ToolResult<T> {
        let mut connection = self.connection.take().map_or_else(|| self.endpoint.connect(), Ok)?;
        let result = work(&mut connection)?;
        self.connection = Some(connection);
        Ok(result)
    }

    fn info(&mut self) -> ToolResult<Info> {
        self.with_connection(Info::fetch)
    }

    fn poll(&mut self) -> Result<Info, Fault> {
        self.info().map_err(Fault::Temporary)
    }

    /// Like [`Side::poll`], but a majority has the writes that the result counts. A read waits for that.
    fn poll_committed(&mut self) -> Result<Info, Fault> {
        let fetch = |connection: &mut Connection| {
            connection.send_bytes(b"INFO\r\nDBSIZE\r\n")?;
            let replies = [connection.read_value()?, connection.read_value()?];
            let checked = connection.require_success(&[b"DBSIZE"], Value::Array(replies.into()))?;
            Ok(Info::from(checked.into_text()))
        };
        self.with_connection(fetch).map_err(Fault::Temporary)
    }

    /// Runs a command that changes the role. If the reply is lost, only the next INFO shows the outcome.
    fn change_role(&mut self, args: &[&[u8]]) -> Result<(), Fault> {
        match self.with_connection(|connection| connection.try_call(args)).map_err(Fault::Temporary)? {
            Value::Error(error) => Err(Fault::Permanent(format!(
                "{} rejected {}: {error}",
                self.endpoint.address,
                args[0].escape_ascii()
            ))),
            _ => Ok(()),
        }
    }

    fn redis_cli(&self, command: &str) -> String {
        self.endpoint.access.redis_cli(&self.endpoint.address, command)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceKind {
    /// Is demoted, and continues as the standby.
    HaCluster,
    /// Is paused.
    Standalone,
}

struct Switchover {
    source: Side,
    target: Side,
    kind: SourceKind,
}

impl Switchover {
    fn open(source: Endpoint, target: Endpoint) -> ToolResult<Switchover> {
        let (mut source, target) = (Side::open(source)?, Side::open(target)?);
        let info = source.info()?;
        let is_cluster = source.with_connection(|connection| is_ha_mode(connection, &info))?;
        let kind = if is_cluster { SourceKind::HaCluster } else { SourceKind::Standalone };
        Ok(Switchover { source, target, kind })
    }

    fn is_standby_of_target(&self, source: &Info) -> bool {
        let to = &self.target.endpoint.address;
        source.is_standby()
            && source.field("master_host").eq_ignore_ascii_case(&to.host)
            && source.number("master_port") == u64::from(to.port)
    }

    fn check(&self, source: &Info, target: &Info) -> ToolResult<()> {
        let (from, to) = (&self.source.endpoint.address, &self.target.endpoint.address);
        if !target.is_standby() {
            return Err(format!(
                "{to} is no standby cluster, so nothing was changed. If an earlier run has promoted it, \
                 point the clients there"
            ));
        }
        if source.is_standby() {
            // Only a demoted source, whose token the target can get, is worth the wait.
            demotion_token(source).map_err(Fault::into_reason)?;
            if self.is_standby_of_target(source) {
                return Ok(());
            }
            // Every standby gets the token, so the token does not show which one was chosen.
            let chosen = source.field("standby_source");
            let command = self.source.redis_cli(&format!("REPLICAOF {} {}", to.host, to.port));
            return Err(format!(
                "{from} is already a standby of {chosen}, which may take the writes. Nothing was changed. To \
                 promote {to} instead, first make sure that {chosen} takes no writes, and run:\n{command}"
            ));
        }
        if !source.is_primary() {
            return Err(format!("The source {from} is a replica. Name its primary"));
        }
        if target.field("standby_state") != "streaming" {
            return Err(format!(
                "The standby is in the state {}, so nothing was changed. See aikv status {to}",
                target.field("standby_state")
            ));
        }
        if source.end_of_history(target.field("standby_source_replid")).is_none() {
            return Err(format!(
                "{to} follows {}, which is not {from}. Nothing was changed",
                target.field("standby_source")
            ));
        }
        match self.kind {
            SourceKind::HaCluster if to.is_local() && !from.is_local() => {
                Err(format!("{from} cannot reach its new source at {to}. Name an address that it can reach"))
            }
            SourceKind::HaCluster => Ok(()),
            SourceKind::Standalone => check_sentinel(from, &self.source.endpoint.access),
        }
    }

    fn check_users(&mut self) -> ToolResult<()> {
        let [source, target] = [&mut self.source, &mut self.target].map(|it| it.with_connection(fetch_users));
        let obstacle = match source.and_then(|source| Ok(find_different_user(&source, &target?))) {
            Ok(None) => return Ok(()),
            Ok(Some(name)) => format!("The user '{name}' differs. Correct the standby with ACL SETUSER"),
            Err(error) => format!("Cannot compare the users: {error}. Use a user with +acl|list"),
        };
        Err(format!("{obstacle}, or pass --{ALLOW_DIFFERENT_USERS}. Nothing was changed"))
    }

    /// A standby ignores its `maxmemory`, which applies from the promotion on.
    fn check_room(&mut self, source: &Info, target: &Info, eviction: Eviction) -> ToolResult<()> {
        // A cache that is full on the source is as full on a target with the same limit.
        let is_full_cache = source.number("evicted_keys") > 0
            && (1..=target.number("maxmemory")).contains(&source.number("maxmemory"));
        let eviction = if is_full_cache { Eviction::Allow } else { eviction };
        let result = self.target.with_connection(Room::fetch).and_then(|room| room.check_imported(eviction));
        result.map_err(|error| format!("{error}. Nothing was changed"))
    }

    fn confirm(&self, consent: Consent) -> ToolResult<()> {
        let (from, to) = (&self.source.endpoint.address, &self.target.endpoint.address);
        consent.confirm(&match self.kind {
            SourceKind::HaCluster => format!("Make {from} a read-only standby, and promote {to}?"),
            SourceKind::Standalone => format!("Pause the writes of {from} for a day, and promote {to}?"),
        })
    }

    /// Proves that the link is alive while the source still takes writes.
    fn catch_up(&mut self) -> ToolResult<()> {
        let source = self.source.info()?;
        poll(|| require_writes_of(&source, &self.target.poll_committed()?))
    }

    /// Stops the writes of the source, and promotes the target once it has them all.
    fn swap(&mut self, source: &Info) -> ToolResult<()> {
        let to = self.target.endpoint.address.clone();
        progress(&format!("Stopping the writes of {}", self.source.endpoint.address));
        let mut paused = None;
        if self.kind == SourceKind::Standalone {
            self.source.with_connection(|it| it.call(&[b"CLIENT", b"PAUSE", PAUSE_MS, b"WRITE"]))?;
            paused = Some(self.source.info()?);
        } else if !source.is_standby()
            && let Err(Fault::Permanent(refusal)) =
                self.source.change_role(&[b"REPLICAOF", to.host.as_bytes(), to.port.to_string().as_bytes()])
        {
            return Err(refusal);
        }
        poll(|| {
            let target = self.target.poll_committed()?;
            if target.is_primary() {
                return Ok(());
            }
            // The source is read last, because an operator may have let it write again.
            let source = self.source.poll()?;
            match &paused {
                Some(paused) => require_pause(paused, &source).and(require_writes_of(paused, &target))?,
                None if demotion_token(&source)? == target.field("standby_source_token") => {}
                None => return Err(lacks_writes(&target)),
            }
            self.target.change_role(&[b"REPLICAOF", b"NO", b"ONE"])
        })
    }

    fn describe_ways_on(&self, error: &str) -> String {
        let (from, to) = (&self.source.endpoint.address, &self.target.endpoint.address);
        let resume = self.source.redis_cli(match self.kind {
            SourceKind::HaCluster => "REPLICAOF NO ONE",
            SourceKind::Standalone => "CLIENT UNPAUSE",
        });
        format!(
            "{error}\nBoth sides may refuse writes now. To finish the switchover, repeat this command. To \
             stay with {from}, first check that ROLE on {to} replies slave, and then run:\n{resume}"
        )
    }

    /// Prints the next steps, and waits until a demoted source follows the target.
    fn finish(&mut self) -> ToolResult<()> {
        let (from, to) = (self.source.endpoint.address.clone(), self.target.endpoint.address.clone());
        report(&format!("{to} takes the writes now. Point the clients at it."));
        if self.kind == SourceKind::Standalone {
            report(&format!(
                "Then stop and disable {from}, with its replicas and Sentinels. Its restart lifts the pause, \
                 and so does the end of the 24 hours. Later writes there are not copied."
            ));
            return Ok(());
        }
        let follows = || match self.source.poll()?.field("standby_state") {
            "streaming" => Ok(()),
            state @ ("needs_copy" | "halted") => Err(Fault::Permanent(format!("Its state is {state}"))),
            state => Err(Fault::Temporary(format!("Its state is {state}"))),
        };
        poll(follows).map_err(|error| {
            format!(
                "{from} does not follow {to} yet. {error}. Check its masterauth, and see aikv status {from}"
            )
        })?;
        report(&format!("{from} is its standby, and is streaming."));
        Ok(())
    }
}

/// Repeats `attempt` while its fault is temporary, for at most [`STEP_TIMEOUT`].
fn poll(mut attempt: impl FnMut() -> Result<(), Fault>) -> ToolResult<()> {
    let start_us = boot_time_us();
    loop {
        match attempt() {
            Err(Fault::Temporary(_)) if elapsed_since(start_us) < STEP_TIMEOUT => {}
            result => return result.map_err(Fault::into_reason),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn demotion_token(source: &Info) -> Result<&str, Fault> {
    match source.field("standby_token") {
        "" if source.is_standby() => Err(Fault::Permanent(format!(
            "The source is itself a copy of {}, and takes no writes",
            source.field("standby_source")
        ))),
        "" => Err(Fault::Permanent("The source still takes writes".to_owned())),
        token => Ok(token),
    }
}

fn lacks_writes(target: &Info) -> Fault {
    Fault::Temporary(format!(
        "The standby has not got the last writes of the source within {} seconds. Its state is {}",
        STEP_TIMEOUT.as_secs(),
        target.field("standby_state")
    ))
}

/// Fails unless the target has all writes that the source had made at the time of its INFO.
fn require_writes_of(source: &Info, target: &Info) -> Result<(), Fault> {
    let has_all = target.field("standby_source_replid") == source.field("master_replid")
        && target.number("slave_repl_offset") >= source.repl_offset();
    if has_all { Ok(()) } else { Err(lacks_writes(target)) }
}

fn require_pause(paused: &Info, now: &Info) -> Result<(), Fault> {
    if now.is_still_paused(paused) {
        return Ok(());
    }
    Err(Fault::Permanent("The source takes writes in spite of the pause".to_owned()))
}
