//! Tests of the query parser. The expected trees are written in the format of FT.EXPLAIN, on one line.

use super::*;
use aikv_sys::util::rng::{Rng, test_seed};

struct Verbatim;

impl Expander for Verbatim {
    fn expand(&self, _: &str, _: Option<&[&str]>, _: &Attributes) -> Vec<String> {
        Vec::new()
    }
}

fn parse_in(dialect: Dialect, text: impl AsRef<[u8]>) -> Result<Query, ParseError> {
    let params = Params::from_pairs(&["b", "aaaabbbb", "k", "3", "w", "He-llo", "p", "POINT(1 1)"]).unwrap();
    let is_stop_word = &|word: &str| ["the", "and"].contains(&word);
    parse(text.as_ref(), &ParseOptions { dialect, params: &params, is_stop_word, max_depth: usize::MAX })
}

#[track_caller]
fn check(dialect: Dialect, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let actual = parse_in(dialect, text)
            .map_or_else(|e| e.to_string(), |query| explain(&query, &Verbatim).unwrap());
        let actual = actual.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(actual.replace("INTERSECT ", "&").replace("UNION ", "|"), *expected, "{text}");
    }
}

#[test]
fn dialect_1_binds_prefix_operators_loosely() {
    let cases = [
        ("aa bb|cc dd", "|{ &{ aa bb } &{ cc dd } }"),
        ("-aa bb|cc dd", "NOT{ |{ &{ aa bb } &{ cc dd } } }"),
        ("(aa) (bb)|(cc) (dd)", "&{ aa |{ bb cc } dd }"),
        ("-aa -bb", "&{ NOT{ aa } NOT{ bb } }"),
        ("-aa \"cc dd\" ee", "&{ NOT{ aa } EXACT { cc dd } ee }"),
        ("~aa -bb ee", "OPTIONAL{ &{ aa NOT{ &{ bb ee } } } }"),
        ("aa|-bb cc", "|{ aa NOT{ &{ bb cc } } }"),
        ("@t:aa bb|cc", "@t:|{ @t:&{ @t:aa @t:bb } @t:cc }"),
        ("@t:aa (bb)", "&{ @t:aa bb }"),
        ("@t:aa|@u:bb", "@t:|{ @t:aa @NULL:bb }"),
        ("-(@g:{x})(@h:{y})", "NOT{ &{ TAG:@g { x } TAG:@h { y } } }"),
        ("aa bb=>{$weight:2}", "&{ aa bb } => { $weight: 2; }"),
    ];
    check(Dialect::V1, &cases);
}

#[test]
fn dialect_1_rejects_the_newer_syntax() {
    let cases = [
        ("$w", "SEARCH_SYNTAX Syntax error at offset 0 near w"),
        ("(*)", "SEARCH_SYNTAX Syntax error at offset 1 near"),
        ("@n:[1]", "SEARCH_SYNTAX Syntax error at offset 5 near 1"),
        ("@n>1", "SEARCH_SYNTAX Syntax error at offset 3 near 1"),
        ("*=>[KNN 3 @v $b]", "SEARCH_SYNTAX Syntax error at offset 1 near >["),
        ("ismissing(@g)", "SEARCH_SYNTAX Syntax error at offset 12 near g"),
    ];
    check(Dialect::V1, &cases);
}

#[test]
fn dialect_2_binds_prefix_operators_tightly() {
    let cases = [
        ("-aa bb|cc dd", "|{ &{ NOT{ aa } bb } &{ cc dd } }"),
        ("(aa) (bb)|(cc) (dd)", "|{ &{ aa bb } &{ cc dd } }"),
        ("~aa|bb", "|{ OPTIONAL{ aa } bb }"),
        ("@t:-aa bb", "&{ @t:NOT{ @t:aa } bb }"),
        ("@t|u:aa|@u:bb", "|{ @t|u:aa @u:bb }"),
        ("aa bb=>{$weight:2}", "&{ aa bb => {$weight: 2;} }"),
        ("(@t:(aa bb))=>{$slop:1;}", "@t:&{ @t:aa @t:bb } => { $slop: 1; $inorder: false; }"),
        ("@t:(@u:aa)", "SEARCH_SYNTAX Syntax error at offset 4 near u"),
        ("((*))", "<WILDCARD>"),
        ("aa *", "SEARCH_SYNTAX Syntax error at offset 3 near aa"),
        ("(aa", "SEARCH_SYNTAX Syntax error at offset 1 near aa"),
    ];
    check(Dialect::V2, &cases);
}

#[test]
fn words_are_unescaped_and_stop_words_dropped() {
    let cases = [
        ("aa.bb,CC", "&{ aa bb cc }"),
        ("aa，bb", "&{ aa bb }"),
        (r"aa\.Bb aa-bb", "&{ aa.bb aa NOT{ bb } }"),
        (r#""aa\.bb the cc-dd""#, "EXACT { aa.bb cc dd }"),
        ("aa AND -the", "aa"),
        ("the", "<empty>"),
        ("", "<empty>"),
        ("@t:''", "@t:\"\""),
        ("-12 1.5 12ab", "&{ -12 1.5 12ab }"),
        ("Aa* *bb *cc* w'd?\\*'", "&{ PREFIX{aa*} SUFFIX{*bb} INFIX{*cc*} WILDCARD{d?\\*} }"),
        (r#""a-"* *'-b' *"c.d"* w"e?""#, "&{ PREFIX{a-*} SUFFIX{*-b} INFIX{*c.d*} WILDCARD{e?} }"),
        ("$w $w* %%$w%%", "&{ he-llo PREFIX{he-llo*} FUZZY{he-llo} }"),
        ("%%%%aa%%%%", "SEARCH_SYNTAX Syntax error at offset 3 near"),
        ("$zz", "SEARCH_PARAM_NOT_FOUND Parameter not found `zz`"),
        ("aa=>{$foo:2}", "SEARCH_OPTION_INVALID Invalid attribute foo"),
        ("aa=>{$weight:x}", "SEARCH_SYNTAX Invalid value (x) for `weight`"),
    ];
    check(Dialect::V2, &cases);
}

#[test]
fn field_clauses_are_parsed_and_validated() {
    let cases = [
        (r#"@g:{A\-b | the  c | "x-y" | $w | ab*}"#, "TAG:@g { A-b the c x-y He-llo PREFIX{ab*} }"),
        ("@g:{a-b}", "SEARCH_SYNTAX Syntax error at offset 5 near a"),
        ("@g:{}", "SEARCH_SYNTAX Syntax error at offset 4 near g"),
        ("@n:[(-1e-1 +inf]", "NUMERIC {-0.100000 < @n <= inf}"),
        ("@n:[-inf,(.5]", "NUMERIC {-inf <= @n < 0.500000}"),
        ("@n:[-$k]", "NUMERIC {-3.000000 <= @n <= -3.000000}"),
        ("@n != 1", "NOT{ NUMERIC {1.000000 <= @n <= 1.000000} }"),
        ("@n>$k", "NUMERIC {3.000000 < @n <= inf}"),
        ("@n:[$w 1]", "SEARCH_PARSE_ARGS Bad lower range: He-llo"),
        ("@l:[1 2 3 KM]", "GEO l:{1.000000,2.000000 --> 3.000000 km}"),
        ("@l:[1 200 3 km]", "SEARCH_SYNTAX Invalid GeoFilter lat/lon"),
        ("@l:[1 2 3 xx]", "SEARCH_SYNTAX Invalid GeoFilter unit"),
        ("@s:[within $p]", "GEOSHAPE{2 POINT(1 1)}"),
        ("-ismissing(@g)", "NOT{ ISMISSING{g} }"),
    ];
    check(Dialect::V2, &cases);
}

#[test]
fn vector_clauses_keep_their_options() {
    let text = "(@v:[VECTOR_RANGE .5 $b]=>{$yield_distance_as: r})=>[knn $k @v $b EF_RUNTIME 7]";
    let query = parse_in(Dialect::V2, text).unwrap();
    assert_eq!(query.distance_names(), ["__v_score", "r"]);
    let knn = query.knn.unwrap();
    assert_eq!((knn.k, knn.search.ef_runtime, knn.search.blob), (3, Some(7), b"aaaabbbb".to_vec()));

    let error = |text: &str| parse_in(Dialect::V2, text).unwrap_err();
    let option_error = |options: &str| error(&format!("*=>[KNN 1 @v $b {options}]"));
    assert_eq!(option_error("FOO 1"), ParseError::VectorOption(VectorOptionError::Unknown));
    assert_eq!(option_error("EF_RUNTIME 0"), ParseError::VectorOption(VectorOptionError::Value));
    assert_eq!(option_error("BATCH_SIZE 1"), ParseError::VectorOption(VectorOptionError::NotHybrid));
    assert_eq!(option_error("AS a AS b"), ParseError::DuplicateDistanceAlias("a".into(), "b".into()));
    assert_eq!(error("*=>[KNN -1 @v $b]").to_string(), "SEARCH_SYNTAX Syntax error at offset 8 near -1");
    assert_eq!(error("@v:[VECTOR_RANGE -1 $b]"), ParseError::NegativeRadius("-1".into()));
}

#[test]
fn deep_nesting_is_rejected_without_exhausting_the_stack() {
    let test = || {
        for dialect in [Dialect::V1, Dialect::V2] {
            for opening in ["(", "-", "~", "-(aa|"] {
                assert_eq!(parse_in(dialect, opening.repeat(10_000)), Err(ParseError::TooDeep), "{opening}");
            }
            assert!(parse_in(dialect, "-aa ".repeat(10_000)).is_ok());
        }
        assert_eq!(parse_in(Dialect::V1, "@t:".repeat(10_000)), Err(ParseError::TooDeep));
    };
    // Half the stack of the main thread, which runs the queries of a server.
    std::thread::Builder::new().stack_size(4 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn random_queries_never_panic() {
    let pieces = "aa the 1 -1.5 1e .5 inf ( ) ( ) { } [ ] | - ~ : ; % * \" ' w' \\ $ $b $k @ @t: \
                  @n @g:{ @n:[ => =>{ \
                  =>[KNN $weight: $slop: VECTOR_RANGE within ismissing( km AS == < é ，";
    let pieces: Vec<&str> = pieces.split(' ').collect();
    let mut rng = Rng::from_seed(test_seed());
    let mut accepted = 0;
    for _ in 0..20_000 {
        let mut text = Vec::new();
        for _ in 0..rng.below(10) {
            text.extend(pieces[rng.below(pieces.len() as u64) as usize].bytes());
            match rng.below(16) {
                0 => text.push(rng.next_u64() as u8),
                1..8 => text.push(b' '),
                _ => {}
            }
        }
        for query in [Dialect::V1, Dialect::V2].into_iter().flat_map(|dialect| parse_in(dialect, &text)) {
            assert!(explain(&query, &Verbatim).unwrap().ends_with('\n'));
            accepted += 1;
        }
    }
    assert!(accepted > 1_000);
}
