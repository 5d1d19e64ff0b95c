//! Decides when the dashboard's status badge is red. The badge reports more problems than `/health` does,
//! such as a short election or a failed save. `/health` omits those, because a load balancer must not react
//! to them.

use super::cluster::ClusterView;
use crate::MetricsSnapshot;
use crate::history::{MetricsHistory, Refusal};
use crate::info::{Info, InfoValue};

/// Returns the most direct reason why requests or disk writes fail, or `None` if none do.
pub(super) fn failure(
    snapshot: &MetricsSnapshot,
    cluster: Option<&ClusterView<'_>>,
    history: &MetricsHistory,
    now_ns: u64,
) -> Option<String> {
    snapshot
        .health_failure(now_ns)
        .or_else(|| cluster?.leaderless_shard())
        .or_else(|| history.recent_refusal(now_ns).map(describe_refusal))
        .or_else(|| persistence_failure(&snapshot.info))
}

fn describe_refusal(refusal: Refusal) -> String {
    match refusal {
        Refusal::Request(code) => format!("requests failed with {code} in the last few seconds"),
        Refusal::Relay => "the service port refused clients in the last few seconds".to_owned(),
        Refusal::Connection => {
            "connections were refused in the last few seconds, by maxclients or protected mode".to_owned()
        }
    }
}

fn persistence_failure(info: &Info) -> Option<String> {
    let mut failed =
        info.fields().filter(|field| matches!(field.value, InfoValue::State { is_on: false, .. }));
    let operation = failed.find_map(|field| match &*field.name {
        "rdb_last_bgsave_status" => Some("save"),
        "aof_last_bgrewrite_status" => Some("AOF rewrite"),
        "aof_last_write_status" => Some("AOF write"),
        "tier_last_write_status" => Some("write to the disk tier"),
        _ => None,
    })?;
    Some(format!("the last {operation} failed; see the server log"))
}
