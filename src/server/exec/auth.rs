//! Authentication and ACL enforcement: which user a client runs as, and whether its commands are allowed.
//! Users and rules are in `aikv_clients::acl`, and `server::users` changes them.

use crate::cluster::Cluster;
use crate::rejection::Rejection;
use crate::server::Server;
use crate::server::search::IndexAccess;
use aikv_clients::acl::{Acl, AclRequest, Denial, DenialContext, DenialEvent, DenialReason, User};
use aikv_clients::client::info::quoted_name;
use aikv_clients::client::info::{ClientInfoCtx, RunningCommand, flags, push_line};
use aikv_clients::client::{BlockedClients, Client, ClientRole, Clients};
use aikv_clients::tracking::Tracking;
use aikv_config::Config;
use aikv_db::command::error::{self, CmdError};
use aikv_db::command::spec::Flags;
use aikv_db::command::table::{Command, CommandTable};
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::{Args, OwnedArgs};
use aikv_db::search::Catalog;
use aikv_db::stats::Stats;
use aikv_sys::clock::Now;
use aikv_sys::log;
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
        DenialReason::Key if denied.index == 0 => {
            let text = format!(" needs access to all keys to run the '{}' command", command.spec.name);
            return [b"User ", user.name.as_slice(), text.as_bytes()].concat();
        }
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
    match server.auth().find_acl_denial(client, command, args, context) {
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
    let Some(denied) = server.auth().find_acl_denial(client, command, args, DenialContext::Multi) else {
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
    let Some(denied) = server.auth().find_acl_denial(client, command, args, DenialContext::Lua) else {
        return Ok(());
    };
    let user = client.user().expect("a denied client has a user");
    let text = denial_message(user, command, args, denied, DenialDetail::Short);
    Err(Rejection::Error(CmdError::text([&b"ERR ACL failure in script: "[..], &text].concat())))
}

/// Maximum length of each string in an ACL log entry. The limit is needed because clients control these
/// strings.
const LOG_FIELD_MAX_BYTES: usize = 1024;

/// The parts of the server that checking a command or a password can access.
pub(crate) struct Auth<'a> {
    acl: &'a mut Acl,
    clients: &'a mut Clients,
    stats: &'a mut Stats,
    /// Mutable only to bring the search indexes up to date.
    keyspace: &'a mut Keyspace,
    search: &'a mut Catalog,
    table: &'a CommandTable,
    tracking: &'a Tracking,
    blocked: &'a BlockedClients,
    cluster: &'a Cluster,
    config: &'a Config,
    now: &'a Now,
}

/// A replaced node has the address of a member before it has the cluster's users. After `CLUSTERDOWN`, a
/// cluster client reloads its slot map. After `WRONGPASS`, it would keep using this node.
const NO_USERS_YET: CmdError =
    CmdError::new("CLUSTERDOWN This node cannot check the login until it has joined its cluster");

/// The state that describes a client in CLIENT LIST and the ACL log.
pub(in crate::server) struct ClientLines<'a> {
    clients: &'a Clients,
    tracking: &'a Tracking,
    blocked: &'a BlockedClients,
    now: &'a Now,
}

impl Server {
    pub(crate) fn auth(&mut self) -> Auth<'_> {
        Auth {
            acl: &mut self.acl,
            clients: &mut self.clients,
            stats: &mut self.stats,
            keyspace: &mut self.keyspace,
            search: &mut self.search,
            table: &self.table,
            tracking: &self.tracking,
            blocked: &self.blocked,
            cluster: &self.cluster,
            config: &self.config,
            now: &self.time.now,
        }
    }

    pub(in crate::server) fn client_lines(&self) -> ClientLines<'_> {
        ClientLines {
            clients: &self.clients,
            tracking: &self.tracking,
            blocked: &self.blocked,
            now: &self.time.now,
        }
    }
}

impl ClientLines<'_> {
    /// Appends the client's CLIENT LIST line. Pass `running` if the client's command is executing.
    pub(crate) fn push(&self, line: &mut Vec<u8>, client: &Client, running: Option<RunningCommand>) {
        let ctx = ClientInfoCtx {
            running,
            now: self.now.mono(),
            tracker: self.tracking.get(client.id),
            watching: self.blocked.watching(client.id),
            write_pending: self.clients.is_write_pending(client.index),
        };
        push_line(line, client, ctx);
    }

    /// Returns the client's `flags` field in CLIENT LIST.
    pub(crate) fn flags(&self, client: &Client) -> String {
        flags(client, self.tracking.get(client.id), self.blocked.watching(client.id))
    }
}

impl Auth<'_> {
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
            self.search.sync(self.keyspace);
        }
        let request = client.acl_request(command, *args, self.keyspace.databases(), self.config);
        let denied = user.check(&request).err().or_else(|| {
            let key = command.has_flag(Flags::CARRIES_LINKS).then(|| HashedKey::new(args.get(1)))?;
            let entry = self.keyspace.peek(request.db(), key)?;
            let entry = entry.hot()?;
            request
                .databases()
                .any(|(_, db)| !user.can_create_links_of(db, entry))
                .then_some(Denial { reason: DenialReason::Key, index: 1 })
        });
        let indexes =
            IndexAccess { search: self.search, table: self.table, databases: self.keyspace.databases() };
        let denied = denied.or_else(|| indexes.find_denial(user, &request, command, args))?;
        let object = if denied.index > 0 { args.get(denied.index) } else { command.spec.name.as_bytes() };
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
        let lines = ClientLines {
            clients: self.clients,
            tracking: self.tracking,
            blocked: self.blocked,
            now: self.now,
        };
        lines.push(&mut line, client, Some(RunningCommand { argv_bytes: args.bytes() }));
        line.truncate(line.trim_ascii_end().len());
        let clip = |mut text: Vec<u8>| {
            text.truncate(LOG_FIELD_MAX_BYTES);
            text.shrink_to_fit();
            text
        };
        let (object, user, client) = (clip(object), clip(user), clip(line));
        let event = DenialEvent { reason, context, object, user, client };
        self.acl.log.add(event, self.now.unix(), self.config.acllog_max_len);
    }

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
            if switch_user(self.clients, self.table, client, user) == KeepClient::No {
                client.close_after_reply();
            }
            client.set_authenticated(true);
            return Ok(());
        }
        let context = if client.multi.is_some() { DenialContext::Multi } else { DenialContext::Toplevel };
        self.log_denial(client, &args, DenialReason::Auth, context, args.get(0).to_vec(), name.to_vec());
        self.log_failed_login(client, name);
        let awaits_users = self.config.cluster_wide_settings && self.cluster.is_waiting_for_cluster();
        Err(if awaits_users { NO_USERS_YET } else { error::WRONG_PASSWORD })
    }

    fn log_failed_login(&self, client: &Client, name: &[u8]) {
        let user = match self.acl.user(name) {
            Some(user) => format!("user {}", quoted_name(&user.name)),
            None => "an unknown user".to_owned(),
        };
        log::limited!(Warn, "failed logins", "Failed login as {user} from {}", client.conn.addr);
    }
}

/// Whether a client stays connected after its user has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum KeepClient {
    Yes,
    No,
}

/// Assigns `user` to a client. `user` is either a different user or a new version of the current one.
/// Returns `KeepClient::No` if the client has a subscription, a MONITOR feed or a replication stream that
/// `user` does not allow. The caller must then close the client.
pub(in crate::server) fn switch_user(
    clients: &mut Clients,
    table: &CommandTable,
    client: &mut Client,
    user: Arc<User>,
) -> KeepClient {
    let subscribed = client.user().zip(client.subscriptions.as_ref());
    let loses_channels = subscribed.is_some_and(|(old, names)| old.loses_channels(&user, names));
    let loses_feed = match client.role {
        ClientRole::Monitor => !can_run(table, &user, &[b"monitor"]),
        ClientRole::Replica => !can_run(table, &user, &[b"psync"]) && !can_run(table, &user, &[b"sync"]),
        _ => false,
    };
    clients.set_user(client, user);
    if loses_channels || loses_feed { KeepClient::No } else { KeepClient::Yes }
}

/// Returns true if the user may run this request in database 0. The command is looked up by its original
/// name, even if `rename-command` has renamed it.
pub(crate) fn can_run(table: &CommandTable, user: &User, argv: &[&[u8]]) -> bool {
    let args = OwnedArgs::from_slices(argv);
    let command = table.commands().iter().find(|command| command.spec.name.as_bytes() == argv[0]);
    command.is_some_and(|command| user.check(&AclRequest::new(command, args.as_args(), 0, 1)).is_ok())
}

/// Returns true if the client's user has the command or subcommand with this original name, whatever its
/// keys and channels.
pub(crate) fn has_command(table: &CommandTable, client: &Client, name: &[&[u8]]) -> bool {
    let command = table.resolve_original(&OwnedArgs::from_slices(name).as_args());
    client.user().is_none_or(|user| command.is_some_and(|command| user.has_command(command.id)))
}
