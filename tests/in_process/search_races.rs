//! Changes documents at random between the time slices of each kind of query. A reply must show the keys as
//! they were at the start. In a cursor, every row must show a version that matched, and a document that
//! matched throughout must have a row.

use aikv::testing::TestServer;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::Reply;
use std::collections::{BTreeMap, BTreeSet};

const TICKETS: u64 = 40;
/// The tickets below this number always belong to Ann, and are the nearest to the query vector.
const STEADY_TICKETS: u64 = 10;
const CREATE: &str = "FT.CREATE i SCHEMA owner TAG text TEXT version NUMERIC \
    v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";

/// The state of a ticket after one write.
#[derive(Debug)]
struct Version {
    ticket: u64,
    owner: &'static str,
    /// The difference from the query vector `A`, which is below 10 only for Ann's tickets.
    offset: u8,
}

struct Tickets {
    server: TestServer,
    reader: ClientIndex,
    writer: ClientIndex,
    rng: Rng,
    /// The field `version` is a position in this list.
    versions: Vec<Version>,
}

impl Tickets {
    fn new() -> Tickets {
        let seed = test_seed();
        println!("seed {seed}");
        let mut server = TestServer::new(Config::default());
        let [reader, writer] = [(); 2].map(|()| server.connect());
        server.run(writer, CREATE);
        let mut tickets = Tickets { server, reader, writer, rng: Rng::from_seed(seed), versions: Vec::new() };
        for ticket in 0..TICKETS {
            tickets.write(ticket);
        }
        tickets
    }

    fn write(&mut self, ticket: u64) {
        let (owner, offset) = match self.rng.below(5) as u8 {
            _ if ticket < STEADY_TICKETS => ("ann", 1),
            0 => return self.server.run(self.writer, &format!("DEL t:{ticket}")),
            1 | 2 => ("bob", 20),
            offset => ("ann", offset),
        };
        let fields = format!("owner {owner} version {}", self.versions.len());
        let vector = char::from(b'A' + offset);
        self.server.run(self.writer, &format!("HSET t:{ticket} {fields} text {owner} v {vector}"));
        self.versions.push(Version { ticket, owner, offset });
    }

    /// Runs a request, with a write after each of its slices.
    fn call(&mut self, request: &str) -> Vec<Reply> {
        self.server.send(self.reader, request);
        for _ in 0..100_000 {
            let ticket = self.rng.below(TICKETS);
            self.write(ticket);
            match Reply::parse(&mut self.server.output(self.reader).as_bytes()) {
                Some(Reply::Array(items)) => return items,
                Some(other) => panic!("{request}: {other:?}"),
                None => {}
            }
            self.server.begin_iteration();
            self.server.before_sleep();
        }
        panic!("{request} does not finish");
    }

    /// Returns the rows of a query and of its first cursor.
    fn rows(&mut self, query: &str) -> Vec<Row> {
        let (mut rows, mut requests) = (Vec::new(), vec![query.to_owned()]);
        while let Some(request) = requests.pop() {
            let items = self.call(&request);
            collect_rows(&items, &mut rows);
            if let (true, Some(Reply::Int(id @ 1..))) = (query.contains("WITHCURSOR"), items.get(1)) {
                requests.push(format!("FT.CURSOR READ i {id}"));
            }
        }
        rows
    }

    fn check(&mut self, query: &str) {
        let mut found = BTreeSet::new();
        for row in self.rows(query) {
            let version = &self.versions[row["version"].parse::<usize>().unwrap()];
            let context = format!("{query}: {row:?} of {version:?}");
            assert_eq!(version.owner, "ann", "{context}");
            assert!(row.get("owner").is_none_or(|owner| owner == "ann"), "{context}");
            assert!(row.get("d").is_none_or(|d| *d == version.offset.pow(2).to_string()), "{context}");
            assert!(found.insert(version.ticket), "repeated in {context}");
        }
        assert!((0..STEADY_TICKETS).all(|ticket| found.contains(&ticket)), "{query}: only {found:?}");
    }
}

type Row = BTreeMap<String, String>;

/// Finds the lists of names and values that have a version, at any depth.
fn collect_rows(items: &[Reply], rows: &mut Vec<Row>) {
    if items.contains(&Reply::Text("version".to_owned())) {
        rows.push(items.chunks(2).map(|pair| (pair[0].text(), pair[1].text())).collect());
    }
    for item in items {
        if let Reply::Array(inner) = item {
            collect_rows(inner, rows);
        }
    }
}

fn check_queries(queries: &[String]) {
    let mut tickets = Tickets::new();
    for step_work in [1, 30, 100, 400] {
        tickets.server.use_single_step_slices(step_work);
        for query in queries {
            tickets.check(query);
        }
    }
}

/// Returns a query of each type of clause. Each selects only Ann's tickets.
fn with_each_clause(command: &str, options: &str) -> [String; 6] {
    [
        "@owner:{ann}",
        "-@owner:{bob}",
        "an*",
        "@v:[VECTOR_RANGE 100 $v]=>{$yield_distance_as: d}",
        "@owner:{ann}=>[KNN 15 @v $v AS d]",
        "*=>[KNN 10 @v $v AS d]",
    ]
    .map(|clause| format!("{command} i '{clause}' {options} PARAMS 2 v A DIALECT 2"))
}

#[test]
fn cursor_rows_match_under_writes() {
    check_queries(&with_each_clause("FT.AGGREGATE", "LOAD 2 @owner @version WITHCURSOR COUNT 2"));
}

#[test]
fn hybrid_cursor_rows_match_under_writes() {
    let query = "FT.HYBRID i SEARCH ann VSIM @v $v KNN 2 K 1 COMBINE RRF 2 WINDOW 100 \
        LOAD 2 @owner @version PARAMS 2 v A WITHCURSOR COUNT 2";
    check_queries(&[query.to_owned()]);
}

#[test]
fn cursor_skips_a_neighbor_that_has_moved_away_and_reads_old_columns() {
    for (load, expected_rows) in [("LOAD 1 @version", 9), ("LOAD *", 0)] {
        let Tickets { mut server, reader, .. } = Tickets::new();
        let query = format!("FT.AGGREGATE i '*=>[KNN 10 @v $v]' {load} PARAMS 2 v A DIALECT 2");
        let page = server.request(reader, &format!("{query} WITHCURSOR COUNT 1"));
        for ticket in 0..STEADY_TICKETS {
            server.run(reader, &format!("HSET t:{ticket} v z version 777"));
        }
        let cursor = page.trim_end().rsplit(':').next().unwrap();
        let rest = server.request(reader, &format!("FT.CURSOR READ i {cursor} COUNT 100"));
        assert!(rest.starts_with("*2") && !rest.contains("777"), "{rest}");
        assert_eq!(rest.matches("version").count(), expected_rows, "{rest}");
    }
}

/// Hashes, JSON documents and time series that change in every way.
struct Accounts {
    server: TestServer,
    reader: ClientIndex,
    writer: ClientIndex,
    rng: Rng,
    /// Makes each value distinct, so that no result depends on the order of ties.
    writes: u64,
}

impl Accounts {
    const COUNT: u64 = 30;

    fn new(config: Config) -> Accounts {
        let seed = test_seed();
        println!("seed {seed}");
        let mut server = TestServer::new(config);
        let [reader, writer] = [(); 2].map(|()| server.connect());
        let vector = "VECTOR FLAT 6 TYPE FLOAT64 DIM 1 DISTANCE_METRIC L2";
        server.run(writer, "FT.CREATE h PREFIX 1 h: SCHEMA owner TAG text TEXT n NUMERIC");
        server.run(writer, &format!("FT.CREATE j ON JSON SCHEMA $.text AS text TEXT $.v AS v {vector}"));
        let mut accounts = Accounts { server, reader, writer, rng: Rng::from_seed(seed), writes: 0 };
        for _ in 0..10 * Accounts::COUNT {
            accounts.write();
        }
        accounts
    }

    fn write(&mut self) {
        self.writes += 1;
        let ([key, other], now) = ([(); 2].map(|()| self.rng.below(Accounts::COUNT)), self.writes);
        let (owner, n) = (["ann", "bob"][self.rng.below(2) as usize], self.rng.below(1000) * 100_000 + now);
        let requests = match self.rng.below(12) {
            0 => format!("DEL h:{key} j:{key} s:{key}"),
            1 => format!("PEXPIRE h:{key} 3\r\nPEXPIRE j:{key} 3\r\nPEXPIRE s:{key} 3"),
            2 => format!("HPEXPIRE h:{key} 3 FIELDS 2 balance n\r\nTS.DEL s:{key} {} +", now / 2),
            3 => format!("RENAME h:{key} h:{other}\r\nRENAME s:{key} s:{other}"),
            4 => format!(
                "TS.ALTER s:{key} LABELS owner {owner}\r\nTS.CREATERULE s:{key} s:{other} AGGREGATION sum 99"
            ),
            5 | 6 => format!("HINCRBY h:{key} balance {n}\r\nJSON.SET j:{key} $.balance {n}"),
            _ => format!(
                "HSET h:{key} owner {owner},x{n} text '{owner} w{n}' n {n}\r\n\
                 JSON.SET j:{key} $ '{{\"text\":\"{owner}\",\"v\":[{n}]}}'\r\n\
                 TS.ADD s:{key} {now} {n} LABELS owner {owner}"
            ),
        };
        self.server.request(self.writer, &requests);
    }

    /// Runs a request, and `between` after each of its slices. Leaves out the duration of FT.HYBRID.
    fn call(&mut self, request: &str, between: fn(&mut Accounts)) -> String {
        self.server.send(self.reader, request);
        for _ in 0..100_000 {
            between(self);
            let reply = self.server.output(self.reader);
            if !reply.is_empty() {
                assert!(reply.starts_with('*'), "{request}: {reply}");
                return reply.split("execution_time").next().unwrap().to_owned();
            }
            self.server.begin_iteration();
            self.server.before_sleep();
        }
        panic!("{request} does not finish");
    }

    fn check(&mut self, query: &str) {
        let expected = self.call(query, |_| {});
        let reply = self.call(query, |accounts| {
            accounts.write();
            accounts.server.advance_ms(1);
        });
        assert_eq!(reply, expected, "{query}");
        // No key expires between the two runs of the next query, and no index lacks an expired field.
        self.server.advance_ms(10);
        self.call("FT.SEARCH h *", |_| {});
    }
}

#[test]
fn query_under_writes_returns_what_it_would_have_at_its_start() {
    let queries = [
        "FT.SEARCH h @owner:{ann} SORTBY text LIMIT 0 100",
        "FT.SEARCH h 'an* -@n:[0 20000000]' WITHSCORES HIGHLIGHT LIMIT 2 5",
        "FT.SEARCH j 'ann=>[KNN 5 @v $v]' PARAMS 2 v 00000000 DIALECT 2",
        "FT.SEARCH j '@v:[VECTOR_RANGE 1e15 $v]' LIMIT 0 100 PARAMS 2 v 00000000 DIALECT 2",
        "FT.AGGREGATE h * LOAD 1 @balance GROUPBY 0 REDUCE SUM 1 @balance REDUCE SUM 1 @n REDUCE COUNT 0",
        "FT.AGGREGATE j '*=>[KNN 9 @v $v AS d]' LOAD * PARAMS 2 v 00000000 DIALECT 2",
        "FT.HYBRID j SEARCH ann VSIM @v $v LOAD 2 @__key $.balance PARAMS 2 v 00000000",
        "FT.TAGVALS h owner",
        "FT.SPELLCHECK h 'anx bop w1000000' DISTANCE 4",
        "TS.MGET LATEST WITHLABELS FILTER owner=ann",
        "TS.MRANGE - + LATEST FILTER owner=(ann,bob)",
        "TS.MREVRANGE 100 900 AGGREGATION twa 50 EMPTY FILTER owner=bob",
        "TS.QUERYINDEX owner=ann",
    ];
    for debug_cold_values in [false, true] {
        let tier_dir = std::env::temp_dir().display().to_string();
        let mut accounts = Accounts::new(Config { debug_cold_values, tier_dir, ..Config::default() });
        for step_work in [1, 30, 400] {
            accounts.server.use_single_step_slices(step_work);
            for query in queries {
                accounts.check(query);
            }
        }
    }
}

#[test]
fn old_version_of_a_long_series_has_all_samples_that_the_query_reads() {
    let mut accounts = Accounts::new(Config::default());
    accounts.server.use_single_step_slices(1);
    for options in ["", "AGGREGATION sum 7", "AGGREGATION twa 7", "AGGREGATION last 3 EMPTY"] {
        for key in 0..3 {
            let samples = String::from_iter((0..1000).map(|n| format!(" long:{key} {} {n}", 10 * n)));
            let requests = format!("DEL long:{key}\r\nTS.CREATE long:{key} LABELS a b\r\nTS.MADD{samples}");
            accounts.server.run(accounts.writer, &requests);
        }
        let query = format!("TS.MRANGE 2555 5115 {options} FILTER a=b");
        let expected = accounts.call(&query, |_| {});
        let delete = |it: &mut Accounts| it.server.run(it.writer, "DEL long:0 long:1 long:2");
        assert_eq!(accounts.call(&query, delete), expected, "{options}");
    }
}
