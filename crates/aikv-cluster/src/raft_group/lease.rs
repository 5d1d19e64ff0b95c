//! The leader lease, which lets a primary serve reads without contacting a quorum (Raft dissertation, section
//! 6.4.1).

use super::RaftGroup;
use super::safety_rules::SafetyRule;
use crate::ids::Term;

impl RaftGroup {
    /// Starts a heartbeat round whose acknowledgment by a quorum will extend the lease.
    pub(super) fn start_lease_round(&mut self, now_us: u64) {
        let Some(leader_state) = &mut self.leader_state else { return };
        // The send time is the ReadIndex context, so it must be unique.
        leader_state.round_sent_us = now_us.max(leader_state.round_sent_us + 1);
        let mut context = leader_state.round_sent_us.to_le_bytes().to_vec();
        context.extend(leader_state.term.0.to_le_bytes());
        let queued = self.raft.raft.msgs.len();
        self.raft.read_index(context);
        // `raft` starts no round for a sole voter, or before the first commit of the term.
        if self.raft.raft.msgs.len() == queued {
            self.raft.ping();
        }
    }

    /// Extends the lease after a quorum has acknowledged a heartbeat round. The members of that quorum will
    /// not vote for another candidate until their election timeout has passed. `context` holds the round's
    /// send time and term.
    pub(super) fn on_heartbeat_quorum(&mut self, context: &[u8], now_us: u64) {
        let read_u64 = |offset: usize| {
            let bytes = context.get(offset..offset + 8)?;
            Some(u64::from_le_bytes(bytes.try_into().ok()?))
        };
        if let (Some(round_sent_us), Some(term), Some(leader_state)) =
            (read_u64(0), read_u64(8).map(Term), &mut self.leader_state)
            && term == leader_state.term
        {
            let start_us =
                if self.rules.is_enabled(SafetyRule::LeaseFromSendTime) { round_sent_us } else { now_us };
            leader_state.lease_start_us = leader_state.lease_start_us.max(Some(start_us));
        }
    }

    /// Returns when the leader lease expires, in microseconds on the clock passed to `tick`. Until then,
    /// reads need no quorum.
    ///
    /// The lease starts at the send time of the last heartbeat that a quorum acknowledged. Its duration is
    /// the election timeout minus one tick, reduced by 6% for clock drift (Raft dissertation, section 6.4.1).
    /// Returns `None` if this member is not serving as primary, if no quorum has acknowledged a heartbeat
    /// yet, or if a leadership transfer was attempted in this term.
    pub(crate) fn lease_expiry_us(&self) -> Option<u64> {
        let lease_us = (self.config.election_ticks as u64 - 1) * self.config.tick_us * 94 / 100;
        let leader_state = self.leader_state.as_ref()?;
        if !self.apply_state.is_primary() || self.no_lease_term == Some(leader_state.term) {
            return None;
        }
        Some(leader_state.lease_start_us? + lease_us)
    }
}
