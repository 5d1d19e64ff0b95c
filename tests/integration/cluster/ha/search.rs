//! Search with `cluster-mode ha`, where index definitions are ordinary writes.

use super::{ServiceCluster, ok};
use crate::search_files::{assert_indexes, create_indexes};
use aikv_testkit::Reply;

#[test]
fn indexes_survive_failover() {
    let mut service = ServiceCluster::start(&[]);
    let leader = service.leader(&[0, 1, 2]);
    let mut client = service.connect(leader);
    create_indexes(&mut client);
    for line in ["SELECT 2", "MULTI", "FT.CREATE other SCHEMA n NUMERIC", "HSET a n 1"] {
        client.line(line);
    }
    assert_eq!(client.line("EXEC"), Reply::Array(vec![ok(), Reply::Int(1)]));
    service.cluster.nodes[leader].kill();
    let mut client = service.connect(service.leader(&[(leader + 1) % 3, (leader + 2) % 3]));
    assert_indexes(&mut client);
    client.line("SELECT 2");
    assert_eq!(client.line("FT.SEARCH other * LIMIT 0 0"), Reply::Array(vec![Reply::Int(1)]));
}
