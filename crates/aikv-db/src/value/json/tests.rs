//! Model tests of parsing, updates and paths against `serde_json::Value`, and tests of hostile input: deep
//! documents, expensive paths and invalid paths.

use super::NodeExt;
use super::print::to_json_text;
use super::random::{pick, random_text};
use super::*;
use crate::budget::{Budget, BudgetLimits};
use crate::value::module_type::ModuleValue;
use aikv_collections::packed_floats::shortest_decimal;
use aikv_sys::defrag::{DefragSelection, Defragger};
use aikv_sys::util::rng::{Rng, test_seed};
use serde_json::{Value, json};

fn rng() -> Rng {
    Rng::from_seed(test_seed())
}

fn model(node: &Node) -> Value {
    serde_json::from_slice(&to_json_text(node)).expect("printed JSON is valid")
}

fn read(text: &str) -> Node {
    parse(text).unwrap_or_else(|error| panic!("{text}: {error:?}"))
}

#[test]
fn parse_print_and_defrag_preserve_document() {
    let mut rng = rng();
    for _ in 0..2000 {
        let text = random_text(&mut rng, 0);
        let node = read(&text);
        assert_eq!(model(&node), serde_json::from_str::<Value>(&text).expect("valid JSON"), "{text}");
        assert_eq!(read(&String::from_utf8(to_json_text(&node)).expect("UTF-8")), node);
        let mut moved = node.clone();
        let (mut defragger, mut at) = (Defragger::new(DefragSelection::All), Some(0));
        while let Some(cursor) = at {
            at = moved.defrag_step(cursor, &mut defragger);
        }
        assert_eq!(to_json_text(&moved), to_json_text(&node));
    }
    assert_eq!(to_json_text(&read(r#"{"a":1,"b":2,"a":3}"#)), br#"{"a":3,"b":2}"#);
    assert_eq!(to_json_text(&read("[1e21,1E-7,1e16,100.0]")), b"[1e21,1e-7,1e16,100.0]");
}

#[test]
fn packed_arrays_have_the_narrowest_width_and_read_back_exactly() {
    let mut rng = rng();
    let double: fn(f32) -> f64 = |single| f64::from(single).next_up();
    for (widen, width) in [(double, 8), (f64::from, 4), (shortest_decimal, 4)] {
        let any = Vec::from_iter((0..2_000).map(|_| f32::from_bits(rng.next_u64() as u32)));
        let singles = [0.0, -0.0, 1e-4, 1e7, 16_777_216.0, 0.3, f32::MIN_POSITIVE].into_iter().chain(any);
        let values = singles.map(widen).filter(|value| value.is_finite() && widen(*value as f32) == *value);
        let values = Vec::from_iter(values.take(1_536));
        let texts = values.iter().map(|value| String::from_utf8(to_json_text(&Node::float(*value))).unwrap());
        let text = format!("[{}]", Vec::from_iter(texts).join(","));
        let mut node = read(&text);
        assert_eq!(node.memory_bytes(), 1_536 * width + 24);
        assert_eq!(String::from_utf8(to_json_text(&node)).unwrap(), text);
        assert!(node.element_mut(1_536).is_none() && node.children().is_empty());
        assert!(node.element_mut(0).is_some() && node.children().len() == 1_536);
        assert_eq!(String::from_utf8(to_json_text(&node)).unwrap(), text);
    }
    let floats = ["1.5"; 31].join(",");
    for (text, nodes) in [("[F]", 31), ("[F,2.5]", 0), ("[F,2]", 32), ("[F,[F,2.5],F]", 63)] {
        let text = text.replace('F', &floats);
        assert_eq!((read(&text).children().len(), to_json_text(&read(&text))), (nodes, text.into()));
    }
}

#[test]
fn object_matches_map_model() {
    let mut rng = rng();
    for _ in 0..30 {
        let (mut object, mut map) = (Node::empty_object(), serde_json::Map::new());
        // Some objects stay small; others exceed the interning limit and get an index.
        let names = [5, 70, 500][rng.below(3) as usize];
        for _ in 0..1000 {
            let key = format!("{}{}", "long ".repeat(rng.below(2) as usize * 4), rng.below(names));
            if rng.below(3) == 0 {
                assert_eq!(object.remove(key.as_bytes()).map(|node| model(&node)), map.remove(&key));
            } else {
                let value = rng.below(1000);
                object.insert(key.as_bytes(), Node::int(value as i64));
                map.insert(key, json!(value));
            }
            assert_eq!(object.children().len(), map.len());
        }
        for (key, value) in &map {
            assert_eq!(object.member_mut(key.as_bytes()).map(|node| model(node)).as_ref(), Some(value));
        }
        assert_eq!(model(&object), Value::Object(map));
    }
}

/// The reference algorithm from RFC 7396.
fn merged(target: Value, patch: &Value) -> Value {
    let Value::Object(patch) = patch else { return patch.clone() };
    let mut target = if let Value::Object(target) = target { target } else { serde_json::Map::new() };
    for (key, value) in patch {
        let old = target.remove(key).unwrap_or(Value::Null);
        if !value.is_null() {
            target.insert(key.clone(), merged(old, value));
        }
    }
    Value::Object(target)
}

#[test]
fn merge_follows_rfc_7396() {
    let mut rng = rng();
    for _ in 0..2000 {
        let (mut node, patch) = (read(&random_text(&mut rng, 0)), read(&random_text(&mut rng, 0)));
        let expected = merged(model(&node), &model(&patch));
        node.merge(&patch);
        assert_eq!(model(&node), expected);
    }
}

/// Applies one selector to a model value.
type Find = Box<dyn Fn(&Value) -> Vec<Value>>;

/// Returns a random selector as text, with its model implementation.
fn random_step(rng: &mut Rng) -> (String, Find) {
    fn children(value: &Value) -> Vec<Value> {
        match value {
            Value::Array(elements) => elements.clone(),
            Value::Object(members) => members.values().cloned().collect(),
            _ => vec![],
        }
    }
    fn all(value: &Value) -> Vec<Value> {
        let below = children(value).iter().flat_map(all).collect::<Vec<_>>();
        [vec![value.clone()], below].concat()
    }
    let key = pick(rng, &["a", "b", "c", "10"]);
    let n = rng.below(7) as i64 - 3;
    match rng.below(7) {
        0 | 1 => (format!(".{key}"), Box::new(move |value| value.get(key).cloned().into_iter().collect())),
        2 => (
            format!("[{n}]"),
            Box::new(move |value| {
                let Value::Array(elements) = value else { return vec![] };
                let at = if n < 0 { (elements.len() as i64 + n).max(0) } else { n };
                elements.get(at as usize).cloned().into_iter().collect()
            }),
        ),
        3 => (pick(rng, &[".*", "[*]"]).to_owned(), Box::new(children)),
        4 => (
            format!("..{key}"),
            Box::new(move |value| all(value).iter().filter_map(|value| value.get(key).cloned()).collect()),
        ),
        5 => (
            format!("[?(@.{key} > 0)]"),
            Box::new(move |value| {
                let over = |value: &Value| value.get(key).and_then(Value::as_f64).is_some_and(|n| n > 0.0);
                children(value).into_iter().filter(over).collect()
            }),
        ),
        _ => (
            "[1:]".to_owned(),
            Box::new(|value| value.as_array().map_or(vec![], |all| all.iter().skip(1).cloned().collect())),
        ),
    }
}

/// Returns a budget with the default work limit.
fn budget() -> Budget {
    Budget::new(BudgetLimits { memory_bytes: Some(usize::MAX), steps: 30_000_000 })
}

#[test]
fn path_results_match_model() {
    let mut rng = rng();
    let sorted = |mut all: Vec<String>| {
        all.sort();
        all
    };
    let mut count = 0;
    for _ in 0..3000 {
        let node = read(&random_text(&mut rng, 0));
        let (mut path, mut expected) = ("$".to_owned(), vec![model(&node)]);
        for _ in 0..rng.below(4) {
            let (text, find) = random_step(&mut rng);
            path += &text;
            expected = expected.iter().flat_map(find).collect();
        }
        let found = JsonPath::parse(&path)
            .and_then(|read| Ok(read.select(&node, &budget())?.iter().map(|it| model(it)).collect()));
        let found: Vec<Value> = found.unwrap_or_else(|error| panic!("{path}: {error:?}"));
        count += found.len();
        let texts = |all: &[Value]| sorted(all.iter().map(Value::to_string).collect());
        assert_eq!(texts(&found), texts(&expected), "{path} in {}", model(&node));
        let locations = JsonPath::parse(&path)
            .and_then(|read| Ok(read.locate(&node, &budget(), |_| true)?))
            .expect("valid path");
        let mut copy = node.clone();
        let there = locations
            .iter()
            .map(|(location, _)| model(location.resolve_mut(&mut copy).expect("node exists")));
        assert_eq!(texts(&there.collect::<Vec<_>>()), texts(&expected), "locations of {path}");
    }
    assert!(count > 300, "{count} values were found");
}

#[test]
fn leading_spaces_are_dropped_only_in_logs() {
    let node = read(r#"{"a":1," a":2,"'":3," '":4,"list":[""," "]}"#);
    let found = |path: JsonPath| path.select(&node, &budget()).unwrap()[0].clone().into_owned();
    for (text, kept, dropped) in [
        ("$[' a']", "2", "1"),
        (r#"$[ " a" , "a" ]"#, "2", "1"),
        (r#"$[" '"]"#, "4", "3"),
        (r"$[' \'']", "4", "3"),
        ("$.list[?(@ == ' ')]", r#"" ""#, r#""""#),
    ] {
        let path = JsonPath::parse(text).unwrap();
        assert!(path.has_leading_space(), "{text}");
        assert_eq!(found(path), read(kept), "{text}");
        assert_eq!(found(JsonPath::parse_logged(text).unwrap()), read(dropped), "{text}");
    }
    assert!(!JsonPath::parse("$[?(@.a == 'x ' && @.b == 'y')]").unwrap().has_leading_space());
}

#[test]
fn random_and_hostile_paths_never_panic() {
    let mut rng = rng();
    let node = read(r#"{"a":[1,{"b":[{"c":"x"},2]},"y"],"b":{"a":null}}"#);
    let parts = [
        ".",
        "..",
        "a",
        "b",
        "*",
        "[",
        "]",
        "?",
        "(",
        ")",
        "@",
        "$",
        "0",
        "-1",
        ":",
        ",",
        "'",
        "\"",
        "\\",
        "==",
        "=~",
        "&&",
        "||",
        " ",
        ">",
        "1.5",
        "é",
        "true",
        "99999999999999999999",
        "[?(@.a=~'(')]",
        "\0",
    ];
    for _ in 0..100_000 {
        let path: String = (0..rng.below(12)).map(|_| pick(&mut rng, &parts)).collect();
        if let Ok(path) = JsonPath::parse(&format!("${path}")) {
            path.select(&node, &budget())
                .and_then(|_| path.locate(&node, &budget(), |_| true))
                .expect("the document is small");
        }
    }
    for hostile in ["[?(", "(", "..a", "[?(@.a==", "[?(@", ".a"] {
        assert!(JsonPath::parse(&format!("${}", hostile.repeat(100_000))).is_err(), "{hostile} repeated");
    }
}

#[test]
fn corrupted_text_is_rejected_or_round_trips() {
    const NOISE: &[u8] = b"{}[]\",:\\0eE-+. x";
    let mut rng = rng();
    for _ in 0..20_000 {
        let mut text = random_text(&mut rng, 2).into_bytes();
        for _ in 0..1 + rng.below(3) {
            let at = rng.below(text.len() as u64) as usize;
            let byte = NOISE[rng.below(NOISE.len() as u64) as usize];
            if rng.below(2) == 0 {
                text[at] = byte;
            } else {
                text.insert(at, byte);
            }
        }
        let Ok(text) = String::from_utf8(text) else { continue };
        if let Ok(node) = parse(&text) {
            assert_eq!(read(&String::from_utf8_lossy(&to_json_text(&node))), node, "{text}");
        }
    }
}

#[test]
fn expensive_paths_exceed_budget() {
    let wide = read(&format!("[{}]", vec!["[[1,[2]]]"; 50_000].join(",")));
    let deep = read(&format!("{}1{}", "[".repeat(120), "]".repeat(120)));
    for path in ["$..*..*..*..*..*..x", "$..[?($..x)]"] {
        let path = JsonPath::parse(path).expect("valid path");
        assert!(path.select(&wide, &budget()).is_err() || path.select(&deep, &budget()).is_err(), "{path:?}");
    }
    assert_eq!(
        JsonPath::parse("$..*").and_then(|path| Ok(path.select(&wide, &budget())?.len())),
        Ok(250_000)
    );
}

#[test]
fn deepest_document_fits_in_1_mib_stack() {
    let nested = |levels| format!("{}1{}", "[".repeat(levels), "]".repeat(levels));
    assert!(parse(&nested(127)).is_ok() && parse(&nested(128)).is_err());
    let work = move || {
        assert!(parse::parse_stored(&nested(DEPTH_MAX + 1)).is_err());
        let node = parse::parse_stored(&nested(DEPTH_MAX)).expect("the depth is within the limit");
        assert_eq!(node.depth(), DEPTH_MAX);
        assert_eq!(to_json_text(&node.clone()).len(), 2 * DEPTH_MAX + 1);
    };
    let thread = std::thread::Builder::new().stack_size(1 << 20).spawn(work).expect("a thread starts");
    thread.join().expect("the thread does not panic");
}

#[test]
fn small_document_memory_is_compact() {
    let text = r#"{"id":1,"name":"Jane Doe","tags":["x","y"],"address":{"street":"Long Street 12b","no":5}}"#;
    let all: Vec<Node> = (0..100).map(|_| read(text)).collect();
    // Expected bytes: 16 + 4 * 8 for the root, 8 + 2 * 8 for the tags, 16 + 2 * 8 for the address, 16 for the
    // street and 8 for the name, plus a share of the key lists.
    let bytes = all[99].memory_bytes();
    assert!((120..135).contains(&bytes), "{bytes} bytes");
}

#[test]
fn large_document_is_estimated_and_defragged_incrementally() {
    let items: Vec<String> = (0..50_000).map(|i| format!("\"a string of some length {i}\"")).collect();
    let text = format!(r#"{{"a":1,"b":{{"c":[0,{{"d":{{"e":[{}]}}}}]}}}}"#, items.join(","));
    let mut node = read(&text);
    assert!(node.free_effort_exceeds(50_000) && !node.free_effort_exceeds(51_000));
    let exact = 50_000 * (16 + 32);
    assert!(node.memory_bytes().abs_diff(exact) < exact / 5, "{} of {exact}", node.memory_bytes());
    let (mut defragger, mut at, mut steps) = (Defragger::new(DefragSelection::All), Some(0), 0);
    while let Some(cursor) = at {
        at = node.defrag_step(cursor, &mut defragger);
        steps += 1;
    }
    assert!(steps >= 50_000 / 250, "{steps} steps");
    assert_eq!(to_json_text(&node), text.as_bytes());
}
