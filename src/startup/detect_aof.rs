//! `aof-autodetect`: no setting turns the AOF on or off, and the directory holds one from an earlier run
//! of AiKv. Ignoring that AOF would lose writes, and preferring it would ignore a restored `dump.rdb`.

use super::StartupError;
use super::data_dir::dir_error;
use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use aikv_persistence::manager::aof::lost_manifest;
use aikv_persistence::manager::aof::record::{AofRecord, AofUsage};
use aikv_persistence::manager::aof_dir_in;
use aikv_persistence::manager::choice::{Candidates, Choice, Purpose, RdbKind};
use aikv_persistence::manager::kept::{KeptDir, restore_command};
use aikv_sys::clock::Clock;
use aikv_sys::util::text::error_with_hint;
use aikv_sys::{file, log};
use std::path::Path;

/// Returns true if the server must choose between an AOF of AiKv and the RDB file.
pub(super) fn applies(config: &Config) -> Result<bool, StartupError> {
    if !config.aof_autodetect || !config.is_aof_unset() || config.cluster_enabled {
        return Ok(false);
    }
    let (aof, failed) = (aof_dir_in(config.dir.clone(), config), |error| dir_error(config, &error));
    let is_from_aikv = file::read_text(&aof.rdb_list_path()).map_err(failed)?.is_some();
    // An AOF that was turned off stays off, unless it is on by default. It may then be older than the RDB
    // file. Any other AOF that is on by default is compared with the RDB file after the load.
    let was_turned_off = AofRecord::load(&aof.rdb_list_path()).usage() == AofUsage::TurnedOff;
    if !is_from_aikv || was_turned_off != config.appendonly {
        return Ok(false);
    }
    let has_manifest = file::is_file(&aof.manifest_path()).map_err(failed)?;
    Ok(has_manifest || lost_manifest::check_no_data(&aof, config, Clock::real().wall_ms()).is_err())
}

/// Enables the AOF, or moves it aside. The caller must hold the lock on the AOF.
pub(super) fn choose_dataset(config: &mut Config) -> Result<(), StartupError> {
    let (aof, rdb) = (aof_dir_in(config.dir.clone(), config), config.dir.join(&config.dbfilename));
    let (limits, now_ms) = (EncodingLimits::from_config(config), Clock::real().wall_ms());
    if !file::is_file(&aof.manifest_path()).map_err(|error| dir_error(config, &error))? {
        return lost_manifest::check_no_data(&aof, config, now_ms).map_err(|error| error.to_string());
    }
    match (Candidates { aof: &aof.manifest_path(), rdb: &rdb, limits, now_ms }).choose(Purpose::Autodetect) {
        Choice::Aof(kind) => {
            // The start warns only about foreign files.
            if kind == RdbKind::CopiedLater {
                log::warn!(
                    "Not loading {}, {}. To load a backup, use aikv restore.",
                    rdb.display(),
                    kind.describe()
                );
            }
            let path = aof.path();
            log::warn!("Continuing the AOF in {}. To stop using it, set appendonly no.", path.display());
            config.continue_aof();
            return Ok(());
        }
        // The AOF was turned off, so an RDB file without keys is the newer dataset too.
        Choice::Neither(RdbKind::WithoutKeys) if config.appendonly => {}
        Choice::Neither(kind) => return Err(two_datasets_error(config, &aof.path(), &rdb, kind)),
        Choice::Rdb => {}
    }
    let mut kept = KeptDir::new(&config.dir, now_ms / 1000);
    let moved = kept.keep_aof(&aof);
    moved.map_err(|error| {
        format!("Cannot move {} aside: {}", aof.path().display(), error_with_hint(&error))
    })?;
    log::warn!(
        "Loading {}, which was not saved together with the AOF. Moved the AOF to {}, which you can delete or \
         pass to aikv restore.",
        rdb.display(),
        kept.path().unwrap_or(&config.dir).display()
    );
    Ok(())
}

fn two_datasets_error(config: &Config, aof: &Path, rdb: &Path, kind: RdbKind) -> StartupError {
    let mut text = format!(
        "The data directory has two datasets: an AOF of AiKv in {}, and {}, {}.\n\
         To use the AOF, start with --appendonly yes.",
        aof.display(),
        rdb.display(),
        kind.describe()
    );
    if kind.is_worth_restoring() {
        let restore = restore_command(config, rdb);
        text += &format!(" To use the RDB file and move the AOF aside, run:\n    {restore}");
    }
    text
}
