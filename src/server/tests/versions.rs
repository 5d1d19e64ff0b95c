//! The two ways in which a command waits for a cluster version. `make test-upgrade` runs real releases.

use super::routing::node;
use crate::testing::TestServer;
use aikv_cluster::topology::Topology;
use aikv_cluster::version::{MIN_PROTOCOL_VERSION, PROTOCOL_VERSION};
use aikv_config::ClusterVersion;
use aikv_db::command::spec::{SPEC, Spec};
use aikv_db::command::{CmdResult, Ctx, DataFn, Outcome};
use std::sync::Arc;

/// The unit tests' command table also has these.
pub(crate) const GATED_COMMANDS: &[(Spec, DataFn)] = &[
    (Spec { name: "new-command", arity: 1, min_cluster_version: PROTOCOL_VERSION, ..SPEC }, reply_ok),
    (Spec { name: "new-argument", arity: 1, ..SPEC }, check_and_reply_ok),
];

fn reply_ok(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn check_and_reply_ok(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.require_cluster_version(PROTOCOL_VERSION, "new-argument")?;
    reply_ok(ctx)
}

fn node_at(version: ClusterVersion) -> TestServer {
    let mut server: TestServer = node();
    let cluster = server.cluster.expect_node();
    let mut topology = serde_json::to_value(Topology::clone(cluster.topology())).unwrap();
    topology["cluster_version"] = version.0.into();
    cluster.set_topology(Arc::new(serde_json::from_value(topology).unwrap()));
    server.refresh_derived_state();
    server
}

fn replies_at(version: ClusterVersion) -> [String; 3] {
    let mut server = node_at(version);
    let client = server.connect();
    ["NEW-COMMAND", "NEW-ARGUMENT", "EVAL_RO 'return redis.call(\"NEW-COMMAND\")' 0"]
        .map(|request| server.request(client, request))
}

#[test]
fn new_commands_and_arguments_wait_for_their_cluster_version() {
    for reply in replies_at(MIN_PROTOCOL_VERSION) {
        assert!(reply.contains(&format!("needs cluster version {PROTOCOL_VERSION}")), "{reply}");
    }
    assert_eq!(replies_at(PROTOCOL_VERSION), ["+OK\r\n"; 3]);
}
