//! Files that AiKv cannot load completely: those of newer servers, and edited ones.

use super::{Shell, backup_line, digest, run_all, send, start};
use std::fs;

/// Returns the RDB form of a module type's name and encoding version.
fn module_id(name: &str, version: u64) -> Vec<u8> {
    const LETTERS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let number = name.chars().fold(0, |number, letter| number << 6 | LETTERS.find(letter).unwrap() as u64);
    [&[0x81][..], &(number << 10 | version).to_be_bytes()].concat()
}

fn write_rdb(shell: &Shell, parts: &[&[u8]]) {
    let bytes = [&b"REDIS0012"[..], &parts.concat(), b"\xff", &[0; 8]].concat();
    fs::write(shell.dir.path().join("new.rdb"), bytes).unwrap();
}

#[test]
fn higher_encoding_of_a_module_type_is_called_newer() {
    let shell = Shell::new();
    for (name, newest) in [("CMSk-TYPE", 1), ("ReJSON-RL", 4), ("TSDB-TYPE", 9), ("vectorset", 0)] {
        for (version, reason) in [(newest, "Invalid value"), (newest + 1, "newer encoding")] {
            write_rdb(&shell, &[b"\xfe\x00\x07\x01k", &module_id(name, version), b"\x00"]);
            shell.fails("aikv restore new.rdb --data-dir data", reason);
        }
    }
}

#[test]
fn error_for_an_edited_aof_says_how_to_load_it() {
    let (shell, mut server) = (Shell::new(), start("--appendonly yes"));
    for line in ["SET old 1", "FLUSHALL", "SET new 1"] {
        send(&server, line);
    }
    server.shut_down(b"NOSAVE");
    let path = server.dir().join("appendonlydir/appendonly.aof.1.incr.aof");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("*1\r\n$8\r\nFLUSHALL\r\n", "")).unwrap();
    let restore = format!("aikv restore {} --data-dir data", server.dir().display());
    shell.fails(&restore, "--aof-checksum no");
    assert!(shell.run(&format!("{restore} --aof-checksum no")).contains("Restored 2 keys"));
}

#[test]
fn search_indexes_of_an_unknown_version_are_dropped_only_on_request() {
    let (shell, target) = (Shell::new(), start(""));
    write_rdb(
        &shell,
        &[b"\xf7", &module_id("ft_index0", 999), b"\x02\x01\x02\x01\x00\xfe\x00\x00\x01k\x01v"],
    );
    let import = format!("aikv import new.rdb --to 127.0.0.1:{}", target.port);
    for line in ["aikv restore new.rdb --data-dir data", &import] {
        shell.fails(line, "search indexes have a newer format");
        assert!(shell.run(&format!("{line} --accept-loss")).contains(" 1 key"));
    }
}

#[test]
fn data_of_an_unknown_module_is_dropped_only_on_request() {
    let (shell, target) = (Shell::new(), start(""));
    write_rdb(&shell, &[b"\xf7", &module_id("GearsType", 1), b"\x02\x01\x02\x01\x00\xfe\x00\x00\x01k\x01v"]);
    let import = format!("aikv import new.rdb --to 127.0.0.1:{}", target.port);
    for line in ["aikv restore new.rdb --data-dir data", &import] {
        shell.fails(line, "belongs to no key");
        assert!(shell.run(&format!("{line} --accept-loss")).contains(" 1 key"));
    }
}

#[test]
fn restore_and_import_do_not_count_expired_keys() {
    let (shell, target) = (Shell::new(), start(""));
    let expired = |number: u16| {
        [&b"\xfc"[..], &1_u64.to_le_bytes(), b"\x00\x02", &number.to_le_bytes(), b"\x01v"].concat()
    };
    let expired_field = [&b"\x18\x01h"[..], &1000_u64.to_le_bytes(), b"\x01\x01\x01f\x01v"].concat();
    let expired_keys = Vec::from_iter((0..5000).flat_map(expired));
    write_rdb(&shell, &[b"\xfe\x00\x00\x01k\x01v", &expired_field, &expired_keys]);
    let imported = shell.run(&format!("aikv import new.rdb --to 127.0.0.1:{}", target.port));
    assert!(imported.contains("Copied 1 key. Skipped 5001 expired keys."), "{imported}");
    assert!(shell.run("aikv restore new.rdb --data-dir data").contains("Restored 1 key "));
}

#[test]
fn restore_fails_at_a_command_that_it_cannot_apply() {
    let shell = Shell::new();
    for lines in ["SET k v,INCR k", "SET k v,MULTI,INCR k,EXEC"] {
        let mut aof = Vec::new();
        for line in lines.split(',') {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            aikv_db::resp::push_request(&mut aof, args.into_iter());
        }
        fs::write(shell.dir.path().join("log.aof"), aof).unwrap();
        shell.fails("aikv restore log.aof --data-dir data", "1 commands of the log cannot be applied");
        shell.run("aikv restore log.aof --data-dir data --accept-loss");
    }
}

#[test]
fn sketch_of_redis_8_12_loads_with_the_default_cell_size_and_an_error_names_its_key() {
    let shell = Shell::new();
    let write_sketch = |cell_bytes: u8| {
        let fields = [2, 1, 2, 1, 2, 7, 2, cell_bytes, 5, 4, 7, 0, 0, 0, 0];
        write_rdb(&shell, &[b"\xfe\x00\x07\x06visits", &module_id("CMSk-TYPE", 1), &fields]);
    };
    write_sketch(2);
    let serve = "aikv --port 0 --unixsocket socket --dbfilename new.rdb";
    shell.fails(&format!("{serve} --hide-user-data-from-log no"), "in the key \"visits\"");
    let hidden = shell.run(&format!("! {serve} 2>&1"));
    assert!(hidden.contains("CELL_SIZE") && !hidden.contains("visits"), "{hidden}");
    write_sketch(4);
    assert!(shell.run("aikv restore new.rdb --data-dir data").contains("Restored 1 key"));
}

#[test]
fn hnsw_index_of_redis_8_12_is_loaded() {
    let numbers = |list: &[u8]| Vec::from_iter(list.iter().flat_map(|number| [2, *number]));
    let text = |text: &str| [&[5, text.len() as u8 + 1], text.as_bytes(), &[0]].concat();
    let double = |number: f64| [&[4][..], &number.to_le_bytes()].concat();
    let index = [
        numbers(&[1, 1]),
        text("near"),
        numbers(&[0x13, 1]),
        text("v"),
        numbers(&[0, 16, 0, 0, 8, 2, 1, 9, 0, 2, 0, 0, 16, 50, 10]),
        double(0.01),
        // The compression type, the training threshold and the reranking flag.
        numbers(&[0, 0, 0]),
        text("HASH"),
        numbers(&[1]),
        text("doc:"),
        numbers(&[0; 4]),
        double(1.0),
        numbers(&[0; 4]),
    ];
    for version in [28, 29] {
        let (shell, target) = (Shell::new(), start(""));
        write_rdb(&shell, &[b"\xf7", &module_id("ft_index0", version), &index.concat(), b"\x00"]);
        shell.run(&format!("aikv import new.rdb --to 127.0.0.1:{}", target.port));
        assert_eq!(send(&target, "FT.DROPINDEX near").text(), "OK");
    }
}

#[test]
fn intact_dump_in_a_pipe_is_not_called_corrupt() {
    let shell = Shell::new();
    write_rdb(&shell, &[b"\xfe\x00\x00\x01k\x01v"]);
    for tool in ["inspect /dev/stdin", "restore /dev/stdin --dir data"] {
        shell.fails(&format!("cat new.rdb | aikv {tool}"), "is a pipe");
    }
}

#[test]
fn every_tool_reads_a_dump_with_the_mark_of_a_pipe_and_no_other_tail() {
    let (shell, target) = (Shell::new(), start(""));
    write_rdb(&shell, &[b"\xfe\x00\x00\x01k\x01v"]);
    let to = format!("--to 127.0.0.1:{}", target.port);
    let mark = "0123456789abcdef0123456789abcdef01234567";
    shell.run(&format!("(cat new.rdb; printf {mark}) > piped.rdb; gzip -k new.rdb piped.rdb"));
    for file in ["new.rdb.gz", "piped.rdb", "piped.rdb.gz"] {
        shell
            .run(&format!("aikv check rdb {file}; aikv inspect {file}; aikv restore {file} --dir of-{file}"));
        for tool in ["import", "restore --no-save --yes"] {
            send(&target, "FLUSHALL");
            shell.run(&format!("aikv {tool} {file} {to}"));
            assert_eq!(send(&target, "GET k"), aikv_testkit::Reply::Text("v".into()));
        }
    }
    for tail in [mark[1..].to_owned(), format!("{mark}0"), mark.replace('f', "g")] {
        shell.run(&format!("(cat new.rdb; printf {tail}) > other.rdb"));
        shell.fails(&format!("aikv import other.rdb --replace {to}"), "more data after the RDB");
        shell.fails("aikv restore other.rdb --dir other", "other.rdb");
    }
    shell.run("truncate -s -1 new.rdb.gz");
    assert!(!shell.command("aikv check rdb new.rdb.gz").output().unwrap().status.success());
}

#[test]
fn backup_is_restored_unchanged_unless_it_needs_a_load() {
    let (shell, source) = (Shell::new(), start(""));
    let keys = "SET a 1,HSET h f v,FT.CREATE idx SCHEMA f TAG,SELECT 3,SET a 2 EX 100000";
    run_all(&mut source.connect(), keys);
    // The second backup has the time of the first in an aux field.
    shell.run(&format!("{}; {}", backup_line(source.port, "first"), backup_line(source.port, "second")));
    let output =
        shell.run("aikv restore second --data-dir copy 2>&1; cmp copy/dump.rdb second/2*/shard-0.rdb");
    assert!(output.contains("Found 2 keys in database 0\nFound 1 key in database 3\n"), "{output}");
    let restored = shell.restore("second");
    assert_eq!(digest(&restored), digest(&source));
    send(&restored, "FT.INFO idx");

    shell.fails("aikv restore second --data-dir few --databases 2", "there are only 2 databases");
    let header =
        shell.run("aikv restore second --data-dir pinned --rdb-version 12; head -c 9 pinned/dump.rdb");
    assert!(header.ends_with("REDIS0012"), "{header}");
}
