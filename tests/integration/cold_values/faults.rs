//! A disk tier that is full, failing or misconfigured.

use super::*;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

/// Writes keys from `first` on until the server refuses one, and returns the number of that key.
fn fill(client: &mut Client, first: usize) -> usize {
    let is_refused = |key: &usize| match &for_keys(client, *key..key + 1, set)[0] {
        Reply::Error(error) => error.starts_with("OOM") || panic!("{error}"),
        _ => false,
    };
    (first..2 * KEYS).find(is_refused).expect("the server refuses a write")
}

#[test]
fn full_tier_refuses_writes_and_serves_reads_within_the_memory_limit() {
    let server = start(&format!("{TIER} --tier-max-size 32mb"));
    let client = &mut server.connect();
    let keys = fill(client, 0);
    assert!(keys * VALUE_BYTES > 24 << 20, "only {keys} keys fit");
    verify(client, 0..keys);
    assert!(number(client, "used_memory") < MAXMEMORY * 5 / 4);
    for_keys(client, (0..keys).step_by(2), |key| encode_request(&["DEL", &format!("{{k}}{key}")]));
    write(client, keys..keys + 500);
}

/// A cache would keep the values that are read repeatedly in memory, and evict instead.
#[test]
fn exempt_keys_fill_the_tier_as_under_noeviction() {
    let [exempt, control] =
        ["--maxmemory-policy allkeys-lru --maxmemory-exempt-databases 0", ""].map(|options| {
            let server = start(&format!("{TIER} --tier-max-size 16mb {options}"));
            let client = &mut server.connect();
            write(client, 0..150);
            for _ in 0..3 {
                verify(client, 0..150);
            }
            let keys = fill(client, 150);
            fill(client, keys + 500);
            verify(client, 0..keys);
            assert_eq!(
                server.log().matches("nothing is left to evict").count(),
                usize::from(!options.is_empty())
            );
            keys
        });
    assert!(exempt > control * 9 / 10, "{exempt} keys instead of {control}");
}

#[test]
fn write_errors_lose_nothing_and_the_tier_recovers() {
    let server = start(TIER);
    let client = &mut server.connect();
    write(client, 0..KEYS);
    client.line("DEBUG DISK-FAULT write ENOSPC 100000");
    let keys = fill(client, KEYS);
    assert_eq!(client.info("tier_last_write_status"), "err");
    assert!(server.log().contains("Failed to write to the disk tier"));
    client.line("DEBUG DISK-FAULT write EIO");
    verify(client, 0..keys);
    assert_stayed_small(client);
    client.line("DEBUG DISK-FAULT none");
    wait_until("a successful write", || client.info("tier_last_write_status") == "ok");
    write(client, keys..keys + 1000);
    verify(client, 0..keys + 1000);
}

#[test]
fn unreadable_record_stops_the_server_and_a_restart_restores_the_value() {
    let flip_bit: fn(&File) = |file| {
        let mut byte = [0];
        if file.read_exact_at(&mut byte, 100).is_ok() {
            file.write_all_at(&[byte[0] ^ 1], 100).and_then(|()| file.sync_data()).unwrap();
        }
    };
    for damage in [flip_bit, |file| file.set_len(0).unwrap()] {
        let options = format!("{TIER} --appendonly yes");
        let mut server = start(&options);
        let client = &mut server.connect();
        write(client, 0..1000);
        for entry in fs::read_dir(format!("/proc/{}/fd", client.info("process_id"))).unwrap() {
            let path = entry.unwrap().path();
            if fs::read_link(&path).is_ok_and(|target| target.to_string_lossy().contains("temp-tier-")) {
                damage(&File::options().read(true).write(true).open(path).unwrap());
            }
        }
        for key in 0..1000 {
            let Some(reply) = client.try_call(&[b"GET", format!("{{k}}{key}").as_bytes()]) else { break };
            assert_eq!(reply.text(), value(key));
        }
        assert_eq!(server.wait_for_exit().code(), Some(1));
        assert!(server.log().contains("Cannot read a value from the disk tier"));
        verify(&mut ServerProcess::aikv(server.dir(), &words(&options)).connect(), 0..1000);
    }
}

#[test]
fn invalid_options_are_refused_with_the_next_step() {
    let server = start("--tier-dir /missing");
    let cases = [
        ("--tier-max-size 1gb", "Set maxmemory"),
        ("--maxmemory 1gb --tier-max-size 100", "Raise tier-max-size"),
        ("--maxmemory 1gb --tier-max-size 1gb", "Create it or choose another path"),
    ];
    for (options, advice) in cases {
        for tool in ["", "check config"] {
            let (line, dir) = (format!("{tool} aikv.conf"), tempfile::tempdir().unwrap());
            fs::write(
                dir.path().join("aikv.conf"),
                format!("tier-dir /missing{}", options.replace("--", "\n")),
            )
            .unwrap();
            let output = Command::new(AIKV).args(words(&line)).current_dir(&dir).output().unwrap();
            assert!(
                !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(advice),
                "{output:?}"
            );
        }
        let reply = server.connect().line(&format!("CONFIG SET {}", options.replace("--", "")));
        reply.assert_error(advice);
        assert_eq!(server.connect().info("tier_max_size"), "0");
    }
}
