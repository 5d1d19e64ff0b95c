//! Builds the command table, including the server commands. The table is defined in a lower layer, which
//! cannot refer to the handlers of server commands. The server therefore keeps those handlers in a list, and
//! the table stores indexes into that list.

use crate::server::commands;
use crate::server::{ServerFn, ServerHandler};
use aikv_commands::COMMAND_GROUPS;
use aikv_config::Config;
use aikv_db::command::spec::{Acl, Flags};
use aikv_db::command::table::{CommandTable, Handler, RenameError};

/// Returns the command table and the handler list. The error describes an invalid `rename-command`.
pub(crate) fn build_table(config: &Config) -> Result<(CommandTable, Vec<ServerFn>), String> {
    let mut handlers = Vec::new();
    let mut register = |function: ServerFn| {
        handlers.push(function);
        u16::try_from(handlers.len() - 1).expect("the handler index fits in u16")
    };
    let mut handler = |run: ServerHandler| match run {
        ServerHandler::Server(function) => Handler::Server(register(function)),
        ServerHandler::Script(function, source) => Handler::Script(register(function), source),
        ServerHandler::Container => Handler::Container,
    };
    let groups = COMMAND_GROUPS.iter().copied();
    #[cfg(test)]
    let groups = groups.chain([crate::server::tests::versions::GATED_COMMANDS]);
    let data = groups.flatten().map(|(spec, run)| {
        (spec, if spec.flags.has(Flags::CONTAINER) { Handler::Container } else { Handler::Data(*run) })
    });
    let server = commands::GROUPS.iter().copied().flatten().map(|(spec, run)| (spec, handler(*run)));
    let table = CommandTable::new(data.chain(server).collect(), &config.renamed_commands).map_err(
        |(name, error)| match error {
            RenameError::Unknown => format!("No such command in rename-command: {name}"),
            RenameError::Taken => format!("Target command name already exists: {name}"),
        },
    )?;
    for command in table.commands().iter().filter(|command| command.acl.has(Acl::ADMIN)) {
        assert!(command.spec.scope.is_some(), "{} must declare its scope", command.spec.name);
    }
    Ok((table, handlers))
}

/// Returns the command table without renames, for documentation and tests.
pub fn command_table() -> CommandTable {
    build_table(&Config::default()).expect("nothing is renamed").0
}

#[cfg(test)]
mod tests {
    use aikv_db::command::table::subcommand;

    #[test]
    fn every_command_is_found_by_name() {
        let table = super::command_table();
        for command in table.commands() {
            match command.spec.container() {
                None => {
                    let upper = command.spec.name.to_ascii_uppercase();
                    assert_eq!(table.get(upper.as_bytes()).unwrap().id, command.id);
                }
                Some(container) => {
                    let sub = command.spec.short_name().to_ascii_uppercase();
                    let container = table.get(container.as_bytes()).unwrap();
                    assert_eq!(subcommand(container, sub.as_bytes()).unwrap().id, command.id);
                }
            }
        }
        // A trailing NUL byte is part of the name.
        for name in [&b"nosuch"[..], b"get\0", b"GET\0\0", b"\0", b"\0get", b"config\0", b""] {
            assert!(table.get(name).is_none(), "{name:?}");
        }
    }
}
