//! Sends to or receives from many sockets in one system call through io_uring, which saves about a sixth of
//! the time per socket. Every operation is non-blocking, so none is still in flight when the call returns. A
//! failed operation is reported as a transfer of zero bytes. To learn the error, the caller retries with an
//! ordinary `send` or `recv`.

pub use crate::platform::UringBatch;

/// Maximum number of sockets in one batch.
pub const SOCKETS_MAX: usize = 64;

/// Number of bytes transferred for each socket in a batch.
pub type TransferLengths = [usize; SOCKETS_MAX];
