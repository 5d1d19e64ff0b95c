//! Postpones requests and wakes them again; see [`aikv_clients::client::waiting`].

use super::request::RequestResult;
use super::tasks::TaskQueue;
use crate::server::Server;
use crate::server::scheduler::Due;
use aikv_clients::client::wait_meter::WaitMeter;
use aikv_clients::client::waiting::WaitCause;
use aikv_clients::client::{BlockedClients, Client, Clients};
use aikv_db::client_id::{ClientId, ClientIndex};

/// The parts of the server that waking a request can access.
pub(crate) struct Waits<'a> {
    pub(in crate::server) clients: &'a mut Clients,
    pub(in crate::server) blocked: &'a mut BlockedClients,
    pub(in crate::server) tasks: &'a mut TaskQueue,
}

impl Server {
    pub(crate) fn waits(&mut self) -> Waits<'_> {
        Waits { clients: &mut self.clients, blocked: &mut self.blocked, tasks: &mut self.tasks }
    }

    pub(in crate::server) fn wait_meters(&mut self) -> impl Iterator<Item = &mut WaitMeter> {
        self.blocked.wait_meters_mut().iter_mut().chain([&mut self.clients.held_replies])
    }

    #[inline]
    pub(in crate::server) fn advance_wait_meters(&mut self) {
        let now_us = self.time.now.mono_ns / 1000;
        let elapsed_us = now_us.saturating_sub(std::mem::replace(&mut self.waits_measured_us, now_us));
        self.blocked.advance_wait_meters(elapsed_us);
        self.clients.held_replies.advance_after_commands(elapsed_us, self.unit.command_ns / 1000);
    }

    /// Leaves the client's next request in its query buffer, or suspends its task, until `cause` is woken.
    pub(in crate::server) fn postpone(&mut self, client: &mut Client, cause: WaitCause) -> RequestResult {
        self.blocked.wait(client, cause, self.time.now.mono());
        RequestResult::Postponed
    }

    /// Returns true if something will wake the requests that wait for `cause`: the state that they wait for
    /// still holds, or the work that ends it is scheduled. The periodic retry of some causes does not count,
    /// because it only hides a lost wake-up.
    fn is_wake_expected(&self, cause: WaitCause) -> bool {
        let (is_paused, node) = (self.lifecycle.current_pause().is_some(), self.cluster.node());
        let keyspace = &self.keyspace;
        match cause {
            WaitCause::Pause => is_paused || self.replication.failover.is_some(),
            WaitCause::Loading => self.lifecycle.is_in_startup_wait(),
            WaitCause::Throttle => {
                is_paused
                    || node.is_some_and(|node| {
                        node.slot_migrations.has_postponed_writers() || node.must_publishers_wait()
                    })
            }
            WaitCause::Routing => {
                node.is_some_and(|node| !node.serves_clients(&self.config) || node.is_in_cutover())
            }
            WaitCause::ReadIndex => {
                self.cluster.read_rounds().is_running() || self.read_rounds_due() == Due::Now
            }
            WaitCause::Listing | WaitCause::LargeRead => self.large_reads_due() != Due::Never,
            WaitCause::Memory if self.memory.guard.is_waiting() => true,
            WaitCause::Memory => {
                let is_reclaiming = keyspace.has_cold_jobs() || self.memory.eviction.is_evicting();
                keyspace.uses_cold_values() && (self.cold_values_due() == Due::Now || is_reclaiming)
            }
            WaitCause::Disk => {
                keyspace.uses_cold_values()
                    && self.blocked.waiting().of(cause).count() <= keyspace.fetch_count()
            }
        }
    }

    /// Turns a lost wake-up into a failed assertion. Runs in debug builds, after each iteration.
    pub(in crate::server) fn assert_no_lost_wakeup(&self) {
        for cause in WaitCause::ALL {
            let is_lost = self.blocked.waiting().has(cause) && !self.is_wake_expected(cause);
            assert!(!is_lost, "nothing will wake the requests that wait for {cause:?}");
        }
    }
}

impl Waits<'_> {
    /// Retries the requests that wait for the cluster or for background work. They may be postponed again.
    pub(crate) fn resume_postponed_clients(&mut self) {
        self.wake(WaitCause::Throttle);
        self.wake(WaitCause::Routing);
    }

    /// Lets the requests that wait for `cause` go through the admission checks again, in their order.
    pub(in crate::server) fn wake(&mut self, cause: WaitCause) {
        for waiter in Vec::from_iter(self.blocked.waiting().of(cause)) {
            self.wake_client(waiter.client_id, cause);
        }
    }

    /// Like [`Waits::wake`], for the clients that pass `test`.
    pub(in crate::server) fn wake_if(&mut self, cause: WaitCause, test: impl Fn(&Client) -> bool) {
        let waiting = self.blocked.waiting().of(cause);
        let clients = waiting.filter_map(|waiter| self.clients.get(self.clients.index_of(waiter.client_id)?));
        for id in Vec::from_iter(clients.filter(|client| test(client)).map(|client| client.id)) {
            self.wake_client(id, cause);
        }
    }

    /// Like [`Waits::wake`], for one client. Returns the client's index if it has a request to run.
    pub(super) fn wake_client(&mut self, id: ClientId, cause: WaitCause) -> Option<ClientIndex> {
        let mut client = self.clients.check_out_by_id(id)?;
        let was_waiting = self.blocked.end_wait(&mut client, cause);
        let (index, has_task) = (client.index, client.blocked.is_some());
        self.clients.check_in(client);
        if was_waiting && has_task {
            self.tasks.push(id);
        }
        (was_waiting && !has_task).then_some(index)
    }
}
