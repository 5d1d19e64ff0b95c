//! The result of an admission check, and the properties of a request that several checks need. The table of
//! checks is in `server::exec::checks`.

use aikv_clients::client::Client;
use aikv_clients::client::multi::MultiQueue;
use aikv_clients::client::waiting::WaitCause;
use aikv_db::command::CmdError;
use aikv_db::command::spec::Flags;
use aikv_db::command::table::Command;

/// The result of a failed admission check.
pub(crate) enum Rejection {
    /// Reply with this error.
    Error(CmdError),
    /// Reply with this error, and then close the connection.
    Disconnect(CmdError),
    /// Leave the request in the query buffer and block the client until the request can be retried.
    Wait(WaitCause),
}

/// Returns the queued commands if `command` is an EXEC inside a transaction.
pub(crate) fn queued_commands<'a>(client: &'a Client, command: &Command) -> Option<&'a MultiQueue> {
    client.multi.as_ref().filter(|_| command.has_flag(Flags::EXEC)).map(|multi| &multi.queue)
}

/// Returns true if the command's reply can reveal keys or values.
pub(crate) fn reveals_data(command: &Command) -> bool {
    let data_flags =
        Flags::READONLY | Flags::WRITE | Flags::EXEC | Flags::SCRIPT_RUNNER | Flags::REVEALS_DATA;
    command.spec.flags.any(data_flags)
}
