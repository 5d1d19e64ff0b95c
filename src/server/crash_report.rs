//! Supplies crash reports ([`aikv_sys::crash`]) with the running command, its client and INFO.

use super::Server;
use super::commands::diagnostics::info;
use aikv_clients::client::Client;
use aikv_config::Config;
use aikv_db::command::redact::loggable_argument;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::crash::{self, Excerpt, Report};
use aikv_sys::log;

pub(crate) fn apply_crash_log(config: &Config) {
    crash::hide_user_data(config.hide_user_data_from_log);
    if !config.crash_log_enabled {
        crash::set_info("");
        return crash::remove_crash_handler();
    }
    if let Err(error) = crash::install_crash_handler() {
        log::warn!("Failed to install the crash handler: {error}");
    }
}

/// Stores the INFO text for the next report. The text has no key names.
pub(super) fn refresh_info(server: &mut Server) {
    if crash::is_handler_installed() {
        crash::set_info(&info::render(server, &["default", "search"].map(str::to_owned), None));
    }
}

/// Returns the activity of serving a client. This copies the client's names, because commands can change
/// them. Call it once per batch of requests.
#[inline]
pub(super) fn client_activity(client: &Client) -> impl Fn(&Report) + Sync + use<> {
    let (id, previous) = (client.id, client.last_command);
    let addr = Excerpt::new(client.conn.addr.as_bytes());
    let name = Excerpt::new(if crash::is_user_data_hidden() { &[] } else { &client.info.name });
    let user = Excerpt::new(client.user().map_or(&[], |user| &user.name));
    move |report| {
        let previous = previous.map_or("NULL", |command| command.spec.name);
        report.line(format_args!("Client: id={id} addr={addr} name={name} user={user} last-cmd={previous}"));
    }
}

/// Returns the activity of running a command.
#[inline(always)]
pub(super) fn command_activity<'a>(
    client: &Client,
    command: &'a Command,
    args: &'a Args<'a>,
) -> impl Fn(&Report) + Sync + use<'a> {
    let (id, role, db) = (client.id, client.role, client.db);
    move |report| {
        let (name, argc) = (command.spec.name, args.len());
        report.line(format_args!("Command: {name} argc={argc} db={db} client={id} ({role:?})"));
        if let Some(key) = loggable_argument(command.spec, args) {
            report.user_data("First key", key);
        }
    }
}
