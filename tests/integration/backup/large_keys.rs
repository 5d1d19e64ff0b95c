//! Imports keys that are too large for one request.

use super::{Shell, digest, import_line, run_all, send, start};
use aikv_testkit::{Reply, ServerProcess};

/// Runs `body` with 500 numbers `i`, and values `v` that add up to 5 MB.
fn start_filled(body: &str) -> ServerProcess {
    let server = start("");
    let script =
        format!("local call = redis.call for i = 1, 500 do local v = i .. string.rep('x', 10000) {body} end");
    assert_eq!(server.connect().call(&[b"EVAL", script.as_bytes(), b"0"]), Reply::Nil);
    server
}

#[test]
fn large_values_arrive_in_pieces_with_their_expire_times() {
    let source = start_filled(
        "call('APPEND', 'text', v) call('RPUSH', 'list', v, i) call('SADD', 'set', v) \
         call('ZADD', 'zset', i / 3, v) call('HSET', 'hash', i, v)",
    );
    run_all(&mut source.connect(), "EXPIRE list 9999,HEXPIRE hash 9999 FIELDS 1 7,ZADD zset -inf low");
    let (shell, target) = (Shell::new(), start("--client-query-buffer-limit 1mb"));
    let import = |rest| import_line(source.port, &target, rest);
    send(&target, "SET set newer EX 9999");
    shell.fails(&import("--match set"), "BUSYKEY");
    assert!(shell.run(&import("--skip-existing 2>&1")).contains("set of length 500"));
    assert!(shell.run(&import("--skip-existing --match text 2>&1")).contains("Warning: no key was missing"));
    assert_eq!(send(&target, "GET set"), Reply::Text("newer".into()));
    shell.run(&import("--replace --match set"));
    for line in ["DEBUG DIGEST", "PEXPIRETIME list", "PEXPIRETIME set", "HPEXPIRETIME hash FIELDS 2 7 8"] {
        assert_eq!(send(&target, line), send(&source, line), "{line}");
    }
}

#[test]
fn collections_of_many_small_members_arrive_in_pieces_and_with_restore() {
    let (shell, source, target) = (Shell::new(), start(""), start(""));
    let script = b"for key, count in pairs({medium = 2000, large = 132000}) do \
        for first = 1, count, 1000 do local members = {} \
        for i = first, first + 999 do members[#members + 1] = (i % 2 == 0 and '' or '0') .. i end \
        redis.call('SADD', key .. ':set', unpack(members)) \
        redis.call('HSET', key .. ':hash', unpack(members)) \
        redis.call('HSET', key .. ':hash', '', unpack(members, 1, 999)) end end";
    assert_eq!(source.connect().call(&[b"EVAL", script, b"0"]), Reply::Nil);
    send(&source, "EXPIRE large:set 9999");
    for (rule, has_pieces) in [("+eval", true), ("-eval", false)] {
        let user = format!("ACL SETUSER u reset on nopass ~* +@all {rule}");
        run_all(&mut target.connect(), &format!("FLUSHALL,CONFIG RESETSTAT,{user}"));
        shell.run(&import_line(source.port, &target, "--to-user u"));
        assert_eq!(digest(&target), digest(&source), "{rule}");
        let Reply::Text(stats) = send(&target, "INFO commandstats") else { panic!("INFO gives text") };
        for command in ["cmdstat_sadd", "cmdstat_hset"] {
            assert_eq!(stats.contains(command), has_pieces, "{command} with {rule}");
        }
    }
}

#[test]
fn expired_fields_do_not_fail_the_check_of_the_length() {
    let (source, target) = (start_filled("call('HSET', 'hash', i, v)"), start(""));
    run_all(&mut source.connect(), "DEBUG SET-ACTIVE-EXPIRE 0,HPEXPIRE hash 1 FIELDS 1 7");
    Shell::new().run(&import_line(source.port, &target, ""));
    assert_eq!(send(&target, "HLEN hash"), Reply::Int(499));
}

#[test]
fn user_who_may_not_send_pieces_gets_restore() {
    let (shell, source, target) = (Shell::new(), start_filled("call('RPUSH', 'list', v)"), start(""));
    for rule in ["~list", "~* -eval", "~* -pexpire", "~* -rpush", "~* -persist", "~* -rename"] {
        run_all(&mut target.connect(), &format!("FLUSHALL,ACL SETUSER u reset on nopass +@all {rule}"));
        shell.run(&import_line(source.port, &target, "--to-user u"));
        assert_eq!(digest(&target), digest(&source), "{rule}");
    }
}

#[test]
fn failed_key_is_named_and_leaves_nothing_and_the_import_continues() {
    for (body, policy, reason) in [
        ("call('XADD', 'big', '*', 'f', v)", "noeviction", "ERR Lost the connection"),
        ("call('RPUSH', 'big', v, v)", "noeviction", "OOM command"),
        ("call('RPUSH', 'big', v, v)", "volatile-ttl", "OOM the temporary key"),
    ] {
        let (source, target) = (start_filled(body), start("--proto-max-bulk-len 1mb --debug-cold-values no"));
        run_all(&mut source.connect(), "MOVE big 1,SELECT 1,DEBUG POPULATE 100,SELECT 2,SET last 1");
        let limit = target.connect().info("used_memory").parse::<u64>().unwrap() + (4 << 20);
        send(&target, &format!("CONFIG SET maxmemory {limit} maxmemory-policy {policy}"));
        Shell::new().fails(&import_line(source.port, &target, ""), &format!("'big' of database 1: {reason}"));
        run_all(&mut source.connect(), "SELECT 1,DEL big");
        assert_eq!(digest(&target), digest(&source), "{reason}");
    }
}
