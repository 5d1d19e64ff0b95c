//! Compares the settings of a shard's nodes, so that an operator sees a difference before a failover puts it
//! into effect. The primaries also compare the settings that clients expect to be equal on all shards. The
//! nodes exchange checksums, and report only the names of the settings.

use crate::cluster::ClusterCtx;
use crate::cluster::state::ClusterState;
use crate::scripting::functions::Functions;
use aikv_clients::acl::StoredUsers;
use aikv_cluster::health::{DefaultUser, SettingDigests, node_name};
use aikv_cluster::ids::NodeId;
use aikv_cluster::message::ClusterMessage;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_config::{Config, OPTIONS, OptionSpec, Section, lookup};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::util::checksum::{Crc64, crc64};
use std::collections::BTreeMap;

const SEND_INTERVAL_MS: u64 = 10_000;
/// A node that has sent no settings for this long is down, and is not compared.
const EXPIRY_MS: u64 = 3 * SEND_INTERVAL_MS;
/// A difference is reported after this time, which a rolling restart with new settings normally stays below.
const GRACE_MS: u64 = 180_000;
/// The name under which all ACL users are compared together.
const USERS: &str = "users";
const FUNCTIONS: &str = "functions";
const RENAMED_COMMANDS: &str = "rename-command";
const EVICTION_POLICY: &str = "maxmemory-policy";
/// The options that are not replicated, but decide which clients a node accepts.
const ADMISSION_OPTIONS: [&str; 3] = ["protected-mode", "maxclients", "sentinel-master-name"];

struct PeerSettings {
    received_at: MonoMs,
    /// For each setting that differs from this node's, the time since when it does.
    differences: BTreeMap<String, MonoMs>,
}

/// A setting in which another node has differed from this one for minutes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    pub node_id: NodeId,
    pub setting: String,
}

#[derive(Default)]
pub(in crate::cluster) struct SettingDrift {
    /// This node's settings as last sent. `None` while it has not caught up with the replicated ones.
    own: Option<SettingDigests>,
    send_at: MonoMs,
    peers: BTreeMap<NodeId, PeerSettings>,
    lasting: Vec<Difference>,
}

/// Returns the options that decide how a leader serves clients. Only the server log depends on the others.
fn option_digests(config: &Config, defaults: &Config) -> SettingDigests {
    let changed = |option: &OptionSpec| {
        let value = option.value(config).text();
        (value != option.value(defaults).text()).then(|| (option.name.to_owned(), crc64(value.as_bytes())))
    };
    let is_compared = |option: &&OptionSpec| {
        (option.is_replicated() && option.section != Section::Logging)
            || ADMISSION_OPTIONS.contains(&option.name)
    };
    OPTIONS.iter().filter(is_compared).filter_map(changed).collect()
}

/// Includes the number of functions, because a node keeps a replicated library whose code has failed there.
fn functions_digest(functions: &Functions) -> u64 {
    let mut digest = Crc64::new();
    digest.update(&functions.function_count().to_le_bytes());
    for (_, library) in functions.libraries() {
        digest.update(&library.code);
    }
    digest.value()
}

fn renamed_commands_digest(config: &Config) -> u64 {
    let mut lines: Vec<String> =
        config.renamed_commands.iter().map(|(old, new)| format!("{old} {new}\n").to_lowercase()).collect();
    lines.sort();
    crc64(lines.concat().as_bytes())
}

impl ClusterState {
    /// Returns the lasting differences between this node and the nodes with which it compares its settings.
    pub(crate) fn setting_differences(&self) -> &[Difference] {
        &self.drift.lasting
    }

    /// Returns "maxmemory differs between A and B".
    pub(crate) fn describe_difference(&self, Difference { node_id, setting }: &Difference) -> String {
        let [own, other] = [self.my_id(), node_id].map(|id| node_name(self.topology(), id));
        let can_share =
            setting == USERS || lookup(setting.as_bytes()).is_some_and(OptionSpec::is_cluster_wide);
        let remedy = if can_share && self.topology().mode.is_sharded() {
            " (with cluster-wide-settings yes, one command changes all nodes)"
        } else {
            ""
        };
        format!("the setting '{setting}' differs between the nodes {own} and {other}{remedy}")
    }

    /// Compares the settings that another node has sent with this node's.
    pub(crate) fn on_settings(&mut self, from: NodeId, theirs: &SettingDigests, now: MonoMs) {
        let Some(own) = &self.drift.own else { return };
        let earlier = self.drift.peers.remove(&from).map(|peer| peer.differences).unwrap_or_default();
        let names = own.keys().chain(theirs.keys()).filter(|name| own.get(*name) != theirs.get(*name));
        let names = names.filter(|name| self.must_match(&from, name));
        let differences = names.map(|name| (name.clone(), *earlier.get(name).unwrap_or(&now))).collect();
        self.drift.peers.insert(from, PeerSettings { received_at: now, differences });
    }

    /// Reports the default user to the Raft thread, and exchanges the other settings when that is due.
    pub(crate) fn settings_cron(&mut self, ctx: &ClusterCtx<'_>) {
        let is_current = self.has_applied_log() && !ctx.lifecycle.is_loading();
        let has_users = if ctx.config.is_ha_mode() {
            Some(is_current && !matches!(ctx.acl.stored, StoredUsers::Recovering(_)))
        } else {
            ctx.config.cluster_wide_settings.then(|| self.has_caught_up_with_settings())
        };
        let needs_password = ctx.acl.must_authenticate();
        self.raft_status
            .set_default_user(has_users.map(|is_current| DefaultUser { needs_password, is_current }));
        let now = ctx.time.now.mono();
        if now >= self.drift.send_at {
            self.drift.send_at = now.plus_ms(SEND_INTERVAL_MS);
            self.drift.own = is_current.then(|| self.digests(ctx));
            self.send_settings();
            self.update_differences(now);
        }
    }

    fn digests(&self, ctx: &ClusterCtx<'_>) -> SettingDigests {
        let mut digests = option_digests(ctx.config, &Config::default());
        digests.insert(USERS.to_owned(), ctx.acl.users_digest().crc);
        digests.insert(FUNCTIONS.to_owned(), functions_digest(ctx.functions));
        digests.insert(RENAMED_COMMANDS.to_owned(), renamed_commands_digest(ctx.config));
        digests
    }

    fn is_in_my_shard(&self, node_id: &NodeId) -> bool {
        self.topology().nodes.get(node_id).is_some_and(|node| Some(node.shard_id) == self.shard_id())
    }

    /// Returns true if `setting` should be equal on this node and `peer`.
    fn must_match(&self, peer: &NodeId, setting: &str) -> bool {
        let topology = self.topology();
        let has_slots = |node_id| topology.shard_of(node_id).is_some_and(|(id, _)| topology.has_slots(id));
        match setting {
            USERS | RENAMED_COMMANDS | EVICTION_POLICY => true,
            // A shard gets the libraries with its first slots.
            FUNCTIONS => has_slots(peer) && has_slots(self.my_id()),
            _ => self.is_in_my_shard(peer),
        }
    }

    fn send_settings(&mut self) {
        let (Some(digests), topology) = (self.drift.own.clone(), self.topology()) else { return };
        let is_peer = |id| self.is_in_my_shard(id) || (self.is_primary() && topology.is_primary(id));
        let peers = topology.nodes.keys().filter(|id| *id != self.my_id() && is_peer(id));
        for to in peers.cloned().collect::<Vec<_>>() {
            self.send(ClusterRequest::Send { to, message: ClusterMessage::Settings(digests.clone()) });
        }
    }

    fn update_differences(&mut self, now: MonoMs) {
        self.drift.peers.retain(|_, peer| now.ms_since(peer.received_at) < EXPIRY_MS);
        let mut lasting = Vec::new();
        for (node_id, peer) in &self.drift.peers {
            let settings = peer.differences.iter().filter(|(_, since)| now.ms_since(**since) >= GRACE_MS);
            let difference =
                |(name, _): (&String, _)| Difference { node_id: node_id.clone(), setting: name.clone() };
            lasting.extend(settings.map(difference));
        }
        for difference in lasting.iter().filter(|difference| !self.drift.lasting.contains(difference)) {
            let source = match difference.setting.as_str() {
                USERS => "ACL LIST",
                FUNCTIONS => "FUNCTION LIST WITHCODE",
                RENAMED_COMMANDS => "the configuration",
                _ => "CONFIG GET",
            };
            let effect = if self.is_in_my_shard(&difference.node_id) {
                "A failover would change how clients are served"
            } else {
                "Two shards serve clients differently"
            };
            log::warn!("{effect}: {}. Compare {source} on both nodes", self.describe_difference(difference));
        }
        self.drift.lasting = lasting;
    }
}
