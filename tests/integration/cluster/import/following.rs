//! An import with `--follow` while a server stops, a replica is promoted, or an index changes.

use super::*;

#[test]
fn promoted_replica_continues_the_stream_after_pings_that_it_never_got() {
    let (mut source, target) = (start_primary_and_replica(), start(""));
    let mut import = Import::follow(&source[0], &target);
    let mut client = source[0].connect();
    client.line("INCR count");
    assert_eq!(client.line("WAIT 1 0"), Reply::Int(1));
    run(&source[1..], &["REPLICAOF NO ONE"]);
    wait_until("the loss of the replica", || client.info("connected_slaves") == "1");
    run(&source[..1], &["DEBUG REPLICATE PING"]);
    import.wait_for("lag 0", import.process.log().matches("lag 0").count() + 2);
    source[0].kill();
    run(&source[1..], &["INCR count"]);
    import.wait_for("Resumed from", 1);
    import.cut_over();
    assert_eq!(text(target.connect().line("GET count")), "2");
}

fn assert_import_is_not_counted_and_delays_no_shutdown(source: &mut ServerProcess) {
    let target = start("");
    let mut import = Import::follow(source, &target);
    let mut client = source.connect();
    client.line("CONFIG SET shutdown-timeout 99999");
    client.line("INCR count");
    import.wait_for("lag 0 bytes, 1 writes", 1);
    assert_eq!(client.line("WAIT 1 300"), Reply::Int(0));
    assert_eq!(client.line("FAILOVER TIMEOUT 500"), ok());
    wait_until("the end of the failover", || client.info("master_failover_state") == "no-failover");
    assert!(source.log().contains("never caught up"), "{}", source.log());
    client.line("INCR count");
    source.signal(libc::SIGTERM);
    assert!(source.wait_for_exit().success());
    assert_eq!(text(target.connect().line("GET count")), "2");
}

#[test]
fn aikv_neither_counts_nor_promotes_nor_awaits_the_import() {
    for options in ["", "--shutdown-on-sigterm failover"] {
        assert_import_is_not_counted_and_delays_no_shutdown(&mut start(options));
    }
}

#[test]
#[ignore = "needs redis-8, valkey"]
fn redis_and_valkey_neither_count_nor_promote_nor_await_the_import() {
    for name in ["redis-8", "valkey"] {
        assert_import_is_not_counted_and_delays_no_shutdown(&mut crate::start_program(&reference(name), ""));
    }
}

#[test]
fn import_survives_the_planned_stop_of_a_primary_of_shards() {
    let (source, mut target) = (start(""), Cluster::with_replicas(2));
    let mut import = Import::follow(&source, &target.nodes[0]);
    under_writes(&[source.port], || {
        target.run_ok(0, "CONFIG SET shutdown-timeout 60");
        target.nodes[0].shut_down(b"FAILOVER");
        import.wait_for("Resumed on", 1);
    });
    import.cut_over();
    assert_same_writes(&[source.port], &target.ports()[1..]);
}

#[test]
fn index_change_of_a_sharded_source_must_be_repeated_on_the_target() {
    let source = start_cluster(2);
    run(&source.nodes, &["FT.CREATE i SCHEMA t TEXT"]);
    for (change, is_repeated) in [
        ("FT.CREATE new SCHEMA t TEXT", false),
        ("FT.ALIASADD alias i", false),
        ("FT.ALTER i SCHEMA ADD n NUMERIC", false),
        ("FT.DROPINDEX new", false),
        ("FT.ALIASADD other i", true),
    ] {
        let target = [start("")];
        let import = Import::follow(&source.nodes[0], &target[0]);
        run(&source.nodes, &[change]);
        if is_repeated {
            run(&target, &[change]);
        }
        import.process.signal(libc::SIGINT);
        import.expect(is_repeated, if is_repeated { "Verified" } else { "has changed the search index" });
    }
}

#[test]
fn user_who_cannot_see_the_indexes_of_a_sharded_source_must_accept_their_loss() {
    let (source, target) = (start_cluster(1), start(""));
    let from = address(&source.nodes[0]);
    for command in ["ft._list", "ft.info", "ft.aliaslist", "ft.syndump"] {
        run(&source.nodes, &[&format!("ACL SETUSER default +@all -{command}")]);
        Import::start(&from, &target, &["--follow"]).expect(false, &format!("the '{command}' command"));
    }
    let mut import = Import::start(&from, &target, &["--follow", "--accept-loss"]);
    import.wait_for("Following: lag", 1);
    import.process.signal(libc::SIGINT);
    import.expect(true, "Cannot check whether the source changes a search index");
}

#[test]
fn index_that_the_target_refuses_fails_the_import_before_it_follows() {
    let (source, target) = ([start("")], [start("")]);
    run(&source, &["FT.CREATE i SCHEMA t TEXT"]);
    run(&target, &["ACL SETUSER default -ft.create"]);
    Import::start(&address(&source[0]), &target[0], &["--follow"]).expect(false, "'i' could not be created");
}

#[test]
fn end_of_import_mode_fences_the_import() {
    let (standalone, cluster) = (start(""), ServiceCluster::start(&[]));
    let node_port = cluster.cluster.nodes[0].port;
    for (import_port, mut target) in [
        (standalone.port, standalone.connect()),
        (cluster.service_ports[0], cluster.connect(0)),
        (node_port, cluster.connect(0)),
    ] {
        let source = [start("")];
        let import = Import::follow_ports(source[0].port, import_port);
        assert_eq!(target.line("CONFIG SET import-mode no"), ok());
        assert_eq!(target.line("SET owner target"), ok());
        run(&source, &["SET owner source"]);
        import.expect(false, "incomplete");
        assert_eq!(text(target.line("GETDEL owner")), "target");
    }
}

#[test]
fn import_mode_ends_after_the_import_is_killed() {
    let (source, target) = (start(""), start(""));
    Import::follow(&source, &target).process.kill();
    wait_until("the end of the mode", || !is_in_import_mode(&target));
    assert!(target.log().contains("aikv import has gone"));
}
