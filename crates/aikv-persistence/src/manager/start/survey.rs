//! The first stage of a start: collects facts about a directory, and changes nothing. The facts that need the
//! contents of a large file are found only when the decision asks for them.

use super::compare::{LoadedAof, has_same_data};
use super::decide::RdbKind;
use crate::aof::manifest::{Manifest, RDB_LIST_EXTENSION, lock_unused};
use crate::manager::aof::lost_manifest;
use crate::manager::aof::record::{AofRecord, AofUsage, LogEnd};
use crate::manager::aof_dir_in;
use crate::manager::backup::is_temp_aof;
use crate::manager::rdb::ownership::{Fingerprint, OwnRdbFiles, may_have_content};
use crate::rdb::check::{RdbCheckResult, check, has_live_key, is_from_aikv};
use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use aikv_sys::file;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// Limits each search of a directory, which can be large, for example if it is a home directory.
const MAX_SEARCHED_ENTRIES: usize = 1000;
/// Copying a small data directory gives its files times that differ by less than this.
const SAME_TIME: Duration = Duration::from_millis(100);

/// The facts about one AOF that its manifest and its record show.
#[derive(Default)]
pub struct AofSurvey {
    /// The manifest, or an AOF that is a single file.
    pub(super) path: PathBuf,
    pub(super) record: AofRecord,
    /// Redis and Valkey write no record.
    pub(super) is_from_aikv: bool,
    pub(super) is_rewritten: bool,
    own_rdb_files: OwnRdbFiles,
    has_commands: bool,
    end: Option<LogEnd>,
    /// The Unix time of the last change of any file, including the record.
    modified: Option<Duration>,
}

impl AofSurvey {
    /// Surveys the AOF with the manifest or single file `path`. A bad manifest is left to the load to report.
    ///
    /// # Errors
    /// Fails if the record or the length of the last file cannot be read.
    pub fn of(path: &Path) -> io::Result<AofSurvey> {
        let list = path.with_extension(RDB_LIST_EXTENSION);
        let text = file::read_text(&list)?;
        let manifest = is_manifest(path).then(|| Manifest::load(path).ok()?).flatten().unwrap_or_default();
        let files = manifest.files().map(|entry| path.with_file_name(&entry.name));
        Ok(AofSurvey {
            path: path.to_owned(),
            record: AofRecord::parse(text.as_deref().unwrap_or_default()),
            is_from_aikv: text.is_some(),
            is_rewritten: manifest.base_seq() > 1,
            own_rdb_files: OwnRdbFiles::parse(text.as_deref().unwrap_or_default()),
            has_commands: manifest
                .incrs
                .iter()
                .any(|incr| may_have_content(&path.with_file_name(&incr.name))),
            end: last_file_end(path, &manifest)?,
            modified: files.chain([list]).filter_map(|path| modified(&path)).max(),
        })
    }

    /// Returns by how much the last file is shorter than at the last clean stop.
    pub fn lost_bytes(&self) -> u64 {
        self.lengths().map_or(0, |(recorded, found)| recorded.saturating_sub(found))
    }

    /// Returns false only if the AOF has nothing that it did not have at the last clean stop.
    pub(super) fn may_have_grown(&self) -> bool {
        self.lengths().is_none_or(|(recorded, found)| found > recorded)
    }

    /// Returns the recorded and the present length of the last file. Redis can have replaced that file.
    fn lengths(&self) -> Option<(u64, u64)> {
        let (recorded, found) = (self.record.end()?, self.end.as_ref()?);
        (recorded.name == found.name).then_some((recorded.length, found.length))
    }

    /// Returns true if a server that does not ask for an AOF must consider this one.
    pub(super) fn can_be_continued(&self) -> bool {
        self.is_from_aikv && self.record.usage() != AofUsage::TurnedOff
    }

    /// Returns false if the AOF is known to have never held a key.
    pub fn may_have_data(&self) -> bool {
        !self.is_from_aikv || self.record.has_held_keys() || self.has_commands
    }

    /// Returns the port that first used the AOF. Without a record of that, the directory may be named after
    /// the port.
    pub fn port(&self) -> Option<u16> {
        self.record.port().or_else(|| dir_name(&self.path).rsplit_once("-port")?.1.parse().ok())
    }

    /// Removes the record of the last clean stop, after an operator has accepted a shorter AOF.
    ///
    /// # Errors
    /// Fails if a server uses the AOF, or if the record cannot be written.
    pub fn accept_length(self) -> io::Result<()> {
        let _lock = lock_unused(&self.path)?;
        AofRecord::forget_clean_stop(&self.path.with_extension(RDB_LIST_EXTENSION))
    }
}

/// Returns the name and the length of the last file in `manifest`, which is stored at `path`.
pub(in crate::manager) fn last_file_end(path: &Path, manifest: &Manifest) -> io::Result<Option<LogEnd>> {
    let Some(last) = manifest.files().last() else { return Ok(None) };
    let found = file::metadata(&path.with_file_name(&last.name))?;
    Ok(found.map(|found| LogEnd { name: last.name.escape_debug().to_string(), length: found.len() }))
}

/// Whether there is an AOF under the configured names.
#[derive(Default, PartialEq, Eq)]
pub(super) enum AofPresence {
    #[default]
    Absent,
    /// There is data but no manifest. The text has the next steps.
    Lost(String),
    Present,
}

/// The status of the RDB file in the AOF's list.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RdbOrigin {
    #[default]
    Missing,
    Listed,
    /// Listed, but newer than the AOF and the list. A save updates the list after it has written the file.
    CopiedLater,
    Unlisted,
}

#[derive(Default)]
pub(super) struct RdbSurvey {
    pub path: PathBuf,
    pub origin: RdbOrigin,
    /// `None` if the file is missing or unreadable.
    pub fingerprint: Option<Fingerprint>,
    pub is_from_aikv: bool,
}

impl RdbSurvey {
    fn of(path: &Path, aof: &AofSurvey, config: &Config) -> RdbSurvey {
        if !may_have_content(path) {
            return RdbSurvey { path: path.to_owned(), ..RdbSurvey::default() };
        }
        let (name, list) = (path.file_name().unwrap_or_default().to_string_lossy(), &aof.own_rdb_files);
        let origin = match list.is_own_at(path, &name) || list.is_renamed_to(path, &name) {
            true if modified(path) > aof.modified.map(|time| time + SAME_TIME) => RdbOrigin::CopiedLater,
            true => RdbOrigin::Listed,
            false => RdbOrigin::Unlisted,
        };
        let limits = EncodingLimits::from_config(config);
        let is_from_aikv = File::open(path).is_ok_and(|file| is_from_aikv(file, limits));
        RdbSurvey { path: path.to_owned(), origin, fingerprint: Fingerprint::of(path).ok(), is_from_aikv }
    }
}

/// An AOF of AiKv with data, which has other names than this server uses.
pub(super) struct OtherAof {
    pub aof: AofSurvey,
    pub port: Option<u16>,
    /// True if a running server has locked the AOF.
    pub is_held: bool,
    /// True if the server would use this AOF, had it not found another server in the directory.
    pub is_usual: bool,
    /// True if the AOF was last used with this server's `dbfilename`.
    pub lists_rdb: bool,
}

impl OtherAof {
    /// Leaves out an AOF that is unreadable, or that an operator has turned off or moved aside.
    fn of(manifest: &Path, config: &Config) -> Option<OtherAof> {
        let (aof, name) = (AofSurvey::of(manifest).ok()?, dir_name(manifest));
        (aof.can_be_continued() && aof.may_have_data() && !aof.record.is_moved_to(&name)).then(|| OtherAof {
            port: aof.port(),
            is_held: lock_unused(manifest).is_err(),
            is_usual: config.appenddirname.starts_with(&format!("{name}-")),
            lists_rdb: aof.own_rdb_files.has_name(&config.dbfilename),
            aof,
        })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.aof.path.clone()
    }
}

/// A fact that takes the contents of a file.
#[derive(Clone, Copy)]
pub(super) enum Question {
    AofContent,
    RdbContent,
    RdbValidity,
    Equality,
}

/// The result of loading the AOF.
#[derive(Clone, Copy)]
pub(super) struct AofContent {
    pub has_keys: bool,
    pub has_held_keys: bool,
    /// True if there are also no functions, search indexes or dictionaries.
    pub is_empty: bool,
}

/// The facts about a directory.
#[derive(Default)]
pub(super) struct Survey {
    pub presence: AofPresence,
    pub aof: AofSurvey,
    pub rdb: RdbSurvey,
    /// True if an AOF in the format before Redis 7 is beside the multi-part one.
    pub has_second_aof: bool,
    /// Searched only if the server's own AOF is absent.
    pub other_aofs: Vec<OtherAof>,
    aof_content: Option<AofContent>,
    rdb_content: Option<RdbKind>,
    is_rdb_valid: Option<bool>,
    is_equal: Option<bool>,
}

impl Survey {
    pub(super) fn of_files(aof: &Path, rdb: &Path, config: &Config) -> io::Result<Survey> {
        let aof = AofSurvey::of(aof)?;
        let rdb = RdbSurvey::of(rdb, &aof, config);
        Ok(Survey { presence: AofPresence::Present, aof, rdb, ..Survey::default() })
    }

    pub(super) fn of_server(data_dir: &Path, config: &Config, now_ms: i64) -> io::Result<Survey> {
        let dir = aof_dir_in(data_dir.to_owned(), config);
        let mut survey = Survey::of_files(&dir.manifest_path(), &data_dir.join(&config.dbfilename), config)?;
        let has_single_file = file::is_file(&dir.legacy_file())?;
        let without_manifest = if has_single_file { AofPresence::Present } else { AofPresence::Absent };
        survey.presence = match Manifest::load(&dir.manifest_path()) {
            _ if is_temp_aof(&dir)? => without_manifest,
            Ok(None) => match lost_manifest::check_no_data(&dir, config, now_ms) {
                Ok(()) => without_manifest,
                Err(error) => AofPresence::Lost(error.to_string()),
            },
            Ok(Some(manifest)) if manifest.is_empty() => without_manifest,
            Ok(Some(manifest)) => {
                survey.has_second_aof = has_single_file && !dir.is_upgrade_unfinished(&manifest)?;
                AofPresence::Present
            }
            Err(_reported_by_the_load) => AofPresence::Present,
        };
        if survey.presence == AofPresence::Absent {
            let manifests = other_manifests(data_dir, config);
            survey.other_aofs = manifests.iter().filter_map(|path| OtherAof::of(path, config)).collect();
        }
        Ok(survey)
    }

    /// Finds one fact. Returns `None` if that takes the AOF, which is not `loaded` yet.
    pub(super) fn answer(
        &mut self,
        question: Question,
        loaded: Option<&LoadedAof<'_>>,
        limits: EncodingLimits,
        now_ms: i64,
    ) -> Option<()> {
        let open = || File::open(&self.rdb.path);
        let is_valid = || {
            let verdict = open().and_then(|file| check(file, "", limits, now_ms, &mut io::sink()));
            matches!(verdict, Ok(RdbCheckResult::Valid))
        };
        match question {
            Question::AofContent => {
                let (keyspace, is_empty) = (loaded?.keyspace, loaded?.is_empty());
                let (has_keys, has_held_keys) = (keyspace.has_keys(), keyspace.has_held_keys());
                self.aof_content = Some(AofContent { has_keys, has_held_keys, is_empty });
            }
            Question::RdbContent if open().is_ok_and(|file| has_live_key(file, limits, now_ms)) => {
                self.rdb_content = Some(RdbKind::Foreign);
            }
            Question::RdbContent if is_valid() => self.rdb_content = Some(RdbKind::WithoutKeys),
            Question::RdbContent => self.rdb_content = Some(RdbKind::Damaged),
            Question::RdbValidity => self.is_rdb_valid = Some(is_valid()),
            Question::Equality if self.rdb.origin == RdbOrigin::Missing => {
                self.is_equal = Some(loaded?.is_empty());
            }
            Question::Equality => {
                let loaded = loaded?;
                self.is_equal = Some(open().is_ok_and(|file| has_same_data(file, loaded, limits)));
            }
        }
        Some(())
    }

    pub(super) fn aof_content(&self) -> Result<AofContent, Question> {
        self.aof_content.ok_or(Question::AofContent)
    }

    /// Returns the kind that the RDB file has if the AOF does not list it.
    pub(super) fn rdb_content(&self) -> Result<RdbKind, Question> {
        self.rdb_content.ok_or(Question::RdbContent)
    }

    pub(super) fn is_rdb_valid(&self) -> Result<bool, Question> {
        self.is_rdb_valid.ok_or(Question::RdbValidity)
    }

    pub(super) fn is_equal(&self) -> Result<bool, Question> {
        self.is_equal.ok_or(Question::Equality)
    }
}

/// Returns the first entries of `dir`, or none if it is unreadable.
pub fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.take(MAX_SEARCHED_ENTRIES).map(|entry| entry.path())
}

/// Returns the [`entries`] that are directories, and not symbolic links.
pub fn subdirectories(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(dir).filter(|path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()))
}

/// Returns the AOF manifests in `data_dir` that a server with `config` does not use. Such manifests come from
/// another server, from an extracted backup, or from an earlier `appendfilename` or `appenddirname`.
pub fn other_manifests(data_dir: &Path, config: &Config) -> Vec<PathBuf> {
    let own = aof_dir_in(data_dir.to_owned(), config).manifest_path();
    let dirs = subdirectories(data_dir).filter(|dir| !dir.ends_with(&config.backupdirname));
    let paths = std::iter::once(data_dir.to_owned()).chain(dirs).flat_map(|dir| entries(&dir));
    let is_valid = |path: &Path| file::is_file(path).unwrap_or(false) && Manifest::load(path).is_ok();
    paths
        .take(MAX_SEARCHED_ENTRIES)
        .filter(|path| *path != own && is_manifest(path) && is_valid(path))
        .collect()
}

fn is_manifest(path: &Path) -> bool {
    path.extension() == Some("manifest".as_ref())
}

fn dir_name(manifest: &Path) -> String {
    file::directory_of(manifest).file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn modified(path: &Path) -> Option<Duration> {
    path.metadata().and_then(|file| file.modified()).ok()?.duration_since(UNIX_EPOCH).ok()
}
