//! The names of backups and of their files, and the manifest.

use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::memsize::human_bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

pub(super) const FORMAT: u32 = 1;
/// The format of a backup with ACL roles, which 0.2.0 would restore as users.
pub(super) const FORMAT_WITH_ROLES: u32 = 2;
pub(super) const MANIFEST_FILE: &str = "manifest.json";
pub(super) const USERS_FILE: &str = "users.acl";
pub(super) const OPTIONS_FILE: &str = "options.json";
/// Exists while a backup is written or deleted. Only this file proves that a directory without a manifest is
/// a remnant, and not a backup that someone has compressed or encrypted in place.
pub(super) const INCOMPLETE_FILE: &str = "incomplete";
/// The suffix of a file that is being written to a directory.
pub(super) const TEMPORARY_SUFFIX: &str = ".part";
const SHARD_PREFIX: &str = "shard-";

pub(super) fn shard_file(index: usize) -> String {
    format!("{SHARD_PREFIX}{index}.rdb")
}

/// Returns true for the name of a file that this tool writes.
pub(super) fn is_backup_file(name: &str) -> bool {
    let name = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name);
    let index = name.strip_prefix(SHARD_PREFIX).and_then(|rest| rest.strip_suffix(".rdb")?.parse().ok());
    [MANIFEST_FILE, USERS_FILE, OPTIONS_FILE, INCOMPLETE_FILE].contains(&name)
        || index.is_some_and(|index| shard_file(index) == name)
}

pub(super) fn source_tag(source: &str) -> String {
    format!("{:08x}", xxh3_64(source.as_bytes()) as u32)
}

/// The parts of a name such as `20270131T030000.123Z-1a2b3c4d-9f3e`. Names sort by time. The random last part
/// separates runs that start together.
pub(super) struct BackupName<'a> {
    pub started: Timestamp,
    pub source_tag: &'a str,
}

impl BackupName<'_> {
    pub(super) fn generate(started: Timestamp, source: &str) -> String {
        let time = format!("{started:.3}").replace(['-', ':'], "");
        format!("{time}-{}-{:04x}", source_tag(source), aikv_sys::process::os_random_u64() as u16)
    }

    pub(super) fn parse(name: &str) -> Option<BackupName<'_>> {
        match name.split('-').collect::<Vec<_>>()[..] {
            [time, source_tag, random] if source_tag.len() == 8 && random.len() == 4 => {
                Some(BackupName { started: time.parse().ok()?, source_tag })
            }
            _ => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    pub format: u32,
    /// The start of the backup, in RFC 3339 format.
    pub time: String,
    /// The name by which the retention groups backups.
    pub source: String,
    /// The ID of the server, or else its address, even with `--name`. `None` in older backups.
    pub source_id: Option<String>,
    pub tool_version: String,
    pub shards: Vec<Shard>,
    pub users: Option<FileInfo>,
    pub options: Option<FileInfo>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Shard {
    pub address: String,
    pub server_version: String,
    pub rdb_version: String,
    pub slots: Vec<RangeInclusive<u16>>,
    pub keys: u64,
    pub file: FileInfo,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileInfo {
    pub name: String,
    pub bytes: u64,
    pub xxh128: String,
}

/// Computes a [`FileInfo`]. A CRC-64 would not do: it is 0 for every RDB that ends with its own CRC.
#[derive(Default)]
pub(super) struct FileHasher {
    bytes: u64,
    hash: Xxh3,
}

impl FileHasher {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.hash.update(bytes);
    }

    pub(super) fn info(&self, name: &str) -> FileInfo {
        FileInfo {
            name: name.to_owned(),
            bytes: self.bytes,
            xxh128: format!("{:032x}", self.hash.digest128()),
        }
    }
}

pub(super) fn covers_each_slot_once(slots: impl Iterator<Item = u16>) -> bool {
    let mut slots: Vec<u16> = slots.take(usize::from(SLOTS) + 1).collect();
    slots.sort();
    slots.into_iter().eq(0..SLOTS)
}

impl Manifest {
    pub(super) fn parse(json: &[u8]) -> std::io::Result<Manifest> {
        let manifest: Manifest = serde_json::from_slice(json)?;
        let problem = if ![FORMAT, FORMAT_WITH_ROLES].contains(&manifest.format) {
            "the format needs a newer AiKv"
        } else if !manifest.files().all(|file| is_backup_file(&file.name)) {
            "a file name is invalid"
        } else if !covers_each_slot_once(
            manifest.shards.iter().flat_map(|shard| shard.slots.clone()).flatten(),
        ) {
            "the shards do not cover every slot exactly once"
        } else {
            return Ok(manifest);
        };
        Err(std::io::Error::other(problem))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &FileInfo> {
        self.shards.iter().map(|shard| &shard.file).chain(&self.users).chain(&self.options)
    }

    pub(super) fn keys(&self) -> u64 {
        self.shards.iter().map(|shard| shard.keys).fold(0, u64::saturating_add)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    pub(super) fn describe_source(&self) -> String {
        match self.shards.first() {
            Some(shard) if !self.source.starts_with(&shard.address) => {
                format!("{} at {}", self.source, shard.address)
            }
            _ => self.source.clone(),
        }
    }

    pub(super) fn summary(&self, location: &str) -> String {
        format!(
            "Backed up {} ({}) from {} to {location}",
            crate::count(self.keys(), "key"),
            human_bytes(self.bytes()),
            self.describe_source()
        )
    }
}
