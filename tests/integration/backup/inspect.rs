//! Compares `aikv inspect` with a server that has loaded the same source, and feeds it damaged sources.

use super::sources::{route, start_shards};
use super::{OPTIONS, Shell, backup_line, run_all, send, start};
use crate::differential::all_types::write_commands;
use aikv_db::value::value_types;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

mod contains;

/// The share of the table of keys, which only MEMORY USAGE counts.
const TABLE_BYTES_PER_KEY: u64 = 11;
const LENGTH_COMMANDS: [(&str, &str); 8] = [
    ("string", "STRLEN"),
    ("list", "LLEN"),
    ("set", "SCARD"),
    ("zset", "ZCARD"),
    ("hash", "HLEN"),
    ("stream", "XLEN"),
    ("array", "ARCOUNT"),
    ("vectorset", "VCARD"),
];
const AOF: &str = "--appendonly yes --appendfsync no --aof-timestamp-enabled yes";

fn inspect(shell: &Shell, arguments: &str) -> Value {
    serde_json::from_str(&shell.run(&format!("aikv inspect --json {arguments}"))).unwrap()
}

fn rows(list: &Value) -> &[Value] {
    list.as_array().unwrap()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

fn fill_with_every_type(ports: &[u16]) {
    let mut clients: BTreeMap<u16, Client> = BTreeMap::new();
    for line in write_commands(0) {
        let mut send_to = |port: u16| {
            clients.entry(port).or_insert_with(|| ServerProcess::try_connect(port).unwrap()).line(&line)
        };
        assert!(ports.iter().any(|port| !matches!(send_to(*port), Reply::Error(_))), "{line}");
    }
}

/// Returns a server with every type in database 0, and some keys in database 5.
fn start_filled(options: &str) -> ServerProcess {
    let server = start(options);
    fill_with_every_type(&[server.port]);
    run_all(
        &mut server.connect(),
        "SELECT 5,SET gone 1,SET user:1:a 1 EXAT 9000000000,LPUSH user:2:a 1,DEL gone",
    );
    server
}

#[track_caller]
fn assert_key_agrees(row: &Value, client: &mut Client) {
    let (key, kind) = (row["key"].as_str().unwrap(), row["type"].as_str().unwrap());
    client.line(&format!("SELECT {}", row["db"]));
    let mut ask = |command: &str| client.line(&format!("{command} {key}"));
    assert_eq!(ask("TYPE").text(), kind, "{row}");
    assert_eq!(ask("PEXPIRETIME"), Reply::Int(row["expire_time_ms"].as_i64().unwrap_or(-1)), "{row}");
    if let Some((_, command)) = LENGTH_COMMANDS.iter().find(|(name, _)| *name == kind) {
        assert_eq!(ask(command), Reply::Int(row["length"].as_i64().unwrap()), "{row}");
    }
    let Reply::Int(usage) = client.line(&format!("MEMORY USAGE {key} SAMPLES 0")) else { panic!("{row}") };
    let expected = usage as u64 - TABLE_BYTES_PER_KEY;
    let accepted = match (kind, key.contains("x200")) {
        // The spare room of a large value depends on how it has grown, the graph of a vector set is random,
        // and documents share their field names.
        (_, true) | ("vectorset" | "ReJSON-RL", _) => expected / 4 * 3..=expected / 4 * 5,
        _ => expected..=expected,
    };
    assert!(accepted.contains(&number(&row["bytes"])), "{row}, but the server has {expected} bytes");
}

/// Checks each listed key against `server`, and the totals against the list.
#[track_caller]
fn assert_agrees(shell: &Shell, source: &str, server: &ServerProcess) {
    let (report, mut client) = (inspect(shell, &format!("{source} --match '*'")), server.connect());
    let mut totals: BTreeMap<(u64, &str), [u64; 3]> = BTreeMap::new();
    for row in rows(&report["matches"]) {
        let (db, kind) = (number(&row["db"]), row["type"].as_str().unwrap());
        assert_key_agrees(row, &mut client);
        let (bytes, has_ttl) = (number(&row["bytes"]), !row["expire_time_ms"].is_null());
        let total = totals.entry((db, kind)).or_default();
        *total = [total[0] + 1, total[1] + bytes, total[2] + if has_ttl { 0 } else { bytes }];
    }
    let usage = |row: &Value| ["keys", "bytes", "persistent_bytes"].map(|field| number(&row[field]));
    let sum = |rows: &[Value]| rows.iter().map(usage).fold([0; 3], |a, b| [0, 1, 2].map(|i| a[i] + b[i]));
    let mut reported = BTreeMap::new();
    for database in rows(&report["databases"]) {
        assert_eq!(usage(database), sum(rows(&database["types"])));
        for row in rows(&database["types"]) {
            reported.insert((number(&database["db"]), row["type"].as_str().unwrap()), usage(row));
        }
    }
    assert_eq!(reported, totals, "{source}");
    let kinds = BTreeSet::from_iter(totals.keys().map(|(_, kind)| *kind));
    assert_eq!(kinds, value_types().map(|kind| kind.name()).collect(), "{source}");
    // A sharded cluster has only database 0.
    for db in 0..16 {
        if matches!(client.line(&format!("SELECT {db}")), Reply::Error(_)) {
            assert!(db > 0);
            break;
        }
        let keys = rows(&report["matches"]).iter().filter(|row| row["db"] == db).count();
        assert_eq!(client.line("DBSIZE"), Reply::Int(keys as i64), "{source}: database {db}");
    }
    assert_eq!(usage(&report), sum(rows(&report["databases"])));
    let prefixes = [rows(&report["prefixes"]), &[report["other_prefixes"].clone()]].concat();
    assert_eq!(usage(&report), sum(&prefixes));
    let sizes = |list: &Value| Vec::from_iter(rows(list).iter().map(|row| number(&row["bytes"])));
    let mut expected = sizes(&report["matches"]);
    expected.sort_by(|a, b| b.cmp(a));
    assert_eq!(sizes(&report["largest_keys"]), expected[..10]);
    assert!(report["time"].is_string(), "{source}");
}

#[test]
fn dump_and_backup_agree_with_a_server() {
    let (shell, source) = (Shell::new(), start_filled(""));
    shell.run(&backup_line(source.port, "backups"));
    shell.run(&backup_line(source.port, "- > backup.tar"));
    shell.run("mkdir only-dump; cp backups/*/shard-0.rdb only-dump/dump.rdb; gzip -k only-dump/dump.rdb");
    let loaded = shell.restore("backups");
    // These need no copy.
    for source in ["backups", "backups/2*", "only-dump", "only-dump/dump.rdb", "only-dump/dump.rdb.gz"] {
        assert_agrees(&shell, &format!("{source} --work-dir missing"), &loaded);
    }
    for source in ["backup.tar", "- < backup.tar"] {
        assert_agrees(&shell, &format!("{source} --work-dir ."), &loaded);
    }
    assert_eq!(shell.run("ls"), "backup.tar\nbackups\ndata\nonly-dump\n");
}

#[test]
fn aof_and_data_directory_agree_with_a_server_and_stay_unchanged() {
    let (shell, mut source) = (Shell::new(), start_filled(AOF));
    run_all(&mut source.connect(), "SAVE,SET after-save 1,CONFIG SET appendfsync always,SET synced 1");
    let dir = source.dir().display().to_string();
    shell.run(&format!("cp -a {dir} copy"));
    let loaded =
        ServerProcess::aikv(&shell.dir.path().join("copy"), &[OPTIONS, &["--appendonly", "yes"]].concat());
    assert_agrees(&shell, &dir, &loaded);
    source.shut_down(b"NOSAVE");
    let state = || shell.run(&format!("find {dir} -printf '%p %s %m %T@ %C@\\n' | sort"));
    let before = state();
    for path in ["", "/appendonlydir", "/appendonlydir/appendonly.aof.manifest"] {
        assert_agrees(&shell, &format!("{dir}{path}"), &loaded);
    }
    shell.fails(&format!("aikv inspect {dir} --work-dir {dir}/appendonlydir"), "outside of that directory");
    assert_eq!(state(), before);
}

#[test]
fn sharded_backup_and_node_directories_agree_with_the_servers() {
    let (shell, cluster) = (Shell::new(), start_shards(2));
    route(&cluster.ports(), "SET {a} 1");
    route(&cluster.ports(), "SET {b} 1");
    fill_with_every_type(&cluster.ports());
    shell.run(&backup_line(cluster.nodes[0].port, "backups"));
    assert_agrees(&shell, "backups", &shell.restore("backups"));
    for node in &cluster.nodes {
        let dir = node.dir().display();
        assert_eq!(
            Reply::Int(number(&inspect(&shell, &dir.to_string())["keys"]) as i64),
            send(node, "DBSIZE")
        );
        assert!(shell.run(&format!("aikv inspect {dir} 2>&1")).contains("one shard"));
        shell.fails(&format!("aikv inspect {dir} --compare backups"), "Compare two backups");
    }
    shell.run("sed -i s/redis-ver/redis-vex/ backups/*/shard-1.rdb");
    shell.fails("aikv inspect backups --match nothing", "shard-1.rdb");
}

#[test]
fn directory_of_a_running_node_agrees_with_a_server() {
    let (shell, cluster) = (Shell::new(), start_shards(1));
    route(&cluster.ports(), "SET first 1");
    fill_with_every_type(&cluster.ports());
    let dir = cluster.nodes[0].dir().display().to_string();
    wait_until("a time mark", || inspect(&shell, &dir)["time"].is_string());
    assert_agrees(&shell, &dir, &cluster.nodes[0]);
}

#[test]
fn values_that_share_their_field_names_add_up_as_in_a_server() {
    const SCRIPT: &str = r#"for i = 1, 3000 do
        redis.call('JSON.SET', 'doc:' .. i, '$', '{"name":1,"street":2,"city":3,"country":4}')
        redis.call('HSET', 'hash:' .. i, 'name', 1, 'street', 2, 'city', 3, 'country', 4)
    end"#;
    const SUM: &[u8] = b"local sum = 0
        for i = 1, 3000 do sum = sum + redis.call('MEMORY', 'USAGE', ARGV[1] .. i) end
        return sum";
    let (shell, server) = (Shell::new(), start(""));
    let mut client = server.connect();
    assert_eq!(client.call(&[b"EVAL", SCRIPT.as_bytes(), b"0"]), Reply::Nil);
    run_all(&mut client, "DEBUG RELOAD");
    let report = inspect(&shell, &server.dir().join("dump.rdb").display().to_string());
    assert_eq!(rows(&report["prefixes"]).len(), 2);
    for row in rows(&report["prefixes"]) {
        let prefix = row["prefix"].as_str().unwrap().as_bytes();
        let Reply::Int(sum) = client.call(&[b"EVAL", SUM, b"0", prefix]) else { panic!("{row}") };
        let expected = sum as u64 - 3000 * TABLE_BYTES_PER_KEY;
        assert!(number(&row["bytes"]).abs_diff(expected) < expected / 100, "{row}, but not {expected}");
    }
}

#[test]
fn large_element_that_a_sample_misses_is_measured() {
    const LARGE_BYTES: usize = 1 << 20;
    let (shell, server, large) = (Shell::new(), start(""), "x".repeat(LARGE_BYTES));
    let mut client = server.connect();
    let zeros = "0,".repeat(200);
    let document = format!(r#"[{zeros}[{zeros}"{large}"]]"#);
    client.call(&[b"JSON.SET", b"document", b"$", document.as_bytes()]);
    for number in 0..100 {
        client.line(&format!("ZADD zset 0 {number}"));
    }
    client.call(&[b"ZADD", b"zset", b"1", large.as_bytes()]);
    run_all(&mut client, "SAVE");
    let report = inspect(&shell, &server.dir().join("dump.rdb").display().to_string());
    let expected = LARGE_BYTES as u64..LARGE_BYTES as u64 * 3 / 2;
    assert_eq!(rows(&report["largest_keys"]).len(), 2);
    for row in rows(&report["largest_keys"]) {
        let line = format!("MEMORY USAGE {} SAMPLES 0", row["key"].as_str().unwrap());
        let Reply::Int(usage) = client.line(&line) else { panic!("{row}") };
        assert!(
            expected.contains(&number(&row["bytes"])) && expected.contains(&(usage as u64)),
            "{row} {usage}"
        );
    }
}

#[test]
fn flushed_directory_is_empty_despite_its_earlier_dump() {
    let (shell, server) = (Shell::new(), start("--appendonly yes --appendfsync always"));
    run_all(&mut server.connect(), "SET a 1,SAVE,FLUSHDB");
    let dir = server.dir().display();
    assert_eq!(inspect(&shell, &dir.to_string())["keys"], 0);
    assert_eq!(inspect(&shell, &format!("{dir}/dump.rdb"))["keys"], 1);
}

fn write_rdb(shell: &Shell, name: &str, body: &[u8]) {
    fs::write(shell.dir.path().join(name), [b"REDIS0012", body, b"\xff", &[0; 8]].concat()).unwrap();
}

#[test]
fn keys_count_as_of_the_time_of_the_file() {
    let shell = Shell::new();
    let key =
        |name: u8, expiry_ms: u64| [&[0xfc][..], &expiry_ms.to_le_bytes(), &[0, 1, name, 1, b'v']].concat();
    let keys = [key(b'a', 1_000_000), key(b'b', 1_000_001)].concat();
    write_rdb(&shell, "dump.rdb", &[b"\xfa\x05ctime\x041000", &keys[..]].concat());
    write_rdb(&shell, "timeless.rdb", &keys);
    let mut log = b"#TS:1000\r\n".to_vec();
    for line in [
        "SET a v PXAT 1000000",
        "SET b v PXAT 1000001",
        "HSET c f v",
        "HPEXPIREAT c 1000000 FIELDS 1 f",
        "HSET d f v",
        "HPEXPIREAT d 1000001 FIELDS 1 f",
    ] {
        aikv_db::resp::push_request(&mut log, Vec::from_iter(line.split(' ').map(str::as_bytes)).into_iter());
    }
    fs::write(shell.dir.path().join("log.1.incr.aof"), &log).unwrap();
    shell.run(
        "echo 'file log.1.incr.aof seq 1 type i' > log.manifest; tail -n +2 log.1.incr.aof > timeless.aof",
    );
    for (source, expected) in [
        ("dump.rdb", json!(["1970-01-01T00:16:40Z", 1, 1])),
        ("timeless.rdb", json!([null, 2, 0])),
        ("log.manifest", json!(["1970-01-01T00:16:40Z", 2, 2])),
        ("timeless.aof", json!([null, 4, 0])),
    ] {
        let report = inspect(&shell, source);
        assert_eq!(json!([report["time"], report["keys"], report["expired_keys"]]), expected, "{source}");
    }
}

#[test]
fn damaged_dump_aof_or_archive_fails() {
    let (shell, mut server) = (Shell::new(), start(AOF));
    run_all(&mut server.connect(), "SET first intact,SAVE,SET second intact");
    shell.run(&backup_line(server.port, "- > backup.tar"));
    server.shut_down(b"NOSAVE");
    shell.run(&format!(
        "cp -a {} intact; mv backup.tar intact; gzip -k intact/dump.rdb",
        server.dir().display()
    ));
    for (source, damage, reason) in [
        ("dump.rdb", "truncate -s -1 dump.rdb", "Unexpected end"),
        ("dump.rdb", "truncate -s 0 dump.rdb", "not an RDB file"),
        ("dump.rdb", "sed -i s/intact/broken/ dump.rdb", "CRC error"),
        ("dump.rdb", "echo more >> dump.rdb", "more data after the RDB"),
        ("dump.rdb", "rm dump.rdb", "No such file"),
        ("dump.rdb.gz", "truncate -s -1 dump.rdb.gz", "dump.rdb.gz"),
        ("backup.tar", "truncate -s -1024 backup.tar", "truncated"),
        ("backup.tar", "sed -i s/intact/broken/ backup.tar", "differs from the manifest"),
        ("appendonlydir", "truncate -s -3 appendonlydir/*.incr.aof", "incr.aof"),
        ("appendonlydir", "sed -i s/intact/broken/ appendonlydir/*.incr.aof", "incr.aof"),
        ("appendonlydir", "truncate -s -1 appendonlydir/*.base.rdb", "base.rdb"),
        ("appendonlydir", "rm appendonlydir/*.base.rdb", "base.rdb"),
    ] {
        shell.run(&format!("rm -rf copy; cp -a intact copy; cd copy; aikv inspect {source}; {damage}"));
        shell.fails(&format!("aikv inspect copy/{source}"), reason);
        shell.fails(&format!("aikv inspect intact/dump.rdb --compare copy/{source}"), reason);
    }
    // The checksum is absent, and the value is not a listpack.
    write_rdb(&shell, "value.rdb", b"\x10\x01k\x03abc");
    shell.fails("aikv inspect value.rdb", "Cannot read the RDB");
    write_rdb(&shell, "module.rdb", b"\xf7\x81\x01\x02\x03\x04\x05\x06\x07\x08\x02\x01\x00\x00\x01k\x01v");
    shell.fails("aikv inspect module.rdb", "belongs to no key");
    assert!(!shell.run("aikv inspect module.rdb --accept-loss").contains("Decoded everything"));
}

/// `Shell::assert_damage_changes_nothing` covers the RDB files.
#[test]
fn backup_that_differs_from_its_manifest_fails() {
    let (shell, server) = (Shell::new(), start(""));
    send(&server, "SET key 1");
    shell.run(&backup_line(server.port, "intact"));
    assert!(shell.run("aikv inspect intact").ends_with("the files match the manifest.\n"));
    for (damage, reason) in [
        ("sed -i s/default/defauls/ users.acl", "users.acl: the size or checksum differs"),
        ("rm users.acl", "is missing"),
        (r#"sed -i 's/"keys": 1/"keys": 2/' manifest.json"#, "has 1 key, but its manifest states 2"),
    ] {
        shell.run(&format!("rm -rf copy; cp -a intact copy; cd copy/2*; {damage}"));
        shell.fails("aikv inspect copy", reason);
    }
}

#[test]
fn match_lists_escaped_names_and_limits_the_totals() {
    let (shell, server) = (Shell::new(), start(""));
    server.connect().call(&[b"SET", b"a\x1b[2J\n\"\xc2\x9b:1", b"v"]);
    server.connect().call(&[b"SET", b"", b"v"]);
    run_all(&mut server.connect(), "DEBUG POPULATE 2000,SELECT 1,SET a 1,SET ab 1,SAVE");
    let dump = server.dir().join("dump.rdb").display().to_string();
    let text = shell.run(&format!("aikv inspect {dump} --match 'a*'"));
    assert!(text.contains(r#" "a\x1b[2J\n\"\xc2\x9b:1""#) && text.contains("\n3 keys with"), "{text}");
    assert!(text.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~')), "{text}");
    let names = |options: &str| {
        let report = inspect(&shell, &format!("{dump} {options}"));
        assert_eq!(report["keys"], rows(&report["matches"]).len());
        Vec::from_iter(rows(&report["matches"]).iter().map(|row| row["key"].as_str().unwrap().to_owned()))
    };
    assert_eq!(names("--match 'a*' --db 0"), [r#"a\x1b[2J\n\"\xc2\x9b:1"#]);
    assert_eq!(names("--match 'a*' --db 1 --exclude ab"), ["a"]);
    assert!(names("--match nothing").is_empty());
    assert_eq!(names("--match '*' --exclude '?*'"), [""]);
    // This list is printed in several pieces.
    assert_eq!(BTreeSet::from_iter(names("--match 'key:*'")).len(), 2000);
    let listed = shell.run(&format!("aikv inspect {dump} --match 'key:*' --top 0"));
    assert_eq!(
        listed.lines().filter(|line| line.starts_with("0   string") && line.contains("key:")).count(),
        2000
    );
}

#[test]
fn compare_shows_the_prefixes_that_have_grown() {
    let (shell, server) = (Shell::new(), start("--appendonly yes --appendfsync always"));
    run_all(&mut server.connect(), "MSET same:1 v cart:1 v cart:2 v user:1:name v");
    shell.run(&backup_line(server.port, "backups"));
    run_all(&mut server.connect(), "DEL cart:1,SET user:2:name v,SETRANGE log:1 999 v");
    let dir = server.dir().display();
    let report = inspect(&shell, &format!("{dir} --compare backups"));
    let row = |row: &Value| json!([row["prefix"], row["before"]["keys"], row["after"]["keys"]]);
    let grown = Vec::from_iter(rows(&report["grown_prefixes"]).iter().map(row));
    assert_eq!(grown, [json!(["log:", 0, 1]), json!(["user:*:", 1, 2])]);
    assert_eq!([&report["older"]["keys"], &report["keys"]], [4, 5]);
    // The replay of the first log changes the working directory.
    shell.run(&format!("cp -a {dir} copy"));
    assert!(shell.run("aikv inspect copy --compare copy --work-dir .").contains("No prefix has grown."));
}

#[test]
fn memory_does_not_grow_with_keys_that_each_have_their_own_prefix() {
    let shell = Shell::new();
    let peak_kib = |keys: u32| {
        let mut body = Vec::new();
        for number in 0..keys {
            let name = [0, 4, 8, 12, 16].map(|shift| b'g' + (number >> shift & 15) as u8);
            body.extend([&[0, 9][..], &name, b":a-b\x01v"].concat());
        }
        write_rdb(&shell, "dump.rdb", &body);
        // The list has too many bytes for a pipe, so the tool waits while its peak is read.
        let status = shell.run(&format!(
            "mkfifo list; aikv inspect dump.rdb --match '*' > list & exec < list; rm list
             head -n {} > /dev/null; grep VmHWM /proc/$!/status
             grep -q '^{keys} keys'; cat > /dev/null; wait $!",
            keys - 10_000
        ));
        status.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let (few, many) = (peak_kib(30_000), peak_kib(330_000));
    // The peak varies by 3 MiB between equal runs.
    assert!(many < few + (8 << 10), "{few} KiB, then {many} KiB");
}
