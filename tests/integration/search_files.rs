//! Search indexes in RDB files, rewritten AOFs, full resyncs and imports.
//!
//! `tests/fixtures/search-indexes.txt` has the commands that create the indexes. Redis Stack 7.4 saved
//! `search-indexes-redis-stack.rdb` after running them.

use crate::{AIKV, start};
use aikv_testkit::{Client, Reply, ServerProcess, reference, wait_until};
use std::fs;
use std::path::Path;
use std::process::Command;

const COMMANDS: &str = include_str!("../fixtures/search-indexes.txt");
const REDIS_STACK_RDB: &[u8] = include_bytes!("../fixtures/search-indexes-redis-stack.rdb");
const OPTIONS: &[&str] = &["--save", "", "--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0"];
/// The options for a file that a test edits.
const PLAIN_RDB: &[&str] = &["--rdbcompression", "no", "--rdbchecksum", "no"];
const GRAPH_WARNING: &str = "is invalid and will be rebuilt";

fn start_in(dir: &Path, args: &[&str]) -> ServerProcess {
    ServerProcess::aikv(dir, &[OPTIONS, args].concat())
}

#[track_caller]
fn run(client: &mut Client, line: &str) {
    let reply = client.line(line);
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
}

/// Returns the keys of an FT.SEARCH with NOCONTENT, separated by spaces.
#[track_caller]
fn keys(client: &mut Client, index: &str, query: &str) -> String {
    let line = format!("FT.SEARCH {index} _ NOCONTENT PARAMS 2 v bbbb DIALECT 2");
    let args: Vec<&[u8]> =
        line.split(' ').map(|arg| if arg == "_" { query } else { arg }.as_bytes()).collect();
    let reply = client.call(&args);
    let Reply::Array(items) = reply else { panic!("{query}: {reply:?}") };
    let key = |item: Reply| if let Reply::Text(key) = item { Some(key) } else { None };
    let mut keys: Vec<String> = items.into_iter().filter_map(key).collect();
    keys.sort();
    keys.join(" ")
}

pub fn create_indexes(client: &mut Client) {
    for line in COMMANDS.lines() {
        run(client, line);
    }
}

/// Checks the effects of [`create_indexes`].
#[track_caller]
pub fn assert_indexes(client: &mut Client) {
    assert_eq!(keys(client, "shelf", "*"), "book:1 book:2", "the alias and the filter");
    assert_eq!(keys(client, "books", "@name:vessel"), "book:1 book:2", "the synonyms");
    assert_eq!(keys(client, "books", "@author:melville"), "book:1", "the added field");
    assert_eq!(keys(client, "books", "@genre:{Sea} -@genre:{novel} @year:[1950 1950]"), "book:1");
    assert_eq!(keys(client, "books", "ismissing(@genre)"), "book:2");
    assert_eq!(keys(client, "books", "*=>[KNN 1 @v $v]"), "book:2");
    assert_eq!(keys(client, "notes", r"@tag:{a\,b}"), "memo:1");
    assert_eq!(client.line("FT.DICTDUMP words"), Reply::Array(vec![Reply::Text("alpha".into())]));
}

/// Creates the indexes, and one more that RediSearch's RDB format (`ft_index0`) cannot express.
fn fill(server: &ServerProcess) {
    let mut client = server.connect();
    create_indexes(&mut client);
    for line in ["SELECT 3", "HSET old n 1", "FT.CREATE books SKIPINITIALSCAN SCHEMA n NUMERIC"] {
        run(&mut client, line);
    }
}

#[track_caller]
fn assert_filled(server: &ServerProcess) {
    let mut client = server.connect();
    assert_indexes(&mut client);
    run(&mut client, "SELECT 3");
    run(&mut client, "HSET new n 2");
    assert_eq!(keys(&mut client, "books", "@n:[2 2]"), "new");
}

fn position(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}

/// Returns an uncompressed RDB without a checksum that has the effects of [`create_indexes`].
fn plain_rdb() -> Vec<u8> {
    let server = start(&PLAIN_RDB.join(" "));
    create_indexes(&mut server.connect());
    run(&mut server.connect(), "SAVE");
    fs::read(server.dir().join("dump.rdb")).unwrap()
}

fn dir_with_rdb(rdb: &[u8]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("dump.rdb"), rdb).unwrap();
    dir
}

#[test]
fn indexes_survive_restart_and_reload() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = start_in(dir.path(), &[]);
    fill(&server);
    server.shut_down(b"SAVE");
    let server = start_in(dir.path(), &[]);
    assert_filled(&server);
    run(&mut server.connect(), "DEBUG RELOAD");
    assert_filled(&server);
    assert!(!server.log().contains(GRAPH_WARNING), "{}", server.log());
}

#[test]
fn indexes_survive_both_kinds_of_aof_rewrite() {
    for preamble in ["yes", "no"] {
        let (dir, args) =
            (tempfile::tempdir().unwrap(), ["--appendonly", "yes", "--aof-use-rdb-preamble", preamble]);
        let mut server = start_in(dir.path(), &args);
        fill(&server);
        let mut client = server.connect();
        run(&mut client, "BGREWRITEAOF");
        wait_until("the rewrite", || {
            ["aof_rewrite_in_progress", "aof_rewrite_scheduled"].iter().all(|field| client.info(field) == "0")
        });
        // A command after the base depends on an index in the base.
        run(&mut client, "FT.ALIASADD later notes");
        server.shut_down(b"NOSAVE");
        let server = start_in(dir.path(), &args);
        assert_filled(&server);
        assert_eq!(keys(&mut server.connect(), "later", "*"), "memo:1");
    }
}

#[test]
fn full_resync_replaces_the_indexes() {
    let primary = start("");
    fill(&primary);
    for mode in ["disabled", "swapdb", "flushdb"] {
        let replica = start(&format!("--repl-diskless-load {mode}"));
        let mut client = replica.connect();
        for line in
            ["FT.CREATE own SCHEMA n NUMERIC", "FT.CREATE books SCHEMA n NUMERIC", "FT.DICTADD words own"]
        {
            run(&mut client, line);
        }
        run(&mut client, &format!("REPLICAOF 127.0.0.1 {}", primary.port));
        wait_until("the full resync", || client.info("master_link_status") == "up");
        run(&mut client, "REPLICAOF NO ONE");
        assert_filled(&replica);
        assert!(matches!(client.line("FT.INFO own"), Reply::Error(_)), "{mode}");
    }
}

#[test]
fn import_copies_the_indexes() {
    let (source, target) = (start(""), start(""));
    fill(&source);
    let address = |server: &ServerProcess| format!("127.0.0.1:{}", server.port);
    let output = Command::new(AIKV).args(["import", &address(&source), "--to", &address(&target)]).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    assert_filled(&target);
}

#[test]
fn indexes_of_redis_stack_are_loaded() {
    let dir = dir_with_rdb(REDIS_STACK_RDB);
    let server = start_in(dir.path(), &[]);
    assert_indexes(&mut server.connect());
    assert!(!server.log().contains("Ignoring RDB aux data"), "{}", server.log());
}

#[test]
fn module_data_alone_restores_the_indexes() {
    let mut rdb = plain_rdb();
    while let Some(at) = position(&rdb, b"aikv-index") {
        rdb[at] = b'x';
    }
    let dir = dir_with_rdb(&rdb);
    let server = start_in(dir.path(), &[]);
    assert_indexes(&mut server.connect());
}

#[test]
fn corrupt_graph_is_rebuilt() {
    let mut rdb = plain_rdb();
    // Find the graph data. It follows the name of the aux field, the length of its value, and the
    // list-encoded number of the vector field.
    let chunk = position(&rdb, b"aikv-index-graph").expect("a saved graph") + "aikv-index-graph".len() + 11;
    rdb[chunk..chunk + 12].fill(0xff);
    let dir = dir_with_rdb(&rdb);
    let server = start_in(dir.path(), &[]);
    assert_indexes(&mut server.connect());
    assert!(server.log().contains(GRAPH_WARNING), "{}", server.log());
}

#[test]
fn invalid_definition_fails_the_check() {
    let mut rdb = plain_rdb();
    let at = position(&rdb, b"SCHEMA").expect("a definition");
    rdb[at] = b'X';
    let dir = dir_with_rdb(&rdb);
    let output = Command::new(AIKV).args(["check", "rdb"]).arg(dir.path().join("dump.rdb")).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && report.contains("the search index 'books'"), "{report}");
}

#[test]
#[ignore = "needs redis-8, redisearch.so, rejson.so"]
fn redis_stack_loads_the_indexes() {
    let [program, search, json] = ["redis-8", "redisearch.so", "rejson.so"].map(reference);
    let dir = dir_with_rdb(&plain_rdb());
    let redis =
        ServerProcess::program(&program, dir.path(), &["--loadmodule", &search, "--loadmodule", &json]);
    assert_indexes(&mut redis.connect());
}
