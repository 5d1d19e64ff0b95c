//! Decides how long the next batch waits for more writers under `appendfsync always`.
//!
//! Most clients write again right after their reply. Without a wait, they would split into two groups that
//! take turns, and each write would take two commits. A writer is *prompt* if it returns within one commit's
//! time. A batch waits for the prompt writers of the previous one, for at most that time. It does not wait
//! for a client that pauses between its writes, nor while prompt writers mostly fail to return, as those do
//! whose requests arrive at random.

use aikv_db::propagation::ReplOffset;

/// A batch of this size is not delayed, because its bytes take about as long as a commit of its own.
const FULL_BATCH_BYTES: usize = 128 << 10;

/// A batch that was submitted, and its writers.
#[derive(Clone, Copy, Default)]
struct Batch {
    /// The batch has the writes that end after `start`, and up to `end`.
    start: ReplOffset,
    end: ReplOffset,
    prompt_writers: u64,
    /// How many of its writers have written again in time.
    returned_writers: u64,
}

impl Batch {
    fn has_write(&self, end: ReplOffset) -> bool {
        self.start < end && end <= self.end
    }
}

#[derive(Default)]
pub(super) struct GroupCommit {
    /// The last batch that became durable.
    durable: Batch,
    /// The last batch that was submitted.
    submitted: Batch,
    /// The prompt writers since that batch.
    prompt_writers: u64,
    /// Until when a writer of `durable` is prompt, in monotonic nanoseconds.
    deadline_ns: u64,
    last_commit_ns: u64,
    /// True if at least half of the prompt writers returned the last time that there were any.
    is_worth_waiting: bool,
}

impl GroupCommit {
    /// Records a write of a client whose previous write ended at `previous_write`.
    #[inline]
    pub(super) fn count_write(&mut self, previous_write: ReplOffset, now_ns: u64) {
        if self.durable.has_write(previous_write) {
            let is_prompt = u64::from(now_ns < self.deadline_ns);
            self.durable.returned_writers += is_prompt;
            self.prompt_writers += is_prompt;
        } else if self.submitted.has_write(previous_write) {
            // This client does not wait for its replies, so no batch needs to wait for the client.
            self.submitted.returned_writers += 1;
        }
    }

    /// Returns the time until which a batch of `bytes` should wait, or `None` if it should start now.
    pub(super) fn deadline_ns(&self, bytes: usize, now_ns: u64) -> Option<u64> {
        let is_incomplete = self.durable.returned_writers < self.durable.prompt_writers;
        let should_wait = self.is_worth_waiting && is_incomplete && (1..FULL_BATCH_BYTES).contains(&bytes);
        Some(self.deadline_ns).filter(|deadline_ns| should_wait && now_ns < *deadline_ns)
    }

    pub(super) fn on_batch_submitted(&mut self, end: ReplOffset) {
        let prompt_writers = std::mem::take(&mut self.prompt_writers);
        self.submitted = Batch { start: self.submitted.end, end, prompt_writers, returned_writers: 0 };
    }

    pub(super) fn on_batch_durable(&mut self, commit_ns: u64, now_ns: u64) {
        let Batch { prompt_writers, returned_writers, .. } =
            std::mem::replace(&mut self.durable, self.submitted);
        if prompt_writers > 0 {
            self.is_worth_waiting = 2 * returned_writers >= prompt_writers;
        }
        // One stalled commit must not make the next batch wait as long.
        self.deadline_ns = now_ns + commit_ns.min(std::mem::replace(&mut self.last_commit_ns, commit_ns));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::util::rng::Rng;

    const COMMIT_NS: u64 = 1000;

    /// Lets clients write for 2,000 commits' time, each with a pause after its reply. Returns the mean time
    /// that each has waited for a reply, in commits.
    fn mean_waits(clients: usize, mut pause_ns: impl FnMut(usize) -> u64) -> Vec<f64> {
        let (mut group, mut end) = (GroupCommit::default(), 0);
        let mut write_at: Vec<u64> = (0..clients as u64).map(|client| client * 130).collect();
        let (mut previous, mut waits) = (vec![0; clients], vec![Vec::new(); clients]);
        let (mut buffered, mut submitted, mut done_at) = (Vec::new(), Vec::<usize>::new(), None);
        for now in (0..2000 * COMMIT_NS).step_by(10) {
            if done_at.take_if(|at| *at == now).is_some() {
                group.on_batch_durable(COMMIT_NS, now);
                for client in submitted.drain(..) {
                    waits[client].push(now - write_at[client]);
                    write_at[client] = now + pause_ns(client).next_multiple_of(10);
                }
            }
            for client in (0..clients).filter(|client| write_at[*client] == now) {
                end += 1;
                group.count_write(ReplOffset(std::mem::replace(&mut previous[client], end)), now);
                buffered.push(client);
            }
            if done_at.is_none() && !buffered.is_empty() && group.deadline_ns(buffered.len(), now).is_none() {
                group.on_batch_submitted(ReplOffset(end));
                (submitted, done_at) = (std::mem::take(&mut buffered), Some(now + COMMIT_NS));
            }
        }
        waits
            .iter()
            .map(|all| all.iter().sum::<u64>() as f64 / (all.len() as u64 * COMMIT_NS) as f64)
            .collect()
    }

    #[test]
    fn prompt_clients_share_one_commit() {
        assert_eq!(mean_waits(1, |_| 100), [1.0]);
        for round_trip_ns in [100, 600] {
            let waits = mean_waits(8, |client| round_trip_ns + 10 * client as u64);
            assert!(waits.iter().all(|wait| *wait < 1.1), "{waits:?}");
        }
    }

    #[test]
    fn client_that_pauses_delays_nobody() {
        let waits = mean_waits(4, |client| if client == 0 { 1500 } else { 100 });
        assert!(waits[1..].iter().all(|wait| *wait < 1.05), "{waits:?}");
    }

    #[test]
    fn random_arrivals_wait_hardly_longer_than_without_a_delay() {
        let mut rng = Rng::from_seed(1);
        let waits = mean_waits(30, |_| (-(1.0 - rng.next_f64()).ln() * 10_000.0) as u64);
        // On a disk that is always busy, a write waits for half of one commit, and then for its own.
        assert!(waits.iter().sum::<f64>() / 30.0 < 1.55, "{waits:?}");
    }
}
