//! The command that recreates a key on the target. A thread serializes a large key, so that the source keeps
//! serving meanwhile.

use aikv_cluster::raft_group::storage::MAX_ENTRY_BYTES;
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::keyspace::snapshot::LentKey;
use aikv_db::resp::{push_request, request_len};
use aikv_db::value::Entry;
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::alloc::ledger::Buffer;
use aikv_sys::background;
use aikv_sys::crash::loggable;
use bytes::Bytes;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

/// Upper bound on the size of a RESTORE command without its key and payload.
const RESTORE_OVERHEAD_BYTES: usize = 4096;

/// Encodes RESTORE for `entry`, and BLESS if necessary. The error completes "Cannot migrate slots:".
pub(in crate::cluster) fn restore_command(entry: &Entry) -> Result<Bytes, String> {
    let (key, expiry) = (entry.key(), entry.expiry().unwrap_or(0).to_string());
    let mut payload = Buffer::default();
    dump::dump_into(&mut payload, entry, Compression::Off);
    if payload.len() + key.len() > MAX_ENTRY_BYTES - RESTORE_OVERHEAD_BYTES {
        return Err(format!("key {} exceeds the Raft entry size limit", loggable(key)));
    }
    let args: [&[u8]; 6] = [b"RESTORE", key, expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"];
    let bless = entry.is_blessed().then(|| bless_command(key).into_iter());
    let mut command =
        Buffer::with_capacity(request_len(args.into_iter()) + bless.clone().map_or(0, request_len));
    command.edit(|bytes| push_request(bytes, args.into_iter()));
    if let Some(bless) = bless {
        command.edit(|bytes| push_request(bytes, bless));
    }
    Ok(command.into())
}

/// A large key that a thread is serializing.
pub(super) struct LargeKey {
    name: Vec<u8>,
    command: Receiver<Result<Bytes, String>>,
}

impl LargeKey {
    pub(super) fn serialize(key: LentKey) -> LargeKey {
        let (name, (sender, command)) = (key.entry().key().to_vec(), channel());
        // If the thread cannot start, the channel closes, and `poll` reports that.
        let _started = background::spawn_thread("aikv-export", move || {
            let command = restore_command(key.entry());
            drop(key);
            let _canceled = sender.send(command);
        });
        LargeKey { name, command }
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the result of [`restore_command`] once the thread has finished.
    pub(super) fn poll(&self) -> Option<Result<Bytes, String>> {
        match self.command.try_recv() {
            Ok(command) => Some(command),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                Some(Err("no thread can be started for a large key".to_owned()))
            }
        }
    }
}
