//! The panic hook. It logs the location, message and stack trace, then aborts. The server never continues
//! with a broken invariant; it recovers on the next start.

use std::backtrace::Backtrace;
use std::panic::PanicHookInfo;

use crate::{fork, logging};

/// Installs a hook that reports a panic in any thread and then aborts with SIGABRT. In a fork child, only the
/// child aborts.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|info| {
        report(info);
        crate::crash::abort_without_report();
    }));
}

fn report(info: &PanicHookInfo<'_>) {
    let message = info.payload_as_str().unwrap_or("(no panic message)");
    let location = info.location().map(|location| format!("{}:{}", location.file(), location.line()));
    let location = location.as_deref().unwrap_or("unknown location");
    logging::log_without_lock("=== AIKV BUG REPORT START ===");
    logging::log_without_lock(&format!("=== ASSERTION FAILED === {message} ({location})"));
    // Capturing a backtrace takes locks, which is forbidden in a fork child.
    if !fork::in_child() {
        let thread = std::thread::current();
        logging::log_without_lock(&format!("Thread: {}", thread.name().unwrap_or("(no name)")));
        logging::log_without_lock("------ STACK TRACE ------");
        for line in Backtrace::force_capture().to_string().lines() {
            logging::log_without_lock(line);
        }
        logging::log_without_lock("------ STACK TRACE DONE ------");
    }
    logging::log_without_lock("=== AIKV BUG REPORT END ===");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_aborts_with_sigabrt() {
        let child = fork::fork(|| {
            install_panic_hook();
            panic!("deliberate test panic");
        });
        assert_eq!(fork::wait(child.unwrap()).unwrap(), fork::ChildExit::Killed(libc::SIGABRT));
    }
}
