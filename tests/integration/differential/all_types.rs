//! Moves an RDB file with every data type from Redis to AiKv and back.

use super::{Session, UNORDERED, all_module_options, normalize, same_numbers, words};
use crate::AIKV;
use aikv_db::value::value_types;
use aikv_testkit::{Readiness, Reply, ServerProcess, reference};
use std::collections::BTreeSet;
use std::path::Path;

/// In these commands, `%` stands for the key and `#` for the number of the repetition.
struct Sample {
    create: &'static [&'static str],
    add: &'static [&'static str],
    /// Commands that together return the content.
    read: &'static [&'static str],
}

const SAMPLES: &[Sample] = &[
    Sample { create: &["SET % 1 EXAT 4000000000"], add: &["APPEND % #"], read: &["GET %", "EXPIRETIME %"] },
    Sample { create: &[], add: &["PFADD % #"], read: &["PFCOUNT %"] },
    Sample { create: &[], add: &["RPUSH % # item#"], read: &["LRANGE % 0 -1"] },
    Sample { create: &[], add: &["SADD % #"], read: &["SMEMBERS %"] },
    Sample { create: &[], add: &["SADD % member#"], read: &["SMEMBERS %"] },
    Sample { create: &[], add: &["ZADD % #.5 member#"], read: &["ZRANGE % 0 -1 WITHSCORES"] },
    Sample { create: &[], add: &["HSET % field# #"], read: &["HGETALL %"] },
    Sample {
        create: &["HSET % lasting 1"],
        add: &["HSET % field# #", "HEXPIREAT % 4000000000 FIELDS 1 field#"],
        read: &["HGETALL %", "HEXPIRETIME % FIELDS 3 lasting field1 field2"],
    },
    Sample {
        create: &["XGROUP CREATE % group 0 MKSTREAM"],
        add: &["XADD % #-1 field #", "XREADGROUP GROUP group consumer STREAMS % >"],
        read: &["XRANGE % - +", "XPENDING % group", "XINFO GROUPS %"],
    },
    Sample {
        create: &[r#"JSON.SET % $ {"list":[],"text":"é","none":null}"#],
        add: &[r#"JSON.ARRAPPEND % $.list {"n":#,"x":#.25}"#],
        read: &["JSON.GET %"],
    },
    Sample {
        create: &[],
        add: &[r#"VADD % VALUES 3 1 # -2 element# NOQUANT SETATTR {"n":#}"#],
        read: &[
            "VRANGE % - +",
            "VEMB % element2",
            "VGETATTR % element2",
            "VSIM % ELE element1 COUNT 2 TRUTH",
        ],
    },
    Sample {
        create: &[],
        add: &["ARINSERT % # #.50 a-longer-element-#", "ARSET % #000000 sparse"],
        read: &["ARSCAN % 0 18446744073709551614", "ARNEXT %", "ARLEN %"],
    },
    Sample {
        create: &[
            "TS.CREATE % RETENTION 100000000 CHUNK_SIZE 128 LABELS key %",
            "TS.CREATE %:sums ENCODING UNCOMPRESSED",
            "TS.CREATERULE % %:sums AGGREGATION sum 7000",
        ],
        add: &["TS.ADD % #000 #.25"],
        read: &["TS.RANGE % - +", "TS.RANGE %:sums - +", "TS.MGET WITHLABELS FILTER key=%"],
    },
    Sample {
        create: &["BF.RESERVE % 0.001 20"],
        add: &["BF.ADD % item#"],
        read: &["BF.DEBUG %", "BF.SCANDUMP % 0", "BF.SCANDUMP % 1", "BF.MEXISTS % item1 item150 other"],
    },
    Sample {
        create: &["CF.RESERVE % 32 EXPANSION 2"],
        add: &["CF.INSERT % ITEMS item# deleted#", "CF.DEL % deleted#"],
        read: &["CF.DEBUG %", "CF.SCANDUMP % 1", "CF.MEXISTS % item1 item150 deleted1"],
    },
    Sample {
        create: &["CMS.INITBYDIM % 50 3"],
        add: &["CMS.INCRBY % item# #"],
        read: &["CMS.INFO %", "CMS.QUERY % item1 item150 other"],
    },
    Sample {
        // Redis decays counters at random. A decay factor of 1e-300 practically prevents that.
        create: &["TOPK.RESERVE % 5 1000 4 1e-300"],
        add: &["TOPK.INCRBY % item# #"],
        read: &["TOPK.INFO %", "TOPK.LIST % WITHCOUNT", "TOPK.COUNT % item1 item150 other"],
    },
    Sample {
        create: &["TDIGEST.CREATE % COMPRESSION 5000"],
        add: &["TDIGEST.ADD % #.5"],
        read: &["TDIGEST.QUANTILE % 0 0.3 0.5 1", "TDIGEST.RANK % 2 100 inf", "TDIGEST.TRIMMED_MEAN % 0 1"],
    },
    Sample { create: &[], add: &["FT.SUGADD % word# #"], read: &["FT.SUGLEN %", "FT.SUGGET % word MAX 3"] },
];

/// The number of additions per round. The first size keeps the compact encodings, and the second does not.
const SIZES: [usize; 2] = [3, 200];

/// Returns the name, the sample and the size of each key.
fn keys() -> impl Iterator<Item = (String, &'static Sample, usize)> {
    let samples = SAMPLES.iter().enumerate();
    samples.flat_map(|(index, sample)| SIZES.map(|size| (format!("{{key{index}x{size}}}"), sample, size)))
}

/// Returns the commands that create the keys in round 0, and extend them in every round. The name of each
/// key is a hash tag, so that they work in a cluster too.
pub(crate) fn write_commands(round: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, sample, size) in keys() {
        let creation = sample.create.iter().filter(|_| round == 0).map(|line| (*line).to_owned());
        let additions = (round * size + 1..=(round + 1) * size)
            .flat_map(|number| sample.add.iter().map(move |line| line.replace('#', &number.to_string())));
        lines.extend(creation.chain(additions).map(|line| line.replace('%', &key)));
    }
    lines
}

fn write(session: &mut Session, round: usize) {
    for line in write_commands(round) {
        let reply = session.client.line(&line);
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

fn assert_equal(when: &str, expected: &mut Session, found: &mut Session) {
    for (key, sample, _) in keys() {
        for line in ["TYPE %", "DBSIZE"].iter().chain(sample.read).map(|line| line.replace('%', &key)) {
            let args = words(&line);
            let name = line.split(' ').next().filter(|name| UNORDERED.contains(name)).unwrap_or_default();
            let [a, b] = [&mut *expected, &mut *found].map(|session| normalize(name, session.call(&args)));
            let is_equal = !a.starts_with(b"-") && (a == b || (a.is_ascii() && same_numbers(&a, &b)));
            assert!(is_equal, "{when}: {line}\nexpected {}\n   found {}", a.escape_ascii(), b.escape_ascii());
        }
    }
}

/// Saves the data of `source`, and starts another server from that file.
fn start_from_copy(source: &mut Session, program: &str, args: &[&str], dir: &Path) -> Session {
    assert_eq!(source.client.line("SAVE"), Reply::Text("OK".into()));
    std::fs::copy(source.process.dir().join("dump.rdb"), dir.join("dump.rdb")).unwrap();
    let process = ServerProcess::start(program, dir, &[&["--save", ""], args].concat(), Readiness::Logged);
    Session { client: process.connect(), process }
}

#[test]
#[ignore = "needs redis-8, rejson.so, redisearch.so, redisbloom.so, redistimeseries.so"]
fn rdb_file_with_every_type_moves_to_aikv_and_back() {
    let (program, options) = (reference("redis-8"), all_module_options());
    let args: Vec<&str> = options.iter().map(String::as_str).collect();
    let mut original = Session::start_with(&program, &args);
    write(&mut original, 0);
    let types: BTreeSet<String> =
        keys().map(|(key, ..)| original.client.inline(&format!("TYPE {key}"))).collect();
    assert_eq!(types, value_types().map(|kind| format!("+{}", kind.name())).collect(), "extend SAMPLES");

    // Write again after each move, to check that the internal state was transferred along with the visible
    // content.
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut aikv = start_from_copy(&mut original, AIKV, &[], dirs[0].path());
    assert_equal("in AiKv", &mut original, &mut aikv);
    write(&mut original, 1);
    write(&mut aikv, 1);
    assert_equal("after writes to AiKv", &mut original, &mut aikv);

    let mut returned = start_from_copy(&mut aikv, &program, &args, dirs[1].path());
    assert_equal("back in Redis", &mut original, &mut returned);
    write(&mut original, 2);
    write(&mut returned, 2);
    assert_equal("after writes to the second Redis", &mut original, &mut returned);
}
