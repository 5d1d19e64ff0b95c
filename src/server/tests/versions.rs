//! The two ways in which a command waits for a cluster version. `make test-upgrade` runs real releases.

use super::routing::node;
use crate::testing::TestServer;
use aikv_cluster::topology::Topology;
use aikv_cluster::version::{MIN_PROTOCOL_VERSION, PROTOCOL_VERSION};
use aikv_config::ClusterVersion;
use aikv_db::command::spec::{SPEC, Spec};
use aikv_db::command::{CmdResult, Ctx, DataFn, Outcome};
use aikv_db::keyspace::HashedKey;
use aikv_persistence::rdb::Compression;
use aikv_persistence::rdb::dump::{dump, dump_libraries};
use aikv_sys::util::quote::push_quoted;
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
    server.lifecycle.set_replica(false);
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
fn set_members_get_ttls_only_from_cluster_version_7() {
    let mut source = node_at(ClusterVersion::V7);
    let client = source.connect();
    source.run(client, &format!("SADDEX small EX 9 MEMBERS 1 a\r\nSADDEX large EX 9 MEMBERS 1 {:099}", 0));
    let restores = ["small", "large"].map(|name| {
        let entry = source.keyspace.peek(0, HashedKey::new(name.as_bytes())).unwrap();
        let mut request = format!("RESTORE {name} 0 ").into_bytes();
        push_quoted(&mut request, &dump(&entry, Compression::Off));
        String::from_utf8(request).unwrap()
    });
    let commands = ["SADDEX s EX 9 MEMBERS 1 a", "SEXPIRE s 9 MEMBERS 1 a", "SPERSIST s MEMBERS 1 a"];
    for version in [ClusterVersion::V6, ClusterVersion::V7] {
        let mut server = node_at(version);
        let client = server.connect();
        for request in restores.iter().map(String::as_str).chain(commands) {
            let reply = server.request(client, request);
            let is_refused = version == ClusterVersion::V6;
            assert_eq!(reply.contains("needs cluster version 7"), is_refused, "{request}: {reply}");
            assert_eq!(reply.starts_with('-'), is_refused, "{request}: {reply}");
        }
    }
}

#[test]
fn library_repeats_a_function_name_only_from_cluster_version_7() {
    let code = |count: u8| {
        format!("#!lua name=a\nfor i = 1, {count} do redis.register_function('f', function() end) end")
    };
    let request = |head: &str, arg: &[u8], tail: &str| {
        let mut request = head.as_bytes().to_vec();
        push_quoted(&mut request, arg);
        String::from_utf8(request).unwrap() + tail
    };
    let payload = dump_libraries(&[code(2).as_bytes()], Compression::Off);
    let mut server = node_at(ClusterVersion::V6);
    let client = server.connect();
    for request in [
        request("FUNCTION LOAD ", code(2).as_bytes(), ""),
        request("FUNCTION RESTORE ", &payload, ""),
        request("FUNCTION RESTORE ", &payload, " FLUSH"),
    ] {
        let reply = server.request(client, &request);
        assert!(reply.contains("needs cluster version 7"), "{request}: {reply}");
    }
    assert_eq!(server.request(client, &request("FUNCTION LOAD ", code(1).as_bytes(), "")), "$1\r\na\r\n");
    let functions = &mut server.scripting.scripts.functions;
    for (version, is_accepted) in [(ClusterVersion::V6, false), (ClusterVersion::V7, true)] {
        let copied = functions.for_log(Some(version), |it| it.replace_all(&[code(2).into_bytes()]));
        assert_eq!(copied.is_ok(), is_accepted);
    }
}

#[test]
fn new_commands_and_arguments_wait_for_their_cluster_version() {
    for reply in replies_at(MIN_PROTOCOL_VERSION) {
        assert!(reply.contains(&format!("needs cluster version {PROTOCOL_VERSION}")), "{reply}");
    }
    assert_eq!(replies_at(PROTOCOL_VERSION), ["+OK\r\n"; 3]);
}
