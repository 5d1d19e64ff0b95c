//! Checks the state that spans keys or belongs to no key: compaction rules, indexes, aliases, synonyms and
//! dictionaries. The workload has few names, so that the commands that move keys often hit such state.

use super::generator::Request;
use super::snapshot::Value;
use super::{Run, rounds, run_ok};
use aikv_sys::util::rng::{test_seed, test_size};

const BATCHES_PER_COMPARISON: usize = 3;
const STEPS_PER_BATCH: usize = 40;

/// Each step has one or more commands. A word has alternatives, separated by `|`, or is one of [`NAMES`].
/// `PAYLOAD` is the reply to an earlier DUMP of the same key.
const STEPS: &[&str] = &[
    "TS.CREATE SERIES RETENTION 0|0|20 DUPLICATE_POLICY last|sum LABELS a 1|2",
    "TS.CREATE t:0; TS.CREATE t:1; TS.CREATERULE t:0 t:1 AGGREGATION sum|twa 10",
    "TS.CREATERULE SERIES SERIES AGGREGATION avg|twa|last|first|range|std.s|count 3|10 0|1",
    "TS.DELETERULE SERIES SERIES",
    "TS.ADD SERIES TIME 1|2.5|nan; TS.MADD SERIES TIME 0.1 SERIES TIME -7 SERIES TIME 4",
    "TS.INCRBY SERIES 1 TIMESTAMP TIME; TS.DEL SERIES TIME TIME",
    "HSET DOCUMENT t WORD n 1|2|x; HDEL DOCUMENT t|n|none",
    r#"JSON.SET DOCUMENT $ {"t":"car","n":1}|{"t":"auto"}|{"n":"x"}"#,
    "FT.CREATE INDEX PREFIX 1 d:|e: NOHL|NOFREQS|MAXTEXTFIELDS STOPWORDS 1 WORD SCHEMA t TEXT",
    "FT.CREATE INDEX FILTER @n>1 LANGUAGE english|german SCORE 0.3 SCHEMA n NUMERIC t TEXT",
    "FT.CREATE INDEX ON JSON TEMPORARY 999999 SCHEMA $.t AS t TEXT $.n AS n NUMERIC",
    "FT.ALTER INDEX SCHEMA ADD n|weight|sortable|as|schema|separator NUMERIC|TAG|TEXT",
    "FT.ALIASADD|FT.ALIASUPDATE x|y|i INDEX; FT.ALIASDEL x|y|i|none",
    "FT.SYNUPDATE INDEX g|h|f WORD WORD|SKIPINITIALSCAN",
    "FT.SYNUPDATE INDEX s van skipinitialscan",
    "FT.DICTADD a|b WORD WORD; FT.DICTDEL a|b WORD",
    "FT.DROPINDEX|FT.DROP INDEX",
    "RENAME|RENAMENX SERIES KEY; RENAME DOCUMENT DOCUMENT",
    "MOVE KEY 0|1; MOVE KEY 0|1 REPLACE",
    "MOVE t:0 1 REPLACE; MOVE t:1 1 REPLACE",
    "COPY KEY KEY DB 0|1 REPLACE",
    "DUMP KEY; DUMP SERIES",
    "RESTORE KEY 0 PAYLOAD REPLACE",
    "DEL KEY",
    "PEXPIRE KEY 1|9999999999; HPEXPIRE DOCUMENT 1 FIELDS 1 t|n",
    "SWAPDB 0 1",
    "SELECT 0|1",
];

const NAMES: &[(&str, &str)] = &[
    ("KEY", "SERIES|SERIES|DOCUMENT"),
    ("SERIES", "t:0|t:1|t:2"),
    ("DOCUMENT", "d:0|d:1|e:0"),
    ("INDEX", "i|j|x"),
    ("TIME", "1|2|5|9|11|12|19|25|31|47|60"),
    ("WORD", "car|Auto|boat|İ|汽车|a\0b"),
];

struct Dump {
    key: Vec<u8>,
    payload: Vec<u8>,
}

struct Workload {
    run: Run,
    dumps: Vec<Dump>,
}

impl Workload {
    fn new() -> Workload {
        let mut run = Run::new(test_seed(), &[]);
        run.inspector.reads_links = true;
        Workload { run, dumps: Vec::new() }
    }

    fn expand(&mut self, word: &str) -> Vec<u8> {
        let choices: Vec<&str> = word.split('|').collect();
        let choice = choices[self.run.generator.below(choices.len())];
        NAMES.iter().find(|(name, _)| *name == choice).map_or(choice.into(), |(_, words)| self.expand(words))
    }

    fn send(&mut self, step: &str) {
        for line in step.split("; ") {
            let mut request: Request = line.split(' ').map(|word| self.expand(word)).collect();
            let key = request.get(1).cloned().unwrap_or_default();
            if let Some(arg) = request.iter_mut().find(|arg| *arg == b"PAYLOAD")
                && let Some(dump) = self.dumps.iter().rfind(|dump| dump.key == key)
            {
                arg.clone_from(&dump.payload);
            }
            if let Value::Bytes(payload) = self.run.send(request)
                && line.starts_with("DUMP")
                && payload != b"QUEUED"
            {
                self.dumps.push(Dump { key, payload });
            }
        }
    }

    fn random_step(&mut self) -> &'static str {
        STEPS[self.run.generator.below(STEPS.len())]
    }

    fn run_batch(&mut self) {
        self.send("SELECT 0|1; DEBUG SET-ACTIVE-EXPIRE 0|1");
        for _ in 0..STEPS_PER_BATCH {
            let [first, second, third] = [(); 3].map(|()| self.random_step());
            match self.run.generator.below(200) {
                0 => self.send(&format!("MULTI; {first}; FLUSHDB|FLUSHALL; {second}; EXEC")),
                1..40 => self.send(&format!("MULTI; {first}; {second}; {third}; EXEC")),
                _ => self.send(first),
            }
        }
        // Let the short TTLs pass.
        run_ok(&mut self.run.client, "DEBUG SLEEP 0.003");
        self.run.compare_replica("replication");
    }
}

fn fuzz(default_rounds: u64) {
    let mut workload = Workload::new();
    for _ in 0..rounds(default_rounds) {
        // The reloaded primary then continues beside a replica that has loaded nothing, and the reverse.
        for compare in [Run::compare_reloads, Run::compare_full_resync, Run::compare_promotion] {
            for _ in 0..BATCHES_PER_COMPARISON {
                workload.run_batch();
            }
            compare(&mut workload.run);
        }
    }
}

#[test]
fn rules_and_definitions_survive() {
    fuzz(test_size(2, 10));
}

#[test]
#[ignore = "takes minutes; run with make fuzz"]
fn rules_and_definitions_survive_long() {
    fuzz(super::ROUNDS_LONG);
}

#[test]
fn replacing_move_and_ambiguous_synonyms_survive() {
    let mut workload = Workload::new();
    workload.send(
        "SELECT 1; TS.CREATE t:0; SELECT 0; TS.CREATE t:0; TS.CREATE t:1; \
         TS.CREATERULE t:0 t:1 AGGREGATION sum 10; MOVE t:0 1 REPLACE; MOVE t:1 1; \
         FT.CREATE i SCHEMA t TEXT; FT.SYNUPDATE i h van skipinitialscan; FT.SYNUPDATE i g van",
    );
    workload.run.compare_replica("replication");
    workload.run.compare_reloads();
}

#[test]
fn key_that_expires_in_a_reload_is_deleted_in_all_copies() {
    let mut workload = Workload::new();
    workload.send("DEBUG SET-ACTIVE-EXPIRE 0; SET k old PX 1; DEBUG SLEEP 0.003; DEBUG RELOAD; SETNX k new");
    workload.run.compare_replica("replication");
}
