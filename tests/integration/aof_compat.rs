//! AOF compatibility with Redis 7.0: each server must load the other's AOF with the same `DEBUG DIGEST`. Also
//! checks that both base formats preserve all data in AiKv itself.

use aikv_testkit::{Client, Reply, ServerProcess, reference};
use std::path::Path;

/// Creates keys of every type that both servers support.
fn fill(client: &mut Client) {
    let lines = [
        "SET string value",
        "SET number 12345",
        "SET volatile 1 PX 100000000",
        "SETRANGE long 100000 x",
        "RPUSH list a b 3 -4 55555555555",
        "SADD ints 1 2 3 -900000000000",
        "SADD members a b c 1",
        "ZADD scores 1 a 2.5 b -inf c 3.0000000000000004 d",
        "HSET hash field value number 1",
        "XADD stream 1-1 a 1 b 2",
        "XADD stream 1-2 a 2 b 3",
        "XADD stream 5-0 c 1",
        "XDEL stream 1-2",
        "XGROUP CREATE stream group 0",
        // Let every consumer read an entry. A consumer that never read one would need RDB version 11, which
        // Redis 7.0 cannot load.
        "XREADGROUP GROUP group first COUNT 1 STREAMS stream >",
        "XREADGROUP GROUP group busy STREAMS stream >",
        "XADD emptied 7-7 a b",
        "XTRIM emptied MAXLEN 0",
        "PFADD hll a b c",
    ];
    for line in lines {
        let reply = client.line(line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    for i in 0..300 {
        client.line(&format!("RPUSH biglist element:{i}"));
        client.line(&format!("SADD bigset member:{i}"));
        client.line(&format!("ZADD bigzset {i}.25 member:{i}"));
        client.line(&format!("HSET bighash field:{i} value:{i}"));
    }
    assert_eq!(client.line("SELECT 3"), Reply::Text("OK".into()));
    client.line("MULTI");
    client.line("SET other 1");
    client.line("INCR other");
    client.line("EXEC");
    client.line("SELECT 0");
}

fn digest(client: &mut Client) -> Reply {
    client.line("DEBUG DIGEST")
}

fn wait_for_rewrite(client: &mut Client) {
    for _ in 0..600 {
        if client.info("aof_rewrite_in_progress") == "0" && client.info("aof_rewrite_scheduled") == "0" {
            return assert_eq!(client.info("aof_last_bgrewrite_status"), "ok");
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    panic!("the AOF rewrite did not finish");
}

const OPTIONS: &[&str] = &["--appendonly", "yes", "--save", "", "--enable-debug-command", "yes"];

type Start = fn(&Path, &[&str]) -> ServerProcess;

/// Writes an AOF with one server and loads it with another, with and without a rewrite.
fn exchange(writer: Start, reader: Start, preamble: &str) {
    let mut options = OPTIONS.to_vec();
    options.extend_from_slice(&["--aof-use-rdb-preamble", preamble]);
    for rewrite in [false, true] {
        let dir = tempfile::TempDir::new().expect("a directory");
        let mut server = writer(dir.path(), &options);
        let mut client = server.connect();
        fill(&mut client);
        if rewrite {
            client.line("BGREWRITEAOF");
            wait_for_rewrite(&mut client);
            client.line("APPEND string more");
        }
        let before = digest(&mut client);
        server.shut_down(b"NOSAVE");
        let mut server = reader(dir.path(), &options);
        let mut client = server.connect();
        assert_eq!(digest(&mut client), before, "preamble {preamble}, rewritten: {rewrite}");
        // The second server can append to the AOF, and the first can load the result.
        client.line("SET string again");
        let after = digest(&mut client);
        server.shut_down(b"NOSAVE");
        let server = writer(dir.path(), &options);
        assert_eq!(digest(&mut server.connect()), after, "preamble {preamble}, rewritten: {rewrite}");
    }
}

#[test]
fn aof_round_trips_in_both_base_formats() {
    for preamble in ["yes", "no"] {
        exchange(ServerProcess::aikv, ServerProcess::aikv, preamble);
    }
}

fn start_redis(dir: &Path, args: &[&str]) -> ServerProcess {
    ServerProcess::program(&reference("redis-7"), dir, args)
}

#[test]
#[ignore = "needs redis-7"]
fn redis_and_aikv_load_each_others_aof() {
    for preamble in ["yes", "no"] {
        exchange(ServerProcess::aikv, start_redis, preamble);
        exchange(start_redis, ServerProcess::aikv, preamble);
    }
}

#[test]
fn hash_field_ttls_survive_rewrite_in_both_base_formats() {
    for preamble in ["yes", "no"] {
        let dir = tempfile::TempDir::new().expect("a directory");
        let mut options = OPTIONS.to_vec();
        options.extend_from_slice(&["--aof-use-rdb-preamble", preamble]);
        let mut server = ServerProcess::aikv(dir.path(), &options);
        let mut client = server.connect();
        client.line("HSET hash a 1 b 2");
        client.line("HEXPIRE hash 100000 FIELDS 1 a");
        client.line("BGREWRITEAOF");
        wait_for_rewrite(&mut client);
        let before = client.line("HPEXPIRETIME hash FIELDS 2 a b");
        server.shut_down(b"NOSAVE");
        let server = ServerProcess::aikv(dir.path(), &options);
        assert_eq!(server.connect().line("HPEXPIRETIME hash FIELDS 2 a b"), before);
    }
}

/// Creates an AOF that runs a slow script, once on its own and once in a transaction.
fn write_slow_script_aof(data_dir: &Path) {
    const SLOW: &str = "redis.call('incr', KEYS[1]) for i = 1, 2e7 do end redis.call('incr', KEYS[1])";
    let eval: &[&str] = &["EVAL", SLOW, "1", "k"];
    let commands = [&["SELECT", "0"], eval, &["MULTI"], &["INCR", "k"], eval, &["INCR", "k"], &["EXEC"]];
    let mut aof = String::new();
    for args in commands.iter().copied().chain([&["SET", "after", "1"][..]]) {
        aof += &format!("*{}\r\n", args.len());
        for arg in args {
            aof += &format!("${}\r\n{arg}\r\n", arg.len());
        }
    }
    let aof_dir = data_dir.join("appendonlydir");
    std::fs::create_dir(&aof_dir).expect("create the AOF directory");
    std::fs::write(aof_dir.join("appendonly.aof.1.incr.aof"), aof).expect("writing");
    let manifest = "file appendonly.aof.1.incr.aof seq 1 type i\n";
    std::fs::write(aof_dir.join("appendonly.aof.manifest"), manifest).expect("writing");
}

#[test]
fn clients_get_replies_while_aof_replays_slow_script() {
    let dir = tempfile::TempDir::new().unwrap();
    write_slow_script_aof(dir.path());
    let options = ["--appendonly", "yes", "--busy-reply-threshold", "1", "--enable-debug-command", "yes"];
    let server = ServerProcess::aikv(dir.path(), &options);
    let mut client = server.connect();
    let loaded = Reply::Array(vec![Reply::Text("6".into()), Reply::Text("1".into())]);
    assert_eq!(client.line("MGET k after"), loaded);
    // Load again, this time with a connected client.
    let mut admin = server.connect();
    let waiting = std::thread::spawn(move || admin.line("DEBUG LOADAOF"));
    let (mut loading, mut busy) = (0, 0);
    while !waiting.is_finished() {
        let starts = |reply, with| matches!(reply, Reply::Error(text) if text.starts_with(with));
        loading += u32::from(starts(client.line("GET k"), "LOADING "));
        busy += u32::from(starts(client.line("ECHO hello"), "BUSY "));
    }
    assert_eq!(waiting.join().expect("DEBUG LOADAOF must reply"), Reply::Text("OK".into()));
    assert!(loading > 1 && busy > 1, "{loading} LOADING and {busy} BUSY replies during the load");
    assert_eq!((client.line("MGET k after"), client.line("PING")), (loaded, Reply::Text("PONG".into())));
}

#[test]
fn json_path_with_leading_space_gives_the_same_data_after_a_replay() {
    let dir = tempfile::TempDir::new().unwrap();
    let old_log: [&[&str]; 4] = [
        &["JSON.SET", "k", "$", r#"{"a":0," a":0,"b":0," b":0}"#],
        &["JSON.SET", "k", "$[' a']", "1"],
        &["JSON.NUMINCRBY", "k", "$[' a']", "1"],
        &["JSON.DEL", "k", "$[' b']"],
    ];
    let aof: Vec<u8> = old_log.into_iter().flat_map(aikv_testkit::encode_request).collect();
    std::fs::write(dir.path().join("appendonly.aof"), aof).unwrap();
    let options = ["--appendonly", "yes", "--enable-debug-command", "yes"];
    let server = ServerProcess::aikv(dir.path(), &options);
    let mut client = server.connect();
    assert_eq!(client.line("JSON.GET k"), Reply::Text(r#"{"a":2," a":0," b":0}"#.into()));
    client.line("EXPIREAT k 99999999999");
    client.call(&[b"JSON.SET", b"k", b"$[' a']", b"7"]);
    assert_eq!(client.line("DEBUG LOADAOF"), Reply::Text("OK".into()));
    assert_eq!(client.line("JSON.GET k"), Reply::Text(r#"{"a":2," a":7," b":0}"#.into()));
    assert_eq!(client.inline("EXPIRETIME k").trim(), ":99999999999");
}
