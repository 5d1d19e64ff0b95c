//! Compares search results with the model of `search_model` during slot migrations and failovers. The seed is
//! printed; set `AIKV_SEED` to repeat a run.
//!
//! The model reads the keys instead of remembering the writes, so a write whose reply is lost cannot change
//! the verdict. The test also does not assume which nodes are primaries, so it tolerates an election at any
//! time. A query may fail and is then repeated, but every result must be exact.

use super::wait_until_redundant;
use crate::cluster::harness::{Cluster, call};
use crate::search_model::{
    Case, Document, INDEXES, READ_KEYS, indexed_keys, parse_documents, random_key_write,
};
use aikv_sys::util::hash_slot::key_slot;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Reply, ServerProcess, TEST_TIMEOUT, wait_until};
use std::time::Instant;

const SHARDS: usize = 2;
/// Each shard starts with one of these slots.
const HASH_TAGS: [&str; 2] = ["{bar}", "{foo}"];
const WRITES_PER_STEP: usize = 15;

/// Returns 1 if a key or a hash field has a TTL.
const HAS_TTL: &str = "\
    for _, key in ipairs(KEYS) do \
        if redis.call('pttl', key) >= 0 then return 1 end \
        if redis.call('type', key).ok == 'hash' then \
            for _, ttl in ipairs(redis.call('hpttl', key, 'fields', 3, 'tag', 'num', 'word')) do \
                if ttl >= 0 then return 1 end \
            end \
        end \
    end \
    return 0";

#[derive(Clone, Copy, Debug)]
enum Event {
    Migration,
    PlannedFailover,
    /// The primary of the source or the target is killed right after a migration has started.
    CrashDuringMigration,
}

/// The reply to a request, and the node that has sent it.
struct Response {
    reply: Reply,
    node: usize,
}

/// A cluster in which the nodes `n` and `n + SHARDS` form shard `n`.
struct World {
    cluster: Cluster,
    rng: Rng,
    /// The number of matches in all checked results.
    matches: usize,
}

impl World {
    fn random_port(&mut self) -> u16 {
        self.cluster.nodes[self.rng.below(2 * SHARDS as u64) as usize].port
    }

    /// Sends a read to any node, follows redirects, and repeats the read until it succeeds.
    fn read(&self, first_port: u16, args: &[&str]) -> Response {
        let (ports, mut port, start) = (self.cluster.ports(), first_port, Instant::now());
        let bytes: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        loop {
            match call(&ports, &mut port, &bytes) {
                failure @ (None | Some(Reply::Error(_))) => {
                    assert!(start.elapsed() < TEST_TIMEOUT, "{args:?}: {failure:?}");
                }
                Some(reply) => {
                    return Response { reply, node: ports.iter().position(|it| *it == port).unwrap() };
                }
            }
        }
    }

    fn primary_of(&self, hash_tag: &str) -> usize {
        self.read(self.cluster.nodes[0].port, &["EXISTS", hash_tag]).node
    }

    /// Sends a command to one node, which may be down or may reject the command.
    fn request(&self, node: usize, line: &str) {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        ServerProcess::try_connect(self.cluster.nodes[node].port).and_then(|mut it| it.try_call(&args));
    }

    fn write(&mut self) {
        let (ports, mut port) = (self.cluster.ports(), self.random_port());
        for hash_tag in HASH_TAGS {
            for _ in 0..WRITES_PER_STEP {
                let line = random_key_write(&mut self.rng, hash_tag);
                call(&ports, &mut port, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            }
        }
    }

    /// Reads the keys once all TTLs have run out, so that the keys stay as they are until the next write.
    fn documents(&self) -> Vec<Document> {
        let read_slot = |hash_tag: &str| {
            let keys = indexed_keys(hash_tag);
            let count = keys.len().to_string();
            let run = |script: &str| {
                let args = ["EVAL_RO", script, &count].into_iter().chain(keys.iter().map(String::as_str));
                self.read(self.cluster.nodes[0].port, &args.collect::<Vec<_>>()).reply
            };
            wait_until("the keys to expire", || run(HAS_TTL) == Reply::Int(0));
            parse_documents(&keys, &run(READ_KEYS))
        };
        HASH_TAGS.into_iter().flat_map(read_slot).collect()
    }

    fn check(&mut self, documents: &[Document], when: &str) {
        for case in Case::all() {
            let port = self.random_port();
            self.matches += case.check(&self.read(port, &case.request()).reply, documents, when);
        }
    }

    /// Repeats `attempt` until it returns true. Runs writes after the first attempt, and checks the queries
    /// after each later attempt.
    fn converge(&mut self, what: &str, attempt: impl Fn(&World) -> bool) {
        attempt(self);
        self.write();
        let documents = self.documents();
        wait_until(what, || {
            let is_done = attempt(self);
            self.check(&documents, what);
            is_done
        });
    }

    /// Returns true if `shard` owns the slot. Otherwise, starts a migration unless one is running.
    fn try_migrate(&self, hash_tag: &str, shard: usize) -> bool {
        if self.primary_of(hash_tag) % SHARDS == shard {
            return true;
        }
        let slot = key_slot(hash_tag.as_bytes());
        for node in [shard, shard + SHARDS] {
            self.request(node, &format!("CLUSTER MIGRATION IMPORT {slot} {slot}"));
        }
        false
    }

    /// Returns true if `node` is the primary of the slot. Otherwise, starts a failover unless one is running.
    fn try_promote(&self, hash_tag: &str, node: usize) -> bool {
        let is_primary = self.primary_of(hash_tag) == node;
        if !is_primary {
            self.request(node, "CLUSTER FAILOVER");
        }
        is_primary
    }

    fn run(&mut self, event: Event) {
        let hash_tag = HASH_TAGS[self.rng.below(2) as usize];
        let primary = self.primary_of(hash_tag);
        let other_shard = (primary + 1) % SHARDS;
        let migrate = |world: &World| world.try_migrate(hash_tag, other_shard);
        match event {
            Event::Migration => self.converge("a migration", migrate),
            Event::PlannedFailover => {
                let replica = (primary + SHARDS) % (2 * SHARDS);
                self.converge("a planned failover", |world| world.try_promote(hash_tag, replica));
            }
            Event::CrashDuringMigration => {
                wait_until_redundant(&self.cluster);
                let is_primary = |node: &usize| self.cluster.nodes[*node].connect().info("role") == "master";
                let target = [other_shard, other_shard + SHARDS].into_iter().find(is_primary);
                let victim = target.filter(|_| self.rng.below(2) == 0).unwrap_or(primary);
                migrate(self);
                self.cluster.nodes[victim].kill();
                self.converge("a migration after a crash", migrate);
                self.cluster.restart(victim);
                self.converge("a restart", |_| true);
            }
        }
    }
}

#[test]
fn indexes_agree_with_the_keys_through_migrations_and_failovers() {
    let mut world =
        World { cluster: Cluster::with_replicas(SHARDS), rng: Rng::from_seed(test_seed()), matches: 0 };
    world.write();
    for index in &INDEXES {
        wait_until("the index", || {
            for node in 0..2 * SHARDS {
                world.request(node, &index.create_command());
            }
            let names = world.read(world.cluster.nodes[0].port, &["FT._LIST"]).reply;
            matches!(names, Reply::Array(names) if names.contains(&Reply::Text(index.name.into())))
        });
    }
    let mut events = vec![Event::Migration, Event::PlannedFailover, Event::CrashDuringMigration];
    while !events.is_empty() {
        let event = events.swap_remove(world.rng.below(events.len() as u64) as usize);
        println!("{event:?}");
        world.run(event);
    }
    assert!(world.matches > 10, "the workload must produce matches");
}
