//! Chooses the dataset of a standalone server, or of a backup, in three stages:
//!
//! 1. `survey` reads the directory, and changes nothing. `compare` answers its most expensive question.
//! 2. `decide` turns the survey and the settings into a [`Plan`], or asks for one more fact.
//! 3. `carry_out` changes the files as the plan says. The tools skip this stage.

mod carry_out;
mod compare;
mod decide;
pub mod survey;

pub use compare::LoadedAof;
pub use decide::{AofFate, Plan, Purpose, RdbKind, Refusal};

use aikv_config::Config;
use aikv_db::value::EncodingLimits;
use decide::{AofSetting, Settings, decide};
use std::io;
use std::path::Path;
use survey::Survey;

/// The inputs of one decision. The settings are fixed, although CONFIG SET can run during a load.
pub struct Start {
    survey: Survey,
    settings: Settings,
    limits: EncodingLimits,
    /// The Unix time that determines which keys have expired.
    now_ms: i64,
}

impl Start {
    /// Surveys `data_dir` for a server, which must hold the locks on its files.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn of_server(data_dir: &Path, config: &Config, now_ms: i64) -> io::Result<Start> {
        let settings = Settings::of_server(config);
        // The AOF may belong to another user.
        let is_off = settings.aof == AofSetting::Off;
        let survey = if is_off { Survey::default() } else { Survey::of_server(data_dir, config, now_ms)? };
        Ok(Start { survey, settings, limits: EncodingLimits::from_config(config), now_ms })
    }

    /// Returns the plan for a log that a tool has found and `loaded`, and for the RDB file beside it.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn plan_for_tool(
        log: &Path,
        rdb: Option<&Path>,
        loaded: &LoadedAof<'_>,
        config: &Config,
        purpose: Purpose,
    ) -> io::Result<Plan> {
        let mut start = Start {
            survey: Survey::of_files(log, rdb.unwrap_or(Path::new("")), config)?,
            settings: Settings::of_tool(config, purpose),
            limits: EncodingLimits::from_config(config),
            now_ms: loaded.now_ms,
        };
        Ok(start.plan(Some(loaded)).expect("the AOF is loaded"))
    }

    /// Returns true if a server with `config` may load the AOF in the working directory, and so must lock it.
    ///
    /// # Errors
    /// Fails if the record of the AOF cannot be read.
    pub fn may_load_aof(config: &Config) -> io::Result<bool> {
        let setting = Settings::of_server(config).aof;
        if config.appendonly || config.cluster_enabled || setting == AofSetting::Off {
            return Ok(config.appendonly);
        }
        let manifest = super::aof_dir_in(config.dir.clone(), config).manifest_path();
        Ok(survey::AofSurvey::of(&manifest)?.can_be_continued())
    }

    /// Returns the plan. Returns `None` if the caller must load the AOF, and then ask again.
    pub fn plan(&mut self, loaded: Option<&LoadedAof<'_>>) -> Option<Plan> {
        loop {
            match decide(&self.survey, self.settings) {
                Ok(plan) => return Some(plan),
                Err(question) => self.survey.answer(question, loaded, self.limits, self.now_ms)?,
            }
        }
    }
}
