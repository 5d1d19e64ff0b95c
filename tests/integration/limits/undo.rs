//! A transaction or script that a default limit stops after a write is undone, and no client sees a part.

use super::{number, run};
use crate::cluster::ha::ServiceCluster;
use crate::cluster::harness::{Cluster, call, text};
use crate::start;
use aikv_testkit::{Client, Reply, ServerProcess, encode_request, wait_until};

/// Needs more than ten times the default work limit, and is refused at once.
const TOO_MUCH_WORK: &str = "TOPK.RESERVE {t}top 200000000";
/// Needs more than [`LIMIT_MEMORY`] leaves.
const TOO_MUCH_MEMORY: &str = "SETRANGE {t}large 200000000 x";
const LIMIT_MEMORY: &str = "DEBUG SNAPSHOT HEADROOM 30000000";
const REFUSED: &str = "refused for five minutes";
const SHAPE_REFUSED: &str = "the same script or command names";
const OPEN_ACCOUNTS: &str = "MSET {t}a 100 {t}b 0";

fn transfer(step: &str) -> String {
    format!("MULTI ; DECRBY {{t}}a 10 ; {step} ; INCRBY {{t}}b 10 ; EXEC")
}

/// A transfer that is undone, and whose bytes differ for each `attempt`.
fn timed_transfer(attempt: usize) -> String {
    transfer(&format!("SET {{t}}at {attempt} ; {TOO_MUCH_WORK}"))
}

/// Has the shape of [`timed_transfer`], and stays within the limits.
fn harmless_transfer() -> String {
    transfer("SET {t}at 0 ; TOPK.RESERVE {t}top 1")
}

fn wait_for_warning(server: &ServerProcess) {
    let is_raised = || text(server.connect().line("INFO health")).contains("transaction_undone");
    wait_until("the warning", is_raised);
}

fn pair(a: &str, b: &str) -> Reply {
    Reply::Array(vec![Reply::Text(a.into()), Reply::Text(b.into())])
}

fn balances(server: &ServerProcess) -> Reply {
    let client = &mut server.connect();
    wait_until("the load", || client.info("loading") == "0");
    client.line("MGET {t}a {t}b")
}

fn start_with_accounts(options: &str) -> ServerProcess {
    let server = start(&format!("--appendonly yes {options}"));
    run(&mut server.connect(), &format!("{OPEN_ACCOUNTS} ; {LIMIT_MEMORY}"));
    server
}

#[track_caller]
fn assert_undone(mut client: Client, unit: &str, limit: &str) {
    run(&mut client, unit).assert_error(limit);
    assert_eq!(client.read(), None, "the client is closed");
}

#[test]
fn stopped_unit_is_undone_once_and_then_refused() {
    let script = "EVAL redis.call('decrby','{t}a',10)~pcall(string.rep,'x',1e8)~redis.call('incr','{t}b') 0";
    for policy in ["always", "everysec"] {
        let server = start_with_accounts(&format!("--appendfsync {policy}"));
        for (unit, limit) in [
            (transfer(TOO_MUCH_WORK), "request-work-limit"),
            (transfer(&format!("FLUSHALL ; SELECT 1 ; {TOO_MUCH_MEMORY}")), "request-memory-limit"),
            (script.to_owned(), "request-memory-limit"),
        ] {
            assert_undone(server.connect(), &unit, limit);
            assert_eq!(balances(&server), pair("100", "0"), "{unit}");
            run(&mut server.connect(), &unit).assert_error(REFUSED);
        }
        let client = &mut server.connect();
        assert_eq!(
            [number(client, "undone_transactions"), number(client, "interrupted_transactions")],
            [3, 0]
        );
        run(client, &format!("{} ; DEBUG LOADAOF", transfer("PING")));
        assert_eq!(balances(&server), pair("90", "10"));
    }
}

#[test]
fn second_undo_refuses_the_shape_but_not_its_replay() {
    let server = start_with_accounts("");
    run(&mut server.connect(), &harmless_transfer());
    run(&mut server.connect(), "DEL {t}top ; ACL SETUSER other on nopass allkeys +@all");
    for attempt in [1, 2] {
        assert_undone(server.connect(), &timed_transfer(attempt), "request-work-limit");
        assert_eq!(balances(&server), pair("90", "10"));
        wait_for_warning(&server);
    }
    let client = &mut server.connect();
    run(client, &timed_transfer(3)).assert_error(SHAPE_REFUSED);
    run(client, &harmless_transfer()).assert_error(SHAPE_REFUSED);
    run(client, &transfer("SET {t}at 0"));
    run(client, &format!("AUTH other x ; {}", harmless_transfer()));
    assert_eq!((balances(&server), number(client, "undone_transactions")), (pair("70", "30"), 2));
}

#[test]
fn known_size_is_refused_without_a_reload() {
    let server = start_with_accounts("");
    let client = &mut server.connect();
    run(client, &transfer(TOO_MUCH_MEMORY)).assert_error("request-memory-limit");
    assert_eq!((balances(&server), number(client, "undone_transactions")), (pair("100", "0"), 0));
}

#[test]
fn earlier_writes_of_the_pipeline_survive_and_replicas_stay_in_sync() {
    let server = start_with_accounts("--appendfsync always");
    let replica = start(&format!("--replicaof 127.0.0.1 {}", server.port));
    wait_until("the resync", || replica.connect().info("master_link_status") == "up");
    let mut client = server.connect();
    let pipeline = format!("INCR {{t}}b ; {} ; INCR {{t}}b\r\n", transfer(TOO_MUCH_WORK));
    client.send_raw(pipeline.replace(" ; ", "\r\n").as_bytes());
    let replies = client.read_until_closed();
    assert!(
        replies.starts_with(":1\r\n+OK\r\n") && replies.ends_with("request-work-limit allows\r\n"),
        "{replies}"
    );
    assert_eq!(balances(&server), pair("100", "1"));
    let client = &mut server.connect();
    assert_eq!(run(client, "INCR {t}b ; WAIT 1 0"), Reply::Int(1));
    assert_eq!(balances(&replica), pair("100", "2"));
    assert_eq!([number(client, "sync_full"), number(client, "sync_partial_ok")], [1, 0]);
}

#[test]
fn observers_see_neither_the_unit_nor_the_replay() {
    let server = start_with_accounts("--appendfsync no --notify-keyspace-events EA");
    let [mut writer, mut subscriber, mut blocked, mut watcher, mut cache] =
        [(); 5].map(|()| server.connect());
    run(&mut writer, "RPUSH queue old ; LPOP queue");
    subscriber.line("PSUBSCRIBE *");
    blocked.send_raw(&encode_request(&["BLPOP", "queue", "0"]));
    wait_until("BLPOP to block", || writer.info("blocked_clients") == "1");
    watcher.line("WATCH {t}a");
    cache.send_raw(b"HELLO 3\r\nCLIENT TRACKING ON\r\nGET {t}a\r\n");
    cache.read_frame().unwrap();
    cache.assert_receives("+OK\r\n$3\r\n100\r\n");

    // The script makes enough changes for them to be processed before the unit ends.
    let steps = "RPUSH queue half ; PUBLISH news half ; EVAL for~i=1,2000~do~redis.call('set',i,i)~end 0";
    assert_undone(writer, &transfer(&format!("{steps} ; {TOO_MUCH_WORK}")), "request-work-limit");
    assert_eq!(balances(&server), pair("100", "0"));
    run(&mut server.connect(), "PUBLISH news whole ; RPUSH queue whole");
    let message = ["pmessage", "*", "news", "whole"].map(|text| Reply::Text(text.into()));
    assert_eq!(subscriber.read(), Some(Reply::Array(message.into())));
    assert_eq!(blocked.read(), Some(pair("queue", "whole")));
    assert_eq!(run(&mut watcher, "MULTI ; PING ; EXEC"), Reply::Nil);
    cache.assert_receives(">2\r\n$10\r\ninvalidate\r\n_\r\n");
}

#[test]
fn busy_script_is_undone_with_its_transaction_and_its_subscribers_are_closed() {
    let server = start_with_accounts("--busy-reply-threshold 1");
    let mut subscriber = server.connect();
    subscriber.line("SUBSCRIBE news");
    let script = "EVAL redis.call('publish','news',1)~for~i=1,2e7~do~end 0";
    assert_undone(server.connect(), &transfer(&format!("{script} ; {TOO_MUCH_WORK}")), "EXECABORT");
    assert!(server.log().contains("Slow script"));
    assert_eq!(balances(&server), pair("100", "0"));
    subscriber.read_until_closed();
}

#[test]
fn running_snapshot_or_rewrite_starts_again_after_an_undo() {
    for (job, finished) in
        [("BGSAVE", "rdb_changes_since_last_save"), ("BGREWRITEAOF", "aof_rewrite_scheduled")]
    {
        let server = start_with_accounts("--snapshot-method thread");
        let client = &mut server.connect();
        run(client, &format!("DEBUG SNAPSHOT PAUSE ; {job}"));
        assert_undone(server.connect(), &transfer(TOO_MUCH_WORK), "request-work-limit");
        assert_eq!(balances(&server), pair("100", "0"));
        run(client, "DEBUG SNAPSHOT RESUME");
        wait_until(job, || client.info(finished) == "0" && client.info("aof_rewrite_in_progress") == "0");
        run(client, if job == "BGSAVE" { "DEBUG RELOAD NOSAVE" } else { "DEBUG LOADAOF" });
        assert_eq!(balances(&server), pair("100", "0"), "{job}");
    }
}

#[test]
fn reply_that_does_not_fit_closes_the_client_and_finishes_the_unit() {
    let many_reads = "LINDEX q 0« ; LINDEX q 0»3000";
    let repeated = "EVAL local~s=redis.call('lindex','q',0)~return~{«s,»5000} 0";
    for (step, left) in [("LRANGE q 0 -1", 4000), (many_reads, 4000), (repeated, 4000), ("LPOP q 4000", 0)] {
        let server = start("--appendonly yes");
        let client = &mut server.connect();
        let fill = "EVAL for~i=1,4000~do~redis.call('rpush','q',ARGV[1])~end 0 «x»10000";
        run(client, &format!("{OPEN_ACCOUNTS} ; {fill} ; WAITAOF 1 0 0 ; DEBUG SNAPSHOT HEADROOM 12000000"));
        let mut sender = server.connect();
        run(&mut sender, transfer(step).trim_end_matches(" ; EXEC"));
        assert_eq!(sender.try_call(&[b"EXEC"]), None, "{step}");
        assert_eq!(
            (balances(&server), client.line("LLEN q")),
            (pair("90", "10"), Reply::Int(left)),
            "{step}"
        );
        assert_eq!(number(client, "undone_transactions"), 0, "{step}");
    }
}

#[test]
fn default_work_limit_is_ten_times_higher_after_a_write() {
    // The command passes the check of its work only with the higher limit, and then lacks the memory.
    const STEP: &str = "TOPK.RESERVE {t}top 100000000";
    let server = start_with_accounts("");
    run(&mut server.connect(), STEP).assert_error("request-work-limit");
    assert_undone(server.connect(), &transfer(STEP), "request-memory-limit");
}

#[test]
fn writes_remain_under_a_configured_limit_or_without_a_complete_log() {
    for setup in [
        "CONFIG SET request-work-limit 20000000",
        "CONFIG SET appendonly no",
        "EVAL redis.set_repl(redis.REPL_NONE)~redis.call('set','unlogged',1) 0",
        "DEBUG POPULATE 1",
    ] {
        let server = start_with_accounts("");
        let client = &mut server.connect();
        let keys = run(client, &format!("{setup} ; DBSIZE"));
        assert!(matches!(run(client, &transfer(TOO_MUCH_WORK)), Reply::Array(_)), "{setup}");
        assert_eq!((balances(&server), client.line("DBSIZE")), (pair("90", "0"), keys), "{setup}");
        assert_eq!(number(client, "interrupted_transactions"), 1);
    }
}

#[test]
fn leader_hands_over_and_its_successor_refuses_the_unit() {
    let service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let mut client = service.connect(leader);
    run(&mut client, OPEN_ACCOUNTS);
    assert_undone(client, &transfer(TOO_MUCH_WORK), "request-work-limit");
    let client = &mut service.connect(service.leader(&[(leader + 1) % 3, (leader + 2) % 3]));
    run(client, &transfer(TOO_MUCH_WORK)).assert_error(REFUSED);
    assert_eq!(run(client, "INCR {t}b ; MGET {t}a {t}b"), pair("100", "1"));
    let former = &mut service.cluster.nodes[leader].connect();
    wait_until("the former leader to catch up", || {
        let reply = run(former, "READONLY ; MGET {t}a {t}b");
        assert_ne!(reply, pair("90", "0"));
        reply == pair("100", "1")
    });
}

#[test]
fn undos_on_two_leaders_refuse_the_shape_on_the_next_one() {
    let service = ServiceCluster::start(&[]);
    let mut leader = service.leader(&[0, 1, 2]);
    run(&mut service.connect(leader), OPEN_ACCOUNTS);
    for attempt in [1, 2] {
        assert_undone(service.connect(leader), &timed_transfer(attempt), "request-work-limit");
        leader = service.leader(&[(leader + 1) % 3, (leader + 2) % 3]);
        wait_for_warning(&service.cluster.nodes[leader]);
    }
    let client = &mut service.connect(leader);
    run(client, &harmless_transfer()).assert_error(SHAPE_REFUSED);
    assert_eq!(run(client, &format!("{} ; MGET {{t}}a {{t}}b", transfer("PING"))), pair("90", "10"));
}

#[test]
fn undos_on_two_primaries_of_a_shard_refuse_the_shape() {
    let cluster = Cluster::with_replicas(1);
    let primary = || {
        let mut port = cluster.nodes[0].port;
        wait_until("a primary", || {
            matches!(call(&cluster.ports(), &mut port, &[b"INCR", b"{t}probe"]), Some(Reply::Int(_)))
        });
        cluster.nodes.iter().find(|node| node.port == port).unwrap().connect()
    };
    run(&mut primary(), OPEN_ACCOUNTS);
    for attempt in [1, 2] {
        assert_undone(primary(), &timed_transfer(attempt), "request-work-limit");
    }
    run(&mut primary(), &harmless_transfer()).assert_error(SHAPE_REFUSED);
    assert_eq!(primary().line("MGET {t}a {t}b"), pair("100", "0"));
    for node in &cluster.nodes {
        wait_for_warning(node);
    }
}

#[test]
fn only_node_of_a_shard_reloads_and_sends_no_message_of_the_unit() {
    let cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(2);
    let mut port = cluster.nodes[0].port;
    call(&cluster.ports(), &mut port, &[b"MSET", b"{t}a", b"100", b"{t}b", b"0"]);
    let owner = usize::from(port == cluster.nodes[1].port);
    let (node, mut subscriber) = (&cluster.nodes[owner], cluster.nodes[1 - owner].connect());
    subscriber.line("SUBSCRIBE news");
    let unit = transfer(&format!("PUBLISH news half ; {TOO_MUCH_WORK}"));
    assert_undone(node.connect(), &unit, "request-work-limit");
    wait_until("the node to serve again", || matches!(balances(node), Reply::Array(_)));
    assert_eq!(balances(node), pair("100", "0"));
    run(&mut node.connect(), &unit).assert_error(REFUSED);
    run(&mut node.connect(), &transfer("PUBLISH news whole"));
    let message = ["message", "news", "whole"].map(|text| Reply::Text(text.into()));
    assert_eq!(subscriber.read(), Some(Reply::Array(message.into())));
}
