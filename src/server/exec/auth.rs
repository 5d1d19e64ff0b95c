//! Authentication and ACL enforcement: which user a client runs as, whether its commands are allowed, and
//! what happens to clients when their user changes. Users and rules are in the `acl` module.

use crate::rejection::Rejection;
use crate::server::Server;
use crate::server::search::find_index_denial;
use aikv_clients::acl::{AclRequest, Denial, DenialContext, DenialEvent, DenialReason, User, Users};
use aikv_clients::client::info::{ClientInfoCtx, RunningCommand, flags, push_line};
use aikv_clients::client::{Client, ClientRole, CloseMode};
use aikv_db::command::error::{self, CmdError};
use aikv_db::command::spec::Flags;
use aikv_db::command::table::{Command, CommandTable};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::{Args, OwnedArgs};
use std::sync::Arc;

/// The level of detail of a permission error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DenialDetail {
    /// Omits the name of the key, channel or database.
    Short,
    /// Includes that name (ACL DRYRUN).
    Full,
}

/// Formats the message for a denied command, without an error code.
pub(crate) fn denial_message(
    user: &User,
    command: &Command,
    args: &Args<'_>,
    denied: Denial,
    detail: DenialDetail,
) -> Vec<u8> {
    let kind = match denied.reason {
        DenialReason::Key => "key",
        DenialReason::Channel => "channel",
        DenialReason::Database => {
            return match detail {
                DenialDetail::Short => b"No permissions to access database".to_vec(),
                DenialDetail::Full => {
                    let (user, name) = (user.name.as_slice(), args.get(denied.index));
                    [b"User ", user, b" has no permissions to access database ", name].concat()
                }
            };
        }
        DenialReason::Command | DenialReason::Auth => {
            let name = command.spec.name;
            let text = format!(" has no permissions to run the '{name}' command");
            return [b"User ", user.name.as_slice(), text.as_bytes()].concat();
        }
    };
    match detail {
        DenialDetail::Short => format!("No permissions to access a {kind}").into_bytes(),
        DenialDetail::Full => {
            let (user, name) = (user.name.as_slice(), args.get(denied.index));
            let suffix = format!("' {kind}");
            [b"User ", user, b" has no permissions to access the '", name, suffix.as_bytes()].concat()
        }
    }
}

/// Admission check: rejects a command that the client's user may not run.
pub(crate) fn check_acl(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    let context = if client.multi.is_some() { DenialContext::Multi } else { DenialContext::Toplevel };
    match server.find_acl_denial(client, command, args, context) {
        None => Ok(()),
        Some(denied) => {
            let user = client.user().expect("a denied client has a user");
            let text = denial_message(user, command, args, denied, DenialDetail::Short);
            Err(Rejection::Error(CmdError::text([&b"NOPERM "[..], &text].concat())))
        }
    }
}

/// Checks a queued command again during EXEC, because the client's permissions may have changed since the
/// command was queued.
pub(crate) fn check_acl_in_exec(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    let Some(denied) = server.find_acl_denial(client, command, args, DenialContext::Multi) else {
        return Ok(());
    };
    let reason = match denied.reason {
        DenialReason::Command => "no permission to execute the command or subcommand",
        DenialReason::Key => "no permission to touch the specified keys",
        DenialReason::Channel => "no permission to access one of the channels used as arguments",
        DenialReason::Database | DenialReason::Auth => "no permission",
    };
    Err(Rejection::Error(CmdError::text(format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
         This command is no longer allowed for the following reason: {reason}"
    ))))
}

/// Checks the permissions for a command called from a script.
pub(crate) fn check_acl_in_script(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    let Some(denied) = server.find_acl_denial(client, command, args, DenialContext::Lua) else {
        return Ok(());
    };
    let user = client.user().expect("a denied client has a user");
    let text = denial_message(user, command, args, denied, DenialDetail::Short);
    Err(Rejection::Error(CmdError::text([&b"ERR ACL failure in script: "[..], &text].concat())))
}

/// Maximum length of each string in an ACL log entry. The limit is needed because clients control these
/// strings.
const LOG_FIELD_MAX_BYTES: usize = 1024;

impl Server {
    /// Checks a command against the client's user. Returns the denial, after counting and logging it, or
    /// `None` if the command is allowed.
    fn find_acl_denial(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
        context: DenialContext,
    ) -> Option<Denial> {
        let user = client.user()?;
        if command.has_flag(Flags::NAMES_INDEX) {
            // An earlier command of the transaction may have swapped or flushed databases.
            self.search.sync(&mut self.keyspace);
        }
        let request = client.acl_request(command, *args, self.keyspace.databases());
        let denied = user.check(&request).err().or_else(|| {
            let key = command.has_flag(Flags::CARRIES_LINKS).then(|| HashedKey::new(args.get(1)))?;
            let entry = self.keyspace.peek(request.db(), key)?;
            let entry = entry.hot()?;
            request
                .databases()
                .any(|(_, db)| !user.can_create_links_of(db, entry))
                .then_some(Denial { reason: DenialReason::Key, index: 1 })
        });
        let denied = denied.or_else(|| find_index_denial(self, user, &request, command, args))?;
        let object = match denied.reason {
            DenialReason::Key | DenialReason::Channel => args.get(denied.index),
            DenialReason::Database if denied.index > 0 => args.get(denied.index),
            DenialReason::Database | DenialReason::Command | DenialReason::Auth => {
                command.spec.name.as_bytes()
            }
        };
        let (object, user) = (object.to_vec(), user.name.clone());
        self.log_denial(client, args, denied.reason, context, object, user);
        Some(denied)
    }

    pub(crate) fn log_denial(
        &mut self,
        client: &Client,
        args: &Args<'_>,
        reason: DenialReason,
        context: DenialContext,
        object: Vec<u8>,
        user: Vec<u8>,
    ) {
        let counters = &mut self.stats.counters;
        *match reason {
            DenialReason::Database => &mut counters.denied_db,
            DenialReason::Command => &mut counters.denied_command,
            DenialReason::Key => &mut counters.denied_key,
            DenialReason::Channel => &mut counters.denied_channel,
            DenialReason::Auth => &mut counters.denied_auth,
        } += 1;
        let mut line = Vec::new();
        self.push_client_line(&mut line, client, Some(RunningCommand { argv_bytes: args.bytes() }));
        line.truncate(line.trim_ascii_end().len());
        let clip = |mut text: Vec<u8>| {
            text.truncate(LOG_FIELD_MAX_BYTES);
            text.shrink_to_fit();
            text
        };
        let (object, user, client) = (clip(object), clip(user), clip(line));
        let event = DenialEvent { reason, context, object, user, client };
        self.acl.log.add(event, self.time.now.unix(), self.config.acllog_max_len);
    }

    /// Appends the client's CLIENT LIST line. Pass `running` if the client's command is executing.
    pub(crate) fn push_client_line(
        &self,
        line: &mut Vec<u8>,
        client: &Client,
        running: Option<RunningCommand>,
    ) {
        let ctx = ClientInfoCtx {
            running,
            now: self.time.now.mono(),
            tracker: self.tracking.get(client.id),
            watching: self.blocked.watching(client.id),
            write_pending: self.clients.is_write_pending(client.index),
        };
        push_line(line, client, ctx);
    }

    /// Returns the client's `flags` field in CLIENT LIST.
    pub(crate) fn client_flags(&self, client: &Client) -> String {
        flags(client, self.tracking.get(client.id), self.blocked.watching(client.id))
    }

    // ---- Authentication ----

    /// Switches a client to the default user. The client is then authenticated if that user needs no
    /// password.
    pub(crate) fn set_default_user(&mut self, client: &mut Client) {
        self.clients.set_user(client, self.acl.default_user().clone());
        client.set_authenticated(!self.acl.must_authenticate());
    }

    /// Logs the client in. On failure, records the attempt in the ACL log and leaves the client unchanged.
    pub(crate) fn authenticate(
        &mut self,
        client: &mut Client,
        args: Args<'_>,
        name: &[u8],
        password: &[u8],
    ) -> Result<(), CmdError> {
        if let Some(user) = self.acl.authenticate(name, password).cloned() {
            if self.switch_user(client, user) == KeepClient::No {
                client.close_after_reply();
            }
            client.set_authenticated(true);
            return Ok(());
        }
        let context = if client.multi.is_some() { DenialContext::Multi } else { DenialContext::Toplevel };
        self.log_denial(client, &args, DenialReason::Auth, context, args.get(0).to_vec(), name.to_vec());
        self.log_failed_login(client, name);
        Err(error::WRONG_PASSWORD)
    }

    // ---- Changing users ----

    /// Stores a modified user and applies it to its clients. A client is disconnected if the user no longer
    /// allows the client's subscriptions, MONITOR feed or replication stream. `running` is the client whose
    /// command is executing, if any.
    pub(crate) fn change_user(&mut self, user: User, running: Option<&mut Client>) {
        let old = self.acl.user(&user.name).cloned();
        let new = self.acl.replace(user);
        let Some(old) = old else { return };
        let change_of = |name: &[u8]| (name == old.name.as_slice()).then(|| Some(new.clone()));
        self.refresh_users(running, &change_of);
    }

    /// Replaces all users (ACL LOAD) and updates or disconnects their clients.
    pub(crate) fn change_all_users(&mut self, users: Users, running: &mut Client) {
        let old = self.acl.users().clone();
        self.acl.replace_all(users, &self.config);
        let new = self.acl.users().clone();
        let change_of = |name: &[u8]| old.contains_key(name).then(|| new.get(name).cloned());
        self.refresh_users(Some(running), &change_of);
    }

    /// Removes a user and disconnects its clients. Returns false if the user does not exist.
    pub(crate) fn remove_user(&mut self, name: &[u8], running: Option<&mut Client>) -> bool {
        if !self.acl.remove(name) {
            return false;
        }
        self.refresh_users(running, &|other: &[u8]| (other == name).then_some(None));
        true
    }

    /// Applies user changes to all clients. The running client is closed only after its reply is sent.
    fn refresh_users(&mut self, running: Option<&mut Client>, change_of: &UserChanges<'_>) {
        if let Some(client) = running
            && self.refresh_user(client, change_of) == KeepClient::No
        {
            client.close_after_reply();
        }
        for index in self.clients.indexes() {
            let Some(mut client) = self.clients.check_out(index) else { continue };
            let keep = self.refresh_user(&mut client, change_of);
            self.clients.check_in(client);
            if keep == KeepClient::No {
                self.close_client(index, CloseMode::Now);
            }
        }
        // The limits for unauthenticated clients depend on the default user.
        self.refresh_derived_state();
    }

    fn refresh_user(&mut self, client: &mut Client, change_of: &UserChanges<'_>) -> KeepClient {
        let Some(user) = client.user() else { return KeepClient::Yes };
        match change_of(&user.name) {
            None => KeepClient::Yes,
            Some(Some(new)) => self.switch_user(client, new),
            Some(None) => {
                // Log the client out, in case it runs another command before it is closed.
                self.clients.set_user(client, self.acl.default_user().clone());
                client.set_authenticated(false);
                KeepClient::No
            }
        }
    }

    /// Assigns `user` to a client. `user` is either a different user or a new version of the current one.
    /// Returns `KeepClient::No` if the client has a subscription, a MONITOR feed or a replication stream that
    /// `user` does not allow. The caller must then close the client.
    fn switch_user(&mut self, client: &mut Client, user: Arc<User>) -> KeepClient {
        let subscribed = client.user().zip(client.subscriptions.as_ref());
        let loses_channels = subscribed.is_some_and(|(old, names)| old.loses_channels(&user, names));
        let loses_feed = match client.role {
            ClientRole::Monitor => !may_run(&self.table, &user, &[b"monitor"]),
            ClientRole::Replica => {
                !may_run(&self.table, &user, &[b"psync"]) && !may_run(&self.table, &user, &[b"sync"])
            }
            _ => false,
        };
        self.clients.set_user(client, user);
        if loses_channels || loses_feed { KeepClient::No } else { KeepClient::Yes }
    }

    /// Applies `requirepass`, which is the password of the default user.
    pub(crate) fn apply_password(&mut self, running: Option<&mut Client>) {
        let user = self.acl.default_with_password(&self.config);
        self.change_user(user, running);
    }

    /// Loads the users from the configuration or the ACL file at startup.
    pub(crate) fn load_users(&mut self) -> Result<(), String> {
        if !self.config.requirepass.is_empty() {
            self.apply_password(None);
        }
        let all_channels = self.config.new_users_have_all_channels();
        if !self.config.aclfile.is_empty() && !self.config.users.is_empty() {
            return Err(
                "users are defined both in the configuration and in an ACL file (aclfile): use only \
                        one of the two"
                    .into(),
            );
        }
        let lines = self.config.users.clone();
        self.acl.add_configured(&lines, all_channels).map_err(|error| error.to_string())?;
        if self.config.has_external_password() {
            self.acl.prefer_external_password();
            self.apply_password(None);
        }
        if !self.config.aclfile.is_empty() {
            let users =
                self.read_acl_file().map_err(|e| format!("Aborting startup because of ACL errors: {e}"))?;
            self.acl.replace_all(users, &self.config);
        }
        Ok(())
    }

    /// Reads and parses the ACL file.
    pub(crate) fn read_acl_file(&self) -> Result<Users, String> {
        let file = &self.config.aclfile;
        let text =
            std::fs::read(file).map_err(|e| format!("Error loading ACLs, opening file '{file}': {e}"))?;
        let users = self.acl.parse_file(file, &text, self.config.new_users_have_all_channels());
        let mut users = users.map_err(|error| error.to_string())?;
        self.acl.apply_external_password(&mut users, &self.config);
        Ok(users)
    }
}

/// Maps a user name to its change: `None` if unchanged, `Some(None)` if deleted, or `Some(Some(new))`.
type UserChanges<'a> = dyn Fn(&[u8]) -> Option<Option<Arc<User>>> + 'a;

/// Whether a client stays connected after its user has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeepClient {
    Yes,
    No,
}

/// Returns true if the user may run this request in database 0. The command is looked up by its original
/// name, even if `rename-command` has renamed it.
pub(crate) fn may_run(table: &CommandTable, user: &User, argv: &[&[u8]]) -> bool {
    let args = OwnedArgs::from_slices(argv);
    let command = table.commands().iter().find(|command| command.spec.name.as_bytes() == argv[0]);
    command.is_some_and(|command| user.check(&AclRequest::new(command, args.as_args(), 0, 1)).is_ok())
}
