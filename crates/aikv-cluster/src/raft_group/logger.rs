//! Passes the diagnostics of the `raft` crate to the server log.

use aikv_sys::logging::{self, LevelFilter};
use slog::{Drain, Level, Logger, Never, OwnedKVList, Record, RecordStatic};

/// Lowers each record to the debug or trace level. `raft` reports routine events, such as every vote, at the
/// info level. The server writes its own messages for the events that matter to operators.
struct DebugDrain;

impl Drain for DebugDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let (level, filter) = if record.level().is_at_least(Level::Info) {
            (Level::Debug, LevelFilter::Debug)
        } else {
            (Level::Trace, LevelFilter::Trace)
        };
        if logging::level() >= filter {
            let metadata = RecordStatic { location: record.location(), tag: record.tag(), level };
            // `StdLog` never returns an error.
            let _ignored =
                slog_stdlog::StdLog.log(&Record::new(&metadata, record.msg(), record.kv()), values);
        }
        Ok(())
    }
}

/// Returns the logger for a `raft::RawNode`. A record is formatted only if its lowered level is enabled.
pub(crate) fn raft_logger() -> Logger {
    Logger::root(DebugDrain, slog::o!())
}
