//! Runs a command whose standard input is a terminal, so that it asks its questions.

use aikv_testkit::{ServerProcess, wait_until};
use std::fs::File;
use std::io::Write;
use std::os::fd::{FromRawFd, OwnedFd};
use std::process::Command;
use std::ptr::null_mut;
use tempfile::TempDir;

pub(crate) struct Terminal {
    pub(crate) process: ServerProcess,
    keyboard: File,
    /// The length of the output that [`Terminal::wait_for`] has passed.
    seen_bytes: usize,
    _dir: TempDir,
}

impl Terminal {
    /// Runs `line`, which starts with `aikv`, in a temporary directory.
    pub(crate) fn start(line: &str) -> Terminal {
        let (mut ours, mut theirs) = (0, 0);
        // SAFETY: both pointers are valid, the others may be null, and nothing else owns the new descriptors.
        let (keyboard, _input) = unsafe {
            assert_eq!(libc::openpty(&raw mut ours, &raw mut theirs, null_mut(), null_mut(), null_mut()), 0);
            (File::from_raw_fd(ours), OwnedFd::from_raw_fd(theirs))
        };
        let script = format!("exec '{}' {} <&{theirs}", crate::AIKV, line.strip_prefix("aikv ").unwrap());
        let dir = TempDir::new().unwrap();
        let process = ServerProcess::spawn(Command::new("bash").args(["-c", &script]), dir.path(), 0);
        Terminal { process, keyboard, seen_bytes: 0, _dir: dir }
    }

    /// Waits for the next occurrence of `text` in the output.
    pub(crate) fn wait_for(&mut self, text: &str) {
        wait_until(text, || {
            let (status, log) = (self.process.child.try_wait().unwrap(), self.process.log());
            let position = log[self.seen_bytes..].find(text);
            assert!(position.is_some() || status.is_none(), "{text}: {log}");
            self.seen_bytes += position.map_or(0, |start| start + text.len());
            position.is_some()
        });
    }

    pub(crate) fn enter(&mut self, line: &str) {
        writeln!(self.keyboard, "{line}").unwrap();
    }

    pub(crate) fn expect(mut self, is_success: bool, message: &str) {
        self.wait_for(message);
        assert_eq!(self.process.wait_for_exit().success(), is_success, "{}", self.process.log());
    }
}
