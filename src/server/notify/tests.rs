//! Tests of push delivery.

use crate::testing::TestServer;
use aikv_config::Config;
use aikv_db::client_id::ClientIndex;

fn server_with(clients: usize) -> (TestServer, Vec<ClientIndex>) {
    let mut server = TestServer::new(Config { maxclients: clients as u32, ..Config::default() });
    let indexes = (0..clients).map(|_| server.connect()).collect();
    (server, indexes)
}

#[test]
fn message_to_many_subscribers_is_stored_once() {
    const SUBSCRIBERS: usize = 10_000;
    let (mut server, mut indexes) = server_with(SUBSCRIBERS + 1);
    let publisher = indexes.pop().unwrap();
    for index in &indexes {
        server.request(*index, "SUBSCRIBE news");
    }
    // One large message, then many that are small enough to be copied into a buffer.
    for (len, times) in [(1_000_000, 1), (1000, 50)] {
        let text = "m".repeat(len);
        for _ in 0..times {
            let request = format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n${len}\r\n{text}");
            server.send(publisher, &request);
        }
        assert_eq!(server.output(publisher), format!(":{SUBSCRIBERS}\r\n").repeat(times));
        let framed = len + format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${len}\r\n\r\n").len();
        let mut first_addresses = None;
        for index in &indexes {
            let reply = &mut server.clients.get_mut(*index).unwrap().reply;
            assert_eq!(reply.pending_bytes(), framed * times);
            // Nothing is copied: all subscribers refer to the same memory.
            assert_eq!(reply.shared_bytes(), framed * times);
            assert!(reply.buffer_capacity() < 1024, "{}", reply.buffer_capacity());
            let mut slices = Vec::new();
            reply.slices(100, usize::MAX, &mut slices);
            let addresses: Vec<usize> = slices.iter().map(|slice| slice.as_ptr() as usize).collect();
            assert_eq!(addresses.len(), times);
            assert_eq!(*first_addresses.get_or_insert(addresses.clone()), addresses);
            drop(slices);
            reply.clear();
        }
    }
}

#[test]
fn field_expiry_invalidates_noloop_client() {
    let (mut server, indexes) = server_with(1);
    server.send(indexes[0], "HELLO 3\r\nHSET h f 1 g 2\r\nHPEXPIRE h 10 FIELDS 1 f");
    server.request(indexes[0], "CLIENT TRACKING ON NOLOOP\r\nHGETALL h");
    server.advance_ms(20);
    assert!(server.request(indexes[0], "HGET h f").contains("invalidate"), "the cached hash is stale");
}

#[test]
fn events_and_messages_in_one_unit_keep_their_order() {
    let (mut server, indexes) = server_with(2);
    server.send(indexes[0], "CONFIG SET notify-keyspace-events KEA");
    server.send(indexes[1], "SUBSCRIBE news __keyevent@0__:set __keyevent@0__:del");
    let received = |server: &mut TestServer, request: &str| {
        server.clients.get_mut(indexes[1]).unwrap().reply.clear();
        server.send(indexes[0], request);
        let pushed = server.output(indexes[1]);
        let lines: Vec<&str> = pushed.lines().collect();
        lines.chunks(7).map(|message| message[6]).collect::<Vec<_>>().join(" ")
    };
    let unit = "MULTI\r\nSET a 1\r\nPUBLISH news one\r\nDEL a\r\nSET b 1\r\nPUBLISH news two\r\nEXEC";
    assert_eq!(received(&mut server, unit), "a one a b two");
    let script = "redis.call('set','c',1) redis.call('publish','news','x') redis.call('del','c')";
    assert_eq!(received(&mut server, &format!("EVAL \"{script}\" 0")), "c x c");
    assert_eq!(received(&mut server, "SET d 1\r\nPUBLISH news y\r\nSET e 1"), "d y e");
}
