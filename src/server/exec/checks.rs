//! Admission checks, which decide whether a command may run, like the checks in Redis' `processCommand`. The
//! checks form one ordered table. A bit mask selects the active checks, so admission costs nothing while no
//! check is active.

use super::auth;
use super::limits::{check_large_request, is_propagated};
use crate::cluster::fan_out::check_cluster_scope;
use crate::cluster::ha::reader_port::check_reader_command;
use crate::cluster::raft_log::MAX_WRITE_BYTES;
use crate::cluster::state::data_state::DataUse;
use crate::lifecycle::{Accessor, STARTUP_WAIT_INPUT_BYTES};
use crate::rejection::{Rejection, queued_commands, reveals_data};
use crate::server::Server;
use crate::server::cluster::read_rounds::check_replica_read;
use crate::server::ha::reader_port::{CANNOT_READ, check_read_index};
use crate::server::memory::MemoryStatus;
use crate::server::memory_guard::check_container;
use crate::server::persistence::snapshot::check_readers;
use crate::server::scripting::TOO_SLOW_FOR_READER;
use crate::server::settings::unknown_users::check_users_are_known;
use crate::server::unit_undo::refusals::check_undone;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{AdmissionFlags, Client, ClientRole};
use aikv_config::Config;
use aikv_db::command::error::{self, CmdError};
use aikv_db::command::spec::{Flags, OnReaderPort};
use aikv_db::command::table::Command;
use aikv_db::resp::{Args, Proto, request_len};
use aikv_persistence::manager::Persistence;

type Check = fn(&mut Server, &Client, &Command, &Args<'_>) -> Result<(), Rejection>;

/// All checks with their flags, in the order in which they run.
const CHECKS: &[(AdmissionFlags, Check)] = &[
    (AdmissionFlags::READ_INDEX, check_read_index),
    (AdmissionFlags::AUTH, check_auth),
    (AdmissionFlags::ACL, auth::check_acl),
    (AdmissionFlags::NO_CLUSTER, |server, _, command, _| server.cluster.check_membership(command)),
    (AdmissionFlags::CLUSTER, check_route),
    (AdmissionFlags::UPGRADE, check_version),
    (AdmissionFlags::REDIRECT, check_redirect),
    (AdmissionFlags::IMPORT, apply_import_mode),
    (AdmissionFlags::MEMORY, check_memory),
    (AdmissionFlags::CONTAINER, check_container),
    (AdmissionFlags::TRACKING, trim_tracking_table),
    (AdmissionFlags::DISK, check_disk),
    (AdmissionFlags::WRITES, check_writable),
    (AdmissionFlags::SUBSCRIBED, check_subscribed),
    (AdmissionFlags::STALE, check_stale),
    (AdmissionFlags::LOADING, check_loading),
    (AdmissionFlags::INCOMPLETE_COPY, check_incomplete_copy),
    (AdmissionFlags::ASYNC_LOADING, check_async_loading),
    (AdmissionFlags::USERS, check_users_are_known),
    (AdmissionFlags::BUSY, check_busy_script),
    (AdmissionFlags::CLUSTER, check_replica_read),
    (AdmissionFlags::MONITORS, check_monitor_or_replica),
    (AdmissionFlags::READERS, check_readers),
    (AdmissionFlags::PAUSE, check_pause),
    (AdmissionFlags::UNDONE, check_undone),
    (AdmissionFlags::LARGE_INPUT, check_entry_size),
    (AdmissionFlags::LARGE_INPUT, check_large_request),
];

impl Server {
    /// Runs the checks that are active for the server or for this client.
    #[inline]
    pub(crate) fn admit(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        self.run_checks(self.active_checks | client.active_checks(), client, command, args)
    }

    /// Returns true if any check is active for this client.
    #[inline]
    pub(super) fn has_active_checks(&self, client: &Client) -> bool {
        !(self.active_checks | client.active_checks()).is_empty()
    }

    /// Runs the checks in the mask, in table order.
    #[inline]
    fn run_checks(
        &mut self,
        mask: AdmissionFlags,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        if mask.is_empty() { Ok(()) } else { self.run_checks_slow(mask, client, command, args) }
    }

    fn run_checks_slow(
        &mut self,
        mask: AdmissionFlags,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        for (flag, check) in CHECKS {
            if mask.intersects(*flag) {
                check(self, client, command, args)?;
            }
        }
        Ok(())
    }

    /// Runs the checks that apply to a queued command during EXEC.
    pub(super) fn admit_queued(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
    ) -> Result<(), Rejection> {
        // Commands from the AOF or a primary were admitted when they first ran.
        if client.role.is_replaying() {
            return Ok(());
        }
        if client.active_checks().contains(AdmissionFlags::ACL) {
            auth::check_acl_in_exec(self, client, command, args)?;
        }
        // A short script would end before the first check of its time.
        if command.has_flag(Flags::SCRIPT_RUNNER) && self.is_reader_overdue(client) {
            return Err(Rejection::Error(CmdError::text(format!("ERR {TOO_SLOW_FOR_READER}"))));
        }
        // The server's state was checked once for the whole transaction when EXEC was admitted.
        let checked_by_exec = AdmissionFlags::CLUSTER
            | AdmissionFlags::USERS
            | AdmissionFlags::PAUSE
            | AdmissionFlags::READERS
            | AdmissionFlags::MEMORY
            | AdmissionFlags::CONTAINER
            | AdmissionFlags::MONITORS
            | AdmissionFlags::TRACKING
            | AdmissionFlags::UNDONE
            | AdmissionFlags::SUBSCRIBED;
        let server_state =
            AdmissionFlags::BUSY | AdmissionFlags::DISK | AdmissionFlags::WRITES | AdmissionFlags::STALE;
        let mask = self.active_checks.difference(checked_by_exec | server_state);
        self.run_checks(mask, client, command, args)
    }

    /// Runs the checks that apply to a command called from a script. Once the script has written (`wrote`),
    /// its further writes skip the checks for a read-only replica, too few good replicas and a disk error.
    /// Rejecting those writes would leave the script half done.
    pub(crate) fn admit_in_script(
        &mut self,
        client: &Client,
        command: &Command,
        args: &Args<'_>,
        wrote: bool,
    ) -> Result<(), Rejection> {
        if client.active_checks().contains(AdmissionFlags::ACL) {
            auth::check_acl_in_script(self, client, command, args)?;
        }
        if self.cluster.node().is_some() {
            if client.conn.is_reader() {
                return check_reader_command(command).map_err(Rejection::Error);
            }
            if command.has_flag(Flags::MODULE) && !self.is_already_admitted() {
                check_cluster_scope(&self.config, client, command).map_err(Rejection::Error)?;
            }
            if !self.is_already_admitted() {
                self.run_checks(self.active_checks & AdmissionFlags::UPGRADE, client, command, args)?;
            }
            // A write on a replica gets READONLY below, as in Redis. Clients then refresh their slot map.
            let is_replica_write = self.lifecycle.is_replica() && command.has_flag(Flags::WRITE) && !wrote;
            if !self.lifecycle.is_applying()
                && !is_replica_write
                && let Some(mut router) = self.router()
            {
                router
                    .route_in_script(client, command, args, wrote)
                    .map_err(|error| Rejection::Error(error.into()))?;
            }
        }
        let is_active = |check| self.active_checks.contains(check) && !self.is_already_admitted();
        if self.is_too_stale_for(command) {
            return Err(Rejection::Error(STALE_IN_SCRIPT));
        }
        if wrote || !command.has_flag(Flags::WRITE) {
            return Ok(());
        }
        if is_active(AdmissionFlags::WRITES)
            && let Some(error) = self.write_rejection()
        {
            return Err(Rejection::Error(error));
        }
        if is_active(AdmissionFlags::DISK) {
            check_disk_space(self, client, command)?;
            check_persistence_error(&self.persistence, &self.config)
        } else {
            Ok(())
        }
    }

    /// Returns true if this replica's data may be stale and `replica-serve-stale-data` is off. Such data must
    /// not be served.
    pub(crate) fn has_stale_data(&self) -> bool {
        self.active_checks.contains(AdmissionFlags::STALE) && !self.is_already_admitted()
    }

    /// Returns true if the command needs data that this replica must not serve.
    pub(crate) fn is_too_stale_for(&self, command: &Command) -> bool {
        self.has_stale_data() && !command.has_flag(Flags::STALE)
    }

    /// Returns true while commands come from a primary or the AOF. Such commands were admitted when they
    /// first ran.
    fn is_already_admitted(&self) -> bool {
        self.lifecycle.is_applying() || self.lifecycle.is_replaying()
    }

    /// Returns the error for writes if this is a read-only replica or `min-replicas-to-write` is not met.
    pub(crate) fn write_rejection(&self) -> Option<CmdError> {
        if self.lifecycle.is_replica() || self.lifecycle.is_standby() {
            return (!self.is_writable_replica()).then_some(READ_ONLY);
        }
        let required = self.config.min_replicas_to_write as usize;
        (self.config.requires_replicas() && self.acks().good_replicas() < required).then_some(NO_REPLICAS)
    }

    /// Runs the checks that apply when a blocked command is retried. The user's permissions or the server's
    /// role may have changed while the command was blocked.
    pub(crate) fn admit_again(
        &mut self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
    ) -> Result<(), Rejection> {
        // A reader stays blocked when its node steps down, and must not see writes that may be undone.
        if client.conn.is_reader()
            && (self.is_loading()
                || self.cluster.node().is_none_or(|node| !node.shard.data().allows(DataUse::LocalRead)))
        {
            return Err(Rejection::Error(CANNOT_READ));
        }
        if self.unit_undo.is_active() {
            return Err(Rejection::Error(LOADING));
        }
        if self.active_checks.contains(AdmissionFlags::WRITES) {
            check_writable(self, client, command, &args)?;
        }
        if client.active_checks().contains(AdmissionFlags::ACL) {
            auth::check_acl(self, client, command, &args)
        } else {
            Ok(())
        }
    }
}

/// Returns true if `command` is EXEC and any queued command satisfies `predicate`.
pub(crate) fn any_queued(client: &Client, command: &Command, predicate: impl Fn(&Command) -> bool) -> bool {
    queued_commands(client, command).is_some_and(|queue| queue.iter().any(|(command, _)| predicate(command)))
}

pub(crate) fn check_route(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    server.router().map_or(Ok(()), |mut router| router.route(client, command, args))
}

/// Rejects a command that another node might be unable to apply.
fn check_version(server: &mut Server, _: &Client, command: &Command, _: &Args<'_>) -> Result<(), Rejection> {
    error::check_cluster_version(
        server.cluster.version(),
        command.spec.min_cluster_version,
        command.spec.name,
    )
    .map_err(Rejection::Error)
}

fn check_auth(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if !client.needs_auth(&server.acl) || command.has_flag(Flags::NO_AUTH) {
        return Ok(());
    }
    Err(Rejection::Error(error::NO_AUTH))
}

/// Redirects a client with the `redirect` capability from a replica to its primary. If the client has sent
/// READONLY, the replica serves the client's reads and redirects only writes.
fn check_redirect(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let primary_only = if client.flags.readonly { Flags::WRITE } else { Flags::WRITE | Flags::READONLY };
    let is_primary_only = |command: &Command| command.spec.flags.any(primary_only);
    let needs_primary = is_primary_only(command) || any_queued(client, command, is_primary_only);
    match &server.config.replicaof {
        // During a FAILOVER, postpone the command instead of redirecting it, because the failover target may
        // still reject the promotion.
        Some(_)
            if needs_primary && server.lifecycle.is_replica() && server.replication.failover.is_some() =>
        {
            Err(Rejection::Wait(WaitCause::Pause))
        }
        Some(primary) if needs_primary && server.lifecycle.is_replica() => {
            Err(Rejection::Error(CmdError::text(format!("REDIRECT {}:{}", primary.host, primary.port))))
        }
        _ => Ok(()),
    }
}

/// Sets the expire policy for this client's command, and never rejects the command. With `import-mode` on,
/// expired keys are not deleted. Only clients that sent CLIENT IMPORT-SOURCE ON can see those keys.
fn apply_import_mode(
    server: &mut Server,
    client: &Client,
    _: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if !server.is_already_admitted() {
        let accessor =
            if client.flags.is_import_source { Accessor::ImportSource } else { Accessor::Ordinary };
        server.keyspace.expire_policy = server.lifecycle.expire_policy(&server.config, accessor);
    }
    Ok(())
}

/// Evicts keys if needed, and rejects DENYOOM commands if memory is still above `maxmemory`.
fn check_memory(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if server.scripting.scripts.is_busy() {
        // The dataset must not change while a busy script is suspended.
        return Ok(());
    }
    let status = server.perform_evictions();
    server.memory.eviction.out_of_memory = status == MemoryStatus::Exhausted;
    let has_any = |flags| {
        command.spec.flags.any(flags) || any_queued(client, command, |queued| queued.spec.flags.any(flags))
    };
    match status {
        MemoryStatus::Exhausted if has_any(Flags::DENYOOM) => Err(Rejection::Error(error::OOM)),
        MemoryStatus::Reclaiming
            if has_any(Flags::DENYOOM | Flags::SCRIPT_RUNNER)
                && server.cold_values().must_wait_for_memory(client) =>
        {
            Err(Rejection::Wait(WaitCause::Memory))
        }
        _ => Ok(()),
    }
}

/// Never rejects. Enforces `tracking-table-max-keys`.
fn trim_tracking_table(server: &mut Server, _: &Client, _: &Command, _: &Args<'_>) -> Result<(), Rejection> {
    server.notifier().limit_tracking_table();
    Ok(())
}

/// Restricts a subscribed RESP2 client to pub/sub commands, because such a client cannot distinguish replies
/// from messages.
fn check_subscribed(
    _: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if client.reply.proto == Proto::Resp3 || command.has_flag(Flags::PUBSUB_OK) {
        return Ok(());
    }
    Err(Rejection::Error(CmdError::text(format!(
        "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in \
         this context",
        command.spec.name
    ))))
}

/// Rejects writes and health checks (PING) after a persistence error.
fn check_disk(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let writes =
        command.has_flag(Flags::WRITE) || any_queued(client, command, |queued| queued.has_flag(Flags::WRITE));
    if writes || command.has_flag(Flags::HEALTH_CHECK) {
        check_disk_space(server, client, command)?;
        check_persistence_error(&server.persistence, &server.config)
    } else {
        Ok(())
    }
}

/// While the shard or the AOF is out of disk space, rejects the writes that `maxmemory` would reject.
fn check_disk_space(server: &Server, client: &Client, command: &Command) -> Result<(), Rejection> {
    let adds_data = |command: &Command| command.has_flag(Flags::WRITE) && command.has_flag(Flags::DENYOOM);
    if server.is_out_of_space() && (adds_data(command) || any_queued(client, command, adds_data)) {
        return Err(Rejection::Error(NO_SPACE));
    }
    Ok(())
}

const NO_SPACE: CmdError = CmdError::new(
    "MISCONF Not enough disk space for new data. Reads and deletions still work. Delete keys or add \
     disk space.",
);

/// Rejects a command or transaction whose arguments do not fit in a Raft entry. Once such a write has run,
/// only a step-down can undo it.
fn check_entry_size(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    if !server.cluster.is_enabled() || server.is_already_admitted() || client.role.is_replaying() {
        return Ok(());
    }
    let logged_bytes = |command: &Command, args: &Args<'_>| {
        if is_propagated(command) { request_len(args.iter()) } else { 0 }
    };
    let bytes = match queued_commands(client, command) {
        Some(queue) => queue.iter().map(|(command, args)| logged_bytes(command, &args)).sum(),
        None => logged_bytes(command, args),
    };
    if bytes <= MAX_WRITE_BYTES {
        return Ok(());
    }
    Err(Rejection::Error(CmdError::text(format!(
        "ERR the write of {bytes} bytes exceeds the cluster's limit of {MAX_WRITE_BYTES} bytes. Split it"
    ))))
}

/// Rejects writes on a read-only replica, or when there are too few good replicas.
fn check_writable(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if !(command.has_flag(Flags::WRITE)
        || any_queued(client, command, |queued| queued.has_flag(Flags::WRITE)))
    {
        return Ok(());
    }
    server.write_rejection().map_or(Ok(()), |error| Err(Rejection::Error(error)))
}

const READ_ONLY: CmdError = CmdError::new("READONLY You can't write against a read only replica.");
const NO_REPLICAS: CmdError = CmdError::new("NOREPLICAS Not enough good replicas to write.");
pub(crate) const STALE: CmdError =
    CmdError::new("MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.");
const STALE_IN_SCRIPT: CmdError = CmdError::new("ERR Can not execute the command on a stale replica");

/// Rejects commands that need data while the link to the primary is down.
fn check_stale(_: &mut Server, client: &Client, command: &Command, _: &Args<'_>) -> Result<(), Rejection> {
    let needs_data = |command: &Command| !command.has_flag(Flags::STALE);
    if needs_data(command) || any_queued(client, command, needs_data) {
        return Err(Rejection::Error(STALE));
    }
    Ok(())
}

fn check_loading(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let needs_data = |command: &Command| !command.has_flag(Flags::LOADING);
    if needs_data(command) || any_queued(client, command, needs_data) {
        if server.lifecycle.is_in_startup_wait() && client.bytes_in <= STARTUP_WAIT_INPUT_BYTES {
            return Err(Rejection::Wait(WaitCause::Loading));
        }
        return Err(Rejection::Error(LOADING));
    }
    Ok(())
}

/// Rejects only the commands that show data, because the cluster itself works, and the copy may never end.
fn check_incomplete_copy(
    _: &mut Server,
    _: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if reveals_data(command) { Err(Rejection::Error(LOADING)) } else { Ok(()) }
}

/// During async loading, rejects commands that would interfere with the load. Other commands are served from
/// the old dataset.
fn check_async_loading(
    _: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let interferes = |command: &Command| command.has_flag(Flags::NO_ASYNC_LOADING);
    if interferes(command) || any_queued(client, command, interferes) {
        return Err(Rejection::Error(LOADING));
    }
    Ok(())
}

pub(crate) const LOADING: CmdError = CmdError::new("LOADING Redis is loading the dataset in memory");

/// While a script is busy, admits only commands with the ALLOW_BUSY flag, such as SCRIPT KILL.
fn check_busy_script(
    server: &mut Server,
    _: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    if command.has_flag(Flags::ALLOW_BUSY) {
        return Ok(());
    }
    Err(Rejection::Error(server.scripting.busy_error()))
}

/// Rejects data commands from monitors and replicas.
fn check_monitor_or_replica(
    _: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let data_flags = Flags::WRITE | Flags::READONLY | Flags::MAY_REPLICATE;
    if !matches!(client.role, ClientRole::Monitor | ClientRole::Replica)
        || !command.spec.flags.any(data_flags)
    {
        return Ok(());
    }
    Err(Rejection::Error(REPLICA_KEYSPACE_ACCESS))
}

/// Redis treats monitors as replicas, so both get this error.
const REPLICA_KEYSPACE_ACCESS: CmdError = CmdError::new("ERR Replica can't interact with the keyspace");

pub(in crate::server) fn check_pause(
    server: &mut Server,
    client: &Client,
    command: &Command,
    _: &Args<'_>,
) -> Result<(), Rejection> {
    let writes = |c: &Command| {
        c.spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE)
            || (c.has_flag(Flags::WRITE_IN_CLUSTER) && server.cluster.is_enabled())
    };
    let queued_writes = || any_queued(client, command, writes);
    // Queuing a write has no effect yet. The pause applies to EXEC instead.
    let queuing = client.multi.is_some() && !command.has_flag(Flags::IMMEDIATE_IN_MULTI);
    let never_waits = client.conn.is_reader() && command.spec.on_reader_port == OnReaderPort::Immediate;
    if client.role == ClientRole::Replica || never_waits {
        return Ok(());
    }
    let is_paused = match server.lifecycle.current_pause() {
        Some(pause) if pause.all => !command.has_flag(Flags::PAUSE_OK),
        // A reader's script cannot write, and PFCOUNT caches nothing during a pause.
        Some(_) if client.conn.is_reader() => false,
        Some(_) => !queuing && (writes(command) || queued_writes()),
        None => false,
    };
    if is_paused { Err(Rejection::Wait(server.lifecycle.pause_cause())) } else { Ok(()) }
}

/// Rejects the command if a persistence error currently blocks writes.
fn check_persistence_error(persistence: &Persistence, config: &Config) -> Result<(), Rejection> {
    match persistence.write_rejection(config) {
        Some(reason) => Err(Rejection::Error(CmdError::text(reason))),
        None => Ok(()),
    }
}
