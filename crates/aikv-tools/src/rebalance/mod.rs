//! `aikv rebalance`: spreads the slots of a cluster evenly over its shards, with atomic slot migration.
//!
//! The tool keeps no state. The cluster completes a migration without it, and each run plans from the current
//! owners of the slots. A run can therefore be interrupted and repeated at any time.

mod cluster;
mod plan;

use super::backup::settings::find_different_user;
use super::command_line::{self, SERVER_HELP, flag, option, text};
use super::connection::Address;
use super::layout::{Layout, Node, Primary};
use super::{CommandResult, ToolResult, count, progress, report, warn};
use aikv_persistence::progress_bar::ProgressBar;
use aikv_sys::util::hash_slot::SLOTS;
use clap::{Arg, ArgAction, ArgMatches, Command};
use cluster::{Cluster, MigrationEnd};
use plan::{Move, Shard};
use std::collections::BTreeSet;
use std::net::ToSocketAddrs;

const ALLOW_DIFFERENT_USERS: &str = "allow-different-users";
const AFTER_HELP: &str = "\
The command is safe to interrupt and repeat.

Examples:
  aikv rebalance db-1:7000 --dry-run
  aikv rebalance db-1:7000 --drain db-4:7000";

pub(crate) fn command() -> Command {
    let drain = option("drain", "NODE").action(ArgAction::Append);
    Command::new("rebalance")
        .about("Spread the slots of a cluster evenly over its shards")
        .arg(Arg::new("server").value_name("SERVER").required(true).help("Any node of the cluster"))
        .arg(drain.help("Leave no slots on this node's shard. NODE is HOST:PORT, its ID or the shard's ID"))
        .arg(flag("dry-run").help("Print the moves, and change nothing"))
        .arg(flag(ALLOW_DIFFERENT_USERS).help("Fill a new shard even if its ACL users differ"))
        .args(command_line::connection_args())
        .after_help(format!("{SERVER_HELP}\n{AFTER_HELP}"))
}

/// Runs the rebalancing that the command line describes.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let seed = command_line::endpoint(text(matches, "server"), matches)?;
    let mut cluster = Cluster::connect(&seed.address, seed.access)?;
    cluster.wait_until_stable()?;
    let layout = cluster.layout().clone();
    let names = matches.get_many::<String>("drain").into_iter().flatten();
    let drained = names.map(|name| find_shard(&mut cluster, name)).collect::<ToolResult<Vec<_>>>()?;
    let moves = plan_moves(&layout, &drained)?;
    check_users(&mut cluster, &layout, &moves, matches.get_flag(ALLOW_DIFFERENT_USERS))?;
    let total: usize = moves.iter().map(|step| step.slots.len()).sum();
    let (is_dry_run, mut done) = (matches.get_flag("dry-run"), 0);
    let mut bar = ProgressBar::default();
    for Move { source, target, slots } in &moves {
        let (source, target) = (&layout.primaries[*source], &layout.primaries[*target]);
        let subject = format!("{} slots from {} to {}", slots.len(), source.address, target.address);
        if is_dry_run {
            report(&format!("Would move {subject}"));
            continue;
        }
        progress(&format!("[{:3}%] Moving {subject}", 100 * done / total));
        bar.draw(done as u64, total as u64);
        let incomplete =
            |error| format!("{error}\nMoved {done} of {total} slots. Repeat the command to continue.");
        if cluster.migrate(slots, &target.id).map_err(incomplete)? == MigrationEnd::Canceled {
            return Err(incomplete(format!(
                "The migration of {subject} was canceled. See the server logs of both nodes, and check the \
                 target's maxmemory"
            ))
            .into());
        }
        done += slots.len();
    }
    if done > 0 {
        cluster.wait_until_stable()?;
        check_result(&layout, cluster.layout(), &moves, &drained)?;
    }
    report(&match total {
        0 => "No slots need to move.".to_owned(),
        _ if is_dry_run => format!("Would move {total} slots in total. Nothing was changed."),
        _ => format!("Moved {}.", count(total as u64, "slot")),
    });
    Ok(())
}

/// Refuses a target without slots whose users differ from those of a source, because it may accept a revoked
/// password. Any other target serves clients already, and gets a warning.
fn check_users(cluster: &mut Cluster, layout: &Layout, moves: &[Move], is_allowed: bool) -> ToolResult<()> {
    let pairs: BTreeSet<_> = moves.iter().map(|step| (step.source, step.target)).collect();
    for (source, target) in pairs {
        let (source, target) = (&layout.primaries[source], &layout.primaries[target]);
        let nodes = format!("{} and {}", source.address, target.address);
        let Some((source_users, target_users)) = cluster.users(source)?.zip(cluster.users(target)?) else {
            warn(&format!("cannot compare the users of {nodes}, because ACL LIST was refused"));
            continue;
        };
        let Some(name) = find_different_user(&source_users, &target_users) else { continue };
        if !target.has_slots() && !is_allowed {
            return Err(format!(
                "The user '{name}' differs between {nodes}, so no slots were moved. Compare ACL LIST and \
                 correct the nodes of the new shard, or pass --{ALLOW_DIFFERENT_USERS}. With \
                 cluster-wide-settings, one ACL SETUSER changes all nodes"
            ));
        }
        warn(&format!("the user '{name}' differs between {nodes}. Compare ACL LIST"));
    }
    Ok(())
}

/// Checks that no other client has moved slots back, or onto a drained shard.
fn check_result(before: &Layout, after: &Layout, moves: &[Move], drained: &[String]) -> ToolResult<()> {
    let is_done = |step: &Move| {
        let target = after.primary_of(&before.primaries[step.target].id);
        target.is_some_and(|target| step.slots.iter().all(|slot| target.has_slot(*slot)))
    };
    let was_drained =
        |primary: &&Primary| before.primary_of(&primary.id).is_some_and(|old| drained.contains(&old.id));
    if moves.iter().all(is_done) && !after.primaries.iter().filter(was_drained).any(Primary::has_slots) {
        return Ok(());
    }
    Err("Another client has moved slots meanwhile. Repeat the command".to_owned())
}

/// Returns the ID of the primary of the shard that `--drain name` refers to.
fn find_shard(cluster: &mut Cluster, name: &str) -> ToolResult<String> {
    let node = find_node(cluster.layout(), name).cloned();
    for primary in cluster.layout().primaries.clone() {
        match &node {
            None if cluster.shard_id(&primary)? == name => return Ok(primary.id),
            Some(node) if node.primary_id == primary.id => {
                // A repeated run must not go on to drain the shard that the node has joined.
                if !primary.has_slots() || !cluster.may_come_from_drained_shard(&node.id)? {
                    return Ok(primary.id);
                }
                return Err(format!(
                    "--drain {name}: this node may come from a shard that is already drained. If so, omit \
                     the option. To drain its present shard, pass --drain {}",
                    cluster.shard_id(&primary)?
                ));
            }
            _ => {}
        }
    }
    Err(format!("--drain {name}: no such node or shard. Use an ID from CLUSTER NODES"))
}

fn find_node<'a>(layout: &'a Layout, name: &str) -> Option<&'a Node> {
    let resolved = name.to_socket_addrs().into_iter().flatten().map(|address| address.to_string());
    let addresses: Vec<_> =
        resolved.chain([name.to_owned()]).filter_map(|text| Address::parse(&text)).collect();
    layout.nodes.iter().find(|node| node.id == name || addresses.contains(&node.address))
}

fn plan_moves(layout: &Layout, drained: &[String]) -> ToolResult<Vec<Move>> {
    if layout.primaries.iter().flat_map(Primary::slots).count() < usize::from(SLOTS) {
        return Err("Some slots have no primary. Run redis-cli --cluster fix first".to_owned());
    }
    let shard = |primary: &Primary| Shard {
        slots: primary.slots().collect(),
        is_drained: drained.contains(&primary.id),
    };
    let moves = plan::plan(layout.primaries.iter().map(shard).collect());
    let moves = moves.ok_or("No primary would be left to take the slots")?;
    for (pos, Primary { id, address, .. }) in layout.primaries.iter().enumerate() {
        let has_replica = layout.nodes.iter().any(|node| node.primary_id == *id && node.id != *id);
        if !has_replica && moves.iter().any(|step| step.target == pos) {
            warn(&format!("{address} has no replica, so it will have the only copy of its keys"));
        }
    }
    Ok(moves)
}
