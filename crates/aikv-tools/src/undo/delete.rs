//! `aikv delete`: deletes the keys that match a pattern, on all shards, in small batches.
//!
//! The first UNLINK on each shard also names a key that does not exist, and that holds a random ID. That
//! marks the exact position for an undo in the log of every replica, without any rights of an administrator.

use crate::command_line::{self, Endpoint, SERVER_HELP, option};
use crate::connection::{Connection, Value};
use crate::consent::{Consent, DRY_RUN_RESULT};
use crate::layout::Info;
use crate::replay::timeline::DELETION_MARK;
use crate::transfer::selection::Selection;
use crate::transfer::target::{Target, show};
use crate::{CommandResult, ToolResult, count, report};
use aikv_db::resp::push_request;
use aikv_sys::util::hash_slot::key_slot;
use clap::{ArgMatches, Command, value_parser};

const SAMPLE_KEYS: usize = 10;
/// The keys of several scans are deleted together, because each round trip waits for an fsync or a quorum.
const KEYS_PER_ROUND_TRIP: usize = 8192;
/// Other clients cannot run during one command.
const KEYS_PER_UNLINK: usize = 64;
const EXAMPLES: &str = "Examples:\n  aikv delete db-1:6379 --match 'session:*'";

pub(crate) fn command() -> Command {
    let [pattern, exclude] = Selection::args();
    Command::new("delete")
        .about("Delete the keys that match a pattern, on all shards")
        .arg(command_line::server_arg())
        .args([pattern.required(true).help("Delete the matching keys. Can repeat"), exclude])
        .arg(option("db", "N").value_parser(value_parser!(u64)).default_value("0").help("The database"))
        .args([Consent::dry_run_arg(), Consent::yes_arg()])
        .args(command_line::connection_args())
        .after_help(format!("{SERVER_HELP}\n\n{EXAMPLES}"))
}

pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let endpoint = command_line::endpoint(command_line::text(matches, "server"), matches)?;
    let (selection, consent) = (Selection::parse(matches), Consent::parse(matches));
    let (db, id) = (selection.db.unwrap_or(0), aikv_sys::process::os_random_u64());
    let (keys, sample) = survey(&endpoint, &selection, db)?;
    if keys == 0 {
        report(&format!("No key of database {db} matches. Nothing was changed."));
        return Ok(());
    }
    report(&format!("Plan: delete {} of database {db}, such as:{}", count(keys, "key"), sample.concat()));
    for server in Target::discover(&endpoint)?.connections()? {
        if !can_undo(server)? {
            report(&format!("NO UNDO is possible on {}, which keeps no history.", server.address()));
        }
    }
    if consent == Consent::DryRun {
        report(DRY_RUN_RESULT);
        return Ok(());
    }
    consent.confirm(&format!("Delete {}?", count(keys, "key")))?;
    let mut target = Target::discover(&endpoint)?;
    let scheme = if endpoint.access.tls.is_some() { "rediss://" } else { "" };
    let shard = if target.owners().len() > 1 { " --one-shard" } else { "" };
    let options = command_line::repeat_options(&command(), matches, &["db", "yes"]);
    let (mut deleted, is_cluster) = (0, target.is_cluster());
    let result = target.connections()?.try_for_each(|server| {
        let (address, until) = (server.address().clone(), format!("{DELETION_MARK}@{id}"));
        let (mut is_marked, mut pending) = (!can_undo(server)?, Vec::new());
        selection.scan(server, db, &mut |server, mut keys| {
            // An UNLINK that deletes nothing is not logged.
            while !is_marked && let Some(key) = keys.pop() {
                if server.call(&[b"UNLINK", &key, &mark_for(&key, id)])? != Value::Int(0) {
                    (is_marked, deleted) = (true, deleted + 1);
                    report(&format!("To undo, run this on the machine of {address}:"));
                    report(&format!(
                        "    aikv undo {scheme}{address}{shard} --until {until} --db {db}{options}"
                    ));
                }
            }
            pending.append(&mut keys);
            if pending.len() >= KEYS_PER_ROUND_TRIP {
                unlink(server, &std::mem::take(&mut pending), is_cluster, &mut deleted)?;
            }
            Ok(())
        })?;
        unlink(server, &pending, is_cluster, &mut deleted)
    });
    let summary = format!("Deleted {}.", count(deleted, "key"));
    // A failover or a slot migration can hide keys from a scan.
    let remaining = result.and_then(|()| survey(&endpoint, &selection, db));
    match remaining.map_err(|error| format!("{error}\n{summary} Matching keys may remain"))?.0 {
        0 => report(&summary),
        keys => Err(format!("{summary} {keys} still match. Stop what creates them, and repeat the command"))?,
    }
    Ok(())
}

/// Returns the number of selected keys, and a line for each of the first ones. Each step has new connections,
/// because a server can close idle ones or fail over in between.
fn survey(endpoint: &Endpoint, selection: &Selection, db: u64) -> ToolResult<(u64, Vec<String>)> {
    let (mut total, mut sample) = (0, Vec::new());
    for server in Target::discover(endpoint)?.connections()? {
        selection.scan(server, db, &mut |_, keys| {
            total += keys.len() as u64;
            sample.extend(
                keys.iter().take(SAMPLE_KEYS - sample.len()).map(|key| format!("\n    {}", show(key))),
            );
            Ok(())
        })?;
    }
    Ok((total, sample))
}

fn can_undo(server: &mut Connection) -> ToolResult<bool> {
    Ok(Info::fetch(server)?.number("oldest_recoverable_time") > 0)
}

/// Returns a name in the slot of `key`. The name starts with `key`, so that an ACL prefix covers both.
fn mark_for(key: &[u8], id: u64) -> Vec<u8> {
    let mut names = (0_u64..).map(|salt| [key, format!(":{salt}:{DELETION_MARK}@{id}").as_bytes()].concat());
    names.find(|name| key_slot(name) == key_slot(key)).expect("the salts reach every slot")
}

/// Sends one pipeline. In a cluster, the keys of each command must share a slot.
fn unlink(server: &mut Connection, keys: &[Vec<u8>], is_cluster: bool, deleted: &mut u64) -> ToolResult<()> {
    let groups = keys.chunk_by(|a, b| !is_cluster || key_slot(a) == key_slot(b));
    let (commands, mut requests) =
        (Vec::from_iter(groups.flat_map(|it| it.chunks(KEYS_PER_UNLINK))), Vec::new());
    for keys in &commands {
        let args = Vec::from_iter([&b"UNLINK"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)));
        push_request(&mut requests, args.into_iter());
    }
    server.send_bytes(&requests)?;
    let replies = commands.iter().map(|_| server.read_value()).collect::<ToolResult<Vec<_>>>()?;
    *deleted +=
        replies.iter().map(|it| if let Value::Int(keys) = it { *keys as u64 } else { 0 }).sum::<u64>();
    server.require_success(&[b"UNLINK"], Value::Array(replies)).map(drop)
}
