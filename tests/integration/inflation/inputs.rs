//! The stored data and the argument values. A list of commands has names, containers and groups.

use aikv_db::command::spec::Spec;
use aikv_db::command::usage::UsageArg;

/// Commands that stop or reconfigure the server, contact another one, or may not reply.
pub const DISRUPTIVE: &str = "shutdown debug replicaof slaveof failover sync psync replconf migrate \
    wait waitaof client|kill client|pause client|reply backup bgsave bgrewriteaof save pfselftest \
    cluster|meet cluster|reset";
/// Commands that are sent but fail, because they need another configuration or an earlier request.
pub const NEVER_ACCEPTED: &str = "cluster module ft.cursor|read ft.cursor|del evalsha evalsha_ro fcall \
    fcall_ro object|freq acl|unset config|unset exec himport|set hotkeys|start";
/// The datasets of the module types, search and scripts.
pub const BENCHMARKED: &str =
    "index json samples array labels rules json-numbers vectors bf cf cms topk tdigest suggestions scripts";

pub fn is_listed(list: &str, spec: &Spec) -> bool {
    list.split_whitespace()
        .any(|name| name == spec.name || name == spec.group || Some(name) == spec.container())
}

pub struct Dataset {
    pub name: &'static str,
    /// The commands that run against the data.
    pub commands: &'static str,
    /// A script that creates about `BYTES` of data, usually in the template key `t`.
    pub fill: &'static str,
    /// A script that creates the key `k`, and repairs the data after a write.
    pub restore: &'static str,
}

/// Half of a collection is one big element, and the other half is many small ones. `each` and `add` repeat
/// until elements of `size` bytes make up that half.
pub const PRELUDE: &str = "
    local call = redis.call
    local function big() return string.rep(string.rep('x', 100), BYTES / 200) end
    local function each(size, f) for i = 2, BYTES / 2 / size + 2 do f(i) end end
    local function add(size, command, f)
        local args, n = {}, 0
        each(size, function(i)
            n = n + 1
            args[n] = f and f(i) or i
            if n == 100 then call(command, 't', unpack(args)) n = 0 end
        end)
    end";

const fn dataset(name: &'static str, commands: &'static str, fill: &'static str) -> Dataset {
    Dataset { name, commands, fill, restore: "call('copy', 't', 'k', 'replace')" }
}

pub const DATASETS: &[Dataset] = &[
    dataset("string", "string bitmap", "call('set', 't', big())"),
    dataset("text", "lcs", "call('set', 't', string.rep('x', 5000))"),
    dataset("number", "incr incrby incrbyfloat increx decr decrby", "call('set', 't', 1)"),
    Dataset { name: "server", commands: "server connection pubsub transactions", fill: "", restore: "" },
    Dataset { name: "cluster", commands: "cluster", fill: "", restore: "" },
    dataset("scripts", "scripting", "call('set', 't', big())"),
    dataset("hyperloglog", "hyperloglog", "call('pfadd', 't', 1) call('pfdebug', 'todense', 't')"),
    dataset("list", "list generic", "call('rpush', 't', big()) add(20, 'rpush')"),
    dataset("set", "set", "call('sadd', 't', big()) add(40, 'sadd')"),
    dataset("sorted-set", "sorted-set", "call('zadd', 't', 1, big(), 1, 1) add(40, 'zadd')"),
    dataset(
        "geo",
        "geo",
        "call('geoadd', 't', 1, 1, big()) each(80, function(i) call('geoadd', 't', 1, 1, i - 1) end)",
    ),
    dataset("hash", "hash", "call('hset', 't', 1, big()) add(30, 'hset')"),
    dataset(
        "stream",
        "stream",
        "call('xadd', 't', 1, 'f', big()) each(80, function(i) call('xadd', 't', i, 'f', i) end)
         call('xgroup', 'create', 't', 1, 0) call('xreadgroup', 'group', 1, 1, 'streams', 't', '>')",
    ),
    dataset(
        "array",
        "array",
        "call('arinsert', 't', 0, big()) add(24, 'arinsert', function(i) return i + 0.5 end)",
    ),
    dataset(
        "json",
        "json dump",
        r#"local object = ',{"a":[1,2],"b":"text","c":true}'
           call('json.set', 't', '$', '[["' .. big() .. '"]' .. string.rep(object, BYTES / 200) .. ']')"#,
    ),
    dataset(
        "json-numbers",
        "json.get json.resp json.arrindex json.arrinsert json.debug",
        "call('json.set', 't', '$', '[[0' .. string.rep(',1.1', BYTES / 16) .. ']]')",
    ),
    dataset("bf", "bf", "call('bf.reserve', 't', 1e-200, math.floor(BYTES / 120))"),
    dataset("cf", "cf", "call('cf.reserve', 't', BYTES / 2, 'bucketsize', 255, 'maxiterations', 65535)"),
    dataset("cms", "cms", "call('cms.initbydim', 't', 100, BYTES / 400)"),
    dataset(
        "topk",
        "topk",
        "call('topk.reserve', 't', BYTES / 100, BYTES / 800, 50, 0.9) call('topk.add', 't', 1)",
    ),
    dataset(
        "tdigest",
        "tdigest",
        "call('tdigest.create', 't', 'compression', BYTES / 80)
         add(8, 'tdigest.add', function(i) return i * 7919 % 10000019 end)",
    ),
    dataset(
        "samples",
        "timeseries",
        "call('ts.create', 't', 'encoding', 'uncompressed', 'duplicate_policy', 'last', 'labels', 1, 1)
         each(10, function(i) call('ts.add', 't', i, i * 7919 % 10007) end) call('ts.create', 'other')",
    ),
    dataset(
        "labels",
        "ts.mget ts.mrange ts.queryindex ts.querylabels",
        "each(150, function(i) call('ts.add', i, i, 1, 'labels', 1, 1, 2, i) end)",
    ),
    Dataset {
        name: "rules",
        commands: "ts.add ts.madd ts.del ts.info rename renamenx",
        fill: "",
        // Each rule inserts into an old block of its destination.
        restore: "call('del', 'k', 't') call('ts.create', 'k', 'duplicate_policy', 'last')
            for i = 1, 250 do call('ts.add', 't', 1e9 + i, i) end
            for i = 1, math.min(BYTES / 400, 500) do
                call('copy', 't', i, 'replace') call('ts.createrule', 'k', i, 'aggregation', 'twa', 1)
            end",
    },
    dataset(
        "vectors",
        "vector-set",
        r#"local attributes = '{"a":1,"b":"' .. string.rep('x', 400) .. '"}'
           each(500, function(i)
               call('vadd', 't', 'values', 2, i % 997, i % 991, i - 1, 'ef', 10, 'setattr', attributes)
           end)"#,
    ),
    Dataset {
        name: "index",
        commands: "search",
        fill: "local text = string.rep('word other ', 50)
            each(500, function(i)
                call('hset', i - 1, 't', text .. 'w' .. i, 'n', i, 'g', i, 'v', struct.pack('ff', i, 1))
                call('ft.dictadd', 1, 'w' .. i)
            end)",
        restore: "redis.pcall('ft.dropindex', 'new')
            call('ft._createifnx', 'i', 'schema', 't', 'text', 'n', 'numeric', 'g', 'tag',
                 'v', 'vector', 'flat', 6, 'type', 'float32', 'dim', 2, 'distance_metric', 'l2')
            call('ft.aliasupdate', 1, 'i')",
    },
    dataset(
        "suggestions",
        "ft.sugadd ft.sugget ft.sugdel",
        "each(50, function(i) call('ft.sugadd', 't', i, i) end)",
    ),
];

/// Each line has commands (or `*`), names or types of arguments, and values. The first matching line applies.
/// The first value is the default, which should select as much data as possible.
///
/// `#` is the number of the repetition, and `LEN` the number of repetitions. `«text»` repeats the text to the
/// size of the request. `~` is a space, and `;` separates arguments.
const VALUES: &str = r##"
    * : numkeys numfields numids nummembers numranges num : LEN
    bf.reserve cf.reserve cms.initbydim cms.initbyprob topk.reserve tdigest.create ts.create : key : new
    ft.get ft.mget ft.del : key : #
    cms.merge : destination : k
    timeseries : destination : other
    * : newkey : new «x»
    * : destination destkey dst : new
    * : key : k
    * : timeout : 0.001
    xread xreadgroup ts.read : milliseconds : 1
    * : seconds milliseconds : 100000000
    * : unix-time : 4000000000000 4000000000
    * : pattern : * *«x»y
    * : by-pattern get-pattern : *
    * : encoding : u8
    * : radius width height : 1000 10000000
    * : error-rate probability decay quantile low-cut-quantile : 0.1 1e-7
    * : capacity : 1000 100000000
    * : iterator : 1 2
    * : offset cursor : 0 100000000
    * : count : 100000000 2 10000 -100000000
    * : script : return~ARGV local~a={}a[1]=a~a[2]=a~return~a local~s=redis.call('get','k')return{«s,»}
    pfdebug : subcommand : GETREG
    acl|dryrun : username : default
    acl : username : new
    acl : rule : allkeys %R«x»
    config : parameter : hz *«?»
    * : command command-name : del
    * : section : everything
    hincrby hincrbyfloat : field : 2
    zlexcount zrangebylex zrevrangebylex zremrangebylex vrange : min : -
    zlexcount zrangebylex zrevrangebylex zremrangebylex vrange : max : +
    xsetid : last-id : 100000000000
    * : min start min-idle-time from-timestamp min-value : 0
    * : max stop end to-timestamp max-value : 100000000 999999
    json : path : $[*] $ $[0] $..* $..*..* $[«0,»0] $..[?(«@.a==#||»@.c)]
    json : value : # "«x»" [«0,»0] {«"#":0,»"a":0}
    json : format : JSON
    timeseries : timestamp : # 4000000000000
    timeseries : aggregator reducer : std.s
    timeseries : aggregators : std.s twa,var.p,twa,var.p,twa,var.p,twa,var.p,twa,var.p,twa,var.p,twa,var.p
    timeseries : policy : last
    timeseries : position : +
    timeseries : filter : 1=1 2=(«#,»0)
    vector-set : vector : abcdefgh «abcd»
    vector-set : attributes : {} {"a":[«0,»0]}
    vector-set : expression : .a==2 «.a==2~or~».a==3 .a~in~[«2,»2] «"y"~in~.b~or~»0
    vector-set : integer : 16 1000000
    ft.create ft._createifnx : index : new
    ft.alter ft._alterifnx : index : i;SKIPINITIALSCAN
    ft.alter ft._alterifnx ft.create ft._createifnx : field : f
    ft.alter ft._alterifnx ft.create ft._createifnx : definition : TAG;t;AS;f#;TAG
    ft.synupdate : group : 1;SKIPINITIALSCAN «x»
    ft.hybrid : field : @v
    ft.hybrid : vector : abcdefgh
    ft.tagvals : field : g
    ft.config : option : TIMEOUT
    ft.config : value : 0
    search : index : i
    search : query : word * «w#|»word «word~» "«word~other~»" «%%w#%%|»a «*w#*|»a «x» «u#~»
    search : field : t n
    search : property arg : @n
    search : expression filter : @n>0 «@n+»1
    search : function : TOLIST
    search : option : VERBATIM
    search : scorer : BM25
    search : language : english
    * : integer : # 100000000
    * : double : #
    * : string : # «x»
"##;

/// Returns the values of an argument, in the notation of [`VALUES`].
pub fn values(spec: &Spec, arg: &UsageArg) -> Vec<&'static str> {
    static LINES: std::sync::LazyLock<Vec<Vec<Vec<&str>>>> = std::sync::LazyLock::new(|| {
        let columns =
            |line: &'static str| line.split(" : ").map(|it| it.split_whitespace().collect()).collect();
        VALUES.trim().lines().map(columns).collect()
    });
    let line = LINES.iter().find(|line| {
        line[1].iter().any(|name| *name == arg.name || *name == arg.type_name())
            && line[0].iter().any(|commands| *commands == "*" || is_listed(commands, spec))
    });
    line.expect("each type has values")[2].clone()
}
