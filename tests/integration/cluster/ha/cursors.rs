//! State that belongs to one process must not be taken for that of the next leader.

use super::*;
use std::collections::BTreeSet;

const ELEMENTS: usize = 3000;

struct Scan {
    command: &'static str,
    cursor: String,
    seen: BTreeSet<String>,
}

impl Scan {
    /// Returns true at the end of the scan.
    fn advance(&mut self, client: &mut Client) -> bool {
        let reply = client.line(&format!("{} {} MATCH e* COUNT 50", self.command, self.cursor));
        let Reply::Array(parts) = reply else { panic!("{reply:?}") };
        let [cursor, Reply::Array(elements)] = &parts[..] else { panic!("{parts:?}") };
        self.seen.extend(elements.iter().map(|e| e.text().to_owned()).filter(|name| name.starts_with('e')));
        self.cursor = cursor.text().to_owned();
        assert!(self.cursor.parse::<i32>().is_ok(), "a 32-bit integer must hold the cursor");
        self.cursor == "0"
    }
}

#[test]
fn cursors_and_client_ids_of_the_previous_leader_do_no_harm() {
    let mut service = ServiceCluster::start(&[]);
    let old = service.leader(&[0, 1, 2]);
    let client = &mut service.connect(old);
    let fill = "for i = 1, ARGV[1] do local e = 'e' .. i redis.call('SET', e, 1) \
        redis.call('SADD', 'set', e) redis.call('HSET', 'hash', e, 1) redis.call('ZADD', 'zset', 1, e) end";
    assert_eq!(client.call(&[b"EVAL", fill.as_bytes(), b"0", ELEMENTS.to_string().as_bytes()]), Reply::Nil);
    let mut scans = ["SCAN", "SSCAN set", "HSCAN hash", "ZSCAN zset"].map(|command| Scan {
        command,
        cursor: "0".to_owned(),
        seen: BTreeSet::new(),
    });
    for scan in &mut scans {
        while scan.seen.len() < ELEMENTS / 2 {
            assert!(!scan.advance(client));
        }
    }
    let Reply::Int(old_id) = client.line("CLIENT ID") else { panic!("an ID is an integer") };

    service.cluster.nodes[old].kill();
    let client = &mut service.connect(service.leader(&[(old + 1) % 3, (old + 2) % 3]));
    for scan in &mut scans {
        while !scan.advance(client) {}
        assert_eq!(scan.seen.len(), ELEMENTS, "{}", scan.command);
    }
    assert!(matches!(client.line("CLIENT ID"), Reply::Int(id) if id.abs_diff(old_id) > 1_000_000));
}

#[test]
fn scan_of_a_key_that_is_replaced_before_each_call_ends_with_all_elements() {
    let server = crate::start("");
    let client = &mut server.connect();
    client.line(&(0..ELEMENTS).fold("SADD source".to_owned(), |line, number| format!("{line} e{number}")));
    let mut scan = Scan { command: "SSCAN copy", cursor: "0".to_owned(), seen: BTreeSet::new() };
    assert!((0..ELEMENTS / 10).any(|_| {
        client.line("SUNIONSTORE copy source");
        scan.advance(client)
    }));
    assert_eq!(scan.seen.len(), ELEMENTS);
}
