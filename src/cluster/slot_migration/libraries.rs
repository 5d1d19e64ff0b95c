//! Brings the function libraries to a target without slots. Clients load libraries only on the shards that
//! have slots, so such a target lacks them. Any other target may have a newer state than the source.
//! From cluster version 7, the topology has the libraries, and nothing is copied.

use super::send_window::SendWindow;
use crate::scripting::functions::Functions;
use aikv_db::resp::push_request;
use aikv_persistence::rdb::Compression;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The code of each library that an export has sent, by name.
#[derive(Default)]
pub(super) struct SentLibraries(BTreeMap<Vec<u8>, Arc<[u8]>>);

impl SentLibraries {
    /// Appends the commands that bring the target up to date, if there are any. As in Redis, the target keeps
    /// its own libraries with other names.
    pub(super) fn update(&mut self, functions: &Functions, window: &mut SendWindow) {
        let is_sent = |name, code| self.0.get(name).is_some_and(|sent| Arc::ptr_eq(sent, code));
        if functions.len() == self.0.len()
            && functions.libraries().all(|(name, library)| is_sent(name, &library.code))
        {
            return;
        }
        let current = functions.libraries().map(|(name, library)| (name.to_vec(), Arc::clone(&library.code)));
        let earlier = std::mem::replace(&mut self.0, current.collect());
        for (name, code) in earlier.iter().filter(|(name, _)| !self.0.contains_key(*name)) {
            // DELETE alone would fail if the client has also deleted the library on the target.
            window.push([&b"FUNCTION"[..], b"LOAD", b"REPLACE", code].into_iter());
            window.push([&b"FUNCTION"[..], b"DELETE", name].into_iter());
        }
        let payload = functions.dump(Compression::Off);
        let restore = [&b"FUNCTION"[..], b"RESTORE", &payload, b"REPLACE"].into_iter();
        if earlier.is_empty() {
            // The first copy counts as a key, so that requests do not pause while the target compiles it.
            // Later ones do not, because frequent changes would then prevent the cutover.
            let mut command = Vec::new();
            push_request(&mut command, restore);
            window.push_key(command.into());
        } else {
            window.push(restore);
        }
    }
}
