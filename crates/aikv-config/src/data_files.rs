//! Rules for the options that locate the data files. The rules expand the `{port}` placeholder in `dir`,
//! validate file names, and reject combinations of options that would make a save or the next start fail.

use super::Config;
use std::path::{Path, PathBuf};

/// Stands for the server's port in `dir`, so that several servers can share one configuration file.
const PORT_PLACEHOLDER: &str = "{port}";

/// The file that a server whose engine is set to `aidb` locks to claim its data directory.
pub const LOCK_FILE: &str = "aikv.lock";

/// The name prefix of the directories where the server sets aside data files that it must not overwrite.
pub const KEPT_DIR_PREFIX: &str = "kept-";

/// Leaves room within `NAME_MAX` (255) for the prefixes and suffixes of temporary and archived files.
const MAX_NAME_BYTES: usize = 200;

/// An option whose value contradicts another option.
#[derive(Debug)]
pub struct Conflict {
    pub(crate) option: &'static str,
    pub reason: String,
}

impl Config {
    /// Returns the port that identifies this server: the plaintext port, or else the TLS port.
    pub fn identifying_port(&self) -> u16 {
        if self.port == 0 { self.tls_port } else { self.port }
    }

    /// Returns true if replaced AOFs and Raft logs are kept.
    #[inline]
    pub fn has_history(&self) -> bool {
        self.history_max_size > 0
    }

    /// Returns true if the AOF gets timestamp annotations.
    #[inline]
    pub fn has_aof_timestamps(&self) -> bool {
        self.aof_timestamp_enabled || self.has_history()
    }

    /// Returns the data directory of a server on `port`, or `None` if `dir` was given without `{port}`.
    pub fn dir_for_port(&self, port: u16) -> Option<PathBuf> {
        let template = self.configured_part(self.dir_template.as_ref()?);
        let expanded = template.to_string_lossy().replace(PORT_PLACEHOLDER, &port.to_string());
        Some(self.start_dir.join(expanded))
    }

    /// Strips the startup directory from the front of `path`, so that a literal `{port}` in that directory's
    /// name is not mistaken for the placeholder.
    fn configured_part<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.start_dir).unwrap_or(path)
    }

    fn has_port_placeholder(&self) -> bool {
        self.configured_part(&self.dir).to_string_lossy().contains(PORT_PLACEHOLDER)
    }

    /// Returns the directory against which relative paths are resolved while the configuration is read.
    /// Normally returns `dir`, as in Redis. If `dir` contains `{port}`, returns the startup directory
    /// instead, because the port is not known yet.
    pub(super) fn base_dir(&self) -> &Path {
        if self.has_port_placeholder() { &self.start_dir } else { &self.dir }
    }

    /// Replaces `{port}` in `dir`, and remembers the original value for CONFIG REWRITE. If `dir` has that
    /// placeholder, also resolves relative paths such as `logfile` against the startup directory instead of
    /// `dir`. The server creates the data directory itself when the placeholder is used.
    pub(super) fn expand_dir(&mut self) {
        if self.has_port_placeholder() {
            self.dir_template = Some(self.dir.clone());
            self.dir = self.dir_for_port(self.identifying_port()).expect("the template was just set");
        }
        if self.dir_template.is_some() {
            self.resolve_paths(&self.start_dir.clone());
        }
    }

    /// Resolves the relative paths of the log file, PID file, Unix socket, ACL file and TLS files against
    /// `base`.
    pub fn resolve_paths(&mut self, base: &Path) {
        let paths = [
            &mut self.logfile,
            &mut self.pidfile,
            &mut self.unixsocket,
            &mut self.aclfile,
            &mut self.tls_cert_file,
            &mut self.tls_key_file,
            &mut self.tls_client_cert_file,
            &mut self.tls_client_key_file,
            &mut self.tls_ca_cert_file,
            &mut self.tls_ca_cert_dir,
        ];
        for path in paths.into_iter().filter(|path| !path.is_empty()) {
            *path = base.join(&*path).display().to_string();
        }
    }

    /// Returns the configuration that CONFIG REWRITE must write, so that the next start finds the same data.
    /// `dir` keeps its `{port}` placeholder only if expanding it with the current port gives the data
    /// directory that is in use. After `CONFIG SET port`, the two may differ, and the path of the directory
    /// in use is written instead.
    pub(super) fn for_next_start(&self) -> Config {
        let mut config = self.clone();
        if let Some(template) = &self.dir_template
            && self.dir_for_port(self.identifying_port()).as_ref() == Some(&self.dir)
        {
            config.dir.clone_from(template);
        }
        // A running cluster node has `appendonly` turned off. Save `appendonly yes` anyway, because
        // `appendonly no` would conflict with the `aidb` engine at startup.
        config.appendonly |= self.has_explicit_aidb();
        config
    }

    /// Checks that no two options name the same entry of the data directory.
    pub(super) fn check_distinct_files(&self) -> Result<(), Conflict> {
        let data_files = [
            ("dbfilename", &self.dbfilename),
            ("appendfilename", &self.appendfilename),
            ("appenddirname", &self.appenddirname),
            ("backupdirname", &self.backupdirname),
        ];
        let other_files = [
            ("logfile", &self.logfile),
            ("pidfile", &self.pidfile),
            ("unixsocket", &self.unixsocket),
            ("aclfile", &self.aclfile),
        ];
        for (index, (option, name)) in data_files.into_iter().enumerate() {
            // The first test spares each CONFIG SET from building the paths.
            let is_inside =
                |other: &str| other.contains(name) && self.dir.join(other).starts_with(self.dir.join(name));
            let mut others = data_files[index + 1..].iter().chain(&other_files);
            if let Some((other, _)) = others.find(|(_, other)| is_inside(other)) {
                return Err(Conflict { option, reason: format!("{option} and {other} both use '{name}'") });
            }
        }
        Ok(())
    }
}

/// Checks the rules that apply to every name in the data directory.
fn check_name(name: &str) -> Result<(), &'static str> {
    let has_number_after = |prefix: &str| {
        name.strip_prefix(prefix).is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    let numbered =
        ["temp-", "temp-sync-", "temp-rewriteaof-bg-", "temp-restore-", "cluster-", KEPT_DIR_PREFIX];
    if name == "." || name == ".." || name.contains('\0') {
        Err("the name can't be '.' or '..', or contain a null byte")
    } else if name.len() > MAX_NAME_BYTES {
        Err("the name can't be longer than 200 bytes")
    } else if name == LOCK_FILE || name == "cluster" || numbered.into_iter().any(has_number_after) {
        Err("the name is reserved for the server's own files")
    } else {
        Ok(())
    }
}

pub(super) fn db_file_name(name: &str) -> Result<(), &'static str> {
    match name {
        "" => Err("dbfilename can't be empty"),
        _ if name.contains('/') => Err("dbfilename can't be a path, just a filename"),
        _ => check_name(name),
    }
}

pub(super) fn aof_file_name(name: &str) -> Result<(), &'static str> {
    match name {
        "" => Err("appendfilename can't be empty"),
        _ if name.contains('/') => Err("appendfilename can't be a path, just a filename"),
        _ => check_name(name),
    }
}

pub(super) fn aof_dir_name(name: &str) -> Result<(), &'static str> {
    match name {
        "" => Err("appenddirname can't be empty"),
        _ if name.contains('/') => Err("appenddirname can't be a path, just a dirname"),
        _ => check_name(name),
    }
}

pub(super) fn backup_dir_name(name: &str) -> Result<(), &'static str> {
    match name {
        "" => Err("backupdirname can't be empty"),
        _ if name.contains('/') => Err("backupdirname can't be a path, just a dirname"),
        _ => check_name(name),
    }
}
