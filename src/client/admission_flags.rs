//! The mask bits of the admission checks. Each client has a mask, and so does the server. The checks are in
//! `server::exec::admission`.

/// The client has not authenticated.
pub const AUTH: u32 = 1 << 0;
/// The dataset is loading.
pub const LOADING: u32 = 1 << 1;
/// `maxmemory` is set and this server evicts.
pub const MEMORY: u32 = 1 << 2;
/// A persistence error blocks writes.
pub const DISK: u32 = 1 << 3;
/// Clients are paused.
pub const PAUSE: u32 = 1 << 4;
/// At least one client is a monitor.
pub const MONITORS: u32 = 1 << 5;
/// The client has subscriptions.
pub const SUBSCRIBED: u32 = 1 << 6;
/// At least one client has tracking enabled.
pub const TRACKING: u32 = 1 << 7;
/// The client's user has ACL restrictions.
pub const ACL: u32 = 1 << 8;
/// A script has exceeded `busy-reply-threshold`.
pub const BUSY: u32 = 1 << 9;
/// Writes may be rejected, because this is a replica or `min-replicas-to-write` is set.
pub const WRITES: u32 = 1 << 10;
/// Cluster mode is on, so commands may need a redirect.
pub const CLUSTER: u32 = 1 << 13;
/// A new dataset is loading while the old one is served.
pub const ASYNC_LOADING: u32 = 1 << 12;
/// `import-mode` is on, so the visibility of expired keys depends on the client.
pub const IMPORT: u32 = 1 << 14;
/// The client has announced the `redirect` capability.
pub const REDIRECT: u32 = 1 << 15;
/// The link to the primary is down and `replica-serve-stale-data` is off.
pub const STALE: u32 = 1 << 11;
