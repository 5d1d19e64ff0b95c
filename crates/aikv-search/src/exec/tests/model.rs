//! Compares random queries with a scan of all documents. Each time slice allows one unit of work, and random
//! writes and maintenance run between the slices. A result must exactly match the data at either the start or
//! the end of its query.

use aikv_sys::util::geohash::{self, Point};
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_sys::util::text::{Transposition, edit_distance};

use super::*;
use crate::analysis::{Language, stem};
use crate::query::{
    Circle, DistanceUnit, FieldName, Knn, Node, NodeKind, NumericRange, Pattern, PatternKind, Query,
    TagValue, VectorRange, VectorSearch,
};

const WORDS: [&str; 10] = ["red", "reds", "green", "grey", "blue", "run", "running", "runs", "cat", "cart"];
const TAGS: [&str; 5] = ["ab", "abc", "b", "cb", "d e"];
const KEYS: u64 = 200;
/// With this many dimensions, the index stores vectors as 8-bit codes. A query must then read the original
/// vectors from the keys to compute exact distances.
const DIMENSIONS: usize = 32;
const CUTOFF_MS: i64 = 10;
const NUMBER_FIELD: FieldId = FieldId(3);

#[derive(Clone, Debug, PartialEq)]
struct Model {
    texts: [Vec<&'static str>; 2],
    tags: Vec<&'static str>,
    numbers: Vec<f64>,
    point: Point,
    vectors: Vec<Vec<f32>>,
    expire_ms: Option<i64>,
}

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.below(items.len() as u64) as usize]
}

fn several<T>(rng: &mut Rng, min: u64, max: u64, mut item: impl FnMut(&mut Rng) -> T) -> Vec<T> {
    (0..min + rng.below(max - min + 1)).map(|_| item(rng)).collect()
}

/// Whole numbers make every distance exact.
fn random_vector(rng: &mut Rng) -> Vec<f32> {
    (0..DIMENSIONS).map(|_| rng.below(8) as f32).collect()
}

fn random_point(rng: &mut Rng) -> Point {
    Point { longitude: rng.next_f64() * 4.0 - 2.0, latitude: rng.next_f64() * 4.0 - 2.0 }
}

impl Model {
    fn random(rng: &mut Rng) -> Model {
        Model {
            texts: [(); 2].map(|()| several(rng, 0, 4, |rng| pick(rng, &WORDS))),
            tags: several(rng, 0, 2, |rng| pick(rng, &TAGS)),
            numbers: several(rng, 0, 2, |rng| rng.below(40) as f64 - 20.0),
            point: random_point(rng),
            vectors: several(rng, 0, 2, random_vector),
            expire_ms: (rng.below(4) == 0).then(|| rng.below(20) as i64),
        }
    }

    fn to_doc(&self) -> Doc {
        let array =
            |vector: &Vec<f32>| Value::Array(vector.iter().map(|x| Value::Number((*x).into())).collect());
        let point = format!("{},{}", self.point.longitude, self.point.latitude);
        let doc =
            Doc::new(&[("t0", &self.texts[0].join(" ")), ("t1", &self.texts[1].join(" ")), ("p", &point)]);
        Doc { expire_ms: self.expire_ms, ..doc }
            .with("g", self.tags.iter().map(string).collect())
            .with("n", vec![Value::Array(self.numbers.iter().copied().map(Value::Number).collect())])
            .with("v", self.vectors.iter().map(array).collect())
    }

    fn distance(&self, search: &VectorSearch) -> Option<f64> {
        let query = search.blob.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes));
        let squared =
            |vector: &Vec<f32>| query.clone().zip(vector).map(|(a, b)| (a - b).powi(2)).sum::<f32>();
        self.vectors.iter().map(squared).min_by(f32::total_cmp).map(f64::from)
    }

    /// `texts` has the fields that text clauses apply to.
    fn matches(&self, node: &Node, texts: &[Vec<&str>]) -> bool {
        let mut words = texts.iter().flatten().copied();
        let root = |word: &str| stem(word.as_bytes(), Language::English).unwrap_or_else(|| word.into());
        match &node.kind {
            NodeKind::All | NodeKind::Optional(_) => true,
            NodeKind::And(children) => children.iter().all(|child| self.matches(child, texts)),
            NodeKind::Or(children) => children.iter().any(|child| self.matches(child, texts)),
            NodeKind::Not(child) => !self.matches(child, texts),
            NodeKind::InFields { child, .. } => self.matches(child, &self.texts[1..]),
            NodeKind::Term(term) => words.any(|word| root(word) == root(term)),
            NodeKind::Phrase(phrase) => {
                words.collect::<Vec<_>>().windows(phrase.len()).any(|it| it == phrase)
            }
            NodeKind::Pattern(pattern) => words.any(|word| matches_pattern(pattern, word)),
            NodeKind::Fuzzy { term, distance } => {
                words.any(|it| edit_distance(it, term, Transposition::TwoEdits) <= (*distance).into())
            }
            NodeKind::Tags { values, .. } => values.iter().any(|value| match value {
                TagValue::EmptyParameter => unreachable!(),
                TagValue::Exact(tag) => self.tags.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(tag)),
                TagValue::Pattern(pattern) => self.tags.iter().any(|tag| matches_pattern(pattern, tag)),
            }),
            NodeKind::Numeric { range, .. } => self.numbers.iter().any(|number| range.contains(*number)),
            NodeKind::Geo { circle, .. } => {
                let center = Point { longitude: circle.longitude, latitude: circle.latitude };
                geohash::distance(center, geohash::point(geohash::score(self.point)))
                    <= circle.radius_meters()
            }
            NodeKind::VectorRange(range) => self.distance(&range.search).is_some_and(|it| it <= range.radius),
            NodeKind::Missing(_) => self.tags.is_empty(),
            NodeKind::Empty | NodeKind::Shape { .. } => unreachable!(),
        }
    }
}

fn matches_pattern(pattern: &Pattern, word: &str) -> bool {
    match pattern.kind {
        PatternKind::Prefix => word.starts_with(&pattern.text),
        PatternKind::Suffix => word.ends_with(&pattern.text),
        PatternKind::Infix => word.contains(&pattern.text),
        PatternKind::Wildcard => word == pattern.text,
    }
}

fn field(name: &str) -> FieldName {
    FieldName { name: name.to_owned(), offset: 0 }
}

fn random_pattern(rng: &mut Rng) -> Pattern {
    let kind =
        pick(rng, &[PatternKind::Prefix, PatternKind::Suffix, PatternKind::Infix, PatternKind::Wildcard]);
    Pattern { kind, text: pick(rng, &["re", "run", "ab", "gre", "rt", "cb"]).to_owned() }
}

fn random_search(rng: &mut Rng) -> VectorSearch {
    VectorSearch {
        field: field("v"),
        blob: blob(&random_vector(rng)),
        parameter: String::new(),
        distance_alias: None,
        ef_runtime: None,
        epsilon: None,
        options: Vec::new(),
    }
}

fn random_word_clause(rng: &mut Rng) -> NodeKind {
    match rng.below(4) {
        0 => NodeKind::Pattern(random_pattern(rng)),
        1 => NodeKind::Fuzzy { term: pick(rng, &WORDS).to_owned(), distance: 1 + rng.below(2) as u8 },
        _ => NodeKind::Term(pick(rng, &WORDS).to_owned()),
    }
}

fn random_node(rng: &mut Rng, depth: u32) -> Node {
    let child = |rng: &mut Rng| random_node(rng, depth - 1);
    Node::new(match rng.below(if depth == 0 { 11 } else { 22 }) {
        0 => NodeKind::All,
        1 | 2 => random_word_clause(rng),
        3 => NodeKind::Phrase(several(rng, 1, 3, |rng| pick(rng, &WORDS).to_owned())),
        4 => {
            NodeKind::InFields { fields: vec![field("t1")], child: Node::new(random_word_clause(rng)).into() }
        }
        5 | 6 => {
            let value = |rng: &mut Rng| match rng.below(4) {
                0 => TagValue::Pattern(random_pattern(rng)),
                _ => TagValue::Exact(pick(rng, &TAGS).to_uppercase().into()),
            };
            NodeKind::Tags { field: field("g"), values: several(rng, 1, 3, value) }
        }
        7 => {
            let (min, len) = (rng.below(40) as f64 - 22.0, pick(rng, &[-1.0, 0.0, 3.0, 20.0, f64::INFINITY]));
            let (excludes_min, excludes_max) = (rng.below(2) == 0, rng.below(2) == 0);
            let range = NumericRange { min, max: min + len, excludes_min, excludes_max };
            NodeKind::Numeric { field: field("n"), range }
        }
        8 => {
            let (Point { longitude, latitude }, unit) = (random_point(rng), DistanceUnit::Kilometers);
            let circle = Circle { longitude, latitude, radius: pick(rng, &[30.0, 150.0, 600.0]), unit };
            NodeKind::Geo { field: field("p"), circle }
        }
        9 => NodeKind::VectorRange(Box::new(VectorRange { radius: 300.0, search: random_search(rng) })),
        10 => NodeKind::Missing(field("g")),
        11..=14 => NodeKind::And(several(rng, 2, 3, child)),
        15..=18 => NodeKind::Or(several(rng, 2, 3, child)),
        19 | 20 => NodeKind::Not(Box::new(child(rng))),
        _ => NodeKind::Optional(Box::new(child(rng))),
    })
}

fn new_db() -> Db {
    let tags = Field { flags: FieldFlags::INDEX_MISSING, ..tag("g") };
    let (point, vectors) = (Field::new(b"p", FieldKind::Geo), vector("v", VectorAlgorithm::Flat, DIMENSIONS));
    let fields = vec![text("t0"), text("t1"), tags, numeric("n"), point, vectors];
    Db::with_schema(Schema { key_type: KeyType::Json, fields, ..Schema::default() })
}

struct World {
    rng: Rng,
    db: Db,
    models: BTreeMap<String, Model>,
}

impl World {
    fn write(&mut self) {
        let key = self.rng.below(KEYS).to_string();
        let mut model = Model::random(&mut self.rng);
        match (self.rng.below(6), self.models.remove(&key)) {
            (0, _) => return self.db.delete(key),
            (1, Some(old)) => model = old,
            (2, Some(old)) => model.texts = old.texts,
            (3, Some(old)) => model.vectors = old.vectors,
            _ => {}
        }
        self.db.put(&key, model.to_doc());
        self.models.insert(key, model);
    }

    /// Scans all documents, and returns the rank of each one that matches now.
    fn expected(&self, case: &Case) -> BTreeMap<DocId, f64> {
        let scores = case.is_by_score().then(|| self.fresh_scores(&case.query));
        let matching = self.models.iter().filter(|(_, model)| {
            model.expire_ms.is_none_or(|at_ms| at_ms > CUTOFF_MS)
                && model.matches(&case.query.root, &model.texts)
        });
        let ranked = matching.filter_map(|(key, model)| {
            let id = self.db.index.doc_id(key.as_bytes()).unwrap();
            let rank = match (&case.query.knn, &case.order, &scores) {
                (Some(knn), _, _) => model.distance(&knn.search)?,
                (_, _, Some(scores)) => -scores[key],
                (_, Order::Field { direction, .. }, _) => {
                    let sign = if *direction == Direction::Ascending { 1.0 } else { -1.0 };
                    model.numbers.first().map_or(1e9, |number| sign * number)
                }
                _ => f64::from(id.0),
            };
            Some((id, rank))
        });
        ranked.collect()
    }

    /// Runs a query, with writes between its steps.
    fn run_in_steps(&mut self, request: Request) -> Results {
        let (mut execution, view) = (Execution::new(&self.db.index, request).unwrap(), self.db.docs.clone());
        let steps_per_write = pick(&mut self.rng, &[10, 100, u64::MAX]);
        let mut writes = 0;
        loop {
            if self.rng.below(steps_per_write) == 0 && writes < 25 {
                self.write();
                let _ = self.db.index.maintain(&Budget::with_steps(1));
                writes += 1;
            }
            if execution.step(&self.db.index, &view, &Budget::with_steps(1)).unwrap() == Progress::Done {
                return execution.finish();
            }
        }
    }

    /// Returns the scores from a new index of the same documents.
    fn fresh_scores(&self, query: &Query) -> BTreeMap<String, f64> {
        let mut db = new_db();
        for (key, doc) in &self.db.docs {
            db.put(key, doc.clone());
        }
        let results = db.run(Request { limit: usize::MAX, ..Request::new(query.clone()) });
        db.keys(&results).into_iter().zip(results.hits().iter().map(|hit| hit.score)).collect()
    }

    fn check_query(&mut self) {
        let rng = &mut self.rng;
        let knn = (rng.below(4) == 0).then(|| Knn { k: rng.below(12) as usize, search: random_search(rng) });
        let query = Query { root: random_node(rng, 2), knn };
        let limit = pick(rng, &[0, 1, 7, usize::MAX, usize::MAX]);
        let direction = pick(rng, &[Direction::Ascending, Direction::Descending]);
        let order = match rng.below(8) {
            0 => Order::Score,
            1..=3 if query.knn.is_none() => Order::Field { field: NUMBER_FIELD, direction },
            _ => Order::Unordered,
        };
        let with_scores = order == Order::Score || rng.below(2) == 0;
        let scorer = if order == Order::Score { Scorer::Bm25Std } else { pick(rng, Scorer::ALL) };
        let request =
            Request { limit, scorer, with_scores, order: order.clone(), ..Request::new(query.clone()) };
        let case = Case { query, order, limit };
        let before = self.expected(&case);
        let results = self.run_in_steps(Request { expiry_cutoff_ms: CUTOFF_MS, ..request });
        assert!(case.agrees(&results, &before), "{case:?}");
    }
}

#[derive(Debug)]
struct Case {
    query: Query,
    order: Order,
    limit: usize,
}

impl Case {
    fn is_by_score(&self) -> bool {
        self.order == Order::Score && self.query.knn.is_none()
    }

    /// `expected` has the rank of each match. A lower rank comes first.
    fn agrees(&self, results: &Results, expected: &BTreeMap<DocId, f64>) -> bool {
        let mut ranks: Vec<f64> = expected.values().copied().collect();
        ranks.sort_by(f64::total_cmp);
        ranks.truncate(self.query.knn.as_ref().map_or(usize::MAX, |knn| knn.k));
        let mut unseen = expected.clone();
        let mut is_right = |hit: &Hit, wanted: f64| {
            let is_close = |rank: f64| (rank - wanted).abs() < 1e-9;
            unseen.remove(&hit.id).is_some_and(is_close)
                && (!self.is_by_score() || is_close(-hit.score))
                && (self.query.knn.is_none() || results.distance(0, hit.id) == Some(wanted))
        };
        results.total() == ranks.len() as u64
            && results.hits().len() == ranks.len().min(self.limit)
            && results.hits().iter().zip(ranks).all(|(hit, wanted)| is_right(hit, wanted))
    }
}

#[test]
fn queries_agree_with_a_scan_under_writes() {
    let mut world = World { rng: Rng::from_seed(test_seed()), db: new_db(), models: BTreeMap::new() };
    for _ in 0..KEYS {
        world.write();
    }
    for _ in 0..250 {
        for _ in 0..world.rng.below(8) {
            world.write();
        }
        let _ = world.db.index.maintain(&Budget::with_steps(1 + world.rng.below(4_000) as usize));
        world.check_query();
    }
    let stats = world.db.index.stats();
    assert!(stats.sweeps >= 2 && stats.max_doc_id < 5 * KEYS, "IDs were not recycled: {stats:?}");

    for key in 0..KEYS {
        world.db.delete(key);
    }
    world.db.maintain();
    let stats = world.db.index.stats();
    assert_eq!((stats.terms, stats.records, stats.positions, stats.text_bytes), (0, 0, 0, 0));
}
