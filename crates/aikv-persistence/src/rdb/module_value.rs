//! RDB encoding of module type values (`RDB_TYPE_MODULE_2`): a module type ID followed by fields that each
//! start with an opcode. The opcodes make it possible to skip values of unknown types.

use super::RdbErrorKind;
use super::format::{module, opcode};
use super::input::{RdbInput, RdbResult};
use super::output::RdbOutput;
use aikv_collections::entry::NewPayload;
use aikv_db::value::module_type::{FieldReader, ModuleField, ModuleType};
use aikv_db::value::{Entry, MODULE_TYPES, NewKey, module_type};
use std::io::{Read, Write};

/// Number of low bits of a module type ID that hold the encoding version.
const VERSION_BITS: u32 = 10;

/// Writes the value of an entry that holds a module type.
pub(super) fn write_value<W: Write>(out: &mut RdbOutput<W>, entry: &Entry) {
    let value = module_type::module_value(entry).expect("a type without its own RDB type is a module type");
    out.length(module_id(value.module_type().name, value.encoding_version()));
    write_fields(out, |emit| value.save(entry.key(), emit));
}

/// Whether module data that belongs to no key is stored before or after the keys.
#[derive(Clone, Copy)]
pub(super) enum AuxPosition {
    BeforeKeys = 1,
    AfterKeys = 2,
}

/// Writes module data that belongs to no key.
pub(super) fn write_aux<W: Write>(
    out: &mut RdbOutput<W>,
    id: u64,
    position: AuxPosition,
    save: impl FnOnce(&mut dyn FnMut(ModuleField<'_>)),
) {
    out.byte(opcode::MODULE_AUX);
    out.length(id);
    out.length(module::UNSIGNED);
    out.length(position as u64);
    write_fields(out, save);
}

/// Writes the fields that `save` emits, and the end marker.
fn write_fields<W: Write>(out: &mut RdbOutput<W>, save: impl FnOnce(&mut dyn FnMut(ModuleField<'_>))) {
    save(&mut |field| match field {
        ModuleField::Signed(n) => {
            out.length(module::SIGNED);
            out.length(n as u64);
        }
        ModuleField::Unsigned(n) => {
            out.length(module::UNSIGNED);
            out.length(n);
        }
        ModuleField::Float(n) => {
            out.length(module::FLOAT);
            out.bytes(&n.to_le_bytes());
        }
        ModuleField::Double(n) => {
            out.length(module::DOUBLE);
            out.fixed64(n.to_bits());
        }
        ModuleField::String(bytes) => {
            out.length(module::STRING);
            out.string(&bytes);
        }
        ModuleField::PagedString(bytes) => {
            out.length(module::STRING);
            out.paged_string(bytes);
        }
    });
    out.length(module::END);
}

/// Returns the module type with this ID, or `None` if AiKv does not implement it.
pub(super) fn find(id: u64) -> Option<&'static ModuleType> {
    let name = module_name(id);
    MODULE_TYPES.iter().copied().find(|module_type| module_type.name == name)
}

/// Reads a value of the module type with this ID.
pub(super) fn read<R: Read>(input: &mut RdbInput<R>, id: u64, new_key: NewKey<'_>) -> RdbResult<Entry> {
    let Some(module_type) = find(id) else {
        let text = format!("Unknown module type '{}'", module_name(id));
        return Err(input.error(RdbErrorKind::Rejected(text)));
    };
    let version = encoding_version(id);
    if version > module_type.newest_version {
        let text = super::unsupported::describe_encoding(module_type.name, version);
        return Err(input.error(RdbErrorKind::Rejected(text)));
    }
    let mut fields = FieldInput { input, end: None };
    let value = (module_type.load)(version, &mut fields).filter(|_| fields.next_field().is_none());
    // The loader of this encoding stops early at another cell size.
    let is_unread = fields.end.transpose()?.is_none();
    if is_unread && module_type.kind == aikv_db::value::ValueType::CountMinSketch && version > 0 {
        return Err(input.error(RdbErrorKind::Rejected(super::unsupported::describe_cell_size())));
    }
    let value = value.ok_or_else(|| {
        let name = module_type.name;
        input.error(RdbErrorKind::Corrupt(
            format!("Invalid value of module type {name}, encoding version {version}").into(),
        ))
    })?;
    Ok(new_key.entry(module_type.kind, NewPayload::Object(Box::new(value))))
}

/// Reads module data up to and including the end marker. Returns `None` if `load` rejects the fields or
/// leaves some of them unread.
pub(super) fn read_aux<R: Read, T>(
    input: &mut RdbInput<R>,
    load: impl FnOnce(&mut dyn FieldReader) -> Option<T>,
) -> RdbResult<Option<T>> {
    let mut fields = FieldInput { input, end: None };
    let value = load(&mut fields);
    let unread = std::iter::from_fn(|| fields.next_field()).count();
    fields.end.transpose()?;
    Ok(value.filter(|_| unread == 0))
}

pub(super) fn encoding_version(id: u64) -> u16 {
    id as u16 & ((1 << VERSION_BITS) - 1)
}

/// Passes the fields of one value to its loader.
struct FieldInput<'a, R: Read> {
    input: &'a mut RdbInput<R>,
    /// Set after the end marker or an error.
    end: Option<RdbResult<()>>,
}

impl<R: Read> FieldReader for FieldInput<'_, R> {
    fn next_field(&mut self) -> Option<ModuleField<'static>> {
        if self.end.is_some() {
            return None;
        }
        match read_field(self.input) {
            Ok(Some(field)) => return Some(field),
            end => self.end = Some(end.map(drop)),
        }
        None
    }
}

/// Reads the next field of a value. Returns `None` at the end marker.
fn read_field<R: Read>(input: &mut RdbInput<R>) -> RdbResult<Option<ModuleField<'static>>> {
    Ok(Some(match input.length()? {
        module::END => return Ok(None),
        module::SIGNED => ModuleField::Signed(input.length()? as i64),
        module::UNSIGNED => ModuleField::Unsigned(input.length()?),
        module::FLOAT => ModuleField::Float(f32::from_le_bytes(input.array()?)),
        module::DOUBLE => ModuleField::Double(f64::from_bits(input.fixed64()?)),
        module::STRING => ModuleField::String(input.string()?.bytes().into_owned().into()),
        unknown => return Err(input.error(RdbErrorKind::unknown("module opcode", unknown))),
    }))
}

/// Skips module data up to and including the end marker.
pub(super) fn skip<R: Read>(input: &mut RdbInput<R>) -> RdbResult<()> {
    loop {
        match input.length()? {
            module::END => return Ok(()),
            module::SIGNED | module::UNSIGNED => input.length().map(|n| input.probe_number(n as i64))?,
            module::FLOAT => drop(input.take(4)?),
            module::DOUBLE => input.fixed64().map(|bits| input.probe_number(f64::from_bits(bits)))?,
            module::STRING => input.skip_string()?,
            unknown => return Err(input.error(RdbErrorKind::unknown("module opcode", unknown))),
        }
    }
}

const NAME_CHARSET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// Decodes the type name from a module type ID: nine characters of six bits each, above the version bits.
pub(super) fn module_name(id: u64) -> String {
    let char_at = |i: u32| NAME_CHARSET[(id >> (VERSION_BITS + 6 * (8 - i)) & 63) as usize];
    (0..9).map(|i| char::from(char_at(i))).collect()
}

/// Encodes a type name and an encoding version as a module type ID.
pub(super) fn module_id(name: &str, version: u16) -> u64 {
    let index_of = |ch| NAME_CHARSET.iter().position(|other| *other == ch).unwrap_or(0) as u64;
    name.bytes().fold(0, |id, ch| id << 6 | index_of(ch)) << VERSION_BITS | u64::from(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_id_round_trips_type_name() {
        for name in ["ReJSON-RL", "MBbloom--", "A23456789"] {
            assert_eq!(module_name(module_id(name, 3)), name);
        }
    }
}
