//! Estimates whether data fits under the `maxmemory` of the target, and writes nothing.

use super::ToolResult;
use super::selection::Selection;
use super::source::Source;
use super::target::Target;
use crate::connection::Connection;
use crate::layout::Info;
use crate::replay::has_expired;
use aikv_db::value::{self, Entry};
use aikv_persistence::rdb::items::Item;
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::memsize::human_bytes;
use clap::ArgMatches;

/// The cost of a key in the hash table, and again in the index of expire times.
const TABLE_BYTES_PER_KEY: u64 = 16;
/// The buffers of the import's connections.
const BUFFER_BYTES: u64 = 1 << 20;
/// The margin for the error of the estimate is this fraction of the data.
const MARGIN_DIVISOR: u64 = 20;
/// Values become cold only at the limit, so a server with cold values may exceed that by this fraction.
const COLD_EXCESS_DIVISOR: u64 = 5;

/// The memory that a key needs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Footprint {
    bytes: u64,
    has_ttl: bool,
}

impl Footprint {
    pub(crate) fn of(entry: &Entry) -> Footprint {
        let has_ttl = entry.expiry().is_some();
        let bytes = value::memory_bytes(entry) as u64 + TABLE_BYTES_PER_KEY * (1 + u64::from(has_ttl));
        Footprint { bytes, has_ttl }
    }
}

/// The treatment of a target that must evict keys to hold the data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eviction {
    Refuse,
    /// `--allow-eviction`.
    Allow,
}

impl Eviction {
    pub(crate) fn parse(matches: &ArgMatches) -> Eviction {
        if matches.get_flag("allow-eviction") { Eviction::Allow } else { Eviction::Refuse }
    }

    /// Fails or warns if the target has evicted keys.
    pub(crate) fn check(self, evicted: u64) -> ToolResult<()> {
        let keys = crate::count(evicted, "key");
        let finding = format!("the target has evicted {keys} during the copy, which can include newer ones");
        match (evicted, self) {
            (0, _) => {}
            (_, Eviction::Allow) => crate::warn(&finding),
            (_, Eviction::Refuse) => {
                return Err(format!(
                    "Verification failed: {finding}. Raise its maxmemory and copy again, or for a cache, add \
                     --allow-eviction"
                ));
            }
        }
        Ok(())
    }
}

/// The memory of one primary of the target.
pub(crate) struct Room {
    address: String,
    info: Info,
    exempt_databases: Vec<usize>,
    cache_databases: Vec<usize>,
    /// Whether the policy evicts keys without a TTL, and keys with one.
    evicts_persistent: bool,
    evicts_volatile: bool,
    has_cold_values: bool,
    index_bytes: u64,
    data_bytes: u64,
    unevictable_bytes: u64,
}

impl Room {
    pub(crate) fn fetch(connection: &mut Connection) -> ToolResult<Room> {
        let info = Info::fetch(connection)?;
        let is_on = |value: String| !["", "0", "no"].contains(&value.as_str());
        let numbers = |value: String| value.split(' ').flat_map(str::parse).collect();
        let policy = info.eviction_policy();
        Ok(Room {
            exempt_databases: numbers(connection.option("maxmemory-exempt-databases")?),
            cache_databases: numbers(connection.option("cache-databases")?),
            has_cold_values: is_on(connection.option("tier-max-size")?)
                || is_on(connection.option("value-compression")?),
            evicts_persistent: policy.starts_with("allkeys"),
            evicts_volatile: policy != "noeviction",
            index_bytes: Info::fetch_search(connection)?.number("search_used_memory_indexes"),
            address: connection.address().to_string(),
            info,
            data_bytes: 0,
            unevictable_bytes: 0,
        })
    }

    /// Returns the primaries in the order of [`Target::owner_of`].
    pub(crate) fn fetch_all(target: &mut Target) -> ToolResult<Vec<Room>> {
        target.connections()?.map(Room::fetch).collect()
    }

    /// Counts a key that is to be copied.
    pub(crate) fn add(&mut self, db: u64, Footprint { bytes, has_ttl }: Footprint) {
        let is_evictable = if has_ttl { self.evicts_volatile } else { self.evicts_persistent };
        self.data_bytes += bytes;
        if !is_evictable
            || aikv_config::is_exempt_database(db as usize, &self.exempt_databases, &self.cache_databases)
        {
            self.unevictable_bytes += bytes;
        }
    }

    /// Returns the memory that counts toward `maxmemory`.
    fn used_bytes(&self) -> u64 {
        self.info.number("used_memory").saturating_sub(self.info.number("mem_not_counted_for_evict"))
    }

    /// Returns by how much `bytes` exceed `maxmemory`.
    fn excess_bytes(&self, bytes: u64) -> u64 {
        match self.info.number("maxmemory") {
            0 => 0,
            limit_bytes => bytes.saturating_sub(limit_bytes),
        }
    }

    /// Estimates how much of the existing data the policy can evict, as if all keys had the same size.
    fn evictable_bytes(&self) -> u64 {
        let fixed_bytes = self.info.number("used_memory_startup") + self.info.number("mem_exempt");
        let counts = self.info.key_counts();
        let keys = match (self.evicts_persistent, self.evicts_volatile) {
            (true, _) => counts.keys,
            (false, true) => counts.volatile.min(counts.keys),
            (false, false) => 0,
        };
        self.used_bytes().saturating_sub(fixed_bytes) / counts.keys.max(1) * keys
    }

    fn describe_use(&self) -> String {
        let (used, limit) = (human_bytes(self.used_bytes()), human_bytes(self.info.number("maxmemory")));
        format!("{} uses {used} with a maxmemory of {limit}", self.address)
    }

    /// Checks that the added keys fit beside the existing ones.
    pub(crate) fn check_beside_existing(&self, eviction: Eviction) -> ToolResult<()> {
        let Room { info, data_bytes, unevictable_bytes, .. } = self;
        let backlog_bytes = info.number("repl_backlog_active") * info.number("repl_backlog_size");
        let buffer_bytes = BUFFER_BYTES + backlog_bytes.saturating_sub(info.number("repl_backlog_histlen"));
        let with_margin = |bytes: u64| bytes + bytes / MARGIN_DIVISOR + buffer_bytes.min(bytes);
        let needed_bytes = self.used_bytes() + with_margin(*data_bytes);
        if *data_bytes == 0 || self.excess_bytes(needed_bytes) == 0 {
            return Ok(());
        }
        let shortage = format!(
            "the missing keys do not fit: they need about {}, and {}",
            human_bytes(with_margin(*data_bytes)),
            self.describe_use()
        );
        let refusal =
            format!("Raise maxmemory to at least {}mb, because {shortage}", needed_bytes.div_ceil(1 << 20));
        let lasting_bytes = self.used_bytes() - self.evictable_bytes() + with_margin(*unevictable_bytes);
        let can_make_room = self.has_cold_values || self.excess_bytes(lasting_bytes) == 0;
        if !can_make_room {
            return Err(format!("{refusal}. The policy {} cannot make room", info.eviction_policy()));
        }
        if self.evicts_volatile && eviction == Eviction::Refuse {
            return Err(format!(
                "{refusal}. To let the server evict keys, even newer ones, add --allow-eviction"
            ));
        }
        let doubt =
            if self.has_cold_values { "unless compression or the disk tier saves enough, " } else { "" };
        crate::warn(&format!("{doubt}{shortage}"));
        Ok(())
    }

    /// Checks a standby, or a target in import mode. Either ignores `maxmemory` until it takes over.
    pub(crate) fn check_imported(&self, eviction: Eviction) -> ToolResult<()> {
        let used_bytes = self.used_bytes();
        let cold_bytes = if self.has_cold_values { used_bytes / COLD_EXCESS_DIVISOR } else { 0 };
        let tolerated_bytes = match eviction {
            Eviction::Allow => cold_bytes.max(self.evictable_bytes()),
            Eviction::Refuse => cold_bytes,
        };
        match self.excess_bytes(used_bytes) {
            0 => {}
            excess_bytes if excess_bytes <= tolerated_bytes => {
                crate::warn(&format!("{}, and may evict some keys", self.describe_use()));
            }
            excess_bytes => {
                let can_evict = excess_bytes <= self.evictable_bytes();
                let alternative = if can_evict { ", or for a cache, add --allow-eviction" } else { "" };
                return Err(format!(
                    "The data does not fit: {}, and would evict keys or reject writes. Raise its maxmemory \
                     to at least {}mb{alternative}",
                    self.describe_use(),
                    (used_bytes + used_bytes / MARGIN_DIVISOR).div_ceil(1 << 20)
                ));
            }
        }
        Ok(())
    }

    fn check_after_flush(&self) -> ToolResult<()> {
        let Room { address, info, unevictable_bytes, .. } = self;
        let needed_bytes = unevictable_bytes
            + unevictable_bytes / MARGIN_DIVISOR
            + info.number("used_memory_startup")
            + self.index_bytes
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

/// Checks that the files would fit after a flush, apart from the keys that the target can evict.
pub(crate) fn check(sources: &[Source], target: &mut Target, selection: &Selection) -> ToolResult<()> {
    let mut rooms = Room::fetch_all(target)?;
    let now_ms = Clock::real().wall_ms();
    for source in sources {
        let Source::File(file) = source else { continue };
        file.read(selection, &mut |item| match item {
            Item::Key { db, entry } if !has_expired(entry, now_ms) => {
                rooms[target.owner_of(key_slot(entry.key()))].add(db, Footprint::of(entry));
                target.select(db)
            }
            _ => Ok(()),
        })?;
    }
    let errors: Vec<String> = rooms.iter().filter_map(|room| room.check_after_flush().err()).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}
