//! The primary's record of each replica.
//!
//! ```text
//! full resync, file:      Handshake -> WaitBgsaveStart -> WaitBgsaveEnd -> SendBulk -> Online
//! full resync, diskless:  Handshake -> WaitBgsaveStart -> WaitBgsaveEnd -> Online
//! partial resync:         Handshake -> Online
//! ```
//!
//! From `WaitBgsaveEnd` on, a replica is registered as a sink (a reader) of the [`ReplStream`]. The stream
//! retains the bytes that the replica has not read yet, and stores the offsets that the replica has
//! acknowledged.

use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::propagation::{ReplOffset, ReplStream, SinkId};
use aikv_sys::clock::MonoMs;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;

/// The capabilities that a replica announced with `REPLCONF capa`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCapa {
    /// The replica accepts an RDB that ends with an EOF mark instead of having a length.
    pub eof: bool,
    /// The replica accepts a new replication ID in `+CONTINUE`.
    pub psync2: bool,
    /// The replica is the leader of a standby cluster (`REPLCONF standby`).
    pub standby: bool,
    /// The replica is a standby whose user may run `ACL LIST`, and so may get the password hashes.
    pub users: bool,
}

/// The data that a replica requested with `REPLCONF rdb-only` and `rdb-filter-only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncFilter {
    /// True to include the keys.
    pub keys: bool,
    /// True to include the function libraries.
    pub functions: bool,
    /// True to send the replication stream after the RDB.
    pub stream: bool,
}

impl Default for SyncFilter {
    fn default() -> SyncFilter {
        SyncFilter { keys: true, functions: true, stream: true }
    }
}

impl SyncFilter {
    /// Returns true if the RDB is unfiltered.
    pub fn is_unfiltered(self) -> bool {
        self.keys && self.functions
    }
}

/// A replica's state as seen by its primary (`replstate` in Redis).
#[derive(Debug, Default)]
pub enum ReplicaState {
    /// The client has sent `REPLCONF`, but not yet `PSYNC` or `SYNC`.
    #[default]
    Handshake,
    /// Waiting for the RDB child to be forked. Holds the start of the wait.
    WaitBgsaveStart(MonoMs),
    /// The child is writing the RDB. In a diskless transfer, the replica receives it at the same time.
    WaitBgsaveEnd(RdbTarget),
    /// The RDB file is being sent. Holds the file and the number of bytes remaining.
    SendBulk(File, u64),
    /// The replica has been sent the dataset.
    Online {
        /// True if the stream is being sent. After a diskless transfer, streaming starts at the replica's
        /// first `REPLCONF ACK`. The replica detects the end of the RDB by the EOF mark, so no bytes may
        /// follow the mark before that acknowledgment.
        streaming: bool,
    },
}

/// The destination of the RDB for a full resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbTarget {
    /// The RDB file, which is sent once it is complete.
    File,
    /// The replicas' connections, through a pipe (diskless).
    Sockets,
}

/// A replica connected to this server.
#[derive(Debug, Default)]
pub struct Replica {
    /// The progress of the resync.
    pub state: ReplicaState,
    /// Index of the replica's client in the client registry.
    pub client_index: ClientIndex,
    /// The port from `REPLCONF listening-port`, or 0.
    pub port: u16,
    /// The address from `REPLCONF ip-address`.
    pub address: Option<String>,
    /// The remote `host:port` of the connection.
    pub peer_addr: String,
    /// The capabilities from `REPLCONF capa`.
    pub capa: ReplicaCapa,
    /// The data that the replica requested.
    pub filter: SyncFilter,
    /// True if the replica used `SYNC` (before Redis 2.8) and therefore sends no acknowledgments.
    pub pre_psync: bool,
    /// The replica's registration with the replication stream.
    pub sink: Option<SinkId>,
    /// Bytes to send before any other output: the `PSYNC` reply, the RDB header or a keepalive.
    pub pending_preamble: Vec<u8>,
    /// The offset at which the resync started.
    pub start_offset: ReplOffset,
    /// Time of the last `REPLCONF ACK`.
    pub last_ack_at: MonoMs,
    /// The connection's input byte count when it was last checked.
    input_bytes: u64,
    /// Time at which `input_bytes` last changed.
    last_input_at: MonoMs,
    /// Time since which the replica has exceeded the soft output buffer limit.
    over_soft_limit_since: Option<MonoMs>,
    /// The lag reported in the last log warning, or 0 if the replica has since caught up.
    pub logged_lag_bytes: u64,
}

impl Replica {
    /// Returns the announced address, or else the connection's remote host.
    pub fn host(&self) -> &str {
        self.address.as_deref().unwrap_or_else(|| host_of(&self.peer_addr))
    }

    /// Returns true if the replica listens on this host and port.
    pub fn has_address(&self, host: &str, port: u16) -> bool {
        self.port == port && self.host().eq_ignore_ascii_case(host)
    }

    /// Returns `host:port` for log messages.
    pub fn name(&self) -> String {
        match self.port {
            0 => format!("{}:<unknown-replica-port>", self.host()),
            port => format!("{}:{port}", self.host()),
        }
    }

    /// Returns true if the replica is the leader of a standby cluster.
    pub fn is_standby(&self) -> bool {
        self.capa.standby
    }

    /// Returns true in the `Online` state.
    pub fn is_online(&self) -> bool {
        matches!(self.state, ReplicaState::Online { .. })
    }

    /// Records the connection's total input byte count. A change counts as activity for
    /// [`Replica::idle_ms`].
    pub fn record_input(&mut self, total_bytes: u64, now: MonoMs) {
        if self.input_bytes != total_bytes {
            self.input_bytes = total_bytes;
            self.last_input_at = now;
        }
    }

    /// Returns the time since the last input or acknowledgment.
    pub fn idle_ms(&self, now: MonoMs) -> u64 {
        now.ms_since(self.last_input_at.max(self.last_ack_at))
    }

    /// Records whether the replica exceeds the soft output buffer limit. Returns the number of milliseconds
    /// for which the replica has continuously exceeded the limit, or `None` if the replica is within the
    /// limit.
    pub fn track_soft_limit(&mut self, is_exceeded: bool, now: MonoMs) -> Option<u64> {
        self.over_soft_limit_since = is_exceeded.then(|| self.over_soft_limit_since.unwrap_or(now));
        self.over_soft_limit_since.map(|since| now.ms_since(since))
    }

    /// Returns true if a child is writing this replica's RDB to `target`.
    pub fn is_waiting_for_rdb(&self, target: RdbTarget) -> bool {
        matches!(self.state, ReplicaState::WaitBgsaveEnd(to) if to == target)
    }

    /// Returns the state as reported by `INFO replication`.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            ReplicaState::Handshake => "none",
            ReplicaState::WaitBgsaveStart(_) | ReplicaState::WaitBgsaveEnd(_) => "wait_bgsave",
            ReplicaState::SendBulk(..) => "send_bulk",
            ReplicaState::Online { .. } => "online",
        }
    }

    /// Returns the offset that the replica has acknowledged.
    pub fn acked_offset(&self, repl_stream: &ReplStream) -> ReplOffset {
        self.sink.map_or(ReplOffset::default(), |sink| repl_stream.written_offset(sink))
    }
}

/// Returns the host part of `host:port`, without IPv6 brackets.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host.trim_matches(['[', ']']))
}

/// All replicas of this server, by client ID.
#[derive(Default)]
pub struct Replicas {
    all: BTreeMap<ClientId, Replica>,
    /// Number of entries that are past the `Handshake` state.
    attached: usize,
    /// Samples of the replication stream's end offset, each with the time at which it was taken. Used to
    /// convert a lag in bytes to a lag in time.
    offset_samples: VecDeque<(MonoMs, ReplOffset)>,
    /// The replicas that were disconnected for lack of memory, by [`Replica::name`].
    resync_delays: BTreeMap<String, ResyncDelay>,
}

struct ResyncDelay {
    since: MonoMs,
    length_ms: u64,
}

const MIN_RESYNC_DELAY_MS: u64 = 2_000;
const MAX_RESYNC_DELAY_MS: u64 = 60_000;
/// After this time without a disconnection, a replica's delay starts at the minimum again.
const RESYNC_DELAY_RESET_MS: u64 = 600_000;

/// Minimum interval between offset samples.
const SAMPLE_INTERVAL_MS: u64 = 100;
/// Maximum number of offset samples. Older samples are thinned out, so that this many samples can span a long
/// lag.
const MAX_SAMPLES: usize = 1024;

impl Replicas {
    /// Returns true if no replica is attached. A client is attached once it has sent `PSYNC` or `SYNC`.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.attached == 0
    }

    /// Returns the number of attached replicas.
    pub fn len(&self) -> usize {
        self.attached
    }

    /// Iterates over the attached replicas in connection order.
    pub fn iter(&self) -> impl Iterator<Item = (ClientId, &Replica)> {
        self.all
            .iter()
            .filter(|(_, r)| !matches!(r.state, ReplicaState::Handshake))
            .map(|(id, replica)| (*id, replica))
    }

    /// Iterates over the attached replicas that clients may read from and a failover may promote. A standby
    /// cluster is in another region, and only an operator promotes it.
    pub fn listed(&self) -> impl Iterator<Item = (ClientId, &Replica)> {
        self.iter().filter(|(_, replica)| !replica.is_standby())
    }

    /// Returns the number of attached standby clusters.
    pub fn standby_count(&self) -> usize {
        self.iter().filter(|(_, replica)| replica.is_standby()).count()
    }

    /// Returns the client IDs of the attached replicas.
    pub fn ids(&self) -> Vec<ClientId> {
        self.iter().map(|(id, _)| id).collect()
    }

    /// Returns a client's entry, even if it is still in the `Handshake` state.
    pub fn get(&self, id: ClientId) -> Option<&Replica> {
        self.all.get(&id)
    }

    /// Like [`Replicas::get`], but for modification.
    pub fn get_mut(&mut self, id: ClientId) -> Option<&mut Replica> {
        self.all.get_mut(&id)
    }

    /// Returns a client's entry, creating it in the `Handshake` state if needed.
    pub fn get_or_insert(&mut self, id: ClientId) -> &mut Replica {
        self.all.entry(id).or_default()
    }

    /// Attaches a client that has sent `PSYNC` or `SYNC`. Must be called only once per client.
    pub fn attach(&mut self, id: ClientId, state: ReplicaState) -> &mut Replica {
        self.attached += 1;
        let replica = self.all.entry(id).or_default();
        replica.state = state;
        replica
    }

    /// Removes and returns a client's entry.
    pub fn remove(&mut self, id: ClientId) -> Option<Replica> {
        let replica = self.all.remove(&id)?;
        self.attached -= usize::from(!matches!(replica.state, ReplicaState::Handshake));
        Some(replica)
    }

    /// Delays the next full resync of the replica with this name, twice as long as the last time. Returns the
    /// delay in milliseconds.
    pub fn delay_resync(&mut self, name: String, now: MonoMs) -> u64 {
        self.resync_delays.retain(|_, delay| now.ms_since(delay.since) < RESYNC_DELAY_RESET_MS);
        let last_ms = self.resync_delays.get(&name).map_or(0, |delay| delay.length_ms);
        let length_ms = (2 * last_ms).clamp(MIN_RESYNC_DELAY_MS, MAX_RESYNC_DELAY_MS);
        self.resync_delays.insert(name, ResyncDelay { since: now, length_ms });
        length_ms
    }

    /// Returns true if no snapshot may start for this replica yet. A backup holds back no writes.
    pub fn is_resync_delayed(&self, replica: &Replica, now: MonoMs) -> bool {
        let delay = self.resync_delays.get(&replica.name());
        replica.filter.stream && delay.is_some_and(|delay| now.ms_since(delay.since) < delay.length_ms)
    }

    /// Counts the online replicas that sent an acknowledgment within `max_lag_ms`, for
    /// `min-replicas-to-write`.
    pub fn count_good(&self, max_lag_ms: u64, now: MonoMs) -> usize {
        let is_good =
            |replica: &Replica| replica.is_online() && now.ms_since(replica.last_ack_at) <= max_lag_ms;
        self.iter().filter(|(_, replica)| is_good(replica)).count()
    }

    /// Finds the attached replica that listens on this host and port.
    pub fn find_by_address(&self, host: &str, port: u16) -> Option<(ClientId, &Replica)> {
        self.listed().find(|(_, replica)| replica.has_address(host, port))
    }

    /// Samples the stream's end offset for [`Replicas::lag_ms`].
    pub fn sample_offset(&mut self, now: MonoMs, end: ReplOffset) {
        if self
            .offset_samples
            .back()
            .is_some_and(|(at, last)| *last == end || now.ms_since(*at) < SAMPLE_INTERVAL_MS)
        {
            return;
        }
        if self.offset_samples.len() == MAX_SAMPLES {
            // Drop every second sample of the older half. A long lag does not need fine resolution.
            let mut at = 0;
            self.offset_samples.retain(|_| {
                at += 1;
                at > MAX_SAMPLES / 2 || at % 2 == 0
            });
        }
        self.offset_samples.push_back((now, end));
    }

    /// Returns the latest time at which `replica` is known to have had all writes, or `None` if it has
    /// acknowledged none, like an import or a replica that is loading.
    pub fn current_at(&self, replica: &Replica, repl_stream: &ReplStream) -> Option<MonoMs> {
        let acked = Some(replica.acked_offset(repl_stream)).filter(|acked| acked.0 > 0)?;
        let first_unacked = self.offset_samples.partition_point(|(_, end)| *end <= acked);
        let written_at = self.offset_samples.get(first_unacked).map_or(MonoMs::MAX, |(at, _)| *at);
        Some(written_at.min(replica.last_ack_at))
    }

    /// Returns the approximate age of the oldest write after `acked`, or 0 if there is none.
    pub fn lag_ms(&self, acked: ReplOffset, now: MonoMs) -> u64 {
        let first_unacked = self.offset_samples.partition_point(|(_, end)| *end <= acked);
        self.offset_samples.get(first_unacked).map_or(0, |(at, _)| now.ms_since(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_counts_as_replica_only_after_attach() {
        let mut replicas = Replicas::default();
        replicas.get_or_insert(ClientId::new(5)).port = 7000;
        assert!(replicas.is_empty() && replicas.ids().is_empty());
        replicas.attach(ClientId::new(5), ReplicaState::WaitBgsaveStart(MonoMs::default())).peer_addr =
            "[::1]:4000".to_owned();
        assert_eq!(
            (replicas.len(), replicas.get(ClientId::new(5)).unwrap().name()),
            (1, "::1:7000".to_owned())
        );
        assert!(
            replicas.find_by_address("::1", 7000).is_some()
                && replicas.find_by_address("::1", 7001).is_none()
        );
        assert!(
            replicas.remove(ClientId::new(5)).is_some()
                && replicas.remove(ClientId::new(5)).is_none()
                && replicas.is_empty()
        );
    }

    #[test]
    fn resync_delay_doubles_and_ends() {
        let (mut replicas, replica, at) = (Replicas::default(), Replica::default(), MonoMs::from_ms);
        let delays = [(); 7].map(|()| replicas.delay_resync(replica.name(), at(0)) / 1000);
        assert_eq!(delays, [2, 4, 8, 16, 32, 60, 60]);
        assert_eq!([59_999, 60_000].map(|ms| replicas.is_resync_delayed(&replica, at(ms))), [true, false]);
        assert!(!replicas.is_resync_delayed(&Replica { port: 1, ..Replica::default() }, at(0)));
        assert_eq!(replicas.delay_resync(replica.name(), at(RESYNC_DELAY_RESET_MS)), 2000);
    }

    #[test]
    fn lag_ms_is_derived_from_offset_samples() {
        let mut replicas = Replicas::default();
        for i in 1..=3000u64 {
            replicas.sample_offset(MonoMs::from_ms(i * SAMPLE_INTERVAL_MS), ReplOffset(i * 10));
        }
        let now = MonoMs::from_ms(3000 * SAMPLE_INTERVAL_MS);
        assert!(replicas.offset_samples.len() <= MAX_SAMPLES);
        assert_eq!(replicas.lag_ms(ReplOffset(30_000), now), 0);
        assert_eq!(replicas.lag_ms(ReplOffset(29_990), now.plus_ms(5)), 5);
        assert_eq!(replicas.lag_ms(ReplOffset(29_900), now), 9 * SAMPLE_INTERVAL_MS);
        let long = replicas.lag_ms(ReplOffset(15_000), now);
        assert!((140_000..=150_000).contains(&long), "{long}");
    }
}
