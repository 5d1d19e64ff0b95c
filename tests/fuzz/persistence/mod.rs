//! Checks that whatever a server accepts survives replication, saving and loading.
//!
//! Random commands from the whole command table run on a primary. The data, and everything that introspection
//! reports about it, must then be equal on a replica, after a full resync, after an AOF replay, after both kinds
//! of AOF rewrite, after an RDB reload and after a promotion. A command that returns an error must have
//! changed nothing. `linked` does the same for state that spans keys or belongs to no key. `tracking`
//! checks the invalidations.
//!
//! The test fails if a write command never succeeds in changing something, so a new command must be added to
//! `generator`, and a new data type also to `snapshot`. The seed is printed; set `AIKV_SEED` to repeat a run
//! and `AIKV_ROUNDS` to change its length. Expiry and blocking depend on timing, so a run repeats only roughly.

mod follower;
mod foreign_input;
pub mod generator;
mod linked;
mod oracle;
mod snapshot;
mod tracking;

use aikv::testing::server::command_table;
use aikv_db::command::spec::{Flags, Spec};
use aikv_db::keyspace::blessed::bless_command;
use aikv_sys::util::rng::{test_seed, test_size};
use aikv_testkit::{Client, Reply, ServerProcess, encode_request, wait_until};
use generator::{Generator, Request, Timeouts};
use snapshot::{Activity, DATABASES, Inspector, Snapshot, Value, assert_equal, call};
use std::collections::BTreeSet;
use tracking::Tracker;

/// Number of rounds in the default run and in the long run. Each round ends with all the reloads.
const ROUNDS: u64 = 4;
const ROUNDS_LONG: u64 = 500;
/// The replica is compared after each batch.
const BATCHES_PER_ROUND: usize = 10;
const BLESSED_PER_BATCH: usize = 16;
const COMMANDS_PER_BATCH: usize = 100;
/// Maximum number of extra batches, which run only the write commands that have not succeeded yet.
const MAX_EXTRA_BATCHES: usize = 50;

/// Write commands that a standalone server cannot run, or that do not concern the dataset.
pub(crate) const EXCLUDED: &[&str] = &["cluster|flushslot", "cluster|trimslots", "backup|record"];

const COMMON_OPTIONS: &str = "--enable-debug-assert yes --appendonly yes \
    --appendfsync no --auto-aof-rewrite-percentage 0 --repl-ping-replica-period 9999 \
    --proto-max-bulk-len 1mb --stream-idmp-duration 86400";
/// These options make the primary leave its compact encodings earlier than the replica, which checks that no
/// result depends on the encoding. They also give the primary different defaults for Bloom and cuckoo
/// filters.
const PRIMARY_OPTIONS: &str = "--hash-max-listpack-entries 0 --set-max-listpack-entries 0 \
    --set-max-intset-entries 4 --zset-max-listpack-entries 0 --list-max-listpack-size 3 --list-compress-depth 1 \
    --stream-node-max-entries 3 --bf-error-rate 0.1 --bf-initial-size 3 --bf-expansion-factor 1 \
    --cf-initial-size 8 --cf-bucket-size 1 --cf-max-iterations 3 --cf-expansion-factor 2 --cf-max-expansions 6";

fn start_with_aof(options: &str) -> ServerProcess {
    crate::start(&format!("{COMMON_OPTIONS} {options}"))
}

#[track_caller]
fn run_ok(client: &mut Client, line: &str) {
    let reply = client.line(line);
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
}

fn rewrite_aof(client: &mut Client) {
    let is_idle = |client: &mut Client| {
        client.info("aof_rewrite_in_progress") == "0" && client.info("aof_rewrite_scheduled") == "0"
    };
    wait_until("an earlier AOF rewrite", || is_idle(client));
    run_ok(client, "BGREWRITEAOF");
    wait_until("the AOF rewrite", || is_idle(client));
    assert_eq!(client.info("aof_last_bgrewrite_status"), "ok");
}

fn repl_offset(client: &mut Client) -> Value {
    call(client, &["ROLE"]).items()[1].clone()
}

/// The servers of a run and the state of its workload.
struct Run {
    primary: ServerProcess,
    replica: ServerProcess,
    /// The destination of MIGRATE.
    _target: ServerProcess,
    client: Client,
    /// A connection to the replica.
    reader: Client,
    generator: Generator,
    inspector: Inspector,
    /// The write commands that have not changed anything yet.
    uncovered: BTreeSet<&'static str>,
    /// The requests of the current round, for failure messages.
    history: Vec<Request>,
}

impl Run {
    fn new(seed: u64, writes: &[&'static Spec]) -> Run {
        let (primary, target) = (start_with_aof(PRIMARY_OPTIONS), start_with_aof(""));
        let replica = start_with_aof(&format!("--replicaof 127.0.0.1 {}", primary.port));
        let mut run = Run {
            client: primary.connect(),
            reader: replica.connect(),
            generator: Generator::new(seed, target.port),
            inspector: Inspector::new(),
            uncovered: writes.iter().map(|spec| spec.name).collect(),
            history: Vec::new(),
            primary,
            replica,
            _target: target,
        };
        run.wait_for_replica();
        run
    }

    fn send(&mut self, request: Request) -> Value {
        let reply = call(&mut self.client, &request);
        self.history.push(request);
        reply
    }

    /// Selects a database and adds values of every type to it, so that most commands find something to do.
    fn prepare_batch(&mut self) {
        let db = self.generator.below(DATABASES);
        run_ok(&mut self.client, &format!("SELECT {db}"));
        // Without active expiry, commands find expired keys and fields.
        run_ok(&mut self.client, &format!("DEBUG SET-ACTIVE-EXPIRE {}", self.generator.below(2)));
        for request in self.generator.setup() {
            self.send(request);
        }
        for _ in 0..BLESSED_PER_BATCH {
            let key = self.generator.any_key();
            self.send(bless_command(&key).map(Vec::from).into());
        }
        let key = self.generator.any_key();
        let payloads =
            [call(&mut self.client, &[&b"DUMP"[..], &key]), call(&mut self.client, &["FUNCTION", "DUMP"])];
        self.generator.remember_payloads(&payloads);
    }

    /// Runs one command. Checks that it changes nothing if it fails, and invalidates each changed key.
    /// Records its first success.
    fn run_checked(&mut self, spec: &'static Spec, tracker: &mut Tracker) {
        let request = self.generator.request(spec, Timeouts::Short);
        let mut keys: Vec<_> = request.iter().filter(|arg| generator::is_key(arg)).cloned().collect();
        if spec.group == "timeseries" {
            // A compaction rule changes a key that the request does not name.
            let series = call(&mut self.client, &["KEYS", "timeseries:*"]);
            keys.extend(series.items().iter().map(|key| key.bytes().to_vec()));
        }
        let before = self.inspector.read_keys(&mut self.client, &keys);
        let offset = self.uncovered.contains(spec.name).then(|| repl_offset(&mut self.client));
        let reply = self.send(request);
        let is_first_write = offset.is_some_and(|offset| offset != repl_offset(&mut self.client));
        let after = self.inspector.read_keys(&mut self.client, &keys);
        if let Value::Error(error) = reply {
            assert_equal(&format!("the error {error}"), &before, &after, &self.history);
        } else if is_first_write {
            self.uncovered.remove(spec.name);
        }
        tracker.assert_invalidated(before, after, &self.history);
    }

    /// Runs commands without reading their keys first, because such a read would remove expired keys and
    /// fields. Some commands run in transactions, and blocking commands wait on connections of their own.
    fn run_unchecked(&mut self, specs: &[&'static Spec]) {
        let mut blocked = Vec::new();
        for _ in 0..COMMANDS_PER_BATCH {
            let spec = self.generator.choose_command(specs);
            if spec.flags.has(Flags::BLOCKING) {
                let request = self.generator.request(spec, Timeouts::Unlimited);
                let mut client = self.primary.connect();
                run_ok(&mut client, &format!("SELECT {}", self.generator.below(DATABASES)));
                client.send_raw(&encode_request(&request));
                self.history.push(request);
                blocked.push(client);
            } else if self.generator.below(10) == 0 {
                self.send(vec![b"MULTI".to_vec()]);
                for spec in [spec, self.generator.choose_command(specs), self.generator.choose_command(specs)]
                {
                    let request = self.generator.request(spec, Timeouts::Short);
                    self.send(request);
                }
                self.send(vec![b"EXEC".to_vec()]);
            } else {
                let request = self.generator.request(spec, Timeouts::Short);
                self.send(request);
            }
        }
        run_ok(&mut self.client, "CLIENT KILL TYPE normal SKIPME yes");
    }

    fn run_checked_batch(&mut self, specs: &[&'static Spec]) {
        let mut tracker = Tracker::connect(&self.primary);
        for _ in 0..COMMANDS_PER_BATCH {
            let spec = self.generator.choose_command(specs);
            self.run_checked(spec, &mut tracker);
        }
    }

    fn wait_for_replica(&mut self) {
        let Value::Int(offset) = repl_offset(&mut self.client) else { panic!("ROLE has an offset") };
        wait_until(
            "the replica to catch up",
            || matches!(call(&mut self.reader, &["ROLE"]).items()[4], Value::Int(applied) if applied >= offset),
        );
    }

    fn compare_replica(&mut self, after: &str) {
        let expected = self.inspector.read_all(&mut self.client, Activity::Ignore);
        self.wait_for_replica();
        let found = self.inspector.read_all(&mut self.reader, Activity::Ignore);
        assert_equal(after, &expected, &found, &self.history);
        assert_no_replay_errors(&self.replica, &mut self.reader);
    }

    fn compare_primary(&mut self, after: &str, expected: &Snapshot, activity: Activity) {
        let found = self.inspector.read_all(&mut self.client, activity);
        assert_equal(after, expected, &found, &self.history);
        assert_no_replay_errors(&self.primary, &mut self.client);
    }

    /// Makes the primary load its data back from each kind of file.
    fn compare_reloads(&mut self) {
        let expected = self.inspector.read_all(&mut self.client, Activity::Ignore);
        run_ok(&mut self.client, "DEBUG LOADAOF");
        self.compare_primary("an AOF replay", &expected, Activity::Ignore);
        let exact = self.inspector.read_all(&mut self.client, Activity::Include);
        run_ok(&mut self.client, "DEBUG RELOAD");
        self.compare_primary("an RDB reload", &exact, Activity::Include);
        // The order decides which kind of base file the next round starts from.
        let mut preambles = ["yes", "no"];
        preambles.rotate_left(self.generator.below(2));
        for preamble in preambles {
            run_ok(&mut self.client, &format!("CONFIG SET aof-use-rdb-preamble {preamble}"));
            rewrite_aof(&mut self.client);
            run_ok(&mut self.client, "DEBUG LOADAOF");
            self.compare_primary(&format!("a rewrite with preamble {preamble}"), &expected, Activity::Ignore);
        }
    }

    /// Swaps the roles of the two servers.
    fn compare_promotion(&mut self) {
        let expected = self.inspector.read_all(&mut self.client, Activity::Ignore);
        self.wait_for_replica();
        run_ok(&mut self.reader, "REPLICAOF NO ONE");
        run_ok(&mut self.client, &format!("REPLICAOF 127.0.0.1 {}", self.replica.port));
        std::mem::swap(&mut self.primary, &mut self.replica);
        std::mem::swap(&mut self.client, &mut self.reader);
        self.compare_primary("a promotion", &expected, Activity::Ignore);
        self.compare_replica("a demotion");
    }

    fn compare_full_resync(&mut self) {
        let diskless_sync = ["yes", "no"][self.generator.below(2)];
        let diskless_load = ["swapdb", "disabled"][self.generator.below(2)];
        run_ok(&mut self.client, &format!("CONFIG SET repl-diskless-sync {diskless_sync}"));
        run_ok(&mut self.reader, &format!("CONFIG SET repl-diskless-load {diskless_load}"));
        let full_resyncs = self.client.info("sync_full");
        run_ok(&mut self.reader, "REPLICAOF NO ONE");
        run_ok(&mut self.client, "DEBUG CHANGE-REPL-ID");
        run_ok(&mut self.reader, &format!("REPLICAOF 127.0.0.1 {}", self.primary.port));
        self.compare_replica("a full resync");
        assert_ne!(self.client.info("sync_full"), full_resyncs);
    }
}

#[track_caller]
fn assert_no_replay_errors(server: &ServerProcess, client: &mut Client) {
    if client.info("unexpected_error_replies") != "0" {
        let log = server.log();
        panic!(
            "replayed commands failed: {:#?}",
            log.lines().filter(|line| line.contains("CRITICAL")).collect::<Vec<_>>()
        );
    }
}

/// Returns the commands of a standalone server that have any of these flags.
fn commands_with(flags: Flags) -> Vec<&'static Spec> {
    let specs = command_table().commands().iter().map(|command| command.spec).collect::<Vec<_>>();
    specs.into_iter().filter(|spec| spec.flags.any(flags) && !EXCLUDED.contains(&spec.name)).collect()
}

fn rounds(default: u64) -> u64 {
    std::env::var("AIKV_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn fuzz(default_rounds: u64) {
    let writes = commands_with(Flags::WRITE | Flags::MAY_REPLICATE);
    let all = commands_with(Flags::WRITE | Flags::MAY_REPLICATE | Flags::READONLY);
    let mut run = Run::new(test_seed(), &writes);
    for _ in 0..rounds(default_rounds) {
        run.history.clear();
        for batch in 0..BATCHES_PER_ROUND {
            run.prepare_batch();
            let specs = run.generator.choose_commands(&all, &writes);
            if batch % 2 == 0 {
                run.run_checked_batch(&specs)
            } else {
                run.run_unchecked(&specs)
            }
            run.compare_replica("replication");
        }
        run.compare_reloads();
        run.compare_full_resync();
        run.compare_promotion();
    }
    for _ in 0..MAX_EXTRA_BATCHES {
        let missing: Vec<_> =
            writes.iter().copied().filter(|spec| run.uncovered.contains(spec.name)).collect();
        if missing.is_empty() {
            break;
        }
        run.prepare_batch();
        run.run_checked_batch(&missing);
        run.compare_replica("replication");
    }
    run.compare_reloads();
    assert!(
        run.uncovered.is_empty(),
        "these commands never changed anything; extend the generator: {:?}",
        run.uncovered
    );
}

#[test]
fn accepted_writes_survive() {
    fuzz(test_size(1, ROUNDS));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn accepted_writes_survive_long() {
    fuzz(ROUNDS_LONG);
}
