//! Writes keys to the target, and judges the reply for each: the key is restored, is skipped or has failed.

use super::ToolResult;
use super::batch::Batch;
use super::options::{ImportMode, Purpose};
use super::outcomes::{Collection, KeyId, Outcomes};
use super::pieces;
use super::target::{KeyReply, Target, WINDOW_BYTES};
use crate::connection::{Value, is_refusal};
use crate::warn;
use aikv_db::keyspace::blessed::bless_command;
use aikv_db::value::{self, DigitBuffer, Entry, ListpackValue, ValueType, fields, hash};
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::util::hash_slot::key_slot;

/// A larger payload may make the target close the connection. The limits of a request are at least 1 MiB.
const SAFE_PAYLOAD_BYTES: usize = 512 << 10;
/// With this many failures in a row, the keys are not the cause.
const MAX_CONSECUTIVE_FAILURES: u32 = 1000;

/// A key on its way to the target.
pub(crate) struct Key {
    name: Vec<u8>,
    /// The Unix time in milliseconds, or 0 for none.
    expiry_ms: i64,
    is_replacing: bool,
    is_blessed: bool,
    /// True once the target has the value. A blessed key is then sent a second time, as BLESS.
    is_stored: bool,
    /// Empty before [`Key::encode`], and after [`Key::push_to`].
    payload: Vec<u8>,
    payload_bytes: usize,
    /// The field TTLs that are not in the payload.
    field_ttls: Vec<FieldTtl>,
    collection: Option<Collection>,
}

/// The expire time of a hash field or set member.
pub(crate) struct FieldTtl {
    words: &'static fields::FieldWords,
    field: Vec<u8>,
    at_ms: String,
}

impl FieldTtl {
    pub(crate) fn list(entry: &Entry) -> impl Iterator<Item = FieldTtl> {
        let words = fields::words(value::entry_type(entry));
        fields::expiries(entry).map(move |(field, at)| FieldTtl {
            words,
            field: field.to_vec(),
            at_ms: at.to_string(),
        })
    }

    pub(crate) fn command<'a>(&'a self, key: &'a [u8]) -> [&'a [u8]; 6] {
        [self.words.expire_at, key, self.at_ms.as_bytes(), self.words.keyword.as_bytes(), b"1", &self.field]
    }
}

impl Key {
    pub(crate) fn new(entry: &Entry, mode: ImportMode) -> Key {
        Key {
            name: entry.key().to_vec(),
            expiry_ms: entry.expiry().map_or(0, |at| at.max(1)),
            is_replacing: mode == ImportMode::Replace,
            is_blessed: entry.is_blessed(),
            is_stored: false,
            payload: Vec::new(),
            payload_bytes: 0,
            field_ttls: Vec::new(),
            collection: Collection::of(entry),
        }
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }

    pub(crate) fn expiry_ms(&self) -> i64 {
        self.expiry_ms
    }

    pub(crate) fn is_replacing(&self) -> bool {
        self.is_replacing
    }

    fn encode(&mut self, entry: &Entry, target: &Target) {
        // Valkey cannot load Redis' encoding of field TTLs. A set with TTLs has no equivalent there.
        if target.is_valkey()
            && value::entry_type(entry) == ValueType::Hash
            && value::next_field_expiry(entry).is_some()
        {
            self.payload = dump::dump_without_field_ttls(hash::view_with_expired(entry));
            self.field_ttls = FieldTtl::list(entry).collect();
        } else {
            self.payload = dump::dump(entry, Compression::Off);
        }
    }

    /// Appends RESTORE or BLESS. Frees the payload at once, while its memory is still in the CPU's cache.
    pub(super) fn push_to(&mut self, batch: &mut Batch) {
        if self.is_stored {
            return batch.push(bless_command(&self.name).into_iter());
        }
        let (payload, mut digits) = (std::mem::take(&mut self.payload), DigitBuffer::default());
        let expiry = ListpackValue::Int(self.expiry_ms).bytes(&mut digits);
        let args: [&[u8]; 6] = [b"RESTORE", &self.name, expiry, &payload, b"ABSTTL", b"REPLACE"];
        batch.push(args[..args.len() - usize::from(!self.is_replacing)].iter().copied());
        self.payload_bytes = payload.len();
    }

    /// Writes a large value, and returns a reply like that of RESTORE.
    fn send_alone(&mut self, entry: &Entry, target: &mut Target, spare: &mut Batch) -> ToolResult<Value> {
        // The target may have no memory for a value that it would reject.
        if !self.is_replacing
            && target.run_alone(&self.name, &Batch::of(&[b"EXISTS", &self.name]))? == Value::Int(1)
        {
            return Ok(Value::Error("BUSYKEY Target key name already exists".to_owned()));
        }
        if self.payload.is_empty() {
            let reply = pieces::send(entry, self, target, spare)?;
            if !reply.error().is_some_and(is_refusal) {
                return Ok(reply);
            }
            self.encode(entry, target);
        }
        let mut batch = Batch::default();
        self.push_to(&mut batch);
        target.run_alone(&self.name, &batch)
    }
}

/// Writes the keys of one source.
pub(crate) struct KeyWriter {
    mode: ImportMode,
    purpose: Purpose,
    outcomes: Outcomes,
    consecutive_failures: u32,
    /// The largest payload that the target is known to take. A larger one is sent alone.
    pipelined_bytes_max: usize,
    /// The buffer for all large keys, because new memory costs more than filling it.
    pieces: Batch,
}

impl KeyWriter {
    pub(crate) fn new(mode: ImportMode, purpose: Purpose) -> KeyWriter {
        KeyWriter {
            mode,
            purpose,
            outcomes: Outcomes::default(),
            consecutive_failures: 0,
            pipelined_bytes_max: SAFE_PAYLOAD_BYTES,
            pieces: Batch::default(),
        }
    }

    pub(crate) fn mode(&self) -> ImportMode {
        self.mode
    }

    pub(crate) fn write(&mut self, db: u64, entry: &Entry, target: &mut Target) -> ToolResult<()> {
        if db != target.selected_db() {
            self.sync(target)?;
            target.select(db)?;
        }
        let mut key = Key::new(entry, self.mode);
        if key.is_replacing {
            // The replies of EXISTS add up to the number of replaced keys.
            target.push(key_slot(&key.name), &[b"EXISTS", &key.name])?;
        }
        if !pieces::is_needed_for(entry) {
            key.encode(entry, target);
            if key.payload.len() <= self.pipelined_bytes_max {
                target.push_key(key)?;
                return self.judge_replies(target);
            }
        }
        let reply = key.send_alone(entry, target, &mut self.pieces)?;
        self.judge(KeyReply { key, reply }, target)
    }

    /// Waits for the outcome of every key. Must precede a change of the database, because a reply can cause
    /// further commands.
    pub(crate) fn sync(&mut self, target: &mut Target) -> ToolResult<()> {
        target.sync()?;
        while !target.replies().keys.is_empty() {
            self.judge_replies(target)?;
            target.sync()?;
        }
        Ok(())
    }

    fn judge_replies(&mut self, target: &mut Target) -> ToolResult<()> {
        for reply in std::mem::take(&mut target.replies().keys) {
            self.judge(reply, target)?;
        }
        Ok(())
    }

    fn judge(&mut self, KeyReply { key, reply }: KeyReply, target: &mut Target) -> ToolResult<()> {
        // A key can expire before its blessing arrives.
        let Some(error) = reply.error().filter(|error| !(key.is_stored && *error == "ERR no such key"))
        else {
            return if key.is_stored { Ok(()) } else { self.on_restored(key, target) };
        };
        let error = &if key.is_stored {
            format!("{error} (it is copied, but not blessed)")
        } else {
            error.to_owned()
        };
        match error.split(' ').next() {
            Some("BUSYKEY") if self.mode == ImportMode::SkipExisting => {
                self.consecutive_failures = 0;
                self.outcomes.record_skipped(target.selected_db(), &key.name, key.collection);
                if self.purpose == Purpose::Undo && key.expiry_ms == 0 {
                    self.outcomes.skipped_without_ttl.push(KeyId::new(target.selected_db(), &key.name));
                }
                Ok(())
            }
            // The replication stream must not be applied to a missing key.
            Some("ERR" | "OOM" | "NOPERM") if self.mode != ImportMode::Follow => {
                self.record_failure(&target.describe_rejected_key(&key.name, error))
            }
            _ => Err(target.describe_rejected_key(&key.name, error)),
        }
    }

    fn on_restored(&mut self, key: Key, target: &mut Target) -> ToolResult<()> {
        self.consecutive_failures = 0;
        self.outcomes.restored += 1;
        self.pipelined_bytes_max = self.pipelined_bytes_max.max(key.payload_bytes.min(WINDOW_BYTES));
        key.field_ttls
            .iter()
            .try_for_each(|ttl| target.push(key_slot(&key.name), &ttl.command(&key.name)))?;
        if key.is_blessed { target.push_key(Key { is_stored: true, ..key }) } else { Ok(()) }
    }

    /// Prints `message`, which names a key that is not copied.
    ///
    /// # Errors
    /// Fails after too many failures in a row.
    pub(crate) fn record_failure(&mut self, message: &str) -> ToolResult<()> {
        warn(message);
        self.outcomes.failed += 1;
        self.consecutive_failures += 1;
        if self.consecutive_failures == MAX_CONSECUTIVE_FAILURES {
            return Err(format!("{MAX_CONSECUTIVE_FAILURES} keys in a row have failed. The last: {message}"));
        }
        Ok(())
    }

    pub(crate) fn finish(mut self, target: &mut Target) -> ToolResult<Outcomes> {
        self.sync(target)?;
        self.outcomes.replaced = target.replies().integer_sum;
        Ok(self.outcomes)
    }
}
