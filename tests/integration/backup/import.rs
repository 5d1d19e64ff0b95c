//! Restores into a running server, and the ways to name a server.

use super::{Shell, backup_line, digest, import_line, run_all, send, start};
use crate::cluster::harness::Cluster;
use aikv_testkit::{Reply, wait_until};

fn ok() -> Reply {
    Reply::Text("OK".into())
}

#[test]
fn password_of_the_target_changes_only_on_request() {
    let (shell, old, new) = (Shell::new(), start(""), start(""));
    send(&new, "CONFIG SET requirepass n@w");
    send(&old, "SET key value");
    send(&old, "ACL SETUSER app on >app ~* +@all");
    send(&old, "CONFIG SET requirepass old");
    shell.run(&format!("REDISCLI_AUTH=old {}", backup_line(old.port, "backups")));
    let import =
        format!("aikv import backups --to redis://:n%40w@127.0.0.1:{} --parts data,users,options", new.port);
    shell.fails(&import, "The user 'default' has another password");
    let client = &mut new.connect();
    assert_eq!([client.line("AUTH n@w"), client.line("DBSIZE")], [ok(), Reply::Int(0)]);
    shell.run(&format!("{import} --passwords keep"));
    assert_eq!(["AUTH n@w", "AUTH app app"].map(|line| new.connect().line(line)), [ok(), ok()]);
    shell.run(&format!("{import} --replace --passwords restore"));
    assert_eq!(new.connect().line("AUTH old"), ok());
    shell.run(&backup_line(new.port, "others --user app -a app"));
}

#[test]
fn source_does_not_get_the_password_of_the_target() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    send(&source, "SET key value");
    for server in [&source, &target] {
        send(server, "CONFIG SET requirepass shared");
    }
    let import = format!("aikv import 127.0.0.1:{} --to 127.0.0.1:{}", source.port, target.port);
    shell.run("echo shared > password");
    for variable in ["REDISCLI_AUTH=shared", "REDISCLI_AUTH_FILE=password"] {
        shell.fails(
            &format!("{variable} {import}"),
            "NOAUTH Authentication required. Check --from-password or IMPORT_FROM_PASSWORD",
        );
    }
    shell.fails(&format!("IMPORT_FROM_PASSWORD=wrong {import} -a shared"), "WRONGPASS");
    shell.run(&format!("REDISCLI_AUTH=shared IMPORT_FROM_PASSWORD=shared {import}"));
}

#[test]
fn import_into_its_own_source_is_refused_under_any_name() {
    let (shell, server) = (Shell::new(), start(""));
    let import = format!("aikv import localhost:{0} --to 127.0.0.1:{0} --replace", server.port);
    shell.fails(&import, "is both a source and the target");
}

#[test]
fn import_fails_if_the_target_evicts() {
    let (shell, source) = (Shell::new(), start(""));
    let target = start("--maxmemory 8mb --maxmemory-policy allkeys-hits");
    send(&source, "DEBUG POPULATE 1000 key 10000");
    target.connect().call(&[b"EVAL", b"for i = 1, 5000 do redis.call('SET', i, 1, 'EX', 99999) end", b"0"]);
    shell.fails(&import_line(source.port, &target, ""), "has evicted");
    let output = shell.run(&import_line(source.port, &target, "--replace --allow-eviction 2>&1"));
    assert!(output.contains("has evicted") && !output.contains("Verified"), "{output}");
}

#[test]
fn prefix_puts_keys_beside_the_live_data_without_links_to_it() {
    let (shell, server) = (Shell::new(), start(""));
    let client = &mut server.connect();
    run_all(client, "TS.CREATE raw,TS.CREATE sum,TS.CREATE old:sum,TS.CREATE skipped,SET ttl 1 EX 9999");
    for destination in ["sum", "old:sum", "skipped"] {
        run_all(client, &format!("TS.CREATERULE raw {destination} AGGREGATION sum 10"));
    }
    run_all(client, "TS.ADD raw 1 5,FT.CREATE i SCHEMA t TAG");
    client.call(&[b"FUNCTION", b"LOAD", b"#!lua name=l\nredis.register_function('f', function() end)"]);
    shell.run(&backup_line(server.port, "backups"));
    run_all(client, "FT.DROPINDEX i,FUNCTION FLUSH,DEL old:sum");
    let import =
        format!("aikv import backups --to 127.0.0.1:{} --prefix old: --exclude skipped", server.port);
    assert!(shell.run(&import).ends_with("Copied 4 keys.\n"));
    shell.fails(&import, "has 4 of these keys");
    assert_eq!(client.line("PEXPIRETIME old:ttl"), client.line("PEXPIRETIME ttl"));
    assert!(!format!("{:?}", client.line("TS.INFO old:raw")).contains("skipped"));
    run_all(client, "TS.ADD old:raw 20 1");
    let has_sample = |key| client.line(&format!("TS.GET {key}")) != Reply::Array(Vec::new());
    assert_eq!(["old:sum", "old:old:sum", "sum", "skipped"].map(has_sample), [true, true, false, false]);
    for line in ["FT._LIST", "FUNCTION LIST"] {
        assert_eq!(send(&server, line), Reply::Array(Vec::new()), "{line}");
    }
}

#[test]
fn other_database_is_copied_into_shards_from_a_snapshot_and_from_a_scan() {
    let (shell, source, shards) = (Shell::new(), start(""), Cluster::start(2, &[]));
    shards.meet();
    shards.assign_slots(2);
    run_all(
        &mut source.connect(),
        "SET zero 1,SELECT 1,MSET a 1 b 2,ACL SETUSER u on nopass ~* +@all -psync",
    );
    let import = |rest| import_line(source.port, &shards.nodes[0], rest);
    shell.fails(&import("--db 1"), "--db 0, and the keys of each other one with --db N --to-db 0");
    shell.fails(&import("--to-db 0"), "--db");
    for rest in ["--db 1 --to-db 0 --follow", "--prefix p --follow"] {
        shell.fails(&import(rest), "cannot be used with");
    }
    shell.run(&import("--db 1 --to-db 0"));
    assert_eq!([shards.run(1, "GET a"), shards.run(0, "GET b")], ["1", "2"].map(|it| Reply::Text(it.into())));
    shell.run(&import("--db 1 --to-db 0 --prefix {b} --from-user u"));
    assert_eq!([0, 1].map(|node| shards.run(node, "DBSIZE")), [Reply::Int(3), Reply::Int(1)]);
}

#[test]
fn large_key_with_field_ttls_gets_the_prefix_and_the_database() {
    let (source, target, expected) = (start(""), start(""), start(""));
    for (server, db, prefix) in [(&source, 0, ""), (&expected, 5, "p:")] {
        let lines = "SETRANGE #big 5000000 x,HSET #h a 1 b 2,HEXPIREAT #h 9000000000 FIELDS 1 a";
        run_all(&mut server.connect(), &format!("SELECT {db},{}", lines.replace('#', prefix)));
    }
    Shell::new().run(&import_line(source.port, &target, "--db 0 --to-db 5 --prefix p:"));
    assert_eq!(digest(&target), digest(&expected));
}

#[test]
fn import_and_restore_give_the_same_query_results() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    send(&source, "FT.CREATE late SKIPINITIALSCAN SCHEMA t TEXT");
    send(&source, "FT.CREATE i SCHEMA t TEXT");
    source.connect().call(&[b"EVAL", b"for i = 1, 2000 do redis.call('HSET', i, 't', 'word') end", b"0"]);
    send(&target, "FT.CREATE i SCHEMA other TAG");
    shell.run(&backup_line(source.port, "backups"));
    let import = format!("aikv import backups --to 127.0.0.1:{}", target.port);
    shell.fails(&import, "The target has the search index 'i'");
    let live = format!("aikv import 127.0.0.1:{} --to 127.0.0.1:{}", source.port, target.port);
    shell.fails(&live, "The target has the search index 'i'");
    shell.run(&format!("{import} --replace"));
    assert_eq!(target.connect().info("search_number_of_active_indexes_indexing"), "0");
    for server in [target, shell.restore("backups")] {
        aikv_testkit::wait_until("the indexes", || {
            server.connect().info("search_number_of_active_indexes_indexing") == "0"
        });
        for index in ["i", "late"] {
            let found = send(&server, &format!("FT.SEARCH {index} word LIMIT 0 0"));
            assert_eq!(found, Reply::Array(vec![Reply::Int(2000)]), "{index}");
        }
    }
}

#[test]
fn backup_does_not_wait_for_other_replicas() {
    let (shell, server) = (Shell::new(), start("--repl-diskless-sync-delay 100000"));
    shell.run(&backup_line(server.port, "backups --timeout 60"));
}

#[test]
fn filters_select_from_an_archive_and_existing_keys_are_skipped() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    let (from, to) = (&mut source.connect(), &mut target.connect());
    let library = |n| format!("#!lua name=lib\nredis.register_function('f', function() return {n} end)");
    from.call(&[b"FUNCTION", b"LOAD", library(1).as_bytes()]);
    for line in [
        "SET a0 old",
        "FT.CREATE i SCHEMA t TEXT",
        "FT.ALIASADD lost i",
        "FT.ALIASADD moved i",
        "SELECT 1",
        "MSET a1 old a2 old b old",
    ] {
        assert_eq!(from.line(line), ok());
    }
    assert_eq!([to.line("SELECT 1"), to.line("SET a1 new")], [ok(), ok()]);
    shell.run(&backup_line(source.port, "- | gzip > backup.tgz"));
    let import = format!("aikv import --to 127.0.0.1:{} --skip-existing", target.port);
    shell.fails(&format!("{import} backup.tgz --replace"), "cannot be used with");
    let output = shell.run(&format!("{import} backup.tgz --db 1 --match 'a*'"));
    assert!(output.contains("'a1'") && output.contains("Copied 1 key. Kept 1 "), "{output}");
    shell.fails(&format!("{import} backup.tgz --match typo"), "no key matches");
    for line in ["KEYS *", "FT._LIST", "FUNCTION LIST"] {
        assert_eq!(send(&target, line), Reply::Array(Vec::new()), "{line}");
    }
    to.call(&[b"FUNCTION", b"LOAD", library(2).as_bytes()]);
    for line in ["FT.CREATE i SCHEMA other TAG", "FT.CREATE newer SCHEMA t TAG", "FT.ALIASADD moved newer"] {
        send(&target, line);
    }
    assert!(
        shell
            .run(&format!("{import} - < backup.tgz"))
            .contains("Copied 2 keys and 1 function library. Kept 2 ")
    );
    assert_eq!([to.line("GET a1"), to.line("FCALL f 0")], [Reply::Text("new".into()), Reply::Int(2)]);
    assert!(format!("{:?}", send(&target, "FT.INFO moved")).contains("newer"));
    assert_eq!(send(&target, "FT.ALIASDEL lost"), ok());
}

#[test]
fn following_import_runs_no_administrative_command_and_no_script_of_the_source() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    send(&source, "SET first 1");
    let import = format!("aikv import 127.0.0.1:{} --to 127.0.0.1:{} --follow", source.port, target.port);
    let wait_for = |key| wait_until(key, || send(&target, &format!("EXISTS {key}")) == Reply::Int(1));
    std::thread::scope(|scope| {
        scope.spawn(|| shell.fails(&format!("timeout 120 {import}"), "instead of its effects"));
        wait_for("first");
        for line in ["ACL SETUSER intruder", "CONFIG SET requirepass x", "CLIENT REPLY OFF", "SET last 1"] {
            assert_eq!(send(&source, &format!("DEBUG REPLICATE {line}")), ok());
        }
        wait_for("last");
        send(&source, "DEBUG REPLICATE EVAL return 0");
    });
    assert_eq!(send(&target, "ACL USERS"), Reply::Array(vec![Reply::Text("default".into())]));
}

#[test]
fn following_import_refuses_an_unknown_command_that_the_target_would_run() {
    let unknown = "DEBUG REPLICATE ADMIN-ACL SETUSER intruder";
    for lines in [&[unknown][..], &["MULTI", "SET second 1", unknown, "EXEC"]] {
        let (shell, source, target) = (Shell::new(), start(""), start("--rename-command ACL ADMIN-ACL"));
        send(&source, "SET first 1");
        let import = format!("aikv import 127.0.0.1:{} --to 127.0.0.1:{} --follow", source.port, target.port);
        std::thread::scope(|scope| {
            scope.spawn(|| shell.fails(&format!("timeout 120 {import}"), "which AiKv does not support"));
            wait_until("the first key", || send(&target, "EXISTS first") == Reply::Int(1));
            let mut client = source.connect();
            for line in lines {
                client.line(line);
            }
        });
        assert_eq!(send(&target, "ADMIN-ACL USERS"), Reply::Array(vec![Reply::Text("default".into())]));
    }
}

#[test]
fn roles_are_copied_from_a_backup_or_a_server() {
    let (shell, source) = (Shell::new(), start(""));
    send(&source, "ACL SETROLE r ~a +get (+set ~b)");
    send(&source, "ACL SETUSER app on >app role=r");
    shell.run(&backup_line(source.port, "backups"));
    shell.run("grep -q '\"format\": 2' backups/*/manifest.json");
    for from in ["backups".to_owned(), format!("127.0.0.1:{}", source.port)] {
        let target = start("");
        send(&target, "ACL SETROLE r ~* &* db=1 +@all (+del ~c)");
        shell.run(&format!("aikv import {from} --to 127.0.0.1:{} --parts users", target.port));
        assert_eq!(send(&target, "ACL LIST"), send(&source, "ACL LIST"));
    }
}
