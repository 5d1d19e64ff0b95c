//! Lists the text clauses of a query, for highlighting and spelling correction.

use crate::query::{Node, NodeKind, Pattern, Query};
use crate::schema::{FieldId, Schema};
use std::rc::Rc;

/// A leaf of a query that matches words in text fields.
pub(crate) struct TextClause<'a> {
    pub(crate) kind: ClauseKind<'a>,
    /// The fields to which the clause is restricted. `None` means all.
    pub(crate) fields: Option<Rc<[FieldId]>>,
    /// True if the clause is nested in an odd number of negations.
    pub(crate) is_negated: bool,
}

/// The words or the pattern that a text clause searches for.
#[derive(Clone, Copy)]
pub(crate) enum ClauseKind<'a> {
    Term(&'a String),
    Phrase(&'a [String]),
    Pattern(&'a Pattern),
    Fuzzy { term: &'a str, distance: usize },
}

impl<'a> ClauseKind<'a> {
    /// Returns the complete words that the clause looks up.
    pub(crate) fn words(self) -> &'a [String] {
        match self {
            ClauseKind::Term(word) => std::slice::from_ref(word),
            ClauseKind::Phrase(words) => words,
            ClauseKind::Pattern(_) | ClauseKind::Fuzzy { .. } => &[],
        }
    }
}

/// Returns the text clauses in query order.
pub(crate) fn text_clauses<'a>(query: &'a Query, schema: &Schema) -> Vec<TextClause<'a>> {
    let mut clauses = Vec::new();
    collect(&query.root, schema, None, false, &mut clauses);
    clauses
}

/// The parser limits the depth of the recursion.
fn collect<'a>(
    node: &'a Node,
    schema: &Schema,
    fields: Option<&Rc<[FieldId]>>,
    is_negated: bool,
    clauses: &mut Vec<TextClause<'a>>,
) {
    let kind = match &node.kind {
        NodeKind::Term(word) if node.attributes.is_verbatim => ClauseKind::Phrase(std::slice::from_ref(word)),
        NodeKind::Term(word) => ClauseKind::Term(word),
        NodeKind::Phrase(words) => ClauseKind::Phrase(words),
        NodeKind::Pattern(pattern) => ClauseKind::Pattern(pattern),
        NodeKind::Fuzzy { term, distance } => ClauseKind::Fuzzy { term, distance: usize::from(*distance) },
        NodeKind::Not(child) => return collect(child, schema, fields, !is_negated, clauses),
        NodeKind::InFields { fields: names, child } => {
            let named = names.iter().filter_map(|field| schema.field_id(field.name.as_bytes()));
            let mut allowed: Vec<_> = named.filter(|id| fields.is_none_or(|all| all.contains(id))).collect();
            allowed.sort();
            allowed.dedup();
            return collect(child, schema, Some(&allowed.into()), is_negated, clauses);
        }
        _ => {
            for child in node.children() {
                collect(child, schema, fields, is_negated, clauses);
            }
            return;
        }
    };
    clauses.push(TextClause { kind, fields: fields.cloned(), is_negated });
}
