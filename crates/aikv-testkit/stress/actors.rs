//! The kinds of client. To add one, write a function that returns its [`Actor`]s, and list it in a table.

use crate::command_table::{Access, CommandTable};
use crate::datasets::Dataset;
use crate::draw::Draw;
use crate::options::{CONTAINER_MB, Options};
use crate::requests::{Preload, Template};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The way in which a client sends its batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Habit {
    /// Reads the replies before it sends the next batch.
    Waits,
    /// Sends on schedule, and reads the replies that have arrived.
    NeverWaits,
    /// Like `Waits`, on a new connection for each batch.
    Reconnects,
    /// Connects, sends a batch and closes without reading.
    SendsAndCloses,
    /// Sends one batch, and then reads messages.
    Listens,
    /// Like `Waits`, and then polls until INFO has all these lines.
    Awaits(&'static [&'static str]),
}

/// Decides which checks apply to an actor.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Uses keys of its own, so nothing should delay it.
    Bystander,
    /// Waits until the replica has its write, so its wait is the replication lag.
    LagProbe,
    /// Changes the dataset, one batch at a time. Neither a snapshot nor a read should delay it.
    DatasetWriter,
    /// Starts a snapshot, and waits for its end.
    Job,
    /// Reads keys that should stay in a full cache.
    HotReader,
    /// Moves amounts between the [`BALANCES`], in units that outgrow the container. Such a unit may fail.
    Transfer,
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Node {
    Primary,
    Replica,
}

/// Clients that send the same requests until the run ends.
#[derive(Clone)]
pub struct Actor {
    pub name: &'static str,
    pub role: Role,
    pub habit: Habit,
    pub node: Node,
    pub clients: usize,
    /// Each client takes the batches in turn.
    pub batches: Vec<Vec<Template>>,
    /// The number of copies of a batch that are sent together.
    pub depth: usize,
    /// The most batches per second and client. `None` sets no limit.
    pub rate: Option<usize>,
    /// `{i}` is below this number.
    pub indexes: usize,
    /// The size of `{value}`.
    pub value_bytes: usize,
    /// The key that each request increments.
    pub counter: Option<String>,
    /// Set if each request creates a key that expires after this time.
    pub ttl: Option<Duration>,
    pub preloads: Vec<Preload>,
    pub needs_module: bool,
    /// The actor without which this one has nothing to do.
    pub partner: Option<&'static str>,
}

impl Actor {
    fn new(name: &'static str, batch: Vec<Template>) -> Actor {
        Actor {
            name,
            role: Role::Other,
            habit: Habit::Waits,
            node: Node::Primary,
            clients: 1,
            batches: vec![batch],
            depth: 1,
            rate: None,
            indexes: 1,
            value_bytes: 0,
            counter: None,
            ttl: None,
            preloads: vec![],
            needs_module: false,
            partner: None,
        }
    }

    fn sending(name: &'static str, lines: &str) -> Actor {
        Actor::new(name, Template::list(lines))
    }

    fn counting(name: &'static str, habit: Habit, rate: usize) -> Actor {
        let actor = Actor::sending(name, &format!("INCR {name}"));
        Actor { habit, rate: Some(rate), counter: Some(name.to_owned()), ..actor }
    }

    fn expiring(name: &'static str, ttl_ms: u64, value_bytes: usize) -> Actor {
        let actor = Actor::sending(name, &format!("SET {name}:{{n}} {{value}} PX {ttl_ms}"));
        Actor { ttl: Some(Duration::from_millis(ttl_ms)), value_bytes, ..actor }
    }

    /// Returns true for the actors that every scenario has.
    pub fn is_bystander(&self) -> bool {
        matches!(self.role, Role::Bystander | Role::LagProbe)
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let requests: Vec<String> = self.batches.iter().flatten().take(3).map(Template::to_string).collect();
        write!(f, "{}: {} x [{}], clients {}", self.name, self.depth, requests.join("; "), self.clients)?;
        if let Some(rate) = self.rate {
            write!(f, ", {rate}/s")?;
        }
        if self.value_bytes > 0 {
            write!(f, ", values of {} bytes", self.value_bytes)?;
        }
        write!(f, "{}", if self.node == Node::Replica { ", on the replica" } else { "" })
    }
}

/// The parts of a scenario that its actors depend on.
pub struct Stage<'a> {
    pub draw: &'a mut Draw,
    pub dataset: Dataset,
    pub options: &'a Options,
    pub commands: &'a CommandTable,
}

/// Returns the actors of one kind, or `None` if the kind does not fit the dataset or the options.
pub type ActorKind = fn(&mut Stage<'_>) -> Option<Vec<Actor>>;

/// One side of a pair. With a replica, these run there.
pub const READERS: &[ActorKind] =
    &[small_page, large_page, whole_value, union, every_read, snapshot, aof_rewrite, full_resync];

/// The other side of a pair.
pub const WRITERS: &[ActorKind] = &[
    every_write,
    pipeline,
    transaction,
    declared_script,
    undeclared_script,
    consumer,
    blocked_client,
    expiring_parts,
    rebuild,
];

/// Actors that do not use the dataset. Only random scenarios and the `pressure` pairs have them.
pub const OTHERS: &[ActorKind] = &[
    never_waits,
    large_values,
    sends_and_closes,
    short_connections,
    pub_sub,
    searches,
    embeddings,
    index_churn,
    busy_scripts,
    small_writes,
    short_lived_keys,
    expiring_pages,
    overwrites,
];

/// Returns the actors that every scenario has.
pub fn bystanders(options: &Options) -> Vec<Actor> {
    // A snapshot saves a single key at its first write, and then never delays that key again.
    const KEYS: usize = 5_000;
    let bystander = |actor| Actor { role: Role::Bystander, rate: Some(500), indexes: KEYS, ..actor };
    let reader = |name, node| bystander(Actor { node, ..Actor::sending(name, "GET small:{i}") });
    let preloads = vec![Preload::new("SET small:{i} 0", KEYS)];
    let mut actors = vec![
        reader("reading-bystander", Node::Primary),
        bystander(Actor::counting("writing-bystander", Habit::Waits, 500)),
        bystander(Actor { preloads, ..Actor::sending("writing-many-bystander", "INCR small:{i}") }),
    ];
    if options.has_replica() {
        actors.push(reader("replica-bystander", Node::Replica));
        let probe = Actor::sending("lag-probe", "INCR lag-probe; WAIT 1 5000");
        actors.push(Actor { role: Role::LagProbe, rate: Some(20), ..probe });
    }
    actors
}

// ---- readers ----

impl Stage<'_> {
    fn reading_node(&mut self) -> Node {
        if self.options.has_replica() && !self.draw.chance(0.3) { Node::Replica } else { Node::Primary }
    }

    fn reader(&mut self, name: &'static str, requests: Vec<Template>) -> Option<Vec<Actor>> {
        let batches = requests.into_iter().map(|request| vec![request]).collect();
        let rate = self.draw.chance(0.6).then(|| self.draw.within(2..=500));
        let (node, clients) = (self.reading_node(), self.draw.size(3, 1..=6));
        Some(vec![Actor { batches, rate, node, clients, ..Actor::new(name, vec![]) }])
    }

    fn page_reader(&mut self, name: &'static str, elements: usize) -> Option<Vec<Actor>> {
        let request = self.dataset.data_type.page.replace("SIZE", &elements.to_string());
        self.reader(name, Template::list(&request))
    }

    fn job(&mut self, name: &'static str, lines: &str, done: &'static [&str]) -> Actor {
        let (habit, node) = (Habit::Awaits(done), self.reading_node());
        let rate = Some(self.draw.size(4, 1..=4));
        Actor { role: Role::Job, habit, node, rate, ..Actor::sending(name, lines) }
    }
}

fn small_page(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let elements = stage.draw.size(100, 10..=4_000);
    stage.page_reader("small-page", elements)
}

fn large_page(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let elements = stage.draw.size(30_000, 4_000..=200_000);
    stage.page_reader("large-page", elements)
}

pub fn whole_value(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    stage.reader("whole-value", Template::list(stage.dataset.data_type.whole))
}

fn union(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    stage.reader("union", vec![stage.dataset.union()?])
}

fn every_read(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    stage.reader("every-read", stage.commands.requests(stage.dataset, Access::Read)?)
}

/// The lines of INFO on a server that writes no snapshot.
pub const NO_SNAPSHOT: &[&str] =
    &["rdb_bgsave_in_progress:0", "aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0"];

pub fn snapshot(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    Some(vec![stage.job("snapshot", "BGSAVE SCHEDULE", NO_SNAPSHOT)])
}

fn aof_rewrite(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    Some(vec![stage.job("aof-rewrite", "BGREWRITEAOF", NO_SNAPSHOT)])
}

/// Makes the replica a primary with a history of its own, and then a replica again.
pub const FORCE_RESYNC: &str = "REPLICAOF NO ONE; SET diverged 1; REPLICAOF 127.0.0.1 {port}";

fn full_resync(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let job = stage.job("full-resync", FORCE_RESYNC, &["master_link_status:up"]);
    stage.options.has_replica().then(|| vec![Actor { node: Node::Replica, ..job }])
}

// ---- writers ----

impl Stage<'_> {
    fn writer(&mut self, name: &'static str, batch: Vec<Template>) -> Actor {
        let habit = if self.draw.chance(0.3) { Habit::NeverWaits } else { Habit::Waits };
        // The wait of a client that never waits is mostly that for its own backlog.
        let role = if habit == Habit::Waits { Role::DatasetWriter } else { Role::Other };
        // Some writers remove the last elements.
        let (rate, indexes) = (Some(self.draw.size(1_000, 50..=5_000)), self.dataset.len / 2);
        Actor { role, habit, rate, indexes, ..Actor::new(name, batch) }
    }

    /// Returns a script that makes the dataset's writes, after `reads` reads of another key.
    fn write_script(&self, key: &str, reads: usize) -> Template {
        let mut source = format!("for _ = 1, {reads} do redis.call('GET', 'small') end");
        let (mut rest, mut next) = (key.to_owned(), 1);
        for write in self.dataset.writes() {
            source += &format!(" redis.call(unpack(ARGV, {next}, {}))", next + write.args().len() - 1);
            rest += &format!(" {}", write.args().join(" "));
            next += write.args().len();
        }
        Template::script(&source, &rest)
    }
}

pub fn plain_writer(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    Some(vec![stage.writer("plain-writer", stage.dataset.writes())])
}

fn every_write(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let others = stage.commands.requests(stage.dataset, Access::Write).unwrap_or_default();
    let mut actor = stage.writer("every-write", stage.dataset.writes());
    actor.batches.extend(others.into_iter().map(|request| vec![request]));
    Some(vec![actor])
}

fn pipeline(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let (depth, actor) =
        (stage.draw.size(4_000, 16..=8_000), stage.writer("pipeline", stage.dataset.writes()));
    Some(vec![Actor { depth, habit: Habit::Waits, rate: Some(stage.draw.size(25, 5..=100)), ..actor }])
}

fn transaction(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let writes = vec![stage.dataset.writes(); stage.draw.size(5, 1..=500)].concat();
    let rate = Some(stage.draw.size(500, 10..=200));
    let actor =
        stage.writer("transaction", [Template::list("MULTI"), writes, Template::list("EXEC")].concat());
    Some(vec![Actor { rate, ..actor }])
}

/// Many clients with short scripts make each iteration of the event loop long.
fn declared_script(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let key = format!("1 {}", stage.dataset.writes()[0].args()[1]);
    let reads = stage.draw.size(1_000, 1..=2_000);
    let actor = stage.writer("declared-script", vec![stage.write_script(&key, reads)]);
    Some(vec![Actor { habit: Habit::Waits, clients: stage.draw.size(50, 1..=50), rate: Some(200), ..actor }])
}

fn undeclared_script(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    Some(vec![stage.writer("undeclared-script", vec![stage.write_script("0", 0)])])
}

fn consumer(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = stage.writer("consumer", Template::list(stage.dataset.data_type.consume?));
    Some(vec![Actor { habit: Habit::Waits, ..actor }])
}

fn blocked_client(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = stage.writer("blocked-client", Template::list(stage.dataset.data_type.block?));
    let producer = Actor { rate: actor.rate, ..Actor::sending("producer", "RPUSH inbox {n}") };
    Some(vec![Actor { habit: Habit::Waits, rate: None, partner: Some(producer.name), ..actor }, producer])
}

fn expiring_parts(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    Some(vec![stage.writer("expiring-parts", Template::list(stage.dataset.data_type.expire?))])
}

fn rebuild(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = stage.writer("rebuild", Template::list("COPY big next REPLACE; UNLINK big; RENAME next big"));
    let rate = Some(stage.draw.size(2, 1..=10));
    stage.dataset.is_one_value().then(|| vec![Actor { habit: Habit::Waits, rate, ..actor }])
}

// ---- others ----

fn never_waits(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    Some(vec![Actor::counting("never-waits", Habit::NeverWaits, stage.draw.within(500..=10_000))])
}

fn large_values(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let (value_bytes, clients) = (stage.draw.within(10_000..=2_000_000), stage.draw.within(4..=50));
    let rate = Some(stage.draw.within(30_000_000..=1_000_000_000).div_ceil(value_bytes * clients));
    let actor = Actor::sending("large-values", "SET large:{i} {value}");
    Some(vec![Actor { value_bytes, clients, rate, indexes: 4, ..actor }])
}

/// A batch fits into one read of 16 KiB, because Redis loses what it has not read when the reset arrives.
fn sends_and_closes(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = Actor::counting("sends-and-closes", Habit::SendsAndCloses, stage.draw.within(5..=50));
    Some(vec![Actor { depth: stage.draw.within(30..=420), ..actor }])
}

fn short_connections(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = Actor::counting("short-connections", Habit::Reconnects, stage.draw.within(10..=150));
    Some(vec![Actor { clients: stage.draw.within(1..=8), ..actor }])
}

fn pub_sub(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let (value_bytes, clients) = (stage.draw.within(20..=200_000), stage.draw.within(1..=20));
    let rate = Some(stage.draw.within(100..=5_000).min(200_000_000 / value_bytes / clients));
    Some(vec![
        Actor { value_bytes, rate, ..Actor::sending("publisher", "PUBLISH news {value}") },
        Actor {
            habit: Habit::Listens,
            clients,
            partner: Some("publisher"),
            ..Actor::sending("subscriber", "SUBSCRIBE news")
        },
    ])
}

/// Returns an actor with hashes to index under `prefix`.
fn with_documents(stage: &mut Stage<'_>, prefix: &str, actor: Actor) -> Actor {
    let indexes = stage.draw.within(500..=30_000);
    let request = format!("HSET {prefix}{{i}} title common,title{{i}} body body{{i}} rank {{i}}");
    Actor { indexes, preloads: vec![Preload::new(&request, indexes)], needs_module: true, ..actor }
}

const SCHEMA: &str = "SCHEMA title TEXT body TEXT rank NUMERIC";

fn searches(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let lines = "HSET doc:{i} body body{n}; FT.SEARCH docs title{i}; FT.SEARCH docs common SORTBY rank";
    let mut actor = with_documents(stage, "doc:", Actor::sending("searches", lines));
    actor.preloads.insert(0, Preload::new(&format!("FT.CREATE docs PREFIX 1 doc: {SCHEMA}"), 1));
    Some(vec![Actor { rate: Some(stage.draw.within(10..=500)), ..actor }])
}

/// Replaces unrelated vectors with ones that share a large component, so that the index encodes all again.
fn embeddings(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    const DIMENSIONS: usize = 64;
    let indexes = stage.draw.within(500..=30_000);
    let set =
        |first: &str| format!("JSON.SET vector:{{i}} $ [{first},0.{{n}}{}]", ",0.5".repeat(DIMENSIONS - 2));
    // The text is a valid vector. Tabs separate the words of the query, because spaces separate arguments.
    let query = "?".repeat(4 * DIMENSIONS);
    let lines =
        format!("{}; FT.SEARCH vectors *=>[KNN\t4\t@v\t$q] PARAMS 2 q {query} DIALECT 2", set("900.5"));
    let field = format!("$ AS v VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2");
    let create = Preload::new(&format!("FT.CREATE vectors ON JSON PREFIX 1 vector: SCHEMA {field}"), 1);
    let preloads = vec![create, Preload::new(&set("0.1").replace("{n}", "{i}"), indexes)];
    let rate = Some(stage.draw.within(10..=500));
    Some(vec![Actor { indexes, preloads, rate, needs_module: true, ..Actor::sending("embeddings", &lines) }])
}

fn index_churn(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let lines = format!("FT.CREATE index:{{n}} PREFIX 1 note: {SCHEMA}; FT.DROPINDEX index:{{n}}");
    let actor = with_documents(stage, "note:", Actor::sending("index-churn", &lines));
    Some(vec![Actor { rate: Some(stage.draw.within(3..=50)), ..actor }])
}

/// Saturates a server without writing, and makes each iteration of its event loop long.
pub fn busy_scripts(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let reads = stage.draw.size(2_000, 100..=2_000);
    let source = format!("for _ = 1, {reads} do redis.call('GET', KEYS[1]) end");
    let actor = Actor::new("busy-scripts", vec![Template::script(&source, "1 small")]);
    Some(vec![Actor { node: stage.reading_node(), clients: stage.draw.size(40, 5..=40), ..actor }])
}

pub fn small_writes(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = Actor::counting("small-writes", Habit::Waits, 100);
    Some(vec![Actor { depth: stage.draw.size(100, 10..=200), ..actor }])
}

pub fn short_lived_keys(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = Actor::expiring("short-lived-keys", 200, 16);
    Some(vec![Actor { clients: stage.draw.size(48, 1..=48), depth: 60, rate: Some(25), ..actor }])
}

/// Two counters whose sum is 0 between units.
pub const BALANCES: [&str; 2] = ["debit", "credit"];

/// Alternates units that fit with a transaction and a script that need more than the container has. Each
/// `{i}` makes another unit, which is undone once and then refused. A transaction is refused in advance,
/// unless a command without keys comes first.
pub fn transfers(_: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let ([debit, credit], offset) = (BALANCES, 2 * (CONTAINER_MB << 20));
    let transaction =
        |steps: &str| Template::list(&format!("MULTI; DECR {debit}; {steps}; INCR {credit}; EXEC"));
    let source = format!(
        "local r = redis.call r('DECR', '{debit}') r('SETRANGE', KEYS[1], {offset}, 'x') r('DEL', KEYS[1]) \
         r('INCR', '{credit}')"
    );
    let batches = vec![
        transaction("GET small"),
        transaction(&format!("SETRANGE large:{{i}} {offset} x; DEL large:{{i}}")),
        transaction(&format!("PING; SETRANGE large:{{i}} {offset} x; DEL large:{{i}}")),
        transaction("GET small"),
        vec![Template::script(&source, "1 large:{i}")],
    ];
    let actor = Actor::new("transfers", vec![]);
    Some(vec![Actor { role: Role::Transfer, batches, indexes: 2, rate: Some(10), ..actor }])
}

const PAGE_BYTES: usize = 100_000;

/// The pages would not fit into `maxmemory`, which leaves room only for the dataset.
pub fn expiring_pages(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let actor = Actor::expiring("expiring-pages", 1_200, PAGE_BYTES);
    let rate = Some(stage.draw.size(600, 50..=600));
    stage.options.memory_limit.is_none().then(|| vec![Actor { rate, ..actor }])
}

/// See [`expiring_pages`].
pub fn overwrites(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    const REQUEST: &str = "SET page:{i} {value}";
    let (indexes, rate) = (stage.draw.size(500, 50..=500), Some(stage.draw.size(600, 50..=600)));
    let preloads = vec![Preload::new(REQUEST, indexes)];
    let actor =
        Actor { value_bytes: PAGE_BYTES, indexes, rate, preloads, ..Actor::sending("overwrites", REQUEST) };
    stage.options.memory_limit.is_none().then(|| vec![actor])
}

/// About the memory of a key of [`full_cache`], without its value.
pub const KEY_BYTES: usize = 100;

/// Fills the memory with keys that are never read, beside a hot set of at most an eighth of it.
pub fn full_cache(stage: &mut Stage<'_>) -> Option<Vec<Actor>> {
    let free_bytes = stage.options.memory_limit?.free_bytes;
    let value_bytes = stage.draw.size(4_000, 150..=20_000);
    let indexes = stage.draw.within(100..=5_000).min(free_bytes / 8 / (value_bytes + KEY_BYTES));
    let preloads = vec![Preload::new("SET hot:{i} {value} EX 9000", indexes)];
    let hot = Actor { role: Role::HotReader, depth: 200, ..Actor::sending("hot-set", "GET hot:{i}") };
    let filler = Actor::sending("filler", "SET a-page-that-is-never-read-back:{n} {value} EX 3000");
    // The filler replaces the free memory up to six times per second.
    let keys_per_second = free_bytes * stage.draw.size(600, 50..=400) / 100 / (value_bytes + KEY_BYTES);
    Some(vec![
        Actor { value_bytes, indexes, preloads, rate: Some(100), ..hot },
        Actor { value_bytes, depth: keys_per_second.min(150_000).div_ceil(100), rate: Some(100), ..filler },
    ])
}
