//! Options whose effect shows in the replies of other commands.

use super::{aikv, dir_with, run_ok, start_command, texts};
use aikv_testkit::Reply;

#[test]
fn slow_log_entries_are_truncated_as_configured() {
    let dir = dir_with(&[("a.conf", "slowlog-entry-max-argc 3\nslowlog-entry-max-string-len 4\n")]);
    let server = start_command(dir.path(), aikv(&["a.conf", "--slowlog-log-slower-than", "0"], &[]));
    let mut client = server.connect();
    run_ok(&mut client, "MSET longer 1 b 2");
    let Reply::Array(entries) = client.line("SLOWLOG GET 1") else { panic!("expected entries") };
    let Reply::Array(entry) = &entries[0] else { panic!("expected an entry") };
    assert_eq!(texts(entry[3].clone()), ["MSET", "long... (2 more bytes)", "... (3 more arguments)"]);
}

#[test]
fn config_info_describes_each_kind_of_option() {
    fn words(reply: Reply) -> String {
        match reply {
            Reply::Array(items) => format!("[{}]", Vec::from_iter(items.into_iter().map(words)).join(" ")),
            other => other.text().to_owned(),
        }
    }
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&[], &[]));
    for (patterns, expected) in [
        ("nosuch", ""),
        ("daemonize", "[name daemonize type bool flags [immutable]]"),
        ("PORT por?", "[name port type numeric flags [] range [0 65535]]"),
        ("maxmemory", "[name maxmemory type numeric flags [] range [0 18446744073709551615]]"),
        ("requirepass", "[name requirepass type string flags [sensitive]]"),
        ("appendfsync", "[name appendfsync type enum flags [] values [everysec always no]]"),
        ("slaveof", "[name slaveof type special flags [immutable multi-arg alias] alias replicaof]"),
    ] {
        assert_eq!(words(server.connect().line(&format!("CONFIG INFO {patterns}"))), format!("[{expected}]"));
    }
}

#[test]
fn sanitize_flag_of_user_decides_whether_restore_is_counted() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&["--sanitize-dump-payload", "clients"], &[]));
    let mut client = server.connect();
    run_ok(&mut client, "SET a 1");
    let restore = "EVAL return(redis.call('RESTORE','b',0,redis.call('DUMP','a'),'REPLACE')) 0";
    for (flag, count) in [("skip-sanitize-payload", "0"), ("sanitize-payload", "1")] {
        run_ok(&mut client, &format!("ACL SETUSER default {flag}"));
        run_ok(&mut client, restore);
        assert_eq!(client.info("dump_payload_sanitizations"), count);
    }
}
