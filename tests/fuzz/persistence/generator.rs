//! Generates requests from the usage lines of the command table. The name of an argument selects a list of
//! values. Each list has boundary cases and a few common values. The common values let commands find each
//! other's data.

use super::snapshot::{DATABASES, Value};
use aikv_db::command::spec::Spec;
use aikv_db::command::usage::{ArgKind, UsageArg, arguments};
use aikv_sys::util::digest::{hex, sha1};
use aikv_sys::util::rng::Rng;

pub type Request = Vec<Vec<u8>>;

/// The command groups that have keys of their own, each with the commands that fill the key `%`.
const DATA_TYPES: &[(&str, &[&str])] = &[
    ("string", &["SET % 1", "EXPIRE % 9999999"]),
    ("bitmap", &["SETBIT % 9 1"]),
    ("hyperloglog", &["PFADD % a b c"]),
    ("list", &["RPUSH % a b c 1 2 a"]),
    ("set", &["SADD % 1 2 3", "SADD % a b", "SEXPIRE % 9999999 MEMBERS 2 2 b"]),
    ("sorted-set", &["ZADD % 1 a 2 b 2 c 3 1"]),
    ("geo", &["GEOADD % 1 1 a 2 2 b 1 2 c"]),
    ("hash", &["HSET % a 1 b 2.5 c x", "HEXPIRE % 9999999 FIELDS 1 b"]),
    (
        "array",
        &["ARINSERT % a 1 2.5", "ARSET % 4090 a b c d e f g h i j k l m n o p q r s t u v w x y z 1 2"],
    ),
    ("json", &[r#"JSON.SET % $ {"a":[1,2.5,[3]],"b":{"a":true,"c":"x"},"c":7}"#]),
    ("bf", &["BF.INSERT % CAPACITY 2 ITEMS a b c"]),
    ("cf", &["CF.INSERT % CAPACITY 8 ITEMS a a a b c 1 2 3 4 5"]),
    ("cms", &["CMS.INITBYDIM % 5 2", "CMS.INCRBY % a 1 b 2"]),
    ("topk", &["TOPK.RESERVE % 2 2 2 0.9", "TOPK.ADD % a b c a"]),
    ("tdigest", &["TDIGEST.CREATE % COMPRESSION 2", "TDIGEST.ADD % 1 2 2 3 5 8 13 21 34 55 89"]),
    ("search", &["FT.SUGADD % a 1 PAYLOAD b", "FT.SUGADD % b 2.5"]),
    (
        "vector-set",
        &["VADD % VALUES 2 1 2 a", r#"VADD % VALUES 2 2 1 b SETATTR {"a":1}"#, "VADD % VALUES 2 -1 1 c"],
    ),
    (
        "timeseries",
        &[
            "TS.ADD % 1 1.5 DUPLICATE_POLICY SUM LABELS a 1",
            // Both keys exist, and they have a rule in half of the batches.
            "TS.CREATE timeseries:0",
            "TS.CREATE timeseries:1",
            "TS.CREATERULE % timeseries:1 AGGREGATION avg 2",
            "TS.DELETERULE timeseries:0 %",
            "TS.MADD % 2 0.1 % 5 3 % 6 -1",
        ],
    ),
    (
        "stream",
        &[
            "XADD % 1 a 1",
            "XADD % 2 a 1",
            "XADD % 3 b 1",
            "XADD % 4 a 1",
            "XADD % 5 a 1",
            "XGROUP CREATE % a 0 MKSTREAM",
            "XREADGROUP GROUP a a COUNT 3 STREAMS % >",
        ],
    ),
];

/// The body of every script and function. Its arguments are another generated request.
const SCRIPT: &str = "return redis.call(unpack(ARGV))";
/// Commands that remove everything. They are chosen less often, so that the data can grow complex.
const DESTRUCTIVE: &[&str] = &["flushall", "flushdb", "function|flush"];

// In these lists, the values before `|` are common and those after it are boundary cases.
const INTEGERS: &str = "0 1 1 2 3 -1 | -2 5 127 128 -129 4096 2147483647 4294967296 9007199254740993 \
    9223372036854775807 -9223372036854775808 18446744073709551615 x";
const FLOATS: &str =
    "1 2 -1 1.5 0.1 | 0 -0 1e-320 1e17 1.7976931348623157e308 -1e308 9007199254740993 inf -inf nan";
const STRINGS: &str = "a a b c 1 2 | 0 -0 01 -1 1.5 4096 9223372036854775807 -9223372036854775808 \
    9223372036854775808 fields STREAMS LIMIT GET *";
const MILLISECONDS: &str = "1 3 9999999999 | 0 -1 70368744177663 9223372036854775807";
const UNIX_SECONDS: &str = "1 4000000000 5000000000 | 0 -1 70368744177 253402300799 9223372036854775";
const UNIX_MILLISECONDS: &str =
    "1 4000000000000 5000000000000 | 0 -1 70368744177663 70368744177664 281474976710656 9223372036854775807";
const STREAM_IDS: &str = "1 2 3 4 5 6 | 0 0-1 5-1 9 5-18446744073709551615 9000000000000 \
    18446744073709551615-18446744073709551614 18446744073709551615-18446744073709551615";
const RANGE_BOUNDS: &str = "0 -1 2 -inf +inf - + | 1 (1 [a (b [c";
const JSON_PATHS: &str = "$ $.a $.a $.b $.c $.b.a $.b.c $.d $..a $.* | . .a .c .b.c $..* $.a[0] $.a[-1] $.a[*] \
    $.a[0,0] $.a[1:] $[0] $.a[?(@>1)] $[0,0]..*";
const JSON_VALUES: &str = r#"1 2 "s" [1,[2]] {"a":[1],"b":null} true | null -0.0 0.1 1e308 5e-324 [] {} "\u0000\ud83d\ude00"
    9223372036854775807 -9223372036854775808 18446744073709551615 {"":1,"":2} ["#;
const INDEX_OPTIONS: [&str; 3] = ["SCHEMA", "PREFIX 1 hash: STOPWORDS 0 SCHEMA", "ON JSON NOOFFSETS SCHEMA"];
/// Field definitions, in which `%` is the name.
const INDEX_FIELDS: &[&str] = &[
    "a AS % NUMERIC SORTABLE",
    "b AS % TAG SEPARATOR .",
    "c AS % TEXT WEIGHT 2 INDEXMISSING",
    "$..* AS % TAG",
    "a AS % GEO",
    "a AS % VECTOR HNSW 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
];
/// Nesting depth of the deepest JSON argument. `setup` nests one such value in another, which doubles the
/// depth.
const JSON_DEPTH: usize = 127;

/// Returns true for the name of a key that the generator uses.
pub fn is_key(arg: &[u8]) -> bool {
    DATA_TYPES
        .iter()
        .any(|(group, _)| arg.strip_prefix(group.as_bytes()).is_some_and(|rest| rest.starts_with(b":")))
}

/// How long blocking commands wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Timeouts {
    Short,
    Unlimited,
}

/// A request under construction.
struct Draft {
    spec: &'static Spec,
    timeouts: Timeouts,
    args: Request,
    /// The number of repetitions that an earlier argument, such as `numkeys`, has determined.
    count: Option<usize>,
}

pub struct Generator {
    rng: Rng,
    /// The port that MIGRATE sends keys to.
    target_port: u16,
    /// Earlier replies of DUMP and FUNCTION DUMP.
    key_payloads: Vec<Vec<u8>>,
    function_payload: Vec<u8>,
    /// The commands that scripts call.
    script_commands: Vec<&'static Spec>,
}

fn words(line: &str) -> Request {
    line.split_whitespace().map(Vec::from).collect()
}

impl Generator {
    pub fn new(seed: u64, target_port: u16) -> Generator {
        Generator {
            rng: Rng::from_seed(seed),
            target_port,
            key_payloads: vec![Vec::new()],
            function_payload: Vec::new(),
            script_commands: Vec::new(),
        }
    }

    pub fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    /// Takes the replies to a DUMP and a FUNCTION DUMP, for later RESTORE commands.
    pub fn remember_payloads(&mut self, [key, functions]: &[Value; 2]) {
        if let Value::Bytes(payload) = key {
            self.key_payloads.push(payload.clone());
        }
        self.function_payload = functions.bytes().to_vec();
    }

    /// Returns the requests that start a batch. They fail harmlessly if a key has another type by now.
    pub fn setup(&mut self) -> Vec<Request> {
        let mut requests = vec![
            words("HIMPORT PREPARE a a b"),
            vec![b"SCRIPT".to_vec(), b"LOAD".to_vec(), SCRIPT.into()],
            vec![b"FUNCTION".to_vec(), b"LOAD".to_vec(), self.library()],
        ];
        for (group, lines) in DATA_TYPES {
            let key = format!("{group}:{}", self.below(2));
            if self.below(2) == 0 {
                requests.push(words(&format!("DEL {key}")));
            }
            requests.extend(lines.iter().map(|line| words(&line.replace('%', &key))));
        }
        // The commands that create sketches need an unused key.
        if self.below(2) == 0 {
            requests.push(words("DEL bf:1 cf:1 cms:1 topk:1 tdigest:1"));
        }
        // The index `i` and the alias `x` exist, and the names `j` and `y` are free.
        let indexes = ["FT.DROPINDEX j", "FT.CREATE i SCHEMA c TEXT", "FT.ALIASUPDATE x i", "FT.ALIASDEL y"];
        requests.extend(indexes.map(words));
        // One word can be removed from a dictionary, and one can be added.
        requests.extend(["FT.DICTADD a a", "FT.DICTDEL b b"].map(words));
        // A document can grow deeper than any single argument.
        let (key, path) = (b"json:deep".to_vec(), format!("${}", "[0]".repeat(JSON_DEPTH)));
        for path in ["$", &path] {
            requests.push(vec![b"JSON.SET".to_vec(), key.clone(), path.into(), nested_json()]);
        }
        requests
    }

    /// Returns the commands for one batch: either all commands, or the writes of one group, which makes long
    /// sequences on the same key likely. Larger groups are chosen more often.
    pub fn choose_commands(&mut self, all: &[&'static Spec], writes: &[&'static Spec]) -> Vec<&'static Spec> {
        self.script_commands = writes.iter().copied().filter(|spec| spec.group != "scripting").collect();
        let group = self.choose_command(writes).group;
        match self.below(2) {
            0 => all.to_vec(),
            _ => writes.iter().copied().filter(|spec| spec.group == group).collect(),
        }
    }

    pub fn choose_command(&mut self, specs: &[&'static Spec]) -> &'static Spec {
        loop {
            let spec = specs[self.below(specs.len())];
            if !DESTRUCTIVE.contains(&spec.name) || self.below(10) == 0 {
                return spec;
            }
        }
    }

    pub fn request(&mut self, spec: &'static Spec, timeouts: Timeouts) -> Request {
        let mut draft = Draft { spec, timeouts, args: words(&spec.name.replace('|', " ")), count: None };
        if spec.usage.contains("[arg ") {
            // The commands that run scripts. Their arguments are the command for the script to call.
            let name = arguments(spec)[0].name.clone();
            draft.args.extend([self.value(&name, "string", &draft), b"0".to_vec()]);
            let inner = self.choose_command(&self.script_commands.clone());
            draft.args.extend(self.request(inner, Timeouts::Short));
        } else if spec.usage.ends_with("[definition ...]") {
            // A schema with random words would almost never be valid.
            let start =
                if spec.usage.contains("SCHEMA ADD") { "SCHEMA ADD" } else { INDEX_OPTIONS[self.below(3)] };
            let (name, field) = (self.below(1000), INDEX_FIELDS[self.below(INDEX_FIELDS.len())]);
            draft.args.push(self.value("index", "string", &draft));
            draft.args.extend(words(&format!("{start} {}", field.replace('%', &format!("f{name}")))));
        } else {
            for arg in &arguments(spec) {
                self.push_arg(arg, &mut draft);
            }
        }
        // An invalid last argument shows whether a command validates everything before its first change.
        if self.below(25) == 0 {
            draft.args.push(b"invalid".to_vec());
        }
        draft.args
    }

    fn push_arg(&mut self, arg: &UsageArg, draft: &mut Draft) {
        if arg.optional && self.below(3) > 0 {
            return;
        }
        let repetitions = if arg.multiple { draft.count.unwrap_or_else(|| 1 + self.below(3)) } else { 1 };
        // XREAD and XREADGROUP need as many IDs as keys.
        if arg.multiple && draft.spec.usage.contains("STREAMS") {
            draft.count = Some(repetitions);
        }
        for repetition in 0..repetitions {
            if repetition == 0 || arg.multiple_token {
                draft.args.extend(arg.token.as_deref().map(Vec::from));
            }
            match &arg.kind {
                ArgKind::PureToken => {}
                ArgKind::OneOf(parts) => {
                    let choice = self.below(parts.len());
                    self.push_arg(&parts[choice], draft);
                }
                ArgKind::Block(parts) => {
                    for part in parts {
                        self.push_arg(part, draft);
                    }
                }
                ArgKind::Value(_) if arg.name.starts_with("num") && arg.name != "numlinks" => {
                    let count = 1 + self.below(3);
                    draft.count = Some(count);
                    draft.args.push(count.to_string().into_bytes());
                }
                ArgKind::Value(kind) => draft.args.push(self.value(&arg.name, kind, draft)),
            }
        }
    }

    /// Picks a value from a list, usually a common one.
    fn pick(&mut self, list: &str) -> Vec<u8> {
        let (common, rare) = list.split_once('|').unwrap_or((list, list));
        let values: Vec<&str> = if self.below(5) == 0 { rare } else { common }.split_whitespace().collect();
        values[self.below(values.len())].into()
    }

    pub fn any_key(&mut self) -> Vec<u8> {
        self.key("")
    }

    /// Returns a key that usually holds the type of the command group.
    fn key(&mut self, group: &str) -> Vec<u8> {
        let has_keys = DATA_TYPES.iter().any(|(known, _)| *known == group);
        let group =
            if has_keys && self.below(20) > 0 { group } else { DATA_TYPES[self.below(DATA_TYPES.len())].0 };
        format!("{group}:{}", self.below(2)).into_bytes()
    }

    /// Returns a string. Some are empty, binary, or too long for a compact encoding.
    fn string(&mut self) -> Vec<u8> {
        match self.below(40) {
            0 => Vec::new(),
            1 => b"\0\xff\r\n".to_vec(),
            2 => vec![b'x'; [44, 45, 64, 65, 4095, 9000][self.below(6)]],
            _ => self.pick(STRINGS),
        }
    }

    fn library(&mut self) -> Vec<u8> {
        let (name, version) = (["a", "b"][self.below(2)], self.below(100));
        let function = format!("function(_, ARGV) {SCRIPT} end");
        format!("#!lua name={name}\nredis.register_function('{name}', {function}) -- {version}").into_bytes()
    }

    /// Returns a value for the argument `name`, which has the type `kind` in COMMAND DOCS.
    fn value(&mut self, name: &str, kind: &str, draft: &Draft) -> Vec<u8> {
        let Spec { name: command, group, .. } = *draft.spec;
        let is_short = draft.timeouts == Timeouts::Short;
        let list = match (group, name) {
            _ if kind == "key" => return self.key(group),
            (_, "script") => return SCRIPT.into(),
            (_, "sha1") => return hex(&sha1(SCRIPT.as_bytes())).into_bytes(),
            (_, "function-code") => return self.library(),
            ("scripting", "serialized-value") => return self.function_payload.clone(),
            (_, "serialized-value") => {
                let index = self.below(self.key_payloads.len());
                return self.key_payloads[index].clone();
            }
            (_, "port") => return self.target_port.to_string().into_bytes(),
            (_, "db" | "destination-db" | "index1" | "index2") => {
                return self.below(DATABASES).to_string().into_bytes();
            }
            ("array", "index" | "start" | "end") => "0 1 2 3 4095 4100 | 18446744073709551614 4294967296 -1",
            ("json", "value") if self.below(30) == 0 => return nested_json(),
            ("json", "value") => JSON_VALUES,
            ("json", "path") => JSON_PATHS,
            ("json", "format") => "JSON",
            ("json", "subcommand") => "MEMORY",
            ("hyperloglog", "subcommand") => "TODENSE GETREG DECODE ENCODING",
            ("search", "dictionary" | "word") => "a b",
            ("search", "index") => "i j | x",
            ("search", "alias") => "x y | i",
            ("vector-set", "vector") => "abcdefgh | abcd abc",
            ("vector-set", "numlinks") => "16 | 4 4096 3",
            ("vector-set", "attributes") => JSON_VALUES,
            ("vector-set", "expression") => ".a==1 | .a>",
            ("timeseries", _) => time_series_values(name),
            ("bf" | "cf" | "cms" | "topk" | "tdigest", _) => sketch_values(name, kind),
            (_, "host") => "127.0.0.1",
            ("generic", "timeout") => "60000",
            (_, "timeout") => {
                if is_short {
                    "0.001"
                } else {
                    "0"
                }
            }
            ("stream", "milliseconds") => {
                if is_short {
                    "1"
                } else {
                    "0"
                }
            }
            ("stream", _) => stream_values(command, name),
            (_, "function" | "library-name" | "fieldset-name") => "a a b",
            (_, "seconds") => "1 9999999 99999999 | 0 -1 70368744177 9223372036854775",
            (_, "milliseconds") => MILLISECONDS,
            (_, "ttl") => "0 0 2 4000000000000 | -1 9223372036854775807",
            (_, "unix-time-seconds") => UNIX_SECONDS,
            (_, "unix-time-milliseconds") => UNIX_MILLISECONDS,
            (_, "min" | "max") => RANGE_BOUNDS,
            (_, "longitude" | "latitude") => "1 2 1.5 | 180 -180 85.05112878 -85.05112878 0",
            (_, "radius" | "width" | "height") => "500 1000000 | 0 inf",
            (_, "encoding") => "u8 i5 | u1 u63 i64",
            (_, "digest") => "0000000000000000",
            (_, "by-pattern" | "get-pattern") => "# nosort string:* hash:*->a",
            (_, "lowerbound" | "upperbound") => INTEGERS,
            ("sorted-set", "increment" | "weight") => FLOATS,
            _ if kind == "double" => FLOATS,
            _ if kind == "integer" => INTEGERS,
            _ => return self.string(),
        };
        if list == STRINGS { self.string() } else { self.pick(list) }
    }
}

/// Valid sizes are small, so that the test can compare the sketches quickly.
fn sketch_values(name: &str, kind: &str) -> &'static str {
    match name {
        "capacity" => "8 9 20 | 1 0 9223372036854775807",
        "expansion" => "1 2 0 | -1 32769",
        "bucket-size" | "max-iterations" | "topk" | "compression" => "1 2 3 | 0 255 4294967296",
        "width" | "depth" => "5 2 | 0 1 4294967296",
        "error-rate" | "probability" | "decay" => "0.4 0.25 0.1 | 0 1 0.999999999 1e-320",
        "iterator" => "2 3 5 | 0 1 -1 9223372036854775807",
        "data" => "a bc | 0123456789",
        "item" => STRINGS,
        _ if kind == "double" => FLOATS,
        _ => INTEGERS,
    }
}

fn stream_values(command: &str, name: &str) -> &'static str {
    match name {
        "id" if command == "xreadgroup" => "> > 0 | 2 9",
        "id" if command == "xadd" => "6 7 8 9 9-* 9-* | 0-* 1 18446744073709551615-18446744073709551615",
        "group" => "a a a b | STREAMS",
        "consumer" | "producer-id" | "idempotent-id" => "a b c",
        "field" | "value" => STRINGS,
        "min-idle-time" => "0 0 1 | -1 9223372036854775807",
        "unix-time-milliseconds" => UNIX_MILLISECONDS,
        // A short retention would make XINFO depend on the time of reading.
        "seconds" => "86400 50000 | 0 86401",
        "id" | "start" | "end" | "threshold" | "lastid" | "last-id" | "stream-id" | "max-deleted-id" => {
            STREAM_IDS
        }
        _ => INTEGERS,
    }
}

fn time_series_values(name: &str) -> &'static str {
    match name {
        "timestamp" => "1 2 3 5 7 8 20 21 | 0 * * -1 9223372036854775807",
        "from-timestamp" => "- 2 5 | 0 9223372036854775807",
        "to-timestamp" => "+ 2 5 7 | 0 x",
        "value" | "delta" | "min-value" | "max-value" | "max-value-diff" => FLOATS,
        "aggregator" | "aggregators" | "reducer" => {
            "avg twa min last std.s | sum count first range countnan countall min,max"
        }
        "policy" => "last sum min | block first max",
        "chunk-size" => "48 4096 | 1048576 50",
        "bucket-duration" => "1 2 3 10 | 0 9223372036854775807",
        "position" => "- + ~",
        "label" | "label-value" => STRINGS,
        "filter" => "a=1 a=(1,2,a) | b= b!= a!=1",
        // A read must not block indefinitely.
        "milliseconds" => "1",
        _ => INTEGERS,
    }
}

fn nested_json() -> Vec<u8> {
    format!("{}1{}", "[".repeat(JSON_DEPTH), "]".repeat(JSON_DEPTH)).into_bytes()
}
