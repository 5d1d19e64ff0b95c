//! Cluster tests with real server processes, set up as an operator would with CLUSTER MEET, ADDSLOTS and
//! REPLICATE. Primaries are killed under load, and every acknowledged write must survive. The Raft logic
//! itself is tested by the simulator in `aikv-cluster`, which can time faults more precisely.

mod commands;
mod dashboard;
mod directory;
mod duplicates;
mod failover;
pub mod format;
mod forming;
mod guide;
pub mod ha;
pub mod harness;
mod health;
mod import;
mod link_probe;
mod membership;
mod rebalance;
mod repair;
mod safeguards;
mod scan;
mod search;
mod seeds;
mod shutdown;
mod slots;
mod status;
mod storage;
mod timeseries;
mod users;
