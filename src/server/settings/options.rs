//! Replicates the options that are set on the service port, so that they survive a failover.

use crate::cluster::ha::require_node_port;
use crate::cluster::private_record::PrivateRecord;
use crate::cluster::settings::options::OptionValues;
use crate::server::commands::config::set_options;
use crate::server::{Server, ServerCtx};
use aikv_config::{ConfigCaller, OptionSpec, Scope, lookup};
use aikv_db::command::error::{CmdError, check_cluster_version};
use aikv_db::resp::OwnedArgs;
use aikv_sys::log;

/// Checks that the client may set `options` on the port that it uses.
///
/// # Errors
/// On the service port, fails for an option of one node. A replicated option must be known to all nodes.
pub(crate) fn check_scope(ctx: &ServerCtx<'_>, options: &[&OptionSpec]) -> Result<(), CmdError> {
    for option in options.iter().filter(|_| ctx.client.conn.is_service() || ctx.has_cluster_wide_settings()) {
        check_cluster_version(ctx.server.cluster.version(), option.min_cluster_version, option.name)?;
    }
    match options.iter().find(|option| option.scope == Scope::Node) {
        Some(option) if ctx.server.cluster.node().is_some() => require_node_port(ctx.client, option.name),
        _ => Ok(()),
    }
}

/// Replicates the current values of `options`, if the client has set them on the service port.
pub(crate) fn replicate_options(ctx: &mut ServerCtx<'_>, options: &[&OptionSpec]) {
    if ctx.server.cluster.is_sharded(&ctx.server.config) {
        let replicated = ctx.server.cluster.options().replicated();
        for option in options.iter().filter(|option| replicated.contains(option)) {
            log::limited!(
                Warn,
                "local change",
                "The change of '{}' applies only to this node, and ends at its next restart despite CONFIG \
                 REWRITE, because the cluster has its own value. To change all nodes, set \
                 cluster-wide-settings",
                option.name
            );
        }
    }
    let mut options = options.iter().filter(|option| option.is_replicated()).peekable();
    if ctx.client.conn.is_service() && options.peek().is_some() {
        let mut values = ctx.server.cluster.options().replicated().clone();
        for option in options {
            values.insert(option, &ctx.server.config);
        }
        propagate_options(ctx, values);
    }
}

/// Makes `values` the replicated options of the cluster. As for any write, the reply waits for the commit.
pub(crate) fn propagate_options(ctx: &mut ServerCtx<'_>, values: OptionValues) {
    let record = PrivateRecord::Options(values.clone()).encode(OwnedArgs::from_slices);
    ctx.server.repl_stream.also_propagate(ctx.client.db, record);
    adopt_options(ctx.server, values);
}

/// Makes `values` the replicated options of this node. A standalone replica keeps its own options.
pub(crate) fn adopt_options(server: &mut Server, values: OptionValues) {
    if server.config.is_ha_mode() {
        let effective = server.cluster.options_mut().replace(values);
        put_into_effect(server, &effective);
        // An override is no setting of this node, and so leaves none behind.
        server.config.sources.is_backlog_size_explicit =
            server.cluster.options().is_backlog_size_configured();
        server.acl.mark_stored_copy_incomplete();
    }
}

/// Sets the options together, because one can depend on another. If that fails, sets them one by one, so that
/// a value that this node rejects does not affect the others.
pub(in crate::server) fn put_into_effect(server: &mut Server, values: &OptionValues) {
    let caller = ConfigCaller { local: true, loading: false };
    let differs = |(name, value): &(&[u8], &[u8])| {
        lookup(name).is_some_and(|option| option.value(&server.config).text().as_bytes() != *value)
    };
    let pairs = Vec::from_iter(values.iter().filter(differs));
    // The end of an override must not turn a default into a setting of this node.
    let is_explicit = server.config.sources.is_consistent_reads_explicit;
    if pairs.len() <= 1 || set_options(server, &pairs, caller).is_err() {
        for pair in pairs {
            if let Err(error) = set_options(server, &[pair], caller) {
                log::warn!(
                    "This node cannot use the cluster's value of an option, and keeps its own: {error}"
                );
            }
        }
    }
    server.config.sources.is_consistent_reads_explicit = is_explicit;
}
