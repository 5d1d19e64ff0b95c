//! The set of active admission checks, which run before a command executes and can reject or postpone it.
//! Each client has such a set, and so does the server. The checks are in `server::exec::checks`.

bitflags::bitflags! {
    /// A set of admission checks. Each flag describes the condition under which its check is active.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AdmissionFlags: u32 {
        /// The client has not authenticated.
        const AUTH = 1 << 0;
        /// The dataset is loading.
        const LOADING = 1 << 1;
        /// `maxmemory` is set and this server enforces it. The limit is not enforced in import mode, and
        /// usually not on a replica.
        const MEMORY = 1 << 2;
        /// A persistence error blocks writes.
        const DISK = 1 << 3;
        /// Clients are paused.
        const PAUSE = 1 << 4;
        /// At least one client is a monitor.
        const MONITORS = 1 << 5;
        /// The client has subscriptions.
        const SUBSCRIBED = 1 << 6;
        /// At least one client has tracking enabled.
        const TRACKING = 1 << 7;
        /// The client's user has ACL restrictions.
        const ACL = 1 << 8;
        /// A script has exceeded `busy-reply-threshold`.
        const BUSY = 1 << 9;
        /// Writes may be rejected, because this is a replica or `min-replicas-to-write` is set.
        const WRITES = 1 << 10;
        /// The link to the primary is down and `replica-serve-stale-data` is off.
        const STALE = 1 << 11;
        /// A new dataset is loading while the old one is served.
        const ASYNC_LOADING = 1 << 12;
        /// Cluster mode is on, so commands may need a redirect.
        const CLUSTER = 1 << 13;
        /// `import-mode` is on, so the visibility of expired keys depends on the client.
        const IMPORT = 1 << 14;
        /// The client has announced the `redirect` capability.
        const REDIRECT = 1 << 15;
        /// This node has `cluster-seeds`, but has not created or joined a cluster yet.
        const NO_CLUSTER = 1 << 16;
        /// This node has not switched to the users of its cluster since it started.
        const USERS = 1 << 24;
        /// The cluster version is below that of this node's release.
        const UPGRADE = 1 << 17;
        /// The container is short of memory, and this server may refuse writes.
        const CONTAINER = 1 << 18;
        /// The client has recently had so much input that the copies of a request may not fit in memory.
        const LARGE_INPUT = 1 << 19;
        /// A snapshot or a large read is running, so writes can make it keep memory alive.
        const READERS = 1 << 20;
        /// The client uses the reader port, so its requests may have to wait for a read index.
        const READ_INDEX = 1 << 21;
        /// A transaction or script was recently undone, and must not run again yet.
        const UNDONE = 1 << 22;
        /// A standby cluster has loaded only a part of a full copy.
        const INCOMPLETE_COPY = 1 << 23;
    }
}
