//! Server commands: those that need more than the keyspace. As in the `command` module, each file holds a
//! constant table of command specs followed by their handlers.

pub(crate) mod acl;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod debug;
pub(crate) mod diagnostics;
pub(crate) mod dump_restore;
pub(crate) mod himport;
pub(crate) mod migrate;
pub(crate) mod misc;
pub(crate) mod module;
pub(crate) mod persistence;
pub(crate) mod pubsub;
pub(crate) mod registry;
pub(crate) mod replication;
pub(crate) mod scripting;
pub(crate) mod search_config;
pub(crate) mod shutdown;
pub(crate) mod transaction;

use super::ServerHandler;
use aikv_config::{ConfigCaller, YesNoLocal};
use aikv_db::command::CmdError;
use aikv_db::command::spec::Spec;

/// The specs of all server commands, by command group.
pub(crate) const GROUPS: &[&[(Spec, ServerHandler)]] = &[
    connection::COMMANDS,
    transaction::COMMANDS,
    self::scripting::eval::COMMANDS,
    self::scripting::function::COMMANDS,
    config::COMMANDS,
    search_config::COMMANDS,
    shutdown::COMMANDS,
    misc::COMMANDS,
    self::persistence::aof::COMMANDS,
    self::persistence::backup::COMMANDS,
    debug::COMMANDS,
    self::diagnostics::info::COMMANDS,
    self::diagnostics::memory::COMMANDS,
    self::diagnostics::slowlog::COMMANDS,
    self::diagnostics::hotkeys::COMMANDS,
    self::diagnostics::latency::COMMANDS,
    acl::COMMANDS,
    client::COMMANDS,
    client::tracking::COMMANDS,
    self::diagnostics::monitor::COMMANDS,
    dump_restore::COMMANDS,
    himport::COMMANDS,
    migrate::COMMANDS,
    replication::COMMANDS,
    cluster::COMMANDS,
    module::COMMANDS,
    self::persistence::erasure::COMMANDS,
    self::persistence::save::COMMANDS,
    pubsub::COMMANDS,
    command::COMMANDS,
];

/// Writes the reply of a HELP subcommand.
pub(super) fn help(ctx: &mut super::ServerCtx<'_>, container: &str, lines: &[&str]) {
    aikv_db::command::help(&mut ctx.client.reply, container, lines);
}

/// Returns an error unless the `enable-<name>-command` option allows this client to run the command. `name`
/// is the command's name in lower case.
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
