//! Client state: connections, blocking, transactions, pushes and buffer limits. Socket I/O is in `net`, and
//! command execution is in `server`.

pub mod admission_flags;
pub mod blocked;
pub mod fieldsets;
pub mod info;
pub mod limits;
pub mod multi;
pub mod push;
pub mod registry;
pub mod state;

pub use blocked::BlockedClients;
pub use registry::Clients;
pub use state::{BlockReason, Client, ClientRole, CloseMode, ConnInfo, ReplyMode};
