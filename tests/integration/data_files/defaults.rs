//! The effect of AiKv's own defaults, and of Redis', on the data. These servers get no defaults from the
//! test harness.

use super::*;
use aikv_testkit::read_log;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

const SAFE: &str = "aidb yes always";
const LIKE_REDIS: &str = "memory no everysec";
const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn launch(command: &mut Command, dir: &Path, port: u16) -> ServerProcess {
    let log_start = read_log(dir).len();
    let mut server = ServerProcess::spawn(command.args(["--port", &port.to_string()]), dir, port);
    wait_until("the server to start", || {
        assert!(!server.has_exited(), "{}", server.log());
        server.log()[log_start..].contains("Ready to accept")
    });
    server
}

fn start_on(dir: &Path, port: u16, args: &[&str]) -> ServerProcess {
    launch(Command::new(AIKV).args(args), dir, port)
}

fn start(dir: &Path, args: &[&str]) -> ServerProcess {
    start_on(dir, free_port(), args)
}

fn start_as_redis(dir: &Path) -> ServerProcess {
    launch(Command::new(AIKV).arg0("redis-server"), dir, free_port())
}

/// Returns the engine, `appendonly` and `appendfsync`.
fn settings(server: &ServerProcess) -> String {
    let get = |name| match server.connect().line(&format!("CONFIG GET {name}")) {
        Reply::Array(pair) => pair[1].text(),
        other => panic!("{other:?}"),
    };
    ["storage-engine", "appendonly", "appendfsync"].map(get).join(" ")
}

fn read_shipped(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).unwrap()
}

/// Returns the variables that the Dockerfile sets, except those that open a port.
fn image_variables() -> Vec<(String, String)> {
    let dockerfile = read_shipped("Dockerfile");
    let words = dockerfile.split_whitespace().filter(|word| word.starts_with("AIKV_"));
    let pairs = words.filter(|word| !word.contains("METRICS")).filter_map(|word| word.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn each_shipped_start_is_safe_and_the_name_of_redis_has_its_defaults() {
    let settings_of = |command: &mut Command| {
        let dir = TempDir::new().unwrap();
        // A relative path would start at the `data_dir` of the file.
        command.arg("--dir").arg(dir.path()).args(["--logfile", ""]);
        settings(&launch(command, dir.path(), free_port()))
    };
    assert_eq!(settings_of(&mut Command::new(AIKV)), SAFE);
    for file in ["config.toml", "packaging/config.toml"] {
        let args = [&format!("{ROOT}/{file}"), "--metrics-port", "0"];
        assert_eq!(settings_of(Command::new(AIKV).args(args)), SAFE, "{file}");
    }
    for (name, expected) in [("aikv", SAFE), ("redis-server", LIKE_REDIS), ("valkey-server", LIKE_REDIS)] {
        let mut command = Command::new(AIKV);
        command.arg0(name).envs(image_variables()).args(["--bind", "127.0.0.1"]);
        assert_eq!(settings_of(&mut command), expected, "{name} in the image");
    }
    // These files start the program or the image as `aikv`, and leave the durability to its defaults.
    let launchers = [
        ("packaging/aikv.service", "/usr/bin/aikv --config /etc/aikv/config.toml"),
        ("packaging/compose/standalone.yaml", "docker-entrypoint.sh aikv "),
        ("packaging/compose/high-availability.yaml", "command: aikv\n"),
        ("packaging/helm/aikv/templates/statefulset.yaml", "args:\n            - aikv\n"),
        ("packaging/helm/aikv/values.yaml", "\nconfig:\n"),
        ("packaging/docker/aikv-server", "\nprogram=aikv\n"),
        ("scripts/local-cluster", "exec \"$aikv\" --host"),
    ];
    for (file, command) in launchers {
        let text = read_shipped(file);
        assert_contains(&text, command);
        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        assert!(!lines.any(|line| line.to_lowercase().contains("appendfsync")), "{file}");
    }
}

#[test]
fn node_has_the_safe_defaults() {
    let (dir, cluster_port) = (TempDir::new().unwrap(), free_port().to_string());
    let node = start(dir.path(), &["--cluster-enabled", "yes", "--cluster-port", &cluster_port]);
    assert_contains(&node.log(), "a kill or a power cut loses no acknowledged write (Raft log");
}

#[test]
fn dump_becomes_the_first_aof_and_a_kill_loses_nothing() {
    let dir = data_dir_with(MEMORY, "saved", 3);
    let mut server = start(dir.path(), &[]);
    assert_contains(&server.log(), "Durability: a kill or a power cut loses no acknowledged write");
    fill(&mut server.connect(), "new", 2);
    server.kill();
    assert_eq!(key_count(&start(dir.path(), &[])), 5);
    assert_eq!(key_count(&start_as_redis(dir.path())), 5);
    fs::remove_file(dir.path().join("dump.rdb")).unwrap();
    assert_eq!(key_count(&start_as_redis(dir.path())), 5);
}

#[test]
fn redis_defaults_move_the_aof_aside_for_a_dump_from_elsewhere() {
    let (dir, backup) = (data_dir_with(AIDB, "old", 3), data_dir_with(MEMORY, "backup", 10));
    copy_rdb(&backup, &dir);
    assert_eq!((key_count(&start_as_redis(dir.path())), kept_keys(dir.path())), (10, 3));
}

#[test]
fn directory_that_cannot_be_written_names_the_memory_engine() {
    assert_contains(&failure_of(Path::new("/proc"), &[]), "--engine memory");
}

#[test]
fn default_aof_can_be_turned_off_and_the_newer_dump_is_loaded() {
    let dir = TempDir::new().unwrap();
    let mut server = start(dir.path(), &[]);
    let mut client = server.connect();
    fill(&mut client, "logged", 1);
    assert_eq!(client.inline("CONFIG SET appendonly no"), "+OK");
    assert_eq!(settings(&server), "memory no always");
    fill(&mut client, "saved", 2);
    server.shut_down(b"SAVE");
    for _ in 0..2 {
        let server = start(dir.path(), &[]);
        assert_eq!((key_count(&server), &*settings(&server)), (3, SAFE));
    }
    let mut server = start(dir.path(), &[]);
    for request in ["CONFIG SET appendonly no", "FLUSHALL"] {
        assert_eq!(server.connect().inline(request), "+OK");
    }
    server.shut_down(b"SAVE");
    assert_eq!(key_count(&start(dir.path(), &[])), 0);
}

#[test]
fn servers_that_share_a_directory_keep_their_own_data_in_any_order() {
    let dir = TempDir::new().unwrap();
    let args: [&[&str]; 3] = [&[], &[], &["--dbfilename", "third.rdb"]];
    let ports = args.map(|_| free_port());
    let start = |index: usize| start_on(dir.path(), ports[index], args[index]);
    let servers = [0, 1, 2].map(start);
    for (index, server) in servers.iter().enumerate() {
        fill(&mut server.connect(), "key", index + 1);
    }
    assert_eq!(key_count(&start_as_redis(dir.path())), 0);
    drop(servers);
    for _ in 0..2 {
        let mut servers = [2, 1, 0].map(start);
        assert_eq!(servers.each_ref().map(key_count), [3, 2, 1]);
        for server in &mut servers {
            server.shut_down(b"SAVE");
        }
    }
    assert!(kept_dirs(dir.path()).is_empty());
}

#[test]
fn server_with_a_dump_of_its_port_loads_that_dump() {
    let (dir, other) = (data_dir_with(MEMORY, "first", 3), data_dir_with(MEMORY, "second", 5));
    let port = free_port();
    fs::copy(other.path().join("dump.rdb"), dir.path().join(format!("dump-port{port}.rdb"))).unwrap();
    for _ in 0..2 {
        assert_eq!(key_count(&start_on(dir.path(), port, &[])), 5);
        assert_eq!(key_count(&start(dir.path(), &[])), 3);
    }
}

#[test]
fn server_with_another_dump_leaves_the_aof_of_a_stopped_server_alone() {
    let (dir, other) = (data_dir_with(MEMORY_WITH_AOF, "first", 3), data_dir_with(MEMORY, "second", 5));
    fs::copy(other.path().join("dump.rdb"), dir.path().join("second.rdb")).unwrap();
    for engine in [&["--engine", "memory"][..], &[]] {
        assert_eq!(key_count(&start(dir.path(), &[engine, &["--dbfilename", "second.rdb"]].concat())), 5);
        assert_eq!(key_count(&start(dir.path(), &[])), 3);
    }
    assert!(kept_dirs(dir.path()).is_empty());
}

#[test]
fn servers_with_different_dump_names_never_take_each_others_aof() {
    let dir = TempDir::new().unwrap();
    let start = |name| start(dir.path(), &["--dbfilename", name]);
    for (index, name) in ["first.rdb", "second.rdb", "dump.rdb"].into_iter().enumerate() {
        let mut server = start(name);
        assert_eq!(key_count(&server), 0, "{name}");
        fill(&mut server.connect(), "key", index + 1);
        server.kill();
    }
    assert_eq!(["dump.rdb", "second.rdb", "first.rdb"].map(|name| key_count(&start(name))), [3, 2, 1]);
}

#[test]
fn aof_follows_a_dump_that_is_renamed_but_not_a_copy() {
    let dir = TempDir::new().unwrap();
    let mut server = start(dir.path(), &["--enable-protected-configs", "yes"]);
    fill(&mut server.connect(), "key", 2);
    assert_eq!(server.connect().inline("CONFIG SET save \"\" dbfilename set.rdb"), "+OK");
    server.kill();
    let start = |name| start(dir.path(), &["--dbfilename", name]);
    let mut server = start("set.rdb");
    assert_eq!(server.connect().inline("SAVE"), "+OK");
    fill(&mut server.connect(), "later", 1);
    server.kill();
    shell(dir.path(), "cp set.rdb copy.rdb");
    assert_eq!(key_count(&start("copy.rdb")), 2);
    shell(dir.path(), "mv set.rdb moved.rdb");
    for _ in 0..2 {
        assert_eq!(key_count(&start("moved.rdb")), 3);
    }
}

#[test]
fn aof_without_manifest_stops_each_start_and_both_printed_commands_work() {
    for (choice, keys) in [("To use the AOF", 3), ("To start without it", 0)] {
        let dir = data_dir_with(AIDB, "key", 3);
        shell(dir.path(), "rm dump.rdb appendonlydir/*.manifest");
        for args in [AIDB, MEMORY_WITH_AOF, &["--engine", "memory"]] {
            assert_contains(&failure_of(dir.path(), args), "manifest is missing");
        }
        assert_contains(&failure_of(dir.path(), &["--cluster-enabled", "yes"]), "appendonlydir with data");
        let error = failure_of(dir.path(), &[]);
        shell(dir.path(), error.lines().skip_while(|line| !line.starts_with(choice)).nth(1).unwrap());
        assert_eq!(key_count(&start(dir.path(), &[])), keys, "{choice}");
    }
    let unused = data_dir_with(AIDB, "key", 0);
    shell(unused.path(), "rm appendonlydir/*.manifest");
    assert_eq!(key_count(&start(unused.path(), &[])), 0);
}

#[test]
fn write_for_the_aof_alone_stays_there_after_a_replica_has_connected() {
    let (dir, replica_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut primary = start(dir.path(), &["--repl-diskless-sync-delay", "0"]);
    let replica = start(replica_dir.path(), &["--replicaof", "127.0.0.1", &primary.port.to_string()]);
    wait_until("the resync", || replica.connect().info("master_link_status") == "up");
    for flag in ["NONE", "AOF"] {
        let script = format!("redis.set_repl(redis.REPL_{flag}) return redis.call('SET', '{flag}', 1)");
        assert_eq!(primary.connect().inline(&format!("EVAL \"{script}\" 0")), "+OK");
    }
    wait_until("the write", || replica.connect().inline("EXISTS AOF") == ":1");
    primary.kill();
    let restarted = start(dir.path(), &[]);
    let mut client = restarted.connect();
    assert_eq!(["EXISTS AOF", "EXISTS NONE"].map(|request| client.inline(request)), [":1", ":0"]);
}

#[test]
fn own_defaults_make_new_and_continued_files_private_unless_the_umask_excludes_others() {
    let modes_after = |dir: &TempDir, umask: &str, args: &[&str]| {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("umask {umask} && exec \"$@\""), "sh", AIKV]).args(args);
        let server = launch(&mut command, dir.path(), free_port());
        if key_count(&server) == 0 {
            fill(&mut server.connect(), "key", 1);
            server.connect().line("SAVE");
        }
        ["dump.rdb", "appendonlydir", "appendonlydir/appendonly.aof.1.incr.aof"]
            .map(|name| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777)
    };
    let [for_group, old] = [(); 2].map(|()| TempDir::new().unwrap());
    for (umask, socket_mode) in [("022", 0o700), ("002", 0o775), ("000", 0o777), ("007", 0o770)] {
        let dir = TempDir::new().unwrap();
        let expected = if umask == "007" { [0o660, 0o770, 0o660] } else { [0o600, 0o700, 0o600] };
        assert_eq!(modes_after(&dir, umask, &["--unixsocket", "socket"]), expected, "{umask}");
        let socket = fs::metadata(dir.path().join("socket")).unwrap();
        assert_eq!(socket.permissions().mode() & 0o777, socket_mode, "{umask}");
    }
    for _ in 0..2 {
        assert_eq!(modes_after(&for_group, "027", &[]), [0o640, 0o750, 0o640]);
    }
    fs::write(old.path().join("redis.conf"), "appendonly yes").unwrap();
    assert_eq!(modes_after(&old, "022", &["redis.conf"]), [0o644, 0o755, 0o644]);
    assert_eq!(modes_after(&old, "022", &[]), [0o600, 0o700, 0o600]);
}
