//! Formats commands for MONITOR and sends them to the monitors.

use super::Notifier;
use crate::server::effects::Effects;
use aikv_clients::client::{Client, ClientRole};
use aikv_db::command::redact::redact;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::Args;
use aikv_sys::util::quote::push_quoted;

impl Notifier<'_> {
    /// Turns a monitor back into a normal client.
    pub(super) fn end_monitoring(&mut self, client: &mut Client, effects: &mut Effects) {
        if client.role == ClientRole::Monitor {
            self.clients.set_monitor(client, false);
            effects.refresh_derived_state();
        }
    }

    /// Sends a command to all monitors as `+time [db address] "name" "argument" ...`. Admin commands are
    /// skipped and secrets are redacted.
    #[cold]
    pub(crate) fn feed_monitors(&mut self, client: &mut Client, command: &Command, args: Args<'_>) {
        if !command.has_flag(Flags::SKIP_MONITOR) {
            self.show_to_monitors(client, command, args);
        }
    }

    /// Like `feed_monitors`, but ignores SKIP_MONITOR. EVAL and FCALL call this before the script starts, so
    /// that the EVAL or FCALL line appears before the script's own commands.
    pub(crate) fn show_to_monitors(&mut self, client: &mut Client, command: &Command, args: Args<'_>) {
        if command.has_flag(Flags::ADMIN) || self.lifecycle.is_loading() {
            return;
        }
        let us = self.time.clock.wall_us();
        let mut line = format!("+{}.{:06} [{} ", us / 1_000_000, us % 1_000_000, client.db).into_bytes();
        line.extend_from_slice(monitor_source(client).as_bytes());
        line.push(b']');
        let mut name_end = line.len();
        for (i, arg) in redact(command, args).iter().enumerate() {
            line.push(b' ');
            push_quoted(&mut line, arg);
            if i == 0 {
                name_end = line.len();
            }
        }
        line.extend_from_slice(b"\r\n");
        let name_only = [&line[..name_end], b"\r\n"].concat();
        for index in self.clients.monitors() {
            if index != client.index {
                let sees_args =
                    self.clients.get(index).is_some_and(|monitor| monitor.may_see_args(command.spec.flags));
                self.clients.send(index, if sees_args { &line } else { &name_only });
            } else if client.close.is_none() {
                client.reply.raw(&line);
            }
        }
    }
}

/// Returns the client address for a MONITOR line.
fn monitor_source(client: &Client) -> String {
    match client.role {
        ClientRole::Internal | ClientRole::Script => "lua".to_owned(),
        _ if client.conn.is_unix => format!("unix:{}", client.conn.addr.trim_end_matches(":0")),
        _ => client.conn.addr.clone(),
    }
}
