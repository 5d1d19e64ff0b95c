//! A standalone server that replicates with `PSYNC`, as if from a load balancer that picks any node.

use super::{ConnOwner, SimEvent, World, read_list};
use aikv::testing::server::environment::NetOp;
use aikv::testing::server::exec::request::BatchResult;
use aikv::testing::{TestServer, config_with};
use aikv_clients::client::CloseMode;
use aikv_db::client_id::ClientIndex;

const TICK_MS: u64 = 10;
/// The replica's clock runs this many times too fast, so that it often reconnects during the faults.
const CLOCK_RATE: u64 = 10;

pub struct SimReplica {
    server: TestServer,
    link: Option<PrimaryLink>,
    /// The node of the next connection. `None` picks a random one.
    pub target: Option<usize>,
}

#[derive(Clone, Copy)]
struct PrimaryLink {
    client: ClientIndex,
    conn_id: u64,
}

impl World {
    pub fn attach_replica(&mut self, target: Option<usize>) {
        let options = [("save", ""), ("repl-diskless-load", "swapdb"), ("repl-timeout", "200")];
        let mut server = TestServer::new(config_with(&options));
        let client = server.connect();
        server.run(client, "REPLICAOF balancer 6379");
        self.replica = Some(Box::new(SimReplica { server, link: None, target }));
        self.schedule(0, SimEvent::ReplicaTick);
    }

    /// Returns `None` if no replica is attached.
    pub fn list_on_replica(&self, key: &str) -> Option<Vec<u32>> {
        Some(read_list(&self.replica.as_ref()?.server, self.db_of(key), key))
    }

    pub(super) fn run_replica(&mut self) {
        let mut replica = self.replica.take().expect("a replica is attached");
        let SimReplica { server, link, target } = &mut *replica;
        server.advance_ms(TICK_MS * CLOCK_RATE);
        server.begin_iteration();
        for op in server.env.take_net_requests() {
            if let NetOp::Connect(client, _) = op {
                let to = target.unwrap_or_else(|| self.rng.below(self.nodes.len() as u64) as usize);
                *link = Some(PrimaryLink { client, conn_id: self.connect(to, ConnOwner::Operator) });
                server.on_primary_connected(client);
            }
        }
        *link = link.filter(|link| self.exchange_with_primary(server, *link));
        server.run_cron();
        server.before_sleep();
        self.replica = Some(replica);
        self.schedule(TICK_MS * 1000, SimEvent::ReplicaTick);
    }

    /// Returns false if either side has closed the link.
    fn exchange_with_primary(&mut self, server: &mut TestServer, link: PrimaryLink) -> bool {
        let connection = self.connections.get_mut(&link.conn_id).expect("only the replica removes it");
        let input = std::mem::take(&mut connection.input);
        self.stats.full_resyncs += u64::from(input.trim_ascii_start().starts_with(b"+FULLRESYNC"));
        self.stats.partial_resyncs += u64::from(input.starts_with(b"+CONTINUE"));
        server.feed(link.client, &input);
        while server.process_input(link.client) == BatchResult::More {}
        if connection.ended {
            server.close_client(link.client, CloseMode::Now);
        }
        if server.clients.take_closing().contains(&link.client) {
            server.on_connection_closed(link.client);
            self.close_connection(link.conn_id);
            return false;
        }
        let output = server.output(link.client);
        if !output.is_empty() {
            self.send_request(link.conn_id, output.into_bytes());
        }
        true
    }
}
