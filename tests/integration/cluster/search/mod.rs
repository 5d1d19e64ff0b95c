//! Search in a sharded cluster. A standalone server with the same documents provides the expected replies.

mod definitions;
mod model;

use super::harness::{Cluster, call, text};
use crate::AIKV;
use crate::search_files::{assert_indexes, create_indexes};
use crate::search_limits::{STARVED, create_wide_index, set_headroom, write_large};
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};
use std::process::Command;

const DOCUMENTS: usize = 60;
const CREATE: &str = "FT.CREATE idx PREFIX 1 doc: SCHEMA n NUMERIC SORTABLE tag TAG body TEXT \
    v VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
/// The slot of a third of the documents. The first shard owns it.
const BUSY_SLOT: u16 = 5061;

/// The arguments are separated by commas.
const QUERIES: &[&str] = &[
    "FT.SEARCH,idx,*,LIMIT,0,0",
    "FT.SEARCH,idx,*,SORTBY,n,LIMIT,0,100,NOCONTENT",
    "FT.SEARCH,idx,@tag:{t1} @n:[10 50],SORTBY,n,DESC,LIMIT,3,4,WITHSORTKEYS",
    "FT.SEARCH,idx,@n:[10 50],SORTBY,n,DESC,LIMIT,1,2,NOCONTENT,WITHOUTCOUNT",
    "FT.SEARCH,idx,@tag:{t1},SORTBY,n,LIMIT,12,10,NOCONTENT,WITHOUTCOUNT",
    "FT.SEARCH,idx,word,SCORER,DISMAX,WITHSCORES,NOCONTENT,LIMIT,2,3",
    "FT.SEARCH,idx,*=>[KNN 7 @v $v AS d],PARAMS,2,v,aa!A,RETURN,1,d,LIMIT,2,10,DIALECT,2",
    "FT.SEARCH,idx,*=>[KNN 7 @v $v AS d],PARAMS,2,v,aa!A,SORTBY,d,NOCONTENT,LIMIT,0,4,DIALECT,2",
    "FT.SEARCH,idx,*=>[KNN 7 @v $v],PARAMS,2,v,aa!A,SORTBY,n,DESC,NOCONTENT,LIMIT,0,2,DIALECT,2",
    "FT.AGGREGATE,idx,*,GROUPBY,1,@tag,REDUCE,AVG,1,@n,AS,a,REDUCE,COUNT,0,AS,c,SORTBY,2,@a,DESC",
    "FT.AGGREGATE,idx,*=>[KNN 7 @v $v],FILTER,@n>1,GROUPBY,0,REDUCE,SUM,1,@n,PARAMS,2,v,aa!A,DIALECT,2",
    "FT.SEARCH,idx,@n:[oops",
    "FT.SEARCH,missing,*",
    "FT.TAGVALS,idx,tag",
    "FT.TAGVALS,idx,n",
    "FT.SPELLCHECK,idx,wort only7 only99 word,DISTANCE,1",
];

const HYBRID: &str = "FT.HYBRID,idx,SEARCH,word,SCORER,DISMAX,VSIM,@v,$v,KNN,2,K,3,\
    COMBINE,RRF,2,WINDOW,4,LOAD,1,@n,SORTBY,2,@n,ASC,PARAMS,2,v,aa!A";

fn start_cluster(shards: usize, nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(shards);
    cluster
}

fn query(client: &mut Client, line: &str) -> Reply {
    client.call(&line.split(',').map(str::as_bytes).collect::<Vec<_>>())
}

fn key(n: usize) -> String {
    if n.is_multiple_of(3) { format!("doc:{{bar}}{n}") } else { format!("doc:{n}") }
}

/// Writes the documents, and returns a standalone server that has them too.
fn fill(cluster: &Cluster) -> ServerProcess {
    let reference = crate::start("");
    let mut standalone = reference.connect();
    let mut clients: Vec<Client> = cluster.nodes.iter().map(ServerProcess::connect).collect();
    standalone.line(CREATE);
    for n in 0..DOCUMENTS {
        // The vectors are four printable bytes, and grow with `n`. No two documents have the same score.
        let (vector, body) = (format!("aa{}A", char::from(b'-' + n as u8)), "word ".repeat(n + 1));
        let body = format!("{body}only{n}");
        let line = format!("HSET,{},n,{n},tag,t{},v,{vector},body,{body}", key(n), n % 4);
        assert!(clients.iter_mut().any(|client| query(client, &line) == Reply::Int(4)), "{line}");
        query(&mut standalone, &line);
    }
    reference
}

#[track_caller]
fn assert_same_replies(node: &ServerProcess, reference: &ServerProcess) {
    let (mut node, mut reference) = (node.connect(), reference.connect());
    for line in QUERIES {
        assert_eq!(query(&mut node, line), query(&mut reference, line), "{line}");
    }
    let [found, expected] = [&mut node, &mut reference].map(|client| match query(client, HYBRID) {
        // The warnings and the execution time follow the total and the results.
        Reply::Array(items) => items.into_iter().take(4).collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    });
    assert_eq!(found, expected);
    let Reply::Array(info) = node.line("FT.INFO idx") else { panic!("FT.INFO must return an array") };
    let documents = info.iter().skip_while(|item| **item != Reply::Text("num_docs".into())).nth(1);
    assert_eq!(documents, Some(&Reply::Int(DOCUMENTS as i64)));
}

fn keys_in_busy_slot(cluster: &Cluster, index: usize) -> Reply {
    cluster.run(index, &format!("CLUSTER COUNTKEYSINSLOT {BUSY_SLOT}"))
}

/// Waits until every Raft group can lose one member.
fn wait_until_redundant(cluster: &Cluster) {
    let is_redundant = |index: usize| {
        let info = text(cluster.run(index, "INFO raft"));
        let mut groups = info.lines().filter(|line| line.starts_with("raft_group")).peekable();
        groups.peek().is_some() && groups.all(|line| line.contains("failures_tolerated=1"))
    };
    wait_until("three voters in all groups", || (0..cluster.nodes.len()).all(is_redundant));
}

#[test]
fn cluster_without_indexing_changes_definitions_and_builds_them_later() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--search-indexing", "no"]);
    cluster.meet();
    cluster.assign_slots(2);
    cluster.run_ok(0, CREATE);
    cluster.run_ok(0, "FT.CREATE other SCHEMA n NUMERIC");
    let reference = fill(&cluster);
    cluster.run(0, "FT.SEARCH idx *").assert_error("search-indexing");
    cluster.run(0, "FT.DROPINDEX other DD").assert_error("search-indexing");
    cluster.run_ok(1, "FT.DROPINDEX other");
    for node in 0..2 {
        cluster.run_ok(node, "CONFIG SET search-indexing yes");
    }
    assert_same_replies(&cluster.nodes[0], &reference);
}

#[test]
fn query_fails_on_every_node_while_one_shard_has_no_memory_for_a_document() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes", "--enable-debug-command", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let mut clients: Vec<Client> = cluster.nodes.iter().map(ServerProcess::connect).collect();
    create_wide_index(&mut clients[0]);
    for client in &mut clients {
        set_headroom(client, 120);
    }
    assert!(clients.iter_mut().any(|client| write_large(client) == Reply::Int(2)));
    for client in &mut clients {
        for line in ["FT.SEARCH i *", "FT.AGGREGATE i *", "FT.HYBRID i SEARCH * VSIM @v $v PARAMS 2 v a"] {
            client.line(line).assert_error(STARVED);
        }
    }
    for client in &mut clients {
        set_headroom(client, 400);
    }
    assert_eq!(clients[0].line("FT.SEARCH i * LIMIT 0 0"), Reply::Array(vec![Reply::Int(1)]));
}

#[test]
fn every_node_queries_all_shards() {
    let cluster = start_cluster(2, 3);
    let reference = fill(&cluster);
    cluster.run_ok(1, CREATE);
    for node in &cluster.nodes {
        assert_same_replies(node, &reference);
    }
    // All documents have the same score, and the pages must still not overlap.
    let page = |n: usize| match cluster.run(n % 3, &format!("FT.SEARCH idx * NOCONTENT LIMIT {} 7", n * 7)) {
        Reply::Array(items) => items.into_iter().skip(1).map(text),
        other => panic!("{other:?}"),
    };
    let keys: std::collections::BTreeSet<String> = (0..9).flat_map(page).collect();
    assert_eq!(keys.len(), DOCUMENTS);

    let mut client = cluster.nodes[0].connect();
    let Reply::Array(first) = client.line("FT.AGGREGATE idx * LOAD 1 @n WITHCURSOR COUNT 50") else {
        panic!()
    };
    let [_, Reply::Int(cursor)] = first[..] else { panic!("{first:?}") };
    let Reply::Array(rest) = client.line(&format!("FT.CURSOR READ idx {cursor}")) else { panic!("a cursor") };
    assert!(matches!(&rest[..], [Reply::Array(rows), _] if rows.len() == 1 + DOCUMENTS - 50), "{rest:?}");
    client.line("FT.PROFILE idx SEARCH QUERY *").assert_error("not supported in a sharded cluster");
    client.line("FT.CREATE other TEMPORARY 5 SCHEMA n NUMERIC").assert_error("not supported");
    let script = b"return redis.call('FT.SEARCH', 'idx', '*')";
    client.call(&[b"EVAL", script, b"0"]).assert_error("inside a transaction or script");
    client.line("MULTI");
    client.line("FT.SEARCH idx *").assert_error("inside a transaction or script");
    client.line("DISCARD");

    assert_eq!(cluster.run(0, "CLUSTER DELSLOTS 1"), Reply::Text("OK".into()));
    cluster.run(0, "FT.SEARCH idx *").assert_error("slot 1 is not served");
}

#[test]
fn definitions_belong_to_the_whole_cluster() {
    let mut cluster = Cluster::start(3, &["--cluster-enabled", "yes"]);
    let late = cluster.nodes.pop().expect("three nodes");
    cluster.meet();
    cluster.assign_slots(2);
    let source = crate::start("");
    create_indexes(&mut source.connect());
    let [from, to] = [&source, &cluster.nodes[0]].map(|server| format!("127.0.0.1:{}", server.port));
    let output = Command::new(AIKV).args(["import", &from, "--to", &to]).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    assert_indexes(&mut cluster.nodes[1].connect());
    cluster.run(1, "FT.CREATE books SCHEMA n NUMERIC").assert_error("Index already exists");

    // Concurrent changes from different nodes are all applied.
    let mut clients = [0, 1].map(|index| cluster.nodes[index].connect());
    clients[0].send(&[b"FT.ALTER", b"books", b"SCHEMA", b"ADD", b"a", b"NUMERIC"]);
    clients[1].send(&[b"FT.ALTER", b"books", b"SCHEMA", b"ADD", b"b", b"NUMERIC"]);
    for client in &mut clients {
        assert_eq!(client.read(), Some(Reply::Text("OK".into())));
    }
    let none = Reply::Array(vec![Reply::Int(0)]);
    assert_eq!(query(&mut clients[0], "FT.SEARCH,books,@a:[1 2] @b:[1 2],DIALECT,2"), none);

    cluster.run_ok(0, &format!("CLUSTER MEET 127.0.0.1 {}", late.port));
    wait_until("the definitions", || late.connect().line("FT._LIST") != Reply::Array(Vec::new()));
    assert_indexes(&mut late.connect());

    cluster.run_ok(1, "FT.DROPINDEX books DD");
    late.connect().line("FT.SEARCH shelf *").assert_error("SEARCH_INDEX_NOT_FOUND");
    let mut keys = [0, 1].map(|index| cluster.run(index, "KEYS book:*"));
    keys.sort_by_key(|keys| *keys == Reply::Array(Vec::new()));
    assert_eq!(keys, [Reply::Array(vec![Reply::Text("book:3".into())]), Reply::Array(Vec::new())]);
    for index in 0..2 {
        cluster.run_ok(index, "FLUSHALL");
    }
    assert_eq!(cluster.run(0, "FT.SEARCH notes *"), none);
    assert_eq!(cluster.run(1, "FT.DICTDUMP words"), Reply::Array(vec![Reply::Text("alpha".into())]));
}

#[test]
fn skipinitialscan_is_refused_except_in_an_import() {
    let cluster = start_cluster(1, 1);
    let create = "FT.CREATE late SKIPINITIALSCAN SCHEMA n NUMERIC";
    cluster.run(0, create).assert_error("SKIPINITIALSCAN is not supported");
    for line in ["CONFIG SET import-mode yes", create, "CONFIG SET import-mode no"] {
        cluster.run_ok(0, line);
    }
    cluster.run_ok(0, "FT._CREATEIFNX late SKIPINITIALSCAN SCHEMA n NUMERIC");
    cluster.run_ok(0, "FT.ALTER late SCHEMA ADD t TAG");
    cluster.run_ok(0, "FT.CREATE other PREFIX 1 SKIPINITIALSCAN SCHEMA n NUMERIC");
}

#[test]
fn create_replaces_only_an_index_that_all_shards_have_flushed() {
    let cluster = start_cluster(2, 3);
    let exists = |node, line: &str| cluster.run(node, line).assert_error("Index already exists");
    let flush = |node| cluster.run_ok(node, "FLUSHALL");
    let lines = ["FT.CREATE a SCHEMA old TAG", "FT.CREATE b SCHEMA old TAG"];
    for line in lines {
        cluster.run_ok(0, line);
    }
    flush(0);
    for node in 0..3 {
        exists(node, lines[0]);
    }
    flush(1);
    cluster.run(0, "FT.CREATE a SCHEMA new NOTYPE").assert_error("Invalid field type");
    assert_eq!(cluster.run(0, "FT.TAGVALS a old"), Reply::Array(Vec::new()));

    // Both changes succeed, whichever comes first, and an equal definition also ends the flushed state.
    let mut clients = [1, 2].map(|node| cluster.nodes[node].connect());
    clients[0].send(&[b"FT.CREATE", b"a", b"SCHEMA", b"new", b"TAG"]);
    clients[1].send(&[b"FT.CREATE", b"b", b"SCHEMA", b"old", b"TAG"]);
    for (client, line) in clients.iter_mut().zip(lines) {
        assert_eq!(client.read(), Some(Reply::Text("OK".into())));
        exists(0, line);
    }
    cluster.run(0, "FT.TAGVALS a old").assert_error("No such field");

    flush(0);
    flush(1);
    assert_eq!(cluster.run(0, "HSET bar new red"), Reply::Int(1));
    exists(1, lines[0]);
    assert_eq!(cluster.run(1, "FT.TAGVALS a new"), Reply::Array(vec![Reply::Text("red".into())]));
}

#[test]
fn replayed_flush_does_not_let_create_replace_a_newer_index() {
    let mut cluster = start_cluster(1, 1);
    let create = "FT.CREATE late SCHEMA t TEXT";
    for line in ["SET key value", "FLUSHALL", create, "FT.ALIASADD alias late"] {
        cluster.run_ok(0, line);
    }
    cluster.nodes[0].kill();
    cluster.restart(0);
    let is_searchable = || matches!(cluster.run(0, "FT.SEARCH alias *"), Reply::Array(_));
    wait_until("the restarted node", is_searchable);
    cluster.run(0, create).assert_error("Index already exists");
    assert!(is_searchable());
}

#[test]
fn documents_count_once_while_slots_move() {
    let cluster = start_cluster(2, 2);
    cluster.run_ok(0, CREATE);
    let reference = fill(&cluster);
    let names = [0, 1].map(|index| text(cluster.run(index, "CLUSTER MYID")));
    let migrate = |n: usize, option: &str| {
        cluster.run_ok(0, &format!("MIGRATE 127.0.0.1 {} {} 0 5000 {option}", cluster.nodes[1].port, key(n)));
    };
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            cluster.run_ok(1, &format!("CLUSTER SETSLOT {BUSY_SLOT} IMPORTING {}", names[0]));
            cluster.run_ok(0, &format!("CLUSTER SETSLOT {BUSY_SLOT} MIGRATING {}", names[1]));
            // One key is on the target, one is on both shards, and the others are on the source.
            migrate(0, "");
            migrate(3, "COPY");
            assert_same_replies(&cluster.nodes[0], &reference);
            for n in (3..DOCUMENTS).step_by(3) {
                migrate(n, "REPLACE");
            }
            cluster.run_ok(1, &format!("CLUSTER SETSLOT {BUSY_SLOT} NODE {}", names[1]));
            for (from, to) in [(1, 0), (0, 1)] {
                let line =
                    format!("CLUSTER MIGRATESLOTS SLOTSRANGE {BUSY_SLOT} {BUSY_SLOT} NODE {}", names[to]);
                wait_until("the new owner", || cluster.run(from, &line) == Reply::Text("OK".into()));
                wait_until("the migration", || keys_in_busy_slot(&cluster, from) == Reply::Int(0));
            }
        });
        let mut client = cluster.nodes[1].connect();
        let expected = query(&mut reference.connect(), QUERIES[1]);
        while !operator.is_finished() {
            assert_eq!(query(&mut client, QUERIES[1]), expected);
        }
    });
    assert_same_replies(&cluster.nodes[0], &reference);
}

#[test]
fn queries_survive_failover_and_restart() {
    let mut cluster = Cluster::with_replicas(2);
    cluster.run_ok(0, CREATE);
    let reference = fill(&cluster);
    assert_same_replies(&cluster.nodes[3], &reference);
    wait_until_redundant(&cluster);
    cluster.nodes[0].kill();
    // `call` retries a query that fails, but returns the first result. That result must already be complete.
    let (mut port, args) =
        (cluster.nodes[1].port, QUERIES[1].split(',').map(str::as_bytes).collect::<Vec<_>>());
    assert_eq!(call(&[port], &mut port, &args), Some(query(&mut reference.connect(), QUERIES[1])));
    cluster.restart(0);
    wait_until("the restarted node", || {
        matches!(query(&mut cluster.nodes[0].connect(), QUERIES[0]), Reply::Array(_))
    });
    assert_same_replies(&cluster.nodes[0], &reference);
}
