//! Implements the steps of `aikv check config` that follow the parsing: checks that a server run by the
//! current user could use the paths, certificates and ACL users of a configuration. Nothing is created,
//! locked or bound, so the check is safe while the server is running.

use crate::ToolResult;
use aikv::Server;
use aikv::check_tier_dir;
use aikv_config::{Config, LOCK_FILE};
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use aikv_sys::file::{self, Access, check_access, directory_of};
use aikv_sys::util::text::error_with_hint;
use aikv_tls::TlsContext;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Returns all problems that would prevent a start or a save, one per line.
pub(crate) fn check(mut config: Config) -> ToolResult<()> {
    let dir = config.dir.clone();
    config.resolve_paths(&dir);
    let check_path = |option: &str, path: &Path, result: io::Result<()>| {
        result.err().map(|error| format!("{option} {}: {}", path.display(), error_with_hint(&error)))
    };
    let check_output = |option: &str, path: &str| {
        let result = if path.is_empty() { Ok(()) } else { check_output_file(Path::new(path), &dir) };
        check_path(option, Path::new(path), result)
    };
    // This is only a warning, because the server starts even if it cannot write its pid file.
    if let Some(problem) = check_output("pidfile", &config.pidfile) {
        crate::report(&format!("Warning: {problem}"));
    }
    let mut problems = vec![
        check_path("data_dir", &dir, check_data_dir(&dir)),
        check_output("log file", &config.logfile),
        check_output("unixsocket", &config.unixsocket),
        TlsContext::load(&config).err().map(|error| error.to_string()),
    ];
    let rdb_file = dir.join(&config.dbfilename);
    if file::exists(&rdb_file).unwrap_or(true) {
        problems.push(check_path("RDB file", &rdb_file, check_access(&rdb_file, Access::Read)));
    }
    if config.tier_max_size > 0 && !config.tier_dir.is_empty() {
        problems.push(check_tier_dir(&Config { dir: dir.clone(), ..config.clone() }).err());
    }
    problems.push(check_server_files(&dir, &config));
    // Creating a server validates the ACL users and the renamed commands, and touches no data.
    problems.push(Server::new(config, Clock::real(), 0, Background::inline()).err());
    let problems: Vec<String> = problems.into_iter().flatten().collect();
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\nError: ")) }
}

/// Checks that files can be created in `dir`. The server creates a missing directory and its parents.
fn check_data_dir(dir: &Path) -> io::Result<()> {
    let is_missing = |path: &Path| path.symlink_metadata().is_err_and(|e| e.kind() == ErrorKind::NotFound);
    check_directory(dir.ancestors().find(|path| !is_missing(path)).unwrap_or(dir))
}

fn check_directory(dir: &Path) -> io::Result<()> {
    if !dir.metadata()?.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    check_access(dir, Access::CreateFiles)
}

/// Checks that the file `path` can be written or created. Assumes that the server first creates `data_dir`
/// and its parents.
fn check_output_file(path: &Path, data_dir: &Path) -> io::Result<()> {
    let parent = directory_of(path);
    if file::is_dir(path)? {
        Err(ErrorKind::IsADirectory.into())
    } else if file::exists(path)? {
        check_access(path, Access::Write)
    } else if data_dir.starts_with(parent) && !file::exists(parent)? {
        Ok(())
    } else {
        check_directory(parent)
    }
}

/// Checks the existing files that the server writes in place. If the server was ever started with sudo, these
/// files often belong to root.
fn check_server_files(dir: &Path, config: &Config) -> Option<String> {
    let is_own = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_node_dir = name.starts_with("cluster") && file::is_dir(path).unwrap_or(true);
        is_node_dir || name == LOCK_FILE || name == config.appenddirname
    };
    entries(dir).filter(|path| is_own(path)).find_map(|path| first_unwritable(&path))
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Describes the first file or directory at or below `path` that cannot be written.
fn first_unwritable(path: &Path) -> Option<String> {
    let access = if file::is_dir(path).unwrap_or(false) { Access::CreateFiles } else { Access::Write };
    match check_access(path, access) {
        Ok(()) => entries(path).find_map(|entry| first_unwritable(&entry)),
        // A running server may have deleted the file in the meantime.
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => Some(format!("{}: {}", path.display(), error_with_hint(&error))),
    }
}
