//! Warnings about data that another server has sent or saved, and that this one does not hold exactly.

use crate::server::Server;
use aikv_metrics::health::{Warning, WarningKind};
use aikv_persistence::replication::source_options::describe_differences;

const DATA_LEFT_OUT: &str = "the last loaded RDB has search indexes or other data of a module that AiKv \
    cannot load; the server log names the module; create the indexes again, and restart this server to end \
    the warning";

impl Server {
    pub(super) fn source_warnings(&self) -> impl Iterator<Item = Warning> {
        let (loaded, link) = (self.persistence.rdb.loaded, self.primary_link());
        let left_out = (loaded.has_dropped_indexes || loaded.has_dropped_module_data)
            .then(|| WarningKind::DataLeftOut.warn(DATA_LEFT_OUT.to_owned()));
        let refusal = link.and_then(|link| link.psync_refusal.as_ref()).map(|reply| {
            let text =
                format!("the source refuses PSYNC with \"{reply}\"; allow that command for masteruser");
            WarningKind::SourceRefuses.warn(text)
        });
        let own_value = |option: &aikv_config::OptionSpec| Some(option.value(&self.config).text());
        let differences = link.and_then(|link| describe_differences(&link.source_options, own_value));
        [left_out, refusal, differences.map(|text| WarningKind::SettingDiffers.warn(text))]
            .into_iter()
            .flatten()
    }
}
