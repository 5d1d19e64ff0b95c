//! Recovers a node's identity and Raft members from disk, and creates its state.

use super::address::{cluster_port, identifying_port, is_own_address, my_address, restore_cluster_port};
use super::state::ClusterState;
use super::version::{check_release, release_version};
use super::{Cluster, ClusterCtx};
use crate::cluster::ha::{check_topology_mode, configured_topology_mode};
use crate::environment::{ProcessInfo, RaftStartParams};
use aikv_cluster::formation::seeds_file;
use aikv_cluster::ids::{ClusterVersion, MemberId, NodeId, ShardId};
use aikv_cluster::multi_raft::{
    ClusterRequest, MultiRaft, MultiRaftParams, RecoveredMember, bootstrap_members, recover_topology,
};
use aikv_cluster::node_file::{self, DiskIntegrity, INITIAL_SNAPSHOT, NodeIdentity};
use aikv_cluster::raft_group::safety_rules::SafetyRules;
use aikv_cluster::raft_group::{ApplyResult, RaftConfig};
use aikv_cluster::timing::Timing;
use aikv_cluster::topology::merge::NodeSecret;
use aikv_cluster::topology::{JoiningNode, Topology};
use aikv_cluster::version::{NodeVersions, check_format, claim_node_dir, write_format};
use aikv_cluster::wal;
use aikv_config::Config;
use aikv_db::budget::scale_buffer;
use aikv_sys::clock::Clock;
use aikv_sys::process::{os_random, os_random_u64};
use aikv_sys::util::digest::hex;
use aikv_sys::util::rng::Rng;
use aikv_sys::{file, log};
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Returns `length` random bytes from the OS, in hex.
pub(crate) fn random_hex(length: usize) -> String {
    let mut bytes = vec![0; length];
    os_random(&mut bytes);
    hex(&bytes)
}

/// Returns the members of a new node. Its shard starts from [`INITIAL_SNAPSHOT`] if that file exists.
fn first_members(node_id: &NodeId, topology: &Topology, dir: &Path) -> Vec<RecoveredMember> {
    let mut members = bootstrap_members(node_id, topology);
    let path = dir.join(INITIAL_SNAPSHOT);
    // If the answer is unknown, the load of the snapshot reports the error.
    let has_snapshot = file::exists(&path).unwrap_or(true);
    for member in members.iter_mut().filter(|member| !member.group_id.is_meta() && has_snapshot) {
        Arc::make_mut(&mut member.log.snapshot).data = path.as_os_str().as_encoded_bytes().to_vec().into();
    }
    members
}

/// Everything that a server needs to start as a cluster node.
pub struct NodeBootstrap {
    /// The identity under which the node runs.
    pub identity: NodeIdentity,
    /// The members recovered from disk. If empty, the node bootstraps a single-node cluster.
    pub recovered: Vec<RecoveredMember>,
    /// Directory that holds the node file, the WAL and the Raft snapshots.
    pub dir: PathBuf,
    /// The format of that directory.
    pub format: ClusterVersion,
    /// The settings of the node's Raft groups.
    pub raft_config: RaftConfig,
    /// The enabled safety rules. Only tests disable any.
    pub rules: SafetyRules,
    /// Seed for the node's random choices, so that simulations are reproducible.
    pub seed: u64,
}

impl NodeBootstrap {
    pub(super) fn initial_snapshot_path(&self) -> PathBuf {
        self.dir.join(INITIAL_SNAPSHOT)
    }

    /// Returns the `data` field of the first Raft snapshot. The field holds only the path of the RDB file,
    /// [`NodeBootstrap::initial_snapshot_path`].
    pub(super) fn initial_snapshot_data(&self) -> Bytes {
        self.initial_snapshot_path().into_os_string().into_encoded_bytes().into()
    }
}

/// Returns true if the server must start in cluster mode: either because `cluster-enabled` is set, or
/// because the server was a cluster node when it last ran. The second reason does not apply if
/// `replicaof` is set.
pub(crate) fn should_start_in_cluster_mode(config: &Config, process: &ProcessInfo) -> io::Result<bool> {
    Ok(config.cluster_enabled
        || (config.replicaof.is_none() && node_file::has_node(identifying_port(config, process))?))
}

/// Reads the identity and the Raft members in `dir`. The result has either no members, or at least a
/// metadata member and a data member.
pub(crate) fn load_node_dir(
    config: &Config,
    clock: &Clock,
    dir: PathBuf,
) -> io::Result<(NodeBootstrap, DiskIntegrity)> {
    let release = release_version(config);
    check_format(&dir, release)?;
    let inspected = wal::inspect_node_dir(&dir)?;
    let seeds: Vec<String> = config.cluster_seeds.iter().map(ToString::to_string).collect();
    if let Some(topology) = inspected.topology() {
        seeds_file::check_copy(&dir, &seeds, &topology, |address| is_own_address(config, address))?;
        check_topology_mode(config, &topology).map_err(io::Error::other)?;
        check_release(config, &topology).map_err(io::Error::other)?;
    }
    // Nothing has been written up to here.
    let mut format = claim_node_dir(&dir, release)?;
    let recovered = inspected.repair()?;
    let new_credentials = || (random_hex(20).into(), random_hex(32));
    let (identity, integrity) = NodeIdentity::open(&dir, clock.wall_ms(), new_credentials)?;
    seeds_file::store(&dir, &seeds)?;
    if recovered.is_empty() && format < release {
        // An empty node starts with a cluster of its own, which has the version of its release.
        write_format(&dir, release)?;
        format = release;
    }
    if integrity.may_have_lost_writes() && recovered.iter().any(|member| member.log.lost_tail) {
        log::warn!(
            "Detected a power loss, a disk error or a copied data directory. This node will recover \
             committed entries from other nodes before it votes again"
        );
    }
    let (raft_config, rules) = (raft_config(config), SafetyRules::default());
    Ok((
        NodeBootstrap { identity, recovered, dir, format, raft_config, rules, seed: os_random_u64() },
        integrity,
    ))
}

/// Returns the default settings, with buffers that fit this node's memory.
fn raft_config(config: &Config) -> RaftConfig {
    let (full, scale) = (RaftConfig::default(), |bytes| scale_buffer(config, bytes as usize) as u64);
    RaftConfig {
        max_message_bytes: scale(full.max_message_bytes),
        max_pending_bytes: scale(full.max_pending_bytes),
        max_apply_queue_bytes: scale(full.max_apply_queue_bytes),
        ..full
    }
}

fn node_timeout_us(config: &Config) -> u64 {
    config.cluster_node_timeout.max(1000).saturating_mul(1000)
}

/// Returns this node's `cluster-election-timeout`. A member of a cluster may use a larger one.
pub(super) fn own_timing(config: &Config) -> Timing {
    Timing::from_ms(config.cluster_election_timeout)
}

impl ClusterState {
    /// Applies changed cluster options.
    pub(crate) fn apply_cluster_options(&mut self, ctx: &mut ClusterCtx<'_>) {
        let timeout_us = node_timeout_us(ctx.config);
        self.send(ClusterRequest::SetNodeTimeout(timeout_us));
        self.send(ClusterRequest::SetTiming(own_timing(ctx.config)));
        self.announce(ctx);
        self.update_quorum_durability(ctx);
        if self.shard.halted_index().is_some_and(|index| ctx.config.can_skip_entry(index.0)) {
            self.send_apply_result(ApplyResult::RetryRequested);
        }
    }
}

impl Cluster {
    /// Creates the [`ClusterState`] and the Raft groups. Returns the parameters for the Raft thread.
    pub(crate) fn create_node(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        bootstrap: NodeBootstrap,
    ) -> RaftStartParams {
        let NodeBootstrap { identity, recovered, dir, format, raft_config, rules, seed } = bootstrap;
        self.read_rounds.reset();
        self.read_rounds.set_rules(rules);
        let my_id = &identity.node_id;
        let mut rng = Rng::from_seed(seed);
        let last_topology =
            recover_topology(&recovered).filter(|topology| topology.nodes.contains_key(my_id));
        restore_cluster_port(ctx, &dir);
        let cluster_port = cluster_port(ctx);

        let mut single_node = Topology::single_node(JoiningNode {
            node_id: my_id.clone(),
            address: my_address(ctx),
            meta_member_id: MemberId::random(&mut rng),
            shard_id: ShardId::random(&mut rng),
            member_id: MemberId::random(&mut rng),
            slots: Vec::new(),
            protocol_version: release_version(ctx.config),
        });
        let secret = NodeSecret { value: identity.cluster_secret.clone(), incarnation: identity.incarnation };
        single_node.set_secret(my_id, secret);
        single_node.mode = configured_topology_mode(ctx.config);
        let is_new = recovered.is_empty();
        let recovered = if is_new { first_members(my_id, &single_node, &dir) } else { recovered };
        let multi_raft = MultiRaft::new(MultiRaftParams {
            node_id: my_id.clone(),
            incarnation: identity.incarnation,
            members: recovered.clone(),
            config: raft_config,
            node_timeout_us: node_timeout_us(ctx.config),
            timing: own_timing(ctx.config),
            rules,
            seed: rng.next_u64(),
            now_us: ctx.time.clock.boot_time_us(),
        });
        let mut node =
            ClusterState::new(&identity, multi_raft.data_member_id(), single_node, dir.clone(), rng);
        node.set_versions(NodeVersions { release: release_version(ctx.config), format });
        if let Some(mut topology) = last_topology {
            let myself = topology.nodes.get_mut(my_id).expect("the topology contains this node");
            myself.address.hostname.clone_from(&ctx.config.cluster_announce_hostname);
            node.set_provisional_topology(topology);
        }
        let raft_status = Arc::clone(&node.raft_status);
        // The first election can precede the first cron run.
        raft_status.set_priority(ctx.config.replica_priority);
        multi_raft.publish_shard_id(&raft_status);
        let history = node.history.handle();
        let fsync_policy = Arc::clone(&node.fsync_policy);
        log::info!("Starting in cluster mode with node ID {my_id}");
        self.node = Some(Box::new(node));
        RaftStartParams {
            multi_raft,
            identity,
            recovered,
            is_new,
            dir,
            cluster_port,
            raft_status,
            fsync_policy,
            history,
        }
    }
}
