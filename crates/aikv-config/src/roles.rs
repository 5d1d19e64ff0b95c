//! ACL roles are kept among the users, under the key `role <name>`. No user name has a space, so each list,
//! file and log of users also carries the roles.

use super::lossy;
use aikv_sys::util::quote::{join_args, split_args};

const KEY_PREFIX: &[u8] = b"role ";

/// Returns the key of the role `name`.
pub fn role_key(name: &[u8]) -> Vec<u8> {
    [KEY_PREFIX, name].concat()
}

/// Returns the name of the role that has this key, or `None` for the key of a user.
pub fn role_name(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(KEY_PREFIX)
}

/// Returns the entry of `Config::users` for the role `name`.
pub(crate) fn role_entry(name: &[u8], rules: &[impl AsRef<[u8]>]) -> String {
    lossy(&join_args([&role_key(name)[..]].into_iter().chain(rules.iter().map(AsRef::as_ref))))
}

/// Returns an entry of `Config::users` as the files declare a role, or `None` for the entry of a user.
pub(crate) fn role_declaration(entry: &str) -> Option<String> {
    let args = split_args(entry.as_bytes())?;
    let (key, rules) = args.split_first()?;
    Some(lossy(&join_args([role_name(key)?].into_iter().chain(rules.iter().map(Vec::as_slice)))))
}
