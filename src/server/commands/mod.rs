//! Server commands: those that need more than the keyspace. As in the `command` module, each file holds a
//! constant table of command specs followed by their handlers.

pub mod acl;
pub mod admin;
pub mod aof;
pub mod backup;
pub mod client;
mod client_filter;
pub mod cluster;
pub mod command;
pub mod config;
pub mod connection;
pub mod debug;
mod debug_data;
mod debug_look;
pub mod fieldset;
pub mod function;
pub mod hotkeys;
pub mod info;
pub mod latency;
pub mod memory;
pub mod migrate;
pub mod module;
pub mod monitor;
pub mod pubsub;
pub mod replication;
pub mod restore;
pub mod save;
pub mod script;
pub mod shutdown;
pub mod slowlog;
pub mod tracking;
pub mod transaction;

use super::ServerHandler;
use crate::command::CmdError;
use crate::command::spec::Spec;
use crate::config::{ConfigCaller, YesNoLocal};

/// The specs of all server commands, by command group.
pub const GROUPS: &[&[(Spec, ServerHandler)]] = &[
    connection::COMMANDS,
    transaction::COMMANDS,
    script::COMMANDS,
    function::COMMANDS,
    config::COMMANDS,
    shutdown::COMMANDS,
    admin::COMMANDS,
    aof::COMMANDS,
    backup::COMMANDS,
    debug::COMMANDS,
    info::COMMANDS,
    memory::COMMANDS,
    slowlog::COMMANDS,
    hotkeys::COMMANDS,
    latency::COMMANDS,
    acl::COMMANDS,
    client::COMMANDS,
    tracking::COMMANDS,
    monitor::COMMANDS,
    restore::COMMANDS,
    fieldset::COMMANDS,
    migrate::COMMANDS,
    replication::COMMANDS,
    cluster::COMMANDS,
    module::COMMANDS,
    save::COMMANDS,
    pubsub::COMMANDS,
    command::COMMANDS,
];

/// Writes the reply of a HELP subcommand.
pub(super) fn help(ctx: &mut super::ServerCtx<'_>, container: &str, lines: &[&str]) {
    crate::command::help(&mut ctx.client.reply, container, lines);
}

/// Rejects the caller unless the `enable-<name>-command` option allows it. `name` is the command's name in
/// lower case.
pub(super) fn check_protected(
    ctx: &super::ServerCtx<'_>,
    allowed: YesNoLocal,
    name: &str,
) -> Result<(), CmdError> {
    let conn = &ctx.client.conn;
    if allowed.allows(ConfigCaller { local: conn.is_local || conn.is_unix, loading: false }) {
        return Ok(());
    }
    Err(CmdError::text(format!(
        "ERR {} command not allowed. If the enable-{name}-command option is set to \"local\", you can run it \
         from a local connection, otherwise you need to set this option in the configuration file, and then \
         restart the server.",
        name.to_uppercase()
    )))
}
