//! Tests of HIGHLIGHT and SUMMARIZE.

use super::*;
use crate::index::IndexSettings;
use crate::query::{Dialect, Params, ParseOptions, parse};
use crate::schema::TextOptions;
use aikv_sys::util::rng::{Rng, test_seed};

const LONG_TEXT: &str = "one two three four five six seven eight nine ten eleven twelve the running dogs, \
    thirteen fourteen fifteen sixteen seventeen eighteen nineteen twenty alpha beta gamma delta run epsilon \
    zeta eta   theta iota kappa lambda dog.";

fn parse_markup(options: &str) -> Result<Markup, ArgError> {
    let words: Vec<_> = options.split(' ').map(str::as_bytes).collect();
    let (mut args, mut markup) = (Arguments::new(&words), Markup::default());
    while markup.parse_option(&mut args)? {}
    assert!(args.is_done());
    Ok(markup)
}

/// Applies `options` to `text` as the value of the field `t`.
fn try_mark(query: &str, options: &str, text: &str, budget: &Budget) -> Result<String, MarkupError> {
    let fields = [b"t", b"u"].map(|name| Field::new(name, FieldKind::Text(TextOptions::default()))).to_vec();
    let mut index = Index::new(Schema { fields, ..Schema::default() }, IndexSettings::default());
    index.add_synonyms(b"pets", &[b"cat", b"kitty"]);
    let params = Params::default();
    let syntax =
        ParseOptions { dialect: Dialect::V2, params: &params, is_stop_word: &|_| false, max_depth: 9 };
    let query = parse(query.as_bytes(), &syntax).unwrap();
    let markup = parse_markup(options).unwrap();
    markup.validate(index.schema())?;
    let mut text = text.as_bytes().to_vec();
    Highlighter::new(markup, query, Some(Language::English)).apply(&index, b"t", &mut text, budget)?;
    Ok(String::from_utf8(text).expect("characters are never split"))
}

fn mark(query: &str, options: &str, text: &str) -> String {
    try_mark(query, options, text, &Budget::unlimited()).unwrap()
}

#[test]
fn highlight_marks_every_kind_of_match() {
    let cases = [
        ("run", "Running, runs; rung", "[Running], [runs]; rung"),
        ("\"run dog\"", "run dog running", "[run] [dog] running"),
        ("hel* | *ld | *oo* | w'a?c'", "help old book abc no", "[help] [old] [book] [abc] no"),
        ("%helo%", "hello world", "[hello] world"),
        ("cat", "a kitty", "a [kitty]"),
        ("数据", "内存数据库的数量", "内存[数据]库的数量"),
        ("O’Bri* | %l’ecole%", "O’Brien, brie, l’école o", "[O’Brien], brie, [l’école] o"),
        ("iPhone15手机*", "iPhone15手机壳", "[iPhone15手机]壳"),
        ("one | -two | @u:three | @t:four", "one two three four", "[one] two three [four]"),
    ];
    for (query, text, expected) in cases {
        assert_eq!(mark(query, "HIGHLIGHT TAGS [ ]", text), expected);
    }
    assert_eq!(mark("one", "HIGHLIGHT", "one"), "<b>one</b>");
    assert_eq!(mark("one", "HIGHLIGHT FIELDS 1 u", "one"), "one");
}

/// The expected texts are the replies of RediSearch 2.10.
#[test]
fn summaries_have_the_extent_that_redis_gives_them() {
    let cases = [
        (
            "SUMMARIZE",
            "three four five six seven eight nine ten eleven twelve the running dogs, thirteen fourteen \
             fifteen sixteen seventeen eighteen... twenty alpha beta gamma delta run epsilon zeta eta theta \
             iota kappa lambda dog.... ",
        ),
        (
            "SUMMARIZE LEN 4 HIGHLIGHT TAGS [ ]",
            "twelve the [running] [dogs], thirteen... [run] epsilon zeta eta theta iota kappa \
             lambda [dog]... ",
        ),
        (
            "SUMMARIZE LEN 2 SEPARATOR |",
            "the running dogs,|run epsilon zeta eta theta iota kappa lambda dog|",
        ),
        ("SUMMARIZE FRAGS 0", ""),
    ];
    for (options, expected) in cases {
        assert_eq!(mark("run dog", options, LONG_TEXT), expected);
    }
    let start = "one two three four five six seven eight nine ten eleven";
    assert_eq!(mark("absent", "SUMMARIZE LEN 3", LONG_TEXT), start);
}

#[test]
fn summary_prefers_fragments_with_more_distinct_words() {
    assert_eq!(mark("one | zeta | iota", "SUMMARIZE FRAGS 1 LEN 0", LONG_TEXT), "zeta eta theta iota... ");
}

#[test]
fn invalid_or_expensive_markup_is_rejected() {
    let error = |options, budget| try_mark("one", options, LONG_TEXT, &budget).unwrap_err();
    assert_eq!(
        parse_markup("HIGHLIGHT FIELDS 2 t").unwrap_err().to_string(),
        "SEARCH_PARSE_ARGS Bad arguments for HIGHLIGHT"
    );
    assert_eq!(
        parse_markup("HIGHLIGHT TAGS a").unwrap_err().to_string(),
        "SEARCH_PARSE_ARGS Bad arguments for HIGHLIGHT"
    );
    assert_eq!(
        parse_markup("SUMMARIZE LEN -1").unwrap_err().to_string(),
        "SEARCH_PARSE_ARGS Bad arguments for SUMMARIZE"
    );
    assert_eq!(error("SUMMARIZE FIELDS 1 x", Budget::unlimited()), MarkupError::UnknownField("x".to_owned()));
    assert_eq!(error("HIGHLIGHT", Budget::with_quota(usize::MAX, 6)), MarkupError::TooExpensive);
    assert_eq!(error("HIGHLIGHT", Budget::with_steps(100)), MarkupError::TooExpensive);
    let huge_tags = format!("HIGHLIGHT TAGS {} x", "x".repeat(50_000));
    assert!(try_mark("one", "HIGHLIGHT", LONG_TEXT, &Budget::with_steps(10_000)).is_ok());
    assert_eq!(error(&huge_tags, Budget::with_steps(10_000)), MarkupError::TooExpensive);
}

#[test]
fn random_text_stays_valid_and_highlighting_only_adds_tags() {
    const PARTS: [&str; 11] =
        ["dog", "dogs", " ", " ", ",", "\\", "数", "据", "é", "，", "b c d e f g h i j "];
    let seed = test_seed();
    println!("seed {seed}");
    let mut rng = Rng::from_seed(seed);
    for _ in 0..300 {
        let text: String =
            (0..rng.below(30)).map(|_| PARTS[rng.below(PARTS.len() as u64) as usize]).collect();
        assert_eq!(mark("dog | 数据", "HIGHLIGHT TAGS [ ]", &text).replace(['[', ']'], ""), text);
        mark("dog | 数据", &format!("SUMMARIZE LEN {} FRAGS {}", rng.below(30), rng.below(4)), &text);
    }
}
