//! The second stage of a start: [`decide`] says what any directory loads. Nothing here reads a file.

use super::survey::{AofPresence, OtherAof, Question, RdbOrigin, Survey};
use crate::manager::aof::record::AofUsage;
use aikv_config::{Config, Defaults, Engine};
use std::path::PathBuf;

/// The AOF mode that the options select.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AofSetting {
    /// `appendonly no`, or `aof-autodetect no` without an AOF by default.
    Off,
    /// `engine memory` or `save ""`.
    Unwanted,
    /// Redis' defaults, and no setting.
    IfPresent,
    /// AiKv's own defaults, and no setting.
    Default,
    /// `appendonly yes`. As in Redis, the AOF wins in doubt.
    Requested,
    /// `engine aidb`, or `aof-autodetect no` with an AOF by default.
    Required,
}

/// The use of the chosen dataset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A server starts, or a tool shows what a server would load.
    Start,
    /// `aikv restore` reads a backup.
    Restore,
}

/// The options on which the decision depends.
#[derive(Clone, Copy)]
pub(super) struct Settings {
    pub aof: AofSetting,
    defaults: Defaults,
    purpose: Purpose,
    port: u16,
    accepts_short_log: bool,
}

impl Settings {
    pub(super) fn of_server(config: &Config) -> Settings {
        let (sources, is_memory) = (&config.sources, config.storage_engine == Engine::Memory);
        let aof = match config.appendonly {
            true if config.has_explicit_aidb() => AofSetting::Required,
            true if sources.is_appendonly_explicit || is_memory => AofSetting::Requested,
            true if config.aof_autodetect => AofSetting::Default,
            true => AofSetting::Required,
            false if !config.is_aof_unset() || !config.aof_autodetect => AofSetting::Off,
            false if config.is_set_to_memory() => AofSetting::Unwanted,
            false => AofSetting::IfPresent,
        };
        // An AOF that was edited by hand is loaded without checksums, and is shorter on purpose.
        let (port, accepts_short_log) = (config.identifying_port(), !config.aof_checksum);
        Settings { aof, defaults: config.defaults, purpose: Purpose::Start, port, accepts_short_log }
    }

    /// A tool considers the AOF under every setting.
    pub(super) fn of_tool(config: &Config, purpose: Purpose) -> Settings {
        let server = Settings::of_server(config);
        let aof = if server.aof == AofSetting::Requested { server.aof } else { AofSetting::Required };
        let accepts_loss = purpose == Purpose::Restore && config.aof_load_truncated;
        Settings { aof, purpose, accepts_short_log: server.accepts_short_log || accepts_loss, ..server }
    }
}

/// How the RDB file relates to the AOF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbKind {
    /// The file does not exist, or has no bytes.
    Missing,
    /// The AOF lists the file as its latest snapshot, or has the same data.
    Own,
    /// Like `Own`, but the AOF has deleted all keys of the file.
    Flushed,
    /// The AOF lists the file, but has become shorter since, and is loaded anyway.
    BesideShortLog,
    /// The AOF lists the file, which was written again later. That is a restore, or a copy of the directory.
    CopiedLater,
    /// The AOF comes from Redis or Valkey, and the file has the same data.
    Superseded,
    /// The file has keys, and comes from a backup, from another server or from a run without the AOF.
    Foreign,
    /// Like `Foreign`, but the file has no keys, or only expired ones.
    WithoutKeys,
    /// Like `Foreign`, but the file is corrupt.
    Damaged,
}

impl RdbKind {
    /// Returns a relative clause about the file.
    pub fn describe(self) -> &'static str {
        match self {
            RdbKind::Missing => "which is missing",
            RdbKind::Own | RdbKind::Flushed | RdbKind::Superseded => "which the AOF supersedes",
            RdbKind::BesideShortLog => "which may have writes that the AOF has lost",
            RdbKind::CopiedLater => "which is an earlier snapshot that was copied here later",
            RdbKind::Foreign => "which this server did not write",
            RdbKind::WithoutKeys => "which has no keys",
            RdbKind::Damaged => "which cannot be loaded",
        }
    }

    /// Returns false if a message must not suggest the file.
    pub(super) fn is_worth_restoring(self) -> bool {
        !matches!(self, RdbKind::Missing | RdbKind::WithoutKeys | RdbKind::Damaged)
    }
}

/// The file that holds the dataset.
#[derive(Debug, PartialEq, Eq)]
pub enum Plan {
    /// The AOF, which is loaded by now, and not this RDB file.
    Aof(RdbKind),
    /// The RDB file. Without one, the dataset is empty.
    Rdb(AofFate),
    /// The operator must act.
    Refuse(Refusal),
}

/// The treatment of an AOF that does not hold the dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AofFate {
    /// There is no AOF, or the options exclude it.
    Ignored,
    /// The AOF stays in place, because the RDB file has all its writes.
    Skipped,
    /// The RDB file replaces the AOF.
    MovedAside,
}

/// The reason why no file is loaded.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The AOF has data but no manifest. The text has the next steps.
    LostManifest(String),
    /// The server's AOF has this manifest, and not the one that the options select.
    AofElsewhere(PathBuf),
    /// Another server holds the files of this port, whose AOF has this manifest.
    AofTaken(PathBuf),
    /// The AOF has lost this many bytes since a clean stop.
    ShortLog(u64),
    /// The options ask for no AOF, but this RDB file lacks writes of the AOF.
    UnsavedWrites(RdbKind),
    /// Either the AOF or this RDB file may be the newer one.
    TwoDatasets(RdbKind),
    /// An AOF in the format before Redis 7 is beside the multi-part one.
    TwoAofs,
}

/// Chooses the dataset. The first rule that applies wins. A `?` asks for a fact that the survey lacks.
pub(super) fn decide(survey: &Survey, settings: Settings) -> Result<Plan, Question> {
    use AofSetting::{Default, IfPresent, Off, Requested, Unwanted};
    use RdbKind::{
        BesideShortLog, CopiedLater, Damaged, Flushed, Foreign, Missing, Own, Superseded, WithoutKeys,
    };
    let (aof, setting, is_restore) = (&survey.aof, settings.aof, settings.purpose == Purpose::Restore);
    let refuse = |refusal| Ok(Plan::Refuse(refusal));
    let is_unasked = matches!(setting, IfPresent | Unwanted);
    let is_excluded = setting == Off || (is_unasked && !aof.can_be_continued());
    match &survey.presence {
        AofPresence::Present if !is_excluded => {}
        AofPresence::Lost(text) if !is_excluded => return refuse(Refusal::LostManifest(text.clone())),
        _ => match survey.other_aofs.iter().find(|other| is_of_this_server(other, survey, settings)) {
            Some(other) if other.is_usual && other.is_held => return refuse(Refusal::AofTaken(other.path())),
            Some(other) => return refuse(Refusal::AofElsewhere(other.path())),
            None => return Ok(Plan::Rdb(AofFate::Ignored)),
        },
    }
    if setting == Unwanted && survey.is_rdb_recorded_as_complete() {
        return Ok(Plan::Rdb(AofFate::Skipped));
    }
    if aof.lost_bytes() > 0 && !settings.accepts_short_log {
        return refuse(Refusal::ShortLog(aof.lost_bytes()));
    }
    if setting == Unwanted && (survey.has_aof_no_writes()? || survey.is_equal()?) {
        return Ok(Plan::Rdb(AofFate::Skipped));
    }
    let kind = survey.rdb_kind()?;
    if setting == Unwanted && settings.defaults == Defaults::Aikv {
        return refuse(Refusal::UnsavedWrites(kind));
    }
    // Redis would load the RDB file here, and so would the server that turned the AOF off.
    let prefers_rdb = is_unasked || (setting == Default && aof.record.usage() == AofUsage::TurnedOff);
    let kind = match kind {
        Missing => Missing,
        // A flush must survive a restart, but is not what an operator wants to restore.
        _ if is_restore && survey.has_keys_only_in_rdb()? => return Ok(Plan::Rdb(AofFate::MovedAside)),
        Own if aof.lost_bytes() > 0 => BesideShortLog,
        Own if survey.has_keys_only_in_rdb()? => Flushed,
        Own => Own,
        CopiedLater if is_restore => kind,
        Foreign | WithoutKeys | Damaged if survey.is_rdb_recorded_as_older()? => kind,
        Foreign if prefers_rdb && survey.is_rdb_valid()? => return Ok(Plan::Rdb(AofFate::MovedAside)),
        Foreign if prefers_rdb => return survey.aof_content().and(refuse(Refusal::TwoDatasets(Damaged))),
        WithoutKeys if prefers_rdb && setting == Default => return Ok(Plan::Rdb(AofFate::MovedAside)),
        // The comparison could not change the result, and takes as long as a load.
        _ if setting == Requested && survey.aof_content()?.has_keys => kind,
        _ if survey.is_equal()? && aof.is_from_aikv => Own,
        _ if survey.is_equal()? => Superseded,
        Foreign | WithoutKeys | Damaged if !prefers_rdb && survey.has_aof_less()? => {
            return Ok(Plan::Rdb(AofFate::MovedAside));
        }
        _ if setting == Requested || (is_restore && kind != Foreign) => kind,
        _ => return refuse(Refusal::TwoDatasets(kind)),
    };
    survey.aof_content()?;
    if survey.has_second_aof && !is_unasked && setting != Requested {
        return refuse(Refusal::TwoAofs);
    }
    Ok(Plan::Aof(kind))
}

/// Returns true if a start without `other` would leave this server's data behind.
fn is_of_this_server(other: &OtherAof, survey: &Survey, settings: Settings) -> bool {
    let is_own = match other.port {
        // Containers that share a volume have the same port, and can use different names on purpose.
        Some(port) => port == settings.port && (!other.is_held || other.is_usual),
        None => !other.is_held && (survey.rdb.origin == RdbOrigin::Missing || other.lists_rdb),
    };
    // A server that has had to take other names does not load the dump of its usual AOF either.
    let is_in_rdb = !other.is_usual && other.aof.record.has_complete_rdb();
    is_own && !(settings.aof == AofSetting::Unwanted && is_in_rdb)
}

impl Survey {
    fn rdb_kind(&self) -> Result<RdbKind, Question> {
        match self.rdb.origin {
            RdbOrigin::Missing => Ok(RdbKind::Missing),
            RdbOrigin::Listed => Ok(RdbKind::Own),
            RdbOrigin::CopiedLater => Ok(RdbKind::CopiedLater),
            RdbOrigin::Unlisted => self.rdb_content(),
        }
    }

    fn has_keys_only_in_rdb(&self) -> Result<bool, Question> {
        Ok(!self.aof_content()?.has_keys && self.rdb_content()? == RdbKind::Foreign)
    }

    fn has_aof_held_keys(&self) -> Result<bool, Question> {
        Ok(self.aof.record.has_held_keys() || self.aof_content()?.has_held_keys)
    }

    fn has_aof_no_writes(&self) -> Result<bool, Question> {
        Ok(self.aof_content()?.is_empty && !self.has_aof_held_keys()?)
    }

    /// Returns true if the RDB file was saved after the last write to the AOF, or continues such a file.
    fn is_rdb_recorded_as_complete(&self) -> bool {
        let (record, rdb) = (&self.aof.record, self.rdb.fingerprint);
        (record.usage() == AofUsage::Skipped && self.rdb.origin != RdbOrigin::Missing)
            || (record.is_complete_rdb(rdb) && !self.aof.may_have_grown())
    }

    /// Returns true if the AOF was still written after the RDB file was made. Redis does not clear the mark,
    /// so the mark cannot date a file of Redis. An AOF that has never held a key only shows that a server was
    /// started before its data was copied in.
    fn is_rdb_recorded_as_older(&self) -> Result<bool, Question> {
        let record = &self.aof.record;
        let is_marked = record.usage() == AofUsage::InUse && self.rdb.is_from_aikv;
        Ok((is_marked || record.is_rdb_at_close(self.rdb.fingerprint)) && self.has_aof_held_keys()?)
    }

    /// Definitions count only if neither file has keys: functions and dictionaries survive a flush, and
    /// applications create their indexes again. Another server may have deleted the keys after it saved the
    /// RDB file, and a rewrite leaves no trace of that.
    fn has_aof_less(&self) -> Result<bool, Question> {
        let content = self.aof_content()?;
        let may_have_later_flush = !self.aof.is_from_aikv && (content.has_held_keys || self.aof.is_rewritten);
        Ok(!may_have_later_flush && (content.is_empty || self.has_keys_only_in_rdb()?))
    }
}
