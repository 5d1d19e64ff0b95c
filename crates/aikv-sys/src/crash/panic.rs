//! The panic hook. It logs the location, message and stack trace, then aborts. The server never continues
//! with a broken invariant; it recovers on the next start.

use std::backtrace::Backtrace;
use std::panic::PanicHookInfo;

use super::report::{COMMIT, Report};
use crate::fork;

/// Installs a hook that reports a panic in any thread and then aborts with SIGABRT. In a fork child, only the
/// child aborts. All crash reports name `commit`.
pub fn install_panic_hook(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
    std::panic::set_hook(Box::new(|info| {
        report(info);
        crate::crash::abort_without_report();
    }));
}

fn report(info: &PanicHookInfo<'_>) {
    let message = info.payload_as_str().unwrap_or("(no panic message)");
    let location = info.location().map(|location| format!("{}:{}", location.file(), location.line()));
    let location = location.as_deref().unwrap_or("unknown location");
    super::limit_report_time();
    let report = Report::FORMATTED;
    report.begin("panicked");
    report.line(format_args!("=== ASSERTION FAILED === {message} ({location})"));
    report.describe_thread();
    // Add the function names if the binary has them. This takes locks, which is forbidden in a fork child.
    if !fork::in_child() {
        let trace = Backtrace::force_capture().to_string();
        if trace.contains(module_path!()) {
            for line in trace.lines() {
                report.line(line);
            }
        }
    }
    report.finish();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_aborts_with_sigabrt() {
        let child = fork::fork(|| {
            install_panic_hook("00000000");
            panic!("deliberate test panic");
        });
        assert_eq!(fork::wait(child.unwrap()).unwrap(), fork::ChildExit::Killed(libc::SIGABRT));
    }
}
