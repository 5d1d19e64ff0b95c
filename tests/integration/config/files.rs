//! Tests of files as Windows saves them, and of values as people type them.

use super::*;

/// Returns `text` with a byte order mark, in UTF-8 and in both kinds of UTF-16.
fn marked(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{text}");
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(to_bytes));
    [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}

fn write(dir: &TempDir, name: &str, bytes: &[u8]) {
    std::fs::write(dir.path().join(name), bytes).unwrap();
}

#[test]
fn marked_files_are_read_and_rewritten_like_clean_ones() {
    let files = [
        ("a.conf", "timeout 240\r\ninclude b.conf\r\n"),
        ("b.conf", "aclfile users.acl\r\n"),
        ("a.toml", "[clients]\r\ntimeout = 240\r\n[security]\r\naclfile = 'users.acl'\r\n"),
        ("users.acl", "user clerk on >clé ~* +get\r\n"),
    ];
    for (encoding, config) in (0..3).flat_map(|encoding| [(encoding, "a.conf"), (encoding, "a.toml")]) {
        let dir = dir_with(&[]);
        for (name, text) in files {
            write(&dir, name, &marked(text)[encoding]);
        }
        for _start in 0..2 {
            let server = start_command(dir.path(), aikv(&[config], &[]));
            assert_eq!(get(&mut server.connect(), "timeout"), "240");
            assert!(can_log_in(&server, "clerk clé"));
            run_ok(&mut server.connect(), "CONFIG REWRITE");
            assert!(!read(&dir, config).contains("???"));
        }
    }
}

#[test]
fn unmarked_file_keeps_its_bytes_and_a_wrong_mark_is_an_error() {
    let dir = dir_with(&[]);
    write(&dir, "a.conf", b"requirepass cl\xe9\n");
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    assert_eq!(server.connect().call(&[b"AUTH", b"cl\xe9"]), Reply::Text("OK".into()));
    write(&dir, "b.conf", b"\xef\xbb\xbfrequirepass cl\xe9\n");
    assert!(failure(dir.path(), aikv(&["b.conf"], &[])).contains("is not valid UTF-8"));
}

#[test]
fn comment_cannot_hide_a_file_whose_lines_end_in_carriage_returns() {
    let dir = dir_with(&[("a.conf", "# Shop\rrequirepass a\r"), ("a.acl", "# Shop\ruser default on >a\r")]);
    for args in [&["a.conf"][..], &["--aclfile", "a.acl", "--port", &free_port().to_string()]] {
        let errors = failure(dir.path(), aikv(args, &[]));
        assert!(errors.contains("the lines end in a carriage return alone"), "{errors}");
    }
}

#[test]
fn configuration_in_utf16_without_a_mark_is_an_error() {
    let dir = dir_with(&[]);
    let [_, one, other] = marked("# Shop\nrequirepass a\n");
    for text in [one, other] {
        write(&dir, "a.conf", &text[2..]);
        let errors = failure(dir.path(), aikv(&["a.conf"], &[]));
        assert!(errors.contains("has a NUL byte"), "{errors}");
    }
}

#[test]
fn invisible_bytes_stay_in_a_secret_and_are_reported() {
    let [utf8, utf16, _] = marked("walnut");
    let cases: [(&[u8], &str); 5] = [
        (&utf8, "pw.txt has the byte order mark of UTF-8"),
        (&utf16, "pw.txt has the byte order mark of UTF-16LE"),
        (&utf16[2..], "pw.txt is in UTF-16"),
        (b"walnut ", "pw.txt has a space"),
        (b"\nwalnut", "pw.txt has a space, a blank line"),
    ];
    for (secret, warning) in cases {
        let dir = dir_with(&[]);
        write(&dir, "pw.txt", &[secret, b"\n"].concat());
        let server = start_command(dir.path(), aikv(&[], &[("AIKV_REQUIREPASS_FILE", "pw.txt")]));
        assert_eq!(server.connect().call(&[b"AUTH", secret]), Reply::Text("OK".into()));
        assert!(server.log().contains(warning), "{}", server.log());
        let address = format!("127.0.0.1:{}", server.port);
        let mut status = aikv(&["status", &address], &[("REDISCLI_AUTH_FILE", "pw.txt")]);
        let output = status.current_dir(dir.path()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(warning), "{output:?}");
    }
    let dir = dir_with(&[("pw.txt", "wal nut\r\n"), ("secret", "\u{feff}0123456789abcdef\n")]);
    let command = aikv(&["--cluster-secret-file", "secret"], &[("AIKV_REQUIREPASS_FILE", "pw.txt")]);
    let log = start_command(dir.path(), command).log();
    assert!(log.contains("secret has the byte order mark") && !log.contains("pw.txt has"), "{log}");
}

#[test]
fn module_arguments_apply_unless_the_option_is_set() {
    let conf = "ts-retention-policy 5\n\
        loadmodule redistimeseries.so duplicate_policy LAST RETENTION_POLICY 9 CHUNK_SIZE_BYTES 128\n\
        loadmodule redisearch.so NOGC MINPREFIX 3 SAFEMODE OSS_GLOBAL_PASSWORD WALNUT MAXSEARCHRESULTS -1\n\
        loadmodule redisbloom.so ERROR_RATE 0.5 INITIAL_SIZE 7 CF_MAX_EXPANSIONS 8\n\
        ts-chunk-size-bytes 256\n";
    let dir = dir_with(&[("a.conf", conf)]);
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    let mut client = server.connect();
    for (option, value) in [
        ("ts-duplicate-policy", "last"),
        ("ts-retention-policy", "5"),
        ("ts-chunk-size-bytes", "256"),
        ("search-min-prefix", "3"),
        ("search-max-search-results", "2147483648"),
        ("bf-error-rate", "0.5"),
        ("bf-initial-size", "7"),
        ("cf-max-expansions", "8"),
    ] {
        assert_eq!(get(&mut client, option), value, "{option}");
    }
    let log = server.log();
    assert!(log.contains("NOGC is ignored") && log.contains("SAFEMODE is ignored"), "{log}");
    assert!(!log.contains("WALNUT"), "{log}");

    run_ok(&mut client, "CONFIG SET ts-duplicate-policy block");
    run_ok(&mut client, "CONFIG REWRITE");
    drop(server);
    assert!(!read(&dir, "a.conf").contains("search-min-prefix"));
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    assert_eq!(get(&mut server.connect(), "ts-duplicate-policy"), "block");

    write(&dir, "b.conf", b"loadmodule redistimeseries.so OSS_GLOBAL_PASSWORD walnut DUPLICATE_POLICY LATS");
    let errors = failure(dir.path(), aikv(&["b.conf"], &[]));
    assert!(errors.contains("DUPLICATE_POLICY = LATS") && !errors.contains("walnut"), "{errors}");
}

#[test]
fn module_arguments_of_redis_stack_keep_their_meaning() {
    let conf = "loadmodule /opt/redis-stack/lib/rediscompat.so\n\
        loadmodule redisearch.so MAXSEARCHRESULTS 10000 MAXPREFIXEXPANSIONS 1000 MAXSEARCHRESULTS 50000\n\
        loadmodule redistimeseries.so RETENTION_POLICY 9 RETENTION_POLICY 5\n\
        loadmodule redisbloom.so INITIAL_SIZE 7 INITIAL_SIZE 8\n";
    let dir = dir_with(&[("a.conf", conf)]);
    let server = start_command(dir.path(), aikv(&["a.conf"], &[]));
    for (option, value) in [
        ("search-max-search-results", "50000"),
        ("search-max-prefix-expansions", "100000"),
        ("ts-retention-policy", "9"),
        ("bf-initial-size", "8"),
    ] {
        assert_eq!(get(&mut server.connect(), option), value, "{option}");
    }
}

#[test]
fn toml_boolean_is_no_text() {
    for toml in [
        "[security]\nrequirepass = true",
        "[security]\nrequirepass = [true]",
        "[logging]\nfile = false",
        "[pubsub]\nnotify_keyspace_events = false",
    ] {
        let errors = failure(dir_with(&[("a.toml", toml)]).path(), aikv(&["check", "config", "a.toml"], &[]));
        assert!(errors.contains("is not a boolean option"), "{errors}");
    }
    let toml = "[tls]\ntls_auth_clients = false\n[cluster]\ncluster_slot_stats_enabled = true\n";
    let dir = dir_with(&[("a.toml", toml)]);
    let server = start_command(dir.path(), aikv(&["a.toml"], &[]));
    assert_eq!(get(&mut server.connect(), "tls-auth-clients"), "no");
}

#[test]
fn history_max_age_takes_units() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&[], &[]));
    let mut client = server.connect();
    for (text, seconds) in [("5", "5"), ("30s", "30"), ("90m", "5400"), ("24h", "86400"), ("7d", "604800")] {
        run_ok(&mut client, &format!("CONFIG SET history-max-age {text}"));
        assert_eq!(get(&mut client, "history-max-age"), seconds);
    }
    for text in ["0d", "1M", "1.5h", "d", "999999999999999999d"] {
        assert!(
            matches!(client.line(&format!("CONFIG SET history-max-age {text}")), Reply::Error(_)),
            "{text}"
        );
    }
}

#[test]
fn path_with_a_tilde_needs_that_directory() {
    let dir = dir_with(&[]);
    for option in ["--dir", "--logfile", "--pidfile", "--tier-dir"] {
        let errors = failure(dir.path(), aikv(&[option, "~/aikv"], &[]));
        assert!(errors.contains("only a shell expands '~'"), "{errors}");
    }
    std::fs::create_dir(dir.path().join("~")).unwrap();
    let server = start_command(dir.path(), aikv(&["--dir", "~/aikv"], &[]));
    assert!(get(&mut server.connect(), "dir").ends_with("/~/aikv"));
}

#[test]
fn digest_of_round_scores_equals_that_of_redis() {
    let dir = dir_with(&[]);
    let server = start_command(dir.path(), aikv(&["--enable-debug-command", "yes"], &[]));
    let mut client = server.connect();
    client.line("ZADD due 5000000000 a 1728000000000 b -300000000 c 10000000 d 0 e inf f");
    assert_eq!(texts(client.line("DEBUG DIGEST-VALUE due")), ["26fc24939b1bd274d44ba2f92b7dc56bab4f4af0"]);
}
