//! Operating system interfaces: memory, clocks, processes, signals, files and logging. `unsafe` code is
//! confined to this layer, the collections and the Lua bindings.

pub mod alloc;
pub mod background;
pub mod blocking_socket;
pub mod clock;
pub mod crash;
pub mod defrag;
pub mod file;
pub mod fork;
pub mod interfaces;
pub mod locale;
pub mod log;
pub mod logging;
pub mod longdouble;
pub mod mmap;
pub mod panic;
pub mod prefetch;
pub mod process;
pub mod signals;
pub mod throttle;
mod timestamp;
pub mod uring;
pub mod util;
pub mod version;
