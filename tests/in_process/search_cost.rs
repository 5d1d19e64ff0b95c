//! The limits on the work of indexing and of single query steps, the availability of an index, the cost of
//! embeddings, and the cost and the recall of loaded indexes.

use aikv::testing::TestServer;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_db::search::saved::SavedCatalog;
use aikv_sys::util::rng::Rng;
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
        let mut session = Session::with(Config::default());
        for request in requests {
            assert!(!session.call(request).starts_with('-'), "{request:.80}");
        }
        session
    }

    fn with(config: Config) -> Session {
        let mut server = TestServer::new(config);
        server.use_single_step_slices(10_000);
        Session { client: server.connect(), server, pauses: 0 }
    }

    fn blocking_reads(&self) -> usize {
        self.server.keyspace.cold_stats().tier_blocking_reads.get()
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
fn transactions_and_scripts_finish_only_a_short_build() {
    const BUILDING: &str = "-ERR The index is still being built";
    const SCRIPT: &str = "EVAL return~redis.call('ft.search','i','*','limit',0,0) 0";
    let mut session = Session::new(&[&format!("FT.CREATE i SCHEMA g TAG {}", sort_keys(10))]);
    let write = |key| format!("HSET {key} t {}", "x".repeat(100_000));
    for key in 0..50 {
        session.call(&write(key));
    }
    session.server.search.rescan_all();
    for request in ["MULTI", COUNT, "FT.AGGREGATE i *", "FT.TAGVALS i g", "FT.SPELLCHECK i word", "INCR n"] {
        session.call(request);
    }
    assert_eq!(session.call("EXEC"), format!("*5 {} :1", [BUILDING; 4].join(" ")));
    session.expect(SCRIPT, BUILDING);
    assert_eq!(session.call(COUNT), "*1 :50");

    session.call(&format!("DEL {}", list(40, " ", |key| key.to_string())));
    session.server.search.rescan_all();
    assert_eq!(session.call(SCRIPT), "*1 :10");
}

#[test]
fn script_queries_its_own_deferred_writes() {
    // The long names overflow the backlog, which a scan then replaces.
    for name_bytes in [1, 1 << 20] {
        let mut session = Session::new(&[&format!("FT.CREATE i SCHEMA {}", sort_keys(40))]);
        let script = format!(
            "local name, text = ('k'):rep({name_bytes}), ('x'):rep(100000) \
             for n = 1, 60 do redis.call('hset', n .. name, 't', n <= 30 and text or '') end \
             return redis.call('ft.search', 'i', '*', 'limit', 0, 0)"
        );
        assert_eq!(session.call(&format!("EVAL {} 0", script.replace(' ', "~"))), "*1 :60");
    }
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

/// Returns the printable components of an INT8 vector. All such vectors share a large mean.
fn components(rng: &mut Rng) -> Vec<u8> {
    (0..64).map(|_| b'p' + rng.below(4) as u8).collect()
}

#[test]
fn flat_query_reads_few_keys_although_the_shared_part_appears_late() {
    // All values are cold, and all reads of those on disk are counted.
    let tier_dir = std::env::temp_dir().display().to_string();
    let mut session = Session::with(Config { debug_cold_values: true, tier_dir, ..Config::default() });
    session.call("FT.CREATE i ON JSON SCHEMA $ AS v VECTOR FLAT 6 TYPE INT8 DIM 64 DISTANCE_METRIC COSINE");
    let mut rng = Rng::from_seed(1);
    // The insertions do not reach the next power of two, so only the queries can ask for an axis.
    for key in 0..1_000 {
        let plain = Vec::from_iter((0..64).map(|_| rng.below(200) as i64 - 100));
        let shared = Vec::from_iter(components(&mut rng).into_iter().map(i64::from));
        let vector = if key < 512 { plain } else { shared };
        session.expect(&format!("JSON.SET {key} $ [{}]", list(64, ",", |at| vector[at].to_string())), "OK");
    }
    let vector = String::from_utf8(components(&mut rng)).unwrap();
    let query = format!("FT.SEARCH i *=>[KNN~4~@v~$v] NOCONTENT PARAMS 2 v {vector} DIALECT 2");
    let run = |session: &mut Session| {
        let before = session.blocking_reads();
        (session.call(&query), session.blocking_reads() - before)
    };
    let (expected, reads) = run(&mut session);
    assert!(reads > 100, "{reads}");
    for _ in 0..20 {
        assert_eq!(run(&mut session).0, expected);
        session.iterate();
    }
    session.settle();
    let (reply, reads) = run(&mut session);
    assert!(reply == expected && reads <= 20, "{reads}: {reply}");
}

#[test]
fn ttl_change_updates_the_index_without_reading_the_document() {
    let mut session =
        Session::new(&["FT.CREATE i SCHEMA n NUMERIC", "HSET bad n x", "HSET a n 1", "HSET b n 1"]);
    for request in ["EXPIRE bad 5", "EXPIRE a 5", "EXPIRE b 5", "PERSIST b"] {
        session.expect(request, ":1");
    }
    // Reading the invalid document again would count another failure.
    session.expect("INFO indexes", "failures=1,");
    for request in ["MULTI", "EXPIRE b 50", "HSET b n 2", "EXEC"] {
        session.call(request);
    }
    session.server.advance_ms(6_000);
    assert_eq!(session.call(COUNT), "*1 :1");
    assert_eq!(session.call("FT.SEARCH i @n:[2~2] NOCONTENT"), "*2 :1 $1 b");
    session.expect("PERSIST b", ":1");
    session.server.advance_ms(60_000);
    assert_eq!(session.call(COUNT), "*1 :1");
}

/// An array that was built by appending is not packed.
#[test]
fn packed_array_behaves_like_an_array_of_nodes() {
    let elements = list(40, ",", |n| format!("{}.1", n % 30));
    let vector = "A".repeat(4 * 40);
    let knn = format!("FT.SEARCH i *=>[KNN~1~@v~$v~AS~d] RETURN 2 d first PARAMS 2 v {vector} DIALECT 2");
    let requests = "JSON.GET k $[3] $[-1] $[38:] $..x $..* $[?(@>28)] $[*][?(@==1.1)] $..[0];JSON.RESP k;\
        JSON.GET k INDENT > NEWLINE |;JSON.TYPE k $[0];JSON.ARRLEN k;JSON.ARRINDEX k $ 2.1 5;\
        JSON.NUMINCRBY k $[1,2] 1;JSON.NUMMULTBY k $[0] 2;JSON.ARRPOP k;JSON.ARRPOP k $ 3;JSON.CLEAR k;\
        JSON.CLEAR k $[4];JSON.ARRTRIM k $ 1 2;JSON.ARRINSERT k $ -1 true;JSON.DEL k $[0];JSON.DEL k $.x;\
        JSON.SET k $[5] 7;JSON.MERGE k $[1,2] {};JSON.SET k $[0].x 1;FT.SEARCH i @n:[29~30] NOCONTENT;\
        FT.SEARCH i @first:[0~1] NOCONTENT";
    let create = "FT.CREATE i ON JSON SCHEMA $ AS n NUMERIC $[0] AS first NUMERIC \
        $ AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 40 DISTANCE_METRIC L2";
    let append = format!("JSON.ARRAPPEND k $ {}", elements.replace(',', " "));
    for request in requests.split(';').chain([knn.as_str()]) {
        let mut packed = Session::new(&[create, &format!("JSON.SET k $ [{elements}]")]);
        let mut nodes = Session::new(&[create, "JSON.SET k $ []", &append]);
        packed.expect("JSON.DEBUG MEMORY k", ":192");
        for request in [request, "JSON.GET k", COUNT] {
            assert_eq!(packed.call(request), nodes.call(request), "{request}");
        }
    }
}

#[test]
fn fpha_rounds_the_arrays_of_numbers_in_the_new_value() {
    let mut session = Session::new(&[]);
    let value = r#"{"a":[0.3,3.14159265358979,1],"b":[3.14159265358979,"x",[3.14159265358979]]}"#;
    for (name, pi) in
        [("FP64", "3.14159265358979"), ("FP32", "3.1415927"), ("FP16", "3.14"), ("BF16", "3.14")]
    {
        session.expect(&format!("JSON.SET k $ {value} FPHA {name}"), "OK");
        session.expect("JSON.GET k", &format!(r#"{{"a":[0.3,{pi},1.0],"b":[3.14159265358979,"x",[{pi}]]}}"#));
    }
    session.expect("JSON.SET k $ [100000] FPHA FP16", "out of range for FP16");
    session.expect("JSON.ARRAPPEND k $.a 0.123456789012", ":4");
    session.expect("JSON.GET k $.a[3]", "0.123456789012");
    let doubles = list(1_536, ",", |n| (1.0 / (n + 3) as f64).to_string());
    for (option, bytes) in [("", ":12320"), ("FPHA FP32", ":6176"), ("FPHA BF16", ":6176")] {
        session.call(&format!("JSON.SET k $ [{doubles}] {option}"));
        session.expect("JSON.DEBUG MEMORY k", bytes);
    }
}

/// Returns the steps of background work that the indexes need after a load.
fn steps_after_load(prefixes: &[String]) -> usize {
    let mut session = Session::new(&[]);
    for prefix in prefixes {
        session.expect(&format!("FT.CREATE {prefix} PREFIX 1 {prefix} SCHEMA n NUMERIC"), "OK");
    }
    session.call(&format!("MSET {}", list(20_000, " ", |key| format!("other{key} x"))));
    for tenant in 0..20 {
        session.call(&format!("HSET t{tenant}:doc n 1"));
    }
    let server = &mut *session.server;
    SavedCatalog::definitions_of(&server.search)
        .install(&mut server.search, &mut server.keyspace, &server.config)
        .unwrap();
    let steps = (0..).find(|_| server.search.step_background_work(&mut server.keyspace).is_none()).unwrap();
    assert_eq!(server.search.iter().map(|entry| entry.index().len()).sum::<usize>(), 20);
    steps
}

#[test]
fn load_scans_the_keys_once_for_all_indexes() {
    let one = steps_after_load(&["t".to_owned()]);
    let many = steps_after_load(&Vec::from_iter((0..20).map(|tenant| format!("t{tenant}:"))));
    assert!(many < 2 * one, "{many} steps, against {one}");
}

#[test]
fn small_index_does_not_wait_for_a_large_one_in_its_scan() {
    let mut session = Session::new(&["HSET small t a"]);
    for key in 0..2_000 {
        session.call(&format!("HSET large{key} t {}", list(30, "~", |word| format!("w{}", key + word))));
    }
    session.expect("FT.CREATE i PREFIX 1 small SKIPINITIALSCAN SCHEMA t TAG", "OK");
    session.expect("FT.CREATE large PREFIX 1 large SKIPINITIALSCAN SCHEMA t TEXT", "OK");
    session.server.search.rescan_all();
    assert_eq!(session.call(COUNT), "*1 :1");
    assert!(session.server.search.iter().all(|entry| entry.index().len() < 1_000));
    assert_eq!(session.call("FT.SEARCH large * LIMIT 0 0"), "*1 :2000");
}

#[test]
fn shared_scan_is_complete_although_its_indexes_change() {
    for change in ["FT.DROPINDEX a", "FT.ALTER b SCHEMA ADD t TAG", "FT.CREATE c SCHEMA n NUMERIC"] {
        let mut session = Session::new(&[]);
        for (db, keys) in [(1, 100), (0, 500)] {
            session.call(&format!("SELECT {db}"));
            for key in 0..keys {
                session.call(&format!("HSET {key} n 1"));
            }
            for index in ["a", "b", "i"] {
                session.expect(&format!("FT.CREATE {index} SKIPINITIALSCAN SCHEMA n NUMERIC"), "OK");
            }
        }
        let server = &mut *session.server;
        server.search.rescan_all();
        for _ in 0..6 {
            server.search.step_background_work(&mut server.keyspace);
        }
        assert!(server.search.iter().all(|entry| (1..500).contains(&entry.index().len())));
        session.expect(change, "OK");
        session.expect("SWAPDB 0 1", "OK");
        assert_eq!(session.call(COUNT), "*1 :100");
        session.settle();
        for entry in session.server.search.iter() {
            assert_eq!(entry.index().len(), [100, 500][entry.db()], "{change}");
        }
    }
}

/// An index whose documents have the same vector in an HNSW field and in an exact field.
struct Vectors {
    session: Session,
    rng: Rng,
    /// The queries of [`Vectors::recall`].
    queries: Vec<String>,
}

fn random_vector(rng: &mut Rng) -> String {
    (0..16).map(|_| char::from(b'!' + rng.below(90) as u8)).collect()
}

impl Vectors {
    const COUNT: usize = 3_000;

    fn new() -> Vectors {
        let options = "TYPE INT8 DIM 16 DISTANCE_METRIC L2";
        let session = Session::new(&[&format!(
            "FT.CREATE i SCHEMA v AS graph VECTOR HNSW 10 {options} M 8 EF_CONSTRUCTION 64 \
             v AS exact VECTOR FLAT 6 {options}"
        )]);
        let mut rng = Rng::from_seed(1);
        let queries = (0..200).map(|_| random_vector(&mut rng)).collect();
        let mut vectors = Vectors { session, rng, queries };
        for key in 0..Vectors::COUNT {
            vectors.write(key);
        }
        vectors
    }

    fn write(&mut self, key: usize) {
        self.session.call(&format!("HSET k{key} v {}", random_vector(&mut self.rng)));
    }

    fn delete(&mut self, key: usize) {
        self.session.expect(&format!("DEL k{key}"), ":1");
    }

    fn expire(&mut self, key: usize) {
        self.session.expect(&format!("PEXPIRE k{key} 1"), ":1");
        self.session.server.advance_ms(2);
        self.session.expect(&format!("EXISTS k{key}"), ":0");
    }

    fn recall(&mut self) -> f64 {
        self.session.settle();
        let mut found = 0;
        for query in &self.queries {
            let [graph, exact] = ["@graph~$q~EF_RUNTIME~16", "@exact~$q"].map(|field| {
                self.session
                    .call(&format!("FT.SEARCH i *=>[KNN~10~{field}] NOCONTENT PARAMS 2 q {query} DIALECT 2"))
            });
            let keys = exact.split(' ').filter(|word| word.starts_with('k'));
            found += keys.filter(|key| graph.split(' ').any(|word| word == *key)).count();
        }
        found as f64 / (10 * self.queries.len()) as f64
    }

    fn snapshot(&mut self) -> SavedCatalog {
        self.session.settle();
        SavedCatalog::with_graphs_of(&self.session.server.search)
    }

    /// Builds the index from the current keys and an older graph, as a start from an AOF does.
    fn restart(&mut self, snapshot: &SavedCatalog) {
        let server = &mut *self.session.server;
        snapshot.install(&mut server.search, &mut server.keyspace, &server.config).unwrap();
    }
}

/// Changes more and more of the vectors since one snapshot, and compares a server that restarts each time
/// with one that does not.
fn check_recall_after(change: fn(&mut Vectors, usize), percentages: &[usize]) {
    let (mut running, mut restarted) = (Vectors::new(), Vectors::new());
    running.session.settle();
    let snapshot = restarted.snapshot();
    let mut keys = (0..Vectors::COUNT).peekable();
    for percent in percentages {
        while let Some(key) = keys.next_if(|key| *key < Vectors::COUNT * percent / 100) {
            change(&mut running, key);
            change(&mut restarted, key);
        }
        restarted.restart(&snapshot);
        assert_same_recall(&mut running, &mut restarted);
    }
}

#[track_caller]
fn assert_same_recall(running: &mut Vectors, restarted: &mut Vectors) {
    let (expected, recall) = (running.recall(), restarted.recall());
    println!("recall {recall} after the restart, and {expected} without it");
    assert!(expected > 0.8 && recall > expected - 0.02);
}

#[test]
fn restart_after_deletions_keeps_the_recall() {
    check_recall_after(Vectors::delete, &[0, 12, 50, 90]);
}

#[test]
fn restart_after_expiry_keeps_the_recall() {
    check_recall_after(Vectors::expire, &[12, 50]);
}

#[test]
fn restart_after_replaced_vectors_keeps_the_recall() {
    check_recall_after(Vectors::write, &[12, 50]);
}

#[test]
fn ten_restarts_after_few_deletions_keep_the_recall() {
    let (mut running, mut restarted) = (Vectors::new(), Vectors::new());
    running.session.settle();
    for round in 0..10 {
        let snapshot = restarted.snapshot();
        for key in round * 150..(round + 1) * 150 {
            running.delete(key);
            restarted.delete(key);
        }
        restarted.restart(&snapshot);
    }
    assert_same_recall(&mut running, &mut restarted);
}

#[test]
fn load_shows_the_original_value_whether_or_not_a_column_has_it() {
    let mut session = Session::new(&[
        "FT.CREATE i SCHEMA plain TAG sorted TAG SORTABLE",
        "FT.CREATE j ON JSON SCHEMA $.t AS t TAG SORTABLE $.n AS n NUMERIC",
        "HSET h plain A,~b sorted Cc late Dd",
        r#"JSON.SET d $ {"t":"Ee","n":1.5,"late":"Ff"}"#,
        "FT.ALTER i SKIPINITIALSCAN SCHEMA ADD late TAG",
        "FT.ALTER j SKIPINITIALSCAN SCHEMA ADD $.late AS late TAG",
    ]);
    session
        .expect("FT.AGGREGATE i * LOAD 3 plain sorted late", "plain $4 A, b $6 sorted $2 Cc $4 late $2 Dd");
    session.expect("FT.AGGREGATE j * LOAD 3 t n late DIALECT 2", "t $2 Ee $1 n $3 1.5 $4 late $2 Ff");
}
