//! Script and function flags, and the parser for the shebang (`#!`) line of scripts and libraries.

use crate::command::error::CmdError;
use crate::command::spec::Flags;
use aikv_sys::util::quote::split_args;

/// The flags that a script or function declares, such as `no-writes`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptFlags(u8);

impl ScriptFlags {
    /// The script does not write.
    pub const NO_WRITES: ScriptFlags = ScriptFlags(1 << 0);
    /// The script may run when used memory exceeds `maxmemory`.
    pub const ALLOW_OOM: ScriptFlags = ScriptFlags(1 << 1);
    /// The script may run on a stale replica.
    pub(crate) const ALLOW_STALE: ScriptFlags = ScriptFlags(1 << 2);
    /// The script must not run in cluster mode.
    pub const NO_CLUSTER: ScriptFlags = ScriptFlags(1 << 3);
    /// The script may access keys in different hash slots.
    pub const ALLOW_CROSS_SLOT: ScriptFlags = ScriptFlags(1 << 4);
    /// The script has no shebang. Each of its commands is checked individually, as before Redis 7.0.
    pub const UNDECLARED: ScriptFlags = ScriptFlags(1 << 7);

    /// Returns true if all flags in `other` are set.
    pub const fn has(self, other: ScriptFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the union of both sets.
    pub const fn with(self, other: ScriptFlags) -> ScriptFlags {
        ScriptFlags(self.0 | other.0)
    }

    /// Returns every combination of the flags that affect [`ScriptFlags::command_flags`], ordered by
    /// [`ScriptFlags::variant`].
    pub(crate) fn all_variants() -> impl Iterator<Item = ScriptFlags> {
        (0..1 << 3).map(ScriptFlags)
    }

    /// Returns the index of this combination in [`ScriptFlags::all_variants`].
    pub fn variant(self) -> usize {
        usize::from(self.0 & 0b111)
    }

    /// Returns the flag names in the order that FUNCTION LIST uses.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES.iter().filter(move |(flag, _)| self.has(*flag)).map(|(_, name)| *name)
    }

    /// Looks up a flag by its case-sensitive name, such as `no-writes`.
    pub fn by_name(name: &[u8]) -> Option<ScriptFlags> {
        NAMES.iter().find(|(_, known)| name == known.as_bytes()).map(|(flag, _)| *flag)
    }

    /// Returns the command flags that the server checks before it lets the script run. Declared script flags
    /// override the flags in the spec of the calling command, such as EVAL or FCALL.
    pub(crate) fn command_flags(self, spec_flags: Flags) -> Flags {
        if self.has(ScriptFlags::UNDECLARED) {
            return spec_flags;
        }
        let overridden = Flags::STALE | Flags::DENYOOM | Flags::WRITE | Flags::MAY_REPLICATE;
        let mut flags = Flags(spec_flags.0 & !overridden.0);
        let writes = !self.has(ScriptFlags::NO_WRITES);
        if writes {
            flags = flags | Flags::WRITE;
        }
        if writes && !self.has(ScriptFlags::ALLOW_OOM) {
            flags = flags | Flags::DENYOOM;
        }
        if self.has(ScriptFlags::ALLOW_STALE) {
            flags = flags | Flags::STALE;
        }
        flags
    }
}

const NAMES: [(ScriptFlags, &str); 5] = [
    (ScriptFlags::NO_WRITES, "no-writes"),
    (ScriptFlags::ALLOW_OOM, "allow-oom"),
    (ScriptFlags::ALLOW_STALE, "allow-stale"),
    (ScriptFlags::NO_CLUSTER, "no-cluster"),
    (ScriptFlags::ALLOW_CROSS_SLOT, "allow-cross-slot-keys"),
];

/// Returns an error that quotes a part of the script.
fn error_quoting(text: &str, quoted: &[u8]) -> CmdError {
    CmdError::text([text.as_bytes(), quoted].concat())
}

/// Parses the shebang of a script. Returns the flags and the length of the shebang line, excluding the
/// newline. The caller strips the shebang but keeps its newline, so that Lua's line numbers stay correct.
///
/// # Errors
/// Fails if the shebang is malformed, or names an unknown engine, option or flag.
pub fn parse_script_shebang(body: &[u8]) -> Result<(ScriptFlags, usize), CmdError> {
    if !body.starts_with(b"#!") {
        return Ok((ScriptFlags::UNDECLARED, 0));
    }
    let Some(len) = body.iter().position(|b| *b == b'\n') else {
        return Err(CmdError::new("ERR Invalid script shebang"));
    };
    let tokens = split_args(&body[..len]).unwrap_or_default();
    if has_line_break(&tokens) {
        return Err(CmdError::new("ERR Invalid symbols in script shebang"));
    }
    let Some((engine, options)) = tokens.split_first() else {
        return Err(CmdError::new("ERR Invalid engine in script shebang"));
    };
    if engine != b"#!lua" {
        return Err(error_quoting("ERR Unexpected engine in script shebang: ", engine));
    }
    let mut flags = ScriptFlags::default();
    for option in options {
        let Some(list) = option.strip_prefix(b"flags=") else {
            return Err(error_quoting("ERR Unknown lua shebang option: ", option));
        };
        for name in list.split(|b| *b == b',').filter(|_| !list.is_empty()) {
            let Some(flag) = ScriptFlags::by_name(name) else {
                return Err(error_quoting("ERR Unexpected flag in script shebang: ", name));
            };
            flags = flags.with(flag);
        }
    }
    Ok((flags, len))
}

fn has_line_break(tokens: &[Vec<u8>]) -> bool {
    tokens.iter().flatten().any(|byte| b"\r\n".contains(byte))
}

/// The metadata in the shebang of a function library.
#[derive(Debug, PartialEq, Eq)]
pub struct LibraryMetadata {
    /// The word after `#!`, not yet validated.
    pub engine: Vec<u8>,
    /// The value of `name=`, not yet validated.
    pub name: Vec<u8>,
    /// Length of the line in bytes, without the newline.
    pub len: usize,
}

/// Parses the shebang of a function library.
///
/// # Errors
/// Fails unless the first line is a shebang with exactly one option, `name=`.
pub fn parse_library_shebang(code: &[u8]) -> Result<LibraryMetadata, CmdError> {
    const INVALID: CmdError = CmdError::new("ERR Invalid library metadata");
    if !code.starts_with(b"#!") {
        return Err(CmdError::new("ERR Missing library metadata"));
    }
    let len = code.iter().position(|b| *b == b'\n').ok_or(INVALID)?;
    let tokens = split_args(&code[..len]).ok_or(INVALID)?;
    if has_line_break(&tokens) {
        return Err(CmdError::new("ERR Invalid symbols in library metadata"));
    }
    let (engine, options) = tokens.split_first().ok_or(INVALID)?;
    let mut name = None;
    for option in options {
        let is_name = option.get(..5).is_some_and(|prefix| prefix.eq_ignore_ascii_case(b"name="));
        if !is_name {
            return Err(error_quoting("ERR Invalid metadata value given: ", option));
        }
        if name.is_some() {
            return Err(CmdError::new("ERR Invalid metadata value, name argument was given multiple times"));
        }
        name = Some(option[5..].to_vec());
    }
    let name = name.ok_or(CmdError::new("ERR Library name was not given"))?;
    Ok(LibraryMetadata { engine: engine[2..].to_vec(), name, len })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text<T>(result: Result<T, CmdError>) -> String {
        let error = result.err().expect("parsing should fail");
        String::from_utf8_lossy(error.as_bytes()).into_owned()
    }

    #[test]
    fn script_shebang_is_parsed_or_rejected() {
        assert_eq!(parse_script_shebang(b"return 1"), Ok((ScriptFlags::UNDECLARED, 0)));
        assert_eq!(parse_script_shebang(b"#!lua\nreturn 1"), Ok((ScriptFlags::default(), 5)));
        assert_eq!(parse_script_shebang(b"#!lua flags=\n"), Ok((ScriptFlags::default(), 12)));
        let both = ScriptFlags::NO_WRITES.with(ScriptFlags::ALLOW_OOM);
        assert_eq!(parse_script_shebang(b"#!lua flags=no-writes,allow-oom\n"), Ok((both, 31)));
        assert_eq!(text(parse_script_shebang(b"#!lua")), "ERR Invalid script shebang");
        assert_eq!(
            text(parse_script_shebang(b"#!lua \"x\nreturn 1")),
            "ERR Invalid engine in script shebang"
        );
        assert_eq!(
            text(parse_script_shebang(b"#!not-lua\n")),
            "ERR Unexpected engine in script shebang: #!not-lua"
        );
        assert_eq!(text(parse_script_shebang(b"#!lua a=b\n")), "ERR Unknown lua shebang option: a=b");
        assert_eq!(
            text(parse_script_shebang(b"#!lua flags=x,\n")),
            "ERR Unexpected flag in script shebang: x"
        );
    }

    #[test]
    fn library_shebang_is_parsed_or_rejected() {
        let head = parse_library_shebang(b"#!lua name=\"lib\"\ncode").unwrap();
        assert_eq!((head.engine.as_slice(), head.name.as_slice(), head.len), (&b"lua"[..], &b"lib"[..], 16));
        assert_eq!(parse_library_shebang(b"#! name=a\n").unwrap().engine, b"");
        assert_eq!(text(parse_library_shebang(b"code")), "ERR Missing library metadata");
        assert_eq!(text(parse_library_shebang(b"#!lua")), "ERR Invalid library metadata");
        assert_eq!(text(parse_library_shebang(b"#!lua\n")), "ERR Library name was not given");
        assert_eq!(text(parse_library_shebang(b"#!lua a=b\n")), "ERR Invalid metadata value given: a=b");
        let error = text(parse_library_shebang(b"#!lua name=\"a\\r\"\n"));
        assert_eq!(error, "ERR Invalid symbols in library metadata");
    }

    #[test]
    fn declared_flags_override_spec_flags() {
        let spec_flags = Flags::STALE | Flags::MAY_REPLICATE | Flags::NOSCRIPT;
        assert_eq!(ScriptFlags::UNDECLARED.command_flags(spec_flags), spec_flags);
        let defaults = Flags::WRITE | Flags::DENYOOM | Flags::NOSCRIPT;
        assert_eq!(ScriptFlags::default().command_flags(spec_flags), defaults);
        assert_eq!(ScriptFlags::NO_WRITES.command_flags(spec_flags), Flags::NOSCRIPT);
        let stale = ScriptFlags::ALLOW_OOM.with(ScriptFlags::ALLOW_STALE);
        assert_eq!(stale.command_flags(spec_flags), Flags::WRITE | Flags::STALE | Flags::NOSCRIPT);
    }
}
