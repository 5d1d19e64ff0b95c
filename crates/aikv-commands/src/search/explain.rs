//! FT.EXPLAIN and FT.EXPLAINCLI, which show how a query is parsed and expanded.

use super::options::engine_error;
use super::request::SearchRequest;
use super::{OldError, READS_INDEX, find_index, index_entry};
use aikv_db::budget::Budget;
use aikv_db::command::cluster_scope::ClusterScope;
use aikv_db::command::spec::Spec;
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome};
use aikv_search::analysis::{self, Language};
use aikv_search::exec::Execution;
use aikv_search::index::Index;
use aikv_search::query::{self, Attributes, Expander};
use aikv_search::schema::{FieldKind, TextOptions};

const EXPLAIN: Spec = Spec {
    arity: -3,
    complexity: "O(N) where N is the length of the query.",
    usage: "index query [VERBATIM] [LANGUAGE language] [PARAMS count name value [name value ...]] \
        [DIALECT dialect]",
    cluster_scope: ClusterScope::Node,
    ..READS_INDEX
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (Spec { name: "ft.explain", summary: "Returns the structure of a query.", ..EXPLAIN }, explain),
    (
        Spec {
            name: "ft.explaincli",
            summary: "Returns the structure of a query as a list of lines.",
            ..EXPLAIN
        },
        explain_lines,
    ),
];

fn explain(ctx: &mut Ctx<'_>) -> CmdResult {
    let text = describe(ctx)?;
    ctx.reply.bulk_str(&text);
    Ok(Outcome::Done)
}

fn explain_lines(ctx: &mut Ctx<'_>) -> CmdResult {
    let text = describe(ctx)?.replace('\r', " ");
    ctx.reply.array(text.split('\n').count());
    for line in text.split('\n') {
        ctx.reply.status(line.as_bytes());
    }
    Ok(Outcome::Done)
}

fn describe(ctx: &mut Ctx<'_>) -> Result<String, CmdError> {
    let id = find_index(ctx, ctx.args.get(1), OldError::AboutQuery)?;
    let SearchRequest { query, options, .. } = SearchRequest::parse(ctx.args.skip(2), ctx.config)?;
    let index = index_entry(ctx, id)?.index();
    let query = options.parse_query(&query, index, ctx.config)?;
    let language = options.language.unwrap_or(index.schema().language);
    let text = query::explain(
        &query,
        &Expansions { index, language, is_verbatim: options.verbatim, budget: ctx.budget },
    );
    ctx.budget.status()?;
    // Create an execution only to validate the query against the schema.
    Execution::new(index, options.engine_request(query, ctx)).map_err(engine_error)?;
    text.map_err(engine_error)
}

/// Lists the expansions of a word in the notation of Redis: `~group`, `<phonetic code` and `+stem`.
struct Expansions<'a> {
    index: &'a Index,
    language: Language,
    is_verbatim: bool,
    budget: &'a Budget,
}

impl Expansions<'_> {
    fn can_afford(&self, word: &str, fields: Option<&[&str]>) -> bool {
        let lookups = self.index.schema().fields.len() * fields.map_or(1, <[_]>::len);
        self.budget.status().is_ok()
            && self.budget.charge(lookups + self.index.synonyms().expansion_steps(word.as_bytes())).is_ok()
    }

    fn has_field(&self, names: Option<&[&str]>, predicate: fn(&TextOptions) -> bool) -> bool {
        self.index.schema().fields.iter().any(|field| {
            matches!(&field.kind, FieldKind::Text(options) if predicate(options))
                && names.is_none_or(|names| names.iter().any(|name| name.as_bytes() == field.name))
        })
    }
}

impl Expander for Expansions<'_> {
    fn expand(&self, word: &str, fields: Option<&[&str]>, attributes: &Attributes) -> Vec<String> {
        if self.is_verbatim || attributes.is_verbatim || word.is_empty() || !self.can_afford(word, fields) {
            return Vec::new();
        }
        let marked = |mark: &str, term: &[u8]| format!("{mark}{}", String::from_utf8_lossy(term));
        let word = word.as_bytes();
        let mut terms: Vec<_> =
            self.index.synonyms().groups_of(word).iter().map(|id| marked("~", id)).collect();
        if attributes.phonetic != Some(false) && self.has_field(fields, |options| options.phonetic) {
            terms.extend(analysis::phonetic_code(word).map(|code| marked("<", &code)));
        }
        if self.has_field(fields, |options| !options.no_stem) {
            let stem = analysis::stem(word, self.language);
            terms.push(marked("+", stem.as_deref().unwrap_or(word)));
            terms.extend(stem.map(|stem| marked("", &stem)));
        }
        terms
    }
}
