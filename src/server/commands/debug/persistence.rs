//! The persistence subcommands of `DEBUG`: `RELOAD`, `DISK-FAULT` and `SNAPSHOT`.

use super::NO_RELOAD_IN_CLUSTER;
use crate::server::ServerCtx;
use crate::server::exec::checks::LOADING;
use aikv_db::command::args::{self, ArgCursor, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::{Outcome, Propagate};
use aikv_db::keyspace::snapshot::Barrier;
use aikv_persistence::manager::Persistence;
use aikv_persistence::manager::rdb::load::DuplicateKeyPolicy;
use aikv_sys::alloc::headroom;
use aikv_sys::file::{DiskFault, FileOperation};
use aikv_sys::log;

const SAVE_FAILED: CmdError = CmdError::new("ERR Error trying to save the RDB dump, check server logs");
const IN_CUTOVER: CmdError = CmdError::new("TRYAGAIN A slot migration is in its cutover");
const LOAD_FAILED: CmdError = CmdError::new("ERR Error trying to load the RDB dump, check server logs");

/// `DEBUG RELOAD [MERGE] [NOFLUSH] [NOSAVE]`: saves the RDB file, empties the dataset and loads the file.
pub(crate) fn reload(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (mut duplicates, mut flush, mut save) = (DuplicateKeyPolicy::Reject, true, true);
    let mut cursor = ArgCursor::new(ctx.args, 2);
    while !cursor.is_done() {
        if cursor.take_keyword("merge") {
            duplicates = DuplicateKeyPolicy::Replace;
        } else if cursor.take_keyword("noflush") {
            flush = false;
        } else if cursor.take_keyword("nosave") {
            save = false;
        } else {
            let text = "ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.";
            return Err(CmdError::new(text));
        }
    }
    if !save && ctx.server.cluster.is_enabled() {
        return Err(NO_RELOAD_IN_CLUSTER);
    }
    if ctx.server.is_loading() {
        return Err(LOADING);
    }
    // Routing postpones other flushes during a cutover, but DEBUG is not flagged as a write.
    if ctx.server.cluster.node().is_some_and(|node| node.is_in_cutover()) {
        return Err(IN_CUTOVER);
    }
    ctx.propagate = Propagate::Never;
    let server = &mut *ctx.server;
    if save {
        server.with_persistence(Persistence::save_blocking).map_err(|_| SAVE_FAILED)?;
    } else {
        server.unit_undo.record_unlogged_write(&server.persistence.aof.rewrite);
    }
    if flush {
        server.persistence.rdb.mark_reloading();
        server.with_persistence(|_, persist_ctx| persist_ctx.clear_dataset());
    }
    if let Err(error) =
        server.with_persistence(|persist, persist_ctx| persist.load_rdb_blocking(persist_ctx, duplicates))
    {
        log::error!("DEBUG RELOAD: {error}");
        return Err(LOAD_FAILED);
    }
    server.search.rescan_all();
    log::warn!("DB reloaded by DEBUG RELOAD");
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// The error names that `DISK-FAULT` accepts, with their `errno` values.
const ERRORS: &[(&str, i32)] =
    &[("short", 0), ("enospc", libc::ENOSPC), ("eio", libc::EIO), ("eacces", libc::EACCES)];
const OPERATIONS: &[(&str, FileOperation)] = &[
    ("write", FileOperation::Write),
    ("sync", FileOperation::Sync),
    ("rename", FileOperation::Rename),
    ("create", FileOperation::Create),
    ("truncate", FileOperation::Truncate),
];

/// `DEBUG DISK-FAULT <none | operation error [bytes]>`: injects an I/O error into file operations, for tests.
pub(crate) fn disk_fault(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let mut cursor = ArgCursor::new(ctx.args, 2);
    let fault = if cursor.take_keyword("none") {
        None
    } else {
        let (operation, errno) = (cursor.take()?, cursor.take()?);
        let operation = OPERATIONS.iter().find(|(name, _)| is_keyword(operation, name));
        let errno = ERRORS.iter().find(|(name, _)| is_keyword(errno, name));
        let after_bytes = if cursor.is_done() { 0 } else { args::int(cursor.take()?)?.max(0) as u64 };
        let ((_, operation), (_, errno)) = operation.zip(errno).ok_or(error::SYNTAX)?;
        Some(DiskFault { operation: *operation, errno: *errno, after_bytes })
    };
    if !cursor.is_done() {
        return Err(error::SYNTAX);
    }
    DiskFault::inject(fault);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// The names that `SKIP-BARRIER` accepts.
const BARRIERS: &[(&str, Option<Barrier>)] = &[
    ("none", None),
    ("write", Some(Barrier::Write)),
    ("read-mut", Some(Barrier::ReadMut)),
    ("update", Some(Barrier::Update)),
    ("lazy-expire", Some(Barrier::LazyExpire)),
    ("remove", Some(Barrier::Remove)),
    ("remove-by-hash", Some(Barrier::RemoveByHash)),
    ("flush", Some(Barrier::Flush)),
];

/// `DEBUG SNAPSHOT <PAUSE | STEP | RESUME | SKIP-BARRIER name | HEADROOM bytes>`: lets tests advance the scan
/// of a snapshot one bucket at a time. A barrier captures an unsaved entry before the entry is changed.
/// `SKIP-BARRIER` disables one kind of barrier, which deliberately makes later snapshots incorrect.
/// After `HEADROOM`, the server acts as if it could allocate only that much more.
pub(crate) fn snapshot(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (action, server) = (ctx.args.get(2), &mut *ctx.server);
    match ctx.args.try_get(3) {
        None if is_keyword(action, "pause") => server.config.debug.pause_snapshot_scan = true,
        None if is_keyword(action, "resume") => server.config.debug.pause_snapshot_scan = false,
        None if is_keyword(action, "step") => server.keyspace.scan_for_snapshot(1),
        Some(bytes) if is_keyword(action, "headroom") => {
            headroom::simulate(args::int(bytes)?.max(0) as usize)
        }
        Some(wanted) if is_keyword(action, "skip-barrier") => {
            let found = BARRIERS.iter().find(|(name, _)| is_keyword(wanted, name));
            server.persistence.skipped_barrier = found.ok_or(error::SYNTAX)?.1;
        }
        _ => return Err(error::SYNTAX),
    }
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}
