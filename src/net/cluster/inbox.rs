//! Sends messages to the Raft thread. A sender writes to the eventfd that wakes the Raft thread only if that
//! thread is sleeping in epoll.

use super::RaftThreadMsg;
use mio::Waker;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryIter, channel};

/// The Raft thread is running, and has received or is about to receive all messages.
const AWAKE: u8 = 0;
/// The Raft thread is in epoll or about to enter it, so a sender must write the eventfd.
const SLEEPING: u8 = 1;
/// A message was sent since [`Inbox::mark_awake`], so the Raft thread must not sleep.
const NOTIFIED: u8 = 2;
/// Like [`SLEEPING`], but progress reports can stay unread until something else wakes the Raft thread.
const IGNORING_PROGRESS: u8 = 3;

/// The messages that end a sleep.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WakeOn {
    AnyMessage,
    /// Any message but a [progress report](RaftThreadMsg::is_progress_report).
    UrgentMessage,
}

struct Wakeup {
    waker: Waker,
    /// Every change is a read-modify-write operation. A sender therefore either sees [`SLEEPING`], or makes
    /// [`Inbox::try_sleep`] fail.
    state: AtomicU8,
}

/// Lets other threads send messages to the Raft thread and wake it.
#[derive(Clone)]
pub(super) struct RaftThreadSender {
    sender: Sender<RaftThreadMsg>,
    wakeup: Arc<Wakeup>,
}

impl RaftThreadSender {
    pub(super) fn send(&self, message: RaftThreadMsg) {
        self.send_all([message]);
    }

    /// Queues the messages and wakes the Raft thread at most once.
    pub(super) fn send_all(&self, messages: impl IntoIterator<Item = RaftThreadMsg>) {
        // Sending and waking fail only if the thread has already exited.
        let mut is_urgent = false;
        for message in messages {
            is_urgent |= !message.is_progress_report();
            drop(self.sender.send(message));
        }
        let next = |state| if is_urgent || state != IGNORING_PROGRESS { NOTIFIED } else { state };
        let old = self.wakeup.state.update(Ordering::AcqRel, Ordering::Acquire, next);
        if old == SLEEPING || (old == IGNORING_PROGRESS && is_urgent) {
            let _gone = self.wakeup.waker.wake();
        }
    }
}

/// The Raft thread's end of the channel.
pub(super) struct Inbox {
    receiver: Receiver<RaftThreadMsg>,
    wakeup: Arc<Wakeup>,
}

impl Inbox {
    /// Creates a channel. `waker` interrupts the epoll call of the receiving thread.
    pub(super) fn new(waker: Waker) -> (RaftThreadSender, Inbox) {
        let (sender, receiver) = channel();
        let wakeup = Arc::new(Wakeup { waker, state: AtomicU8::new(AWAKE) });
        (RaftThreadSender { sender, wakeup: Arc::clone(&wakeup) }, Inbox { receiver, wakeup })
    }

    /// Makes the next sender write the eventfd. Returns false if a message may be waiting, in which case the
    /// caller must not sleep.
    pub(super) fn try_sleep(&self, wake_on: WakeOn) -> bool {
        let state = if wake_on == WakeOn::AnyMessage { SLEEPING } else { IGNORING_PROGRESS };
        self.wakeup.state.compare_exchange(AWAKE, state, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Lets senders skip the eventfd. The caller must drain [`Inbox::messages`] before it sleeps again.
    pub(super) fn mark_awake(&self) {
        self.wakeup.state.swap(AWAKE, Ordering::AcqRel);
    }

    /// Returns the waiting messages without blocking.
    pub(super) fn messages(&self) -> TryIter<'_, RaftThreadMsg> {
        self.receiver.try_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_cluster::multi_raft::LocalInput;
    use mio::{Events, Poll, Token};
    use std::time::Duration;

    #[test]
    fn eventfd_is_written_only_for_a_sleeping_thread() {
        let mut poll = Poll::new().expect("epoll");
        let (sender, inbox) = Inbox::new(Waker::new(poll.registry(), Token(0)).expect("an eventfd"));
        let mut send_wakes = |message| {
            sender.send(message);
            let mut events = Events::with_capacity(1);
            poll.poll(&mut events, Some(Duration::ZERO)).expect("poll");
            !events.is_empty()
        };
        let urgent = || RaftThreadMsg::Shutdown;
        let report = || RaftThreadMsg::Local(LocalInput::WalWritten(Vec::new()));
        assert!(!send_wakes(report()) && !inbox.try_sleep(WakeOn::UrgentMessage));
        inbox.mark_awake();
        assert_eq!(inbox.messages().count(), 1);
        assert!(inbox.try_sleep(WakeOn::AnyMessage));
        assert!(send_wakes(report()));
        assert!(!send_wakes(urgent()), "one write wakes the thread for both messages");
        inbox.mark_awake();
        assert!(inbox.try_sleep(WakeOn::UrgentMessage));
        assert_eq!([report(), urgent(), urgent()].map(send_wakes), [false, true, false]);
        assert_eq!(inbox.messages().count(), 5);
    }
}
