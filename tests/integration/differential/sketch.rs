//! Differential test of the probabilistic types against RedisBloom, in RESP2 and RESP3. The two servers also
//! exchange their keys at random times, and continue with each other's values.
//!
//! The module must be RedisBloom 2.8 or later.

use super::{Session, format_command, from_env, pick, words};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::reference;

type Request = Vec<Vec<u8>>;

/// The commands of one type.
struct Family {
    prefix: &'static str,
    /// Each word of a template lists alternatives, separated by `|`. In an alternative, `,` separates
    /// arguments. `_` is no argument, `K` a key, `@` an item and `#` a number.
    templates: &'static [&'static str],
    /// Templates for which RedisBloom 8 and its predecessors differ in more than the wording of errors.
    templates_since_8: &'static [&'static str],
    /// Whether both servers must save the same bytes.
    has_equal_dumps: bool,
}

const BLOOM: Family = Family {
    prefix: "BF",
    templates: &[
        "RESERVE K 0.01|0.25|0.00001|1e-9|0|1|x 1|5|5|40|1000|0|x \
         _|_|NONSCALING|EXPANSION,1|expansion,3|EXPANSION|EXPANSION,x|EXPANSION,-1|EXPANSION,2,NONSCALING|x",
        "INSERT K _|CAPACITY,3|CAP,10|CAPACITY,0 _|_|ERROR,0.1|ERROR,2 _|_|EXPANSION,4|EXPANSION,x \
         _|_|_|NOCREATE|NONSCALING|x ITEMS @|@,@,@|_",
        "ADD K @",
        "MADD K @ @ @|@,@,@,@,@,@",
        "MADD K @ @ @ @ @ @",
        "EXISTS K @",
        "MEXISTS K @ @ @",
        "CARD|DEBUG|INFO K",
        "INFO K capacity|FILTERS|items|EXPANSION|x|items,x",
        "SCANDUMP K 0|1|2|9|145|100000|-1|x",
        "LOADCHUNK K 0|1|2|9|17|100000|-1|x a|abcdefgh",
    ],
    templates_since_8: &[
        "RESERVE K 0.5|0.1 7|1073741825 _|EXPANSION,0|EXPANSION,0,NONSCALING|EXPANSION,32769",
    ],
    has_equal_dumps: true,
};

const CUCKOO: Family = Family {
    prefix: "CF",
    templates: &[
        "RESERVE K 4|8|8|20|100|3|x _|_|BUCKETSIZE,1|BUCKETSIZE,3|BUCKETSIZE,256|BUCKETSIZE,x \
         _|_|MAXITERATIONS,1|MAXITERATIONS,7|MAXITERATIONS,0 \
         _|EXPANSION,0|EXPANSION,2|EXPANSION,3|EXPANSION,-1|x",
        "INSERT|INSERTNX K CAPACITY,4|CAPACITY,16|CAPACITY,3|CAPACITY,x \
         _|_|_|NOCREATE|x ITEMS @|@,@,@,@,@,@|_",
        "INSERT|INSERTNX K NOCREATE ITEMS @ @ @ @ @ @",
        "ADD|ADDNX K @",
        "DEL K @",
        "DEL K @",
        "DEL K @",
        "EXISTS|COUNT K @",
        "MEXISTS K @ @ @",
        "COMPACT|DEBUG|INFO K",
        "SCANDUMP K 0|1|100000000|-1|x",
        "LOADCHUNK K 0|1|2|100000000|-1|x abcde",
    ],
    templates_since_8: &["RESERVE K 1073741825"],
    has_equal_dumps: true,
};

const COUNT_MIN: Family = Family {
    prefix: "CMS",
    templates: &[
        "INITBYDIM K 20|20|20|7|0|x 3|3|3|1|-1",
        "INITBYPROB K 0.1|0.1|0.003|1|x 0.125|0.125|0.2|0.001|0.25|0",
        "INCRBY K @ 1|5|0|1000 _|@,2|@,3,@,4|@|@,-1|@,x",
        "INCRBY K @ 1|2|3|70000|3000000000|9223372036854775807",
        "QUERY K @ @ _|@",
        "MERGE K 1,K|2,K,K|2,K|0,K|x,K",
        "MERGE K 2 K K WEIGHTS 1|2|0|100000 1|3|-1|x|_|9223372036854775807",
        "INFO K",
    ],
    templates_since_8: &[],
    has_equal_dumps: true,
};

/// RedisBloom decays counters at random, so these templates make the decay either certain or practically
/// impossible.
const TOP_K: Family = Family {
    prefix: "TOPK",
    templates: &[
        "RESERVE K 1|3|8|20|0|x 1|8|50|0 1|3|x 1e-300|1e-300|1e-300|0|2|_",
        "ADD K @ _|@|@,@,@,@",
        "ADD K @ @ @ @",
        "INCRBY K @ 0|1|2|7|300 _|@,3|@",
        "QUERY|COUNT K @ @ @",
        "LIST K _|WITHCOUNT|withc|x",
        "INFO K",
    ],
    // RedisBloom 2.8 stops decaying the counters of a sketch that it has loaded.
    templates_since_8: &["RESERVE K 2|7 3|20 1|4 1"],
    has_equal_dumps: false,
};

/// The digests stay so small that no centroids are merged. In larger ones, the results could differ, because
/// Redis also merges centroids during reads. Redis cannot query a single observation.
const T_DIGEST: Family = Family {
    prefix: "TDIGEST",
    templates: &[
        "CREATE K COMPRESSION,5000|compression,9000|COMPRESSION,0|COMPRESSION,x|x,1|x",
        "ADD K # # _|#|#,#,#,#|inf|nan|x",
        "ADD K # # #",
        "MERGE K 1,K|2,K,K|3,K|0,K|x,K _|_|OVERRIDE|COMPRESSION,7000|COMPRESSION,6000,OVERRIDE|COMPRESSION|x",
        "MIN|MAX|MIN|MAX|RESET|INFO K",
        "QUANTILE K 0|0.01|0.3|0.5|0.75|0.999|1 0.1|0.25|0.6|0.9|1.5|x",
        "CDF|RANK|REVRANK K # # #|inf|-inf|x",
        "BYRANK|BYREVRANK K 0|1|2|3|5|8 4|13|21|55|1000|-1|x",
        "TRIMMED_MEAN K 0|0.1|0.4|0.5|-1|x 1|0.9|0.5|0.45|2|x",
    ],
    templates_since_8: &[],
    has_equal_dumps: false,
};
const MAX_OBSERVATIONS: i64 = 200;

/// Fields of INFO replies that describe the memory or the buffering.
const IGNORED_FIELDS: &[&str] = &[
    "+Size",
    "+Memory usage",
    "+Merged nodes",
    "+Unmerged nodes",
    "+Merged weight",
    "+Unmerged weight",
    "+Total compressions",
];
const KEYS: [&str; 3] = ["k0", "k1", "k2"];

fn expand(template: &str, rng: &mut Rng) -> Request {
    let mut request = Vec::new();
    for word in template.split_whitespace() {
        for arg in pick(rng, &word.split('|').collect::<Vec<_>>()).split(',') {
            request.push(match arg {
                "_" => continue,
                "K" => pick(rng, &KEYS).into(),
                "@" => {
                    let number = rng.below(8) * rng.below(30);
                    format!("{}{number}", &"an item of some length"[..number as usize % 23]).into_bytes()
                }
                "#" => ((rng.below(80) as f64 - 30.0) / 4.0).to_string().into_bytes(),
                literal => literal.into(),
            });
        }
    }
    request
}

/// Returns the string at the end of a reply, after `lines` lines of framing.
fn last_string(reply: &[u8], lines: usize) -> Vec<u8> {
    let rest = reply.splitn(lines + 1, |byte| *byte == b'\n').last().unwrap();
    rest.strip_suffix(b"\r\n").unwrap_or_default().to_vec()
}

fn without_ignored_fields(reply: &[u8]) -> Vec<&[u8]> {
    let mut lines: Vec<&[u8]> = reply.split(|byte| *byte == b'\n').collect();
    let is_ignored = |line: &&[u8]| IGNORED_FIELDS.iter().any(|name| name.as_bytes() == line.trim_ascii());
    while let Some(index) = lines.iter().position(is_ignored) {
        lines.drain(index..index + 2);
    }
    lines
}

/// Returns the requests that recreate a key.
fn export(session: &mut Session, key: &str) -> Vec<Request> {
    let payload = last_string(&session.call(&words(&format!("DUMP {key}"))), 1);
    if payload.is_empty() {
        vec![]
    } else {
        vec![[words(&format!("RESTORE {key} 0")), vec![payload]].concat()]
    }
}

/// Like [`export`], with SCANDUMP.
fn export_chunks(session: &mut Session, prefix: &str, key: &str) -> Vec<Request> {
    let (mut requests, mut cursor) = (Vec::new(), "0".to_owned());
    loop {
        let reply = session.call(&words(&format!("{prefix}.SCANDUMP {key} {cursor}")));
        match String::from_utf8_lossy(&reply).lines().nth(1).and_then(|line| line.strip_prefix(':')) {
            None | Some("0") => return requests,
            Some(next) => cursor = next.to_owned(),
        }
        let start = words(&format!("{prefix}.LOADCHUNK {key} {cursor}"));
        requests.push([start, vec![last_string(&reply, 3)]].concat());
    }
}

struct Comparison {
    redis: Session,
    aikv: Session,
    is_version_8: bool,
    rng: Rng,
    history: Vec<String>,
}

impl Comparison {
    fn start() -> Comparison {
        let [program, module] = ["redis-8", "redisbloom.so"].map(reference);
        let mut redis = Session::start_with(&program, &["--loadmodule", &module, "--rdbcompression", "no"]);
        let is_version_8 = redis.call(&words("CONFIG GET bf-error-rate")) != b"*0\r\n";
        let (aikv, rng) =
            (Session::start_with(AIKV, &["--rdbcompression", "no"]), Rng::from_seed(test_seed()));
        Comparison { redis, aikv, is_version_8, rng, history: Vec::new() }
    }

    fn call_both(&mut self, request: &Request) -> [Vec<u8>; 2] {
        self.history.push(format_command(request));
        [self.redis.call(request), self.aikv.call(request)]
    }

    fn fail(&self, theirs: &[u8], ours: &[u8]) -> ! {
        let recent = self.history[self.history.len().saturating_sub(40)..].join("\n");
        panic!("{recent}\nRedis: {}\nAiKv:  {}", theirs.escape_ascii(), ours.escape_ascii());
    }

    fn compare(&mut self, request: &Request) -> Vec<u8> {
        let [theirs, ours] = self.call_both(request);
        let has_parameters =
            [&b"RESERVE"[..], b"INSERT"].iter().any(|name| request[0][3..].starts_with(name));
        let is_reworded = !self.is_version_8 && has_parameters && theirs[0] == b'-' && ours[0] == b'-';
        if !is_reworded && without_ignored_fields(&theirs) != without_ignored_fields(&ours) {
            self.fail(&theirs, &ours);
        }
        ours
    }

    fn compare_dumps(&mut self, key: &str) {
        /// The RDB version, the checksum and the end of the reply.
        const FOOTER_BYTES: usize = 12;
        let [theirs, ours] = self.call_both(&words(&format!("DUMP {key}")));
        if theirs.iter().rev().skip(FOOTER_BYTES).ne(ours.iter().rev().skip(FOOTER_BYTES)) {
            self.fail(&theirs, &ours);
        }
    }

    /// Swaps the values of `key` between the two servers.
    fn exchange(&mut self, family: &Family, key: &str) {
        let is_chunked = matches!(family.prefix, "BF" | "CF") && self.rng.below(2) == 0;
        let [theirs, ours] = [&mut self.redis, &mut self.aikv].map(|session| {
            if is_chunked { export_chunks(session, family.prefix, key) } else { export(session, key) }
        });
        // RedisBloom 8 does not load a header with more sub-filters than `cf-max-expansions`.
        if theirs.len() > 32 {
            return;
        }
        self.compare(&words(&format!("DEL {key}")));
        self.history.push(format!("(exchange of {key})"));
        for (session, requests) in [(&mut self.redis, ours), (&mut self.aikv, theirs)] {
            for request in requests {
                assert_eq!(session.call(&request), b"+OK\r\n", "{}", format_command(&request));
            }
        }
    }

    fn delete_if_large_digest(&mut self, key: &str) {
        let reply = self.aikv.call(&words(&format!("TDIGEST.RANK {key} inf")));
        let size = String::from_utf8_lossy(&reply).trim().rsplit(':').next().unwrap().parse::<i64>();
        if size.is_ok_and(|size| size > MAX_OBSERVATIONS) {
            self.compare(&words(&format!("DEL {key}")));
        }
    }

    fn run(&mut self, family: &Family, commands: u64) {
        let templates =
            [family.templates, if self.is_version_8 { family.templates_since_8 } else { &[] }].concat();
        for _ in 0..commands {
            let mut request = expand(pick(&mut self.rng, &templates), &mut self.rng);
            request[0].splice(..0, format!("{}.", family.prefix).into_bytes());
            self.compare(&request);
            let key = String::from_utf8_lossy(&request[1]).into_owned();
            match self.rng.below(400) {
                0 => drop(self.compare(&words(&format!("SET {key} string")))),
                1..8 => drop(self.compare(&words(&format!("DEL {key}")))),
                8..16 => self.exchange(family, &key),
                16..60 if family.has_equal_dumps => self.compare_dumps(&key),
                _ => {}
            }
            if matches!(&request[0][..], b"TDIGEST.ADD" | b"TDIGEST.MERGE") {
                self.delete_if_large_digest(&key);
            }
        }
    }
}

fn compare_family(family: &Family) {
    let mut comparison = Comparison::start();
    let commands = from_env("AIKV_DIFF_COMMANDS").unwrap_or(20_000);
    comparison.run(family, commands / 2);
    comparison.call_both(&words("HELLO 3"));
    comparison.run(family, commands / 2);
}

#[test]
#[ignore = "needs redis-8, redisbloom.so"]
fn bloom_filters_match_redisbloom() {
    compare_family(&BLOOM);
}

#[test]
#[ignore = "needs redis-8, redisbloom.so"]
fn cuckoo_filters_match_redisbloom() {
    compare_family(&CUCKOO);
}

#[test]
#[ignore = "needs redis-8, redisbloom.so"]
fn count_min_sketches_match_redisbloom() {
    compare_family(&COUNT_MIN);
}

#[test]
#[ignore = "needs redis-8, redisbloom.so"]
fn top_k_matches_redisbloom() {
    compare_family(&TOP_K);
}

#[test]
#[ignore = "needs redis-8, redisbloom.so"]
fn small_t_digests_match_redisbloom() {
    compare_family(&T_DIGEST);
}

/// Both servers merge the same centroids, provided that all values differ and no reads run between the
/// writes.
#[test]
#[ignore = "needs redis-8, redisbloom.so"]
fn large_t_digests_match_redisbloom() {
    let mut comparison = Comparison::start();
    for (key, compression) in KEYS.into_iter().zip([10, 100, 500]) {
        comparison.compare(&words(&format!("TDIGEST.CREATE {key} COMPRESSION {compression}")));
        for _ in 0..200 {
            let values: String = (0..100).map(|_| format!(" {}", -comparison.rng.next_f64().ln())).collect();
            comparison.compare(&words(&format!("TDIGEST.ADD {key}{values}")));
        }
    }
    comparison.compare(&words("TDIGEST.MERGE all 3 k0 k1 k2 COMPRESSION 100"));
    let queries =
        ["QUANTILE 0 0.001 0.1 0.5 0.99 1", "CDF 0.001 0.5 1 7", "TRIMMED_MEAN 0.1 0.7", "RANK 2 9"];
    for key in KEYS.into_iter().chain(["all"]) {
        for query in queries {
            let request = words(&format!("TDIGEST.{}", query.replacen(' ', &format!(" {key} "), 1)));
            let [theirs, ours] = comparison.call_both(&request);
            let [expected, found] = [&theirs, &ours].map(|reply| -> Vec<f64> {
                let text = String::from_utf8_lossy(reply);
                text.lines().filter_map(|line| line.trim_start_matches(':').parse().ok()).collect()
            });
            let is_close = expected.iter().zip(&found).all(|(a, b)| (a - b).abs() <= 1e-9 * a.abs());
            if !is_close || found.is_empty() || found.len() != expected.len() {
                comparison.fail(&theirs, &ours);
            }
        }
    }
}
