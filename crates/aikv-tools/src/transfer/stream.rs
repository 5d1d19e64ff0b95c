//! Applies the commands of a replication stream to a target whose slot layout differs from the source's.
//!
//! A command whose keys are all in one slot is forwarded. Other commands are translated. A flush deletes only
//! the keys in the source's slots. A command that spans slots is either split by key or run on temporary
//! copies of its keys.

use super::ToolResult;
use super::cross_slot::{Effect, Subject};
use super::reconnect::START_AGAIN;
use super::target::{Target, show};
use crate::connection::Value;
use crate::warn;
use aikv::command_table;
use aikv_db::command::args::is_keyword;
use aikv_db::command::key_specs::{KeyRef, find_keys};
use aikv_db::command::spec::{Acl, FindKeys, Flags, Spec, access};
use aikv_db::command::table::{CommandTable, public_name};
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::resp::OwnedArgs;
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::num;
use std::collections::BTreeSet;

/// The prefix of the temporary copies on which a cross-slot command runs. The hash tag puts them in one slot.
const SCRATCH_PREFIX: &str = "{aikv-import}scratch:";
/// The tip (as in COMMAND INFO) that marks a command that a proxy may split by key, such as MSET or DEL.
const SPLITTABLE_TIP: &str = "request_policy:multi_shard";

/// The meaning of a stream command for the import.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Has no effect on the data.
    Ignored,
    Select,
    Multi,
    Exec,
    FlushAll,
    FlushDb,
    Function,
    /// Occurs only while slots move between nodes.
    Resharding,
    /// Would let the source reach beyond the data of the target. Redis replicates only its effects.
    Forbidden,
    /// A write that the source also propagates when a key or field expires.
    Deletion,
    Write,
}

impl Kind {
    fn is_client_write(self) -> bool {
        matches!(self, Kind::Write | Kind::Function | Kind::FlushAll | Kind::FlushDb)
    }
}

/// The commands that are not of the kind [`Kind::Write`]. They are matched by name, because the source may
/// have commands that AiKv does not.
const KINDS: &[(&str, Kind)] = &[
    ("ping", Kind::Ignored),
    ("replconf", Kind::Ignored),
    ("script", Kind::Ignored),
    ("select", Kind::Select),
    ("multi", Kind::Multi),
    ("exec", Kind::Exec),
    ("flushall", Kind::FlushAll),
    ("flushdb", Kind::FlushDb),
    ("function", Kind::Function),
    ("restore-asking", Kind::Resharding),
    ("trimslots", Kind::Resharding),
    ("cluster", Kind::Resharding),
    ("migrate", Kind::Forbidden),
    ("del", Kind::Deletion),
    ("unlink", Kind::Deletion),
    ("hdel", Kind::Deletion),
];

struct StreamCommand {
    args: Vec<Vec<u8>>,
    kind: Kind,
    /// `None` if AiKv does not have the command.
    spec: Option<&'static Spec>,
    keys: Vec<KeyRef>,
}

impl StreamCommand {
    fn slices(&self) -> Vec<&[u8]> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    fn key_names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(index, _)| self.args[*index].as_slice())
    }

    fn distinct_keys(&self) -> BTreeSet<&[u8]> {
        self.key_names().collect()
    }

    fn slots(&self) -> impl Iterator<Item = u16> {
        self.key_names().map(key_slot)
    }

    fn name(&self) -> String {
        show(&self.args[0]).to_ascii_uppercase()
    }

    fn is_splittable(&self) -> bool {
        self.spec.is_some_and(|spec| spec.tips.contains(&SPLITTABLE_TIP))
    }
}

/// Returns only the last command if those before it just delete its keys. A source wraps a write in such a
/// transaction when the write finds expired keys.
fn without_expiries(commands: &[StreamCommand]) -> &[StreamCommand] {
    let [earlier @ .., last] = commands else { return commands };
    let keys = std::cell::LazyCell::new(|| last.distinct_keys());
    let is_expiry = |command: &StreamCommand| {
        command.kind == Kind::Select
            || (command.kind == Kind::Deletion && command.key_names().all(|key| keys.contains(key)))
    };
    if earlier.iter().all(is_expiry) { std::slice::from_ref(last) } else { commands }
}

pub(super) struct StreamApplier<'a> {
    target: Target,
    table: CommandTable,
    /// Whether the source owns each slot.
    source_slots: &'a [bool],
    is_source_cluster: bool,
    /// The commands since MULTI.
    transaction: Option<Vec<StreamCommand>>,
    client_writes: u64,
}

/// Whether applying a command again would make a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Applied {
    /// A command such as PING.
    Ignored,
    Effective,
}

impl<'a> StreamApplier<'a> {
    pub(super) fn new(target: Target, source_slots: &'a [bool], is_source_cluster: bool) -> Self {
        let table = command_table();
        StreamApplier { target, table, source_slots, is_source_cluster, transaction: None, client_writes: 0 }
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Forgets a transaction without its EXEC, which the source will send again.
    pub(super) fn discard_transaction(&mut self) {
        self.transaction = None;
    }

    /// Returns the number of applied writes that must have come from clients. Deletions do not count, because
    /// expiry causes them too.
    pub(super) fn client_writes(&self) -> u64 {
        self.client_writes
    }

    /// Waits until the target has acknowledged all applied commands.
    pub(super) fn sync(&mut self) -> ToolResult<()> {
        self.target.sync_and_check_roles()
    }

    /// Applies one command of the stream. A transaction is applied when its EXEC arrives.
    pub(super) fn apply(&mut self, args: Vec<Vec<u8>>) -> ToolResult<Applied> {
        let command = self.classify(args)?;
        match (command.kind, &mut self.transaction) {
            (Kind::Ignored, _) => return Ok(Applied::Ignored),
            (Kind::Multi, _) => self.transaction = Some(Vec::new()),
            (Kind::Exec, transaction) => {
                let commands = transaction.take().unwrap_or_default();
                self.record(&commands);
                self.apply_transaction(&commands)?;
            }
            (_, Some(queue)) => queue.push(command),
            (_, None) => {
                self.record(std::slice::from_ref(&command));
                self.apply_command(&command)?;
            }
        }
        Ok(Applied::Effective)
    }

    /// Counts a complete command or transaction.
    fn record(&mut self, commands: &[StreamCommand]) {
        self.client_writes += commands.iter().filter(|command| command.kind.is_client_write()).count() as u64;
        self.record_cross_slot(commands);
    }

    /// Records a command or a transaction if its keys are in several slots of a sharded target.
    fn record_cross_slot(&self, commands: &[StreamCommand]) {
        let Some(log) = self.target.cross_slot_log() else { return };
        let commands = without_expiries(commands);
        let writes = || commands.iter().filter(|command| !command.keys.is_empty());
        let mut keys = writes().flat_map(|command| command.key_names().map(move |key| (command, key)));
        let Some((first, first_key)) = keys.next() else { return };
        let slot = key_slot(first_key);
        let Some((other, other_key)) = keys.find(|(_, key)| key_slot(key) != slot) else { return };
        let subject = if writes().count() == 1 {
            let effect = if first.is_splittable() { Effect::SplitByClients } else { Effect::Refused };
            Subject { effect, name: first.name() }
        } else {
            let has_only_deletions = writes().all(|command| command.kind == Kind::Deletion);
            let effect = if has_only_deletions { Effect::OnlyDeletions } else { Effect::Refused };
            let mut names = vec![first.name(), other.name()];
            names.dedup();
            Subject { effect, name: format!("MULTI or a script with {}", names.join(" and ")) }
        };
        log.record(subject, [first_key, other_key]);
    }

    fn classify(&mut self, mut args: Vec<Vec<u8>>) -> ToolResult<StreamCommand> {
        let name =
            args.first_mut().ok_or("The replication stream contains something other than a command")?;
        *name = public_name(name).to_vec();
        let mut kind = KINDS.iter().find(|(known, _)| is_keyword(name, known)).map_or(Kind::Write, |k| k.1);
        let mut owned = OwnedArgs::default();
        for arg in &args {
            owned.push(arg);
        }
        let spec = self.table.resolve(&owned.as_args()).map(|command| command.spec);
        let (spec, mut keys) = (spec.filter(|spec| spec.accepts_argc(args.len())), Vec::new());
        match spec {
            Some(spec) if spec.flags.has(Flags::PUBSUB) => kind = Kind::Ignored,
            Some(spec) => drop(find_keys(spec, &owned.as_args(), &mut keys)),
            None => {}
        }
        if kind == Kind::Resharding && !self.is_source_cluster {
            kind = Kind::Write;
        }
        match spec.filter(|_| kind == Kind::Write) {
            Some(spec) if spec.flags.has(Flags::SCRIPT_RUNNER) => kind = Kind::Forbidden,
            Some(spec) if spec.flags.has(Flags::ADMIN) || spec.acl.has(Acl::CONNECTION) => {
                warn(&format!("Skipping the source's {}, which is no data command", spec.name));
                kind = Kind::Ignored;
            }
            _ => {}
        }
        if kind == Kind::Forbidden {
            return Err(format!(
                "The source sent {} instead of its effects, which the import does not run on the target. \
                 Stop the writers, and import without --follow",
                show(&args[0])
            ));
        }
        let command = StreamCommand { args, kind, spec, keys };
        if kind == Kind::Resharding || command.slots().any(|slot| !self.source_slots[usize::from(slot)]) {
            return Err(format!("The source is resharding. {START_AGAIN}"));
        }
        Ok(command)
    }

    /// Returns the slot to which all of `commands` can be forwarded unchanged, or `None` if there is no such
    /// slot.
    fn common_slot(&self, commands: &[StreamCommand]) -> Option<u16> {
        // An unknown name may be an administrative command that the target has renamed.
        if !commands.iter().all(|it| it.spec.is_some() && matches!(it.kind, Kind::Write | Kind::Deletion)) {
            return None;
        }
        if !self.target.is_cluster() {
            return Some(0);
        }
        let mut slots = commands.iter().flat_map(StreamCommand::slots);
        let first = slots.next().filter(|_| commands.iter().all(|command| !command.keys.is_empty()))?;
        slots.all(|slot| slot == first).then_some(first)
    }

    /// Applies a transaction atomically if one node can run it, and otherwise command by command.
    fn apply_transaction(&mut self, commands: &[StreamCommand]) -> ToolResult<()> {
        let commands = match commands {
            [first, rest @ ..] if first.kind == Kind::Select => self.apply_command(first).map(|()| rest)?,
            _ => commands,
        };
        let Some(slot) = self.common_slot(commands) else {
            return commands.iter().try_for_each(|command| self.apply_command(command));
        };
        self.target.push_transaction(slot, commands.iter().map(StreamCommand::slices))
    }

    fn apply_command(&mut self, command: &StreamCommand) -> ToolResult<()> {
        let args = command.slices();
        if let Some(slot) = self.common_slot(std::slice::from_ref(command)) {
            return self.target.push(slot, &args);
        }
        match (command.kind, command.spec) {
            (Kind::Select, _) => {
                let db = args.get(1).and_then(|db| num::parse_u64(db));
                self.target.select(db.ok_or("The replication stream contains an invalid SELECT")?)
            }
            (Kind::Function, _) if self.is_source_cluster => self.apply_function_once(&args),
            (Kind::FlushDb, _) if self.is_source_cluster => self.delete_source_slots(),
            (Kind::FlushAll, _) if self.is_source_cluster => self.delete_source_slots_in_all_dbs(),
            (_, None) => Err(format!("The source ran {}, which AiKv does not support", show(args[0]))),
            // The shards of a cluster share their search index definitions, so it is enough to send the
            // command to one node.
            (_, Some(spec)) if command.keys.is_empty() && spec.acl.has(Acl::SEARCH) => {
                self.target.push(0, &args)
            }
            _ if command.keys.is_empty() => self.target.broadcast(&args),
            (_, Some(spec)) => match spec.keys {
                [only]
                    if command.is_splittable()
                        && command.distinct_keys().len() == command.keys.len()
                        && let FindKeys::Range { step, .. } = only.find =>
                {
                    args[1..].chunks(step as usize).try_for_each(|chunk| {
                        self.target.push(key_slot(chunk[0]), &[&args[..1], chunk].concat())
                    })
                }
                _ => self.apply_to_copies(command),
            },
        }
    }

    /// Applies a FUNCTION command from a source that is a cluster. Clients send such a command to every
    /// shard, so the import receives it once per shard. The repetitions must not fail.
    fn apply_function_once(&mut self, args: &[&[u8]]) -> ToolResult<()> {
        match *args {
            [name, sub, .., code] if is_keyword(sub, "load") => {
                self.target.broadcast(&[name, sub, b"REPLACE", code])
            }
            [name, sub, payload, ref policy @ ..]
                if is_keyword(sub, "restore") && !policy.iter().any(|arg| is_keyword(arg, "flush")) =>
            {
                self.target.broadcast(&[name, sub, payload, b"REPLACE"])
            }
            [_, sub, library] if is_keyword(sub, "delete") => {
                self.target.connections()?.try_for_each(|connection| {
                    if connection.try_call(args)?.error().is_none() {
                        return Ok(());
                    }
                    // The error matters only if the library still exists. In that case, run the command again
                    // to return its error.
                    let list = connection.call(&[b"FUNCTION", b"LIST", b"LIBRARYNAME", library])?;
                    if list.into_strings().is_empty() { Ok(()) } else { connection.call(args).map(drop) }
                })
            }
            _ => self.target.broadcast(args),
        }
    }

    fn delete_source_slots_in_all_dbs(&mut self) -> ToolResult<()> {
        let selected = self.target.selected_db();
        let infos = self.target.infos()?;
        for db in infos.iter().flat_map(|info| info.databases()).collect::<BTreeSet<u64>>() {
            self.target.select(db)?;
            self.delete_source_slots()?;
        }
        self.target.select(selected)
    }

    /// Deletes the keys of the source's slots in the selected database. The target's other keys come from
    /// other shards. If those shards are flushed too, their own streams contain the flush.
    fn delete_source_slots(&mut self) -> ToolResult<()> {
        for connection in self.target.connections()? {
            let mut cursor = b"0".to_vec();
            loop {
                let mut keys = connection.scan(&mut cursor, b"*")?;
                keys.retain(|key| self.source_slots[usize::from(key_slot(key))]);
                keys.iter().try_for_each(|key| connection.send(&[b"UNLINK", key]))?;
                for _ in &keys {
                    if let Value::Error(error) = connection.read_value()? {
                        return Err(format!("{} rejected UNLINK: {error}", connection.address()));
                    }
                }
                if cursor == b"0" {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Runs a cross-slot command, such as RENAME, on temporary copies of its keys. Each copy that the command
    /// may have changed is then written back to the original key. This takes several round trips per key.
    fn apply_to_copies(&mut self, command: &StreamCommand) -> ToolResult<()> {
        let scratch_name = |key: &[u8]| [SCRATCH_PREFIX.as_bytes(), key].concat();
        let keys = command.distinct_keys();
        keys.iter().try_for_each(|key| self.copy_key(key, &scratch_name(key)))?;
        let mut args = command.args.clone();
        for (index, _) in &command.keys {
            args[*index] = scratch_name(&command.args[*index]);
        }
        let scratch_slot = key_slot(SCRATCH_PREFIX.as_bytes());
        self.target.push(scratch_slot, &args.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        for (index, _) in command.keys.iter().filter(|(_, flags)| flags & access::RO == 0) {
            self.copy_key(&args[*index], &command.args[*index])?;
        }
        keys.iter().try_for_each(|key| self.target.push(scratch_slot, &[b"UNLINK", &scratch_name(key)]))
    }

    /// Copies the value, expire time and blessing of `from` to `to`, or deletes `to` if `from` is missing.
    fn copy_key(&mut self, from: &[u8], to: &[u8]) -> ToolResult<()> {
        let Value::Bytes(payload) = self.target.call(from, &[b"DUMP", from])? else {
            return self.target.push(key_slot(to), &[b"UNLINK", to]);
        };
        let expiry = match self.target.call(from, &[b"PEXPIRETIME", from])? {
            Value::Int(at_ms @ 1..) => at_ms.to_string(),
            _ => "0".to_owned(),
        };
        // An error reply comes from a target that has no blessed keys.
        let flags = self.target.call_for_each(&[b"BLESS", b"GET"], [from].into_iter())?;
        self.target
            .push(key_slot(to), &[b"RESTORE", to, expiry.as_bytes(), &payload, b"ABSTTL", b"REPLACE"])?;
        if matches!(&flags[..], [Value::Array(flags)] if !flags.is_empty()) {
            self.target.push_transaction(key_slot(to), [bless_command(to).to_vec()].into_iter())?;
        }
        Ok(())
    }
}
