//! Writes to the target: routes commands by hash slot and pipelines them.
//!
//! Many batches are in flight while the next one is encoded. The caller judges the replies for keys, and any
//! other error reply ends the import. So does a connection that breaks with a batch in flight, because the
//! outcome of that batch is unknown.
//!
//! With `--follow`, the requests that a former primary has refused go to its successor. The service port
//! needs none of that, because a handover moves its connections.

use super::batch::Batch;
use super::cross_slot::CrossSlotLog;
use super::keys::Key;
use super::reconnect::{Backoff, Fault, START_AGAIN, elapsed_since, find_owner, require_primary};
use super::{ToolResult, lock};
use crate::command_line::Endpoint;
use crate::connection::{Access, Address, Connection, Value};
use crate::layout::{Info, KeyCounts, Layout};
use crate::progress;
use aikv_db::client_id::IMPORT_CLIENT_NAME;
use aikv_db::resp::push_request;
use aikv_sys::clock::boot_time_us;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The queued commands are sent when their size, summed over all nodes, reaches this many bytes.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// Replies are awaited only beyond this many unanswered bytes, summed over all nodes. The target needs longer
/// to run that much than to fsync and replicate it, so the import does not wait for a slow disk.
pub(super) const WINDOW_BYTES: usize = 8 << 20;
/// Number of bytes of a key that an error message shows.
const SHOWN_KEY_BYTES: usize = 100;
const INDEXING_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A connection that has been idle for this long is checked before it gets a write. A check takes up to a
/// tick of the kernel, which is too long for each batch.
const CHECK_AFTER_IDLE: Duration = Duration::from_millis(50);
/// A stopping primary waits a few seconds for an import to leave, so an idle import checks this often.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const IMPORT_SOURCE_ON: &[&[u8]] = &[b"CLIENT", b"IMPORT-SOURCE", b"ON"];
/// Lets the target end `import-mode` if this process is killed. The import also works if an ACL refuses this.
const SET_NAME: &[&[u8]] = &[b"CLIENT", b"SETNAME", IMPORT_CLIENT_NAME];

/// Checks a connection that has nothing in flight, without waiting for the server.
fn require_open(connection: &mut Connection) -> ToolResult<()> {
    if connection.wait_for_input(Duration::from_micros(1)) == Ok(false) {
        return Ok(());
    }
    Err(format!("The target {} has closed the connection", connection.address()))
}

/// A primary of the target.
struct TargetNode {
    connection: Connection,
    /// The time of the last request, in microseconds since boot.
    used_at_us: u64,
    queued: Batch,
    /// The import enabled `import-mode` on this node and must disable it.
    must_leave_import_mode: bool,
}

/// A batch whose replies are unread. It is kept so that an error can name the command and its key.
struct SentBatch {
    node: usize,
    batch: Batch,
}

/// The replies to the queued commands so far.
#[derive(Default)]
pub(crate) struct Replies {
    pub integer_sum: u64,
    /// The replies for [`Target::push_key`], which the caller takes.
    pub keys: Vec<KeyReply>,
}

pub(crate) struct KeyReply {
    pub key: Key,
    pub reply: Value,
}

/// Returns true if a request has not run because the node is no longer the primary.
fn is_redirect(reply: &Value) -> bool {
    let Value::Error(error) = reply else { return false };
    matches!(error.split(' ').next(), Some("MOVED" | "CLUSTERDOWN" | "READONLY"))
}

/// Like [`Value::error`], without the errors that Redis also gives to a write that it then replicates.
fn divergence(reply: &Value) -> Option<&str> {
    const REPLICATED_ERRORS: [&str; 2] = ["ERR non scaling filter is full", "CMS: INCRBY overflow"];
    match reply {
        Value::Array(items) => items.iter().find_map(divergence),
        _ => reply.error().filter(|error| !REPLICATED_ERRORS.contains(error)),
    }
}

impl TargetNode {
    fn describe_rejection(&self, subject: &str, error: &str) -> String {
        let advice = match error.split(' ').next() {
            Some("BUSYKEY") => {
                "The target or another source has this key, so use --replace or --skip-existing"
            }
            Some("MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "READONLY") => {
                "The target has failed over, is resharding or is down. Import again when it is stable"
            }
            Some("OOM") => "Raise maxmemory on the target",
            _ => "See the server log of the target",
        };
        let (address, error) = (self.connection.address(), error.trim_end_matches('.'));
        format!("{address} rejected {subject}: {error}. {advice}")
    }
}

fn unknown_outcome(lost: String) -> String {
    format!("{lost}. The outcome of the last writes to the target is unknown")
}

/// Formats a key or command name for a message.
pub(crate) fn show(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(SHOWN_KEY_BYTES)].escape_ascii().to_string()
}

pub(crate) fn show_key(db: u64, key: &[u8]) -> String {
    format!("the key '{}' of database {db}", show(key))
}

/// One connection to each primary of the target.
pub(crate) struct Target {
    layout: Layout,
    access: Access,
    nodes: Vec<TargetNode>,
    /// The index in `nodes` of each slot's owner.
    owners: Vec<usize>,
    db: u64,
    queued_bytes: usize,
    /// Oldest first.
    in_flight: VecDeque<SentBatch>,
    in_flight_bytes: usize,
    replies: Replies,
    /// Set for an import with `--follow`.
    is_import_source: bool,
    /// Shared among all duplicates.
    indexes: Arc<Mutex<Indexes>>,
    /// Shared likewise. `None` unless the target is a sharded cluster.
    cross_slot: Option<CrossSlotLog>,
}

/// The databases and names of search indexes.
#[derive(Default)]
struct Indexes {
    /// Those that `--replace` has yet to drop.
    outdated: BTreeSet<(u64, Vec<u8>)>,
    created: BTreeSet<(u64, Vec<u8>)>,
}

pub(super) enum IndexCreation {
    Created,
    /// Every shard of a source has the same indexes.
    CreatedForOtherSource,
}

impl Target {
    /// Connects to the server at `address` or, if that is a cluster node, to all primaries of its cluster.
    pub(crate) fn discover(Endpoint { address, access }: &Endpoint) -> ToolResult<Target> {
        let mut seed = Connection::open(address, access)?;
        let layout = Layout::fetch(&mut seed)?;
        let info = Info::fetch(&mut seed)?;
        if info.is_standby() {
            return Err(format!(
                "The target {address} is a standby cluster, which takes no writes. Name its source {}, or \
                 promote it first",
                info.field("standby_source")
            ));
        }
        if !layout.is_cluster && !info.is_primary() {
            return Err(format!("The target {address} is a replica. Name its primary"));
        }
        let assigned: usize = layout.primaries.iter().map(|primary| primary.slots().count()).sum();
        if assigned < usize::from(SLOTS) {
            return Err(format!(
                "The cluster of {address} has assigned only {assigned} of {SLOTS} slots. Create it first, \
                 with redis-cli --cluster create"
            ));
        }
        Target::connect(layout, access.clone())
    }

    /// Opens another set of connections, for the thread of a source.
    pub(crate) fn duplicate(&self) -> ToolResult<Target> {
        self.duplicate_with(self.layout.clone())
    }

    /// Opens connections to the servers that are the primaries now.
    pub(super) fn duplicate_after_failovers(&self) -> ToolResult<Target> {
        let mut layout = self.layout.clone();
        for node in 0..self.nodes.len() {
            if let Some(slot) = self.first_slot_of(node) {
                let found = Backoff::default().retry(|| find_owner(&self.layout, slot, &self.access));
                layout.replace_primary(found.map_err(Fault::into_message)?.primary);
            }
        }
        self.duplicate_with(layout)
    }

    fn duplicate_with(&self, layout: Layout) -> ToolResult<Target> {
        let (indexes, cross_slot) = (Arc::clone(&self.indexes), self.cross_slot.clone());
        Ok(Target { indexes, cross_slot, ..Target::connect(layout, self.access.clone())? })
    }

    /// Returns the slot by which the successor of a node is found. `None` unless the node is in a cluster and
    /// has slots.
    fn first_slot_of(&self, node: usize) -> Option<u16> {
        self.layout.primaries[node].slots().next().filter(|_| self.layout.is_cluster)
    }

    pub(super) fn cross_slot_log(&self) -> Option<&CrossSlotLog> {
        self.cross_slot.as_ref()
    }

    pub(super) fn report_cross_slot(&self) {
        if let Some(log) = &self.cross_slot {
            log.report();
        }
    }

    pub(super) fn describe_lost_rules(&self) -> Option<String> {
        let has_lost_rules = self.cross_slot.as_ref().is_some_and(CrossSlotLog::has_lost_rules);
        has_lost_rules.then(|| "the rules between time series of different slots have no effect".to_owned())
    }

    /// Marks an index for `--replace`. The index stays until its keys are copied, so that a failed import
    /// does not leave the target without it.
    pub(super) fn mark_index_outdated(&self, db: u64, name: &[u8]) {
        lock(&self.indexes).outdated.insert((db, name.to_vec()));
    }

    /// Runs the command `create` for an index of the selected database, after dropping an outdated version.
    pub(super) fn create_index(&mut self, name: &[u8], create: &[&[u8]]) -> ToolResult<IndexCreation> {
        // The lock keeps the thread of another shard from finding the index in between.
        let (shared, index) = (Arc::clone(&self.indexes), (self.db, name.to_vec()));
        let mut indexes = lock(&shared);
        if indexes.created.contains(&index) {
            return Ok(IndexCreation::CreatedForOtherSource);
        }
        if indexes.outdated.remove(&index) {
            self.call(b"", &[b"FT.DROPINDEX", name])?;
        }
        self.call(b"", create)?;
        indexes.created.insert(index);
        Ok(IndexCreation::Created)
    }

    fn connect(layout: Layout, access: Access) -> ToolResult<Target> {
        let (mut nodes, mut owners) = (Vec::new(), vec![0; usize::from(SLOTS)]);
        for (index, primary) in layout.primaries.iter().enumerate() {
            for slot in primary.slots() {
                owners[usize::from(slot)] = index;
            }
            let connection = Connection::open(&primary.address, &access)?;
            nodes.push(TargetNode {
                connection,
                used_at_us: boot_time_us(),
                queued: Batch::default(),
                must_leave_import_mode: false,
            });
        }
        Ok(Target {
            cross_slot: layout.is_sharded.then(CrossSlotLog::default),
            layout,
            access,
            nodes,
            owners,
            db: 0,
            queued_bytes: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            replies: Replies::default(),
            is_import_source: false,
            indexes: Arc::default(),
        })
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.layout.is_cluster
    }

    pub(crate) fn is_valkey(&self) -> bool {
        self.layout.is_valkey
    }

    /// Queues a command for the owner of `slot`.
    pub(crate) fn push(&mut self, slot: u16, args: &[&[u8]]) -> ToolResult<()> {
        self.queue(slot, |batch| batch.push(args.iter().copied()))
    }

    /// Queues the RESTORE of a key. The key returns in [`Replies::keys`].
    pub(crate) fn push_key(&mut self, key: Key) -> ToolResult<()> {
        self.queue(key_slot(key.name()), |batch| batch.push_key(key))
    }

    /// Queues commands with MULTI and EXEC around them.
    pub(super) fn push_transaction<'a>(
        &mut self,
        slot: u16,
        commands: impl ExactSizeIterator<Item = Vec<&'a [u8]>>,
    ) -> ToolResult<()> {
        self.queue(slot, |batch| batch.push_transaction(commands))
    }

    fn queue(&mut self, slot: u16, append: impl FnOnce(&mut Batch)) -> ToolResult<()> {
        let batch = &mut self.nodes[self.owners[usize::from(slot)]].queued;
        let start = batch.len_bytes();
        append(batch);
        self.queued_bytes += batch.len_bytes() - start;
        if self.queued_bytes >= BATCH_BYTES { self.send_queued() } else { Ok(()) }
    }

    /// Runs `batch` on the owner of `key` with nothing else in flight, so that the import can go on if the
    /// server closes the connection. That counts as an error reply. Returns the first error reply, or else
    /// the last reply.
    ///
    /// # Errors
    /// Fails if an earlier command has failed, or if no new connection can be opened.
    pub(super) fn run_alone(&mut self, key: &[u8], batch: &Batch) -> ToolResult<Value> {
        self.sync()?;
        let node = self.owner_of(key_slot(key));
        let result = self.run(node, batch);
        let connection = &mut self.nodes[node].connection;
        let result = result.and_then(|reply| match reply.error() {
            // A server closes the connection after a protocol error.
            Some(_) => connection.try_call(&[b"PING"]).map(|_| reply),
            None => Ok(reply),
        });
        result.or_else(|lost| {
            *connection = Connection::open(connection.address(), &self.access)
                .map_err(|error| format!("{lost}, while sending the key '{}'. {error}", show(key)))?;
            if self.db != 0 {
                connection.call(&[b"SELECT", self.db.to_string().as_bytes()])?;
            }
            Ok(Value::Error(format!(
                "ERR {lost}. A request of {} bytes may exceed proto-max-bulk-len, client-query-buffer-limit \
                 or the free memory",
                batch.len_bytes()
            )))
        })
    }

    pub(crate) fn describe_rejected_key(&self, key: &[u8], error: &str) -> String {
        self.nodes[self.owner_of(key_slot(key))].describe_rejection(&show_key(self.db, key), error)
    }

    /// Runs `batch` on a node that has nothing in flight. Returns the first error, or else the last reply.
    fn run(&mut self, node: usize, batch: &Batch) -> ToolResult<Value> {
        let mut replies = Vec::new();
        self.send(node, batch)?;
        self.receive(node, batch, &mut replies)?;
        Ok(replies.into_iter().reduce(|a, b| if a.error().is_some() { a } else { b }).unwrap_or(Value::Nil))
    }

    /// Runs a command that must succeed.
    fn call_on(&mut self, node: usize, args: &[&[u8]]) -> ToolResult<Value> {
        let reply = self.run(node, &Batch::of(args))?;
        self.nodes[node].connection.require_success(args, reply)
    }

    fn send_queued(&mut self) -> ToolResult<()> {
        self.queued_bytes = 0;
        for node in 0..self.nodes.len() {
            let batch = std::mem::take(&mut self.nodes[node].queued);
            if batch.len_bytes() > 0 {
                self.send(node, &batch)?;
                self.in_flight_bytes += batch.len_bytes();
                self.in_flight.push_back(SentBatch { node, batch });
            }
        }
        self.await_replies(WINDOW_BYTES)
    }

    /// Judges the replies for the oldest batches, until at most `max_bytes` are in flight.
    fn await_replies(&mut self, max_bytes: usize) -> ToolResult<()> {
        while self.in_flight_bytes > max_bytes {
            let SentBatch { node, batch } =
                self.in_flight.pop_front().expect("the bytes are those of a batch");
            self.in_flight_bytes -= batch.len_bytes();
            self.judge_replies(node, batch)?;
        }
        Ok(())
    }

    fn judge_replies(&mut self, node: usize, mut batch: Batch) -> ToolResult<()> {
        let mut replies = Vec::new();
        // An error reply explains why the server has closed the connection, so it comes first.
        let received = self.receive(node, &batch, &mut replies);
        for (index, reply) in replies.into_iter().enumerate() {
            if let Some(key) = batch.take_key(index) {
                self.replies.keys.push(KeyReply { key, reply });
            } else if let Some(error) = divergence(&reply) {
                return Err(self.nodes[node].describe_rejection(&batch.describe(index), error));
            } else if let Value::Int(number) = reply {
                self.replies.integer_sum = self.replies.integer_sum.wrapping_add(number.unsigned_abs());
            }
        }
        received
    }

    fn send(&mut self, node: usize, batch: &Batch) -> ToolResult<()> {
        // A former primary may have stopped by now. Once a write is sent, its outcome would be unknown.
        if self.follows_failovers() && elapsed_since(self.nodes[node].used_at_us) >= CHECK_AFTER_IDLE {
            self.await_replies_of(node)?;
            if let Err(cause) = require_open(&mut self.nodes[node].connection) {
                self.reconnect(node, &cause, &mut Backoff::default())?;
            }
        }
        self.nodes[node].used_at_us = boot_time_us();
        let Err(lost) = self.nodes[node].connection.send_bytes(batch.bytes_from(0)) else { return Ok(()) };
        // An earlier reply may explain why the server has closed the connection.
        self.await_replies_of(node)?;
        Err(unknown_outcome(lost))
    }

    fn await_replies_of(&mut self, node: usize) -> ToolResult<()> {
        let later = self.in_flight.iter().rev().take_while(|sent| sent.node != node);
        self.await_replies(later.map(|sent| sent.batch.len_bytes()).sum())
    }

    /// Appends the replies for `batch`, which precedes all that are in flight. The requests that a former
    /// primary refuses go to its successor, together with the later ones.
    fn receive(&mut self, node: usize, batch: &Batch, replies: &mut Vec<Value>) -> ToolResult<()> {
        let (mut backoff, follows_failovers) = (Backoff::default(), self.follows_failovers());
        loop {
            let connection = &mut self.nodes[node].connection;
            batch.read_replies(connection, replies).map_err(unknown_outcome)?;
            let Some(first) = replies.iter().position(is_redirect).filter(|_| follows_failovers) else {
                return Ok(());
            };
            let refused = replies.split_off(first);
            let error = refused[0].error().unwrap_or_default();
            let cause = format!("The target {} has refused a write: {error}", connection.address());
            let mut is_all_refused = refused.iter().all(is_redirect);
            let mut requests = batch.bytes_from(first).to_vec();
            for later in self.in_flight.iter().filter(|sent| sent.node == node) {
                let mut later_replies = Vec::new();
                later.batch.read_replies(connection, &mut later_replies).map_err(unknown_outcome)?;
                is_all_refused &= later_replies.iter().all(is_redirect);
                requests.extend_from_slice(later.batch.bytes_from(0));
            }
            if !is_all_refused {
                return Err(format!("{cause}. A later write has run, so the order is lost. {START_AGAIN}"));
            }
            self.reconnect(node, &cause, &mut backoff)?;
            self.nodes[node].connection.send_bytes(&requests).map_err(unknown_outcome)?;
        }
    }

    /// Connects to the successor of a node. Only a handover passes on `import-mode`, and it loses no write.
    fn reconnect(&mut self, node: usize, cause: &str, backoff: &mut Backoff) -> ToolResult<()> {
        let slot = self.first_slot_of(node).ok_or_else(|| {
            format!("{cause}. The target has stopped or failed over, or its import-mode was turned off")
        })?;
        let connect = || {
            let mut connection = find_owner(&self.layout, slot, &self.access)?.connection;
            connection.try_call(SET_NAME).map_err(Fault::Temporary)?;
            if let Value::Error(error) = connection.try_call(IMPORT_SOURCE_ON).map_err(Fault::Temporary)? {
                require_primary(&mut connection).map_err(Fault::Temporary)?;
                return Err(Fault::Permanent(format!(
                    "The primary {} may have expired or evicted keys, because import-mode was off there, as \
                     after an unplanned failover ({error})",
                    connection.address()
                )));
            }
            connection.call(&[b"SELECT", self.db.to_string().as_bytes()]).map_err(Fault::Temporary)?;
            Ok(connection)
        };
        let connection =
            backoff.retry(connect).map_err(|fault| format!("{cause}. {}", fault.into_message()))?;
        progress(&format!("{cause}. Resumed on {}.", connection.address()));
        self.nodes[node].connection = connection;
        Ok(())
    }

    /// Waits until the target has acknowledged all queued commands.
    pub(crate) fn sync(&mut self) -> ToolResult<()> {
        self.send_queued()?;
        self.await_replies(0)
    }

    pub(crate) fn replies(&mut self) -> &mut Replies {
        &mut self.replies
    }

    /// Returns the position of the slot's owner in [`Target::connections`].
    pub(crate) fn owner_of(&self, slot: u16) -> usize {
        self.owners[usize::from(slot)]
    }

    /// Waits until all queued commands are acknowledged, then returns the connections.
    pub(crate) fn connections(&mut self) -> ToolResult<impl Iterator<Item = &mut Connection>> {
        self.sync()?;
        // The caller does not handle a failover that no write has revealed yet.
        self.check_roles(Duration::ZERO)?;
        Ok(self.nodes.iter_mut().map(|node| &mut node.connection))
    }

    /// Like [`Target::sync`], but also leaves a former primary that has got no write lately.
    pub(super) fn sync_and_check_roles(&mut self) -> ToolResult<()> {
        self.sync()?;
        self.check_roles(ROLE_CHECK_INTERVAL)
    }

    /// Replaces the former primaries among the nodes that have been idle for `min_idle`. Nothing may be in
    /// flight. Fails if the end of `import-mode` has closed a connection.
    fn check_roles(&mut self, min_idle: Duration) -> ToolResult<()> {
        for node in 0..self.nodes.len() {
            if self.is_import_source && elapsed_since(self.nodes[node].used_at_us) >= min_idle {
                let check = if self.layout.is_cluster { require_primary } else { require_open };
                if let Err(cause) = check(&mut self.nodes[node].connection) {
                    self.reconnect(node, &cause, &mut Backoff::default())?;
                }
                self.nodes[node].used_at_us = boot_time_us();
            }
        }
        Ok(())
    }

    /// Returns the positions of the primaries that have slots.
    pub(crate) fn owners(&self) -> BTreeSet<usize> {
        self.owners.iter().copied().collect()
    }

    /// Waits until all queued commands are acknowledged, then returns the connection to the owner of `key`.
    pub(crate) fn connection_for(&mut self, key: &[u8]) -> ToolResult<&mut Connection> {
        self.sync()?;
        Ok(&mut self.nodes[self.owners[usize::from(key_slot(key))]].connection)
    }

    /// Runs a command on the owner of `key`, after all queued commands.
    pub(crate) fn call(&mut self, key: &[u8], args: &[&[u8]]) -> ToolResult<Value> {
        self.sync()?;
        self.call_on(self.owner_of(key_slot(key)), args)
    }

    /// Runs `command` with each key as its last argument, in one pipeline for each primary. Returns the
    /// replies in the order of the keys, including error replies.
    pub(crate) fn call_for_each<'a>(
        &mut self,
        command: &[&'a [u8]],
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> ToolResult<Vec<Value>> {
        let (mut requests, mut owners) = (vec![Vec::new(); self.nodes.len()], Vec::new());
        let mut args = [command, &[b""]].concat();
        for key in keys {
            let owner = self.owner_of(key_slot(key));
            args[command.len()] = key;
            push_request(&mut requests[owner], args.iter().copied());
            owners.push(owner);
        }
        for (connection, bytes) in self.connections()?.zip(&requests) {
            connection.send_bytes(bytes)?;
        }
        owners.into_iter().map(|owner| self.nodes[owner].connection.read_value()).collect()
    }

    /// Returns the address of the primary at a position from [`Target::owner_of`].
    pub(crate) fn address_of(&self, owner: usize) -> &Address {
        self.nodes[owner].connection.address()
    }

    /// Runs a command on all primaries, after all queued commands.
    pub(crate) fn broadcast(&mut self, args: &[&[u8]]) -> ToolResult<()> {
        self.sync()?;
        (0..self.nodes.len()).try_for_each(|node| self.call_on(node, args).map(drop))
    }

    /// Selects a database. SELECT is not pipelined, because after a failure the following commands would
    /// write to the wrong database.
    pub(crate) fn select(&mut self, db: u64) -> ToolResult<()> {
        if db != self.db {
            self.sync()?;
            let advice = if self.is_cluster() {
                "Copy database 0 and its indexes with aikv import --db 0, and the keys of each other one \
                 with --db N --to-db 0. Load any functions yourself"
            } else {
                "Raise `databases`"
            };
            self.broadcast(&[b"SELECT", db.to_string().as_bytes()])
                .map_err(|error| format!("The copy needs database {db}, but {error}. {advice}"))?;
            self.db = db;
        }
        Ok(())
    }

    pub(crate) fn selected_db(&self) -> u64 {
        self.db
    }

    /// Returns INFO of each primary.
    pub(crate) fn infos(&mut self) -> ToolResult<Vec<Info>> {
        self.connections()?.map(Info::fetch).collect()
    }

    pub(crate) fn key_counts(&mut self) -> ToolResult<KeyCounts> {
        let add = |a: KeyCounts, b: KeyCounts| KeyCounts {
            keys: a.keys + b.keys,
            volatile: a.volatile + b.volatile,
            evicted: a.evicted + b.evicted,
            expired: a.expired + b.expired,
        };
        Ok(self.infos()?.iter().map(Info::key_counts).fold(KeyCounts::default(), add))
    }

    /// Waits until queries find all keys. Indexing that is paused for lack of memory would never finish.
    /// `check` can end the wait with an error, and also runs after it.
    pub(crate) fn wait_for_indexing(&mut self, check: &mut dyn FnMut() -> ToolResult<()>) -> ToolResult<()> {
        let is_indexing = |info: &Info| {
            info.number("search_number_of_active_indexes_indexing") > 0
                && info.number("search_indexing_paused") == 0
        };
        while self
            .connections()?
            .map(Info::fetch_search)
            .collect::<ToolResult<Vec<_>>>()?
            .iter()
            .any(is_indexing)
        {
            check()?;
            std::thread::sleep(INDEXING_POLL_INTERVAL);
        }
        check()
    }

    /// Checks that [`Target::enter_import_mode`] would work, by setting the option to its current value.
    pub(crate) fn check_import_mode(&mut self) -> ToolResult<()> {
        for connection in self.connections()? {
            let value = if connection.option("import-mode")? == "yes" { "yes" } else { "no" };
            connection.call(&[b"CONFIG", b"SET", b"import-mode", value.as_bytes()]).map_err(|error| {
                format!("{error}. --follow needs a target with the option import-mode (AiKv or Valkey)")
            })?;
        }
        Ok(())
    }

    /// Stops the target from expiring keys. Otherwise a key could be lost. Suppose that a client extends a
    /// TTL on the source just before the key expires. The client's command may reach the target after the old
    /// expire time, and by then the target would have deleted the key. Keys that really expire are still
    /// removed, because the source propagates their deletion.
    pub(crate) fn enter_import_mode(&mut self) -> ToolResult<()> {
        for node in &mut self.nodes {
            node.connection.try_call(SET_NAME)?;
            node.connection.call(&[b"CONFIG", b"SET", b"import-mode", b"yes"])?;
            node.must_leave_import_mode = true;
        }
        Ok(())
    }

    /// Lets these connections see expired keys, and follow the planned failovers of a cluster.
    pub(super) fn become_import_source(&mut self) -> ToolResult<()> {
        self.connections()?.try_for_each(|connection| connection.try_call(SET_NAME).map(drop))?;
        self.broadcast(IMPORT_SOURCE_ON)?;
        self.is_import_source = true;
        Ok(())
    }

    fn follows_failovers(&self) -> bool {
        self.is_import_source && self.layout.is_cluster
    }

    /// Lets the target expire keys again. Opens new connections, because the existing ones may be broken.
    pub(crate) fn leave_import_mode(&mut self) -> ToolResult<()> {
        const LEAVE: &[&[u8]] = &[b"CONFIG", b"SET", b"import-mode", b"no"];
        // A handover just before the command has passed the mode on.
        let leave_on = |mut connection: Connection| {
            connection.call(LEAVE).and_then(|_| require_primary(&mut connection))
        };
        let leave = |node: usize| {
            Connection::open(self.address_of(node), &self.access).and_then(leave_on).or_else(|error| {
                let slot = self.first_slot_of(node).ok_or(error)?;
                let find = || find_owner(&self.layout, slot, &self.access);
                let attempt = || leave_on(find()?.connection).map_err(Fault::Temporary);
                Backoff::default().retry(attempt).map_err(Fault::into_reason)
            })
        };
        let nodes = (0..self.nodes.len()).filter(|node| self.nodes[*node].must_leave_import_mode);
        let errors: Vec<String> = nodes.filter_map(|node| leave(node).err()).collect();
        if errors.is_empty() {
            return Ok(());
        }
        Err(format!("{}. No key expires there until you run CONFIG SET import-mode no", errors.join(". ")))
    }
}
