//! Counts the replicas and disks that have received a write, for WAIT, WAITAOF and `min-replicas-to-write`.

use crate::cluster::Cluster;
use crate::server::Server;
use aikv_clients::client::{AckWaitKind, Client};
use aikv_config::{Appendfsync, Config};
use aikv_db::propagation::{Durability, DurabilityPolicy, ReplOffset, ReplStream};
use aikv_persistence::manager::{AofState, Persistence};
use aikv_persistence::replication::Replication;
use aikv_persistence::replication::replicas::Replica;
use aikv_sys::clock::MonoMs;

/// The parts of the server that know how far the replicas, the Raft followers and the disk have come.
pub(in crate::server) struct Acks<'a> {
    repl_stream: &'a ReplStream,
    replication: &'a Replication,
    persistence: &'a Persistence,
    cluster: &'a Cluster,
    config: &'a Config,
    now: MonoMs,
}

impl Server {
    #[inline]
    pub(in crate::server) fn acks(&self) -> Acks<'_> {
        Acks {
            repl_stream: &self.repl_stream,
            replication: &self.replication,
            persistence: &self.persistence,
            cluster: &self.cluster,
            config: &self.config,
            now: self.time.now.mono(),
        }
    }
}

impl Acks<'_> {
    /// Counts the replicas that have acknowledged `offset` with the given durability, for `WAIT` and
    /// `WAITAOF`. In a cluster, this includes the shard's Raft followers. A follower's acknowledgment implies
    /// an fsync only under `appendfsync always`. Under other settings, a follower counts as fsynced once its
    /// WAL is known to be fsynced up to `offset`.
    pub(crate) fn count_replicas_at(&self, offset: ReplOffset, durability: Durability) -> usize {
        let has_acked = |replica: &Replica| {
            let acked = |sink| match durability {
                Durability::Fsynced => self.repl_stream.fsynced_offset(sink),
                _ => self.repl_stream.written_offset(sink),
            };
            replica.is_online() && replica.sink.is_some_and(|sink| acked(sink) >= offset)
        };
        let psync_replicas =
            self.replication.replicas.iter().filter(|(_, replica)| has_acked(replica)).count();
        let always_fsyncs = || self.config.appendfsync == Appendfsync::Always;
        if !self.cluster.is_enabled() || (matches!(durability, Durability::Fsynced) && !always_fsyncs()) {
            return psync_replicas + self.cluster.count_fsynced_shard_replicas(offset);
        }
        let followers = self.cluster.shard_replicas(self.config);
        psync_replicas
            + followers.iter().filter(|replica| replica.is_online && replica.offset >= offset).count()
    }

    /// Counts the replicas last seen within `min-replicas-max-lag`. Lag is rounded down to whole seconds.
    pub(crate) fn good_replicas(&self) -> usize {
        let max_idle_ms = u64::from(self.config.min_replicas_max_lag) * 1000 + 999;
        let followers = self.cluster.shard_replicas(self.config);
        let good =
            followers.iter().filter(|replica| replica.is_online && replica.idle_ms <= max_idle_ms).count();
        good + self.replication.replicas.count_good(max_idle_ms, self.now)
    }

    /// Returns true if `appendonly` is in effect: through the AOF or, on a cluster node, through the WAL.
    pub(crate) fn has_append_only_log(&self) -> bool {
        let has_aof = self.persistence.aof.state() != AofState::Off;
        let is_declined = !self.config.appendonly && self.config.sources.is_appendonly_explicit;
        has_aof || (self.cluster.is_enabled() && !is_declined)
    }

    /// Returns true if the local AOF is healthy and fsynced up to `offset`.
    pub(super) fn is_fsynced(&self, offset: ReplOffset) -> bool {
        if self.cluster.is_enabled() {
            return self.has_append_only_log() && self.fsynced_offset() >= offset;
        }
        self.persistence.aof.state() == AofState::On
            && self.persistence.aof.failure().is_none()
            && self.fsynced_offset() >= offset
    }

    /// Returns the offset up to which the local AOF or, on a cluster node, the WAL is fsynced.
    pub(super) fn fsynced_offset(&self) -> ReplOffset {
        if self.cluster.is_enabled() {
            return self.cluster.wal_fsynced_offset();
        }
        self.repl_stream.satisfied_offset(DurabilityPolicy::local(Durability::Fsynced))
    }

    /// Returns true if an fsync has ended that a `WAITAOF` on the primary may be waiting for.
    #[inline]
    pub(crate) fn has_unreported_fsync(&self) -> bool {
        let link = self.replication.link.as_ref();
        link.is_some_and(|link| {
            link.is_up() && link.acked_fsync != aof_fsynced_offset(self.persistence, self.repl_stream)
        })
    }

    /// Writes the reply of WAIT or WAITAOF: how many servers have acknowledged the client's writes.
    pub(super) fn write_acks(&self, client: &mut Client, kind: AckWaitKind, replicas: usize) {
        if kind == AckWaitKind::WaitAof {
            client.reply.array(2);
            client.reply.int(i64::from(self.is_fsynced(client.write_offset)));
        }
        client.reply.len_int(replicas);
    }
}

/// Returns the offset that the AOF has fsynced, or `None` if the AOF is not on.
pub(in crate::server) fn aof_fsynced_offset(
    persistence: &Persistence,
    stream: &ReplStream,
) -> Option<ReplOffset> {
    let is_on = persistence.aof.state() == AofState::On;
    is_on.then(|| stream.satisfied_offset(DurabilityPolicy::local(Durability::Fsynced)))
}
