//! Generates `docs/config.md` from the option table. A test checks that the committed file is up to date.

use super::rewrite::value;
use super::spec::{HIDDEN, IMMUTABLE, OptionSpec, PROTECTED, Section};
use super::{Config, OPTIONS};

const MARKDOWN_HEADER: &str = "\
# Configuration

You can set an option in four ways:

- In `config.toml`, under its section: `maxmemory = \"1gb\"` in `[memory]`.
- In a file in redis.conf syntax: `maxmemory 1gb`.
- On the command line, which overrides the file: `aikv --maxmemory 1gb`.
- At runtime, unless the option is marked *Startup only*: `CONFIG SET maxmemory 1gb`. `CONFIG REWRITE` saves
  such changes to the configuration file.

If no file is given, AiKv reads `./config.toml` if it exists.

Keys in `config.toml` can be written with `_` or `-`, and options that take several values can be arrays.
The `[security]` section also accepts `users = [\"name rules\", ...]` (ACL users) and
`rename_command = { old = \"new\" }`. In redis.conf syntax, use the `user` and `rename-command` directives;
`include` is supported as well.

This page is generated from `src/config/options.rs`.
";

const IGNORED_HEADER: &str = "
## Ignored options

AiKv accepts these options of Redis and Valkey so that existing files and tools work, but they have no effect.
The server logs a warning at startup for each one that differs from its default.

| Option | Section | Default | Why it is ignored |
|---|---|---|---|
";

/// Returns the options of `section` that have an effect and are not hidden.
fn options_of(section: Section) -> impl Iterator<Item = &'static OptionSpec> {
    options().filter(move |option| option.section == section && option.note.is_none())
}

/// Returns all options that are not hidden.
pub(super) fn options() -> impl Iterator<Item = &'static OptionSpec> {
    OPTIONS.iter().filter(|option| !option.has(HIDDEN))
}

/// Returns the contents of `docs/config.md`.
pub fn config_markdown() -> String {
    let default = Config::default();
    let mut out = MARKDOWN_HEADER.to_owned();
    for (section, name, about) in Section::ALL {
        out.push_str(&format!("\n## `[{name}]`: {about}\n"));
        for option in options_of(*section) {
            out.push_str(&format!("\n### `{}`\n\n", option.name));
            for line in option.doc {
                out.push_str(&format!("{}\n", line.trim_start()));
            }
            let value = value((option.literal)(&default));
            out.push_str(&format!("\n- TOML: `{} = {value}` (the default)\n", option.toml_key()));
            out.push_str(&format!("- Values: {}\n", (option.describe)()));
            if option.has(IMMUTABLE) {
                out.push_str("- Startup only\n");
            }
            if option.has(PROTECTED) {
                out.push_str("- `CONFIG SET` requires `enable-protected-configs`\n");
            }
            let aliases: Vec<String> = option.names().skip(1).map(|alias| format!("`{alias}`")).collect();
            if !aliases.is_empty() {
                out.push_str(&format!("- Aliases: {}\n", aliases.join(", ")));
            }
            if let Some(flag) = option.flag {
                out.push_str(&format!("- Command line alias: `--{flag}`\n"));
            }
        }
    }
    out + &ignored_table(&default)
}

fn ignored_table(default: &Config) -> String {
    let row = |option: &OptionSpec| {
        let names: Vec<String> = option.names().map(|name| format!("`{name}`")).collect();
        let (section, value) = (option.section.name(), value((option.literal)(default)));
        Some(format!("| {} | `[{section}]` | `{value}` | {} |\n", names.join(", "), option.note?))
    };
    let mut rows: Vec<String> = OPTIONS.iter().filter_map(row).collect();
    rows.sort();
    IGNORED_HEADER.to_owned() + &rows.concat()
}
