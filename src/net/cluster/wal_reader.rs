//! Reads old entries into the page cache before the Raft thread sends them to a lagging member. Those entries
//! are memory-mapped from the WAL, and a page fault on the Raft thread would delay the heartbeats.

use super::{RaftThread, RaftThreadMsg, RaftThreadSender};
use aikv_cluster::ids::{MemberId, NodeId};
use aikv_cluster::message::ClusterMessage;
use aikv_sys::{alloc, background};
use foldhash::HashMap;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};

/// Number of waiting appends above which more are dropped. Raft retransmits what it needs.
const QUEUE_MAX: usize = 512;
/// The smallest page size of any supported platform.
const PAGE_BYTES: usize = 4096;

/// An append on its way through the reader thread.
pub(crate) struct DelayedAppend {
    to: NodeId,
    member_id: MemberId,
    message: ClusterMessage,
}

/// The Raft thread's handle to the reader thread.
pub(super) struct WalReader {
    appends: SyncSender<Box<DelayedAppend>>,
    /// The number of delayed appends per member. Later appends to such a member must not overtake them.
    delayed: HashMap<MemberId, usize>,
}

impl WalReader {
    pub(super) fn start(thread_sender: RaftThreadSender) -> io::Result<WalReader> {
        let (appends, queue) = sync_channel::<Box<DelayedAppend>>(QUEUE_MAX);
        background::spawn_thread("aikv-log-read", move || {
            for append in queue {
                if let ClusterMessage::Raft { envelope, .. } = &append.message {
                    for payload in envelope.payloads() {
                        touch_pages(payload);
                    }
                }
                thread_sender.send(RaftThreadMsg::AppendRead(append));
                // Sending allocates blocks of the channel, which the Raft thread frees.
                alloc::publish();
            }
        })?;
        Ok(WalReader { appends, delayed: HashMap::default() })
    }
}

fn touch_pages(bytes: &[u8]) {
    for byte in bytes.iter().step_by(PAGE_BYTES).chain(bytes.last()) {
        std::hint::black_box(*byte);
    }
}

impl RaftThread {
    /// Sends a message, through the reader thread if necessary.
    pub(super) fn send_when_read(&mut self, to: NodeId, message: ClusterMessage) {
        let WalReader { appends, delayed } = &mut self.reader;
        let member_id = match &message {
            ClusterMessage::Raft { envelope, .. }
                if message.is_bulk() && envelope.snapshot_data().is_none() =>
            {
                envelope.to
            }
            _ => return self.send(&to, message),
        };
        if !delayed.contains_key(&member_id)
            && !message.entry_span().is_some_and(|span| self.multi_raft.is_offloaded(span))
        {
            self.send(&to, message);
        } else if appends.try_send(Box::new(DelayedAppend { to, member_id, message })).is_ok() {
            *delayed.entry(member_id).or_default() += 1;
        }
    }

    pub(super) fn on_append_read(&mut self, DelayedAppend { to, member_id, message }: DelayedAppend) {
        self.send(&to, message);
        self.reader.delayed.entry(member_id).and_modify(|count| *count -= 1);
        self.reader.delayed.retain(|_, count| *count > 0);
    }
}
