//! The internals that the integration tests and benchmarks use, under their usual module paths.
//!
//! This is not a stable API. Everything else is private to the crate, so that the compiler reports dead code.

pub mod client {
    pub use crate::client::{CloseMode, ConnInfo};
}

pub mod client_id {
    pub use crate::client_id::ClientIndex;
}

pub mod command {

    pub mod docs {
        pub use crate::command::docs::commands_markdown;
    }

    pub mod key_specs {
        pub use crate::command::key_specs::legacy_range;
    }

    pub mod spec {
        pub use crate::command::spec::{
            ACL_NAMES, BeginSearch, FLAG_NAMES, FindKeys, Flags, KeySpec, Spec, access,
        };
    }

    pub mod table {
        pub use crate::command::table::CommandTable;
    }

    pub mod usage {
        pub use crate::command::usage::{ArgKind, UsageArg, arguments, parse};
    }
}

pub mod config {
    pub use crate::config::{ClusterMode, CommandLine, Config, Engine, TlsAuthClients, TlsAuthClientsUser};

    pub mod completion {
        pub use crate::config::completion::{bash, zsh};
    }

    pub mod docs {
        pub use crate::config::docs::config_markdown;
    }
}

pub mod keyspace {
    pub use crate::keyspace::{DeleteReason, HashedKey, Keyspace, LazyFreeHandle, TtlUpdate};

    pub mod defrag {
        pub use crate::keyspace::defrag::KeyspaceDefrag;
    }

    pub mod evict {
        pub use crate::keyspace::evict::{EvictionOrder, EvictionScope};
    }

    pub mod snapshot {
        pub use crate::keyspace::dataset::Dataset;
        pub use crate::keyspace::snapshot::{Barrier, SnapshotOptions, SnapshotReader, SnapshotWriter};
    }

    pub mod lru_lfu {
        pub use crate::keyspace::lru_lfu::{AccessClock, AccessPolicy};
    }
}

pub mod propagation {
    pub use crate::propagation::SinkKind;
}

pub mod rdb {
    pub use crate::rdb::write::write;
    pub use crate::rdb::{
        AccessInfo, AccessInfoKind, Compression, RdbContent, RdbLoadStatus, RdbLoader, RdbPurpose,
        RdbVisitor, RdbWriteOptions, VersionPolicy,
    };

    pub mod dump {
        pub use crate::rdb::dump::{dump, restore};
    }

    pub mod read {
        pub use crate::rdb::read::{ChecksumMode, RejectReason};
    }
}

pub mod resp {
    pub use crate::resp::{QueryBuffer, push_request};

    pub mod request {
        pub use crate::resp::request::RequestLimits;
    }
}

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

pub mod tls {
    pub use crate::tls::{TlsContext, TlsStream, describe_error};
}

pub mod value {
    pub use crate::value::{
        Direction, EncodingLimits, Entry, ListpackValue, ValueType, empty_entry, encoding, value_types,
    };

    pub mod digest {
        pub use crate::value::digest::value_digest;
    }

    pub mod module_type {
        pub use crate::value::module_type::payload;
    }

    pub mod hash {
        pub use crate::value::hash::{FieldTtl, set, view};
    }

    pub mod list {
        pub use crate::value::list::{ListEnd, push, view};
    }

    pub mod set {
        pub use crate::value::set::{Probe, add, view};
    }

    pub mod stream {
        pub use crate::value::stream::{IdSpec, Stream, StreamId, StreamLimits, payload};
    }

    pub mod string {
        pub use crate::value::string::payload;
    }

    pub mod zset {
        pub use crate::value::zset::{set, view};
    }
}
