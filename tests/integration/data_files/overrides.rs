//! The changes of users and role that a standalone server keeps across restarts.

use super::*;
use aikv_testkit::read_log;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

const FILE: &str = "dump.rdb.overrides";
const ACL_FILE: &[&str] = &["--aclfile", "users.acl"];
const CONFIG: &[&str] = &["--config", "config.toml"];
const OLD_PASSWORD: &str = "[security]\nrequirepass = \"old\"\n";
/// No test lets a server listen on this port.
const NOWHERE: &str = "127.0.0.1 1";

fn launch(command: &mut Command, dir: &Path, port: u16) -> ServerProcess {
    let log_start = read_log(dir).len();
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--repl-diskless-sync-delay", "0"]);
    let mut server = ServerProcess::spawn(command, dir, port);
    wait_until("the server to start", || {
        assert!(!server.has_exited(), "{}", server.log());
        server.log()[log_start..].contains("Ready to accept")
    });
    server
}

/// Starts a server with AiKv's own defaults.
fn start(dir: &Path, args: &[&str]) -> ServerProcess {
    launch(Command::new(AIKV).args(args), dir, free_port())
}

fn restart(server: &mut ServerProcess, args: &[&str]) {
    server.kill();
    *server = launch(Command::new(AIKV).args(args), server.dir(), server.port);
}

fn dir_with(name: &str, text: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join(name), text).unwrap();
    dir
}

fn replica_config(primary: &str) -> String {
    format!("[replication]\nreplicaof = \"{primary}\"\n")
}

#[track_caller]
fn run_ok(client: &mut Client, commands: &[&str]) {
    for command in commands {
        let reply = client.inline(command);
        assert!(!reply.starts_with('-'), "{command}: {reply}");
    }
}

fn can_log_in(server: &ServerProcess, login: &str) -> bool {
    server.connect().inline(&format!("AUTH {login}")) == "+OK"
}

#[track_caller]
fn log_in(server: &ServerProcess, password: &str) -> Client {
    let mut client = server.connect();
    run_ok(&mut client, &[&format!("AUTH {password}")]);
    client
}

fn is_open(server: &ServerProcess) -> bool {
    server.connect().inline("PING") == "+PONG"
}

fn has_file(server: &ServerProcess) -> bool {
    server.dir().join(FILE).exists()
}

/// Returns `replicaof`, after checking that the role agrees with it.
fn primary_of(server: &ServerProcess) -> String {
    let mut client = server.connect();
    let Reply::Array(pair) = client.line("CONFIG GET replicaof") else { panic!("CONFIG GET is an array") };
    assert_eq!(client.info("role") == "master", pair[1].text().is_empty());
    pair[1].text()
}

fn status_of(server: &ServerProcess) -> String {
    run(Command::new(AIKV).args(["status", &format!("127.0.0.1:{}", server.port)])).text
}

fn wait_for_warning(server: &ServerProcess, text: &str) {
    wait_until(text, || status_of(server).contains(text));
}

#[test]
fn users_and_password_survive_kills_until_they_are_unset() {
    let dir = dir_with("users.acl", "user leaver on >his ~* +@all\nuser other on >hers ~* +@all\n");
    let mut server = start(dir.path(), ACL_FILE);
    let changes = ["ACL DELUSER leaver", "ACL SETUSER app on >a >b", "CONFIG SET requirepass main"];
    run_ok(&mut server.connect(), &changes);
    restart(&mut server, ACL_FILE);
    run_ok(&mut log_in(&server, "main"), &["ACL SETUSER app <a"]);
    restart(&mut server, ACL_FILE);
    let logins = ["leaver his", "other hers", "app a", "app b"];
    assert_eq!(logins.map(|login| can_log_in(&server, login)), [false, true, false, true]);
    assert!(!is_open(&server));
    assert_eq!(fs::metadata(dir.path().join(FILE)).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!fs::read_to_string(dir.path().join(FILE)).unwrap().contains("main"));

    let mut admin = log_in(&server, "main");
    assert_eq!(admin.info("replicated_users"), "app,default,leaver");
    assert_contains(&admin.inline("ACL UNSET default"), "no password");
    run_ok(&mut admin, &["ACL UNSET leaver app"]);
    assert_eq!(logins.map(|login| can_log_in(&server, login)), [true, true, false, false]);
    // The option is empty since the restart, and setting it to that value must still count.
    assert_eq!(admin.call(&[b"CONFIG", b"SET", b"requirepass", b""]).text(), "OK");
    assert!(is_open(&server));
    restart(&mut server, ACL_FILE);
    assert_eq!(logins.map(|login| can_log_in(&server, login)), [true, true, false, false]);
    assert!(is_open(&server));
}

#[test]
fn acl_load_and_save_end_the_overrides_that_they_replace_or_save() {
    let dir = dir_with("users.acl", "user app on >old\n");
    let mut server = start(dir.path(), ACL_FILE);
    let changes = ["ACL DELUSER app", "ACL SETUSER extra on >x", "CONFIG SET requirepass main"];
    run_ok(&mut server.connect(), &changes);
    restart(&mut server, ACL_FILE);
    run_ok(&mut log_in(&server, "main"), &["ACL LOAD"]);
    for _ in 0..2 {
        assert!(can_log_in(&server, "app old") && !can_log_in(&server, "extra x") && !is_open(&server));
        restart(&mut server, ACL_FILE);
    }
    run_ok(&mut log_in(&server, "main"), &["ACL SETUSER extra on >x", "ACL DELUSER app", "ACL SAVE"]);
    assert!(!has_file(&server));
    restart(&mut server, ACL_FILE);
    assert!(!can_log_in(&server, "app old") && can_log_in(&server, "extra x") && !is_open(&server));
}

#[test]
fn config_rewrite_ends_only_the_overrides_that_the_next_start_would_not_undo() {
    let dir = dir_with("config.toml", &replica_config(NOWHERE));
    let mut server = start(dir.path(), CONFIG);
    // Sentinel promotes with such a transaction.
    let promotion = ["MULTI", "SLAVEOF NO ONE", "CONFIG REWRITE"];
    let mut client = server.connect();
    run_ok(&mut client, &[&["ACL SETUSER app on >a"], &promotion[..]].concat());
    assert!(matches!(client.line("EXEC"), Reply::Array(all) if all.iter().all(|it| it.text() == "OK")));
    assert!(!has_file(&server));
    restart(&mut server, CONFIG);
    assert!(can_log_in(&server, "app a") && primary_of(&server).is_empty());

    let line = [CONFIG, &["--replicaof", "127.0.0.1:1", "--requirepass", "old"]].concat();
    restart(&mut server, &line);
    let changes = ["REPLICAOF NO ONE", "CONFIG SET requirepass new", "CONFIG REWRITE"];
    run_ok(&mut log_in(&server, "old"), &changes);
    restart(&mut server, &line);
    assert!(!can_log_in(&server, "old"));
    assert_eq!(log_in(&server, "new").info("role"), "master");
}

#[test]
fn edits_that_lose_to_an_override_raise_warnings_until_it_is_unset() {
    let dir = dir_with("config.toml", &replica_config(NOWHERE));
    let (args, acl_file) = ([CONFIG, ACL_FILE].concat(), dir.path().join("users.acl"));
    fs::write(&acl_file, "user app on >old\n").unwrap();
    let mut server = start(dir.path(), &args);
    run_ok(&mut server.connect(), &["REPLICAOF NO ONE", "ACL SETUSER app resetpass >new"]);
    fs::write(&acl_file, "user app on >edited\n").unwrap();
    fs::write(dir.path().join("config.toml"), replica_config("127.0.0.1 2")).unwrap();
    restart(&mut server, &args);
    assert!(can_log_in(&server, "app new") && primary_of(&server).is_empty());
    assert_eq!(server.connect().info("replicated_options"), "replicaof");
    wait_for_warning(&server, "run ACL UNSET app");
    wait_for_warning(&server, "run CONFIG UNSET replicaof");
    assert_contains(&server.connect().inline("CONFIG UNSET maxmemory"), "only 'replicaof'");
    run_ok(&mut server.connect(), &["ACL UNSET app", "CONFIG UNSET replicaof"]);
    assert!(can_log_in(&server, "app edited") && !has_file(&server));
    assert_eq!(primary_of(&server), "127.0.0.1 2");
    wait_until("the warnings to end", || !status_of(&server).contains("UNSET"));
}

#[test]
fn environment_and_the_lockout_option_let_an_operator_back_in() {
    let dir = TempDir::new().unwrap();
    let mut server = start(dir.path(), &[]);
    run_ok(&mut server.connect(), &["CONFIG SET requirepass forgotten"]);
    for _ in 0..2 {
        server.kill();
        server = launch(Command::new(AIKV).env("AIKV_REQUIREPASS", "env"), dir.path(), server.port);
        assert!(!can_log_in(&server, "forgotten"));
        run_ok(&mut log_in(&server, "env"), &["CONFIG SET requirepass forgotten"]);
        assert!(can_log_in(&server, "forgotten"));
    }
    restart(&mut server, &["--cluster-ignore-replicated-acl", "yes", "--requirepass", "temporary"]);
    run_ok(&mut log_in(&server, "temporary"), &["ACL SETUSER default on resetpass >new +@all"]);
    restart(&mut server, &[]);
    assert_eq!(["new", "temporary", "forgotten"].map(|it| can_log_in(&server, it)), [true, false, false]);
}

#[test]
fn replicaof_and_failover_store_the_role_on_both_sides() {
    let (first_dir, second_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut first = start(first_dir.path(), &[]);
    let first_address = format!("127.0.0.1:{}", first.port);
    let args = ["--replicaof", first_address.as_str()];
    let mut second = start(second_dir.path(), &args);
    wait_until("the replica", || first.connect().info("slave0").contains("online"));
    run_ok(&mut first.connect(), &["SET order open", "FAILOVER"]);
    wait_until("the failover", || first.connect().info("master_failover_state") == "no-failover");
    run_ok(&mut second.connect(), &["SET order paid"]);
    restart(&mut first, &[]);
    restart(&mut second, &args);
    assert_eq!([&first, &second].map(primary_of), [format!("127.0.0.1 {}", second.port), String::new()]);
    wait_until("the new write", || first.connect().line("GET order").text() == "paid");

    // The role in the files needs no override.
    run_ok(&mut first.connect(), &["REPLICAOF NO ONE"]);
    assert!(!has_file(&first));
    run_ok(&mut second.connect(), &[&format!("REPLICAOF {NOWHERE}")]);
    restart(&mut second, &args);
    assert_eq!(primary_of(&second), NOWHERE);
}

#[test]
fn promotion_overrides_a_replicaof_that_was_added_to_the_file_since_the_start() {
    let dir = dir_with("config.toml", "");
    let mut server = start(dir.path(), CONFIG);
    fs::write(dir.path().join("config.toml"), replica_config(NOWHERE)).unwrap();
    run_ok(&mut server.connect(), &[&format!("REPLICAOF {NOWHERE}"), "REPLICAOF NO ONE"]);
    restart(&mut server, CONFIG);
    assert_eq!(primary_of(&server), "");
}

#[test]
fn change_that_cannot_be_stored_fails_and_changes_nothing() {
    let dir = TempDir::new().unwrap();
    let args = ["--enable-debug-command", "yes"];
    let mut server = start(dir.path(), &args);
    run_ok(&mut server.connect(), &["ACL SETUSER app on >a", "ACL SETUSER other on >b"]);
    let demotion = format!("REPLICAOF {NOWHERE}");
    for fault in ["WRITE ENOSPC", "SYNC EIO"] {
        let mut client = server.connect();
        run_ok(&mut client, &[&format!("DEBUG DISK-FAULT {fault}")]);
        for command in
            ["ACL DELUSER app", "ACL SETUSER app off", "ACL UNSET app", "CONFIG SET requirepass x", &demotion]
        {
            assert_contains(&client.inline(command), "Nothing was changed");
        }
        run_ok(&mut client, &["DEBUG DISK-FAULT NONE"]);
        assert!(client.inline("CONFIG SET requirepass x hz many").starts_with("-ERR"));
        for _ in 0..2 {
            assert!(can_log_in(&server, "app a") && is_open(&server) && primary_of(&server).is_empty());
            assert_eq!(server.connect().info("replicated_users"), "app,other");
            restart(&mut server, &args);
        }
    }
}

#[test]
fn failover_that_either_side_cannot_store_leaves_the_roles() {
    for is_primary_failing in [true, false] {
        let (first_dir, second_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let first = start(first_dir.path(), &[]);
        let second = start(second_dir.path(), &["--replicaof", &format!("127.0.0.1:{}", first.port)]);
        wait_until("the replica", || first.connect().info("slave0").contains("online"));
        let failing = if is_primary_failing { &first } else { &second };
        fs::create_dir(failing.dir().join(FILE)).unwrap();
        run_ok(&mut first.connect(), &["FAILOVER"]);
        wait_until("the failover", || first.connect().info("master_failover_state") == "no-failover");
        assert_eq!([&first, &second].map(primary_of), [String::new(), format!("127.0.0.1 {}", first.port)]);
        assert!(!first.dir().join(FILE).is_file());
    }
}

#[test]
fn damaged_file_stops_the_start_and_an_unfinished_append_does_not() {
    let dir = TempDir::new().unwrap();
    let mut server = start(dir.path(), &[]);
    run_ok(&mut server.connect(), &["ACL SETUSER app on >a", "ACL SETUSER late on >b"]);
    server.kill();
    let path = dir.path().join(FILE);
    let text = fs::read_to_string(&path).unwrap();
    let damaged = [
        (text.replace("late", "lame"), "is damaged in line 3"),
        (text[..40].to_owned(), "is damaged in line 2"),
        (text.replace("overrides 1", "overrides 2"), "newer release"),
        (text.split_inclusive('\n').next().unwrap().to_owned(), "is damaged"),
        (String::new(), "is damaged"),
    ];
    for (contents, error) in damaged {
        fs::write(&path, &contents).unwrap();
        assert_contains(&failure_of(dir.path(), &[]), error);
        assert_eq!(fs::read_to_string(&path).unwrap(), contents);
    }
    fs::write(&path, &text[..text.len() - 1]).unwrap();
    server = start(dir.path(), &[]);
    run_ok(&mut server.connect(), &["ACL SETUSER next on >c"]);
    restart(&mut server, &[]);
    assert_eq!(["app a", "late b", "next c"].map(|login| can_log_in(&server, login)), [true, false, true]);
}

/// Every later release must open this file.
#[test]
fn file_of_format_version_1_is_loaded() {
    let lines = [
        "aikv-overrides 1\n",
        "a4fa3a3be5a987c7\tapp \"on nopass +@all\"\tgone \"on nopass\"\treplicaof \"127.0.0.1 1\" \"\"\n",
        "bf7fa477d15655fa\tgone \"\"\n",
    ];
    let dir = dir_with(FILE, &lines.concat());
    let server = start(dir.path(), &[]);
    assert!(can_log_in(&server, "app any") && !can_log_in(&server, "gone any"));
    assert_eq!(primary_of(&server), NOWHERE);
}

#[test]
fn redis_defaults_and_a_server_without_an_aof_forget_changes() {
    let changes = ["CONFIG SET requirepass x", &format!("REPLICAOF {NOWHERE}")];
    for (name, aof) in [("redis-server", "yes"), ("aikv", "no")] {
        let dir = TempDir::new().unwrap();
        let start =
            || launch(Command::new(AIKV).arg0(name).args(["--appendonly", aof]), dir.path(), free_port());
        let mut server = start();
        run_ok(&mut server.connect(), &changes);
        server.kill();
        server = start();
        assert!(is_open(&server) && primary_of(&server).is_empty() && !has_file(&server));
    }
}

#[test]
fn overrides_stay_current_after_the_aof_is_turned_off() {
    let dir = TempDir::new().unwrap();
    let mut server = start(dir.path(), &[]);
    run_ok(&mut server.connect(), &["ACL SETUSER app on >a", "CONFIG SET appendonly no", "ACL DELUSER app"]);
    restart(&mut server, &[]);
    assert!(!can_log_in(&server, "app a"));
}

#[test]
fn servers_in_one_directory_keep_their_own_overrides() {
    let dir = TempDir::new().unwrap();
    let (mut first, mut second) = (start(dir.path(), &[]), start(dir.path(), &[]));
    run_ok(&mut first.connect(), &["CONFIG SET requirepass first"]);
    run_ok(&mut second.connect(), &["CONFIG SET requirepass second"]);
    first.kill();
    restart(&mut second, &[]);
    first = launch(&mut Command::new(AIKV), dir.path(), first.port);
    assert!(can_log_in(&first, "first") && !can_log_in(&first, "second"));
    assert!(can_log_in(&second, "second") && !can_log_in(&second, "first"));
}

#[test]
fn restore_keeps_the_users_and_a_promotion_but_ends_replication() {
    let backup = data_dir_with(MEMORY, "key", 3);
    let rdb = backup.path().join("dump.rdb");
    let demotion = format!("REPLICAOF {NOWHERE}");
    for (args, command) in
        [(&[][..], demotion.as_str()), (&["--replicaof", "127.0.0.1:1"][..], "REPLICAOF NO ONE")]
    {
        let dir = TempDir::new().unwrap();
        let mut server = start(dir.path(), args);
        run_ok(&mut server.connect(), &["ACL SETUSER app on >a", command]);
        server.kill();
        let exit = run_aikv(dir.path(), &["restore", rdb.to_str().unwrap(), "--dir", "."]);
        assert!(exit.is_success, "{}", exit.text);
        server = start(dir.path(), args);
        assert!(can_log_in(&server, "app a") && primary_of(&server).is_empty());
        assert_eq!(key_count(&server), 3);
    }
}

#[test]
fn server_becomes_a_cluster_node_only_once_its_overrides_are_saved() {
    let dir = dir_with("users.acl", "");
    let mut server = start(dir.path(), ACL_FILE);
    run_ok(&mut server.connect(), &["ACL SETUSER app on >a"]);
    let promotion = "CLUSTER ADDSLOTS 1";
    assert_contains(&server.connect().inline(promotion), "would lose the changes that commands have made to");
    server.kill();
    let as_node = [ACL_FILE, &["--cluster-enabled", "yes"]].concat();
    assert_contains(&failure_of(dir.path(), &as_node), "ACL SAVE");
    server = start(dir.path(), ACL_FILE);
    run_ok(&mut server.connect(), &["ACL SAVE", promotion]);
    restart(&mut server, ACL_FILE);
    assert!(can_log_in(&server, "app a") && !has_file(&server));
}

#[test]
fn server_without_a_configuration_file_becomes_a_node_with_its_password_on_the_command_line() {
    let dir = TempDir::new().unwrap();
    let mut server = start(dir.path(), &[]);
    run_ok(&mut server.connect(), &["CONFIG SET requirepass main"]);
    assert_contains(&log_in(&server, "main").inline("CLUSTER ADDSLOTS 1"), "--requirepass");
    restart(&mut server, &["--requirepass", "main"]);
    run_ok(&mut log_in(&server, "main"), &["CLUSTER ADDSLOTS 1"]);
    assert!(!has_file(&server));
}

/// Returns a server whose password `good` is only in its ACL file, and not in `requirepass`.
fn start_with_saved_password(dir: &Path, args: &[&str]) -> ServerProcess {
    fs::write(dir.join("users.acl"), "").unwrap();
    let mut server = start(dir, args);
    let mut client = server.connect();
    client.inline("AUTH old");
    run_ok(&mut client, &["CONFIG SET requirepass good"]);
    restart(&mut server, args);
    run_ok(&mut log_in(&server, "good"), &["CONFIG REWRITE", "ACL SAVE"]);
    assert!(!has_file(&server));
    server
}

#[test]
fn acl_load_of_a_file_without_the_default_user_keeps_a_saved_password() {
    for config in ["", OLD_PASSWORD] {
        let (dir, args) = (dir_with("config.toml", config), [CONFIG, ACL_FILE].concat());
        let mut server = start_with_saved_password(dir.path(), &args);
        fs::write(dir.path().join("users.acl"), "user app on >a\n").unwrap();
        run_ok(&mut log_in(&server, "good"), &["ACL LOAD"]);
        for _ in 0..2 {
            assert_eq!(["good", "old", "app a"].map(|it| can_log_in(&server, it)), [true, false, true]);
            assert!(!is_open(&server));
            restart(&mut server, &args);
        }
    }
}

#[test]
fn setting_requirepass_to_its_revoked_value_changes_the_password() {
    let dir = dir_with("config.toml", OLD_PASSWORD);
    let args = [CONFIG, ACL_FILE].concat();
    let mut server = start_with_saved_password(dir.path(), &args);
    run_ok(&mut log_in(&server, "good"), &["CONFIG SET requirepass old"]);
    for _ in 0..2 {
        assert!(can_log_in(&server, "old") && !can_log_in(&server, "good"));
        restart(&mut server, &args);
    }
}

#[test]
fn password_that_is_added_to_the_files_wins_over_an_override_without_one() {
    let (dir, args) = (TempDir::new().unwrap(), ["--requirepass", "secret"]);
    let mut server = start(dir.path(), &[]);
    run_ok(&mut server.connect(), &["ACL SETUSER default -keys"]);
    for _ in 0..2 {
        restart(&mut server, &args);
        assert!(!is_open(&server));
        assert_contains(&log_in(&server, "secret").inline("KEYS *"), "NOPERM");
    }
    // A command that removes the password is newer than the edit.
    run_ok(&mut log_in(&server, "secret"), &["ACL SETUSER default nopass"]);
    restart(&mut server, &args);
    assert!(is_open(&server));
}

#[test]
fn overrides_follow_the_rdb_file_whether_or_not_its_new_path_is_saved() {
    for (change, is_saved) in
        ["dbfilename new.rdb", "dir sub"].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let dir = dir_with("config.toml", "");
        fs::create_dir(dir.path().join("sub")).unwrap();
        let options = "--enable-protected-configs yes --engine memory --appendonly yes --requirepass old";
        let args = [CONFIG, &Vec::from_iter(options.split(' '))].concat();
        let mut server = start(dir.path(), &args);
        let mut client = log_in(&server, "old");
        let setup = ["ACL SETUSER app on >a", "CONFIG SET requirepass first", "CONFIG SET appendonly no"];
        run_ok(&mut client, &setup);
        wait_until("the AOF", || client.info("aof_rewrite_in_progress") == "0");
        run_ok(&mut client, &[&format!("CONFIG SET {change}"), "CONFIG SET requirepass second"]);
        if is_saved {
            run_ok(&mut client, &["CONFIG REWRITE"]);
        }
        run_ok(&mut client, &["ACL DELUSER app"]);
        assert_eq!(has_file(&server), !is_saved, "{change}");
        restart(&mut server, &args);
        assert_eq!(["second", "first", "app a"].map(|it| can_log_in(&server, it)), [true, false, false]);
    }
}

#[test]
fn unsetting_the_role_needs_the_permission_for_replicaof() {
    let dir = TempDir::new().unwrap();
    let server = start(dir.path(), &["--replicaof", "127.0.0.1:1"]);
    run_ok(&mut server.connect(), &["REPLICAOF NO ONE", "ACL SETUSER app on >a +config"]);
    assert_contains(&log_in(&server, "app a").inline("CONFIG UNSET replicaof"), "NOPERM");
    assert_eq!(primary_of(&server), "");
    run_ok(&mut server.connect(), &["ACL SETUSER app +replicaof"]);
    run_ok(&mut log_in(&server, "app a"), &["CONFIG UNSET replicaof"]);
    assert_eq!(primary_of(&server), NOWHERE);
}

#[test]
fn lockout_option_does_not_bring_back_the_password_from_the_environment() {
    let dir = TempDir::new().unwrap();
    let server = launch(Command::new(AIKV).env("AIKV_REQUIREPASS", "env"), dir.path(), free_port());
    let [on, off] = ["yes", "no"].map(|value| format!("CONFIG SET cluster-ignore-replicated-acl {value}"));
    run_ok(&mut log_in(&server, "env"), &["CONFIG SET requirepass new", &on, &off]);
    assert!(can_log_in(&server, "new") && !can_log_in(&server, "env"));
}

#[test]
fn password_of_a_node_outside_the_shard_does_not_stop_a_restarted_node() {
    let secret_dir = dir_with("secret", &"s".repeat(40));
    let secret = secret_dir.path().join("secret");
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    let (dirs, ports) = ([(); 4].map(|()| TempDir::new().unwrap()), [(); 4].map(|()| free_port()));
    let start_node = |index: usize, args: &[&str]| {
        let mut command = Command::new(AIKV);
        command.args(["--cluster-mode", "ha", "--service-port", &free_port().to_string()]);
        command.arg("--cluster-secret-file").arg(&secret).args(args);
        launch(&mut command, dirs[index].path(), ports[index])
    };
    let seeds = Vec::from_iter(ports[..3].iter().map(|port| format!("127.0.0.1:{port}"))).join(" ");
    let founder = ["--cluster-initial-nodes", "3", "--cluster-seeds", seeds.as_str()];
    let mut nodes = [0, 1, 2].map(|index| start_node(index, &founder));
    let is_ready = |node: &ServerProcess| node.connect().inline("INFO health").contains("health_ready:1");
    wait_until("the cluster", || nodes.iter().all(is_ready));
    let outsider = start_node(3, &["--cluster-enabled", "yes", "--requirepass", "removed"]);
    run_ok(&mut nodes[0].connect(), &[&format!("CLUSTER MEET 127.0.0.1 {}", outsider.port)]);
    let member = format!("127.0.0.1:{}@", outsider.port);
    wait_until("the new node", || nodes[2].connect().inline("CLUSTER NODES").contains(&member));
    nodes[2].kill();
    nodes[2] = start_node(2, &founder);
    wait_until("the restarted node", || is_ready(&nodes[2]));
}

#[test]
fn acl_roles_survive_a_restart_until_they_are_unset_or_saved() {
    let dir = dir_with("users.acl", "role r +ping\nrole gone\nuser app on >x role=r\n");
    let mut server = start(dir.path(), ACL_FILE);
    let rights = |server: &ServerProcess| {
        ["PING", "DBSIZE"].map(|it| !log_in(server, "app x").inline(it).starts_with('-'))
    };
    run_ok(&mut server.connect(), &["ACL SETROLE r -ping +dbsize", "ACL DELROLE gone"]);
    restart(&mut server, ACL_FILE);
    assert_eq!(rights(&server), [false, true]);
    assert_eq!(server.connect().inline("ACL DELROLE gone"), ":0");
    run_ok(&mut server.connect(), &["ACL UNSET 'role r'"]);
    assert_eq!(rights(&server), [true, false]);
    run_ok(&mut server.connect(), &["ACL SETROLE r +dbsize", "ACL SAVE"]);
    restart(&mut server, ACL_FILE);
    assert!(rights(&server) == [true, true] && !has_file(&server));
}
