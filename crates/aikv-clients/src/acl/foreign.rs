//! The commands that AiKv lacks but that exist in Redis 8.12, its bundled modules or Valkey 9.2.
//!
//! ACL files from those servers can contain rules for these commands. No client can run the commands on AiKv,
//! so such a rule changes no permission. The rule is still kept, so that a file saved by AiKv works on the
//! original server. Any other unknown name is an error, because a misspelled `-flushal` must not leave
//! FLUSHALL allowed.

use super::catalog::CommandCatalog;

/// Includes a category whose commands are all missing.
const COMMANDS: &str = "@pathhash acl|digest bitconvert bitroarop cluster|syncslots phdel phget \
    phgetall phmget phmset phpathcount phpathdel phpathexists phpathscan phprefixes phscan phset trimslots";

/// Prefixes of module commands, such as `ft` in `ft.search`. An unknown command with one of these prefixes
/// counts as a command of another server.
const MODULE_PREFIXES: &str = "_ft ft search timeseries ts";

/// Returns true if `name`, a command in lowercase, exists only in other servers.
pub(super) fn is_foreign(name: &[u8], catalog: &CommandCatalog) -> bool {
    let is_in = |list: &str, name: &[u8]| list.split(' ').any(|known| known.as_bytes() == name);
    let is_name = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"._|".contains(byte));
    let command = name.split(|byte| *byte == b'|').next().unwrap_or(name);
    match command.iter().position(|byte| *byte == b'.') {
        Some(dot) => is_name && is_in(MODULE_PREFIXES, &name[..dot]) && catalog.find(command).is_none(),
        None => is_in(COMMANDS, name) && catalog.find(name).is_none(),
    }
}
