//! The client registry. To modify a client, the caller first *checks it out*, which moves the client out of
//! the registry, and afterward *checks it in* again. Checking in is the one place that schedules the
//! resulting I/O, by adding the client to up to three lists: clients with output to write, clients with
//! requests to resume, and clients to close. The event loop drains these lists.

use super::backpressure::ReadProgress;
use super::input::AnonymousInput;
use super::limits::{BufferPeaks, ClientLimitStats, ClientLimits, ClientMemory};
use super::push::{EncodedPush, PendingPush};
use super::wait_meter::WaitMeter;
use super::{Client, ClientRole, CloseMode, ConnInfo, HeldReply};
use crate::acl::User;
use aikv_collections::prefetch;
use aikv_db::client_id::{ClientId, ClientIndex, ClientTable, OfClient};
use aikv_db::handle::HandleIssuer;
use aikv_db::propagation::ReplOffset;
use aikv_sys::clock::MonoMs;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Client indexes that need attention from the network layer.
#[derive(Default)]
struct PendingIo {
    /// Unblocked clients whose buffered requests can run.
    resume: Vec<ClientIndex>,
    /// Clients to close.
    close: Vec<ClientIndex>,
}

/// All connected clients, addressed by index or by ID.
#[derive(Default)]
pub struct Clients {
    /// A client is `None` while it is checked out. The queue has the clients with output to write.
    table: ClientTable<Option<Box<Client>>>,
    issuer: HandleIssuer<OfClient>,
    by_id: HashMap<ClientId, ClientIndex>,
    /// The ID of the most recently added client.
    last_id: ClientId,
    pending_io: PendingIo,
    /// Pushes for clients that are checked out.
    pending_pushes: Vec<PendingPush>,
    pending_push_bytes: u64,
    /// Checked-out clients whose pending pushes exceeded the output limit. Pending pushes need a limit,
    /// because a script can generate any number of them.
    push_overflows: Vec<ClientIndex>,
    /// Clients with held output.
    held: BTreeSet<ClientIndex>,
    /// Counts the held ranges. A reply that only queues behind a held one has no range of its own.
    /// Replication links do not count, because no request waits for their output.
    pub held_replies: WaitMeter,
    /// The candidates for [`Clients::take_lingering`].
    lingering: BTreeSet<ClientIndex>,
    monitors: BTreeSet<ClientIndex>,
    pub(super) anonymous_input: AnonymousInput,
    /// Complete requests that wait for their turn. They have no budget, because AUTH may be among them.
    pub(super) anonymous_backlog: AnonymousInput,
    /// The clients with the check `LARGE_INPUT`.
    pub(super) large_inputs: BTreeSet<ClientIndex>,
    /// The unsent output that [`Clients::release_largest_outputs`] has left since the last cron run.
    pub(super) spared_output_bytes: usize,
    /// The clients whose output that function has last spared.
    pub(super) spared_readers: BTreeMap<ClientIndex, ReadProgress>,
    /// The ACL user of each client whose read access is restricted to certain keys. Before an invalidation
    /// or a keyspace event is sent, its keys are checked against the user in this map. The map is separate
    /// from `Client`, so that the user can be found while the client is checked out.
    key_restrictions: BTreeMap<ClientIndex, Arc<User>>,
    /// The buffer and memory limits in effect.
    pub limits: ClientLimits,
    /// Counts of the clients that exceeded a limit.
    pub limit_stats: ClientLimitStats,
    /// The largest recent buffer sizes, for INFO.
    pub peaks: BufferPeaks,
    /// The memory that the clients use.
    pub memory: ClientMemory,
    /// Position at which the next `cron` call continues.
    pub(super) cron_cursor: usize,
    /// Number of clients that back pressure has paused.
    pub(super) paused: usize,
    pub(super) sample: super::sample::ClientSample,
}

impl Clients {
    /// Continues the IDs in a range that `random` selects. Behind a shared address, an ID from the previous
    /// leader must not name another client in CLIENT KILL, UNBLOCK or REDIRECT. IDs stay exact as doubles.
    pub fn randomize_ids(&mut self, random: u64) {
        self.last_id = self.last_id.max(ClientId::new(random >> 12));
    }

    /// Adds a client and returns its index.
    pub fn add(&mut self, conn: ConnInfo, now: MonoMs) -> ClientIndex {
        self.last_id = ClientId::new(self.last_id.get() + 1);
        let (id, index) = (self.last_id, self.issuer.issue());
        self.by_id.insert(id, index);
        self.table.insert(index, Some(Box::new(Client::new(id, index, conn, now))));
        index
    }

    /// Gives a new client, which is checked out, the ID that it had on another node. Returns false if that ID
    /// is in use.
    pub(super) fn change_id(&mut self, client: &mut Client, id: ClientId) -> bool {
        if self.by_id.contains_key(&id) {
            return false;
        }
        self.by_id.remove(&client.id);
        self.by_id.insert(id, client.index);
        client.id = id;
        true
    }

    /// Creates an internal client, which has no connection and is not registered.
    pub fn internal(now: MonoMs) -> Box<Client> {
        let mut client = Client::new(ClientId::INTERNAL, ClientIndex::INTERNAL, ConnInfo::default(), now);
        client.role = ClientRole::Internal;
        client.set_authenticated(true);
        Box::new(client)
    }

    /// Returns the number of clients, including those that are checked out.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns true if there are no clients.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns the client at an index, or `None` if there is none or it is checked out.
    #[inline]
    pub fn get(&self, index: ClientIndex) -> Option<&Client> {
        self.table.get(index)?.as_deref()
    }

    /// Mutable version of [`Clients::get`]. Does not schedule any I/O.
    #[inline]
    pub fn get_mut(&mut self, index: ClientIndex) -> Option<&mut Client> {
        self.table.get_mut(index)?.as_deref_mut()
    }

    /// Returns the index of the client with this ID.
    pub fn index_of(&self, id: ClientId) -> Option<ClientIndex> {
        self.by_id.get(&id).copied()
    }

    /// Iterates over all clients that are not checked out.
    pub fn iter(&self) -> impl Iterator<Item = &Client> {
        self.table.values().filter_map(Option::as_deref)
    }

    /// Mutable version of [`Clients::iter`]. Unlike checking a client in, this does not schedule any I/O.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Client> {
        self.table.values_mut().filter_map(Option::as_deref_mut)
    }

    /// Returns a copy of all indexes in use, so that the caller can modify clients while iterating.
    pub fn indexes(&self) -> Vec<ClientIndex> {
        self.table.handles_from(0).collect()
    }

    /// Returns up to `max` indexes in use, starting at position `from` and wrapping around.
    pub(super) fn next_indexes(&self, from: usize, max: usize) -> Vec<ClientIndex> {
        self.table.handles_from(from).take(max).collect()
    }

    /// Prefetches the `Client` fields that are accessed when a push message is delivered.
    #[inline]
    pub fn prefetch(&self, index: ClientIndex) {
        if let Some(client) = self.get(index) {
            prefetch(&raw const client.close);
            prefetch(&raw const client.reply);
            prefetch(&raw const client.subscriptions);
            prefetch(&raw const client.bytes_out);
            prefetch(&raw const client.buffer_stats.reply_peak);
        }
    }

    /// Prefetches the end of the client's output buffer. Call this some time after [`Clients::prefetch`],
    /// because finding the address reads a field that the earlier call prefetches.
    #[inline]
    pub fn prefetch_output(&self, index: ClientIndex) {
        if let Some(client) = self.get(index) {
            let end = client.reply.write_ptr();
            prefetch(end);
            prefetch(end.wrapping_add(64));
        }
    }

    // ---- Checking out and in ----

    /// Moves a client out of the registry. The caller must check it in again or remove it.
    #[inline]
    pub fn check_out(&mut self, index: ClientIndex) -> Option<Box<Client>> {
        self.table.get_mut(index)?.take()
    }

    /// Checks out a client by ID.
    pub fn check_out_by_id(&mut self, id: ClientId) -> Option<Box<Client>> {
        self.check_out(self.index_of(id)?)
    }

    /// Returns a client to the registry and schedules the I/O that it needs.
    #[inline]
    pub fn check_in(&mut self, mut client: Box<Client>) {
        self.schedule_io(&mut client);
        let entry = &mut self.table[client.index];
        assert!(entry.is_none(), "a client is checked in only once");
        *entry = Some(client);
    }

    /// Adds the client to the pending lists and enforces its output limit.
    #[inline]
    fn schedule_io(&mut self, client: &mut Client) {
        if !client.reply.is_empty() {
            self.schedule_write(client.index);
            self.check_output(client);
        }
        if client.woken {
            client.woken = false;
            self.pending_io.resume.push(client.index);
        }
        if client.close.is_some() {
            self.schedule_close(client);
        }
        self.mark_memory_dirty(client.index);
    }

    /// Adds the client to the list of clients to close. A client that must get its reply first is added once
    /// its output is empty.
    #[cold]
    fn schedule_close(&mut self, client: &mut Client) {
        if client.close == Some(CloseMode::Now) || client.reply.is_empty() {
            client.close_now();
            self.pending_io.close.push(client.index);
        } else if client.has_held_output() {
            self.lingering.insert(client.index);
        }
    }

    /// Returns a client that is marked for closing, but whose reply is still held until a write becomes
    /// durable. The caller must close it.
    pub fn take_lingering(&mut self) -> Option<ClientIndex> {
        let is_lingering =
            |client: &Client| client.close == Some(CloseMode::AfterReply) && client.has_held_output();
        loop {
            let index = self.lingering.pop_first()?;
            if self.get(index).is_some_and(is_lingering) {
                return Some(index);
            }
        }
    }

    /// Removes a client that is checked out.
    pub fn remove(&mut self, client: Box<Client>) {
        let entry = self.table.remove(client.index);
        assert!(matches!(entry, Some(None)), "the client is checked out");
        self.issuer.retire(client.index);
        drop(self.take_pending_pushes(client.index));
        self.lingering.remove(&client.index);
        self.large_inputs.remove(&client.index);
        self.anonymous_input.set(client.id, 0);
        self.anonymous_backlog.set(client.id, 0);
        self.by_id.remove(&client.id);
        self.paused -= usize::from(client.is_paused());
        self.key_restrictions.remove(&client.index);
        self.monitors.remove(&client.index);
        if !client.held.is_empty() {
            self.held.remove(&client.index);
        }
        self.memory.bytes -= client.buffer_stats.accounted_bytes();
    }

    // ---- Users ----

    /// Sets the ACL user of a client that is checked out.
    pub fn set_user(&mut self, client: &mut Client, user: Arc<User>) {
        if user.can_read_all_keys() || client.index == ClientIndex::INTERNAL {
            self.key_restrictions.remove(&client.index);
        } else {
            self.key_restrictions.insert(client.index, Arc::clone(&user));
        }
        client.set_user(user);
    }

    /// Returns true if the user of any client is restricted to certain keys or databases.
    pub fn has_key_restrictions(&self) -> bool {
        !self.key_restrictions.is_empty()
    }

    /// Returns the client's ACL user if that user is restricted to certain keys or databases. Returns `None`
    /// if the client may read every key.
    #[inline]
    pub fn key_restriction(&self, id: ClientId) -> Option<&Arc<User>> {
        if self.key_restrictions.is_empty() { None } else { self.key_restrictions.get(&self.index_of(id)?) }
    }

    // ---- Interface for the network layer ----

    /// Returns true if any client has output to write or requests to resume.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.table.has_queued() || !self.pending_io.resume.is_empty()
    }

    /// Takes the list of clients with output to write, in the allocation of `spare`. The write of a
    /// checked-out client is scheduled again when it is checked in.
    #[inline]
    pub fn take_pending_writes(&mut self, spare: Vec<ClientIndex>) -> Vec<ClientIndex> {
        self.table.take_queue(spare)
    }

    /// Schedules another write for a client, if it still exists.
    #[inline]
    pub fn schedule_write(&mut self, index: ClientIndex) {
        self.table.enqueue(index);
    }

    /// Returns true if the client's output will be written in this iteration, as opposed to waiting for a
    /// writable socket.
    pub fn is_write_pending(&self, index: ClientIndex) -> bool {
        self.table.is_queued(index)
    }

    /// Takes the list of unblocked clients whose requests can run.
    pub fn take_woken(&mut self) -> Vec<ClientIndex> {
        std::mem::take(&mut self.pending_io.resume)
    }

    /// Takes the list of clients to close.
    pub fn take_closing(&mut self) -> Vec<ClientIndex> {
        std::mem::take(&mut self.pending_io.close)
    }

    // ---- Pushes ----

    /// Writes a push to a client and returns the output offset at which it starts, or `None` if nothing was
    /// written. For a checked-out client, the push is queued until its current command has replied. For a
    /// client that is gone, it is dropped.
    pub fn push(&mut self, index: ClientIndex, push: &mut EncodedPush<'_>) -> Option<u64> {
        let Some(mut client) = self.table.get_mut(index)?.take() else {
            let pending = push.encode_pending(index);
            // Invalidations count toward the normal limit, messages toward the pub/sub limit.
            let output = &self.limits.output;
            let hard = if pending.needs_subscription { output.normal.hard } else { output.pubsub.hard };
            if hard == 0 || self.pending_push_bytes <= hard {
                self.pending_push_bytes += pending.bytes();
                self.pending_pushes.push(pending);
            } else if !self.push_overflows.contains(&index) {
                self.push_overflows.push(index);
            }
            return None;
        };
        let start = client.output_end();
        if client.close.is_none() {
            push.write_to(&mut client);
        }
        let written = client.output_end() > start;
        self.check_in(client);
        written.then_some(start)
    }

    /// Appends bytes to a client's output, unless it is checked out or closing.
    pub fn send(&mut self, index: ClientIndex, bytes: &[u8]) {
        if let Some(mut client) = self.check_out(index) {
            if client.close.is_none() {
                client.reply.seal();
                client.reply.raw(bytes);
            }
            self.check_in(client);
        }
    }

    /// Returns true if any checked-out client has pending pushes.
    #[inline]
    pub fn has_pending_pushes(&self) -> bool {
        !self.pending_pushes.is_empty()
    }

    /// Takes the pushes queued for a checked-out client. Returns `None` if they exceeded its output limit.
    #[cold]
    pub fn take_pending_pushes(&mut self, index: ClientIndex) -> Option<Vec<PendingPush>> {
        let pushes: Vec<PendingPush> =
            self.pending_pushes.extract_if(.., |pending| pending.index == index).collect();
        self.pending_push_bytes -= pushes.iter().map(PendingPush::bytes).sum::<u64>();
        let overflowed = self.push_overflows.extract_if(.., |other| *other == index).count() > 0;
        (!overflowed).then_some(pushes)
    }

    // ---- Held replies ----

    /// Holds back a range of a client's output until `held.repl_offset` is durable. Does nothing for internal
    /// clients.
    pub fn hold(&mut self, client: &mut Client, held: HeldReply) {
        if client.index == ClientIndex::INTERNAL {
            return;
        }
        if client.held.is_empty() {
            self.held.insert(client.index);
        }
        let ranges_before = client.held.len();
        client.hold(held);
        if client.held.len() > ranges_before && !client.role.is_replication_link() {
            self.held_replies.begin();
        }
    }

    /// Also runs periodically, because a range can end without a release, as when its client is closed.
    pub(super) fn recount_held_replies(&mut self) {
        let clients = self.held.iter().filter_map(|index| self.get(*index));
        let clients = clients.filter(|client| !client.role.is_replication_link());
        let remaining = clients.map(|client| client.held.len() as u64).sum();
        self.held_replies.set_current(remaining);
    }

    /// Returns the number of clients with held output.
    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Releases the output that waits for a replication offset of at most `durable`, and schedules that
    /// output for writing.
    pub fn release_held_replies(&mut self, durable: ReplOffset) {
        let mut held = std::mem::take(&mut self.held);
        held.retain(|index| {
            let Some(entry) = self.table.get_mut(*index) else { return false };
            // A checked-out client stays in the set.
            let Some(client) = entry else { return true };
            let held_before = client.held.len();
            client.sendable_bytes(durable);
            let (released, still_held) = (client.held.len() < held_before, !client.held.is_empty());
            if released {
                self.schedule_write(*index);
            }
            still_held
        });
        self.held = held;
        self.recount_held_replies();
    }

    /// Returns the indexes of the clients with held output.
    pub fn held_indexes(&self) -> Vec<ClientIndex> {
        self.held.iter().copied().collect()
    }

    /// Returns the clients with an unacknowledged write. `durable` is the replication offset up to which
    /// writes are durable, and `written` is the offset up to which the AOF has been written. A client is
    /// included if the reply to one of its writes waits for an offset past `durable`. A client with unsent
    /// output is also included if its last write is past `written`.
    pub fn unacknowledged_writers(&self, durable: ReplOffset, written: ReplOffset) -> Vec<ClientIndex> {
        let is_unacknowledged = |client: &&Client| {
            let held = client.held.iter().any(|range| range.wrote && range.repl_offset > durable);
            held || (client.write_offset > written && !client.reply.is_empty())
        };
        self.iter().filter(is_unacknowledged).map(|client| client.index).collect()
    }

    /// Lowers each client's write offset to at most `offset`. Called after the dataset and the replication
    /// stream were replaced. A client's earlier writes are not in the new dataset or stream, so WAIT must not
    /// wait for their offsets.
    pub fn clamp_write_offsets(&mut self, offset: ReplOffset) {
        for client in self.iter_mut() {
            client.write_offset = client.write_offset.min(offset);
            client.strict_write_offset = client.strict_write_offset.min(offset);
        }
    }

    // ---- Monitors ----

    /// Returns true if a client is in MONITOR mode.
    #[inline]
    pub fn has_monitors(&self) -> bool {
        !self.monitors.is_empty()
    }

    /// Returns a copy of the list of MONITOR clients, so that the caller can modify them while iterating.
    pub fn monitors(&self) -> Vec<ClientIndex> {
        self.monitors.iter().copied().collect()
    }

    /// Makes a client a monitor, or a normal client again.
    pub fn set_monitor(&mut self, client: &mut Client, on: bool) {
        if on {
            client.role = ClientRole::Monitor;
            self.monitors.insert(client.index);
        } else if client.role == ClientRole::Monitor {
            client.role = ClientRole::Normal;
            self.monitors.remove(&client.index);
        }
    }

    /// Clears the monitor set. Used in a fork child, which has no client connections.
    pub fn clear_monitors(&mut self) {
        self.monitors.clear();
    }

    /// Returns true unless the client's ACL user is denied read access to the key.
    pub fn can_read_key(&self, id: ClientId, db: Option<usize>, key: &[u8]) -> bool {
        self.key_restriction(id).is_none_or(|user| user.can_read_key(db, key))
    }

    /// Returns true if the client's ACL user is denied read access to the key.
    pub fn is_key_hidden(&self, index: ClientIndex, db: usize, key: &[u8]) -> bool {
        self.key_restrictions.get(&index).is_some_and(|user| !user.can_read_key(Some(db), key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::BlockedClients;
    use crate::client::limits::BufferSizes;
    use crate::client::multi::MultiQueue;
    use crate::client::push::Push;
    use crate::tracking::Tracking;
    use aikv_db::command::KeyHashHint;
    use aikv_db::command::table::placeholder_command;
    use aikv_db::resp::{OwnedArgs, QueryBuffer};

    fn pending_writes(clients: &mut Clients) -> Vec<ClientIndex> {
        clients
            .take_pending_writes(Vec::new())
            .into_iter()
            .filter(|index| clients.get(*index).is_some())
            .collect()
    }

    #[test]
    fn checked_out_client_is_rescheduled_for_write() {
        let mut clients = Clients::default();
        let index = clients.add(ConnInfo::default(), MonoMs::default());
        let mut client = clients.check_out(index).unwrap();
        client.reply.ok();
        clients.check_in(client);
        let client = clients.check_out(index).unwrap();
        assert!(pending_writes(&mut clients).is_empty());
        clients.check_in(client);
        assert_eq!(pending_writes(&mut clients), [index]);
        // Repeated check-ins schedule only one write.
        for _ in 0..3 {
            let client = clients.check_out(index).unwrap();
            clients.check_in(client);
        }
        assert_eq!(pending_writes(&mut clients), [index]);
    }

    #[test]
    fn held_stream_of_a_replica_is_not_a_waiting_reply() {
        let mut clients = Clients::default();
        for role in [ClientRole::Normal, ClientRole::Replica, ClientRole::Primary] {
            let index = clients.add(ConnInfo::default(), MonoMs::default());
            let mut client = clients.check_out(index).unwrap();
            client.role = role;
            clients
                .hold(&mut client, HeldReply { output_offset: 0, repl_offset: ReplOffset(1), wrote: false });
            clients.check_in(client);
        }
        clients.recount_held_replies();
        assert_eq!(
            (clients.held_count(), clients.held_replies.count(), clients.held_replies.current()),
            (3, 1, 1)
        );
    }

    #[test]
    fn held_output_is_released_when_index_is_reused() {
        let mut clients = Clients::default();
        for round in 1..4 {
            let index = clients.add(ConnInfo::default(), MonoMs::default());
            let mut client = clients.check_out(index).unwrap();
            client.reply.ok();
            clients.hold(
                &mut client,
                HeldReply { output_offset: 0, repl_offset: ReplOffset(round), wrote: true },
            );
            clients.check_in(client);
            assert_eq!(pending_writes(&mut clients), [index]);
            clients.release_held_replies(ReplOffset(round - 1));
            let unacknowledged =
                |clients: &Clients| clients.unacknowledged_writers(ReplOffset(round - 1), ReplOffset::MAX);
            assert_eq!((pending_writes(&mut clients), unacknowledged(&clients)), (vec![], vec![index]));
            if round < 3 {
                let client = clients.check_out(index).unwrap();
                clients.remove(client);
                continue;
            }
            clients.release_held_replies(ReplOffset(round));
            assert_eq!((pending_writes(&mut clients), unacknowledged(&clients)), (vec![index], vec![]));
        }
    }

    #[test]
    fn stale_index_finds_neither_the_next_client_nor_a_checked_out_one() {
        let mut clients = Clients::default();
        let mut push = EncodedPush::new(Push::Moved { channel: b"c", remaining: 0 });
        let stale = clients.add(ConnInfo::default(), MonoMs::default());
        clients.schedule_write(stale);
        let client = clients.check_out(stale).unwrap();
        clients.push(stale, &mut push);
        assert!(clients.has_pending_pushes());
        clients.remove(client);
        let index = clients.add(ConnInfo::default(), MonoMs::default());
        assert_eq!(index.position(), stale.position());
        assert!(clients.get(stale).is_none() && clients.check_out(stale).is_none());
        assert_eq!((clients.push(stale, &mut push), clients.has_pending_pushes()), (None, false));
        for scheduled in [index, stale, index] {
            clients.schedule_write(scheduled);
        }
        assert_eq!(clients.take_pending_writes(Vec::new()), [index]);
    }

    #[test]
    fn only_a_closing_client_with_held_output_lingers() {
        let (mut clients, closing) = (Clients::default(), Some(CloseMode::AfterReply));
        let [_open, _released, lingering] = [(None, 2), (closing, 1), (closing, 2)].map(|(close, offset)| {
            let index = clients.add(ConnInfo::default(), MonoMs::default());
            let mut client = clients.check_out(index).unwrap();
            client.reply.ok();
            client.close = close;
            clients.hold(
                &mut client,
                HeldReply { output_offset: 0, repl_offset: ReplOffset(offset), wrote: true },
            );
            clients.check_in(client);
            index
        });
        clients.release_held_replies(ReplOffset(1));
        assert_eq!([clients.take_lingering(), clients.take_lingering()], [Some(lingering), None]);
    }

    #[test]
    fn wider_hold_covers_later_output() {
        let mut clients = Clients::default();
        let index = clients.add(ConnInfo::default(), MonoMs::default());
        let mut client = clients.check_out(index).unwrap();
        client.reply.ok();
        let start = client.output_end();
        client.reply.ok();
        clients
            .hold(&mut client, HeldReply { output_offset: start, repl_offset: ReplOffset(1), wrote: true });
        clients.hold(&mut client, HeldReply { output_offset: 0, repl_offset: ReplOffset(2), wrote: false });
        assert_eq!(
            (client.sendable_bytes(ReplOffset(1)), client.sendable_bytes(ReplOffset(2))),
            (0, usize::MAX)
        );
    }

    #[test]
    fn close_after_reply_waits_for_empty_output() {
        let mut clients = Clients::default();
        let index = clients.add(ConnInfo::default(), MonoMs::default());
        let mut client = clients.check_out(index).unwrap();
        client.reply.ok();
        client.close = Some(CloseMode::AfterReply);
        clients.check_in(client);
        assert!(clients.take_closing().is_empty());
        let mut client = clients.check_out(index).unwrap();
        client.reply.clear();
        clients.check_in(client);
        assert_eq!(clients.take_closing(), [index]);
    }

    #[test]
    fn client_with_held_reply_is_not_idle() {
        let mut clients = Clients::default();
        let [idle, waiting] = [(); 2].map(|()| clients.add(ConnInfo::default(), MonoMs::default()));
        let mut client = clients.check_out(waiting).unwrap();
        client.reply.ok();
        clients.hold(&mut client, HeldReply { output_offset: 0, repl_offset: ReplOffset(9), wrote: true });
        clients.check_in(client);
        clients.limits.idle_timeout_s = 1;
        clients.limits.now = MonoMs::from_ms(5000);
        clients.cron(&Tracking::default(), &BlockedClients::default());
        assert_eq!(clients.take_closing(), [idle]);
    }

    #[test]
    fn buffer_peak_expires_after_two_periods() {
        let (tracking, blocked) = (Tracking::default(), BlockedClients::default());
        let mut clients = Clients::default();
        let index = clients.add(ConnInfo::default(), MonoMs::default());
        clients.get_mut(index).unwrap().query_buf.feed(&[b'x'; 100]);
        clients.check_query_buffer(index, usize::MAX);
        for (now_ms, largest) in [(5000, 100), (10_000, 100), (15_000, 0)] {
            if now_ms == 10_000 {
                clients.get_mut(index).unwrap().query_buf = QueryBuffer::default();
            }
            clients.limits.now = MonoMs::from_ms(now_ms);
            clients.cron(&tracking, &blocked);
            assert_eq!(clients.peaks.largest(), BufferSizes { input: largest, output: 0 }, "{now_ms}");
        }
    }

    #[test]
    fn query_buffer_limit_ignores_spare_multi_capacity() {
        const KIB: usize = 1024;
        let set = placeholder_command();
        let args = OwnedArgs::from_slices(&[b"SET", b"k", &[b'v'; KIB]]);
        let (mut clients, mut queue) = (Clients::default(), MultiQueue::default());
        for _ in 0..900 {
            queue.push(set, &args.as_args(), KeyHashHint::default());
        }
        let index = clients.add(ConnInfo::default(), MonoMs::default());
        clients.get_mut(index).unwrap().begin_multi(queue);
        clients.check_query_buffer(index, KIB * KIB);
        assert!(clients.take_closing().is_empty());
        clients.check_query_buffer(index, 900 * KIB);
        assert_eq!(clients.take_closing(), [index]);
    }
}
