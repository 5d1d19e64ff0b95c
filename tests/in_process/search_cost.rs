//! The limits on the work of indexing and of single query steps, and the availability of an index.

use aikv::testing::TestServer;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_testkit::encode_request;

const COUNT: &str = "FT.SEARCH i * LIMIT 0 0";

/// A server whose time slices are one ordinary step, and which does no background work between requests.
struct Session {
    server: TestServer,
    client: ClientIndex,
    /// The time slices that the last request took after its first.
    pauses: usize,
}

impl Session {
    fn new(requests: &[&str]) -> Session {
        let mut server = TestServer::new(Config::default());
        server.use_single_step_slices(10_000);
        let mut session = Session { client: server.connect(), server, pauses: 0 };
        for request in requests {
            assert!(!session.call(request).starts_with('-'), "{request:.80}");
        }
        session
    }

    /// Returns the lines of the reply, separated by spaces. A `~` is a space within an argument.
    fn call(&mut self, request: &str) -> String {
        let args: Vec<_> = request.split_whitespace().map(|arg| arg.replace('~', " ")).collect();
        self.server.send_raw(self.client, &encode_request(&args));
        self.pauses = 0;
        loop {
            match self.server.output(self.client) {
                reply if reply.is_empty() => self.iterate(),
                reply => return reply.trim_end().replace("\r\n", " "),
            }
            self.pauses += 1;
            assert!(self.pauses < 100_000, "{request:.80} does not finish");
        }
    }

    #[track_caller]
    fn expect(&mut self, request: &str, part: &str) {
        let reply = self.call(request);
        assert!(reply.contains(part), "{request:.80}: {reply:.600}");
    }

    fn iterate(&mut self) {
        self.server.begin_iteration();
        self.server.before_sleep();
    }

    fn settle(&mut self) {
        while self.server.search.has_background_work() {
            self.iterate();
        }
    }
}

fn list(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(separator)
}

fn sort_keys(count: usize) -> String {
    list(count, " ", |n| format!("t AS t{n} TEXT SORTABLE UNF NOINDEX"))
}

#[test]
fn expensive_document_is_an_indexing_failure_in_a_write_and_in_a_scan() {
    let synonyms = format!("FT.SYNUPDATE i {} w", "g".repeat(100_000));
    let filter = format!("FILTER {} SCHEMA t TAG", ["strlen(@t)"; 2_000].join("+"));
    for (definition, setup, reason) in [
        (format!("SCHEMA {}", sort_keys(1_000)), "PING", "memory"),
        (filter, "PING", "work"),
        ("SCHEMA t TEXT".to_owned(), synonyms.as_str(), "work"),
    ] {
        let mut session =
            Session::new(&[&format!("FT.CREATE i {definition}"), setup, "HSET small t w", "HSET big t w"]);
        session.settle();
        session.expect(&format!("HSET big t {}", "w,".repeat(50_000)), ":0");
        for failures in 1..=2 {
            assert_eq!(session.call(COUNT), "*1 :1");
            session
                .expect("FT.INFO i", &format!("too much {reason} to index +last indexing error key $3 big"));
            session.expect("INFO indexes", &format!("failures={failures},"));
            session.server.search.rescan_all();
        }
    }
}

#[test]
fn nested_prefixes_index_a_key_once() {
    let mut session = Session::new(&["FT.CREATE i PREFIX 4 kk k kkk k SCHEMA n NUMERIC", "HSET kkk n x"]);
    session.expect("INFO indexes", "failures=1,");
}

#[test]
fn write_defers_indexing_beyond_its_share_and_queries_wait() {
    let mut session = Session::new(&[]);
    for name in ["a", "b", "c", "i"] {
        session.call(&format!("FT.CREATE {name} SCHEMA {}", sort_keys(40)));
    }
    session.call(&format!("HSET k t {}", "x".repeat(1 << 20)));
    session.expect("INFO search", "search_number_of_unavailable_indexes:2");
    session.expect("INFO indexes", "indexed=0.990,available=0");
    assert_eq!(session.call(COUNT), "*1 :1");
    session.call("DEL k");
    session.expect("INFO search", "search_number_of_unavailable_indexes:0");
}

#[test]
fn large_transaction_indexes_its_own_writes() {
    let mut session = Session::new(&[&format!("FT.CREATE i SCHEMA {}", sort_keys(80)), "MULTI"]);
    for key in 0..12 {
        session.call(&format!("HSET {key} t {}", "x".repeat(100_000)));
    }
    session.call("EXEC");
    session.expect("INFO search", "search_number_of_unavailable_indexes:0");
}

#[test]
fn vectors_of_a_large_document_are_read_once_and_survive_compaction() {
    let vector = |n: usize| format!("[{}]", list(32, ",", |at| ((n * (at + 3) + n / 90) % 90).to_string()));
    let mut session = Session::new(&[
        "FT.CREATE i ON JSON SCHEMA $[*] AS v VECTOR HNSW 6 TYPE INT8 DIM 32 DISTANCE_METRIC L2",
        &format!("JSON.SET large $ [{}]", list(4_000, ",", vector)),
        &format!("JSON.SET small $ [{},[{}]]", vector(1), ["122"; 32].join(",")),
    ]);
    assert!(session.server.search.has_background_work());
    let nearest =
        |k| format!("FT.SEARCH i *=>[KNN~{k}~@v~$v~AS~d] RETURN 1 d PARAMS 2 v {} DIALECT 2", "z".repeat(32));
    session.expect(&nearest(3), ":2 $5 small *2 $1 d $1 0 $5 large");
    assert!((1..500).contains(&session.pauses), "{}", session.pauses);
    session.settle();
    session.call("DEL large");
    for _ in 0..2 {
        session.expect(&nearest(1), ":1 $5 small *2 $1 d $1 0");
        session.settle();
    }
    assert!(session.server.search.iter().all(|entry| entry.index().stats().vector_bytes < 300_000));
}

#[test]
fn step_that_cannot_pause_fails_beyond_its_limit() {
    let comb = |point: fn(usize, usize) -> String| {
        let teeth = list(200, ",", |n| point(n + 10, 5 + n % 2 * 900));
        format!("POLYGON(({teeth},{},{},{}))", point(300, 0), point(0, 0), point(10, 5))
    };
    let (upright, sideways) = (comb(|x, y| format!("{x}~{y}")), comb(|x, y| format!("{y}~{x}")));
    let (group, words) = ("g".repeat(50_000), ["w"; 100].join("|"));
    let mut session = Session::new(&[
        "FT.CREATE i SCHEMA t TEXT g TAG s GEOSHAPE FLAT",
        &format!("FT.SYNUPDATE i {group} w"),
        &format!("HSET k t {group},{words} g {group} s {upright}"),
        "CONFIG SET request-work-limit 1000000",
    ]);
    for request in [
        format!("FT.SEARCH i @s:[INTERSECTS~$s] PARAMS 2 s {sideways} DIALECT 3"),
        format!("FT.SEARCH i w'*{group:.500}x*' DIALECT 2"),
        format!("FT.SEARCH i @g:{{w'*{group:.500}x*'}} DIALECT 2"),
        format!("FT.SEARCH i {words}"),
        format!("FT.EXPLAIN i {words}"),
        format!("FT.SYNUPDATE i {group} {}", list(1_000, " ", |n| n.to_string())),
    ] {
        session.expect(&request, "request-work-limit");
    }
    session.expect("FT.SYNDUMP i", "*2 $1 w ");
    session.expect("FT.SEARCH i w HIGHLIGHT", "exceeds the request budget");
    session.expect(&format!("FT.AGGREGATE i * SORTBY 2000 {}", "@g ".repeat(2_000)), "too many steps");
}

#[test]
fn queries_pause_within_a_row_or_a_word_list_and_have_the_same_limit_in_a_transaction() {
    let words = list(5_000, " ", |n| format!("w{n}"));
    let value = format!("HSET k x {}", "x".repeat(1 << 20));
    let mut session = Session::new(&["FT.CREATE i SCHEMA t TEXT", &value, &format!("FT.DICTADD d {words}")]);
    let filters =
        format!("FT.AGGREGATE i * LOAD 1 @x {} GROUPBY 0 REDUCE COUNT 0", "FILTER strlen(@x) ".repeat(20));
    let spelling = format!("FT.SPELLCHECK i {} TERMS EXCLUDE d", words.replace(' ', "~"));
    for (request, reply) in [(&filters, "count $1 1"), (&spelling, "*0")] {
        session.expect(request, reply);
        assert!(session.pauses > 15, "{request:.20}");
    }
    for request in ["CONFIG SET request-work-limit 1000000", "MULTI", &filters] {
        session.call(request);
    }
    session.expect("EXEC", "count $1 1");
}

#[test]
fn queries_run_during_a_rescan_and_only_a_load_makes_the_server_unready() {
    let mut session = Session::new(&[&format!("FT.CREATE i SCHEMA w TEXT {}", sort_keys(10))]);
    for key in 0..100 {
        session.call(&format!("HSET {key} w old t {}", "x".repeat(20_000)));
    }
    session.call("FT.SYNUPDATE i group old new");
    assert_eq!(session.call("FT.SEARCH i old LIMIT 0 0"), "*1 :100");
    session.expect("FT.INFO i", "+indexing :1");
    session.expect("INFO indexes", "available=1");
    assert_eq!(session.server.search.unready_reason(), None);
    session.settle();
    assert_eq!(session.call("FT.SEARCH i new LIMIT 0 0"), "*1 :100");

    session.server.search.rescan_all();
    session.call("FT.SYNUPDATE i group newer");
    session.expect("INFO indexes", "available=0");
    assert!(session.server.search.unready_reason().is_some());
    session.settle();
    assert_eq!(session.server.search.unready_reason(), None);
}

#[test]
fn promotion_restarts_the_idle_time_of_a_temporary_index() {
    let mut session = Session::new(&["FT.CREATE i TEMPORARY 10 SCHEMA t TEXT", "HSET k t word"]);
    for (request, seconds, keys) in [
        ("PING", 1, ":1"),
        ("REPLICAOF 127.0.0.1 1", 20, ":1"),
        ("REPLICAOF NO ONE", 1, ":1"),
        ("PING", 11, ":0"),
    ] {
        session.call(request);
        session.server.advance_ms(seconds * 1_000);
        session.iterate();
        session.server.run_cron();
        assert_eq!(session.call("DBSIZE"), keys, "{request}");
    }
}

#[test]
fn first_page_of_a_sorted_cursor_counts_all_matches() {
    let mut session = Session::new(&["FT.CREATE i SCHEMA n NUMERIC"]);
    for key in 0..5 {
        session.call(&format!("HSET {key} n {key}"));
    }
    session.expect("FT.AGGREGATE i * SORTBY 2 @n DESC WITHCURSOR COUNT 2", "*2 *3 :5 ");
    session.expect("FT.AGGREGATE i * WITHCURSOR COUNT 2", "*2 *3 :2 ");
}
