//! Compares what a leader can send to its followers with the frozen list of the last release. An old follower
//! halts at anything else, so each addition must wait for a newer cluster version.

use aikv::testing::server::command_table;
use aikv_cluster::version::PROTOCOL_VERSION;
use aikv_config::{ClusterVersion, OPTIONS};
use aikv_db::command::spec::{Flags, SPEC, Spec};
use aikv_db::value::MODULE_TYPES;
use regex::Regex;
use std::fs;

/// The cluster version of the last release.
const FROZEN_VERSION: ClusterVersion = ClusterVersion::V6;

/// The additions that have no `min_cluster_version`, such as a new argument. Each is a line in the format of
/// the list, with the version that the code checks before the addition reaches a log or a snapshot.
const GATED_IN_CODE: &[(&str, ClusterVersion)] = &[
    ("rdb-opcode KEY_NO_EVICT: 241", ClusterVersion::V7),
    ("rdb-type SET_LISTPACK_EX: 34", ClusterVersion::V7),
    ("rdb-type SET_METADATA: 35", ClusterVersion::V7),
    // Propagated as SET, so NX and XX never reach a log.
    (
        "command increx: key [BYINT increment | BYFLOAT increment] [LBOUND lowerbound] [UBOUND upperbound] \
         [SATURATE] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
         PERSIST] [ENX] [NX | XX]",
        ClusterVersion::V7,
    ),
    // Propagated as ZREM and ZADD.
    (
        "command zmovemember: source destination MEMBERS nummembers member [member ...] [NX | XX]",
        ClusterVersion::V7,
    ),
    // These forms of Redis 8.12 are always propagated and saved as older equivalents.
    ("command bitconvert: key", ClusterVersion::V7),
    (
        "command bitroarop: <AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE> destkey key [key ...]",
        ClusterVersion::V7,
    ),
    ("command cms.initbydim: key width depth [CELL_SIZE bytes]", ClusterVersion::V7),
    ("command cms.initbyprob: key error-rate probability [CELL_SIZE bytes]", ClusterVersion::V7),
    ("command topk._add_seeded: key seed item [item ...]", ClusterVersion::V7),
    ("command topk._incrby_seeded: key seed item increment [item increment ...]", ClusterVersion::V7),
    ("rdb-module trietype0: encoding 2", ClusterVersion::V7),
    ("rdb-type BITMAP: 33", ClusterVersion::V7),
];

const INSTRUCTIONS: &str = "\
A node of the last release would halt at these in a rolling upgrade. Do not add to the frozen list.
- Once per release, add a constant to ClusterVersion, and raise PROTOCOL_VERSION to it.
- For a new command or replicated option, set min_cluster_version to the new version.
- For a new argument, record or RDB type, check that version before you write it, as with
  Ctx::require_cluster_version. Then add the line above to GATED_IN_CODE in this test.
- Restore what was removed, because the logs of the last release can contain it.
- Keep the names of placeholders and constants, because the list cannot change.
See 'Add a command' in docs/development.md.";

/// Something that a follower must be able to apply.
struct Feature {
    /// `<kind> <name>: <syntax>`.
    line: String,
    /// The `min_cluster_version`, which gates each use of a command or option.
    declared_version: ClusterVersion,
    /// The declared version, or the one in [`GATED_IN_CODE`].
    min_version: ClusterVersion,
}

impl Feature {
    fn new(kind: &str, name: &str, syntax: &str, declared: ClusterVersion) -> Feature {
        let line = format!("{kind} {name}: {syntax}").trim_end().to_owned();
        let gate = GATED_IN_CODE.iter().find(|(gated, _)| *gated == line);
        Feature {
            min_version: gate.map_or(declared, |(_, version)| *version),
            declared_version: declared,
            line,
        }
    }

    fn from_command(spec: &Spec) -> Option<Feature> {
        let is_write = spec.flags.any(Flags::WRITE | Flags::MAY_REPLICATE | Flags::WRITE_IN_CLUSTER);
        is_write.then(|| Feature::new("command", spec.name, spec.usage, spec.min_cluster_version))
    }
}

/// Reads the constants from the source, because a new one could be left out of an exported list.
fn private_records() -> Vec<Feature> {
    let source = include_str!("../../src/cluster/private_record.rs");
    let constant = Regex::new(r#"const \w+: [^=]+= b"(aikv-[^"]+)""#).unwrap();
    let mut features = Vec::new();
    for (_, [kind]) in constant.captures_iter(source).map(|found| found.extract()) {
        let comment = Regex::new(&format!("/// `{kind}( [^`]*|)`")).unwrap().captures(source);
        let syntax = comment.unwrap_or_else(|| panic!("document the syntax of {kind} in PrivateRecord"));
        features.push(Feature::new("record", kind, syntax[1].trim(), ClusterVersion::ANY));
    }
    features
}

/// Includes the types that AiKv only reads, because `RESTORE` can pass them on.
fn rdb_types() -> Vec<Feature> {
    let source = include_str!("../../crates/aikv-persistence/src/rdb/format.rs");
    let constant = Regex::new(r"const (\w+): u8 = ([^;]+);").unwrap();
    let mut features = Vec::new();
    for (module, kind) in [("mod kind {", "rdb-type"), ("mod opcode {", "rdb-opcode")] {
        let (_, rest) = source.split_once(module).expect(module);
        let (body, _) = rest.split_once("\n}").expect("the module ends");
        for found in constant.captures_iter(body) {
            features.push(Feature::new(kind, &found[1], &found[2], ClusterVersion::ANY));
        }
    }
    for module_type in MODULE_TYPES {
        let encoding = format!("encoding {}", module_type.newest_version);
        features.push(Feature::new("rdb-module", module_type.name, &encoding, ClusterVersion::ANY));
    }
    features
}

fn current_features() -> Vec<Feature> {
    let mut features = private_records();
    features.extend(rdb_types());
    features.extend(command_table().commands().iter().filter_map(|entry| Feature::from_command(entry.spec)));
    for option in OPTIONS.iter().filter(|option| option.is_replicated()) {
        features.push(Feature::new("option", option.name, "", option.min_cluster_version));
    }
    features.sort_by(|a, b| a.line.cmp(&b.line));
    features
}

fn find_violations(frozen: &str, features: &[Feature]) -> Vec<String> {
    let mut violations = Vec::new();
    for feature in features {
        if feature.min_version <= FROZEN_VERSION && !frozen.lines().any(|line| line == feature.line) {
            violations.push(format!("has no newer version: {}", feature.line));
        }
    }
    for name in frozen.lines().filter_map(|line| line.split(':').next()) {
        match features.iter().find(|feature| feature.line.split(':').next() == Some(name)) {
            None => violations.push(format!("was removed: {name}")),
            Some(feature) if feature.declared_version > FROZEN_VERSION => {
                violations.push(format!("was released, so gate only its new argument: {name}"));
            }
            Some(_) => {}
        }
    }
    violations
}

#[test]
fn additions_to_the_frozen_version_need_a_newer_one() {
    let path = format!("{}/tests/fixtures/cluster-version-{FROZEN_VERSION}.txt", env!("CARGO_MANIFEST_DIR"));
    let features = current_features();
    // An existing list is never rewritten, so updating the fixtures cannot hide an addition.
    if std::env::var_os("AIKV_UPDATE_FIXTURES").is_some() && !fs::exists(&path).unwrap() {
        let released = features.iter().filter(|feature| feature.min_version <= FROZEN_VERSION);
        fs::write(&path, String::from_iter(released.flat_map(|feature| [&feature.line, "\n"]))).unwrap();
    }
    let frozen = fs::read_to_string(&path).expect(
        "AIKV_UPDATE_FIXTURES=1 cargo test --test in_process cluster_version:: writes a missing list",
    );
    let violations = find_violations(&frozen, &features);
    assert!(violations.is_empty(), "{}\n\n{INSTRUCTIONS}", violations.join("\n"));
    for Feature { line, min_version, .. } in &features {
        assert!(*min_version <= PROTOCOL_VERSION, "raise PROTOCOL_VERSION for {line}");
    }
}

#[test]
fn added_changed_and_removed_writes_are_reported() {
    const NEXT_VERSION: ClusterVersion = ClusterVersion(FROZEN_VERSION.0 + 1);
    const OLD: Spec = Spec { name: "old", usage: "key", flags: Flags::WRITE, ..SPEC };
    const NEW: Spec = Spec { name: "new", ..OLD };
    let check = |specs: &[Spec]| {
        find_violations("command old: key", &Vec::from_iter(specs.iter().filter_map(Feature::from_command)))
    };
    assert_eq!(check(&[OLD, NEW]), ["has no newer version: command new: key"]);
    assert_eq!(check(&[OLD, Spec { min_cluster_version: FROZEN_VERSION, ..NEW }]).len(), 1);
    assert_eq!(check(&[Spec { usage: "key [NX]", ..OLD }]), ["has no newer version: command old: key [NX]"]);
    assert_eq!(check(&[]), ["was removed: command old"]);
    assert_eq!(
        check(&[Spec { usage: "key [NX]", min_cluster_version: NEXT_VERSION, ..OLD }]),
        ["was released, so gate only its new argument: command old"]
    );
    assert!(check(&[OLD, Spec { min_cluster_version: NEXT_VERSION, ..NEW }]).is_empty());
    assert!(check(&[OLD, Spec { flags: Flags::READONLY, ..NEW }]).is_empty());
}
