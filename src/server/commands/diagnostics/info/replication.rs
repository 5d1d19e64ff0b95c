//! The sections about replication and the cluster.

use super::{Fields, percent};
use crate::cluster::shard_replicas::{ShardReplica, unknown_primary};
use crate::server::Server;
use crate::server::health::overrides::{MAX_NAMED_ENTRIES, printable_name};
use aikv_clients::client::PortKind;
use aikv_metrics::info::{InfoValue, field};
use aikv_persistence::replication::Failover;
use aikv_persistence::replication::primary_link::LinkState;

/// Replaces the subfield separators `,` and `=` in a host name. A client can choose any host name, and could
/// otherwise inject subfields.
fn subfield(host: &str) -> String {
    host.replace([',', '='], "_")
}

pub(super) fn replication(s: &Server, f: &mut Fields) {
    let (stream, end) = (&s.repl_stream, s.repl_stream.end_offset());
    let is_standby = s.lifecycle.is_standby() && f.conn.is_service();
    f.add(
        "role",
        if s.lifecycle.is_replica() || f.conn.is_reader() || is_standby { "slave" } else { "master" },
    );
    standby_link(s, f);
    shard_link(s, f);
    primary_link(s, f);
    if s.lifecycle.is_replica() {
        f.add("replica_skipped_writes", stream.skipped_writes());
    }
    // A standalone client would read from a listed follower, whose node port replies with MOVED.
    let followers = if f.conn.is_service() { Vec::new() } else { s.cluster.shard_replicas(&s.config) };
    let count =
        if f.conn.is_reader() { 0 } else { s.replication.replicas.listed().count() + followers.len() };
    f.add("connected_slaves", count);
    if let standbys @ 1.. = s.replication.replicas.standby_count() {
        f.add("connected_standbys", standbys);
    }
    if s.config.requires_replicas() {
        f.add("min_slaves_good_slaves", s.acks().good_replicas());
    }
    if count > 0 {
        replicas(s, followers, f);
    }
    let leader_change = s.cluster.node().and_then(|node| node.leader_change_state());
    f.add(
        "master_failover_state",
        leader_change.unwrap_or(Failover::state_name(s.replication.failover.as_ref())),
    );
    let previous = stream.repl_ids().previous.as_ref();
    f.add("master_replid", &stream.repl_ids().replid);
    f.add("master_replid2", previous.map_or_else(|| "0".repeat(40), |(id, _)| id.clone()));
    f.add("master_repl_offset", end.0);
    f.add("second_repl_offset", previous.map_or(-1, |(_, upto)| upto.0 as i64 + 1));
    let active = stream.backlog_size() > 0;
    let start = stream.start_offset();
    f.add("repl_backlog_active", u8::from(active));
    f.add("repl_backlog_size", s.config.repl_backlog_size.max(stream.backlog_size()));
    f.add("repl_backlog_first_byte_offset", if active { start.0 + 1 } else { 0 });
    f.add("repl_backlog_histlen", if active { end - start } else { 0 });
}

/// Adds the state of a standby cluster. Only its leader knows the link, and only its service port shows the
/// source as the primary.
fn standby_link(s: &Server, f: &mut Fields) {
    let Some(standby) = &s.cluster.standby_state().standby else { return };
    f.add("standby_source", format!("{}:{}", subfield(&standby.host), standby.port));
    let Some(report) = s.standby_report() else { return };
    f.add("standby_state", report.state);
    if report.position.is_some_and(|at| at.is_undated) {
        f.add("standby_copy_age_ms", "unknown");
    } else {
        f.add("standby_copy_age_ms", report.age_ms.map_or(-1, |ms| ms as i64));
    }
    if let Some(position) = report.position {
        f.add("standby_source_replid", &position.replid);
    }
    for (name, token) in
        [("standby_token", s.cluster.standby_state().token()), ("standby_source_token", report.source_token)]
    {
        if let Some(token) = token {
            f.add(name, token.get());
        }
    }
    if !f.conn.is_service() {
        return;
    }
    let (link, now) = (s.primary_link(), s.time.now);
    let idle_s = link.filter(|link| link.is_up()).map(|link| now.mono().ms_since(link.last_io_at) / 1000);
    f.add("master_host", subfield(&standby.host));
    f.add("master_port", standby.port);
    f.add("master_link_status", InfoValue::state(idle_s.is_some(), "up", "down"));
    f.add("master_last_io_seconds_ago", idle_s.map_or(-1, |seconds| seconds as i64));
    f.add("master_sync_in_progress", u8::from(link.is_some_and(|link| link.is_syncing())));
    f.add("slave_repl_offset", report.position.map_or(0, |position| position.offset));
    // Sentinel never promotes a replica with this priority.
    f.add("slave_priority", 0);
    f.add("slave_read_only", 1);
}

/// Adds the state of the link to the shard's primary, if this server is a node and a replica.
fn shard_link(s: &Server, f: &mut Fields) {
    let Some(node) = s.cluster.node() else { return };
    let (primary, is_up) = if f.conn.is_reader() {
        (s.cluster.primary_for_reader(&s.config, &f.conn), !s.cluster.read_rounds().has_timed_out())
    } else if s.lifecycle.is_replica() {
        let primary = s.cluster.shard_primary(&s.config).unwrap_or_else(unknown_primary);
        (primary, s.cluster.is_shard_link_up(&s.config, &s.lifecycle))
    } else {
        return;
    };
    f.add("master_host", primary.host);
    f.add("master_port", primary.port);
    f.add("master_link_status", InfoValue::state(is_up, "up", "down"));
    // The link goes down within seconds of the leader's last heartbeat.
    f.add("master_last_io_seconds_ago", if is_up { 0 } else { -1 });
    f.add("master_sync_in_progress", u8::from(s.cluster.shard_link_state(&s.lifecycle) == "sync"));
    f.add("slave_repl_offset", s.repl_stream.end_offset().0);
    if !is_up {
        f.add("master_link_down_since_seconds", node.link_down_ms(s.time.now.mono()) / 1000);
    }
    f.add("slave_priority", s.config.replica_priority);
    f.add("slave_read_only", 1);
}

/// Adds the state of the link to the primary, if this server is a standalone replica.
fn primary_link(s: &Server, f: &mut Fields) {
    let (Some(primary), Some(link)) = (&s.config.replicaof, &s.replication.link) else { return };
    let now = s.time.now;
    f.add("master_host", subfield(&primary.host));
    f.add("master_port", primary.port);
    f.add("master_link_status", InfoValue::state(link.is_up(), "up", "down"));
    let idle_s = now.mono().ms_since(link.last_io_at) / 1000;
    f.add("master_last_io_seconds_ago", if link.is_up() { idle_s as i64 } else { -1 });
    f.add("master_sync_in_progress", u8::from(link.is_syncing()));
    let client = link.client.and_then(|id| s.clients.get(s.clients.index_of(id)?));
    let unapplied = link.partial_unit.len() + link.buffered_bytes();
    let read = unapplied + client.map_or(0, |client| client.query_buf.pending_bytes());
    f.add(
        "slave_read_repl_offset",
        s.repl_stream.end_offset().0 + if link.is_up() { read as u64 } else { 0 },
    );
    // Sentinel promotes the replica with the highest offset. A replica that does not have the primary's data
    // therefore reports offset 1, so that Sentinel prefers other replicas.
    let has_data = link.is_up() || (link.resume_from().is_some() && !link.is_syncing());
    f.add("slave_repl_offset", if has_data { s.repl_stream.end_offset().0 } else { 1 });
    f.add("replica_full_sync_buffer_size", link.buffered_bytes());
    f.add("replica_full_sync_buffer_peak", link.peak_buffered_bytes);
    f.add("master_current_sync_attempts", link.history().current_attempts);
    f.add("master_total_sync_attempts", link.history().total_attempts);
    if let LinkState::Receiving(incoming) = link.state() {
        let (total, received) = (incoming.total, incoming.received);
        f.add("master_sync_total_bytes", total);
        f.add("master_sync_read_bytes", received);
        f.add("master_sync_left_bytes", total.saturating_sub(received));
        f.add("master_sync_perc", InfoValue::real(percent(received, total), 2));
        f.add("master_sync_last_io_seconds_ago", idle_s);
    }
    let now_s = now.wall_ms / 1000;
    match link.down_since_s() {
        Some(since_s) => f.add("master_link_down_since_seconds", now_s - since_s),
        None => f.add("master_link_up_since_seconds", now_s - link.history().up_since_s),
    }
    f.add("total_disconnect_time_sec", link.total_down_s(now_s));
    f.add("slave_priority", s.config.replica_priority);
    f.add("slave_read_only", u8::from(!s.is_writable_replica()));
    f.add("replica_announced", u8::from(s.config.replica_announced));
}

/// Adds one line per replica. `lagbytes` and `lagms` are AiKv extensions. For a PSYNC replica, `lagms` is
/// the age of the oldest unacknowledged write. For a Raft follower, `lagms` is the time since its last
/// response, whether or not the follower is behind. Lettuce ignores a line that contains an underscore.
fn replicas(s: &Server, followers: Vec<ShardReplica>, f: &mut Fields) {
    let now = s.time.now.mono();
    for (i, (_, replica)) in s.replication.replicas.listed().enumerate() {
        let acked = replica.acked_offset(&s.repl_stream);
        let is_streaming = replica.is_online();
        let lag_secs = if is_streaming { now.ms_since(replica.last_ack_at) / 1000 } else { 0 };
        // A replica that is waiting for its RDB has no offset, and so no lag.
        let reached = acked.max(replica.start_offset);
        let (lag_bytes, lag_ms) = if reached.0 == 0 {
            (0, 0)
        } else {
            (s.repl_stream.end_offset() - reached, s.replication.replicas.lag_ms(reached, now))
        };
        let parts = [
            field("ip", subfield(replica.host())),
            field("port", replica.port),
            field("state", replica.state_name()),
            field("offset", acked.0),
            field("lag", lag_secs),
            field("lagbytes", lag_bytes),
            field("lagms", lag_ms),
        ];
        f.add(format!("slave{i}"), parts);
    }
    let first_index = s.replication.replicas.listed().count();
    for (i, replica) in followers.into_iter().enumerate() {
        let ShardReplica { host, port, offset, idle_ms, is_online } = replica;
        let parts = [
            field("ip", subfield(&host)),
            field("port", port),
            field("state", if is_online { "online" } else { "send_bulk" }),
            field("offset", offset.0),
            field("lag", idle_ms / 1000),
            field("lagbytes", s.repl_stream.end_offset().0.saturating_sub(offset.0)),
            field("lagms", idle_ms),
        ];
        f.add(format!("slave{}", first_index + i), parts);
    }
}

pub(super) fn raft(s: &Server, f: &mut Fields) {
    if let Some(cluster) = s.cluster.node() {
        crate::server::commands::cluster::raft::info_fields(cluster, &mut f.info);
    }
}

pub(super) fn cluster(s: &Server, f: &mut Fields) {
    f.add("cluster_enabled", u8::from(s.cluster.is_enabled() && f.conn.port == PortKind::Node));
    if s.config.cluster_wide_settings && s.cluster.is_sharded(&s.config) {
        f.add("cluster_wide_settings", 1);
    }
    let options = s.cluster.options().replicated().iter();
    let role = s.user_files.standalone.has_role().then(|| "replicaof".into());
    let names: Vec<_> = options.map(|(name, _)| String::from_utf8_lossy(name)).chain(role).collect();
    if !names.is_empty() {
        f.add("replicated_options", names.join(","));
    }
    let users = Vec::from_iter(s.acl.overridden_names());
    if !users.is_empty() {
        let names = Vec::from_iter(users.iter().take(MAX_NAMED_ENTRIES).map(|name| printable_name(name)));
        f.add("replicated_user_count", users.len());
        f.add("replicated_users", names.join(","));
    }
    if s.config.is_ha_mode() && f.conn.port == PortKind::Node {
        s.cluster.service_info_fields(&s.config, &s.clients, &mut f.info);
    }
}
