//! Generates `config.toml` and `docs/config.md` from the option table. A test checks that the committed files
//! are up to date.

use super::rewrite::value;
use super::spec::{HIDDEN, IMMUTABLE, OptionSpec, PROTECTED, Section};
use super::{Config, OPTIONS};

/// Options that the shipped `config.toml` overrides: name, TOML value and explanation.
const SHIPPED: &[(&str, &str, &str)] = &[
    ("bind", "[\"127.0.0.1\", \"-::1\"]", "Local connections only; use \"0.0.0.0\" for remote clients."),
    ("storage-engine", "\"aidb\"", "Persist data to disk so that it survives a restart."),
    ("metrics-port", "9121", "The dashboard is at http://127.0.0.1:9121/."),
];

/// Additional overrides in the Debian package's `config.toml`.
const PACKAGED: &[(&str, &str, &str)] = &[
    (
        "dir",
        "\"/var/lib/aikv\"",
        "The systemd unit allows writes only here; to use another directory, see docs/deployment.md.",
    ),
    ("logfile", "\"/var/log/aikv/aikv.log\"", "Rotated by logrotate."),
];

const TOML_HEADER: &str = "\
# AiKv configuration. Every option is listed with its default value; uncomment a line to change it.
# Sizes accept a unit: \"100mb\" (1024 * 1024) or \"100m\" (1000 * 1000). Options that take several values
# can be written as arrays. Options can also be set on the command line (--maxmemory 1gb), in redis.conf
# syntax, and in most cases with CONFIG SET. This file is generated from src/config/options.rs.
";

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

fn options_of(section: Section) -> impl Iterator<Item = &'static OptionSpec> {
    OPTIONS.iter().filter(move |option| option.section == section && !option.has(HIDDEN))
}

/// Returns all options that are not hidden.
pub(super) fn options() -> impl Iterator<Item = &'static OptionSpec> {
    OPTIONS.iter().filter(|option| !option.has(HIDDEN))
}

/// Returns the contents of the shipped `config.toml`.
pub fn config_toml() -> String {
    toml_with(SHIPPED)
}

/// Returns the contents of the Debian package's `/etc/aikv/config.toml`.
pub fn package_toml() -> String {
    toml_with(&[SHIPPED, PACKAGED].concat())
}

fn toml_with(shipped: &[(&str, &str, &str)]) -> String {
    let default = Config::default();
    let mut out = TOML_HEADER.to_owned();
    for (section, name, about) in Section::ALL {
        out.push_str(&format!("\n# {about}\n[{name}]\n"));
        for option in options_of(*section) {
            out.push('\n');
            for line in option.doc {
                out.push_str(&format!("#{line}\n"));
            }
            out.push_str(&format!("# Values: {}.{}\n", (option.describe)(), ignored_note(option)));
            if let Some((_, text, reason)) = shipped.iter().find(|(name, ..)| *name == option.name) {
                out.push_str(&format!("# {reason}\n{} = {text}\n", option.toml_key()));
            } else {
                let value = value((option.literal)(&default));
                out.push_str(&format!("# {} = {value}\n", option.toml_key()));
            }
        }
    }
    out
}

fn ignored_note(option: &OptionSpec) -> String {
    option.note.map_or_else(String::new, |note| format!(" Accepted but ignored: {note}."))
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
            if let Some(note) = option.note {
                out.push_str(&format!("- Accepted but ignored: {note}\n"));
            }
        }
    }
    out
}
