//! Checks the command specs against reference data from Redis, and against rules that every spec must follow.
//!
//! `tests/fixtures/commands.tsv` lists the name, version, group, arity, flags, ACL categories and key specs
//! of the core commands of Redis 8.10, plus the Redis 8.12 commands that AiKv supports. [`LEVEL_8_8`] has the
//! key specs that AiKv keeps from Redis 8.8. `tests/fixtures/command-tips.tsv` has the tips that Redis 8.8
//! reports.
//!
//! `tests/fixtures/not-yet.txt` lists the Redis 7.4 commands that AiKv does not implement. The list may only
//! shrink. `AIKV_UPDATE_DOCS=1` removes the commands that have been implemented.

use aikv::testing::server::command_table;
use aikv_db::command::key_specs::{effective_access, legacy_range};
use aikv_db::command::spec::{ACL_NAMES, BeginSearch, FLAG_NAMES, FindKeys, Flags, KeySpec, Spec, access};
use aikv_db::command::table::CommandTable;
use aikv_db::command::usage::{self, ArgKind, UsageArg};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Values that differ between Redis 8.8 and 8.10, as (command, column, value in 8.8).
const LEVEL_8_8: &[(&str, &str, &str)] = &[
    // Redis 8.10 marks the key specs of these as incomplete.
    (
        "GEORADIUS",
        "key_specs",
        "index(index=1)>range(lastkey=0,keystep=1,limit=0):RO+access ; \
         keyword(keyword=STORE,startfrom=6)>range(lastkey=0,keystep=1,limit=0):OW+update ; \
         keyword(keyword=STOREDIST,startfrom=6)>range(lastkey=0,keystep=1,limit=0):OW+update",
    ),
    (
        "GEORADIUSBYMEMBER",
        "key_specs",
        "index(index=1)>range(lastkey=0,keystep=1,limit=0):RO+access ; \
         keyword(keyword=STORE,startfrom=5)>range(lastkey=0,keystep=1,limit=0):OW+update ; \
         keyword(keyword=STOREDIST,startfrom=5)>range(lastkey=0,keystep=1,limit=0):OW+update",
    ),
    (
        "XREAD",
        "key_specs",
        "keyword(keyword=STREAMS,startfrom=1)>range(lastkey=-1,keystep=1,limit=2):RO+access",
    ),
    (
        "XREADGROUP",
        "key_specs",
        "keyword(keyword=STREAMS,startfrom=4)>range(lastkey=-1,keystep=1,limit=2):RO+access",
    ),
    // RedisJSON declares only the first key, so ACL checks and cluster routing miss the others.
    ("JSON.MGET", "key_specs", "index(index=1)>range(lastkey=-2,keystep=1,limit=0):RO"),
];

const READS_FIRST_KEY: &str = "index(index=1)>range(lastkey=0,keystep=1,limit=0):RO";

/// Values that RedisBloom declares wrongly or not at all, as (command, column, value).
const REDISBLOOM_CORRECTIONS: &[(&str, &str, &str)] = &[
    ("BF.DEBUG", "arity", "2"),
    ("BF.DEBUG", "key_specs", READS_FIRST_KEY),
    ("BF.SCANDUMP", "key_specs", READS_FIRST_KEY),
    ("CF.COMPACT", "arity", "2"),
    ("CF.COMPACT", "flags", "write,module,fast"),
    ("CF.COMPACT", "key_specs", "index(index=1)>range(lastkey=0,keystep=1,limit=0):RW"),
    ("CF.DEBUG", "arity", "2"),
    ("CF.DEBUG", "key_specs", READS_FIRST_KEY),
    ("CF.SCANDUMP", "key_specs", READS_FIRST_KEY),
    ("CMS.MERGE", "flags", "write,denyoom,module,movablekeys"),
    (
        "CMS.MERGE",
        "key_specs",
        "index(index=1)>range(lastkey=0,keystep=1,limit=0):RW ; \
         index(index=2)>keynum(keynumidx=0,firstkey=1,keystep=1):RO",
    ),
];

/// Values that follow Valkey 9.2 because it has additional options, as (command, column, value).
const VALKEY_9_2: &[(&str, &str, &str)] = &[
    ("CLUSTER REPLICATE", "arity", "-3"),
    ("EXEC", "arity", "-1"),
    ("MOVE", "arity", "-3"),
    ("SISMEMBER", "arity", "-3"),
];

/// Values that differ because AiKv has additional options, as (command, column, value).
const AIKV_OPTIONS: &[(&str, &str, &str)] = &[
    ("CLUSTER FORGET", "arity", "-3"),
    ("CLUSTER NODES", "arity", "-2"),
    ("REPLICAOF", "arity", "-3"),
    ("SLAVEOF", "arity", "-3"),
];

/// Commands whose arity differs from what their usage line implies, with the reason.
const OTHER_ARITY: &[(&str, &str)] = &[
    ("quit", "takes arguments and ignores them"),
    ("psync", "Redis accepts more arguments than it reads"),
    ("replconf", "its options are internal, and Redis documents none"),
    ("hotkeys|start", "missing arguments have their own error message"),
    ("client|kill", "each filter of the new form is optional, but at least one is required"),
];

/// The command groups of COMMAND DOCS.
const GROUPS: &[&str] = &[
    "array",
    "bf",
    "bitmap",
    "cf",
    "cluster",
    "cms",
    "connection",
    "generic",
    "geo",
    "hash",
    "hyperloglog",
    "json",
    "list",
    "pubsub",
    "scripting",
    "search",
    "server",
    "set",
    "sorted-set",
    "stream",
    "string",
    "tdigest",
    "timeseries",
    "topk",
    "transactions",
    "vector-set",
];

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

fn table() -> CommandTable {
    command_table()
}

/// Returns the reference data by command and column, with the overrides applied.
fn fixtures() -> BTreeMap<String, BTreeMap<String, String>> {
    let text = std::fs::read_to_string(file("commands.tsv")).expect("commands.tsv is readable");
    let mut lines = text.lines();
    let columns: Vec<&str> = lines.next().expect("a header line").split('\t').collect();
    let mut fixtures = BTreeMap::new();
    for line in lines {
        let fields = columns.iter().zip(line.split('\t'));
        let fields: BTreeMap<String, String> =
            fields.map(|(column, value)| (column.to_string(), value.to_string())).collect();
        fixtures.insert(fields["name"].clone(), fields);
    }
    for (name, column, value) in
        LEVEL_8_8.iter().chain(VALKEY_9_2).chain(AIKV_OPTIONS).chain(REDISBLOOM_CORRECTIONS)
    {
        let fixture = fixtures
            .get_mut(*name)
            .and_then(|fields| fields.get_mut(*column))
            .expect("a known command and column");
        assert!(sorted(fixture) != sorted(value), "{name}: {column} equals the fixture; remove the override");
        *fixture = value.to_string();
    }
    let is_vector_set =
        |fields: &BTreeMap<String, String>| fields["group"] == "module" && fields["name"].starts_with('V');
    for fields in fixtures.values_mut().filter(|fields| is_vector_set(fields)) {
        override_vector_set_command(fields);
    }
    fixtures
}

/// In Redis, all vector set commands require write access to their key, and have no ACL category.
fn override_vector_set_command(fields: &mut BTreeMap<String, String>) {
    let is_write = fields["flags"].contains("write");
    fields.insert("group".into(), "vector-set".into());
    fields.insert("acl".into(), if is_write { "write" } else { "read" }.into());
    if !is_write {
        fields.insert("key_specs".into(), fields["key_specs"].replace("RW+access+update", "RO+access"));
    }
}

/// Splits a comma-separated list and sorts it. Key specs are returned unchanged.
fn sorted(text: &str) -> Vec<&str> {
    if text.contains('>') {
        return vec![text];
    }
    let mut items: Vec<&str> = text.split(',').filter(|item| !item.is_empty()).collect();
    items.sort_unstable();
    items
}

fn name_of(spec: &Spec) -> String {
    spec.name.to_uppercase().replace('|', " ")
}

fn flags_of(spec: &Spec) -> String {
    let shown = |(flag, name): &&(Flags, &str)| spec.flags.has(*flag) && !name.is_empty();
    let mut names: Vec<&str> = FLAG_NAMES.iter().filter(shown).map(|(_, name)| *name).collect();
    if legacy_range(spec).movable && !names.contains(&"movablekeys") {
        names.push("movablekeys");
    }
    names.join(",")
}

fn categories_of(spec: &Spec) -> String {
    let all = spec.acl_categories();
    let names: Vec<&str> =
        ACL_NAMES.iter().filter(|(category, _)| all.has(*category)).map(|(_, name)| *name).collect();
    names.join(",")
}

fn key_specs_of(spec: &Spec) -> String {
    // These modules declare no logical access flags, so any key permission satisfies their ACL check.
    let is_undeclared = ["json", "bf", "cf", "cms", "topk", "tdigest"].contains(&spec.group);
    let declared = if is_undeclared { access::RO | access::RW } else { u32::MAX };
    let text = |key: &KeySpec| key_spec_text(&KeySpec { access: key.access & declared, ..*key });
    spec.keys.iter().map(text).collect::<Vec<_>>().join(" ; ")
}

fn key_spec_text(spec: &KeySpec) -> String {
    let begin = match spec.begin {
        BeginSearch::Index(index) => format!("index(index={index})"),
        BeginSearch::Keyword(keyword, from) => format!("keyword(keyword={keyword},startfrom={from})"),
        BeginSearch::Unknown => "unknown()".to_owned(),
    };
    let find = match spec.find {
        FindKeys::Range { last, step, limit } => {
            format!("range(lastkey={last},keystep={step},limit={limit})")
        }
        FindKeys::KeyNum { at, first, step } => {
            format!("keynum(keynumidx={at},firstkey={first},keystep={step})")
        }
        FindKeys::Unknown => "unknown()".to_owned(),
    };
    let flags = access::NAMES.iter().filter(|(flag, _)| spec.access & flag != 0).map(|(_, name)| *name);
    format!("{begin}>{find}:{}", flags.collect::<Vec<_>>().join("+"))
}

#[test]
fn specs_match_redis_reference_data() {
    let fixtures = fixtures();
    let mut mismatches = Vec::new();
    for command in table().commands() {
        let spec = command.spec;
        let name = name_of(spec);
        // Skip the commands of RediSearch and RedisTimeSeries, which declare no arity. RediSearch also
        // declares index names as keys, and RedisTimeSeries omits the destination keys of rules.
        let is_undeclared = ["search", "timeseries"].contains(&spec.group);
        if spec.origin().0 != "Redis" || is_undeclared {
            continue;
        }
        let Some(fixture) = fixtures.get(&name) else {
            mismatches.push(format!("{name}: not a core command of Redis"));
            continue;
        };
        let columns = [
            ("since", spec.since.to_owned()),
            ("group", spec.group.to_owned()),
            ("arity", spec.arity.to_string()),
            ("flags", flags_of(spec)),
            ("acl", categories_of(spec)),
            ("key_specs", key_specs_of(spec)),
        ];
        for (column, value) in columns {
            let expected = &fixture[column];
            if sorted(&value) != sorted(expected) {
                mismatches.push(format!("{name}: {column} is\n    {value}, but Redis has\n    {expected}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// The ACL categories that the search and time series commands have in Redis 8.8, besides that of their
/// module. Commands that are newer follow Redis 8.10. A subcommand has the permissions of its container.
const MODULE_CATEGORIES: &[(&str, &str)] = &[
    (
        "",
        "ft.create ft._createifnx ft.alter ft._alterifnx ft.aliasadd ft._aliasaddifnx ft.aliasupdate \
         ft.aliasdel ft._aliasdelifx ft.aliaslist ft.dictadd ft.dictdel ft.dictdump ft.synupdate ft.syndump \
         ft.explain ft.explaincli ft.info ft.spellcheck",
    ),
    (
        "read",
        "ft.search ft.aggregate ft.cursor ft.hybrid ft.profile ft.get ft.mget ft.sugget ft.suglen ts.range \
         ts.revrange ts.nrange ts.nrevrange ts.read ts.mget ts.mrange ts.mrevrange ts.queryindex \
         ts.querylabels",
    ),
    (
        "write",
        "ft.del ft.sugadd ft.sugdel ft._dropifx ts.alter ts.createrule ts.add ts.madd ts.incrby ts.decrby \
         ts.del",
    ),
    ("read,fast", "ts.get ts.info"),
    ("write,fast", "ts.create ts.deleterule"),
    ("read,slow,dangerous", "ft.tagvals"),
    ("write,slow,dangerous", "ft.drop ft.dropindex ft._dropindexifx"),
    ("admin", "ft.config"),
    ("admin,slow", "ft._list"),
];

#[test]
fn search_and_time_series_commands_have_the_categories_of_redis() {
    let table = table();
    let specs = table.commands().iter().map(|command| command.spec);
    for spec in specs.filter(|spec| ["search", "timeseries"].contains(&spec.group)) {
        let name = spec.container().unwrap_or(spec.name);
        let row = MODULE_CATEGORIES.iter().find(|(_, names)| names.split(' ').any(|it| it == name));
        let expected = format!("{},{}", row.expect(name).0, spec.group);
        assert_eq!(sorted(&categories_of(spec)), sorted(&expected), "{}", spec.name);
    }
}

#[test]
fn tips_match_redis_reference_data() {
    let text = std::fs::read_to_string(file("command-tips.tsv")).expect("command-tips.tsv is readable");
    let table = table();
    let tips: BTreeMap<&str, String> =
        table.commands().iter().map(|command| (command.spec.name, command.spec.tips.join(","))).collect();
    for (name, expected) in text.lines().map(|line| line.split_once('\t').expect("two columns")) {
        assert_eq!(tips[name], expected, "{name}");
    }
}

#[test]
fn list_of_unimplemented_commands_only_shrinks() {
    let have: BTreeSet<String> = table().commands().iter().map(|command| name_of(command.spec)).collect();
    let level = |since: &str| {
        let mut parts = since.split('.').map(|part| part.parse::<u32>().expect("a version"));
        (parts.next().expect("a version"), parts.next().expect("a version"))
    };
    let fixtures = fixtures();
    let expected = fixtures.iter().filter(|(_, fixture)| level(&fixture["since"]) <= (7, 4));
    let missing: BTreeSet<&str> =
        expected.map(|(name, _)| name.as_str()).filter(|name| !have.contains(*name)).collect();
    let path = file("not-yet.txt");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let listed: BTreeSet<&str> = text.lines().collect();
    let lost: Vec<_> = missing.difference(&listed).collect();
    assert!(lost.is_empty() || text.is_empty(), "these commands are no longer implemented: {lost:?}");
    if missing != listed {
        assert!(
            std::env::var_os("AIKV_UPDATE_DOCS").is_some(),
            "not-yet.txt lists commands that are now implemented: run make docs"
        );
        let text: String = missing.iter().map(|name| format!("{name}\n")).collect();
        std::fs::write(path, text).expect("the list can be written");
    }
}

/// Returns the minimum number of command arguments that a usage node consumes.
fn min_args(arg: &UsageArg) -> usize {
    if arg.optional {
        return 0;
    }
    let token = usize::from(arg.token.is_some());
    match &arg.kind {
        ArgKind::PureToken => 1,
        ArgKind::Value(_) => 1 + token,
        ArgKind::OneOf(parts) => token + parts.iter().map(min_args).min().unwrap_or(0),
        ArgKind::Block(parts) => token + parts.iter().map(min_args).sum::<usize>(),
    }
}

/// Returns true if a usage node can consume more than its minimum number of arguments.
fn varies(arg: &UsageArg) -> bool {
    let inside = match &arg.kind {
        ArgKind::OneOf(parts) => {
            parts.iter().any(|part| varies(part) || min_args(part) != min_args(&parts[0]))
        }
        ArgKind::Block(parts) => parts.iter().any(varies),
        ArgKind::Value(_) | ArgKind::PureToken => false,
    };
    arg.optional || arg.multiple || inside
}

fn has_key(args: &[UsageArg]) -> bool {
    args.iter().any(|arg| arg.key_spec.is_some() || has_key(arg.parts()))
}

#[test]
fn usage_lines_match_arity_and_key_specs() {
    for command in table().commands().iter().filter(|command| command.subcommands.is_empty()) {
        let spec = command.spec;
        let args = usage::parse(spec.usage).unwrap_or_else(|error| panic!("{}: {error}", spec.name));
        let names = 1 + usize::from(spec.container().is_some());
        let min_argc = (names + args.iter().map(min_args).sum::<usize>()) as i32;
        let arity = if args.iter().any(varies) { -min_argc } else { min_argc };
        let excused = OTHER_ARITY.iter().any(|(name, _)| *name == spec.name);
        assert_eq!(
            arity != spec.arity,
            excused,
            "{}: arity is {}, usage implies {arity}",
            spec.name,
            spec.arity
        );
        let args = usage::arguments(spec);
        let has_key_spec = spec.keys.iter().any(|key_spec| key_spec.access & access::NOT_KEY == 0);
        assert_eq!(has_key(&args), has_key_spec, "{}: usage and key specs disagree about keys", spec.name);
    }
}

#[test]
fn specs_are_internally_consistent() {
    let table = table();
    let mut names = BTreeSet::new();
    for command in table.commands() {
        let (spec, flags) = (command.spec, command.spec.flags);
        let name = spec.name;
        assert!(names.insert(name), "{name} is declared twice");
        assert_eq!(name, name.to_lowercase(), "names must be lowercase");
        assert!(GROUPS.contains(&spec.group), "{name}: group {}", spec.group);
        assert_eq!(
            spec.origin().1.split('.').filter(|part| part.parse::<u32>().is_ok()).count(),
            3,
            "{name}: since"
        );
        assert!(spec.arity != 0 && spec.arity.abs() > i32::from(spec.container().is_some()), "{name}: arity");
        assert!(
            spec.summary.ends_with('.') && spec.summary.len() > 10,
            "{name}: the summary must be a sentence"
        );
        assert!(!flags.has(Flags::WRITE | Flags::READONLY), "{name}: both write and readonly");
        // Subscriptions and HIMPORT PREPARE allocate memory in the client, not in the dataset.
        let takes_memory = flags.any(Flags::WRITE | Flags::PUSH_REPLY) || name == "himport|prepare";
        assert!(!flags.has(Flags::DENYOOM) || takes_memory, "{name}: denyoom without write");
        assert!(!flags.has(Flags::CONTAINER) || !command.subcommands.is_empty(), "{name}: no subcommands");
        let has_keys = spec.keys.iter().any(|key_spec| key_spec.access & access::NOT_KEY == 0);
        let on_data = flags.any(Flags::WRITE | Flags::READONLY | Flags::SCRIPT_RUNNER | Flags::REVEALS_DATA);
        assert!(
            !has_keys || on_data || command.spec.group == "transactions",
            "{name}: has keys, but neither reads nor writes"
        );
        for key_spec in spec.keys {
            let kinds = access::RO | access::RW | access::OW | access::RM;
            let not_key = key_spec.access & access::NOT_KEY != 0;
            assert!(not_key || (key_spec.access & kinds).count_ones() == 1, "{name}: one of RO, RW, OW, RM");
            let reads =
                key_spec.access & (kinds | access::INSERT | access::DELETE | access::UPDATE) == access::RO;
            // PFCOUNT caches its estimate in the key.
            let only_reads = flags.has(Flags::READONLY) && !flags.has(Flags::MAY_REPLICATE);
            assert!(!only_reads || reads || not_key, "{name}: read-only command has a key spec that writes");
        }
    }
}

/// A slot migration delays the writers of some keys, which needs the names of the keys that a write changes.
#[test]
fn each_write_command_with_keys_changes_one_of_them() {
    let mut undeclared = Vec::new();
    for command in table().commands().iter().filter(|command| command.has_flag(Flags::WRITE)) {
        let (spec, is_changed) = (command.spec, |flags: u32| flags & access::RO == 0);
        if !spec.keys.is_empty() && !spec.keys.iter().any(|key| is_changed(key.access)) {
            assert!(spec.keys.iter().all(|key| is_changed(effective_access(spec, key.access))));
            undeclared.push(spec.name);
        }
    }
    // Check that a command really changes all its keys before you add it here.
    assert_eq!(undeclared, ["xreadgroup"]);
}
