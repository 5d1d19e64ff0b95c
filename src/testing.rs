//! The internals that the integration tests and benchmarks use, under their usual module paths.
//!
//! This is not a stable API. Everything else is private to the crate, so that the compiler reports dead code.

pub mod server {
    pub use crate::server::{Server, command_table};

    pub mod cluster {
        pub use crate::server::cluster::NodeBootstrap;
        pub use crate::server::cluster::meet::MeetId;
    }

    pub mod environment {
        pub use crate::server::environment::{MeetExchange, NetOp};
    }

    pub mod exec {

        pub mod request {
            pub use crate::server::exec::request::BatchResult;
        }
    }

    pub mod migrate_conn {
        pub use crate::server::migrate_conn::MigrateTransport;
    }
}
