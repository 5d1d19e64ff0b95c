//! Names the features of newer releases and of other servers that AiKv cannot load, so that an intact file is
//! not called corrupt. The numbers come from published sources, not from files of those servers.

use super::decode::layout_of;
use super::format::{RdbFlavor, RdbFormat, RdbType, VERSION_ARRAYS, VERSION_IDMP, VERSION_VALKEY, kind};

/// The aux field with which KeyDB stores the name of a member that has a TTL.
pub(super) const KEYDB_MEMBER_FIELD: &[u8] = b"keydb-subexpire-key";
pub(super) const KEYDB_MEMBER_TTLS: &str = "The data has member TTLs of KeyDB (EXPIREMEMBER), which AiKv \
    cannot load. On KeyDB, remove them with PERSIST key member, and save again. \
    HEXPIRE and SEXPIRE can then set those of hashes and sets";

/// The aux field that identifies a file of Dragonfly.
pub(super) const DRAGONFLY_FIELD: &[u8] = b"df-ver";

const COPY_BY_COMMANDS: &str =
    "Copy such keys with ordinary commands, delete them on the source, and save again";
const USE_OTHER_TYPE: &str =
    "On the source, move that data to another type, delete such keys, and save again";

/// Returns the message for `number`, a value type or an opcode that the loader does not handle, if the server
/// that wrote `format` can have meant something by it. Returns `None` if the type is known, or is damage.
pub(super) fn describe(format: RdbFormat, number: u8) -> Option<String> {
    let RdbFormat { flavor, version } = format;
    if number <= kind::STREAM_LISTPACKS_3
        || layout_of(RdbType { number, flavor }).is_some()
        || super::template::is_record(format, number)
    {
        return None;
    }
    let is_newer = version > if flavor == RdbFlavor::Redis { VERSION_ARRAYS } else { VERSION_VALKEY };
    let (feature, advice) = match (flavor, number) {
        (RdbFlavor::Redis, 243) if version >= VERSION_IDMP => {
            ("key metadata of a module (Redis 8.6)", COPY_BY_COMMANDS)
        }
        (RdbFlavor::Valkey, 242) => ("commands from a forkless sync (Valkey 9.2)", "On Valkey, run SAVE"),
        _ if !is_newer => return None,
        (RdbFlavor::Valkey, 23) => ("a path hash (Valkey 9.2)", USE_OTHER_TYPE),
        _ => return Some(message(&format!("type {number} of RDB version {format}"), USE_OTHER_TYPE)),
    };
    Some(message(feature, advice))
}

/// Like [`describe`], for a file of Dragonfly, which has its own meanings for the numbers after Redis 7.2.
pub(super) fn describe_dragonfly(number: u8) -> Option<String> {
    let feature = || format!("type {number} of Dragonfly, such as JSON, a Bloom filter or member TTLs");
    (number > kind::STREAM_LISTPACKS_3).then(|| message(&feature(), COPY_BY_COMMANDS))
}

/// Returns the message for a value of a known module type in a newer encoding.
pub(super) fn describe_encoding(type_name: &str, version: u16) -> String {
    let advice = format!(
        "On the source, find such keys with SCAN 0 TYPE {type_name}, delete them, and save again. Then \
         rebuild them in AiKv with ordinary commands"
    );
    message(&format!("a value of type {type_name} in the newer encoding {version}"), &advice)
}

/// Returns the message for a count-min sketch whose counters do not have 32 bits.
pub(super) fn describe_cell_size() -> String {
    message("a count-min sketch with a CELL_SIZE other than 4 (Redis 8.12)", USE_OTHER_TYPE)
}

fn message(feature: &str, advice: &str) -> String {
    format!("The data has {feature}, which AiKv cannot load. {advice}")
}
