//! Generates the bash and zsh completion scripts from the option table. A test checks that the files in
//! `packaging/` are up to date.

use super::docs::options;
use super::spec::OptionSpec;

/// Switches that are not configuration options, with their descriptions. Each takes a file.
const SWITCHES: [(&str, &str); 5] = [
    ("config", "configuration file"),
    ("check-config", "validate a configuration file"),
    ("check-rdb", "validate an RDB file"),
    ("check-aof", "validate an AOF"),
    ("restore", "restore a backup"),
];

/// Returns the possible values of an enum or boolean option, or an empty list for any other option.
fn choices(option: &OptionSpec) -> Vec<String> {
    let described = option.value(&crate::Config::default()).describe();
    let values: Vec<String> = match described.as_str() {
        "yes or no" => vec!["yes".to_owned(), "no".to_owned()],
        text => text.split(", ").map(str::to_owned).collect(),
    };
    let is_identifier =
        |value: &String| value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if values.len() > 1 && values.iter().all(is_identifier) { values } else { Vec::new() }
}

/// Returns the names under which `option` is completed, without the leading dashes.
fn names(option: &OptionSpec) -> impl Iterator<Item = &'static str> {
    option.flag.into_iter().chain([option.name]).take(if option.flag == Some(option.name) { 1 } else { 2 })
}

/// Returns the bash completion script.
pub fn bash() -> String {
    let switches: Vec<String> = SWITCHES.iter().map(|(name, _)| format!("--{name}")).collect();
    let mut out = format!(
        "# bash completion for aikv, generated from crates/aikv-config/src/options.rs\n_aikv() {{\n    \
         local cur=${{COMP_WORDS[COMP_CWORD]}} prev=${{COMP_WORDS[COMP_CWORD-1]}} words=\n    \
         case $prev in\n        {}) ;;\n",
        switches.join(" | ")
    );
    for option in options().filter(|option| !choices(option).is_empty()) {
        let flags: Vec<String> = names(option).map(|name| format!("--{name}")).collect();
        out.push_str(&format!("        {}) words='{}' ;;\n", flags.join(" | "), choices(option).join(" ")));
    }
    out.push_str(
        "        *) words='--help --version --fix --truncate-to-timestamp --rebalance --drain --dry-run",
    );
    out.push_str("\n            --backup --list-backups --import --to --keep --parts");
    let all = switches.into_iter().chain(options().flat_map(names).map(|name| format!("--{name}")));
    for flag in all {
        out.push_str(&format!("\n            {flag}"));
    }
    out.push_str(
        "' ;;\n    esac\n    if [ -n \"$words\" ] && [[ $prev != aikv || $cur == -* ]]; then\n        \
         COMPREPLY=($(compgen -W \"$words\" -- \"$cur\"))\n    else\n        \
         COMPREPLY=($(compgen -f -- \"$cur\"))\n    fi\n}\ncomplete -o filenames -F _aikv aikv\n",
    );
    out
}

/// Returns the zsh completion script. The first line of an option's description is its help text.
pub fn zsh() -> String {
    let mut out =
        "#compdef aikv\n# Generated from crates/aikv-config/src/options.rs\n_arguments \\\n".to_owned();
    for (name, about) in SWITCHES {
        out.push_str(&format!("  '--{name}[{about}]:file:_files' \\\n"));
    }
    for option in options() {
        let about = option.doc[0].trim().replace('\'', "").replace(['[', ']', ':'], " ");
        let values = match choices(option) {
            list if list.is_empty() => " ".to_owned(),
            list => format!("({})", list.join(" ")),
        };
        for name in names(option) {
            out.push_str(&format!("  '--{name}[{about}]:value:{values}' \\\n"));
        }
    }
    out.push_str("  '--backup[back up a server or cluster]:address: ' \\\n");
    out.push_str("  '--list-backups[list the backups in a location]:location:_files' \\\n");
    out.push_str("  '--to[the destination]:location:_files' \\\n  '--keep[backups to keep]:count: ' \\\n");
    out.push_str("  '--rebalance[spread the slots of a cluster evenly]:address: ' \\\n");
    out.push_str("  '*--drain[leave no slots on a primary]:node: ' \\\n  '--dry-run[print the moves]' \\\n");
    out.push_str("  '--fix[truncate at the last valid command]' \\\n  '--version[print the version]' \\\n");
    out.push_str("  '--help[print help]' \\\n  '1:configuration:_files'\n");
    out
}
