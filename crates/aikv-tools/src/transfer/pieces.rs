//! Sends a large string, list, set, sorted set or hash in pieces, because RESTORE needs several times the
//! value's memory on the target. The pieces go to a temporary key, which expires if the import is killed. A
//! script then renames that key, so that no client sees a part of the value.

use super::ToolResult;
use super::batch::Batch;
use super::keys::{FieldTtl, Key};
use super::target::{BATCH_BYTES, Target, WINDOW_BYTES};
use crate::connection::Value;
use aikv_db::resp::push_arg;
use aikv_db::value::{
    self, DigitBuffer, Direction, Entry, ListpackValue, ValueType, hash, list, set, string, zset,
};
use aikv_sys::clock::Clock;
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::num;
use aikv_sys::util::rng::Rng;

/// A value that takes more memory than this is sent in pieces.
const LARGE_BYTES: usize = 4 << 20;
/// Limits the time for which a piece of tiny elements blocks the target.
const MAX_PIECE_ARGS: usize = 8192;
/// Twice the time after which a silent connection fails.
const TEMPORARY_TTL_MS: &[u8] = b"120000";
/// A field that is due within this time may already have expired by the clock of the target.
const CLOCK_MARGIN_MS: i64 = 60_000;

/// Has the effect of RESTORE. The expiry is set first, so that no failure leaves the short TTL on the real
/// key. An expire time in the past deletes the temporary key.
const INSTALL_SCRIPT: &[u8] = b"\
local temporary, name, length_command, min_length, expiry, mode = KEYS[1], KEYS[2], unpack(ARGV)
if redis.call(length_command, temporary) < tonumber(min_length) then return 0 end
if redis.call('EXISTS', name) == 1 and mode ~= 'replace' then
    return {err = 'BUSYKEY Target key name already exists'}
end
if expiry == '0' then redis.call('PERSIST', temporary) else redis.call('PEXPIREAT', temporary, expiry) end
if redis.call('EXISTS', temporary) == 0 then redis.call('DEL', name) return 1 end
redis.call('RENAME', temporary, name)
return 1";

/// The names of the commands for a type.
struct Commands {
    add: &'static [u8],
    length: &'static [u8],
}

impl Commands {
    fn of(entry: &Entry) -> Option<Commands> {
        match value::entry_type(entry) {
            ValueType::String => Some(Commands { add: b"SETRANGE", length: b"STRLEN" }),
            ValueType::List => Some(Commands { add: b"RPUSH", length: b"LLEN" }),
            ValueType::Set => Some(Commands { add: b"SADD", length: b"SCARD" }),
            ValueType::Zset => Some(Commands { add: b"ZADD", length: b"ZCARD" }),
            ValueType::Hash => Some(Commands { add: b"HSET", length: b"HLEN" }),
            _ => None,
        }
    }
}

pub(super) fn is_needed_for(entry: &Entry) -> bool {
    // A set or hash that was read without its table takes about 32 bytes more per member on the target.
    let is_packed = entry.object().is_none() && value::entry_type(entry) != ValueType::String;
    let index_bytes = if is_packed { 32 * value::len(entry) } else { 0 };
    // The sample spares most large values a visit of each element.
    let exceeds = |samples| value::memory_bytes_sampled(entry, samples) + index_bytes > LARGE_BYTES;
    Commands::of(entry).is_some() && (exceeds(value::DEFAULT_MEMORY_SAMPLES) || exceeds(0))
}

/// Writes a value for which [`is_needed_for`] holds, and returns a reply like that of RESTORE.
///
/// # Errors
/// Fails if the target is unreachable.
pub(super) fn send(entry: &Entry, key: &Key, target: &mut Target, queued: &mut Batch) -> ToolResult<Value> {
    let (commands, temporary) =
        (Commands::of(entry).expect("the type has pieces"), temporary_name(key.name()));
    let mut upload = Upload { target, commands, temporary: &temporary, piece: Vec::new(), argc: 0, queued };
    match upload.write(entry, key) {
        Ok(()) => Ok(Value::Nil),
        Err(Failure::Fatal(error)) => Err(error),
        Err(Failure::Rejected(error)) => {
            // Unlike DEL, this command is known to be allowed if the key exists.
            target.run_alone(&temporary, &Batch::of(&[b"PEXPIRE", &temporary, b"0"]))?;
            Ok(Value::Error(error))
        }
    }
}

/// Returns a random name in the slot of `name`. A suffix keeps the name within the user's key patterns, which
/// a hash tag would not.
fn temporary_name(name: &[u8]) -> Vec<u8> {
    let (slot, mut temporary) = (key_slot(name), [name, b":aikv-import-"].concat());
    // Consecutive numbers differ in few bits, and would need many times more attempts.
    let (prefix_len, mut rng) = (temporary.len(), Rng::from_seed(aikv_sys::process::os_random_u64()));
    loop {
        temporary.truncate(prefix_len);
        num::push_i64(&mut temporary, (rng.next_u64() / 2) as i64);
        if key_slot(&temporary) == slot {
            return temporary;
        }
    }
}

enum Failure {
    /// An error reply, which concerns only this key.
    Rejected(String),
    Fatal(String),
}

struct Upload<'a> {
    target: &'a mut Target,
    commands: Commands,
    temporary: &'a [u8],
    /// The `argc` encoded arguments of the command with the elements that are not queued yet.
    piece: Vec<u8>,
    argc: usize,
    /// The complete pieces that are not sent yet. Those that are sent together share the wait for an fsync.
    queued: &'a mut Batch,
}

impl Upload<'_> {
    fn write(&mut self, entry: &Entry, key: &Key) -> Result<(), Failure> {
        // A user who may not run the script or set the TTL must not create the key.
        self.queue(&[b"EVAL", b"return 1", b"1", self.temporary])?;
        self.run_queued()?;
        self.add_elements(entry)?;
        self.queue_piece()?;
        let mut min_length = value::reported_len(entry).expect("the type has a length");
        if value::next_field_expiry(entry).is_some() {
            // The length is exact only as long as no field can expire.
            self.check(&[self.commands.length, self.temporary], min_length)?;
            self.set_field_ttls(entry)?;
            min_length = value::fields::live_len(entry, Clock::real().wall_ms() + CLOCK_MARGIN_MS);
        }
        let (min_length, mode) =
            (min_length.to_string(), if key.is_replacing() { "replace" } else { "keep" });
        let script = [b"EVAL", INSTALL_SCRIPT, b"2", self.temporary, key.name()];
        let expiry = key.expiry_ms().to_string();
        let args = [self.commands.length, min_length.as_bytes(), expiry.as_bytes(), mode.as_bytes()];
        self.check(&[&script[..], &args].concat(), 1)
    }

    fn add_elements(&mut self, entry: &Entry) -> Result<(), Failure> {
        let mut digits = Vec::new();
        match value::entry_type(entry) {
            ValueType::String => self.add_string(string::bytes(entry, &mut string::Digits::default())),
            ValueType::List => {
                let mut result = Ok(());
                list::view(entry).visit_from(0, Direction::Forward, &mut |element| {
                    result = self.add(&[element]);
                    result.is_ok()
                });
                result
            }
            ValueType::Set => set::view(entry).iter().try_for_each(|member| self.add(&[member])),
            ValueType::Zset => zset::view(entry).iter().try_for_each(|(member, score)| {
                digits.clear();
                num::push_f64(&mut digits, score);
                self.add(&[ListpackValue::Str(&digits), member])
            }),
            _ => {
                hash::view_with_expired(entry).iter().try_for_each(|item| self.add(&[item.field, item.value]))
            }
        }
    }

    /// Sends the end first. The target then allocates the string once, and a key that it evicts midway comes
    /// out too short.
    fn add_string(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        for (index, part) in bytes.chunks(BATCH_BYTES).enumerate().rev() {
            let offset = (index * BATCH_BYTES).to_string();
            self.queue(&[self.commands.add, self.temporary, offset.as_bytes(), part])?;
        }
        Ok(())
    }

    /// Adds the arguments of one element.
    fn add(&mut self, args: &[ListpackValue<'_>]) -> Result<(), Failure> {
        if self.argc == 0 {
            push_arg(&mut self.piece, self.commands.add);
            push_arg(&mut self.piece, self.temporary);
            self.argc = 2;
        }
        for arg in args {
            push_arg(&mut self.piece, arg.bytes(&mut DigitBuffer::default()));
        }
        self.argc += args.len();
        if self.piece.len() >= BATCH_BYTES || self.argc >= MAX_PIECE_ARGS {
            self.queue_piece()
        } else {
            Ok(())
        }
    }

    fn queue_piece(&mut self) -> Result<(), Failure> {
        if self.argc == 0 {
            return Ok(());
        }
        self.queued.push_encoded(std::mem::take(&mut self.argc), &self.piece);
        self.piece.clear();
        self.renew_ttl()
    }

    fn set_field_ttls(&mut self, entry: &Entry) -> Result<(), Failure> {
        FieldTtl::list(entry).try_for_each(|ttl| self.queue(&ttl.command(self.temporary)))
    }

    /// Runs a command that replies with `expected` if no piece is missing.
    fn check(&mut self, args: &[&[u8]], expected: usize) -> Result<(), Failure> {
        self.run_queued()?;
        if self.run(&Batch::of(args))? == Value::Int(expected as i64) {
            return Ok(());
        }
        Err(Failure::Rejected(
            "OOM the temporary key was evicted or deleted before it was complete".to_owned(),
        ))
    }

    fn queue(&mut self, args: &[&[u8]]) -> Result<(), Failure> {
        self.queued.push(args.iter().copied());
        self.renew_ttl()
    }

    /// Must follow each queued command, which may create the key.
    fn renew_ttl(&mut self) -> Result<(), Failure> {
        self.queued.push([b"PEXPIRE", self.temporary, TEMPORARY_TTL_MS].into_iter());
        if self.queued.len_bytes() >= WINDOW_BYTES { self.run_queued() } else { Ok(()) }
    }

    fn run_queued(&mut self) -> Result<(), Failure> {
        let mut batch = std::mem::take(self.queued);
        let result = self.run(&batch).map(drop);
        batch.clear();
        *self.queued = batch;
        result
    }

    fn run(&mut self, batch: &Batch) -> Result<Value, Failure> {
        match self.target.run_alone(self.temporary, batch).map_err(Failure::Fatal)? {
            Value::Error(error) => Err(Failure::Rejected(error)),
            reply => Ok(reply),
        }
    }
}
