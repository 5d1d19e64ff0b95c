//! A read waits for the writes to what it has read, and for no others.

use super::aof::TestEnv;
use aikv_db::command::spec::{Flags, access};

/// One key of each type. The second word is the key.
const VALUES: &[&str] = &[
    "SET string 1",
    "RPUSH list 1",
    "SADD set 1",
    "HSET hash 1 1",
    "GEOADD zset 1 1 1",
    "XADD stream 1-1 1 1",
    "PFADD hll 1",
    "ARSET array 1 1",
    "JSON.SET json $ [1]",
    "TS.ADD series 1 1",
    "BF.ADD bloom 1",
    "CF.ADD cuckoo 1",
    "CMS.INITBYDIM cms 1 1",
    "TOPK.RESERVE topk 1",
    "TDIGEST.CREATE digest",
    "VADD vectors VALUES 1 1 1",
    "FT.SUGADD suggestions 1 1",
];

/// Argument lists to try for each read command. `@` stands for a key.
const ARGUMENTS: &[&str] = &[
    "@",
    "@ 1",
    "@ 1 1",
    "@ 1 1 1",
    "@ @",
    "1 @",
    "2 @ @",
    "@ $",
    "@ $ 1",
    "@ - +",
    "@ FIELDS 1 1",
    "@ MEMBERS 1 1",
    "@ ELE 1",
    "@ 1 1 SUM",
    "@ 1 1 EXACT 1",
    "@ 1 1 m",
    "@ 1 1 1 m",
    "@ FROMMEMBER 1 BYRADIUS 1 m",
    "STREAMS @ 0",
    "@ 0 1",
    "MEMORY @",
    "1 @ - +",
];

const KEYLESS_READS: &[&str] = &[
    "SCAN 0",
    "KEYS *",
    "DBSIZE",
    "RANDOMKEY",
    "FT.SEARCH index * NOCONTENT",
    "FT.AGGREGATE index *",
    "TS.QUERYINDEX label=1",
    "TS.MGET FILTER label=1",
];

fn keys() -> impl Iterator<Item = &'static str> {
    VALUES.iter().map(|request| request.split(' ').nth(1).unwrap())
}

fn server_with_values() -> TestEnv {
    let mut env = TestEnv::new(&[("appendfsync", "always")]);
    let client = env.client();
    env.send(client, VALUES);
    env.send(client, &["XGROUP CREATE stream 1 0", "FT.CREATE index SCHEMA 1 TEXT"]);
    env.send(client, &["FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('f', function() end)\""]);
    env.drain_background();
    let replies = env.take_text(client);
    assert!(!replies.contains("\n-"), "{replies}");
    env
}

/// Returns a request that succeeds for each read command that has keys.
fn keyed_reads(env: &mut TestEnv) -> Vec<String> {
    let is_keyed_read = |command: &&aikv_db::command::table::Command| {
        let flags = command.spec.flags;
        flags.any(Flags::READONLY)
            && !flags.any(Flags::SCRIPT_RUNNER | Flags::NAMES_INDEX)
            && command.spec.keys.iter().any(|key| key.access & access::NOT_KEY == 0)
    };
    let commands = env.server.table.commands().iter().copied().filter(is_keyed_read);
    let commands = Vec::from_iter(commands);
    let (mut requests, mut missing, client) = (Vec::new(), Vec::new(), env.client());
    for command in commands {
        let name = command.spec.name.replace('|', " ");
        let lists = ARGUMENTS.iter().filter(|list| command.first_key != 1 || list.starts_with('@'));
        let mut candidates = lists.flat_map(|list| keys().map(|key| list.replace('@', key)));
        match candidates.find(|list| !env.server.request(client, &format!("{name} {list}")).starts_with('-'))
        {
            Some(list) => requests.push(format!("{name} {list}")),
            None => missing.push(name),
        }
    }
    assert_eq!(missing, ["object freq"], "only an LFU policy allows that one. Add to ARGUMENTS for others");
    env.drain_background();
    requests
}

/// Returns each read by itself, behind another in a pipeline, in a transaction and in a script.
fn in_each_unit(reads: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    let forms = |read: &str| {
        let call = format!("EVAL \"return redis.pcall('{}')\" 0", read.replace(' ', "', '"));
        [read.to_owned(), format!("EXISTS a b\r\n{read}"), format!("MULTI\r\n{read}\r\nEXEC"), call]
    };
    reads.into_iter().flat_map(|read| forms(read.as_ref())).collect()
}

/// Returns the requests whose replies are held, and the others, while `write` waits for its fsync.
fn split_by_hold(env: &mut TestEnv, write: &str, requests: &[String]) -> (Vec<String>, Vec<String>) {
    let writer = env.client();
    env.disk.block();
    env.send(writer, &Vec::from_iter(write.split("; ")));
    let parts = requests.iter().cloned().partition(|request| {
        let client = env.client();
        env.send(client, &[request, "ECHO end"]);
        !env.take_text(client).ends_with("end\r\n")
    });
    env.disk.unblock();
    env.drain_background();
    parts
}

#[test]
fn every_read_command_waits_for_its_own_keys_and_for_no_other() {
    let env = &mut server_with_values();
    let reads = in_each_unit(keyed_reads(env));
    assert!(reads.len() > 600, "{}", reads.len());
    assert_eq!(split_by_hold(env, "SET unrelated 1", &reads).0, [""; 0]);
    let own_writes = Vec::from_iter(keys().map(|key| format!("EXPIRE {key} 1000"))).join("; ");
    assert_eq!(split_by_hold(env, &own_writes, &reads).1, [""; 0]);
}

#[test]
fn read_without_keys_waits_only_for_its_own_database() {
    let (env, reads) = (&mut server_with_values(), in_each_unit(KEYLESS_READS));
    assert_eq!(split_by_hold(env, "SELECT 1; SET unrelated 1; FLUSHDB", &reads).0, [""; 0]);
    assert_eq!(split_by_hold(env, "SET unrelated 1", &reads).1, [""; 0]);
}

#[test]
fn transaction_waits_for_the_keys_that_it_has_watched() {
    let env = &mut server_with_values();
    let [writer, aborted, unaffected] = [(); 3].map(|()| env.client());
    env.send(aborted, &["WATCH string", "MULTI"]);
    env.send(unaffected, &["WATCH list", "MULTI"]);
    env.disk.block();
    env.send(writer, &["SET string 2"]);
    for (client, expected) in [(aborted, "+OK\r\n+OK\r\n"), (unaffected, "+OK\r\n+OK\r\n*0\r\n")] {
        env.send(client, &["EXEC"]);
        assert_eq!(env.take_text(client), expected);
    }
}

#[test]
fn readers_of_definitions_wait_for_their_changes() {
    let readers = ["FCALL f 0", "FUNCTION LIST", "FT._LIST", "FT.INFO index", "MULTI\r\nFCALL f 0\r\nEXEC"];
    let requests = Vec::from_iter(readers.iter().chain(&["GET string"]).map(|it| (*it).to_owned()));
    for write in ["SELECT 1; FUNCTION DELETE lib", "FT.DROPINDEX index", "FT.ALIASADD alias index"] {
        let env = &mut server_with_values();
        assert_eq!(split_by_hold(env, write, &requests).1, ["GET string"], "{write}");
    }
}
