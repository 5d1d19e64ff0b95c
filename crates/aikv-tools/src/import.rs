//! `aikv import`: copies the data and users of files or running servers, and the options of a backup.

use crate::backup::catalog::Backup;
use crate::backup::settings::{Passwords, Settings};
use crate::command_line::{self, AccessOptions, SERVER_HELP, flag, option, text};
use crate::consent::{Consent, DRY_RUN_RESULT};
use crate::transfer::options::{ImportMode, ImportOptions, Part, Purpose, SourceName};
use crate::transfer::room::Eviction;
use crate::transfer::selection::Selection;
use crate::transfer::target::Target;
use crate::transfer::{CrossSlotWrites, Import, LiveSource};
use crate::{CommandResult, ToolResult, count, report};
use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::ffi::OsString;
use std::path::Path;

const SOURCE: AccessOptions = AccessOptions {
    heading: "Source",
    user: "from-user",
    password: "from-password",
    password_variable: "IMPORT_FROM_PASSWORD",
    uses_default_password: false,
    cacert: "from-cacert",
    cert: "from-cert",
    key: "from-key",
    client_addresses: "from-client-addresses",
};

const TARGET: AccessOptions = AccessOptions {
    heading: "Target",
    user: "to-user",
    password: "to-password",
    password_variable: "IMPORT_TO_PASSWORD",
    uses_default_password: true,
    cacert: "to-cacert",
    cert: "to-cert",
    key: "to-key",
    client_addresses: "to-client-addresses",
};

const AFTER_HELP: &str = "\
The connection options apply to both sides, unless a side has its own.
REDISCLI_AUTH and REDISCLI_AUTH_FILE apply only to the target.

Examples:
  aikv import dump.rdb --to localhost
  aikv import /backup/aikv --to localhost --match 'user:42:*' --prefix old:
  aikv import old.example:6379 --to db-1:6379 --follow --cutover";

pub(crate) fn command() -> Command {
    let sources = Arg::new("source").value_name("SOURCE").num_args(1..).required(true);
    let target = Arg::new("to").long("to").value_name("SERVER").required(true);
    let parts =
        Arg::new("parts").long("parts").value_name("LIST").value_delimiter(',').value_parser(parse_part);
    let passwords =
        Arg::new("passwords").long("passwords").value_name("CHOICE").value_parser(["keep", "restore"]);
    Command::new("import")
        .about("Migrate from Redis, or copy keys from other files and servers")
        .arg(sources.action(ArgAction::Append).value_parser(clap::value_parser!(OsString)).help(
            "A backup or its archive (- for standard input), an RDB file, a server, or any node of a cluster",
        ))
        .arg(target.help("The target server, or any node of the target cluster"))
        .arg(flag("follow").help("Keep applying the source's writes until Ctrl-C or SIGTERM"))
        .arg(
            flag("cutover")
                .requires("follow")
                .help("Once caught up, ask, pause the source's writes, and verify"),
        )
        .arg(Consent::yes_arg().requires("cutover"))
        .arg(
            flag("allow-cross-slot")
                .requires("cutover")
                .help("With --yes, cut over even if a sharded target will refuse some writes"),
        )
        .arg(without_follow(Consent::dry_run_arg()))
        .arg(without_follow(flag("replace")).help("Overwrite existing keys, functions and indexes"))
        .arg(
            flag("skip-existing")
                .conflicts_with_all(["follow", "cutover", "replace"])
                .help("Keep existing keys, functions and indexes"),
        )
        .args(selection_args().map(without_follow))
        .arg(
            flag("accept-loss")
                .help("Leave out the indexes, functions, rules and options that cannot be copied"),
        )
        .arg(flag("allow-eviction").help("Succeed although the target evicts keys"))
        .arg(
            without_follow(flag("allow-live-source"))
                .help("Only warn if a source that must be scanned evicts or takes writes"),
        )
        .arg(parts.default_value("data").help("The parts to copy: data,users,options"))
        .arg(
            passwords
                .help("With --parts users: keep the passwords of existing users, or restore the old ones"),
        )
        .args(command_line::connection_args())
        .args(SOURCE.args())
        .args(TARGET.args())
        .after_help(format!("{SERVER_HELP}\n{AFTER_HELP}"))
}

/// clap waives the need for `--follow` if an option conflicts with that, so `--cutover` is named too.
fn without_follow(arg: Arg) -> Arg {
    arg.conflicts_with_all(["follow", "cutover"])
}

fn selection_args() -> impl Iterator<Item = Arg> {
    let database = |name| option(name, "N").value_parser(clap::value_parser!(u64));
    let db = database("db").help("Copy only the keys and indexes of this database, and no functions");
    [db].into_iter().chain(Selection::args()).chain([
        database("to-db")
            .requires("db")
            .help("Put the keys of --db into this database, and copy no functions or indexes"),
        option("prefix", "TEXT")
            .value_parser(NonEmptyStringValueParser::new())
            .help("Put this text before each key's name, and copy no functions or indexes"),
    ])
}

fn parse_part(name: &str) -> Result<Part, &'static str> {
    match name {
        "data" => Ok(Part::Data),
        "users" => Ok(Part::Users),
        "options" => Ok(Part::Options),
        _ => Err("expected data, users or options"),
    }
}

fn parse_source(name: &OsString, matches: &ArgMatches) -> CommandResult<SourceName> {
    let text = name.to_string_lossy();
    let is_stored = aikv_sys::file::exists(Path::new(name)).unwrap_or(false)
        || text.contains('/')
        || text.ends_with(".rdb")
        || text == "-";
    if is_stored && !command_line::is_server_url(&text) {
        return Ok(SourceName::Stored(name.into()));
    }
    SOURCE.endpoint(&text, matches).map(SourceName::Server)
}

fn parse_options(matches: &ArgMatches) -> CommandResult<ImportOptions> {
    let mode = match (matches.get_flag("follow"), matches.get_flag("replace")) {
        (true, _) => ImportMode::Follow,
        (false, true) => ImportMode::Replace,
        (false, false) if matches.get_flag("skip-existing") => ImportMode::SkipExisting,
        (false, false) => ImportMode::Copy,
    };
    let passwords = match matches.get_one::<String>("passwords").map(String::as_str) {
        None => Passwords::Refuse,
        Some("keep") => Passwords::Keep,
        Some(_) => Passwords::Restore,
    };
    let sources = matches.get_many::<OsString>("source").into_iter().flatten();
    Ok(ImportOptions {
        sources: sources.map(|name| parse_source(name, matches)).collect::<CommandResult<_>>()?,
        target: TARGET.endpoint(text(matches, "to"), matches)?,
        passwords,
        mode,
        purpose: Purpose::Import,
        selection: Selection::parse(matches),
        eviction: Eviction::parse(matches),
        live_source: if matches.get_flag("allow-live-source") {
            LiveSource::Allow
        } else {
            LiveSource::Refuse
        },
        cutover: matches.get_flag("cutover").then(|| Consent::parse(matches)),
        cross_slot_writes: if matches.get_flag("allow-cross-slot") {
            CrossSlotWrites::Allow
        } else {
            CrossSlotWrites::Refuse
        },
        parts: matches.get_many("parts").into_iter().flatten().copied().collect(),
    })
}

/// Runs the import that the command line describes.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    Ok(import(parse_options(matches)?, Consent::parse(matches))?)
}

fn import(options: ImportOptions, consent: Consent) -> ToolResult<()> {
    let mut target = Target::discover(&options.target)?;
    let mut import = Import::open(options)?;
    let (endpoint, passwords) = (import.options.target.clone(), import.options.passwords);
    let settings = load_settings(&import.options, &import.backups)?;
    settings.iter().try_for_each(|settings| settings.check(&endpoint, passwords))?;
    if import.options.parts.contains(&Part::Data) {
        import.check(&mut target)?;
        if import.options.mode == ImportMode::Follow {
            import.follow(&mut target)?;
        } else if consent == Consent::DryRun {
            import.definitions.check_existing_indexes(&mut target, import.options.mode)?;
            let keys = import.count_selected_keys()?;
            require_match(&import.options, keys)?;
            report(&format!("Plan: copy {} to {}.", count(keys, "key"), endpoint.address));
        } else {
            let copied = import.copy(&mut target)?;
            require_match(&import.options, copied.outcomes.restored + copied.outcomes.existing())?;
            copied.report(&import.options);
        }
    }
    if consent == Consent::DryRun {
        report(DRY_RUN_RESULT);
        return Ok(());
    }
    settings.map_or(Ok(()), |settings| settings.apply(&endpoint, passwords, import.options.selection.loss))
}

/// A mistyped pattern must not look like a finished restore.
fn require_match(options: &ImportOptions, keys: u64) -> ToolResult<()> {
    if keys == 0 && options.selection.has_patterns() {
        return Err("Nothing was copied, because no key matches. Check --match and --db".to_owned());
    }
    Ok(())
}

/// Returns `None` if only the data is selected.
fn load_settings(options: &ImportOptions, backups: &[Backup]) -> ToolResult<Option<Settings>> {
    let mut settings: Option<Settings> = None;
    for part in &options.parts {
        // With `--follow`, the users would arrive only after the clients.
        if let (Part::Users, [SourceName::Server(source)]) = (part, &options.sources[..])
            && options.mode != ImportMode::Follow
        {
            settings.get_or_insert_default().load_users_of(source)?;
            continue;
        }
        match (part, backups) {
            (Part::Data, _) => {}
            (Part::Users, [Backup { users: Some(file), .. }]) => {
                settings.get_or_insert_default().load_users(file)?
            }
            (Part::Options, [Backup { options: Some(file), .. }]) => {
                settings.get_or_insert_default().load_options(file)?
            }
            (Part::Options, [Backup { users: Some(_), .. }]) => {
                return Err(
                    "The backup has no options, because its user could not read them. Leave options out of \
                     --parts"
                        .to_owned(),
                );
            }
            _ => {
                return Err("--parts users and options need exactly one backup of an AiKv server. Without \
                            --follow, the users can also come from one server"
                    .to_owned());
            }
        }
    }
    Ok(settings)
}
