//! The memory of search indexes, which needs a process of its own, and a start without indexing.

use crate::budget::run;
use crate::search_files::{assert_indexes, create_indexes};
use crate::start;
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, http_get, wait_until};

const COUNT: &str = "FT.SEARCH i * LIMIT 0 0";

/// Returns a schema that indexes the field `f` under several names.
fn copies(count: usize, kind: &str) -> String {
    (0..count).map(|n| format!("f AS f{n} {kind} ")).collect()
}

/// Writes hashes whose field `f` is the result of a Lua expression of `i`.
fn fill(client: &mut Client, keys: usize, value: &str) {
    let script = format!("for i = 1, {keys} do redis.call('HSET', i, 'f', {value}) end");
    assert_eq!(client.call(&[b"EVAL", script.as_bytes(), b"0"]), Reply::Nil);
}

fn used_bytes(client: &mut Client) -> usize {
    client.info("used_memory").parse().unwrap()
}

#[test]
fn eviction_keeps_a_share_of_the_indexed_keys() {
    let vector = "VECTOR FLAT 6 TYPE INT8 DIM 1024 DISTANCE_METRIC L2";
    for (schema, keys, value) in [
        (copies(2, vector), 1_000, "string.rep('a', 1024)"),
        (copies(1, "TEXT"), 200, "string.rep('a', 10000) .. i"),
        (copies(8, "NUMERIC"), 8_000, "1"),
    ] {
        let server = start("--maxmemory-policy allkeys-random");
        let mut client = server.connect();
        run(&mut client, &format!("FT.CREATE i SCHEMA {schema}"));
        fill(&mut client, 1, value);
        let empty_bytes = used_bytes(&mut client);
        fill(&mut client, keys, value);
        client.line(COUNT);
        let limit = empty_bytes.midpoint(used_bytes(&mut client));
        client.line(&format!("CONFIG SET maxmemory {limit}"));
        wait_until("the eviction", || used_bytes(&mut client) < limit + 50_000);
        client.line("CONFIG SET maxmemory 0");
        let Reply::Int(left) = client.line("DBSIZE") else { panic!("a number") };
        assert!((keys / 8..keys).contains(&(left as usize)), "{schema}: {left}");
        assert_eq!(client.line(COUNT), Reply::Array(vec![Reply::Int(left)]));
    }
}

#[test]
fn eviction_keeps_up_with_writes_during_a_sweep() {
    let server = start("--maxmemory-policy volatile-random --maxmemory-eviction-tenacity 0");
    let mut client = server.connect();
    let words: Vec<_> = (0..50_000).map(|n| n.to_string()).collect();
    run(&mut client, &format!("FT.CREATE i SCHEMA t TEXT NOSTEM ; HSET k t {}", words.join(",")));
    let limit = used_bytes(&mut client) + (4 << 20);
    client.line(&format!("CONFIG SET maxmemory {limit}"));
    let writes = (0..40).map(|key| format!("SETRANGE {key} 1000000 x\r\nEXPIRE {key} 1000\r\nDBSIZE\r\n"));
    client.send_raw(format!("DEL k\r\n{}", writes.collect::<Vec<_>>().concat()).as_bytes());
    let replies: Vec<_> = (0..=3 * 40).map(|_| client.read().unwrap()).collect();
    assert!(replies.iter().step_by(3).all(|keys| matches!(keys, Reply::Int(..20))), "{replies:?}");
}

#[test]
fn indexing_pauses_above_maxmemory_on_every_path_and_resumes() {
    let (dir, metrics_port) = (tempfile::tempdir().unwrap(), free_port());
    let start_primary =
        || ServerProcess::aikv(dir.path(), &["--maxmemory", "16mb", "--repl-diskless-sync-delay", "0"]);
    let assert_paused = |server: &ServerProcess| {
        let mut client = server.connect();
        wait_until("the pause", || client.info("search_indexing_paused") == "1");
        client.line(COUNT).assert_error("more memory than maxmemory");
        assert!(used_bytes(&mut client) < 48 << 20);
    };
    let mut primary = start_primary();
    let replica = start(&format!("--maxmemory 16mb --metrics-port {metrics_port}"));
    replica.connect().line(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the link", || replica.connect().info("master_link_status") == "up");
    // A sort key is the cheapest way to use memory. All keys together need 100 MB.
    run(&mut primary.connect(), &format!("FT.CREATE i SCHEMA {}", copies(50, "TEXT SORTABLE UNF NOINDEX")));
    fill(&mut primary.connect(), 100, "string.rep('a', 20000)");
    for server in [&primary, &replica] {
        assert_paused(server);
    }
    wait_until("the report", || http_get(metrics_port, "/health").contains("a search index needs"));
    wait_until("readiness", || http_get(metrics_port, "/readyz").contains("200 OK"));
    drop(replica);
    primary.shut_down(b"SAVE");
    let primary = start_primary();
    assert_paused(&primary);
    let mut client = primary.connect();
    client.line("FT.DROPINDEX i DD").assert_error("maxmemory");
    client.line("CONFIG SET maxmemory-policy allkeys-random");
    wait_until("the index", || client.line(COUNT) == Reply::Array(vec![client.line("DBSIZE")]));
}

#[test]
fn start_without_indexing_keeps_the_definitions_and_can_drop_one() {
    for appendonly in ["no", "yes"] {
        let dir = tempfile::tempdir().unwrap();
        let start = |indexing| {
            ServerProcess::aikv(dir.path(), &["--appendonly", appendonly, "--search-indexing", indexing])
        };
        let mut server = start("yes");
        create_indexes(&mut server.connect());
        server.connect().line("FT.CREATE i SCHEMA t TEXT");
        server.shut_down(b"SAVE");

        let mut server = start("no");
        let mut client = server.connect();
        client.line(COUNT).assert_error("search-indexing");
        assert_eq!(client.info("search_total_num_docs_in_indexes"), "0");
        run(&mut client, "FT.DROPINDEX i ; BGREWRITEAOF");
        wait_until("the rewrite", || client.info("aof_rewrite_in_progress") == "0");
        server.shut_down(b"SAVE");

        let server = start("no");
        let mut client = server.connect();
        client.line("CONFIG SET search-indexing yes");
        assert_indexes(&mut client);
        assert!(matches!(client.line(COUNT), Reply::Error(_)));
    }
}

#[test]
fn health_warns_while_an_index_lacks_a_valid_document() {
    let server = start("");
    let mut client = server.connect();
    let has_warning = |client: &mut Client| client.line("INFO health").text().contains("index_incomplete");
    let schema = copies(1_000, "TEXT SORTABLE UNF NOINDEX");
    run(&mut client, &format!("FT.CREATE i SCHEMA n NUMERIC {} ; HSET invalid n x", schema.trim_end()));
    for repair in ["DEL 1", "HSET 1 f short"] {
        fill(&mut client, 1, "string.rep('a', 100000)");
        wait_until("the warning", || has_warning(&mut client));
        client.line(repair);
        wait_until("the end of the warning", || !has_warning(&mut client));
    }
}

/// Creates an index in which [`write_large`] needs 80 MB. The fixed limits allow that.
pub fn create_wide_index(client: &mut Client) {
    let vector = "v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2";
    let copies = copies(40, "TEXT SORTABLE UNF NOINDEX");
    run(client, &format!("FT.CREATE i PREFIX 1 doc: SCHEMA g TAG {vector} {copies}"));
}

pub fn write_large(client: &mut Client) -> Reply {
    run(client, "HSET doc:walnut g x f «a»2000000")
}

pub fn set_headroom(client: &mut Client, megabytes: usize) {
    let reply = client.line(&format!("DEBUG SNAPSHOT HEADROOM {}", megabytes * 1_000_000));
    assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
}

pub const STARVED: &str = "too little memory to index the key 'doc:walnut'";

fn count(documents: i64) -> Reply {
    Reply::Array(vec![Reply::Int(documents)])
}

#[test]
fn every_query_fails_while_memory_keeps_a_document_out() {
    let metrics_port = free_port();
    let server = start(&format!("--metrics-port {metrics_port}"));
    let mut client = server.connect();
    create_wide_index(&mut client);
    run(&mut client, "HSET doc:1 g x ; HSET doc:2 g x ; FT.CREATE other PREFIX 1 doc: SCHEMA g TAG");
    let Reply::Array(page) = client.line("FT.AGGREGATE i * WITHCURSOR COUNT 1") else { panic!("a page") };
    let Reply::Int(cursor) = page[1] else { panic!("a cursor") };
    set_headroom(&mut client, 120);
    assert_eq!(write_large(&mut client), Reply::Int(2));
    for query in [
        COUNT,
        "FT.SEARCH i * TIMEOUT 100000",
        "FT.AGGREGATE i *",
        &format!("FT.CURSOR READ i {cursor}"),
        "FT.HYBRID i SEARCH * VSIM @v $v PARAMS 2 v a",
        "FT.PROFILE i SEARCH QUERY *",
        "FT.TAGVALS i g",
        "FT.SPELLCHECK i word",
        "FT.GET i doc:walnut",
        "EVAL return~redis.call('FT.SEARCH','i','*') 0",
    ] {
        run(&mut client, query).assert_error(STARVED);
    }
    assert_eq!(client.line("FT.SEARCH other * LIMIT 0 0"), count(3));
    assert_eq!(client.info("search_number_of_unavailable_indexes"), "1");
    wait_until("the report", || http_get(metrics_port, "/health").contains("a search index needs"));
    wait_until("the warning", || client.line("INFO health").text().contains("index_incomplete"));
    assert!(http_get(metrics_port, "/readyz").contains("200 OK"));
    assert!(!server.log().contains("walnut") && !http_get(metrics_port, "/health").contains("walnut"));

    let mut stranger = server.connect();
    stranger.line("ACL SETUSER u on nopass +@all ~doc:1*");
    stranger.line("AUTH u any");
    stranger.line(COUNT).assert_error("NOPERM");

    assert_eq!(run(&mut client, &format!("DEL doc:walnut ; {COUNT}")), count(2));
    write_large(&mut client);
    assert_eq!(run(&mut client, "FT.DROPINDEX i DD ; DBSIZE"), Reply::Int(0));
}

#[test]
fn replica_retries_a_document_only_when_it_has_more_memory() {
    let (primary, replica) = (start(""), start(""));
    let mut client = replica.connect();
    client.line(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the link", || client.info("master_link_status") == "up");
    set_headroom(&mut client, 120);
    create_wide_index(&mut primary.connect());
    write_large(&mut primary.connect());
    assert_eq!(primary.connect().line(COUNT), count(1));
    wait_until("the key", || client.line("DBSIZE") == Reply::Int(1));
    let mut fail_with = |megabytes| {
        set_headroom(&mut client, megabytes);
        client.line(COUNT).assert_error(STARVED);
        let Reply::Array(info) = client.line("FT.INFO i") else { panic!("an array") };
        let name = Reply::Text("hash_indexing_failures".into());
        let Some(Reply::Int(failures)) = info.into_iter().skip_while(|item| *item != name).nth(1) else {
            panic!("a number")
        };
        failures
    };
    let first = fail_with(120);
    assert_eq!([140, 155, 155].map(fail_with), [first, first + 1, first + 1]);
    // No query is needed.
    set_headroom(&mut client, 400);
    wait_until("the retry", || client.info("search_number_of_unavailable_indexes") == "0");
    assert_eq!(client.line(COUNT), count(1));
}
