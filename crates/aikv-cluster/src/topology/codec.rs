//! Text encoding of [`Topology`] and [`TopologyChange`], used in the metadata log, in its snapshots and
//! between nodes. The keywords are persisted and must not change.
//!
//! An unknown change is an error. An unknown line in a topology is skipped, so that newer versions can add
//! fields.

use super::slot_migration::{Cutover, MigrationState, SlotMigration};
use super::{
    ClusterNode, JoinTarget, JoiningNode, NodeAddress, NodeId, Shard, SlotState, Topology, TopologyChange,
};
use crate::topology;
use std::fmt::Write;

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

    fn slot(&mut self) -> Option<u16> {
        self.number().filter(|slot| *slot < aikv_sys::util::hash_slot::SLOTS)
    }

    fn address(&mut self) -> Option<NodeAddress> {
        let (host, ports, cluster_port) = (self.string()?, self.string()?, self.number()?);
        let (port, tls_port) = ports.split_once('+').unwrap_or((&ports, "0"));
        let (port, tls_port) = (port.parse().ok()?, tls_port.parse().ok()?);
        Some(NodeAddress { host, port, tls_port, cluster_port, hostname: self.string()? })
    }

    fn ranges(&mut self) -> Option<Vec<(u16, u16)>> {
        let text = self.string()?;
        let range = |range: &str| {
            let (first, last) = range.split_once('-')?;
            let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
            (first <= last && last < aikv_sys::util::hash_slot::SLOTS).then_some((first, last))
        };
        text.split(',').filter(|range| !range.is_empty()).map(range).collect()
    }

    fn join_target(&mut self) -> Option<JoinTarget> {
        let (cluster_secret, node_id) = (self.string()?, self.string()?);
        Some(JoinTarget { cluster_secret, node_id, host: self.string()?, cluster_port: self.number()? })
    }

    fn migration(&mut self) -> Option<SlotMigration> {
        Some(SlotMigration {
            id: self.number()?,
            source: (self.number()?, self.string()?),
            target: (self.number()?, self.string()?),
            slots: self.ranges()?,
            attempt: self.number()?,
            state: MigrationState::parse(&self.string()?)?,
            start_ms: self.number()?,
            end_ms: self.number()?,
        })
    }
}

fn encode_token(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

fn encode_ranges(ranges: &[(u16, u16)]) -> String {
    let ranges: Vec<String> = ranges.iter().map(|(first, last)| format!("{first}-{last}")).collect();
    encode_token(&ranges.join(",")).to_owned()
}

fn encode_address(address: &NodeAddress) -> String {
    let NodeAddress { host, port, tls_port, cluster_port, hostname } = address;
    let tls = if *tls_port > 0 { format!("+{tls_port}") } else { String::new() };
    format!("{} {port}{tls} {cluster_port} {}", encode_token(host), encode_token(hostname))
}

fn encode_migration(migration: &SlotMigration) -> String {
    let SlotMigration { id, source, target, slots, attempt, state, start_ms, end_ms } = migration;
    let (slots, state) = (encode_ranges(slots), state.as_str());
    let (source, target) = (format!("{} {}", source.0, source.1), format!("{} {}", target.0, target.1));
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
        let JoiningNode { node_id, meta_member_id, shard: (shard, member_id), .. } = self;
        format!(
            "{node_id} {} {meta_member_id} {shard} {member_id} {}",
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
            node_id: tokens.string()?,
            address: tokens.address()?,
            meta_member_id: tokens.number()?,
            shard: (tokens.number()?, tokens.number()?),
            slots: tokens.ranges()?,
        })
    }
}

impl TopologyChange {
    /// Encodes the change as a keyword followed by its arguments.
    pub fn encode(&self) -> String {
        match self {
            TopologyChange::AddNode(joining) => format!("join {}", joining.encode()),
            TopologyChange::MergeIn(incoming) => format!("unite {}", incoming.encode()),
            TopologyChange::JoinCluster(target, checksum) => format!("joins {} {checksum}", target.encode()),
            TopologyChange::ForgetNode(node_id) => format!("forget {node_id}"),
            TopologyChange::AddSlots(shard, slots) => format!("add {shard} {}", encode_ranges(slots)),
            TopologyChange::DelSlots(shard, slots) => format!("remove {shard} {}", encode_ranges(slots)),
            TopologyChange::SetSlot(slot, node_id, state) => {
                let (state, other) = match state {
                    SlotState::Migrating(to) => ("migrating", &to[..]),
                    SlotState::Importing(from) => ("importing", &from[..]),
                    SlotState::Owner(owner) => ("owner", &owner[..]),
                    SlotState::Stable => ("stable", ""),
                };
                format!("slot {slot} {node_id} {state} {}", encode_token(other))
            }
            TopologyChange::SetPrimary(shard, member, term) => format!("lead {shard} {member} {term}"),
            TopologyChange::AddReplica(node_id, primary_id, member) => {
                format!("follow {node_id} {primary_id} {member}")
            }
            TopologyChange::ForceNewShard(node_id, old_shard_id, (id, member)) => {
                format!("alone {node_id} {old_shard_id} {id} {member}")
            }
            TopologyChange::AddWitness(shard, node_id, member) => {
                format!("witness {shard} {node_id} {member}")
            }
            TopologyChange::RemoveWitness(shard, member) => format!("dismiss {shard} {member}"),
            TopologyChange::ReplaceMember(shard, old, new) => format!("anew {shard} {old} {new}"),
            TopologyChange::SetFailed(node_id, failed) => format!("failed {node_id} {}", u8::from(*failed)),
            TopologyChange::SetNoFailover(node_id, no_failover) => {
                format!("reluctant {node_id} {}", u8::from(*no_failover))
            }
            TopologyChange::SetAddress(node_id, to) => format!("move {node_id} {}", encode_address(to)),
            TopologyChange::StartMigrations(migrations) => {
                let tokens: Vec<String> = migrations.iter().map(encode_migration).collect();
                format!("carry {} {}", tokens.len(), tokens.join(" "))
            }
            TopologyChange::BeginImport(id) => format!("take {id}"),
            TopologyChange::Cutover(id, Cutover { attempt, member, term }, unix_ms) => {
                format!("hand {id} {attempt} {member} {term} {unix_ms}")
            }
            TopologyChange::NewCutoverAttempt(id, attempt) => format!("attempt {id} {attempt}"),
            TopologyChange::CancelMigrations(ids, unix_ms) => {
                let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
                format!("cancel {unix_ms} {}", encode_token(&ids.join(",")))
            }
        }
    }

    /// Decodes the output of [`TopologyChange::encode`]. Returns `None` if it is malformed or unknown.
    pub fn decode(text: &str) -> Option<TopologyChange> {
        if let Some(topology) = text.strip_prefix("unite ") {
            return Topology::decode(topology).map(|topology| TopologyChange::MergeIn(Box::new(topology)));
        }
        let tokens = &mut Tokens(text.split(' '));
        let change = match &tokens.string()?[..] {
            "join" => TopologyChange::AddNode(JoiningNode::read(tokens)?),
            "joins" => TopologyChange::JoinCluster(tokens.join_target()?, tokens.number()?),
            "forget" => TopologyChange::ForgetNode(tokens.string()?),
            "add" => TopologyChange::AddSlots(tokens.number()?, tokens.ranges()?),
            "remove" => TopologyChange::DelSlots(tokens.number()?, tokens.ranges()?),
            "slot" => {
                let (slot, node_id) = (tokens.slot()?, tokens.string()?);
                let (state, other) = (tokens.string()?, tokens.string()?);
                let state = match &state[..] {
                    "migrating" => SlotState::Migrating(other),
                    "importing" => SlotState::Importing(other),
                    "owner" => SlotState::Owner(other),
                    "stable" => SlotState::Stable,
                    _ => return None,
                };
                TopologyChange::SetSlot(slot, node_id, state)
            }
            "lead" => TopologyChange::SetPrimary(tokens.number()?, tokens.number()?, tokens.number()?),
            "follow" => TopologyChange::AddReplica(tokens.string()?, tokens.string()?, tokens.number()?),
            "alone" => TopologyChange::ForceNewShard(
                tokens.string()?,
                tokens.number()?,
                (tokens.number()?, tokens.number()?),
            ),
            "witness" => TopologyChange::AddWitness(tokens.number()?, tokens.string()?, tokens.number()?),
            "dismiss" => TopologyChange::RemoveWitness(tokens.number()?, tokens.number()?),
            "anew" => TopologyChange::ReplaceMember(tokens.number()?, tokens.number()?, tokens.number()?),
            "failed" => TopologyChange::SetFailed(tokens.string()?, tokens.number::<u8>()? != 0),
            "reluctant" => TopologyChange::SetNoFailover(tokens.string()?, tokens.number::<u8>()? != 0),
            "move" => TopologyChange::SetAddress(tokens.string()?, tokens.address()?),
            "carry" => {
                let count = tokens.number::<u16>()?;
                TopologyChange::StartMigrations(
                    (0..count).map(|_| tokens.migration()).collect::<Option<_>>()?,
                )
            }
            "take" => TopologyChange::BeginImport(tokens.number()?),
            "hand" => {
                let id = tokens.number()?;
                let cutover =
                    Cutover { attempt: tokens.number()?, member: tokens.number()?, term: tokens.number()? };
                TopologyChange::Cutover(id, cutover, tokens.number()?)
            }
            "attempt" => TopologyChange::NewCutoverAttempt(tokens.number()?, tokens.number()?),
            "cancel" => {
                let (unix_ms, ids) = (tokens.number()?, tokens.string()?);
                let ids = ids.split(',').filter(|id| !id.is_empty()).map(|id| id.parse().ok());
                TopologyChange::CancelMigrations(ids.collect::<Option<_>>()?, unix_ms)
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
        no_failover.for_each(|(node_id, _)| line(format!("reluctant {node_id}")));
        for (id, shard) in &self.shards {
            line(format!(
                "shard {id} {} {} {}",
                shard.primary,
                shard.term,
                encode_ranges(&self.slot_ranges(*id))
            ));
            line(format!("epoch {id} {}", shard.epoch));
            if shard.seeded_from > 0 {
                line(format!("heir {id} {}", shard.seeded_from));
            }
            if !shard.migrated_slots.is_empty() {
                line(format!(
                    "copies {id} {}",
                    encode_ranges(&topology::ranges(shard.migrated_slots.iter().copied()))
                ));
            }
            let member_line =
                |kind: &str, (member, node_id): (&u64, &NodeId)| format!("{kind} {id} {member} {node_id}");
            shard.members.iter().for_each(|member| line(member_line("member", member)));
            shard.witnesses.iter().for_each(|witness| line(member_line("witness", witness)));
        }
        self.migrating.iter().for_each(|(slot, to)| line(format!("migrating {slot} {to}")));
        self.importing
            .iter()
            .for_each(|(slot, (into, from))| line(format!("importing {slot} {into} {from}")));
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
                let (node_id, address) = (tokens.string()?, tokens.address()?);
                let (member, shard, failed) =
                    (tokens.number()?, tokens.number()?, tokens.number::<u8>()? != 0);
                let (joined_version, last_proposal_seq) = (tokens.number()?, tokens.number()?);
                self.nodes.insert(
                    node_id,
                    ClusterNode {
                        address,
                        meta_member_id: member,
                        shard_id: shard,
                        failed,
                        no_failover: false,
                        joined_version,
                        last_proposal_seq,
                    },
                );
            }
            "reluctant" => self.nodes.get_mut(&tokens.string()?)?.no_failover = true,
            "shard" => {
                let (id, primary, term) = (tokens.number()?, tokens.number()?, tokens.number()?);
                for (first, last) in tokens.ranges()? {
                    self.slot_owners[first as usize..=last as usize].fill(id);
                }
                self.shards.insert(id, Shard { primary, term, ..Shard::default() });
            }
            "epoch" => {
                let (shard, epoch) = (tokens.number()?, tokens.number()?);
                self.shards.get_mut(&shard)?.epoch = epoch;
            }
            "heir" => {
                let (shard, member) = (tokens.number()?, tokens.number()?);
                self.shards.get_mut(&shard)?.seeded_from = member;
            }
            "copies" => {
                let (shard, ranges) = (tokens.number()?, tokens.ranges()?);
                let slots = ranges.into_iter().flat_map(|(first, last)| first..=last);
                self.shards.get_mut(&shard)?.migrated_slots = slots.collect();
            }
            kind @ ("member" | "witness") => {
                let shard = self.shards.get_mut(&tokens.number()?)?;
                let list = if kind == "member" { &mut shard.members } else { &mut shard.witnesses };
                list.insert(tokens.number()?, tokens.string()?);
            }
            "migrating" => drop(self.migrating.insert(tokens.slot()?, tokens.string()?)),
            "importing" => drop(self.importing.insert(tokens.slot()?, (tokens.string()?, tokens.string()?))),
            "carry" => self.migrations.push(tokens.migration()?),
            "forgotten" => self.forgotten.push(tokens.string()?),
            "joins" => self.merging_into = Some(tokens.join_target()?),
            // Skip records that a newer version added.
            _ => {}
        }
        Some(())
    }
}
