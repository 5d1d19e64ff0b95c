//! Copies the data of RDB files or running servers (the sources) to a server or cluster (the target). Such an
//! import is the main step of `aikv import`, `aikv undo` and `aikv restore --to`.
//!
//! The import connects to both sides as a client. Each source has a thread, which decodes a snapshot and
//! pipelines `RESTORE` commands over its own connections to the target. With `--follow`, the thread then
//! applies the source's replication stream. The main thread reports progress, watches the topology of the
//! sources and verifies the key counts.
//!
//! - `options`: the settings. `selection`: the filters.
//! - `source`: the sources and their threads. `snapshot`: copies a source's RDB. `follower`: reads a source's
//!   replication stream. `stream`: applies its commands. `scan`: reads a source that refuses replication.
//! - `keys`: writes each key and judges its reply. `pieces`: sends a large key. `outcomes`: the totals.
//! - `target`: the pipelined writer. `batch`: its requests. `reconnect`: finds the primary of a side again.
//! - `monitor`: reports progress and lag, and decides when an import with `--follow` may end. `cutover`: ends
//!   it by pausing the source.
//! - `room`: checks that the data fits into the target. `cross_slot`: counts what a sharded target will
//!   refuse. `indexes`: finds the search indexes that a sharded source has changed during the import.

mod batch;
mod cross_slot;
pub(crate) mod cutover;
mod follower;
mod indexes;
pub(crate) mod keys;
mod monitor;
pub(crate) mod options;
pub(crate) mod outcomes;
mod pieces;
pub(crate) mod reconnect;
pub(crate) mod room;
mod scan;
pub(crate) mod selection;
pub(crate) mod snapshot;
pub(crate) mod source;
mod stream;
pub(crate) mod target;

use crate::backup::catalog::Backup;
use crate::connection::Connection;
use crate::layout::{Info, KeyCounts};
use crate::replay::datasets;
use crate::scratch::Scratch;
use crate::{ToolResult, count, report, warn};
use aikv_config::OptionSpec;
use aikv_persistence::replication::source_options;
use aikv_sys::clock::Clock;
use aikv_sys::signals::Signals;
use aikv_sys::util::text::io_error_text;
pub(crate) use cross_slot::CrossSlotWrites;
use cutover::Cutover;
use indexes::IndexWatch;
use monitor::Monitor;
use options::{ImportMode, ImportOptions, Purpose, SourceName};
use outcomes::Outcomes;
use room::Room;
pub(crate) use scan::LiveSource;
use source::{Definitions, Source, SourceReport};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use target::Target;

/// The panic of a thread ends the import anyway, so a poisoned lock needs no error of its own.
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replaces each archive with a temporary directory, because an import reads its sources twice.
fn extract_archives(sources: &mut [SourceName]) -> ToolResult<Vec<Scratch>> {
    let mut extracted = Vec::new();
    for source in sources {
        let SourceName::Stored(path) = source else { continue };
        if !datasets::is_archive(path) {
            continue;
        }
        let name = format!("aikv-import-{:x}", aikv_sys::process::os_random_u64());
        let scratch = Scratch::create(std::env::temp_dir().join(name))?;
        let extract = || datasets::extract_if_archive(path, scratch.path()).map_err(|e| io_error_text(&e));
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

/// An import whose sources are resolved.
pub(crate) struct Import {
    pub options: ImportOptions,
    pub sources: Vec<Source>,
    pub backups: Vec<Backup>,
    pub extracted: Vec<Scratch>,
    /// Filled by [`Import::check`], like the number of selected, unexpired keys in the files.
    pub definitions: Definitions,
    pub stored_keys: u64,
}

/// The result of [`Import::copy`].
pub(crate) struct Copied {
    pub outcomes: Outcomes,
    libraries: u64,
    indexes: u64,
    expired: u64,
    /// The number of keys on the target afterward.
    pub target_keys: u64,
}

impl Copied {
    /// Returns the last line of a command, which starts with `verb`.
    pub(crate) fn summary(&self, verb: &str) -> String {
        let mut line = format!("{verb} {}", count(self.outcomes.restored, "key"));
        let (libraries, indexes) =
            (count(self.libraries, "function library"), count(self.indexes, "search index"));
        line += &match (self.libraries, self.indexes) {
            (0, 0) => String::new(),
            (_, 0) => format!(" and {libraries}"),
            (0, _) => format!(" and {indexes}"),
            _ => format!(", {libraries} and {indexes}"),
        };
        for (verb, number, noun) in [
            ("Replaced", self.outcomes.replaced, "existing key"),
            ("Kept", self.outcomes.existing(), "existing key"),
            ("Skipped", self.expired, "expired key"),
        ] {
            if number > 0 {
                line += &format!(". {verb} {}", count(number, noun));
            }
        }
        line + "."
    }

    pub(crate) fn report(&self, options: &ImportOptions) {
        self.outcomes.report_skipped();
        if self.outcomes.collections() > 0 {
            warn("the elements of the skipped collections, such as waiting jobs, are not copied");
        } else if self.outcomes.restored + self.expired + self.indexes == 0 {
            warn(match self.outcomes.existing() {
                1.. => "no key was missing",
                0 if options.selection.db.is_some() => "no key matches --db",
                0 if options.selection.has_exclusions() => "--exclude leaves no key to copy",
                0 => "the source has no keys to copy",
            });
        }
        report(&self.summary("Copied"));
    }
}

impl Import {
    pub(crate) fn open(mut options: ImportOptions) -> ToolResult<Import> {
        let (extracted, mut backups) = (extract_archives(&mut options.sources)?, Vec::new());
        let sources = source::discover(&options, &mut backups)?;
        Ok(Import {
            options,
            sources,
            backups,
            extracted,
            definitions: Definitions::default(),
            stored_keys: 0,
        })
    }

    /// Must precede the copy. Writes nothing.
    pub(crate) fn check(&mut self, target: &mut Target) -> ToolResult<()> {
        for source in &self.sources {
            self.stored_keys += source.check(target, &self.options, &mut self.definitions)?;
        }
        Ok(())
    }

    /// Returns the number of keys that a copy would read now. Must follow [`Import::check`].
    pub(crate) fn count_selected_keys(&self) -> ToolResult<u64> {
        let (selection, mut keys) = (&self.options.selection, self.stored_keys);
        for source in self.sources.iter().filter_map(Source::as_server) {
            let mut server = source.connect()?;
            for db in Info::fetch(&mut server)?.databases().filter(|db| selection.has_db(*db)) {
                selection.scan(&mut server, db, &mut |_, found| {
                    keys += found.len() as u64;
                    Ok(())
                })?;
            }
        }
        Ok(keys)
    }

    /// Copies one snapshot of each source, and verifies the result.
    pub(crate) fn copy(&self, target: &mut Target) -> ToolResult<Copied> {
        let Import { options, definitions, .. } = self;
        definitions.check_existing_indexes(target, options.mode)?;
        let before = target.key_counts()?;
        let reports = Monitor::start(&self.sources, target, options, None)?.run(None).map_err(incomplete)?;
        target.report_cross_slot();
        let outcomes = add_outcomes(&reports)?;
        // The target may have closed the idle connections.
        *target = target.duplicate()?;
        let after = target.key_counts()?;
        if options.purpose == Purpose::Import {
            options.eviction.check(after.evicted.saturating_sub(before.evicted))?;
        }
        let missing_indexes = definitions.find_missing_indexes(target)?;
        let omissions = reports.iter().flat_map(|report| report.omissions.iter().cloned());
        self.check_omissions(omissions.chain(missing_indexes).chain(target.describe_lost_rules()))?;
        // These options are for a target that is in use, whose number of keys proves nothing.
        if options.mode != ImportMode::SkipExisting && !options.selection.is_filtered() {
            verify_key_count(&reports, &outcomes, before, after)?;
        }
        target.wait_for_indexing(&mut || Ok(()))?;
        Ok(Copied {
            outcomes,
            libraries: reports.iter().map(|report| report.libraries).max().unwrap_or(0),
            indexes: reports.iter().map(|report| report.indexes).sum(),
            expired: reports.iter().map(|report| report.expired).sum(),
            target_keys: after.keys,
        })
    }

    /// Fails unless the operator has accepted that the target lacks these things. Shards repeat them.
    fn check_omissions(&self, omissions: impl Iterator<Item = String>) -> ToolResult<()> {
        let omissions = Vec::from_iter(BTreeSet::from_iter(omissions));
        if omissions.is_empty() {
            return Ok(());
        }
        self.options.selection.loss.omit(&format!("The keys are copied, but {}", omissions.join(", and ")))
    }

    /// Copies the sources and applies their replication streams until the operator ends the import.
    pub(crate) fn follow(&self, target: &mut Target) -> ToolResult<()> {
        // The advice to flush must not reach a server that was named by mistake.
        target.check_import_mode()?;
        if let keys @ 1.. = target.key_counts()?.keys {
            return Err(format!(
                "--follow needs an empty target, because the source's writes could overwrite its keys, but \
                 the target has {}. If they are from a failed attempt, and no client has switched to it, run \
                 FLUSHALL on each primary of the target",
                count(keys, "key")
            ));
        }
        self.compare_source_options(target)?;
        let prepare = |consent| Cutover::prepare(&self.sources, &self.options, target, consent);
        let mut cutover = self.options.cutover.map(prepare).transpose()?;
        let signals = Signals::install().map_err(|error| format!("signals: {error}"))?;
        let mut error = match self.follow_and_verify(target, &signals, &mut cutover) {
            Ok(keys) => {
                let mut state = "";
                if let Some(cutover) = &mut cutover {
                    report(&cutover.next_steps());
                    state = ", and the source is paused";
                }
                target.report_cross_slot();
                let keys = count(keys, "key");
                report(&format!("Verified: both sides have {keys}{state}. Point the clients at the target."));
                return Ok(());
            }
            Err(error) => error,
        };
        // The source comes first, because its clients wait, and the target may not respond.
        if let Some(cutover) = &mut cutover {
            error = cutover.resume(error);
        }
        target.report_cross_slot();
        if let Err(second) = target.leave_import_mode() {
            error = format!("{error}\n{second}");
        }
        Err(error)
    }

    /// Warns or fails if the source's writes would store other data here. `CONFIG GET` may be refused.
    fn compare_source_options(&self, target: &mut Target) -> ToolResult<()> {
        let fetch = |connection: &mut Connection| -> ToolResult<Vec<String>> {
            let strings = connection.try_call(&source_options::REQUEST)?.into_strings();
            Ok(strings.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect())
        };
        let source = self.sources.iter().find_map(Source::as_server);
        let (Some(source), Some(target)) = (source, target.connections()?.next()) else { return Ok(()) };
        let (theirs, ours) = (fetch(&mut source.connect()?)?, fetch(target)?);
        source_options::check(&theirs)?;
        let own_value =
            |option: &OptionSpec| Some(ours.chunks_exact(2).find(|it| it[0] == option.name)?[1].clone());
        if let Some(text) = source_options::describe_differences(&theirs, own_value) {
            warn(&text);
        }
        Ok(())
    }

    /// Returns the number of keys. An error can leave the target in import mode, and the sources paused.
    fn follow_and_verify(
        &self,
        target: &mut Target,
        signals: &Signals,
        cutover: &mut Option<Cutover>,
    ) -> ToolResult<u64> {
        let indexes = IndexWatch::start(&self.sources, self.options.selection.loss)?;
        target.enter_import_mode()?;
        let monitor = Monitor::start(&self.sources, target, &self.options, Some(signals))?;
        let reports = monitor.run(cutover.as_mut()).map_err(incomplete)?;
        if let Some(cutover) = cutover {
            // The last writes before the pause have only now been seen.
            cutover.check_cross_slot_writes()?;
        }
        let mut reconnected = target.duplicate_after_failovers()?;
        // Count the keys while the target still has `import-mode yes`, which stops keys from expiring.
        let counts = reconnected.key_counts()?;
        let (expected, found) = (reports.iter().map(|report| report.keys).sum::<u64>(), counts.keys);
        if found != expected {
            return Err(format!(
                "Verification failed: the source has {expected} keys, but the target has {found}. No other \
                 client may write to the target before the import has ended"
            ));
        }
        // A cutover has its own consent to rules that span slots.
        let lost_rules = target.describe_lost_rules().filter(|_| cutover.is_none());
        self.check_omissions(indexes.find_changes(&mut reconnected)?.into_iter().chain(lost_rules))?;
        let eviction = self.options.eviction;
        for room in Room::fetch_all(&mut reconnected)? {
            room.check_imported(eviction).map_err(|error| format!("Verification failed. {error}"))?;
        }
        target.leave_import_mode()?;
        reconnected
            .wait_for_indexing(&mut || cutover.as_mut().map_or(Ok(()), |cutover| cutover.check(signals)))?;
        eviction.check(reconnected.key_counts()?.evicted.saturating_sub(counts.evicted))?;
        Ok(found)
    }
}

/// Fails unless each key that was sent is restored or skipped.
fn add_outcomes(reports: &[SourceReport]) -> ToolResult<Outcomes> {
    let mut outcomes = Outcomes::default();
    for report in reports {
        outcomes.add(&report.outcomes);
    }
    if outcomes.failed > 0 {
        outcomes.report_skipped();
        return Err(incomplete(format!(
            "Could not copy {}, named above. Once the cause is gone, aikv import --match copies single keys",
            count(outcomes.failed, "key")
        )));
    }
    let (sent, done) =
        (reports.iter().map(|report| report.keys).sum::<u64>(), outcomes.restored + outcomes.existing());
    if sent != done {
        return Err(format!("Verification failed: the target has confirmed {done} of {sent} keys"));
    }
    Ok(outcomes)
}

fn verify_key_count(
    reports: &[SourceReport],
    outcomes: &Outcomes,
    before: KeyCounts,
    after: KeyCounts,
) -> ToolResult<()> {
    let evicted = after.evicted.saturating_sub(before.evicted);
    let lost = outcomes.replaced + evicted;
    let (expected, found) = ((before.keys + outcomes.restored).saturating_sub(lost), after.keys);
    // A key that is due when it arrives is not created, and so not counted as expired.
    let now_ms = Clock::real().wall_ms();
    let may_have_expired = after.expired.saturating_sub(before.expired).min(before.volatile)
        + reports.iter().map(|report| report.keys_due_by(now_ms)).sum::<u64>();
    let keys = count(found, "key");
    if found + may_have_expired < expected {
        return Err(format!(
            "Verification failed: the target has {keys}, but should have {expected}. Check whether another \
             client deletes them"
        ));
    }
    report(&match expected.abs_diff(found) {
        _ if evicted > 0 || reports.iter().any(|report| report.is_doubtful) => {
            format!("The target has {keys}, but may differ from the source. See the warnings.")
        }
        0 => format!("Verified: the target has {keys}."),
        fewer if found < expected => format!("Verified: the target has {keys}; {fewer} expired."),
        _ => format!("The target has {keys}. Another client has added keys during the copy."),
    });
    Ok(())
}

fn incomplete(error: String) -> String {
    format!("{error}\nThe import is incomplete. The keys that were already copied remain on the target.")
}
