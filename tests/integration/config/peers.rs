//! AiKv must accept the option names, option values and ACL rules of Redis and Valkey, and the files that
//! they write.
//!
//! `tests/fixtures/peer-options.tsv` records what Redis 8.8 and Valkey 9.1 accept. Each row has an option and
//! its values, and the row `user` has ACL rules. The reference servers are compared with the fixture,
//! and `AIKV_UPDATE_CASES=1` adds what is missing. No command lists hidden options, so add their names by
//! hand.

use super::{aikv, can_log_in, dir_with, failure, get, run_ok, start_command, texts};
use aikv_config::Config;
use aikv_testkit::{Client, Readiness, Reply, ServerProcess, reference};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/peer-options.tsv");
const ACL_ROW: &str = "user";

/// The ACL rules to try in addition to those for each command and category.
const ACL_RULES: &str = "on off nopass resetpass reset allkeys resetkeys allchannels resetchannels \
    allcommands nocommands sanitize-payload skip-sanitize-payload clearselectors alldbs resetdbs db=0,1 \
    (alldbs) (db=0) %R~a %W~a %RW~a &a +select|0";

/// The accepted values by option name.
type Accepted = BTreeMap<String, BTreeSet<String>>;

fn read_fixture() -> Accepted {
    let row = |line: &str| {
        let mut cells = line.split('\t').map(|cell| if cell == "\"\"" { "" } else { cell }.to_owned());
        (cells.next().unwrap(), cells.collect())
    };
    std::fs::read_to_string(FIXTURE).unwrap().lines().map(row).collect()
}

fn write_fixture(accepted: &Accepted) {
    let cell = |value: &String| format!("\t{}", if value.is_empty() { "\"\"" } else { value });
    let row = |(name, values): (&String, &BTreeSet<String>)| {
        format!("{name}{}\n", values.iter().map(cell).collect::<String>())
    };
    std::fs::write(FIXTURE, accepted.iter().map(row).collect::<String>()).unwrap();
}

fn set_user(client: &mut Client, rule: &str) -> Reply {
    client.line(&format!("ACL SETUSER probe reset {rule}"))
}

#[test]
fn options_and_values_of_peers_are_accepted() {
    let (mut fixture, mut rejected) = (read_fixture(), Vec::new());
    fixture.remove(ACL_ROW);
    assert!(fixture.len() > 250);
    for (name, values) in &fixture {
        assert_eq!(Config::default().get(name.as_bytes()).len(), 1, "{name} is unknown");
        let set = |value: &String| Config::default().set(&[(name.as_bytes(), value.as_bytes())]);
        rejected.extend(values.iter().filter_map(|value| Some(format!("{value}: {}", set(value).err()?))));
    }
    assert!(rejected.is_empty(), "{rejected:#?}");
}

#[test]
fn acl_rules_of_peers_are_accepted() {
    let dir = dir_with(&[("users.acl", "user app on nopass ~* db=1 +@all\n")]);
    let server = start_command(dir.path(), aikv(&["--aclfile", "users.acl"], &[]));
    let mut client = server.connect();
    let rules = &read_fixture()[ACL_ROW];
    let rejected = rules.iter().filter(|rule| set_user(&mut client, rule) != Reply::Text("OK".into()));
    assert_eq!(rejected.map(String::as_str).collect::<BTreeSet<_>>(), BTreeSet::new());
    for typo in ["-flushal", "-@dangerus", "-cluster|forgett", "-jsn.set"] {
        assert!(matches!(set_user(&mut client, typo), Reply::Error(_)), "{typo}");
    }
    run_ok(&mut client, "ACL SAVE");
    run_ok(&mut client, "ACL LOAD");
    run_ok(&mut client, "AUTH app x");
    assert!(client.inline("GET key").starts_with("-NOPERM"));
    run_ok(&mut client, "SELECT 1");
    assert_eq!(client.line("GET key"), Reply::Nil);
}

/// The options are those of Redis 8.10 and 8.12, and of Valkey 9.2 and its next release.
#[test]
fn options_of_newer_releases_are_accepted_unless_they_protect_something() {
    let lines = "hash-min-template-entries 4\nforkless-policy prefer-forkless\nrepl-compression lz4\n\
        rdbcompression zstd\ncluster-replica-no-failover if-empty\ncluster-bus-port-protected-mode yes\n\
        tls-expected-peer-name \"\"\nstream-stats no\njson-legacy-rdb-depth-limit no\nmaxmemory \"\"\n\
        off-cpu-tracking yes\nio-threads-client-types normal replica\nconfig-rewrite-source-aware yes\n\
        aof-integrity-check no\naof-replication-offset no\nbio-aof-offload-enabled no\n\
        aof-offload-write-timeout 1000 9000\nsearch-optimize-partial-update no\nts-topology-events no\n";
    let dir = dir_with(&[("a.conf", lines)]);
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    let mut client = server.connect();
    assert!(server.log().contains("repl-compression: accepted but ignored"), "{}", server.log());
    assert_eq!(get(&mut client, "rdbcompression"), "yes");
    assert_eq!(get(&mut client, "aof-offload-write-timeout"), "1000 9000");
    assert_eq!(get(&mut client, "cluster-replica-no-failover"), "no");
    assert!(client.line("CLUSTER ADDSLOTS 1").text().contains("requires tls-cluster yes"));
    for (option, value, reason) in [
        ("--cluster-enabled", "yes", "requires tls-cluster yes"),
        ("--tls-groups", "P-521", "always offers"),
        ("--preload-file", "rdb:/backup.rdb", "aikv restore"),
    ] {
        let errors = failure(dir.path(), aikv(&["a.conf", option, value], &[]));
        assert!(errors.contains(reason), "{errors}");
    }
}

#[test]
fn only_built_in_modules_can_be_named() {
    let dir = dir_with(&[]);
    let args = ["--loadmodule", "/opt/lib/rejson.so", "--loadmodule", "libjson.so", "argument"];
    let log = start_command(dir.path(), aikv(&args, &[])).log();
    assert!(log.contains("/opt/lib/rejson.so is not loaded, because JSON is built in"), "{log}");
    let log = start_command(dir.path(), aikv(&["--loadmodule", "redisearch.so"], &[])).log();
    assert!(log.contains("redisearch.so is not loaded, because search is built in"), "{log}");
    let args = ["--loadmodule", "redisbloom.so", "--loadmodule", "redistimeseries.so"];
    let log = start_command(dir.path(), aikv(&args, &[])).log();
    assert!(log.contains("RedisBloom is built in") && log.contains("RedisTimeSeries is built in"), "{log}");
    let errors = failure(dir.path(), aikv(&["--loadmodule", "json/redisgears.so"], &[]));
    assert!(errors.contains("redisgears.so cannot be loaded"), "{errors}");
}

/// Returns the reason for which `program` rejects the option at startup, or `None` if it accepts it.
fn rejection(program: &str, name: &str, value: &str) -> Option<String> {
    // The invalid option at the end keeps the server from starting.
    let output =
        Command::new(program).args([&format!("--{name}"), value, "--no-such-option"]).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (!errors.contains(">>> 'no-such-option")).then(|| errors.trim().lines().last().unwrap_or("").to_owned())
}

/// Returns the values that `program` accepts for an option. The candidates are the option's default and the
/// values that the error messages suggest.
fn accepted_values(program: &str, name: &str, default: &str) -> BTreeSet<String> {
    let mut candidates = vec![default.to_owned()];
    for invalid in ["-7777777777", "0", "18446744073709551615"] {
        let Some(reason) = rejection(program, name, invalid) else { continue };
        let suggested = match reason.split_once("following:").or_else(|| reason.split_once(" between ")) {
            Some((_, values)) => values,
            None if reason.contains("'yes' or 'no'") => "yes no",
            None if reason.contains("memory") => "0 1mb 9223372036854775807 5%",
            None => reason.split_once("Use '").map_or("", |(_, classes)| classes.trim_end_matches("'.")),
        };
        candidates.extend(suggested.split([' ', ',']).filter(|value| !value.is_empty()).map(str::to_owned));
    }
    let candidates: BTreeSet<String> = candidates.into_iter().collect();
    candidates.into_iter().filter(|value| rejection(program, name, value).is_none()).collect()
}

fn accepted_rules(client: &mut Client) -> BTreeSet<String> {
    let commands = texts(client.line("COMMAND LIST")).into_iter().map(|name| format!("-{name}"));
    let categories = texts(client.line("ACL CAT")).into_iter().map(|name| format!("-@{name}"));
    let rules = commands.chain(categories).chain(ACL_RULES.split(' ').map(str::to_owned));
    rules.filter(|rule| set_user(client, rule) == Reply::Text("OK".into())).collect()
}

#[test]
#[ignore = "needs redis-8, valkey"]
fn fixture_has_everything_that_peers_accept() {
    let recorded = read_fixture();
    let mut all = recorded.clone();
    for program in ["redis-8", "valkey"].map(reference) {
        let server = ServerProcess::start_in_temp_dir(&program, &[], Readiness::Serving);
        let mut client = server.connect();
        let names = recorded.keys().cloned().collect::<Vec<_>>().join(" ");
        for pair in texts(client.line(&format!("CONFIG GET * {names}"))).chunks(2) {
            let (name, value) = (&pair[0], &pair[1]);
            let default = if name == "dir" || name == "port" { "." } else { value };
            all.entry(name.clone()).or_default().extend(accepted_values(&program, name, default));
        }
        all.entry(ACL_ROW.to_owned()).or_default().extend(accepted_rules(&mut client));
    }
    if std::env::var_os("AIKV_UPDATE_CASES").is_some() {
        return write_fixture(&all);
    }
    let new: Vec<_> = all.iter().filter(|(name, values)| recorded.get(*name) != Some(values)).collect();
    assert!(new.is_empty(), "values of these options are missing from the fixture: {new:?}");
}

#[test]
#[ignore = "needs redis-7"]
fn files_written_by_redis_7_start_aikv() {
    start_from_files_of(&reference("redis-7"), "");
}

#[test]
#[ignore = "needs valkey"]
fn files_written_by_valkey_start_aikv() {
    start_from_files_of(&reference("valkey"), "");
}

#[test]
#[ignore = "needs redis-8, redis-8.conf"]
fn files_written_by_redis_8_start_aikv() {
    start_from_files_of(&reference("redis-8"), &std::fs::read_to_string(reference("redis-8.conf")).unwrap());
}

/// `stock` is the text of the configuration file that `program` rewrites.
fn start_from_files_of(program: &str, stock: &str) {
    let local = format!("{stock}\ndir .\npidfile pid\nenable-debug-command yes\n");
    let with_acl_file = format!("{local}aclfile users.acl\n");
    for (text, save) in [(&local, "CONFIG REWRITE"), (&with_acl_file, "ACL SAVE")] {
        let text = text.lines().filter(|line| !line.starts_with("dir /")).collect::<Vec<_>>().join("\n");
        let dir = dir_with(&[("a.conf", &text), ("users.acl", "")]);
        drop(start_command(dir.path(), aikv(&["a.conf"], &[])));
        let mut command = Command::new(program);
        command.arg("a.conf");
        let peer = start_command(dir.path(), command);
        let mut client = peer.connect();
        let set_user = "ACL SETUSER app on >x ~app:* +@read -keys (%W~log +xadd)";
        for line in [set_user, "CONFIG SET maxmemory 7mb", save, "DEBUG CONFIG-REWRITE-FORCE-ALL"] {
            run_ok(&mut client, line);
        }
        drop(peer);
        let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
        assert!(can_log_in(&server, "app x"), "{program}");
        assert_eq!(get(&mut server.connect(), "maxmemory"), (7 << 20).to_string());
    }
}
