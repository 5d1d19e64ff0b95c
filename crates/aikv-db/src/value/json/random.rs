//! Random documents for tests.

use aikv_sys::util::rng::Rng;
use serde_json::json;

pub(super) fn pick<'a>(rng: &mut Rng, all: &[&'a str]) -> &'a str {
    all[rng.below(all.len() as u64) as usize]
}

const KEYS: &[&str] = &["a", "b", "c", "a key of more than fourteen bytes", "", "10", "\\u00e9", "x y"];

/// Returns the text of a random document. Objects may have duplicate keys.
pub fn random_text(rng: &mut Rng, depth: u32) -> String {
    let list = |rng: &mut Rng, item: &dyn Fn(&mut Rng) -> String| {
        let max_len = if rng.below(20) == 0 { 40 } else { 5 };
        (0..rng.below(max_len)).map(|_| item(rng)).collect::<Vec<_>>().join(",")
    };
    match rng.below(if depth > 4 { 6 } else { 10 }) {
        0 => pick(rng, &["null", "true", "false", "18446744073709551615"]).to_owned(),
        1 => (rng.next_u64() as i64 >> rng.below(64)).to_string(),
        2 if rng.below(8) == 0 => {
            let floats =
                [["1.5", "-0.0"], ["0.1", "1e30"], ["0.30000000000000004", "1E2"]][rng.below(3) as usize];
            format!("[{}]", Vec::from_iter((0..30 + rng.below(5)).map(|_| pick(rng, &floats))).join(","))
        }
        2 => pick(rng, &["1.5", "-0.0", "1e300", "0.30000000000000004", "2.50", "1E2"]).to_owned(),
        3..6 => {
            json!(pick(rng, &["", "short", "fourteen bytes", "a string that has a block", "\"\\\n\u{1}é"]))
                .to_string()
        }
        6..8 => format!("[{}]", list(rng, &|rng| random_text(rng, depth + 1))),
        _ => {
            let member = |rng: &mut Rng| {
                let key =
                    if rng.below(5) == 0 { rng.below(60).to_string() } else { pick(rng, KEYS).to_owned() };
                format!("\"{key}\":{}", random_text(rng, depth + 1))
            };
            format!("{{{}}}", list(rng, &member))
        }
    }
}
