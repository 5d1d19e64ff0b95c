//! The notation of the requests of a [`super::Family`]. Spaces separate arguments, except within single
//! quotes, and ` ; ` separates requests. These placeholders are replaced, always in the same way:
//!
//! | Placeholder | Value |
//! |---|---|
//! | `<i>` | The number of the repetition |
//! | `<1000>` | A random number below 1000 |
//! | `<word>` | A word. A few are frequent, and most are rare |
//! | `<text:20>` | 20 words |
//! | `<floats:20>` | 20 decimal numbers, separated by commas |
//! | `<vector:32>` | A vector of 32 little-endian `f32` |
//! | `<bytes:100>` | 100 random bytes |
//!
//! An argument that ends in `...50` is expanded 50 times.

use aikv_sys::util::rng::Rng;
use aikv_testkit::encode_request;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

const VOCABULARY: f64 = 30_000.0;
/// Vectors lie around this many centers.
const CLUSTERS: u64 = 40;

/// Encoded requests.
pub struct Requests {
    pub bytes: Vec<u8>,
    pub count: usize,
}

impl Requests {
    pub fn new(template: &str, repetitions: Range<usize>) -> Requests {
        let mut requests = Requests { bytes: Vec::new(), count: 0 };
        for repetition in repetitions {
            let seed = BuildHasherDefault::<DefaultHasher>::default().hash_one((template, repetition));
            let mut values = Values { repetition, rng: Rng::from_seed(seed) };
            for request in template.split(" ; ") {
                requests.bytes.extend(encode_request(&values.arguments(request)));
                requests.count += 1;
            }
        }
        requests
    }
}

struct Values {
    repetition: usize,
    rng: Rng,
}

impl Values {
    fn arguments(&mut self, request: &str) -> Vec<Vec<u8>> {
        let mut arguments = Vec::new();
        for (position, part) in request.split('\'').enumerate() {
            let is_quoted = position % 2 == 1;
            for argument in if is_quoted { vec![part] } else { part.split_whitespace().collect() } {
                let (argument, copies) = argument.split_once("...").unwrap_or((argument, "1"));
                arguments.extend((0..number(copies)).map(|_| self.expand(argument)));
            }
        }
        arguments
    }

    fn expand(&mut self, mut text: &str) -> Vec<u8> {
        let mut expanded = Vec::new();
        while let Some((before, rest)) = text.split_once('<') {
            let (placeholder, after) = rest.split_once('>').expect("a placeholder is closed");
            expanded.extend(before.bytes().chain(self.value(placeholder)));
            text = after;
        }
        expanded.extend(text.bytes());
        expanded
    }

    fn value(&mut self, placeholder: &str) -> Vec<u8> {
        let (kind, size) = placeholder.split_once(':').unwrap_or((placeholder, "1"));
        let (items, rng) = (0..number(size), &mut self.rng);
        match kind {
            "i" => self.repetition.to_string().into(),
            "word" | "text" => Vec::from_iter(items.map(|_| word(rng))).join(" ").into(),
            "floats" => {
                Vec::from_iter(items.map(|_| format!("{:.3}", 500.0 * rng.next_f64()))).join(",").into()
            }
            "bytes" => items.map(|_| rng.next_u64() as u8).collect(),
            "vector" => {
                let mut center = Rng::from_seed(rng.below(CLUSTERS));
                items
                    .flat_map(|_| ((center.next_f64() + rng.next_f64() - 1.0) as f32).to_le_bytes())
                    .collect()
            }
            bound => rng.below(number(bound)).to_string().into(),
        }
    }
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("{text} is neither a number nor a placeholder"))
}

/// Draws a word with a probability that is inversely proportional to its rank.
fn word(rng: &mut Rng) -> String {
    let mut letters = Rng::from_seed(VOCABULARY.powf(rng.next_f64()) as u64);
    (0..5 + letters.below(5)).map(|_| char::from(b'a' + letters.below(26) as u8)).collect()
}
