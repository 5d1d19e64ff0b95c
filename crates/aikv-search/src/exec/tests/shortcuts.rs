//! The suffix index and the early end of a query must change the work, and never the hits.

use std::rc::Rc;

use aikv_sys::util::rng::{Rng, test_seed};

use super::*;

const KEYS: u64 = 3_000;
const CUTOFF_MS: i64 = 10;
const NUMBER_FIELD: FieldId = FieldId(2);

fn word(rng: &mut Rng, max_len: u64) -> String {
    (0..2 + rng.below(max_len - 1)).map(|_| ['b', 'c', 'd', 'f', 'g', 'é'][rng.below(6) as usize]).collect()
}

fn steps(db: &Db, request: Request) -> usize {
    let work = Budget::with_steps(usize::MAX / 2);
    assert_eq!(Execution::new(&db.index, request).unwrap().step(&db.index, db, &work), Ok(Progress::Done));
    work.spent_steps()
}

/// Runs a query in small steps, and calls `write` between the first of them.
fn run_under_writes(db: &mut Db, request: Request, mut write: impl FnMut(&mut Db)) -> Results {
    let (mut execution, view) = (Execution::new(&db.index, request).unwrap(), db.docs.clone());
    let mut writes = 0..10;
    while execution.step(&db.index, &view, &Budget::with_steps(20)).unwrap() == Progress::Pending {
        if writes.next().is_some() {
            write(db);
        }
    }
    execution.finish()
}

#[test]
fn suffix_index_finds_what_a_scan_finds() {
    let mut rng = Rng::from_seed(test_seed());
    let with_trie = |field| Field { flags: FieldFlags::WITH_SUFFIX_TRIE, ..field };
    let mut db = Db::new(vec![with_trie(text("t")), with_trie(tag("g")), text("plain_t"), tag("plain_g")]);
    let write = |db: &mut Db, rng: &mut Rng| {
        let (key, max_len) = (rng.below(KEYS), if rng.below(200) == 0 { 400 } else { 7 });
        let value = word(rng, max_len);
        db.set(key, &["t", "g", "plain_t", "plain_g"].map(|name| (name, value.as_str())));
        let _ = db.index.maintain(&Budget::with_steps(500));
    };
    for _ in 0..2 * KEYS {
        write(&mut db, &mut rng);
    }
    for _ in 0..10 {
        let (a, b) = (word(&mut rng, 4), word(&mut rng, 3));
        for pattern in [format!("*{a}"), format!("*{a}*"), format!("w'*{a}?{b}'"), format!("w'?{a}*{b}*'")] {
            for clause in [format!("t:{pattern}"), format!("g:{{{pattern}}}")] {
                let request = |text: String| Request {
                    limit: usize::MAX,
                    order: Order::Unordered,
                    ..db.request(&text)
                };
                let (scan, lookup) = (request(format!("@plain_{clause}")), request(format!("@{clause}")));
                let expected = db.run(scan).hits().to_vec();
                let results = run_under_writes(&mut db, lookup, |db| write(db, &mut rng));
                assert_eq!(results.hits(), expected, "{clause}");
            }
        }
    }
    for clause in ["t:*bcdf", "g:{*bcdfg*}"] {
        let [lookup, scan] = ["", "plain_"].map(|name| steps(&db, db.request(&format!("@{name}{clause}"))));
        assert!(lookup * 2 < scan, "{clause}: {lookup} and {scan} steps");
    }
    db.set("other", &[("plain_t", "xylophone")]);
    assert_eq!(db.find("*phone"), "other");

    for key in db.docs.clone().into_keys() {
        db.delete(key);
    }
    db.maintain();
    assert_eq!(db.index.stats().text_bytes, 0);
}

#[test]
fn suffixes_of_a_large_document_are_listed_and_freed_in_slices() {
    let value = Vec::from_iter((0..400).map(|n| format!("{}n{n}end", "x".repeat(100)))).join(",");
    let slices = |db: &mut Db| {
        (0..).take_while(|_| db.index.maintain(&Budget::with_steps(50_000)) == Progress::Pending).count()
    };
    for (field, query) in [(text("f"), "@f:*n399end"), (tag("f"), "@f:{*n399end}")] {
        let mut db = Db::new(vec![Field { flags: FieldFlags::WITH_SUFFIX_TRIE, ..field }]);
        db.set("large", &[("f", &value)]);
        assert_eq!(db.find(query), "large");
        assert!(slices(&mut db) > 10, "{query}");
        assert_eq!(db.find(query), "large");

        // The strings return before their numbers are freed.
        db.delete("large");
        assert_eq!(db.find(query), "");
        db.set("again", &[("f", &value)]);
        db.maintain();
        assert_eq!(db.find(query), "again");

        db.delete("again");
        assert!(slices(&mut db) > 10, "{query}");
        assert_eq!(db.index.stats().text_bytes, 0);
    }
}

fn write_product(db: &mut Db, rng: &mut Rng) {
    let (color, price) = (format!("c{}", rng.below(30).isqrt()), rng.below(2_000).to_string());
    let mut doc = Doc::new(&[("t", &color), ("g", &color), ("m", &rng.below(100).to_string())]);
    if rng.below(20) > 0 {
        doc = doc.with("n", vec![string(price)]);
    }
    db.put(rng.below(KEYS), Doc { expire_ms: (rng.below(4) == 0).then(|| rng.below(20) as i64), ..doc });
}

#[test]
fn early_end_keeps_the_hits() {
    let mut rng = Rng::from_seed(test_seed());
    let mut db = Db::new(vec![text("t"), tag("g"), numeric("n"), numeric("m")]);
    for _ in 0..2 * KEYS {
        write_product(&mut db, &mut rng);
    }
    let by_number = |direction| Order::Field { field: NUMBER_FIELD, direction };
    let orders = [Order::Unordered, by_number(Direction::Ascending), by_number(Direction::Descending)];
    let queries =
        ["*", "@g:{c4}", "c5 @n:[500 1500]", "@m:[0 9]", "@n:[(7 9]", "@n:[9 7]", "-c3", "@n:[0 9] | c2"];
    for (order, text) in orders.iter().flat_map(|order| queries.map(|text| (order, text))) {
        for counting in [Counting::All, Counting::UntilLimit] {
            let filter: KeyFilter = Rc::new(|key| key.ends_with(b"7"));
            let key_filter = (rng.below(2) == 0).then_some(filter);
            let request =
                Request { order: order.clone(), key_filter, expiry_cutoff_ms: CUTOFF_MS, ..db.request(text) };
            let all = db.run(Request { limit: usize::MAX, ..request.clone() }).hits().to_vec();
            let limit = 1 + rng.below(12) as usize;
            let request = Request { limit, counting, ..request };
            let results = run_under_writes(&mut db, request, |db| write_product(db, &mut rng));
            assert_eq!(results.hits(), &all[..limit.min(all.len())], "{text} {order:?} {counting:?}");
            assert!(counting == Counting::UntilLimit || results.total() == all.len() as u64);
        }
    }
    let request = Request { order: by_number(Direction::Ascending), ..db.request("@n:[500 1900]") };
    let early = steps(&db, Request { counting: Counting::UntilLimit, ..request.clone() });
    assert!(early * 2 < steps(&db, request));
}

#[test]
fn document_with_several_numbers_is_sorted_by_its_first() {
    let mut db =
        Db::with_schema(Schema { key_type: KeyType::Json, fields: vec![numeric("n")], ..Schema::default() });
    for key in 0..500 {
        db.put(key, Doc::default().with("n", vec![Value::Number(key.into())]));
    }
    db.put("list", Doc::default().with("n", [-1.0, 900.0].map(Value::Number).into()));
    let order = Order::Field { field: FieldId(0), direction: Direction::Ascending };
    let request = Request { order, limit: 2, counting: Counting::UntilLimit, ..db.request("@n:[100 1000]") };
    assert_eq!(db.ranked(request), "list 100");
}
