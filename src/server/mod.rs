//! The server without I/O: bytes in, bytes out, the clock handed in. It holds the parts and joins them; it
//! knows no socket. `net` (or a test) accepts clients, feeds their input, runs their turns, and does what
//! [`Clients`] lists.

mod access;
pub mod ahead;
pub mod apply;
pub mod call;
mod carried;
mod carry;
pub mod commands;
mod connect;
mod copy;
pub mod cron;
pub mod debugger;
#[cfg(test)]
mod defrag_tests;
mod disk;
mod dispatch;
pub mod durable;
mod failover;
mod figures;
mod follow;
pub mod followers;
pub mod gate;
pub mod host;
mod invite;
pub mod life;
pub mod load;
pub mod member;
mod memory;
mod new;
pub mod outgoing;
mod progress;
mod rearm;
mod refuse;
mod replicas;
pub mod request;
mod roam;
mod route;
pub mod runner;
pub mod running;
pub mod script;
mod tell;
#[cfg(test)]
mod tests;
pub mod title;
mod tuning;
pub mod unit;
mod wait;

use crate::acl::Acl;
use crate::cluster::seat::Seat;
use crate::command::table::{Command, ScriptSource, Table};
use crate::command::{CmdResult, Propagate};
use crate::config::Config;
use crate::effects::Effects;
use crate::keyspace::Keyspace;
use crate::persist::Persist;
use crate::pubsub::Pubsub;
use crate::replication::Replication;
use crate::resp::Args;
use crate::session::{Client, Clients, Waits};
use crate::stats::Stats;
use crate::sys::clock::Time;
use crate::tracking::Tracking;
use crate::upkeep::Upkeep;
use carried::Carry;
pub use dispatch::command_table;
use host::Host;
use life::Life;
use load::Load;
use runner::Runner;
use running::{Cron, Prepared, Unit};

/// A command on the server.
pub type ServerFn = fn(&mut ServerCtx<'_>) -> CmdResult;

/// What runs a row of `commands/`.
#[derive(Clone, Copy)]
pub enum Run {
    /// A function.
    Server(ServerFn),
    /// A function that runs a script: what the script declares counts instead of the row's flags.
    Script(ServerFn, ScriptSource),
    /// Only subcommands run.
    Container,
}

/// What a server command sees.
pub struct ServerCtx<'a> {
    /// The server.
    pub server: &'a mut Server,
    /// The client that runs it, out of its slot.
    pub client: &'a mut Client,
    /// Arguments, name first.
    pub args: Args<'a>,
    /// The row.
    pub command: &'static Command,
    /// How the effect propagates.
    pub propagate: Propagate,
}

/// A server.
pub struct Server {
    /// Options.
    pub config: Config,
    /// Data.
    pub keyspace: Keyspace,
    /// Connected clients.
    pub clients: Clients,
    /// Command rows.
    pub table: Table,
    /// What the numbers of server commands in the table stand for.
    functions: Vec<ServerFn>,
    /// The running unit.
    pub unit: Unit,
    /// Who waits for what.
    pub waits: Waits,
    /// Where the server stands.
    pub life: Life,
    /// Users and what they may do.
    pub acl: Acl,
    /// Who is subscribed to what.
    pub pubsub: Pubsub,
    /// Who is told when which keys change.
    pub tracking: Tracking,
    /// Scripts and functions.
    pub runner: Runner,
    /// What commands did, for the log and whoever else takes it.
    pub effects: Effects,
    /// What is counted.
    pub stats: Stats,
    /// Eviction and defragmentation.
    pub upkeep: Upkeep,
    /// The clock and its last reading.
    pub time: Time,
    /// What is kept on disk.
    pub persist: Persist,
    /// Who copies this server, and whom it copies.
    pub replication: Replication,
    /// Its place in a cluster, if it is a node of one.
    pub seat: Option<Box<Seat>>,
    /// Slots that come from other shards and go to them as a whole.
    pub carry: Carry,
    /// The loading that is under way; out of its place while a step of it runs.
    pub load: Option<Load>,
    /// What is around the server: the process and the network.
    pub host: Host,
    /// Gates that are asked.
    armed: u32,
    /// Commands at least this long are looked at by the slow log and the latency monitor.
    slow_ns: u64,
    cron: Cron,
    batch: Vec<Prepared>,
}

impl Server {
    /// Reads both clocks: called once per turn of the loop.
    pub fn begin_turn(&mut self) {
        self.time.begin_turn();
        self.clients.rules.now_ms = self.time.now.mono_ms();
    }

    /// Microseconds since 1970 that a command answers: the same in all of a unit, but for a script that makes
    /// others wait.
    pub fn answered_wall_us(&self) -> i64 {
        self.time.wall_us_at(self.unit.time_ns)
    }

    /// Counts a turn of the loop that began at `begin_ns`.
    pub fn end_turn(&mut self, begin_ns: u64) {
        self.time.read();
        let us = (self.time.now.mono_ns - begin_ns) / 1000;
        let commands = std::mem::take(&mut self.unit.commands);
        let counters = &mut self.stats.counters;
        counters.loop_turns += 1;
        counters.loop_us += us;
        counters.loop_us_max = counters.loop_us_max.max(us);
        self.stats.recent.longest_turn_us = self.stats.recent.longest_turn_us.max(us);
        counters.commands += commands;
        counters.loop_commands_max = counters.loop_commands_max.max(commands);
        counters.loop_command_us += std::mem::take(&mut self.unit.command_ns) / 1000;
        self.glance_if_watched();
        if self.config.enable_debug_assert && !self.runner.is_parked() {
            self.check_invariants();
        }
    }

    /// Whether the loop should go on without waiting.
    pub fn has_urgent_work(&self) -> bool {
        self.runner.is_parked()
            || self.upkeep.room.is_evicting()
            || self.load.as_ref().is_some_and(|load| !load.is_hungry())
            || self.persist.log.is_holding()
            || self.clients.has_work()
            || self.carry.has_work()
            || (!self.replication.replicas.is_empty() && self.has_fodder())
    }

    /// Whether data is being loaded.
    pub fn is_loading(&self) -> bool {
        self.life.is_loading()
    }

    /// Checks what must always hold between parts, when no command runs.
    fn check_invariants(&self) {
        assert_eq!(self.unit.depth, 0, "a unit ended");
        self.keyspace.check_invariants();
    }
}
