//! Mistakes in a node's directory. A start either exits and changes nothing, or serves all data.

use super::format::{copy_dir, read_files};
use super::harness::{Cluster, text};
use crate::AIKV;
use crate::stored::oldest_node_dir;
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The keys of [`stopped_node`], from its snapshot, its older segment and its newest segment.
const KEYS: [(&str, &str); 3] = [("in-snap", "1"), ("in-log", "1"), ("newest", "3")];

/// Starts a node in `dir`. Returns the node once it serves, or its output if it exits.
fn try_start(dir: &Path) -> Result<ServerProcess, String> {
    let (port, mut command) = (free_port(), Command::new(AIKV));
    command.args(["--cluster-enabled", "yes", "--cluster-require-full-coverage", "no", "--dir", "."]);
    command.args(["--port", &port.to_string(), "--cluster-port", &free_port().to_string()]);
    let log_start = aikv_testkit::read_log(dir).len();
    let mut node = ServerProcess::spawn(&mut command, dir, port);
    let is_primary = || {
        let reply = ServerProcess::try_connect(port).and_then(|mut client| client.try_call(&[b"GET", b"a"]));
        reply.is_some_and(|reply| !matches!(reply, Reply::Error(error) if !error.contains("not served")))
    };
    wait_until("the node to serve or exit", || node.has_exited() || is_primary());
    if node.has_exited() { Err(node.log().split_off(log_start)) } else { Ok(node) }
}

fn assert_keys_and_stop(mut node: ServerProcess, case: &str) {
    for (key, value) in KEYS {
        assert_eq!(node.connect().line(&format!("GET {key}")), Reply::Text(value.into()), "{case}");
    }
    node.shut_down(b"NOSAVE");
}

/// Returns the data directory of a node that has stopped cleanly.
fn stopped_node() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&oldest_node_dir(), &dir.path().join("cluster"));
    let node = try_start(dir.path()).unwrap();
    wait_until("a write", || node.connect().line("SET newest 3") == Reply::Text("OK".into()));
    assert_keys_and_stop(node, "the first start");
    dir
}

/// Leaves out the two files that choose and lock the directory. Each start here has another port.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = read_files(&dir.join("cluster"));
    files.retain(|path, _| !["lock", "port"].contains(&name(path)));
    files
}

/// Starts a node that must exit with `reason`, and must change nothing.
fn assert_refused(dir: &Path, reason: &str) {
    let before = contents(dir);
    let log = try_start(dir).err().expect(reason);
    assert!(log.contains(reason), "{log}");
    assert!(contents(dir) == before, "{log}");
}

fn member_dirs(dir: &Path) -> Vec<PathBuf> {
    let paths = aikv_sys::file::list(&dir.join("cluster")).unwrap().into_iter();
    paths.filter(|path| path.join("state").exists()).collect()
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    Remove,
    Empty,
    /// A link to itself makes a file unreadable even for root.
    Hide,
}

/// Makes the mistake, starts the node, puts the file back and starts the node again.
fn check_mistake(original: &Path, relative: &Path, mistake: Mistake) {
    let (dir, case) = (tempfile::tempdir().unwrap(), format!("{mistake:?} {}", relative.display()));
    let (node_dir, away) = (dir.path().join("cluster"), dir.path().join("away"));
    copy_dir(original, &node_dir);
    let path = node_dir.join(relative);
    fs::rename(&path, &away).unwrap();
    match mistake {
        Mistake::Remove => {}
        Mistake::Empty if away.is_dir() => fs::create_dir(&path).unwrap(),
        Mistake::Empty => fs::write(&path, "").unwrap(),
        Mistake::Hide => symlink(name(&path), &path).unwrap(),
    }
    let before = contents(dir.path());
    match try_start(dir.path()) {
        Ok(node) => {
            let is_optional =
                ["lock", "port", "link-port", "clean-stop", "owner", "seeds"].contains(&name(&path));
            assert!(is_optional && mistake != Mistake::Hide, "{case} went unnoticed");
            assert_keys_and_stop(node, &case);
        }
        Err(log) => assert!(contents(dir.path()) == before && log.contains("cluster"), "{case}: {log}"),
    }
    let _absent = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
    fs::rename(&away, &path).unwrap();
    assert_keys_and_stop(try_start(dir.path()).expect(&case), &case);
}

#[test]
fn no_mistake_in_the_directory_loses_data() {
    let stopped = stopped_node();
    let original = stopped.path().join("cluster");
    let paths = Vec::from_iter(read_files(&original).into_keys().chain(member_dirs(stopped.path())));
    // The starts mostly wait for the disk and for elections.
    std::thread::scope(|scope| {
        for mistake in [Mistake::Remove, Mistake::Empty, Mistake::Hide] {
            let (paths, original) = (&paths, &original);
            scope.spawn(move || {
                for path in paths {
                    check_mistake(original, path.strip_prefix(original).unwrap(), mistake);
                }
            });
        }
    });

    let merged = tempfile::tempdir().unwrap();
    try_start(merged.path()).unwrap().shut_down(b"NOSAVE");
    let first_members = member_dirs(merged.path());
    copy_dir(&original, &merged.path().join("cluster"));
    let log = try_start(merged.path()).err().expect("the members of two nodes");
    let members = member_dirs(merged.path());
    assert!(members.len() == 4 && members.iter().all(|member| log.contains(name(member))), "{log}");
    for member in first_members {
        fs::remove_dir_all(member).unwrap();
    }
    assert_keys_and_stop(try_start(merged.path()).unwrap(), "after the merge");
}

#[test]
fn missing_members_are_noticed_after_a_crash_too() {
    for missing in [&[0][..], &[1], &[0, 1]] {
        let dir = stopped_node();
        try_start(dir.path()).unwrap().kill();
        let members = member_dirs(dir.path());
        for index in missing {
            fs::remove_dir_all(&members[*index]).unwrap();
        }
        assert_refused(dir.path(), "is missing. Put the file back");
    }
}

#[test]
fn missing_newest_segment_is_noticed_after_a_crash_and_a_failed_start() {
    let dir = stopped_node();
    let mut node = try_start(dir.path()).unwrap();
    wait_until("a write", || node.connect().line("SET newest latest") == Reply::Text("OK".into()));
    node.kill();
    // Like a full disk, this obstacle fails the start after its first write.
    let obstacle = dir.path().join("cluster/plans");
    fs::create_dir(&obstacle).unwrap();
    assert!(try_start(dir.path()).is_err());
    fs::remove_dir(obstacle).unwrap();

    let has_write = |bytes: &Vec<u8>| bytes.windows(6).any(|window| window == b"latest");
    let (newest, bytes) = contents(dir.path()).into_iter().find(|(_, bytes)| has_write(bytes)).unwrap();
    fs::remove_file(&newest).unwrap();
    assert_refused(dir.path(), "the newest WAL segment is missing. Put the file back");
    fs::write(&newest, bytes).unwrap();
    let node = try_start(dir.path()).unwrap();
    assert_eq!(node.connect().line("GET newest"), Reply::Text("latest".into()));
}

/// The backup is from the same run as the record of the clean stop, and has a shorter log.
#[test]
fn backup_of_a_running_node_can_be_copied_over_the_stopped_one() {
    let (dir, backup) = (stopped_node(), tempfile::tempdir().unwrap());
    let (node_dir, mut node) = (dir.path().join("cluster"), try_start(dir.path()).unwrap());
    wait_until("a write", || node.connect().line("SET newest 3") == Reply::Text("OK".into()));
    copy_dir(&node_dir, backup.path());
    assert_eq!(node.connect().line("SET newest mistake"), Reply::Text("OK".into()));
    node.shut_down(b"NOSAVE");
    copy_dir(backup.path(), &node_dir);
    assert_keys_and_stop(try_start(dir.path()).unwrap(), "after the restore");
}

#[test]
fn marker_allows_deleting_only_the_members_that_it_names() {
    let dir = stopped_node();
    let (members, marker) = (member_dirs(dir.path()), dir.path().join("cluster/unfinished"));
    fs::write(&marker, format!("hard {}\n", name(&members[0]))).unwrap();
    assert_refused(dir.path(), &format!("[{}] are here too", name(&members[1])));

    let old_identity = fs::read_to_string(dir.path().join("cluster/node")).unwrap();
    fs::write(&marker, format!("hard {} {}\n", name(&members[0]), name(&members[1]))).unwrap();
    fs::remove_file(members[0].join("state")).unwrap();
    let node = try_start(dir.path()).unwrap();
    assert!(!old_identity.contains(&text(node.connect().line("CLUSTER MYID"))));
    assert!(!marker.exists() && !members.iter().any(|member| member.exists()));
}

#[test]
fn member_without_state_is_set_aside_with_the_unused_snapshots() {
    let dir = stopped_node();
    let node_dir = dir.path().join("cluster");
    fs::create_dir(node_dir.join("a-b")).unwrap();
    let leftovers = ["a-b/log.1.0.0", "received-1-1.rdb"];
    for leftover in leftovers {
        fs::write(node_dir.join(leftover), "data").unwrap();
    }
    assert_keys_and_stop(try_start(dir.path()).unwrap(), "a member without state");
    assert!(leftovers.iter().all(|leftover| node_dir.join("corrupt.1").join(leftover).exists()));
}

#[test]
fn snapshot_of_unknown_members_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("cluster")).unwrap();
    fs::write(dir.path().join("cluster/saved-1-1.rdb"), "data").unwrap();
    try_start(dir.path()).unwrap();
    assert!(dir.path().join("cluster/corrupt.1/saved-1-1.rdb").exists());
}

#[test]
fn start_and_reset_keep_the_files_of_the_operator() {
    let dir = stopped_node();
    let (node_dir, member) = (dir.path().join("cluster"), member_dirs(dir.path()).remove(1));
    let names = ["before-upgrade.rdb", "saved-2027-01.rdb", "README", "7001/dump.rdb", "2027-12/notes"];
    let mut files = names.map(|name| node_dir.join(name)).to_vec();
    files.extend([member.join("log.9.9.9.bak"), dir.path().join("temp-20270104.rdb")]);
    for path in &files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "mine").unwrap();
    }
    symlink("lost+found", node_dir.join("lost+found")).unwrap();
    let mut node = try_start(dir.path()).unwrap();
    for line in ["FLUSHALL", "CLUSTER RESET HARD"] {
        assert_eq!(node.connect().line(line), Reply::Text("OK".into()));
    }
    node.shut_down(b"NOSAVE");
    try_start(dir.path()).unwrap();
    assert!(files.iter().all(|path| path.exists()) && !member.join("state").exists());
}

#[test]
fn replica_exits_without_its_snapshot_and_keeps_one_while_its_log_is_discarded() {
    let mut cluster = Cluster::start(2, &["--cluster-enabled", "yes"]);
    cluster.meet();
    cluster.assign_slots(1);
    cluster.run_ok(0, "SET key value");
    cluster.run_ok(1, &format!("CLUSTER REPLICATE {}", text(cluster.run(0, "CLUSTER MYID"))));
    wait_until("the replica", || text(cluster.run(0, "INFO replication")).contains("state=online"));
    cluster.nodes[0].kill();
    cluster.nodes[1].shut_down(b"NOSAVE");
    let dir = cluster.dirs[1].path().to_owned();
    let files = read_files(&dir.join("cluster"));
    let (rdb, bytes) = files.iter().find(|(path, _)| name(path).starts_with("received-")).unwrap();
    fs::remove_file(rdb).unwrap();
    assert_refused(&dir, "the snapshot's data file is missing");

    fs::write(rdb, "damaged").unwrap();
    cluster.restart(1);
    cluster.nodes[1].kill();
    assert!(!rdb.exists());
    fs::write(rdb, bytes).unwrap();
    cluster.restart(1);
    assert!(rdb.exists());
}

/// The shard removes the node, whose next start needs a data member nevertheless.
#[test]
fn forgotten_replica_starts_again() {
    let mut cluster = Cluster::with_replicas(1);
    cluster.run_ok(0, &format!("CLUSTER FORGET {}", text(cluster.run(1, "CLUSTER MYID"))));
    wait_until("the removal", || cluster.nodes[1].log().contains("was removed from its cluster"));
    cluster.nodes[1].shut_down(b"NOSAVE");
    cluster.restart(1);
    wait_until("the reset", || cluster.run(1, "CLUSTER RESET HARD") == Reply::Text("OK".into()));
}
