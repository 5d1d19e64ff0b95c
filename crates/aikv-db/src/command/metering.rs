//! The charges that apply to every data command without any code in its handler: repeated keys and the size
//! of the reply. Both derive from the command's spec, so they cover a new command too.

use super::key_specs::{find_cold_values, find_keys};
use super::spec::{FindKeys, Flags, KeySpec, Spec, access};
use super::table::Command;
use super::{CmdError, CmdResult, Ctx, DataFn};
use crate::budget::Exceeded;
use crate::keyspace::cold::Fetch;
use std::collections::HashSet;

/// A request with at most this many keys or other arguments cannot repeat enough of them to be expensive.
const UNCHECKED_ARGS_MAX: usize = 4;
/// Bytes of a collection that can be processed in one step of the request budget.
const COLLECTION_BYTES_PER_STEP: usize = 4;

fn is_only_read(flags: u32) -> bool {
    flags & (access::ACCESS | access::UPDATE | access::INSERT | access::DELETE) == access::ACCESS
}

/// Returns true if the command reads a list of keys, in a time that depends on their sizes.
pub(super) fn rereads_keys(spec: &Spec) -> bool {
    let is_list =
        |keys: &KeySpec| !matches!(keys.find, FindKeys::Range { last: 0.., .. } | FindKeys::Unknown);
    !spec.flags.any(Flags::FAST | Flags::READS_PARTS)
        && spec.keys.iter().any(|keys| is_list(keys) && is_only_read(keys.access))
}

impl Ctx<'_> {
    /// Runs the handler of a data command. Short requests for the core types skip the charges. The module
    /// types do not, because one path or query can repeat stored data.
    ///
    /// # Errors
    /// Returns the handler's error, or the limit that the request exceeds.
    #[inline(always)]
    pub fn run(&mut self, command: &Command, handler: DataFn) -> CmdResult {
        if self.args.len() <= 1 + UNCHECKED_ARGS_MAX && !command.has_flag(Flags::MODULE) {
            return handler(self);
        }
        self.run_metered(command, handler)
    }

    #[inline(never)]
    fn run_metered(&mut self, command: &Command, handler: DataFn) -> CmdResult {
        self.budget.measure_command(0);
        if self.ks.uses_cold_values() && !command.has_one_key {
            let mut fetch = Fetch::default();
            find_cold_values(command.spec, &self.args, self.ks, self.db, &mut fetch);
            self.budget.reserve(fetch.hot_bytes())?;
        }
        let mut keys = Vec::new();
        if command.rereads_keys && find_keys(command.spec, &self.args, &mut keys) {
            keys.retain(|(_, flags)| is_only_read(*flags));
            self.charge_repeated_keys(keys.into_iter().map(|(index, _)| index))?;
        }
        self.limit_output(command, handler)
    }

    /// Runs a handler or a slice of a task, with a reply that the work limit bounds. A write is exempt,
    /// because it cannot be undone.
    ///
    /// # Errors
    /// Returns the error of `run`, or fails if the reply is too large.
    pub fn limit_output<T>(
        &mut self,
        command: &Command,
        run: impl FnOnce(&mut Self) -> Result<T, CmdError>,
    ) -> Result<T, CmdError> {
        let is_limited =
            !command.has_flag(Flags::WRITE) && self.reply.lower_limit(self.budget.max_output_bytes());
        let result = run(self);
        if is_limited && self.reply.is_full() { Err(Exceeded::Work.into()) } else { result }
    }

    /// Charges the request budget for keys that appear more than once among the argument indexes `keys`.
    /// Returns the total size of the repeated values in bytes.
    ///
    /// # Errors
    /// Fails if the request budget is exhausted.
    pub fn charge_repeated_keys(
        &self,
        keys: impl ExactSizeIterator<Item = usize>,
    ) -> Result<usize, CmdError> {
        if keys.len() <= UNCHECKED_ARGS_MAX {
            return Ok(0);
        }
        let (mut seen, mut total_bytes) = (HashSet::with_capacity(keys.len()), 0);
        for at in keys.filter(|at| !seen.insert(self.args.get(*at))) {
            let bytes = self.ks.peek(self.db, self.key(at)).map_or(0, |entry| entry.memory_bytes());
            self.budget.charge(bytes / COLLECTION_BYTES_PER_STEP)?;
            total_bytes += bytes;
        }
        Ok(total_bytes)
    }
}
