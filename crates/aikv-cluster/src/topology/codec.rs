//! Text encoding of [`Topology`] and [`TopologyChange`], used in the metadata log, in its snapshots and
//! between nodes. The keywords are persisted and must not change.
//!
//! An unknown change is an error. An unknown line in a topology is skipped, so that newer versions can add
//! fields.

use super::slot_migration::{Cutover, MigrationEndpoint, MigrationState, SlotMigration};
use super::{
    ClusterNode, ImportingSlot, JoinTarget, JoiningNode, NodeAddress, Shard, SlotState, Topology,
    TopologyChange,
};
use super::{slots_in, to_ranges};
use crate::ids::{MemberId, MigrationId, NodeId, ShardId, SlotRange};
use aikv_sys::clock::UnixMs;
use std::fmt::Write;

// The code no longer uses these words, but they are persisted and sent between nodes, so they must stay.
const RETIRED_VERB_REPLACE_MEMBER: &str = "anew";
const RETIRED_VERB_NO_FAILOVER: &str = "reluctant";
const RETIRED_VERB_SEEDED_FROM: &str = "heir";

/// [`TopologyChange::Noop`] is encoded as the removal of a witness from a shard that cannot exist.
const NOOP_TEXT: &str = "dismiss 0 0";

/// Prefixes of the changes for shard 0, which have no effect. One such change is the no-op. The others come
/// from forgotten nodes that run an older AiKv release. These changes must still advance the topology
/// version, because they do so in older releases.
const NO_SHARD_PREFIXES: [&str; 4] = ["dismiss 0 ", "add 0 ", "remove 0 ", "lead 0 "];

/// Reads space-separated tokens. The token `-` encodes an empty string.
struct Tokens<'a>(std::str::Split<'a, char>);

impl Tokens<'_> {
    fn string(&mut self) -> Option<String> {
        let token = self.0.next()?;
        Some(if token == "-" { String::new() } else { token.to_owned() })
    }

    fn number<T: std::str::FromStr>(&mut self) -> Option<T> {
        self.0.next()?.parse().ok()
    }

    fn node_id(&mut self) -> Option<NodeId> {
        self.string().map(NodeId::from)
    }

    fn time(&mut self) -> Option<UnixMs> {
        self.number().map(UnixMs::from_ms)
    }

    fn endpoint(&mut self) -> Option<MigrationEndpoint> {
        Some(MigrationEndpoint { shard_id: self.number()?, node_id: self.node_id()? })
    }

    fn slot(&mut self) -> Option<u16> {
        self.number().filter(|slot| *slot < aikv_sys::util::hash_slot::SLOTS)
    }

    fn address(&mut self) -> Option<NodeAddress> {
        let (host, ports, cluster_port) = (self.string()?, self.string()?, self.number()?);
        let (port, tls_port) = ports.split_once('+').unwrap_or((&ports, "0"));
        let (port, tls_port) = (port.parse().ok()?, tls_port.parse().ok()?);
        Some(NodeAddress { host, port, tls_port, cluster_port, hostname: self.string()? })
    }

    fn ranges(&mut self) -> Option<Vec<SlotRange>> {
        let text = self.string()?;
        let range = |range: &str| {
            let (first, last) = range.split_once('-')?;
            let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
            (first <= last && last < aikv_sys::util::hash_slot::SLOTS).then_some(SlotRange { first, last })
        };
        text.split(',').filter(|range| !range.is_empty()).map(range).collect()
    }

    fn join_target(&mut self) -> Option<JoinTarget> {
        let (cluster_secret, node_id) = (self.string()?, self.node_id()?);
        Some(JoinTarget { cluster_secret, node_id, host: self.string()?, cluster_port: self.number()? })
    }

    fn migration(&mut self) -> Option<SlotMigration> {
        Some(SlotMigration {
            id: self.number()?,
            source: self.endpoint()?,
            target: self.endpoint()?,
            slots: self.ranges()?,
            attempt: self.number()?,
            state: MigrationState::parse(&self.string()?)?,
            start_time: self.time()?,
            end_time: self.time()?,
        })
    }
}

fn encode_token(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

fn encode_ranges(ranges: &[SlotRange]) -> String {
    let ranges: Vec<String> = ranges.iter().map(|range| format!("{}-{}", range.first, range.last)).collect();
    encode_token(&ranges.join(",")).to_owned()
}

fn encode_address(address: &NodeAddress) -> String {
    let NodeAddress { host, port, tls_port, cluster_port, hostname } = address;
    let tls = if *tls_port > 0 { format!("+{tls_port}") } else { String::new() };
    format!("{} {port}{tls} {cluster_port} {}", encode_token(host), encode_token(hostname))
}

fn encode_migration(migration: &SlotMigration) -> String {
    let SlotMigration { id, source, target, slots, attempt, state, start_time, end_time } = migration;
    let (start_ms, end_ms) = (start_time.as_ms(), end_time.as_ms());
    let (slots, state) = (encode_ranges(slots), state.as_str());
    let source = format!("{} {}", source.shard_id, source.node_id);
    let target = format!("{} {}", target.shard_id, target.node_id);
    format!("{id} {source} {target} {slots} {attempt} {state} {start_ms} {end_ms}")
}

impl JoinTarget {
    fn encode(&self) -> String {
        let JoinTarget { cluster_secret, node_id, host, cluster_port } = self;
        format!("{cluster_secret} {node_id} {} {cluster_port}", encode_token(host))
    }
}

impl JoiningNode {
    /// Encodes the node as space-separated tokens.
    pub fn encode(&self) -> String {
        let JoiningNode { node_id, meta_member_id, shard_id, member_id, .. } = self;
        format!(
            "{node_id} {} {meta_member_id} {shard_id} {member_id} {}",
            encode_address(&self.address),
            encode_ranges(&self.slots)
        )
    }

    /// Decodes the output of [`JoiningNode::encode`]. Returns `None` if it is malformed.
    pub fn decode(text: &str) -> Option<JoiningNode> {
        JoiningNode::read(&mut Tokens(text.split(' ')))
    }

    fn read(tokens: &mut Tokens<'_>) -> Option<JoiningNode> {
        Some(JoiningNode {
            node_id: tokens.node_id()?,
            address: tokens.address()?,
            meta_member_id: tokens.number()?,
            shard_id: tokens.number()?,
            member_id: tokens.number()?,
            slots: tokens.ranges()?,
        })
    }
}

impl TopologyChange {
    /// Encodes the change as a keyword followed by its arguments.
    pub fn encode(&self) -> String {
        match self {
            TopologyChange::Noop => NOOP_TEXT.to_owned(),
            TopologyChange::AddNode(joining) => format!("join {}", joining.encode()),
            TopologyChange::MergeIn(incoming) => format!("unite {}", incoming.encode()),
            TopologyChange::JoinCluster { target, checksum } => {
                format!("joins {} {checksum}", target.encode())
            }
            TopologyChange::ForgetNode(node_id) => format!("forget {node_id}"),
            TopologyChange::AddSlots { shard_id, slots } => {
                format!("add {shard_id} {}", encode_ranges(slots))
            }
            TopologyChange::DelSlots { shard_id, slots } => {
                format!("remove {shard_id} {}", encode_ranges(slots))
            }
            TopologyChange::SetSlot { slot, node_id, state } => {
                let (state, other) = match state {
                    SlotState::Migrating(to) => ("migrating", &to[..]),
                    SlotState::Importing(from) => ("importing", &from[..]),
                    SlotState::Owner(owner) => ("owner", &owner[..]),
                    SlotState::Stable => ("stable", ""),
                };
                format!("slot {slot} {node_id} {state} {}", encode_token(other))
            }
            TopologyChange::SetPrimary { shard_id, member_id, term } => {
                format!("lead {shard_id} {member_id} {term}")
            }
            TopologyChange::AddReplica { node_id, primary_id, member_id } => {
                format!("follow {node_id} {primary_id} {member_id}")
            }
            TopologyChange::ForceNewShard { node_id, old_shard_id, new_shard_id, member_id } => {
                format!("alone {node_id} {old_shard_id} {new_shard_id} {member_id}")
            }
            TopologyChange::AddWitness { shard_id, node_id, member_id } => {
                format!("witness {shard_id} {node_id} {member_id}")
            }
            TopologyChange::RemoveWitness { shard_id, member_id } => {
                format!("dismiss {shard_id} {member_id}")
            }
            TopologyChange::ReplaceMember { shard_id, old_member_id, new_member_id } => {
                format!("{RETIRED_VERB_REPLACE_MEMBER} {shard_id} {old_member_id} {new_member_id}")
            }
            TopologyChange::SetFailed { node_id, failed } => {
                format!("failed {node_id} {}", u8::from(*failed))
            }
            TopologyChange::SetNoFailover { node_id, no_failover } => {
                format!("{RETIRED_VERB_NO_FAILOVER} {node_id} {}", u8::from(*no_failover))
            }
            TopologyChange::SetAddress { node_id, address } => {
                format!("move {node_id} {}", encode_address(address))
            }
            TopologyChange::StartMigrations(migrations) => {
                let tokens: Vec<String> = migrations.iter().map(encode_migration).collect();
                format!("carry {} {}", tokens.len(), tokens.join(" "))
            }
            TopologyChange::BeginImport(id) => format!("take {id}"),
            TopologyChange::Cutover { migration_id, cutover: Cutover { attempt, member, term }, time } => {
                format!("hand {migration_id} {attempt} {member} {term} {}", time.as_ms())
            }
            TopologyChange::NewCutoverAttempt { migration_id, attempt } => {
                format!("attempt {migration_id} {attempt}")
            }
            TopologyChange::CancelMigrations { migration_ids, time } => {
                let list: Vec<String> = migration_ids.iter().map(MigrationId::to_string).collect();
                format!("cancel {} {}", time.as_ms(), encode_token(&list.join(",")))
            }
        }
    }

    /// Decodes the output of [`TopologyChange::encode`]. Returns `None` if it is malformed or unknown.
    pub fn decode(text: &str) -> Option<TopologyChange> {
        if NO_SHARD_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) {
            return Some(TopologyChange::Noop);
        }
        if let Some(topology) = text.strip_prefix("unite ") {
            return Topology::decode(topology).map(|topology| TopologyChange::MergeIn(Box::new(topology)));
        }
        let tokens = &mut Tokens(text.split(' '));
        let change = match &tokens.string()?[..] {
            "join" => TopologyChange::AddNode(JoiningNode::read(tokens)?),
            "joins" => {
                TopologyChange::JoinCluster { target: tokens.join_target()?, checksum: tokens.number()? }
            }
            "forget" => TopologyChange::ForgetNode(tokens.node_id()?),
            "add" => TopologyChange::AddSlots { shard_id: tokens.number()?, slots: tokens.ranges()? },
            "remove" => TopologyChange::DelSlots { shard_id: tokens.number()?, slots: tokens.ranges()? },
            "slot" => {
                let (slot, node_id) = (tokens.slot()?, tokens.node_id()?);
                let (state, other) = (tokens.string()?, tokens.node_id()?);
                let state = match &state[..] {
                    "migrating" => SlotState::Migrating(other),
                    "importing" => SlotState::Importing(other),
                    "owner" => SlotState::Owner(other),
                    "stable" => SlotState::Stable,
                    _ => return None,
                };
                TopologyChange::SetSlot { slot, node_id, state }
            }
            "lead" => TopologyChange::SetPrimary {
                shard_id: tokens.number()?,
                member_id: tokens.number()?,
                term: tokens.number()?,
            },
            "follow" => TopologyChange::AddReplica {
                node_id: tokens.node_id()?,
                primary_id: tokens.node_id()?,
                member_id: tokens.number()?,
            },
            "alone" => TopologyChange::ForceNewShard {
                node_id: tokens.node_id()?,
                old_shard_id: tokens.number()?,
                new_shard_id: tokens.number()?,
                member_id: tokens.number()?,
            },
            "witness" => TopologyChange::AddWitness {
                shard_id: tokens.number()?,
                node_id: tokens.node_id()?,
                member_id: tokens.number()?,
            },
            "dismiss" => {
                TopologyChange::RemoveWitness { shard_id: tokens.number()?, member_id: tokens.number()? }
            }
            RETIRED_VERB_REPLACE_MEMBER => TopologyChange::ReplaceMember {
                shard_id: tokens.number()?,
                old_member_id: tokens.number()?,
                new_member_id: tokens.number()?,
            },
            "failed" => {
                TopologyChange::SetFailed { node_id: tokens.node_id()?, failed: tokens.number::<u8>()? != 0 }
            }
            RETIRED_VERB_NO_FAILOVER => TopologyChange::SetNoFailover {
                node_id: tokens.node_id()?,
                no_failover: tokens.number::<u8>()? != 0,
            },
            "move" => TopologyChange::SetAddress { node_id: tokens.node_id()?, address: tokens.address()? },
            verb => return TopologyChange::read_migration_change(verb, tokens),
        };
        Some(change)
    }

    /// Reads the arguments of a change to an atomic slot migration. Returns `None` for any other verb.
    fn read_migration_change(verb: &str, tokens: &mut Tokens<'_>) -> Option<TopologyChange> {
        let change = match verb {
            "carry" => {
                let count = tokens.number::<u16>()?;
                TopologyChange::StartMigrations(
                    (0..count).map(|_| tokens.migration()).collect::<Option<_>>()?,
                )
            }
            "take" => TopologyChange::BeginImport(tokens.number()?),
            "hand" => {
                let migration_id = tokens.number()?;
                let cutover =
                    Cutover { attempt: tokens.number()?, member: tokens.number()?, term: tokens.number()? };
                TopologyChange::Cutover { migration_id, cutover, time: tokens.time()? }
            }
            "attempt" => TopologyChange::NewCutoverAttempt {
                migration_id: tokens.number()?,
                attempt: tokens.number()?,
            },
            "cancel" => {
                let (time, ids) = (tokens.time()?, tokens.string()?);
                let ids = ids.split(',').filter(|id| !id.is_empty()).map(|id| id.parse().ok());
                TopologyChange::CancelMigrations { migration_ids: ids.collect::<Option<_>>()?, time }
            }
            _ => return None,
        };
        Some(change)
    }
}

impl Topology {
    /// Encodes the topology with one record per line.
    pub fn encode(&self) -> String {
        let mut text = format!("map {}\n", self.version);
        let mut line = |line: String| writeln!(text, "{line}").expect("writing to a String cannot fail");
        for (node_id, node) in &self.nodes {
            let ClusterNode { meta_member_id, shard_id, failed, joined_version, last_proposal_seq, .. } =
                node;
            let addr = encode_address(&node.address);
            line(format!(
                "node {node_id} {addr} {meta_member_id} {shard_id} {} {joined_version} {last_proposal_seq}",
                u8::from(*failed)
            ));
        }
        let no_failover = self.nodes.iter().filter(|(_, node)| node.no_failover);
        no_failover.for_each(|(node_id, _)| line(format!("{RETIRED_VERB_NO_FAILOVER} {node_id}")));
        for (id, shard) in &self.shards {
            line(format!(
                "shard {id} {} {} {}",
                shard.primary,
                shard.term,
                encode_ranges(&self.slot_ranges(*id))
            ));
            line(format!("epoch {id} {}", shard.epoch));
            if let Some(member_id) = shard.seeded_from {
                line(format!("{RETIRED_VERB_SEEDED_FROM} {id} {member_id}"));
            }
            if !shard.migrated_slots.is_empty() {
                line(format!(
                    "copies {id} {}",
                    encode_ranges(&to_ranges(shard.migrated_slots.iter().copied()))
                ));
            }
            let member_line = |kind: &str, (member, node_id): (&MemberId, &NodeId)| {
                format!("{kind} {id} {member} {node_id}")
            };
            shard.members.iter().for_each(|member| line(member_line("member", member)));
            shard.witnesses.iter().for_each(|witness| line(member_line("witness", witness)));
        }
        self.migrating.iter().for_each(|(slot, to)| line(format!("migrating {slot} {to}")));
        for (slot, ImportingSlot { target, source }) in &self.importing {
            line(format!("importing {slot} {target} {source}"));
        }
        self.migrations.iter().for_each(|migration| line(format!("carry {}", encode_migration(migration))));
        self.forgotten.iter().for_each(|node_id| line(format!("forgotten {node_id}")));
        self.merging_into.iter().for_each(|target| line(format!("joins {}", target.encode())));
        text
    }

    /// Decodes the output of [`Topology::encode`]. Returns `None` if a known record is malformed.
    pub fn decode(text: &str) -> Option<Topology> {
        let mut topology = Topology::default();
        for line in text.lines() {
            topology.read_record(&mut Tokens(line.split(' ')))?;
        }
        Some(topology)
    }

    fn read_record(&mut self, tokens: &mut Tokens<'_>) -> Option<()> {
        match &tokens.string()?[..] {
            "map" => self.version = tokens.number()?,
            "node" => {
                let (node_id, address) = (tokens.node_id()?, tokens.address()?);
                let (meta_member_id, shard_id, failed) =
                    (tokens.number()?, tokens.number()?, tokens.number::<u8>()? != 0);
                let (joined_version, last_proposal_seq) = (tokens.number()?, tokens.number()?);
                self.nodes.insert(
                    node_id,
                    ClusterNode {
                        address,
                        meta_member_id,
                        shard_id,
                        failed,
                        no_failover: false,
                        joined_version,
                        last_proposal_seq,
                    },
                );
            }
            RETIRED_VERB_NO_FAILOVER => self.nodes.get_mut(&tokens.node_id()?)?.no_failover = true,
            "shard" => {
                let (id, primary, term) = (tokens.number()?, tokens.number()?, tokens.number()?);
                slots_in(&tokens.ranges()?).for_each(|slot| self.set_owner(slot, Some(id)));
                self.shards.insert(id, Shard { primary, term, ..Shard::default() });
            }
            "epoch" => {
                let (shard, epoch): (ShardId, _) = (tokens.number()?, tokens.number()?);
                self.shards.get_mut(&shard)?.epoch = epoch;
            }
            RETIRED_VERB_SEEDED_FROM => {
                let (shard, member): (ShardId, _) = (tokens.number()?, tokens.number()?);
                self.shards.get_mut(&shard)?.seeded_from = MemberId::from_raw(member);
            }
            "copies" => {
                let (shard, ranges) = (tokens.number()?, tokens.ranges()?);
                self.shards.get_mut(&shard)?.migrated_slots = slots_in(&ranges).collect();
            }
            kind @ ("member" | "witness") => {
                let shard = self.shards.get_mut(&tokens.number()?)?;
                let list = if kind == "member" { &mut shard.members } else { &mut shard.witnesses };
                list.insert(tokens.number()?, tokens.node_id()?);
            }
            "migrating" => drop(self.migrating.insert(tokens.slot()?, tokens.node_id()?)),
            "importing" => {
                let slot = tokens.slot()?;
                self.importing
                    .insert(slot, ImportingSlot { target: tokens.node_id()?, source: tokens.node_id()? });
            }
            "carry" => self.migrations.push(tokens.migration()?),
            "forgotten" => self.forgotten.push(tokens.node_id()?),
            "joins" => self.merging_into = Some(tokens.join_target()?),
            // Skip records that a newer version added.
            _ => {}
        }
        Some(())
    }
}
