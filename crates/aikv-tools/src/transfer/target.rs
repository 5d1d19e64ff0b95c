//! Writes to the target: routes commands by hash slot and pipelines them.
//!
//! One batch is in flight while the next one is encoded. The caller judges the replies for keys, and any
//! other error reply ends the import. So does a connection that breaks with a batch in flight, because the
//! outcome of that batch is unknown.

use super::ToolResult;
use super::cross_slot::CrossSlotLog;
use super::keys::Key;
use crate::command_line::Endpoint;
use crate::connection::{Access, Address, Connection, Value};
use crate::layout::{Info, KeyCounts, Layout};
use aikv_db::resp::push_request;
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The queued commands are sent when their size, summed over all nodes, reaches this many bytes.
pub(crate) const BATCH_BYTES: usize = 256 << 10;
/// Number of bytes of a key that an error message shows.
const SHOWN_KEY_BYTES: usize = 100;
const INDEXING_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Encoded commands for one node.
#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// One item for each command: the key that the command restores, if the caller wants the reply.
    commands: Vec<Option<Key>>,
}

impl Batch {
    pub(crate) fn of(args: &[&[u8]]) -> Batch {
        let mut batch = Batch::default();
        batch.push(args.iter().copied());
        batch
    }

    pub(crate) fn push<'a>(&mut self, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        push_request(&mut self.bytes, args);
        self.commands.push(None);
    }

    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the first error reply, or else the last reply.
    fn run(&self, connection: &mut Connection) -> ToolResult<Value> {
        connection.send_bytes(&self.bytes)?;
        let mut result = Value::Nil;
        for _ in &self.commands {
            let reply = connection.read_value()?;
            if result.error().is_none() {
                result = reply;
            }
        }
        if result.error().is_some() {
            // A server closes the connection after a protocol error.
            connection.try_call(&[b"PING"])?;
        }
        Ok(result)
    }
}

/// A primary of the target.
struct TargetNode {
    connection: Connection,
    queued: Batch,
    /// The batch whose replies are unread. It is kept so that an error can name the command and its key.
    in_flight: Batch,
    /// The import enabled `import-mode` on this node and must disable it.
    must_leave_import_mode: bool,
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

impl TargetNode {
    /// Reads the replies of the batch in flight.
    fn read_replies(&mut self, replies: &mut Replies) -> ToolResult<()> {
        for (index, key) in std::mem::take(&mut self.in_flight.commands).into_iter().enumerate() {
            let reply = self.connection.read_value()?;
            if let Some(key) = key {
                replies.keys.push(KeyReply { key, reply });
            } else if let Some(error) = reply.error() {
                return Err(self.describe_rejection(&self.command_in_flight(index), error));
            } else if let Value::Int(number) = reply {
                replies.integer_sum = replies.integer_sum.wrapping_add(number.unsigned_abs());
            }
        }
        self.in_flight.bytes.clear();
        Ok(())
    }

    /// Returns the name and the first argument of a command.
    fn command_in_flight(&self, index: usize) -> String {
        let mut input = self.in_flight.bytes.as_slice();
        let command = std::iter::from_fn(|| Value::read(&mut input).ok()).nth(index);
        let args = command.map(Value::into_strings).unwrap_or_default();
        args.iter().take(2).map(|arg| show(arg)).collect::<Vec<_>>().join(" ")
    }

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
    replies: Replies,
    /// Shared among all duplicates.
    outdated_indexes: Arc<Mutex<IndexNames>>,
    /// Shared likewise. `None` unless the target is a sharded cluster.
    cross_slot: Option<CrossSlotLog>,
}

/// The databases and names of search indexes.
type IndexNames = BTreeSet<(u64, Vec<u8>)>;

impl Target {
    /// Connects to the server at `address` or, if that is a cluster node, to all primaries of its cluster.
    pub(crate) fn discover(Endpoint { address, access }: &Endpoint) -> ToolResult<Target> {
        let mut seed = Connection::open(address, access)?;
        let layout = Layout::fetch(&mut seed)?;
        if !layout.is_cluster && Info::fetch(&mut seed)?.field("role") != "master" {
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
        let (outdated_indexes, cross_slot) = (Arc::clone(&self.outdated_indexes), self.cross_slot.clone());
        Ok(Target {
            outdated_indexes,
            cross_slot,
            ..Target::connect(self.layout.clone(), self.access.clone())?
        })
    }

    pub(super) fn cross_slot_log(&self) -> Option<&CrossSlotLog> {
        self.cross_slot.as_ref()
    }

    pub(super) fn report_cross_slot(&self) {
        if let Some(log) = &self.cross_slot {
            log.report();
        }
    }

    /// Returns the indexes that `--replace` has yet to drop. They stay until their keys are copied, so that a
    /// failed import does not leave the target without them.
    pub(crate) fn outdated_indexes(&self) -> MutexGuard<'_, IndexNames> {
        self.outdated_indexes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the command `create` for an index of the selected database, after dropping an outdated version.
    pub(crate) fn create_index(&mut self, name: &[u8], create: &[&[u8]]) -> ToolResult<()> {
        // The lock keeps the thread of another shard from finding the index in between.
        let shared = Arc::clone(&self.outdated_indexes);
        let mut outdated = shared.lock().unwrap_or_else(PoisonError::into_inner);
        if outdated.remove(&(self.db, name.to_vec())) {
            self.call(b"", &[b"FT.DROPINDEX", name])?;
        }
        self.call(b"", create).map(drop)
    }

    fn connect(layout: Layout, access: Access) -> ToolResult<Target> {
        let (mut nodes, mut owners) = (Vec::new(), vec![0; usize::from(SLOTS)]);
        for (index, primary) in layout.primaries.iter().enumerate() {
            for slot in primary.slots() {
                owners[usize::from(slot)] = index;
            }
            let connection = Connection::open(&primary.address, &access)?;
            let (queued, in_flight) = (Batch::default(), Batch::default());
            nodes.push(TargetNode { connection, queued, in_flight, must_leave_import_mode: false });
        }
        Ok(Target {
            cross_slot: layout.is_sharded.then(CrossSlotLog::default),
            layout,
            access,
            nodes,
            owners,
            db: 0,
            queued_bytes: 0,
            replies: Replies::default(),
            outdated_indexes: Arc::default(),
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
        self.queue(key_slot(key.name()), |batch| {
            push_request(&mut batch.bytes, key.restore_command());
            batch.commands.push(Some(key));
        })
    }

    fn queue(&mut self, slot: u16, append: impl FnOnce(&mut Batch)) -> ToolResult<()> {
        let batch = &mut self.nodes[self.owners[usize::from(slot)]].queued;
        let start = batch.bytes.len();
        append(batch);
        self.queued_bytes += batch.bytes.len() - start;
        if self.queued_bytes >= BATCH_BYTES { self.send_batch() } else { Ok(()) }
    }

    /// Runs `batch` on the owner of `key` with nothing else in flight, so that the import can go on if the
    /// server closes the connection. That counts as an error reply. Returns the first error reply, or else
    /// the last reply.
    ///
    /// # Errors
    /// Fails if an earlier command has failed, or if no new connection can be opened.
    pub(crate) fn run_alone(&mut self, key: &[u8], batch: &Batch) -> ToolResult<Value> {
        self.sync()?;
        let connection = &mut self.nodes[self.owners[usize::from(key_slot(key))]].connection;
        batch.run(connection).or_else(|lost| {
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

    fn send_batch(&mut self) -> ToolResult<()> {
        self.queued_bytes = 0;
        for node in &mut self.nodes {
            node.read_replies(&mut self.replies)?;
            std::mem::swap(&mut node.queued, &mut node.in_flight);
            node.connection.send_bytes(&node.in_flight.bytes)?;
        }
        Ok(())
    }

    /// Waits until the target has acknowledged all queued commands.
    pub(crate) fn sync(&mut self) -> ToolResult<()> {
        self.send_batch()?;
        self.send_batch()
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
        Ok(self.nodes.iter_mut().map(|node| &mut node.connection))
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
        self.connection_for(key)?.call(args)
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
        self.connections()?.try_for_each(|connection| connection.call(args).map(drop))
    }

    /// Selects a database. SELECT is not pipelined, because after a failure the following commands would
    /// write to the wrong database.
    pub(crate) fn select(&mut self, db: u64) -> ToolResult<()> {
        if db != self.db {
            self.sync()?;
            let advice =
                if self.is_cluster() { "Import to a standalone server" } else { "Raise `databases`" };
            self.broadcast(&[b"SELECT", db.to_string().as_bytes()])
                .map_err(|error| format!("The source uses database {db}, but {error}. {advice}"))?;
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
        while self.infos()?.iter().any(is_indexing) {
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
            node.connection.call(&[b"CONFIG", b"SET", b"import-mode", b"yes"])?;
            node.must_leave_import_mode = true;
        }
        Ok(())
    }

    /// Lets the target expire keys again. Opens new connections, because the existing ones may be broken.
    pub(crate) fn leave_import_mode(&mut self) -> ToolResult<()> {
        let leave = |node: &TargetNode| {
            let mut connection = Connection::open(node.connection.address(), &self.access)?;
            connection.call(&[b"CONFIG", b"SET", b"import-mode", b"no"])
        };
        let nodes = self.nodes.iter().filter(|node| node.must_leave_import_mode);
        let errors: Vec<String> = nodes.filter_map(|node| leave(node).err()).collect();
        if errors.is_empty() {
            return Ok(());
        }
        Err(format!("{}. No key expires there until you run CONFIG SET import-mode no", errors.join(". ")))
    }
}
