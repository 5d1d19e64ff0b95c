//! The input of a permission check, and the databases that it accesses.

use super::catalog::CommandId;
use super::selector::{READ, WRITE};
use aikv_config::Config;
use aikv_db::command::args::{db_index, is_keyword};
use aikv_db::command::spec::{Acl, DbAccess, Flags, KeySpec, Spec, access};
use aikv_db::command::table::Command;
use aikv_db::resp::Args;

/// A command whose permissions are to be checked.
#[derive(Clone, Copy)]
pub struct AclRequest<'a> {
    pub(super) id: CommandId,
    pub(super) spec: &'a Spec,
    pub(super) args: Args<'a>,
    /// The database that is selected when the command runs.
    pub(super) db: usize,
    /// Number of databases on the server.
    pub(super) db_count: usize,
    /// The option `acl-strict-keys`.
    pub(super) has_strict_keys: bool,
}

impl<'a> AclRequest<'a> {
    /// Describes a command that runs in database `db` of a server with `db_count` databases.
    pub fn new(command: &Command, args: Args<'a>, db: usize, db_count: usize) -> AclRequest<'a> {
        AclRequest { id: command.id, spec: command.spec, args, db, db_count, has_strict_keys: true }
    }

    /// Applies `acl-strict-keys`. Without this call, the check is strict.
    pub(crate) fn under(self, config: &Config) -> AclRequest<'a> {
        AclRequest { has_strict_keys: config.acl_strict_keys, ..self }
    }

    /// Returns the permissions that the command needs for every key, or 0.
    pub(super) fn permissions_for_all_keys(&self) -> u8 {
        let needs = |flag, bit| if self.has_strict_keys && self.spec.flags.has(flag) { bit } else { 0 };
        needs(Flags::READS_ALL_KEYS, READ) | needs(Flags::WRITES_ALL_KEYS, WRITE)
    }

    /// Returns the database that is selected when the command runs.
    pub fn db(&self) -> usize {
        self.db
    }

    /// Iterates over the databases that the command accesses, unless it accesses all. Each comes with the
    /// index of the argument that names it, which is 0 for the selected database. An invalid argument is
    /// left out, because the command rejects it.
    pub fn databases(&self) -> impl Iterator<Item = (usize, usize)> {
        let AclRequest { spec, args, db, db_count, .. } = *self;
        let (uses_selected, indexes) = match spec.databases {
            DbAccess::Implied => (self.accesses_data(), 0..0),
            DbAccess::Selected | DbAccess::All => (true, 0..0),
            DbAccess::Selects => (false, 1..2),
            DbAccess::Pair => (false, 1..3),
            DbAccess::Destination => (true, 2..3),
            DbAccess::DestinationOption => (true, 4..args.len()),
        };
        let names_db = move |index: &usize| {
            spec.databases != DbAccess::DestinationOption || is_keyword(args.get(index - 1), "db")
        };
        let parse = move |index| Some((index, db_index(args.try_get(index)?, db_count).ok()?));
        indexes.filter(names_db).filter_map(parse).chain(uses_selected.then_some((0, db)))
    }

    fn accesses_data(&self) -> bool {
        let spec = self.spec;
        let is_key = |key: &KeySpec| key.access & access::NOT_KEY == 0;
        // The keys of EXEC are optional.
        let has_keys = self.args.len() > 1 && (spec.get_keys.is_some() || spec.keys.iter().any(is_key));
        has_keys
            || spec.flags.any(Flags::READONLY | Flags::WRITE | Flags::SCRIPT_RUNNER | Flags::MODULE)
            || spec.acl.any(Acl::KEYSPACE | Acl::READ | Acl::WRITE)
    }
}
