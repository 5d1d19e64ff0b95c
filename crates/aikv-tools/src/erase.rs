//! `aikv erase`: removes deleted data from the files of a server and its replicas, or of a whole cluster.
//! Each server does its part in `ERASURE START`. The tool ensures that all have the deletions before that.

use crate::command_line::{self, Endpoint, SERVER_HELP, option, server_arg, text};
use crate::connection::{Address, Connection};
use crate::consent::{Consent, DRY_RUN_RESULT};
use crate::layout::Info;
use crate::status::groups::{self, Group};
use crate::{CommandResult, ToolResult, count, progress, report, warn};
use aikv_sys::clock::boot_time_us;
use clap::{ArgAction, ArgMatches, Command, value_parser};
use std::collections::BTreeMap;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_POLLS: u64 = 25;

const AFTER_HELP: &str = "\
Delete the keys first. Exits with 1 while a member, replica or standby is not erased, or while files remain
that a server has moved aside. An ACL user needs +erasure +info +cluster|raft +config|get.

Examples:
  aikv erase db-1:6379 --dry-run
  aikv erase east:6379 --standby west:6379";

pub(crate) fn command() -> Command {
    let timeout = option("timeout", "SECONDS").value_parser(value_parser!(u64)).default_value("3600");
    Command::new("erase")
        .about("Remove deleted data from the disks of a server and its replicas, or of a cluster")
        .arg(server_arg())
        .arg(option("standby", "ADDRESS").action(ArgAction::Append).help("Also erase this standby cluster"))
        .arg(timeout.help("Time that a server has to catch up, and again to finish"))
        .args([Consent::yes_arg(), Consent::dry_run_arg()])
        .args(command_line::connection_args())
        .after_help(format!("{SERVER_HELP}\n{AFTER_HELP}"))
}

/// A server to erase. The connection is closed between the steps, because the question can take long.
struct Target {
    endpoint: Endpoint,
    info: Info,
    /// The shards in which the server has a data member or a witness.
    shards: Vec<String>,
}

#[derive(Default)]
struct Eraser {
    /// A replica follows its primary.
    targets: Vec<Target>,
    /// The reasons why the erasure is incomplete.
    problems: Vec<String>,
    is_missing_node: bool,
    timeout: Duration,
}

/// Runs `aikv erase`.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let consent = Consent::parse(matches);
    let timeout = Duration::from_secs(*matches.get_one::<u64>("timeout").expect("the option has a default"));
    let mut eraser = Eraser { timeout, ..Eraser::default() };
    eraser.add_all(&command_line::endpoint(text(matches, "server"), matches)?)?;
    for standby in matches.get_many::<String>("standby").into_iter().flatten() {
        eraser.add_standby(&command_line::endpoint(standby, matches)?)?;
    }
    eraser.check_unnamed_servers();
    report("These servers will rewrite their logs, dumps and disk tiers, and delete their history:");
    for Target { endpoint, info, .. } in &eraser.targets {
        let history = count(info.number("history_generations"), "old log");
        report(&format!("  {} ({history})", endpoint.address));
    }
    report("Afterward, aikv undo cannot bring back anything that was deleted or overwritten until now.");
    for problem in &eraser.problems {
        warn(problem);
    }
    if consent == Consent::DryRun {
        eraser.list_files();
        report(DRY_RUN_RESULT);
        return Ok(());
    }
    consent.confirm("Erase?")?;
    eraser.erase()?;
    eraser.list_files();
    report(
        "Backups, the recovered data that an undo has kept, and disconnected replicas are unchanged. Search \
         them with aikv inspect --contains TEXT.",
    );
    if eraser.problems.is_empty() {
        return Ok(());
    }
    Err(format!("The erasure is incomplete:\n  {}", eraser.problems.join("\n  ")).into())
}

fn fetch_info(server: &mut Connection) -> ToolResult<Info> {
    Ok(server.call(&[b"INFO", b"default", b"raft"])?.into_text().into())
}

fn fetch_status(server: &mut Connection) -> ToolResult<Info> {
    Ok(server.call(&[b"ERASURE", b"STATUS"])?.into_text().into())
}

fn fetch_shards(server: &mut Connection) -> ToolResult<Vec<Group>> {
    let reply = server.call(&[b"CLUSTER", b"RAFT"])?.into_text();
    Ok(groups::parse_reply_of(server, &reply).into_iter().filter(Group::is_shard).collect())
}

impl Eraser {
    /// Adds the named server or all nodes of its cluster, and their replicas.
    fn add_all(&mut self, named: &Endpoint) -> ToolResult<()> {
        let mut server = named.connect()?;
        if fetch_info(&mut server)?.field("raft_node_id").is_empty() {
            return self.add(named.clone(), Vec::new(), &|_| true);
        }
        let shards = fetch_shards(&mut server)?;
        if shards.is_empty() || shards.iter().any(|shard| shard.waiting_for.is_some()) {
            return Err(format!("A shard of {} does not serve. See aikv status", named.address));
        }
        for node in shards.iter().flat_map(Group::data_members) {
            let own = shards.iter().filter(|shard| shard.members.iter().any(|it| it.node_id == node.node_id));
            let names = own.map(|shard| shard.name.clone()).collect();
            self.add_listed(named, &node.address, names, &|info| info.field("raft_node_id") == node.node_id);
        }
        Ok(())
    }

    /// Adds a server that `lister` has listed. A failure does not keep the others from being erased.
    fn add_listed(&mut self, lister: &Endpoint, address: &str, shards: Vec<String>, is_meant: &IsMeant<'_>) {
        let is_node = !shards.is_empty();
        let added = Address::parse(address).ok_or("The address is invalid".to_owned()).and_then(|address| {
            self.add(Endpoint { address, access: lister.access.clone() }, shards, is_meant)
        });
        self.is_missing_node |= is_node && added.is_err();
        self.problems.extend(added.err().map(|reason| format!("{address} is not erased: {reason}")));
    }

    fn add(&mut self, endpoint: Endpoint, shards: Vec<String>, is_meant: &IsMeant<'_>) -> ToolResult<()> {
        let mut server = endpoint.connect()?;
        let (info, status) = (fetch_info(&mut server)?, fetch_status(&mut server)?);
        if !is_meant(&info) {
            return Err("The server at that address has other data, or is still copying".to_owned());
        }
        if self.targets.iter().any(|known| known.info.field("run_id") == info.field("run_id")) {
            return Ok(());
        }
        let found = status.values("replica").count() as u64 + info.number("connected_standbys");
        if info.is_primary() && server.option("expected-replicas")?.parse().is_ok_and(|n: u64| found < n) {
            self.problems.push(format!("A replica or standby of {} is not connected", endpoint.address));
        }
        self.targets.push(Target { endpoint: endpoint.clone(), info: info.clone(), shards });
        let is_replica = |other: &Info| other.end_of_history(info.field("master_replid")).is_some();
        for replica in status.values("replica") {
            self.add_listed(&endpoint, replica, Vec::new(), &is_replica);
        }
        Ok(())
    }

    fn add_standby(&mut self, standby: &Endpoint) -> ToolResult<()> {
        let known = self.targets.len();
        self.add_all(standby)?;
        let (sources, added) = self.targets.split_at(known);
        if added.iter().any(|node| sources.iter().any(|source| node.is_standby_of(source))) {
            return Ok(());
        }
        Err(format!("{} is not a streaming standby of these servers. See aikv status", standby.address))
    }

    /// The tool sends the password to no other region, and erases no primary, unless the operator names it.
    fn check_unnamed_servers(&mut self) {
        let count_standbys =
            |source: &Target| self.targets.iter().filter(|it| it.is_standby_of(source)).count() as u64;
        for source in
            self.targets.iter().filter(|it| it.info.number("connected_standbys") > count_standbys(it))
        {
            let address = &source.endpoint.address;
            self.problems.push(format!("A standby of {address} is not erased. Name it with --standby"));
        }
        let Some(Target { info, shards, .. }) = self.targets.first() else { return };
        let primary = info.primary_address().filter(|_| shards.is_empty()).map(|it| it.to_string());
        if let Some(source) = primary.or(info.is_standby().then(|| info.field("standby_source").to_owned())) {
            self.problems.push(format!("The server follows {source}, which is not erased. Name that server"));
        }
    }

    fn erase(&mut self) -> ToolResult<()> {
        let (mut indexes, mut infos, start_us) = (BTreeMap::<String, u64>::new(), Vec::new(), boot_time_us());
        for target in &self.targets {
            if !target.info.field("standby_state").is_empty() {
                self.wait(target, |server| {
                    // The leader of a standby must have the source's writes up to the start.
                    let (elapsed_ms, info) = ((boot_time_us() - start_us) / 1000, fetch_info(server)?);
                    let is_current =
                        info.field("standby_copy_age_ms").parse().is_ok_and(|ms: u64| ms < elapsed_ms);
                    Ok((!is_current).then(catching_up))
                })?;
            }
            let mut server = target.endpoint.connect()?;
            let status = fetch_status(&mut server)?;
            for shard in &target.shards {
                let index = indexes.entry(shard.clone()).or_default();
                *index = status.number(&format!("commit_index_{shard}")).max(*index);
            }
            infos.push(fetch_info(&mut server)?);
        }
        let start = |target: &Target| {
            self.wait(target, |server| Ok(target.is_behind(server, &indexes, &infos)?.then(catching_up)))?;
            target.endpoint.connect()?.call(&[b"ERASURE", b"START"])
        };
        let (starts, mut problems) = (Vec::from_iter(self.targets.iter().map(start)), Vec::new());
        // A witness keeps the entries of a member that is down, so waiting for the witness is then pointless.
        let has_all_nodes = !self.is_missing_node && starts.iter().all(Result::is_ok);
        for (target, started) in self.targets.iter().zip(starts) {
            let finished = started.and_then(|_| {
                self.wait(target, |server| {
                    let status = fetch_status(server)?;
                    let is_erased =
                        |shard: &String| status.number(&format!("erased_index_{shard}")) >= indexes[shard];
                    match status.field("state").split_once(' ') {
                        Some(("running", step)) => Ok(Some(step.to_owned())),
                        Some(("failed", reason)) => Err(reason.to_owned()),
                        _ if status.field("state") != "done" => Err("The server has restarted".to_owned()),
                        _ if target.shards.iter().all(is_erased) => Ok(None),
                        _ if has_all_nodes && problems.is_empty() => Ok(Some(WITNESS_WAITS.to_owned())),
                        _ => Err(format!("The node is {WITNESS_WAITS}")),
                    }
                })
            });
            match finished {
                Ok(()) => report(&format!("Erased {}", target.endpoint.address)),
                Err(reason) => problems.push(format!("{} is not erased: {reason}", target.endpoint.address)),
            }
        }
        self.problems.extend(problems);
        Ok(())
    }

    /// Repeats `poll` while it returns a reason to wait.
    fn wait(
        &self,
        target: &Target,
        poll: impl Fn(&mut Connection) -> ToolResult<Option<String>>,
    ) -> ToolResult<()> {
        let (mut server, start_us, mut polls) = (target.endpoint.connect()?, boot_time_us(), 0_u64);
        while let Some(reason) = poll(&mut server)? {
            polls += 1;
            if Duration::from_micros(boot_time_us() - start_us) > self.timeout {
                return Err(format!("--timeout has passed, and {} is {reason}", server.address()));
            } else if polls.is_multiple_of(PROGRESS_POLLS) {
                progress(&format!("Waiting: {} is {reason}", server.address()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn list_files(&mut self) {
        let mut files = 0;
        for Target { endpoint, .. } in &self.targets {
            let status = endpoint.connect().and_then(|mut server| fetch_status(&mut server));
            self.problems.extend(status.as_ref().err().cloned());
            for file in status.iter().flat_map(|status| status.values("file")) {
                report(&format!("Not erased, on {}: {file}", endpoint.address));
                files += 1;
            }
        }
        if files > 0 {
            let advice = "may be the last copy of some writes. Delete what you do not need, and repeat this";
            self.problems.push(format!("The {} above {advice}", count(files, "file")));
        }
    }
}

/// Tests the INFO of a listed server, because its address can lead to another one.
type IsMeant<'a> = dyn Fn(&Info) -> bool + 'a;

const WITNESS_WAITS: &str = "keeping a witness's log until every data member is erased";

fn catching_up() -> String {
    "catching up".to_owned()
}

impl Target {
    /// Returns true only for the leader of a standby cluster.
    fn is_standby_of(&self, source: &Target) -> bool {
        self.info.field("standby_state") == "streaming"
            && self.info.field("standby_source_replid") == source.info.field("master_replid")
    }

    /// Returns true until the server has the writes in the others' `infos`, and the entries up to `indexes`.
    fn is_behind(
        &self,
        server: &mut Connection,
        indexes: &BTreeMap<String, u64>,
        infos: &[Info],
    ) -> ToolResult<bool> {
        let own = fetch_info(server)?;
        let reached = |other: &Info| own.end_of_history(other.field("master_replid"));
        let is_behind = infos.iter().any(|other| reached(other).is_some_and(|end| end < other.repl_offset()));
        if is_behind || self.shards.is_empty() {
            return Ok(is_behind);
        }
        Ok(fetch_shards(server)?.iter().any(|shard| {
            let mut own = shard.members.iter().filter(|it| it.node_id == self.info.field("raft_node_id"));
            own.any(|member| Some(&member.commit_index) < indexes.get(&shard.name))
        }))
    }
}
