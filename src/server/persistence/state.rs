//! The state of a dataset load in progress: its input, its requester and its progress.
//! `server::persistence::load` drives the load.

use aikv_clients::client::Client;
use aikv_db::client_id::ClientId;
use aikv_db::keyspace::Keyspace;
use aikv_persistence::manager::aof::load::AofLoader;
use aikv_persistence::manager::rdb::load::RdbLoad;
use aikv_persistence::manager::start::Start;

/// The reason for a load, which determines the action taken when it completes.
pub enum LoadRequester {
    /// Server startup.
    Startup(PendingStart),
    /// A client blocked in `DEBUG LOADAOF`.
    Client(ClientId),
    /// The undo of a transaction or script.
    UnitUndo,
    /// A full resync from the primary.
    FullResync,
    /// The shard's Raft group, which is restoring a Raft snapshot.
    RaftGroup,
}

/// A start that waits for a load.
pub struct PendingStart {
    /// The decision that needs the contents of the AOF. `None` once its plan has been carried out.
    pub decision: Option<Box<Start>>,
    /// Runs when the server is ready.
    pub on_ready: Box<dyn FnOnce() + Send>,
}

/// The input of a load.
pub enum LoadInput {
    /// An RDB file.
    Rdb(Box<RdbLoad>),
    /// The AOF, and the internal client that executes its commands.
    Aof(Box<AofLoader>, Box<Client>),
    /// An RDB read directly from the primary's connection.
    Diskless(DisklessLoadState),
}

/// The state of a diskless load (`repl-diskless-load`).
pub struct DisklessLoadState {
    pub rdb_load: Box<RdbLoad>,
    /// Under `swapdb`, the keyspace that receives the data while the old one stays intact.
    pub temp_keyspace: Option<Box<Keyspace>>,
}

/// A dataset load in progress.
pub struct LoadJob {
    pub input: LoadInput,
    pub requester: LoadRequester,
}

/// The `loading_*` fields of `INFO persistence`.
pub(crate) struct LoadingInfo {
    /// Size of the input, or 0 if unknown.
    pub total_bytes: u64,
    pub loaded_bytes: u64,
    /// Start as Unix time in seconds.
    pub started_s: i64,
    /// Memory usage in bytes of the server that wrote the RDB, or 0 if unknown.
    pub used_memory: u64,
}

impl LoadingInfo {
    /// Estimates the memory that the rest of the input will take, in bytes.
    pub(crate) fn expected_growth_bytes(&self) -> usize {
        let unread_bytes = self.total_bytes.saturating_sub(self.loaded_bytes);
        let expansion = self.used_memory as f64 / self.total_bytes.max(1) as f64;
        (unread_bytes as f64 * expansion.max(1.0)) as usize
    }
}

impl LoadJob {
    /// Returns true if a diskless load cannot progress until the primary sends more bytes.
    pub(crate) fn needs_input(&self) -> bool {
        matches!(&self.input, LoadInput::Diskless(load) if load.rdb_load.needs_input())
    }

    /// Returns true if the load leaves the old dataset intact until it completes (`swapdb`).
    pub(crate) fn has_temp_keyspace(&self) -> bool {
        matches!(&self.input, LoadInput::Diskless(load) if load.temp_keyspace.is_some())
    }

    pub(crate) fn progress(&self) -> LoadingInfo {
        match &self.input {
            LoadInput::Rdb(rdb_load) | LoadInput::Diskless(DisklessLoadState { rdb_load, .. }) => {
                LoadingInfo {
                    total_bytes: rdb_load.total_bytes,
                    loaded_bytes: rdb_load.position(),
                    started_s: rdb_load.started_s,
                    used_memory: rdb_load.used_memory(),
                }
            }
            LoadInput::Aof(loader, _) => LoadingInfo {
                total_bytes: loader.total_bytes,
                loaded_bytes: loader.loaded_bytes(),
                started_s: loader.started.wall_ms / 1000,
                used_memory: loader.used_memory(),
            },
        }
    }
}
