//! ACL enforcement tests. For every command with keys in the `commands.tsv` fixture, a forbidden key is tried
//! at each key position. Further tests try to bypass key permissions, forge replies, and make the server
//! buffer output for unauthenticated clients.

use aikv::testing::{SEED, START_MS, TestServer};
use aikv_clients::client::CloseMode;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;
use aikv_sys::background::Background;
use aikv_sys::clock::Clock;
use std::collections::BTreeMap;

/// A server with two clients: `admin` runs as the default user, and `user` as the user `u`.
struct Fixture {
    server: TestServer,
    admin: ClientIndex,
    user: ClientIndex,
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = start(Config::default()).expect("the server starts");
        fixture.server.run(fixture.admin, "ACL SETUSER u on nopass +@all &* ~allowed*");
        assert_eq!(fixture.send(fixture.user, &["AUTH", "u", "x"]), "+OK\r\n");
        fixture
    }

    /// Sends a request and returns the raw reply.
    fn send<A: AsRef<[u8]>>(&mut self, index: ClientIndex, argv: &[A]) -> String {
        self.server.send_raw(index, &aikv_testkit::encode_request(argv));
        self.server.output(index)
    }

    fn admin(&mut self, argv: &[&str]) -> String {
        self.send(self.admin, argv)
    }

    /// Returns true if ACL DRYRUN allows the request for `u`.
    fn is_allowed(&mut self, argv: &[String]) -> bool {
        let mut request = vec!["ACL".to_owned(), "DRYRUN".into(), "u".into()];
        request.extend_from_slice(argv);
        let reply = self.send(self.admin, &request);
        assert!(!reply.starts_with('-'), "{argv:?}: {reply}");
        reply == "+OK\r\n"
    }
}

// ---- Key specs from the fixture ----

/// A key spec as Redis reports it in the fixture.
#[derive(Clone, Debug)]
struct KeySpec {
    begin: (String, BTreeMap<String, String>),
    find: (String, BTreeMap<String, String>),
    flags: Vec<String>,
}

impl KeySpec {
    fn parse(text: &str) -> KeySpec {
        let (search, flags) = text.trim().rsplit_once(':').expect("a key spec has flags");
        let part = |text: &str| {
            let (kind, rest) = text.split_once('(').expect("a key spec part has parameters");
            let pairs = rest.trim_end_matches(')').split(',').filter_map(|pair| pair.split_once('='));
            (kind.to_owned(), pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).collect())
        };
        let (begin, find) = search.split_once('>').expect("a key spec has two parts");
        KeySpec { begin: part(begin), find: part(find), flags: flags.split('+').map(str::to_owned).collect() }
    }

    fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|known| known == flag)
    }

    fn begin_number(&self, name: &str) -> i64 {
        self.begin.1[name].parse().expect("an integer")
    }

    fn find_number(&self, name: &str) -> i64 {
        self.find.1[name].parse().expect("an integer")
    }
}

/// A generated request: its arguments by index, and the indexes of its keys.
#[derive(Default)]
struct Request {
    args: BTreeMap<usize, String>,
    keys: Vec<usize>,
}

impl Request {
    /// Builds a request with a key at every position that the specs describe. Returns `None` if a spec's
    /// position is unknown.
    fn of(name: &str, arity: i64, key_specs: &[KeySpec]) -> Option<Request> {
        let mut request = Request::default();
        request.args.extend(name.split(' ').map(str::to_owned).enumerate());
        if name == "XREADGROUP" {
            request.args.extend([(1, "GROUP".into()), (2, "g".into()), (3, "c".into())]);
        }
        if name == "MIGRATE" {
            request.args.extend((1..).zip(["host", "1", "", "0", "1000"].map(str::to_owned)));
        }
        for spec in key_specs {
            let start = match spec.begin.0.as_str() {
                "index" => spec.begin_number("index") as usize,
                "keyword" => {
                    let at = spec.begin_number("startfrom");
                    let at = if at < 0 { request.end() } else { (at as usize).max(request.end()) };
                    request.args.insert(at, spec.begin.1["keyword"].clone());
                    at + 1
                }
                _ => return None,
            };
            request.add_keys(start, spec);
        }
        let min_len = arity.unsigned_abs() as usize;
        for i in 0..min_len.max(request.end()) {
            request.args.entry(i).or_insert_with(|| "allowed".into());
        }
        Some(request)
    }

    /// Builds the requests for a command: one in total, or one per key spec if the specs are mutually
    /// exclusive.
    fn all(name: &str, arity: i64, key_specs: &[KeySpec]) -> Vec<Request> {
        let key_specs: Vec<&[KeySpec]> = match name {
            "MIGRATE" => key_specs.iter().map(std::slice::from_ref).collect(),
            _ => vec![key_specs],
        };
        key_specs.into_iter().filter_map(|key_specs| Request::of(name, arity, key_specs)).collect()
    }

    fn end(&self) -> usize {
        self.args.keys().next_back().map_or(0, |last| last + 1)
    }

    fn add_keys(&mut self, start: usize, spec: &KeySpec) {
        let not_key = spec.has("not_key");
        let mut add = |at: usize, key: bool| {
            self.args.insert(at, "allowed".into());
            if key && !not_key {
                self.keys.push(at);
            }
        };
        let step = spec.find_number("keystep") as usize;
        if spec.find.0 == "keynum" {
            let first = start + spec.find_number("firstkey") as usize;
            for i in 0..2 {
                add(first + i * step, true);
            }
            self.args.insert(start + spec.find_number("keynumidx") as usize, "2".into());
            return;
        }
        match spec.find_number("lastkey") {
            last @ 0.. => {
                for i in (0..=last as usize).step_by(step) {
                    add(start + i, true);
                }
            }
            last => {
                for i in 0..2 {
                    add(start + i * step, true);
                }
                let mut end = start + 2 * step;
                if spec.find_number("limit") > 1 {
                    end += 2 * (spec.find_number("limit") as usize - 1);
                }
                end += (-1 - last) as usize;
                for i in start + step + 1..end {
                    add(i, false);
                }
            }
        }
    }

    fn argv(&self) -> Vec<String> {
        self.args.values().cloned().collect()
    }
}

fn read_fixture(name: &str) -> String {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name);
    std::fs::read_to_string(path).expect("the fixture is readable")
}

/// Returns the name, arity and key specs of each fixture command that has keys and that the server
/// implements.
fn commands_with_keys(fixture: &Fixture) -> Vec<(String, i64, Vec<KeySpec>)> {
    let text = read_fixture("commands.tsv");
    let mut found = Vec::new();
    for line in text.lines().skip(1) {
        let columns: Vec<&str> = line.split('\t').collect();
        let (name, arity, specs) = (columns[0], columns[3].parse().expect("an integer arity"), columns[6]);
        let full = name.to_lowercase().replace(' ', "|");
        if specs.is_empty() || fixture.server.acl.catalog().find(full.as_bytes()).is_none() {
            continue;
        }
        found.push((name.to_owned(), arity, specs.split(" ; ").map(KeySpec::parse).collect()));
    }
    found
}

#[test]
fn every_command_denies_a_forbidden_key() {
    let mut fixture = Fixture::new();
    let mut tried = 0;
    for (name, arity, key_specs) in commands_with_keys(&fixture) {
        for request in Request::all(&name, arity, &key_specs) {
            assert!(
                fixture.is_allowed(&request.argv()),
                "{name}: keys that are allowed: {:?}",
                request.argv()
            );
            for at in &request.keys {
                let mut argv = request.argv();
                argv[*at] = "forbidden".into();
                let reply = fixture.send(fixture.user, &argv);
                assert_eq!(reply, "-NOPERM No permissions to access a key\r\n", "{argv:?}");
                assert!(!fixture.is_allowed(&argv), "{argv:?}");
                tried += 1;
            }
        }
    }
    assert!(tried > 150, "{tried} tried");
}

/// Commands whose key specs do not locate all keys. `HIDDEN` and the `acl.txt` transcript cover them.
const TESTED_MANUALLY: &[&str] = &["SORT", "SORT_RO"];

#[test]
fn every_command_with_keys_is_covered() {
    let fixture = Fixture::new();
    let (all, not_yet) = (read_fixture("commands.tsv"), read_fixture("not-yet.txt"));
    let tried = commands_with_keys(&fixture);
    for line in all.lines().skip(1) {
        let columns: Vec<&str> = line.split('\t').collect();
        let (name, since, specs) = (columns[0], columns[1], columns[6]);
        let mut version = since.split('.').map(|part| part.parse::<u32>().expect("a version"));
        let later = (version.next(), version.next()) > (Some(7), Some(4));
        let absent = later || not_yet.lines().any(|missing| missing == name);
        let known = tried.iter().any(|(tried, ..)| tried == name);
        assert!(specs.is_empty() || known || absent, "{name} has keys and is not tried");
    }
    let unlocated =
        tried.iter().filter(|(name, arity, key_specs)| Request::of(name, *arity, key_specs).is_none());
    assert_eq!(unlocated.map(|(name, ..)| name.as_str()).collect::<Vec<_>>(), TESTED_MANUALLY);
    for name in TESTED_MANUALLY {
        assert!(HIDDEN.iter().any(|request| request.starts_with(&format!("{name} "))), "{name}");
    }
}

#[test]
fn every_command_requires_matching_read_write_permissions() {
    let mut fixture = Fixture::new();
    let user = |fixture: &mut Fixture, permission: &str| {
        fixture.admin(&["ACL", "SETUSER", "u", "resetkeys", &format!("%{permission}~allowed*")]);
    };
    for (name, arity, key_specs) in commands_with_keys(&fixture) {
        let keys: Vec<&KeySpec> = key_specs.iter().filter(|spec| !spec.has("not_key")).collect();
        // The access that SET and BITFIELD need depends on their other arguments.
        if keys.iter().any(|spec| spec.has("variable_flags")) {
            continue;
        }
        let mut reads = keys.iter().any(|spec| spec.has("access"));
        let mut writes = keys.iter().any(|spec| ["update", "insert", "delete"].iter().any(|f| spec.has(f)));
        if let Some(name) = name.strip_prefix("JSON.") {
            // RedisJSON declares no access flags, so derive the expected permissions here.
            const WRITES_ONLY: &[&str] = &["SET", "MSET", "MERGE", "DEL", "FORGET", "CLEAR"];
            reads = !WRITES_ONLY.contains(&name);
            writes = keys.iter().any(|spec| spec.has("RW"));
        }
        if ["BF.", "CF.", "CMS.", "TOPK.", "TDIGEST."].iter().any(|prefix| name.starts_with(prefix)) {
            // RedisBloom declares no access flags either, and declares some keys of read commands as RW.
            const RETURNS_DATA: &[&str] = &["CMS.INCRBY", "TDIGEST.MERGE", "TOPK.ADD", "TOPK.INCRBY"];
            let is_dump = name.ends_with(".DEBUG") || name.ends_with(".SCANDUMP");
            writes = !is_dump && keys.iter().any(|spec| spec.has("RW"));
            reads = !writes || RETURNS_DATA.contains(&name.as_str()) || name.ends_with("_SEEDED");
        }
        if name.starts_with('V') {
            // Redis requires write access even for the vector set commands that only read.
            writes = ["VADD", "VREM", "VSETATTR"].contains(&name.as_str());
        }
        for request in Request::all(&name, arity, &key_specs) {
            user(&mut fixture, "R");
            assert_eq!(fixture.is_allowed(&request.argv()), !writes, "{name} with keys to be read");
            user(&mut fixture, "W");
            assert_eq!(fixture.is_allowed(&request.argv()), !reads, "{name} with keys to be written");
        }
    }
}

// ---- Attacks ----

/// Requests with a forbidden key in a position that a naive key finder would miss.
const HIDDEN: &[&str] = &[
    "EXEC IFEQ forbidden value",
    "SORT allowed STORE forbidden",
    "SORT allowed STORE allowed STORE forbidden",
    "SORT allowed BY store STORE forbidden",
    "SORT allowed LIMIT 0 1 GET # ALPHA store forbidden",
    "SORT_RO forbidden",
    "GEORADIUS allowed 0 0 1 m STORE forbidden",
    "GEORADIUS allowed 0 0 1 m STORE allowed STORE forbidden",
    "GEORADIUS allowed 0 0 1 m STORE allowed STOREDIST forbidden",
    "GEORADIUS allowed 0 0 1 m STOREDIST allowed storedist forbidden",
    "GEORADIUS allowed 0 0 1 m STOREDIST STORE STORE forbidden",
    "GEORADIUSBYMEMBER allowed STORE 1 m STORE allowed STORE forbidden",
    "GEOSEARCHSTORE allowed forbidden FROMLONLAT 0 0 BYRADIUS 1 m",
    "XREAD STREAMS allowed forbidden 0 0",
    "XREAD COUNT 1 BLOCK 1 streams forbidden 0",
    "XREADGROUP GROUP STREAMS STREAMS STREAMS forbidden >",
    "XREADGROUP GROUP g c COUNT 1 NOACK STREAMS allowed forbidden > >",
    "ZUNIONSTORE forbidden 1 allowed",
    "ZUNIONSTORE allowed 2 allowed forbidden",
    "ZINTER 2 allowed forbidden WITHSCORES",
    "ZRANGESTORE allowed forbidden 0 1",
    "SINTERSTORE allowed allowed forbidden",
    "BITOP NOT allowed forbidden",
    "COPY allowed forbidden",
    "RENAME allowed forbidden",
    "SMOVE allowed forbidden x",
    "LMOVE allowed forbidden LEFT LEFT",
    "MSET allowed 1 forbidden 2",
    "MSETNX allowed 1 forbidden 2",
    "BLMPOP 1 2 allowed forbidden LEFT",
    "PFMERGE allowed forbidden",
    "CMS.MERGE allowed 2 allowed forbidden WEIGHTS 1 1",
    "LCS allowed forbidden",
    "OBJECT ENCODING forbidden",
    "MEMORY USAGE forbidden",
    "EVAL x 2 allowed forbidden",
    "MIGRATE h 1 forbidden 0 1",
    "MIGRATE h 1 forbidden 0 1 COPY",
    "MIGRATE h 1  0 1 KEYS allowed forbidden",
    "MIGRATE h 1  0 1 AUTH KEYS keys forbidden",
    "MIGRATE h 1  0 1 AUTH2 KEYS allowed COPY KEYS forbidden",
    "MIGRATE h 1  0 1 COPY REPLACE KEYS KEYS",
    "WATCH allowed forbidden",
];

#[test]
fn keys_cannot_be_hidden() {
    let mut fixture = Fixture::new();
    for request in HIDDEN {
        let argv: Vec<&str> = request.split(' ').collect();
        let reply = fixture.send(fixture.user, &argv);
        // EXEC wraps the error in EXECABORT.
        assert!(reply.ends_with("NOPERM No permissions to access a key\r\n"), "{request}: {reply}");
    }
}

#[test]
fn invalid_numkeys_does_not_bypass_key_checks() {
    let mut fixture = Fixture::new();
    fixture.admin(&["SADD", "forbidden", "secret"]);
    for (name, arity, key_specs) in commands_with_keys(&fixture) {
        let Some(spec) = key_specs.iter().find(|spec| spec.find.0 == "keynum") else { continue };
        let request = Request::of(&name, arity, &key_specs).expect("key positions are known");
        let count_at = (spec.begin_number("index") + spec.find_number("keynumidx")) as usize;
        for count in ["-1", "00", "01", "+1", " 1", "1 ", "3x", "99", "4294967297", "9223372036854775807"] {
            let mut argv = request.argv();
            argv[count_at] = count.into();
            for at in request.keys.iter().filter(|at| **at > count_at) {
                argv[*at] = "forbidden".into();
            }
            let reply = fixture.send(fixture.user, &argv);
            assert!(reply.starts_with('-') && !reply.contains("secret"), "{argv:?}: {reply}");
        }
    }
    assert_eq!(fixture.admin(&["SMEMBERS", "forbidden"]), "*1\r\n$6\r\nsecret\r\n");
}

#[test]
fn clients_cannot_forge_replies_through_errors() {
    let mut fixture = Fixture::new();
    let evil = "x\r\n+OK\r\n$1\r\nz\n";
    let requests: &[&[&str]] = &[
        &[evil],
        &["nosuch", evil],
        &["CONFIG", evil],
        &["CONFIG", "SET", "port", evil],
        &["CONFIG", "SET", evil, "1"],
        &["HELLO", "2", evil],
        &["CLIENT", "KILL", "TYPE", evil],
        &["CLIENT", "KILL", "USER", evil],
        &["CLIENT", "SETINFO", evil, "x"],
        &["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", evil, "PREFIX", evil],
        &["ACL", "SETUSER", "v", evil],
        &["ACL", "SETUSER", "v", "(+get", evil],
        &["ACL", "DRYRUN", evil, "GET", "a"],
        &["ACL", "DRYRUN", "u", evil],
        &["ACL", "CAT", evil],
        &["PUBSUB", evil],
        &["EVAL", "return redis.error_reply(ARGV[1])", "0", evil],
        &["EVAL", "return {err=ARGV[1]}", "0", evil],
        &["EVAL", "error(ARGV[1])", "0", evil],
        &["EVAL", "error({err=ARGV[1]})", "0", evil],
        &["EVAL", "return redis.call(ARGV[1])", "0", evil],
        &["EVAL", "return redis.call('config', 'set', ARGV[1], 1)", "0", evil],
        &["EVAL", "return cjson.decode(ARGV[1])", "0", evil],
        &["EVAL", evil, "0"],
        &["EVAL", "#!lua flags=x\r+OK\nreturn 1", "0"],
        &["SCRIPT", evil],
        &["SCRIPT", "LOAD", evil],
        &["FUNCTION", "LOAD", "#!lua name=x\r+OK\n"],
        &["FUNCTION", "LOAD", "#!lua name=x\nredis.register_function('a\\r\\n+OK\\r\\n', function() end)"],
        &["FUNCTION", "LOAD", "#!lua name=x\nerror('a\\r\\n+OK\\r\\n')"],
        &["FCALL", evil, "0"],
        &["XGROUP", "CREATE", evil, evil, "$"],
        &["XREADGROUP", "GROUP", evil, "c", "STREAMS", evil, ">"],
        &["OBJECT", evil, "x"],
        &["DEBUG", evil],
    ];
    for argv in requests {
        let reply = fixture.admin(argv);
        assert!(reply.starts_with('-') && reply.ends_with("\r\n"), "{argv:?}: {reply:?}");
        assert_eq!(reply.matches(['\r', '\n']).count(), 2, "{argv:?}: {reply:?}");
    }
}

#[test]
fn unauthenticated_client_cannot_accumulate_output() {
    for require_password in [
        &["CONFIG", "SET", "requirepass", "secret"][..],
        &["ACL", "SETUSER", "default", "resetpass", ">secret"],
    ] {
        pile_up_output(require_password);
    }
}

fn pile_up_output(require_password: &[&str]) {
    let mut fixture = Fixture::new();
    fixture.admin(require_password);
    let unauthenticated = fixture.server.connect();
    let mut max_pending = 0;
    for _ in 0..10_000 {
        fixture.server.begin_iteration();
        let client = fixture.server.clients.get_mut(unauthenticated).expect("the client exists");
        if client.close == Some(CloseMode::Now) {
            break;
        }
        client.query_buf.feed(b"*1\r\n$4\r\nPING\r\n");
        fixture.server.process_input(unauthenticated);
        max_pending = max_pending.max(
            fixture.server.clients.get(unauthenticated).expect("the client exists").reply.pending_bytes(),
        );
    }
    let client = fixture.server.clients.get(unauthenticated).expect("the client exists");
    assert_eq!(client.close, Some(CloseMode::Now), "closed at {max_pending} bytes");
    assert!(max_pending < 32 * 1024, "{max_pending} bytes");
    // The limit does not apply to an authenticated client.
    let authenticated = fixture.server.connect();
    assert_eq!(fixture.send(authenticated, &["AUTH", "secret"]), "+OK\r\n");
    for _ in 0..10_000 {
        fixture
            .server
            .clients
            .get_mut(authenticated)
            .expect("the client exists")
            .query_buf
            .feed(b"*1\r\n$4\r\nPING\r\n");
        fixture.server.process_input(authenticated);
    }
    assert_eq!(fixture.server.clients.get(authenticated).expect("the client exists").close, None);
}

// ---- Users from the configuration and from ACL files ----

fn start(config: Config) -> Result<Fixture, String> {
    let server = TestServer::try_new(config, Clock::fake(START_MS), SEED, Background::inline());
    let mut server = server.map_err(|error| error.to_string())?;
    let (admin, user) = (server.connect(), server.connect());
    Ok(Fixture { server, admin, user })
}

#[test]
fn user_directives_define_users() {
    let with =
        |users: &[&str]| Config { users: users.iter().map(|u| u.to_string()).collect(), ..Config::default() };
    let mut fixture = start(with(&["alice on \">two words\" ~* +get", "default on nopass ~* +@all"]))
        .expect("the server starts");
    assert_eq!(fixture.send(fixture.user, &["AUTH", "alice", "two words"]), "+OK\r\n");
    assert!(fixture.send(fixture.user, &["SET", "k", "v"]).starts_with("-NOPERM"));
    // A `user default` directive starts from no permissions, including no channels.
    assert!(fixture.admin(&["PUBLISH", "c", "x"]).starts_with("-NOPERM"));
    assert_eq!(fixture.admin(&["ACL", "USERS"]), "*2\r\n$5\r\nalice\r\n$7\r\ndefault\r\n");
    for (users, error) in [
        (&["a on", "a off"][..], "Duplicate user found"),
        (&["default", "default"], "Duplicate user found"),
        (&["a +nosuch"], "Error loading ACL rule '+nosuch' for the user named 'a': Unknown command"),
        (&["a >secret ~* ~x"], "Error in user declaration 'a': Adding a pattern after the *"),
        (&["a (+get"], "Unmatched parenthesis"),
        (&["\"a b\" on"], "Spaces not allowed"),
    ] {
        let message = start(with(users)).err().expect("startup fails");
        assert!(message.contains(error) && !message.contains("secret"), "{users:?}: {message}");
    }
    let both = Config { aclfile: "users.acl".into(), ..with(&["a on"]) };
    assert!(start(both).err().expect("startup fails").contains("aclfile"));
}

#[test]
fn acl_file_load_and_save() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("users.acl");
    let write = |text: &str| std::fs::write(&path, text).expect("the ACL file is writable");
    let config = || Config { aclfile: path.to_str().expect("a UTF-8 path").into(), ..Config::default() };
    assert!(start(config()).err().expect("startup fails").contains("Error loading ACLs, opening file"));
    write("user alice on >a ~a* &* +@all\n\n  user bob on nopass (~b +get)\n");
    let mut fixture = start(config()).expect("the server starts");
    assert_eq!(fixture.send(fixture.user, &["AUTH", "alice", "a"]), "+OK\r\n");
    assert_eq!(fixture.send(fixture.user, &["SET", "a", "1"]), "+OK\r\n");
    // A failed ACL LOAD changes nothing.
    write("user alice on nopass\nuser alice off\n");
    assert!(fixture.admin(&["ACL", "LOAD"]).contains("Duplicate user 'alice' found on line 2"));
    assert_eq!(fixture.send(fixture.user, &["SET", "a", "1"]), "+OK\r\n");
    // Clients get the new rules, and the clients of deleted users are closed.
    fixture.admin(&["ACL", "SETUSER", "alice", "resetkeys"]);
    assert_eq!(fixture.admin(&["ACL", "SAVE"]), "+OK\r\n");
    let saved = std::fs::read_to_string(&path).expect("the ACL file is readable");
    assert!(saved.contains("user default on nopass sanitize-payload ~* &* +@all\n"), "{saved}");
    assert!(
        saved.contains("user bob on nopass sanitize-payload resetchannels -@all (~b resetchannels"),
        "{saved}"
    );
    fixture.admin(&["ACL", "SETUSER", "alice", "allkeys"]);
    assert_eq!(fixture.send(fixture.user, &["SET", "a", "1"]), "+OK\r\n");
    assert_eq!(fixture.admin(&["ACL", "LOAD"]), "+OK\r\n");
    assert!(fixture.send(fixture.user, &["SET", "a", "1"]).starts_with("-NOPERM"));
    write("user bob on\n");
    assert_eq!(fixture.admin(&["ACL", "LOAD"]), "+OK\r\n");
    assert_eq!(
        fixture.server.clients.get(fixture.user).expect("the client exists").close,
        Some(CloseMode::Now)
    );
    assert_eq!(fixture.admin(&["ACL", "USERS"]), "*2\r\n$3\r\nbob\r\n$7\r\ndefault\r\n");
}

#[test]
fn secrets_are_redacted_in_slow_log() {
    let mut fixture = Fixture::new();
    fixture.admin(&["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100"]);
    fixture.admin(&["SLOWLOG", "RESET"]);
    fixture.admin(&["CONFIG", "SET", "port", "0", "requirepass", "hush"]);
    fixture.admin(&["ACL", "SETUSER", "hush", ">hush", "+get"]);
    fixture.admin(&["ACL", "GETUSER", "hush"]);
    fixture.admin(&["ACL", "DELUSER", "hush"]);
    fixture.admin(&["AUTH", "hush"]);
    fixture.admin(&["AUTH", "default", "hush"]);
    fixture.admin(&["HELLO", "2", "AUTH", "default", "hush"]);
    let log = fixture.admin(&["SLOWLOG", "GET", "-1"]);
    assert!(!log.contains("hush"), "{log}");
    for kept in ["requirepass", "SETUSER", "DELUSER", "port", "HELLO"] {
        assert!(log.contains(kept), "{kept}: {log}");
    }
    assert_eq!(log.matches("(redacted)").count(), 1 + 3 + 1 + 1 + 1 + 2 + 2, "{log}");
}
