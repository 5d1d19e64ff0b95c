//! The macros for writing to the server log. Callers import this module as `aikv_sys::log`.
//!
//! These macros wrap the macros of the `log` crate and set the target to `aikv`, so that the format of a line
//! does not depend on the module that wrote the line. [`crate::logging`] formats the lines and owns the log
//! file.

pub use ::log::Level;

#[doc(hidden)]
pub use ::log::log as log_with_target;

/// Writes a line at the given [`Level`].
#[doc(hidden)]
#[macro_export]
macro_rules! log_at {
    ($level:expr, $($arg:tt)+) => { $crate::log::log_with_target!(target: "aikv", $level, $($arg)+) };
}

/// Writes a line at the error level.
#[doc(hidden)]
#[macro_export]
macro_rules! log_error {
    ($($arg:tt)+) => { $crate::log_at!($crate::log::Level::Error, $($arg)+) };
}

/// Writes a line at the warn level.
#[doc(hidden)]
#[macro_export]
macro_rules! log_warn {
    ($($arg:tt)+) => { $crate::log_at!($crate::log::Level::Warn, $($arg)+) };
}

/// Writes a line at the info level.
#[doc(hidden)]
#[macro_export]
macro_rules! log_info {
    ($($arg:tt)+) => { $crate::log_at!($crate::log::Level::Info, $($arg)+) };
}

/// Writes a line at the debug level.
#[doc(hidden)]
#[macro_export]
macro_rules! log_debug {
    ($($arg:tt)+) => { $crate::log_at!($crate::log::Level::Debug, $($arg)+) };
}

/// Writes a line at the named [`Level`], unless its kind has reached the [rate limit](super::rate_limit).
/// Every line that a client can cause without logging in needs a limit.
#[doc(hidden)]
#[macro_export]
macro_rules! log_limited {
    ($level:ident, $kind:expr, $($arg:tt)+) => {
        if $crate::logging::rate_limit::admit($crate::log::Level::$level, $kind) {
            $crate::log_at!($crate::log::Level::$level, $($arg)+);
        }
    };
}

pub use crate::{
    log_at as log, log_debug as debug, log_error as error, log_info as info, log_limited as limited,
    log_warn as warn,
};
