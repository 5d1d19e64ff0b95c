//! Checks the recall of narrow searches in large graphs of vectors that are far from uniform.

use super::{METRICS, nearest};
use crate::*;
use aikv_sys::util::rng::{Rng, test_seed};

const LEN: usize = 10_000;
const DIM: usize = 32;
const CLUSTERS: u64 = 50;
const QUERIES: usize = 200;

/// Ranks by the codes, as a vector set does.
struct Estimates;

impl Source for Estimates {
    fn accepts(&mut self, _: NodeId) -> bool {
        true
    }

    fn rescore(&mut self, _: NodeId, estimate: f32) -> Option<f32> {
        Some(estimate)
    }
}

fn bell(rng: &mut Rng) -> f32 {
    (2.0 * (rng.next_f64() + rng.next_f64() + rng.next_f64()) - 3.0) as f32
}

/// Positive components and unequal lengths.
fn counts(rng: &mut Rng) -> Vec<f32> {
    let length = (bell(rng) / 2.0).exp();
    (0..DIM).map(|_| -(1.0 - rng.next_f64()).ln() as f32 * length).collect()
}

/// One component that dominates.
fn popularity(rng: &mut Rng) -> Vec<f32> {
    (0..DIM).map(|at| if at == 0 { bell(rng).exp() } else { bell(rng) / 10.0 }).collect()
}

fn cluster_member(rng: &mut Rng, cluster: u64, length: f32) -> Vec<f32> {
    let mut center = Rng::from_seed(cluster);
    (0..DIM).map(|_| (bell(&mut center) + bell(rng) / 2.0) * length).collect()
}

fn build(metric: Metric, quantization: Quantization, vectors: &[Vec<f32>]) -> VectorIndex {
    let graph = Some(GraphOptions { m: 16, ef_construction: 64 });
    let mut index = VectorIndex::new(IndexOptions { dim: DIM, metric, quantization, graph });
    for vector in vectors {
        index.insert(vector);
        index.link_next();
    }
    index
}

/// Counts a result if it is as near as the tenth of a scan, so that copies tie. Also checks that the searches
/// are much cheaper than that scan.
fn recall(index: &VectorIndex, queries: &[Vec<f32>]) -> f64 {
    let run = |query: &[f32], strategy, work: &mut usize| {
        let mut search = Search::new(index, query, nearest(10, strategy));
        assert!(search.step(index, &mut Estimates, work));
        search.into_neighbors()
    };
    let (mut hits, mut scan_work, mut graph_work) = (0, usize::MAX, QUERIES * LEN / 10);
    for query in queries {
        let tenth = run(query, Strategy::Scan, &mut scan_work)[9].distance;
        let found = run(query, Strategy::Graph { ef: 10 }, &mut graph_work);
        hits += found.iter().filter(|found| found.distance <= tenth).count();
    }
    hits as f64 / (10 * QUERIES) as f64
}

#[test]
fn inner_product_finds_the_best_vectors_although_their_lengths_differ() {
    let mut rng = Rng::from_seed(test_seed());
    for make in [counts, popularity] {
        let vectors = Vec::from_iter((0..LEN + QUERIES).map(|_| make(&mut rng)));
        let index = build(Metric::InnerProduct, Quantization::Int8, &vectors[..LEN]);
        let recall = recall(&index, &vectors[LEN..]);
        assert!(recall >= 0.95, "{recall}");
    }
}

#[test]
fn recall_is_high_with_sorted_clusters_and_copies_and_after_heavy_deletion() {
    let mut rng = Rng::from_seed(test_seed());
    // One cluster arrives after the other, each from short to long.
    let per_cluster = LEN / CLUSTERS as usize;
    let mut vectors: Vec<Vec<f32>> = Vec::new();
    for at in 0..LEN {
        let length = 1.0 + 2.0 * (at % per_cluster) as f32 / per_cluster as f32;
        vectors.push(match rng.below(10) {
            0 => vec![0.0; DIM],
            1 | 2 if at % per_cluster > 0 => vectors[at - at % per_cluster].clone(),
            _ => cluster_member(&mut rng, (at / per_cluster) as u64, length),
        });
    }
    let queries = Vec::from_iter((0..QUERIES as u64).map(|at| cluster_member(&mut rng, at % CLUSTERS, 2.0)));
    let kinds = METRICS.map(|metric| [(metric, Quantization::Float), (metric, Quantization::Int8)]);
    for &(metric, quantization) in
        kinds.as_flattened().iter().chain(&[(Metric::Cosine, Quantization::Binary)])
    {
        let mut index = build(metric, quantization, &vectors);
        let before = recall(&index, &queries);
        for id in (0..LEN as u32).filter(|_| rng.below(5) > 0) {
            index.remove(NodeId::new(id));
        }
        let after = recall(&index, &queries);
        // By L2, the zero vectors are nearer to a query than any other cluster, and can fill the whole beam.
        let least = if metric == Metric::L2 { 0.6 } else { 0.93 };
        assert!(before.min(after) >= least, "{metric:?}, {quantization:?}: {before} and {after}");
    }
}
