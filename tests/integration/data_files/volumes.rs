//! Volumes that lack what only AiKv's safeguards need, and the order of fsyncs. `volume.c` imitates the
//! volumes. `make test-vm` and `make test-power` use real ones.

use super::*;
use crate::cluster::harness::ELECTION_TIMEOUT;
use aikv_sys::util::glob::{self, Case};
use std::os::unix::fs::PermissionsExt;

/// A data directory, and a wrapper of the server that applies some macros of `volume.c`.
struct Volume {
    data: TempDir,
    build: TempDir,
}

impl Volume {
    fn new(macros: &str) -> Volume {
        let (data, build) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        fs::write(build.path().join("volume.c"), include_str!("volume.c")).unwrap();
        let wrapper =
            format!("#!/bin/sh\nLD_PRELOAD={}/volume.so exec {AIKV} \"$@\"", build.path().display());
        fs::write(build.path().join("wrapper"), wrapper).unwrap();
        shell(
            build.path(),
            &format!("cc -shared -fPIC {macros} -o volume.so volume.c -ldl; install wrapper aikv"),
        );
        Volume { data, build }
    }

    fn start(&self, args: &[&str]) -> ServerProcess {
        let program = self.build.path().join("aikv");
        ServerProcess::program(
            program.to_str().unwrap(),
            self.data.path(),
            &[&["--bind", "127.0.0.1"], args].concat(),
        )
    }

    fn start_node(&self) -> ServerProcess {
        self.start(&["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()])
    }

    fn run(&self, args: &[&str]) -> Exit {
        run(Command::new(self.build.path().join("aikv")).current_dir(self.data.path()).args(args))
    }

    /// Asserts that for each of `sequences`, one thread made those calls in a row. Each path is a pattern for
    /// the last components of a path, in which the data directory is named `DATA`.
    #[track_caller]
    fn assert_calls(&self, log: &str, sequences: &[&str]) {
        let log = log.replace(self.data.path().canonicalize().unwrap().to_str().unwrap(), "DATA");
        let mut calls = traced_calls(&log);
        calls.sort_by_key(|call| call.thread);
        for sequence in sequences {
            let steps: Vec<&str> = sequence.split(", ").collect();
            let is_match = |run: &[Call<'_>]| {
                run.iter().zip(&steps).all(|(call, step)| call.thread == run[0].thread && call.matches(step))
            };
            assert!(calls.windows(steps.len()).any(is_match), "missing: {sequence}\n{log}");
        }
    }
}

/// A system call that `-DTRACE` has logged.
struct Call<'a> {
    thread: &'a str,
    name: &'a str,
    path: &'a str,
}

impl Call<'_> {
    fn matches(&self, step: &str) -> bool {
        let (name, pattern) = step.split_once(' ').unwrap();
        let mut components = pattern.rsplit('/').zip(self.path.rsplit('/'));
        name == self.name
            && components
                .all(|(wanted, found)| glob::matches(wanted.as_bytes(), found.as_bytes(), Case::Sensitive))
    }
}

fn traced_calls(log: &str) -> Vec<Call<'_>> {
    let lines = log.lines().filter_map(|line| Some(line.split_once("TRACE ")?.1.splitn(3, ' ')));
    lines
        .filter_map(|mut words| {
            Some(Call { thread: words.next()?, name: words.next()?, path: words.next()? })
        })
        .collect()
}

fn rewrite(client: &mut Client) {
    assert_contains(&client.inline("BGREWRITEAOF"), "started");
    wait_for_aof(client);
    assert_eq!(client.info("aof_last_bgrewrite_status"), "ok");
}

#[test]
fn unsupported_writeback_is_ignored_but_an_io_error_fails_the_save() {
    for (errno, is_saved) in [("ENOSYS", true), ("EIO", false)] {
        let volume = Volume::new(&format!("-DWRITEBACK_ERROR={errno}"));
        let server = volume.start(&["--rdbcompression", "no", "--appendonly", "no"]);
        let client = &mut server.connect();
        client.inline("SETRANGE large 9000000 end");
        assert_eq!(client.inline("SAVE") == "+OK", is_saved, "{errno}");
    }
}

#[test]
fn status_warns_until_a_raft_snapshot_succeeds_again() {
    let volume = Volume::new("-DWRITEBACK_ERROR=EIO");
    let port = free_port().to_string();
    let node = volume.start(&["--cluster-enabled", "yes", "--cluster-port", &port, "--rdbcompression", "no"]);
    let client = &mut node.connect();
    client.inline("CLUSTER ADDSLOTSRANGE 0 16383");
    aikv_testkit::wait_until("a primary", || client.inline("SETRANGE large 9000000 end").starts_with(':'));
    let status = || volume.run(&["status", &format!("127.0.0.1:{}", node.port)]).text;
    let write_until = |client: &mut Client, counter: &str| {
        let before = client.info(counter);
        while client.info(counter) == before {
            client.call(&[b"SET", b"padding", &vec![0; 1 << 20]]);
        }
    };
    write_until(client, "raft_snapshots_failed");
    aikv_testkit::wait_until("the warning", || status().contains("Raft snapshot has failed"));
    // A small snapshot starts no writeback.
    client.inline("DEL large");
    write_until(client, "raft_snapshots_saved");
    aikv_testkit::wait_until("the warning's end", || !status().contains("Raft snapshot has failed"));
}

#[test]
fn missing_capability_causes_one_warning_and_stops_nothing() {
    for (macros, warning) in [
        ("-DNO_LOCKS", "without file locks"),
        ("-DNO_LINKS -DNO_CHMOD", "without hard links"),
        ("-DUNSTABLE_INODES", "without stable inode numbers"),
    ] {
        let volume = Volume::new(macros);
        let mut server =
            volume.start(&["--appendonly", "yes", "--appendfsync", "always", "--history-max-size", "1gb"]);
        let client = &mut server.connect();
        for prefix in ["first", "second"] {
            fill(client, prefix, 2);
            rewrite(client);
            assert_eq!(client.inline("SAVE"), "+OK", "{macros}");
        }
        assert_eq!(client.inline("BACKUP START"), "+OK");
        wait_for_aof(client);
        assert_eq!(client.inline("BACKUP SEAL"), "+OK", "{macros}");
        let backup = volume.run(&["backup", &format!("127.0.0.1:{}", server.port), "--to", "backups"]);
        assert!(backup.is_success, "{macros}: {}", backup.text);
        assert_eq!(server.log().matches(warning).count(), 1, "{}", server.log());
        assert!(kept_dirs(server.dir()).is_empty(), "{macros}");
        server.kill();
        let restore = volume.run(&["restore", "backupdir", "--dir", "."]);
        assert!(restore.is_success, "{macros}: {}", restore.text);
        assert_eq!(key_count(&volume.start(MEMORY_WITH_AOF)), 4);
    }
}

#[test]
fn node_without_chmod_starts_and_warns_only_if_its_secret_is_readable() {
    for (macros, warnings) in [("-DNO_CHMOD", 0), ("-DNO_CHMOD -DPUBLIC_FILES", 1)] {
        let volume = Volume::new(macros);
        let node = volume.start_node();
        assert_eq!(node.log().matches("without file modes").count(), warnings);
        assert_eq!(node.dir().join("cluster/node").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}

/// On SMB, a lock makes the bytes that it covers inaccessible.
#[test]
fn locks_cover_no_data_file_and_no_byte_that_a_copy_reads() {
    let dir = data_dir_with(AIDB, "key", 3);
    let server = ServerProcess::aikv(dir.path(), AIDB);
    let process = PathBuf::from(format!("/proc/{}", server.child.id()));
    let mut locked = Vec::new();
    for fd in fs::read_dir(process.join("fd")).unwrap().flatten() {
        let info = fs::read_to_string(process.join("fdinfo").join(fd.file_name())).unwrap_or_default();
        let path = fs::read_link(fd.path()).unwrap_or_default();
        if info.contains("lock:")
            && path.is_file()
            && let Ok(name) = path.strip_prefix(dir.path())
        {
            assert!(!info.contains(" 0 EOF") && path.metadata().unwrap().len() == 0, "{path:?}: {info}");
            locked.push(name.display().to_string());
        }
    }
    locked.sort();
    assert_eq!(locked, ["aikv.lock", "appendonlydir/appendonly.aof.lock"]);
}

#[test]
fn aof_is_locked_against_another_host_even_after_its_directory_was_deleted() {
    let volume = Volume::new("-DOTHER_HOST");
    let assert_refused = || {
        let exit =
            volume.run(&["--bind", "127.0.0.1", "--port", &free_port().to_string(), "--appendonly", "yes"]);
        assert_contains(&exit.text, "in use by a running server");
    };
    let mut creator = volume.start(MEMORY_WITH_AOF);
    assert_refused();
    creator.kill();
    let server = volume.start(MEMORY_WITH_AOF);
    assert_refused();
    shell(server.dir(), "mv appendonlydir deleted");
    wait_for_aof(&mut server.connect());
    assert_refused();
}

#[test]
fn servers_without_locks_keep_a_bounded_number_of_rdb_files() {
    let volume = Volume::new("-DNO_LOCKS");
    let servers = [volume.start(MEMORY), volume.start(MEMORY)];
    for (round, server) in servers.iter().cycle().take(30).enumerate() {
        fill(&mut server.connect(), &round.to_string(), 1);
        assert_eq!(server.connect().inline("SAVE"), "+OK");
    }
    assert_eq!(kept_dirs(volume.data.path()).len(), 2);
}

#[test]
fn new_directories_and_the_names_in_a_manifest_are_fsynced() {
    let volumes = [Volume::new("-DTRACE"), Volume::new("-DTRACE")];
    let server = volumes[0].start(&["--appendonly", "yes", "--history-max-size", "1gb"]);
    rewrite(&mut server.connect());
    for log in [server.log(), volumes[1].start_node().log()] {
        assert_contains(&log, " mkdir /");
        let mut unsynced: Vec<&Path> = Vec::new();
        for Call { name: call, path, .. } in traced_calls(&log) {
            let is_manifest = call == "rename" && path.ends_with("appendonlydir/appendonly.aof.manifest");
            assert!(!is_manifest || unsynced.is_empty(), "{unsynced:?}\n{log}");
            if call == "fsync" {
                unsynced.retain(|name| name.parent() != Some(Path::new(path)));
            } else if call == "mkdir" || (call != "unlink" && path.ends_with(".base.rdb")) {
                unsynced.push(Path::new(path));
            }
        }
        // The node may still be creating directories within its own.
        assert!(!unsynced.iter().any(|name| name.ends_with("cluster")), "{log}");
    }
}

#[test]
fn server_and_tools_fsync_what_they_write_and_keep() {
    const OPTIONS: &[&str] = &["--appendonly", "yes", "--appendfsync", "no", "--history-max-size", "1gb"];
    const TEAR_AOF: &str = "printf '*1' >> appendonlydir/appendonly.aof.2.incr.aof";
    let (volume, primary_volume) = (Volume::new("-DTRACE"), Volume::new("-DTRACE -DNO_LINKS"));
    let mut server = volume.start(OPTIONS);
    fill(&mut server.connect(), "first", 1);
    rewrite(&mut server.connect());
    let backup = volume.run(&["backup", &format!("127.0.0.1:{}", server.port), "--to", "backups"]);
    let sequences =
        ["fsync shard-0.rdb.part, rename shard-0.rdb, fsync backups/*", "unlink incomplete, fsync backups/*"];
    volume.assert_calls(&backup.text, &sequences);
    fill(&mut server.connect(), "second", 1);
    server.shut_down(b"NOSAVE");
    let sequences = [
        "create temp-*.base, fsync temp-*.base, rename *.1.base.rdb",
        "create *.1.incr.aof, fsync appendonlydir, create *.tmp, fsync *.tmp, rename *.manifest",
        "rename *.manifest, fsync appendonlydir",
        "create temp-rewriteaof-*, fsync temp-rewriteaof-*",
        "fsync *.1.incr.aof",
        "fsync *.2.incr.aof",
    ];
    volume.assert_calls(&server.log(), &sequences);

    let repair =
        format!("{TEAR_AOF}; echo y | {}/aikv check aof --fix .; {TEAR_AOF}", volume.build.path().display());
    let sequence = "create *.cut-1, fsync *.cut-1, fsync appendonlydir, truncate *.aof, fsync *.aof";
    volume.assert_calls(&shell(server.dir(), &repair), &[sequence]);

    let primary = primary_volume.start(&["--repl-diskless-sync-delay", "0"]);
    let mut server = volume.start(OPTIONS);
    resync::follow(&server, &primary);
    wait_for_aof(&mut server.connect());
    server.shut_down(b"NOSAVE");
    let sequences = [
        // The first fsync is for the truncation, and the second for everything that was loaded.
        "truncate *.aof, fsync *.aof, fsync *.aof",
        "create temp-sync-*, fsync temp-sync-*",
        "mkdir kept-resync-*, fsync DATA",
        "link kept-resync-*/*/*.aof, fsync kept-resync-*/appendonlydir",
    ];
    volume.assert_calls(&server.log(), &sequences);
    let restore = volume.run(&["restore", "backups", "--dir", "."]);
    volume.assert_calls(&restore.text, &["link kept-*/*/*.rdb, fsync kept-*/appendonlydir"]);

    fs::write(primary.dir().join("dump.rdb"), "foreign").unwrap();
    for line in ["SAVE", "BACKUP START", "CONFIG SET appendonly yes"] {
        assert_eq!(primary.connect().inline(line), "+OK");
    }
    let sequences = [
        "create .partial, fsync .partial, fsync kept-*, rename kept-*/dump.rdb, fsync kept-*",
        "unlink of-a-backup, fsync appendonlydir",
    ];
    primary_volume.assert_calls(&primary.log(), &sequences);
}

#[test]
fn failed_read_of_an_aof_is_neither_absence_nor_corruption() {
    let volume = Volume::new("-DFAILING_READS");
    let (args, fault) =
        (["--appendonly", "yes", "--appendfsync", "always"], volume.data.path().join("fault"));
    let mut server = volume.start(&args);
    let client = &mut server.connect();
    assert_eq!(client.inline("SET key value"), "+OK");
    fs::write(&fault, "").unwrap();
    client.inline("BGREWRITEAOF");
    wait_until("the failure", || client.info("aof_last_bgrewrite_status") == "err");
    server.kill();

    let port = free_port().to_string();
    let start = [&["--port", &port, "--dir", "."][..], &args].concat();
    for command in [&start[..], &["check", "aof", "--fix", "appendonlydir"]] {
        let Exit { is_success, text } = volume.run(command);
        let is_read_error = text.contains("Input/output error") && !text.to_lowercase().contains("corrupt");
        assert!(!is_success && is_read_error, "{text}");
    }
    fs::remove_file(&fault).unwrap();
    assert_eq!(key_count(&volume.start(&args)), 1);
}

/// Imitates a power failure that has torn the metadata log before a later segment, and damages the snapshot.
const DAMAGE_NODE: &str = "cd cluster*; touch plans fsync-failed; truncate -s 20 received-*; cd 0-*
    last=$(ls log.* | tail -n 1); echo torn >> $last; mv $last torn; mv torn ${last%.early}.early
    touch log.99.99.99.early";

/// The directory of a Raft member is `cluster*/*-*`. The name of a metadata member starts with `0-`.
#[test]
fn nodes_fsync_their_logs_their_snapshots_and_what_they_set_aside() {
    let volumes = [Volume::new("-DTRACE"), Volume::new("-DTRACE")];
    let ports = [(); 2].map(|()| free_port().to_string());
    let start = |index: usize, more: &[&str]| {
        volumes[index].start(&[ELECTION_TIMEOUT, more, &["--cluster-port", &ports[index]]].concat())
    };
    let mut primary = start(0, &["--history-max-size", "1gb", "--enable-debug-command", "yes"]);
    let (mut replica, client) = (start(1, &[]), &mut primary.connect());
    for line in [&format!("CLUSTER MEET 127.0.0.1 {}", replica.port), "CLUSTER ADDSLOTSRANGE 0 16383"] {
        assert_eq!(client.inline(line), "+OK");
    }
    wait_until("a write", || client.inline("SET key value") == "+OK");
    let replicate = format!("CLUSTER REPLICATE {}", client.inline("CLUSTER MYID"));
    wait_until("the replica", || replica.connect().inline(&replicate) == "+OK");
    wait_until("the snapshot", || client.info("slave0").contains("state=online") && key_count(&replica) == 1);
    wait_until("the history", || client.info("history_generations") != "0");
    replica.kill();
    shell(replica.dir(), DAMAGE_NODE);
    let replica = start(1, &["--cluster-enabled", "yes", "--port", &replica.port.to_string()]);
    // If the replica returns late, the primary steps down, and closes the connection of this write.
    let write = || primary.connect().try_inline("SET second value");
    wait_until("a write", || write().is_ok_and(|reply| reply == "+OK"));
    wait_until("the repair", || {
        let other = &mut replica.connect();
        other.inline("DBSIZE") == ":2"
            && other.info("master_link_status") == "up"
            && other.inline("CLUSTER INFO").contains("cluster_state:ok")
            && client.info("slave0").contains("state=online")
    });

    client.send_raw(b"DEBUG DISK-FAULT WRITE EIO\r\nSET key other\r\n");
    wait_until("the failure", || primary.log().contains("Failed to write the WAL"));
    primary.kill();
    let sequences = [
        "create .cluster.*.tmp, fsync .cluster.*.tmp",
        "mkdir cluster*/0-*, fsync cluster*",
        "fsync log.1.1.1, create .state.*",
        "link member/snapshot, fsync member, fsync history/*.partial, rename history/*, fsync history",
        "fsync saved-*.part.rdb, rename saved-*.rdb, fsync cluster*",
        // The log up to a snapshot is durable before that snapshot.
        "fsync history, fsync *, create .snapshot.*",
        "create fsync-failed, fsync cluster*",
    ];
    volumes[0].assert_calls(&primary.log(), &sequences);

    let client = &mut replica.connect();
    wait_until("the outage", || client.inline("CLUSTER INFO").contains("cluster_state:fail"));
    assert_eq!(client.inline("CLUSTER RESET FORCE"), "+OK");
    let sequences = [
        "create received-*, fsync received-*, fsync cluster*",
        "create log.1.0.0, fsync cluster*/*-*",
        "rename snapshot, fsync cluster*/*-*, create log.*, fsync cluster*/*-*, unlink log.*",
        "unlink log.99.*, fsync cluster*/0-*, truncate log.*",
        "rename corrupt.1/*, fsync corrupt.1, fsync cluster*",
        "rename corrupt.1/*-*/*, fsync corrupt.1/*-*, fsync cluster*/*-*",
        "unlink plans, fsync cluster*",
        "fsync log.*.early, fsync cluster*/0-*, create .state.*, fsync .state.*, rename state, \
         fsync cluster*/0-*, create log.*",
        "link member/state, fsync member/state",
        "fsync member, fsync *.partial, rename kept-shard-*",
    ];
    volumes[1].assert_calls(&replica.log(), &sequences);
}

#[test]
fn node_fsyncs_the_log_of_its_shard_at_shutdown() {
    let volume = Volume::new("-DTRACE");
    let mut node = volume.start_node();
    let client = &mut node.connect();
    assert_eq!(client.inline("CLUSTER ADDSLOTSRANGE 0 16383"), "+OK");
    wait_until("a write", || client.inline("SET key value") == "+OK");
    let earlier = node.log().len();
    assert_eq!(client.inline("SET key last"), "+OK");
    node.shut_down(b"NOSAVE");
    volume.assert_calls(&node.log()[earlier..], &["fsync [^0]*/log.*"]);
}

#[test]
fn file_errors_name_the_operation_and_the_path() {
    let dir = TempDir::new().unwrap();
    let server = ServerProcess::aikv(dir.path(), &["--enable-debug-command", "yes"]);
    let client = &mut server.connect();
    for (fault, operation) in [("WRITE", "(write /"), ("SYNC", "(fsync /"), ("RENAME", "(rename ")] {
        assert_eq!(client.inline(&format!("DEBUG DISK-FAULT {fault} EIO")), "+OK");
        let reply = client.inline("SAVE");
        assert_contains(&reply, operation);
        assert_contains(&reply, &format!("temp-{}.rdb", server.child.id()));
    }
}
