//! Keeps replaced logs for `aikv restore --until`. A *generation* is an AOF base or a Raft snapshot with
//! the log that follows it. Each one loads by itself.
//!
//! ```text
//! history/<Unix time of the replacement, in ms>/aikv-generation   the marker
//!                                              /...               hard links to the replaced files
//! ```
//!
//! The name of a generation ends with `.partial` while it is created or deleted. A directory without the
//! marker is never touched.

mod age;
mod retention;

pub use age::{AgeLimit, LogAge};
use aikv_config::Config;
use aikv_sys::clock::UnixMs;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::{file, log};
use retention::SpaceCap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

/// The directory of the generations, within the data directory.
pub const HISTORY_DIR: &str = "history";
/// A recovery to a time can omit the writes of this long before that time.
pub const PRECISION_MS: i64 = 2000;
const MARKER_FILE: &str = "aikv-generation";
const PARTIAL_EXTENSION: &str = "partial";

/// A directory of the history, and the contents of its marker.
pub struct KeptGeneration {
    /// The directory.
    pub path: PathBuf,
    /// The AOF manifest or node directory of the server, relative to the data directory, which several
    /// servers can share.
    pub owner: PathBuf,
    /// The sequence number of the base, or the index of the snapshot, at which this generation ends. `None`
    /// if the server went on with other data, as after a full resync.
    pub successor: Option<u64>,
    timed_since: UnixMs,
    replaced_at: UnixMs,
    has_flush: bool,
}

/// The generations in a directory.
#[derive(Default)]
pub struct GenerationList {
    /// Oldest first, including the partial ones.
    pub readable: Vec<KeptGeneration>,
    /// The reason why the list may be incomplete.
    pub error: Option<io::Error>,
}

impl KeptGeneration {
    /// Returns `None` unless the directory `path` has a valid marker.
    ///
    /// # Errors
    /// Fails if the marker cannot be read.
    pub fn read(path: &Path) -> io::Result<Option<KeptGeneration>> {
        Ok(file::read_text(&path.join(MARKER_FILE))?.and_then(|text| KeptGeneration::parse(path, &text)))
    }

    fn parse(path: &Path, text: &str) -> Option<KeptGeneration> {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Some(KeptGeneration {
            path: path.to_owned(),
            owner: field("owner")?.into(),
            successor: field("successor").map(str::parse).transpose().ok()?,
            timed_since: UnixMs::from_ms(field("timed-since")?.parse().ok()?),
            replaced_at: UnixMs::from_ms(field("replaced-at")?.parse().ok()?),
            has_flush: field("has-flush") == Some("true"),
        })
    }

    /// Returns the generations directly in `dir`.
    pub fn list(dir: &Path) -> GenerationList {
        let mut list = GenerationList::default();
        let paths = file::list(dir).map_err(|error| list.error = Some(error)).unwrap_or_default();
        for path in paths.iter().filter(|path| !path.is_symlink()) {
            match KeptGeneration::read_listed(path) {
                Ok(generation) => list.readable.extend(generation),
                Err(error) => list.error = Some(error),
            }
        }
        list.readable.sort_by_key(|generation| generation.replaced_at);
        list
    }

    /// Returns `None` unless `path` is named after a time. Only a partial generation may lack its marker.
    fn read_listed(path: &Path) -> io::Result<Option<KeptGeneration>> {
        let is_partial = path.extension().is_some_and(|end| end == PARTIAL_EXTENSION);
        let time = if is_partial { path.file_stem() } else { path.file_name() };
        if time.and_then(|time| time.to_str()?.parse::<i64>().ok()).is_none() {
            return Ok(None);
        }
        let generation = KeptGeneration::read(path)?;
        if generation.is_none() && !is_partial && file::is_dir(path)? {
            let reason = format!("has no valid file {MARKER_FILE}. Put it back, or move the directory away");
            return Err(io::Error::other(format!("{} {reason}", path.display())));
        }
        Ok(generation)
    }

    /// Like [`KeptGeneration::list`], for one server. Includes the generations whose owner no longer exists,
    /// because a node directory can be renamed.
    pub fn list_of(data_dir: &Path, owner: &Path) -> GenerationList {
        let mut list = KeptGeneration::list(&data_dir.join(HISTORY_DIR));
        let is_gone = |owner: &Path| matches!(file::exists(&data_dir.join(owner)), Ok(false));
        list.readable.retain(|generation| generation.owner == owner || is_gone(&generation.owner));
        list
    }

    /// Returns true if files may be missing.
    pub fn is_partial(&self) -> bool {
        self.path == self.partial_path()
    }

    fn partial_path(&self) -> PathBuf {
        self.path.with_extension(PARTIAL_EXTENSION)
    }

    fn create(&self, link_files: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let partial = self.partial_path();
        let marker = format!(
            "owner {}\n{}timed-since {}\nreplaced-at {}\nhas-flush {}\n",
            self.owner.display(),
            self.successor.map(|number| format!("successor {number}\n")).unwrap_or_default(),
            self.timed_since.as_ms(),
            self.replaced_at.as_ms(),
            self.has_flush
        );
        // The files hold deleted data, and can hold password hashes.
        file::create_private_dirs(file::directory_of(&partial))?;
        DirBuilder::new().mode(0o700).create(&partial).map_err(file::error_at("mkdir", &partial))?;
        file::write_atomically(&partial.join(MARKER_FILE), marker.as_bytes())
            .and_then(|()| link_files(&partial))
            .and_then(|()| file::fsync_dir(&partial))
            .and_then(|()| file::rename_durably(&partial, &self.path))
            .inspect_err(|_| drop(fs::remove_dir_all(&partial)))
    }

    /// Deletes the marker last, so that an interrupted deletion is resumed.
    fn delete(&self) -> io::Result<()> {
        let partial = self.partial_path();
        // A rename can fail on a full disk, where the deletion matters most.
        let dir = if fs::rename(&self.path, &partial).is_ok() { &partial } else { &self.path };
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else if entry.file_name() != MARKER_FILE {
                fs::remove_file(entry.path())?;
            }
        }
        fs::remove_dir_all(dir)
    }
}

/// The extent of the history, for INFO.
#[derive(Clone, Copy, Default)]
pub struct HistoryStatus {
    /// The number of kept generations.
    pub generations: usize,
    /// The size of their files, apart from those that the live log still uses.
    pub bytes: u64,
    /// The oldest time that is known to be recoverable.
    pub oldest_time: Option<UnixMs>,
    /// The end of the newest kept generation with a flush.
    pub flush_kept_at: Option<UnixMs>,
    /// The part of `bytes` that is exempt from `history-max-size`.
    protected_bytes: u64,
}

impl HistoryStatus {
    /// Returns half of the size, but enough for the protected generations while there are others.
    fn halved_bytes(self) -> u64 {
        let min_bytes = if self.protected_bytes < self.bytes { self.protected_bytes } else { 0 };
        min_bytes.max(self.bytes / 2)
    }
}

#[derive(Clone)]
struct Settings {
    data_dir: PathBuf,
    owner: PathBuf,
    /// `None` for the 0 of Redis' defaults, which adds no generation and deletes none for its size.
    max_bytes: Option<u64>,
    max_age_ms: i64,
    now: UnixMs,
    /// Since when the live generation is known to carry times.
    timed_since: Option<UnixMs>,
}

/// The live log of a server.
pub enum LiveLog<'a> {
    /// The AOF with this manifest, relative to the data directory.
    Aof(&'a Path),
    /// The Raft log in this node directory.
    Raft(&'a Path),
}

/// The limits of the data directory's file system, apart from its free space.
#[derive(Clone, Copy, Default)]
pub struct DiskLimits {
    /// The space that `cluster-disk-reserve` keeps free.
    pub reserve_bytes: u64,
    /// The files count toward the memory limit of a container, as on tmpfs.
    pub is_charged_as_memory: bool,
}

/// All that is known about the file system.
#[derive(Clone, Copy, Default)]
struct Disk {
    /// The last argument of [`History::prune`].
    limits: DiskLimits,
    cap: Option<SpaceCap>,
    /// The time of the newest generation, if it was replaced for its age.
    aged_at: Option<UnixMs>,
}

/// Whether the live log has a flush, on each side of the latest attempt to save a base.
#[derive(Default)]
struct LiveFlushes {
    before_base: bool,
    after_base: bool,
}

/// A handle to the history of one log. The main thread must not call [`History::keep`], [`History::prune`]
/// or [`History::halve`], which wait for the disk.
#[derive(Clone, Default)]
pub struct History {
    settings: Arc<Mutex<Option<Settings>>>,
    flushes: Arc<Mutex<LiveFlushes>>,
    /// See [`History::record_old_age`].
    is_live_log_old: Arc<AtomicBool>,
    /// A thread holds this lock while it changes the directory, so a partial generation that the holder finds
    /// is abandoned.
    disk: Arc<Mutex<Disk>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl History {
    /// Passes on the options and the time. A server without a log leaves the history alone, because the
    /// history may belong to another server in the same directory.
    pub fn configure(&self, config: &Config, live: Option<LiveLog<'_>>, now: UnixMs) {
        let mut settings = lock(&self.settings);
        let timed_since = settings.take().and_then(|old| old.timed_since).unwrap_or(now);
        let has_times = matches!(live, Some(LiveLog::Raft(_))) || config.has_aof_timestamps();
        let owner = match live {
            Some(LiveLog::Aof(manifest)) => manifest.into(),
            Some(LiveLog::Raft(dir)) => dir.file_name().unwrap_or_default().into(),
            None => return,
        };
        let has_size = config.has_history() || config.sources.is_history_size_explicit;
        *settings = Some(Settings {
            data_dir: config.dir.clone(),
            owner,
            max_bytes: has_size.then_some(config.history_max_size),
            max_age_ms: i64::from(config.history_max_age) * 1000,
            now,
            timed_since: has_times.then_some(timed_since),
        });
    }

    /// Records that the live log has a FLUSHALL or FLUSHDB. A replay of the log must call this too.
    pub fn record_flush(&self) {
        lock(&self.flushes).after_base = true;
    }

    /// Returns true if the live log has a flush.
    pub fn has_live_flush(&self) -> bool {
        let flushes = lock(&self.flushes);
        flushes.before_base || flushes.after_base
    }

    /// Records a time that a replay has found in the live log, which can predate the start of the server.
    pub fn record_log_time(&self, time: UnixMs) {
        if let Some(settings) = lock(&self.settings).as_mut() {
            settings.timed_since = settings.timed_since.map(|since| since.min(time));
        }
    }

    /// Records the start of a rewrite or snapshot. Later flushes belong to the next generation.
    pub fn record_base_start(&self) {
        let mut flushes = lock(&self.flushes);
        flushes.before_base |= std::mem::take(&mut flushes.after_base);
    }

    /// Records that the live log is being replaced for its age. Such a log displaces no other
    /// generation, because an undo could have used it for longer.
    pub fn record_old_age(&self) {
        self.is_live_log_old.store(true, Relaxed);
    }

    /// Keeps the live generation, which is about to be replaced. `link_files` hard-links its files into the
    /// given directory. A failure is only logged.
    pub fn keep(&self, successor: Option<u64>, link_files: impl FnOnce(&Path) -> io::Result<()>) {
        if successor.is_none() {
            // A base from another server replaces the whole log.
            self.record_base_start();
        }
        // The live generation ends even if it is not kept, so these steps precede any return.
        let has_flush = std::mem::take(&mut lock(&self.flushes).before_base);
        let is_old = self.is_live_log_old.swap(false, Relaxed);
        let Some(settings) = self.end_live_generation().filter(Settings::is_enabled) else { return };
        let mut disk = lock(&self.disk);
        if disk.limits.is_charged_as_memory {
            return;
        }
        let generation = settings.next_generation(successor, has_flush);
        match generation.create(link_files) {
            Ok(()) => disk.aged_at = is_old.then_some(generation.replaced_at),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                file::Capability::HardLinks.warn_missing(error)
            }
            Err(error) => log::warn!(
                "Failed to keep the replaced log in {}: {error}. The history has a gap",
                generation.path.display()
            ),
        }
        // Fast writes can replace several generations between two periodic checks.
        retention::prune(&settings, *disk);
    }

    /// Returns the settings of the generation that ends.
    fn end_live_generation(&self) -> Option<Settings> {
        let mut guard = lock(&self.settings);
        let settings = guard.as_mut()?;
        let ended = settings.clone();
        settings.timed_since = settings.timed_since.map(|_| settings.now);
        Some(ended)
    }

    /// Deletes the partial generations, and others as far as the limits require.
    pub fn prune(&self, limits: DiskLimits) -> HistoryStatus {
        static MEMORY_WARNING: Once = Once::new();
        let mut disk = lock(&self.disk);
        disk.limits = limits;
        let Some(settings) = lock(&self.settings).clone() else { return HistoryStatus::default() };
        if limits.is_charged_as_memory && settings.is_enabled() {
            MEMORY_WARNING.call_once(|| {
                log::warn!(
                    "Keeping no history, because {} is on tmpfs, whose files count toward the memory limit. \
                     Move the data directory to a disk, or set history-max-size to 0",
                    settings.data_dir.display()
                )
            });
        }
        retention::prune(&settings, *disk)
    }

    /// Deletes all generations of this log.
    ///
    /// # Errors
    /// Returns the first I/O error.
    pub fn erase(&self) -> io::Result<()> {
        let _disk = lock(&self.disk);
        self.list_own().iter().try_for_each(|generation| {
            generation.delete().and_then(|()| file::fsync_dir(file::directory_of(&generation.path)))
        })
    }

    /// Returns the entries of the history in `data_dir` that [`History::erase`] leaves.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn list_foreign(&self, data_dir: &Path) -> io::Result<Vec<PathBuf>> {
        let (mut paths, own) = (file::list(&data_dir.join(HISTORY_DIR))?, self.list_own());
        paths.retain(|path| own.iter().all(|generation| generation.path != *path));
        Ok(paths)
    }

    fn list_own(&self) -> Vec<KeptGeneration> {
        let settings = lock(&self.settings).clone();
        settings.map(|it| KeptGeneration::list_of(&it.data_dir, &it.owner).readable).unwrap_or_default()
    }

    /// Prunes after a full disk or quota has failed a write, and caps the history at half of what remains.
    pub fn halve(&self, limits: DiskLimits) -> HistoryStatus {
        let status = self.prune(limits);
        let mut disk = lock(&self.disk);
        let Some(settings) = lock(&self.settings).clone() else { return HistoryStatus::default() };
        let cap_bytes = if status.bytes > 0 {
            log::warn!(
                "Limiting the history to {}, because a write has failed for lack of space. The limit doubles \
                 after each hour without such an error. Raise the quota of {}, or lower history-max-size",
                human_bytes(status.halved_bytes()),
                settings.data_dir.display()
            );
            Some(status.halved_bytes())
        } else {
            // An empty history is not the cause, so the error only postpones the next doubling.
            disk.cap.map(|cap| cap.bytes_at(settings.now))
        };
        disk.cap = cap_bytes.map(|bytes| SpaceCap::new(bytes, settings.now));
        retention::prune(&settings, *disk)
    }
}

impl Settings {
    /// Describes the generation that ends now. The caller must hold the lock of the directory.
    fn next_generation(&self, successor: Option<u64>, has_flush: bool) -> KeptGeneration {
        let dir = self.data_dir.join(HISTORY_DIR);
        // The times must be unique and ascending, even if the clock is not.
        let newest_ms =
            KeptGeneration::list(&dir).readable.last().map_or(0, |newest| newest.replaced_at.as_ms());
        let replaced_ms = self.now.as_ms().max(newest_ms.saturating_add(1));
        KeptGeneration {
            path: dir.join(replaced_ms.to_string()),
            owner: self.owner.clone(),
            successor,
            timed_since: self.timed_since.unwrap_or(self.now),
            replaced_at: UnixMs::from_ms(replaced_ms),
            has_flush,
        }
    }

    fn is_enabled(&self) -> bool {
        self.max_bytes.is_some_and(|bytes| bytes > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    fn history_in(dir: &Path) -> History {
        let (history, mut config) = (History::default(), Config { dir: dir.to_owned(), ..Config::default() });
        config.set(&[(b"history-max-size", b"1gb")]).unwrap();
        history.configure(&config, Some(LiveLog::Aof(Path::new("aof/manifest"))), UnixMs::default());
        history
    }

    #[test]
    fn flush_during_a_rewrite_belongs_to_the_next_generation() {
        let dir = tempfile::tempdir().unwrap();
        let history = history_in(dir.path());
        for successor in 1..=3 {
            history.record_base_start();
            if successor == 1 {
                history.record_flush();
            }
            history.keep(Some(successor), |_| Ok(()));
        }
        let kept = KeptGeneration::list(&dir.path().join(HISTORY_DIR)).readable;
        assert_eq!(Vec::from_iter(kept.iter().map(|generation| generation.has_flush)), [false, true, false]);
    }

    #[test]
    fn space_errors_halve_the_history_with_the_flush_last_and_hours_double_it() {
        let dir = tempfile::tempdir().unwrap();
        let (history, limits) = (history_in(dir.path()), DiskLimits::default());
        let fill_at_minute = |minute: i64| {
            lock(&history.settings).as_mut().unwrap().now = UnixMs::from_ms(minute * 60_000);
            for _ in 0..8 {
                history.record_base_start();
                history.keep(Some(1), |dir| File::create(dir.join("log"))?.set_len(1 << 20));
            }
            history.prune(limits).generations
        };
        assert_eq!(history.halve(limits).generations, 0);
        history.record_flush();
        assert_eq!(fill_at_minute(0), 8);
        assert_eq!([(); 3].map(|()| history.halve(limits).generations), [4, 2, 1]);
        assert!(KeptGeneration::list(&dir.path().join(HISTORY_DIR)).readable[0].has_flush);
        assert_eq!([59, 60, 120, 100 * 60].map(fill_at_minute), [1, 2, 4, 8]);
    }

    #[test]
    fn flush_that_is_most_of_the_history_goes_last() {
        let dir = tempfile::tempdir().unwrap();
        let history = history_in(dir.path());
        history.record_flush();
        for mib in [6, 1, 1] {
            history.record_base_start();
            history.keep(Some(1), |dir| File::create(dir.join("log"))?.set_len(mib << 20));
        }
        assert_eq!([(); 2].map(|()| history.halve(DiskLimits::default()).bytes >> 20), [6, 0]);
    }

    #[test]
    fn log_that_is_replaced_for_its_age_displaces_no_generation() {
        let dir = tempfile::tempdir().unwrap();
        let history = history_in(dir.path());
        let keep_large = || {
            history.keep(Some(1), |dir| File::create(dir.join("log"))?.set_len(2 << 20));
            history.prune(DiskLimits::default()).generations
        };
        lock(&history.settings).as_mut().unwrap().max_bytes = Some(1 << 20);
        assert_eq!([keep_large(), keep_large()], [1, 1]);
        history.record_old_age();
        assert_eq!([keep_large(), keep_large()], [2, 1]);
    }

    #[test]
    fn files_that_count_as_memory_are_not_kept() {
        let dir = tempfile::tempdir().unwrap();
        let history = history_in(dir.path());
        history.keep(None, |_| Ok(()));
        assert_eq!(history.prune(DiskLimits::default()).generations, 1);
        history.prune(DiskLimits { reserve_bytes: 0, is_charged_as_memory: true });
        history.keep(None, |_| Ok(()));
        assert!(KeptGeneration::list(&dir.path().join(HISTORY_DIR)).readable.is_empty());
    }
}
