//! `aikv inspect`: decodes a backup, a dump, an AOF or a data directory, and reports what it holds. The
//! source is only read. See `docs/design/procedures.md`.
//!
//! - `source`: passes the keys of any source to a `census`, which adds them up. `json_sample`: keeps the
//!   sizes of JSON documents close to those in a server.
//! - `contains`: searches all files of a source for a text, instead of counting keys.
//! - `report`: the result, which `--json` prints as it is. `output`: prints it, and the keys of `--match`.

mod census;
mod contains;
mod json_sample;
mod output;
mod report;
mod source;

use crate::command_line::{flag, option, path, path_arg, path_option};
use crate::interrupt::Interrupts;
use crate::server_options::has_option;
use crate::transfer::selection::Selection;
use crate::{CommandResult, Failure, server_options};
use census::Census;
use clap::{Arg, ArgMatches, Command, value_parser};
use output::{Format, KeyList};
use report::Report;
use source::{Reader, Source};
use std::ffi::OsString;
use std::path::PathBuf;

const AFTER_HELP: &str = "\
Exits with 0 if everything was decoded, and a backup matches its manifest. The numbers are as of the time of
the source, so they include the keys that have expired since. Bytes are those in the memory of a server.
A dump or a backup needs little more memory than its largest key. A log is replayed from a copy, which needs
as much memory as the server. The source is never changed, and its server may be running.

--contains searches every file of the source, including old backups, logs and the history. It exits with 0
if no file has the text, with 3 if one has, and with 1 if any file could not be checked.

Examples:
  aikv inspect /backup/aikv
  aikv inspect dump.rdb --match 'user:42:*'
  aikv inspect /var/lib/aikv --contains ada@example.com
  aikv inspect /var/lib/aikv --compare /backup/aikv";

pub(crate) fn command() -> Command {
    let source_help = "A backup, dump, AOF, data directory, s3://BUCKET/PREFIX, or - for an archive";
    Command::new("inspect")
        .about("Verify a backup or data file, and show its largest keys and prefixes")
        .override_usage("aikv inspect <SOURCE> [OPTIONS] [--OPTION VALUE]...")
        .arg(path_arg("source", "SOURCE").help(source_help))
        .args(Selection::args())
        .mut_arg("match", |arg: Arg| arg.help("List the matching keys, and count only those. Can repeat"))
        .arg(option("db", "N").value_parser(value_parser!(u64)).help("Count only the keys of this database"))
        .arg(path_option("compare", "OLDER").help("Also show the prefixes that have grown since this source"))
        .arg(
            option("top", "N")
                .value_parser(value_parser!(u16))
                .default_value("10")
                .help("The number of keys and of prefixes to show"),
        )
        .arg(
            option("contains", "TEXT")
                .value_parser(value_parser!(OsString))
                .conflicts_with_all(["match", "exclude", "db", "compare", "top", "json", "accept-loss"])
                .help("List the files and keys that have this text in a name or a value"),
        )
        .arg(flag("json").help("Print JSON, with exact sizes"))
        .arg(flag("accept-loss").help("Skip indexes, data of modules and writes that cannot be decoded"))
        .arg(
            path_option("work-dir", "DIR")
                .default_value("/var/tmp")
                .help("Where to copy a log or an archive"),
        )
        .args(server_options::args())
        .mut_arg("data-dir", |arg: Arg| arg.hide(true).conflicts_with("source"))
        .after_help(AFTER_HELP)
}

/// Runs `aikv inspect`.
pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let line = server_options::command_line(matches)?;
    let (mut config, _) = server_options::load(&line)?;
    // The option is on by default, but a truncated file must not pass as intact.
    config.aof_load_truncated &= has_option(&line, "aof-load-truncated");
    let selection = Selection::parse(matches);
    let reader = Reader::new(config, &selection, path(matches, "work-dir"))?;
    let source = Source::new(path(matches, "source"))?;
    let older = matches.get_one::<PathBuf>("compare").map(|older| Source::new(older)).transpose()?;
    let max_rows = usize::from(*matches.get_one::<u16>("top").expect("the option has a default"));
    let format = if matches.get_flag("json") { Format::Json } else { Format::Text };
    let _deletes_copies = Interrupts::watch()?;

    match matches.get_one::<OsString>("contains").map(|text| text.as_encoded_bytes()) {
        Some([]) => return Err(Failure::Usage("--contains needs a text".to_owned())),
        Some(text) => return contains::run(&reader, &source, text),
        None => {}
    }
    let older = older.map(|older| reader.read(&older, Census::new(0, None))).transpose()?;
    let mut list = selection.has_patterns().then(|| KeyList::new(format));
    let newer = reader.read(&source, Census::new(max_rows, list.as_mut()))?;
    if let Some(older) = &older {
        newer.origin.check_comparable(&older.origin)?;
    }
    let report = Report::new(&newer, older.as_ref(), max_rows, selection.loss);
    output::print(&report, list, format);
    Ok(())
}
