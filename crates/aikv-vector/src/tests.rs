//! Compares searches with brute force, and checks the graph under random changes.

mod recall;

use crate::code::estimate::{Measure, Precision, Probe};
use crate::traversal::Packed;
use crate::*;
use aikv_sys::util::rng::{Rng, test_seed};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

const METRICS: [Metric; 3] = [Metric::L2, Metric::InnerProduct, Metric::Cosine];
const QUANTIZATIONS: [Quantization; 3] = [Quantization::Float, Quantization::Int8, Quantization::Binary];

/// An index together with its exact vectors.
struct Model {
    index: VectorIndex,
    vectors: BTreeMap<NodeId, Vec<f32>>,
    rng: Rng,
    /// The value that `random_vector` adds to every component of a vector.
    offset: f32,
    /// The value that `random_vector` also adds to the first component.
    peak: f32,
    /// The exact distances that searches have computed.
    reads: Cell<usize>,
}

/// Accepts the nodes whose ID is a multiple of `divisor`.
struct Exact<'a> {
    model: &'a Model,
    query: &'a [f32],
    divisor: u32,
}

impl Source for Exact<'_> {
    fn accepts(&mut self, id: NodeId) -> bool {
        id.get().is_multiple_of(self.divisor)
    }

    fn rescore(&mut self, id: NodeId, _: f32) -> Option<f32> {
        self.model.reads.update(|reads| reads + 1);
        Some(self.model.index.options().metric.distance(self.query, &self.model.vectors[&id]))
    }
}

fn nearest(limit: usize, strategy: Strategy) -> SearchOptions {
    SearchOptions { limit, radius: None, strategy }
}

impl Model {
    fn new(metric: Metric, m: usize, len: usize) -> Model {
        let graph = Some(GraphOptions { m, ef_construction: 64 });
        let index =
            VectorIndex::new(IndexOptions { dim: 32, metric, quantization: Quantization::Int8, graph });
        let (vectors, rng) = (BTreeMap::new(), Rng::from_seed(test_seed()));
        let mut model = Model { index, vectors, rng, offset: 0.0, peak: 0.0, reads: Cell::new(0) };
        model.add_linked(len);
        model
    }

    /// Returns a vector from one of 20 overlapping clusters.
    fn random_vector(&mut self) -> Vec<f32> {
        let mut center = Rng::from_seed(self.rng.below(20));
        let component = |_| (center.next_f64() + self.rng.next_f64() - 1.0) as f32 + self.offset;
        let mut vector: Vec<f32> = (0..32).map(component).collect();
        vector[0] += self.peak;
        vector
    }

    fn random_id(&mut self) -> NodeId {
        let start = NodeId::new(self.rng.below(self.index.codes().rows() as u64) as u32);
        *self.vectors.range(start..).chain(&self.vectors).next().unwrap().0
    }

    fn add(&mut self) {
        let vector = self.random_vector();
        assert!(self.vectors.insert(self.index.insert(&vector), vector).is_none());
    }

    fn add_linked(&mut self, count: usize) {
        for _ in 0..count {
            self.add();
        }
        while self.index.link_next() {}
    }

    fn remove(&mut self, id: NodeId) {
        self.index.remove(id);
        self.vectors.remove(&id);
    }

    /// Runs a search in the smallest possible steps, and returns the results and the number of steps.
    fn search(&self, query: &[f32], options: SearchOptions, divisor: u32) -> (Vec<Neighbor>, usize) {
        let mut search = Search::new(&self.index, query, options);
        let mut source = Exact { model: self, query, divisor };
        let steps = (0..).find(|_| search.step(&self.index, &mut source, &mut 0)).unwrap();
        (search.into_neighbors(), steps)
    }

    fn brute_force(&self, query: &[f32], limit: usize, divisor: u32) -> Vec<Neighbor> {
        let metric = self.index.options().metric;
        let accepted = self.vectors.iter().filter(|(id, _)| id.get().is_multiple_of(divisor));
        let mut all: Vec<_> =
            accepted.map(|(id, v)| Neighbor { id: *id, distance: metric.distance(query, v) }).collect();
        all.sort();
        all.truncate(limit);
        all
    }

    /// Checks 20 scans against brute force, and returns the average number of exact distances per scan.
    fn reads_per_scan(&mut self) -> usize {
        self.reads.set(0);
        for _ in 0..20 {
            let query = self.random_vector();
            assert_eq!(self.search(&query, nearest(4, Strategy::Scan), 1).0, self.brute_force(&query, 4, 1));
        }
        self.reads.get() / 20
    }

    /// Returns false if no code was outdated.
    fn encode_next(&mut self) -> bool {
        let Some(id) = self.index.next_outdated() else { return false };
        self.index.encode_again(id, Some(&self.vectors[&id]));
        true
    }

    fn recall(&mut self, ef: usize, divisor: u32) -> f64 {
        const QUERIES: usize = 200;
        let mut hits = 0;
        for _ in 0..QUERIES {
            let query = self.random_vector();
            let (found, _) = self.search(&query, nearest(10, Strategy::Graph { ef }), divisor);
            assert_eq!(found.len(), 10);
            hits += self.brute_force(&query, 10, divisor).iter().filter(|hit| found.contains(hit)).count();
        }
        hits as f64 / (10 * QUERIES) as f64
    }
}

/// Checks the links. Then follows the level 0 links from the entry node, and returns the number of linked
/// nodes that were not reached.
fn check_graph(index: &VectorIndex) -> usize {
    let graph = index.graph().unwrap();
    for id in index.ids() {
        assert_eq!(index.levels(id) == 0, index.unlinked().contains(&id));
        assert!(index.levels(id) <= index.max_level() + 1);
        for level in 0..index.levels(id) {
            let links = index.links(id, level);
            assert!(links.len() <= graph.capacity(level));
            assert_eq!(links.iter().collect::<BTreeSet<_>>().len(), links.len());
            for link in links {
                assert!(*link != id && index.contains(*link) && index.links(*link, level).contains(&id));
            }
        }
    }
    let (mut reached, mut pending) = (BTreeSet::new(), Vec::from_iter(graph.entry()));
    while let Some(id) = pending.pop() {
        if reached.insert(id) {
            pending.extend(index.links(id, 0));
        }
    }
    index.len() - index.unlinked_len() - reached.len()
}

#[test]
fn exact_distances_follow_their_definitions() {
    let (a, b) = ([3.0, 4.0], [4.0, -3.0]);
    assert_eq!(METRICS.map(|metric| metric.distance(&a, &b)), [50.0, 1.0, 1.0]);
    assert_eq!(METRICS.map(|metric| metric.distance(&a, &a)), [0.0, -24.0, 0.0]);
    assert_eq!(Metric::Cosine.distance(&a, &[0.0, 0.0]), 1.0);
    assert_eq!(Metric::L2.distance(&a, &[f32::NAN, 0.0]), f32::INFINITY);
}

#[test]
fn kernels_match_their_definitions_at_every_length() {
    let mut rng = Rng::from_seed(test_seed());
    for len in 1..100 {
        // Halves keep the sums exact, and are the ties of the rounding.
        let mut vector = Vec::from_iter((0..len).map(|_| (rng.below(509) as f32 - 254.0) / 2.0));
        vector[rng.below(len as u64) as usize] = -127.0;
        let kernels::Quantized { bytes, range, rounded } = kernels::quantize(&vector);
        assert_eq!((range, &rounded), (127.0, &Vec::from_iter(vector.iter().map(|x| x.round()))));
        assert!(bytes.iter().map(|byte| f32::from(*byte as i8)).eq(rounded.iter().copied()));
        let dot: f32 = vector.iter().zip(&rounded).map(|(x, y)| x * y).sum();
        let blob = Vec::from_iter(rounded.iter().map(|x| x.to_le_bytes()));
        assert_eq!((kernels::dot_bytes(&vector, &bytes), kernels::dot(&vector, &blob)), (dot, dot.into()));
        let signs = kernels::signs(&vector);
        let is_positive = |at: usize| vector.get(at).is_some_and(|x| *x > 0.0);
        assert_eq!(signs.len(), Quantization::Binary.code_bytes(len));
        assert!((0..8 * signs.len()).all(|at| (signs[at / 8] >> (at % 8) & 1 == 1) == is_positive(at)));
        assert_eq!(kernels::quantize(&vec![0.0; len]).bytes, vec![0; len]);
    }
}

/// A replica must compute the same codes in every release, and the same links on every CPU.
#[test]
fn codes_and_links_have_fixed_bits() {
    let digest = |bytes: Vec<u8>| bytes.into_iter().fold(0, |sum, byte| mix(sum ^ u64::from(byte))) as u32;
    let digests = QUANTIZATIONS.map(|quantization| {
        let graph = Some(GraphOptions { m: 4, ef_construction: 20 });
        let mut index =
            VectorIndex::new(IndexOptions { dim: 109, metric: Metric::Cosine, quantization, graph });
        for node in 0..100 {
            index.insert(&Vec::from_iter((0..109).map(|at| mix(node * 109 + at) as i32 as f32 / 1e9)));
            index.link_next();
        }
        let mut codes = Vec::new();
        for id in index.ids() {
            let code = index.code(id);
            let floats = [code.range(), code.norm(), index.distance(id, NodeId::new(0))];
            codes.extend(floats.map(f32::to_le_bytes).as_flattened().iter().chain(code.bytes()));
        }
        (digest(codes), digest(encode(&index.graph_snapshot().unwrap())))
    });
    assert_eq!(
        digests,
        [(2_177_171_552, 2_281_128_965), (2_604_864_788, 2_836_185_312), (1_000_485_694, 476_890_757)]
    );
}

#[test]
fn batches_give_the_same_values_as_single_comparisons() {
    let mut rng = Rng::from_seed(test_seed());
    let shapes = QUANTIZATIONS.into_iter().flat_map(|kind| [5, 32, 77, 1_100].map(|dim| (kind, dim)));
    for ((quantization, dim), metric) in shapes.flat_map(|shape| METRICS.map(|metric| (shape, metric))) {
        let mut index = VectorIndex::new(IndexOptions { dim, metric, quantization, graph: None });
        let mut vectors =
            Vec::from_iter((0..300).map(|_| Vec::from_iter((0..dim).map(|_| 30.0 + rng.next_f64() as f32))));
        vectors.extend([0.0, f32::MAX].map(|extreme| vec![extreme; dim]));
        let ids = Vec::from_iter(vectors.iter().map(|vector| index.insert(vector)));
        check_batches(&index, &vectors[0], &ids);
        index.review_axis();
        while let Some(id) = index.next_outdated() {
            index.encode_again(id, Some(&vectors[id.index()]));
        }
        check_batches(&index, &vectors[0], &ids);
    }
}

fn check_batches(index: &VectorIndex, query: &[f32], ids: &[NodeId]) {
    let (codes, query) = (index.codes(), index.codes().encode(query));
    let query = query.as_code();
    let mut links = Vec::new();
    codes.probe_list(codes.link_probe(ids[0]), ids, &mut links);
    let links = Vec::from_iter(links.iter().map(|link| link.unpack().distance));
    assert_eq!(links, Vec::from_iter(ids.iter().map(|id| codes.between(ids[0], *id))));
    for precision in [None, Some(Precision::Single), Some(Precision::Double)] {
        let single = |id: &NodeId| {
            let estimate = codes.neighbor(query, *id).distance;
            let bound =
                precision.map(|precision| codes.lower_bound(query, codes.get(*id), estimate, precision));
            Neighbor { id: *id, distance: bound.unwrap_or(estimate) }
        };
        for cutoff in [single(&ids[1]).distance, f32::INFINITY] {
            let probe =
                Probe { query, measure: precision.map_or(Measure::Estimate, Measure::LowerBound), cutoff };
            let (mut listed, mut scanned, mut next) = (Vec::new(), Vec::new(), 0);
            codes.probe_list(probe, ids, &mut listed);
            while next < ids.len() {
                next += codes.probe_rows(probe, ids[next], if next == 0 { 13 } else { 200 }, &mut scanned);
            }
            let [listed, scanned] =
                [listed, scanned].map(|all| Vec::from_iter(all.into_iter().map(Packed::unpack)));
            let expected = Vec::from_iter(ids.iter().map(single).filter(|found| found.distance <= cutoff));
            assert_eq!((&listed, &scanned), (&expected, &expected), "{:?}", index.options());
        }
    }
}

#[test]
fn scan_for_many_neighbors_rescores_few_others() {
    let mut model = Model::new(Metric::L2, 8, 0);
    for _ in 0..5_000 {
        model.add();
    }
    let query = model.random_vector();
    assert_eq!(model.search(&query, nearest(100, Strategy::Scan), 1).0, model.brute_force(&query, 100, 1));
    assert!(model.reads.get() < 150, "{:?}", model.reads);
}

#[test]
fn scans_are_exact_and_rescore_few_vectors() {
    for metric in METRICS {
        let mut model = Model::new(metric, 8, 0);
        for _ in 0..1_000 {
            model.add();
        }
        for divisor in [1, 7, 300] {
            let query = model.random_vector();
            let expected = model.brute_force(&query, 10, divisor);
            let among = Strategy::Among(model.index.ids().chain([NodeId::new(9_999)]).collect());
            for strategy in [Strategy::Scan, among, Strategy::Graph { ef: 10 }] {
                assert_eq!(model.search(&query, nearest(10, strategy), divisor).0, expected);
            }
            let mut work = 4_000;
            let mut search = Search::new(&model.index, &query, nearest(10, Strategy::Scan));
            assert!(search.step(
                &model.index,
                &mut Exact { model: &model, query: &query, divisor },
                &mut work
            ));
        }
    }
}

#[test]
fn scan_rescores_few_vectors_although_each_is_nearer_than_the_last() {
    let mut model = Model::new(Metric::L2, 8, 0);
    let vectors = (0..200).rev().map(|x| vec![x as f32; 32]);
    model.vectors = vectors.map(|vector| (model.index.insert(&vector), vector)).collect();
    let query = [0.0; 32];
    let mut search = Search::new(&model.index, &query, nearest(10, Strategy::Scan));
    assert!(search.step(&model.index, &mut Exact { model: &model, query: &query, divisor: 1 }, &mut 500));
    assert_eq!(search.into_neighbors(), model.brute_force(&query, 10, 1));
}

#[test]
fn traversals_have_high_recall_with_any_filter() {
    for metric in METRICS {
        let mut model = Model::new(metric, 16, 2_000);
        for divisor in [1, 2, 100] {
            let recall = model.recall(40, divisor);
            assert!(recall >= 0.97, "{metric:?}, one in {divisor}: {recall}");
        }
        let query = model.random_vector();
        assert!(model.search(&query, nearest(10, Strategy::Graph { ef: 40 }), 1).1 < 200);
    }
}

#[test]
fn range_searches_include_the_radius_and_unlinked_vectors() {
    let mut model = Model::new(Metric::L2, 16, 1_000);
    for _ in 0..200 {
        model.add();
    }
    let query = model.random_vector();
    let expected = model.brute_force(&query, 40, 1);
    for strategy in [Strategy::Scan, Strategy::Graph { ef: 10 }] {
        let options = SearchOptions { limit: usize::MAX, radius: Some(expected[39].distance), strategy };
        assert_eq!(model.search(&query, options, 1).0, expected);
    }
}

#[test]
fn range_search_for_ids_rescores_only_the_nodes_near_the_radius() {
    for metric in METRICS {
        let mut model = Model::new(metric, 16, 1_000);
        let query = model.random_vector();
        let sorted = model.brute_force(&query, 400, 1);
        // The second radius just excludes the farthest node.
        for radius in [sorted[399].distance, sorted[399].distance.next_down()] {
            for strategy in [Strategy::Scan, Strategy::Graph { ef: 100 }] {
                let options = SearchOptions { limit: usize::MAX, radius: Some(radius), strategy };
                let mut search = Search::new(&model.index, &query, options);
                search.allow_estimates();
                model.reads.set(0);
                let mut source = Exact { model: &model, query: &query, divisor: 1 };
                while !search.step(&model.index, &mut source, &mut 100) {}
                let expected = sorted.iter().filter(|it| it.distance <= radius).map(|it| it.id);
                let found = BTreeSet::from_iter(search.into_neighbors().iter().map(|it| it.id));
                assert_eq!(found, expected.collect(), "{metric:?}");
                assert!(model.reads.get() < 150, "{metric:?}: {:?}", model.reads);
            }
        }
    }
}

#[test]
fn vectors_far_from_the_origin_are_found() {
    for metric in [Metric::L2, Metric::Cosine] {
        let mut model = Model::new(metric, 8, 0);
        model.offset = 300.0;
        model.add_linked(300);
        assert!(model.recall(20, 1) >= 0.97);
    }
}

#[test]
fn axis_makes_scans_cheap_although_the_first_vectors_lack_the_shared_part() {
    for metric in METRICS {
        for (offset, peak) in [(300.0, 0.0), (0.0, -100.0)] {
            let mut model = Model::new(metric, 16, 300);
            (model.offset, model.peak) = (offset, peak);
            for _ in 0..700 {
                model.add();
            }
            let before = model.reads_per_scan();
            model.index.review_axis();
            while model.encode_next() {}
            let after = model.reads_per_scan();
            assert!(before > 300 && after < 20, "{metric:?}, {offset}, {peak}: {before} and {after}");
            // The first axis comes from coarse codes, so the next review may refine it.
            model.index.review_axis();
            while model.encode_next() {}
            model.index.review_axis();
            assert_eq!(model.index.next_outdated(), None);
            model.add_linked(0);
            assert!(model.recall(40, 1) >= 0.95, "{metric:?}, {offset}, {peak}");
        }
    }
}

#[test]
fn vectors_without_a_shared_part_get_no_axis() {
    let mut model = Model::new(Metric::Cosine, 8, 0);
    let mut rng = model.rng.clone();
    for _ in 0..500 {
        model.index.insert(&Vec::from_iter((0..32).map(|_| rng.next_f64() as f32 - 0.5)));
    }
    let bytes = model.index.memory_bytes();
    model.index.review_axis();
    assert_eq!((model.index.next_outdated(), model.index.memory_bytes()), (None, bytes));
}

#[test]
fn scans_stay_exact_while_the_axis_and_the_vectors_change() {
    for metric in METRICS {
        let mut model = Model::new(metric, 4, 0);
        let mut changes = 0;
        for (offset, peak) in [(0.0, 0.0), (3.0, 0.0), (0.0, 50.0), (-1e4, 0.0), (0.0, 1e6), (1.0, 9.0)] {
            (model.offset, model.peak) = (offset, peak);
            while model.vectors.len() > 20 {
                let id = model.random_id();
                model.remove(id);
            }
            model.add_linked(100);
            for extreme in [0.0, 1e30] {
                model.vectors.insert(model.index.insert(&[extreme; 32]), vec![extreme; 32]);
            }
            let query = model.random_vector();
            let mut search = Search::new(&model.index, &query, nearest(4, Strategy::Scan));
            model.index.review_axis();
            changes += usize::from(model.index.next_outdated().is_some());
            while !search.step(&model.index, &mut Exact { model: &model, query: &query, divisor: 1 }, &mut 0)
            {
            }
            assert_eq!(search.into_neighbors(), model.brute_force(&query, 4, 1));
            while let Some(outdated) = model.index.next_outdated() {
                change_randomly(&mut model, outdated);
                let (query, codes) = (model.random_vector(), model.index.codes());
                let code = codes.encode(&query);
                for (id, vector) in &model.vectors {
                    let estimate = codes.neighbor(code.as_code(), *id).distance;
                    let bound =
                        codes.lower_bound(code.as_code(), codes.get(*id), estimate, Precision::Single);
                    let exact = metric.distance(&query, vector);
                    let upper = codes.upper_bound(code.as_code(), Neighbor { id: *id, distance: estimate });
                    assert!(
                        bound <= exact && (exact <= upper || upper.is_nan()),
                        "{metric:?}, {offset}, {peak}"
                    );
                }
            }
            model.reads_per_scan();
            check_graph(&model.index);
        }
        assert!(changes >= 4, "{metric:?}: {changes}");
    }
}

fn change_randomly(model: &mut Model, outdated: NodeId) {
    let id = model.random_id();
    match model.rng.below(10) {
        0 => model.add_linked(1),
        1 => model.remove(id),
        2 => model.index.encode_again(outdated, None),
        3 => {
            if let Some(MovedRow { from, to }) = model.index.compact_one()
                && let Some(vector) = model.vectors.remove(&from)
            {
                model.vectors.insert(to, vector);
            }
        }
        _ => assert!(model.encode_next()),
    }
}

#[test]
fn recall_and_memory_are_stable_under_churn() {
    const LEN: usize = 2_000;
    let mut model = Model::new(Metric::Cosine, 16, LEN);
    for _ in 0..5 {
        for id in model.index.ids().collect::<Vec<_>>() {
            model.remove(id);
            model.add_linked(1);
        }
    }
    assert_eq!(check_graph(&model.index), 0);
    let mut fresh = Model::new(Metric::Cosine, 16, 0);
    fresh.vectors =
        model.vectors.values().map(|vector| (fresh.index.insert(vector), vector.clone())).collect();
    fresh.add_linked(0);
    fresh.rng = model.rng.clone();
    // One round of queries is too noisy for a margin of one percent.
    let mean_recall = |model: &mut Model| (0..5).map(|_| model.recall(16, 1)).sum::<f64>() / 5.0;
    let (churned_recall, fresh_recall) = (mean_recall(&mut model), mean_recall(&mut fresh));
    let (churned_bytes, fresh_bytes) = (model.index.memory_bytes(), fresh.index.memory_bytes());
    println!("recall {churned_recall} and {fresh_recall}, bytes {churned_bytes} and {fresh_bytes}");
    assert!(churned_recall >= fresh_recall - 0.01);
    assert!(churned_bytes <= fresh_bytes + fresh_bytes / 10);
}

#[test]
fn random_changes_keep_the_graph_valid_during_a_search() {
    for m in [2, 4, 40] {
        let mut model = Model::new(Metric::L2, m, 150);
        let query = model.random_vector();
        let start = |model: &Model| Search::new(&model.index, &query, nearest(5, Strategy::Graph { ef: 8 }));
        let mut search = start(&model);
        for round in 0..1_500 {
            match model.rng.below(4) {
                0 => model.add(),
                1 => drop(model.index.link_next()),
                _ if model.vectors.is_empty() => {}
                _ => {
                    let id = model.random_id();
                    model.remove(id);
                }
            }
            if search.step(&model.index, &mut Exact { model: &model, query: &query, divisor: 1 }, &mut 0) {
                search = start(&model);
            }
            if round % 25 == 0 {
                check_graph(&model.index);
                assert!(model.index.ids().eq(model.vectors.keys().copied()));
                let (found, _) = model.search(&query, nearest(20, Strategy::Graph { ef: 1 }), 1);
                assert_eq!(found.len(), model.vectors.len().min(20));
            }
        }
    }
}

#[test]
fn swap_remove_keeps_the_graph_connected_and_releases_memory() {
    let mut model = Model::new(Metric::Cosine, 16, 3_000);
    let full_bytes = model.index.memory_bytes();
    while model.index.len() > 1 {
        let (id, last) = (model.random_id(), model.vectors.pop_last().unwrap().0);
        let moved = model.index.vector(last);
        model.index.swap_remove(id);
        assert!(id == last || model.index.vector(id) == moved);
        if model.index.len().is_multiple_of(250) {
            assert_eq!(check_graph(&model.index), 0);
        }
    }
    assert!(model.index.memory_bytes() < full_bytes / 2 + (64 << 10));
}

#[test]
fn identical_and_extreme_vectors_stay_connected() {
    for quantization in QUANTIZATIONS {
        for metric in METRICS {
            let graph = Some(GraphOptions { m: 4, ef_construction: 10 });
            let mut index = VectorIndex::new(IndexOptions { dim: 2, metric, quantization, graph });
            for x in [1.0, 0.0, f32::MAX, 1e-44, f32::NAN] {
                for _ in 0..60 {
                    index.insert(&[x, -x]);
                    index.link_next();
                }
                let unreachable = check_graph(&index);
                assert!(unreachable == 0 || x != 1.0);
            }
        }
    }
}

fn unlinked_copy(model: &Model, keeps: impl Fn(NodeId) -> bool) -> (VectorIndex, Vec<Option<NodeId>>) {
    let mut copy = VectorIndex::new(model.index.options());
    let nodes = model.vectors.iter().map(|(id, vector)| keeps(*id).then(|| copy.insert(vector))).collect();
    (copy, nodes)
}

fn encode(snapshot: &GraphSnapshot) -> Vec<u8> {
    let mut saved = Vec::new();
    snapshot.encode(&mut saved);
    saved
}

fn import(index: &mut VectorIndex, saved: &[u8], nodes: &[Option<NodeId>]) {
    let mut import = GraphImport::default();
    while import.step(index, saved, nodes) != ImportStep::Finished {}
}

#[test]
fn imported_graph_equals_the_snapshot_or_is_repaired() {
    let mut model = Model::new(Metric::Cosine, 8, 500);
    model.remove(NodeId::new(7));
    let saved = encode(&model.index.graph_snapshot().unwrap());
    let (mut copy, nodes) = unlinked_copy(&model, |_| true);
    import(&mut copy, &saved, &nodes);
    let copied_ids: BTreeMap<_, _> = model.index.ids().zip(copy.ids()).collect();
    for (id, copied_id) in &copied_ids {
        assert_eq!(copy.levels(*copied_id), model.index.levels(*id));
        for level in 0..copy.levels(*copied_id) {
            let expected: BTreeSet<_> =
                model.index.links(*id, level).iter().map(|id| &copied_ids[id]).collect();
            assert_eq!(BTreeSet::from_iter(copy.links(*copied_id, level)), expected);
        }
    }

    let (mut most, nodes) = unlinked_copy(&model, |id| !id.get().is_multiple_of(10));
    import(&mut most, &saved, &nodes);
    assert_eq!((check_graph(&most), most.unlinked_len()), (0, 0));

    let (mut half, nodes) = unlinked_copy(&model, |id| id.get().is_multiple_of(2));
    import(&mut half, &saved, &nodes);
    assert_eq!(half.unlinked_len(), half.len());
}

#[test]
fn graph_of_version_1_is_built_again_only_for_the_inner_product() {
    for metric in METRICS {
        let model = Model::new(metric, 4, 50);
        let unlinked_after_import = |saved: &[u8]| {
            let (mut copy, nodes) = unlinked_copy(&model, |_| true);
            import(&mut copy, saved, &nodes);
            copy.unlinked_len()
        };
        let mut saved = encode(&model.index.graph_snapshot().unwrap());
        assert_eq!(unlinked_after_import(&saved), 0);
        saved[0] = 1;
        assert_eq!(unlinked_after_import(&saved), if metric == Metric::InnerProduct { 50 } else { 0 });
    }
}

#[test]
fn snapshot_ignores_later_changes() {
    let mut model = Model::new(Metric::L2, 4, 200);
    let snapshot = model.index.graph_snapshot().unwrap();
    let before = encode(&snapshot);
    for id in 0..100 {
        model.remove(NodeId::new(id));
    }
    model.add_linked(150);
    assert_eq!(encode(&snapshot), before);
}

#[test]
fn graph_stays_valid_if_vectors_change_during_an_import() {
    let mut model = Model::new(Metric::L2, 4, 300);
    let saved = encode(&model.index.graph_snapshot().unwrap());
    let nodes;
    (model.index, nodes) = unlinked_copy(&model, |_| true);
    let mut import = GraphImport::default();
    while import.step(&mut model.index, &saved, &nodes) != ImportStep::Finished {
        let id = model.random_id();
        match model.rng.below(8) {
            0 => model.remove(id),
            1 => model.add(),
            _ => continue,
        }
        check_graph(&model.index);
    }
}

#[test]
fn corrupt_snapshots_give_valid_graphs() {
    let mut model = Model::new(Metric::L2, 4, 30);
    let saved = encode(&model.index.graph_snapshot().unwrap());
    let (empty, nodes) = unlinked_copy(&model, |id| !id.get().is_multiple_of(10));
    for at in 0..saved.len() {
        let mut corrupt = saved.clone();
        corrupt[at] ^= 1 << model.rng.below(8);
        for data in [&corrupt, &saved[..at]] {
            let mut copy = empty.clone();
            import(&mut copy, data, &nodes);
            check_graph(&copy);
        }
    }
}

#[test]
fn inconsistent_links_are_rejected() {
    let mut model = Model::new(Metric::L2, 4, 0);
    for _ in 0..2 {
        model.add();
    }
    let nodes = |links: [&[u32]; 2]| links.map(|links| SavedNode { levels: vec![links.to_vec()] });
    for invalid in [[&[1][..], &[]], [&[0], &[1]], [&[1, 2], &[0]]] {
        assert_eq!(model.index.restore_links(&nodes(invalid)), Err(InvalidGraph));
    }
    // A repeated link is kept once.
    assert_eq!(model.index.restore_links(&nodes([&[1, 1], &[0, 0]])), Ok(()));
    assert_eq!((check_graph(&model.index), model.index.unlinked_len()), (0, 0));
}
