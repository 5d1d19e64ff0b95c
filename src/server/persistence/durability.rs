//! States which acknowledged writes a kill and a power cut can lose, for the server log and the dashboard.

use crate::server::Server;
use aikv_cluster::wal::FsyncPolicy;
use aikv_config::{Appendfsync, Choice, Config, WriteAcks};
use aikv_sys::journal;

const NOTHING: &str = "no acknowledged write";

/// The file that a commit fsyncs under `appendfsync always`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FsyncTarget {
    Log,
    Journal,
}

impl Server {
    /// Reports the journal from the start on, although its ring is created only by the first write.
    pub(crate) fn fsync_target(&self) -> FsyncTarget {
        let is_wanted = match self.cluster.node() {
            Some(node) => node.fsync_policy.get() == FsyncPolicy::Journal,
            None => self.persistence.aof.wants_journal(&self.config),
        };
        if is_wanted && !journal::is_unavailable() { FsyncTarget::Journal } else { FsyncTarget::Log }
    }
}

/// Returns one line on what a kill and a power cut can lose with the settings in effect.
pub(crate) fn describe_durability(config: &Config, target: FsyncTarget) -> String {
    let journal = if target == FsyncTarget::Journal { ", with the journal" } else { "" };
    let policy = format!("{}{journal}", config.appendfsync.name());
    let (storage, kill, power_cut) = if config.cluster_enabled {
        let (kill, power_cut) = losses_of_node(config);
        (format!("Raft log, appendfsync {policy}"), kill, power_cut)
    } else if config.appendonly {
        (format!("AOF, appendfsync {policy}"), NOTHING, power_cut_loss_of_aof(config))
    } else if config.save.is_empty() {
        let loss = "all writes since the last SAVE";
        ("no AOF, no save points".to_owned(), loss, loss)
    } else {
        let loss = "all writes since the last snapshot";
        ("no AOF".to_owned(), loss, loss)
    };
    let cache = match (config.cache_databases.is_empty(), config.cluster_enabled) {
        (false, true) if kill == NOTHING => {
            ". The loss of the leader loses the latest writes to cache-databases"
        }
        (false, false) if power_cut == NOTHING => {
            ". A power cut loses about 2 seconds of writes to cache-databases"
        }
        _ => "",
    };
    if kill == power_cut {
        format!("a kill or a power cut loses {kill} ({storage}){cache}")
    } else {
        format!("a kill loses {kill}, and a power cut loses {power_cut} ({storage}){cache}")
    }
}

fn power_cut_loss_of_aof(config: &Config) -> &'static str {
    match config.appendfsync {
        Appendfsync::No => "the writes that the kernel has not flushed",
        _ if config.no_appendfsync_on_rewrite => {
            "the latest writes, or all that the kernel has not flushed during a background save"
        }
        Appendfsync::Everysec => "about 2 seconds of writes, or more on a slow disk",
        Appendfsync::Always => NOTHING,
    }
}

/// Returns the losses after a kill and after a power cut.
fn losses_of_node(config: &Config) -> (&'static str, &'static str) {
    const UNCOMMITTED: &str = "the writes that a majority does not have yet";
    match (config.cluster_write_acks, config.appendfsync) {
        (WriteAcks::Quorum, Appendfsync::Always) => (NOTHING, NOTHING),
        (WriteAcks::Quorum, _) => (NOTHING, "about 2 seconds of writes if it hits a majority"),
        (WriteAcks::Local, Appendfsync::Always) => (UNCOMMITTED, UNCOMMITTED),
        (WriteAcks::Local, _) => (UNCOMMITTED, "about 2 seconds of writes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_config::Defaults;

    #[test]
    fn only_safe_settings_promise_to_lose_nothing() {
        let cases = [
            ("hz 10", "a kill or a power cut loses no acknowledged write (AOF, appendfsync always)"),
            ("appendfsync everysec", "a kill loses no acknowledged write, and a power cut loses about 2 sec"),
            ("appendfsync no", "a power cut loses the writes that the kernel has not flushed"),
            ("no-appendfsync-on-rewrite yes", "a power cut loses the latest writes"),
            ("cache-databases 1", "always). A power cut loses about 2 seconds of writes to cache-databases"),
            ("appendonly no", "a kill or a power cut loses all writes since the last snapshot"),
            ("cluster-enabled yes", "a kill or a power cut loses no acknowledged write (Raft log"),
            ("cluster-enabled yes appendfsync everysec", "about 2 seconds of writes if it hits a majority"),
            ("cluster-enabled yes cluster-write-acks local", "a kill or a power cut loses the writes that a"),
        ];
        for (settings, expected) in cases {
            let words: Vec<&[u8]> = settings.split(' ').map(str::as_bytes).collect();
            let mut config = Config::with_defaults(Defaults::Aikv);
            config.set(&Vec::from_iter(words.chunks(2).map(|pair| (pair[0], pair[1])))).unwrap();
            let line = describe_durability(&config, FsyncTarget::Log);
            assert!(line.contains(expected), "{settings}: {line}");
        }
    }
}
