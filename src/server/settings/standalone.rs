//! Keeps the changes of users and of the role on a standalone server across restarts, as overrides of its
//! files. The users follow the rules of a cluster node, in `users`.
//!
//! A command stores its change before it applies it. A change that cannot be stored therefore has no effect.

use super::declarations::Declarations;
use super::overrides_file::{OverridesFile, overrides_file_name};
use super::users::quote_names;
use crate::server::Server;
use aikv_clients::acl::{Acl, DEFAULT_USER, ReplicatedUsers, User, UserChange, UserRecord};
use aikv_config::{Config, Defaults, PrimaryAddress};
use aikv_db::command::CmdError;
use aikv_sys::util::quote::{join_delimited, split_args};
use aikv_sys::{file, log};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

/// The first word of the role's entry. The others are the role, and the role in the files at that time.
const REPLICAOF: &[u8] = b"replicaof";

/// The stored overrides. Between commands, the records in [`Acl`] agree with `file`.
#[derive(Default)]
pub(crate) struct StandaloneOverrides {
    /// `None` under Redis' defaults, and on a cluster node.
    file: Option<OverridesFile>,
    /// The file before a change of `dir` or `dbfilename`. Kept current, because a restart returns to it
    /// unless that change is saved.
    earlier_file: Option<OverridesFile>,
    /// The entry for the role, if a command has made that differ from the files.
    role: Option<String>,
    is_role_edited: bool,
}

fn role_text(primary: Option<&PrimaryAddress>) -> String {
    primary.map_or_else(String::new, |primary| format!("{} {}", primary.host, primary.port))
}

/// Returns the role in `entry` and the text of the files' role, or `None` for another kind of entry.
fn decode_role(entry: &str) -> Option<(Option<PrimaryAddress>, String)> {
    let words = <[Vec<u8>; 3]>::try_from(split_args(entry.as_bytes())?).ok()?;
    let [kind, role, files] = words.map(|word| String::from_utf8_lossy(&word).into_owned());
    let address =
        |(host, port): (&str, &str)| Some(PrimaryAddress { host: host.into(), port: port.parse().ok()? });
    (kind.as_bytes() == REPLICAOF).then(|| (role.rsplit_once(' ').and_then(address), files))
}

fn file_path(config: &Config) -> PathBuf {
    config.dir.join(overrides_file_name(&config.dbfilename))
}

/// Ends an override that makes the stopped server a replica, because a resync would replace restored data.
/// Returns true if there was one.
///
/// # Errors
/// Fails if the file of overrides cannot be read or written.
pub fn end_replica_override(config: &Config) -> Result<bool, String> {
    let mut file = OverridesFile::read(file_path(config))?;
    let mut entries = file.entries().to_vec();
    entries.retain(|entry| !matches!(decode_role(entry), Some((Some(_), _))));
    if entries.len() == file.entries().len() {
        return Ok(false);
    }
    file.replace(entries).map(|()| true).map_err(|error| error.to_string())
}

/// Makes the records of `acl` those in `entries`. A standalone server has no log to catch up with.
fn adopt_entries(acl: &mut Acl, entries: &[String]) {
    acl.recover_stored_copy(entries);
    acl.replicated = ReplicatedUsers::decode(entries);
    acl.update_stored_copy();
}

impl StandaloneOverrides {
    pub(crate) fn has_role(&self) -> bool {
        self.role.is_some()
    }

    /// Returns true if an edit of `replicaof` in the files has lost to the override.
    pub(crate) fn is_role_edited(&self) -> bool {
        self.is_role_edited
    }

    fn is_empty(&self) -> bool {
        self.file.as_ref().is_none_or(|file| file.entries().is_empty())
    }

    /// Stores `role` and the records of `acl`. After an error, the records are as they were last stored.
    fn store(&mut self, acl: &mut Acl, role: Option<String>) -> Result<(), CmdError> {
        let Some(file) = &mut self.file else { return Ok(()) };
        if acl.overrides().next().is_none() {
            acl.replace_replicated(ReplicatedUsers::default());
        }
        let can_append = role == self.role && self.earlier_file.is_none() && file.can_append();
        let mut replace = |file: &mut OverridesFile, entries: Vec<String>| {
            self.earlier_file.as_mut().map_or(Ok(()), |earlier| earlier.replace(entries.clone()))?;
            file.replace(entries)
        };
        let result: io::Result<()> = match acl.update_changed_lines().filter(|_| can_append) {
            Some(entries) => file.append(entries),
            None => replace(file, [acl.update_stored_copy(), Vec::from_iter(role.clone())].concat()),
        };
        if let Err(error) = result {
            log::limited!(Warn, "overrides", "Failed to store a change of users or role: {error}");
            let entries = file.entries().to_vec();
            adopt_entries(acl, &entries);
            let _best_effort = replace(file, entries);
            return Err(CmdError::text(format!("ERR Nothing was changed, because storing failed: {error}")));
        }
        self.is_role_edited &= role == self.role;
        self.role = role;
        Ok(())
    }
}

impl Server {
    /// Puts the overrides of earlier runs into effect. Runs once, before the server accepts clients.
    ///
    /// # Errors
    /// Fails if their file is unreadable or damaged, or cannot take a password from the files.
    pub(crate) fn load_overrides(&mut self) -> Result<(), String> {
        if self.config.defaults == Defaults::Redis {
            let name = overrides_file_name(&self.config.dbfilename);
            if matches!(file::exists(&self.config.dir.join(&name)), Ok(true)) {
                log::warn!("Ignoring the users and the role in {name}, because of Redis' defaults");
            }
            return Ok(());
        }
        let file = OverridesFile::read(file_path(&self.config))?;
        file::remove_stale_temp_files(&self.config.dir, |pid| file::temp_path_for_pid(file.path(), pid));
        self.with_users(|admin| admin.change_records(|acl| adopt_entries(acl, file.entries())));
        let own = &mut self.user_files.standalone;
        for entry in file.entries() {
            let Some((primary, earlier_files)) = decode_role(entry) else { continue };
            let files = role_text(self.config.replicaof.as_ref());
            own.is_role_edited = files != earlier_files && primary != self.config.replicaof;
            own.role = Some(entry.clone());
            self.lifecycle.set_replica(primary.is_some());
            self.config.replicaof = primary;
        }
        own.file = Some(file);
        if let Some(user) = self.acl.default_with_edited_password() {
            log::warn!("The override of 'default' has no password, so it gets the new one in the files");
            self.store_user(&user, true).map_err(|_| "Failed to store the new password of 'default'")?;
            self.with_users(|admin| admin.change_records(|_| ()));
        }
        if let Some(names) = self.override_names() {
            log::info!("Earlier commands override the files for {names}");
        }
        self.refresh_derived_state();
        Ok(())
    }

    /// Makes the file of overrides follow `dir` and `dbfilename`.
    ///
    /// # Errors
    /// Fails if the new file cannot be written. The old one then stays in use.
    pub(crate) fn move_overrides(&mut self) -> io::Result<()> {
        let (own, path) = (&mut self.user_files.standalone, file_path(&self.config));
        let Some(file) = own.file.as_mut().filter(|file| file.path() != path) else { return Ok(()) };
        let new = file.copy_to(path)?;
        let mut old = std::mem::replace(file, new);
        if own.earlier_file.is_some() {
            let _best_effort = old.replace(Vec::new());
        }
        own.earlier_file = own.earlier_file.take().or(Some(old)).filter(|it| it.path() != file.path());
        Ok(())
    }

    /// Removes the earlier file of overrides if the next start will use the current one.
    pub(crate) fn finish_move_of_overrides(&mut self) {
        let is_obsolete = |earlier: &mut OverridesFile| {
            let files = self.cluster.options().read_files();
            files.dbfilename == self.config.dbfilename
                && (files.dir == self.config.dir || file::directory_of(earlier.path()) == self.config.dir)
        };
        if let Some(mut earlier) = self.user_files.standalone.earlier_file.take_if(is_obsolete) {
            let _best_effort = earlier.replace(Vec::new());
        }
    }

    /// Lists the overrides for a message. Returns `None` if there are none.
    fn override_names(&self) -> Option<String> {
        let mut names = Vec::from_iter(self.acl.overridden_names().map(<[u8]>::to_vec));
        names.splice(..0, self.user_files.standalone.has_role().then(|| REPLICAOF.to_vec()));
        (!names.is_empty()).then(|| quote_names(&names))
    }

    /// Returns true if this standalone server stores changes of users and role. Existing overrides keep that
    /// on without an AOF, because they would undo a later change.
    pub(crate) fn stores_overrides(&self) -> bool {
        let own = &self.user_files.standalone;
        own.file.is_some() && (self.config.writes_aof() || !own.is_empty())
    }

    /// Stores the new record of each user, if this server [stores overrides](Server::stores_overrides).
    pub(crate) fn store_users(
        &mut self,
        records: impl IntoIterator<Item = (Vec<u8>, UserRecord)>,
    ) -> Result<(), CmdError> {
        let mut records = records.into_iter().peekable();
        if !self.stores_overrides() || records.peek().is_none() {
            return Ok(());
        }
        for (name, record) in records {
            self.acl.record_replicated(&name, record);
        }
        let own = &mut self.user_files.standalone;
        own.store(&mut self.acl, own.role.clone())
    }

    /// Like [`Server::store_users`], for one changed user.
    pub(crate) fn store_user(&mut self, user: &User, sets_password: bool) -> Result<(), CmdError> {
        let mut change = UserChange::default();
        self.acl.add_to_change(&mut change, user.clone(), sets_password);
        self.store_users(change.records)?;
        if sets_password && self.stores_overrides() && self.acl.contradicts_environment(user) {
            log::warn!("The environment will replace the new password of 'default' at the next start");
        }
        Ok(())
    }

    /// Like [`Server::store_users`], for the role: a replica of `primary`, or else a primary. A role that the
    /// files give needs no override. They are read again, because they may have been edited since the start.
    pub(crate) fn store_role(&mut self, primary: Option<&PrimaryAddress>) -> Result<(), CmdError> {
        if !self.stores_overrides() {
            return Ok(());
        }
        let files = self.cluster.options().read_files().replicaof;
        let [new, files] = [primary, files.as_ref()].map(role_text);
        let role = (new != files).then(|| join_delimited(&[REPLICAOF, new.as_bytes()], files.as_bytes()));
        let own = &mut self.user_files.standalone;
        if role == own.role { Ok(()) } else { own.store(&mut self.acl, role) }
    }

    /// Ends the overrides with which the files agree, as after CONFIG REWRITE or ACL SAVE. Saving is not
    /// enough, because the command line or the environment may win over the saved value.
    pub(crate) fn end_saved_overrides(&mut self) {
        if self.user_files.standalone.is_empty() {
            return;
        }
        let files = Declarations::read(self.cluster.options().read_files());
        let names = Vec::from_iter(self.acl.overrides().map(|(name, _)| name.to_vec()));
        for name in &names {
            let implied = || (name == DEFAULT_USER).then(|| self.acl.implied_default_user(files.config()));
            let user = files.user(&self.acl, name).or_else(implied);
            self.acl.set_file_user(name, user);
        }
        let unsaved = BTreeSet::from_iter(self.acl.names_that_resist_load(self.acl.file_users()));
        for name in names.iter().filter(|name| !unsaved.contains(*name)) {
            self.acl.record_replicated(name, UserRecord::Unset);
        }
        self.acl.mark_stored_users_outdated();
        let own = &mut self.user_files.standalone;
        let role = own.role.clone().filter(|_| files.config().replicaof != self.config.replicaof);
        // An override that agrees with the files changes nothing, so it may stay after a failure.
        let _logged = own.store(&mut self.acl, role);
    }

    /// Checks that no override is lost if this server becomes a cluster node, which does not use them.
    ///
    /// # Errors
    /// Returns the reason and the remedy.
    pub(crate) fn check_overrides_are_saved(&mut self) -> Result<(), String> {
        self.end_saved_overrides();
        let Some(names) = self.override_names().filter(|_| !self.user_files.standalone.is_empty()) else {
            return Ok(());
        };
        Err(format!(
            "a cluster node would lose the changes that commands have made to {names}. On the standalone \
             server, save them with CONFIG REWRITE and ACL SAVE, or end them with ACL UNSET and CONFIG \
             UNSET. Without a configuration file, restart with the current password in --requirepass"
        ))
    }
}
