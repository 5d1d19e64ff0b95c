//! The command table and the lookup of commands by name.
//!
//! The table is built once at startup. Its entries are immutable and `'static`, so a running command can hold
//! its entry while it mutates the server. For a data command, which works on the keyspace, the table stores
//! the handler function. For a server command, the table stores only an index, which the server maps to the
//! handler.

use super::spec::{FindKeys, KeySpec};
use crate::command::DataFn;
use crate::command::key_specs::fixed_first_key;
use crate::command::script_flags::ScriptFlags;
use crate::command::spec::{Acl, Flags, Spec};
use crate::resp::{Args, OwnedArgs};
use aikv_sys::util::text::lowercase;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};

/// How the first argument of a scripting command identifies the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptSource {
    /// The source code (EVAL).
    Body,
    /// The SHA-1 digest (EVALSHA).
    Sha,
    /// A function name (FCALL).
    Function,
}

/// The implementation of a command.
#[derive(Clone, Copy)]
pub enum Handler {
    /// A data command, which sees only a `Ctx`.
    Data(DataFn),
    /// A server command, identified by the index of its handler.
    Server(u16),
    /// A server command that runs a script. The flags that the script declares override those in the spec.
    Script(u16, ScriptSource),
    /// A container, which only groups subcommands.
    Container,
}

/// An entry in the command table: a spec, its handler and precomputed data.
pub struct Command {
    /// Index in the table and in the per-command statistics.
    pub id: usize,
    /// The declaration of the command.
    pub spec: &'static Spec,
    /// The code that runs the command.
    pub handler: Handler,
    /// All ACL categories, including those implied by the flags.
    pub acl: Acl,
    /// Index of the first key argument, for prefetching. 0 if the position is not fixed.
    pub first_key: usize,
    /// True if the command processes a whole value again each time that its key is repeated.
    pub(super) rereads_keys: bool,
    /// True if the command has no key other than `first_key`.
    pub has_one_key: bool,
    /// See [`copies_strings`].
    pub copies_strings: bool,
    /// The subcommands, with their lowercase short names.
    pub subcommands: Vec<(&'static str, &'static Command)>,
    /// For a scripting command, one copy of this entry for each combination of script flags. Empty for other
    /// commands. The copies are indexed by [`ScriptFlags::variant`].
    pub variants: Vec<&'static Command>,
}

impl Command {
    /// Returns true if the command only groups subcommands.
    pub fn is_container(&self) -> bool {
        matches!(self.handler, Handler::Container)
    }

    /// Returns true if the spec has the flag.
    #[inline]
    pub fn has_flag(&self, flag: Flags) -> bool {
        self.spec.flags.has(flag)
    }

    /// Returns true if `args` call this command by a name from `rename-command`.
    pub fn is_renamed_in(&self, args: &Args<'_>) -> bool {
        !public_name(args.get(0)).eq_ignore_ascii_case(self.original_name())
    }

    /// Copies `args`, with the name that this command has without `rename-command`.
    pub fn with_original_name(&self, args: &Args<'_>) -> OwnedArgs {
        let name = if self.is_renamed_in(args) { self.original_name() } else { args.get(0) };
        let mut copy = OwnedArgs::from_slices(&[name]);
        copy.extend(&args.skip(1));
        copy
    }

    fn original_name(&self) -> &'static [u8] {
        self.spec.container().unwrap_or(self.spec.name).as_bytes()
    }

    /// Returns true if the arity is valid and the command does not need a subcommand.
    #[inline]
    pub fn is_runnable(&self, args: &Args<'_>) -> bool {
        self.spec.accepts_argc(args.len())
            && !matches!(self.handler, Handler::Container)
            && (self.subcommands.is_empty() || args.len() == 1 || self.has_flag(Flags::OPEN_CONTAINER))
    }
}

/// Maximum length of a name in the fast lookup table.
const MAX_FOLDED_LEN: usize = 16;
/// Size of the fast lookup table: a power of two, large enough to keep probe sequences short.
const SLOTS: usize = 2048;

/// All commands, with case-insensitive lookup by name.
pub struct CommandTable {
    commands: Vec<&'static Command>,
    /// An open-addressing hash table, keyed by the result of `fold`.
    slots: Box<[Option<(u128, &'static Command)>; SLOTS]>,
    long: HashMap<String, &'static Command>,
    /// The commands by their original names, before `rename-command`.
    originals: HashMap<&'static str, &'static Command>,
}

/// The reason why a `rename-command` directive is invalid.
#[derive(Debug, PartialEq, Eq)]
pub enum RenameError {
    /// The command does not exist.
    Unknown,
    /// Another command already has the new name.
    Taken,
}

impl CommandTable {
    /// Builds the table from `specs`, and applies the `rename-command` directives. An empty new name removes
    /// the command.
    ///
    /// # Errors
    /// Returns the offending name and the reason if a directive is invalid.
    pub fn new(
        specs: Vec<(&'static Spec, Handler)>,
        renames: &[(String, String)],
    ) -> Result<CommandTable, (String, RenameError)> {
        // The entries are leaked, so build them once and share them among all servers in the process. Two
        // lists of `specs` with the same length must therefore be equal.
        static COMMANDS: Mutex<BTreeMap<usize, Vec<&'static Command>>> = Mutex::new(BTreeMap::new());
        let mut built = COMMANDS.lock().unwrap_or_else(PoisonError::into_inner);
        let commands = built.entry(specs.len()).or_insert_with(|| build_commands(specs)).clone();
        drop(built);
        let mut names: HashMap<String, &'static Command> = HashMap::new();
        for command in commands.iter().filter(|c| c.spec.container().is_none()) {
            let previous = names.insert(command.spec.name.to_string(), command);
            assert!(previous.is_none(), "command {} is declared twice", command.spec.name);
        }
        for (old, new) in renames {
            let command = names.remove(&old.to_lowercase()).ok_or((old.clone(), RenameError::Unknown))?;
            if !new.is_empty() && names.insert(new.to_lowercase(), command).is_some() {
                return Err((new.clone(), RenameError::Taken));
            }
        }
        let originals = commands.iter().map(|command| (command.spec.name, *command)).collect();
        let (slots, long) = (Box::new([None; SLOTS]), HashMap::new());
        let mut table = CommandTable { commands, slots, long, originals };
        for (name, command) in names {
            table.add(name, command);
        }
        Ok(table)
    }

    fn add(&mut self, name: String, command: &'static Command) {
        let Some(folded) = fold(name.as_bytes()) else {
            self.long.insert(name, command);
            return;
        };
        let mut slot = slot_of(folded);
        while self.slots[slot].is_some() {
            slot = (slot + 1) % SLOTS;
        }
        self.slots[slot] = Some((folded, command));
    }

    /// Looks up a command by name, ignoring case. Does not allocate for names of up to 16 bytes.
    #[inline]
    pub fn get(&self, name: &[u8]) -> Option<&'static Command> {
        let Some(folded) = fold(name) else { return self.get_long(name) };
        let mut slot = slot_of(folded);
        while let Some((found, command)) = self.slots[slot] {
            if found == folded {
                return Some(command);
            }
            slot = (slot + 1) % SLOTS;
        }
        None
    }

    #[cold]
    fn get_long(&self, name: &[u8]) -> Option<&'static Command> {
        self.long.get(&lowercase(name)).copied()
    }

    /// Returns the command to execute for `args`: the subcommand if one matches, otherwise the top-level
    /// command.
    #[inline]
    pub fn resolve(&self, args: &crate::resp::Args<'_>) -> Option<&'static Command> {
        let command = self.get(args.get(0))?;
        if command.subcommands.is_empty() {
            return Some(command);
        }
        let Some(sub) = args.try_get(1) else { return Some(command) };
        Some(subcommand(command, sub).unwrap_or(command))
    }

    /// Like [`CommandTable::resolve`], but ignores `rename-command`. An AOF or a replication stream can
    /// contain the original name of a renamed command, because a server uses original names for the commands
    /// that it generates itself. Also accepts the internal names of Redis (see [`public_name`]).
    pub fn resolve_original(&self, args: &crate::resp::Args<'_>) -> Option<&'static Command> {
        let command = *self.originals.get(lowercase(public_name(args.get(0))).as_str())?;
        let sub = args.try_get(1).and_then(|sub| subcommand(command, sub));
        Some(sub.unwrap_or(command))
    }

    /// Resolves a command from another cluster node or from the Raft log, where an original name has priority
    /// over an equal name from `rename-command`.
    pub fn resolve_in_cluster(&self, args: &Args<'_>) -> Option<&'static Command> {
        let found = self.resolve(args);
        found.filter(|command| !command.is_renamed_in(args)).or_else(|| self.resolve_original(args)).or(found)
    }

    /// Looks up a subcommand by the original lowercase name of its container and by its own name. Ignores
    /// `rename-command`.
    pub fn original_subcommand(&self, container: &str, name: &str) -> Option<&'static Command> {
        subcommand(self.originals.get(container)?, name.as_bytes())
    }

    /// Returns all commands and subcommands, indexed by [`Command::id`].
    pub fn commands(&self) -> &[&'static Command] {
        &self.commands
    }

    /// Returns the top-level commands with their current names, sorted by name. Omits removed commands.
    pub fn named(&self) -> Vec<(String, &'static Command)> {
        let mut named: Vec<_> = self.long.iter().map(|(name, c)| (name.clone(), *c)).collect();
        named.extend(self.slots.iter().flatten().map(|(folded, c)| (unfold(*folded), *c)));
        named.sort_by(|a, b| a.0.cmp(&b.0));
        named
    }
}

/// Returns the name under which clients run a propagated command. Redis 8 propagates the changes of search
/// definitions with a leading underscore, as in `_FT.ALIASUPDATE`.
pub fn public_name(name: &[u8]) -> &[u8] {
    const INTERNAL_PREFIX: &[u8] = b"_ft.";
    match name.get(..INTERNAL_PREFIX.len()) {
        Some(start) if start.eq_ignore_ascii_case(INTERNAL_PREFIX) => &name[1..],
        _ => name,
    }
}

/// Looks up a subcommand by its short name, ignoring case.
pub fn subcommand(command: &'static Command, name: &[u8]) -> Option<&'static Command> {
    command.subcommands.iter().find(|(sub, _)| name.eq_ignore_ascii_case(sub.as_bytes())).map(|(_, c)| *c)
}

/// Returns an entry that belongs to no table and cannot run, for tests that only store a command.
#[cfg(feature = "test-util")]
pub fn placeholder_command() -> &'static Command {
    leak(0, &super::spec::SPEC, Handler::Container, Vec::new())
}

/// Builds the table entries and attaches subcommands to their containers.
fn build_commands(specs: Vec<(&'static Spec, Handler)>) -> Vec<&'static Command> {
    let mut commands: Vec<&'static Command> = Vec::with_capacity(specs.len());
    let (subs, tops): (Vec<_>, Vec<_>) = specs.into_iter().partition(|(spec, _)| spec.container().is_some());
    let mut by_container: HashMap<&str, Vec<(&'static str, &'static Command)>> = HashMap::new();
    for (spec, handler) in subs {
        let command = leak(commands.len(), spec, handler, Vec::new());
        let container = spec.container().expect("a subcommand has a container");
        by_container.entry(container).or_default().push((spec.short_name(), command));
        commands.push(command);
    }
    for (spec, handler) in tops {
        let subcommands = by_container.remove(spec.name).unwrap_or_default();
        commands.push(leak(commands.len(), spec, handler, subcommands));
    }
    assert!(by_container.is_empty(), "a subcommand has no container spec");
    commands
}

/// Returns true for the common commands that read or replace whole strings, which are worth prefetching.
pub(super) fn copies_strings(name: &str) -> bool {
    matches!(name, "get" | "getdel" | "getex" | "getset" | "mget" | "mset" | "psetex" | "set" | "setex")
}

fn leak(
    id: usize,
    spec: &'static Spec,
    handler: Handler,
    subcommands: Vec<(&'static str, &'static Command)>,
) -> &'static Command {
    let new_command = |spec: &'static Spec, variants| {
        let acl = spec.acl_categories();
        let first_key = match handler {
            // The first key follows `numkeys`. If there are no keys, the prefetch is useless but harmless.
            Handler::Script(..) => 3,
            _ => fixed_first_key(spec),
        };
        let subcommands = subcommands.clone();
        let rereads_keys = super::metering::rereads_keys(spec);
        Box::leak(Box::new(Command {
            id,
            spec,
            handler,
            acl,
            first_key,
            rereads_keys,
            copies_strings: copies_strings(spec.name),
            has_one_key: first_key > 0
                && matches!(spec.keys, [KeySpec { find: FindKeys::Range { last: 0, .. }, .. }]),
            subcommands,
            variants,
        }))
    };
    let variant = |flags: ScriptFlags| -> &'static Command {
        let flags = flags.command_flags(spec.flags);
        let spec: &'static Spec = Box::leak(Box::new(Spec { flags, ..*spec }));
        new_command(spec, Vec::new())
    };
    let variants = match handler {
        Handler::Script(..) => ScriptFlags::all_variants().map(variant).collect(),
        _ => Vec::new(),
    };
    new_command(spec, variants)
}

/// Packs a name of up to 16 bytes into an integer, in lowercase. Returns `None` if the name is empty, too
/// long, or ends with a NUL, which would be indistinguishable from padding.
#[inline]
fn fold(name: &[u8]) -> Option<u128> {
    if name.len() > MAX_FOLDED_LEN || name.last().is_none_or(|last| *last == 0) {
        return None;
    }
    if name.len() <= 8 {
        return Some(fold_word(name).into());
    }
    Some(u128::from(fold_word(&name[..8])) | u128::from(fold_word(&name[8..])) << 64)
}

/// Packs 1 to 8 bytes into a little-endian integer, in lowercase. Uses overlapping loads, because copying the
/// bytes to a buffer and reloading them would cost more than the lookup.
#[inline(always)]
fn fold_word(bytes: &[u8]) -> u64 {
    let len = bytes.len();
    let four = |at: usize| u64::from(u32::from_le_bytes(*bytes[at..].first_chunk().expect("4 bytes")));
    let one = |at: usize| u64::from(bytes[at]) << (8 * at);
    let word = if len >= 4 {
        four(0) | four(len - 4) << (8 * (len - 4))
    } else {
        one(0) | one(len / 2) | one(len - 1)
    };
    // Build a mask that has bit 7 set for each byte in `A..=Z`. Shifting the mask right by 2 moves that bit
    // to the ASCII lowercase bit.
    const ONES: u64 = u64::MAX / 255;
    let low = word & (ONES * 0x7f);
    let above_at = low + ONES * (0x7f - 0x40);
    let above_z = low + ONES * (0x7f - 0x5a);
    let upper = (above_at & !above_z & !word) & (ONES * 0x80);
    word | (upper >> 2)
}

fn unfold(folded: u128) -> String {
    let bytes = folded.to_le_bytes();
    let len = bytes.iter().position(|b| *b == 0).unwrap_or(MAX_FOLDED_LEN);
    String::from_utf8_lossy(&bytes[..len]).into_owned()
}

#[inline]
fn slot_of(folded: u128) -> usize {
    let mixed = (folded as u64 ^ (folded >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 53) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_every_length_round_trip() {
        let name = b"ABCDEFGHIJKLMNOP";
        for len in 1..=MAX_FOLDED_LEN {
            let folded = fold(&name[..len]).expect("the name fits in 16 bytes");
            assert_eq!(unfold(folded).as_bytes(), name[..len].to_ascii_lowercase());
        }
    }

    #[test]
    fn fold_lowercases_only_ascii_alphabetic_bytes() {
        for name in ["GET", "gEt", "config", "PFCOUNT", "SORT_RO", "a[z{@`", "ZREVRANGEBYSCORE"] {
            assert_eq!(fold(name.as_bytes()), fold(name.to_ascii_lowercase().as_bytes()));
            assert_eq!(unfold(fold(name.as_bytes()).unwrap()), name.to_ascii_lowercase());
        }
        assert_ne!(fold(b"g@t"), fold(b"g`t"));
        assert_ne!(fold(b"[a"), fold(b"{a"));
    }
}
