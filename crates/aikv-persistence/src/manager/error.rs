//! The errors of persistence operations. Each one displays as the text for the client or the operator.

use crate::rdb::RdbError;
use aikv_sys::util::text::io_error_text;
use std::io;
use std::path::PathBuf;

/// A failure to load or open the data files.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The path of a damaged file, and a description of the damage.
    #[error("Corrupted data file {0}: {1}")]
    Corrupt(PathBuf, String),
    /// The RDB base or preamble in this file cannot be loaded.
    #[error("{headline} {0}: {1}", headline = .1.headline())]
    RdbSection(PathBuf, RdbError),
    /// A base or incr file cannot be opened.
    #[error("Fatal error: can't open the append log file {0} for reading: {text}", text = describe(.1))]
    OpenAof(PathBuf, io::Error),
    /// The manifest exists but cannot be read.
    #[error("Fatal error: can't open the AOF manifest file {0} for reading: {e}", e = describe(.1))]
    OpenManifest(PathBuf, io::Error),
    /// The AOF has data but no manifest. The text has the next steps.
    #[error("{0}")]
    LostManifest(String),
    /// The RDB file cannot be opened.
    #[error("{0}: {text}", text = describe(.1))]
    OpenRdb(PathBuf, io::Error),
    /// The RDB file cannot be loaded.
    #[error(transparent)]
    Rdb(#[from] RdbError),
    /// A file with an incomplete tail cannot be truncated to this length.
    #[error("truncating {0} to {1} bytes: {text}", text = describe(.2))]
    Truncate(PathBuf, u64, io::Error),
    /// The temporary AOF of an interrupted `BACKUP` cannot be removed.
    #[error("{}", describe(.0))]
    StaleBackup(io::Error),
    /// The description of another file operation, and its error.
    #[error("{0}: {text}", text = describe(.1))]
    Io(String, io::Error),
}

fn describe(error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            ". A start as root leaves files that the server's user cannot use. Make that user the owner of \
             the data directory and its contents, with chown -R"
        }
        _ => "",
    };
    format!("{}{advice}", io_error_text(error))
}

/// The reason why a value of `appendonly`, `dir` or `dbfilename` cannot take effect.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// The storage engine needs the AOF.
    #[error("the AOF cannot be disabled with engine aidb")]
    AofRequired,
    /// The first rewrite did not start. The cause has been logged.
    #[error("Unable to turn on AOF. Check server logs.")]
    AofStartFailed,
    /// Another server has locked the AOF with this manifest.
    #[error("{0} is in use by a running server: stop it first")]
    AofInUse(PathBuf),
    /// The AOF in this directory is still marked as the temporary AOF of a `BACKUP`.
    #[error("{0}: {text}", text = io_error_text(.1))]
    TempAofMarker(PathBuf, io::Error),
    /// `dir` cannot change while the AOF is in use.
    #[error("the AOF would stay in the old directory. Set appendonly to no first")]
    AofEnabled,
    /// `dir` cannot change on this kind of server.
    #[error("the data directory of {0} cannot be changed at runtime")]
    FixedDir(&'static str),
    /// The directory is missing or not writable.
    #[error("{}", io_error_text(.0))]
    UnusableDir(#[from] io::Error),
    /// The next save would overwrite an unrelated file.
    #[error("{0} exists and is not an RDB file")]
    NotRdb(PathBuf),
    /// Another server has locked this RDB file.
    #[error("{0} is in use by another server")]
    RdbInUse(PathBuf),
}

/// The reason why `BGREWRITEAOF` is rejected.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// Only one rewrite can run at a time.
    #[error("Background append only file rewriting already in progress")]
    InProgress,
    /// A backup depends on the current base file.
    #[error("AOF rewrite is not allowed while a backup is in progress")]
    BackupInProgress,
    /// The cause has been logged.
    #[error("Can't execute an AOF background rewriting. Please check the server logs for more information.")]
    StartFailed,
}

/// The reason why a `BACKUP` subcommand failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The state of the backup or of the server does not permit the subcommand.
    #[error("{0}")]
    NotAllowed(&'static str),
    /// A backup never overwrites files.
    #[error("The backup directory {0} is not empty")]
    DirNotEmpty(PathBuf),
    /// An operation on the backup directory or one of its files failed.
    #[error("{0}: {text}", text = io_error_text(.1))]
    Io(PathBuf, io::Error),
    /// The AOF could not be enabled, rewritten or sealed, for this reason.
    #[error("{0}")]
    Aof(String),
}
