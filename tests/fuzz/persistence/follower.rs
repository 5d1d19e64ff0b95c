//! Checks that no client can halt a Raft follower: every write that a leader accepts must succeed there, when
//! it arrives and when a restart replays it.

use super::generator::{Generator, Request, Timeouts};
use super::snapshot::{DATABASES, call};
use super::{COMMANDS_PER_BATCH, PRIMARY_OPTIONS, commands_with, rounds, run_ok};
use crate::cluster::ha::ServiceCluster;
use aikv_db::command::spec::{Flags, Spec};
use aikv_sys::util::rng::{test_seed, test_size};
use aikv_testkit::{Client, Reply, wait_until};

/// Limits and defaults of one node, which must not affect the writes that another one has accepted.
const STRICT_OPTIONS: &str = "--sanitize-dump-payload yes --ts-duplicate-policy last --ts-retention-policy 5 \
    --stream-idmp-maxsize 1 --hll-sparse-max-bytes 0";
const BATCHES_PER_ROUND: usize = 10;

fn words(words: &[&str]) -> Request {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}

/// Sends random commands alone, in transactions and in scripts.
fn run_batch(client: &mut Client, generator: &mut Generator, specs: &[&'static Spec]) {
    run_ok(client, &format!("SELECT {}", generator.below(DATABASES)));
    run_ok(client, &format!("DEBUG SET-ACTIVE-EXPIRE {}", generator.below(2)));
    for request in generator.setup() {
        call(client, &request);
    }
    let dump = call(client, &[&b"DUMP"[..], &generator.any_key()]);
    generator.remember_payloads(&[dump, call(client, &["FUNCTION", "DUMP"])]);
    for _ in 0..COMMANDS_PER_BATCH {
        let form = generator.below(5);
        let mut next = || {
            let spec = generator.choose_command(specs);
            generator.request(spec, Timeouts::Short)
        };
        let requests = match form {
            0 => vec![words(&["MULTI"]), next(), next(), next(), words(&["EXEC"])],
            1 => {
                vec![[words(&["EVAL", "redis.set_repl(0) redis.pcall(unpack(ARGV))", "0"]), next()].concat()]
            }
            _ => vec![next()],
        };
        for request in requests {
            call(client, &request);
        }
    }
}

fn assert_all_applied(service: &ServiceCluster) {
    let mut client = service.connect(0);
    run_ok(&mut client, "SET last write");
    wait_until("both followers", || {
        let is_applied = client.line("WAIT 2 100") == Reply::Int(2);
        for log in service.cluster.nodes.iter().map(|node| node.log()) {
            let is_failure = |line: &&str| line.contains("CRITICAL") || line.contains("Cannot apply");
            assert_eq!(log.lines().find(is_failure), None);
        }
        is_applied
    });
}

fn fuzz(default_rounds: u64) {
    let mut service = ServiceCluster::start_with(|node| {
        let own = [PRIMARY_OPTIONS, STRICT_OPTIONS, ""][node];
        let options = format!("--enable-debug-assert yes --proto-max-bulk-len 1mb {own}");
        options.split_whitespace().map(str::to_owned).collect()
    });
    let target = crate::start("");
    let mut generator = Generator::new(test_seed(), target.port);
    let writes = commands_with(Flags::WRITE | Flags::MAY_REPLICATE);
    let all = commands_with(Flags::WRITE | Flags::MAY_REPLICATE | Flags::READONLY);
    for round in 0..rounds(default_rounds) {
        let leader = service.hand_over();
        let mut client = service.connect(leader);
        for _ in 0..BATCHES_PER_ROUND {
            let specs = generator.choose_commands(&all, &writes);
            run_batch(&mut client, &mut generator, &specs);
        }
        // Each restart replays the whole log, so they become rarer.
        if (round + 1).is_power_of_two() {
            let follower = (leader + 1) % 3;
            service.cluster.nodes[follower].kill();
            service.restart(follower, &[]);
        }
        assert_all_applied(&service);
    }
}

#[test]
fn accepted_writes_halt_no_follower() {
    fuzz(test_size(1, 6));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn accepted_writes_halt_no_follower_long() {
    fuzz(256);
}
