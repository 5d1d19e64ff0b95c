//! Checks that a command invalidates each key whose value it has changed. A handler that records no write for
//! a key would also fail WATCH, blocked clients and search indexes.

use super::generator::Request;
use super::run_ok;
use super::snapshot::{Snapshot, Value, assert_equal, call};
use aikv_testkit::{Client, ServerProcess};

/// A connection that receives the invalidations of all keys.
pub struct Tracker(Client);

impl Tracker {
    pub fn connect(server: &ServerProcess) -> Tracker {
        let mut client = server.connect();
        let Value::Int(id) = call(&mut client, &["CLIENT", "ID"]) else { panic!("an ID is a number") };
        run_ok(&mut client, &format!("CLIENT TRACKING ON BCAST REDIRECT {id}"));
        run_ok(&mut client, "SUBSCRIBE __redis__:invalidate");
        Tracker(client)
    }

    /// Asserts that the snapshots differ only in keys that were invalidated since the last call.
    pub fn assert_invalidated(&mut self, mut before: Snapshot, mut after: Snapshot, history: &[Request]) {
        let mut message = call(&mut self.0, &["PING"]);
        while let [_, _, keys] = message.items() {
            // A flush invalidates all keys with a null.
            let is_named =
                |key: &[u8]| *keys == Value::Nil || keys.items().iter().any(|name| name.bytes() == key);
            before.retain(|location, _| !is_named(&location.key));
            after.retain(|location, _| !is_named(&location.key));
            message = Value::parse(&mut &self.0.read_frame().expect("a message or the pong")[..]);
        }
        for value in before.values_mut().chain(after.values_mut()) {
            remove_stream_metadata(value);
        }
        assert_equal("a command that did not invalidate the key", &before, &after, history);
    }
}

/// As in Redis, a change to the consumer groups, IDs or options of a stream invalidates nothing.
fn remove_stream_metadata(value: &mut Value) {
    if let Value::Array(parts) = value
        && let [kind, _, info] = &mut parts[..]
        && kind.bytes() == b"stream"
    {
        let entries = info.items().chunks(2).find(|pair| pair[0].bytes() == b"entries");
        *info = entries.expect("XINFO lists the entries")[1].clone();
    }
}
