//! The effect of each [`PrivateRecord`] on the server that receives it.

use crate::cluster::private_record::PrivateRecord;
use crate::server::ServerCtx;
use crate::server::commands::persistence::last_backup;
use crate::server::settings::options::adopt_options;
use crate::server::unit_undo::refusals::UnitDigest;

pub(in crate::server) fn apply_private_record(ctx: &mut ServerCtx<'_>, record: PrivateRecord<'_>) {
    let is_follower = ctx.server.cluster.is_enabled() && ctx.server.lifecycle.is_replica();
    match record {
        PrivateRecord::AclUser { name, rules } => {
            ctx.server.with_users(|users| users.apply_replicated_user(name, rules));
            ctx.client.reply.ok();
        }
        PrivateRecord::AclCounts(counts) => ctx.server.with_users(|users| users.apply_command_counts(counts)),
        PrivateRecord::Options(values) => adopt_options(ctx.server, values),
        PrivateRecord::Handover(announcement) => {
            ctx.server.cluster.handover_mut().sessions = Some(announcement)
        }
        PrivateRecord::ImportMode => ctx.server.cluster.handover_mut().is_importing = true,
        PrivateRecord::Scripts(scripts) => {
            ctx.server.with_sessions(|sessions| sessions.cache_moved_scripts(&scripts))
        }
        PrivateRecord::Undone { digest, at } => ctx.server.refuse_unit(UnitDigest(digest), at),
        PrivateRecord::Backup(time) => last_backup::handle_notice(ctx, time),
        PrivateRecord::ReplId { replid, offset } if is_follower => {
            ctx.server.with_primary(|primary| primary.switch_repl_id(replid.to_owned(), offset));
        }
        PrivateRecord::Backlog(backlog_use) if is_follower => ctx.server.apply_backlog_use(backlog_use),
        PrivateRecord::UsersDigest { id, digest } => ctx.server.compare_standby_users(ctx.client, id, digest),
        PrivateRecord::Role(role) if is_follower => ctx.server.adopt_standby_state(role),
        PrivateRecord::Position(position) if is_follower => ctx.server.adopt_position(position),
        PrivateRecord::Time(time) if is_follower => {
            ctx.server.if_node(|node, ctx| node.apply_time_mark(ctx, time));
        }
        PrivateRecord::Time(_)
        | PrivateRecord::ReplId { .. }
        | PrivateRecord::Backlog(_)
        | PrivateRecord::UsersMatch { .. }
        | PrivateRecord::Role(_)
        | PrivateRecord::Position(_) => {}
    }
}
