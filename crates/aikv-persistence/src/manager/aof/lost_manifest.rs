//! Refuses a start beside an AOF that has data but no manifest. Only the manifest shows whether the files are
//! complete, so the operator must decide.

use super::record::AofRecord;
use crate::aof::manifest::{AofDir, Manifest};
use crate::manager::error::LoadError;
use crate::manager::kept::{restore_command, shell_word};
use crate::manager::rdb::ownership::may_have_content;
use crate::rdb::check::{RdbCheckResult, check, has_live_key};
use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use aikv_sys::file;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// Checks an AOF directory that has no manifest, and changes nothing.
///
/// # Errors
/// Fails if a file may have data that exists nowhere else, or if the directory cannot be read.
pub fn check_no_data(aof_dir: &AofDir, config: &Config, now_ms: i64) -> Result<(), LoadError> {
    let dir = aof_dir.path();
    let files = unlisted_files(aof_dir).map_err(|error| LoadError::Io(dir.display().to_string(), error))?;
    let limits = EncodingLimits::from_config(config);
    if !files.iter().any(|path| may_have_data(path, limits, now_ms)) {
        return Ok(());
    }
    let mut text = format!(
        "The AOF in {} has data, but its manifest {} is missing. Put the manifest back, or run one of these \
         commands. Then start the server again.",
        dir.display(),
        Manifest::file_name(&aof_dir.aof_name)
    );
    if let Some(base) = files.iter().find(|path| Manifest::for_unlisted_base(path).is_some()) {
        text += &format!("\nTo use the AOF:\n    {}", restore_command(config, base));
    }
    let unused = PathBuf::from(format!("{}.unused-{}", dir.display(), now_ms / 1000));
    text += &format!("\nTo start without it:\n    mv {} {}", shell_word(&dir), shell_word(&unused));
    Err(LoadError::LostManifest(text))
}

/// Leaves out the files that the RDB file supersedes: those of an archived manifest, and those of a first
/// start that was interrupted.
fn unlisted_files(aof_dir: &AofDir) -> io::Result<Vec<PathBuf>> {
    let list = aof_dir.rdb_list_path();
    if file::read_text(&list)?.is_some() && !AofRecord::load(&list).was_opened() {
        return Ok(Vec::new());
    }
    let archived = Manifest::load(&aof_dir.archived_manifest()).ok().flatten().unwrap_or_default();
    Ok(aof_dir.orphans(&archived)?.iter().map(|name| aof_dir.file(name)).collect())
}

/// Returns false for an empty file, and for an intact RDB base without keys.
fn may_have_data(path: &Path, limits: EncodingLimits, now_ms: i64) -> bool {
    let has_key = || File::open(path).is_ok_and(|file| has_live_key(file, limits, now_ms));
    let verdict = || File::open(path).and_then(|file| check(file, "", limits, now_ms, &mut io::sink()));
    let is_rdb = path.extension() == Some("rdb".as_ref());
    may_have_content(path) && (!is_rdb || has_key() || !matches!(verdict(), Ok(RdbCheckResult::Valid)))
}
