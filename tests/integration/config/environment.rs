//! Options and secrets from environment variables.

use super::{aikv, can_log_in, dir_with, failure, get, read, run_ok, start_command};
use aikv_sys::util::digest::sha256_hex;

#[test]
fn variables_rank_between_file_and_command_line() {
    let dir = dir_with(&[("a.conf", "hz 11\ntimeout 100\nmaxclients 11\nsave 1 1\n")]);
    let variables = [
        ("AIKV_DEFAULT_HZ", "20"),
        ("AIKV_DEFAULT_DATABASES", "3"),
        ("AIKV_DEFAULT_SAVE", "3 3"),
        ("AIKV_TIMEOUT", "200"),
        ("AIKV_MAXCLIENTS", "22"),
        ("AIKV_SAVE", "900 1 60 5"),
        ("AIKV_HOST", "127.0.0.1"),
    ];
    let server = start_command(dir.path(), aikv(&["a.conf", "--maxclients", "33"], &variables));
    let values = ["hz", "databases", "timeout", "maxclients", "save", "bind"];
    let values = values.map(|option| get(&mut server.connect(), option));
    assert_eq!(values, ["11", "3", "200", "33", "900 1 60 5", "127.0.0.1"]);
}

#[test]
fn appendonly_no_overrides_a_default_engine() {
    for (text, expected) in [("", "yes"), ("appendonly no\n", "no")] {
        let dir = dir_with(&[("a.conf", text)]);
        let server = start_command(dir.path(), aikv(&["a.conf"], &[("AIKV_DEFAULT_ENGINE", "aidb")]));
        assert_eq!(get(&mut server.connect(), "appendonly"), expected);
    }
}

#[test]
fn foreign_variables_are_ignored_and_typos_are_reported() {
    let dir = dir_with(&[("a.conf", "requirepass kept\n")]);
    let variables = [
        ("AIKV_PORT", "tcp://10.0.0.1:6379"),
        ("AIKV_PORT_6379_TCP_PORT", "6379"),
        ("AIKV_METRICS_PORT", "tcp://10.0.0.2:8379"),
        ("AIKV_SERVICE_HOST", "10.0.0.1"),
        ("AIKV_SERVICE_PORT", "6379"),
        ("AIKV_SEED", "7"),
        ("AIKV_REQUIREPASS", ""),
        ("AIKV_MAXMEMROY", "1gb"),
    ];
    let server = start_command(dir.path(), aikv(&["a.conf"], &variables));
    assert!(can_log_in(&server, "kept"));
    let log = server.log();
    assert!(log.contains("AIKV_MAXMEMROY: ignored: unknown option, did you mean AIKV_MAXMEMORY?"), "{log}");
    assert!(log.contains("AIKV_REQUIREPASS: ignored: the variable is empty"), "{log}");
    assert!(!["AIKV_SE", "AIKV_PORT:", "AIKV_PORT_"].iter().any(|name| log.contains(name)), "{log}");
}

#[test]
fn mistake_with_the_password_variable_is_refused_unless_there_is_a_password() {
    let dir =
        dir_with(&[("a.conf", "requirepass kept\n"), ("open.conf", ""), ("users.acl", "user default off\n")]);
    for (name, value) in [
        ("AIKV_REQUIREPASS", ""),
        ("AIKV_REQUIREPASS_FILE", ""),
        ("AIKV_PASSWORD", "hush"),
        ("AIKV_ROOT_PASS_FILE", "hush"),
        ("AIKV_REQUIREPAS", "hush"),
    ] {
        let variables = [(name, value)];
        for args in [&["--port", "0", "--unixsocket", "socket"][..], &["check", "config", "open.conf"]] {
            let errors = failure(dir.path(), aikv(args, &variables));
            assert!(errors.contains(&format!("variable {name}: ")) && !errors.contains("hush"), "{errors}");
        }
        for args in [&["a.conf"][..], &["--aclfile", "users.acl"]] {
            let server = start_command(dir.path(), aikv(args, &variables));
            assert!(server.connect().inline("PING").starts_with("-NOAUTH"));
        }
    }
    let harmless = [
        ("AIKV_SERVICE_PORT_PASSTHROUGH", "6379"),
        ("AIKV_BYPASS_SERVICE_HOST", "127.0.0.1"),
        ("AIKV_BYPASS_PORT_6379_TCP_PROTO", "tcp"),
        ("AIKV_METRICS_PASSWORD", ""),
    ];
    assert_eq!(start_command(dir.path(), aikv(&[], &harmless)).connect().inline("PING"), "+PONG");
}

#[test]
fn default_metrics_host_applies_only_if_bind_has_a_wildcard() {
    let default = "AIKV_DEFAULT_METRICS_HOST";
    for (variable, bind, expected) in [
        (default, "127.0.0.1 -::1", "127.0.0.1"),
        (default, "* -::*", "::"),
        (default, "0.0.0.0", "::"),
        ("AIKV_METRICS_HOST", "127.0.0.1", "::"),
    ] {
        let dir = dir_with(&[]);
        let server = start_command(dir.path(), aikv(&["--bind", bind], &[(variable, "::")]));
        assert_eq!(get(&mut server.connect(), "metrics-host"), expected, "{variable} {bind}");
    }
}

#[test]
fn empty_variable_for_a_size_leaves_the_value_of_the_file() {
    let dir = dir_with(&[("a.conf", "history-max-size 1g\nmaxmemory 1g\nmaxmemory-clients 1g\n")]);
    let variables = [("AIKV_HISTORY_MAX_SIZE", ""), ("AIKV_MAXMEMORY", ""), ("AIKV_MAXMEMORY_CLIENTS", "")];
    let server = start_command(dir.path(), aikv(&["a.conf"], &variables));
    for option in ["history-max-size", "maxmemory", "maxmemory-clients"] {
        assert_eq!(get(&mut server.connect(), option), "1000000000");
    }
    let log = server.log();
    assert_eq!(log.matches("ignored: the variable is empty").count(), 3, "{log}");
    assert!(log.lines().next().unwrap().contains("/a.conf"), "{log}");
}

#[test]
fn password_variables_of_other_images_count_only_inside_the_image() {
    let acl = "user default on >acl ~* +@all\n";
    let dir = dir_with(&[("a.conf", "requirepass conf\n"), ("secret", "file\n"), ("users.acl", acl)]);
    let (image, redis) = (("AIKV_IN_IMAGE", "yes"), ("REDIS_PASSWORD", "redis"));
    let (valkey, file) = (("VALKEY_PASSWORD", "valkey"), ("REDIS_PASSWORD_FILE", "secret"));
    let assert_password = |args: &[&str], variables: &[(&str, &str)], password: &str| {
        let server = start_command(dir.path(), aikv(args, variables));
        assert!(can_log_in(&server, password) && !can_log_in(&server, "wrong"), "{variables:?}");
    };
    assert_password(&[], &[image, redis], "redis");
    assert_password(&[], &[image, redis, ("VALKEY_PASSWORD", "redis")], "redis");
    assert_password(&[], &[image, ("REDIS_PASSWORD", ""), valkey], "valkey");
    assert_password(&[], &[image, redis, file], "file");
    assert_password(&[], &[image, ("VALKEY_ACLFILE", "users.acl")], "acl");
    assert_password(&["a.conf"], &[image, redis], "conf");
    let errors = failure(dir.path(), aikv(&[], &[image, redis, valkey]));
    assert!(errors.contains("VALKEY_PASSWORD: REDIS_PASSWORD sets the same option"), "{errors}");

    let outside =
        start_command(dir.path(), aikv(&[], &[redis, valkey, file, ("REDIS_ACLFILE", "users.acl")]));
    assert_eq!(outside.connect().inline("PING"), "+PONG");
}

#[test]
fn invalid_variables_prevent_startup() {
    let dir = dir_with(&[("a.conf", ""), ("secret", "x"), ("empty", "\n")]);
    let cases: [(&[(&str, &str)], &str); 5] = [
        (&[("AIKV_HISTORY_MAX_AGE", "")], "must be seconds"),
        (&[("AIKV_PORT", "many")], "environment variable AIKV_PORT: port = many: must be an integer"),
        (&[("AIKV_REQUIREPASS_FILE", "missing")], "missing: No such file or directory"),
        (&[("AIKV_REQUIREPASS_FILE", "empty")], "empty: the file is empty"),
        (&[("AIKV_REQUIREPASS", "y"), ("AIKV_REQUIREPASS_FILE", "secret")], "sets the same option"),
    ];
    for (variables, expected) in cases {
        let errors = failure(dir.path(), aikv(&["check", "config", "a.conf"], variables));
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn rewrite_saves_no_secret_from_the_environment() {
    let variables = [("AIKV_REQUIREPASS_FILE", "secret"), ("AIKV_MASTERAUTH", "upstream")];
    let conf = ("a.conf", "user default on nopass ~* &* +@all\n");
    let toml = ("a.toml", "[security]\nusers = ['default on nopass ~* &* +@all']\n");
    for (name, text) in [conf, toml] {
        let dir = dir_with(&[(name, text), ("secret", "first\n")]);
        let server = start_command(dir.path(), aikv(&[name], &variables));
        assert!(!can_log_in(&server, "default wrong"), "the variable overrides nopass");
        let mut client = server.connect();
        for line in ["AUTH first", "ACL SETUSER default -keys", "CONFIG SET masterauth upstream hz 77"] {
            run_ok(&mut client, line);
        }
        run_ok(&mut client, "DEBUG CONFIG-REWRITE-FORCE-ALL");
        let saved = read(&dir, name);
        assert!(saved.contains("77") && saved.contains("-keys"), "{saved}");
        for secret in ["first", "upstream", &sha256_hex(b"first")] {
            assert!(!saved.contains(secret), "{secret} in {saved}");
        }
        drop(server);
        std::fs::write(dir.path().join("secret"), "second").unwrap();
        let server = start_command(dir.path(), aikv(&[name], &variables));
        assert!(can_log_in(&server, "second") && !can_log_in(&server, "first"));
    }
}

#[test]
fn second_password_works_while_its_file_exists_and_is_never_saved() {
    let variables = [("AIKV_REQUIREPASS", "old"), ("AIKV_SECOND_PASSWORD_FILE", "second")];
    let dir = dir_with(&[("a.conf", ""), ("second", "new\n")]);
    let server = start_command(dir.path(), aikv(&["a.conf"], &variables));
    assert_eq!(["old", "new", "other"].map(|password| can_log_in(&server, password)), [true, true, false]);
    let mut client = server.connect();
    for line in ["AUTH new", "ACL SETUSER default -keys", "CONFIG REWRITE"] {
        run_ok(&mut client, line);
    }
    let saved = read(&dir, "a.conf");
    assert!(
        saved.contains("-keys") && !saved.contains("new") && !saved.contains(&sha256_hex(b"new")),
        "{saved}"
    );
    drop(server);
    std::fs::remove_file(dir.path().join("second")).unwrap();
    let server = start_command(dir.path(), aikv(&["a.conf"], &variables));
    assert_eq!(["old", "new"].map(|password| can_log_in(&server, password)), [true, false]);
}

#[test]
fn password_variable_overrides_acl_file() {
    let dir = dir_with(&[("users.acl", "user default on nopass ~* &* +@all\n")]);
    let server =
        start_command(dir.path(), aikv(&["--aclfile", "users.acl"], &[("AIKV_REQUIREPASS", "right")]));
    assert!(!can_log_in(&server, "default wrong"));
    let mut client = server.connect();
    run_ok(&mut client, "AUTH right");
    run_ok(&mut client, "ACL LOAD");
    assert!(!can_log_in(&server, "default wrong"));
}

#[test]
fn rewrite_saves_return_to_built_in_default() {
    let (dir, variables) = (dir_with(&[("a.conf", "")]), [("AIKV_DEFAULT_PROTECTED_MODE", "no")]);
    let server = start_command(dir.path(), aikv(&["a.conf"], &variables));
    run_ok(&mut server.connect(), "CONFIG SET protected-mode yes");
    run_ok(&mut server.connect(), "CONFIG REWRITE");
    assert!(read(&dir, "a.conf").contains("protected-mode yes"));
}
