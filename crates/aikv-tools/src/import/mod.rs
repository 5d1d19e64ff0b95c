//! `aikv import`: copies the data of RDB files or running servers (the sources) to a server or cluster (the
//! target).
//!
//! The import connects to both sides as a client. Each source has a thread, which decodes a snapshot and
//! pipelines `RESTORE` commands over its own connections to the target. With `--follow`, the thread then
//! applies the source's replication stream. The main thread reports progress, watches the topology of the
//! sources and verifies the key counts.
//!
//! - `options`: the command line. `selection`: the filters. `room`: `--check-room`.
//! - `source`: the sources and their threads. `snapshot`: copies a source's RDB. `stream`: applies a source's
//!   replication stream. `scan`: reads a source that refuses replication.
//! - `keys`: writes each key and judges its reply. `pieces`: sends a large key. `outcomes`: the totals.
//! - `target`: the pipelined writer. `monitor`: reports progress and lag, and decides when an import with
//!   `--follow` may end.

mod keys;
mod monitor;
mod options;
mod outcomes;
mod pieces;
mod room;
mod scan;
mod selection;
mod snapshot;
mod source;
mod stream;
mod target;

use super::backup::catalog::Backup;
use super::backup::settings::Settings;
use super::generation::Loss;
use super::layout::KeyCounts;
use super::scratch::Scratch;
use super::{CommandResult, ToolResult, backup_source, count, report, warn};
use aikv_sys::clock::Clock;
use aikv_sys::signals::Signals;
use aikv_sys::util::text::io_error_text;
use clap::ArgMatches;
use monitor::Monitor;
pub(crate) use options::command;
use options::{ImportMode, ImportOptions, Part, SourceName};
use outcomes::Outcomes;
use source::{Source, SourceReport};
use target::Target;

/// Runs the import that the command line describes.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    Ok(import(ImportOptions::parse(matches)?)?)
}

fn import(mut options: ImportOptions) -> ToolResult<()> {
    let mut target = Target::discover(&options.target.address, &options.target.access)?;
    let _extracted = extract_archives(&mut options.sources)?;
    let mut backups = Vec::new();
    let sources = source::discover(&options, &mut backups)?;
    if options.only_checks_room {
        return room::check(&sources, &mut target, &options.selection);
    }
    let settings = load_settings(&options.parts, &backups)?;
    settings.iter().try_for_each(|settings| settings.check(&options.target, options.passwords))?;
    if options.parts.contains(&Part::Data) {
        let mut definitions = source::Definitions::default();
        sources.iter().try_for_each(|source| source.check(&mut target, &options, &mut definitions))?;
        definitions.check_existing_indexes(&mut target, options.mode)?;
        let before = target.key_counts()?;
        if options.mode == ImportMode::Follow {
            follow(sources, &mut target, before, &options)?;
        } else {
            copy(sources, &mut target, before, &options)?;
        }
        match definitions.verify_indexes(&mut target) {
            Err(error) if options.selection.loss == Loss::Accept => warn(&error),
            verified => verified?,
        }
        target.wait_for_indexing()?;
    }
    settings.map_or(Ok(()), |settings| settings.apply(&options.target, options.passwords))
}

/// Replaces each archive with a temporary directory, because an import reads its sources twice.
fn extract_archives(sources: &mut [SourceName]) -> ToolResult<Vec<Scratch>> {
    let mut extracted = Vec::new();
    for source in sources {
        let SourceName::Stored(path) = source else { continue };
        if !backup_source::is_archive(path) {
            continue;
        }
        let name = format!("aikv-import-{:x}", aikv_sys::process::os_random_u64());
        let scratch = Scratch::create(std::env::temp_dir().join(name))?;
        let extract =
            || backup_source::extract_if_archive(path, scratch.path()).map_err(|e| io_error_text(&e));
        scratch.fill(0, extract).map_err(|error| format!("Cannot extract {}: {error}", path.display()))?;
        if Backup::find(scratch.path())?.is_none() {
            return Err(format!(
                "{} is not an archive from aikv backup. Convert it to an RDB file with aikv restore",
                path.display()
            ));
        }
        *path = scratch.path().to_owned();
        extracted.push(scratch);
    }
    Ok(extracted)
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
            (Part::Options, [Backup { users: Some(_), .. }]) => {
                return Err(
                    "The backup has no options, because its user could not run CONFIG GET. Leave options \
                            out of --parts"
                        .to_owned(),
                );
            }
            _ => return Err("--parts users and options need exactly one backup of an AiKv server".to_owned()),
        }
    }
    Ok(settings)
}

/// Copies one snapshot of each source.
fn copy(
    sources: Vec<Source>,
    target: &mut Target,
    before: KeyCounts,
    options: &ImportOptions,
) -> ToolResult<()> {
    let reports = Monitor::start(sources, target, options, None)?.run().map_err(incomplete)?;
    let sum = |count: fn(&SourceReport) -> u64| reports.iter().map(count).sum::<u64>();
    let mut outcomes = Outcomes::default();
    for report in &reports {
        outcomes.add(&report.outcomes);
    }
    let Outcomes { restored: copied, replaced, failed, .. } = outcomes;
    let (existing, expired) = (outcomes.existing(), sum(|report| report.expired));
    report(&format!(
        "Copied {} and {}. Replaced {}. Skipped {}.",
        count(copied, "key"),
        count(reports.iter().map(|report| report.libraries).max().unwrap_or(0), "function library"),
        count(replaced, "existing key"),
        count(expired, "expired key"),
    ));
    outcomes.report_skipped();
    if failed > 0 {
        if let Some(advice) = outcomes.advice() {
            warn(&advice);
        }
        return Err(incomplete(format!(
            "{failed} keys are not copied, and are named above. Remove the cause, and repeat the command \
             with --match for those keys"
        )));
    }
    let after = target.key_counts()?;
    let evicted = after.evicted.saturating_sub(before.evicted);
    check_evictions(evicted, copied)?;
    let selected = sum(|report| report.keys) + expired;
    let tally = format!("restored {}, and kept {}", count(copied, "key"), count(existing, "existing key"));
    if copied + existing + expired != selected {
        return Err(format!("Verification failed: {tally}, of {} in all", selected - expired));
    }
    // These options are for a target that is in use, whose number of keys proves nothing.
    if options.mode == ImportMode::SkipExisting || options.selection.is_filtered() {
        match outcomes.advice() {
            Some(advice) => warn(&format!("{tally}. {advice}")),
            None if copied > 0 => report(&format!("Verified: {tally}.")),
            None if selected > 0 => warn(&format!("no key was missing: {tally}")),
            None if options.selection.is_filtered() => warn("no key matches --db and --match"),
            None => warn("the source has no keys"),
        }
        return Ok(());
    }
    let (expected, found) = ((before.keys + copied).saturating_sub(replaced + evicted), after.keys);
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
    let keys = count(found, "key");
    report(&match expected.abs_diff(found) {
        0 => format!("Verified: the target has {keys}."),
        fewer if found < expected => format!("Verified: the target has {keys}; {fewer} expired."),
        more => format!("The target has {keys}, {more} more than expected. Another client writes to it."),
    });
    Ok(())
}

/// A full cache cannot take all of its own backup, because buffers and the backlog need room too.
fn check_evictions(evicted: u64, copied: u64) -> ToolResult<()> {
    const TOLERATED_DIVISOR: u64 = 5;
    let finding = format!("the target evicts keys, and has lost {evicted} during the import");
    if evicted > copied / TOLERATED_DIVISOR {
        return Err(format!(
            "Verification failed: {finding}. Raise its maxmemory, and import again with --skip-existing or \
             --replace"
        ));
    }
    if evicted > 0 {
        warn(&finding);
    }
    Ok(())
}

/// Copies the sources and applies their replication streams until the operator ends the import.
fn follow(
    sources: Vec<Source>,
    target: &mut Target,
    before: KeyCounts,
    options: &ImportOptions,
) -> ToolResult<()> {
    if before.keys > 0 {
        return Err(format!(
            "--follow needs an empty target, because the source's writes could overwrite its keys, but the \
             target has {} keys. If they are from an earlier attempt, run FLUSHALL on each of its primaries",
            before.keys
        ));
    }
    let signals = Signals::install().map_err(|error| format!("signals: {error}"))?;
    let result = target.enter_import_mode().and_then(|()| {
        let monitor = Monitor::start(sources, target, options, Some(signals))?;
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
            report(&format!(
                "Verified: both sides have {}. Point the clients at the target.",
                count(keys, "key")
            ));
            Ok(())
        }
        (Err(first), Err(second)) => Err(format!("{first}\n{second}")),
        (Err(error), Ok(())) | (Ok(_), Err(error)) => Err(error),
    }
}

fn incomplete(error: String) -> String {
    format!("{error}\nThe import is incomplete. The keys that were already copied remain on the target.")
}
