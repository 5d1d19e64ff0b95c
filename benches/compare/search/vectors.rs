//! Workloads for vector fields and vector sets. All searches ask for the 10 nearest vectors by cosine.

use super::{Request, Session, request};
use aikv_testkit::Reply;
use std::path::Path;

const K: usize = 10;
const DIMENSIONS: usize = 384;
/// The search widths at which recall and CPU time are measured.
const EF_VALUES: [usize; 9] = [10, 14, 20, 28, 40, 56, 80, 120, 200];
const CURVE_ROUNDS: usize = 5;
/// A workload that reads all vectors uses one in this many queries.
const SCAN_STEP: usize = 5;
/// One in this many keys or elements is changed or deleted.
const CHANGE_STEP: usize = 25;
/// The size of the graphs for churn and the initial scan, in percent of the dataset.
const SMALL_PERCENT: usize = 16;

/// A unit vector of little-endian 32-bit floats. Its key or element name is its position in the dataset.
type Vector = [u8; 4 * DIMENSIONS];
/// The names of the nearest vectors of one query.
type Neighbors = Vec<Reply>;

/// Returns the vectors and the queries.
fn read(datasets: &Path) -> [Vec<Vector>; 2] {
    ["vectors.f32", "queries.f32"]
        .map(|file| std::fs::read(datasets.join(file)).expect(file).as_chunks().0.to_vec())
}

fn create_index(algorithm: &str) -> String {
    let vector = format!("VECTOR {algorithm} 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE");
    format!("FT.CREATE idx SCHEMA v {vector} tag TAG number NUMERIC")
}

/// Encodes a request for each vector, from the template for its position.
fn requests(vectors: &[Vector], template: impl Fn(usize) -> String) -> Vec<Request> {
    vectors.iter().enumerate().map(|(n, vector)| request(&template(n), &[vector])).collect()
}

/// Like [`requests`], for the vectors that are changed or deleted.
fn changes(vectors: &[Vector], template: fn(usize) -> String) -> Vec<Request> {
    requests(vectors, template).into_iter().step_by(CHANGE_STEP).collect()
}

fn hset(n: usize) -> String {
    format!("HSET {n} v ? tag t{} number {}", n % 10, n % 100)
}

fn vadd(n: usize) -> String {
    format!("VADD set FP32 ? {n}")
}

fn knn(queries: &[Vector], condition: &str, options: &str) -> Vec<Request> {
    let text = format!("{condition}=>[KNN {K} @v $q {options}]");
    let template = "FT.SEARCH idx ? PARAMS 2 q ? NOCONTENT TIMEOUT 0 DIALECT 2";
    queries.iter().map(|query| request(template, &[text.as_bytes(), query])).collect()
}

fn vsim(queries: &[Vector], options: &str) -> Vec<Request> {
    requests(queries, |_| format!("VSIM set FP32 ? {options}"))
}

/// Searches all vectors whose position `accepts` selects.
fn exact_neighbors(vectors: &[Vector], queries: &[Vector], accepts: fn(&usize) -> bool) -> Vec<Neighbors> {
    let product = |(a, b): (&[u8; 4], &[u8; 4])| f32::from_le_bytes(*a) * f32::from_le_bytes(*b);
    let nearest = |query: &Vector| {
        let cosine = |n: usize| vectors[n].as_chunks().0.iter().zip(query.as_chunks().0).map(product).sum();
        let mut all: Vec<(f32, _)> = (0..vectors.len()).filter(accepts).map(|n| (cosine(n), n)).collect();
        all.select_nth_unstable_by(K, |a, b| b.0.total_cmp(&a.0));
        all[..K].iter().map(|(_, n)| Reply::Text(n.to_string())).collect()
    };
    queries.iter().map(nearest).collect()
}

impl Session {
    /// The reply of FT.SEARCH also has the total, which is an integer and so equals no name.
    fn neighbors(&mut self, queries: &[Request]) -> Vec<Neighbors> {
        let names = |reply| if let Reply::Array(names) = reply { names } else { panic!("{reply:?}") };
        self.pipeline(queries).into_iter().map(names).collect()
    }

    fn recall(&mut self, queries: &[Request], expected: &[Neighbors]) -> f64 {
        let pairs = self.neighbors(queries).into_iter().zip(expected);
        let hits = pairs.map(|(found, exact)| exact.iter().filter(|name| found.contains(name)).count());
        hits.sum::<usize>() as f64 / (K * queries.len()) as f64
    }

    fn measure_with_recall(&mut self, name: &str, queries: &[Request], expected: &[Neighbors]) {
        self.measure_queries(name, queries);
        let recall = self.recall(queries, expected);
        self.record(&format!("{name}, recall"), recall, "share");
    }

    /// Measures each EF, and interpolates the CPU time at each recall level that the server reaches.
    fn measure_curve(&mut self, name: &str, expected: &[Neighbors], queries: impl Fn(usize) -> Vec<Request>) {
        let batches = EF_VALUES.map(queries);
        let recalls = batches.each_ref().map(|batch| self.recall(batch, expected));
        let mut times = EF_VALUES.map(|_| f64::INFINITY);
        // Each round covers all widths, so that a busy moment on the machine does not distort one of them.
        for i in (0..CURVE_ROUNDS).flat_map(|_| 0..batches.len()) {
            times[i] = times[i].min(self.cpu_us_per_request(&batches[i]));
        }
        println!("  {name} with EF {EF_VALUES:?}: recall {recalls:.3?}, µs CPU {times:.0?}");
        for level in [0.96, 0.99] {
            let slope = |i: usize| (times[i] - times[i - 1]) / (recalls[i] - recalls[i - 1]);
            let interpolate = |i| if i == 0 { times[0] } else { times[i] - slope(i) * (recalls[i] - level) };
            let time = recalls.iter().position(|recall| *recall >= level).map_or(f64::NAN, interpolate);
            self.record(&format!("{name} at recall {level}"), time, "µs CPU");
        }
    }

    /// Measures CPU time for most writes and PING for the last ones, because PINGs cost CPU time too.
    fn measure_load(&mut self, name: &str, writes: &[Request]) {
        let (most, last) = writes.split_at(writes.len() - writes.len() / CHANGE_STEP);
        self.measure_writes(name, most);
        self.measure_ping(&format!("PING p99 during {name}"), |session| session.pipeline(last));
    }
}

pub(super) fn hnsw(session: &mut Session, datasets: &Path) {
    let [vectors, queries] = &read(datasets);
    let (writes, few) = (requests(vectors, hset), &queries[..queries.len() / SCAN_STEP]);
    let key_bytes = session.memory_without_index(&writes);
    session.call(&create_index("HNSW"));
    session.measure_load("HSET into HNSW", &writes);
    let size = (session.used_memory() - key_bytes) / vectors.len() as f64;
    session.record("HNSW index with a tag and a number", size, "bytes/vector");

    let expected = exact_neighbors(vectors, queries, |_| true);
    session.measure_curve("FT.SEARCH", &expected, |ef| knn(queries, "*", &format!("EF_RUNTIME {ef}")));
    let expected = exact_neighbors(vectors, few, |n| n % 100 < 50);
    let filtered = knn(few, "(@number:[0 49])", "");
    session.measure_with_recall("HNSW, filter matching 50%", &filtered, &expected);

    session.measure_restart("save and restart with HNSW");
    let updates = changes(vectors, |n| format!("HSET {n} hits 1"));
    session.measure_writes("HSET of an unindexed field", &updates);
    session.measure_writes("DEL from HNSW", &changes(vectors, |n| format!("DEL {n}")));
}

pub(super) fn initial_scan(session: &mut Session, datasets: &Path) {
    let [vectors, _] = &read(datasets);
    let idle = |session: &mut Session| {
        for _ in 0..10 {
            session.wait_until_idle();
        }
    };
    session.measure_ping("PING p99, idle server", idle);
    session.pipeline(&requests(&vectors[..vectors.len() * SMALL_PERCENT / 100], hset));
    session.measure_ping("PING p99 during the initial scan of HNSW", |session| {
        session.call(&create_index("HNSW"));
        session.wait_for_scan();
        session.wait_until_idle();
    });
}

pub(super) fn flat(session: &mut Session, datasets: &Path) {
    let [vectors, queries] = &read(datasets);
    let (all, few) = (knn(queries, "*", ""), &queries[..queries.len() / SCAN_STEP]);
    session.call(&create_index("FLAT"));
    session.pipeline(&requests(vectors, hset));
    let expected = exact_neighbors(vectors, few, |_| true);
    session.measure_with_recall("FLAT, all vectors", &all[..few.len()], &expected);
    session.measure_queries("FLAT, tag matching 10%", &knn(few, "(@tag:{t3})", ""));
    session.measure_ping("PING p99 during FLAT queries", |session| session.pipeline(&all));
}

pub(super) fn vector_set(session: &mut Session, datasets: &Path) {
    let [vectors, queries] = &read(datasets);
    let (empty_bytes, few) = (session.used_memory(), &queries[..queries.len() / SCAN_STEP]);
    session.measure_load("VADD", &requests(vectors, vadd));
    let size = (session.used_memory() - empty_bytes) / vectors.len() as f64;
    session.record("vector set", size, "bytes/vector");

    // A set keeps only 8-bit codes, so recall refers to an exact search of those.
    let truth = |session: &mut Session| session.neighbors(&vsim(queries, "TRUTH"));
    let expected = session.measure_ping("PING p99 during VSIM TRUTH", truth);
    // NOTHREAD saves Redis the cost of starting a thread.
    session.measure_queries("VSIM TRUTH", &vsim(few, "TRUTH NOTHREAD"));
    session.measure_curve("VSIM", &expected, |ef| vsim(queries, &format!("EF {ef} NOTHREAD")));
    session.measure_with_recall("VSIM with defaults", &vsim(queries, ""), &expected);

    session.pipeline(&requests(vectors, |n| format!(r#"VSETATTR set {n} {{"number":{}}}"#, n % 100)));
    let expected = session.neighbors(&vsim(few, "FILTER .number==7 NOTHREAD TRUTH"));
    let filtered = vsim(few, "FILTER .number==7 NOTHREAD");
    session.measure_with_recall("VSIM, filter matching 1%", &filtered, &expected);
    session.measure_writes("VREM", &changes(vectors, |n| format!("VREM set {n}")));
}

/// Compares a graph whose vectors have all been replaced five times with a new one.
pub(super) fn churn(session: &mut Session, datasets: &Path) {
    let [vectors, queries] = &read(datasets);
    let generations: Vec<_> = vectors.chunks_exact(vectors.len() * SMALL_PERCENT / 100).collect();
    let last = &generations[generations.len() - 1..];
    let expected = exact_neighbors(last[0], queries, |_| true);
    let mut measure = |name, setup: &[Request], write: fn(usize) -> String, queries: Vec<Request>| {
        let [(new_bytes, new_recall), (bytes, recall)] = [last, &generations].map(|generations| {
            session.call("FLUSHALL SYNC");
            let empty_bytes = session.used_memory();
            session.pipeline(setup);
            for vectors in generations {
                session.pipeline(&requests(vectors, write));
            }
            (session.used_memory() - empty_bytes, session.recall(&queries, &expected))
        });
        session.record(&format!("recall lost to churn, {name}"), new_recall - recall, "share");
        let growth = 100.0 * (bytes / new_bytes - 1.0);
        session.record(&format!("memory added by churn, {name}"), growth, "%");
    };
    measure("HNSW", &[request(&create_index("HNSW"), &[])], hset, knn(queries, "*", "EF_RUNTIME 20"));
    measure("vector set", &[], vadd, vsim(queries, "EF 20"));
}
