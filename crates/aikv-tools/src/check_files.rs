//! Implements `aikv --check-rdb` and `aikv --check-aof`.

use super::ToolResult;
use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use aikv_persistence::aof::check::{AofChecker, CheckMode, CheckResult};
use aikv_persistence::progress_bar::{ProgressReader, ProgressStdout};
use aikv_persistence::rdb;
use aikv_sys::clock::Clock;
use aikv_sys::util::text::io_error_text as plain;
use std::io;
use std::path::Path;

/// Implements `aikv --check-rdb`. Returns exit status 0 if the RDB file is valid.
pub(crate) fn check_rdb(path: &Path) -> ToolResult<u8> {
    let failed = |error: io::Error| format!("Cannot check {}: {}", path.display(), plain(&error));
    let file = std::fs::File::open(path).map_err(failed)?;
    let length = file.metadata().map_err(failed)?.len();
    let file = ProgressReader::new(file, length);
    let limits = EncodingLimits::from_config(&Config::default());
    let now_ms = Clock::real().wall_ms();
    let name = path.display().to_string();
    match rdb::check::check(file, &name, limits, now_ms, &mut ProgressStdout::new()).map_err(failed)? {
        rdb::check::RdbCheckResult::Valid => Ok(0),
        rdb::check::RdbCheckResult::Corrupt => Ok(1),
    }
}

/// Implements `aikv --check-aof`. Returns exit status 0 if the AOF is valid.
pub(crate) fn check_aof(path: &Path, mode: CheckMode) -> ToolResult<u8> {
    let mut confirm = || {
        let mut response = String::new();
        io::stdin().read_line(&mut response).is_ok() && response.trim().eq_ignore_ascii_case("y")
    };
    let mut out = ProgressStdout::new();
    let mut check = AofChecker::new(mode, &mut out, &mut confirm);
    match check.run(path) {
        Ok(CheckResult::Valid) => Ok(0),
        Ok(CheckResult::Invalid) => Ok(1),
        Err(error) => Err(format!("Cannot check {}: {}", path.display(), plain(&error))),
    }
}
