//! Finds the dataset in the argument of `aikv restore`: a file, a tar archive, a directory or an S3 location.
//! Nothing here modifies the backup.

use crate::backup::catalog::Backup;
use crate::{dump, progress, report, warn};
use aikv_cluster::node_file::{self, RDB_LIST_FILE};
use aikv_cluster::raft_group::MemberKind;
use aikv_cluster::wal::{OpenedMember, member_kind};
use aikv_config::{Config, KEPT_DIR_PREFIX};
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::manifest::{Manifest, manifest_path_of};
use aikv_persistence::history::{HISTORY_DIR, KeptGeneration};
use aikv_persistence::manager::data_dir::has_data_files;
use aikv_persistence::manager::rdb::ownership::OwnRdbFiles;
use aikv_persistence::manager::start::survey::AofSurvey;
use aikv_persistence::rdb::check::has_live_key;
use aikv_persistence::rdb::format::has_rdb_signature;
use aikv_sys::file;
use aikv_sys::util::text::io_error_text;
use std::fs;
use std::io::{self, BufWriter, Read};
use std::path::{Path, PathBuf};
use tar::{Archive, EntryType};

const STANDARD_INPUT: &str = "-";
const TAR_MAGIC: &[u8] = b"ustar";
const TAR_MAGIC_OFFSET: usize = 257;
/// Maximum directory depth to search. This is enough for an archive that stores a full path, such as
/// `var/lib/aikv/6379/appendonlydir`.
const MAX_DEPTH: usize = 8;

/// The files from which a dataset can be loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Dataset {
    /// The manifest of a multi-part AOF.
    Manifest(PathBuf),
    /// The base file of a multi-part AOF that has lost its manifest, and the recreated manifest.
    Unlisted(PathBuf, Manifest),
    /// An AOF in the format before Redis 7, which may start with RDB data.
    SingleFile(PathBuf),
    Rdb(PathBuf),
    /// The directory of a cluster node's data member, with its Raft snapshot and log.
    Member(PathBuf),
    /// The verified copies of the RDB files of a backup from `aikv backup`.
    Shards {
        first: PathBuf,
        others: Vec<PathBuf>,
    },
}

impl Dataset {
    pub(crate) fn path(&self) -> &Path {
        let (Dataset::Manifest(path)
        | Dataset::Unlisted(path, _)
        | Dataset::SingleFile(path)
        | Dataset::Rdb(path)
        | Dataset::Member(path)
        | Dataset::Shards { first: path, .. }) = self;
        path
    }
}

pub(crate) fn is_local(backup: &Path) -> bool {
    backup != STANDARD_INPUT && !crate::backup::is_remote(&backup.to_string_lossy())
}

/// The contents of a source.
pub(crate) enum Found {
    /// A backup from `aikv backup`, whose files have not been read yet.
    Backup(Box<Backup>),
    /// At most one AOF, followed by at most one RDB file.
    Files(Vec<Dataset>),
}

/// Returns the datasets in `backup`: at most one AOF, followed by at most one RDB file. An archive is
/// extracted, and a backup from `aikv backup` is copied, into the empty directory `scratch`.
pub(crate) fn find_datasets(backup: &Path, scratch: &Path, config: &Config) -> io::Result<Vec<Dataset>> {
    let root = if extract_if_archive(backup, scratch)? { scratch } else { backup };
    match find_in_place(root, config)? {
        Found::Backup(backup) => Ok(vec![fetch(&backup, scratch)?]),
        Found::Files(datasets) => Ok(datasets),
    }
}

/// Returns the contents of `backup`, which is not an archive.
pub(crate) fn find_in_place(backup: &Path, config: &Config) -> io::Result<Found> {
    if !is_local(backup) || file::is_dir(backup)? {
        return search(backup, config);
    }
    classify_file(backup, config).map(|dataset| Found::Files(vec![dataset]))
}

fn classify_file(backup: &Path, config: &Config) -> io::Result<Dataset> {
    // The file is opened more than once, so a pipe would lose its start, and seem corrupt.
    if file::metadata(backup)?.is_some_and(|found| !found.is_file()) {
        return Err(io::Error::other("the source is a pipe or a device. Save the data to a file first"));
    }
    if has_suffix(backup, ".manifest") {
        return Ok(Dataset::Manifest(backup.to_owned()));
    }
    if is_aof_part(backup) {
        let manifest = Manifest::for_unlisted_base(backup)
            .ok_or_else(|| io::Error::other("the file is only one part of an AOF; pass its directory"))?;
        return Ok(Dataset::Unlisted(backup.to_owned(), manifest));
    }
    let head = dump::open(backup).and_then(read_head)?;
    if is_data_file(&head) {
        // The name decides whether commands may run, because the content of an RDB file is untrusted.
        let name = backup.file_name().unwrap_or_default().to_string_lossy();
        let is_named_aof = name.contains(".aof") || name == config.appendfilename;
        let is_rdb = name.contains(".rdb") || (has_rdb_signature(&head) && !is_named_aof);
        let kind = if is_rdb { Dataset::Rdb } else { Dataset::SingleFile };
        return Ok(kind(backup.to_owned()));
    }
    Err(io::Error::other("the file is not an RDB file, an AOF or a tar archive"))
}

/// Returns true for standard input, and for a file that is a tar archive.
pub(crate) fn is_archive(path: &Path) -> bool {
    // A value in a data file can have the magic number of an archive.
    let is_archive = |head: Vec<u8>| is_tar(&head) && !is_data_file(&head);
    path == STANDARD_INPUT
        || (file::is_file(path).unwrap_or(false)
            && dump::open(path).and_then(read_head).is_ok_and(is_archive))
}

fn is_data_file(head: &[u8]) -> bool {
    has_rdb_signature(head) || head.starts_with(b"*") || head.starts_with(b"#TS:")
}

/// Extracts `source` into the empty directory `target`. Returns false if `source` is not an archive.
pub(crate) fn extract_if_archive(source: &Path, target: &Path) -> io::Result<bool> {
    if !is_archive(source) {
        return Ok(false);
    }
    let mut input =
        if source == STANDARD_INPUT { dump::decode(io::stdin().lock())? } else { dump::open(source)? };
    let head = read_head(&mut input)?;
    if !is_tar(&head) {
        return Err(io::Error::other("the input is not a tar archive. Decrypt it, or pass a file name"));
    }
    extract(head.chain(input), target).map(|()| true)
}

/// Returns the manifests or member directories of all generations of one server, oldest first. `source` is a
/// manifest, or a directory with a live log, a history or both.
pub(crate) fn find_logs(source: &Path, config: &Config) -> io::Result<Vec<PathBuf>> {
    let source = source.canonicalize()?;
    let live = if file::is_dir(&source)? {
        Listing::new(&source, config)?.log(&source, config)?
    } else {
        has_suffix(&source, ".manifest").then(|| source.clone())
    };
    if let Some(path) = &live
        && let bytes @ 1.. = AofSurvey::of(path)?.lost_bytes()
    {
        warn(&format!("{} has lost {bytes} bytes since its server stopped", path.display()));
    }
    let mut kept = match &live {
        Some(live) => history_of(live)?,
        None if file::is_dir(&source)? => Listing::new(&source, config)?.history(&source)?,
        None => Vec::new(),
    };
    kept.retain(|generation| !generation.is_partial());
    let mut logs = Vec::new();
    for KeptGeneration { path, .. } in kept {
        match Listing::new(&path, config).and_then(|listing| listing.log(&path, config)) {
            Err(_pruned) if !file::exists(&path)? => {}
            log => logs.extend(log?),
        }
    }
    Ok(logs.into_iter().chain(live).collect())
}

/// Returns the history of the server that has this manifest or member directory.
fn history_of(live: &Path) -> io::Result<Vec<KeptGeneration>> {
    let log_dir = file::directory_of(live);
    let (data_dir, owner) = (file::directory_of(log_dir), if file::is_dir(live)? { log_dir } else { live });
    let list = KeptGeneration::list_of(data_dir, owner.strip_prefix(data_dir).unwrap_or(owner));
    // With an incomplete history, an undo could choose another flush than the one that was meant.
    list.error.map_or(Ok(list.readable), Err)
}

fn is_tar(head: &[u8]) -> bool {
    head.get(TAR_MAGIC_OFFSET..).is_some_and(|rest| rest.starts_with(TAR_MAGIC))
}

fn read_head(input: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.take((TAR_MAGIC_OFFSET + TAR_MAGIC.len()) as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Extracts the files of a tar archive. Symbolic links, devices and paths outside `target` are skipped.
fn extract(input: impl Read, target: &Path) -> io::Result<()> {
    let mut archive = Archive::new(input);
    for entry in archive.entries()? {
        let mut entry = entry?;
        // `BACKUP` creates hard links, so an archive of the data directory can contain them.
        if matches!(entry.header().entry_type(), EntryType::Regular | EntryType::GNUSparse | EntryType::Link)
        {
            entry.unpack_in(target).map_err(|error| io::Error::other(with_causes(&error)))?;
        }
    }
    // Read the rest of the input. An archive ends with two blocks of zeros, and the `tar` crate has read at
    // most one, so a complete archive has bytes left. Reading to the end also verifies the gzip checksum.
    match io::copy(&mut archive.into_inner(), &mut io::sink())? {
        0 => Err(io::Error::other("the archive is truncated")),
        _ => Ok(()),
    }
}

/// Formats an error with its causes. The `tar` crate puts the reason for an error only in `Error::source`.
fn with_causes(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", with_causes(cause)))
}

fn fetch(backup: &Backup, scratch: &Path) -> io::Result<Dataset> {
    progress(&format!("Reading {}", backup.location.trim_start_matches(&format!("{}/", scratch.display()))));
    let dir = scratch.join("verified");
    file::create_dirs_durably(&dir)?;
    let mut others = Vec::new();
    for (index, shard) in backup.shards.iter().enumerate() {
        let path = dir.join(format!("shard-{index}.rdb"));
        shard
            .copy_to(&mut BufWriter::with_capacity(1 << 20, file::create(&path)?))
            .map_err(io::Error::other)?;
        others.push(path);
    }
    if backup.users.is_some() {
        report("ACL users and options are left out. To restore them, use aikv import with --parts.");
    }
    Ok(Dataset::Shards { first: others.remove(0), others })
}

fn search(root: &Path, config: &Config) -> io::Result<Found> {
    if let Some(backup) = Backup::find(root).map_err(io::Error::other)? {
        if has_data_files(root, config) || has_node(root) {
            let files = find_data_files(root, config)?.into_iter().map(|dataset| dataset.path().to_owned());
            choose(files.chain([PathBuf::from(&backup.location)]).collect(), root, |_| false)?;
        }
        return Ok(Found::Backup(Box::new(backup)));
    }
    let (datasets, mut candidates) = (find_data_files(root, config)?, find_locations(root, MAX_DEPTH));
    if !candidates.is_empty() {
        // Nothing shows whether another dataset is newer than the backups of a location.
        candidates.extend(datasets.iter().map(|dataset| dataset.path().to_owned()));
    }
    match choose(candidates, root, |_| false)? {
        Some(location) => search(&location, config),
        None if datasets.is_empty() => find_newest_generation(root, config).map(Found::Files),
        None => Ok(Found::Files(datasets)),
    }
}

/// Returns the dataset of a directory that has only a history.
fn find_newest_generation(root: &Path, config: &Config) -> io::Result<Vec<Dataset>> {
    let log = find_logs(root, config)?.pop();
    let log = log.ok_or_else(|| io::Error::other("the backup contains no RDB file and no AOF"))?;
    warn("the backup is only a history, so it lacks the writes since the server last replaced its log");
    Ok(vec![if file::is_dir(&log)? { Dataset::Member(log) } else { Dataset::Manifest(log) }])
}

/// Returns the directories below `dir` to which `aikv backup` has written. Skips unreadable ones, because
/// `dir` can be a data directory with any other content.
fn find_locations(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let dirs: Vec<PathBuf> = dirs.map(|entry| entry.path()).collect();
    if dirs.iter().any(|path| Backup::has_backup_name(path)) {
        return vec![dir.to_owned()];
    }
    let is_scratch =
        |path: &Path| path.file_name().is_some_and(|name| is_scratch_dir(&name.to_string_lossy()));
    let searched = dirs.iter().filter(|path| depth > 0 && !is_scratch(path));
    searched.flat_map(|path| find_locations(path, depth - 1)).collect()
}

fn is_scratch_dir(name: &str) -> bool {
    name.starts_with(super::SCRATCH_PREFIX)
}

/// Returns true if `dir` is the data directory of a cluster node.
fn has_node(dir: &Path) -> bool {
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| is_node_dir(&entry.path()))
}

fn is_node_dir(dir: &Path) -> bool {
    ["node", "format"].iter().all(|name| file::is_file(&dir.join(name)).unwrap_or(false))
}

/// The contents of a directory tree that can belong to a dataset.
#[derive(Default)]
struct Listing {
    /// The files outside of node directories and histories.
    files: Vec<PathBuf>,
    /// The data members, with the witnesses in place of a data member that has no data.
    members: Vec<PathBuf>,
    generations: Vec<KeptGeneration>,
}

impl Listing {
    fn new(root: &Path, config: &Config) -> io::Result<Listing> {
        let mut listing = Listing::default();
        if member_kind(root).is_some() {
            listing.members.push(root.to_owned());
        } else if has_data_files(root, config) {
            // `root` is a data directory, so take only its own files and its logs. A subdirectory, such as
            // `data/6379`, may hold the dataset of another server.
            listing.add_dir(root, 1)?;
            let is_aof = |path: &Path| has_suffix(path, ".manifest") || is_aof_part(path);
            listing.files.retain(|path| path.parent() == Some(root) || is_aof(path));
        } else {
            listing.add_dir(root, MAX_DEPTH)?;
        }
        let node_dirs = listing.members.iter().map(|member| file::directory_of(member));
        for node_dir in node_dirs.filter(|dir| is_node_dir(dir)) {
            listing.files.retain(|path| !is_superseded_by_node(path, node_dir, config));
        }
        listing.files.sort();
        listing.members.sort();
        Ok(listing)
    }

    /// Skips hidden files, temporary files, `kept-*` directories, and the directories of `aikv backup`,
    /// which are read only through their manifest.
    fn add_dir(&mut self, dir: &Path, depth: usize) -> io::Result<()> {
        let unreadable = |error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {}", dir.display(), io_error_text(&error)))
        };
        let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            // The history is private, and a restore of the current data does not need it.
            Err(error) if dir.ends_with(HISTORY_DIR) => {
                warn(&format!("Skipping {}", unreadable(error)));
                return Ok(());
            }
            entries => entries.map_err(unreadable)?,
        };
        let paths: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
        // An RDB file beside a member is a Raft snapshot, which is outdated without its log.
        if is_node_dir(dir) || paths.iter().any(|path| is_member_dir(path)) {
            return self.add_members(&paths);
        }
        for (entry, path) in entries.iter().zip(paths) {
            let name = entry.file_name().to_string_lossy().into_owned();
            if file::is_file(&path)? {
                if ![".", "temp-", KEPT_DIR_PREFIX].iter().any(|prefix| name.starts_with(prefix)) {
                    self.files.push(path);
                }
            } else if let Some(generation) = read_generation(&path)? {
                self.generations.push(generation);
            } else if entry.file_type()?.is_dir() && depth > 0 && file::exists(&path)? {
                // A `kept-*` directory holds data files that were set aside earlier, so it is normally
                // skipped. If it is the only entry in `dir`, it is the backup to restore.
                let is_aside = name.starts_with(KEPT_DIR_PREFIX) && entries.len() > 1;
                let is_temporary = is_scratch_dir(&name) || name.ends_with(".partial");
                if !is_aside && !is_temporary && name != "lost+found" && !Backup::has_backup_name(&path) {
                    self.add_dir(&path, depth - 1)?;
                }
            }
        }
        Ok(())
    }

    /// Adds the data members of one node. A node without data adds a witness instead, so that the restore can
    /// say why it has nothing to load.
    fn add_members(&mut self, paths: &[PathBuf]) -> io::Result<()> {
        let (mut data, mut witness) = (Vec::new(), None);
        for path in paths.iter().filter(|path| is_member_dir(path)) {
            match member_kind(path) {
                Some(MemberKind::Data) => data.push(path.clone()),
                Some(MemberKind::Witness) => witness = witness.or(Some(path)),
                Some(MemberKind::Meta) => {}
                None => return Err(io::Error::other(format!("{}/state is unreadable", path.display()))),
            }
        }
        // A node that only serves as a witness still has a data member, of an empty shard of its own.
        let is_empty = |path: &PathBuf| OpenedMember::open(path, None).is_ok_and(|member| member.is_empty());
        match witness {
            Some(witness) if data.iter().all(is_empty) => self.members.push(witness.clone()),
            _ => self.members.extend(data),
        }
        Ok(())
    }

    /// Returns the only AOF manifest or data member.
    fn log(&self, root: &Path, config: &Config) -> io::Result<Option<PathBuf>> {
        let manifests = self.files.iter().filter(|path| has_suffix(path, ".manifest"));
        let is_live = |path: &Path| {
            self.members.iter().any(|member| member == path)
                || !file::directory_of(path).ends_with(&config.backupdirname)
        };
        let log = choose(manifests.chain(&self.members).cloned().collect(), root, is_live)?;
        if log.as_deref().and_then(member_kind).is_some_and(|kind| kind != MemberKind::Data) {
            return Err(io::Error::other("a witness or metadata member has no dataset; use another node"));
        }
        Ok(log)
    }

    /// Returns the generations, oldest first, provided that they are those of one server.
    fn history(mut self, root: &Path) -> io::Result<Vec<KeptGeneration>> {
        self.generations.sort_by_key(|kept| kept.path.clone());
        let is_one_server =
            |a: &KeptGeneration, b: &KeptGeneration| a.owner == b.owner && a.path.parent() == b.path.parent();
        if !self.generations.windows(2).all(|pair| is_one_server(&pair[0], &pair[1])) {
            choose(self.generations.iter().map(|kept| kept.path.clone()).collect(), root, |_| false)?;
        }
        Ok(self.generations)
    }
}

/// Returns true if `path` is left from the time before the node in `node_dir`, or is a snapshot of that node.
/// The files of another server in the same directory, and a backup that was copied there, are neither.
fn is_superseded_by_node(path: &Path, node_dir: &Path, config: &Config) -> bool {
    let (data_dir, name) = (file::directory_of(node_dir), &config.dbfilename);
    if path == data_dir.join(name) {
        // Expired keys count too.
        let has_keys = |file| has_live_key(file, EncodingLimits::from_config(config), i64::MIN);
        return OwnRdbFiles::load(&node_dir.join(RDB_LIST_FILE)).is_own_at(path, name)
            || file::open(path).is_ok_and(|file| !has_keys(file));
    }
    // A standalone server can share its directory only with a node whose directory names a port.
    let port = node_file::port_of(node_dir);
    let is_unused = |aof: AofSurvey| port.is_none() || aof.port() == port || !aof.may_have_data();
    (has_suffix(path, ".manifest") || is_aof_part(path))
        && file::directory_of(file::directory_of(path)) == data_dir
        && AofSurvey::of(&manifest_path_of(path)).is_ok_and(is_unused)
}

/// Outside a history, an unreadable directory such as `lost+found` is not taken for a generation.
fn read_generation(path: &Path) -> io::Result<Option<KeptGeneration>> {
    match KeptGeneration::read(path) {
        Err(_) if !file::directory_of(path).ends_with(HISTORY_DIR) => Ok(None),
        generation => generation,
    }
}

fn is_member_dir(dir: &Path) -> bool {
    let is_segment = |entry: fs::DirEntry| entry.file_name().as_encoded_bytes().starts_with(b"log.");
    member_kind(dir).is_some()
        || (file::is_file(&dir.join("state")).unwrap_or(true)
            && fs::read_dir(dir).into_iter().flatten().flatten().any(is_segment))
}

/// Returns the log and the RDB file under `root`, apart from those of `aikv backup`.
fn find_data_files(root: &Path, config: &Config) -> io::Result<Vec<Dataset>> {
    let listing = Listing::new(root, config)?;
    let files = &listing.files;
    let matching = |matches: &dyn Fn(&Path) -> bool| -> Vec<PathBuf> {
        files.iter().filter(|path| matches(path)).cloned().collect()
    };
    let log = listing.log(root, config)?;
    if let Some(member) = log.as_ref().filter(|path| listing.members.contains(path)) {
        let others = matching(&|path| has_suffix(path, ".rdb") || has_suffix(path, ".aof"));
        let only = choose([member.clone()].into_iter().chain(others).collect(), root, |_| false)?;
        return Ok(only.map(Dataset::Member).into_iter().collect());
    }
    let mut aof = log.map(Dataset::Manifest);
    if aof.is_none() {
        if let Some(part) = files.iter().find(|path| is_aof_part(path)) {
            let part = part.strip_prefix(root).unwrap_or(part).display();
            return Err(io::Error::other(format!(
                "the manifest of the AOF file {part} is missing; to load the AOF without it, pass its base \
                 file"
            )));
        }
        let single = matching(&|path| has_suffix(path, ".aof"));
        aof = choose(single, root, |path| path.ends_with(&config.appendfilename))?.map(Dataset::SingleFile);
    }
    let is_default = |path: &Path| path.ends_with(&config.dbfilename);
    let snapshots = matching(&|path| (has_suffix(path, ".rdb") || is_default(path)) && !is_aof_part(path));
    let all: Vec<PathBuf> =
        snapshots.iter().cloned().chain(aof.iter().map(|aof| aof.path().into())).collect();
    let rdb = choose(snapshots, root, is_default)?.map(Dataset::Rdb);
    // The files of one server are in the directory of its RDB file, or below it.
    if rdb.iter().any(|rdb| !all.iter().all(|path| path.starts_with(file::directory_of(rdb.path())))) {
        choose(all, root, |_| false)?;
    }
    Ok(aof.into_iter().chain(rdb).collect())
}

/// Returns the only candidate, or `None` if there is none. Among several candidates, exactly one must satisfy
/// `is_preferred`, and that one is returned. Otherwise, the result is an error.
fn choose(
    mut candidates: Vec<PathBuf>,
    root: &Path,
    is_preferred: impl Fn(&Path) -> bool,
) -> io::Result<Option<PathBuf>> {
    if candidates.iter().any(|path| is_preferred(path)) {
        candidates.retain(|path| is_preferred(path));
    }
    if candidates.len() > 1 {
        let name = |path: &PathBuf| path.strip_prefix(root).unwrap_or(path).display().to_string();
        let names = candidates.iter().map(name).collect::<Vec<_>>().join(", ");
        return Err(io::Error::other(format!(
            "the backup contains several datasets ({names}); pass one of these, after extracting it if the \
             backup is an archive"
        )));
    }
    Ok(candidates.pop())
}

fn has_suffix(path: &Path, suffix: &str) -> bool {
    path.to_string_lossy().ends_with(suffix)
}

fn is_aof_part(path: &Path) -> bool {
    [".base.rdb", ".base.aof", ".incr.aof"].iter().any(|suffix| has_suffix(path, suffix))
}
