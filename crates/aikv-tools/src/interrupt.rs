//! Ends an undo or a rollback on SIGINT or SIGTERM, and prints the target's state. A thread does so,
//! because the main thread may be blocked. SIGHUP is ignored: a lost terminal must not stop the work halfway.

use crate::{ToolResult, scratch};
use aikv_sys::signals::{Signal, Signals};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Interrupts {
    signals: Signals,
    consequence: Mutex<String>,
}

impl Interrupts {
    pub(crate) fn watch() -> ToolResult<Arc<Interrupts>> {
        let signals = Signals::install().map_err(|error| format!("signals: {error}"))?;
        let consequence = Mutex::new("Nothing was changed.".to_owned());
        let interrupts = Arc::new(Interrupts { signals, consequence });
        let watched = Arc::clone(&interrupts);
        crate::spawn(move || {
            loop {
                watched.exit_if_pending(&watched.consequence.lock().unwrap_or_else(PoisonError::into_inner));
                std::thread::sleep(POLL_INTERVAL);
            }
        })?;
        Ok(interrupts)
    }

    /// Runs a step that changes the target, unless a signal has already arrived. `consequence` follows the
    /// message of an error, or of a signal from now on.
    pub(crate) fn run<T>(&self, consequence: &str, step: impl FnOnce() -> ToolResult<T>) -> ToolResult<T> {
        let mut current = self.consequence.lock().unwrap_or_else(PoisonError::into_inner);
        self.exit_if_pending(&current);
        consequence.clone_into(&mut current);
        drop(current);
        step().map_err(|error| format!("{error}\n{consequence}"))
    }

    fn exit_if_pending(&self, consequence: &str) {
        if self.signals.take().iter().any(|signal| matches!(signal, Signal::Interrupt | Signal::Terminate)) {
            scratch::delete_all_and_exit(&format!("Aborted by a signal. {consequence}"));
        }
    }
}
