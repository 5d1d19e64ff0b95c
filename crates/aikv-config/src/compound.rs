//! [`Setting`] implementations for compound values: bind addresses, cluster seeds, subnets, save points,
//! output buffer limits, keyspace event classes, shutdown flags, slot metrics, percentiles, OOM scores,
//! `replicaof` and CPU lists.

use super::setting::{Occurrence, Setting, TomlValue, ValueError, not_one_of, single, utf8};
use super::text;
use aikv_sys::util::memsize::parse_memory;
use aikv_sys::util::num::{parse_f64, parse_i64};
use aikv_sys::util::quote::needs_quotes;
use std::net::IpAddr;

/// Parses a hostname or IP address. Text that needs quoting is rejected. Such text cannot be a host, and
/// CONFIG REWRITE writes hosts without quotes.
fn host(arg: &[u8]) -> Result<String, ValueError> {
    if needs_quotes(arg) {
        return Err(ValueError::new("argument must be a host name or address"));
    }
    utf8(arg).map(str::to_owned)
}

/// The `bind` address list. A leading `-` marks an address as optional: it may be unavailable on this host.
pub(super) struct Addresses;

/// Matches `CONFIG_BINDADDR_MAX` in Redis.
const ADDRESSES_MAX: usize = 16;

impl Setting<Vec<String>> for Addresses {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &Vec<String>,
        _occurrence: Occurrence,
    ) -> Result<Vec<String>, ValueError> {
        match args {
            [b""] => Ok(Vec::new()),
            _ if args.len() > ADDRESSES_MAX => Err(ValueError::new("Too many bind addresses specified.")),
            _ => args.iter().map(|arg| host(arg)).collect(),
        }
    }

    fn show(&self, value: &Vec<String>) -> String {
        value.join(" ")
    }

    fn literal(&self, value: &Vec<String>) -> TomlValue {
        match value.as_slice() {
            [one] => TomlValue::Text(one.clone()),
            all => TomlValue::List(all.to_vec()),
        }
    }

    fn conf(&self, value: &Vec<String>) -> Vec<String> {
        vec![if value.is_empty() { "\"\"".to_owned() } else { self.show(value) }]
    }

    fn describe(&self) -> String {
        format!("up to {ADDRESSES_MAX} addresses; a leading - marks an address as optional")
    }
}

/// One entry of `cluster-seeds`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Seed {
    /// A host name, or an IPv4 or IPv6 address.
    pub host: String,
    /// `None` stands for this server's own port.
    pub port: Option<u16>,
}

impl Seed {
    fn parse(text: &str) -> Option<Seed> {
        let is_ipv6 = |host: &str| host.parse::<std::net::Ipv6Addr>().is_ok();
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !is_ipv6(text) && !text.ends_with(']') => {
                (host, Some(port.parse().ok().filter(|port| *port > 0)?))
            }
            _ => (text, None),
        };
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        // Reject a plain number, which is probably a port whose host is missing.
        let is_number = host.bytes().all(|byte| byte.is_ascii_digit());
        (is_ipv6(host) || (is_name && !is_number)).then(|| Seed { host: host.to_owned(), port })
    }
}

impl std::fmt::Display for Seed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.port {
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

/// Parses entries that spaces or commas separate. `form` describes a valid entry.
fn parse_list<T>(args: &[&[u8]], parse: fn(&str) -> Option<T>, form: &str) -> Result<Vec<T>, ValueError> {
    let joined = args.join(&b' ');
    let entries = utf8(&joined)?.split([' ', ',']).filter(|entry| !entry.is_empty());
    let invalid = |entry| ValueError::new(format!("'{entry}' is not {form}"));
    entries.map(|entry| parse(entry).ok_or_else(|| invalid(entry))).collect()
}

/// The `cluster-seeds` list.
pub(super) struct Seeds;

impl Setting<Vec<Seed>> for Seeds {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &Vec<Seed>,
        _occurrence: Occurrence,
    ) -> Result<Vec<Seed>, ValueError> {
        parse_list(args, Seed::parse, "host, host:port or [IPv6 address]:port")
    }

    fn show(&self, value: &Vec<Seed>) -> String {
        value.iter().map(Seed::to_string).collect::<Vec<_>>().join(" ")
    }

    fn describe(&self) -> String {
        "host or host:port entries, separated by spaces or commas".to_owned()
    }
}

/// The IP addresses that have the same first `prefix_bits` bits as `address`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subnet {
    address: IpAddr,
    prefix_bits: u32,
}

impl Subnet {
    fn parse(text: &str) -> Option<Subnet> {
        let (address, bits) = text.split_once('/').map_or((text, None), |(ip, bits)| (ip, Some(bits)));
        // Clients have canonical addresses, so an IPv4-mapped address would match none.
        let address = address.parse().ok().filter(|address: &IpAddr| *address == address.to_canonical())?;
        let all_bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = bits.map_or(Some(all_bits), |bits| bits.parse().ok())?;
        (prefix_bits <= all_bits).then_some(Subnet { address, prefix_bits })
    }

    /// Returns true if `address` is in this subnet.
    pub fn contains(self, address: IpAddr) -> bool {
        let common_bits = match (self.address, address.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }
}

/// The `maxmemory-exempt-databases` list, in ascending order.
pub(super) struct DatabaseNumbers;

impl Setting<Vec<usize>> for DatabaseNumbers {
    fn parse(
        &self,
        args: &[&[u8]],
        old: &Vec<usize>,
        occurrence: Occurrence,
    ) -> Result<Vec<usize>, ValueError> {
        let mut numbers = parse_list(args, |entry| entry.parse().ok(), "the number of a database")?;
        // As with `save`, a second line adds to the first. Replacing it would silently end a protection.
        if matches!(occurrence, Occurrence::Repeated) && !numbers.is_empty() {
            numbers.extend(old);
        }
        Ok(std::collections::BTreeSet::from_iter(numbers).into_iter().collect())
    }

    fn show(&self, value: &Vec<usize>) -> String {
        value.iter().map(usize::to_string).collect::<Vec<_>>().join(" ")
    }

    fn describe(&self) -> String {
        "database numbers, separated by spaces or commas".to_owned()
    }
}

/// The `priority-subnets` list.
pub(super) struct Subnets;

impl Setting<Vec<Subnet>> for Subnets {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &Vec<Subnet>,
        _occurrence: Occurrence,
    ) -> Result<Vec<Subnet>, ValueError> {
        parse_list(args, Subnet::parse, "an IP address, or a subnet such as 10.0.0.0/8")
    }

    fn show(&self, value: &Vec<Subnet>) -> String {
        let show = |subnet: &Subnet| format!("{}/{}", subnet.address, subnet.prefix_bits);
        value.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    fn describe(&self) -> String {
        "IP addresses or subnets such as 10.0.0.0/8, separated by spaces or commas".to_owned()
    }
}

/// A rule of the `save` option: take an RDB snapshot when both thresholds are reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SavePoint {
    /// Minimum time since the last snapshot.
    pub seconds: u64,
    /// Minimum number of changes since the last snapshot.
    pub changes: u64,
}

/// The `save` option. An empty string means no save points, and repeated lines accumulate.
pub(super) struct SavePoints;

impl SavePoints {
    fn point(pair: &[&[u8]]) -> Option<SavePoint> {
        let [seconds, changes] = pair else { return None };
        let number = |arg: &[u8]| parse_i64(arg).and_then(|number| u64::try_from(number).ok());
        let point = SavePoint { seconds: number(seconds)?, changes: number(changes)? };
        let is_valid = point.seconds >= 1 && point.changes <= i32::MAX as u64;
        is_valid.then_some(point)
    }

    fn items(value: &[SavePoint]) -> Vec<String> {
        value.iter().map(|point| format!("{} {}", point.seconds, point.changes)).collect()
    }
}

impl Setting<Vec<SavePoint>> for SavePoints {
    fn parse(
        &self,
        args: &[&[u8]],
        old: &Vec<SavePoint>,
        occurrence: Occurrence,
    ) -> Result<Vec<SavePoint>, ValueError> {
        if matches!(args, [] | [b""]) {
            return Ok(Vec::new());
        }
        let points: Option<Vec<_>> = args.chunks(2).map(SavePoints::point).collect();
        let points = points.ok_or_else(|| ValueError {
            redis_text: "Invalid save parameters".to_owned(),
            startup_text: Some("must be pairs of seconds (1 or more) and changes (0 or more)".to_owned()),
        })?;
        Ok(match occurrence {
            Occurrence::First => points,
            Occurrence::Repeated => old.iter().copied().chain(points).collect(),
        })
    }

    fn show(&self, value: &Vec<SavePoint>) -> String {
        SavePoints::items(value).join(" ")
    }

    fn literal(&self, value: &Vec<SavePoint>) -> TomlValue {
        TomlValue::List(SavePoints::items(value))
    }

    fn conf(&self, value: &Vec<SavePoint>) -> Vec<String> {
        if value.is_empty() { vec!["\"\"".to_owned()] } else { SavePoints::items(value) }
    }

    fn describe(&self) -> String {
        "pairs of seconds and changes; \"\" for none".to_owned()
    }
}

/// The output buffer limits of one client class. A client that exceeds them is disconnected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BufferLimit {
    /// Size in bytes at which the client is disconnected immediately. 0 disables the limit.
    pub hard: u64,
    /// Size in bytes at which the client is disconnected after `soft_seconds`. 0 disables the limit.
    pub soft: u64,
    /// The time for which the buffer may stay above `soft`.
    pub soft_seconds: u64,
}

/// The value of `client-output-buffer-limit`: one [`BufferLimit`] per client class.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BufferLimits {
    /// Normal clients, including those in MONITOR mode.
    pub normal: BufferLimit,
    /// The limit for connections from replicas.
    pub replica: BufferLimit,
    /// Clients with at least one subscription.
    pub pubsub: BufferLimit,
}

impl BufferLimit {
    /// No limit.
    pub const NONE: BufferLimit = BufferLimit { hard: 0, soft: 0, soft_seconds: 0 };
}

impl Default for BufferLimits {
    fn default() -> BufferLimits {
        BufferLimits::DEFAULT
    }
}

impl BufferLimits {
    /// The Redis defaults: no limit for normal clients, 256 MB for replicas and 32 MB for subscribers.
    pub(crate) const DEFAULT: BufferLimits = BufferLimits {
        normal: BufferLimit { hard: 0, soft: 0, soft_seconds: 0 },
        replica: BufferLimit { hard: 256 << 20, soft: 64 << 20, soft_seconds: 60 },
        pubsub: BufferLimit { hard: 32 << 20, soft: 8 << 20, soft_seconds: 60 },
    };

    fn class(&mut self, name: &[u8]) -> Option<&mut BufferLimit> {
        match name.to_ascii_lowercase().as_slice() {
            b"normal" => Some(&mut self.normal),
            b"replica" | b"slave" => Some(&mut self.replica),
            b"pubsub" => Some(&mut self.pubsub),
            _ => None,
        }
    }
}

/// Parses groups of `class hard soft seconds`. Classes that are not mentioned keep their limits.
pub(super) struct OutputLimits;

impl OutputLimits {
    fn limit(args: &[&[u8]]) -> Option<BufferLimit> {
        let [hard, soft, seconds] = args else { return None };
        let soft_seconds = u64::try_from(parse_i64(seconds)?).ok()?;
        Some(BufferLimit { hard: parse_memory(hard)?, soft: parse_memory(soft)?, soft_seconds })
    }

    fn items(value: &BufferLimits) -> Vec<String> {
        let line = |name, limit: BufferLimit| {
            let (hard, soft) = (text::with_unit(limit.hard), text::with_unit(limit.soft));
            format!("{name} {hard} {soft} {}", limit.soft_seconds)
        };
        vec![line("normal", value.normal), line("replica", value.replica), line("pubsub", value.pubsub)]
    }
}

impl Setting<BufferLimits> for OutputLimits {
    fn parse(
        &self,
        args: &[&[u8]],
        old: &BufferLimits,
        _occurrence: Occurrence,
    ) -> Result<BufferLimits, ValueError> {
        if !args.len().is_multiple_of(4) {
            return Err(ValueError::new("Wrong number of arguments in buffer limit configuration."));
        }
        let mut limits = *old;
        for group in args.chunks(4) {
            let class = limits.class(group[0]);
            let class = class.ok_or_else(|| {
                ValueError::new("Invalid client class specified in buffer limit configuration.")
            })?;
            *class = OutputLimits::limit(&group[1..]).ok_or_else(|| {
                ValueError::new("Error in hard, soft or soft_seconds setting in buffer limit configuration.")
            })?;
        }
        Ok(limits)
    }

    fn show(&self, value: &BufferLimits) -> String {
        let part =
            |name, limit: BufferLimit| format!("{name} {} {} {}", limit.hard, limit.soft, limit.soft_seconds);
        // Redis still reports this class as `slave`, and clients depend on that.
        [part("normal", value.normal), part("slave", value.replica), part("pubsub", value.pubsub)].join(" ")
    }

    fn literal(&self, value: &BufferLimits) -> TomlValue {
        TomlValue::List(OutputLimits::items(value))
    }

    fn conf(&self, value: &BufferLimits) -> Vec<String> {
        OutputLimits::items(value)
    }

    fn describe(&self) -> String {
        "groups of class (normal, replica, pubsub), hard limit, soft limit, soft seconds".to_owned()
    }
}

/// The value of `notify-keyspace-events`: the event classes to publish and the channel types to publish them
/// on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NotifyFlags(u32);

impl NotifyFlags {
    /// Nothing is published.
    pub const NONE: NotifyFlags = NotifyFlags(0);
    /// `K`: channels `__keyspace@<db>__:<key>`.
    pub const KEYSPACE: NotifyFlags = NotifyFlags(1 << 0);
    /// `E`: channels `__keyevent@<db>__:<event>`.
    pub const KEYEVENT: NotifyFlags = NotifyFlags(1 << 1);
    /// `g`: commands for any type, such as DEL and EXPIRE.
    pub const GENERIC: NotifyFlags = NotifyFlags(1 << 2);
    /// `$`: strings.
    pub const STRING: NotifyFlags = NotifyFlags(1 << 3);
    /// `l`: lists.
    pub const LIST: NotifyFlags = NotifyFlags(1 << 4);
    /// `s`: sets.
    pub const SET: NotifyFlags = NotifyFlags(1 << 5);
    /// `h`: hashes.
    pub const HASH: NotifyFlags = NotifyFlags(1 << 6);
    /// `z`: sorted sets.
    pub const ZSET: NotifyFlags = NotifyFlags(1 << 7);
    /// `x`: a key expired.
    pub const EXPIRED: NotifyFlags = NotifyFlags(1 << 8);
    /// `e`: a key was evicted.
    pub const EVICTED: NotifyFlags = NotifyFlags(1 << 9);
    /// `t`: streams.
    pub const STREAM: NotifyFlags = NotifyFlags(1 << 10);
    /// `m`: a read did not find its key.
    pub const KEY_MISS: NotifyFlags = NotifyFlags(1 << 11);
    /// `d`: module events.
    pub const MODULE: NotifyFlags = NotifyFlags(1 << 12);
    /// `n`: a key was created.
    pub const NEW: NotifyFlags = NotifyFlags(1 << 13);
    /// `S`: channels `__subkeyspace@<db>__:<key>`, for hash fields.
    pub const SUBKEYSPACE: NotifyFlags = NotifyFlags(1 << 14);
    /// `T`: channels `__subkeyevent@<db>__:<event>`.
    pub const SUBKEYEVENT: NotifyFlags = NotifyFlags(1 << 15);
    /// `I`: channels `__subkeyspaceitem@<db>__:<key>\n<field>`.
    pub const SUBKEYSPACEITEM: NotifyFlags = NotifyFlags(1 << 16);
    /// `V`: channels `__subkeyspaceevent@<db>__:<event>|<key>`.
    pub const SUBKEYSPACEEVENT: NotifyFlags = NotifyFlags(1 << 17);
    /// `o`: the value of a key was replaced.
    pub const OVERWRITTEN: NotifyFlags = NotifyFlags(1 << 18);
    /// `c`: the value of a key was replaced by one of another type.
    pub const TYPE_CHANGED: NotifyFlags = NotifyFlags(1 << 19);
    /// `a`: arrays. This flag is bit 31, because the keyspace's change log uses the bits that follow bit 19
    /// for other purposes, such as WATCH and client tracking.
    pub const ARRAY: NotifyFlags = NotifyFlags(1 << 31);
    /// `A`: shorthand for `g$lshzxetda`.
    pub const ALL: NotifyFlags = NotifyFlags(0b1_0111_1111_1100).with(NotifyFlags::ARRAY);

    /// The flag characters, in the order in which CONFIG GET prints them.
    const FLAG_CHARS: &'static [(u8, NotifyFlags)] = &[
        (b'A', NotifyFlags::ALL),
        (b'g', NotifyFlags::GENERIC),
        (b'$', NotifyFlags::STRING),
        // Redis 8.12 has a class for its compressed bitmaps, which are strings here.
        (b'b', NotifyFlags::STRING),
        (b'l', NotifyFlags::LIST),
        (b's', NotifyFlags::SET),
        (b'h', NotifyFlags::HASH),
        (b'z', NotifyFlags::ZSET),
        (b'x', NotifyFlags::EXPIRED),
        (b'e', NotifyFlags::EVICTED),
        (b't', NotifyFlags::STREAM),
        (b'd', NotifyFlags::MODULE),
        (b'a', NotifyFlags::ARRAY),
        (b'n', NotifyFlags::NEW),
        (b'o', NotifyFlags::OVERWRITTEN),
        (b'c', NotifyFlags::TYPE_CHANGED),
        (b'K', NotifyFlags::KEYSPACE),
        (b'E', NotifyFlags::KEYEVENT),
        (b'm', NotifyFlags::KEY_MISS),
        (b'S', NotifyFlags::SUBKEYSPACE),
        (b'T', NotifyFlags::SUBKEYEVENT),
        (b'I', NotifyFlags::SUBKEYSPACEITEM),
        (b'V', NotifyFlags::SUBKEYSPACEEVENT),
    ];

    /// Mask of the four channel types for hash fields.
    const FIELDS: u32 = 0b1111 << 14;

    /// Returns true if all of `flags` are set.
    pub const fn contains(self, flags: NotifyFlags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the union of both sets of flags.
    pub(crate) const fn with(self, other: NotifyFlags) -> NotifyFlags {
        NotifyFlags(self.0 | other.0)
    }

    /// Returns the raw bits. The class bits match the event classes of the keyspace change log.
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// Returns the bits of the event classes that are published, or 0 if no channel type is enabled.
    pub const fn published(self) -> u32 {
        let channels = NotifyFlags::KEYSPACE.0 | NotifyFlags::KEYEVENT.0 | NotifyFlags::FIELDS;
        if self.0 & channels == 0 { 0 } else { self.0 & !channels }
    }

    /// Returns true if any channel type for hash fields is enabled.
    pub const fn has_field_channels(self) -> bool {
        self.0 & NotifyFlags::FIELDS != 0
    }
}

/// Parses and prints [`NotifyFlags`] as flag characters.
pub(super) struct EventClasses;

impl Setting<NotifyFlags> for EventClasses {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &NotifyFlags,
        _occurrence: Occurrence,
    ) -> Result<NotifyFlags, ValueError> {
        let mut flags = NotifyFlags::NONE;
        // Valkey's class `p` is for path hashes, so it has no events here.
        for flag_char in single(args)?.iter().filter(|flag_char| **flag_char != b'p') {
            let found = NotifyFlags::FLAG_CHARS.iter().find(|(known, _)| known == flag_char);
            let (_, flag) = found.ok_or_else(|| {
                ValueError::new("Invalid event class character. Use 'Ag$lshzxeKEtmdnocaSTIV'.")
            })?;
            flags = flags.with(*flag);
        }
        Ok(flags)
    }

    fn show(&self, value: &NotifyFlags) -> String {
        let mut remaining = *value;
        let mut out = String::new();
        for (flag_char, flag) in NotifyFlags::FLAG_CHARS {
            if remaining.contains(*flag) {
                out.push(*flag_char as char);
                remaining.0 &= !flag.0;
            }
        }
        out
    }

    fn describe(&self) -> String {
        "flag characters: K (keyspace) and E (keyevent) channels; S T I V hash field channels; \
         event classes g $ l s h z x e t d a (A for all of these), m, n, o, c"
            .to_owned()
    }
}

/// SHUTDOWN modifiers applied when a signal stops the server (`shutdown-on-sigint`, `shutdown-on-sigterm`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShutdownFlags(u8);

impl ShutdownFlags {
    /// Save an RDB snapshot if save points are configured.
    pub const DEFAULT: ShutdownFlags = ShutdownFlags(0);
    /// Always save an RDB snapshot.
    pub const SAVE: ShutdownFlags = ShutdownFlags(1);
    /// Never save an RDB snapshot.
    pub const NOSAVE: ShutdownFlags = ShutdownFlags(2);
    /// Do not wait for lagging replicas.
    pub const NOW: ShutdownFlags = ShutdownFlags(4);
    /// Ignore errors that would otherwise abort the shutdown.
    pub const FORCE: ShutdownFlags = ShutdownFlags(8);
    /// Do not exit while this cluster node is the primary of any slot.
    pub const SAFE: ShutdownFlags = ShutdownFlags(16);
    /// Hand the primary role over to a replica first.
    pub const FAILOVER: ShutdownFlags = ShutdownFlags(32);

    const NAMES: &'static [(&'static str, ShutdownFlags)] = &[
        ("default", ShutdownFlags::DEFAULT),
        ("save", ShutdownFlags::SAVE),
        ("nosave", ShutdownFlags::NOSAVE),
        ("now", ShutdownFlags::NOW),
        ("force", ShutdownFlags::FORCE),
        ("safe", ShutdownFlags::SAFE),
        ("failover", ShutdownFlags::FAILOVER),
    ];

    /// Returns the union of both sets of flags.
    pub const fn with(self, others: ShutdownFlags) -> ShutdownFlags {
        ShutdownFlags(self.0 | others.0)
    }

    /// Returns these flags without `others`.
    pub const fn without(self, others: ShutdownFlags) -> ShutdownFlags {
        ShutdownFlags(self.0 & !others.0)
    }

    /// Returns true if all of `flags` are set.
    pub const fn contains(self, flags: ShutdownFlags) -> bool {
        self.0 & flags.0 == flags.0
    }
}

/// Parses and prints [`ShutdownFlags`] by name.
pub(super) struct OnSignal;

impl OnSignal {
    fn by_name(arg: &[u8]) -> Option<ShutdownFlags> {
        let named = |(name, _): &&(&str, _)| arg.eq_ignore_ascii_case(name.as_bytes());
        ShutdownFlags::NAMES.iter().find(named).map(|(_, flag)| *flag)
    }
}

impl Setting<ShutdownFlags> for OnSignal {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &ShutdownFlags,
        _occurrence: Occurrence,
    ) -> Result<ShutdownFlags, ValueError> {
        let flags: Option<Vec<_>> = args.iter().map(|arg| OnSignal::by_name(arg)).collect();
        let flags = flags.filter(|flags| !flags.is_empty());
        let flags = flags.ok_or_else(|| not_one_of(ShutdownFlags::NAMES.iter().map(|(name, _)| *name)))?;
        let flags = ShutdownFlags(flags.iter().fold(0, |all, flag| all | flag.0));
        if flags.contains(ShutdownFlags::SAVE) && flags.contains(ShutdownFlags::NOSAVE) {
            return Err(ValueError::new("shutdown options SAVE and NOSAVE can't be used simultaneously"));
        }
        Ok(flags)
    }

    fn show(&self, value: &ShutdownFlags) -> String {
        let set = |(_, flag): &&(&'static str, ShutdownFlags)| match flag.0 {
            0 => value.0 == 0,
            _ => value.contains(*flag),
        };
        ShutdownFlags::NAMES.iter().filter(set).map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
    }

    fn conf(&self, value: &ShutdownFlags) -> Vec<String> {
        vec![self.show(value)]
    }

    fn describe(&self) -> String {
        "default, or any combination of save, nosave, now, force, safe, failover".to_owned()
    }
}

/// The value of `cluster-slot-stats-enabled`: the metrics that are tracked per slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotStats(u8);

impl SlotStats {
    /// Tracks nothing.
    pub const NONE: SlotStats = SlotStats(0);
    /// Tracks the CPU time per slot.
    pub const CPU: SlotStats = SlotStats(1);
    /// Tracks the network bytes per slot.
    pub const NETWORK: SlotStats = SlotStats(2);

    const NAMES: &'static [(&'static str, SlotStats)] = &[
        ("no", SlotStats::NONE),
        ("yes", SlotStats(7)),
        ("cpu", SlotStats::CPU),
        ("net", SlotStats::NETWORK),
        ("mem", SlotStats(4)),
    ];

    /// Returns true if all of `metrics` are enabled.
    pub const fn contains(self, metrics: SlotStats) -> bool {
        self.0 & metrics.0 == metrics.0
    }

    /// Returns true if the CPU time or network traffic of each command must be recorded for its slot.
    pub const fn is_tracking(self) -> bool {
        self.0 & (SlotStats::CPU.0 | SlotStats::NETWORK.0) != 0
    }
}

/// Parses and prints [`SlotStats`] by name.
pub(super) struct SlotMetrics;

impl Setting<SlotStats> for SlotMetrics {
    const TAKES_BOOLEAN: bool = true;

    fn parse(
        &self,
        args: &[&[u8]],
        _old: &SlotStats,
        _occurrence: Occurrence,
    ) -> Result<SlotStats, ValueError> {
        let bits = |arg: &&[u8]| {
            let found = SlotStats::NAMES.iter().find(|(name, _)| arg.eq_ignore_ascii_case(name.as_bytes()));
            found.map(|(_, metrics)| metrics.0)
        };
        let all: Option<Vec<u8>> = args.iter().map(bits).collect();
        let union = all.and_then(|all| all.into_iter().reduce(|one, other| one | other));
        union.map(SlotStats).ok_or_else(|| not_one_of(SlotStats::NAMES.iter().map(|(name, _)| *name)))
    }

    fn show(&self, value: &SlotStats) -> String {
        if let Some((name, _)) = SlotStats::NAMES.iter().find(|(_, metrics)| metrics == value) {
            return (*name).to_owned();
        }
        let enabled =
            SlotStats::NAMES.iter().filter(|(_, metrics)| metrics.0 != 0 && value.contains(*metrics));
        enabled.map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
    }

    fn conf(&self, value: &SlotStats) -> Vec<String> {
        vec![self.show(value)]
    }

    fn describe(&self) -> String {
        "yes, no, or any combination of cpu, net, mem".to_owned()
    }
}

/// A list of percentiles, 0 to 100.
pub(super) struct Percentiles;

impl Percentiles {
    /// Formats a percentile as Redis does: at most six decimal places and no trailing zeros.
    fn number(value: f64) -> String {
        let text = format!("{value:.6}");
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    }
}

impl Setting<Vec<f64>> for Percentiles {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &Vec<f64>,
        _occurrence: Occurrence,
    ) -> Result<Vec<f64>, ValueError> {
        let number = |arg: &&[u8]| {
            let number: Option<f64> = parse_f64(arg);
            match number {
                Some(number) if (0.0..=100.0).contains(&number) => Ok(number),
                Some(number) if !number.is_nan() => {
                    let bounds =
                        "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]";
                    Err(ValueError::new(bounds))
                }
                _ => Err(ValueError::new("Invalid latency-tracking-info-percentiles parameters")),
            }
        };
        if matches!(args, [b""]) { Ok(Vec::new()) } else { args.iter().map(number).collect() }
    }

    fn show(&self, value: &Vec<f64>) -> String {
        value.iter().map(|number| Percentiles::number(*number)).collect::<Vec<_>>().join(" ")
    }

    fn conf(&self, value: &Vec<f64>) -> Vec<String> {
        vec![if value.is_empty() { "\"\"".to_owned() } else { self.show(value) }]
    }

    fn describe(&self) -> String {
        "numbers from 0 to 100; \"\" for none".to_owned()
    }
}

/// The OOM scores for a primary, a replica and a fork child, in that order.
pub(super) struct OomScores;

impl Setting<[i32; 3]> for OomScores {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &[i32; 3],
        _occurrence: Occurrence,
    ) -> Result<[i32; 3], ValueError> {
        let [primary, replica, child] = args else { return Err(ValueError::wrong_arg_count()) };
        let score = |arg: &[u8]| {
            let score = parse_i64(arg).filter(|score| (-2000..=2000).contains(score));
            score.map(|score| score as i32).ok_or_else(|| {
                ValueError::new("Invalid oom-score-adj-values, elements must be between -2000 and 2000.")
            })
        };
        Ok([score(primary)?, score(replica)?, score(child)?])
    }

    fn show(&self, value: &[i32; 3]) -> String {
        value.map(|score| score.to_string()).join(" ")
    }

    fn conf(&self, value: &[i32; 3]) -> Vec<String> {
        vec![self.show(value)]
    }

    fn describe(&self) -> String {
        "three integers from -2000 to 2000".to_owned()
    }
}

/// The address of the primary, as set by `replicaof`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PrimaryAddress {
    /// Hostname or IP address.
    pub host: String,
    /// The port on which the primary accepts clients.
    pub port: u16,
}

/// The `replicaof` option: `<host> <port>` or `no one`.
pub(super) struct ReplicaOf;

impl Setting<Option<PrimaryAddress>> for ReplicaOf {
    fn parse(
        &self,
        args: &[&[u8]],
        _old: &Option<PrimaryAddress>,
        _occurrence: Occurrence,
    ) -> Result<Option<PrimaryAddress>, ValueError> {
        let (name, port) = match args {
            [b""] => return Ok(None),
            [name, port] => (name, port),
            [address] => {
                let Some(Seed { host, port: Some(port) }) = Seed::parse(utf8(address)?) else {
                    let startup_text = Some("must be HOST PORT or HOST:PORT".to_owned());
                    return Err(ValueError { startup_text, ..ValueError::wrong_arg_count() });
                };
                return Ok(Some(PrimaryAddress { host, port }));
            }
            _ => return Err(ValueError::wrong_arg_count()),
        };
        if name.eq_ignore_ascii_case(b"no") && port.eq_ignore_ascii_case(b"one") {
            return Ok(None);
        }
        let port = parse_i64(port).and_then(|port| u16::try_from(port).ok());
        let port = port.ok_or_else(|| ValueError::new("Invalid master port"))?;
        Ok(Some(PrimaryAddress { host: host(name)?, port }))
    }

    fn show(&self, value: &Option<PrimaryAddress>) -> String {
        value.as_ref().map_or(String::new(), |primary| format!("{} {}", primary.host, primary.port))
    }

    fn conf(&self, value: &Option<PrimaryAddress>) -> Vec<String> {
        value.iter().map(|_| self.show(value)).collect()
    }

    fn describe(&self) -> String {
        "host and port, or: no one".to_owned()
    }
}

/// A CPU affinity list: comma-separated CPU numbers, ranges `a-b` and strided ranges `a-b:n`.
pub(super) struct CpuList;

impl Setting<String> for CpuList {
    fn parse(&self, args: &[&[u8]], _old: &String, _occurrence: Occurrence) -> Result<String, ValueError> {
        let list = utf8(single(args)?)?;
        let is_valid = list.bytes().all(|byte| byte.is_ascii_digit() || b",-:".contains(&byte));
        if is_valid {
            Ok(list.to_owned())
        } else {
            Err(ValueError::new("argument must be a list of CPUs such as 0-3,8:2"))
        }
    }

    fn show(&self, value: &String) -> String {
        value.clone()
    }

    fn describe(&self) -> String {
        "a CPU list such as 0,2-3 or 0-7:2".to_owned()
    }
}

/// Parses `FIRST-LAST`.
pub(super) fn parse_index_range(text: &str) -> Option<std::ops::RangeInclusive<u64>> {
    let (first, last) = text.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

pub(super) fn index_range(text: &str) -> Result<(), &'static str> {
    let is_valid = text.is_empty() || parse_index_range(text).is_some();
    if is_valid { Ok(()) } else { Err("argument must be a range of log indexes, such as 7-12") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<V, S: Setting<V>>(kind: S, text: &str, old: V) -> Result<String, String> {
        let args: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let parsed = kind.parse(&args, &old, Occurrence::First);
        parsed.map(|value| kind.show(&value)).map_err(|error| error.redis_text)
    }

    #[test]
    fn save_points_parse_in_pairs_and_accumulate() {
        let old = vec![SavePoint { seconds: 900, changes: 1 }];
        assert_eq!(parse(SavePoints, "60 1 5 0", old.clone()), Ok("60 1 5 0".to_owned()));
        assert_eq!(parse(SavePoints, "", old.clone()), Ok(String::new()));
        for bad in ["60", "0 1", "60 -1", "a b", "60  1", "60 1 5", "60 2147483648"] {
            assert_eq!(
                parse(SavePoints, bad, Vec::new()),
                Err("Invalid save parameters".to_owned()),
                "{bad}"
            );
        }
        let more = SavePoints.parse(&[b"100", b"100"], &old, Occurrence::Repeated).unwrap();
        assert_eq!(SavePoints.show(&more), "900 1 100 100");
        assert_eq!(SavePoints.conf(&more), ["900 1", "100 100"]);
        assert_eq!(SavePoints.conf(&Vec::new()), ["\"\""]);
    }

    #[test]
    fn repeated_database_numbers_add_up_until_an_empty_list() {
        let parse =
            |text: &str, occurrence| DatabaseNumbers.parse(&[text.as_bytes()], &vec![3], occurrence).unwrap();
        assert_eq!(parse("2", Occurrence::Repeated), [2, 3]);
        assert_eq!(parse("2", Occurrence::First), [2]);
        assert!(parse("", Occurrence::Repeated).is_empty());
    }

    #[test]
    fn setting_one_buffer_class_keeps_other_classes() {
        let set = |text| parse(OutputLimits, text, BufferLimits::DEFAULT);
        assert_eq!(
            set("replica 1mb 1k 7").unwrap(),
            "normal 0 0 0 slave 1048576 1000 7 pubsub 33554432 8388608 60"
        );
        assert_eq!(
            set("slave 0 0 0 NORMAL 5 4 3").unwrap(),
            "normal 5 4 3 slave 0 0 0 pubsub 33554432 8388608 60"
        );
        assert!(set("replica 1mb 1k").unwrap_err().starts_with("Wrong number of arguments in"));
        assert!(set("master 1 1 1").unwrap_err().starts_with("Invalid client class"));
        for bad in ["normal -1 0 0", "normal 0 x 0", "normal 0 0 -1", "normal 0 0 1k"] {
            assert!(set(bad).unwrap_err().starts_with("Error in hard, soft"), "{bad}");
        }
        assert_eq!(
            OutputLimits.conf(&BufferLimits::DEFAULT),
            ["normal 0 0 0", "replica 256mb 64mb 60", "pubsub 32mb 8mb 60"]
        );
    }

    #[test]
    fn event_classes_print_in_canonical_order() {
        let set = |text| parse(EventClasses, text, NotifyFlags::NONE);
        assert_eq!(set("KEA").unwrap(), "AKE");
        assert_eq!(set("KEg$lshzxetda").unwrap(), "AKE");
        assert_eq!(set("Eg$lshzxet").unwrap(), "g$lshzxetE");
        assert_eq!(set("Amn").unwrap(), "Anm");
        assert_eq!(set("").unwrap(), "");
        assert_eq!(set("Kbp"), set("K$"));
        assert!(set("Q").unwrap_err().starts_with("Invalid event class character"));
    }

    #[test]
    fn shutdown_flags_combine() {
        let set = |text| parse(OnSignal, text, ShutdownFlags::DEFAULT);
        assert_eq!(set("force NOW nosave").unwrap(), "nosave now force");
        assert_eq!(set("default").unwrap(), "default");
        assert!(set("save nosave").unwrap_err().contains("simultaneously"));
        let names =
            "argument(s) must be one of the following: default, save, nosave, now, force, safe, failover";
        assert_eq!(set("never"), Err(names.to_owned()));
        assert!(OnSignal.parse(&[], &ShutdownFlags::DEFAULT, Occurrence::First).is_err());
    }

    #[test]
    fn percentiles_oom_scores_replicaof_and_bind_parse() {
        let percentiles = |text| parse(Percentiles, text, Vec::new());
        assert_eq!(percentiles("50 99.90 100 0").unwrap(), "50 99.9 100 0");
        assert_eq!(percentiles("").unwrap(), "");
        assert!(percentiles("100.1").unwrap_err().contains("[0.0,100.0]"));
        assert!(percentiles("x").unwrap_err().starts_with("Invalid latency"));
        let scores = |text| parse(OomScores, text, [0; 3]);
        assert_eq!(scores("-2000 0 2000").unwrap(), "-2000 0 2000");
        assert!(scores("0 0 2001").unwrap_err().contains("between -2000 and 2000"));
        assert_eq!(scores("0 0"), Err("wrong number of arguments".to_owned()));
        let primary = |text| parse(ReplicaOf, text, None);
        assert_eq!(primary("host 6379").unwrap(), "host 6379");
        assert_eq!(primary("NO ONE").unwrap(), "");
        assert_eq!(primary("host 65536"), Err("Invalid master port".to_owned()));
        let addresses = |text| parse(Addresses, text, Vec::new());
        assert_eq!(addresses("127.0.0.1 -::1").unwrap(), "127.0.0.1 -::1");
        assert_eq!(addresses("").unwrap(), "");
        assert!(addresses(&"a ".repeat(17)).unwrap_err().starts_with("Too many"));
    }
}
