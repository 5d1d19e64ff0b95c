//! Field options, scorers and errors.

use aikv_sys::util::rng::{Rng, test_seed};

use super::*;
use crate::analysis::Language;
use crate::analysis::{FuzzyMatch, Matcher};
use crate::index::IndexingError;

fn text_with(name: &str, options: TextOptions) -> Field {
    Field::new(name.as_bytes(), FieldKind::Text(options))
}

#[test]
fn scorers_match_redis() {
    let mut db =
        Db::new(vec![text("t"), text_with("u", TextOptions { weight: 5.0, ..TextOptions::default() })]);
    db.set("a", &[("t", "running the dogs run far"), ("u", "dogs cat")]);
    db.set("b", &[("t", "cat food")]);
    db.set("c", &[]);
    let best = |query, scorer| db.run(Request { scorer, ..db.request(query) }).hits()[0].score;
    assert_eq!(best("dogs cat", Scorer::TfIdf), 21.0 / 6.0);
    assert_eq!(best("dogs cat", Scorer::TfIdfDocNorm), 21.0 / 14.0);
    assert_eq!(best("dogs cat", Scorer::DisMax), 11.0);
    assert_eq!(best("(far)=>{$weight: 3}", Scorer::TfIdf), 1.0);
    assert_eq!(best("\"running\" far", Scorer::TfIdf), 4.0 / 6.0 / 3.0);
    assert_eq!([best("cat", Scorer::DocScore), best("cat", Scorer::Bm25StdNorm)], [1.0, 1.0]);
    // Redis 8 has b = 0.75. The length is 14, and the average is 16 / 3.
    let standard = (1.0f64 + 2.5 / 1.5).ln() * 2.2 / (1.0 + 1.2 * (0.25 + 0.75 * 14.0 * 3.0 / 16.0));
    assert!((best("far", Scorer::Bm25Std) - standard).abs() < 1e-6);
    assert!((best("far", Scorer::Bm25StdTanh) - (standard / 4.0).tanh()).abs() < 1e-6);
    assert!((best("far", Scorer::Bm25) - 2.0 / (1.0 + 1.2 * (0.5 + 8.0 / 3.0))).abs() < 1e-6);

    let results = db.run(Request { scorer: Scorer::TfIdf, explain_scores: true, ..db.request("dogs") });
    let top = results.explain(&db.index, results.hits()[0].id, &Budget::unlimited());
    assert_eq!(top.text, "Final TFIDF : words TFIDF 16.00 * document score 1.00 / norm 6 / slop 1");
    assert_eq!(top.children[0].text, "(Weight 1.00 * total children TFIDF 16.00)");
    assert_eq!(top.children[0].children[1].text, "(TFIDF 4.00 = Weight 1.00 * TF 2 * IDF 2.00)");
}

#[test]
fn documents_supply_score_language_and_payload() {
    let path = |name: &str| Some(name.into());
    let schema = Schema { score_field: path("s"), language_field: path("l"), ..Schema::default() };
    let mut db = Db::with_schema(Schema { payload_field: path("p"), fields: vec![text("t")], ..schema });
    db.set("a", &[("t", "kinder"), ("s", "0.5"), ("p", "a")]);
    db.set("b", &[("t", "kinder"), ("l", "German"), ("p", "b")]);
    assert_eq!(db.ranked(Request { scorer: Scorer::DocScore, ..db.request("*") }), "b a");
    assert_eq!(db.ranked(Request { language: Some(Language::German), ..db.request("kindern") }), "b");
    assert_eq!(db.ranked(Request { scorer: Scorer::Hamming, payload: path("b"), ..db.request("*") }), "b a");
}

#[test]
fn slop_and_order_limit_the_distance_of_words() {
    let mut db = Db::new(vec![text("t")]);
    db.set("a", &[("t", "foo the bar")]);
    db.set("b", &[("t", "foo x bar")]);
    db.set("c", &[("t", "bar foo")]);
    db.put("d", Doc::default().with("t", vec![string("foo"), string("bar")]));
    let find = |slop, in_order| {
        db.ranked(Request { slop, in_order, order: Order::Unordered, ..db.request("foo bar") })
    };
    assert_eq!([find(Some(0), true), find(Some(0), false), find(Some(1), true)], ["a", "a c", "a b"]);
    assert_eq!([find(Some(98), true), find(Some(99), true), find(None, true)], ["a b", "a b d", "a b d"]);
    assert_eq!([db.find("@t:(foo bar)=>{$slop: 0}"), db.find("\"foo foo\"")], ["a c", ""]);
}

#[test]
fn words_expand_to_stems_sounds_and_synonyms() {
    let sounds = text_with("p", TextOptions { phonetic: true, no_stem: true, weight: 1.0 });
    let mut db = Db::new(vec![text("t"), sounds]);
    db.set("a", &[("t", "running boy"), ("p", "John walking")]);
    assert_eq!([db.find("runs"), db.find("jon"), db.find("@p:walks"), db.find("@t:jon")], ["a", "a", "", ""]);
    assert_eq!(db.find("jon=>{$phonetic: false}"), "");
    assert_eq!(db.ranked(Request { verbatim: true, ..db.request("runs") }), "");
    db.index.add_synonyms(b"1", &[b"Boy", b"child"]);
    assert_eq!(db.find("child"), "");
    assert_eq!(db.put("a", db.docs["a"].clone()), Change::Updated);
    assert_eq!(db.find("child"), "a");
    let (all, mut words) =
        (Matcher::Pattern { kind: query::PatternKind::Prefix, text: Vec::new() }, Vec::new());
    let scan =
        db.index.text().dictionary().scan(&all, &mut b"john\0".to_vec(), &Budget::unlimited(), |word| {
            words.push(word.to_vec());
            Ok::<_, ()>(FuzzyMatch::Yes)
        });
    assert_eq!(scan, Ok(Progress::Done));
    assert_eq!(words, [b"running", b"walking"]);
    assert_eq!(
        [0, 1].map(|field| db.index.term_document_count(
            b"boy",
            Some(&[FieldId(field)]),
            &db.index.vocabulary(None),
            &Budget::unlimited()
        )),
        [1, 0]
    );
}

#[test]
fn empty_and_missing_values_need_their_options() {
    let flags = FieldFlags::INDEX_EMPTY | FieldFlags::INDEX_MISSING;
    let mut db = Db::new(vec![Field { flags, ..text("t") }, Field { flags, ..tag("g") }, tag("h")]);
    db.set("a", &[("t", ""), ("g", "x, ")]);
    db.set("b", &[("g", "y")]);
    assert_eq!([db.find("@t:\"\""), db.find("@g:{\"\"}"), db.find("ismissing(@t)")], ["a", "a", "b"]);
    assert_eq!(db.error(db.request("@h:{\"\"}")), ExecError::EmptyNotIndexed);
    assert_eq!([db.find("@g:{$p}"), db.find("@h:{$p}"), db.find("@g:{y} | @h:{$p}")], ["a", "", "b"]);
    assert_eq!(
        db.error(db.request("ismissing(@h)")),
        ExecError::MissingNotIndexed(crate::query::FieldName { name: "h".into(), offset: 10 })
    );
}

#[test]
fn only_sortable_strings_are_sorted_without_case() {
    let sortable = Field { flags: FieldFlags::SORTABLE, ..text("s") };
    let mut db = Db::new(vec![sortable, text("t"), tag("g")]);
    db.set("none", &[]);
    db.set("a", &[("s", "a"), ("t", "a"), ("g", "a")]);
    db.set("B", &[("s", "B"), ("t", "B"), ("g", "B")]);
    let sorted = |field, direction| {
        db.ranked(Request { order: Order::Field { field: FieldId(field), direction }, ..db.request("*") })
    };
    assert_eq!([0, 1, 2].map(|it| sorted(it, Direction::Ascending)), ["a B none", "B a none", "B a none"]);
    assert_eq!(sorted(0, Direction::Descending), "B a none");
}

#[test]
fn keys_and_fields_restrict_matches() {
    let mut db = Db::new(vec![text("t"), text("u")]);
    db.set("a", &[("t", "word")]);
    db.set("b", &[("u", "word")]);
    assert_eq!(db.ranked(Request { in_keys: Some(vec!["b".into(), "x".into()]), ..db.request("word") }), "b");
    assert_eq!(db.ranked(Request { in_fields: Some(vec![FieldId(0)]), ..db.request("word") }), "a");
    let results =
        db.run(Request { key_filter: Some(std::rc::Rc::new(|key| key == b"b")), ..db.request("word") });
    assert_eq!((results.total(), db.keys(&results)), (1, vec!["b".to_owned()]));
}

#[test]
fn shapes_match_by_relation() {
    let mut db = Db::new(vec![Field::new(b"s", FieldKind::GeoShape(CoordinateSystem::Flat))]);
    db.set("point", &[("s", "POINT (2 2)")]);
    db.set("ring", &[("s", "polygon((0 0, 0 9, 9 9, 9 0, 0 0), (4 4, 4 6, 6 6, 6 4, 4 4))")]);
    db.set("far", &[("s", "POINT(3 3)")]);
    db.set("far", &[("s", "POINT(50 50)")]);
    let request =
        |relation: &str, shape: &str| db.request_with(&format!("@s:[{relation} $p]"), shape.as_bytes());
    let square = "POLYGON((1 1, 1 3.5, 3.5 3.5, 3.5 1, 1 1))";
    let found = ["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"].map(|it| db.ranked(request(it, square)));
    assert_eq!(found, ["point", "ring", "point ring", "far"]);
    assert_eq!(db.ranked(request("CONTAINS", "POINT(5 5)")), "");
    let frame = "POLYGON((-1 -1, -1 99, 99 99, 99 -1, -1 -1), (40 40, 40 60, 60 60, 60 40, 40 40))";
    let found = ["WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT"].map(|it| db.ranked(request(it, frame)));
    assert_eq!(found, ["point ring", "", "point ring", "far"]);
    let invalid =
        ["POLYGON((0 0, 2 2, 0 2, 2 0, 0 0))", "POLYGON((0 0))", "POLYGON()", "POINT(nan 1)", "POINT(1"];
    for shape in invalid {
        assert!(matches!(db.error(request("WITHIN", shape)), ExecError::Shape(_)), "{shape}");
    }
}

#[test]
fn polygon_with_ten_thousand_points_is_indexed() {
    let point = |at: u32| {
        let angle = std::f64::consts::TAU * f64::from(at % 10_000) / 10_000.0;
        format!("{} {}", 10.0 * angle.cos(), 10.0 * angle.sin())
    };
    let circle = format!("POLYGON(({}))", Vec::from_iter((0..=10_000).map(point)).join(","));
    for system in [CoordinateSystem::Flat, CoordinateSystem::Spherical] {
        let mut db = Db::new(vec![Field::new(b"s", FieldKind::GeoShape(system))]);
        db.set("circle", &[("s", &circle)]);
        assert_eq!(db.ranked(db.request_with("@s:[CONTAINS $p]", b"POINT(1 1)")), "circle");
        assert_eq!(db.ranked(db.request_with("@s:[CONTAINS $p]", b"POINT(9 9)")), "");
    }
}

/// Points on a small grid often coincide or lie on one line, which is hard for geometric algorithms.
fn random_shape(rng: &mut Rng) -> String {
    let ring_count = 1 + rng.below(4) / 3;
    let mut ring = || {
        let points: Vec<_> =
            (0..1 + rng.below(5)).map(|_| format!("{} {}", rng.below(4), rng.below(4))).collect();
        format!("({})", points.join(","))
    };
    let rings = (0..ring_count).map(|_| ring()).collect::<Vec<_>>().join(",");
    if rings.contains(',') { format!("POLYGON({rings})") } else { format!("POINT{rings}") }
}

#[test]
fn random_shapes_are_rejected_or_contain_themselves() {
    let mut rng = Rng::from_seed(test_seed());
    let mut db = Db::new(vec![Field::new(b"s", FieldKind::GeoShape(CoordinateSystem::Flat))]);
    for round in 0..1_500 {
        let (key, shape) = (round % 5, random_shape(&mut rng));
        if db.index.update(&[b'a' + key as u8], &&Doc::new(&[("s", &shape)]), &Budget::unlimited()).is_ok() {
            let keys = db.ranked(db.request_with("@s:[CONTAINS $p]", shape.as_bytes()));
            assert!(keys.contains(char::from(b'a' + key as u8)), "{shape}");
        }
    }
    assert!((100..1_400).contains(&db.index.failures().count));
    let request = db.request_with(&"@s:[WITHIN $p] ".repeat(4_097), b"POINT(1 1)");
    assert_eq!(db.error(request), ExecError::TooManyCostlyClauses);
}

#[test]
fn all_vector_types_have_equal_distances() {
    for element_type in VectorType::ALL {
        let options =
            VectorOptions::new(VectorAlgorithm::Flat, *element_type, 2, DistanceMetric::InnerProduct);
        let query = match element_type {
            VectorType::Float32 => blob(&[0.0, 2.0]),
            VectorType::Float64 => [0f64, 2.0].map(f64::to_le_bytes).concat(),
            VectorType::Float16 | VectorType::BFloat16 => vec![0, 0, 0, 0x40],
            VectorType::Int8 | VectorType::Uint8 => vec![0, 2],
        };
        let fields = vec![Field::new(b"v", FieldKind::Vector(options))];
        let mut db = Db::with_schema(Schema { key_type: KeyType::Json, fields, ..Schema::default() });
        db.put(
            "a",
            Doc::default().with("v", vec![Value::Array(vec![Value::Number(1.0), Value::Number(3.0)])]),
        );
        let results = db.run(db.request_with("@v:[VECTOR_RANGE 1 $p]=>{$yield_distance_as: d}", &query));
        assert_eq!(results.distance(0, results.hits()[0].id), Some(-5.0));
    }
}

#[test]
fn invalid_value_removes_the_whole_document() {
    let point = Field::new(b"p", FieldKind::Geo);
    let mut db = Db::new(vec![text("t"), numeric("n"), point, vector("v", VectorAlgorithm::Flat, 1)]);
    let cases = [
        ("n", "abc", IndexingError::Number("abc".into())),
        ("p", "1", IndexingError::GeoString),
        ("p", "1 89", IndexingError::GeoCoordinates { longitude: 1.0, latitude: 89.0 }),
        ("v", "12345", IndexingError::BlobSize { actual: 5, expected: 4 }),
    ];
    for (field, value, error) in cases {
        db.set("a", &[("t", "word")]);
        assert_eq!(
            db.index.update(b"a", &&Doc::new(&[("t", "word"), (field, value)]), &Budget::unlimited()),
            Err(error)
        );
        assert_eq!(db.find("word"), "");
    }
    assert_eq!((db.index.failures().count, db.index.field_failures(FieldId(2)).count), (4, 2));
}

#[test]
fn queries_that_do_not_fit_the_schema_fail() {
    let mut db = Db::new(vec![text("t"), vector("v", VectorAlgorithm::Flat, 1)]);
    let error = |query, blob: &[u8]| db.error(db.request_with(query, blob)).to_string();
    assert_eq!(error("@x:{a}", b""), "SEARCH_SYNTAX Unknown field at offset 0 near x");
    assert_eq!(error("@t:[1 2]", b""), "SEARCH_SYNTAX Expected a NUMERIC field at offset 0 near t");
    assert_eq!(
        error("*=>[KNN 1 @v $p AS t]", b"1234"),
        "SEARCH_INDEX_EXISTS Property `t` already exists in schema"
    );
    assert!(error("*=>[KNN 1 @v $p]", b"123").contains("blob size (3)"));
    assert_eq!(db.ranked(Request { dialect: Dialect::V1, ..db.request("@x:{a}") }), "");

    let mut execution = Execution::new(&db.index, db.request("*")).unwrap();
    db.index.clear();
    assert_eq!(execution.step(&db.index, &db, &Budget::with_steps(1)), Err(ExecError::IndexCleared));
}

#[test]
fn filter_of_stop_words_does_not_restrict_knn() {
    let mut db = Db::new(vec![text("t"), vector("v", VectorAlgorithm::Flat, 1)]);
    db.put("a", Doc::new(&[("t", "word")]).with("v", vec![string(blob(&[1.0]))]));
    for filter in ["~@t:(it)", "-@t:(the)", "to | be"] {
        assert_eq!(db.ranked(db.request_with(&format!("({filter})=>[KNN 1 @v $p]"), &blob(&[0.0]))), "a");
        assert_eq!(db.find(filter), "");
    }
    assert_eq!(db.ranked(db.request_with("(@t:\"it\")=>[KNN 1 @v $p]", &blob(&[0.0]))), "");
}
