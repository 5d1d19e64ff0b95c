//! State of the current execution unit, command and event-loop iteration.

use super::limits::{Interruption, UnitUsage};
use crate::server::unit_undo::messages::UnitMessages;
use aikv_clients::client::ReplyMode;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::command::KeyHashHint;
use aikv_db::command::table::Command;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::ReplyMark;

/// State of the current execution unit: one command, transaction or script, which is propagated atomically.
#[derive(Default)]
pub struct ExecutionUnit {
    /// Nesting depth. 0 means that no unit is open.
    pub depth: u32,
    /// The monotonic time that commands in this unit see.
    pub(crate) time_ns: u64,
    /// Time spent in commands during this event-loop iteration.
    pub command_ns: u64,
    /// Time spent in write commands. A cluster node collects it after each iteration, to estimate how long a
    /// replay of its log would take.
    pub write_ns: u64,
    /// Number of commands run during this event-loop iteration.
    pub commands: u64,
    /// True inside a transaction or script, where a command must produce exactly one reply without blocking.
    pub deny_blocking: bool,
    /// The value of `Ctx::is_pipelined`. Only SCAN needs it, so most commands do not update it.
    pub is_pipelined: bool,
    /// Whether the propagated commands are wrapped in MULTI/EXEC. Every command sets this flag, except SCAN
    /// and RANDOMKEY. If a command that sets the flag finds expired keys or fields, their deletions are
    /// propagated atomically with the command. Deletions by SCAN, by RANDOMKEY or by the server itself are
    /// propagated individually.
    pub atomic: bool,
    /// Whether `redis.set_repl` has disabled propagation of the current command.
    pub(crate) propagation_disabled: bool,
    /// ID of the client whose command is running, or [`ClientId::INTERNAL`].
    pub(crate) client_id: ClientId,
    /// Number of change log entries for which invalidations and keyspace events have already been sent.
    pub(crate) notified_changes: usize,
    /// The unit's use of the request budget. `None` unless the unit is a transaction or script.
    pub(super) usage: Option<UnitUsage>,
    /// Whether a reply in the running batch of requests depends on data, and so on the leader lease.
    pub(super) batch_needs_lease: bool,
    /// Whether FLUSHALL ran in this unit.
    pub(crate) flushed_all: bool,
    /// True while blocked clients are being served. Keys that become ready in the process are queued instead
    /// of being served recursively.
    pub(crate) serving_blocked: bool,
    /// Pushes to hold until the unit's writes are durable, as (client index, start offset in its output).
    pub(crate) pushes_to_hold: Vec<(ClientIndex, u64)>,
    /// The pushes and messages of a transaction or script.
    pub(crate) messages: UnitMessages,
    /// Number of calls of [`ExecutionUnit::sample`].
    sampled_units: u64,
}

impl ExecutionUnit {
    /// Returns true for the units after which a debug build scans the keyspace for wrong counts. A wrong
    /// count stays wrong, so a sample finds it too. The sample is denser at first, for short tests.
    pub(super) fn sample(&mut self) -> bool {
        const INTERVAL: u64 = 509;
        self.sampled_units += 1;
        self.sampled_units.is_power_of_two() || self.sampled_units.is_multiple_of(INTERVAL)
    }

    /// Keeps the unit open after the current call returns, so that a busy script can resume in it.
    pub(crate) fn keep_open(&mut self) {
        self.depth += 1;
        self.messages.record_suspension();
    }

    #[inline]
    pub(crate) fn is_transaction_or_script(&self) -> bool {
        self.depth > 0 && self.usage.is_some()
    }

    /// Returns the limit that has stopped this transaction or script after its first write.
    #[inline]
    pub(crate) fn interruption(&self) -> Option<Interruption> {
        self.usage.as_ref()?.interruption()
    }
}

/// The offsets recorded at the start of a client's command.
pub(crate) struct CallStart {
    /// Start of the reply in the client's output buffer.
    pub mark: ReplyMark,
    /// Start of the reply, as a byte offset into all output that the client has had since it connected.
    pub output_offset: u64,
    /// End of the replication stream before the command.
    pub repl_offset: ReplOffset,
    /// ID of the client whose command encloses this one, or [`ClientId::INTERNAL`].
    pub outer_client_id: ClientId,
    /// The client's mode before the command.
    pub reply_mode: ReplyMode,
}

/// The result of looking up a request before it runs.
#[derive(Clone, Copy)]
pub(crate) struct ResolvedCommand {
    /// `None` if the command is unknown.
    pub(crate) command: Option<&'static Command>,
    /// The precomputed hash of the first key.
    pub(crate) hash_hint: KeyHashHint,
    /// False if the request is known to need no value that is compressed or on disk.
    pub(crate) may_be_cold: bool,
}
