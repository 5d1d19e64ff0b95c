//! A server that starts while its predecessor still runs, as in a rolling update. Two loopback addresses
//! stand for the networks of two containers.

use super::*;
use aikv_testkit::read_log;

const SUCCESSOR_HOST: &str = "127.0.0.2";

fn successor_command(old: &ServerProcess, args: &[&str]) -> Command {
    let mut command = Command::new(AIKV);
    command.current_dir(old.dir()).args(["--bind", SUCCESSOR_HOST, "--port", &old.port.to_string()]);
    command.args(args);
    command
}

fn start_successor(old: &ServerProcess) -> (ServerProcess, Client) {
    let log_start = read_log(old.dir()).len();
    let new = ServerProcess::spawn(&mut successor_command(old, MEMORY), old.dir(), old.port);
    wait_until("the successor", || new.log()[log_start..].contains("Ready to accept"));
    (new, Client::connect(format!("{SUCCESSOR_HOST}:{}", old.port).parse().unwrap()))
}

#[test]
fn successor_loads_the_shared_rdb_file_and_takes_its_lock() {
    let dir = data_dir_with(MEMORY, "saved", 3);
    let mut old = ServerProcess::aikv(dir.path(), MEMORY);
    let (mut new, mut client) = start_successor(&old);
    assert_eq!(client.inline("DBSIZE"), ":3");
    fill(&mut old.connect(), "late", 1);
    old.shut_down(b"SAVE");
    wait_until("the lock", || new.log().contains("may have writes that this server is missing"));
    assert_contains(&failure_of(dir.path(), &["restore", "dump.rdb"]), "stop it first");
    fill(&mut client, "new", 2);
    assert_eq!(client.inline("SAVE"), "+OK");
    new.kill();
    assert_eq!(keys_at_start(dir.path(), &["--port", &old.port.to_string()]), 5);
    assert_eq!(kept_keys(dir.path()), 4, "the last snapshot of the predecessor must survive");
}

#[test]
fn servers_that_share_an_rdb_file_keep_only_the_first_and_the_newest_displaced_file() {
    let dir = TempDir::new().unwrap();
    let old = ServerProcess::aikv(dir.path(), &["--snapshot-method", "fork"]);
    let (_new, client) = start_successor(&old);
    let mut clients = [old.connect(), client];
    let save = |client: &mut Client, keys| {
        fill(client, "key", keys);
        client.inline("BGSAVE");
        wait_until("the save", || client.info("rdb_bgsave_in_progress") == "0");
    };
    for keys in 1..=9 {
        save(&mut clients[(keys - 1) % 2], keys);
    }
    assert_eq!(kept_key_counts(dir.path()), [1, 8]);
}

#[test]
fn successor_shares_the_port_file_of_its_predecessor() {
    let dir = data_dir_with(MEMORY, "other", 3);
    let _other = ServerProcess::aikv(dir.path(), MEMORY);
    let old = ServerProcess::aikv(dir.path(), MEMORY);
    let (_new, mut client) = start_successor(&old);
    assert_contains(&format!("{:?}", client.line("CONFIG GET dbfilename")), &format!("port{}", old.port));
}

#[test]
fn successor_leaves_temporary_files_alone_until_it_has_the_lock() {
    let dir = TempDir::new().unwrap();
    let mut old = ServerProcess::aikv(dir.path(), MEMORY);
    // The process of another container is not visible, and may have the same ID.
    let invisible = dir.path().join("temp-4194304.rdb");
    fs::write(&invisible, "in progress").unwrap();
    let (new, mut client) = start_successor(&old);
    let same_id = ["temp", "temp-bg"].map(|name| dir.path().join(format!("{name}-{}.rdb", new.child.id())));
    for path in &same_id {
        fs::write(path, "in progress").unwrap();
    }
    assert_eq!(client.inline("SAVE"), "+OK");
    assert_eq!(client.inline("BGSAVE"), "+Background saving started");
    wait_until("the save", || client.info("rdb_bgsave_in_progress") == "0");
    for path in same_id.iter().chain([&invisible]) {
        assert_eq!(fs::read_to_string(path).unwrap(), "in progress");
    }
    old.kill();
    wait_until("the cleanup", || !invisible.exists());
}

#[test]
fn successor_refuses_an_aof_in_use_and_names_the_strategy() {
    let autodetect: &[&str] = &["--engine", "memory"];
    for (old_args, new_args) in [
        (AIDB, AIDB),
        (MEMORY, AIDB),
        (MEMORY_WITH_AOF, &[]),
        (MEMORY_WITH_AOF, MEMORY_WITH_AOF),
        (MEMORY_WITH_AOF, autodetect),
        (MEMORY_WITH_AOF, MEMORY),
    ] {
        let dir = TempDir::new().unwrap();
        let old = ServerProcess::aikv(dir.path(), old_args);
        let exit = run(&mut successor_command(&old, new_args));
        assert!(!exit.is_success, "{old_args:?}, {new_args:?}");
        assert_contains(&exit.text, "strategy: Recreate");
    }
}
