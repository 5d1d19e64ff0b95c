//! `aikv undo`: replays the log of a running server into a private directory, and imports the missing keys.

mod compare;
mod conflicts;
mod data_dir;
pub(crate) mod delete;
mod integers;
mod survey;

use crate::command_line::{self, Endpoint, flag, option, path_option};
use crate::connection::Connection;
use crate::consent::{Consent, DRY_RUN_RESULT, prompt};
use crate::interrupt::Interrupts;
use crate::replay::timeline::{Cut, CutKind, Until};
use crate::scratch::Scratch;
use crate::transfer::options::{ImportMode, ImportOptions, Purpose};
use crate::transfer::outcomes::KeyId;
use crate::transfer::room::Eviction;
use crate::transfer::selection::Selection;
use crate::transfer::source::RdbFile;
use crate::transfer::target::Target;
use crate::transfer::{Copied, Import};
use crate::{CommandResult, Failure, ToolResult, count, progress, replay, report, server_options, warn};
use aikv_config::{CommandLine, Config};
use aikv_persistence::manager::kept::shell_word;
use aikv_sys::util::text::io_error_text;
use aikv_sys::{file, process};
use clap::{ArgMatches, Command, value_parser};
use conflicts::Conflicts;
use data_dir::DataDir;
use std::io::{self, IsTerminal};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use survey::Survey;

/// The file from which a server starts by default.
const RDB_NAME: &str = "dump.rdb";
const FIRST_SPARE_PORT: u16 = 6390;
const NEEDS_MATCH: &str = "Going back to a time needs --match PATTERN, because finished jobs and revoked \
    sessions are missing keys too";
const ID_WARNING: &str = "If the application takes IDs from a counter of any kind, raise that counter first, \
    or new records OVERWRITE restored ones.";
const CONFLICT_ADVICE: &str = "Raise any counter of IDs first. Leave out job queues with --exclude.\n\
    Then repeat with --skip-existing to keep the new contents, or with --replace --match PATTERN to bring \
    back the old";
const NO_KEY_SELECTED: &str =
    "No key of that moment is selected. Check --match and --db, or try an earlier --until";
const NOTHING_MISSING_ADVICE: &str = "To bring back old values or TTLs, use --replace. If the mistake was \
    before that moment, choose an earlier --until";
const AFTER_HELP: &str = "\
The undo reads the server's log, prints a plan, and asks. It needs as much memory as the server.
A time needs --match. In a sharded cluster, run the undo with --one-shard for each shard. Start with a
--dry-run for each, because a counter on one shard can hand out the IDs of records on another.

A conflict is a key that had no TTL, and now exists with other contents or with a TTL. The undo stops
at a conflict, unless it has --skip-existing or --replace. A string that has only been incremented is
no conflict.

Do not restore a job queue that is in use: jobs can get lost or run twice. Exclude all of its keys,
counters included, as the last examples do for Celery, BullMQ, Dramatiq and RQ. The undo then prints
how to run the old jobs from a second server.

Examples:
  aikv undo
  aikv undo --until 2027-01-31T14:05:00Z --match 'session:*'
  aikv undo --exclude celery --exclude '_kombu.*' --exclude 'unacked*'
  aikv undo --exclude 'bull:*' --exclude 'dramatiq:*' --exclude 'rq:*'";
const DRAIN_STEPS: &str = "\
To run the jobs of an excluded queue:
  1. Jobs that a worker held at that moment are still marked as active on the second server, and can
     run again. Remove those that the worker has finished since.
  2. Let a worker drain that server, until no job is waiting or scheduled.
  3. Copy any job results back with aikv import, and stop the second server and its worker.";

pub(crate) fn command() -> Command {
    Command::new("undo")
        .about("Bring back deleted keys, while the server keeps running")
        .arg(command_line::server_arg())
        .arg(
            option("until", "MOMENT")
                .default_value("flush")
                .help("`flush`, a time with a zone, or a position from aikv history"),
        )
        .arg(
            option("db", "N")
                .value_parser(value_parser!(u64))
                .help("Bring back only the keys of this database"),
        )
        .args(Selection::args())
        .arg(flag("skip-existing").help("Continue despite conflicts, and keep their new contents"))
        .arg(
            flag("replace")
                .requires("match")
                .conflicts_with("skip-existing")
                .help("Also overwrite existing keys with their old values. Needs --match"),
        )
        .arg(flag("allow-eviction").help("Continue although the server must evict keys, even newer ones"))
        .arg(flag("one-shard").help("In a sharded cluster, undo only the shard of this node"))
        .args([Consent::dry_run_arg(), Consent::yes_arg()])
        .arg(path_option("data-dir", "DIR").help("The server's data directory [default: ask the server]"))
        .arg(
            path_option("config", "FILE")
                .help("The server's configuration, for renamed commands or a disk tier"),
        )
        .arg(path_option("work-dir", "DIR").default_value("/var/tmp").help("Where to put the recovered data"))
        .arg(flag("accept-loss").help("Skip what cannot be replayed. Deleted keys and old values can return"))
        .args(command_line::connection_args())
        .after_help(AFTER_HELP)
}

/// The treatment of the selected keys that the server has.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Existing {
    /// Keep them, but stop at a conflict.
    #[default]
    Undecided,
    Skip,
    Replace,
}

struct Undo {
    endpoint: Endpoint,
    selection: Selection,
    existing: Existing,
    eviction: Eviction,
    consent: Consent,
    /// True at a terminal without `--yes`, also in a dry run.
    can_ask: bool,
    is_sharded: bool,
    data_dir: DataDir,
    config: Config,
    /// Holds the recovered RDB file.
    recovered: Scratch,
}

pub(crate) fn run(matches: &ArgMatches) -> CommandResult {
    let until = Until::parse(command_line::text(matches, "until")).map_err(Failure::Usage)?;
    if matches!(until, Until::Time(_)) && !matches.contains_id("match") {
        return Err(Failure::Usage(NEEDS_MATCH.to_owned()));
    }
    let endpoint = command_line::endpoint(command_line::text(matches, "server"), matches)?;
    let interrupts = Interrupts::watch()?;
    let mut server = endpoint.connect()?;
    let has_history = !["", "0"].contains(&server.option("history-max-size")?.as_str());
    let mut undo = Undo::new(endpoint, &mut server, matches)?;
    let kind = undo.recover(&until)?;
    if undo.is_sharded {
        report("This undoes only the shard of that directory. Repeat it with a node of each other shard.");
    }
    if !has_history {
        warn("the server shows no history-max-size, so its next rewrite or snapshot may delete this log");
        undo.keep_recovered();
    }
    report(&undo.plan_and_copy(kind, &interrupts)?);
    Ok(())
}

/// Returns the error for a sharded cluster, with the command for each shard.
fn describe_shards(target: &Target, matches: &ArgMatches) -> String {
    let options = command_line::repeat_options(&command(), matches, &["data-dir"]);
    let line = |owner| format!("\n    aikv undo {} --one-shard{options}", target.address_of(owner));
    format!(
        "A node of a sharded cluster has the log of only one shard. Nothing was changed. Run each of these \
         commands on the machine of its node:{}",
        String::from_iter(target.owners().into_iter().map(line))
    )
}

/// Returns a port on which the second server can listen now.
fn find_free_port() -> u16 {
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    (FIRST_SPARE_PORT..=u16::MAX).find(is_free).unwrap_or(FIRST_SPARE_PORT)
}

fn create_private_dir(work_dir: &Path, data_dir: &Path) -> ToolResult<Scratch> {
    let work_dir = work_dir
        .canonicalize()
        .map_err(|error| format!("--work-dir {}: {}", work_dir.display(), io_error_text(&error)))?;
    if work_dir.starts_with(data_dir) {
        return Err(format!("Choose a --work-dir outside of the data directory {}", data_dir.display()));
    }
    Scratch::create(work_dir.join(format!("aikv-undo-{:08x}", process::os_random_u64() as u32)))
        .map_err(|error| format!("{error}. Choose another --work-dir"))
}

/// Returns the index of the flush that the operator picks.
fn choose_flush(moments: &[&str]) -> ToolResult<usize> {
    progress("The log has several flushes, the latest last. The undo can bring back the keys from:");
    for (number, moment) in (1..).zip(moments) {
        progress(&format!("  {number}. {moment}"));
    }
    prompt(&format!("Which one? [1-{}]", moments.len()), |answer| {
        answer.parse::<usize>().ok()?.checked_sub(1).filter(|index| *index < moments.len())
    })
}

impl Undo {
    fn new(endpoint: Endpoint, server: &mut Connection, matches: &ArgMatches) -> ToolResult<Undo> {
        let target = Target::discover(&endpoint)?;
        let is_sharded = target.owners().len() > 1;
        if is_sharded && !matches.get_flag("one-shard") && Consent::parse(matches) != Consent::DryRun {
            return Err(describe_shards(&target, matches));
        }
        let mut config = match matches.get_one("config").cloned() {
            None => Config::default(),
            config => server_options::load(&CommandLine { config, ..CommandLine::default() })?.0,
        };
        let data_dir = DataDir::find(server, matches.get_one("data-dir"), &config)?;
        let recovered = create_private_dir(command_line::path(matches, "work-dir"), data_dir.path())?;
        config.databases = config.databases.max(server.option("databases")?.parse().unwrap_or(0));
        // The disk tier of the replay must not be in a directory of the server.
        config.dir = recovered.path().to_owned();
        config.tier_dir.clear();
        config.aof_load_truncated = false;
        let existing = match (matches.get_flag("replace"), matches.get_flag("skip-existing")) {
            (true, _) => Existing::Replace,
            (false, true) => Existing::Skip,
            (false, false) => Existing::Undecided,
        };
        let (selection, consent) = (Selection::parse(matches), Consent::parse(matches));
        let eviction = Eviction::parse(matches);
        let can_ask = io::stdin().is_terminal() && !matches.get_flag("yes");
        Ok(Undo {
            endpoint,
            selection,
            existing,
            eviction,
            consent,
            can_ask,
            is_sharded,
            data_dir,
            config,
            recovered,
        })
    }

    /// Each step opens a new connection, because a server can close idle connections or fail over in between.
    fn target(&self) -> ToolResult<Target> {
        Target::discover(&self.endpoint)
    }

    fn rdb(&self) -> PathBuf {
        self.recovered.path().join(RDB_NAME)
    }

    fn survey(&self, is_wanted: impl Fn(KeyId) -> bool) -> ToolResult<Survey> {
        let file = RdbFile::local(&self.rdb())?;
        Survey::take(&file, &self.selection, self.existing, is_wanted, &mut self.target()?)
    }

    fn find_cut(&self, until: &Until) -> io::Result<Cut> {
        let timeline = replay::read_timeline(&self.config, self.data_dir.path(), self.selection.loss)?;
        let kind = timeline.error_kind();
        let cut = match until {
            Until::Flush if self.can_ask => timeline.cut_at_chosen_flush(choose_flush),
            _ => timeline.cut(until),
        };
        cut.map_err(|text| io::Error::new(kind, text))
    }

    /// Writes the RDB file, and prints the start of the plan.
    fn recover(&mut self, until: &Until) -> CommandResult<CutKind> {
        let (dir, loss) = (self.data_dir.path().display(), self.selection.loss);
        replay::start_quiet_log()?;
        progress(&format!("Reading the logs in {dir}"));
        let cut = self.find_cut(until).map_err(|error| self.data_dir.explain(&error))?;
        let (kind, description) = (cut.kind, cut.description.clone());
        match kind {
            CutKind::BeforeFlush { db: Some(db) } if !self.selection.has_db(db) => {
                return Err(
                    format!("--db names another database than the flush, which has emptied {db}").into()
                );
            }
            CutKind::BeforeFlush { db } => self.selection.db = self.selection.db.or(db),
            CutKind::AtTime if self.selection.has_patterns() => {}
            CutKind::AtTime => return Err(Failure::Usage(NEEDS_MATCH.to_owned())),
        }
        let scratch = Scratch::create(self.recovered.path().join("replay"))?;
        scratch.fill(self.config.cluster_disk_reserve, || {
            let saved = replay::replay(&self.config, cut, scratch.path(), loss)?;
            file::rename_durably(&saved.rdb, &self.rdb()).map_err(|error| io_error_text(&error))
        })?;
        report(&format!("Plan: bring back the keys as they were {description}."));
        report(&format!("  Directory:  {dir}\n  Target:     {}", self.endpoint.address));
        self.data_dir.warn_of_doubt();
        Ok(kind)
    }

    /// Returns the last line of the output.
    fn plan_and_copy(&self, kind: CutKind, interrupts: &Interrupts) -> ToolResult<String> {
        let mut survey = self.survey(|_| true)?;
        survey.report();
        if survey.total(|keys| keys.missing + keys.existing + keys.excluded) == 0 {
            if !self.is_sharded {
                return Err(NO_KEY_SELECTED.to_owned());
            }
            report("This shard had no selected key at that moment.");
        }
        self.explain(&survey);
        self.report_conflicts(survey.conflicts());
        self.check(kind, &survey)?;
        if self.has_no_key_to_copy(&survey) {
            if !survey.has_definitions() {
                return Ok(self.conclude_without_copy(kind, &survey));
            }
            report("Nothing is missing among the keys. Missing search indexes and functions are restored.");
        }
        if self.consent == Consent::DryRun {
            return Ok(DRY_RUN_RESULT.to_owned());
        }
        let mut question = format!("Restore {}", count(survey.total(|keys| keys.missing), "key"));
        if self.existing == Existing::Replace {
            question += &format!(", and overwrite {}", survey.total(|keys| keys.existing));
        }
        self.consent.confirm(&format!("{question}?"))?;
        if self.consent == Consent::Ask {
            // The application has kept running while the question was open.
            let planned = std::mem::replace(&mut survey, self.survey(|_| true)?);
            if survey.conflicts().total() > planned.conflicts().total() {
                self.report_conflicts(survey.conflicts());
            }
            self.check(kind, &survey)?;
        }
        self.copy(kind, &survey, interrupts)
    }

    fn explain(&self, survey: &Survey) {
        if self.existing == Existing::Replace {
            report("Existing keys are OVERWRITTEN with their old values.");
        } else {
            report("Only the missing keys are copied. Existing keys keep their new values.");
            survey.report_keys_with_ttl();
        }
        report("Keys that were deleted on purpose since then, such as revoked sessions, return too.");
        if self.selection.has_patterns() {
            report("With --match, no search indexes or functions are restored.");
        }
        if survey.may_have_queues() {
            report("If these keys include a job queue that is in use, its jobs can get lost or run twice.");
            report("Leave it out with --exclude, as aikv undo --help explains.");
        }
    }

    /// Also warns about IDs without a conflict, if the counter may be among the keys that were not compared.
    fn report_conflicts(&self, conflicts: &Conflicts) {
        conflicts.report(&self.endpoint.access);
        let has_filter = self.selection.has_patterns() || self.selection.has_exclusions();
        if conflicts.total() > 0 || has_filter || self.is_sharded {
            report(ID_WARNING);
        }
        if has_filter {
            report("That counter may be among the keys that are not selected.");
        }
        if self.is_sharded {
            report("That counter may be on another shard, so start with a --dry-run for each shard.");
        }
    }

    /// Returns the reason to stop, unless a flag has decided what becomes of the conflicts.
    fn object_to(&self, conflicts: &Conflicts) -> Option<String> {
        (self.existing == Existing::Undecided && conflicts.total() > 0).then(|| {
            format!("The undo has found {}. {CONFLICT_ADVICE}", count(conflicts.total(), "conflict"))
        })
    }

    fn has_no_key_to_copy(&self, survey: &Survey) -> bool {
        self.existing != Existing::Replace && survey.total(|keys| keys.missing) == 0
    }

    /// Fails with all reasons against the copy at once, because each new attempt replays the log.
    fn check(&self, kind: CutKind, survey: &Survey) -> ToolResult<()> {
        let mut obstacles = Vec::from_iter(self.object_to(survey.conflicts()));
        // The mistake may have spared one shard.
        if kind == CutKind::AtTime && !self.is_sharded && self.has_no_key_to_copy(survey) {
            obstacles.push(format!("No key is missing. {NOTHING_MISSING_ADVICE}"));
        }
        for room in survey.rooms() {
            obstacles.extend(room.check_beside_existing(self.eviction).err());
        }
        self.consent.require(if obstacles.is_empty() { Ok(()) } else { Err(obstacles.join(".\n")) })
    }

    fn conclude_without_copy(&self, kind: CutKind, survey: &Survey) -> String {
        if self.consent == Consent::DryRun {
            return format!("Nothing is missing. {DRY_RUN_RESULT}");
        }
        self.offer_other_keys(kind, survey, survey.total(|keys| keys.existing), self.recovered.is_kept());
        match kind {
            CutKind::AtTime => format!("Nothing is missing on this shard. {NOTHING_MISSING_ADVICE}."),
            CutKind::BeforeFlush { .. } => "Nothing is missing.".to_owned(),
        }
    }

    fn copy(&self, kind: CutKind, survey: &Survey, interrupts: &Interrupts) -> ToolResult<String> {
        let mode =
            if self.existing == Existing::Replace { ImportMode::Replace } else { ImportMode::SkipExisting };
        let options =
            ImportOptions::for_stored(self.rdb(), self.endpoint.clone(), mode, self.selection.clone());
        let options = ImportOptions { purpose: Purpose::Undo, ..options };
        let (mut import, mut target) = (Import::open(options)?, self.target()?);
        import.check(&mut target)?;
        let (was_kept, path) = (self.recovered.is_kept(), self.recovered.path());
        let consequence = format!("The undo is incomplete. The recovered data is kept in {}", path.display());
        let result = interrupts.run(&consequence, || {
            self.recovered.keep();
            let before = survey.evicted_keys(&mut target)?;
            let copied = import.copy(&mut target)?;
            // The plan has only an estimate, which omits search indexes and the growth of replaced values.
            self.eviction.check(survey.evicted_keys(&mut target)?.saturating_sub(before))?;
            // The application may change a key that was restored, or that the survey has found equal.
            let new_keys = survey.find_new_keys(&copied.outcomes);
            let late = if new_keys.is_empty() {
                Survey::default()
            } else {
                self.survey(|id| new_keys.contains(&id))?
            };
            Ok((copied, late))
        });
        // A copy that fails can have lowered integers too.
        survey.conflicts().report_lowered(&self.endpoint.access);
        let (copied, late) = result?;
        self.offer_other_keys(kind, survey, copied.outcomes.existing(), was_kept);
        self.conclude(&copied, survey.conflicts(), late.conflicts())
    }

    /// Keeps the recovered directory if it has contents that the server lacks, and otherwise deletes it.
    fn offer_other_keys(&self, kind: CutKind, survey: &Survey, skipped: u64, was_kept: bool) {
        let excluded = survey.total(|keys| keys.excluded);
        let has_other_keys = excluded > 0
            || skipped > survey.total(|keys| keys.equal)
            || (kind != CutKind::AtTime && survey.total(|keys| keys.unmatched) > 0);
        if was_kept || has_other_keys {
            self.keep_recovered();
        } else {
            self.recovered.delete();
        }
        if has_other_keys {
            report("To read the keys that were NOT restored, start a second server as the same user:");
            report(&self.second_server(&shell_word(self.recovered.path())));
        }
        if survey.total(|keys| keys.excluded_queues) > 0 {
            report(DRAIN_STEPS);
        }
    }

    /// Returns the last line. Without a flag, fails if `late` conflicts have appeared during the copy.
    fn conclude(&self, copied: &Copied, planned: &Conflicts, late: &Conflicts) -> ToolResult<String> {
        let summary = copied.summary("Restored");
        if late.total() > 0 {
            report("The application has created keys again during the copy.");
            self.report_conflicts(late);
        }
        if let Some(objection) = self.object_to(late) {
            return Err(format!("{summary} {objection}"));
        }
        Ok(match planned.lowered() {
            0 => summary,
            lowered => format!(
                "{summary} LOWERED {}. If one hands out IDs, run its command above now, or new records \
                 overwrite existing ones.",
                count(lowered, "integer")
            ),
        })
    }

    fn keep_recovered(&self) {
        self.recovered.keep();
        let path = self.recovered.path().display();
        report(&format!("The recovered data is kept in {path} until you delete it."));
    }

    /// Returns the indented command. The change of directory and `env -i` keep the server from reading the
    /// `config.toml` or the variables of the first one.
    fn second_server(&self, dir: &str) -> String {
        const INDENT: &str = "       ";
        let databases = match self.config.databases {
            number if number == Config::default().databases => String::new(),
            number => format!(" --databases {number}"),
        };
        if std::env::var_os("AIKV_IN_IMAGE").is_some() {
            return format!(
                "{INDENT}docker compose run --rm --use-aliases recovered --data-dir {dir}{databases}\n\
                 {INDENT}Workers reach it at recovered:6379. For Kubernetes, see docs/guides/kubernetes.md."
            );
        }
        let program = shell_word(Path::new(&process::executable()));
        let password =
            if self.endpoint.access.login.is_empty() { "" } else { " --requirepass YOUR_PASSWORD" };
        let port = find_free_port();
        let options = format!("--bind 127.0.0.1 --port {port} --engine aidb{databases}{password}");
        format!("{INDENT}cd {dir} && env -i {program} {options}")
    }
}
