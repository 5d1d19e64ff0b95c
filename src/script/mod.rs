//! Scripts and functions as the server keeps them: the cache of EVAL, the libraries of FUNCTION, and what is
//! known of the one that runs. Lua itself is in `sys/lua`; how a script's commands run is the server's part
//! (`server/script.rs`). Knows no server and no client.

pub mod cache;
pub mod debugger;
pub mod functions;

use crate::command::script_flags::ScriptFlags;
use crate::sys::lua::{Returned, Step, Vm, Written};
use cache::{Cache, ScriptId};
use functions::Functions;

pub use crate::sys::lua::{Arg, Failure, Out, Returned as Ended, Step as ScriptStep, Vm as Machine};

/// What becomes of a value without end.
const TOO_LONG: &[u8] = b"ERR The reply of the script is longer than lua-memory-limit allows";

/// What runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// A script of the cache.
    Script(ScriptId),
    /// A function, by its name.
    Function(Vec<u8>),
}

/// The running script or function.
#[derive(Debug)]
pub struct Run {
    /// What runs.
    pub what: What,
    /// Whether commands that write are refused.
    pub read_only: bool,
    /// Whether commands that need memory run although there is none.
    pub allow_oom: bool,
    /// Whether all keys that it touches have to be of one slot, in a cluster.
    pub one_slot: bool,
    /// That slot, if it is known.
    pub slot: Option<u16>,
    /// The keys that it has named, if others of their slot may be elsewhere.
    pub keys: Vec<Box<[u8]>>,
    /// Whether it has run a command that writes: it cannot be stopped any more.
    pub wrote: bool,
    /// Monotonic nanoseconds at which it began.
    pub since_ns: u64,
    /// Whether other clients are told that it runs.
    pub busy: bool,
    /// Why it has to end, if it has.
    pub kill: Option<&'static str>,
}

/// All scripts and functions.
pub struct Scripts {
    /// Scripts of EVAL and SCRIPT LOAD.
    pub cache: Cache,
    /// Libraries of FUNCTION LOAD.
    pub functions: Functions,
    /// What runs, from its start to its end.
    pub run: Option<Run>,
}

impl Scripts {
    /// Nothing yet. Scripts may hold `limit` bytes (0: any number); `seed` is that of their random numbers.
    pub fn new(limit: usize, seed: u64) -> Scripts {
        Scripts { cache: Cache::new(limit, seed), functions: Functions::new(limit, seed), run: None }
    }

    /// Changes the bytes that scripts may hold; 0: any number.
    pub fn set_limit(&mut self, bytes: usize) {
        self.cache.set_limit(bytes);
        self.functions.set_limit(bytes);
    }

    /// Whether a script runs or waits to go on.
    pub fn is_running(&self) -> bool {
        self.run.is_some()
    }

    /// Whether other clients are told that a script runs.
    pub fn is_busy(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.busy)
    }

    /// Notes what begins to run.
    pub fn begin(&mut self, what: What, flags: ScriptFlags, read_only: bool, since_ns: u64) {
        assert!(self.run.is_none(), "one script runs at a time");
        let declared = !flags.has(ScriptFlags::UNDECLARED);
        self.run = Some(Run {
            what,
            read_only: read_only || (declared && flags.has(ScriptFlags::NO_WRITES)),
            allow_oom: declared && flags.has(ScriptFlags::ALLOW_OOM),
            one_slot: declared && !flags.has(ScriptFlags::ALLOW_CROSS_SLOT),
            slot: None,
            keys: Vec::new(),
            wrote: false,
            since_ns,
            busy: false,
            kill: None,
        });
    }

    /// The machine of what runs.
    pub fn vm(&mut self) -> &mut Vm {
        match self.run.as_ref().map(|run| &run.what) {
            Some(What::Function(_)) => &mut self.functions.vm,
            _ => &mut self.cache.vm,
        }
    }

    /// The name of what runs, as errors show it: the digest of a script, the name of a function.
    pub fn running_name(&self) -> Vec<u8> {
        match self.run.as_ref().map(|run| &run.what) {
            Some(What::Script(id)) => self.cache.get(*id).sha.to_vec(),
            Some(What::Function(name)) => name.clone(),
            None => Vec::new(),
        }
    }

    /// Ends the run: what it came to. The value, if there is one, is written to `out` in parts: nothing is
    /// ended, and nothing given, while there is more of it.
    pub fn end(&mut self, out: &mut dyn Out) -> Option<Result<(), Failure>> {
        let failure = match self.vm().returned() {
            Returned::Value => match self.vm().write_result(out) {
                Written::Part => return None,
                Written::All => {
                    self.forget_run();
                    return Some(Ok(()));
                }
                Written::TooLong => Failure { text: TOO_LONG.to_vec(), ..Failure::default() },
            },
            Returned::Error(failure) => failure,
            Returned::Raised(mut failure) => {
                if let Some((source, line)) = failure.place.take() {
                    let name = self.running_name();
                    failure.text.extend_from_slice(
                        &[b" script: ", name.as_slice(), b", on ", &source, b":", &line, b"."].concat(),
                    );
                }
                failure
            }
            Returned::Broken(why) => {
                let (name, why) = (self.running_name(), &why[..why.len().min(100)]);
                let text = [b"ERR Error running script ", name.as_slice(), b", ", why].concat();
                Failure { text, ..Failure::default() }
            }
        };
        self.forget_run();
        Some(Err(failure))
    }

    fn forget_run(&mut self) {
        self.vm().end();
        self.run = None;
    }
}

/// Runs a machine that calls no command: the code of a library. `is_over` tells when it has run too long.
fn run_alone(vm: &mut Vm, too_long: &'static str, mut is_over: impl FnMut() -> bool) {
    let mut step = vm.start();
    while step != Step::Done {
        step = match step {
            Step::Call => vm.reply(b"-ERR commands cannot be called here\r\n"),
            Step::MayRun => vm.answer(None),
            _ if is_over() => vm.kill(too_long),
            _ => vm.proceed(),
        };
    }
}
