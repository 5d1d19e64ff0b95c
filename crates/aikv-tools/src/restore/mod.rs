//! `aikv restore`. The backup is first verified and saved as an RDB file, from which both storage engines can
//! start. Only then are the existing data files moved aside. With `--until`, the source is a server's log up
//! to some moment. `rollback` restores into a running server.

mod rollback;

use crate::command_line::{flag, option, path, path_arg, repeat_options};
use crate::loss::Loss;
use crate::replay::timeline::Until;
use crate::replay::{SCRATCH_PREFIX, Verified, datasets, read_timeline, replay, start_quiet_log, verify};
use crate::scratch::Scratch;
use crate::server_options::has_option;
use crate::{CommandResult, Failure, ToolResult, count, report, server_options};
use aikv::data_dir;
use aikv_cluster::node_file;
use aikv_config::{CommandLine, Config};
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::data_dir::has_data_files;
use aikv_persistence::manager::kept::{KeptDir, restore_command, shell_word};
use aikv_sys::clock::Clock;
use aikv_sys::util::text::{error_with_hint, io_error_text};
use aikv_sys::{file, fork, process};
use clap::{ArgMatches, Command};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

const UNTIL_HELP: &str = "Replay a server's log only up to `flush`, a time such as 2027-01-31T14:05:00Z,\n\
    or a position from aikv history. Needs an empty --data-dir";
const AFTER_HELP: &str = "\
The backup is verified first. For a stopped server, pass its file and options; the previous data is kept.
For a running server or cluster, pass --to. That prints a plan, and asks before it deletes anything.

Examples:
  aikv restore /backup/aikv --config /etc/aikv/config.toml
  aikv restore /backup/aikv --to db-1:6379 --save-to /backup/before-rollback
  aikv restore /var/lib/aikv --until flush --data-dir /var/tmp/rescued";

pub(crate) fn command() -> Command {
    Command::new("restore")
        .about("Return a stopped or running server, or a cluster, to a backup")
        .override_usage("aikv restore <BACKUP> [OPTIONS] [--OPTION VALUE]...")
        .arg(
            path_arg("backup", "BACKUP").help("A file, a directory, s3://BUCKET/PREFIX, or - for an archive"),
        )
        .args(server_options::args())
        .arg(option("until", "MOMENT").help(UNTIL_HELP))
        .arg(
            flag("accept-loss").help(
                "Skip indexes and writes that cannot be loaded. Deleted keys and old values can return",
            ),
        )
        .arg(
            flag("one-shard")
                .conflicts_with("to")
                .help("Restore a node of a sharded cluster, which has only its own shard"),
        )
        .args(rollback::args())
        .after_help(AFTER_HELP)
}

/// Runs `aikv restore`.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    if matches.contains_id("to") {
        return rollback::run(matches);
    }
    let until = matches.get_one::<String>("until").map(|text| Until::parse(text));
    let until = until.transpose().map_err(Failure::Usage)?;
    let line = server_options::command_line(matches)?;
    let (config, _) = server_options::load(&line)?;
    start_quiet_log()?;
    let loss = Loss::from_flag(matches.get_flag("accept-loss"));
    let dir = config.dir.clone();
    let on_shard = || check_one_shard(matches, &dir);
    Ok(restore(config, &line, path(matches, "backup"), until, loss, &on_shard)?)
}

/// Decides about a source that is one shard of a cluster. `dir` is the destination.
fn check_one_shard(matches: &ArgMatches, dir: &Path) -> ToolResult<()> {
    if matches.get_flag("one-shard") {
        report("This node holds one shard of a sharded cluster. The other shards are not restored.");
        return Ok(());
    }
    Err(format!(
        "this node holds only one shard of a sharded cluster, and a backup from aikv backup has all. To \
         restore this shard alone, run this, with any other options of the server:\n    \
         aikv restore {} --one-shard --data-dir {}{}\n\
         Repeat that with a node of each other shard and another --data-dir. aikv import merges the results",
        shell_word(path(matches, "backup")),
        shell_word(dir),
        repeat_options(&command(), matches, &["data-dir"])
    ))
}

/// Replaces the data in the configured directory with that of the source.
fn restore(
    mut config: Config,
    line: &CommandLine,
    source: &Path,
    until: Option<Until>,
    loss: Loss,
    on_shard: &dyn Fn() -> ToolResult<()>,
) -> ToolResult<()> {
    // The option is on by default, for the tail that a crash leaves. A backup can lack any amount of data, so
    // the operator must ask for that.
    config.aof_load_truncated &= has_option(line, "aof-load-truncated");
    let failed = |reason: String| format!("Cannot restore {}: {reason}", source.display());
    let mut backup = source.to_owned();
    if datasets::is_local(&backup) {
        let absolute = fs::metadata(&backup).and_then(|_| std::path::absolute(&backup));
        backup = absolute.map_err(|error| failed(io_error_text(&error)))?;
    }
    if until.is_some() {
        check_rescue_dir(&config, line, &backup).map_err(failed)?;
    }
    check_destination(&config).map_err(failed)?;
    // A rehearsal is usually in a public directory, such as `/var/tmp`.
    file::create_private_dirs(&config.dir).map_err(|error| failed(error_with_hint(&error)))?;
    data_dir::enter(&config)?;
    let _locks = data_dir::lock_for_restore(&mut config)?;
    check_not_node(&config, line).map_err(failed)?;
    remove_stale_scratch_dirs();
    // The scratch directory is in the data directory, so that the result can be renamed into place.
    let scratch =
        Scratch::create(config.dir.join(format!("{SCRATCH_PREFIX}{}", process::pid()))).map_err(failed)?;
    let verified = scratch.fill(config.cluster_disk_reserve, || match &until {
        Some(until) => rescue(&config, &backup, scratch.path(), until, loss, on_shard),
        None => verify(&config, &backup, scratch.path(), loss, on_shard)
            .map_err(|reason| format!("{reason}. The data directory is unchanged.")),
    });
    let verified = verified.map_err(failed)?;
    if data_dir::end_replica_override(&config).map_err(failed)? {
        report("The server has forgotten its last REPLICAOF, because a resync would replace the data.");
    }
    install(&config, &verified).map_err(|error| failed(io_error_text(&error)))
}

/// Fails if the working directory belongs to a cluster node, which would ignore the restored file. A
/// standalone server can share its directory with the node of another port, but only `--port` shows that.
fn check_not_node(config: &Config, line: &CommandLine) -> ToolResult<()> {
    const USE_IMPORT: &str = "a cluster node keeps its data in the Raft log. Use aikv restore --to, as \
        described in docs/guides/backup.md";
    let nodes = node_file::find_node_dirs().map_err(|error| io_error_text(&error))?;
    // In a node's container, the variables describe that node, and not a directory on the command line.
    let has_cluster_option = line
        .options
        .lines()
        .any(|option| option.starts_with("cluster-enabled") || option.starts_with("cluster-mode"));
    let is_other_dir = has_option(line, "dir") && !has_cluster_option;
    if (config.cluster_enabled && !is_other_dir)
        || node_file::has_node(config.identifying_port()).map_err(|error| io_error_text(&error))?
        || nodes.iter().any(|node| node.port.is_none())
    {
        return Err(USE_IMPORT.to_owned());
    }
    match nodes.first() {
        Some(node) if !has_option(line, "port") => Err(format!(
            "{} exists, and {USE_IMPORT}. If a standalone server shares the directory, pass its --port",
            config.dir.join(&node.path).display()
        )),
        _ => Ok(()),
    }
}

/// Fails if the data directory is merely derived from where the operator happens to be.
fn check_destination(config: &Config) -> ToolResult<()> {
    let is_at_config_file = config.config_file.as_deref().and_then(Path::parent)
        == config.start_dir.canonicalize().ok().as_deref();
    if config.sources.is_dir_explicit || is_at_config_file || has_data_files(&config.dir, config) {
        return Ok(());
    }
    Err(format!(
        "{0} has no data files of this configuration, so the server may look elsewhere. Pass the server's \
         options or file, as in --config /etc/aikv/config.toml, or confirm the directory with \
         --data-dir {0}",
        config.dir.display()
    ))
}

/// Fails unless the destination of `--until` is separate from all data that a server may use.
fn check_rescue_dir(config: &Config, line: &CommandLine, source: &Path) -> ToolResult<()> {
    let is_leftover = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name == "lost+found" || name.starts_with(SCRATCH_PREFIX)
    };
    let is_empty = file::list(&config.dir).map_err(|error| io_error_text(&error))?.iter().all(is_leftover);
    let existing = config.dir.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
    let is_in_source = source.canonicalize().is_ok_and(|source| existing.starts_with(source));
    if has_option(line, "dir") && is_empty && !is_in_source {
        return Ok(());
    }
    Err("--until needs --data-dir with a new or empty directory outside the source".to_owned())
}

/// Deletes the copies that interrupted restores left in the working directory.
fn remove_stale_scratch_dirs() {
    for entry in fs::read_dir(".").into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.strip_prefix(SCRATCH_PREFIX)?.parse().ok());
        if pid.is_some_and(|pid| pid == process::pid() || !fork::is_running(pid)) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Replays a log of `source` up to `until`, and saves the result in `scratch`.
fn rescue(
    config: &Config,
    source: &Path,
    scratch: &Path,
    until: &Until,
    loss: Loss,
    on_shard: &dyn Fn() -> ToolResult<()>,
) -> ToolResult<Verified> {
    let extracted = scratch.join("archive");
    let is_archive = file::create_dirs_durably(&extracted)
        .and_then(|()| datasets::extract_if_archive(source, &extracted))
        .map_err(|error| io_error_text(&error))?;
    let timeline = read_timeline(config, if is_archive { &extracted } else { source }, loss);
    let cut = timeline.map_err(|error| io_error_text(&error))?.cut(until)?;
    if cut.generation.is_of_shard() {
        on_shard()?;
    }
    report(&format!("Stopping {}", cut.description));
    replay(config, cut, scratch, loss)
}

/// Makes the restored file readable only for those who can run a server in its directory, even if root runs
/// the restore. That includes a group that can write the directory, as with `fsGroup` in Kubernetes.
fn set_access(rdb: &fs::File, dir: &fs::Metadata) -> io::Result<()> {
    const GROUP_READ: u32 = 0o040;
    const GROUP_WRITE: u32 = 0o020;
    let _needs_membership = fchown(rdb, None, Some(dir.gid()));
    let is_shared = dir.mode() & GROUP_WRITE != 0 && rdb.metadata()?.gid() == dir.gid();
    file::set_mode(rdb, if is_shared { file::PRIVATE_MODE | GROUP_READ } else { file::PRIVATE_MODE });
    let _needs_root = fchown(rdb, Some(dir.uid()), None);
    Ok(())
}

/// Moves the existing data aside and puts the verified RDB file in its place. The old AOF is moved aside
/// last. After an interrupted restore, the next start therefore loads the old AOF or the new RDB file, or
/// reports that both exist.
fn install(config: &Config, verified: &Verified) -> io::Result<()> {
    let (aof_dir, target) = (aof_dir_in(config.dir.clone(), config), config.dir.join(&config.dbfilename));
    set_access(&file::open(&verified.rdb)?, &fs::metadata(&config.dir)?)?;
    let mut kept = KeptDir::new(&config.dir, Clock::real().wall_ms() / 1000);
    let installed = kept
        .keep_until_replaced(Path::new(&config.dbfilename))
        .and_then(|()| file::rename_durably(&verified.rdb, &target))
        .and_then(|()| kept.keep_aof(&aof_dir))
        .and_then(|()| kept.keep_file(Path::new(&config.appendfilename)));
    if let Some(path) = kept.path() {
        let undo = restore_command(config, path);
        crate::report(&format!(
            "Moved the previous data to {}. To go back to it, run:\n    {undo}",
            path.display()
        ));
    }
    installed?;
    let keys = count(verified.keys as u64, "key");
    report(&format!("Restored {keys} to {}. {}", target.display(), verified.next_step));
    Ok(())
}
