//! Linearizability checker for append-only lists.
//!
//! Each key holds a list to which clients append unique numbers, so the final list fixes the order of all
//! writes. The checker verifies that no acknowledged append is lost, duplicated or reordered, and that each
//! read returned a state that existed at some time during that read. The cluster simulation in `tests/`
//! includes this file too, so it must depend only on `std`.

use std::collections::HashMap;

/// The outcome of an operation, as the client saw it.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The append was acknowledged.
    Done,
    /// The list that a read returned.
    Value(Vec<u32>),
    /// The operation definitely had no effect.
    Rejected,
    /// The operation may or may not have taken effect.
    Unknown,
}

/// One client operation: an append or a read.
#[derive(Clone, Debug)]
pub struct Op {
    /// Identifies the list that the operation accesses.
    pub key: u8,
    /// The number to append, unique across all operations. `None` for a read.
    pub append: Option<u32>,
    /// Invocation time.
    pub began: u64,
    /// Completion time, or `u64::MAX` if no reply arrived.
    pub ended: u64,
    /// `None` if no reply arrived.
    pub reply: Option<Reply>,
}

/// An invocation or completion: the time, whether it is a completion, the list length that the operation
/// observed, and the list length after the operation.
type HistoryEvent = (u64, bool, usize, usize);

/// The reason why a history is not linearizable. Times are invocation times.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    /// This value was appended more than once.
    #[error("{0} appears twice")]
    Duplicate(u32),
    /// The value and time of an acknowledged append that the final list lacks.
    #[error("acknowledged append {0} is lost (sent at {1})")]
    Lost(u32, u64),
    /// The value and time of a rejected append that the final list has.
    #[error("rejected append {0} took effect (sent at {1})")]
    RejectedButApplied(u32, u64),
    /// The time and result of a read that is not a prefix of the final list.
    #[error("the read at {0} returned a state that never existed: {1:?}")]
    ImpossibleRead(u64, Vec<u32>),
    /// An operation observed an older state than one that had completed before it started.
    #[error("at {time}, an operation saw state {len_before} after state {seen} was visible")]
    Stale {
        /// When the later operation started.
        time: u64,
        /// The length of the list that the later operation observed.
        len_before: usize,
        /// The length that had already been visible.
        seen: usize,
    },
}

/// Checks the operations on one key against its final list, `last`. `may_be_lost` returns true for an append
/// that may be missing even though it was acknowledged.
///
/// # Errors
/// Returns the first violation of linearizability that is found.
pub fn check_key(ops: &[&Op], last: &[u32], may_be_lost: impl Fn(&Op) -> bool) -> Result<(), Violation> {
    let mut positions = HashMap::new();
    for (pos, value) in last.iter().enumerate() {
        if positions.insert(*value, pos).is_some() {
            return Err(Violation::Duplicate(*value));
        }
    }
    let by_value: HashMap<u32, &Op> = ops.iter().filter_map(|op| Some((op.append?, *op))).collect();
    let mut events: Vec<HistoryEvent> = Vec::new();
    for op in ops {
        let start = op.began;
        let (len_before, len_after, completes) = match (op.append, &op.reply) {
            (Some(value), Some(Reply::Done)) => match positions.get(&value) {
                Some(pos) => (*pos, pos + 1, true),
                None if may_be_lost(op) => continue,
                None => return Err(Violation::Lost(value, start)),
            },
            (Some(value), Some(Reply::Rejected)) if positions.contains_key(&value) => {
                return Err(Violation::RejectedButApplied(value, start));
            }
            (Some(value), _) => match positions.get(&value) {
                Some(pos) => (*pos, *pos, false),
                None => continue,
            },
            (None, Some(Reply::Value(seen))) => {
                let common_len = seen.iter().zip(last).take_while(|(a, b)| a == b).count();
                let lost = |value: &u32| !positions.contains_key(value) && may_be_lost(by_value[value]);
                if !seen[common_len..].iter().all(lost) {
                    return Err(Violation::ImpossibleRead(start, seen.clone()));
                }
                (common_len, common_len, true)
            }
            _ => continue,
        };
        events.push((op.began, false, len_before, len_after));
        if completes {
            events.push((op.ended, true, len_before, len_after));
        }
    }
    check_real_time_order(events)
}

/// Checks real-time order: if operation A completed before operation B started, B must not observe an older
/// state than A did.
fn check_real_time_order(mut events: Vec<HistoryEvent>) -> Result<(), Violation> {
    // At equal times, invocations sort before completions, so those operations count as concurrent.
    events.sort_unstable();
    let mut seen = 0;
    for (time, completes, len_before, len_after) in events {
        if completes {
            seen = seen.max(len_after);
        } else if len_before < seen {
            return Err(Violation::Stale { time, len_before, seen });
        }
    }
    Ok(())
}
