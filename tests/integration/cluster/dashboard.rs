//! Tests of the dashboard's cluster view, with three nodes that share one host and one `metrics-port`.

use super::ha::ServiceCluster;
use super::harness::{Cluster, call, text};
use crate::metrics::wait_for_data;
use aikv_testkit::browser::Browser;
use aikv_testkit::port::free_port;
use aikv_testkit::{serial_guard, wait_until};
use serde_json::Value;

/// Starts one shard of three nodes in the zones `<i>0` to `<i>2`. Node 0 is the primary.
fn start_shard(args: &[&str]) -> Cluster {
    let port = free_port().to_string();
    let cluster = Cluster::start(3, &[args, &["--metrics-port", &port]].concat());
    cluster.meet();
    cluster.assign_slots(1);
    let primary = text(cluster.run(0, "CLUSTER MYID"));
    for node in 1..3 {
        cluster.run_ok(node, &format!("CLUSTER REPLICATE {primary}"));
    }
    for node in 0..3 {
        cluster.run_ok(node, &format!("CONFIG SET cluster-zone <i>{node}"));
    }
    wait_until("three voters in both groups", || {
        text(cluster.run(0, "CLUSTER RAFT")).matches("voters=3 voters_available=3").count() == 2
    });
    cluster
}

fn metrics_port(cluster: &Cluster, node: usize) -> u16 {
    cluster.nodes[node].connect().info("metrics_port").parse().unwrap()
}

fn address(cluster: &Cluster, node: usize) -> String {
    format!("127.0.0.1:{}", cluster.nodes[node].port)
}

/// Returns the member of the first shard that has this client address, or null.
fn member<'a>(data: &'a Value, address: &str) -> &'a Value {
    let mut members = data["cluster"]["shards"][0]["members"].as_array().into_iter().flatten();
    members.find(|member| member["address"] == address).unwrap_or(&Value::Null)
}

#[test]
fn nodes_announce_their_dashboards_and_the_lag_of_a_stopped_replica() {
    // These servers start standalone and become cluster nodes later. By then, two of them have already failed
    // to open the shared metrics port.
    let mut cluster = start_shard(&[]);
    assert!(cluster.nodes[1].log().contains("is in use, so this node uses port"));
    let ports = [0, 1, 2].map(|node| metrics_port(&cluster, node));
    let data = wait_for_data(ports[1], "all dashboards", |data| {
        (0..3).all(|node| {
            let member = member(data, &address(&cluster, node));
            member["dashboard"]["port"] == ports[node] && member["lag_entries"] == 0
        }) && data["cluster"]["shards"][0]["voters"] == 3
    });
    assert_eq!(data["cluster"]["shards"][0]["slots"].to_string(), "[[0,16383]]");
    assert!(!data["cluster"].to_string().contains("secret"));

    let term = data["cluster"]["shards"][0]["term"].clone();
    let is_replica = |node: &usize| member(&data, &address(&cluster, *node))["role"] == "replica";
    let stopped = [2, 0].into_iter().find(is_replica).unwrap();
    cluster.nodes[stopped].kill();
    let mut port = cluster.nodes[1].port;
    for _ in 0..5 {
        call(&cluster.ports(), &mut port, &[b"INCR", b"counter"]);
    }
    wait_for_data(ports[1], "the lag", |data| {
        let member = member(data, &address(&cluster, stopped));
        // A new leader does not know the lag of a member that has never responded to it.
        let has_new_leader = data["cluster"]["shards"][0]["term"] != term;
        member["state"] == "unreachable" && (member["lag_entries"].as_u64() >= Some(5) || has_new_leader)
    });
}

#[test]
fn history_of_a_follower_has_relayed_clients_and_the_failover() {
    let mut service = ServiceCluster::start_with(|_| vec!["--metrics-port".into(), free_port().to_string()]);
    let has_row = |port: u16, column: &str, accepts: fn(&Value) -> bool| {
        let data = wait_for_data(port, "the history", |data| data["rows"].is_array());
        let index = data["columns"].as_array().unwrap().iter().position(|name| name == column).unwrap();
        data["rows"].as_array().unwrap().iter().any(|row| accepts(&row[index]))
    };
    let ports = [0, 1, 2].map(|node| metrics_port(&service.cluster, node));
    let mut clients = Vec::new();
    wait_until("relayed clients on two nodes", || {
        // Connect again each time, because an unplanned election disconnects the clients.
        clients.splice(.., [0, 1, 2].map(|node| service.connect(node)));
        ports.iter().filter(|port| has_row(**port, "relayed_clients", |n| n.as_u64() > Some(0))).count() >= 2
    });
    let leader = service.leader(&[0, 1, 2]);
    service.cluster.nodes[leader].kill();
    wait_until("the mark", || {
        has_row(ports[(leader + 1) % 3], "has_new_primary", |flag| *flag == Value::Bool(true))
    });
}

#[test]
#[ignore = "needs chromium"]
fn page_follows_failover_links_to_other_nodes_and_reports_lost_quorum() {
    let _serial = serial_guard();
    let mut cluster = start_shard(&["--cluster-enabled", "yes"]);
    let ports = [0, 1, 2].map(|node| metrics_port(&cluster, node));
    let row =
        |node: usize| format!("document.querySelector('tr[data-node=\"{}\"]')", address(&cluster, node));
    let rows = [0, 1, 2].map(row);
    let badge = |class: &str, text: &str| {
        format!("document.querySelector('#state.{class}').textContent.includes('{text}')")
    };
    let profile = tempfile::tempdir().unwrap();
    let mut page = Browser::open(&format!("http://127.0.0.1:{}/", ports[0]), profile.path());
    let warning = |text: &str| format!("document.getElementById('warnings').innerText.includes('{text}')");
    page.wait_for(&badge("warning", "ready"));
    page.wait_for(&warning("loss of host 127.0.0.1"));
    page.wait_for(&format!("{}.innerText.includes('<i>1')", rows[1]));
    page.wait_for(&format!("{}.querySelector('a').port === '{}'", rows[1], ports[1]));
    page.wait_for("document.getElementById('cluster').innerText.includes('0–16383')");
    page.assert_fits_phone();
    page.wait_for(
        "document.getElementById('cluster').offsetTop < document.getElementById('scope').offsetTop",
    );
    // A node on another host has a link unless its dashboard listens on a loopback address.
    let links = "['0.0.0.0', '10.1.0.2', 'fd00::2', '127.0.0.1']\
                 .map(ip => dashboardUrl({ host: '10.0.0.2', dashboard: { ip, port: 1 } }, '10.0.0.1'))";
    let expected = r#"["http://10.0.0.2:1/","http://10.1.0.2:1/","http://[fd00::2]:1/",null]"#;
    assert_eq!(page.evaluate(links), expected);

    // The page of a node that is down keeps its links, which lead to a node that is up.
    cluster.nodes[0].kill();
    page.wait_for(&badge("bad", "disconnected"));
    page.evaluate(&format!("{}.querySelector('a').click()", rows[1]));
    page.wait_for(&format!("location.port === '{}'", ports[1]));
    page.wait_for(&format!("[{}, {}].some(row => row.innerText.includes('leader'))", rows[1], rows[2]));
    page.wait_for(&warning(&format!("{} is unreachable", address(&cluster, 0))));

    cluster.nodes[2].kill();
    page.wait_for(&badge("bad", "waiting for a quorum, with 1 of 3 voters available"));
    page.assert_fits_phone();
}

#[test]
#[ignore = "needs chromium"]
fn page_says_leader_and_follower_in_ha_mode() {
    let _serial = serial_guard();
    let metrics = |_| vec!["--metrics-port".to_owned(), free_port().to_string()];
    let (service, profile) = (ServiceCluster::start_with(metrics), tempfile::tempdir().unwrap());
    let url = format!("http://127.0.0.1:{}/", metrics_port(&service.cluster, 0));
    let mut page = Browser::open(&url, profile.path());
    page.wait_for("/leader|follower/.test(document.getElementById('about').innerText)");
    page.wait_for("document.querySelector('td.primary').innerText === 'leader'");
    page.wait_for("document.querySelector('td.replica').innerText === 'follower'");
    assert_eq!(page.evaluate("/primary|replica\\b/.test(document.body.innerText)"), "false");
}
