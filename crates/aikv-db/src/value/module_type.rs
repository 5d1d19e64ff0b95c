//! The interface of built-in types that Redis ships as modules, such as JSON. Generic code frees, copies,
//! measures, defragments, saves and loads these values through [`ModuleValue`] and [`ModuleType`] without
//! naming any type. A new type needs one Rust module under `value` and another in `aikv-commands`, and must
//! be listed in `value/mod.rs` and in that crate's `COMMAND_GROUPS`.

use super::{Entry, Object, ValueType};
use aikv_collections::entry::{NewPayload, Payload, PayloadMut};
use aikv_collections::shared::PagedBytes;
use aikv_sys::defrag::Defragger;
use std::any::Any;
use std::borrow::Cow;

/// The operations that every value of a module type supports. Redis: `RedisModuleTypeMethods`.
///
/// The snapshot thread calls [`ModuleValue::save`] while the main thread may read the value.
pub trait ModuleValue: Any + Send + Sync {
    /// Returns the descriptor that all values of this type share.
    fn module_type(&self) -> &'static ModuleType;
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
    /// Returns the encoding version that [`ModuleValue::save`] writes. It must fit in ten bits.
    fn encoding_version(&self) -> u16;
    /// Emits the fields of the value's RDB encoding. Some encodings contain the name of the key.
    fn save(&self, key: &[u8], emit: &mut dyn FnMut(ModuleField<'_>));
    /// Returns the approximate size of the output of [`ModuleValue::save`]. If parts of the value are shared,
    /// this can be much more than its memory usage.
    fn saved_bytes(&self) -> usize;

    /// See `value::share_object`. A type that can be large must not copy its contents.
    fn share(&self) -> Object {
        self.duplicate()
    }

    /// Returns the number of elements, or `None` if the type is not a collection.
    fn element_count(&self) -> Option<usize> {
        None
    }

    /// Emits commands that recreate the value under `key`, for AOF rewrites without an RDB preamble. If no
    /// command is emitted, the rewrite uses `RESTORE`.
    fn rewrite(&self, _key: &[u8], _emit: &mut dyn FnMut(&[&[u8]])) {}

    /// Emits the contents for `DEBUG DIGEST`. Equal values must emit equal bytes, even after a reload.
    fn digest(&self, emit: &mut dyn FnMut(&[u8])) {
        self.save(b"", &mut |field| match field {
            ModuleField::Signed(n) => emit(&n.to_le_bytes()),
            ModuleField::Unsigned(n) => emit(&n.to_le_bytes()),
            ModuleField::Float(n) => emit(&n.to_le_bytes()),
            ModuleField::Double(n) => emit(&n.to_le_bytes()),
            ModuleField::String(bytes) => emit(&bytes),
            ModuleField::PagedString(bytes) => {
                for page in bytes.pages() {
                    emit(page);
                }
            }
        });
    }
}

/// One field in the RDB encoding of a module value.
#[derive(Clone, Debug, PartialEq)]
pub enum ModuleField<'a> {
    /// Redis: `RedisModule_SaveSigned`.
    Signed(i64),
    /// Redis: `RedisModule_SaveUnsigned`.
    Unsigned(u64),
    /// Redis: `RedisModule_SaveFloat`.
    Float(f32),
    /// Redis: `RedisModule_SaveDouble`.
    Double(f64),
    /// Redis: `RedisModule_SaveStringBuffer`.
    String(Cow<'a, [u8]>),
    /// Is saved like a [`ModuleField::String`], and is read back as one.
    PagedString(&'a PagedBytes),
}

/// Reads the fields of a module value one at a time, so that loading needs no second copy of a large value.
///
/// Each method returns `None` if no field is left, if reading fails, or if the field has a different type
/// than the method expects.
pub trait FieldReader {
    /// Reads a field of any type.
    fn next_field(&mut self) -> Option<ModuleField<'static>>;

    /// Reads an integer. Redis writes signed numbers with the unsigned opcode, so both opcodes are accepted.
    fn unsigned(&mut self) -> Option<u64> {
        match self.next_field()? {
            ModuleField::Unsigned(n) => Some(n),
            ModuleField::Signed(n) => Some(n as u64),
            _ => None,
        }
    }

    /// Reads a [`ModuleField::Double`].
    fn double(&mut self) -> Option<f64> {
        let ModuleField::Double(n) = self.next_field()? else { return None };
        Some(n)
    }

    /// Reads a [`ModuleField::String`].
    fn string(&mut self) -> Option<Vec<u8>> {
        let ModuleField::String(bytes) = self.next_field()? else { return None };
        Some(bytes.into_owned())
    }
}

/// Reads a string that RediSearch saved with a terminating NUL byte.
pub(crate) fn read_terminated(input: &mut dyn FieldReader) -> Option<Vec<u8>> {
    let mut bytes = input.string()?;
    (bytes.pop()? == 0).then_some(bytes)
}

/// Returns the field that [`read_terminated`] reads.
pub(crate) fn terminated(bytes: &[u8]) -> ModuleField<'static> {
    ModuleField::String([bytes, b"\0"].concat().into())
}

/// Describes a module type.
pub struct ModuleType {
    /// The data type of the values.
    pub kind: ValueType,
    /// The name that `TYPE` reports. RDB files store it too, so it has exactly nine characters.
    pub name: &'static str,
    /// The highest encoding version that `load` knows. A higher one comes from a newer server.
    pub newest_version: u16,
    /// Builds a value, given the encoding version and a reader of the value's fields. Returns `None` if the
    /// version or the fields are invalid.
    pub load: fn(u16, &mut dyn FieldReader) -> Option<Object>,
}

/// A Redis module whose commands are built in. Clients check for its name and version.
pub struct Module {
    /// The name in MODULE LIST.
    pub name: &'static str,
    /// The version in MODULE LIST, such as 20803 for 2.8.3.
    pub version: u32,
    /// The `Spec::group` values of its commands.
    pub command_groups: &'static [&'static str],
}

/// Returns the value of an entry that holds a module type, and `None` for other types.
pub fn module_value(entry: &Entry) -> Option<&dyn ModuleValue> {
    match entry.payload() {
        Payload::Object(object) => object.as_module_value(),
        _ => None,
    }
}

/// Returns the value of an entry if it is a `T`.
#[inline]
pub fn view<T: ModuleValue>(entry: &Entry) -> Option<&T> {
    let Some(Object::Module(value)) = entry.object() else { return None };
    (&**value as &dyn Any).downcast_ref()
}

/// Mutable version of [`view`].
#[inline]
pub fn view_mut<T: ModuleValue>(entry: &mut Entry) -> Option<&mut T> {
    let PayloadMut::Object(Object::Module(value)) = entry.payload_mut() else { return None };
    (&mut **value as &mut dyn Any).downcast_mut()
}

/// Returns the payload for storing `value` under a key.
pub fn payload(value: impl ModuleValue) -> NewPayload<'static, Object> {
    NewPayload::Object(Box::new(Object::Module(Box::new(value))))
}
