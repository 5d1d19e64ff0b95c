//! `aikv restore --to`: returns a running server or cluster to a backup. Whatever can be checked is checked
//! before the first deletion.

use crate::command_line::{self, Endpoint, flag, option};
use crate::connection::{Connection, is_refusal};
use crate::consent::{Consent, DRY_RUN_RESULT};
use crate::interrupt::Interrupts;
use crate::layout::Info;
use crate::transfer::options::{ImportMode, ImportOptions};
use crate::transfer::room::Eviction;
use crate::transfer::selection::Selection;
use crate::transfer::source::{Definitions, Source};
use crate::transfer::target::Target;
use crate::transfer::{Import, room};
use crate::{CommandResult, Failure, ToolResult, backup, count, progress, report, server_options, warn};
use aikv_db::value::{Entry, ValueType, string};
use aikv_persistence::manager::kept::shell_word;
use aikv_persistence::rdb::{Compression, dump};
use aikv_sys::util::hash_slot::key_slot;
use clap::{Arg, ArgMatches};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

const FREE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Ten minutes. Another client can keep the target freeing values forever.
const MAX_FREE_POLLS: u32 = 12_000;

/// Returns `--to`, and the options that need it.
pub(crate) fn args() -> impl Iterator<Item = Arg> {
    let target = option("to", "SERVER").help("Replace the data of this running server or cluster");
    let others = [
        option("save-to", "LOCATION").help("First back up the current data to this directory or S3 location"),
        flag("no-save").conflicts_with("save-to").help("Delete the current data without a backup"),
        flag("allow-eviction").help("Succeed although the target evicts keys"),
        Consent::dry_run_arg(),
        Consent::yes_arg(),
    ];
    let others = others.into_iter().chain(command_line::connection_args()).map(|arg| arg.requires("to"));
    // clap waives a requirement that conflicts with a given option, so each of these needs the conflict.
    // Otherwise `--data-dir DIR --dry-run` would run a real restore.
    [target].into_iter().chain(others).map(|arg| arg.conflicts_with_all(["until", "data-dir", "config"]))
}

/// The destination, if any, for a backup of the target's current data.
enum Save<'a> {
    To(&'a str),
    /// `--no-save`.
    Discard,
    Undecided,
}

/// A summary of the target's data, for the plan.
struct Contents {
    keys: u64,
    /// Whether there are functions, search indexes or dictionaries.
    has_definitions: bool,
}

impl Contents {
    fn fetch(target: &mut Target, definitions: &Definitions) -> ToolResult<Contents> {
        let mut has_definitions = definitions.words_of(target)?.values().any(|words| !words.is_empty());
        for connection in target.connections()? {
            has_definitions |= !connection.call(&[b"FUNCTION", b"LIST"])?.into_strings().is_empty();
            has_definitions |= Info::fetch_search(connection)?.number("search_number_of_indexes") > 0;
        }
        Ok(Contents { keys: target.key_counts()?.keys, has_definitions })
    }

    fn is_empty(&self) -> bool {
        self.keys == 0 && !self.has_definitions
    }
}

impl Save<'_> {
    fn check(&self, contents: &Contents) -> ToolResult<()> {
        if matches!(self, Save::Undecided) && !contents.is_empty() {
            return Err(
                "The target has data. Add --save-to LOCATION to back it up first, or --no-save".to_owned()
            );
        }
        Ok(())
    }
}

pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let path = command_line::path(matches, "backup");
    let save = match matches.get_one::<String>("save-to") {
        Some(location) => Save::To(location),
        None if matches.get_flag("no-save") => Save::Discard,
        None => Save::Undecided,
    };
    if path == "-" || matches!(save, Save::To("-")) {
        return Err(Failure::Usage("With --to, a backup cannot be standard input or output".to_owned()));
    }
    // Ignoring the port in `--to localhost --port 6380` would flush the wrong server.
    if !server_options::command_line(matches)?.options.is_empty() {
        return Err(Failure::Usage("--to takes no server options. Name the target as HOST:PORT".to_owned()));
    }
    let endpoint = command_line::endpoint(command_line::text(matches, "to"), matches)?;
    let (consent, interrupts) = (Consent::parse(matches), Interrupts::watch()?);
    let mut target = Target::discover(&endpoint)?;
    // One forgotten writer must not stop the import halfway.
    let mode = ImportMode::Replace;
    let options =
        ImportOptions::for_stored(path.to_owned(), endpoint.clone(), mode, Selection::parse(matches));
    let mut import = Import::open(ImportOptions { eviction: Eviction::parse(matches), ..options })?;
    check_save_location(&save, &import)?;
    import.check(&mut target)?;
    room::check(&import.sources, &mut Target::discover(&endpoint)?, &import.options.selection)?;
    let mut target = Target::discover(&endpoint)?;
    check_permissions(&mut target, &import.definitions)?;
    let contents = Contents::fetch(&mut target, &import.definitions)?;
    print_plan(path, &import, &contents, &save)?;
    if target.is_cluster() && Definitions::dictionaries_of(&mut target)?.is_none() {
        warn("the target refuses FT._LIST DICTIONARIES, so it keeps any dictionary that the backup lacks");
    }
    consent.require(save.check(&contents))?;
    if consent == Consent::DryRun {
        report(DRY_RUN_RESULT);
        return Ok(());
    }
    consent.confirm(&format!("Replace all data of {}?", endpoint.address))?;
    Ok(replace_data(&import, &save, &interrupts)?)
}

/// A save to the backup's location would be the newest one there, which a repeated command would restore.
fn check_save_location(save: &Save<'_>, import: &Import) -> ToolResult<()> {
    let (Save::To(location), [backup]) = (save, &import.backups[..]) else { return Ok(()) };
    let resolve = |location: &str| Path::new(location).canonicalize().unwrap_or_else(|_| location.into());
    let (saved, restored) = (resolve(location), resolve(&backup.location));
    if saved.starts_with(&restored) || restored.parent() == Some(&saved) {
        return Err("--save-to needs another location than that of the backup".to_owned());
    }
    Ok(())
}

/// Runs a command and ignores an OOM error, because the flush is going to free the memory.
fn call_unless_full(connection: &mut Connection, args: &[&[u8]]) -> ToolResult<()> {
    match connection.try_call(args)?.error() {
        Some(error) if !error.starts_with("OOM") => {
            Err(format!("{} rejected {}: {error}", connection.address(), args[0].escape_ascii()))
        }
        _ => Ok(()),
    }
}

/// Tries the commands of the restore in ways that change nothing.
fn check_permissions(target: &mut Target, definitions: &Definitions) -> ToolResult<()> {
    let payload = dump::dump(
        &Entry::new(b"", ValueType::String as u8, string::text_payload(b"probe"), None),
        Compression::Off,
    );
    let first = aikv_sys::process::os_random_u64() / 2;
    let mut untried = target.owners();
    for key in (first..).map(|number| format!("aikv-restore-{number:x}").into_bytes()) {
        if untried.remove(&target.owner_of(key_slot(&key))) {
            let connection = target.connection_for(&key)?;
            connection.call(&[b"EXISTS", &key])?;
            // The key has expired when it arrives.
            call_unless_full(connection, &[b"RESTORE", &key, b"1", &payload, b"ABSTTL"])?;
        }
        if untried.is_empty() {
            break;
        }
    }
    let name = format!("aikv-restore-{first:x}");
    let delete_word: [&[u8]; 3] = [b"FT.DICTDEL", name.as_bytes(), b"?"];
    let mut invalid: Vec<&[&[u8]]> = vec![&[b"FLUSHALL", b"?", b"?"]];
    if target.is_cluster() && !definitions.words_of(target)?.is_empty() {
        invalid.push(&delete_word);
    }
    if definitions.libraries().next().is_some() {
        invalid.push(&[b"FUNCTION", b"LOAD", b"?"]);
    }
    if definitions.has_indexes() {
        invalid.push(&[b"FT.CREATE", b"?", b"?", b"?", b"?"]);
    }
    for connection in target.connections()? {
        // Another server might ignore the invalid arguments.
        if !Info::fetch(connection)?.is_aikv() {
            continue;
        }
        for args in &invalid {
            if let Some(error) = connection.try_call(args)?.error().filter(|error| is_refusal(error)) {
                return Err(format!(
                    "{} does not allow {}: {error}",
                    connection.address(),
                    args[0].escape_ascii()
                ));
            }
        }
    }
    Ok(())
}

fn print_plan(path: &Path, import: &Import, contents: &Contents, save: &Save<'_>) -> ToolResult<()> {
    let (endpoint, backup) = (&import.options.target, import.backups.first());
    let name = match backup {
        Some(backup) if import.extracted.is_empty() => backup.location.clone(),
        _ => path.display().to_string(),
    };
    let made = backup.and_then(|backup| backup.time).map(crate::replay::timeline::describe_age);
    let made = made.unwrap_or_else(|| "at an unknown time".to_owned());
    report("\nPlan: delete all keys, search indexes and functions of the target, and import the backup.");
    report(&format!("  Target: {}, with {}", endpoint.address, count(contents.keys, "key")));
    report(&format!("  Backup: {name}, with {}, made {made}", count(import.stored_keys, "unexpired key")));
    match save {
        _ if contents.is_empty() => report("The target is empty, so there is nothing to save."),
        Save::To(location) => report(&format!("The current data is first saved to {location}.")),
        Save::Discard => report("The current data is NOT saved."),
        Save::Undecided => {}
    }
    report("Stop the applications now, because the flush deletes their latest writes without a backup.");
    report("Users and options stay as they are.");
    let own_source = backup::source_of(endpoint)?;
    if let Some(other) = backup.map(|backup| &backup.source_id).filter(|source| **source != own_source) {
        warn(&format!("the backup has another source, '{other}', than the target, '{own_source}'"));
    }
    Ok(())
}

fn replace_data(import: &Import, save: &Save<'_>, interrupts: &Interrupts) -> ToolResult<()> {
    let endpoint = &import.options.target;
    let unchanged = |error| format!("{error}. Nothing was changed");
    // An empty target may have received data while the question was open.
    let contents = Contents::fetch(&mut Target::discover(endpoint)?, &import.definitions)?;
    save.check(&contents).map_err(unchanged)?;
    let next_step = match save {
        Save::To(location) if !contents.is_empty() => save_data(endpoint, location).map_err(unchanged)?,
        _ => "Remove the cause, and repeat the command with --no-save.".to_owned(),
    };
    // In the meantime, a scheduled backup with --keep may have deleted this one.
    import.sources.iter().try_for_each(Source::check_still_exists).map_err(unchanged)?;
    let mut target = Target::discover(endpoint).map_err(unchanged)?;
    let copied = interrupts.run(&format!("The restore is incomplete. {next_step}"), || {
        if !contents.is_empty() {
            delete_data(&mut target, &import.definitions)?;
        }
        import.copy(&mut target)
    })?;
    if copied.outcomes.replaced > 0 || copied.target_keys > copied.outcomes.restored {
        warn(
            "a client has written during the restore. Its writes just before the flush are in no backup, \
             but aikv undo can find them at the latest flush. For exactly the backup, stop that client, and \
             repeat",
        );
    }
    report(&copied.summary("Restored"));
    Ok(())
}

/// Returns the way back, which is also printed now, in case the process is killed.
fn save_data(endpoint: &Endpoint, location: &str) -> ToolResult<String> {
    progress("Saving the current data");
    let saved = backup::save(endpoint, location)?;
    let way_back = format!(
        "To go back to the saved data, run this with the same connection options.\n\
         It discards all later writes, unless you use --save-to instead of --no-save:\n    \
         aikv restore {} --to {} --no-save",
        shell_word(Path::new(&saved)),
        endpoint.address
    );
    report(&way_back);
    Ok(way_back)
}

fn delete_data(target: &mut Target, definitions: &Definitions) -> ToolResult<()> {
    progress("Deleting the current data");
    for connection in target.connections()? {
        connection.call(&[b"FUNCTION", b"FLUSH"])?;
        // A library that the target cannot compile shows while the keys still exist.
        for code in definitions.libraries() {
            call_unless_full(connection, &[b"FUNCTION", b"LOAD", b"REPLACE", code])?;
        }
    }
    let databases: BTreeSet<u64> = target.infos()?.iter().flat_map(Info::databases).chain([0]).collect();
    for db in databases {
        for index in Definitions::indexes_of(target, db)? {
            target.call(b"", &[b"FT.DROPINDEX", &index])?;
        }
    }
    if target.is_cluster() {
        // On shards, a flush keeps them.
        definitions.clear_dictionaries(target)?;
    }
    // The reply to a synchronous flush can take longer than the connection's timeout.
    target.broadcast(&[b"FLUSHALL", b"ASYNC"])?;
    for _ in 0..MAX_FREE_POLLS {
        if target.infos()?.iter().all(|info| info.number("lazyfree_pending_objects") == 0) {
            break;
        }
        std::thread::sleep(FREE_POLL_INTERVAL);
    }
    Ok(())
}
