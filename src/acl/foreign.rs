//! The commands and categories of Redis 8.8, its bundled modules and Valkey 9.1 that AiKv does not have.
//!
//! Existing ACL files name them. No client can run them here, so a rule for one changes no permission. The
//! rule is kept, so that a saved file still works on the original server. Any other unknown name is an error,
//! because a misspelled `-flushal` must not leave FLUSHALL allowed.

const CATEGORIES: &str = "array bloom cms cuckoo tdigest timeseries topk";

const COMMANDS: &str = "\
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext \
    arop arring arscan arseek arset cluster|flushslot cluster|syncslots clusterscan trimslots";

/// The parts of module command names before the dot.
const MODULE_PREFIXES: &str = "_ft bf cf cms ft search tdigest timeseries topk ts";

/// Returns true if `name`, a command or `@category` in lowercase, exists only in other servers.
pub(super) fn is_foreign(name: &[u8]) -> bool {
    let is_in = |list: &str, name: &[u8]| list.split(' ').any(|known| known.as_bytes() == name);
    if let Some(category) = name.strip_prefix(b"@") {
        return is_in(CATEGORIES, category);
    }
    let is_name = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"._|".contains(byte));
    match name.iter().position(|byte| *byte == b'.') {
        Some(dot) => is_name && is_in(MODULE_PREFIXES, &name[..dot]),
        None => is_in(COMMANDS, name),
    }
}
