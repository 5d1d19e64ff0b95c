//! The event loop's part of a snapshot without fork (`snapshot-method thread`). The event loop scans the
//! keyspace in short slices and passes the entries to a writer thread. A command that would have to wait for
//! that writer is postponed, so that the command does not block all clients.

use crate::rejection::{Rejection, queued_commands};
use crate::server::Server;
use crate::server::scheduler::{BUSY_SHARE_DIVISOR, Due, SLICE_NS};
use aikv_clients::client::blocked::BlockSeq;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockReason, BlockedClients, Client, ClientRole, Clients};
use aikv_config::Config;
use aikv_db::command::key_specs::{KeyRef, effective_access, find_keys};
use aikv_db::command::spec::{Flags, access};
use aikv_db::command::table::Command;
use aikv_db::keyspace::snapshot::KeyChange;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::resp::Args;
use aikv_db::value::ValueType;

/// The ratio of time spent on clients to time spent on the scan while the event loop is busy.
const CLIENT_TIME_FACTOR: u64 = BUSY_SHARE_DIVISOR - 1;
/// Number of entries between clock reads.
const ENTRIES_PER_STEP: usize = 16;
/// Number of entries scanned per event-loop iteration in a simulation. The number is small, so that many
/// simulated events occur during one scan.
const SIMULATED_ENTRIES: usize = 2;
/// The interval at which the event loop checks the writer while the scan is paused or clients are waiting.
const POLL_INTERVAL_MS: u64 = 1;

/// Divides the time of the event loop between the scan and the clients.
#[derive(Default)]
pub(crate) struct ScanPacing {
    /// Monotonic time at which the last slice ended.
    last_end_ns: u64,
    last_duration_ns: u64,
    /// The server's total command count at the previous iteration. An unchanged count means an idle server.
    commands: u64,
}

impl ScanPacing {
    /// Returns false if the clients have not had their share of the time yet. An idle server scans
    /// continuously.
    fn take_turn(&mut self, now_ns: u64, commands: u64) -> bool {
        let is_idle = std::mem::replace(&mut self.commands, commands) == commands;
        let earned_ns = now_ns.saturating_sub(self.last_end_ns) / CLIENT_TIME_FACTOR;
        is_idle || earned_ns >= self.last_duration_ns.min(SLICE_NS)
    }
}

fn can_scan(keyspace: &Keyspace, config: &Config) -> bool {
    keyspace.can_scan_for_snapshot() && !config.debug.pause_snapshot_scan
}

/// Returns when [`Server::advance_snapshot`] must run.
pub(in crate::server) fn next_due(keyspace: &Keyspace, config: &Config) -> Due {
    if can_scan(keyspace, config) {
        Due::WithinMs(0)
    } else if keyspace.is_scanning() || keyspace.has_snapshot_waiters() {
        Due::WithinMs(POLL_INTERVAL_MS)
    } else if keyspace.has_snapshot_work() {
        Due::POLLED
    } else {
        Due::Never
    }
}

impl Server {
    /// Runs a slice of the scan and retries postponed commands. Called once per event-loop iteration.
    #[cold]
    pub(crate) fn advance_snapshot(&mut self, deadline_ns: u64) {
        let (had_snapshot, now_ns) = (self.keyspace.has_snapshot(), self.time.clock.mono_ns());
        if self.keyspace.poll_snapshot(now_ns) {
            self.wake(WaitCause::Snapshot);
        }
        if had_snapshot != self.keyspace.has_snapshot() {
            self.refresh_derived_state();
        }
        if !can_scan(&self.keyspace, &self.config) {
            return;
        }
        if self.persistence.inline_child {
            return self.keyspace.scan_for_snapshot(SIMULATED_ENTRIES);
        }
        let pacing = &mut self.cron.snapshot_pacing;
        if !pacing.take_turn(now_ns, self.stats.counters.commands) {
            return;
        }
        let elapsed_ns = loop {
            self.keyspace.scan_for_snapshot(ENTRIES_PER_STEP);
            let end_ns = self.time.clock.mono_ns();
            if end_ns >= deadline_ns || !self.keyspace.can_scan_for_snapshot() {
                break end_ns.saturating_sub(now_ns);
            }
        };
        pacing.last_end_ns = now_ns + elapsed_ns;
        pacing.last_duration_ns = elapsed_ns;
        self.record_latency("snapshot-scan", elapsed_ns / 1_000_000);
    }
}

/// Determines from a key's access flags whether the command modifies the key's value in place. Two kinds of
/// commands declare RW keys but do not modify the value in place: generic commands such as EXPIRE, and string
/// commands that return the old value, such as GETSET.
fn key_change(command: &Command, flags: u32) -> KeyChange {
    match command.spec.group {
        _ if flags & access::RW == 0 => KeyChange::Other,
        "generic" => KeyChange::Other,
        "string" if flags & access::ACCESS != 0 => KeyChange::Other,
        _ => KeyChange::InPlace,
    }
}

/// Postpones an in-place write to a large value that the snapshot has not saved yet. Also postpones any write
/// that would add to the queue of the snapshot's writer while that queue is full. A transaction is checked at
/// its EXEC.
pub(crate) fn check_snapshot(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    let mut keys = changed_keys(client, command, args);
    if !server.blocked.has_no_blocked_keys() {
        add_keys_of_unblocked_commands(&server.blocked, &server.clients, client.db, &mut keys);
    }
    let must_wait = postpone_all(&mut server.keyspace, client.db, &keys);
    if must_wait { Err(Rejection::Wait(WaitCause::Snapshot)) } else { Ok(()) }
}

/// Adds the keys that a push to one of `keys` changes through a blocked client, such as the destination of
/// BLMOVE. The push must wait in that client's place, or others could take its element. Only the first client
/// of each key counts, so that the cost does not grow with the number of consumers.
fn add_keys_of_unblocked_commands<'a>(
    blocked: &BlockedClients,
    clients: &'a Clients,
    db: usize,
    keys: &mut Vec<ChangedKey<'a>>,
) {
    for position in 0..keys.len() {
        let key = (db, keys[position].name.into());
        let first = blocked.next_waiter(&key, Some(ValueType::List), BlockSeq::default());
        let client = first.and_then(|(_, id)| clients.get(clients.index_of(id)?));
        if let Some(BlockReason::Keys(stored)) = client.and_then(|client| client.blocked.as_deref()) {
            add_changed_keys(stored.command, &stored.args.as_args(), keys);
        }
    }
}

/// Like [`check_snapshot`], for the parsed requests of the primary. A SELECT among them can only make the
/// event loop wait instead.
pub(crate) fn must_postpone_replication(server: &mut Server, client: &Client) -> bool {
    let (input, mut keys) = (&client.query_buf, Vec::new());
    for args in input.parsed_requests().iter().map(|request| input.args(*request)) {
        if let Some(command) = server.table.resolve(&args).filter(|command| command.is_runnable(&args)) {
            for (queued, args) in queued_commands(client, command).into_iter().flat_map(|queue| queue.iter())
            {
                add_changed_keys(queued, &args, &mut keys);
            }
            add_changed_keys(command, &args, &mut keys);
        }
    }
    postpone_all(&mut server.keyspace, client.db, &keys)
}

/// Does not stop at the first key that must wait. The check itself hands a large value to the snapshot's
/// writer, and the writer should get all of them at once.
fn postpone_all(keyspace: &mut Keyspace, db: usize, keys: &[ChangedKey<'_>]) -> bool {
    let mut must_wait = false;
    for key in keys {
        must_wait |= keyspace.postpone_for_snapshot(db, HashedKey::new(key.name), key.change);
    }
    must_wait
}

/// A key that a request declares for writing.
pub(crate) struct ChangedKey<'a> {
    pub name: &'a [u8],
    pub change: KeyChange,
}

/// Returns the keys that a request may change now, or none if it cannot be postponed.
pub(crate) fn changed_keys<'a>(
    client: &'a Client,
    command: &Command,
    args: &Args<'a>,
) -> Vec<ChangedKey<'a>> {
    let mut changed = Vec::new();
    match queued_commands(client, command) {
        _ if matches!(client.role, ClientRole::Internal | ClientRole::Primary) => {}
        Some(queue) => {
            for (queued, args) in queue.iter() {
                add_changed_keys(queued, &args, &mut changed);
            }
        }
        None if client.multi.is_none() => add_changed_keys(command, args, &mut changed),
        None => {}
    }
    changed
}

fn add_changed_keys<'a>(command: &Command, args: &Args<'a>, changed: &mut Vec<ChangedKey<'a>>) {
    let mut keys: Vec<KeyRef> = Vec::new();
    if command.spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE | Flags::SCRIPT_RUNNER)
        && find_keys(command.spec, args, &mut keys)
    {
        let keys = keys.into_iter().map(|(index, flags)| (index, effective_access(command.spec, flags)));
        let written = keys.filter(|(_, flags)| flags & access::RO == 0);
        changed.extend(
            written.map(|(index, flags)| ChangedKey {
                name: args.get(index),
                change: key_change(command, flags),
            }),
        );
    }
}
