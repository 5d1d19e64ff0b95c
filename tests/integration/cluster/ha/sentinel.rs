//! The Sentinel port of real nodes. `relay::sentinel::tests` covers its limits and deadlines.

use super::{ServiceCluster, ok};
use crate::AIKV;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, http_get, reference, wait_until};
use std::net::TcpListener;
use std::process::Command;

fn connect(port: u16) -> Client {
    wait_until("the Sentinel port", || ServerProcess::try_connect(port).is_some());
    ServerProcess::try_connect(port).unwrap()
}

fn wait_for_master(port: u16, master_port: u16) {
    let expected = Reply::Array(vec![Reply::Text("127.0.0.1".into()), Reply::Text(master_port.to_string())]);
    wait_until("the master", || connect(port).line("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster") == expected);
}

fn start(ports: [u16; 3], first_metrics_port: u16) -> ServiceCluster {
    let service = ServiceCluster::start_with(|node| {
        let metrics_port = if node == 0 { first_metrics_port } else { 0 };
        let line = format!("--sentinel-port {} --metrics-port {metrics_port}", ports[node]);
        line.split(' ').map(str::to_owned).collect()
    });
    for port in ports {
        wait_until("all Sentinel ports", || connect(port).info("master0").ends_with("sentinels=3"));
    }
    service
}

#[test]
fn port_follows_the_leader_closes_without_one_and_reports_a_conflict() {
    let (ports, metrics_port) = ([(); 3].map(|()| free_port()), free_port());
    let mut service = start(ports, metrics_port);
    let mut client = connect(ports[0]);
    assert_eq!(client.line("AUTH unlogged"), ok());
    for words in ["TRACKING ON OPTIN", "NO-EVICT ON", "NO-TOUCH ON", "SETINFO lib-name SE.Redis"] {
        assert_eq!(client.line(&format!("CLIENT {words}")), ok());
    }
    wait_until("the advice", || service.cluster.nodes[0].log().contains("uses StackExchange.Redis"));
    client.line("SENTINEL FAILOVER mymaster").assert_error("run FAILOVER");
    client.line("SENTINEL MASTER other").assert_error("No such master");
    wait_until("the hint", || service.cluster.nodes[0].log().contains("'other', but the name is 'mymaster'"));
    client.line("SUBSCRIBE +switch-master");
    let master_port = service.service_ports[service.hand_over()];
    while !format!("{:?}", client.read().expect("an event")).contains(&format!(" {master_port}\"")) {}
    for port in ports {
        wait_for_master(port, master_port);
    }

    assert_eq!(service.connect(0).line("CONFIG SET cluster-node-timeout 1000"), ok());
    service.cluster.nodes[2].kill();
    wait_until("the flags of the stopped node", || {
        let reply = connect(ports[0]).try_call(&[b"SENTINEL", b"SENTINELS", b"mymaster"]);
        format!("{reply:?}").matches("s_down,sentinel,disconnected").count() == 1
    });
    service.cluster.nodes[1].kill();
    wait_until("the closed port", || ServerProcess::try_connect(ports[0]).is_none());
    let intruder = TcpListener::bind(("127.0.0.1", ports[0])).unwrap();
    service.restart(1, &[]);
    let has_warning = || http_get(metrics_port, "/health").contains("Cannot open the Sentinel port");
    wait_until("the warning", has_warning);
    wait_until("readiness", || http_get(metrics_port, "/readyz").contains("200 OK"));
    drop(intruder);
    wait_until("the retry", || !has_warning());
    wait_for_master(ports[0], service.service_ports[service.leader(&[0, 1])]);
}

#[test]
fn node_does_not_start_without_a_service_port_or_beside_an_old_sentinel() {
    let (dir, taken) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    for (service_port, error) in [(0, "requires a service port"), (free_port(), "stop that Sentinel")] {
        let line = format!(
            "--cluster-mode ha --port {} --service-port {service_port} --sentinel-port {}",
            free_port(),
            taken.local_addr().unwrap().port()
        );
        let mut node = ServerProcess::spawn(Command::new(AIKV).args(line.split(' ')), dir.path(), 0);
        assert!(!node.wait_for_exit().success() && node.log().contains(error), "{}", node.log());
    }
}

/// Returns the lines of a reply, without numbers and IDs, and without the fields that only Sentinel has.
fn shape(client: &mut Client, line: &str) -> String {
    let reply = String::from_utf8(client.try_call_raw(&Vec::from_iter(line.split(' '))).unwrap()).unwrap();
    let extra = "link-|last-|down-after|info-refresh|role-|config-epoch|failover-timeout|parallel|voted-";
    let ignored = format!(r"\$\d+\r\n(?:{extra}).*\n.*\n.*\n|[0-9a-f]{{40}}|\d+");
    regex::Regex::new(&ignored).unwrap().replace_all(&reply, "").into_owned()
}

#[test]
#[ignore = "needs redis-8"]
fn replies_have_the_shapes_of_a_real_sentinel() {
    let (ports, dir) = ([(); 3].map(|()| free_port()), tempfile::tempdir().unwrap());
    let redis = ServerProcess::program(&reference("redis-8"), dir.path(), &[]);
    let sentinels = ["a", "b", "c"].map(|file| {
        let port = free_port();
        let config = format!("port {port}\nsentinel monitor mymaster 127.0.0.1 {} 2\n", redis.port);
        std::fs::write(dir.path().join(file), config).unwrap();
        ServerProcess::spawn(Command::new(reference("redis-8")).args([file, "--sentinel"]), dir.path(), port)
    });
    let _service = start(ports, 0);
    let (mut real, mut own) = (connect(sentinels[0].port), connect(ports[0]));
    wait_until("the Sentinels", || {
        shape(&mut real, "SENTINEL SENTINELS mymaster").matches("\nsentinel\r").count() == 2
    });
    let mut compare = |line: &str| assert_eq!(shape(&mut own, line), shape(&mut real, line), "{line}");
    for protocol in [2, 3] {
        compare(&format!("HELLO {protocol}"));
        for word in ["GET-MASTER-ADDR-BY-NAME", "MASTER", "SENTINELS", "REPLICAS", "SLAVES", "CKQUORUM"] {
            for name in [" mymaster", " other", ""] {
                compare(&format!("SENTINEL {word}{name}"));
            }
        }
        let others = "SENTINEL MASTERS,ROLE,PING,PING a,HELLO 4,CLIENT SETNAME a,CLIENT SETINFO LIB-NAME a,\
                      SUBSCRIBE a,PSUBSCRIBE b*,PING,UNSUBSCRIBE,PUNSUBSCRIBE b*,UNSUBSCRIBE";
        for line in others.split(',') {
            compare(line);
        }
    }
}
