//! Sends log messages to the local syslog daemon as datagrams (RFC 3164; the daemon adds the time).
//!
//! syslog(3) is not used, for two reasons. That function takes a lock, which could deadlock a fork child. The
//! function also blocks the server if the daemon stops reading.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use log::{Level, Record};

use super::format::escape_controls;
use crate::process;
use crate::util::text::io_error_text;

/// How long a message waits for room in the daemon's queue, which may hold as few as ten messages.
const SEND_TIMEOUT: Duration = Duration::from_millis(50);

/// The destination and identity of syslog messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyslogOptions {
    /// The daemon's socket, usually `/dev/log`.
    pub socket: PathBuf,
    /// The program name.
    pub ident: String,
    /// The facility number, such as 16 for `local0`.
    pub facility: u8,
}

struct Syslog {
    options: SyslogOptions,
    /// The socket is not connected, so it keeps working after the daemon restarts.
    socket: UnixDatagram,
    /// True if the last send failed. Messages are then dropped without waiting for the daemon.
    is_failing: AtomicBool,
}

static SYSLOG: OnceLock<Syslog> = OnceLock::new();

/// Starts sending to syslog. A daemon that is not running yet is not an error.
pub(super) fn start(options: SyslogOptions) {
    let open = || {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        SYSLOG.get_or_init(|| Syslog {
            options: options.clone(),
            socket,
            is_failing: AtomicBool::new(false),
        });
        UnixDatagram::unbound()?.connect(&options.socket)
    };
    if let Err(error) = open() {
        let (path, reason) = (options.socket.display(), io_error_text(&error));
        log::warn!("Cannot reach syslog at {path}: {reason}. Start a syslog daemon or set syslog-socket.");
    }
}

/// Sends a message if syslog is enabled. The message is dropped if the daemon does not accept it.
pub(super) fn send(record: &Record<'_>) {
    let Some(Syslog { options, socket, is_failing }) = SYSLOG.get() else { return };
    let severity = match record.level() {
        Level::Error => libc::LOG_ERR,
        Level::Warn => libc::LOG_WARNING,
        Level::Info => libc::LOG_NOTICE,
        Level::Debug | Level::Trace => libc::LOG_DEBUG,
    };
    let priority = i32::from(options.facility) << 3 | severity;
    let message = escape_controls(&record.args().to_string());
    let datagram = format!("<{priority}>{}[{}]: {message}", options.ident, process::pid());
    let has_failed = socket.send_to(datagram.as_bytes(), &options.socket).is_err();
    if is_failing.swap(has_failed, Ordering::Relaxed) != has_failed {
        // There is nowhere to report a failure.
        let _ = socket.set_nonblocking(has_failed);
    }
}
