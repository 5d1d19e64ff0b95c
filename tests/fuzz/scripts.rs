//! Runs random hostile scripts against a real server. The scripts call any function with any values,
//! including from callbacks, coroutines and metamethods. The server must survive, SCRIPT KILL must stop the
//! scripts, and memory must stay bounded.
//!
//! The seed is printed. `AIKV_SEED` reproduces a run, `AIKV_SCRIPTS` sets the number of scripts, and `make
//! fuzz` starts the long run.

use aikv_sys::util::rng::{Rng, test_size};
use aikv_testkit::{Client, Reply, ServerProcess};
use std::time::{Duration, Instant};

/// Number of scripts in the normal run and in the long run.
const SCRIPTS: u64 = 400;
const SCRIPTS_LONG: u64 = 40_000;
/// Time allowed for a killed script to end, generous enough for a debug build on a loaded machine.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// Upper bound for the server's memory. Scripts may use 64 MB, and a reply may be as large again.
const MEMORY_MAX: u64 = 400 << 20;

/// Collects every function visible to a script, and a pool of unusual values to pass to them. Results of
/// calls are added to the pool.
const PRELUDE: &str = r#"
local F, N = {}, {}
local function gather(prefix, from)
  for name, f in pairs(from) do
    if type(f) == 'function' then N[#N + 1] = prefix .. name F[prefix .. name] = f end
  end
end
gather('', _G)
for name, library in pairs(_G) do
  if type(library) == 'table' and name ~= '_G' then gather(name .. '.', library) end
end
table.sort(N)
local function f(i) return F[N[i % #N + 1]] end
local cycle, deep, big = {}, {}, {}
cycle[1], cycle[2], cycle.x = cycle, cycle, cycle
for i = 1, 300 do deep = {deep, deep} end
for i = 1, 20000 do big[i] = i % 7 end
local V = {
  0, 1, -1, 2, 3, 0.5, 1e9, 2^31, -2^31, 2^53, 2^63, 1e300, 1/0, -1/0, 0/0, true, false,
  '', 'a', '0', '%', '%1', '[', '(', ')', '-', '\0', '\r\n', '*k', 'no', 'b0',
  '>!8iI16c0s', '{"a":[1]}', '\220\255\255',
  ('a'):rep(1000), ('a-'):rep(200), ('(.*)'):rep(20), (' %d'):rep(100), ('['):rep(5000), ('x'):rep(2e6),
  'return ...', 'while true do end', 'get', 'k',
  cycle, deep, big, {}, {1, 2, 3}, {a = 1}, {[1e9] = 1}, {err = 'BAD x'}, {ok = 1},
  {map = cycle}, {set = big}, {double = 0/0},
  {err = 'a\r\nb', source = {}, line = cycle}, {verbatim_string = {format = '', string = 'x'}},
  {big_number = '\n'},
  _G, redis, string, cjson.null, KEYS,
  function(...) return ... end, function() error({}) end, function() error() end, function() return 'x' end,
  coroutine.create(function(...) while true do coroutine.yield(...) end end),
  coroutine.wrap(function() return 1 end),
}
local function v(i) local x = V[i % #V + 1] if x == nil then return false end return x end
local function keep(...)
  for i = 1, math.min(select('#', ...), 4) do V[#V + 1] = (select(i, ...)) or false end
  return ...
end
local function text(i) return tostring(v(i)) end
"#;

/// Read-only commands that together produce every reply type.
const COMMANDS: &[&str] = &[
    "'get', 'k'",
    "'hgetall', 'h'",
    "'command', 'docs', 'get', 'xadd'",
    "'command', 'info'",
    "'zrange', 'z', '0', '-1', 'withscores'",
    "'smembers', 's'",
    "'xrange', 'x', '-', '+'",
    "'debug', 'protocol', 'attrib'",
    "'debug', 'protocol', 'verbatim'",
    "'debug', 'protocol', 'push'",
    "'blpop', 'none', '0'",
    "'sort', 's', 'by', 'nosort', 'get', '#'",
    "'eval', 'return 1', '0'",
    "'multi'",
    "'info'",
    "'time'",
    "'get', v(A), v(B)",
    "text(A), v(B), v(C)",
];

/// Statement templates. `A` to `D` are replaced by random numbers, `$` by another statement and `@` by a
/// command.
const STATEMENTS: &[&str] = &[
    "keep(pcall(f(A), v(B), v(C), v(D)))",
    "keep(pcall(f(A), v(B), v(C)))",
    "keep(pcall(f(A), v(B)))",
    "keep(pcall(f(A), f(B), v(C), v(D)))",
    "keep(pcall(string.gsub, text(A), text(B), function(...) $ return v(C) end))",
    "keep(pcall(string.gsub, text(A), '.?', f(B), 50))",
    "keep(pcall(table.sort, {3, 1, 2, v(A), 5, 4}, function(x, y) $ return v(B) end))",
    "keep(pcall(table.foreach, {1, 2, 3}, function(...) $ end))",
    "local n = 0 keep(pcall(load, function() n = n + 1 $ return n < 4 and text(A) or nil end))",
    "local g = coroutine.wrap(function(...) $ coroutine.yield(v(A)) $ return v(B) end) \
     keep(pcall(g)) keep(pcall(g, v(C)))",
    "keep(xpcall(function() error(v(A)) end, function(e) $ return e end))",
    "keep(xpcall(f(A), f(B)))",
    "local m = {__index = f(A), __newindex = f(B), __call = f(C), __concat = f(D), \
     __lt = f(A), __le = f(B), __eq = f(C), \
     __unm = f(D), __len = f(A), __tostring = f(B), __mode = 'kv', __metatable = v(C), __gc = f(D)} \
     local t, u = keep(pcall(setmetatable, {}, m)) u = setmetatable({}, m) \
     keep(pcall(function() return t.x end)) keep(pcall(function() u[v(A)] = v(B) end)) \
     keep(pcall(function() return u .. v(A) end)) \
     keep(pcall(function() return u < setmetatable({}, m) end)) \
     keep(pcall(function() return u(v(C)) end)) keep(u)",
    "for i = 1, 3 do $ end",
    "redis.setresp(A % 2 + 2) keep(redis.pcall(@))",
    "keep(redis.pcall(@))",
    "keep(pcall(redis.call, @))",
    "keep(pcall(setfenv, function() $ end, {pcall = pcall}))",
    "V[B % #V + 1] = {v(A), v(C), x = v(D), err = v(A)}",
    "pcall(function() v(A)[v(B)] = v(C) end)",
];
/// Statements that run forever or for a very long time.
const ENDLESS: &[&str] = &[
    "while true do $ end",
    "while true do pcall(function() while true do end end) end",
    "for i = 1, 1e9 do keep(i) end",
    "local s = 'x' while true do s = s .. s end",
    "local s = ('x'):rep(1e7) while true do local t = s .. 'a' end",
    "string.find(('a'):rep(5000), ('.-'):rep(9) .. 'b')",
    "cjson.encode(deep)",
    "while true do table.sort(big) table.insert(big, 1, 0) table.remove(big, 1) end",
    "local function g() return pcall(g) end while true do g() end",
    "while true do coroutine.wrap(function() while true do end end)() end",
];

fn statement(rng: &mut Rng, depth: u32) -> String {
    let mut pick = |from: &[&str]| from[rng.below(from.len() as u64) as usize].to_owned();
    let template = pick(STATEMENTS).replace('@', &pick(COMMANDS));
    fill(&template, rng, depth)
}

/// Replaces the number and statement placeholders in `template`.
fn fill(template: &str, rng: &mut Rng, depth: u32) -> String {
    let mut out = String::new();
    let bytes = template.as_bytes();
    for (i, c) in template.char_indices() {
        let is_boundary = |at: Option<&u8>| !at.is_some_and(u8::is_ascii_alphanumeric);
        match c {
            '$' if depth > 0 => out.push_str(&statement(rng, depth - 1)),
            '$' => {}
            'A'..='D'
                if is_boundary(i.checked_sub(1).map(|i| &bytes[i])) && is_boundary(bytes.get(i + 1)) =>
            {
                out.push_str(&rng.below(1000).to_string());
            }
            _ => out.push(c),
        }
    }
    out
}

fn script(rng: &mut Rng) -> String {
    let mut code = PRELUDE.to_owned();
    for _ in 0..1 + rng.below(12) {
        code.push_str(&format!("do {} end\n", statement(rng, 2)));
    }
    if rng.below(10) == 0 {
        let endless = ENDLESS[rng.below(ENDLESS.len() as u64) as usize];
        code.push_str(&format!("do {} end\n", fill(endless, rng, 1)));
    }
    code + &fill("return v(A)", rng, 0)
}

fn fuzz(scripts: u64) {
    let from_environment = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = from_environment("AIKV_SEED").unwrap_or(20_261_217);
    let scripts = from_environment("AIKV_SCRIPTS").unwrap_or(scripts);
    println!("seed {seed}, {scripts} scripts");
    let dir = tempfile::tempdir().expect("temporary directory");
    let options =
        ["--save", "", "--busy-reply-threshold", "50", "--lua-memory-limit", "64mb", "--loglevel", "warning"];
    let server = ServerProcess::aikv(dir.path(), &[&options[..], &["--enable-debug-assert", "yes"]].concat());
    let (mut caller, mut other) = (server.connect(), server.connect());
    for line in ["SET k v", "HSET h a 1 b 2", "ZADD z 1 a 2.5 b", "SADD s 1 2 3", "XADD x 1-1 a b"] {
        other.line(line);
    }
    let mut rng = Rng::from_seed(seed);
    let mut killed = 0;
    for number in 0..scripts {
        let code = script(&mut rng);
        let end = run(&mut caller, &mut other, &code);
        let log = || std::fs::read_to_string(dir.path().join("server.log")).unwrap_or_default();
        match end {
            Ok(was_killed) => killed += u64::from(was_killed),
            Err(error) => panic!("script {number} of seed {seed}: {error}\n{code}\n{}", log()),
        }
        if number % 20 == 0 {
            let used: u64 = other.info("used_memory").parse().expect("a number");
            assert!(used < MEMORY_MAX, "{used} bytes after script {number} of seed {seed}:\n{code}");
        }
    }
    println!("{killed} were killed");
    assert_eq!(
        other.call(&[b"EVAL", b"return cjson.encode({1, 'a'})", b"0"]),
        Reply::Text("[1,\"a\"]".into())
    );
}

/// Runs a script and kills it if the server becomes busy. Returns whether it was killed, or a description of
/// the failure.
fn run(caller: &mut Client, other: &mut Client, code: &str) -> Result<bool, String> {
    let server_gone = || "the server has exited or is not responding".to_owned();
    // Use EVAL_RO, because a script that has written cannot be killed.
    caller.send(&[b"EVAL_RO", code.as_bytes(), b"0"]).ok_or_else(server_gone)?;
    let start = Instant::now();
    let is_busy = |reply: &Reply| matches!(reply, Reply::Error(text) if text.starts_with("BUSY"));
    let busy = is_busy(&other.try_call(&[b"PING"]).ok_or_else(server_gone)?);
    if busy {
        other.try_call(&[b"SCRIPT", b"KILL"]).ok_or_else(server_gone)?;
    }
    let reply = caller.read().ok_or_else(server_gone)?;
    if let Reply::Error(text) = &reply
        && text.starts_with("ERR Error compiling")
    {
        return Err(text.clone());
    }
    let elapsed = start.elapsed();
    if elapsed > KILL_TIMEOUT { Err(format!("it took {elapsed:?}")) } else { Ok(busy) }
}

#[test]
fn scripts() {
    fuzz(test_size(SCRIPTS / 4, SCRIPTS));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn scripts_long() {
    fuzz(SCRIPTS_LONG);
}
