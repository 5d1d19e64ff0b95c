//! The shortcuts that make queries fast, and the limits for work that cannot be interrupted.

use aikv_sys::util::rng::{Rng, test_seed};

use super::*;
use crate::analysis::{FuzzyMatch, FuzzyMatcher};

fn pause_limit(max_pause_work: usize) -> Limits {
    Limits { max_pause_work, ..Limits::default() }
}

fn finish_in_steps(db: &Db, mut execution: Execution, step_work: usize) -> Result<Results, ExecError> {
    while execution.step(&db.index, db, &Budget::with_steps(step_work))? == Progress::Pending {}
    Ok(execution.finish())
}

#[test]
fn best_hits_do_not_depend_on_batches_or_on_the_limit() {
    let mut rng = Rng::from_seed(test_seed());
    let mut db = Db::new(vec![text("t"), tag("g"), numeric("n")]);
    for key in 0..700 {
        // The words differ in frequency, so that the queries combine sparse sets with dense ones.
        let words: Vec<_> =
            (0..=rng.below(6)).map(|_| format!("w{}", rng.below(1 << 12).trailing_zeros())).collect();
        let (tag, number) = (rng.below(3).to_string(), rng.below(9).to_string());
        db.set(key, &[("t", &words.join(" ")), ("g", &tag), ("n", &number)]);
    }
    let descending = Order::Field { field: FieldId(2), direction: Direction::Descending };
    for query in ["w0|w2|w6", "w5 (w0|w1)", "w0 ~w3 @g:{1|2}"] {
        for (scorer, order) in [
            (Scorer::Bm25Std, Order::Score),
            (Scorer::TfIdf, Order::Score),
            (Scorer::DisMax, descending.clone()),
        ] {
            let request = |limit| Request {
                scorer,
                limit,
                order: order.clone(),
                with_scores: true,
                ..db.request(query)
            };
            let one_by_one =
                finish_in_steps(&db, Execution::new(&db.index, request(700)).unwrap(), 1).unwrap();
            assert_eq!(db.run(request(700)).hits(), one_by_one.hits(), "{query} {scorer:?}");
            assert!(one_by_one.hits().starts_with(db.run(request(5)).hits()), "{query} {scorer:?}");
        }
    }
}

#[test]
fn fuzzy_search_skips_no_word_within_the_distance() {
    let mut rng = Rng::from_seed(test_seed());
    let mut word =
        || -> String { (0..=rng.below(5)).map(|_| ['x', 'y', 'z', 'é'][rng.below(4) as usize]).collect() };
    let mut db = Db::new(vec![text("t")]);
    for word in (0..300).map(|_| word()) {
        db.set(&word, &[("t", &word)]);
    }
    for distance in [1, 2, 3].repeat(10) {
        let (word, marks) = (word(), "%".repeat(distance));
        let expected = db.docs.keys().filter(|key| {
            FuzzyMatcher::new(word.as_bytes(), distance).check(key.as_bytes()) == FuzzyMatch::Yes
        });
        let total = db.run(db.request(&format!("{marks}{word}{marks}"))).total();
        assert_eq!(total, expected.count() as u64, "{marks}{word}");
    }
}

#[test]
fn query_fails_if_planning_or_one_document_needs_too_much_work() {
    let mut db = Db::new(vec![text("t")]);
    db.set("a", &[("t", &"word ".repeat(1_000))]);
    let request = |query: &str, scorer| Request { scorer, limits: pause_limit(100_000), ..db.request(query) };
    let (many, several) = (["absent"; 1_000].join("|"), ["word"; 50].join("|"));
    assert_eq!(db.error(request(&many, Scorer::Bm25Std)), ExecError::TooMuchWork);
    assert_eq!(db.ranked(request(&several, Scorer::Bm25Std)), "a");
    assert_eq!(db.error(request(&several, Scorer::TfIdf)), ExecError::TooMuchWork);
    let phrase = |len| format!("\"{}\"", "word ".repeat(len));
    assert_eq!(db.ranked(request(&phrase(5), Scorer::Bm25Std)), "a");
    assert_eq!(db.error(request(&phrase(20), Scorer::Bm25Std)), ExecError::TooMuchWork);
}

#[test]
fn writes_during_a_query_add_no_work_that_cannot_pause() {
    let mut db = Db::new(vec![numeric("n")]);
    for key in 0..500 {
        db.set(key, &[("n", &key.to_string())]);
    }
    let order = Order::Field { field: FieldId(0), direction: Direction::Descending };
    let request = Request { order, limit: 500, limits: pause_limit(400), ..db.request("*") };
    let execution = Execution::new(&db.index, request).unwrap();
    for key in 0..400 {
        db.set(key, &[("n", "1000")]);
    }
    let results = finish_in_steps(&db, execution, 100).unwrap();
    assert!(db.keys(&results).into_iter().eq((0..500).rev().map(|key| key.to_string())));
}
