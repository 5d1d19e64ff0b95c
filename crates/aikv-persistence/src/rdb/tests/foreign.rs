//! Tests for types, opcodes and versions that AiKv reads but does not write. The inputs are built by hand
//! from the format description.

use super::{KeyspaceVisitor, keyspace, sorted_keys};
use crate::rdb::format::{container, kind as types, module, opcode};
use crate::rdb::output::{Compression, RdbOutput};
use crate::rdb::read::{ChecksumMode, read};
use crate::rdb::*;
use aikv_collections::listpack;
use aikv_db::value::{
    EncodingLimits, Entry, ListpackValue, encoding, entry_type, hash, list, stream, string, zset,
};
use aikv_sys::util::checksum::crc64;

type Bytes = RdbOutput<Vec<u8>>;

fn limits() -> EncodingLimits {
    EncodingLimits::from_config(&aikv_config::Config::default())
}

/// Restores a payload of `rdb_type` whose contents are written by `body`.
fn restore(rdb_type: u8, body: impl FnOnce(&mut Bytes)) -> Result<Option<Entry>, RdbError> {
    let mut out = RdbOutput::new(Vec::new(), Compression::Off);
    out.byte(rdb_type);
    body(&mut out);
    // The footer, which `restore` does not check.
    out.bytes(&[0; 10]);
    dump::restore(&out.finish().unwrap().0, b"k", None, &limits())
}

fn restore_ok(rdb_type: u8, body: impl FnOnce(&mut Bytes)) -> Entry {
    restore(rdb_type, body).unwrap().unwrap()
}

fn restore_error(rdb_type: u8, body: impl FnOnce(&mut Bytes)) -> String {
    restore(rdb_type, body).unwrap_err().kind.to_string()
}

fn write_strings(out: &mut Bytes, strings: &[&str]) {
    out.length(strings.len() as u64);
    for text in strings {
        out.string(text.as_bytes());
    }
}

/// Returns a value's elements as strings. Each score or expire time follows its member or field.
fn elements(entry: &Entry) -> Vec<String> {
    let text = |value: ListpackValue<'_>| String::from_utf8(value.to_vec()).unwrap();
    let mut all = Vec::new();
    match entry_type(entry) {
        aikv_db::value::ValueType::List => {
            list::view(entry).visit_from(0, aikv_db::value::Direction::Forward, &mut |value| {
                all.push(text(value));
                true
            });
        }
        aikv_db::value::ValueType::Set => {
            all.extend(aikv_db::value::set::view(entry).iter().map(text));
            all.sort();
        }
        aikv_db::value::ValueType::Zset => {
            for (member, score) in zset::view(entry).iter() {
                all.extend([text(member), score.to_string()]);
            }
        }
        aikv_db::value::ValueType::Hash => {
            for item in hash::view_with_expired(entry).iter() {
                all.extend([text(item.field), text(item.value)]);
                all.extend(item.expiry.map(|at| at.to_string()));
            }
        }
        aikv_db::value::ValueType::String => all.push(string::as_int(entry).unwrap().to_string()),
        aikv_db::value::ValueType::Stream => all.push(stream::view(entry).len().to_string()),
        kind => unreachable!("legacy files contain no values of type {kind:?}"),
    }
    all
}

/// Builds a ziplist as Redis 2 wrote it. Every string must be shorter than 64 bytes.
fn ziplist(strings: &[&str]) -> Vec<u8> {
    let (mut body, mut before, mut last) = (Vec::new(), 0, 10);
    for text in strings {
        let start = body.len();
        body.push(before as u8);
        match text.parse::<i16>() {
            Ok(n) => {
                body.push(0xc0);
                body.extend_from_slice(&n.to_le_bytes());
            }
            Err(_) => {
                body.push(text.len() as u8);
                body.extend_from_slice(text.as_bytes());
            }
        }
        before = body.len() - start;
        last = 10 + start;
    }
    let total = body.len() as u32 + 11;
    let head =
        [&total.to_le_bytes()[..], &(last as u32).to_le_bytes(), &(strings.len() as u16).to_le_bytes()];
    [&head.concat()[..], &body, &[0xff]].concat()
}

#[test]
fn loads_unpacked_collection_types() {
    let list = restore_ok(types::LIST, |out| write_strings(out, &["b", "1", "a"]));
    assert_eq!((elements(&list), encoding(&list)), (vec!["b".into(), "1".into(), "a".into()], "listpack"));
    let set = restore_ok(types::SET, |out| write_strings(out, &["3", "1", "2"]));
    assert_eq!((elements(&set), encoding(&set)), (vec!["1".into(), "2".into(), "3".into()], "intset"));
    let hash = restore_ok(types::HASH, |out| {
        out.length(1);
        out.string(b"f");
        out.string(b"v");
    });
    assert_eq!((elements(&hash), encoding(&hash)), (vec!["f".to_string(), "v".into()], "listpack"));
    let scores = |out: &mut Bytes, last: &[u8]| {
        out.length(3);
        for (member, score) in [("a", &b"\x031.5"[..]), ("b", b"\xfe"), ("c", last)] {
            out.string(member.as_bytes());
            out.bytes(score);
        }
    };
    let zset = restore_ok(types::ZSET, |out| scores(out, b"\xff"));
    assert_eq!(elements(&zset), ["c", "-inf", "a", "1.5", "b", "inf"]);
    assert_eq!(restore_error(types::ZSET, |out| scores(out, b"\xfd")), "Zset with NAN score detected");
    assert_eq!(restore_error(types::ZSET, |out| scores(out, b"\x01x")), "Zset score is not a valid number");
    assert!(restore(types::LIST, |out| out.length(0)).unwrap().is_none());
    assert_eq!(
        restore_error(types::SET, |out| write_strings(out, &["a", "a"])),
        "Duplicate set members detected"
    );
}

#[test]
fn ziplists_and_zipmaps_become_listpacks() {
    let list = restore_ok(types::LIST_ZIPLIST, |out| out.string(&ziplist(&["a", "300", "b"])));
    assert_eq!((elements(&list), encoding(&list)), (vec!["a".into(), "300".into(), "b".into()], "listpack"));
    let zset = restore_ok(types::ZSET_ZIPLIST, |out| out.string(&ziplist(&["a", "1", "b", "2.5"])));
    assert_eq!((elements(&zset).join(" "), encoding(&zset)), ("a 1 b 2.5".into(), "listpack"));
    let hash = restore_ok(types::HASH_ZIPLIST, |out| out.string(&ziplist(&["f", "1", "g", "v"])));
    assert_eq!((elements(&hash).join(" "), encoding(&hash)), ("f 1 g v".into(), "listpack"));
    let map = restore_ok(types::HASH_ZIPMAP, |out| out.string(b"\x02\x01f\x01\x00v\x01g\x02\x0012\xff"));
    assert_eq!((elements(&map).join(" "), encoding(&map)), ("f v g 12".into(), "listpack"));
    let nodes = |out: &mut Bytes| {
        out.length(3);
        for node in &[&["a", "b"][..], &[], &["c"]] {
            out.string(&ziplist(node));
        }
    };
    assert_eq!(elements(&restore_ok(types::LIST_QUICKLIST, nodes)), ["a", "b", "c"]);
    for rdb_type in [types::LIST_ZIPLIST, types::ZSET_ZIPLIST, types::HASH_ZIPLIST, types::HASH_ZIPMAP] {
        let text = restore_error(rdb_type, |out| out.string(&ziplist(&["a", "b", "c"])[..15]));
        assert!(text.contains("integrity check failed"), "{text}");
    }
    assert!(restore_error(types::HASH_ZIPLIST, |out| out.string(&ziplist(&["a"]))).contains("integrity"));
}

#[test]
fn loads_quicklist_with_packed_and_plain_nodes() {
    let packed = listpack::from_values([ListpackValue::Str(b"a"), ListpackValue::Int(2)]);
    let list = restore_ok(types::LIST_QUICKLIST_2, |out| {
        out.length(3);
        out.length(container::PACKED);
        out.string(&packed);
        out.length(container::PLAIN);
        out.string(&[b'x'; 9000]);
        out.length(container::PACKED);
        out.string(&packed);
    });
    assert_eq!((list::view(&list).len(), encoding(&list)), (5, "quicklist"));
    let bad = |form, node: &[u8]| {
        restore_error(types::LIST_QUICKLIST_2, |out| {
            out.length(1);
            out.length(form);
            out.string(node);
        })
    };
    assert_eq!(bad(3, &packed), "Quicklist integrity check failed.");
    assert_eq!(bad(container::PACKED, &packed[1..]), "Listpack integrity check failed.");
    assert!(bad(container::PLAIN, b"").contains("integrity"));
}

#[test]
fn loads_all_four_hash_field_ttl_types() {
    let triples = listpack::from_values([
        ListpackValue::Str(b"f"),
        ListpackValue::Str(b"v"),
        ListpackValue::Int(2_000_000_000_000),
        ListpackValue::Str(b"g"),
        ListpackValue::Str(b"w"),
        ListpackValue::Int(0),
    ]);
    let expected = ["f", "v", "2000000000000", "g", "w"];
    let old = restore_ok(types::HASH_LISTPACK_EX_PRE_GA, |out| out.string(&triples));
    let new = restore_ok(types::HASH_LISTPACK_EX, |out| {
        out.fixed64(2_000_000_000_000);
        out.string(&triples);
    });
    let fields = |out: &mut Bytes, ttls: [u64; 2]| {
        out.length(2);
        for (ttl, field, value) in [(ttls[0], "f", "v"), (ttls[1], "g", "w")] {
            out.length(ttl);
            out.string(field.as_bytes());
            out.string(value.as_bytes());
        }
    };
    let old_table = restore_ok(types::HASH_METADATA_PRE_GA, |out| fields(out, [2_000_000_000_000, 0]));
    let new_table = restore_ok(types::HASH_METADATA, |out| {
        out.fixed64(2_000_000_000_000);
        fields(out, [1, 0]);
    });
    for entry in [old, new, old_table, new_table] {
        assert_eq!((elements(&entry), encoding(&entry)), (expected.map(String::from).to_vec(), "listpackex"));
    }
    let too_late = restore_error(types::HASH_METADATA_PRE_GA, |out| fields(out, [1 << 48, 0]));
    assert_eq!(too_late, "Hash field or set member has an invalid expire time");
    let text = restore_error(types::HASH_METADATA, |out| out.fixed64(u64::MAX));
    assert_eq!(text, "Hash or set has an invalid minimum expire time");
}

#[test]
fn loads_stream_v1() {
    let limits = stream::StreamLimits { node_max_bytes: 0, node_max_entries: 2 };
    let mut source = stream::Stream::default();
    for seq in 1..6 {
        let pairs = [(&b"f"[..], &b"v"[..])];
        source.append(&limits, stream::StreamId { ms: 7, seq }, pairs.into_iter());
    }
    let entry = restore_ok(types::STREAM_LISTPACKS, |out| {
        out.length(source.nodes_len() as u64);
        for (master, node) in source.nodes() {
            out.string(&[master.ms.to_be_bytes(), master.seq.to_be_bytes()].concat());
            out.string(node);
        }
        for n in &[5, 7, 5] {
            out.length(*n);
        }
        // One group that has read three entries, with one consumer and one pending entry.
        out.length(1);
        out.string(b"group");
        for n in &[7, 3] {
            out.length(*n);
        }
        let pending = [7u64.to_be_bytes(), 3u64.to_be_bytes()].concat();
        out.length(1);
        out.bytes(&pending);
        out.fixed64(1000);
        out.length(2);
        out.length(1);
        out.string(b"Alice");
        out.fixed64(900);
        out.length(1);
        out.bytes(&pending);
    });
    let stream = stream::view(&entry);
    let meta = stream.meta();
    assert_eq!((meta.len, meta.entries_added, meta.first_id.seq, meta.last_id.seq), (5, 5, 1, 5));
    let group = stream.group(b"group").unwrap();
    let alice = group.consumers().next().unwrap();
    assert_eq!((alice.seen_ms, alice.active_ms, alice.pending_len()), (900, Some(900), 1));
    assert_eq!((group.pending_len(), group.entries_read), (1, meta.entries_up_to(group.last_id)));
}

/// Builds an RDB file with `body` between the header and the EOF opcode. A three-digit version selects
/// Valkey.
fn file(version: &str, body: impl FnOnce(&mut Bytes)) -> Vec<u8> {
    let mut out = RdbOutput::new(Vec::new(), Compression::Off);
    out.bytes(if version.len() == 4 { b"REDIS" } else { b"VALKEY" });
    out.bytes(version.as_bytes());
    body(&mut out);
    out.byte(opcode::EOF);
    let mut file = out.finish().unwrap().0;
    if version > "0004" {
        let sum = crc64(&file);
        file.extend_from_slice(&sum.to_le_bytes());
    }
    file
}

fn load(file: &[u8]) -> Result<Vec<(String, Option<i64>)>, String> {
    let mut ks = keyspace();
    let read = read(file, limits(), ChecksumMode::Verify, &mut KeyspaceVisitor::new(&mut ks));
    read.map_err(|error| error.to_string())?;
    Ok(sorted_keys(&ks, |_, e| (String::from_utf8_lossy(e.key()).into(), e.expiry())))
}

fn key(out: &mut Bytes, name: &str) {
    out.byte(types::STRING);
    out.string(name.as_bytes());
    out.string(b"v");
}

#[test]
fn loads_opcodes_of_all_versions() {
    let all = file("0012", |out| {
        out.byte(opcode::SELECT);
        out.length(1);
        out.byte(opcode::RESIZE_DB);
        out.length(9);
        out.length(0);
        out.byte(opcode::SLOT_INFO);
        for n in &[1, 2, 3] {
            out.length(*n);
        }
        out.byte(opcode::MODULE_AUX);
        out.length(1 << 20);
        for n in &[module::UNSIGNED, 2, module::SIGNED, 5, module::STRING] {
            out.length(*n);
        }
        out.string(b"something");
        out.length(module::DOUBLE);
        out.fixed64(0);
        out.length(module::FLOAT);
        out.bytes(&[0; 4]);
        out.length(module::END);
        out.byte(opcode::EXPIRE_SECONDS);
        out.bytes(&2_000_000_000i32.to_le_bytes());
        key(out, "a");
        out.byte(opcode::EXPIRE_MS);
        out.fixed64(2_000_000_000_123);
        out.byte(opcode::FREQUENCY);
        out.byte(9);
        key(out, "b");
        out.byte(opcode::IDLE);
        out.length(100);
        key(out, "c");
        out.byte(types::LIST);
        out.string(b"empty");
        out.length(0);
    });
    let expected = [("a", Some(2_000_000_000_000)), ("b", Some(2_000_000_000_123)), ("c", None)];
    assert_eq!(load(&all).unwrap(), expected.map(|(name, at)| (name.to_string(), at)));
    for version in ["0001", "0004", "0005", "0011", "0013", "0099"] {
        assert_eq!(load(&file(version, |out| key(out, "k"))).unwrap(), [("k".to_string(), None)]);
    }
}

/// Writes a hash with field TTLs in Valkey's layout.
fn valkey_hash(out: &mut Bytes, expire_times: [i64; 2]) {
    out.length(2);
    for (at, field, value) in [(expire_times[0], "f", "v"), (expire_times[1], "g", "w")] {
        out.string(field.as_bytes());
        out.string(value.as_bytes());
        out.fixed64(at as u64);
    }
}

#[test]
fn loads_valkey_files_and_payloads() {
    let all = file("080", |out| {
        out.byte(opcode::AUX);
        out.string(b"valkey-ver");
        out.string(b"9.0.0");
        out.byte(opcode::SLOT_INFO);
        for n in &[7, 1, 0] {
            out.length(*n);
        }
        key(out, "a");
        out.byte(types::VALKEY_HASH_2);
        out.string(b"hash");
        valkey_hash(out, [2_000_000_000_000, -1]);
    });
    assert_eq!(load(&all).unwrap(), [("a".to_string(), None), ("hash".to_string(), None)]);
    assert_eq!(load(&file("099", |out| key(out, "k"))).unwrap(), [("k".to_string(), None)]);
    let payload = |version: u16, expire_times| {
        let mut out = RdbOutput::new(Vec::new(), Compression::Off);
        out.byte(types::VALKEY_HASH_2);
        valkey_hash(&mut out, expire_times);
        out.bytes(&version.to_le_bytes());
        let mut payload = out.finish().unwrap().0;
        payload.extend_from_slice(&crc64(&payload).to_le_bytes());
        payload
    };
    let hash = payload(80, [2_000_000_000_000, -1]);
    assert!(dump::verify(&hash, dump::PayloadChecksum::Verify));
    let entry = dump::restore(&hash, b"k", None, &limits()).unwrap().unwrap();
    assert_eq!(elements(&entry), ["f", "v", "2000000000000", "g", "w"]);
    let newer = payload(82, [2_000_000_000_000, -1]);
    assert!(dump::verify(&newer, dump::PayloadChecksum::Verify) && dump::unsupported_type(&newer).is_none());
    assert!(dump::restore(&newer, b"k", None, &limits()).is_ok());
    // Version 12 selects Redis' format, in which type number 22 (`VALKEY_HASH_2`) means a different type.
    assert!(dump::restore(&payload(12, [1, 1]), b"k", None, &limits()).is_err());
    let distant = dump::restore(&payload(80, [1 << 48, -1]), b"k", None, &limits()).unwrap().unwrap();
    assert_eq!(elements(&distant), ["f", "v", "281474976710655", "g", "w"]);
    for wrong in [0, -2, i64::MIN] {
        let error = dump::restore(&payload(80, [wrong, -1]), b"k", None, &limits()).unwrap_err();
        assert_eq!(error.kind.to_string(), "Hash field or set member has an invalid expire time");
    }
}

#[test]
fn signature_distinguishes_rdb_from_aof() {
    for head in [&b"REDIS0"[..], b"VALKEY", b"REDIS", b"VALKEY080"] {
        assert!(format::has_rdb_signature(head));
    }
    for head in [&b"*2\r\n$6"[..], b"", b"REDI", b"VALKE", b"#TS:1"] {
        assert!(!format::has_rdb_signature(head));
    }
}

#[test]
fn unsupported_valkey_data_is_rejected_with_reason() {
    let error = |version, body: &dyn Fn(&mut Bytes)| load(&file(version, body)).unwrap_err();
    assert_eq!(error("011", &|_| ()), "Unknown RDB format version 011 of Valkey at offset 9");
    assert_eq!(error("08x", &|_| ()), "Unknown RDB format version 08x of Valkey at offset 9");
    // Redis' types for field TTLs, and a type that no server has.
    for number in [23, 24, 25, 60] {
        let unknown = error("080", &|out| {
            out.byte(number);
            out.string(b"key");
        });
        assert_eq!(unknown, format!("Unknown RDB encoding type {number} at offset 14 in the key \"key\""));
    }
    assert!(error("081", &|out| out.byte(242)).contains("run SAVE"));
    let import = error("080", &|out| out.byte(opcode::VALKEY_SLOT_IMPORT));
    assert!(import.contains("after the import completes"), "{import}");
}

#[test]
fn unloadable_data_is_rejected_with_reason() {
    let error = |version, body: &dyn Fn(&mut Bytes)| load(&file(version, body)).unwrap_err();
    assert_eq!(error("0000", &|_| ()), "Unknown RDB format version 0000 at offset 9");
    assert_eq!(error("00x1", &|_| ()), "Unknown RDB format version 00x1 at offset 9");
    assert_eq!(load(b"NOSUCH").unwrap_err(), "Unexpected end of the data at offset 0");
    assert_eq!(load(b"NOSUCHFILE").unwrap_err(), "Wrong signature trying to load DB from file at offset 9");
    let unknown = error("0009", &|out| {
        out.byte(200);
        out.string(b"key");
    });
    assert_eq!(unknown, "Unknown RDB encoding type 200 at offset 14 in the key \"key\"");
    let select = |out: &mut Bytes| {
        out.byte(opcode::SELECT);
        out.length(99);
    };
    assert!(error("0009", &select).contains("too many databases"));
    let twice = |out: &mut Bytes| {
        key(out, "k");
        key(out, "k");
    };
    assert!(error("0009", &twice).contains("duplicate"));
    let module_value = |out: &mut Bytes| {
        out.byte(types::MODULE_2);
        out.string(b"k");
        out.length(0);
        out.length(module::END);
    };
    assert!(error("0009", &module_value).contains("module AAAAAAAAA"));
    assert!(error("0009", &|out| out.byte(opcode::FUNCTION_PRE_GA)).contains("release candidates"));
}

fn write_listpack(out: &mut Bytes, strings: &[&str]) {
    out.string(&listpack::from_values(strings.iter().map(|text| ListpackValue::new(text.as_bytes()))));
}

#[test]
fn template_payloads_load_and_replicate_as_ordinary_hashes() {
    let restore = |body: &dyn Fn(&mut Bytes)| {
        let mut out = RdbOutput::new(Vec::new(), Compression::Off);
        body(&mut out);
        out.bytes(&[15, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        let payload = out.finish().unwrap().0;
        let entry = dump::restore(&payload, b"k", None, &limits()).unwrap().unwrap();
        assert_eq!(elements(&entry), ["z", "42", "name", "ann"]);
        assert_eq!(dump::portable(&payload, &entry, Compression::Off).unwrap()[0], types::HASH_LISTPACK);
    };
    restore(&|out| {
        out.bytes(&[types::TEMPLATE_LISTPACK, 0]);
        write_listpack(out, &["z", "name"]);
        write_listpack(out, &["5", "42", "ann"]);
    });
    restore(&|out| {
        out.bytes(&[types::TEMPLATE_STRINGS, 1]);
        write_strings(out, &["z", "name"]);
        out.string(b"42");
        out.string(b"ann");
    });
}

#[test]
fn template_hashes_of_a_file_must_match_their_template() {
    let with = |names: &[&str], packed: &[&str]| {
        file("0015", |out| {
            out.bytes(&[opcode::HASH_TEMPLATE, 5]);
            write_strings(out, names);
            out.bytes(&[types::TEMPLATE_LISTPACK_BY_ID, 1, b'a']);
            write_listpack(out, packed);
            out.bytes(&[types::TEMPLATE_STRINGS_BY_ID, 1, b'b', 5, 1, b'x', 1, b'y']);
        })
    };
    let good = with(&["f", "g"], &["5", "v", "w"]);
    assert_eq!(load(&good).unwrap().len(), 2);
    assert_eq!(skim::skim(&mut &good[..], &mut |_| {}).unwrap().keys, 2);
    for (bad, reason) in [
        (with(&["f", "f"], &["5", "v", "w"]), "repeated"),
        (with(&["f", "g"], &["6", "v", "w"]), "Unknown hash template ID"),
        (with(&["f", "g"], &["5", "v"]), "number of values"),
    ] {
        assert!(load(&bad).unwrap_err().contains(reason), "{reason}");
    }
}

#[test]
fn suggestions_with_document_counts_load_and_replicate_in_the_older_encoding() {
    let payload = |version| {
        let mut out = RdbOutput::new(Vec::new(), Compression::Off);
        out.byte(types::MODULE_2);
        out.length(module_value::module_id("trietype0", version));
        out.bytes(b"\x02\x01\x05\x04tea\0\x04");
        out.fixed64(2_f64.to_bits());
        out.bytes(b"\x05\x02p\0");
        out.bytes(if version == 2 { b"\x02\0\0" } else { b"\0" });
        out.bytes(&[10, 0]);
        let (body, checksum) = out.finish().unwrap();
        [&body[..], &checksum.value().to_le_bytes()].concat()
    };
    let entry = dump::restore(&payload(2), b"k", None, &limits()).unwrap().unwrap();
    assert_eq!(dump::portable(&payload(2), &entry, Compression::Off), Some(payload(1)));
}
