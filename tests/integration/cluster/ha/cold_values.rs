//! Three nodes that hold five times their `maxmemory`.

use super::*;
use crate::cold_values::{KEYS, TIER, number, verify, words, write};
use std::process::Command;

fn wait_for_digest(service: &ServiceCluster, digest: &Reply) {
    for node in &service.cluster.nodes {
        let client = &mut node.connect();
        wait_until("equal digests", || client.line("DEBUG DIGEST") == *digest);
        assert!(number(client, "tier_keys") > KEYS * 3 / 4);
    }
}

#[test]
fn tiered_data_survives_a_failover_a_replaced_node_a_backup_and_a_restore() {
    let mut service = ServiceCluster::start(&words(&format!("{TIER} --debug-cold-values no")));
    let old = service.leader(&[0, 1, 2]);
    write(&mut service.connect(old), 0..KEYS);
    service.cluster.nodes[old].kill();
    let new = service.leader(&[(old + 1) % 3, (old + 2) % 3]);
    write(&mut service.connect(new), KEYS..KEYS + 100);
    verify(&mut service.connect(new), 0..KEYS + 100);
    let digest = service.cluster.run(new, "DEBUG DIGEST");

    // The old directory may hold the secret.
    let _lost_disk = std::mem::replace(&mut service.cluster.dirs[old], tempfile::tempdir().unwrap());
    service.restart(old, &[]);
    service.wait_until_redundant();
    wait_for_digest(&service, &digest);

    let dir = tempfile::tempdir().unwrap();
    let run_tool = |line: &str| {
        let output = Command::new(AIKV).args(words(line)).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    let address = format!("127.0.0.1:{}", service.service_ports[new]);
    run_tool(&format!("backup {address} --to backups"));
    assert_eq!(service.connect(new).line("FLUSHALL"), ok());
    run_tool(&format!("import backups --to {address}"));
    wait_for_digest(&service, &digest);
    run_tool(&format!("restore backups --dir . {TIER}"));
    assert_eq!(ServerProcess::aikv(dir.path(), &words(TIER)).connect().line("DEBUG DIGEST"), digest);
}
