//! Tests of the report that the server logs when it crashes.

use aikv_testkit::{Client, ServerProcess, wait_until};

fn start_with_named_client() -> (ServerProcess, Client) {
    let server = crate::start("--masterauth SECRET --hide-user-data-from-log no");
    let mut client = server.connect();
    client.line("CLIENT SETNAME culprit");
    (server, client)
}

#[test]
fn report_has_version_addresses_command_client_and_info() {
    let causes = [
        ("PANIC", "DEBUG PANIC called"),
        ("SEGFAULT", "crashed by signal: 11"),
        ("OOM", "Out Of Memory allocating 9223372036854775807 bytes"),
    ];
    for (subcommand, cause) in causes {
        let (mut server, mut client) = start_with_named_client();
        client.send_raw(format!("MULTI\r\nDEBUG {subcommand}\r\nEXEC\r\n").as_bytes());
        assert!(!server.wait_for_exit().success());
        let log = server.log();
        let report = log.split_once("BUG REPORT START").unwrap().1;
        let version = concat!("aikv ", env!("CARGO_PKG_VERSION"));
        let parts = [
            version,
            cause,
            "Command: debug",
            "Command: exec",
            "name=\"culprit\"",
            "used_memory:",
            "REPORT END",
        ];
        for part in &parts {
            assert!(report.contains(part), "no {part} in {report}");
        }
        assert!(report.matches("aikv+0x").count() > 5 && !report.contains("SECRET"), "{report}");
    }
}

/// Repeats a request until SIGALRM, which logs the same details as a crash, has interrupted it at `part`.
fn interrupt(server: &ServerProcess, client: &mut Client, request: &str, part: &str) {
    const REPEATS: usize = 20;
    wait_until(part, || {
        client.send_raw(format!("{request}\r\n").repeat(REPEATS).as_bytes());
        for _ in 0..REPEATS {
            std::thread::sleep(std::time::Duration::from_millis(1));
            server.signal(libc::SIGALRM);
        }
        for _ in 0..REPEATS {
            client.read();
        }
        server.log().contains(part)
    });
}

#[test]
fn report_names_index_and_key_but_no_secrets() {
    let (server, mut client) = start_with_named_client();
    client.line("FT.CREATE books SCHEMA t TEXT");
    let text: String = (0..300).map(|word| format!("w{word},")).collect();
    let indexing = "Key: \"book\"\nIndex: \"books\" db=0\nCommand: hset";
    interrupt(&server, &mut client, &format!("HSET book t SECRET,{text}"), indexing);
    let set_user = format!("ACL SETUSER user{}", " >SECRET".repeat(300));
    interrupt(&server, &mut client, &set_user, "Command: acl|setuser");
    client.line("CONFIG SET hide-user-data-from-log yes");
    interrupt(&server, &mut client, &format!("HSET SECRET t {text}"), "Key: (redacted)");
    assert!(!server.log().contains("SECRET"));
}

#[test]
fn slow_commands_are_logged_without_values() {
    let (server, mut client) = start_with_named_client();
    client.line("DEBUG POPULATE 200000");
    let fields: Vec<String> = (0..100_000).map(|field| format!("SECRET{field}")).collect();
    let request =
        aikv_testkit::encode_request(&[&["SADD".to_owned(), "set".to_owned()], &fields[..]].concat());
    wait_until("slow commands", || {
        client.line("DEL set");
        client.request_line(&request);
        client.line("KEYS *");
        ["Slow command: SADD set took", "Slow command: KEYS * took"]
            .iter()
            .all(|line| server.log().contains(line))
    });
    assert!(!server.log().contains("SECRET"));
}
