//! The file formats of the spelling dictionaries. An RDB file stores the dictionaries after the keys, as
//! module data of RediSearch's type `scdtype00`.

use crate::value::module_type::{FieldReader, ModuleField, read_terminated, terminated};
use aikv_search::spelling::Dictionaries;

/// The module type under which RediSearch saves its dictionaries.
pub const TYPE_NAME: &str = "scdtype00";
/// The encoding version of that module type.
pub const VERSION: u16 = 1;
/// Limits the size of a command in a rewritten AOF.
const WORDS_PER_COMMAND: usize = 64;

/// Emits the fields of the module data.
pub fn save(dictionaries: &Dictionaries, emit: &mut dyn FnMut(ModuleField<'_>)) {
    emit(ModuleField::Unsigned(dictionaries.iter().len() as u64));
    for (name, words) in dictionaries.iter() {
        emit(terminated(name));
        emit(ModuleField::Unsigned(words.len() as u64));
        for word in words {
            emit(terminated(word));
            // The format stores a weight after each word. The weight is always 1.
            emit(ModuleField::Double(1.0));
        }
    }
}

/// Reads the output of [`save`]. Returns `None` if the fields are invalid.
pub fn load(input: &mut dyn FieldReader) -> Option<Dictionaries> {
    let mut dictionaries = Dictionaries::default();
    for _ in 0..input.unsigned()? {
        let name = read_terminated(input)?;
        let mut words = Vec::new();
        for _ in 0..input.unsigned()? {
            words.push(read_terminated(input)?);
            input.double()?;
        }
        dictionaries.add(&name, words.iter().map(Vec::as_slice));
    }
    Some(dictionaries)
}

/// Returns the commands that recreate the dictionaries, for an AOF without an RDB preamble.
pub fn rewrite_commands(dictionaries: &Dictionaries) -> Vec<Vec<Vec<u8>>> {
    let mut commands = Vec::new();
    for (name, words) in dictionaries.iter() {
        let mut words = words.iter().cloned();
        while words.len() > 0 {
            let mut command = vec![b"FT.DICTADD".to_vec(), name.to_vec()];
            command.extend(words.by_ref().take(WORDS_PER_COMMAND));
            commands.push(command);
        }
    }
    commands
}
