//! FLAT indexes of vectors like those of OpenAI's `text-embedding-ada-002`, the default of many libraries.
//! Each vector has one component of about -0.67, and the others are a common mean plus a small difference.
//! The vectors are generated, so these workloads need no dataset.

use super::{Request, Session, request};
use aikv_sys::util::rng::Rng;
use std::path::Path;

const DIMENSIONS: usize = 1_536;
const HASHES: usize = 2_000;
const DOCUMENTS: usize = 1_000;
const QUERIES: usize = 500;
const PEAK_POSITION: usize = 194;
const PEAK: f32 = -0.67;
/// The standard deviations of the other components: of their mean, and of one vector from that mean.
const MEAN_DEVIATION: f64 = 0.015;
const OWN_DEVIATION: f64 = 0.012;

/// Returns a vector whose components are normally distributed, by a sum of 12 uniform numbers.
fn noise(seed: usize, deviation: f64) -> impl Iterator<Item = f64> {
    let mut rng = Rng::from_seed(seed as u64);
    (0..DIMENSIONS).map(move |_| deviation * (0..12).map(|_| rng.next_f64() - 0.5).sum::<f64>())
}

fn vector(number: usize) -> Vec<f32> {
    let parts = noise(0, MEAN_DEVIATION).zip(noise(1 + number, OWN_DEVIATION));
    let mut vector: Vec<f32> = parts.map(|(mean, own)| (mean + own) as f32).collect();
    vector[PEAK_POSITION] = PEAK;
    vector
}

fn blob(number: usize) -> Vec<u8> {
    vector(number).into_iter().flat_map(f32::to_le_bytes).collect()
}

impl Session {
    /// `schema` is the part of FT.CREATE up to the name of the field, which must be `v`.
    fn measure_flat(&mut self, name: &str, schema: &str, writes: &[Request]) {
        let field = format!("VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE");
        self.call(&format!("FT.CREATE idx {schema} {field}"));
        self.measure_writes(&format!("write to FLAT, ada-002 in {name}"), writes);
        let template = "FT.SEARCH idx ? PARAMS 2 q ? NOCONTENT TIMEOUT 0 DIALECT 2";
        let query = |n| request(template, &[b"*=>[KNN 4 @v $q]", &blob(writes.len() + n)]);
        let queries = Vec::from_iter((0..QUERIES).map(query));
        self.measure_queries(&format!("FLAT, ada-002 in {name}"), &queries);
    }
}

pub(super) fn hashes(session: &mut Session, _: &Path) {
    let writes = Vec::from_iter((0..HASHES).map(|n| request(&format!("HSET {n} v ?"), &[&blob(n)])));
    session.measure_flat("hashes", "SCHEMA v", &writes);
}

pub(super) fn json(session: &mut Session, _: &Path) {
    // Python prints an `f32` with the digits of a double.
    let write = |n| {
        let components = Vec::from_iter(vector(n).into_iter().map(f64::from));
        request(&format!("JSON.SET {n} $ ?"), &[format!(r#"{{"v":{components:?}}}"#).as_bytes()])
    };
    let writes = Vec::from_iter((0..DOCUMENTS).map(write));
    let empty_bytes = session.used_memory();
    let size = (session.memory_without_index(&writes) - empty_bytes) / (DOCUMENTS * DIMENSIONS) as f64;
    session.record("ada-002 in JSON, without an index", size, "bytes/component");
    session.measure_flat("JSON", "ON JSON SCHEMA $.v AS v", &writes);
}
