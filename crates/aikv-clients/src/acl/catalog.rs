//! Looks up commands by the names that ACL rules use: full name (`config|get`) or category. Commands renamed
//! with `rename-command` keep their original names here.

use aikv_db::command::spec::{ACL_NAMES, Acl, Spec};
use std::collections::HashMap;

/// The index of a command in the command table.
pub type CommandId = usize;

/// An index of all commands by name, category and container command.
pub struct CommandCatalog {
    specs: Vec<&'static Spec>,
    by_name: HashMap<&'static str, CommandId>,
    /// Indexed like `specs`, as is `categories`.
    subcommands: Vec<Vec<CommandId>>,
    categories: Vec<Acl>,
}

impl CommandCatalog {
    /// Builds the catalog. A command's ID is its index in `specs`.
    pub fn new(specs: Vec<&'static Spec>) -> CommandCatalog {
        let by_name: HashMap<_, _> = specs.iter().enumerate().map(|(id, spec)| (spec.name, id)).collect();
        let mut subcommands = vec![Vec::new(); specs.len()];
        for (id, spec) in specs.iter().enumerate() {
            if let Some(container) = spec.container() {
                subcommands[by_name[container]].push(id);
            }
        }
        let categories = specs.iter().map(|spec| spec.acl_categories()).collect();
        CommandCatalog { specs, by_name, subcommands, categories }
    }

    /// Returns the number of commands, including subcommands.
    pub(crate) fn len(&self) -> usize {
        self.specs.len()
    }

    /// Finds a command by its full name, ignoring case.
    pub fn find(&self, name: &[u8]) -> Option<CommandId> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        self.by_name.get(name.as_str()).copied()
    }

    /// Returns the spec of a command. `id` must come from this catalog.
    pub fn spec(&self, id: CommandId) -> &'static Spec {
        self.specs[id]
    }

    /// Returns the subcommands of a container command, or an empty slice for other commands.
    pub(crate) fn subcommands(&self, id: CommandId) -> &[CommandId] {
        &self.subcommands[id]
    }

    /// Finds a category by name, ignoring case.
    pub fn category(name: &[u8]) -> Option<Acl> {
        ACL_NAMES.iter().find(|(_, known)| name.eq_ignore_ascii_case(known.as_bytes())).map(|(acl, _)| *acl)
    }

    /// Returns the commands and subcommands in a category, in table order.
    pub fn in_category(&self, category: Acl) -> impl Iterator<Item = CommandId> {
        self.categories.iter().enumerate().filter(move |(_, own)| own.any(category)).map(|(id, _)| id)
    }
}
