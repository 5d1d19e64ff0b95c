//! The reasons for which a cluster node does not serve a request, and their error replies.

use aikv_cluster::ids::LogIndex;
use aikv_cluster::topology::TopologyError;
use aikv_db::command::error::CmdError;
use std::fmt;

pub(crate) const DISABLED_TEXT: &str = "ERR This instance has cluster support disabled";
pub(crate) const DISABLED: CmdError = CmdError::new(DISABLED_TEXT);
/// The reply to the other ways of asking for a leader change in HA mode.
pub(crate) const USE_FAILOVER: &str =
    "ERR To change the leader, run FAILOVER [TO host port] on the service port";

pub(crate) fn topology_error(error: TopologyError) -> CmdError {
    CmdError::text(error.to_string())
}

pub(super) fn halt_reason(index: LogIndex) -> String {
    format!("this node cannot apply the Raft entry {index}; see its server log")
}

/// Why a request cannot run on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteError<'a> {
    /// Another node serves the slot.
    Moved(Redirect<'a>),
    /// The slot is migrating, and the keys are no longer here.
    Ask(Redirect<'a>),
    /// The keys belong to several slots.
    CrossSlot,
    /// A slot migration is in progress, and the request needs keys from both the source and the target shard.
    TryAgain,
    ClusterDown,
    /// Like `ClusterDown`, with the reason.
    DownBecause(&'a str),
    /// The slot is unassigned, or its shard has no known primary.
    SlotNotServed,
    /// This node's shard is electing a primary.
    NoPrimary,
    /// This node could not apply the entry at this index.
    Halted(LogIndex),
    /// A read round has timed out, and the request has no key by which to redirect it.
    Unconfirmed,
    CrossSlotInScript,
    /// A script accessed an undeclared key that this node does not serve.
    NotLocalInScript,
    ClusterDownInScript,
}

/// Where the client must send its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect<'a> {
    pub slot: u16,
    pub endpoint: &'a str,
    pub port: u16,
}

impl fmt::Display for Redirect<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}:{}", self.slot, self.endpoint, self.port)
    }
}

impl From<RouteError<'_>> for CmdError {
    fn from(error: RouteError<'_>) -> CmdError {
        CmdError::new(match error {
            RouteError::Moved(to) => return CmdError::text(format!("MOVED {to}")),
            RouteError::Ask(to) => return CmdError::text(format!("ASK {to}")),
            RouteError::CrossSlot => "CROSSSLOT Keys in request don't hash to the same slot",
            RouteError::TryAgain => "TRYAGAIN Multiple keys request during rehashing of slot",
            RouteError::ClusterDown => "CLUSTERDOWN The cluster is down",
            RouteError::DownBecause(reason) => {
                return CmdError::text(format!("CLUSTERDOWN The cluster is down: {reason}"));
            }
            RouteError::Halted(index) => {
                return CmdError::text(format!("CLUSTERDOWN No data is served here: {}", halt_reason(index)));
            }
            RouteError::SlotNotServed => "CLUSTERDOWN Hash slot not served",
            RouteError::NoPrimary => "CLUSTERDOWN The shard is electing a new primary, try again shortly",
            RouteError::Unconfirmed => {
                "CLUSTERDOWN This replica cannot confirm that its data is current. Use the primary, or set \
                 cluster-allow-reads-when-down"
            }
            RouteError::CrossSlotInScript => {
                "ERR Script attempted to access keys that do not hash to the same slot"
            }
            RouteError::NotLocalInScript => {
                "ERR Script attempted to access a non local key in a cluster node"
            }
            RouteError::ClusterDownInScript => {
                "ERR Script attempted to execute a command while the cluster is down"
            }
        })
    }
}
