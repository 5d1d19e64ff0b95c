//! Tests of planning, the pipeline, fusion and the row format. Each call of `Pipeline::poll` gets one unit of
//! work, so that the pipeline pauses as often as possible.

use super::*;
use crate::args::Arguments;
use crate::query::{Dialect, NodeKind, Params, ParseOptions, lossy};
use crate::schema::{Field, FieldKind, Schema};
use aikv_sys::budget::Budget;
use aikv_sys::util::rng::{Rng, test_seed};

const LIMITS: Limits = Limits { max_rows: 1000, max_groups: 100, max_memory_bytes: 1 << 20, seed: 1 };

/// The fields are `g` and `n`. The plan does not depend on their types.
fn schema() -> Schema {
    Schema {
        fields: [b"g", b"n"].map(|name| Field::new(name, FieldKind::Numeric)).into(),
        ..Schema::default()
    }
}

fn document(group: &str, number: Option<f64>) -> [Option<Value>; 2] {
    [Some(Value::string(group)), number.map(Value::Number)]
}

fn documents() -> Vec<[Option<Value>; 2]> {
    vec![document("a", Some(4.0)), document("b", None), document("a", Some(1.5)), document("b,c", Some(2.0))]
}

fn split(command: &str) -> Vec<&[u8]> {
    command.split_whitespace().map(str::as_bytes).collect()
}

fn parse_steps(args: &mut Arguments<'_>) -> Result<Steps, AggregateError> {
    let mut steps = Steps::default();
    while steps.parse_step(args)? {}
    if args.is_done() { Ok(steps) } else { Err(args.unknown("test").into()) }
}

fn show(value: &Value) -> String {
    let join = |items: Vec<String>| items.join(" ");
    match value {
        Value::Array(items) => format!("[{}]", join(items.iter().map(show).collect())),
        Value::Map(entries) => {
            format!(
                "{{{}}}",
                join(entries.iter().map(|it| format!("{}={}", lossy(&it.name), show(&it.value))).collect())
            )
        }
        _ => value.to_text().map_or("null".to_owned(), |text| lossy(&text)),
    }
}

fn read_row(plan: &Plan, mut read: impl FnMut(&Source) -> Option<Value>) -> Row {
    let mut row = Row::new();
    plan.read_row(&mut row, |source, cell| *cell = read(source));
    row
}

/// Returns the total, followed by the rows.
fn run_rows(plan: &Plan, rows: Vec<Row>) -> Result<String, AggregateError> {
    let (mut pipeline, mut source, mut text) =
        (Pipeline::new(plan, &LIMITS)?, rows.into_iter(), String::new());
    loop {
        match pipeline.poll(&mut source, &Budget::with_steps(1))? {
            Output::Row(row) => {
                text.push(';');
                text.extend(
                    plan.cells(&row).iter().map(|it| format!(" {}={}", lossy(it.name), show(it.value))),
                );
            }
            Output::Pending => {}
            Output::Done => return Ok(format!("{}{text}", pipeline.total())),
        }
    }
}

fn run(command: &str, documents: &[[Option<Value>; 2]]) -> Result<String, AggregateError> {
    let plan = Plan::new(&parse_steps(&mut Arguments::new(&split(command)))?, &schema(), &[])?;
    let read = |document: &[Option<Value>; 2], source: &Source| match source {
        Source::Field(field) | Source::SortValue(field) => document[field.0].clone(),
        Source::AllFields => {
            Some(Value::Map([MapEntry { name: b"g".as_slice().into(), value: document[0].clone()? }].into()))
        }
        _ => None,
    };
    run_rows(
        &plan,
        documents.iter().map(|document| read_row(&plan, |source| read(document, source))).collect(),
    )
}

#[track_caller]
fn check(cases: &[(&str, &str)]) {
    for (command, expected) in cases {
        assert_eq!(
            run(command, &documents()).unwrap_or_else(|error| error.to_string()),
            *expected,
            "{command}"
        );
    }
}

#[test]
fn rows_are_loaded_computed_filtered_and_sorted() {
    check(&[
        ("LOAD 3 @g AS x LIMIT 1 2", "4; x=b; x=a"),
        ("LOAD * APPLY upper(@g) AS g LIMIT 0 1", "4; g=A"),
        ("FILTER exists(@n) APPLY @n*2 AS d FILTER @d<5", "2; n=1.5 d=3; n=2 d=4"),
        ("SORTBY 2 @n DESC", "4; n=4; n=2; n=1.5;"),
        ("SORTBY 3 @g DESC @n MAX 3", "4; g=b,c n=2; g=b; g=a n=1.5"),
        ("LIMIT 1 1 SORTBY 1 @n", "4; n=2"),
        ("LIMIT 0 0", "4"),
        (
            "APPLY @n+1 AS x",
            "SEARCH_VALUE_NOT_FOUND Could not find the value for a parameter name, consider using EXISTS if \
             applicable for n",
        ),
    ]);
}

#[test]
fn only_sorting_by_a_key_limits_the_rows_by_default() {
    let input = [(); 12].map(|()| document("a", Some(1.0)));
    let count = |steps| run(steps, &input).unwrap().matches("g=a").count();
    assert_eq!(count("LOAD 1 g SORTBY 0"), 12);
    assert_eq!(count("GROUPBY 0 REDUCE COLLECT 6 FIELDS 1 @g SORTBY 1 @n AS c"), 10);
}

#[test]
fn reducers_skip_missing_values() {
    let reduce = |reducer: &str| run(&format!("GROUPBY 0 REDUCE {reducer} AS r"), &documents()).unwrap();
    let cases = [
        ("COUNT 0", "4"),
        ("COUNT_DISTINCT 1 @g", "3"),
        ("COUNT_DISTINCTISH 1 @n", "3"),
        ("SUM 1 n", "7.5"),
        ("MIN 1 @n", "1.5"),
        ("MAX 1 @n", "4"),
        ("AVG 1 @n", "2.5"),
        ("STDDEV 1 @n", "1.32287565553"),
        ("QUANTILE 2 @n 0.3", "1.5"),
        ("QUANTILE 2 @n 0.34", "2"),
        ("TOLIST 1 @g", "[a b b,c]"),
        ("FIRST_VALUE 1 @n", "4"),
        ("FIRST_VALUE 4 @n BY @g DESC", "2"),
        ("RANDOM_SAMPLE 2 @n 5", "[4 1.5 2]"),
        ("COLLECT 11 FIELDS 2 @g @n SORTBY 2 @n DESC LIMIT 2 2", "[{g=a n=1.5} {g=b}]"),
        ("COLLECT 7 FIELDS 1 @g DISTINCT LIMIT 1 5", "[{g=b} {g=b,c}]"),
    ];
    for (reducer, expected) in cases {
        assert_eq!(reduce(reducer), format!("1; r={expected}"), "{reducer}");
    }
}

#[test]
fn groups_can_be_split_and_grouped_again() {
    check(&[
        ("APPLY split(@g) AS s GROUPBY 1 @s REDUCE COUNT 0 AS c", "3; s=a c=2; s=b c=2; s=c c=1"),
        (
            "GROUPBY 1 @g REDUCE COUNT 0 AS c GROUPBY 1 @c REDUCE TOLIST 1 @g AS l",
            "2; c=2 l=[a]; c=1 l=[b b,c]",
        ),
        ("GROUPBY 1 @n LIMIT 1 1", "4; n=null"),
        ("GROUPBY 0 REDUCE QUANTILE 2 @n 0.5", "1; __generated_aliasquantilen,0.5=2"),
        ("LOAD * GROUPBY 1 @g REDUCE COLLECT 2 FIELDS * AS c LIMIT 0 1", "3; g=a c=[{g=a} {g=a}]"),
        ("LOAD * GROUPBY 0 REDUCE COLLECT 5 FIELDS * LIMIT 0 1 AS c", "1; c=[{g=a}]"),
    ]);
}

#[test]
fn bad_steps_get_the_errors_of_redis() {
    check(&[
        ("SORTBY 1 n", "SEARCH_PARSE_ARGS MISSING ASC or DESC after sort field (n)"),
        ("SORTBY 1 @z", "SEARCH_PROP_NOT_FOUND Property `z` not loaded nor in schema"),
        ("GROUPBY 1 @z", "SEARCH_PROP_NOT_FOUND No such property `z`"),
        ("GROUPBY 2 @g @g", "SEARCH_FIELD_DUP Property `g` specified more than once"),
        ("GROUPBY 1 @g APPLY @n", "SEARCH_PROP_NOT_FOUND Property not loaded nor in pipeline: `n`"),
        ("GROUPBY 1 @g LOAD 1 n", "SEARCH_QUERY_BAD LOAD cannot be applied after projectors or reducers"),
        (
            "GROUPBY x",
            "SEARCH_PARSE_ARGS Bad arguments for GROUPBY: Could not convert argument to expected type",
        ),
        ("GROUPBY 0 REDUCE SUM 0", "SEARCH_PARSE_ARGS Missing arguments for SUM"),
        ("LIMIT -1 1", "SEARCH_PARSE_ARGS LIMIT needs two numeric arguments"),
        ("LIMIT 0 1001", "SEARCH_LIMIT_OVER LIMIT exceeds maximum of 1000"),
    ]);
}

#[test]
fn exceeding_a_limit_is_an_error() {
    let many: Vec<_> = (0..1001).map(|number| document("a", Some(number.into()))).collect();
    assert_eq!(run("GROUPBY 1 @n", &many), Err(AggregateError::TooManyGroups));
    assert_eq!(run("LOAD 1 n", &many), Err(AggregateError::TooManyRows));
    let doubling = "APPLY format('%s%s',@g,@g) AS g ".repeat(60);
    assert_eq!(run(&doubling, &documents()), Err(AggregateError::OutOfMemory));
    let nesting = "GROUPBY 0 REDUCE COLLECT 4 FIELDS 2 @g @g AS g ".repeat(60);
    assert_eq!(run(&nesting, &documents()), Err(AggregateError::OutOfMemory));
}

#[test]
fn large_row_in_many_groups_is_rejected() {
    // All elements of the two arrays are equal, so there is only one group. GROUPBY still processes the row
    // once for each pair of elements. The row is rejected because of that work, not because of the number of
    // groups.
    let input = [document(&"a,".repeat(200), None)];
    let grouping = "APPLY split(@g) AS x APPLY split(@g) AS y GROUPBY 2 @x @y REDUCE COUNT 0 AS c";
    assert_eq!(run(grouping, &input), Err(AggregateError::TooComplex));
    assert_eq!(run(grouping, &[document("a,a,a", None)]), Ok("1; x=a y=a c=9".to_owned()));
}

#[test]
fn sorting_a_window_agrees_with_a_full_stable_sort() {
    let mut rng = Rng::from_seed(test_seed());
    for _ in 0..200 {
        let mut model: Vec<(u64, u64)> = (0..rng.below(30)).map(|id| (id, rng.below(6))).collect();
        let input: Vec<_> = model.iter().map(|(id, n)| document(&id.to_string(), Some(*n as f64))).collect();
        let (offset, count) = (rng.below(10) as usize, rng.below(25) as usize);
        let offset = if count == 0 { 0 } else { offset };
        model.sort_by_key(|(_, number)| std::cmp::Reverse(*number));
        let mut expected = model.len().to_string();
        expected.extend(model.iter().skip(offset).take(count).map(|(id, n)| format!("; g={id} n={n}")));
        assert_eq!(run(&format!("LOAD 1 g SORTBY 2 @n DESC LIMIT {offset} {count}"), &input), Ok(expected));
    }
}

fn fuse(clauses: &str) -> Result<String, AggregateError> {
    let args = split(clauses);
    let mut args = Arguments::new(&args);
    let mut hybrid = Hybrid::parse(&mut args)?;
    hybrid.parse_option(&mut args)?;
    let steps = parse_steps(&mut args)?;
    let plan = Plan::new(&steps, &schema(), &hybrid.properties(&steps))?;
    // The hits are out of order, as they are when several shards supply them.
    let hits = [(Ranking::Text, "b", 1.0), (Ranking::Vector, "c", 0.25), (Ranking::Text, "a", 2.0)];
    let candidates = hits.into_iter().chain([(Ranking::Vector, "b", 0.5)]).map(|(ranking, key, score)| {
        Hybrid::candidate(read_row(&plan, |_| Some(Value::string(key))), ranking, key.as_bytes(), score)
    });
    run_rows(&plan, hybrid.fuse(candidates.collect(), &plan))
}

#[test]
fn rankings_are_fused_by_rank_or_by_score() {
    let cases = [
        (
            "",
            "3; __key=b __score=0.032522474881; __key=a __score=0.016393442623; \
                __key=c __score=0.0161290322581",
        ),
        ("COMBINE RRF 4 WINDOW 1 CONSTANT 1", "2; __key=a __score=0.5; __key=b __score=0.5"),
        (
            "KNN 2 K 1 YIELD_SCORE_AS v COMBINE LINEAR 6 ALPHA 1 BETA 4 YIELD_SCORE_AS s",
            "2; __key=b v=0.5 s=3; __key=a s=2",
        ),
        ("COMBINE LINEAR 4 ALPHA 1 BETA 0 LOAD 1 @g FILTER @__score>1", "1; g=a"),
    ];
    for (clauses, expected) in cases {
        assert_eq!(fuse(&format!("SEARCH x VSIM @v $b {clauses}")).unwrap(), expected, "{clauses}");
    }
}

#[test]
fn hybrid_clauses_become_two_queries() {
    let args = split("SEARCH @g:{x} VSIM @v $b RANGE 4 EPSILON 0.5 RADIUS 2 FILTER 1 @n:[1]");
    let hybrid = Hybrid::parse(&mut Arguments::new(&args)).unwrap();
    let params = Params::from_pairs(&["b", "abcd"]).unwrap();
    let options =
        ParseOptions { dialect: Dialect::V2, params: &params, is_stop_word: &|_| false, max_depth: 9 };
    assert_eq!(hybrid.query(Ranking::Text, &options).unwrap().root.attributes.weight, Some(0.0));
    let query = hybrid.query(Ranking::Vector, &options).unwrap();
    let [range, filter] = query.root.children() else { panic!("{query:?}") };
    let NodeKind::VectorRange(range) = &range.kind else { panic!("{query:?}") };
    assert_eq!((range.radius, range.search.epsilon, &range.search.blob[..]), (2.0, Some(0.5), &b"abcd"[..]));
    assert!(matches!(filter.kind, NodeKind::Numeric { .. }));
}

#[test]
fn rows_survive_encoding_and_damage_never_panics() {
    let map = Value::Map([MapEntry { name: b"k".as_slice().into(), value: Value::Null }].into());
    let array = Value::Array([Value::Number(f64::NAN), Value::string("x")].into());
    let rows = vec![vec![], vec![None, Some(map), Some(array)]];
    let bytes = encode_rows(&rows);
    assert_eq!(decode_rows(&bytes), Some(rows));
    assert_eq!(decode_rows(&bytes[..bytes.len() - 1]), None);
    for position in 0..bytes.len() {
        for byte in [0, 1, 4, 5, 255] {
            let mut damaged = bytes.clone();
            damaged[position] = byte;
            decode_rows(&damaged);
        }
    }
}

#[test]
fn random_arguments_never_panic() {
    let pieces = "LOAD 1 g|LOAD *|APPLY split(@g) AS n|APPLY @n+1|FILTER @n|GROUPBY 1 @g|GROUPBY 0|\
        GROUPBY 2 @n @g|REDUCE TOLIST 1 @n AS n|REDUCE QUANTILE 2 @n 1|REDUCE RANDOM_SAMPLE 2 @g 0|\
        REDUCE COLLECT 2 FIELDS *|REDUCE FIRST_VALUE 3 @g BY|SORTBY 1 @n|MAX 1|LIMIT 9e18 1|LIMIT 1 0|AS g|\
        SORTBY|LOAD|2|9e18|@g|KNN 2 K 1|KNN 1 K|RANGE 0|FILTER 1|COMBINE RRF|COMBINE LINEAR 2 WINDOW 9e18|\
        YIELD_SCORE_AS g";
    let pieces: Vec<&str> = pieces.split('|').collect();
    let mut rng = Rng::from_seed(test_seed());
    let mut successes = 0;
    for _ in 0..10_000 {
        let words: Vec<&str> =
            (0..rng.below(5)).map(|_| pieces[rng.below(pieces.len() as u64) as usize]).collect();
        successes += usize::from(run(&words.join(" "), &documents()).is_ok());
        successes += usize::from(fuse(&format!("SEARCH x VSIM @v $b {}", words.join(" "))).is_ok());
    }
    assert!(successes > 1_000);
}

fn decode_rows(mut bytes: &[u8]) -> Option<Vec<Row>> {
    std::iter::from_fn(|| (!bytes.is_empty()).then(|| decode_row(&mut bytes))).collect()
}
