//! Tests of search commands that run in several time slices, with other clients acting between the slices.

use aikv::testing::TestServer;
use aikv::testing::server::command_table;
use aikv_clients::client::CloseMode;
use aikv_config::Config;
use aikv_db::budget::TemporaryMemory;
use aikv_db::client_id::ClientIndex;
use aikv_db::propagation::SinkKind;
use aikv_sys::util::rng::{Rng, test_seed};

const DOCUMENTS: usize = 300;
const CREATE: &str = "FT.CREATE i PREFIX 1 d: SCHEMA t TEXT n NUMERIC";
const COUNT: &str = "FT.SEARCH i word LIMIT 0 0";
const LOWEST: &str = "FT.SEARCH i word SORTBY n LIMIT 0 2 RETURN 1 n";

/// A server with some hashes but no index, on which every time slice is one small step.
struct Fixture {
    server: TestServer,
    /// The client whose commands stay in progress.
    slow: ClientIndex,
    other: ClientIndex,
}

impl Fixture {
    fn new() -> Fixture {
        let mut server = TestServer::new(Config::default());
        server.use_single_step_slices(1);
        let [slow, other] = [(); 2].map(|()| server.connect());
        let mut fixture = Fixture { server, slow, other };
        for n in 0..DOCUMENTS {
            fixture.server.run(other, &format!("HSET d:{n} t word n {n}"));
        }
        fixture
    }

    fn with_index() -> Fixture {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.call(CREATE), "+OK");
        fixture
    }

    /// Runs event-loop iterations until the client has a reply. Returns the lines without the bulk lengths.
    fn receive(&mut self, client: ClientIndex) -> String {
        for _ in 0..100_000 {
            let text = self.server.output(client);
            if !text.is_empty() {
                return text.lines().filter(|line| !line.starts_with('$')).collect::<Vec<_>>().join(" ");
            }
            assert!(self.server.has_urgent_work(), "the event loop would sleep");
            self.server.begin_iteration();
            self.server.before_sleep();
        }
        panic!("the command does not finish");
    }

    fn call(&mut self, requests: &str) -> String {
        self.server.send(self.other, requests);
        self.receive(self.other)
    }

    /// Starts a command that must need more than one slice.
    fn start(&mut self, request: &str) {
        self.server.send(self.slow, request);
        assert!(self.server.clients.get(self.slow).unwrap().reply.is_empty(), "{request} did not yield");
    }

    fn finish(&mut self) -> String {
        self.receive(self.slow)
    }
}

#[test]
fn query_nested_as_deeply_as_redis_allows_is_answered() {
    let test = || {
        let mut fixture = Fixture::with_index();
        for operands in [["|a", "|b"], ["|other", " word"]] {
            let closings: String = (0..250).map(|level| format!("{})", operands[level % 2])).collect();
            let query =
                format!("FT.SEARCH i \"{}word{closings}\" INKEYS 1 d:7 NOCONTENT DIALECT 2", "(".repeat(250));
            assert_eq!(fixture.call(&query), "*2 :1 d:7");
        }
    };
    // Half the stack of the main thread, which runs the queries of a server.
    std::thread::Builder::new().stack_size(4 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn last_return_counts_unless_nocontent_is_given() {
    let mut fixture = Fixture::with_index();
    for (options, expected) in [
        ("RETURN 1 t RETURN 1 n", "*3 :1 d:7 *2 n 7"),
        ("RETURN 0 RETURN 1 n", "*3 :1 d:7 *2 n 7"),
        ("RETURN 1 n RETURN 0", "*2 :1 d:7"),
        ("NOCONTENT RETURN 1 n", "*2 :1 d:7"),
        ("RETURN 1 n NOCONTENT", "*2 :1 d:7"),
    ] {
        assert_eq!(fixture.call(&format!("FT.SEARCH i word INKEYS 1 d:7 {options}")), expected, "{options}");
    }
}

#[test]
fn limit_on_aggregate_results_does_not_apply_to_a_cursor() {
    let mut fixture = Fixture::with_index();
    fixture.call("FT.CONFIG SET MAXAGGREGATERESULTS 100");
    assert!(fixture.call("FT.AGGREGATE i * LOAD 1 n").contains("search-max-aggregate-results"));
    let (mut page, mut rows) = (fixture.call("FT.AGGREGATE i * LOAD 1 n WITHCURSOR COUNT 70"), 0);
    loop {
        rows += page.matches(" n ").count();
        match page.rsplit_once(':').unwrap() {
            (_, "0") => break,
            (_, cursor) => page = fixture.call(&format!("FT.CURSOR READ i {cursor}")),
        }
    }
    assert_eq!(rows, DOCUMENTS);
}

#[test]
fn old_option_that_raises_the_expansions_of_redis_does_not_lower_ours() {
    let mut fixture = Fixture::new();
    let default = Config::default().search_max_prefix_expansions;
    for (value, expected) in [(199, 199), (200, default), (default + 1, default + 1), (default - 1, default)]
    {
        assert_eq!(fixture.call(&format!("FT.CONFIG SET MAXEXPANSIONS {value}")), "+OK");
        assert_eq!(fixture.server.config.search_max_prefix_expansions, expected);
    }
}

#[test]
fn long_query_lets_other_clients_run_and_counts_as_one_call() {
    let mut fixture = Fixture::with_index();
    fixture.start(&format!("{LOWEST}\r\nECHO next"));
    assert_eq!(fixture.call("PING"), "+PONG");
    assert_eq!(fixture.finish(), "*5 :300 d:0 *2 n 0 d:1 *2 n 1");
    fixture.server.process_input(fixture.slow);
    assert_eq!(fixture.finish(), "next");
    assert!(fixture.call("INFO commandstats").contains("cmdstat_ft.search:calls=1,"));
}

#[test]
fn documents_that_disappear_during_a_query_stay_in_its_result() {
    let mut fixture = Fixture::with_index();
    fixture.call("PEXPIRE d:2 5\r\nDEBUG SET-ACTIVE-EXPIRE 0");
    fixture.start(LOWEST);
    for _ in 0..20 {
        fixture.server.before_sleep();
    }
    fixture.call("DEL d:0\r\nSET d:1 string");
    fixture.server.advance_ms(10);
    assert_eq!(fixture.finish(), "*5 :300 d:0 *2 n 0 d:1 *2 n 1");
    assert_eq!(fixture.call(LOWEST), "*5 :297 d:3 *2 n 3 d:4 *2 n 4");
}

#[test]
fn query_waits_for_the_initial_scan() {
    let mut fixture = Fixture::new();
    fixture.start(CREATE);
    fixture.server.advance_ms(11);
    assert_eq!(fixture.finish(), "+OK");
    assert!(fixture.call("FT.INFO i").contains("+indexing :1 "));
    fixture.call("DEL d:7\r\nHSET d:new t word\r\nHSET d:8 t other");
    assert_eq!(fixture.call(COUNT), "*1 :299");
    assert!(fixture.call("FT.INFO i").contains("+indexing :0 +percent_indexed 1 "));
}

#[test]
fn dropping_the_documents_during_the_initial_scan_deletes_all() {
    let mut fixture = Fixture::new();
    fixture.start(CREATE);
    assert_eq!(fixture.call("FT.DROPINDEX i DD"), "+OK");
    assert_eq!(fixture.call("DBSIZE"), ":0");
    assert_eq!(fixture.finish(), "+OK");
}

/// Returns a server with a vector set whose elements `e0`, `e1` and so on are increasingly far from the query
/// of [`NEAREST`].
fn with_vector_set() -> Fixture {
    let mut fixture = Fixture::new();
    for n in 0..100 {
        assert_eq!(
            fixture.call(&format!("VADD v VALUES 2 100 {n} e{n} NOQUANT SETATTR '{{\"n\":{n}}}'")),
            ":1"
        );
    }
    fixture
}

const NEAREST: &str = "VSIM v VALUES 2 1 0 COUNT 2 FILTER .n>=20";

#[test]
fn vsim_reflects_writes_between_its_slices() {
    let cases = [
        ("PING", "*2 e20 e21"),
        ("VREM v e20", "*2 e21 e22"),
        ("VREM v e3", "*2 e20 e21"),
        ("VSETATTR v e21 {}", "*2 e20 e22"),
        ("VSETATTR v e3 '{\"n\":50}'", "*2 e3 e20"),
        ("VADD v VALUES 2 0 1 e20 NOQUANT", "*2 e21 e22"),
        // The removal moves the last element to an ID that the scan has passed.
        ("VADD v VALUES 2 1 0 e99 NOQUANT\r\nVREM v e3", "*2 e99 e20"),
        ("VADD v VALUES 2 1 0 new NOQUANT SETATTR '{\"n\":50}'", "*2 new e20"),
        ("DEL v", "*0"),
        ("DEL v\r\nVADD v VALUES 2 1 1 new SETATTR '{\"n\":50}'", "*1 new"),
        ("SET v string", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
    ];
    let mut fixture = with_vector_set();
    fixture.call("COPY v original");
    for options in ["TRUTH", "EF 4"] {
        for (writes, expected) in cases {
            fixture.call("COPY original v REPLACE");
            fixture.start(&format!("{NEAREST} {options}"));
            for _ in 0..40 {
                fixture.server.before_sleep();
            }
            fixture.call(writes);
            assert_eq!(fixture.finish(), expected, "{options}: {writes}");
        }
    }
}

#[test]
fn vsim_ends_although_its_results_keep_changing() {
    let mut fixture = with_vector_set();
    fixture.start(&format!("{NEAREST} TRUTH"));
    for _ in 0..1_000 {
        fixture.call("VSETATTR v e20 '{\"n\":20}'");
        fixture.server.before_sleep();
    }
    assert!(!fixture.server.clients.get(fixture.slow).unwrap().reply.is_empty());
    assert_eq!(fixture.finish(), "*2 e20 e21");
}

#[test]
fn key_of_a_long_vsim_is_tracked_after_an_invalidation() {
    let mut fixture = with_vector_set();
    fixture.server.send(fixture.slow, "HELLO 3\r\nCLIENT TRACKING ON");
    fixture.finish();
    fixture.start(&format!("{NEAREST} TRUTH"));
    fixture.call("VREM v e3");
    while !fixture.finish().ends_with("e20 e21") {}
    fixture.call("VREM v e20");
    assert!(fixture.finish().contains("invalidate"));
}

#[test]
fn large_projection_is_charged_to_the_request_budget() {
    let mut fixture = Fixture::new();
    let add = |dim: usize| format!("VADD v REDUCE {dim} VALUES {dim} {}e", "1 ".repeat(dim));
    assert!(fixture.call(&add(6_000)).contains("request-work-limit"));
    assert_eq!(fixture.call(&add(1_100)), ":1");
    fixture.call("CONFIG SET request-work-limit 1000");
    assert!(!fixture.call(&add(1_100)).starts_with('-'), "one pass over the stored projection is free");
}

#[test]
fn documents_of_a_large_index_are_deleted_and_propagated_in_steps() {
    let mut fixture = Fixture::with_index();
    let sink = fixture.server.add_sink(SinkKind::Replica);
    fixture.start("FT.DROPINDEX i DD");
    assert_eq!(fixture.call("DBSIZE"), ":299");
    fixture.call("CLIENT PAUSE 1000 WRITE");
    for _ in 0..20 {
        fixture.server.before_sleep();
    }
    fixture.call("CONFIG SET min-replicas-to-write 1\r\nCLIENT UNPAUSE");
    assert!(fixture.finish().starts_with("-NOREPLICAS"));
    assert_eq!(fixture.call("DBSIZE\r\nCONFIG SET min-replicas-to-write 0"), ":299 +OK");

    fixture.start("FT.DROPINDEX i DD");
    fixture.call("HSET d:new t word");
    assert_eq!(fixture.finish(), "+OK");
    assert_eq!(fixture.call("DBSIZE\r\nFT._LIST"), ":0 *0");
    let chunks = std::iter::from_fn(|| fixture.server.repl_stream.read_chunk(sink, usize::MAX));
    let stream = String::from_utf8(chunks.flat_map(|chunk| chunk.bytes.to_vec()).collect()).unwrap();
    let count = |text| stream.matches(text).count();
    assert_eq!([count("\r\nDEL\r\n"), count("DROPINDEX")], [DOCUMENTS + 1, 1]);
}

#[test]
fn page_is_complete_whenever_its_documents_change() {
    const BEFORE: &str = "*7 :4 e:1 *2 t <b>one</b> e:2 *2 t <b>one</b> e:3 *2 t <b>one</b>";
    let mut fixture = Fixture::new();
    fixture.call("FT.CREATE e PREFIX 1 e: SCHEMA t TEXT n NUMERIC");
    for slices in 0.. {
        for n in 1..=4 {
            fixture.call(&format!("HSET e:{n} t one n {n}"));
        }
        fixture.start("FT.SEARCH e one SORTBY n LIMIT 0 3 RETURN 1 t HIGHLIGHT");
        for _ in 0..slices {
            fixture.server.before_sleep();
        }
        if !fixture.server.clients.get(fixture.slow).unwrap().reply.is_empty() {
            return assert!(slices >= 6, "the rows were not read and written in separate slices");
        }
        fixture.call("HSET e:2 t other");
        assert_eq!(fixture.finish(), BEFORE, "{slices}");
    }
}

#[test]
fn large_replies_are_built_in_steps_and_sent_whole() {
    let mut fixture = Fixture::new();
    let value = |n| format!("{n:0>500}");
    for n in 0..DOCUMENTS {
        fixture.call(&format!("HSET d:{n} g {}", value(n)));
    }
    fixture.call("FT.CREATE i SCHEMA g TAG");
    for request in
        ["FT.SEARCH i * SORTBY g LIMIT 0 1000", "FT.AGGREGATE i * SORTBY 1 @g MAX 1000", "FT.TAGVALS i g"]
    {
        fixture.start(request);
        let reply = fixture.finish();
        let values = reply.split(' ').filter(|word| word.len() == 500);
        assert!(values.eq((0..DOCUMENTS).map(value)), "{request}");
    }
}

#[test]
fn work_that_cannot_be_interrupted_fails_under_the_request_budget() {
    let mut fixture = Fixture::with_index();
    fixture.call("CONFIG SET request-work-limit 10000");
    let clauses = format!("FT.SEARCH i {}", ["word"; 100].join("|"));
    assert!(fixture.call(&clauses).contains("request-work-limit"));
    let tags = |len| format!("FT.SEARCH i word HIGHLIGHT TAGS {} x", "x".repeat(len));
    assert!(fixture.call(&tags(10_000)).starts_with("*21 :300"), "each slice has its own budget");
    assert_eq!(
        fixture.call(&tags(50_000)),
        "-SEARCH_LIMIT_OVER The highlighted text exceeds the request budget"
    );
}

#[test]
fn index_paths_share_a_limit_that_grows_with_the_document() {
    let mut fixture = Fixture::new();
    fixture.call("FT.CREATE cubic ON JSON PREFIX 1 deep SCHEMA $..*..*..*..x AS x TAG");
    fixture.call("FT.CREATE linear ON JSON SCHEMA $..x AS x TAG $..y AS y TAG");
    fixture.call(&format!("JSON.SET deep $ {}1{}", "[".repeat(60), "]".repeat(60)));
    fixture.call(&format!("JSON.SET wide $ [{}1]", "1,".repeat(10_000)));
    assert_eq!(fixture.call("FT.SEARCH cubic * NOCONTENT"), "*1 :0");
    assert_eq!(fixture.call("FT.SEARCH linear * LIMIT 0 0"), "*1 :2");
}

#[test]
fn transactions_and_scripts_run_queries_to_completion() {
    let mut fixture = Fixture::with_index();
    let reply = fixture.call(&format!("MULTI\r\nDEL d:0\r\n{COUNT}\r\nEXEC"));
    assert!(reply.ends_with("*2 :1 *1 :299"), "{reply}");
    let script = "for i = 1, 2000 do redis.call('hset', 'd:new' .. i, 't', 'word') end \
        return redis.call('ft.search', 'i', 'word', 'limit', 0, 0)";
    assert_eq!(fixture.call(&format!("EVAL \"{script}\" 0")), "*1 :2299");
    fixture.call("CONFIG SET request-work-limit 1");
    assert!(fixture.call(&format!("MULTI\r\n{LOWEST}\r\nEXEC")).contains("request-work-limit"));
}

#[test]
fn timeout_returns_a_marked_result_or_fails() {
    let mut fixture = Fixture::with_index();
    fixture.server.send(fixture.slow, "HELLO 3");
    fixture.finish();
    for (policy, end) in [
        ("return", "+warning *1 +Timeout limit was reached"),
        ("fail", "-SEARCH_TIMEOUT Timeout limit was reached"),
    ] {
        fixture.call(&format!("CONFIG SET search-on-timeout {policy}"));
        fixture.start(&format!("{LOWEST} TIMEOUT 5"));
        fixture.server.advance_ms(6);
        let reply = fixture.finish();
        assert!(reply.ends_with(end), "{reply}");
    }
    fixture.start(LOWEST);
    fixture.server.advance_ms(60_000);
    assert!(fixture.finish().ends_with("+warning *0"), "there is no default timeout");
}

#[test]
fn query_that_times_out_after_waiting_for_a_rebuild_fails() {
    let mut fixture = Fixture::new();
    fixture.call(&format!("{CREATE} v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2"));
    fixture.call("CONFIG SET search-timeout 5");
    for query in [
        LOWEST,
        "FT.AGGREGATE i word",
        "FT.AGGREGATE i word WITHCURSOR",
        "FT.HYBRID i SEARCH word VSIM @v $v PARAMS 2 v a",
        "FT.PROFILE i SEARCH QUERY word",
    ] {
        for ends_just_in_time in [false, true] {
            fixture.server.search.rescan_all();
            fixture.start(query);
            while ends_just_in_time && fixture.server.search.unready_reason().is_some() {
                fixture.server.before_sleep();
            }
            fixture.server.advance_ms(6);
            assert_eq!(fixture.finish(), "-ERR The index is still being built", "{query}");
        }
    }
    fixture.server.search.rescan_all();
    assert_eq!(fixture.call(COUNT), "*1 :300");
}

#[test]
fn query_fails_if_its_index_is_replaced() {
    for drop in ["FT.DROPINDEX i", "FLUSHALL"] {
        let mut fixture = Fixture::with_index();
        fixture.start(LOWEST);
        fixture.call(drop);
        fixture.call(CREATE);
        assert_eq!(
            fixture.finish(),
            "-SEARCH_INDEX_DROPPED_BG The index was dropped while the query was running"
        );
    }
}

#[test]
fn each_slice_passes_the_admission_checks() {
    for (change, error) in [
        ("ACL SETUSER u -@all", "-NOPERM"),
        ("ACL SETUSER u resetkeys", "-NOPERM"),
        ("FT.ALIASDEL a\r\nACL SETUSER u resetkeys", "-NOPERM"),
        ("CONFIG SET replica-serve-stale-data no\r\nREPLICAOF primary 1", "-MASTERDOWN"),
    ] {
        let mut fixture = Fixture::with_index();
        fixture.call("FT.ALIASADD a i\r\nACL SETUSER u on nopass ~d:* +@all");
        fixture.server.request(fixture.slow, "AUTH u x");
        fixture.start("FT.SEARCH a word");
        fixture.call(change);
        assert!(fixture.finish().starts_with(error), "{change}");
        assert_eq!(TemporaryMemory::total_bytes(), 0);
    }
    let mut fixture = Fixture::new();
    fixture.start(CREATE);
    fixture.call("CONFIG SET min-replicas-to-write 1");
    assert_eq!(fixture.finish(), "+OK", "the index exists, so an error would be wrong");
}

#[test]
fn expired_keys_are_not_revealed_by_an_index() {
    let mut fixture = Fixture::new();
    fixture.call("FT.CREATE e PREFIX 1 e: SCHEMA t TEXT g TAG n NUMERIC");
    fixture.call(
        "HSET e:0 n 1\r\nHSET e:1 t secret g secret\r\nHSET e:secret n x\r\nTS.CREATE s LABELS a secret",
    );
    fixture.call("PEXPIRE e:1 5\r\nPEXPIRE e:secret 5\r\nPEXPIRE s 5\r\nDEBUG SET-ACTIVE-EXPIRE 0");
    let page = fixture.call("FT.AGGREGATE e * LOAD 1 t WITHCURSOR COUNT 1");
    let reads = ["FT.TAGVALS e g", "FT.SPELLCHECK e secrex", "FT.INFO e", "TS.QUERYLABELS VALUES a"];
    assert_eq!(reads.map(|read| fixture.call(read).contains("secret")), [true; 4]);
    fixture.server.advance_ms(10);
    assert_eq!(reads.map(|read| fixture.call(read).contains("secret")), [false; 4]);
    assert!(fixture.call("FT.INFO e").contains("num_docs :1 "));
    assert_eq!(fixture.call("FT.SEARCH e secret LIMIT 0 0"), "*1 :0");
    assert_eq!(
        fixture.call(&format!("FT.CURSOR READ e {}", page.rsplit(':').next().unwrap())),
        "*2 *1 :0 :0"
    );
}

#[test]
fn cursor_keeps_only_the_versions_that_it_can_read() {
    let mut fixture = Fixture::with_index();
    let page = fixture.call("FT.AGGREGATE i * LOAD 1 n WITHCURSOR COUNT 1");
    let read = format!("FT.CURSOR READ i {}", page.rsplit(':').next().unwrap());
    let cursor_bytes = TemporaryMemory::total_bytes();
    for _ in 0..50 {
        fixture.call(&read);
    }
    assert_eq!(TemporaryMemory::total_bytes(), cursor_bytes);
    for n in 0..3 * DOCUMENTS {
        fixture.call(&format!("HINCRBY d:{} n 1", n % DOCUMENTS));
    }
    assert!(fixture.call("FT.INFO i").contains(&format!("max_doc_id :{} ", 2 * DOCUMENTS)));
    assert!(TemporaryMemory::total_bytes() > cursor_bytes);
    fixture.call(&format!("CONFIG SET request-memory-limit {cursor_bytes}"));
    fixture.server.advance_ms(1000);
    fixture.server.begin_iteration();
    fixture.server.run_cron();
    for _ in 0..2 * DOCUMENTS {
        fixture.server.before_sleep();
    }
    assert!(fixture.call(&read).contains("Cursor not found"));
    assert_eq!(TemporaryMemory::total_bytes(), 0);
}

#[test]
fn disconnect_ends_the_query() {
    let mut fixture = Fixture::with_index();
    fixture.start(LOWEST);
    fixture.server.close_client(fixture.slow, CloseMode::Now);
    fixture.server.on_connection_closed(fixture.slow);
    assert_eq!(fixture.call(COUNT), "*1 :300");
    assert!(fixture.call("INFO commandstats").contains("cmdstat_ft.search:calls=1,"));
}

#[test]
fn user_needs_access_to_every_key_that_an_index_can_cover() {
    let mut fixture = Fixture::with_index();
    fixture.call("FT.ALIASADD alias i");
    for (rules, is_allowed) in [
        ("~*", true),
        ("%R~d*", true),
        ("~[a-d]:*", true),
        ("~d:", false),
        ("~d:1*", false),
        ("~*:", false),
        ("~d[:*", false),
        ("%W~d:*", false),
        ("-@all ~* (+@all ~other:*)", false),
    ] {
        assert_eq!(fixture.call(&format!("ACL SETUSER u reset on nopass +@all {rules}")), "+OK");
        fixture.server.send(fixture.slow, "AUTH u x");
        fixture.finish();
        let script = "EVAL \"return redis.call('ft.search', 'i', 'word')\" 0";
        for request in [COUNT, "FT.SEARCH alias word", "FT.INFO i", script] {
            fixture.server.send(fixture.slow, request);
            assert_eq!(!fixture.finish().starts_with('-'), is_allowed, "{rules}: {request}");
        }
    }
    fixture.call("ACL SETUSER u reset on nopass +@all %R~*");
    fixture.server.send(fixture.slow, "FT.DROPINDEX i DD");
    assert_eq!(fixture.finish(), "-NOPERM No permissions to access a key");

    fixture.call("ACL SETUSER u reset on nopass +@all ~own:* %R~shared:*");
    for (request, is_allowed) in [
        ("FT.CREATE all SCHEMA t TAG", false),
        ("FT.CREATE foreign PREFIX 1 d: SCHEMA t TAG", false),
        ("FT.CREATE mixed PREFIX 2 own: d: SCHEMA t TAG", false),
        ("FT.CREATE deleting TEMPORARY 1 PREFIX 1 shared: SCHEMA t TAG", false),
        ("FT.CREATE reading PREFIX 1 shared: SCHEMA t TAG", true),
        ("FT.CREATE temporary TEMPORARY 100 PREFIX 1 own: SCHEMA t TAG", true),
        ("FT.CREATE alias PREFIX 1 own: SCHEMA t TAG", false),
        ("FT.ALIASADD new i", false),
        ("FT._ALIASADDIFNX new i", false),
        ("FT.ALIASADD new reading", true),
        ("FT.ALIASUPDATE new i", false),
        ("FT.ALIASUPDATE alias reading", false),
        ("FT.ALIASUPDATE new temporary", true),
        ("FT.ALIASDEL alias", false),
        ("FT.MGET reading shared:1", true),
        ("FT.MGET reading shared:1 d:1", false),
        ("FT.DEL reading shared:1", false),
        ("FT.DEL temporary d:1", false),
        ("FT.DEL temporary own:1", true),
    ] {
        assert_eq!(fixture.call(&format!("ACL DRYRUN u {request}")) == "+OK", is_allowed, "{request}");
        fixture.server.send(fixture.slow, request);
        assert_eq!(!fixture.finish().starts_with("-NOPERM"), is_allowed, "{request}");
    }
}

#[test]
fn temporary_index_needs_the_right_to_drop_it_with_its_documents() {
    let mut fixture = Fixture::with_index();
    for (rules, is_allowed) in [
        ("-@write", false),
        ("-@write (+ft.dropindex ~other:*)", false),
        ("-@write (+ft.dropindex ~d:*)", true),
    ] {
        assert_eq!(fixture.call(&format!("ACL SETUSER u reset on nopass +@all ~* {rules}")), "+OK");
        assert_eq!(fixture.call("ACL DRYRUN u FT.CREATE lasting PREFIX 1 d: SCHEMA t TAG"), "+OK");
        fixture.server.send(fixture.slow, "AUTH u x");
        fixture.finish();
        fixture.server.send(fixture.slow, "FT.CREATE scratch TEMPORARY 1 PREFIX 1 d: SCHEMA t TAG");
        assert_eq!(!fixture.finish().starts_with("-NOPERM"), is_allowed, "{rules}");
    }
}

#[test]
fn every_command_that_names_a_forbidden_index_is_denied() {
    let mut fixture = Fixture::with_index();
    fixture.call("FT.ALIASADD alias i\r\nACL SETUSER u on nopass +@all ~other");
    let table = command_table();
    // Skip FT.CURSOR GC, which ignores its index argument.
    let specs =
        table.commands().iter().map(|command| command.spec).filter(|spec| spec.name != "ft.cursor|gc");
    let mut checked = 0;
    for spec in specs.filter(|spec| spec.group == "search") {
        let words: Vec<&str> = spec.usage.split(' ').collect();
        for position in (0..words.len()).filter(|at| ["index", "alias"].contains(&words[*at])) {
            let mut args: Vec<&str> = spec.name.split('|').collect();
            let first = args.len();
            args.resize(spec.arity.unsigned_abs() as usize, "other");
            args[first + position] = if words[position] == "index" { "i" } else { "alias" };
            let request = args.join(" ");
            let reply = fixture.call(&format!("ACL DRYRUN u {request}"));
            assert!(reply.contains("has no permissions to access"), "{request}: {reply}");
            checked += 1;
        }
    }
    assert!(checked > 25, "{checked}");
}

#[test]
fn get_finds_documents_during_the_initial_scan() {
    let mut fixture = Fixture::new();
    fixture.start(CREATE);
    for n in 0..20 {
        assert_eq!(fixture.call(&format!("FT.GET i d:{n}")), format!("*4 t word n {n}"));
    }
    assert!(fixture.call("FT.INFO i").contains("+indexing :1 "));
}

/// Returns a request that adds `element` with a random vector, and an attribute that 1% of the elements
/// share.
fn random_vadd(rng: &mut Rng, element: usize) -> String {
    let vector: Vec<String> = (0..8).map(|_| format!("{:.4}", rng.next_f64() - 0.5)).collect();
    format!("VADD v VALUES 8 {} {element} EF 20 SETATTR '{{\"n\":{}}}'", vector.join(" "), element % 100)
}

#[test]
fn vector_set_search_with_a_selective_filter_is_exact() {
    let (mut fixture, mut rng) = (Fixture::new(), Rng::from_seed(test_seed()));
    for element in 0..1000 {
        assert_eq!(fixture.call(&random_vadd(&mut rng, element)), ":1");
    }
    for n in 0..20 {
        let request = format!("VSIM v ELE {} COUNT 5 FILTER .n=={n}", rng.below(1000));
        let found = fixture.call(&request);
        assert!(found.starts_with("*5 "), "{found}");
        assert_eq!(found, fixture.call(&format!("{request} TRUTH")));
    }
}

#[test]
fn vector_set_keeps_its_size_and_its_elements_under_churn() {
    const ELEMENTS: usize = 200;
    let (mut fixture, mut rng) = (Fixture::new(), Rng::from_seed(test_seed()));
    // All element names have four digits, so that their length does not affect the memory usage.
    let mut live: Vec<usize> = (1000..1000 + ELEMENTS).collect();
    for element in &live {
        fixture.call(&random_vadd(&mut rng, *element));
    }
    let size = |fixture: &mut Fixture| fixture.call("MEMORY USAGE v")[1..].parse::<usize>().unwrap();
    let initial_bytes = size(&mut fixture);
    for element in 2000..2000 + 5 * ELEMENTS {
        let removed = std::mem::replace(&mut live[rng.below(ELEMENTS as u64) as usize], element);
        assert_eq!(fixture.call(&format!("VREM v {removed}")), ":1");
        assert_eq!(fixture.call(&random_vadd(&mut rng, element)), ":1");
    }
    assert!(size(&mut fixture) < initial_bytes * 11 / 10, "{initial_bytes} {}", size(&mut fixture));
    let reply = fixture.call(&format!("VSIM v ELE {} COUNT 1000", live[0]));
    let mut found: Vec<usize> = reply.split(' ').skip(1).map(|name| name.parse().unwrap()).collect();
    found.sort_unstable();
    live.sort_unstable();
    assert_eq!(found, live);
}

#[test]
fn time_series_query_follows_its_database_and_starts_again_after_a_flush() {
    for (change, expected) in [("SWAPDB 0 1\r\nTS.ADD s:0 1 1 LABELS k v", "*50 "), ("FLUSHDB", "*0")] {
        let mut fixture = Fixture::new();
        for n in 0..50 {
            fixture.call(&format!("TS.ADD s:{n} 1 1 LABELS k v"));
        }
        fixture.start("TS.QUERYINDEX k=v");
        fixture.call(change);
        assert!(fixture.finish().starts_with(expected), "{change}");
    }
}

#[test]
fn query_fails_if_the_old_versions_of_its_keys_exceed_the_memory_limit() {
    let mut fixture = Fixture::with_index();
    for n in 0..DOCUMENTS {
        fixture.call(&format!("HSET d:{n} padding {}", "x".repeat(10_000)));
    }
    fixture.call("CONFIG SET request-memory-limit 1000000");
    fixture.start(LOWEST);
    for n in 0..DOCUMENTS {
        assert_eq!(fixture.call(&format!("HDEL d:{n} padding")), ":1");
    }
    assert!(fixture.finish().contains("request-memory-limit"));
    assert_eq!(fixture.call(LOWEST), "*5 :300 d:0 *2 n 0 d:1 *2 n 1");
}

#[test]
fn load_changes_no_result_of_an_aggregation_over_json() {
    let mut fixture = Fixture::new();
    let fields =
        "$.b AS b TAG $.b AS sorted TAG SORTABLE $.tags AS tags TAG $.n AS n NUMERIC $.n[*] AS each NUMERIC";
    assert_eq!(fixture.call(&format!("FT.CREATE j ON JSON SCHEMA {fields}")), "+OK");
    for (key, document) in [
        r#"{"b":true,"tags":["A","b"],"n":[1,2]}"#,
        r#"{"b":true,"tags":["A"],"n":1}"#,
        r#"{"b":false,"tags":"A","n":[null,3]}"#,
        r#"{"b":"true","tags":null}"#,
    ]
    .iter()
    .enumerate()
    {
        // The index holds the same values for both versions.
        fixture.call(&format!("JSON.SET j:{key} $ '{}'", document.replace(":true", r#":"true""#)));
        fixture.call(&format!("JSON.SET j:{key} $ '{document}'"));
    }
    assert_eq!(fixture.call("FT.AGGREGATE j * GROUPBY 0 REDUCE SUM 1 @b AS sum"), "*2 :1 *2 sum 2");
    for field in ["@b", "@sorted", "@tags", "@n", "@each"] {
        for step in
            ["GROUPBY 1 @ REDUCE COUNT 0", "FILTER exists(@) GROUPBY 0 REDUCE TOLIST 1 @", "SORTBY 1 @"]
        {
            let step = step.replace('@', field);
            let loaded = fixture.call(&format!("FT.AGGREGATE j * LOAD 1 {field} {step}"));
            assert!(loaded.starts_with('*'), "{loaded}");
            assert_eq!(fixture.call(&format!("FT.AGGREGATE j * {step}")), loaded, "{step}");
        }
    }
}
