//! The write of an imaginary next release, with which the tests upgrade a cluster. It exists only with
//! `debug-next-version`, in one form for each way to require a cluster version.

use super::{GROUP, PUSHES, rpush};
use aikv_config::ClusterVersion;
use aikv_db::command::spec::{Acl, SPEC, Spec, access, key};
use aikv_db::command::{CmdResult, Ctx, DataFn};

const PUSH: Spec = Spec {
    arity: -3,
    flags: PUSHES,
    acl: Acl::LIST,
    keys: &[key(1, access::RW | access::INSERT)],
    group: GROUP,
    summary: "Like RPUSH, but needs the next cluster version.",
    usage: "key element [element ...]",
    ..SPEC
};

/// The commands that `debug-next-version` adds.
pub const NEXT_VERSION_COMMANDS: &[(Spec, DataFn)] = &[
    (Spec { name: "debug.push", min_cluster_version: ClusterVersion::NEXT, ..PUSH }, rpush),
    (Spec { name: "debug.checkedpush", ..PUSH }, checked_push),
];

fn checked_push(ctx: &mut Ctx<'_>) -> CmdResult {
    ctx.require_cluster_version(ClusterVersion::NEXT, "debug.checkedpush")?;
    rpush(ctx)
}
