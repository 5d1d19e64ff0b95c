//! `aikv --import`: copies the data of RDB files or running servers (the sources) to a server or cluster (the
//! target).
//!
//! The import connects to both sides as a client. Each source has a thread, which decodes a snapshot and
//! pipelines `RESTORE` commands over its own connections to the target. With `--follow`, the thread then
//! applies the source's replication stream. The main thread reports progress, watches the topology of the
//! sources and verifies the key counts.
//!
//! - `options`: the command line.
//! - `source`: the sources and their threads. `snapshot`: copies a source's RDB. `stream`: applies a source's
//!   replication stream.
//! - `target`: the pipelined writer. `monitor`: reports progress and lag, and decides when an import with
//!   `--follow` may end.

mod monitor;
mod options;
mod snapshot;
mod source;
mod stream;
mod target;

use super::backup::catalog::Backup;
use super::backup::settings::Settings;
use super::layout::KeyCounts;
use super::{ToolResult, report};
use aikv_sys::clock::Clock;
use aikv_sys::signals::Signals;
use monitor::Monitor;
use options::{ImportMode, ImportOptions, Part};
use source::{Source, SourceReport};
use std::ffi::OsString;
use target::Target;

/// Runs the import that the command line describes.
pub(crate) fn run(args: Vec<OsString>) -> ToolResult<()> {
    let Some(options) = ImportOptions::parse(args)? else { return Ok(()) };
    let mut target = Target::discover(&options.target.address, &options.target.access)?;
    let mut backups = Vec::new();
    let sources = source::discover(&options, &mut backups)?;
    let settings = load_settings(&options.parts, &backups)?;
    settings.iter().try_for_each(|settings| settings.check(&options.target, options.passwords))?;
    if options.parts.contains(&Part::Data) {
        let mut definitions = source::Definitions::default();
        sources.iter().try_for_each(|source| source.check(&mut target, options.mode, &mut definitions))?;
        definitions.check_existing_indexes(&mut target, options.mode)?;
        let before = target.key_counts()?;
        if options.mode == ImportMode::Follow {
            follow(sources, &mut target, before)?;
        } else {
            copy(sources, &mut target, before, options.mode)?;
        }
        definitions.verify_indexes(&mut target)?;
        target.wait_for_indexing()?;
    }
    settings.map_or(Ok(()), |settings| settings.apply(&options.target, options.passwords))
}

/// Returns `None` if only the data is selected.
fn load_settings(parts: &[Part], backups: &[Backup]) -> ToolResult<Option<Settings>> {
    let mut settings: Option<Settings> = None;
    for part in parts {
        match (part, backups) {
            (Part::Data, _) => {}
            (Part::Users, [Backup { users: Some(file), .. }]) => {
                settings.get_or_insert_default().load_users(file)?
            }
            (Part::Options, [Backup { options: Some(file), .. }]) => {
                settings.get_or_insert_default().load_options(file)?
            }
            _ => return Err("--parts users and options need exactly one backup of an AiKv server".to_owned()),
        }
    }
    Ok(settings)
}

/// Copies one snapshot of each source.
fn copy(sources: Vec<Source>, target: &mut Target, before: KeyCounts, mode: ImportMode) -> ToolResult<()> {
    let reports = Monitor::start(sources, target, mode, None)?.run().map_err(incomplete)?;
    let sum = |count: fn(&SourceReport) -> u64| reports.iter().map(count).sum::<u64>();
    let (copied, replaced) = (sum(|report| report.keys), sum(|report| report.replaced));
    report(&format!(
        "Copied {copied} keys and {} function libraries. Replaced {replaced} existing keys. Skipped {} \
         expired keys.",
        reports.iter().map(|report| report.libraries).max().unwrap_or(0),
        sum(|report| report.expired)
    ));
    let after = target.key_counts()?;
    let (expected, found) = (before.keys + copied - replaced, after.keys);
    if let evicted @ 1.. = after.evicted.saturating_sub(before.evicted) {
        return Err(format!(
            "Verification failed: the target evicts keys, and has lost {evicted} during the import. Raise \
             its maxmemory, and import again with --replace"
        ));
    }
    // A key that is due when it arrives is not created, and so not counted as expired.
    let now_ms = Clock::real().wall_ms();
    let may_have_expired = after.expired.saturating_sub(before.expired).min(before.volatile)
        + reports.iter().map(|report| report.keys_due_by(now_ms)).sum::<u64>();
    if found + may_have_expired < expected {
        return Err(format!(
            "Verification failed: the target has {found} keys, but should have {expected}. Check whether \
             another client deletes them"
        ));
    }
    report(&match expected.abs_diff(found) {
        0 => format!("Verified: the target has {found} keys."),
        fewer if found < expected => format!("Verified: the target has {found} keys; {fewer} have expired."),
        more => {
            format!("The target has {found} keys, {more} more than expected. Another client writes to it.")
        }
    });
    Ok(())
}

/// Copies the sources and applies their replication streams until the operator ends the import.
fn follow(sources: Vec<Source>, target: &mut Target, before: KeyCounts) -> ToolResult<()> {
    if before.keys > 0 {
        return Err(format!(
            "--follow needs an empty target, because the source's writes could overwrite its keys, but the \
             target has {} keys. If they are from an earlier attempt, run FLUSHALL on each of its primaries",
            before.keys
        ));
    }
    let signals = Signals::install().map_err(|error| format!("signals: {error}"))?;
    let result = target.enter_import_mode().and_then(|()| {
        let monitor = Monitor::start(sources, target, ImportMode::Follow, Some(signals))?;
        let reports = monitor.run().map_err(incomplete)?;
        // Count the keys while the target still has `import-mode yes`, which stops keys from expiring.
        let (expected, found) =
            (reports.iter().map(|report| report.keys).sum::<u64>(), target.key_counts()?.keys);
        if found == expected {
            return Ok(found);
        }
        Err(format!(
            "Verification failed: the source has {expected} keys, but the target has {found}. No other \
             client may write to the target before the import has ended"
        ))
    });
    match (result, target.leave_import_mode()) {
        (Ok(keys), Ok(())) => {
            report(&format!("Verified: both sides have {keys} keys. Point the clients at the target."));
            Ok(())
        }
        (Err(first), Err(second)) => Err(format!("{first}\n{second}")),
        (Err(error), Ok(())) | (Ok(_), Err(error)) => Err(error),
    }
}

fn incomplete(error: String) -> String {
    format!("{error}\nThe import is incomplete. The keys that were already copied remain on the target.")
}
