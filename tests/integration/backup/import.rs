//! Restores into a running server, and the ways to name a server.

use super::{Shell, backup_line, send, start};
use aikv_testkit::Reply;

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
    let import = format!(
        "aikv --import backups --to redis://:n%40w@127.0.0.1:{} --parts data,users,options",
        new.port
    );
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
fn import_fails_if_the_target_evicts() {
    let (shell, source) = (Shell::new(), start(""));
    let target = start("--maxmemory 8mb --maxmemory-policy allkeys-hits");
    send(&source, "DEBUG POPULATE 1000 key 10000");
    target.connect().call(&[b"EVAL", b"for i = 1, 5000 do redis.call('SET', i, 1, 'EX', 99999) end", b"0"]);
    shell.fails(
        &format!("aikv --import 127.0.0.1:{} --to 127.0.0.1:{}", source.port, target.port),
        "evicts keys",
    );
}

#[test]
fn import_and_restore_give_the_same_query_results() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    send(&source, "FT.CREATE late SKIPINITIALSCAN SCHEMA t TEXT");
    send(&source, "FT.CREATE i SCHEMA t TEXT");
    source.connect().call(&[b"EVAL", b"for i = 1, 2000 do redis.call('HSET', i, 't', 'word') end", b"0"]);
    send(&target, "FT.CREATE i SCHEMA other TAG");
    shell.run(&backup_line(source.port, "backups"));
    let import = format!("aikv --import backups --to 127.0.0.1:{}", target.port);
    shell.fails(&import, "The target has the search index 'i'");
    let live = format!("aikv --import 127.0.0.1:{} --to 127.0.0.1:{}", source.port, target.port);
    shell.fails(&live, "The target has the search index 'i'");
    shell.run(&format!("{import} --replace"));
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
