//! Final checks of a simulation run: the history is linearizable ([`check_key`]), and all data members are
//! equal.

use super::{CLIENTS, KEYS, MemberKind, Sim};
use crate::linearizability::{Op, Reply, check_key};

/// Maximum time for which a written entry stays unsynced.
const MAX_UNSYNCED_US: u64 = 410_000;

impl Sim {
    pub(super) fn check(&self) -> Result<(), String> {
        for key in 0..KEYS as u8 {
            let key_ops: Vec<_> = self.ops.iter().filter(|entry| entry.op.key == key).collect();
            let final_value = key_ops.iter().rev().find_map(|client_op| match &client_op.op.reply {
                Some(Reply::Value(value)) if client_op.client == CLIENTS => Some(value.clone()),
                _ => None,
            });
            let final_value = final_value.ok_or("the final read is missing")?;
            let ops: Vec<&Op> = key_ops.iter().map(|client_op| &client_op.op).collect();
            check_key(&ops, &final_value, |op| self.may_be_lost(op))
                .map_err(|error| format!("key {key}: {error}"))?;
        }
        let is_alive = |idx: &usize| self.machines[*idx].id.is_some() && self.dead != Some(*idx);
        let alive = (0..self.machines.len()).filter(is_alive).map(|idx| &self.machines[idx]);
        let data: Vec<_> = alive.filter(|machine| machine.kind == MemberKind::Data).collect();
        let desired =
            data.iter().filter(|machine| machine.id.is_some_and(|id| self.desired.data_voters.contains(&id)));
        let mut lists = desired.map(|machine| (machine.id, &machine.state_machine.lists));
        let first = lists.next().ok_or("no data member is left")?;
        match lists.find(|(_, lists)| *lists != first.1) {
            Some((id, _)) => Err(format!("members {:?} and {id:?} differ", first.0)),
            None => Ok(()),
        }
    }

    /// Returns true if a write may legitimately be lost, because a majority lost power before the write was
    /// fsynced.
    fn may_be_lost(&self, op: &Op) -> bool {
        let ended = if op.reply == Some(Reply::Done) { op.ended } else { u64::MAX };
        let overlaps = |time: u64| op.began <= time && ended.saturating_add(MAX_UNSYNCED_US) >= time;
        self.config.everysec
            && self.stats.lossy_elections > 0
            && self.power_losses.iter().any(|(time, majority)| *majority && overlaps(*time))
    }
}
