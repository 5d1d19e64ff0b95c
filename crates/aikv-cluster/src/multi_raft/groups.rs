//! The set of this node's Raft members. There is always exactly one current metadata member and one data
//! member. Every method that adds a member or returns one mutably marks it as dirty, so that no change can
//! miss its [`RaftGroup::handle_ready`].

use super::meta_group::{MetaGroup, current_meta_member};
use super::{GroupMember, RecoveredMember};
use crate::ids::{GroupId, MemberId, ShardId};
use crate::raft_group::{MemberKind, RaftGroup};
use crate::topology::Topology;
use std::collections::BTreeSet;

/// This node's member of a shard.
pub(super) struct ShardGroup {
    pub(crate) shard_id: ShardId,
    pub(crate) group: RaftGroup,
}

impl ShardGroup {
    fn member(&self) -> GroupMember {
        GroupMember { group_id: self.shard_id.group_id(), member_id: self.group.id() }
    }
}

/// All members that run on this node.
pub(super) struct Groups {
    meta: MetaGroup,
    /// The metadata group that this node is switching to after a join or a takeover. This group replaces
    /// `meta` once the group's own topology lists this node.
    next_meta: Option<MetaGroup>,
    /// The member that holds the node's data.
    data: ShardGroup,
    /// Members without data: witnesses, and former data members that await removal.
    others: Vec<ShardGroup>,
    /// Member IDs that the topology has assigned to this node since startup. Only these members may be
    /// dropped. A local member that is not in this set must be kept, because it may come from a topology
    /// change that this node has not replayed yet.
    assigned: BTreeSet<MemberId>,
}

impl Groups {
    /// Starts the members that were loaded from disk, except for superseded metadata members.
    ///
    /// # Panics
    /// Panics unless the members include a metadata member and a data member.
    pub(super) fn recover(
        members: Vec<RecoveredMember>,
        mut start: impl FnMut(RecoveredMember) -> RaftGroup,
    ) -> Groups {
        let meta_member = current_meta_member(&members).map(|recovered| recovered.member_id);
        let (mut meta, mut data, mut others) = (None, None, Vec::new());
        for recovered in members {
            match (recovered.group_id.shard_id(), recovered.kind) {
                (None, _) => {
                    if meta_member == Some(recovered.member_id) {
                        meta = Some(MetaGroup::new(recovered.group_id, start(recovered)));
                    }
                }
                (Some(shard_id), MemberKind::Witness) => {
                    others.push(ShardGroup { shard_id, group: start(recovered) })
                }
                // A crash while the node moves to another shard can leave several data members. Pick any of
                // them for now. The topology later determines which one is current.
                (Some(shard_id), _) => {
                    others.extend(data.replace(ShardGroup { shard_id, group: start(recovered) }))
                }
            }
        }
        Groups {
            meta: meta.expect("a node has a metadata member"),
            next_meta: None,
            data: data.expect("a node has a data member"),
            others,
            assigned: BTreeSet::new(),
        }
    }

    // ---- metadata members ----

    pub(super) fn meta(&self) -> &MetaGroup {
        &self.meta
    }

    pub(super) fn meta_mut(&mut self) -> &mut MetaGroup {
        self.meta.group.mark_dirty();
        &mut self.meta
    }

    pub(super) fn next_meta_mut(&mut self) -> Option<&mut MetaGroup> {
        let next_meta = self.next_meta.as_mut()?;
        next_meta.group.mark_dirty();
        Some(next_meta)
    }

    pub(super) fn set_next_meta(&mut self, next_meta: MetaGroup) {
        self.next_meta.insert(next_meta).group.mark_dirty();
    }

    /// Makes the next metadata group the current one, and returns the member that it replaces.
    ///
    /// # Panics
    /// Panics if there is no next metadata group.
    pub(super) fn promote_next_meta(&mut self) -> GroupMember {
        let next_meta = self.next_meta.take().expect("there is a next metadata group");
        self.replace_meta(next_meta)
    }

    /// Makes `meta` the only metadata group, and returns the member that it replaces.
    pub(super) fn replace_meta(&mut self, mut meta: MetaGroup) -> GroupMember {
        meta.group.mark_dirty();
        self.next_meta = None;
        std::mem::replace(&mut self.meta, meta).member()
    }

    // ---- shard members ----

    /// Returns the ID of this node's shard.
    pub(super) fn shard_id(&self) -> ShardId {
        self.data.shard_id
    }

    pub(super) fn data(&self) -> &RaftGroup {
        &self.data.group
    }

    pub(super) fn data_mut(&mut self) -> &mut RaftGroup {
        self.data.group.mark_dirty()
    }

    /// Makes `data` the data member. If the shard of the previous data member still exists, that member
    /// becomes a witness. Otherwise the previous member is returned, so that its files can be deleted.
    pub(super) fn replace_data(&mut self, mut data: ShardGroup) -> Option<GroupMember> {
        data.group.mark_dirty();
        let mut old = std::mem::replace(&mut self.data, data);
        if !self.meta.topology().shards.contains_key(&old.shard_id) {
            return Some(old.member());
        }
        old.group.mark_dirty().demote_to_witness();
        self.others.push(old);
        None
    }

    /// Turns former data members into witnesses. A restart loads them as data members. In that role they
    /// would wait forever for a state machine, and would never compact their logs.
    pub(super) fn demote_others(&mut self) {
        for other in &mut self.others {
            other.group.mark_dirty().demote_to_witness();
        }
    }

    pub(super) fn has_other(&self, id: MemberId) -> bool {
        self.others.iter().any(|other| other.group.id() == id)
    }

    pub(super) fn add_other(&mut self, mut other: ShardGroup) {
        other.group.mark_dirty();
        self.others.push(other);
    }

    /// Takes out a member that is about to become the data member.
    pub(super) fn take_other(&mut self, id: MemberId) -> Option<RaftGroup> {
        let pos = self.others.iter().position(|other| other.group.id() == id)?;
        Some(self.others.swap_remove(pos).group)
    }

    /// Stops a member that its group has removed. Does nothing for the data member, which keeps running until
    /// it is replaced.
    pub(super) fn remove_other(&mut self, id: MemberId) {
        self.others.retain(|other| other.group.id() != id);
    }

    /// Records that the topology has assigned these member IDs to this node.
    pub(super) fn mark_assigned(&mut self, ids: impl Iterator<Item = MemberId>) {
        self.assigned.extend(ids);
    }

    pub(super) fn was_assigned(&self, id: MemberId) -> bool {
        self.assigned.contains(&id)
    }

    /// Stops each member that holds no data and belongs to a shard that no longer exists. Adds the stopped
    /// members to `dropped`.
    pub(super) fn drop_dissolved(&mut self, topology: &Topology, dropped: &mut Vec<GroupMember>) {
        let is_dissolved = |other: &mut ShardGroup| {
            !topology.shards.contains_key(&other.shard_id) && self.assigned.contains(&other.group.id())
        };
        dropped.extend(self.others.extract_if(.., is_dissolved).map(|other| other.member()));
    }

    pub(super) fn align_heartbeats(&mut self) {
        self.data.group.align_heartbeats(&self.meta.group);
    }

    // ---- iteration ----

    /// Returns the members of all shards, with the data member last.
    pub(super) fn shards(&self) -> impl Iterator<Item = &ShardGroup> + Clone {
        self.others.iter().chain([&self.data])
    }

    pub(super) fn shards_mut(&mut self) -> impl Iterator<Item = &mut ShardGroup> {
        for local in self.others.iter_mut().chain([&mut self.data]) {
            local.group.mark_dirty();
        }
        self.others.iter_mut().chain([&mut self.data])
    }

    /// Returns all members except the next metadata member.
    pub(super) fn current(&self) -> impl Iterator<Item = (GroupId, &RaftGroup)> {
        let shards = [&self.data].into_iter().chain(&self.others);
        let shards = shards.map(|local| (local.shard_id.group_id(), &local.group));
        [(self.meta.id, &self.meta.group)].into_iter().chain(shards)
    }

    /// Returns all members, in the order in which they are driven.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (GroupId, &mut RaftGroup)> {
        self.unmarked().map(|(id, group)| (id, group.mark_dirty()))
    }

    pub(super) fn filter_mut(
        &mut self,
        is_included: fn(&RaftGroup) -> bool,
    ) -> impl Iterator<Item = &mut RaftGroup> {
        self.unmarked().filter(move |(_, group)| is_included(group)).map(|(_, group)| group.mark_dirty())
    }

    pub(super) fn assert_nothing_skipped(&mut self) {
        for (_, group) in self.unmarked() {
            group.assert_nothing_skipped();
        }
    }

    fn unmarked(&mut self) -> impl Iterator<Item = (GroupId, &mut RaftGroup)> {
        let metas = [&mut self.meta].into_iter().chain(&mut self.next_meta);
        let shards = [&mut self.data].into_iter().chain(&mut self.others);
        let shards = shards.map(|local| (local.shard_id.group_id(), &mut local.group));
        metas.map(|meta| (meta.id, &mut meta.group)).chain(shards)
    }

    pub(super) fn find_mut(&mut self, id: MemberId) -> Option<(GroupId, &mut RaftGroup)> {
        let (group_id, group) = self.unmarked().find(|(_, group)| group.id() == id)?;
        Some((group_id, group.mark_dirty()))
    }

    /// Returns the local shard member whose ID is `id`.
    pub(super) fn find_shard_member(&mut self, id: MemberId) -> Option<&mut RaftGroup> {
        let shards = [&mut self.data].into_iter().chain(&mut self.others);
        shards.map(|local| &mut local.group).find(|group| group.id() == id).map(RaftGroup::mark_dirty)
    }
}
