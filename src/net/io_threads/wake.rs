//! The sleep and wake protocol of a mailbox. A sender signals the receiver's eventfd only if the receiver
//! sleeps, and a receiver never sleeps while urgent mail is waiting.
//!
//! Each change of the receiver's state happens under the mailbox's lock, in the same step that adds or takes
//! the mail. The sender signals after releasing the lock. The tests check every interleaving of these steps.

/// Whether mail must wake the receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Urgency {
    /// The mail can wait until the receiver wakes up for another reason.
    #[default]
    Later,
    Now,
}

/// The state of a mailbox's receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum WakeState {
    /// The receiver will check the mailbox before it sleeps.
    #[default]
    Awake,
    /// The receiver is in its poll, or about to enter it.
    Asleep,
    /// Urgent mail is waiting. Either the receiver was awake when the mail arrived, or the sender is
    /// responsible for signaling it.
    Notified,
}

impl WakeState {
    /// Records new mail. Returns true if the sender must signal the receiver.
    pub(super) fn on_post(&mut self, urgency: Urgency) -> bool {
        urgency == Urgency::Now && std::mem::replace(self, WakeState::Notified) == WakeState::Asleep
    }

    /// Returns true if the receiver may sleep, and records that it does.
    pub(super) fn try_sleep(&mut self) -> bool {
        if *self != WakeState::Notified {
            *self = WakeState::Asleep;
        }
        *self == WakeState::Asleep
    }

    /// Records that the receiver has taken all mail.
    pub(super) fn on_take(&mut self) {
        *self = WakeState::Awake;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    /// The number of posts in each run of the model.
    const POSTS: u8 = 4;

    /// A way to weaken the protocol.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Flaw {
        /// The receiver sleeps without checking for mail.
        NoCheck,
        /// The receiver releases the lock between checking for mail and announcing its sleep.
        SplitSleep,
        /// The receiver releases the lock between taking the mail and resetting the state.
        SplitTake,
        /// The sender adds its mail after the signal.
        SplitPost,
        /// The sender signals for all urgent mail.
        AlwaysSignal,
        /// The receiver does not reset the state.
        NoReset,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Violation {
        /// The receiver sleeps while urgent mail is waiting, and no signal will follow.
        LostWakeUp,
        /// The sender signals a receiver that needs no signal. A receiver needs a signal only from the moment
        /// it starts to sleep until it is signaled or takes its mail.
        NeedlessSignal,
        /// The receiver stays awake without urgent mail.
        Spin,
    }

    /// The sender's next step.
    #[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
    enum Sender {
        #[default]
        Post,
        Signal,
        /// Only with [`Flaw::SplitPost`].
        AddMail,
    }

    /// The receiver's next step.
    #[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
    enum Receiver {
        #[default]
        TrySleep,
        /// Only with [`Flaw::SplitSleep`].
        Announce,
        Poll,
        Take,
        /// Only with [`Flaw::SplitTake`].
        Reset,
    }

    #[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
    struct Model {
        state: WakeState,
        sender: Sender,
        receiver: Receiver,
        posts: u8,
        has_urgent_mail: bool,
        /// The eventfd has an event that no poll has returned.
        is_signaled: bool,
        /// The receiver has started to sleep, and no post has signaled it yet.
        needs_signal: bool,
    }

    impl Model {
        fn step_sender(mut self, urgency: Urgency, flaw: Option<Flaw>) -> Result<Model, Violation> {
            match self.sender {
                Sender::Post if self.posts == POSTS => {}
                Sender::Post => {
                    self.posts += 1;
                    let is_urgent = urgency == Urgency::Now;
                    if self.state.on_post(urgency) || (is_urgent && flaw == Some(Flaw::AlwaysSignal)) {
                        if !is_urgent || !std::mem::take(&mut self.needs_signal) {
                            return Err(Violation::NeedlessSignal);
                        }
                        self.sender = Sender::Signal;
                    }
                    let is_delayed = flaw == Some(Flaw::SplitPost) && self.sender == Sender::Signal;
                    self.has_urgent_mail |= is_urgent && !is_delayed;
                }
                Sender::Signal => {
                    self.is_signaled = true;
                    self.sender = if flaw == Some(Flaw::SplitPost) { Sender::AddMail } else { Sender::Post };
                }
                Sender::AddMail => (self.has_urgent_mail, self.sender) = (true, Sender::Post),
            }
            Ok(self)
        }

        fn step_receiver(mut self, flaw: Option<Flaw>) -> Result<Model, Violation> {
            self.receiver = match (self.receiver, flaw) {
                (Receiver::TrySleep, Some(Flaw::SplitSleep)) if self.has_urgent_mail => Receiver::Take,
                (Receiver::TrySleep, Some(Flaw::SplitSleep)) => Receiver::Announce,
                (Receiver::TrySleep, Some(Flaw::NoCheck)) | (Receiver::Announce, _) => {
                    (self.state, self.needs_signal) = (WakeState::Asleep, true);
                    Receiver::Poll
                }
                (Receiver::TrySleep, _) => {
                    self.needs_signal = self.state.try_sleep();
                    if !self.needs_signal && !self.has_urgent_mail {
                        return Err(Violation::Spin);
                    }
                    if self.needs_signal { Receiver::Poll } else { Receiver::Take }
                }
                // A socket event can end the poll at any time, with or without a signal.
                (Receiver::Poll, _) => {
                    self.is_signaled = false;
                    Receiver::Take
                }
                (Receiver::Take, _) => {
                    (self.has_urgent_mail, self.needs_signal) = (false, false);
                    if !matches!(flaw, Some(Flaw::SplitTake | Flaw::NoReset)) {
                        self.state.on_take();
                    }
                    if flaw == Some(Flaw::SplitTake) { Receiver::Reset } else { Receiver::TrySleep }
                }
                (Receiver::Reset, _) => {
                    self.state.on_take();
                    Receiver::TrySleep
                }
            };
            Ok(self)
        }

        fn has_lost_wake_up(self) -> bool {
            let is_signal_due = self.is_signaled || self.sender == Sender::Signal;
            self.receiver == Receiver::Poll && self.has_urgent_mail && !is_signal_due
        }
    }

    /// Visits every reachable state, and returns all violations.
    fn explore(flaw: Option<Flaw>) -> Vec<Violation> {
        let (mut seen, mut queue, mut violations) = (HashSet::new(), vec![Model::default()], Vec::new());
        while let Some(model) = queue.pop() {
            if model.has_lost_wake_up() {
                violations.push(Violation::LostWakeUp);
            }
            let sender_steps = [Urgency::Now, Urgency::Later].map(|urgency| model.step_sender(urgency, flaw));
            for step in sender_steps.into_iter().chain([model.step_receiver(flaw)]) {
                match step {
                    Ok(next) => queue.extend(seen.insert(next).then_some(next)),
                    Err(violation) => violations.push(violation),
                }
            }
        }
        violations
    }

    #[test]
    fn no_interleaving_loses_or_wastes_a_wake_up() {
        assert_eq!(explore(None), []);
    }

    #[test]
    fn model_detects_each_weakened_protocol() {
        for (flaw, violation) in [
            (Flaw::NoCheck, Violation::LostWakeUp),
            (Flaw::SplitSleep, Violation::LostWakeUp),
            (Flaw::SplitTake, Violation::LostWakeUp),
            (Flaw::SplitPost, Violation::LostWakeUp),
            (Flaw::AlwaysSignal, Violation::NeedlessSignal),
            (Flaw::NoReset, Violation::Spin),
        ] {
            assert!(explore(Some(flaw)).contains(&violation), "{flaw:?}");
        }
    }
}
