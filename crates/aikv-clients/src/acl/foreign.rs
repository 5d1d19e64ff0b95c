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

/// The names, own or foreign, that a node of cluster version 6 rejects in a rule.
const SINCE_VERSION_7: &str = "@pathhash acl|delrole acl|digest acl|getrole acl|roles acl|setrole bitconvert \
    bitroarop bless config|info erasure phdel phget phgetall phmget phmset phpathcount phpathdel \
    phpathexists phpathscan phprefixes phscan phset saddex sexpire sexpireat sexpiretime spersist spexpire \
    spexpireat spexpiretime spttl sttl topk._add_seeded topk._incrby_seeded";

fn is_in(list: &str, name: &[u8]) -> bool {
    list.split(' ').any(|known| known.as_bytes() == name)
}

/// Returns the role keyword or the command in `rule`, a word of a described user, that needs version 7.
pub(super) fn newer_name(rule: &[u8]) -> Option<&[u8]> {
    if rule.starts_with(b"role=") {
        return Some(b"role");
    }
    let [b'+' | b'-', name @ ..] = rule.strip_suffix(b")").unwrap_or(rule) else { return None };
    [name, name.split(|byte| *byte == b'|').next()?].into_iter().find(|name| is_in(SINCE_VERSION_7, name))
}

/// Returns true if `name`, a command in lowercase, exists only in other servers.
pub(super) fn is_foreign(name: &[u8], catalog: &CommandCatalog) -> bool {
    let is_name = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"._|".contains(byte));
    let command = name.split(|byte| *byte == b'|').next().unwrap_or(name);
    match command.iter().position(|byte| *byte == b'.') {
        Some(dot) => is_name && is_in(MODULE_PREFIXES, &name[..dot]) && catalog.find(command).is_none(),
        None => is_in(COMMANDS, name) && catalog.find(name).is_none(),
    }
}
