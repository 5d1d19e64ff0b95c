//! Client state: connections, blocking, transactions, pushes and buffer limits. Socket I/O is in `net`, and
//! command execution is in `server`.

pub mod client;
pub mod clients;
pub mod describe;
pub mod fieldsets;
pub mod gates;
pub mod limits;
pub mod push;
pub mod queue;
pub mod waits;

pub use client::{BlockReason, Client, ClientRole, CloseMode, ConnInfo, ReplyMode};
pub use clients::Clients;
pub use waits::BlockedClients;
