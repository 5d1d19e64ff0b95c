//! The actions of the memory guard, whose state is in `memory::guard`. See `docs/design/memory-guard.md`.

use super::Server;
use super::exec::checks::any_queued;
use super::resources::largest_uncovered_part;
use crate::memory::guard::{Duty, Growth, Pressure};
use crate::rejection::Rejection;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{AdmissionFlags, Client, Clients, CloseMode};
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::error;
use aikv_db::command::spec::{Acl, Flags, access};
use aikv_db::command::table::Command;
use aikv_db::propagation::ReplStream;
use aikv_db::resp::Args;
use aikv_persistence::replication::Replication;
use aikv_sys::alloc::headroom::GUARANTEED_BYTES;
use aikv_sys::log;
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::util::sort::DynSort;

/// Any pipeline has this much input at times, and one read adds no more to a query buffer.
const ORDINARY_INPUT_BYTES: usize = 64 << 10;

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
    let inputs =
        clients.iter().map(|it| HeldBuffer { owner: Owner::Client(it.index), bytes: it.input_bytes() });
    // The writes of this iteration do not count, because no replica has had a chance to take them.
    let streams = replication.replicas.iter().filter_map(|(id, replica)| {
        let bytes = stream.held_back_bytes(replica.sink?, replication.fed_offset) as usize;
        Some(HeldBuffer { owner: Owner::Replica(id), bytes })
    });
    let mut buffers: Vec<_> = inputs.chain(streams).filter(|it| it.bytes > ORDINARY_INPUT_BYTES).collect();
    buffers.dyn_sort_by_key(|buffer| buffer.bytes);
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

impl Server {
    pub(super) fn guard_duty(&self) -> Duty {
        if !self.config.memory_guard {
            Duty::None
        } else if self.lifecycle.is_replica() || self.is_loading() {
            Duty::Applier
        } else if self.cluster.node().is_some() {
            Duty::RaftLeader
        } else {
            Duty::Primary
        }
    }

    /// Runs after each batch of requests, because one iteration can take more than the margin.
    #[inline]
    pub(super) fn guard_memory_if_due(&mut self) {
        if self.memory.guard.is_due(self.time.now.mono_ns) {
            self.guard_memory();
        }
    }

    /// Measures the container, and takes the steps that its state calls for. Runs no command.
    #[cold]
    pub(super) fn guard_memory(&mut self) {
        let (duty, now) = (self.guard_duty(), self.time.now.mono());
        let (old_pressure, was_waiting) = (self.memory.guard.pressure(), self.memory.guard.is_waiting());
        self.memory.guard.measure(duty, now);
        let is_worse = self.memory.guard.pressure() > old_pressure.max(Pressure::Ample);
        if is_worse && self.scripting.collect_garbage() {
            self.memory.guard.measure(duty, now);
        }
        self.memory.guard.restore_purge_thread(&self.config);
        if self.memory.guard.pressure() == Pressure::Out {
            self.close_largest_buffers();
        }
        let memory = &mut self.memory;
        memory.input_allowance.follow_guard(&memory.guard, &self.clients, &self.keyspace);
        memory.cache_limit.follow_guard(&memory.guard, &mut self.keyspace, &self.config, now);
        let is_defragmenting = memory.defrag.follow_guard(&memory.guard, &self.config, self.time.now.mono_ns);
        memory.guard.update_growth(duty, is_defragmenting || memory.eviction.is_evicting(), now);
        if was_waiting && !self.memory.guard.is_waiting() {
            self.waits().wake(WaitCause::Memory);
        }
        if self.memory.guard.pressure() != old_pressure {
            self.refresh_derived_state();
        }
        if self.memory.guard.pressure() == Pressure::Out {
            self.log_episode(match self.memory.guard.growth() {
                Growth::Allowed => "Accepted writes are still applied, so the kernel may kill the server",
                Growth::Waiting { .. } => "Commands that need memory wait while it is reclaimed",
                Growth::Shrinking { .. } => "Evicting keys to a lower effective maxmemory",
                // A cache may still shrink instead, so the first refused command logs this state.
                Growth::Refused => return,
            });
        }
    }

    fn close_largest_buffers(&mut self) {
        let mut buffers = list_buffers(&self.clients, &self.replication, &self.repl_stream);
        // One connection adds little between two measurements, so it needs less of a margin.
        if let [only] = buffers[..] {
            self.memory.guard.tolerate_buffer(only.bytes);
        }
        while self.memory.guard.pressure() == Pressure::Out
            && total_bytes(&buffers) > GUARANTEED_BYTES
            && let Some(buffer) = buffers.pop()
        {
            self.close_buffer(buffer);
            self.memory.guard.measure(self.guard_duty(), self.time.now.mono());
        }
    }

    fn close_buffer(&mut self, HeldBuffer { owner, bytes }: HeldBuffer) {
        self.memory.guard.stats.disconnections += 1;
        let index = match owner {
            Owner::Replica(id) => return self.with_primary(|it| it.close_replica_for_memory(id, bytes)),
            Owner::Client(index) => index,
        };
        self.close_client(index, CloseMode::Now);
        self.clients.limit_stats.evicted += 1;
        let client = self.clients.get_mut(index).expect("a closed client stays until the iteration ends");
        client.discard_input();
        log::limited!(
            Warn,
            "unfinished requests",
            "Closing client id={} addr={}: its {bytes} bytes of unfinished requests do not fit in the \
             container. Send less at a time, lower maxmemory, or add memory",
            client.id,
            client.conn.addr
        );
    }

    /// Closes a client whose input exceeds `client-query-buffer-limit` or the container. Runs after a read.
    #[inline]
    pub fn limit_input(&mut self, index: ClientIndex) {
        if self.clients.check_query_buffer(index, self.config.client_query_buffer_limit) > GUARANTEED_BYTES {
            self.close_unless_input_can_grow(index);
        }
    }

    /// A buffer that doubles can pass the whole margin in one step, which no measurement would see in time.
    #[cold]
    fn close_unless_input_can_grow(&mut self, index: ClientIndex) {
        let Some(client) = self.clients.get(index) else { return };
        let (bytes, copied_bytes) =
            (client.input_bytes(), client.input_bytes_copied_by(ORDINARY_INPUT_BYTES));
        if bytes.min(copied_bytes) > GUARANTEED_BYTES && !self.memory.guard.has_room_for(copied_bytes) {
            self.close_buffer(HeldBuffer { owner: Owner::Client(index), bytes });
        }
    }

    /// Lets a cache evict more keys, instead of refusing a command.
    fn shrink_cache(&mut self) {
        let (Some(usage), now) = (self.memory.guard.usage(), self.time.now.mono()) else { return };
        if self.memory.cache_limit.lower(usage, &mut self.keyspace, &self.config, now) {
            self.memory.eviction.schedule_eviction();
            self.memory.guard.begin_shrinking(now);
            self.guard_memory();
        }
    }

    /// Returns true, and counts the refusal, if the running command must not take more memory.
    pub(super) fn refuse_growth(&mut self) -> bool {
        let is_refused = self.active_checks.contains(AdmissionFlags::CONTAINER)
            && !self.lifecycle.is_applying()
            && self.memory.guard.is_exhausted();
        if is_refused {
            self.memory.guard.stats.refusals += 1;
            self.log_episode("Refusing commands that need memory");
        }
        is_refused
    }

    fn log_episode(&mut self, action: &'static str) {
        let Some(usage) = self.memory.guard.usage() else { return };
        if !self.memory.guard.record_action(action, self.time.now.mono()) {
            return;
        }
        self.stats.memory.sample(self.time.now.unix());
        let largest = largest_uncovered_part(&self.stats);
        log::warn!(
            "The container is out of memory: it lacks {} to keep {} of its {} free. Data and scripts take \
             {}, and the largest other part is {}, with {}. {action}. Add memory, or set maxmemory to 75%",
            human_bytes(self.memory.guard.missing_bytes() as u64),
            human_bytes(usage.margin_bytes() as u64),
            human_bytes(usage.limit_bytes as u64),
            human_bytes(self.keyspace.counted_bytes() as u64),
            largest.name.replace('_', " "),
            human_bytes(largest.bytes)
        );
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
        server.guard_memory();
    }
    let has = |test: fn(&Command) -> bool| test(command) || any_queued(client, command, test);
    if server.memory.guard.growth() == Growth::Allowed || !has(may_grow) {
        return Ok(());
    }
    // A string takes over the buffer of its request. Other types copy it.
    if command.acl.has(Acl::STRING)
        && server.memory.guard.tolerates_request(args.iter().map(<[u8]>::len).sum())
    {
        return Ok(());
    }
    if server.memory.guard.growth() == Growth::Refused {
        server.shrink_cache();
    }
    // Other clients cannot starve a request, unless running it would be dangerous.
    let has_priority = client.has_waited_for(WaitCause::Memory) && !server.memory.guard.is_exhausted();
    if server.memory.guard.is_waiting() && !has_priority {
        return Err(Rejection::Wait(WaitCause::Memory));
    }
    if has(adds_data) && server.refuse_growth() {
        return Err(Rejection::Error(error::OOM));
    }
    Ok(())
}
