//! The guarantees that set the engine apart from RediSearch.

use aikv_sys::util::rng::{Rng, test_seed};

use super::*;
use crate::index::{CorruptGraph, SavedGraph};

const VECTORS: FieldId = FieldId(0);

fn random_vector(rng: &mut Rng, dimensions: usize) -> Vec<u8> {
    blob(&(0..dimensions).map(|_| rng.next_f64() as f32 - 0.5).collect::<Vec<_>>())
}

fn graph_db(dimensions: usize) -> Db {
    Db::new(vec![vector("v", VectorAlgorithm::Hnsw, dimensions), tag("g"), text("t")])
}

/// Writes new vectors to `count` keys, of which 1% have the tag `0`.
fn fill(db: &mut Db, rng: &mut Rng, count: usize, dimensions: usize) {
    for key in 0..count {
        let doc = Doc::new(&[("g", &(key % 100).to_string())]);
        db.put(key, doc.with("v", vec![string(random_vector(rng, dimensions))]));
    }
    db.maintain();
}

fn exact_neighbors(db: &Db, query: &[u8], accepts: impl Fn(&str) -> bool) -> Vec<String> {
    let floats = |blob: &[u8]| crate::index::vector::decode_blob(blob, VectorType::Float32);
    let distance = |doc: &Doc| match &doc.values[&b"v"[..]][0] {
        Value::String(blob) => aikv_vector::Metric::L2.distance(&floats(blob), &floats(query)),
        _ => unreachable!(),
    };
    let mut all: Vec<_> =
        db.docs.iter().filter(|(key, _)| accepts(key)).map(|(k, doc)| (distance(doc), k)).collect();
    all.sort_by(|a, b| a.0.total_cmp(&b.0));
    all.into_iter().take(5).map(|(_, key)| key.clone()).collect()
}

fn saved_graph(db: &Db) -> Vec<u8> {
    db.index.save_graphs()[&VECTORS].encode().into_owned()
}

fn load_graph(db: &mut Db, data: &[u8]) -> Result<(), CorruptGraph> {
    let mut graph = SavedGraph::default();
    for piece in data.chunks(1_000) {
        graph.append(piece);
    }
    db.index.load_graph(VECTORS, &graph)
}

#[test]
fn loaded_graph_links_only_changed_vectors() {
    let mut rng = Rng::from_seed(test_seed());
    let mut db = graph_db(8);
    fill(&mut db, &mut rng, 300, 8);
    let data = saved_graph(&db);

    let settings = IndexSettings { seed: 99, ..IndexSettings::default() };
    let mut loaded = Db { index: Index::new(db.index.schema().clone(), settings), docs: BTreeMap::new() };
    for len in [0, 7, 24, data.len() - 1] {
        assert_eq!(load_graph(&mut loaded, &data[..len]), Err(CorruptGraph));
    }
    load_graph(&mut loaded, &data).unwrap();
    for (key, doc) in db.docs.iter().rev().skip(10) {
        loaded.put(key, doc.clone());
    }
    loaded.put(0, Doc::default().with("v", vec![string(random_vector(&mut rng, 8))]));
    assert_eq!(saved_graph(&loaded), data, "a save during the scan must keep the graph");
    let steps = (0..).find(|_| loaded.index.finish_loading(&Budget::with_steps(1_000)) == Progress::Done);
    assert!(steps > Some(20), "the graph must be applied in steps");
    assert!((1..20).contains(&loaded.index.stats().unlinked_vectors));

    let query = random_vector(&mut rng, 8);
    let found = loaded.run(loaded.request_with("*=>[KNN 5 @v $p EF_RUNTIME 150]", &query));
    assert_eq!(loaded.keys(&found), exact_neighbors(&loaded, &query, |_| true));
}

#[test]
fn index_is_much_smaller_than_its_vectors() {
    let mut db = graph_db(384);
    fill(&mut db, &mut Rng::from_seed(test_seed()), 1_000, 384);
    let bytes_per_vector = db.index.memory_bytes() / 1_000;
    assert!((384..720).contains(&bytes_per_vector), "{bytes_per_vector}");
}

#[test]
fn writing_other_fields_keeps_the_graph() {
    let mut db = graph_db(8);
    fill(&mut db, &mut Rng::from_seed(test_seed()), 50, 8);
    let graph = saved_graph(&db);
    for (field, change) in [("counter", Change::Unchanged), ("g", Change::Updated), ("t", Change::Updated)] {
        assert_eq!(db.put(7, db.docs["7"].clone().with(field, vec![string("new")])), change);
        assert_eq!(saved_graph(&db), graph);
    }
    assert_eq!(db.find("new @g:{new}"), "7");
}

#[test]
fn memory_and_recall_are_stable_under_churn() {
    let mut rng = Rng::from_seed(test_seed());
    let mut db = graph_db(8);
    fill(&mut db, &mut rng, 500, 8);
    let initial_bytes = db.index.memory_bytes();
    for _ in 0..5 {
        for key in (0..500).step_by(2) {
            db.delete(key);
        }
        db.maintain();
        fill(&mut db, &mut rng, 500, 8);
    }
    // The limit leaves room for deleted documents that have not been swept yet. In such a small index, their
    // IDs take a large share of the memory.
    assert!(db.index.memory_bytes() < initial_bytes * 5 / 4, "{initial_bytes} {:?}", db.index.stats());
    let mut found = 0;
    for _ in 0..20 {
        let query = random_vector(&mut rng, 8);
        let keys = db.keys(&db.run(db.request_with("*=>[KNN 5 @v $p]", &query)));
        found += exact_neighbors(&db, &query, |_| true).iter().filter(|key| keys.contains(key)).count();
    }
    assert!(found >= 95, "{found}");
}

#[test]
fn filtered_knn_is_exact_and_nearest_first() {
    let mut rng = Rng::from_seed(test_seed());
    let mut db = graph_db(32);
    fill(&mut db, &mut rng, 800, 32);
    let query = random_vector(&mut rng, 32);
    let results = db.run(db.request_with("@g:{0}=>[KNN 5 @v $p]", &query));
    assert_eq!(db.keys(&results), exact_neighbors(&db, &query, |key| key == "0" || key.ends_with("00")));
}

#[test]
fn prefix_finds_every_word_or_fails() {
    let mut db = Db::new(vec![text("t")]);
    for key in 0..500 {
        db.set(key, &[("t", &format!("pre{key}"))]);
    }
    assert_eq!(db.run(db.request("pre*")).total(), 500);
    let limited = |limits| db.error(Request { limits, ..db.request("pre*") });
    assert_eq!(limited(Limits { max_expansions: 499, ..Limits::default() }), ExecError::TooManyExpansions);
    assert_eq!(limited(Limits { max_memory_bytes: 1_000, ..Limits::default() }), ExecError::OutOfMemory);
}

#[test]
fn expired_documents_are_neither_counted_nor_returned() {
    let mut db = Db::new(vec![text("t")]);
    for key in 0..5 {
        db.put(key, Doc { expire_ms: Some(key), ..Doc::new(&[("t", "word")]) });
    }
    let request = |db: &Db| Request { limit: 2, expiry_cutoff_ms: 1, ..db.request("word") };
    assert_eq!((db.run(request(&db)).total(), db.ranked(request(&db)).as_str()), (3, "2 3"));

    assert_eq!(db.set(0, &[("t", "word")]), Change::Unchanged);
    assert_eq!(db.ranked(request(&db)), "0 2");
}

#[test]
fn cjk_words_are_found_inside_longer_text() {
    let mut db = Db::new(vec![text("t")]);
    db.set("a", &[("t", "内存数据库Redis")]);
    db.set("b", &[("t", "据说，数学")]);
    for query in ["数据", "数据库", "库", "数据库redis", "*数据库*", "内存 redis"] {
        assert_eq!(db.find(query), "a", "{query}");
    }
    assert_eq!([db.find("数"), db.find("说数"), db.find("数库")], ["a b", "", ""]);
}

#[test]
fn patterns_and_fuzzy_words_are_split_like_documents() {
    let mut db = Db::new(vec![text("t")]);
    for word in "O’Brien OBrien Brien’o McDonald’s sun iPhone15手机壳 华为手机 스마트폰".split(' ')
    {
        db.set(word, &[("t", word)]);
    }
    for (queries, expected) in [
        ("O’Bri* O’B* *o’brien *O’Bri* w'o’br?en' w'*’o’b*' %O’Brian%", "O’Brien"),
        ("%O’Brien%", "O’Brien OBrien"),
        ("McDonald’s* McDonald’* *ald’s *ald’s* it’s* %it’s%", "McDonald’s"),
        ("iPhone15手* *15手机* w'iph*手机*' %iPhone16手机壳%", "iPhone15手机壳"),
        ("w'*华为手*' 华为* *为手机", "华为手机"),
        ("%스마트폰%", "스마트폰"),
        ("McDon’* ald’s* *O’Bri iPhone手* %X’Brian% w'华??手' ’* *’* w'*’*'", ""),
    ] {
        for query in queries.split(' ') {
            assert_eq!(db.find(query), expected, "{query}");
        }
    }
}

#[test]
fn retest_of_a_pattern_does_not_read_the_dictionary() {
    const TERMS: usize = 5000;
    let mut db = Db::new(vec![text("t"), tag("g")]);
    let filler = Vec::from_iter((0..TERMS).map(|number| format!("w{number}"))).join(",");
    db.set("filler", &[("t", &filler), ("g", &filler)]);
    for query in ["*ell*", "%hello%", "@g:{*ell*}"] {
        for (new_word, is_match) in [("Cello", true), ("viola", false)] {
            db.set("a", &[("t", "hello"), ("g", "hello")]);
            let results = db.run(db.request(query));
            db.set("a", &[("t", new_word), ("g", new_word)]);
            let (id, work) = (db.index.doc_id(b"a").unwrap(), Budget::with_steps(TERMS));
            let retest = Retest::new(&results, [id].into_iter(), &db.index, &db, &work).unwrap();
            assert_eq!(retest.is_match(id), is_match, "{query}");
            assert!(!work.is_exhausted(), "{query}");
        }
    }
}

#[test]
fn explicit_language_other_than_chinese_keeps_cjk_runs_whole() {
    for (language, inner_match) in [(Language::Chinese, "a"), (Language::English, "")] {
        let flags = IndexFlags::NAMES_LANGUAGE;
        let mut db =
            Db::with_schema(Schema { language, flags, fields: vec![text("t")], ..Schema::default() });
        db.set("a", &[("t", "内存数据库Redis，runs")]);
        assert_eq!(db.find("数据"), inner_match);
        for query in ["内存数据库redis", "内存*", "*数据*", "\"内存数据库redis runs\""] {
            assert_eq!(db.find(query), "a", "{query}");
        }
    }
}

#[test]
fn line_breaks_and_unicode_punctuation_separate_words() {
    let mut db = Db::new(vec![text("t")]);
    db.set("a", &[("t", "alpha\nbeta，gamma\u{3000}delta")]);
    assert_eq!([db.find("\"alpha beta gamma delta\""), db.find("alphabeta")], ["a", ""]);
}

#[test]
fn writes_are_visible_without_maintenance() {
    let mut db = Db::new(vec![text("t"), tag("g"), numeric("n")]);
    db.set("a", &[("t", "old"), ("g", "x"), ("n", "1")]);
    assert_eq!(db.find("old @g:{x} @n:[1 1]"), "a");
    db.set("a", &[("t", "new"), ("g", "y"), ("n", "2")]);
    assert_eq!([db.find("old | @g:{x} | @n:[1 1]"), db.find("new @g:{y} @n:[2 2]")], ["", "a"]);
    db.delete("a");
    assert_eq!(db.find("*"), "");
}

#[test]
fn results_keep_deleted_documents_readable_until_dropped() {
    let mut db = Db::new(vec![tag("g")]);
    db.set("a", &[("g", "X")]);
    let results = db.run(db.request("*"));
    db.delete("a");
    db.maintain();
    db.set("b", &[("g", "y")]);
    let id = results.hits()[0].id;
    assert_eq!(db.index.value(id, FieldId(0)), Some(crate::index::ColumnValue::String(b"X")));
    assert!(!db.index.is_live(id) && !db.index.needs_maintenance());
    drop(results);
    assert!(db.index.needs_maintenance());
    db.maintain();
    assert_eq!(db.index.stats().records, 1);
}

#[test]
fn neighbors_are_those_at_the_start_of_the_query() {
    let at = |position: usize| Doc::default().with("v", vec![string(blob(&[position as f32]))]);
    for steps in 0.. {
        let mut db = Db::new(vec![vector("v", VectorAlgorithm::Flat, 1)]);
        for key in 0..5 {
            db.put(key, at(key));
        }
        let request = db.request_with("*=>[KNN 3 @v $p]", &blob(&[0.0]));
        let (mut execution, view) = (Execution::new(&db.index, request).unwrap(), db.docs.clone());
        if (0..steps).any(|_| execution.step(&db.index, &view, &Budget::with_steps(1)) == Ok(Progress::Done))
        {
            return assert!(steps > 1);
        }
        db.delete(0);
        db.put(2, at(9));
        db.put(4, at(0));
        assert_eq!(execution.step(&db.index, &view, &Budget::unlimited()), Ok(Progress::Done));
        assert_eq!(db.keys(&execution.finish()), ["0", "1", "2"], "after {steps} steps");
    }
}

#[test]
fn wildcard_of_a_split_word_can_stand_for_a_stop_word() {
    let mut db = Db::new(vec![text("t"), text("u")]);
    for word in ["d’or", "d’orange", "d’accord", "or’d"] {
        db.set(word, &[("t", &format!("palme {word}"))]);
    }
    for (queries, expected) in [
        ("d’or* D’o* *d’or* w'd’o*' @t:d’or*", "d’or d’orange"),
        ("w'd’?r'", "d’or"),
        ("d’ora*", "d’orange"),
        ("*r’d", "or’d"),
        ("d’the* @u:d’or*", ""),
    ] {
        for query in queries.split(' ') {
            assert_eq!(db.find(query), expected, "{query}");
        }
    }
}

#[test]
fn float64_neighbors_and_distances_have_double_precision() {
    const START: f64 = 1.8e9;
    for (algorithm, dimensions) in
        [(VectorAlgorithm::Flat, 2), (VectorAlgorithm::Flat, 32), (VectorAlgorithm::Hnsw, 2)]
    {
        let at = |first: f64| {
            let components = std::iter::once(first).chain(std::iter::repeat_n(1.0, dimensions - 1));
            Vec::from_iter(components.flat_map(f64::to_le_bytes))
        };
        let options = VectorOptions::new(algorithm, VectorType::Float64, dimensions, DistanceMetric::L2);
        let mut db = Db::new(vec![Field::new(b"v", FieldKind::Vector(options))]);
        for key in (0..200).rev() {
            db.put(key, Doc::default().with("v", vec![string(at(START + f64::from(key)))]));
        }
        db.maintain();
        let results = db.run(db.request_with("*=>[KNN 3 @v $p]", &at(START + 64.25)));
        assert_eq!(db.keys(&results), ["64", "65", "63"]);
        assert_eq!(results.distance(0, results.hits()[0].id), Some(0.0625));
        if algorithm == VectorAlgorithm::Flat {
            assert_eq!(db.ranked(db.request_with("@v:[VECTOR_RANGE 1 $p]", &at(START + 64.0))), "65 64 63");
            assert_eq!(db.ranked(db.request_with("*=>[KNN 2 @v $p]", &at(0.0))), "0 1");
        }
    }
}

#[test]
fn limit_of_a_document_grows_with_its_size() {
    let words = Vec::from_iter((0..260_000).map(|number| format!("id{number:09}"))).join(" ");
    let (mut db, doc) = (Db::new(vec![text("t")]), Doc::new(&[("t", &words)]));
    db.put("a", doc);
    assert_eq!((db.find("id000259999").as_str(), db.index.failures().count), ("a", 0));
}
