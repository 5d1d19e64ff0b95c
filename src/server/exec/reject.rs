//! Error replies for requests that are not executed: unknown commands, wrong arity, failed admission checks
//! and protocol errors.

use super::request::RequestResult;
use crate::server::Server;
use crate::server::notify::tracking::end_caching;
use aikv_clients::client::{Client, ReplyMode};
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, MAX_QUOTED_BYTES, clip, unknown_subcommand, wrong_arity};
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;
use aikv_db::resp::{Args, ProtocolError};
use aikv_sys::log;

/// Error codes that cluster and redirect-aware clients act on. EXEC returns them without wrapping them in
/// EXECABORT.
const REDIRECT_CODES: &[&[u8]] = &[b"MOVED", b"ASK", b"CROSSSLOT", b"TRYAGAIN", b"CLUSTERDOWN", b"REDIRECT"];

impl Server {
    /// Rejects a request with an unknown command, an unknown subcommand or the wrong number of arguments.
    #[cold]
    pub(super) fn reject_invalid_command(
        &mut self,
        client: &mut Client,
        command: Option<&'static Command>,
        args: Args<'_>,
    ) -> RequestResult {
        if looks_like_http(&args) {
            log::limited!(
                Warn,
                "HTTP requests",
                "Possible SECURITY ATTACK detected. Closing the connection from {}: it sent a POST or Host: \
                 command, which indicates a cross-protocol attack over HTTP.",
                client.conn.addr
            );
            client.close_now();
            return RequestResult::Consumed;
        }
        let error = match command {
            None => unknown_command(&args),
            Some(c) if args.len() > 1 && !c.subcommands.is_empty() => unknown_subcommand(&args),
            Some(c) => wrong_arity(c.spec.name),
        };
        self.reject_command(client, command, args, &error)
    }

    /// Rejects a request with an error and marks an open transaction as aborted, like `rejectCommand` in
    /// Redis.
    #[cold]
    pub(super) fn reject_command(
        &mut self,
        client: &mut Client,
        command: Option<&'static Command>,
        args: Args<'_>,
        error: &CmdError,
    ) -> RequestResult {
        let mark = client.reply.mark();
        if let Some(command) = command {
            self.stats.commands.record_rejection(command.id);
        }
        match command {
            Some(exec) if exec.has_flag(Flags::EXEC) => self.reject_exec(client, exec, args, error),
            _ => {
                if let Some(multi) = &mut client.multi {
                    multi.aborted = true;
                }
                self.reply_error(client, error);
            }
        }
        if client.reply_mode != ReplyMode::On {
            self.suppress_reply(client, mark);
        }
        if client.flags.is_tracking {
            end_caching(&mut self.tracking, client, command);
        }
        // This comes last, because the end of a transaction extends ASKING to the rejected EXEC.
        client.reject_request();
        RequestResult::Consumed
    }

    /// Rejects an EXEC and discards the transaction.
    fn reject_exec(&mut self, client: &mut Client, exec: &'static Command, args: Args<'_>, error: &CmdError) {
        let transaction = client.end_multi();
        self.blocked.unwatch(client.id);
        self.refresh_change_observers();
        if REDIRECT_CODES.contains(&error.code()) {
            // The client needs the original error to retry on the right node.
            self.reply_error(client, error);
        } else {
            let reason = error.as_bytes();
            let reason = reason.strip_prefix(b"ERR ").unwrap_or(reason);
            let text = [&b"EXECABORT Transaction discarded because of: "[..], reason].concat();
            self.reply_error(client, &CmdError::text(text));
        }
        if transaction.is_some() {
            // Monitors saw the MULTI, so they must also see the end of the transaction.
            self.notifier().feed_monitors(client, exec, args);
        }
    }

    /// Replies with a protocol error and closes the connection after the reply.
    pub(super) fn protocol_error(&mut self, client: &mut Client, error: &ProtocolError) {
        let addr = &client.conn.addr;
        match error {
            ProtocolError::UnexpectedTls => {
                log::limited!(Info, "TLS on a plaintext port", "Protocol error from {addr}: {error}");
            }
            ProtocolError::Invalid(_) => {
                log::limited!(Debug, "protocol errors", "Protocol error from {addr}: {error}");
            }
        }
        let mark = client.reply.mark();
        self.reply_error(client, &CmdError::text(format!("ERR {error}")));
        if client.reply_mode != ReplyMode::On {
            self.suppress_reply(client, mark);
        }
        client.close_after_reply();
    }
}

fn unknown_command(args: &Args<'_>) -> CmdError {
    let mut text = b"ERR unknown command '".to_vec();
    text.extend_from_slice(clip(args.get(0), MAX_QUOTED_BYTES));
    text.extend_from_slice(b"', with args beginning with: ");
    let mut shown = 0;
    for arg in args.iter().skip(1) {
        if shown >= MAX_QUOTED_BYTES {
            break;
        }
        let arg = clip(arg, MAX_QUOTED_BYTES - shown);
        text.push(b'\'');
        text.extend_from_slice(arg);
        text.extend_from_slice(b"' ");
        shown += arg.len() + 3;
    }
    CmdError::text(text)
}

/// Detects a cross-protocol attack in which a browser sends an HTTP request to the server.
fn looks_like_http(args: &Args<'_>) -> bool {
    is_keyword(args.get(0), "post") || is_keyword(args.get(0), "host:")
}
