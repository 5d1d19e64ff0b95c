//! The sources, the target and the mode of an import.

use super::cross_slot::CrossSlotWrites;
use super::room::Eviction;
use super::scan::LiveSource;
use super::selection::Selection;
use crate::backup::settings::Passwords;
use crate::command_line::Endpoint;
use crate::consent::Consent;
use std::path::PathBuf;

/// Determines whether the import overwrites existing keys on the target, and whether it applies the source's
/// replication stream after the snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImportMode {
    /// A key or function library that exists on the target is an error.
    Copy,
    /// `--replace`: existing keys and libraries are overwritten.
    Replace,
    /// `--skip-existing`: existing keys, libraries and indexes are kept.
    SkipExisting,
    /// `--follow`: the replication stream is applied after the snapshot.
    Follow,
}

/// The command that an import is a part of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// `aikv import`, or a rollback.
    Import,
    /// The source is a temporary file, which the progress lines do not name. The outcomes list the skipped
    /// keys, and the caller judges any evictions.
    Undo,
}

/// A part of a backup that `--parts` selects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Data,
    Users,
    Options,
}

/// A source on the command line.
pub(crate) enum SourceName {
    /// An RDB file, an archive, or the location of backups.
    Stored(PathBuf),
    Server(Endpoint),
}

pub(crate) struct ImportOptions {
    pub sources: Vec<SourceName>,
    pub target: Endpoint,
    pub passwords: Passwords,
    pub mode: ImportMode,
    pub purpose: Purpose,
    pub parts: Vec<Part>,
    pub selection: Selection,
    pub eviction: Eviction,
    pub live_source: LiveSource,
    /// `Some` with `--cutover`.
    pub cutover: Option<Consent>,
    pub cross_slot_writes: CrossSlotWrites,
}

impl ImportOptions {
    /// Returns the options that copy only the data of one backup or RDB file.
    pub(crate) fn for_stored(
        path: PathBuf,
        target: Endpoint,
        mode: ImportMode,
        selection: Selection,
    ) -> Self {
        ImportOptions {
            sources: vec![SourceName::Stored(path)],
            target,
            passwords: Passwords::Refuse,
            mode,
            purpose: Purpose::Import,
            parts: vec![Part::Data],
            selection,
            eviction: Eviction::Refuse,
            live_source: LiveSource::Refuse,
            cutover: None,
            cross_slot_writes: CrossSlotWrites::Refuse,
        }
    }
}
