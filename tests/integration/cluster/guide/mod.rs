//! Runs every `bash` block of the guides to clusters, migration, replication and TLS on simulated machines.
//! Before a repair, a test causes the failure that it repairs. Commands that need no such test, or have one
//! elsewhere, are in `sh` blocks. Also runs the script behind `make cluster`.

mod ha;
mod machines;
mod moving;
mod operator;
mod pages;
mod sandbox;
mod sharded;
mod standalone;
mod standby;

use super::harness::call;
use crate::AIKV;
use aikv_testkit::{Reply, ServerProcess, signal, wait_until};
use sandbox::Sandbox;

#[test]
#[ignore = "needs redis-cli"]
fn local_cluster_stops_on_signal_and_restarts_with_its_data() {
    let sandbox = Sandbox::new();
    let script = format!("exec '{}/scripts/local-cluster' '{AIKV}' nodes 7000", env!("CARGO_MANIFEST_DIR"));
    for count in 1..=2 {
        let mut child = sandbox.spawn(&sandbox.move_ports(&script));
        wait_until("the cluster", || {
            assert!(child.try_wait().unwrap().is_none(), "{}", sandbox.output());
            sandbox.output().contains("Press Ctrl-C")
        });
        let port = sandbox.port(7000);
        assert_eq!(call(&[port], &mut port.clone(), &[b"INCR", b"runs"]), Some(Reply::Int(count)));
        // Send SIGTERM. The script handles SIGINT in the same way, but SIGINT is ignored if the test runs as
        // a background job.
        signal(child.id(), libc::SIGTERM);
        wait_until("the script to end", || child.try_wait().unwrap().is_some());
        assert!(child.wait().unwrap().success());
        assert!((0..6).all(|node| ServerProcess::try_connect(sandbox.port(7000 + node)).is_none()));
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn local_cluster_in_ha_mode_restarts_a_killed_node() {
    let sandbox = Sandbox::new();
    let script = format!(
        "exec '{}/scripts/local-cluster' '{AIKV}' nodes 7001 6381 26381 7004",
        env!("CARGO_MANIFEST_DIR")
    );
    let mut child = sandbox.spawn(&sandbox.move_ports(&script));
    wait_until("the cluster", || sandbox.output().contains("Press Ctrl-C"));
    let sentinel_port = sandbox.port(26381);
    wait_until("the Sentinel ports", || {
        sandbox.output().contains(&format!("ports {sentinel_port} to"))
            && ServerProcess::try_connect(sentinel_port).is_some()
    });
    wait_until("a reader port", || ServerProcess::try_connect(sandbox.port(7005)).is_some());
    let pid = ServerProcess::try_connect(sandbox.port(7001)).unwrap().info("process_id");
    signal(pid.parse().unwrap(), libc::SIGKILL);
    wait_until("the message", || sandbox.output().contains("Restarting"));
    wait_until("the restart", || ServerProcess::try_connect(sandbox.port(7001)).is_some());
    drop(sandbox);
    child.wait().unwrap();
}
