//! `aof-autodetect`: a command line for Redis asks for no AOF, but the volume may hold one from an earlier
//! run of AiKv. Ignoring that AOF would lose writes, and preferring it would ignore a restored `dump.rdb`.

use super::StartupError;
use aikv_config::{Config, Engine};
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::manifest::AofDir;
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::kept::{KeptDir, restore_command};
use aikv_persistence::manager::rdb::ownership::OwnRdbFiles;
use aikv_persistence::rdb::check::{RdbCheckResult, check, has_live_key};
use aikv_sys::clock::Clock;
use aikv_sys::log;
use aikv_sys::util::text::error_with_hint;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

/// Copying a small data directory gives its files times that differ by less than this.
const SAME_TIME: Duration = Duration::from_millis(100);

/// Returns true if the server must choose between an AOF of AiKv and the RDB file.
pub(super) fn applies(config: &Config) -> bool {
    let aof = aof_dir_in(config.dir.clone(), config);
    config.aof_autodetect
        && !config.appendonly
        && config.storage_engine != Engine::Aidb
        && !config.cluster_enabled
        && aof.manifest_path().is_file()
        && aof.rdb_list_path().is_file()
}

/// Enables the AOF, or moves it aside. The caller must hold the lock on the AOF.
pub(super) fn choose_dataset(config: &mut Config) -> Result<(), StartupError> {
    let (aof, rdb) = (aof_dir_in(config.dir.clone(), config), config.dir.join(&config.dbfilename));
    let is_foreign = OwnRdbFiles::load(&aof.rdb_list_path()).is_foreign(&config.dbfilename);
    if let Some(doubt) = if is_foreign { defect_of(&rdb, config) } else { later_copy(&rdb, &aof) } {
        return Err(format!(
            "The data directory has two datasets: an AOF of AiKv in {}, and {}, which {doubt}.\n\
             To use the AOF, start with --appendonly yes. To use the RDB file and move the AOF aside, \
             run:\n    {}",
            aof.path().display(),
            rdb.display(),
            restore_command(config, &rdb)
        ));
    }
    if !is_foreign {
        log::warn!("Continuing the AOF in {}. To stop using it, set appendonly no.", aof.path().display());
        config.appendonly = true;
        return Ok(());
    }
    let mut kept = KeptDir::new(&config.dir, Clock::real().wall_ms() / 1000);
    let moved = kept.keep_aof(&aof);
    moved.map_err(|error| {
        format!("Cannot move {} aside: {}", aof.path().display(), error_with_hint(&error))
    })?;
    log::warn!(
        "Loading {}, which was not saved together with the AOF. Moved the AOF to {}, which you can delete or \
         pass to aikv --restore.",
        rdb.display(),
        kept.path().unwrap_or(&config.dir).display()
    );
    Ok(())
}

/// Describes why a foreign RDB file must not replace the AOF.
fn defect_of(rdb: &Path, config: &Config) -> Option<&'static str> {
    let (limits, now_ms) = (EncodingLimits::from_config(config), Clock::real().wall_ms());
    let verdict = File::open(rdb).and_then(|file| check(file, "", limits, now_ms, &mut io::sink()));
    if !matches!(verdict, Ok(RdbCheckResult::Valid)) {
        Some("cannot be loaded")
    } else if !File::open(rdb).is_ok_and(|file| has_live_key(file, limits, now_ms)) {
        Some("has no keys")
    } else {
        None
    }
}

/// Detects that the server's own RDB file was written again after its save, which updates the AOF directory.
/// That is either a restore or a copy of the whole volume.
fn later_copy(rdb: &Path, aof: &AofDir) -> Option<&'static str> {
    let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    let aof_time =
        fs::read_dir(aof.path()).ok()?.flatten().filter_map(|file| modified(&file.path())).max()?;
    (modified(rdb)? > aof_time + SAME_TIME).then_some("is an earlier snapshot that was copied here later")
}
