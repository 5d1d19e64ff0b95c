//! `--cutover`: ends an import with `--follow` by pausing the writes of the source.

use super::cross_slot::{CrossSlotLog, CrossSlotWrites};
use super::options::ImportOptions;
use super::reconnect::Fault;
use super::room::{Eviction, Room};
use super::source::{ServerSource, Source};
use super::target::Target;
use crate::command_line::Endpoint;
use crate::connection::{Access, Address, Connection, Value};
use crate::consent::Consent;
use crate::layout::{Info, is_ha_mode};
use crate::status::groups;
use crate::{ToolResult, report, warn};
use aikv_sys::signals::Signals;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

/// A day.
pub(crate) const PAUSE_MS: &[u8] = b"86400000";
const SENTINEL_CHANNEL: &[u8] = b"__sentinel__:hello";

/// A primary that may have received CLIENT PAUSE.
struct Paused {
    server: Arc<ServerSource>,
    /// Stays open, because the waiting clients can use up `maxclients`.
    connection: Connection,
    /// The latest INFO since the pause.
    info: Option<Info>,
}

impl Paused {
    /// Returns the lines that say in which order to stop a cluster, or `None` for a standalone server.
    fn stop_order(&mut self) -> Option<String> {
        const RULE: &str = "\n     Stop the followers first, and a leader last. Otherwise a follower takes \
                            over, which is not paused,\n     and acknowledges writes that the target never \
                            gets.";
        let info = self.info.as_ref()?;
        if info.field("cluster_enabled") != "1" && is_ha_mode(&mut self.connection, info) == Ok(false) {
            return None;
        }
        // Redis lacks the command, and an ACL may deny it. The rule holds without the names.
        let view = self.connection.call(&[b"CLUSTER", b"RAFT"]).map(Value::into_text).unwrap_or_default();
        let nodes = groups::list_leaders_last(&self.connection, &view);
        Some([vec![RULE.to_owned()], nodes].concat().join("\n       "))
    }
}

pub(super) struct Cutover {
    consent: Consent,
    cross_slot_writes: CrossSlotWrites,
    eviction: Eviction,
    /// `None` unless the target is a sharded cluster.
    cross_slot: Option<CrossSlotLog>,
    target: Endpoint,
    primaries: Vec<Arc<ServerSource>>,
    paused: Vec<Paused>,
}

impl Cutover {
    /// Checks the sources, and prints the plan.
    pub(super) fn prepare(
        sources: &[Source],
        options: &ImportOptions,
        target: &Target,
        consent: Consent,
    ) -> ToolResult<Cutover> {
        let primaries: Vec<_> = sources.iter().filter_map(Source::as_server).cloned().collect();
        for server in &primaries {
            let mut connection = server.connect()?;
            if !Info::fetch(&mut connection)?.is_primary() {
                return Err(format!(
                    "The source {} is a replica, whose pause would stop no writes. Name its primary",
                    server.address()
                ));
            }
            // A pause without a duration shows a refusal before the long copy.
            pause_writes(&mut connection, b"0")?;
            check_sentinel(&server.address(), server.access())?;
        }
        let names: Vec<_> = sources.iter().map(Source::to_string).collect();
        report(&format!(
            "Plan: copy {} to {}, and follow the writes. Once the copy has caught up, pause\nthe \
             writes of the source for a day, apply the rest, and verify. You then switch the clients.",
            names.join(", "),
            options.target.address
        ));
        consent.check_terminal()?;
        Ok(Cutover {
            consent,
            cross_slot_writes: options.cross_slot_writes,
            eviction: options.eviction,
            cross_slot: target.cross_slot_log().cloned(),
            target: options.target.clone(),
            primaries,
            paused: Vec::new(),
        })
    }

    /// Fails if the target will refuse writes that the source has taken, and no operator has accepted that.
    pub(super) fn check_cross_slot_writes(&self) -> ToolResult<()> {
        let is_accepted = self.consent == Consent::Ask || self.cross_slot_writes == CrossSlotWrites::Allow;
        if is_accepted || !self.cross_slot.as_ref().is_some_and(CrossSlotLog::has_refusals) {
            return Ok(());
        }
        Err("The target would refuse the writes or rules that are listed above. Give their keys a hash tag, \
             or add --allow-cross-slot. Then empty the target, and repeat this command"
            .to_owned())
    }

    /// Returns a message if the copy exceeds the `maxmemory` of a primary of the target.
    pub(super) fn find_shortage(&self) -> ToolResult<Option<String>> {
        let rooms = Room::fetch_all(&mut Target::discover(&self.target)?)?;
        let shortages: Vec<_> =
            rooms.iter().filter_map(|room| room.check_imported(self.eviction).err()).collect();
        Ok((!shortages.is_empty()).then(|| shortages.join(".\n")))
    }

    /// Prompts on another thread, so that the caller keeps watching the sources and the signals.
    pub(super) fn ask(&self) -> ToolResult<Receiver<ToolResult<bool>>> {
        const QUESTION: &str =
            "The copy has caught up, and keeps following. Pause the writes of the source now?";
        self.check_cross_slot_writes()?;
        if self.consent == Consent::Ask {
            self.check_sentinels()?;
            if let Some(log) = &self.cross_slot {
                log.report();
            }
        }
        let ((sender, answer), consent) = (channel(), self.consent);
        crate::spawn(move || drop(sender.send(consent.ask(QUESTION))))?;
        Ok(answer)
    }

    fn check_sentinels(&self) -> ToolResult<()> {
        self.primaries.iter().try_for_each(|server| check_sentinel(&server.address(), server.access()))
    }

    /// Pauses each primary. After any later error, or one of this function, call [`Cutover::resume`].
    pub(super) fn pause(&mut self) -> ToolResult<()> {
        // A replica that has restarted has its old priority again.
        self.check_sentinels()?;
        report("Pausing the writes. To resume the source instead of switching, run:");
        for server in &self.primaries {
            report(&server.access().redis_cli(&server.address(), "CLIENT UNPAUSE"));
        }
        report("With Sentinel, then restore each replica-priority that you have set to 0.");
        for server in &self.primaries {
            let mut connection = server.connect()?;
            // If the reply is lost, the server may still be paused.
            let result = pause_writes(&mut connection, PAUSE_MS);
            self.paused.push(Paused { server: Arc::clone(server), connection, info: None });
            result?;
        }
        self.check_pauses()
    }

    /// Fails after a signal, or unless each pause has held so far.
    pub(super) fn check(&mut self, signals: &Signals) -> ToolResult<()> {
        self.check_pauses()?;
        if signals.take().is_empty() { Ok(()) } else { Err("Aborted by a signal".to_owned()) }
    }

    fn check_pauses(&mut self) -> ToolResult<()> {
        for Paused { server, connection, info } in &mut self.paused {
            let now = server.poll(connection).map_err(Fault::into_message)?;
            if info.as_ref().is_some_and(|before| !now.is_still_paused(before)) {
                return Err(format!("The source {} takes writes in spite of the pause", server.address()));
            }
            *info = Some(now);
        }
        Ok(())
    }

    /// Returns the instructions that follow a successful cutover.
    pub(super) fn next_steps(&mut self) -> String {
        let steps = format!(
            "Next steps:\n  1. Switch the clients to {}.\n  2. Stop and disable the source, with its \
             replicas and Sentinels. Its restart lifts the pause, and so\n     does the end of the 24 hours. \
             Later writes there are not copied.",
            self.target.address
        );
        steps + &self.paused.first_mut().and_then(Paused::stop_order).unwrap_or_default()
    }

    /// Resumes what is paused, and returns `error` with the outcome.
    pub(super) fn resume(&mut self, mut error: String) -> String {
        const UNPAUSE: &[&[u8]] = &[b"CLIENT", b"UNPAUSE"];
        for Paused { server, mut connection, .. } in self.paused.drain(..) {
            let address = connection.address().clone();
            let on_new_connection = |_| Connection::open(&address, server.access())?.call(UNPAUSE);
            error += &match connection.call(UNPAUSE).or_else(on_new_connection) {
                Ok(_) => format!("\nResumed the writes of {address}. Do not switch the clients."),
                Err(reason) => format!(
                    "\n{address} MAY STILL BE PAUSED: {reason}. Run:\n{}",
                    server.access().redis_cli(&address, "CLIENT UNPAUSE")
                ),
            };
        }
        error
    }
}

fn pause_writes(connection: &mut Connection, duration_ms: &[u8]) -> ToolResult<()> {
    let reply = connection.call(&[b"CLIENT", b"PAUSE", duration_ms, b"WRITE"]);
    reply.map(drop).map_err(|error| {
        format!("Cannot pause the source: {error}. Without --cutover, you can stop the writers yourself")
    })
}

/// A pause blocks the PUBLISH of a Sentinel, and the PING behind it. The Sentinels then promote a replica,
/// which takes writes that the import never sees.
pub(crate) fn check_sentinel(address: &Address, access: &Access) -> ToolResult<()> {
    const RISK: &str = "Sentinel promotes a replica during the pause, and the writes to that are lost";
    let mut connection = Connection::open(address, access)?;
    match connection.try_call(&[b"PUBSUB", b"NUMSUB", SENTINEL_CHANNEL])? {
        Value::Array(reply) if reply.last() == Some(&Value::Int(0)) => return Ok(()),
        Value::Array(_) => {}
        _ => {
            warn(&format!(
                "cannot check for Sentinel, because {address} refuses PUBSUB NUMSUB. Unless each replica has \
                 replica-priority 0, {RISK}"
            ));
            return Ok(());
        }
    }
    let mut commands = Vec::new();
    for replica in Info::fetch(&mut connection)?.replica_addresses() {
        match Connection::open(&replica, access).and_then(|mut replica| Info::fetch(&mut replica)) {
            Ok(info) if info.field("slave_priority") == "0" => {}
            Ok(_) => commands.push(access.redis_cli(&replica, "CONFIG SET replica-priority 0")),
            Err(error) => warn(&format!(
                "cannot check the replica {replica}: {error}. Unless it has replica-priority 0, {RISK}"
            )),
        }
    }
    if commands.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{address} is monitored, so {RISK}. To prevent that, run:\n{}\nThen repeat this command. If you give \
         up the move, restore the priorities, which are 100 by default.",
        commands.join("\n")
    ))
}
