//! The interface of built-in types that Redis ships as modules, such as JSON. Generic code frees, copies,
//! measures, defragments, saves and loads these values through [`ModuleValue`] and [`ModuleType`] without
//! naming any type. A new type needs a module under `value`, one under `command`, and entries in
//! `value/mod.rs` and `command/mod.rs`.

use super::{Entry, Object, ValueType};
use aikv_collections::entry::Payload;
use aikv_sys::defrag::Defragger;

/// The operations that every value of a module type supports. Redis: `RedisModuleTypeMethods`.
pub(crate) trait ModuleValue {
    /// Returns a deep copy.
    fn duplicate(&self) -> Object;
    /// Returns the memory used in addition to the [`Object`] itself, in bytes. May be an estimate for very
    /// large values.
    fn memory_bytes(&self) -> usize;
    /// Returns true if the value has more than `threshold` elements to free.
    fn free_effort_exceeds(&self, threshold: usize) -> bool;
    /// Defragments part of the value, starting at `cursor` (initially 0). Returns the next cursor, or `None`
    /// when done.
    fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> Option<u64>;
    /// Emits the fields of the value's RDB encoding.
    fn save(&self, emit: &mut dyn FnMut(ModuleField<'_>));
    /// Returns a command that recreates the value under `key`, for AOF rewrites without an RDB preamble.
    fn rewrite_command(&self, key: &[u8]) -> Vec<Vec<u8>>;

    /// Returns the approximate size of the output of [`ModuleValue::save`]. If parts of the value are shared,
    /// this can be much more than its memory usage.
    fn saved_bytes(&self) -> usize;
}

/// One field in the RDB encoding of a module value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ModuleField<'a> {
    Signed(i64),
    Unsigned(u64),
    Float(f32),
    Double(f64),
    String(std::borrow::Cow<'a, [u8]>),
}

/// Describes a module type. Its name in RDB files is the name that `TYPE` reports.
pub(crate) struct ModuleType {
    pub kind: ValueType,
    /// The name and version of the Redis module that this type is compatible with. Clients check for them.
    pub module: (&'static str, u32),
    /// The encoding version that [`ModuleValue::save`] writes. Must fit in ten bits.
    pub version: u16,
    /// Builds a value from an encoding version and its fields. Returns `None` if they are invalid.
    pub load: fn(u16, &[ModuleField<'_>]) -> Option<Object>,
}

/// Returns the value of an entry that holds a module type, and `None` for other types.
pub(crate) fn module_value(entry: &Entry) -> Option<&dyn ModuleValue> {
    match entry.payload() {
        Payload::Object(object) => object.as_module_value(),
        _ => None,
    }
}
