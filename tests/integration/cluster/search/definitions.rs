//! Commands that change definitions, on shards and on one server. Set `AIKV_SEED` to repeat a run.

use super::{Cluster, start_cluster};
use crate::AIKV;
use aikv_sys::util::rng::{Rng, test_seed};
use aikv_testkit::{Client, Reply, wait_until};
use std::process::Command;

/// Indexes, aliases, dictionaries and words share these names, so that they collide.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Each `?` stands for a name.
const CHANGES: &[&str] = &[
    "FT.CREATE ? SCHEMA ? TAG",
    "FT._CREATEIFNX ? SCHEMA ? TEXT",
    "FT.ALTER ? SCHEMA ADD ? NUMERIC",
    "FT._ALTERIFNX ? SCHEMA ADD ? TAG",
    "FT.DROPINDEX ?",
    "FT.DROPINDEX ? DD",
    "FT._DROPIFX ? KEEPDOCS",
    "FT.ALIASADD ? ?",
    "FT._ALIASADDIFNX ? ?",
    "FT.ALIASUPDATE ? ?",
    "FT.ALIASUPDATE ? ?",
    "FT.ALIASDEL ?",
    "FT._ALIASDELIFX ?",
    "FT.SYNUPDATE ? ? ? ?",
    "FT.DICTADD ? ? ?",
    "FT.DICTDEL ? ? ? ?",
];

fn definitions(client: &mut Client) -> Vec<Reply> {
    let mut replies = Vec::new();
    for name in NAMES {
        let dumps = ["FT.ALIASLIST", "FT.SYNDUMP", "FT.DICTDUMP"];
        replies.extend(dumps.map(|command| client.line(&format!("{command} {name}"))));
        if let Reply::Array(info) = client.line(&format!("FT.INFO {name}")) {
            // The name, the options, the definition and the fields precede the statistics.
            replies.extend(info.into_iter().take(8));
        }
    }
    replies
}

#[test]
fn random_definition_changes_have_the_same_effect_as_on_one_server() {
    let (cluster, reference) = (start_cluster(2, 2), crate::start(""));
    let (mut nodes, mut standalone) = ([0, 1].map(|node| cluster.nodes[node].connect()), reference.connect());
    let mut rng = Rng::from_seed(test_seed());
    let mut pick = |count: usize| rng.below(count as u64) as usize;
    for _ in 0..400 {
        let words = CHANGES[pick(CHANGES.len())].split(' ');
        let words = words.map(|word| if word == "?" { NAMES[pick(NAMES.len())] } else { word });
        let line = Vec::from_iter(words).join(" ");
        assert_eq!(nodes[pick(2)].line(&line), standalone.line(&line), "{line}");
        assert_eq!(definitions(&mut nodes[pick(2)]), definitions(&mut standalone), "{line}");
    }
}

#[test]
fn alias_of_both_merged_clusters_belongs_to_one_index() {
    let clusters = [start_cluster(1, 1), Cluster::start(1, &["--cluster-enabled", "yes"])];
    for (cluster, index) in clusters.iter().zip(["b", "a"]) {
        cluster.run_ok(0, &format!("FT.CREATE {index} SCHEMA n NUMERIC"));
        cluster.run_ok(0, &format!("FT.ALIASADD c {index}"));
    }
    clusters[0].run_ok(0, &format!("CLUSTER MEET 127.0.0.1 {}", clusters[1].nodes[0].port));
    let no_aliases = Reply::Array(Vec::new());
    for cluster in &clusters {
        let has_merged = || matches!(cluster.run(0, "FT._LIST"), Reply::Array(names) if names.len() == 2);
        wait_until("the merge", has_merged);
        assert_eq!(cluster.run(0, "FT.ALIASLIST a"), no_aliases);
    }
    clusters[0].run_ok(0, "FT.DROPINDEX b");
    clusters[0].run_ok(0, "FT.ALTER a SCHEMA ADD t TAG");
    for cluster in &clusters {
        assert_eq!(cluster.run(0, "FT.ALIASLIST a"), no_aliases);
    }
}

#[test]
fn rollback_removes_the_newer_words_of_a_dictionary() {
    let (cluster, dir) = (start_cluster(2, 2), tempfile::tempdir().unwrap());
    let run = |line: &str| {
        let line = line.replace("NODE", &format!("127.0.0.1:{}", cluster.nodes[0].port));
        Command::new(AIKV).args(line.split(' ')).current_dir(dir.path()).output().unwrap().status.success()
    };
    let restore = || run("restore backup --to NODE --no-save --yes");
    let only_old = Reply::Array(vec![Reply::Text("old".into())]);
    assert_eq!(cluster.run(0, "FT.DICTADD words old"), Reply::Int(1));
    assert!(run("backup NODE --to backup"));
    assert_eq!(cluster.run(0, "FT.DICTADD words new"), Reply::Int(1));
    assert!(restore());
    assert_eq!(cluster.run(1, "FT.DICTDUMP words"), only_old);

    cluster.run_ok(0, "FT.CREATE index SCHEMA t TEXT");
    assert_eq!(cluster.run(0, "FT.DICTADD words new"), Reply::Int(1));
    for command in ["ft.dictdump", "ft.dictdel"] {
        cluster.run_ok(0, &format!("ACL SETUSER default -{command}"));
        assert!(!restore(), "without {command}");
        assert_eq!(cluster.run(0, "FT._LIST"), Reply::Array(vec![Reply::Text("index".into())]));
        cluster.run_ok(0, "ACL SETUSER default +@all");
    }
    assert!(restore());
    assert_eq!(cluster.run(1, "FT.DICTDUMP words"), only_old);
}
