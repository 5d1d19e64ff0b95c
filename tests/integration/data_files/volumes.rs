//! Volumes that lack what only AiKv's safeguards need, and the order of fsyncs. `volume.c` imitates the
//! volumes. `make test-vm` and `make test-power` use real ones.

use super::*;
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
}

fn rewrite(client: &mut Client) {
    assert_contains(&client.inline("BGREWRITEAOF"), "started");
    wait_for_aof(client);
    assert_eq!(client.info("aof_last_bgrewrite_status"), "ok");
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
        assert_contains(&log, "TRACE mkdir");
        let mut unsynced: Vec<&Path> = Vec::new();
        for (call, path) in log.lines().filter_map(|line| line.strip_prefix("TRACE ")?.split_once(' ')) {
            let is_manifest = call == "rename" && path.ends_with("appendonlydir/appendonly.aof.manifest");
            assert!(!is_manifest || unsynced.is_empty(), "{unsynced:?}\n{log}");
            if call == "fsync" {
                unsynced.retain(|name| name.parent() != Some(Path::new(path)));
            } else if call == "mkdir" || path.ends_with(".base.rdb") {
                unsynced.push(Path::new(path));
            }
        }
        // The node may still be creating directories within its own.
        assert!(!unsynced.iter().any(|name| name.ends_with("cluster")), "{log}");
    }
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
