//! The databases that a selector allows. The rules `alldbs`, `resetdbs` and `db=` come from Valkey 9.1.

use super::{AclRequest, Denial, DenialReason, RuleError};
use aikv_db::command::spec::DbAccess;
use std::collections::BTreeSet;

/// A set of databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Databases {
    #[default]
    All,
    /// The numbers may exceed the option `databases`, so that servers can share an ACL file.
    Only(BTreeSet<usize>),
}

impl Databases {
    /// Parses the comma-separated numbers of a `db=` rule.
    pub(super) fn parse(list: &[u8]) -> Result<Databases, RuleError> {
        list.split(|byte| *byte == b',').map(parse_number).collect::<Result<_, _>>().map(Databases::Only)
    }

    pub(super) fn is_all(&self) -> bool {
        matches!(self, Databases::All)
    }

    pub(super) fn contains(&self, db: usize) -> bool {
        match self {
            Databases::All => true,
            Databases::Only(allowed) => allowed.contains(&db),
        }
    }

    /// Checks that the set has every database that the request accesses.
    pub(super) fn check(&self, request: &AclRequest<'_>) -> Result<(), Denial> {
        let denied_index = match request.spec.databases {
            _ if self.is_all() => None,
            DbAccess::All => (0..request.db_count).any(|db| !self.contains(db)).then_some(0),
            _ => request.databases().find(|(_, db)| !self.contains(*db)).map(|(index, _)| index),
        };
        denied_index.map_or(Ok(()), |index| Err(Denial { reason: DenialReason::Database, index }))
    }

    /// Returns the rule that allows these databases, or an empty string if there are none.
    pub(super) fn text(&self) -> String {
        match self {
            Databases::All => "alldbs".into(),
            Databases::Only(allowed) if allowed.is_empty() => String::new(),
            Databases::Only(allowed) => {
                format!("db={}", allowed.iter().map(usize::to_string).collect::<Vec<_>>().join(","))
            }
        }
    }
}

fn parse_number(text: &[u8]) -> Result<usize, RuleError> {
    let ([b'+' | b'-', digits @ ..] | digits) = text;
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(RuleError::Syntax);
    }
    let number = String::from_utf8_lossy(text).parse::<i32>().ok();
    number.and_then(|db| usize::try_from(db).ok()).ok_or(RuleError::DatabaseOutOfRange)
}
