//! Tests of expressions. In every test, `@t` is `Hello`, `@n` is 1.5 and other properties have no value.

use super::*;
use aikv_sys::util::rng::{Rng, test_seed};

fn evaluate(text: &str) -> Result<Value, ExprError> {
    let expr = Expr::parse(text.as_bytes())?;
    let lookup = |position: usize| match expr.properties()[position].as_str() {
        "t" => Some(Value::string("Hello")),
        "n" => Some(Value::Number(1.5)),
        _ => None,
    };
    let (result, values) = (
        expr.evaluate(&lookup, &Budget::unlimited()),
        Vec::from_iter((0..expr.properties().len()).map(lookup)),
    );
    if let Some(number) = expr.calculate(&|position| values[position].as_ref(), &Budget::unlimited()) {
        assert_eq!(result, Ok(Value::Number(number)), "the shortcut for {text}");
    }
    result
}

#[test]
fn shortcut_for_numbers_agrees_with_the_evaluation() {
    let operands =
        ["0", "-0", "@n", "-2", "(0/0)", "(1/0)", "log(@n)", "day(@n)", "day(-1)", "@t", "@missing"];
    for operator in ["||", "&&", "==", "!=", "<", "<=", ">", ">=", "+", "-", "*", "/", "%", "^"] {
        for (left, right) in operands.iter().flat_map(|left| operands.map(|right| (left, right))) {
            let result = evaluate(&format!("{left} {operator} {right}"));
            assert!(!matches!(result, Err(ExprError::Syntax { .. })), "{left} {operator} {right}");
        }
    }
    check(&[
        ("0/0 != 0/0", "1"),
        ("0/0 <= 1", "0"),
        ("@t != 1", "1"),
        ("'a' < 'b'", "1"),
        ("'a' >= 'b'", "0"),
    ]);
}

#[track_caller]
fn check(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let actual = match evaluate(text) {
            Ok(value) => value.to_text().map_or(format!("{value:?}"), |text| crate::query::lossy(&text)),
            Err(error) => error.to_string(),
        };
        assert_eq!(actual, *expected, "{text}");
    }
}

#[test]
fn operators_have_the_conventional_precedence() {
    check(&[
        ("1+2*3^2", "19"),
        ("2^3^2", "512"),
        ("1-2-3", "-4"),
        ("8/2*2 % 5", "3"),
        ("-@n*2 - -1", "-2"),
        ("1 || 0 && 0", "1"),
        ("!0==2 && 1<2", "1"),
        ("1 || @missing", "1"),
        ("0 && @missing", "0"),
        ("1+", "SEARCH_EXPR Syntax error at offset 1 near '1'"),
        ("foo", "SEARCH_EXPR Unknown symbol 'foo'"),
    ]);
}

#[test]
fn comparisons_convert_strings_only_next_to_numbers() {
    check(&[
        ("'10'<'9'", "1"),
        ("'10'<9", "0"),
        ("@n==\"1.50\"", "1"),
        ("'a'!=1", "1"),
        ("'a'<1", "SEARCH_NUMERIC_VALUE_INVALID Error converting string 'a' to number"),
        ("NULL<1 && NULL==NULL", "1"),
        ("'a'+1", "SEARCH_NUMERIC_VALUE_INVALID Invalid numeric value"),
        (
            "@no==1",
            "SEARCH_VALUE_NOT_FOUND Could not find the value for a parameter name, consider using EXISTS if \
             applicable for no",
        ),
        ("case(exists(@no), @no, 7)", "7"),
    ]);
}

#[test]
fn numbers_have_twelve_significant_digits() {
    check(&[
        ("1/3", "0.333333333333"),
        ("1/61", "0.016393442623"),
        ("1e20", "1e+20"),
        ("1e15+0.5", "1e+15"),
        ("0.00001234", "1.234e-05"),
        ("123456789012345678", "123456789012345680"),
        ("99999999999.99999", "100000000000"),
        ("log(0)", "-inf"),
        ("log('a')", "nan"),
    ]);
}

#[test]
fn numbers_are_rounded_like_their_exact_decimal_expansion() {
    let mut rng = Rng::from_seed(test_seed());
    for _ in 0..20_000 {
        // The first 13 digits often end in a half, or round up to the next power of ten.
        let digits =
            [rng.below(10u64.pow(13)), rng.below(10u64.pow(12)) * 10 + 5, 10u64.pow(13) - rng.below(20)];
        let magnitude = digits[rng.below(3) as usize] as f64 / 10f64.powi(1 + rng.below(19) as i32);
        let number = if rng.below(2) == 0 { magnitude } else { -magnitude };
        let (text, expected) = (crate::aggregate::format_number(number), format!("{number:.11e}"));
        assert_eq!(text.parse::<f64>(), expected.parse(), "{number}");
        assert!(text.contains('e') || !text.contains('.') || !text.ends_with(['0', '.']), "{text}");
    }
}

#[test]
fn string_and_geo_functions_match_redis() {
    check(&[
        ("UPPER(@t)", "HELLO"),
        ("upper(1)", "Null"),
        ("upper()", "SEARCH_EXPR Function 'upper' expects 1 arguments, but got 0"),
        ("format('%s %s %s %%', substr(@t,-3,-1), substr(@t,1,2), substr(@t,9,1))", "ll el  %"),
        ("format('%s')", "SEARCH_PARSE_ARGS Not enough arguments for format"),
        ("contains('aaa','aa') + contains('abc','') + startswith(@t,'He') + strlen(@t)", "12"),
        ("split('a, b,,c ') == split('a-b-c', '-')", "1"),
        ("to_number('x')", "SEARCH_PARSE_ARGS to_number: cannot convert string 'x'"),
        ("geodistance('1,2', 3, 4)", "314371.93"),
        ("geodistance('x', 3, 4)", "SEARCH_PARSE_ARGS Invalid geo string"),
    ]);
}

#[test]
fn time_functions_use_utc() {
    check(&[
        ("timefmt(1700000000)", "2023-11-14T22:13:20Z"),
        ("timefmt(1700000000, '%j %D %I%p %U %V %c')", "318 11/14/23 10PM 46 46 Tue Nov 14 22:13:20 2023"),
        ("timefmt(1609459200, '%G-W%V-%u')", "2020-W53-5"),
        ("parsetime('2023-11-14 22:13', '%F %R')", "1699999980"),
        ("parsetime('14 nov 23 11:13 PM +01:00', '%d %b %y %I:%M %p %z')", "1699999980"),
        ("parsetime('x', '%Y')", "Null"),
        ("month(1700000000)", "1698796800"),
        ("hour(1700000000)", "1699999200"),
        ("dayofyear(1700000000) * 100 + monthofyear(1700000000)", "31710"),
        ("day(-1)", "Null"),
    ]);
}

#[test]
fn depth_is_limited_but_length_needs_no_stack() {
    for opening in ["(", "!", "-", "2^", "abs("] {
        assert_eq!(evaluate(&opening.repeat(10_000)), Err(ExprError::TooComplex));
    }
    assert_eq!(evaluate(&format!("{}0", "1+".repeat(50_000))), Ok(Value::Number(50_000.0)));
}

#[test]
fn random_expressions_never_panic() {
    let operands =
        ["@t", "@n", "@no", "NULL", "-1", "1e300", "-1e300", "0/0", "''", "'%s%'", "'%c%z'", "'1,2'"];
    let noise = ["(", ")", ",", "'", "\\", "!", "^", "<=", "&&", "-", "@", "é", "."];
    let mut rng = Rng::from_seed(test_seed());
    let mut pick = |count: usize| rng.below(count as u64) as usize;
    let mut successes = 0;
    for _ in 0..20_000 {
        let args: Vec<&str> = (0..pick(4)).map(|_| operands[pick(operands.len())]).collect();
        let mut text = format!("{}({})", Function::ALL[pick(Function::ALL.len())].name(), args.join(","));
        if pick(3) == 0 {
            text.insert_str(pick(text.len()), noise[pick(noise.len())]);
        }
        successes += usize::from(evaluate(&text).is_ok());
    }
    assert!(successes > 1_000);
}
