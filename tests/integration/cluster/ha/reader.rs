//! The reader port of real nodes. The cluster simulation tests its guarantee under faults.

use super::{ServiceCluster, ok};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess, wait_until};

#[track_caller]
fn assert_contains(client: &mut Client, request: &str, part: &str) {
    let reply = client.line(request).text();
    assert!(reply.contains(part), "{request}: {reply}");
}

fn check_role(reader: &mut Client, service_port: u16) {
    let role = reader.line("ROLE").text();
    assert!(role.contains("slave") && role.contains(&service_port.to_string()), "{role}");
    let fields = ["role", "master_link_status", "connected_slaves", "redis_mode", "master_port"];
    let expected = ["slave", "up", "0", "standalone", &service_port.to_string()];
    assert_eq!(fields.map(|field| reader.info(field)), expected);
    assert_contains(reader, "HELLO", "replica");
}

fn check_refusals(reader: &mut Client) {
    for (request, part) in [
        ("SET key 1", "READONLY"),
        ("BLPOP list 0", "READONLY"),
        ("EVAL redis.call('del','key') 0", "READONLY"),
        ("MULTI", "OK"),
        ("DEL key", "READONLY"),
        ("EXEC", "EXECABORT"),
        ("PUBLISH news 1", "Connect to the service port"),
        ("CONFIG SET timeout 1", "Connect to the service port"),
        ("SHUTDOWN", "Connect to the node port"),
        ("CLUSTER SLOTS", "cluster support disabled"),
        ("EVAL while(1)do(type)(1)end 0", "busy-reply-threshold"),
    ] {
        assert_contains(reader, request, part);
    }
    // Once the first script has used up the time, even a trivial one fails.
    for request in ["MULTI", "EVAL while(1)do(type)(1)end 0", "EVAL return(1) 0"] {
        reader.line(request);
    }
    assert_eq!(reader.line("EXEC").text().matches("busy-reply-threshold").count(), 2);
}

fn check_reads(reader: &mut Client, listener: &mut Client, writer: &mut Client) {
    let sha = reader.line("SCRIPT LOAD return(redis.call('get','key'))").text();
    for request in ["GET key", &format!("EVALSHA {sha} 0")].repeat(20) {
        let Reply::Int(count) = writer.line("INCR key") else { panic!("INCR has failed") };
        assert_eq!(reader.line(request).text(), count.to_string());
    }
    assert_contains(reader, "FT.SEARCH index hello", "doc:1");
    let Reply::Int(id) = listener.line("CLIENT ID") else { panic!("no ID") };
    listener.line("SUBSCRIBE __redis__:invalidate");
    assert_eq!(reader.line(&format!("CLIENT TRACKING on REDIRECT {id}")), ok());
    reader.line("GET key");
    writer.line("INCR key");
    assert!(listener.read().expect("an invalidation").text().contains("key"));
    listener.line("SUBSCRIBE news");
    writer.line("PUBLISH news hello");
    assert!(listener.read().expect("a message").text().contains("hello"));
}

#[test]
fn every_node_acts_as_a_replica_with_current_data_and_drains_when_it_stops() {
    let ports = [(); 3].map(|()| free_port());
    let service = ServiceCluster::start_with(|index| {
        let line =
            format!("--reader-port {} --busy-reply-threshold 200 --io-threads {}", ports[index], index + 1);
        line.split(' ').map(str::to_owned).collect()
    });
    let connect = |index: usize| {
        wait_until("the reader port", || ServerProcess::try_connect(ports[index]).is_some());
        ServerProcess::try_connect(ports[index]).expect("the port stays open")
    };
    let (leader, mut writer) = (service.leader(&[0, 1, 2]), service.connect(0));
    writer.line("FT.CREATE index PREFIX 1 doc: SCHEMA title TEXT");
    writer.line("HSET doc:1 title hello");
    for index in 0..3 {
        let mut reader = connect(index);
        check_refusals(&mut reader);
        check_reads(&mut reader, &mut connect(index), &mut writer);
        check_role(&mut reader, service.service_ports[leader]);
    }
    assert_contains(&mut writer, "CONFIG SET cluster-write-acks local", "a reader port requires");

    // The drain closes the listener and the quiet connection, but lets the transaction finish.
    let follower = (leader + 1) % 3;
    let (mut quiet, mut busy) = (connect(follower), connect(follower));
    assert_eq!([quiet.line("SELECT 0"), busy.line("MULTI")], [ok(), ok()]);
    let mut operator = service.cluster.nodes[follower].connect();
    operator.send_raw(b"SHUTDOWN FAILOVER\r\n");
    assert_eq!(quiet.read_until_closed(), "");
    assert!(ServerProcess::try_connect(ports[follower]).is_none());
    assert_contains(&mut busy, "HGET doc:1 title", "QUEUED");
    assert_contains(&mut busy, "EXEC", "hello");
}

#[test]
fn reads_on_a_follower_keep_only_their_temporary_index_alive() {
    let ports = [(); 3].map(|()| free_port());
    let service = ServiceCluster::start_with(|index| vec!["--reader-port".into(), ports[index].to_string()]);
    let (leader, mut writer) = (service.leader(&[0, 1, 2]), service.connect(0));
    let port = ports[(leader + 1) % 3];
    wait_until("the reader port", || ServerProcess::try_connect(port).is_some());
    let mut reader = ServerProcess::try_connect(port).expect("the port stays open");
    // Without the reads, the first index would expire before the second.
    for name in ["read", "idle"] {
        assert_eq!(
            writer.line(&format!("FT.CREATE {name} PREFIX 1 {name}: TEMPORARY 3 SCHEMA t TEXT")),
            ok()
        );
        writer.line(&format!("HSET {name}:1 t hello"));
    }
    wait_until("the expiry of the idle index", || {
        assert_contains(&mut reader, "FT.SEARCH read hello", "read:1");
        writer.line("EXISTS idle:1") == Reply::Int(0)
    });
    assert_eq!(writer.line("EXISTS read:1"), Reply::Int(1));
    wait_until("the expiry after the last read", || writer.line("EXISTS read:1") == Reply::Int(0));
}

#[test]
fn burst_of_messages_evicts_no_key_and_a_busy_follower_drops_the_excess() {
    let options = "--maxmemory 16mb --maxmemory-policy allkeys-lru --enable-debug-command yes --cluster-stuck-timeout 0";
    let service = ServiceCluster::start_with(|_| options.split(' ').map(str::to_owned).collect());
    let leader = service.leader(&[0, 1, 2]);
    let [mut writer, mut follower] =
        [leader, (leader + 1) % 3].map(|index| service.cluster.nodes[index].connect());
    let eval = |client: &mut Client, script: &str| client.call(&[b"EVAL", script.as_bytes(), b"0"]);
    eval(&mut writer, "for i = 1, 2000 do redis.call('set', i, string.rep('x', 4000)) end");
    eval(&mut writer, "for i = 1, 50000 do redis.call('publish', 'user:' .. i, 'changed') end");
    assert_eq!(writer.line("SET key value"), ok());

    wait_until("a dropped message", || {
        follower.send_raw(b"DEBUG SLEEP 1\r\n");
        eval(&mut writer, "for i = 1, 50 do redis.call('publish', 'c', string.rep('x', 1000000)) end");
        follower.read();
        !follower.line("CLUSTER INFO").text().contains("buffer_limit_exceeded:0")
    });
    assert!(service.cluster.nodes[(leader + 1) % 3].log().contains("Dropping published messages"));
    assert_eq!([writer.line("DBSIZE"), follower.line("DBSIZE")], [Reply::Int(2001), Reply::Int(2001)]);
}
