//! Changes documents at random between the time slices of each kind of query. Every row must show a version
//! that matched, and a document that matched throughout must have a row.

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
    /// The field or label `version` is a position in this list.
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
            tickets.server.run(writer, &format!("TS.ADD s:{ticket} 1 1"));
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
        self.server.run(self.writer, &format!("TS.ALTER s:{ticket} LABELS {fields}"));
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
fn search_rows_match_under_writes() {
    for options in ["LIMIT 0 100", "SORTBY text LIMIT 0 100"] {
        check_queries(&with_each_clause("FT.SEARCH", options));
    }
}

#[test]
fn aggregate_rows_match_under_writes() {
    // The grouping reads only the columns of the index.
    for options in ["LOAD *", "GROUPBY 2 @owner @version"] {
        check_queries(&with_each_clause("FT.AGGREGATE", options));
    }
}

#[test]
fn cursor_rows_match_under_writes() {
    check_queries(&with_each_clause("FT.AGGREGATE", "LOAD 2 @owner @version WITHCURSOR COUNT 2"));
}

#[test]
fn hybrid_rows_match_under_writes() {
    let query = |(text, neighbors, end)| {
        format!(
            "FT.HYBRID i SEARCH {text} VSIM @v $v {neighbors} COMBINE RRF 2 WINDOW 100 \
             LOAD 2 @owner @version PARAMS 2 v A {end}"
        )
    };
    let cases = [
        ("ann", "KNN 2 K 40 FILTER @owner:{ann}", "LIMIT 0 100"),
        ("nobody", "RANGE 2 RADIUS 100", "LIMIT 0 100"),
        ("ann", "KNN 2 K 1", "WITHCURSOR COUNT 2"),
    ];
    check_queries(&cases.map(query));
}

#[test]
fn time_series_match_their_labels_under_writes() {
    let commands = ["TS.MGET", "TS.MRANGE - +", "TS.MREVRANGE - +"];
    check_queries(&commands.map(|command| format!("{command} WITHLABELS FILTER owner=ann")));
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
