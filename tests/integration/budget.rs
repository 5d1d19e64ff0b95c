//! Tests of the request budget: a small request that would produce many copies of stored data must fail and
//! leave that data unchanged.

use crate::{AIKV, start};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, encode_request, wait_until};
use std::process::Command;
use tempfile::TempDir;

const MEMORY: &str = "request-memory-limit";
const WORK: &str = "request-work-limit";
/// The error text to expect if a request reaches both limits at about the same time.
const EITHER: &str = "the request needs more";
const LUA_MEMORY: &str = "not enough memory";
const LIMIT_BYTES: usize = 4 << 20;
/// Limits that a debug build reaches quickly. The AOF makes the server build propagated commands.
const SMALL_LIMITS: &str = "--request-memory-limit 4mb --request-work-limit 600000 --appendonly yes \
                            --appendfsync no --auto-aof-rewrite-percentage 0";

/// Expands each `«text»N` to N copies of the text.
fn expand(template: &str) -> String {
    let Some((before, rest)) = template.split_once('«') else { return template.to_owned() };
    let (text, rest) = rest.split_once('»').unwrap();
    let (count, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
    format!("{before}{}{}", text.repeat(count.parse().unwrap()), expand(after))
}

/// Runs the requests in a template, which are separated by ` ; `, and returns the last reply. `TEN` selects
/// the first element of an array ten times. A `~` is a space within an argument.
pub fn run(client: &mut Client, template: &str) -> Reply {
    let text = expand(template).replace("TEN", "[0,0,0,0,0,0,0,0,0,0]");
    let mut last = Reply::Nil;
    for request in text.split(" ; ") {
        assert!(!matches!(last, Reply::Error(_)), "{template}: {last:?}");
        let args: Vec<String> =
            request.split_whitespace().map(|arg| arg.replace('~', " ").replace("= \"", "=~\"")).collect();
        client.send_raw(&encode_request(&args));
        last = client.read().unwrap_or_else(|| panic!("no reply to {template}"));
    }
    last
}

fn peak_rss_mb(server: &ServerProcess) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.child.id())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() / 1024
}

/// A request that exceeds a limit on the data of `setup`.
struct Case {
    setup: &'static str,
    request: &'static str,
    error: &'static str,
}

const fn case(setup: &'static str, request: &'static str, error: &'static str) -> Case {
    Case { setup, request, error }
}

fn assert_all_fail_cleanly(cases: &[Case]) {
    let server = start(SMALL_LIMITS);
    let mut client = server.connect();
    let peak_before_mb = peak_rss_mb(&server);
    for Case { setup, request, error } in cases {
        let reply = run(&mut client, &format!("FLUSHALL ; {setup}"));
        assert!(!matches!(reply, Reply::Error(_)), "{setup}: {reply:?}");
        let state =
            |client: &mut Client| (client.line("DEBUG DIGEST"), client.info("rdb_changes_since_last_save"));
        let before = state(&mut client);
        println!("{request}");
        run(&mut client, request).assert_error(error);
        assert_eq!(state(&mut client), before, "{request} changed the dataset");
        assert!(peak_rss_mb(&server) < peak_before_mb + 100, "{request} used {} MB", peak_rss_mb(&server));
    }
}

const STRING: &str = "SET k «x»60000";
const LONG_STREAM: &str = "EVAL for~i=1,500~do~redis.call('xadd','k',i,'f','v')~end 0 ; \
                           RENAME k «k»20000 ; XGROUP CREATE «k»20000 g 0";
const PENDING_ENTRY: &str = "XADD k 1 f «x»60000 ; XGROUP CREATE k g 0 ; XREADGROUP GROUP g c STREAMS k >";
const MEMBERS: &str = "EVAL for~i=1,2000~do~redis.call('sadd','k','m'..i)~end 0";
const POINTS: &str = "EVAL for~i=1,2000~do~redis.call('geoadd','k',1,1,i)~end 0";

#[test]
fn amplifying_commands_fail_and_change_nothing() {
    assert_all_fail_cleanly(&[
        case(STRING, "MGET« k»20000", MEMORY),
        case("SET k «x»10000", "MGET« k»20000", MEMORY),
        case("HSET k f «x»60000", "HMGET k« f»20000", MEMORY),
        case("HSET k f «x»60000", "HGETEX k EX 100 FIELDS 20000« f»20000", MEMORY),
        case("HSET k f «x»60000", "HRANDFIELD k -100000000 WITHVALUES", MEMORY),
        case("SADD k «x»1000", "SRANDMEMBER k -100000000", MEMORY),
        case("ZADD k 1 «x»1000", "ZRANDMEMBER k -100000000", MEMORY),
        case("SETBIT k 8000000 1", "BITRANGEINTARRAY k 0 -1 ZEROS", MEMORY),
        case(STRING, "SETRANGE k 500000000 x", MEMORY),
        case(STRING, "SETBIT new 4000000000 1", MEMORY),
        case(STRING, "BITFIELD k SET u8 0 1 SET u8 4000000000 1", MEMORY),
        case(STRING, "BITOP XOR k« k»20000", WORK),
        case("SET k «x»10000", "LCS k k LEN", WORK),
        case("SET k «x»1500", "LCS k k", MEMORY),
        case("SET v1 «x»60000 ; RPUSH k« 1»5000", "SORT k GET v*", MEMORY),
        case("SET v1 «x»60000 ; RPUSH k« 1»5000", "SORT k GET v* STORE k", MEMORY),
        case("SET v1 «x»60000 ; RPUSH k« 1»5000", "SORT_RO k BY v* ALPHA", MEMORY),
        case("RPUSH k« 1»5000", "SORT k« GET #»5000 STORE k", WORK),
        case("RPUSH k« 1»100000", "SORT k", MEMORY),
        case("RPUSH k« 1»100000", "LMOVEM k to LEFT LEFT COUNT 100000 BULK", MEMORY),
        case(MEMBERS, "SUNIONSTORE to« k»20000", WORK),
        case(MEMBERS, "SINTER« k»20000", WORK),
        case(MEMBERS, "ZUNIONSTORE to 20000« k»20000", WORK),
        case(POINTS, "GEOSEARCHSTORE k k BYPOLYGON 9000« 0 0 0 3 3 0»3000", WORK),
        case("SET «a»30000 1", "KEYS *«a»10000b", WORK),
        case("SET «a»30000 1", "SCAN 0 MATCH *[«b»30000]", WORK),
        case("SADD k «a»30000", "SSCAN k 0 MATCH *«a»10000b", WORK),
        case("HSET k «a»30000 1", "HSCAN k 0 MATCH *«a»10000b", WORK),
        case("ZADD k 1 «a»30000", "ZSCAN k 0 MATCH *«a»10000b", WORK),
        case(PENDING_ENTRY, "XREAD STREAMS« k»8000« 0»8000", MEMORY),
        case(PENDING_ENTRY, "XREADGROUP GROUP g c STREAMS« k»12« 0»12", MEMORY),
        case(PENDING_ENTRY, "XCLAIM k g other 0« 1»20000", MEMORY),
        case(LONG_STREAM, "XREADGROUP GROUP g c STREAMS «k»20000 >", MEMORY),
        case(LONG_STREAM, "XNACK «k»20000 g FAIL IDS 5000« 1»5000 FORCE", MEMORY),
        case(STRING, "COMMAND DOCS« client»2000", MEMORY),
    ]);
}

const DOCUMENT: &str = "FT.CREATE i SCHEMA t TEXT ; HSET k f «x»60000 list «a,»200";

#[test]
fn amplifying_search_commands_fail_and_change_nothing() {
    assert_all_fail_cleanly(&[
        case(DOCUMENT, "FT.MGET i« k»20000", EITHER),
        // The profile copies the word once for each negation.
        case(DOCUMENT, "FT.PROFILE i SEARCH QUERY «-»60«x»2500000 DIALECT 2", MEMORY),
        // One row belongs to the same group 40,000 times.
        case(
            DOCUMENT,
            "FT.AGGREGATE i * LOAD 2 f list APPLY split(@list) AS a APPLY @a AS b GROUPBY 2 @a @b",
            "too many steps",
        ),
    ]);
}

const NESTED_TEXT: &str = "JSON.SET k $ «[»6\"«x»10000\"«]»6";
const NESTED_KEY: &str = "JSON.SET k $ «[»6{\"«x»10000\":true}«]»6";
const NESTED_ARRAY: &str = "JSON.SET k $ «[»7«0,»5000null«]»7";
const GRID: &str = "JSON.SET k $ [«0,»49null] ; JSON.SET k $[*] [«0,»49null]";
/// A document that needs little memory but is huge as JSON text, because its objects share one long key.
const SHARED_KEYS: &str = "JSON.SET k $ [[«0,»999null]] ; JSON.SET k $[0][*] {\"«x»20000\":0}";

#[test]
fn amplifying_json_commands_fail_and_change_nothing() {
    assert_all_fail_cleanly(&[
        case(NESTED_TEXT, "JSON.GET k $«TEN»4[0][0]", MEMORY),
        case(NESTED_TEXT, "JSON.GET k $«TEN»6", EITHER),
        case(NESTED_TEXT, "JSON.GET k« $TENTENTENTEN.x»300", WORK),
        case(NESTED_TEXT, "JSON.MGET« k»1000 $«TEN»4.x", WORK),
        case(NESTED_TEXT, "JSON.MGET« k»1000 $", EITHER),
        case(NESTED_TEXT, "JSON.RESP k $«TEN»4[0][0]", EITHER),
        case(NESTED_TEXT, "JSON.TYPE k .«TEN»6", EITHER),
        case(NESTED_TEXT, "JSON.STRAPPEND k $«TEN»3[0][0][0] \"y\"", MEMORY),
        case(NESTED_TEXT, "JSON.GET k $..[?(@=~\"a[ab]{2000}[^ab]\")]", WORK),
        case(NESTED_TEXT, "JSON.GET k $..[?(@=~\"(?i)«\\\\p{Any}»50\")]", WORK),
        case(NESTED_TEXT, "JSON.GET k $..[?(«@=~\"y\"||»4000@==1)]", WORK),
        case(NESTED_TEXT, "JSON.GET k $[?(«@.a==1||»50000@)]", MEMORY),
        case(NESTED_TEXT, "JSON.DEL k $[?(«@&&»50000@)]", MEMORY),
        case(NESTED_TEXT, "JSON.SET k $[«'a',»300000'a'] 1", MEMORY),
        case(NESTED_TEXT, "FT.CREATE i ON JSON SCHEMA $[?(«@||»50000@)] AS t TAG", MEMORY),
        case(NESTED_TEXT, "FT.CREATE i ON JSON SCORE_FIELD $[?(«@||»50000@)] SCHEMA $.t TAG", MEMORY),
        case(SHARED_KEYS, "JSON.ARRAPPEND k $[?(@[0]!='~')] 1", MEMORY),
        case(GRID, "JSON.SET k $[*][?(@!='~')] {\"«x»20000\":0}", MEMORY),
        case(NESTED_TEXT, "JSON.DEL k $«TEN»6", WORK),
        case(NESTED_TEXT, "JSON.CLEAR k $«TEN»5", WORK),
        case(NESTED_TEXT, "JSON.MSET« k $TENTENTEN 1»100", EITHER),
        case(NESTED_KEY, "JSON.OBJKEYS k $«TEN»4[0][0]", EITHER),
        case(NESTED_KEY, "JSON.TOGGLE k $«TEN»6.*", WORK),
        case(NESTED_ARRAY, "JSON.ARRINDEX k $«TEN»3[0][0][0] 1", WORK),
        case(NESTED_ARRAY, "JSON.DEBUG MEMORY k $«TEN»3", WORK),
        case(NESTED_ARRAY, "JSON.ARRINSERT k $«TEN»3[0][0][0] 0 1", WORK),
        case(NESTED_ARRAY, "JSON.ARRPOP k $«TEN»4[0][0] 0", WORK),
        case(NESTED_ARRAY, "JSON.ARRTRIM k $«TEN»3[0][0][0] 1 -1", WORK),
        case(NESTED_ARRAY, "JSON.ARRAPPEND k $«TEN»3 \"«x»10000\"", MEMORY),
        case(NESTED_ARRAY, "JSON.NUMINCRBY k $«TEN»2[0][0][0][0][*] 1", EITHER),
        case(GRID, "JSON.SET k $[*][*] \"«x»10000\"", MEMORY),
        case(GRID, "JSON.MERGE k $[*][*] {\"a\":[«1,»500null]}", EITHER),
        case(SHARED_KEYS, "JSON.MERGE k $[0][*] {\"new\":1}", EITHER),
        case(SHARED_KEYS, "JSON.GET k", MEMORY),
        case(SHARED_KEYS, "JSON.ARRPOP k", MEMORY),
        case(SHARED_KEYS, "DUMP k", MEMORY),
    ]);
}

#[test]
fn amplifying_scripts_fail() {
    assert_all_fail_cleanly(&[
        case("SADD k «x»1000", "EVAL return~#redis.call('srandmember','k',-1e8) 0", MEMORY),
        case(STRING, "EVAL return~#redis.call('mget'«,'k'»200) 0", MEMORY),
        case(STRING, "EVAL local~s=redis.call('get','k')~redis.call('rpush','l'«,s»200) 0", MEMORY),
        case(STRING, "EVAL local~a={}~a[1]=a~a[2]=a~return~a 0", WORK),
        case(STRING, "EVAL local~s=redis.call('get','k')~return~{«s,»5000} 0", MEMORY),
        case(STRING, "EVAL return~#string.rep('x',5e8) 0", LUA_MEMORY),
        case(STRING, "EVAL local~s='x'~for~i=1,29~do~s=s..s~end 0", LUA_MEMORY),
        case(STRING, "EVAL return~#cjson.encode(string.rep('\\1',7e5)) 0", LUA_MEMORY),
        case(STRING, "EVAL local~s=redis.call('get','k')~return~#cjson.encode({«s,»5000}) 0", LUA_MEMORY),
        case(STRING, "EVAL local~s=redis.call('get','k')~return~#cmsgpack.pack({«s,»5000}) 0", LUA_MEMORY),
        case(STRING, "EVAL local~s=redis.call('get','k')~return~#struct.pack('«s»200'«,s»200) 0", LUA_MEMORY),
        case(NESTED_TEXT, "EVAL return~redis.call('json.del','k','$«TEN»6') 0", WORK),
    ]);
}

const RULES: &str = "TS.CREATE k DUPLICATE_POLICY LAST ; EVAL for~i=1,60~do~redis.call('ts.create',i)~\
                     redis.call('ts.createrule','k',i,'aggregation','sum',1)~end 0";

#[test]
fn amplifying_time_series_commands_fail_and_change_nothing() {
    assert_all_fail_cleanly(&[case(RULES, "RENAME k «x»100000", MEMORY)]);
}

#[test]
fn work_limit_applies_without_a_memory_limit() {
    let server = start("--request-work-limit 100000 --busy-reply-threshold 0");
    let mut client = server.connect();
    for request in [
        "ARSET k 1 «x»60000 ; ARMGET k« 1»2000",
        "HSET k f «x»60000 ; HMGET k« f»2000",
        "JSON.SET k $ [«0,»2000null] ; JSON.GET k INDENT «x»60000",
        "ARSET k 1 «x»60000 ; ARGREP k - + GLOB *«x»2500y",
        "TOPK.RESERVE k 1000000",
        "EVAL for~i=1,9000~do~redis.call('ts.add','k',i,math.random())~end 0 ; \
         TS.NRANGE 4000« k»4000 - + FILTER_BY_VALUE 0.5 0.5",
        "PFADD k 1 ; PFDEBUG TODENSE k ; PFCOUNT« k»100",
        "TS.ADD k 1 1 ; TS.ADD k 1000000 1 ; TS.RANGE k - + AGGREGATION twa,twa 1 EMPTY",
    ] {
        println!("{request}");
        run(&mut client, &format!("FLUSHALL ; {request}")).assert_error(WORK);
    }
    // A result that repeats nothing is free.
    let reply = run(&mut client, "EVAL local~t={}~for~i=1,30000~do~t[i]={i}~end~return~t 0");
    assert!(matches!(reply, Reply::Array(rows) if rows.len() == 30_000));
    assert!(!server.log().contains("Slow script"), "a threshold of 0 sets no limit");
}

#[test]
fn late_samples_under_many_rules_are_all_added() {
    let server = start("--request-work-limit 100000");
    let fill = "EVAL for~i=1,60~do~for~t=1,40~do~redis.call('ts.add',i,1e6+t,1)~end~end 0";
    let samples: String = (1..20).map(|timestamp| format!(" k {timestamp} 1")).collect();
    let reply = run(&mut server.connect(), &format!("{RULES} ; {fill} ; TS.MADD{samples}"));
    assert_eq!(reply, Reply::Array((1..20).map(Reply::Int).collect()));
}

const INDEX: &str = "FT.CREATE i SCHEMA n NUMERIC t TEXT ; \
    EVAL for~i=1,500~do~redis.call('hset',i,'n',i,'t','w'..i,'f',ARGV[1])~end 0 «x»2000";
const SORT_ALL: &str = "FT.AGGREGATE i * LOAD * SORTBY 2 @n ASC LIMIT 0 500";

#[test]
fn queries_and_cursors_evict_nothing_and_share_a_limit() {
    let server = start("--maxmemory-policy allkeys-lru --request-memory-limit 8mb");
    let mut client = server.connect();
    run(&mut client, &format!("{INDEX} ; FT.AGGREGATE i *"));
    let used: usize = client.info("used_memory").parse().unwrap();
    client.line(&format!("CONFIG SET maxmemory {}", used + 600_000));
    let open = format!("{SORT_ALL} WITHCURSOR COUNT 1");
    let cursors = (0..10).take_while(|_| matches!(client.line(&open), Reply::Array(_))).count();
    assert!((2..5).contains(&cursors), "{cursors}");
    client.line(&open).assert_error(MEMORY);
    assert!(matches!(client.line(&format!("{SORT_ALL} LIMIT 499 1")), Reply::Array(rows) if rows.len() == 2));
    assert_eq!(client.info("evicted_keys"), "0");
    client.line("FT.DROPINDEX i");
    // The field also counts this client's reply buffer if that has grown.
    drop(client);
    wait_until("the release of the cursors", || server.connect().info("mem_not_counted_for_evict") == "0");
}

#[test]
fn half_closed_client_gets_the_replies_during_and_after_a_task() {
    for threads in [1, 2] {
        let server = start(&format!("--io-threads {threads}"));
        run(&mut server.connect(), INDEX);
        for (rest, end) in [("", "\r\n"), ("ECHO last\r\n", "last\r\n")] {
            let mut client = server.connect();
            client.send_raw(format!("{SORT_ALL} LIMIT 499 1\r\n{rest}").as_bytes());
            client.stream().shutdown(std::net::Shutdown::Write).unwrap();
            let replies = client.read_until_closed();
            assert!(replies.contains("w500") && replies.ends_with(end), "{threads} threads: {replies}");
        }
    }
}

#[test]
fn full_resync_waits_for_debug_loadaof() {
    let primary = start("");
    let replica =
        start("--appendonly yes --key-load-delay 1000 --loading-process-events-interval-bytes 1024");
    let mut client = replica.connect();
    run(&mut client, "PING« ; SET k xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx»600");
    let requests = format!("REPLICAOF 127.0.0.1 {}\r\nDEBUG LOADAOF\r\n", primary.port);
    client.assert_reply(requests.as_bytes(), "+OK\r\n+OK\r\n");
    wait_until("the full resync", || client.info("master_link_status") == "up");
    assert_eq!(client.line("DBSIZE"), Reply::Int(0));
}

#[test]
fn script_error_text_is_truncated() {
    let server = start("");
    for code in ["return~{err=string.rep('x',3e6)}", "error({err=string.rep('x',3e6)})"] {
        let reply = run(&mut server.connect(), &format!("EVAL {code} 0"));
        assert!(matches!(reply, Reply::Error(text) if (1 << 20..2 << 20).contains(&text.len())), "{code}");
    }
}

#[test]
fn library_code_is_limited_by_budget() {
    let server = start(SMALL_LIMITS);
    let code = b"#!lua name=big\nlocal s = 'x' for i = 1, 28 do s = s .. s end";
    server.connect().call(&[b"FUNCTION", b"LOAD", code]).assert_error(LUA_MEMORY);
}

/// Sends every data command with repeated arguments and huge counts, against a key of its own type.
#[test]
fn no_data_command_exceeds_reply_limit() {
    let setups = [
        ("string", STRING),
        ("bitmap", "SETBIT k 100000 1"),
        ("keyspace", STRING),
        ("list", "RPUSH k «x»60000 1"),
        ("set", "SADD k «x»60000 1"),
        ("sortedset", "ZADD k 1 «x»60000 2 1"),
        ("geo", "GEOADD k 1 1 «x»60000 1 1 1"),
        ("hash", "HSET k 1 «x»60000"),
        ("stream", PENDING_ENTRY),
        ("hyperloglog", "PFADD k 1"),
        ("array", "ARSET k 1 «x»60000"),
        ("json", "JSON.SET k $ [\"«x»60000\"]"),
    ];
    let shapes = [
        "k« k»300",
        "300« k»300",
        "k« 1»300",
        "k« $»300",
        "k -900000000",
        "k 900000000 1",
        "k FIELDS 300« 1»300",
    ];
    let server = start("--request-memory-limit 4mb");
    let mut client = server.connect();
    let mut names = |category: &str| match client.line(&format!("ACL CAT {category}")) {
        Reply::Array(names) => names,
        other => panic!("{other:?}"),
    };
    let blocking = names("blocking");
    let groups = setups.map(|(category, setup)| (names(category), setup));
    for (commands, setup) in groups {
        let reset = expand(&format!("FLUSHALL ; {setup}"));
        let reset: Vec<Vec<&str>> = reset.split(" ; ").map(|request| request.split(' ').collect()).collect();
        for name in commands.iter().filter(|name| !blocking.contains(name)) {
            let Reply::Text(name) = name else { panic!("{name:?}") };
            for shape in shapes {
                for request in &reset {
                    assert!(!client.try_call_raw(request).unwrap().starts_with(b"-"), "{setup}");
                }
                let request = expand(&format!("{} {shape}", name.replace('|', " ")));
                let reply = client.try_call_raw(&request.split(' ').collect::<Vec<_>>());
                let len = reply.unwrap_or_else(|error| panic!("{name} {shape}: {error}")).len();
                assert!(len <= LIMIT_BYTES + 100_000, "{name} {shape}: {len} bytes");
            }
        }
    }
    assert!(peak_rss_mb(&server) < 200, "{} MB", peak_rss_mb(&server));
}

/// Runs the commands in a transaction and returns how many of them succeeded before the first error.
fn successes_in_transaction(client: &mut Client, commands: &[String], error: &str) -> usize {
    let reply = run(client, &format!("MULTI ; {} ; EXEC", commands.join(" ; ")));
    let Reply::Array(replies) = reply else { panic!("{reply:?}") };
    assert_eq!(replies.len(), commands.len());
    replies.last().unwrap().assert_error(error);
    replies.iter().take_while(|reply| !matches!(reply, Reply::Error(_))).count()
}

#[test]
fn commands_of_a_transaction_or_script_share_a_configured_memory_limit() {
    let server = start(SMALL_LIMITS);
    let mut client = server.connect();
    let repeat = |command: &str| (0..200).map(|i| command.replace('#', &i.to_string())).collect::<Vec<_>>();
    for (setup, command, error) in [
        ("SADD k «x»60000 «y»60000", "COPY k to#", MEMORY),
        ("SADD k «x»60000 «y»60000", "SUNIONSTORE to# k", MEMORY),
        (STRING, "SETRANGE to# 100000 x", MEMORY),
    ] {
        run(&mut client, &format!("FLUSHALL ; {setup}"));
        let created = successes_in_transaction(&mut client, &repeat(command), error);
        assert!((10..50).contains(&created), "{command}: {created}");
        assert_eq!(client.line("DBSIZE"), Reply::Int(created as i64 + 1), "{command}");
    }
    run(&mut client, "FLUSHALL ; RPUSH k «x»60000");
    let served = successes_in_transaction(&mut client, &repeat("LRANGE k 0 -1"), MEMORY);
    assert!((50..=80).contains(&served), "{served}");
    run(&mut client, "FLUSHALL");
    let fill = "EVAL for~i=1,1e6~do~redis.call('set',i,ARGV[1])~end 0 «x»60000";
    run(&mut client, fill).assert_error(MEMORY);
    // Overwriting one key does not grow the dataset. Only the propagated commands need memory. The queue
    // has kept a buffer of 1 MiB.
    let overwrite =
        "EVAL for~i=1,1e6~do~redis.call('set','n',i)~redis.call('set','s',ARGV[1])~end 0 «x»60000";
    run(&mut client, overwrite).assert_error(MEMORY);
    let rounds = client.inline("GET n").parse::<usize>().unwrap();
    assert!(rounds <= (LIMIT_BYTES + (1 << 20)) / 60_000, "{rounds}");
}

#[test]
fn unread_replies_do_not_count_toward_budget() {
    let server = start("--request-memory-limit 4mb");
    let mut client = server.connect();
    run(&mut client, "SADD k «x»1000");
    client.send_raw("SRANDMEMBER k -3000\r\n".repeat(20).as_bytes());
    assert!((0..20).all(|_| matches!(client.read(), Some(Reply::Array(members)) if members.len() == 3000)));
}

#[test]
fn append_does_not_keep_outgrown_buffers() {
    let (server, part) = (start(""), vec![b'x'; 1 << 20]);
    let (mut client, before_mb) = (server.connect(), peak_rss_mb(&server));
    for _ in 0..120 {
        client.call(&[b"APPEND", b"k", &part]);
    }
    // The last copy needs the old buffer and the new one.
    assert!(peak_rss_mb(&server) < before_mb + 260, "{} MB", peak_rss_mb(&server));
}

#[test]
fn replay_of_a_script_keeps_no_replies() {
    let primary = start("--appendonly yes");
    let replica = start("");
    let (mut client, mut reader) = (primary.connect(), replica.connect());
    reader.line(&format!("REPLICAOF 127.0.0.1 {}", primary.port));
    wait_until("the replica to sync", || reader.info("master_link_status") == "up");
    let script = "for~i=1,30000~do~redis.call('rpoplpush','k','k')~end";
    run(&mut client, &format!("RPUSH k «x»10000 ; EVAL {script} 0"));
    assert_eq!(run(&mut client, "WAIT 1 0"), Reply::Int(1));
    run(&mut client, "DEBUG LOADAOF ; PING");
    for server in [&primary, &replica] {
        assert!(peak_rss_mb(server) < 200, "{} MB", peak_rss_mb(server));
    }
}

#[test]
fn restore_rejects_overstated_lzf_length() {
    let server = start("--request-memory-limit 4mb");
    let mut client = server.connect();
    client.line("DEBUG SET-SKIP-CHECKSUM-VALIDATION 1");
    // A string of two compressed bytes that claims to expand to 2 GiB.
    let payload = b"\x00\xc3\x02\x80\x7f\xff\xff\xff\x00x\x0c\x00\0\0\0\0\0\0\0\0";
    client.call(&[b"RESTORE", b"k", b"0", payload]).assert_error("Bad data format");
    assert!(peak_rss_mb(&server) < 200);
}

#[test]
fn expired_fields_of_a_long_key_are_propagated_without_repeating_it() {
    let server = start(SMALL_LIMITS);
    let mut client = server.connect();
    let fields: String = (0..1000).map(|i| format!(" f{i}")).collect();
    let pairs = fields.replace(" f", " v f");
    run(&mut client, &format!("HSET «k»20000 kept{pairs} v ; HPEXPIRE «k»20000 1 FIELDS 1000{fields}"));
    wait_until("the fields to expire", || client.info("expired_subkeys") == "1000");
    assert_eq!(run(&mut client, "DEBUG LOADAOF ; HLEN «k»20000"), Reply::Int(1));
    assert!(client.info("aof_current_size").parse::<usize>().unwrap() < 5 << 20);
}

#[test]
fn ordinary_use_of_large_values_fits() {
    let server = start("--request-memory-limit 4mb --request-work-limit 20000");
    let mut client = server.connect();
    // One pass over a value is free, and so is a single shared string.
    let reply = run(&mut client, "JSON.SET k $ [«0,»50000null] ; JSON.GET k");
    assert!(matches!(reply, Reply::Text(text) if text.len() == 100_006));
    assert_eq!(run(&mut client, "JSON.ARRINDEX k . null"), Reply::Int(50_000));
    assert_eq!(run(&mut client, "JSON.ARRAPPEND k . 1"), Reply::Int(50_002));
    assert!(
        matches!(run(&mut client, "SET s «x»6000000 ; GET s"), Reply::Text(text) if text.len() == 6_000_000)
    );
    let Reply::Array(replies) =
        run(&mut client, &format!("MULTI{} ; EXEC", " ; RPUSH l «x»60000".repeat(200)))
    else {
        panic!("EXEC must return an array")
    };
    assert_eq!(replies.last(), Some(&Reply::Int(200)));
    run(&mut client, "EVAL redis.call('get','s') 0").assert_error(MEMORY);
    // Commands never add up to the work limit.
    let reply = run(&mut client, "JSON.SET k $ {\"a\":[1,2,3]} ; MULTI« ; JSON.GET k $..*»1000 ; EXEC");
    let Reply::Array(replies) = reply else { panic!("{reply:?}") };
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Text(_))));
    assert_eq!(run(&mut client, "EVAL for~i=1,1000~do~redis.call('json.get','k','$..*')~end 0"), Reply::Nil);
}

#[test]
fn replica_and_aof_have_no_budget() {
    let primary = start("");
    let replica = start(&format!("{SMALL_LIMITS} --replicaof 127.0.0.1 {}", primary.port));
    let (mut client, mut reader) = (primary.connect(), replica.connect());
    wait_until("the full resync", || reader.info("master_link_status") == "up");
    wait_until("the AOF", || {
        reader.info("aof_rewrite_in_progress") == "0" && reader.info("aof_rewrite_scheduled") == "0"
    });
    let writes = "MULTI ; SETRANGE a 5000000 x ; SETRANGE b 5000000 x ; JSON.NUMINCRBY k $..* 1 ; EXEC";
    run(&mut client, &format!("JSON.SET k $ [«0,»30000null] ; {writes} ; WAIT 1 0"));
    let state = |client: &mut Client| [client.line("STRLEN b"), client.line("JSON.GET k $[-2]")];
    let expected = [Reply::Int(5_000_001), Reply::Text("[1]".into())];
    assert_eq!(state(&mut reader), expected);
    assert_eq!(run(&mut reader, "REPLICAOF NO ONE ; DEBUG LOADAOF"), Reply::Text("OK".into()));
    assert_eq!(state(&mut reader), expected);
}

/// The default budget follows the memory that the process can still get.
#[test]
fn server_with_maxmemory_100mb_stays_within_2_gib() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -v 2097152 && exec \"$@\"", "sh", AIKV, "--port", &port.to_string()]);
    let server = ServerProcess::spawn(command.args(["--maxmemory", "100mb", "--save", ""]), dir.path(), port);
    wait_until("the server to start", || server.log().contains("Ready to accept connections"));
    let mut client = server.connect();
    run(
        &mut client,
        "EVAL for~i=1,1200~do~redis.call('rpush','list',ARGV[1])~end 0 «x»57000 ; SADD k «x»57000",
    );
    assert!(matches!(client.line("LRANGE list 0 -1"), Reply::Array(all) if all.len() == 1200));
    run(&mut client, "SRANDMEMBER k -100000000").assert_error(MEMORY);
    run(&mut client, "EVAL redis.call('srandmember','k',-1e8) 0").assert_error(MEMORY);
    assert_eq!(client.line("DBSIZE"), Reply::Int(2));
}
