//! The actions of the memory guard, whose state is in `headroom`. See `docs/design/memory-guard.md`.

use super::Server;
use super::effects::Effects;
use super::exec::checks::any_queued;
use super::resources::largest_uncovered_part;
use super::scripting::state::ScriptState;
use crate::memory::MemoryState;
use crate::rejection::{Rejection, queued_commands};
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{AdmissionFlags, Client, Clients, CloseMode};
use aikv_config::Config;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::CmdError;
use aikv_db::command::spec::{Flags, access};
use aikv_db::command::table::Command;
use aikv_db::keyspace::{HashedKey, Keyspace};
use aikv_db::propagation::ReplStream;
use aikv_db::resp::Args;
use aikv_db::stats::Stats;
use aikv_persistence::replication::Replication;
use aikv_sys::alloc::headroom::{Growth, GuardRole, MemoryGuard, Pressure};
use aikv_sys::alloc::thresholds::{ORDINARY_INPUT_BYTES, SMALL_REQUEST_BYTES};
use aikv_sys::clock::Now;
use aikv_sys::log;
use aikv_sys::util::memsize::human_bytes;

/// Episodes that follow each other within this time share their lines in the log.
const LOG_INTERVAL_MS: u64 = 60_000;
/// Libraries recognize the first sentence, which is the error of Redis.
const CONTAINER_FULL: CmdError =
    CmdError::new("OOM command not allowed when used memory > 'maxmemory'. The container is full.");

#[derive(Clone, Copy)]
enum Owner {
    Client(ClientIndex),
    Replica(ClientId),
}

/// Memory that closing a connection would free.
#[derive(Clone, Copy)]
struct HeldBuffer {
    owner: Owner,
    bytes: usize,
}

/// Returns the buffers in ascending order of size.
fn list_buffers(clients: &Clients, replication: &Replication, stream: &ReplStream) -> Vec<HeldBuffer> {
    let inputs = clients
        .with_large_input()
        .map(|it| HeldBuffer { owner: Owner::Client(it.index), bytes: it.input_bytes() });
    // The writes of this iteration do not count, because no replica has had a chance to take them.
    let streams = replication.replicas.iter().filter_map(|(id, replica)| {
        let bytes = stream.held_back_bytes(replica.sink?, replication.fed_offset) as usize;
        Some(HeldBuffer { owner: Owner::Replica(id), bytes })
    });
    let mut buffers: Vec<_> = inputs.chain(streams).filter(|it| it.bytes > ORDINARY_INPUT_BYTES).collect();
    buffers.sort_by_key(|buffer| buffer.bytes);
    buffers
}

/// All replicas share one copy of the stream.
fn total_bytes(buffers: &[HeldBuffer]) -> usize {
    let (mut input_bytes, mut stream_bytes) = (0, 0);
    for buffer in buffers {
        match buffer.owner {
            Owner::Client(_) => input_bytes += buffer.bytes,
            Owner::Replica(_) => stream_bytes = buffer.bytes.max(stream_bytes),
        }
    }
    input_bytes + stream_bytes
}

pub(super) fn guard_role(server: &Server) -> GuardRole {
    if !server.config.memory_guard {
        GuardRole::Off
    } else if server.lifecycle.is_replica() || server.is_loading() {
        GuardRole::Applier
    } else if server.cluster.node().is_some() {
        GuardRole::RaftLeader
    } else {
        GuardRole::Primary
    }
}

/// The parts of the server that the memory guard can access.
pub(crate) struct Guard<'a> {
    memory: &'a mut MemoryState,
    keyspace: &'a mut Keyspace,
    clients: &'a mut Clients,
    scripting: &'a mut ScriptState,
    stats: &'a mut Stats,
    replication: &'a Replication,
    repl_stream: &'a mut ReplStream,
    config: &'a Config,
    role: GuardRole,
    now: Now,
    effects: Effects,
    /// The replica that must be closed, which takes another server view.
    lagging_replica: Option<HeldBuffer>,
}

impl Server {
    #[cold]
    pub(crate) fn with_guard<R>(&mut self, work: impl FnOnce(&mut Guard<'_>) -> R) -> R {
        let mut guard = Guard {
            role: guard_role(self),
            memory: &mut self.memory,
            keyspace: &mut self.keyspace,
            clients: &mut self.clients,
            scripting: &mut self.scripting,
            stats: &mut self.stats,
            replication: &self.replication,
            repl_stream: &mut self.repl_stream,
            config: &self.config,
            now: self.time.now,
            effects: Effects::default(),
            lagging_replica: None,
        };
        let result = work(&mut guard);
        let Guard { effects, lagging_replica, .. } = guard;
        self.apply_effects(effects);
        if let Some(HeldBuffer { owner: Owner::Replica(id), bytes }) = lagging_replica {
            self.with_primary(|primary| primary.close_replica_for_memory(id, bytes));
        }
        result
    }
}

impl Guard<'_> {
    /// Takes the first measurement, and logs the limits that apply.
    pub(crate) fn start(&mut self) {
        self.update();
        let state = match self.memory.guard.usage() {
            Some(usage) => format!("on, with a margin of {}", human_bytes(usage.margin().bytes() as u64)),
            None if self.config.memory_guard => "off, because no cgroup limit is visible".to_owned(),
            None => "off".to_owned(),
        };
        let limit = self.memory.guard.limit();
        log::info!(
            "Memory limit: {} ({}). maxmemory is {}. The memory guard is {state}",
            human_bytes(limit.bytes() as u64),
            limit.source().name(),
            self.keyspace.maxmemory_bytes().map_or("not set".to_owned(), |bytes| human_bytes(bytes as u64))
        );
    }

    /// Runs when a measurement is due.
    pub(crate) fn poll(&mut self) {
        if !self.memory.guard.try_skip_measurement(self.now.mono()) {
            self.update();
        }
    }

    /// Measures the container, and takes the steps that its state calls for.
    pub(crate) fn update(&mut self) {
        let (guard, now) = (&self.memory.guard, self.now.mono());
        let (old_pressures, was_waiting) =
            ([guard.pressure(), guard.background_pressure()], guard.is_waiting());
        self.measure_and_reclaim();
        let MemoryState { guard, cache_limit, uncounted_input, defrag, eviction, .. } = self.memory;
        uncounted_input.follow_guard(guard, self.clients, self.keyspace);
        if self.lagging_replica.is_some() {
            // Its memory is not free yet, and must not cause a cap or a refusal.
            guard.request_measurement();
        } else {
            cache_limit.follow_guard(guard, self.keyspace, self.config, now);
            guard.set_capped(cache_limit.is_capped());
            defrag.follow_guard(guard, self.config, self.now.mono_ns);
            guard.update_growth(defrag.is_forced() || eviction.is_evicting(), now);
        }
        let has_changed = [guard.pressure(), guard.background_pressure()] != old_pressures;
        if was_waiting && (has_changed || !guard.is_waiting()) {
            self.effects.wake(WaitCause::Memory);
        }
        if has_changed {
            self.effects.refresh_derived_state();
        }
        if guard.is_waiting() {
            self.log_episode("Commands that need memory wait while it is reclaimed");
        } else if guard.pressure() >= Pressure::Out && cache_limit.is_capped() {
            self.log_episode("Evicting keys at a lower effective maxmemory");
        } else if guard.pressure() >= Pressure::Out && !guard.can_refuse() {
            self.log_episode("Accepted writes are still applied, so the kernel may kill the server");
        } else if guard.pressure() >= Pressure::Out && guard.growth() == Growth::Allowed {
            self.log_episode("Writes are accepted only while the server does not grow");
        }
    }

    fn measure(&mut self) {
        let input_bytes = self.clients.with_large_input().map(Client::input_bytes).sum();
        self.memory.guard.measure(self.role, input_bytes, self.now.mono());
    }

    fn measure_and_reclaim(&mut self) {
        self.clients.prune_large_inputs();
        let old_pressure = self.memory.guard.pressure();
        self.measure();
        if self.memory.guard.pressure() > old_pressure.max(Pressure::Ample)
            && self.scripting.collect_garbage()
        {
            self.measure();
        }
        // The backlog for a standby must cause no eviction and no refusal.
        if self.memory.guard.pressure() >= Pressure::Out && self.repl_stream.set_extended_backlog_size(0) {
            self.measure();
        }
        let guard = &mut self.memory.guard;
        guard.restore_purge_thread(self.config.jemalloc_bg_thread);
        if let Some(usage) = guard.usage().filter(|_| guard.pressure() >= Pressure::Out) {
            self.close_largest_buffers(usage.margin().tolerated_buffers());
        }
    }

    fn close_largest_buffers(&mut self, allowed_bytes: usize) {
        let mut buffers = list_buffers(self.clients, self.replication, self.repl_stream);
        // One connection adds little between two measurements, so it needs less of a margin.
        if let [only] = buffers[..] {
            self.memory.guard.tolerate_buffer(only.bytes);
        }
        while self.memory.guard.pressure() >= Pressure::Out
            && total_bytes(&buffers) > allowed_bytes
            && self.lagging_replica.is_none()
            && let Some(buffer) = buffers.pop()
        {
            self.memory.guard_stats.disconnections += 1;
            match buffer.owner {
                Owner::Client(index) => self.close_sender(index, buffer.bytes),
                Owner::Replica(_) => self.lagging_replica = Some(buffer),
            }
        }
    }

    fn close_sender(&mut self, index: ClientIndex, bytes: usize) {
        self.effects.close_client(self.clients, index, CloseMode::Now);
        self.clients.limit_stats.evicted += 1;
        let client = self.clients.get_mut(index).expect("a closed client stays until the iteration ends");
        client.discard_input();
        log::limited!(
            Warn,
            "unfinished requests",
            "Closing client id={} ({}): its {bytes} bytes of unfinished requests do not fit in the \
             container. Send less at a time, lower maxmemory, or add memory",
            client.id,
            client.log_label()
        );
        self.measure();
    }

    /// Lets a cache evict more keys, unless defragmentation may still free the memory.
    fn shrink_cache(&mut self) {
        let MemoryState { guard, cache_limit, defrag, eviction, .. } = self.memory;
        if (!defrag.is_forced() || guard.growth() == Growth::Refused)
            && let Some(usage) = guard.usage()
            && cache_limit.lower(usage, self.keyspace, self.config, self.now.mono())
        {
            eviction.schedule_eviction();
            guard.end_refusal();
            self.update();
        }
    }

    /// Counts and logs a refusal, and returns its error.
    fn refuse(&mut self) -> CmdError {
        self.memory.guard_stats.refusals += 1;
        self.log_episode("Refusing commands that need memory");
        CONTAINER_FULL
    }

    fn log_episode(&mut self, action: &'static str) {
        let Some(usage) = self.memory.guard.usage() else { return };
        let (logged, now) = (&mut self.memory.logged_actions, self.now.mono());
        let last_at = logged.iter().position(|it| it.0 == action).map(|index| logged.swap_remove(index).1);
        logged.push((action, now));
        if last_at.is_some_and(|at| now.ms_since(at) < LOG_INTERVAL_MS) {
            return;
        }
        self.stats.memory.sample(self.now.unix());
        let largest = largest_uncovered_part(self.stats);
        log::warn!(
            "The container is out of memory: it lacks {} to keep {} of its {} free. Data and scripts take \
             {}, socket buffers {}, and the largest other part is {}, with {}. {action}. Add memory, or set \
             maxmemory to 75%",
            human_bytes(self.memory.guard.missing_bytes() as u64),
            human_bytes(usage.margin().bytes() as u64),
            human_bytes(usage.limit_bytes as u64),
            human_bytes(self.keyspace.counted_bytes() as u64),
            human_bytes(usage.socket_bytes as u64),
            largest.name.replace('_', " "),
            human_bytes(largest.bytes)
        );
    }
}

/// Fails a client's command if `is_blocked` holds, and this server may refuse writes.
#[inline]
pub(super) fn refuse_if(server: &mut Server, is_blocked: fn(&MemoryGuard) -> bool) -> Result<(), CmdError> {
    let is_guarded =
        server.active_checks.contains(AdmissionFlags::CONTAINER) && !server.lifecycle.is_applying();
    if is_guarded && is_blocked(&server.memory.guard) {
        Err(server.with_guard(|it| it.refuse()))
    } else {
        Ok(())
    }
}

/// Returns true for the commands that can get `OOM`, except those that move data out of their first key. The
/// consumers of a queue need those to empty it.
pub(super) fn adds_data(command: &Command) -> bool {
    let moves_data = matches!(command.spec.keys, [source, _] if source.access & access::DELETE != 0);
    command.has_flag(Flags::DENYOOM) && !moves_data
}

/// A script that declares no flags gets `OOM` only from the commands that it calls.
fn may_grow(command: &Command) -> bool {
    adds_data(command) || (command.has_flag(Flags::SCRIPT_RUNNER) && command.has_flag(Flags::MAY_REPLICATE))
}

/// The admission check for a container that is short of memory.
pub(super) fn check_container(
    server: &mut Server,
    client: &Client,
    command: &Command,
    args: &Args<'_>,
) -> Result<(), Rejection> {
    if server.memory.guard.is_outdated() || server.memory.guard.is_due(server.time.now.mono_ns) {
        server.with_guard(|guard| guard.poll());
    }
    let has = |test: fn(&Command) -> bool| test(command) || any_queued(client, command, test);
    if server.memory.guard.pressure() < Pressure::Out || !has(may_grow) {
        return Ok(());
    }
    if server.memory.guard.is_lastingly_critical() {
        server.with_guard(|guard| guard.shrink_cache());
    }
    let bytes = match queued_commands(client, command) {
        Some(queue) => {
            queue.iter().map(|(command, args)| added_bytes(&server.keyspace, client.db, command, &args)).sum()
        }
        None => added_bytes(&server.keyspace, client.db, command, args),
    };
    if server.memory.guard.begin_request(bytes, client.has_waited_for(WaitCause::Memory)) {
        return Err(Rejection::Wait(WaitCause::Memory));
    }
    if has(adds_data) {
        refuse_if(server, MemoryGuard::blocks_request).map_err(Rejection::Error)
    } else {
        Ok(())
    }
}

/// Returns the size that a command counts with. It must be small for a queue's workers, and not for its
/// producers, which would otherwise use up the memory of the workers.
fn added_bytes(keyspace: &Keyspace, db: usize, command: &Command, args: &Args<'_>) -> usize {
    let has_key = || args.try_get(1).is_some_and(|key| keyspace.peek(db, HashedKey::new(key)).is_some());
    // A worker may save its whole job again, only to change the status.
    if !may_grow(command) || (command.has_flag(Flags::SETS_FIELDS) && has_key()) {
        0
    } else if command.has_flag(Flags::ENQUEUES) {
        args.bytes().max(SMALL_REQUEST_BYTES)
    } else {
        args.skip(if command.has_flag(Flags::SCRIPT_RUNNER) { 2 } else { 1 }).bytes()
    }
}
