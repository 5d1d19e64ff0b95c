//! Function libraries (FUNCTION LOAD). RDB files, FUNCTION DUMP payloads and the AOF contain only the source
//! of a library. Loading a library runs that source again to register the functions.

use super::run_without_commands;
use aikv_config::ClusterVersion;
use aikv_db::command::error::{CmdError, check_cluster_version};
use aikv_db::command::script_flags::{LibraryMetadata, ScriptFlags, parse_library_shebang};
use aikv_lua::{FunctionRef, Registration, ScriptOutcome, Vm, VmRole};
use aikv_persistence::manager::FunctionStore;
use aikv_persistence::manager::rdb::load::DuplicateKeyPolicy;
use aikv_persistence::rdb::read::RejectReason;
use aikv_persistence::rdb::{Compression, RdbErrorKind, dump};
use aikv_sys::alloc::headroom;
use aikv_sys::clock::Clock;
use aikv_sys::log;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

const BAD_NAME: CmdError = CmdError::new(
    "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one \
     character long",
);
/// The only supported engine.
const ENGINE: &[u8] = b"LUA";

/// A function registered by a library.
#[derive(Debug)]
pub struct FunctionInfo {
    pub name: Vec<u8>,
    /// The description passed to `redis.register_function`.
    pub description: Option<Vec<u8>>,
    /// The flags passed to `redis.register_function`.
    pub flags: ScriptFlags,
    callback: FunctionRef,
}

/// A loaded function library.
#[derive(Debug)]
pub(crate) struct Library {
    /// The source code, including the `#!` line.
    pub code: Arc<[u8]>,
    /// The functions, in registration order.
    pub functions: Vec<FunctionInfo>,
}

impl Library {
    fn memory_bytes(&self, name: &[u8]) -> usize {
        let of_function = |f: &FunctionInfo| {
            size_of::<FunctionInfo>() + 2 * f.name.len() + f.description.as_ref().map_or(0, Vec::len)
        };
        size_of::<Library>()
            + 2 * name.len()
            + self.code.len()
            + self.functions.iter().map(of_function).sum::<usize>()
    }
}

/// Sums over all libraries.
#[derive(Default)]
struct Totals {
    functions: usize,
    bytes: usize,
}

/// Libraries by name.
type Libraries = BTreeMap<Vec<u8>, Library>;

/// Controls how FUNCTION RESTORE and FUNCTION LOAD treat existing libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePolicy {
    /// Keep existing libraries and fail on a name collision.
    Append,
    /// Replace existing libraries that have the same name.
    Replace,
    /// Delete all existing libraries first.
    Flush,
}

/// Where the libraries that are being loaded come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Client,
    /// A file or a primary. See [`Functions::as_accepted`].
    Accepted,
}

/// The limit for the code of a new library, which takes about as long as its time limit on a fast CPU.
const NEW_INSTRUCTIONS_MAX: u64 = 200_000_000;
/// Accepted code can take another path now, and an endless loop must not prevent a start.
const ACCEPTED_INSTRUCTIONS_MAX: u64 = 3 * NEW_INSTRUCTIONS_MAX;
/// Ends a loop of slow instructions. This is 120 times the limit of FUNCTION LOAD.
const RUN_NS_MAX: u64 = 60_000_000_000;
/// One step counts for at most this long, so that a suspended machine fails no good library.
const STEP_NS_MAX: u64 = 1_000_000_000;
/// The code of a library gets this much memory even without headroom.
const GUARANTEED_BYTES: usize = 16 << 20;

/// The limits that end the code of a library wherever it runs.
struct LoadBudget {
    instructions_max: u64,
    first_instruction: u64,
    heap_bytes_max: usize,
    clock: Clock,
    checked_at_ns: u64,
    run_ns: u64,
}

impl LoadBudget {
    fn new(origin: Origin, vm: &Vm, clock: Clock) -> LoadBudget {
        let (instructions_max, growth_bytes) = match origin {
            // The VM has its own memory limit.
            Origin::Client => (NEW_INSTRUCTIONS_MAX, usize::MAX),
            // A table or string can double between two checks.
            Origin::Accepted => {
                (ACCEPTED_INSTRUCTIONS_MAX, GUARANTEED_BYTES.max(headroom::for_request(0) / 2))
            }
        };
        LoadBudget {
            instructions_max,
            first_instruction: vm.instructions(),
            heap_bytes_max: vm.used_bytes().saturating_add(growth_bytes),
            checked_at_ns: clock.mono_ns(),
            clock,
            run_ns: 0,
        }
    }

    fn is_exceeded(&mut self, vm: &Vm) -> bool {
        let previous_ns = std::mem::replace(&mut self.checked_at_ns, self.clock.mono_ns());
        self.run_ns += self.checked_at_ns.saturating_sub(previous_ns).min(STEP_NS_MAX);
        vm.instructions().wrapping_sub(self.first_instruction) > self.instructions_max
            || vm.used_bytes() > self.heap_bytes_max
            || self.run_ns > RUN_NS_MAX
    }
}

/// All function libraries and the Lua VM that runs them.
pub struct Functions {
    pub vm: Vm,
    libraries: Libraries,
    /// Maps a lowercase function name to its library name and its index in that library.
    names: HashMap<Vec<u8>, (Vec<u8>, usize)>,
    totals: Totals,
    limit: usize,
    seed: u64,
    origin: Origin,
    /// See [`Functions::for_log`].
    log_version: Option<ClusterVersion>,
}

impl Functions {
    /// Creates an empty registry. `limit` is the VM's memory limit in bytes (0 for none), and `seed` seeds
    /// `math.random`.
    pub fn new(limit: usize, seed: u64) -> Functions {
        let vm = Vm::new(VmRole::Functions, limit, seed);
        Functions {
            vm,
            libraries: Libraries::new(),
            names: HashMap::new(),
            totals: Totals::default(),
            limit,
            seed,
            origin: Origin::Client,
            log_version: None,
        }
    }

    /// Creates an empty registry, in which a library can be tried with the memory that this one has left.
    pub(crate) fn new_draft(&self) -> Functions {
        let mut draft = Functions::new(self.limit, self.seed);
        if self.limit > 0 {
            let left = self.limit.saturating_sub(self.vm.used_bytes());
            draft.set_limit(left.saturating_add(draft.vm.used_bytes()));
        }
        draft
    }

    /// Sets the VM's memory limit. 0 means no limit.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.limit = bytes;
        self.vm.set_limit(bytes);
    }

    /// Calls `run`, which loads libraries that were accepted earlier, here or on the primary. Neither the
    /// memory limit nor a failure of the code rejects such a library. The code's result can depend on
    /// heap addresses, and a client could then keep every node from starting.
    pub(crate) fn as_accepted<T>(&mut self, run: impl FnOnce(&mut Functions) -> T) -> T {
        let limit = self.limit;
        self.set_limit(0);
        self.origin = Origin::Accepted;
        let result = run(self);
        self.origin = Origin::Client;
        self.set_limit(limit);
        result
    }

    /// Calls `run`, which loads libraries that will enter a Raft log of `version`, or no log with `None`.
    /// Before version 7, a follower would load a library that registers a name twice without its functions.
    pub(crate) fn for_log<T>(
        &mut self,
        version: Option<ClusterVersion>,
        run: impl FnOnce(&mut Functions) -> T,
    ) -> T {
        self.log_version = version;
        let result = run(self);
        self.log_version = None;
        result
    }

    /// Returns `error`, or only logs it for an accepted library.
    fn reject_if_new(&self, error: CmdError) -> Result<(), CmdError> {
        if self.origin == Origin::Client {
            return Err(error);
        }
        log::error!(
            "A stored function library lacks functions: {}. Find it with FUNCTION LIST, and load it again",
            error.as_bytes().escape_ascii()
        );
        Ok(())
    }

    /// Returns all libraries, sorted by name.
    pub(crate) fn libraries(&self) -> impl Iterator<Item = (&[u8], &Library)> {
        self.libraries.iter().map(|(name, library)| (name.as_slice(), library))
    }

    pub fn len(&self) -> usize {
        self.libraries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.libraries.is_empty()
    }

    /// Returns the number of functions in all libraries.
    pub(crate) fn function_count(&self) -> usize {
        self.names.len()
    }

    /// Returns true if a function cannot be called, because its name was taken when its library was loaded.
    /// Only [`Functions::as_accepted`] allows that.
    pub(crate) fn has_name_conflict(&self) -> bool {
        self.totals.functions > self.names.len()
    }

    /// Returns the memory used by the libraries, excluding the Lua VM.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Functions>() + self.totals.bytes
    }

    /// Looks up a function by name, ignoring case.
    pub fn find(&self, name: &[u8]) -> Option<&FunctionInfo> {
        let (library, index) = self.names.get(&name.to_ascii_lowercase())?;
        self.libraries.get(library)?.functions.get(*index)
    }

    /// Prepares the VM to run a function. Returns false if no function has this name.
    pub(crate) fn prepare_call<'a>(
        &mut self,
        name: &[u8],
        keys: impl ExactSizeIterator<Item = &'a [u8]>,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        interruptible: bool,
    ) -> bool {
        let Some((library, index)) = self.names.get(&name.to_ascii_lowercase()) else { return false };
        let Some(function) = self.libraries.get(library).and_then(|l| l.functions.get(*index)) else {
            return false;
        };
        self.vm.prepare_call(&function.callback, keys, args, interruptible);
        true
    }

    /// Loads a library and returns its name. Loading is aborted once `is_timed_out` returns true. On error,
    /// the existing libraries are unchanged.
    pub fn load(
        &mut self,
        code: &[u8],
        policy: RestorePolicy,
        is_timed_out: impl FnMut() -> bool,
    ) -> Result<Vec<u8>, CmdError> {
        let shebang = parse_shebang(code)?;
        if policy != RestorePolicy::Replace && self.libraries.contains_key(&shebang.name) {
            let text = [&b"ERR Library '"[..], &shebang.name, b"' already exists"].concat();
            return Err(CmdError::text(text));
        }
        let functions = self.run_code(&code[shebang.len..], is_timed_out)?;
        let library = Library { code: code.into(), functions };
        self.install(BTreeMap::from([(shebang.name.clone(), library)]), RestorePolicy::Replace)?;
        Ok(shebang.name)
    }

    /// Compiles and runs a library's code and returns the functions that it registered.
    fn run_code(
        &mut self,
        code: &[u8],
        mut is_timed_out: impl FnMut() -> bool,
    ) -> Result<Vec<FunctionInfo>, CmdError> {
        let failed = |prefix: &[u8], reason: &[u8]| CmdError::text([prefix, reason].concat());
        let chunk = self
            .vm
            .compile(c"@user_function", code)
            .map_err(|text| failed(b"ERR Error compiling function: ", &text))?;
        self.vm.prepare_load(&chunk);
        let mut budget = LoadBudget::new(self.origin, &self.vm, Clock::real());
        run_without_commands(&mut self.vm, |vm| budget.is_exceeded(vm) || is_timed_out());
        let returned = self.vm.outcome();
        let registered = self.vm.finish_load();
        self.vm.release(chunk);
        let registering = &b"ERR Error registering functions: "[..];
        let error = match returned {
            ScriptOutcome::Value | ScriptOutcome::Error(_) if registered.is_empty() => {
                Some(CmdError::new("ERR No functions registered"))
            }
            ScriptOutcome::Value | ScriptOutcome::Error(_) => None,
            ScriptOutcome::Raised(failure) => Some(failed(registering, &failure.text)),
            ScriptOutcome::Fatal(text) => Some(failed(registering, &[b"ERR ", text.as_slice()].concat())),
        };
        let result = match (error, self.log_version) {
            (Some(error), _) => self.reject_if_new(error).map(|()| false),
            (None, Some(version)) if registered.iter().any(|it| it.is_replacement) => {
                check_cluster_version(version, ClusterVersion::V7, "a repeated function name").map(|()| true)
            }
            (None, _) => Ok(true),
        };
        if matches!(result, Ok(true)) {
            return Ok(registered.into_iter().map(FunctionInfo::new).collect());
        }
        for f in registered.into_iter().filter_map(|r| r.callback) {
            self.vm.release(f);
        }
        result.map(|_| Vec::new())
    }

    /// Installs the libraries in `new` atomically.
    ///
    /// # Errors
    ///
    /// Fails if a library name already exists and the policy is [`RestorePolicy::Append`]. Also fails if the
    /// name of a new function is already used, either by another new library or by an existing library that
    /// is not being replaced.
    fn install(&mut self, new: Libraries, policy: RestorePolicy) -> Result<(), CmdError> {
        let is_kept = |name: &Vec<u8>| policy == RestorePolicy::Append || !new.contains_key(name);
        let taken =
            new.keys().find(|name| policy == RestorePolicy::Append && self.libraries.contains_key(*name));
        let conflict = || {
            let mut seen = HashSet::new();
            let mut names = new.values().flat_map(|l| l.functions.iter().map(|f| &f.name));
            names.find(|name| {
                let name = name.to_ascii_lowercase();
                self.names.get(&name).is_some_and(|(library, _)| is_kept(library)) || !seen.insert(name)
            })
        };
        let exists = |kind: &[u8], name: &[u8]| CmdError::text([kind, name, b" already exists"].concat());
        let checked = match taken {
            Some(name) => Err(exists(b"ERR Library ", name)),
            None => conflict().map_or(Ok(()), |name| self.reject_if_new(exists(b"ERR Function ", name))),
        };
        if checked.is_err() {
            self.drop_all(new);
            return checked;
        }
        // Delete all replaced libraries before adding the new ones. A function may have moved to another
        // library, and deleting its old library later would remove its new entry from `names`.
        let mut has_replaced = false;
        for name in new.keys() {
            has_replaced |= self.remove(name);
        }
        for (name, library) in new {
            for (index, function) in library.functions.iter().enumerate() {
                self.names.entry(function.name.to_ascii_lowercase()).or_insert((name.clone(), index));
            }
            self.totals.functions += library.functions.len();
            self.totals.bytes += library.memory_bytes(&name);
            self.libraries.insert(name, library);
        }
        if has_replaced {
            self.assign_freed_names();
        }
        Ok(())
    }

    /// Makes each function callable whose name another library no longer uses, as a restart would.
    fn assign_freed_names(&mut self) {
        if !self.has_name_conflict() {
            return;
        }
        for (name, library) in &self.libraries {
            for (index, function) in library.functions.iter().enumerate() {
                self.names.entry(function.name.to_ascii_lowercase()).or_insert((name.clone(), index));
            }
        }
    }

    fn drop_all(&mut self, libraries: Libraries) {
        let functions = libraries.into_values().flat_map(|library| library.functions);
        for function in functions {
            self.vm.release(function.callback);
        }
    }

    /// Removes a library. Returns false if no library has this name.
    pub(crate) fn delete(&mut self, name: &[u8]) -> bool {
        let has_existed = self.remove(name);
        self.assign_freed_names();
        has_existed
    }

    fn remove(&mut self, name: &[u8]) -> bool {
        let Some(library) = self.libraries.remove(name) else { return false };
        self.totals.functions -= library.functions.len();
        self.totals.bytes -= library.memory_bytes(name);
        for function in library.functions {
            let key = function.name.to_ascii_lowercase();
            if self.names.get(&key).is_some_and(|(owner, _)| owner == name) {
                self.names.remove(&key);
            }
            self.vm.release(function.callback);
        }
        true
    }

    /// Replaces the libraries and their VM with empty ones. Returns the old state and its object count. The
    /// caller can then free the old state lazily.
    pub fn flush(&mut self) -> (Box<dyn std::any::Any + Send>, usize) {
        self.seed = self.seed.wrapping_add(1);
        let old = std::mem::replace(self, Functions::new(self.limit, self.seed));
        let object_count = old.function_count() + 1;
        (Box::new(old), object_count)
    }

    /// Replaces all libraries with those of a primary. No time or memory limit applies while they are loaded.
    /// On error, the existing libraries are unchanged.
    pub(crate) fn replace_all(&mut self, sources: &[Vec<u8>]) -> Result<(), CmdError> {
        let mut fresh = Functions::new(self.limit, self.seed.wrapping_add(1));
        fresh.log_version = self.log_version;
        for source in sources {
            fresh.as_accepted(|fresh| fresh.load(source, RestorePolicy::Append, || false))?;
        }
        *self = fresh;
        Ok(())
    }

    /// Returns the FUNCTION DUMP payload.
    pub fn dump(&self, compression: Compression) -> Vec<u8> {
        dump::dump_libraries(&self.sources(), compression)
    }

    /// Restores the libraries from a FUNCTION DUMP payload whose checksum the caller has verified.
    /// `start_timer` is called once per library and returns a closure that reports whether loading that
    /// library has timed out. On error, the existing libraries are unchanged.
    pub fn restore<W: FnMut() -> bool>(
        &mut self,
        payload: &[u8],
        policy: RestorePolicy,
        start_timer: impl Fn() -> W,
    ) -> Result<(), CmdError> {
        let sources = dump::restore_libraries(payload).map_err(|error| match error.kind {
            RdbErrorKind::Rejected(text) => CmdError::text(format!("ERR {text}")),
            _ => CmdError::new("ERR failed loading the given functions payload"),
        })?;
        if policy == RestorePolicy::Flush {
            let mut fresh = Functions { origin: self.origin, ..Functions::new(self.limit, self.seed) };
            fresh.log_version = self.log_version;
            for source in &sources {
                fresh.load(source, RestorePolicy::Append, start_timer())?;
            }
            *self = fresh;
            return Ok(());
        }
        let mut new = Libraries::new();
        for source in sources {
            if let Err(error) = self.stage_library(&mut new, source, start_timer()) {
                self.drop_all(new);
                return Err(error);
            }
        }
        self.install(new, policy)
    }

    fn stage_library(
        &mut self,
        libraries: &mut Libraries,
        source: Vec<u8>,
        is_timed_out: impl FnMut() -> bool,
    ) -> Result<(), CmdError> {
        let shebang = parse_shebang(&source)?;
        if libraries.contains_key(&shebang.name) {
            return Err(CmdError::text([&b"ERR Library '"[..], &shebang.name, b"' already exists"].concat()));
        }
        let functions = self.run_code(&source[shebang.len..], is_timed_out)?;
        libraries.insert(shebang.name, Library { code: source.into(), functions });
        Ok(())
    }
}

impl FunctionStore for Functions {
    fn sources(&self) -> Vec<&[u8]> {
        self.libraries.values().map(|library| &*library.code).collect()
    }

    fn load_saved(&mut self, source: &[u8], duplicates: DuplicateKeyPolicy) -> Result<(), RejectReason> {
        let policy = match duplicates {
            DuplicateKeyPolicy::Reject => RestorePolicy::Append,
            DuplicateKeyPolicy::Replace => RestorePolicy::Replace,
        };
        let loaded = self.as_accepted(|functions| functions.load(source, policy, || false));
        loaded.map(|_| ()).map_err(|error| RejectReason::other(String::from_utf8_lossy(error.as_bytes())))
    }

    /// Keeps the VM, because an undo for lack of memory may have no room for the stack of another one.
    fn clear(&mut self) {
        self.names.clear();
        self.totals = Totals::default();
        for library in std::mem::take(&mut self.libraries).into_values() {
            for function in library.functions {
                self.vm.release(function.callback);
            }
        }
    }
}

impl FunctionInfo {
    fn new(registration: Registration) -> FunctionInfo {
        let flags = registration.flags.iter().filter_map(|name| ScriptFlags::by_name(name));
        FunctionInfo {
            name: registration.name,
            description: registration.description,
            flags: flags.fold(ScriptFlags::default(), ScriptFlags::with),
            callback: registration.callback.expect("a registered function has a callback"),
        }
    }
}

/// Parses and validates the `#!` line of a library.
fn parse_shebang(code: &[u8]) -> Result<LibraryMetadata, CmdError> {
    let shebang = parse_library_shebang(code)?;
    let is_valid = |b: &u8| b.is_ascii_alphanumeric() || *b == b'_';
    if shebang.name.is_empty() || !shebang.name.iter().all(is_valid) {
        return Err(BAD_NAME);
    }
    if !shebang.engine.eq_ignore_ascii_case(ENGINE) {
        return Err(CmdError::text([&b"ERR Engine '"[..], &shebang.engine, b"' not found"].concat()));
    }
    Ok(shebang)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(functions: &mut Functions, name: &str, body: &str, policy: RestorePolicy) -> Result<(), String> {
        let code = format!("#!lua name={name}\n{body}");
        let loaded = functions.load(code.as_bytes(), policy, || false);
        loaded.map(|_| ()).map_err(|e| String::from_utf8_lossy(e.as_bytes()).into_owned())
    }

    const F: &str = "redis.register_function('f', function() return 1 end)";
    const G: &str = "redis.register_function('g', function() return 2 end)";

    fn names(functions: &Functions) -> Vec<String> {
        let shown = |(name, l): (&[u8], &Library)| {
            let names: Vec<_> = l.functions.iter().map(|f| String::from_utf8_lossy(&f.name)).collect();
            format!("{}: {}", String::from_utf8_lossy(name), names.join(" "))
        };
        functions.libraries().map(shown).collect()
    }

    #[test]
    fn library_load_is_atomic() {
        let mut functions = Functions::new(0, 1);
        load(&mut functions, "a", F, RestorePolicy::Append).unwrap();
        let again = load(&mut functions, "a", G, RestorePolicy::Append).unwrap_err();
        assert_eq!(again, "ERR Library 'a' already exists");
        let conflict = load(&mut functions, "b", &format!("{G} {F}"), RestorePolicy::Append).unwrap_err();
        assert_eq!(conflict, "ERR Function f already exists");
        let bad = load(&mut functions, "a", &format!("{G} error('x')"), RestorePolicy::Replace).unwrap_err();
        assert!(bad.starts_with("ERR Error registering functions: "), "{bad}");
        assert_eq!(
            load(&mut functions, "b", "", RestorePolicy::Append).unwrap_err(),
            "ERR No functions registered"
        );
        assert_eq!(names(&functions), ["a: f"]);
        load(&mut functions, "a", &format!("{F} {G}"), RestorePolicy::Replace).unwrap();
        assert_eq!(names(&functions), ["a: f g"]);
        assert!(functions.find(b"G").is_some());
        assert!(functions.delete(b"a") && !functions.delete(b"a"));
        assert_eq!((functions.len(), functions.function_count()), (0, 0));
    }

    #[test]
    fn accepted_library_is_kept_although_its_code_fails() {
        let mut functions = Functions::new(0, 1);
        for (name, body) in [("a", F), ("b", ""), ("c", "error('x')"), ("d", F)] {
            functions.as_accepted(|it| load(it, name, body, RestorePolicy::Append)).unwrap();
        }
        let payload = functions.dump(Compression::Off);
        for policy in [RestorePolicy::Flush, RestorePolicy::Replace] {
            functions.as_accepted(|it| it.restore(&payload, policy, || || false)).unwrap();
            assert!(functions.restore(&payload, policy, || || false).is_err());
        }
        assert!(functions.delete(b"d") && functions.find(b"f").is_some());
        assert_eq!(names(&functions), ["a: f", "b: ", "c: "]);
    }

    #[test]
    fn endless_loop_of_an_accepted_library_is_stopped() {
        let mut functions = Functions::new(0, 1);
        let endless = format!("{F} while true do end");
        functions.as_accepted(|it| load(it, "a", &endless, RestorePolicy::Append)).unwrap();
        let finite = format!("{G} for i = 1, 100000 do end");
        load(&mut functions, "b", &finite, RestorePolicy::Append).unwrap();
        assert_eq!(names(&functions), ["a: ", "b: g"]);
    }

    #[test]
    fn accepted_library_may_allocate_half_of_the_free_memory() {
        aikv_sys::alloc::ledger::isolate_thread();
        for (mib, expected) in [(32, "a: f"), (80, "a: ")] {
            let mut functions = Functions::new(0, 1);
            headroom::simulate(128 << 20);
            let body = format!(
                "{F} local kept, mib = {{}}, 'x' for i = 1, 20 do mib = mib .. mib end
                for i = 1, {mib} do kept[i] = mib .. i for j = 1, 100000 do end end"
            );
            functions.as_accepted(|it| load(it, "a", &body, RestorePolicy::Append)).unwrap();
            assert_eq!(names(&functions), [expected], "{mib} MiB");
        }
    }

    #[test]
    fn library_code_may_run_for_a_minute_without_counting_a_suspension() {
        const SECOND_NS: u64 = 1_000_000_000;
        let (clock, vm) = (Clock::fake(0), Functions::new(0, 1).vm);
        let mut budget = LoadBudget::new(Origin::Accepted, &vm, clock.clone());
        let mut is_exceeded_after = |ns| {
            clock.advance(ns);
            budget.is_exceeded(&vm)
        };
        assert!(!is_exceeded_after(3600 * SECOND_NS));
        assert!(!(0..59).any(|_| is_exceeded_after(SECOND_NS)));
        assert!(is_exceeded_after(SECOND_NS));
    }

    #[test]
    fn name_conflict_ends_when_the_other_library_is_deleted_or_replaced() {
        let mut functions = Functions::new(0, 1);
        for name in ["a", "b", "c"] {
            functions.as_accepted(|it| load(it, name, F, RestorePolicy::Append)).unwrap();
        }
        assert!(functions.delete(b"a") && functions.find(b"f").is_some());
        assert!(functions.has_name_conflict());
        load(&mut functions, "b", G, RestorePolicy::Replace).unwrap();
        assert!(functions.find(b"f").is_some() && !functions.has_name_conflict());
    }

    #[test]
    fn library_load_times_out() {
        let mut functions = Functions::new(0, 1);
        let mut checks = 0;
        let result = functions.load(b"#!lua name=a\nwhile true do end", RestorePolicy::Append, || {
            checks += 1;
            checks > 2
        });
        let error = result.unwrap_err();
        assert!(error.as_bytes().ends_with(b"FUNCTION LOAD timeout"));
    }

    #[test]
    fn dump_and_restore_round_trip_under_each_policy() {
        let mut functions = Functions::new(0, 1);
        load(&mut functions, "a", F, RestorePolicy::Append).unwrap();
        load(&mut functions, "b", G, RestorePolicy::Append).unwrap();
        let payload = functions.dump(Compression::Off);
        let taken = functions.restore(&payload, RestorePolicy::Append, || || false).unwrap_err();
        assert_eq!(taken.as_bytes(), b"ERR Library a already exists");
        functions.delete(b"a");
        functions.delete(b"b");
        load(&mut functions, "c", G, RestorePolicy::Append).unwrap();
        let conflict = functions.restore(&payload, RestorePolicy::Replace, || || false).unwrap_err();
        assert_eq!(conflict.as_bytes(), b"ERR Function g already exists");
        assert_eq!(names(&functions), ["c: g"]);
        functions.restore(&payload, RestorePolicy::Flush, || || false).unwrap();
        assert_eq!(names(&functions), ["a: f", "b: g"]);
        functions.restore(&payload, RestorePolicy::Replace, || || false).unwrap();
        assert_eq!(names(&functions), ["a: f", "b: g"]);
        let bad = functions.restore(b"\xf60123456789", RestorePolicy::Append, || || false).unwrap_err();
        assert_eq!(bad.as_bytes(), b"ERR Pre-GA function format not supported");
        for cut in 1..payload.len() - 1 {
            let _ = functions.restore(&payload[..cut], RestorePolicy::Replace, || || false);
        }
        assert_eq!(names(&functions), ["a: f", "b: g"]);
    }

    #[test]
    fn restore_can_move_function_between_libraries() {
        let mut other = Functions::new(0, 1);
        load(&mut other, "a", &format!("{F} {G}"), RestorePolicy::Append).unwrap();
        load(&mut other, "b", "redis.register_function('h', function() return 3 end)", RestorePolicy::Append)
            .unwrap();
        let payload = other.dump(Compression::Off);
        let mut functions = Functions::new(0, 1);
        load(&mut functions, "a", F, RestorePolicy::Append).unwrap();
        load(&mut functions, "b", G, RestorePolicy::Append).unwrap();
        functions.restore(&payload, RestorePolicy::Replace, || || false).unwrap();
        assert_eq!(names(&functions), ["a: f g", "b: h"]);
        assert!(["f", "g", "h"].iter().all(|name| functions.find(name.as_bytes()).is_some()));
    }
}
