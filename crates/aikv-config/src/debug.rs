//! Settings changed by DEBUG subcommands. They last until the process exits and are not visible to CONFIG GET
//! or CONFIG REWRITE.

use super::ClusterVersion;

/// Test switches controlled by DEBUG subcommands, or by the cluster simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DebugSettings {
    /// Enables active expiration (SET-ACTIVE-EXPIRE).
    pub active_expire: bool,
    /// Skips all cron jobs (PAUSE-CRON).
    pub pause_cron: bool,
    /// Allows scripts to run `NOSCRIPT` commands (SET-DISABLE-DENY-SCRIPTS).
    pub allow_denied_in_scripts: bool,
    /// Skips checksum validation of loaded data (SET-SKIP-CHECKSUM-VALIDATION).
    pub skip_checksums: bool,
    /// Disables resizing of reply buffers (REPLYBUFFER RESIZING 0).
    pub keep_reply_buffers: bool,
    /// Interval at which the peak usage of a reply buffer is reset, or `None` for never (REPLYBUFFER
    /// PEAK-RESET-TIME).
    pub reply_peak_reset_ms: Option<u64>,
    /// Delay added to each AOF flush (AOF-FLUSH-SLEEP).
    pub aof_flush_sleep_us: u64,
    /// Pauses the keyspace scan of a snapshot (SNAPSHOT PAUSE). SNAPSHOT STEP then advances the scan.
    pub pause_snapshot_scan: bool,
    /// The cluster version that a simulated node announces. `None` announces that of this release.
    pub release: Option<ClusterVersion>,
}

/// Default interval at which the peak usage of a reply buffer is reset.
pub const REPLY_PEAK_RESET_MS: u64 = 5000;

impl Default for DebugSettings {
    fn default() -> DebugSettings {
        DebugSettings {
            active_expire: true,
            pause_cron: false,
            allow_denied_in_scripts: false,
            skip_checksums: false,
            keep_reply_buffers: false,
            reply_peak_reset_ms: Some(REPLY_PEAK_RESET_MS),
            aof_flush_sleep_us: 0,
            pause_snapshot_scan: false,
            release: None,
        }
    }
}
