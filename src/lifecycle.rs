//! The server's lifecycle state: loading, client pauses, replica mode and shutdown. This state determines how
//! expired keys are treated.

use aikv_clients::client::waiting::WaitCause;
use aikv_config::{Config, ShutdownFlags};
use aikv_db::keyspace::ExpirePolicy;
use aikv_db::propagation::ReplOffset;
use aikv_sys::clock::MonoMs;
use aikv_sys::signals::Signal;

/// A client that has sent more does not wait for the load at startup. The total only grows, so no request
/// waits behind a refused one. The server reads on during that wait, so this bounds its memory. A socket's
/// receive buffer is larger, so the close of a waiting client always arrives.
pub(crate) const STARTUP_WAIT_INPUT_BYTES: u64 = 32 << 10;

/// The party for which [`Lifecycle::expire_policy`] decides.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accessor {
    /// A client that has sent CLIENT IMPORT-SOURCE ON.
    ImportSource,
    /// Any other client, or the server itself.
    Ordinary,
}

/// The source of the dataset that is being loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadSource {
    /// An RDB file.
    Rdb,
    /// The AOF, which records the deletion of each expired key.
    Aof,
    /// A full resync. The primary sends the deletions of expired keys.
    FullResync,
}

/// The reason for a client pause. Each reason starts and ends independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseReason {
    /// CLIENT PAUSE.
    Client,
    /// A shutdown is waiting for replicas to catch up.
    Shutdown,
    /// FAILOVER is waiting for a replica to catch up.
    Failover,
    /// A cluster node stalls new writes, because too many earlier writes are waiting for a slow disk or for a
    /// quorum.
    Backpressure,
    /// A promoted replica has an incomplete AOF and is waiting for an AOF rewrite to finish.
    Promotion,
    /// A new leader is waiting for the subscribers of the previous one.
    MovingSessions,
    /// A snapshot or large reads keep so much memory alive that the process is about to run out.
    RetainedMemory,
    /// More writes would take the disk space that an AOF rewrite needs.
    DiskRoom,
}

/// The scope and duration of a client pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// Whether all commands are paused instead of only writes.
    pub all: bool,
    /// End of the pause. [`MonoMs::MAX`] if it lasts until it is ended explicitly.
    pub until: MonoMs,
}

/// The part of `shutdown-timeout` that a handover and a drain leave for the exit.
const EXIT_MS: u64 = 500;

/// The event for which a shutdown waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownWait {
    /// All replicas have caught up.
    CatchUp,
    /// A Raft follower has applied the stream up to this offset. Changes to `Repair` if the followers halt.
    Applied(ReplOffset),
    /// Like `Applied`, after this node has requested a snapshot for its halted followers.
    Repair(ReplOffset),
    /// A replica has become the primary (`SHUTDOWN FAILOVER`).
    Handover,
    /// The leader has closed the connections that this node relays.
    Drain,
    /// The rewrite that replaces a broken AOF has ended. No timeout applies, because an earlier exit would
    /// lose data.
    AofRewrite,
}

/// A shutdown that is waiting for replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingShutdown {
    pub flags: ShutdownFlags,
    pub wait: ShutdownWait,
    /// When the shutdown proceeds anyway.
    pub until: MonoMs,
}

/// Loading, pause, replica and shutdown state of the server.
#[derive(Default)]
pub struct Lifecycle {
    pending_shutdown: Option<PendingShutdown>,
    /// `None` while the server is serving normally.
    loading: Option<LoadSource>,
    /// Until this time, requests wait for the load at startup instead of failing. `None` afterward.
    startup_wait_end: Option<MonoMs>,
    /// Indexed by `PauseReason`.
    pauses: [Option<Pause>; 8],
    /// Whether a new dataset is loading while the old one is still served (`repl-diskless-load swapdb`).
    async_loading: bool,
    /// Whether this server is a replica.
    is_replica: bool,
    /// Whether this server is a member, possibly the leader, of a standby cluster.
    is_standby: bool,
    /// Whether a command from the primary is executing.
    is_applying: bool,
    /// A shutdown signal that has not been acted on yet.
    shutdown_signal: Option<Signal>,
    /// When the latest shutdown was requested.
    shutdown_requested_at: MonoMs,
    is_exiting: bool,
}

impl Lifecycle {
    pub(crate) fn start_loading(&mut self, source: LoadSource) {
        self.loading = Some(source);
    }

    pub(crate) fn begin_startup_wait(&mut self, until: MonoMs) {
        self.startup_wait_end = Some(until);
    }

    pub(crate) fn is_in_startup_wait(&self) -> bool {
        self.startup_wait_end.is_some()
    }

    /// Ends the wait if its time is over or the load has finished. Returns true if it has ended now.
    pub(crate) fn end_startup_wait_if_due(&mut self, now: MonoMs) -> bool {
        self.startup_wait_end.take_if(|end| now >= *end || self.loading.is_none()).is_some()
    }

    pub(crate) fn start_async_loading(&mut self) {
        self.async_loading = true;
    }

    /// Ends both normal and async loading.
    pub(crate) fn finish_loading(&mut self) {
        self.loading = None;
        self.async_loading = false;
    }

    pub(crate) fn is_async_loading(&self) -> bool {
        self.async_loading
    }

    #[inline]
    pub(crate) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Returns true while the AOF is being loaded.
    pub(crate) fn is_replaying(&self) -> bool {
        self.loading == Some(LoadSource::Aof)
    }

    pub(crate) fn set_replica(&mut self, is_replica: bool) {
        self.is_replica = is_replica;
        aikv_sys::logging::set_replica(is_replica);
    }

    #[inline]
    pub(crate) fn is_replica(&self) -> bool {
        self.is_replica
    }

    pub(crate) fn set_standby(&mut self, is_standby: bool) {
        self.is_standby = is_standby;
    }

    #[inline]
    pub(crate) fn is_standby(&self) -> bool {
        self.is_standby
    }

    pub(crate) fn set_applying(&mut self, is_applying: bool) {
        self.is_applying = is_applying;
    }

    /// Returns true while a command from the primary is executing.
    #[inline]
    pub(crate) fn is_applying(&self) -> bool {
        self.is_applying
    }

    /// Starts a pause. An existing pause for the same reason can become stricter or longer, but never weaker
    /// or shorter.
    pub fn pause(&mut self, reason: PauseReason, pause: Pause) {
        let current = &mut self.pauses[reason as usize];
        let old = current.unwrap_or(pause);
        *current = Some(Pause { all: pause.all || old.all, until: pause.until.max(old.until) });
    }

    pub(crate) fn is_paused_for(&self, reason: PauseReason) -> bool {
        self.pauses[reason as usize].is_some()
    }

    /// Ends a pause. Returns false if there was none for this reason.
    pub(crate) fn unpause(&mut self, reason: PauseReason) -> bool {
        self.pauses[reason as usize].take().is_some()
    }

    /// Ends the pauses that have timed out. Returns true if there were any.
    pub(crate) fn end_expired_pauses(&mut self, now: MonoMs) -> bool {
        let mut ended = false;
        for pause in &mut self.pauses {
            ended |= pause.take_if(|pause| pause.until <= now).is_some();
        }
        ended
    }

    /// Returns the combination of all active pauses: the strictest scope and the earliest end time.
    pub(crate) fn current_pause(&self) -> Option<Pause> {
        let combine = |a: Pause, b: Pause| Pause { all: a.all || b.all, until: a.until.min(b.until) };
        self.pauses.iter().flatten().copied().reduce(combine)
    }

    /// Returns the cause for which a request waits during a pause.
    pub(crate) fn pause_cause(&self) -> WaitCause {
        let requested = [PauseReason::Client, PauseReason::Shutdown, PauseReason::Failover];
        let is_requested = requested.into_iter().any(|reason| self.is_paused_for(reason));
        if is_requested { WaitCause::Pause } else { WaitCause::Throttle }
    }

    /// Starts `shutdown-timeout`, unless a shutdown is already in progress.
    pub(crate) fn start_shutdown_timer(&mut self, now: MonoMs) {
        if !self.is_shutting_down() {
            self.shutdown_requested_at = now;
        }
    }

    /// Returns how long the shutdown may still wait for other nodes, or `None` if `shutdown-timeout` is 0.
    pub(crate) fn shutdown_wait_ms(&self, config: &Config, now: MonoMs) -> Option<u64> {
        let timeout_ms = (u64::from(config.shutdown_timeout) * 1000).checked_sub(EXIT_MS)?;
        Some(timeout_ms.saturating_sub(now.ms_since(self.shutdown_requested_at)))
    }

    /// Returns true if a pending shutdown has used half of its time, and needs the rest for a handover.
    pub(crate) fn is_shutdown_half_over(&self, now: MonoMs) -> bool {
        let used_ms = now.ms_since(self.shutdown_requested_at);
        self.pending_shutdown.is_some_and(|pending| now.plus_ms(used_ms) >= pending.until)
    }

    /// Returns how long an exiting process may still deliver replies, if `shutdown-timeout` limits that.
    pub(crate) fn exit_within_ms(&self, config: &Config, now: MonoMs) -> Option<u64> {
        self.shutdown_wait_ms(config, now).filter(|_| self.is_exiting).map(|ms| ms + EXIT_MS / 2)
    }

    /// Records a shutdown signal.
    pub(crate) fn request_shutdown(&mut self, signal: Signal) {
        self.shutdown_signal = Some(signal);
    }

    /// Returns true if a shutdown signal is pending or a shutdown is waiting for replicas.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown_signal.is_some() || self.pending_shutdown.is_some()
    }

    /// Takes the pending shutdown signal, in order to act on it or cancel it.
    pub(crate) fn take_shutdown_signal(&mut self) -> Option<Signal> {
        self.shutdown_signal.take()
    }

    /// Returns the shutdown that is waiting for replicas, if any.
    pub(crate) fn pending_shutdown(&self) -> Option<PendingShutdown> {
        self.pending_shutdown
    }

    pub(crate) fn is_shutdown_waiting_for(&self, wait: ShutdownWait) -> bool {
        self.pending_shutdown.is_some_and(|pending| pending.wait == wait)
    }

    /// Returns true if a pending shutdown sends the clients of the service port to other nodes.
    pub(crate) fn is_draining(&self) -> bool {
        self.pending_shutdown
            .is_some_and(|pending| matches!(pending.wait, ShutdownWait::Handover | ShutdownWait::Drain))
    }

    /// Delays a shutdown until the replicas have caught up.
    pub(crate) fn defer_shutdown(&mut self, shutdown: PendingShutdown) {
        self.pending_shutdown = Some(shutdown);
    }

    /// Cancels the shutdown that is waiting for replicas. Returns false if there is none.
    pub(crate) fn cancel_pending_shutdown(&mut self) -> bool {
        self.pending_shutdown.take().is_some()
    }

    /// Records that the shutdown has finished writing the data files. The process exits at the end of this
    /// iteration.
    pub(crate) fn begin_exit(&mut self) {
        self.is_exiting = true;
    }

    pub(crate) fn is_exiting(&self) -> bool {
        self.is_exiting
    }

    /// Returns how expired keys must be treated in the current state.
    pub(crate) fn expire_policy(&self, config: &Config, accessor: Accessor) -> ExpirePolicy {
        match self.loading {
            Some(LoadSource::Aof | LoadSource::FullResync) => ExpirePolicy::Ignore,
            Some(LoadSource::Rdb) if self.is_replica => ExpirePolicy::Ignore,
            // Ignore expiry, because the key still existed when the primary ran the command.
            _ if self.is_applying => ExpirePolicy::Ignore,
            _ if self.is_standby => ExpirePolicy::Hide,
            // The source of an import decides when its keys expire, as a primary does.
            _ if config.import_mode && accessor == Accessor::ImportSource => ExpirePolicy::Ignore,
            _ if config.import_mode => ExpirePolicy::Hide,
            // Deleting a key is a write, which neither a replica nor a paused server may make.
            _ if self.is_replica || self.pauses.iter().any(Option::is_some) => ExpirePolicy::Hide,
            Some(LoadSource::Rdb) => ExpirePolicy::LazyOnly,
            None if !config.debug.active_expire => ExpirePolicy::LazyOnly,
            None => ExpirePolicy::Active,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(lifecycle: &Lifecycle) -> ExpirePolicy {
        lifecycle.expire_policy(&Config::default(), Accessor::Ordinary)
    }

    #[test]
    fn options_change_expire_policy_except_during_aof_load() {
        let (mut lifecycle, mut config) = (Lifecycle::default(), Config::default());
        config.debug.active_expire = false;
        assert_eq!(lifecycle.expire_policy(&config, Accessor::ImportSource), ExpirePolicy::LazyOnly);
        config.import_mode = true;
        assert_eq!(lifecycle.expire_policy(&config, Accessor::ImportSource), ExpirePolicy::Ignore);
        assert_eq!(lifecycle.expire_policy(&config, Accessor::Ordinary), ExpirePolicy::Hide);
        lifecycle.start_loading(LoadSource::Aof);
        assert_eq!(lifecycle.expire_policy(&config, Accessor::Ordinary), ExpirePolicy::Ignore);
    }

    #[test]
    fn pause_does_not_change_expire_policy_during_aof_load() {
        let mut lifecycle = Lifecycle::default();
        assert_eq!(policy(&lifecycle), ExpirePolicy::Active);
        lifecycle.start_loading(LoadSource::Aof);
        lifecycle.pause(PauseReason::Client, Pause { all: false, until: MonoMs::from_ms(5) });
        assert_eq!(policy(&lifecycle), ExpirePolicy::Ignore);
        lifecycle.unpause(PauseReason::Client);
        assert_eq!(policy(&lifecycle), ExpirePolicy::Ignore);
        lifecycle.pause(PauseReason::Client, Pause { all: false, until: MonoMs::from_ms(5) });
        lifecycle.finish_loading();
        assert_eq!(policy(&lifecycle), ExpirePolicy::Hide);
    }

    #[test]
    fn replica_never_deletes_expired_keys() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.set_replica(true);
        assert_eq!(policy(&lifecycle), ExpirePolicy::Hide);
        lifecycle.set_applying(true);
        assert_eq!(policy(&lifecycle), ExpirePolicy::Ignore);
        lifecycle.set_applying(false);
        lifecycle.start_loading(LoadSource::Rdb);
        assert_eq!(policy(&lifecycle), ExpirePolicy::Ignore);
    }

    #[test]
    fn repeated_pause_only_gets_stricter_and_longer() {
        let mut lifecycle = Lifecycle::default();
        lifecycle.pause(PauseReason::Client, Pause { all: true, until: MonoMs::from_ms(5) });
        lifecycle.pause(PauseReason::Client, Pause { all: false, until: MonoMs::from_ms(9) });
        lifecycle.pause(PauseReason::Client, Pause { all: false, until: MonoMs::from_ms(7) });
        assert_eq!(lifecycle.current_pause(), Some(Pause { all: true, until: MonoMs::from_ms(9) }));
        lifecycle.pause(PauseReason::Shutdown, Pause { all: false, until: MonoMs::from_ms(7) });
        assert_eq!(lifecycle.current_pause(), Some(Pause { all: true, until: MonoMs::from_ms(7) }));
        assert!(
            lifecycle.end_expired_pauses(MonoMs::from_ms(8))
                && !lifecycle.end_expired_pauses(MonoMs::from_ms(8))
        );
        assert!(
            lifecycle.unpause(PauseReason::Client)
                && !lifecycle.unpause(PauseReason::Client)
                && lifecycle.current_pause().is_none()
        );
    }
}
