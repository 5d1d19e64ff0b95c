//! State of the `FAILOVER` command. The primary pauses writes and waits for a replica to catch up. The two
//! servers then swap roles: the old primary becomes a replica of the other server, and promotes that server
//! with `PSYNC ... FAILOVER`.

use aikv_db::command::CmdError;
use aikv_sys::clock::MonoMs;

/// The error for a second `FAILOVER`.
pub const IN_PROGRESS: CmdError = CmdError::new("ERR FAILOVER already in progress.");
/// The error of a primary without replicas.
pub const NO_REPLICAS: CmdError = CmdError::new("ERR FAILOVER requires connected replicas.");
/// The error for an address after `TO` that no replica has.
pub const UNKNOWN_TARGET: CmdError = CmdError::new("ERR FAILOVER target HOST and PORT is not a replica.");

/// A replica's host and listening port.
pub type ReplicaAddress = (String, u16);

/// A `FAILOVER` in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failover {
    /// The replica to promote; `None` selects the first one that catches up.
    pub target: Option<ReplicaAddress>,
    /// End of the wait for the replica; `None` waits indefinitely.
    pub deadline: Option<MonoMs>,
    /// True to promote the target at the deadline even if it still lags.
    pub force: bool,
    /// True once this server has become the target's replica and is requesting its promotion.
    pub promoting: bool,
}

impl Failover {
    /// Returns `master_failover_state` for `INFO`.
    pub fn state_name(failover: Option<&Failover>) -> &'static str {
        match failover {
            None => "no-failover",
            Some(Failover { promoting: true, .. }) => "failover-in-progress",
            Some(_) => "waiting-for-sync",
        }
    }
}
