//! Replaces the crate `protobuf-build` in the build script of `raft-proto`, and has only what that script
//! calls. The original runs `protoc`, but bundles none for Apple silicon and rejects current versions.

use protobuf_codegen_pure::Codegen;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The generator's reader takes an unknown enum value for the first variant, so a message or an entry of an
/// unknown type would be processed as another type. `read_known_enum` fails instead.
const LENIENT_ENUM_READER: &str = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into";

/// The file that `raft-proto` includes.
const ROOT_MODULE: &str = "
pub mod eraftpb;

fn read_known_enum<E: protobuf::ProtobufEnum>(
    wire_type: protobuf::wire_format::WireType,
    input: &mut protobuf::CodedInputStream<'_>,
    field: &mut E,
    _field_number: u32,
    _unknown_fields: &mut protobuf::UnknownFields,
) -> protobuf::ProtobufResult<()> {
    if wire_type != protobuf::wire_format::WireTypeVarint {
        return Err(protobuf::rt::unexpected_wire_type(wire_type));
    }
    *field = input.read_enum()?;
    Ok(())
}
";

/// Compiles `eraftpb.proto` into `$OUT_DIR/protos`.
#[derive(Default)]
pub struct Builder(Codegen);

impl Builder {
    /// Creates a builder without input.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Sets the directory of `eraftpb.proto`.
    pub fn search_dir_for_protos(&mut self, dir: &str) -> &mut Builder {
        self.0.input(Path::new(dir).join("eraftpb.proto"));
        self
    }

    /// Adds directories in which to look for imports.
    pub fn includes(&mut self, dirs: &[String]) -> &mut Builder {
        self.0.includes(dirs);
        self
    }

    /// Does nothing, because the generator has the standard imports built in.
    pub fn include_google_protos(&mut self) -> &mut Builder {
        self
    }

    /// Writes the Rust files.
    ///
    /// # Panics
    /// Panics if the input is invalid, or a file cannot be written.
    pub fn generate(&mut self) {
        let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
        self.write_to(&out_dir.join("protos")).expect("generate the Raft message types");
    }

    fn write_to(&mut self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        self.0.out_dir(dir).run()?;
        let path = dir.join("eraftpb.rs");
        let code = fs::read_to_string(&path)?;
        fs::write(path, code.replace(LENIENT_ENUM_READER, "super::read_known_enum"))?;
        fs::write(dir.join("mod.rs"), ROOT_MODULE)
    }
}
