//! Reacts to topology changes: starts and drops local members, and sets the membership that each group should
//! have.

use super::groups::ShardGroup;
use super::proposals::PROPOSAL_TIMEOUT_US;
use super::{ClusterEvent, GroupMember, MemberBatch, MultiRaft, MultiRaftReady};
use crate::formation::provisional_member_id;
use crate::ids::{MemberId, NodeId, ShardId, Term};
use crate::raft_group::{DesiredMembership, GroupReady, MemberKind, MemberLog, RaftGroup};
use crate::topology::{Shard, Topology, TopologyChange};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl MultiRaft {
    /// Applies the committed entries of a metadata member, reacts to the new topology and reports proposal
    /// results.
    pub(super) fn apply_meta_output(
        &mut self,
        id: MemberId,
        out: &mut GroupReady,
        ready: &mut MultiRaftReady,
    ) {
        let old_topology = self.groups.next_meta_mut().is_some().then(|| Arc::clone(self.topology()));
        let next_meta = self.groups.next_meta_mut().filter(|next_meta| next_meta.group.id() == id);
        let is_next = next_meta.is_some();
        let meta = match next_meta {
            Some(next_meta) => next_meta,
            None => self.groups.meta_mut(),
        };
        let (changed, outcomes) = meta.run_apply_tasks(out);
        if is_next {
            let lists_this_node =
                meta.topology().nodes.get(&self.node_id).is_some_and(|node| node.meta_member_id == id);
            // If this node was reset, its former cluster may still list it. The node must not rejoin that
            // cluster because of the old entry.
            let was_reset = old_topology.is_some_and(|old| {
                old.nodes.contains_key(&self.node_id) && !old.has_same_node(meta.topology(), &self.node_id)
            });
            if !changed || !lists_this_node || was_reset {
                return;
            }
            ready.dropped_members.push(self.groups.promote_next_meta());
            // The new topology does not yet record the term in which this node is primary.
            self.announced_term = Term::default();
            self.is_forgotten = false;
            self.meta_replacement_us = None;
            ready.log_lines.push(format!("Joined a cluster of {} nodes", self.topology().nodes.len()));
        }
        if changed {
            self.watch_joined_nodes();
            self.reconcile_with_topology(ready);
            ready.events.push(ClusterEvent::Topology(Arc::clone(self.topology())));
        }
        for outcome in outcomes.into_iter().filter(|outcome| outcome.node_id == self.node_id) {
            self.proposals.complete(outcome.seq, outcome.result, ready);
        }
        let topology = self.groups.meta().topology();
        let last_seq = topology.nodes.get(&self.node_id).map_or(0, |node| node.last_proposal_seq);
        self.proposals.complete_from_snapshot(last_seq, topology, ready);
        if is_next {
            self.proposals.abandon_up_to(last_seq, ready);
        }
        if self.topology().merging_into.is_none() {
            self.proposals.resume_deferred(&self.node_id);
        }
    }

    /// Starts and drops local members to match the topology, and sets the desired membership of each group.
    pub(super) fn reconcile_with_topology(&mut self, ready: &mut MultiRaftReady) {
        let topology = Arc::clone(self.topology());
        // The topology may have an entry for this node's ID. Act on that entry only if its `meta_member_id`
        // matches the local metadata member. Otherwise the entry may describe a copy of this node that was
        // reset and then joined the cluster. Acting on such an entry would delete this node's data.
        let meta_member_id = self.groups.meta().group.id();
        let is_listed =
            topology.nodes.get(&self.node_id).is_some_and(|node| node.meta_member_id == meta_member_id);
        let local_member = |members: &BTreeMap<MemberId, NodeId>| {
            members
                .iter()
                .find(|(_, node_id)| is_listed && **node_id == self.node_id)
                .map(|(member, _)| *member)
        };
        let data_member = topology
            .shard_of(&self.node_id)
            .and_then(|(id, shard)| Some((id, local_member(&shard.members)?)));
        let witness_roles: Vec<(ShardId, MemberId)> = topology
            .shards
            .iter()
            .filter_map(|(id, shard)| Some((*id, local_member(&shard.witnesses)?)))
            .collect();
        self.groups.mark_assigned(witness_roles.iter().chain(&data_member).map(|(_, member)| *member));
        self.groups.mark_assigned(topology.shards.values().filter_map(|shard| shard.seeded_from));
        // After a restart, the topology may be outdated. Start witnesses and change shard memberships only
        // once the topology is current.
        self.topology_is_current |= self.groups.meta().group.is_current();
        let topology_is_current = self.topology_is_current;
        if topology_is_current && is_listed {
            // If the node crashed while joining, it may still have the data member of its provisional
            // single-node cluster. This topology has never listed that member. Mark the member as assigned
            // anyway, so that the code below can replace and drop it.
            self.groups.mark_assigned([provisional_member_id(&self.node_id)].into_iter());
        }
        if let Some((shard_id, member_id)) = data_member
            && self.groups.data().id() != member_id
        {
            self.replace_data_member(shard_id, member_id, ready);
        }
        if topology.shards.contains_key(&self.groups.shard_id()) {
            self.may_have_keys = topology.may_have_keys(self.groups.shard_id());
        }
        if topology_is_current && data_member.is_some_and(|(_, id)| id == self.data_member_id()) {
            self.groups.demote_others();
        }
        for (shard_id, member_id) in witness_roles.into_iter().filter(|_| topology_is_current) {
            if !self.groups.has_other(member_id) {
                let group = self.create_empty_member(shard_id, member_id, MemberKind::Witness, ready);
                self.groups.add_other(ShardGroup { shard_id, group });
            }
        }
        self.groups.drop_dissolved(&topology, &mut ready.dropped_members);
        self.groups.meta_mut().group.set_desired_membership(desired_meta_membership(&topology));
        if !self.topology_is_current {
            return;
        }
        for ShardGroup { shard_id, group } in self.groups.shards_mut() {
            if let Some(shard) = topology.shards.get(shard_id) {
                let mut desired = desired_shard_membership(&topology, shard);
                // A late proposal of a former metadata leader can remove a witness that has no successor. The
                // group keeps that voter, even while all nodes that could replace it are down.
                desired.witness_pending |=
                    group.conf_state().voters.len() > 1 && topology.lacks_witness(shard);
                group.set_desired_membership(desired);
            }
        }
    }

    /// Switches to the data member that the topology assigns, unless the present one may be newer.
    fn replace_data_member(&mut self, shard_id: ShardId, member_id: MemberId, ready: &mut MultiRaftReady) {
        // A crash during a shard change leaves the old data member on disk, with or without the new one, and
        // the topology may no longer list the old one.
        let is_outdated = self.groups.was_assigned(self.groups.data().id())
            || (self.topology_is_current && self.groups.has_other(member_id));
        if is_outdated {
            self.switch_shard(shard_id, member_id, ready);
        } else if self.groups.meta().has_replayed_log() {
            // Nothing shows where the member came from, or that other nodes have its data.
            self.keep_data_member(ready);
            self.switch_shard(shard_id, member_id, ready);
        }
    }

    /// Makes `member_id` this node's data member. The previous one stays as a witness until its group removes
    /// it.
    fn switch_shard(&mut self, shard_id: ShardId, member_id: MemberId, ready: &mut MultiRaftReady) {
        // Only a takeover dissolves a shard that has keys, and only a log conflict replaces a member within
        // its shard. In both cases, the new member's log may lack writes that the old member has.
        let old_shard_id = self.groups.shard_id();
        let is_taken_over = self.may_have_keys && !self.topology().shards.contains_key(&old_shard_id);
        if (is_taken_over && !self.should_seed_shard(shard_id)) || old_shard_id == shard_id {
            self.keep_data_member(ready);
        }
        let mut group = match self.groups.take_other(member_id) {
            Some(group) => group,
            None if self.should_seed_shard(shard_id) => self.seed_shard(shard_id, member_id, ready),
            None => self.create_empty_member(shard_id, member_id, MemberKind::Data, ready),
        };
        group.reload_state_machine();
        ready.dropped_members.extend(self.groups.replace_data(ShardGroup { shard_id, group }));
        self.announced_term = Term::default();
        // The status of the previous member would show the new one as a voter that has caught up.
        self.status_times.expedite_refresh();
    }

    /// Requests a copy of the data member's files, unless the member has no data.
    pub(super) fn keep_data_member(&self, ready: &mut MultiRaftReady) {
        let log = self.groups.data().log();
        if !log.snapshot.data.is_empty() || log.payloads().next().is_some() {
            let group_id = self.groups.shard_id().group_id();
            ready.kept_members.push(GroupMember { group_id, member_id: self.data_member_id() });
        }
    }

    /// Creates a member that the topology assigns to this node. If the node was restored from a copy, the
    /// member starts in the recovering state. The reason is that the original node may have created the same
    /// member after the copy was taken, and that member may have acknowledged entries.
    fn create_empty_member(
        &mut self,
        shard_id: ShardId,
        member_id: MemberId,
        kind: MemberKind,
        ready: &mut MultiRaftReady,
    ) -> RaftGroup {
        let mut log = MemberLog::default();
        log.lost_tail = self.is_restored;
        self.create_persisted_member(shard_id.group_id(), member_id, kind, log, ready)
    }

    /// Makes the shard's leader catch up with the term that the topology records for the shard. A shard that
    /// was restored from old copies can be in an earlier term, and the topology would then ignore its
    /// primary.
    pub(super) fn observe_recorded_term(&mut self, ready: &mut MultiRaftReady) {
        if let Some(term) = self.topology().shards.get(&self.groups.shard_id()).map(|shard| shard.term) {
            self.with_data_group(ready, |group, out| group.observe_term(term, out));
        }
    }

    /// Proposes replacing the metadata member if its committed log conflicts with the leader's. That happens
    /// when the cluster was restored from a topology that is older than this node's topology.
    pub(super) fn replace_conflicting_meta_member(&mut self, ready: &mut MultiRaftReady) {
        let group = &self.groups.meta().group;
        if group.has_log_conflict() && !self.is_replacing_meta_member() {
            ready.log_warnings.push(
                "The cluster was restored with an older topology than this node has; fetching that topology"
                    .to_owned(),
            );
            let (old_member_id, new_member_id) = (group.id(), group.id().successor());
            // Fail the pending proposals. The conflicting member will never apply them, and they would delay
            // the proposal that replaces the member.
            self.proposals.fail_all(ready);
            self.propose(None, &TopologyChange::ReplaceMetaMember { old_member_id, new_member_id });
            self.meta_replacement_us = Some(self.now_us);
        }
    }

    fn is_replacing_meta_member(&self) -> bool {
        self.meta_replacement_us
            .is_some_and(|since_us| self.now_us < since_us + self.extend_timeout_us(PROPOSAL_TIMEOUT_US))
    }

    /// Discards the log of each recovering witness whose committed entries conflict with its leader's.
    /// Replacing the witness with a new member could fail, because a membership change needs a quorum. For
    /// example, a shard with three conflicting witnesses has no quorum.
    pub(super) fn reset_conflicting_witnesses(&mut self, ready: &mut MultiRaftReady) {
        let topology = Arc::clone(self.topology());
        for ShardGroup { shard_id, group } in self.groups.shards_mut() {
            let (member_id, kind) = (group.id(), group.kind());
            let is_witness = |shard: &Shard| shard.witnesses.contains_key(&member_id);
            if group.has_log_conflict()
                && group.log().lost_tail
                && topology.shards.get(shard_id).is_some_and(is_witness)
            {
                ready.log_warnings.push(resync_notice(*shard_id));
                let batch = group.discard_log(self.incarnation);
                ready.wal_batches.push(MemberBatch { group_id: shard_id.group_id(), member_id, kind, batch });
            }
        }
    }

    /// Proposes replacing each local member whose committed log conflicts with its leader's.
    pub(super) fn replace_conflicting_members(&mut self, ready: &mut MultiRaftReady) {
        let conflicting = self.groups.shards().filter(|local| local.group.has_log_conflict());
        let members: Vec<_> = conflicting.map(|local| (local.shard_id, local.group.id())).collect();
        for (shard_id, old_member_id) in members {
            let is_listed = self
                .topology()
                .shards
                .get(&shard_id)
                .is_some_and(|shard| shard.node_of(old_member_id).is_some());
            if is_listed && !self.proposals.has_background_proposal() {
                ready.log_warnings.push(resync_notice(shard_id));
                let new_member_id = MemberId::random(&mut self.rng);
                self.propose(None, &TopologyChange::ReplaceMember { shard_id, old_member_id, new_member_id });
            }
        }
    }
}

fn resync_notice(shard_id: ShardId) -> String {
    format!(
        "A power loss or a restore made shard {shard_id:x} lose entries that this node had committed; \
         discarding the local copy and resynchronizing"
    )
}

fn desired_meta_membership(topology: &Topology) -> DesiredMembership {
    let data_voters: BTreeSet<MemberId> = topology.meta_voters().into_iter().collect();
    let members = topology.nodes.values().map(|node| node.meta_member_id);
    let learners = members.filter(|id| !data_voters.contains(id)).collect();
    DesiredMembership { data_voters, learners, ..DesiredMembership::default() }
}

fn desired_shard_membership(topology: &Topology, shard: &Shard) -> DesiredMembership {
    // `no_failover` does not apply to the recorded primary: its reelection is not a failover.
    let is_no_failover = |id: MemberId, node_id: &NodeId| {
        id != shard.primary && topology.nodes.get(node_id).is_some_and(|node| node.no_failover)
    };
    let no_failover = shard.members.iter().filter(|(id, node_id)| is_no_failover(**id, node_id));
    let voters = topology.data_voters(shard);
    DesiredMembership {
        learners: shard.members.keys().copied().filter(|id| !voters.contains(id)).collect(),
        data_voters: voters.into_iter().collect(),
        witnesses: shard.witnesses.keys().copied().collect(),
        witness_pending: topology.next_witness(shard).is_some(),
        no_failover: no_failover.map(|(id, _)| *id).collect(),
    }
}
