//! Generates `docs/reference/config.md` from the option table. A test checks that the file is up to date.

use super::environment::variable_name;
use super::rewrite::value;
use super::spec::{HIDDEN, IMMUTABLE, OptionSpec, PROTECTED, SENSITIVE, Section};
use super::{Config, Defaults, OPTIONS};

const MARKDOWN_HEADER: &str = "\
# Configuration

You can set an option in five ways:

- In `config.toml`, under its section: `maxmemory = \"1gb\"` in `[memory]`.
- In a file in redis.conf syntax: `maxmemory 1gb`.
- In an [environment variable](#environment-variables), which overrides the file: `AIKV_MAXMEMORY=1gb`.
- On the command line, which overrides both: `aikv --maxmemory 1gb`.
- At runtime, unless the option is marked *Startup only*: `CONFIG SET maxmemory 1gb`. `CONFIG REWRITE` saves
  such changes to the configuration file.

An option's [scope](../guides/high-availability.md#administration) decides what `CONFIG SET` does on the \
service port.

If no file is given, AiKv reads `./config.toml` if it exists, except under the name of Redis or Valkey.

Keys in `config.toml` can be written with `_` or `-`, and options that take several values can be arrays.
The `[security]` section also accepts `users = [\"name rules\", ...]` (ACL users), `roles` in that form, and
`rename_command = { old = \"new\" }`. In redis.conf syntax, use `user`, `role` and `rename-command`;
`include` is supported as well. If two files declare the same user or role, the later declaration wins.

Relative paths of the log file, the ACL file and the TLS files are resolved against the data directory, as in
Redis. If `data_dir` contains `{port}`, they are resolved against the startup directory instead. A path that
starts with `~` is an error, unless that directory exists.

Configurations, ACL files and PEM files may have a byte order mark, and with one they may be in UTF-16.
`CONFIG REWRITE` and `ACL SAVE` write no mark.

This page is generated from `options.rs`, `options/links.rs` and `ignored.rs` in `crates/aikv-config/src`.

## Defaults

AiKv's own defaults are safe. A server that replaces Redis keeps Redis' defaults, with their speed and their
risks. That is a server started as `redis-server` or `valkey-server`, or with a file or standard input in
redis.conf syntax. An option that you set wins in both cases. This page names Redis' default where it differs.

## Environment variables

The variable for an option is `AIKV_` followed by its name or an alias in uppercase, with `_` for `-`.
Values are written as in redis.conf, without quotes around the whole value.

| Example | Effect |
|---|---|
| `AIKV_SAVE='900 1 60 1000'` | Sets `save`, overriding the file |
| `AIKV_DEFAULT_METRICS_PORT=8379` | Sets `metrics-port` unless the file does, for container images |
| `AIKV_REQUIREPASS_FILE=/run/secrets/aikv` | Reads a secret from a file, without its final line break |

- `CONFIG REWRITE` never saves a value that came from a variable or a secret file. It does save another
  value that you set with `CONFIG SET`, but the variable overrides that value again at the next start.
- `AIKV_REQUIREPASS` also replaces the passwords that any file declares for the default user. In HA mode,
  it replaces those that were set on the service port before the node started.
- An empty variable for a secret or a size is ignored with a warning.
- If the default user would have no password, the server refuses to start with an empty `AIKV_REQUIREPASS` or
  `AIKV_REQUIREPASS_FILE`, or with an unknown `AIKV_` variable that has `PASS` in its name.
- `AIKV_DEFAULT_METRICS_HOST` applies only if `bind` has a wildcard address, as it does by default.
- An empty or unreadable secret file is an error. A byte order mark, UTF-16, or white space at an end stays
  part of the secret, and causes a warning.
- Variables that name no option are ignored, and so are the `tcp://...` values that Kubernetes sets for each
  Service. The server warns if a name resembles an option.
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
pub fn options() -> impl Iterator<Item = &'static OptionSpec> {
    OPTIONS.iter().filter(|option| !option.has(HIDDEN))
}

/// Returns the possible values of an enum or boolean option, or an empty list for any other option.
pub fn choices(option: &OptionSpec) -> Vec<String> {
    let described = option.value(&Config::default()).describe();
    let values: Vec<String> = match described.as_str() {
        "yes or no" => vec!["yes".to_owned(), "no".to_owned()],
        text => text.split(", ").map(str::to_owned).collect(),
    };
    let is_identifier =
        |value: &String| value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if values.len() > 1 && values.iter().all(is_identifier) { values } else { Vec::new() }
}

/// Returns the contents of `docs/reference/config.md`.
pub fn config_markdown() -> String {
    let [default, redis] = [Defaults::Aikv, Defaults::Redis].map(Config::with_defaults);
    let mut out = MARKDOWN_HEADER.to_owned();
    for (section, name, about) in Section::ALL {
        out.push_str(&format!("\n## `[{name}]`: {about}\n"));
        for option in options_of(*section) {
            out.push_str(&format!("\n### `{}`\n\n", option.name));
            for line in option.doc {
                out.push_str(&format!("{}\n", line.trim_start()));
            }
            let [own, of_redis] = [&default, &redis].map(|config| value(option.value(config).literal()));
            out.push_str(&format!("\n- TOML: `{} = {own}` (the default)\n", option.toml_key()));
            if !(option.is_equal)(&default, &redis) {
                out.push_str(&format!("- With [Redis' defaults](#defaults): `{of_redis}`\n"));
            }
            out.push_str(&format!("- Values: {}\n", option.value(&default).describe()));
            let variable = variable_name(option);
            let from_file =
                if option.has(SENSITIVE) { format!(" or `{variable}_FILE`") } else { String::new() };
            out.push_str(&format!("- Environment: `{variable}`{from_file}\n"));
            if option.has(IMMUTABLE) {
                out.push_str("- Startup only\n");
            } else {
                out.push_str(&format!("- Scope: {}\n", option.scope.name()));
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
        let (section, value) = (option.section.name(), value(option.value(default).literal()));
        Some(format!("| {} | `[{section}]` | `{value}` | {} |\n", names.join(", "), option.note?))
    };
    let mut rows: Vec<String> = OPTIONS.iter().filter_map(row).collect();
    rows.sort();
    IGNORED_HEADER.to_owned() + &rows.concat()
}
