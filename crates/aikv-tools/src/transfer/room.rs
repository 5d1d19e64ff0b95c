//! Estimates whether the sources would fit into the target after a flush, and writes nothing.

use super::ToolResult;
use super::selection::Selection;
use super::snapshot::Item;
use super::source::Source;
use super::target::Target;
use crate::connection::Connection;
use crate::layout::Info;
use aikv_db::value::{self, Entry};
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::key_slot;

/// The cost of a key in the hash table, and again in the index of expire times.
const TABLE_BYTES_PER_KEY: u64 = 16;
/// The buffers of the import's connections.
const BUFFER_BYTES: u64 = 1 << 20;
/// The margin for the error of the estimate is this fraction of the data.
const MARGIN_DIVISOR: u64 = 20;

/// The memory of one primary of the target.
struct Room {
    address: String,
    info: Info,
    exempt_databases: Vec<u64>,
    /// Whether the policy evicts keys without a TTL, and keys with one.
    evicts_persistent: bool,
    evicts_volatile: bool,
    has_cold_values: bool,
    data_bytes: u64,
    unevictable_bytes: u64,
}

impl Room {
    fn fetch(connection: &mut Connection) -> ToolResult<Room> {
        let info = Info::fetch(connection)?;
        let is_on = |value: String| !["", "0", "no"].contains(&value.as_str());
        let policy = info.eviction_policy();
        Ok(Room {
            exempt_databases: connection
                .option("maxmemory-exempt-databases")?
                .split(' ')
                .flat_map(str::parse)
                .collect(),
            has_cold_values: is_on(connection.option("tier-max-size")?)
                || is_on(connection.option("value-compression")?),
            evicts_persistent: policy.starts_with("allkeys"),
            evicts_volatile: policy != "noeviction",
            address: connection.address().to_string(),
            info,
            data_bytes: 0,
            unevictable_bytes: 0,
        })
    }

    fn add(&mut self, db: u64, entry: &Entry) {
        let has_ttl = entry.expiry().is_some();
        let bytes = value::memory_bytes(entry) as u64 + TABLE_BYTES_PER_KEY * (1 + u64::from(has_ttl));
        let is_evictable = if has_ttl { self.evicts_volatile } else { self.evicts_persistent };
        self.data_bytes += bytes;
        if !is_evictable || self.exempt_databases.contains(&db) {
            self.unevictable_bytes += bytes;
        }
    }

    fn check(&self) -> ToolResult<()> {
        let Room { address, info, unevictable_bytes, .. } = self;
        let needed_bytes = unevictable_bytes
            + unevictable_bytes / MARGIN_DIVISOR
            + info.number("used_memory_startup")
            + info.number("search_used_memory_indexes")
            + info.number("repl_backlog_size").min(self.data_bytes)
            + BUFFER_BYTES;
        if !(1..needed_bytes).contains(&info.number("maxmemory")) {
            return Ok(());
        }
        let shortage = format!(
            "{address} has too little room for the keys that it cannot evict. It needs maxmemory {}mb",
            needed_bytes.div_ceil(1 << 20)
        );
        if !self.has_cold_values {
            return Err(shortage);
        }
        crate::warn(&format!("{shortage}, less what compression and the disk tier save, which is unknown"));
        Ok(())
    }
}

pub(crate) fn check(sources: &[Source], target: &mut Target, selection: &Selection) -> ToolResult<()> {
    let mut rooms = target.connections()?.map(Room::fetch).collect::<ToolResult<Vec<_>>>()?;
    let now_ms = Clock::real().wall_ms();
    for source in sources {
        let Source::File(file) = source else { continue };
        file.read(selection, &mut |item| match item {
            Item::Key { db, entry } if entry.expiry().is_none_or(|at| at > now_ms) => {
                rooms[target.owner_of(key_slot(entry.key()))].add(db, entry);
                target.select(db)
            }
            _ => Ok(()),
        })?;
    }
    let errors: Vec<String> = rooms.iter().filter_map(|room| room.check().err()).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}
