//! Turns the syntax tree of a query into a plan: resolves fields, expands words and orders intersections.

use super::node::{Intersection, Kind, Node, Union};
use super::proximity::Proximity;
use super::stop_words::StopWordPhrase;
use super::terms::{Term, TermsLeaf};
use super::values::{RangeLeaf, ShapeLeaf, TagQuery, TagsLeaf};
use super::vector::{QueryVector, Target, VectorLeaf};
use super::{ExecError, Request};
use crate::analysis::{self, CjkRuns, FuzzyMatcher, Matcher, Piece, Splitter, fold_case, split_query_word};
use crate::index::Index;
use crate::index::postings::FieldMask;
use crate::index::shape::{MAX_POINTS, Shape};
use crate::index::small_bytes::SmallBytes;
use crate::index::text::Derived;
use crate::query::{self, Attributes, Dialect, FieldName, NodeKind, Pattern, PatternKind, TagValue};
use crate::schema::{Field, FieldFlags, FieldId, FieldKind, IndexFlags, VectorAlgorithm};
use aikv_sys::budget::Budget;

/// Matching a pattern against one term can take time proportional to the product of their lengths, and cannot
/// be interrupted.
pub(super) const MAX_PATTERN_BYTES: usize = 1_024;
/// The maximum number of shape and vector range clauses in a query. Each may search a whole field.
const MAX_COSTLY_CLAUSES: usize = 4_096;
const CLAUSE_WORK: usize = 300;
const TAG_WORK: usize = 40;
/// The search width if neither the query nor the field sets EF_RUNTIME. Redis' default of 10 misses about one
/// neighbor in eight.
const DEFAULT_EF: usize = 32;
/// Placeholder estimates for clauses whose number of matches is unknown. The values ascend in the order in
/// which such clauses should run.
const RANGE_ESTIMATE: u64 = 1 << 40;
const PATTERN_ESTIMATE: u64 = RANGE_ESTIMATE + 1;
const NEGATION_ESTIMATE: u64 = RANGE_ESTIMATE + 2;
const COSTLY_ESTIMATE: u64 = RANGE_ESTIMATE + 3;
const EVERYTHING_ESTIMATE: u64 = RANGE_ESTIMATE + 4;

type Planned = Result<Node, ExecError>;

/// A query that is bound to the fields of an index and ready to run.
pub(super) struct Plan {
    pub(super) root: Node,
    pub(super) knn: Option<Box<VectorLeaf>>,
    pub(super) distance_names: Vec<Vec<u8>>,
    pub(super) has_proximity: bool,
    /// True if a clause has work that does not shrink with its candidates, such as expanding a pattern.
    pub(super) has_fixed_cost: bool,
    /// The work of planning, until the first time slice has counted it.
    pub(super) unspent_steps: usize,
}

impl Plan {
    pub(super) fn new(index: &Index, request: &Request) -> Result<Plan, ExecError> {
        let (mut costly_clauses, mut work) = (0, 0);
        request.query.root.visit(&mut |node| {
            work += planning_work(&node.kind, index.schema().fields.len());
            if let NodeKind::Term(word) = &node.kind
                && work <= request.limits.max_pause_work
            {
                work += index.synonyms().expansion_steps(word.as_bytes());
                work += index.synonyms().cjk_synonyms(word).map(|it| it.len() * CLAUSE_WORK).sum::<usize>();
            }
            costly_clauses +=
                usize::from(matches!(node.kind, NodeKind::Shape { .. } | NodeKind::VectorRange(_)));
        });
        if costly_clauses > MAX_COSTLY_CLAUSES {
            return Err(ExecError::TooManyCostlyClauses);
        }
        let budget = Budget::with_steps(request.limits.max_pause_work);
        budget.charge(work)?;
        let names = request.query.distance_names();
        for (position, name) in names.iter().enumerate() {
            if index.schema().field_id(name.as_bytes()).is_some() {
                return Err(ExecError::DistanceNameInSchema(name.clone()));
            }
            if names[..position].contains(name) {
                return Err(ExecError::DuplicateDistanceName(name.clone()));
            }
        }
        let mut planner =
            Planner { index, request, names: &names, has_proximity: false, shape_points: 0, budget };
        let fields = request.in_fields.as_ref().map_or(FieldMask::MAX, |fields| planner.text_mask(fields));
        let mut root = planner.node(&request.query.root, Scope { fields, phonetic: None })?;
        let mut knn = None;
        if let Some(query) = &request.query.knn {
            knn = planner.vector(&query.search, Target::Nearest(query.k), Some(&query.distance_name()))?;
            if knn.is_none() {
                root = nothing();
            }
        }
        let mut has_fixed_cost = false;
        root.visit(&mut |node| has_fixed_cost |= matches!(node.estimate, PATTERN_ESTIMATE | COSTLY_ESTIMATE));
        let has_proximity = planner.has_proximity;
        let unspent_steps = request.limits.max_pause_work - planner.budget.steps_left();
        Ok(Plan {
            root,
            knn,
            has_fixed_cost,
            distance_names: names.into_iter().map(String::into_bytes).collect(),
            has_proximity,
            unspent_steps,
        })
    }

    pub(super) fn vector_leaf(&self, name_index: usize) -> Option<&VectorLeaf> {
        let mut found = self.knn.as_deref().filter(|leaf| leaf.name_index == Some(name_index));
        if found.is_none() {
            self.root.visit(&mut |node| match &node.kind {
                Kind::Vector(leaf) if leaf.name_index == Some(name_index) => found = Some(leaf),
                _ => {}
            });
        }
        found
    }
}

/// Estimates the work of parsing, planning and freeing one clause, without its children.
fn planning_work(kind: &NodeKind, field_count: usize) -> usize {
    // A CJK character takes three bytes, and each such character becomes a clause.
    let pieces = |word: &String| if word.is_ascii() { 1 } else { word.len() / 3 + 1 };
    let (clauses, tags) = match kind {
        NodeKind::Term(text)
        | NodeKind::Pattern(Pattern { text, .. })
        | NodeKind::Fuzzy { term: text, .. } => (pieces(text), 0),
        NodeKind::Phrase(words) => (words.iter().map(pieces).sum(), 0),
        NodeKind::InFields { fields, .. } => (fields.len(), 0),
        NodeKind::Tags { values, .. } => (1, values.len()),
        _ => (1, 0),
    };
    clauses * (CLAUSE_WORK + field_count) + tags * TAG_WORK
}

/// The settings that text clauses inherit from their ancestors.
#[derive(Clone, Copy)]
struct Scope {
    fields: FieldMask,
    phonetic: Option<bool>,
}

/// Checks a parsed query against the schema and builds its [`Plan`].
struct Planner<'a> {
    index: &'a Index,
    request: &'a Request,
    names: &'a [String],
    shape_points: usize,
    /// Limits the work of planning, which cannot pause.
    budget: Budget,
    has_proximity: bool,
}

fn union(children: Vec<Node>) -> Node {
    let estimate = children.iter().fold(0u64, |sum, child| sum.saturating_add(child.estimate));
    Node::new(Kind::Or(Union::new(children)), estimate)
}

fn nothing() -> Node {
    Node::new(Kind::Nothing, 0)
}

impl<'a> Planner<'a> {
    fn node(&mut self, node: &query::Node, mut scope: Scope) -> Planned {
        scope.phonetic = node.attributes.phonetic.or(scope.phonetic);
        let mut planned = match &node.kind {
            NodeKind::And(children) => {
                let children = self.nodes(children, scope)?;
                self.intersection(children, self.proximity(node.attributes))
            }
            NodeKind::Or(children) => union(self.nodes(children, scope)?),
            NodeKind::Not(child) => {
                Node::new(Kind::Not(Box::new(self.node(child, scope)?)), NEGATION_ESTIMATE)
            }
            NodeKind::Optional(child) => {
                Node::new(Kind::Optional(Box::new(self.node(child, scope)?)), u64::MAX)
            }
            NodeKind::InFields { fields, child } => self.in_fields(fields, child, node.attributes, scope)?,
            NodeKind::Term(word) if node.attributes.is_verbatim => {
                self.phrase(std::iter::once(word.as_str()), scope)?
            }
            leaf => self.leaf(leaf, scope)?,
        };
        planned.weight *= node.attributes.weight.unwrap_or(1.0);
        Ok(planned)
    }

    fn nodes(&mut self, nodes: &[query::Node], scope: Scope) -> Result<Vec<Node>, ExecError> {
        nodes.iter().map(|node| self.node(node, scope)).collect()
    }

    fn in_fields(
        &mut self,
        names: &[FieldName],
        child: &query::Node,
        attributes: Attributes,
        mut scope: Scope,
    ) -> Planned {
        let mut fields = Vec::new();
        for name in names {
            fields.extend(self.resolve(name, Some("TEXT"))?);
        }
        scope.fields &= self.text_mask(&fields);
        // In `@field:(a b)=>{$slop: 1}`, the slop is attached to the field clause but applies to the words
        // `a` and `b`.
        let NodeKind::And(children) = &child.kind else { return self.node(child, scope) };
        let slop = attributes.slop.or(child.attributes.slop);
        let in_order = attributes.in_order.or(child.attributes.in_order);
        scope.phonetic = child.attributes.phonetic.or(scope.phonetic);
        let children = self.nodes(children, scope)?;
        let planned =
            self.intersection(children, self.proximity(Attributes { slop, in_order, ..attributes }));
        Ok(Node { weight: child.attributes.weight.unwrap_or(1.0), ..planned })
    }

    fn leaf(&mut self, leaf: &NodeKind, scope: Scope) -> Planned {
        let range = |leaf| Node::new(Kind::Range(Box::new(leaf)), RANGE_ESTIMATE);
        let planned = match leaf {
            NodeKind::All => Some(Node::new(Kind::All, EVERYTHING_ESTIMATE)),
            NodeKind::Term(word) => Some(self.word_or_cjk_synonyms(word, scope)?),
            NodeKind::Phrase(words) => Some(self.phrase(words.iter().map(String::as_str), scope)?),
            NodeKind::Pattern(pattern) => Some(self.text_pattern(pattern, scope)?),
            NodeKind::Fuzzy { term, distance } => Some(self.fuzzy(term, (*distance).into(), scope)),
            NodeKind::Tags { field, values } => {
                self.resolve(field, Some("TAG"))?.map(|field| self.tags(field, values)).transpose()?
            }
            NodeKind::Numeric { field, range: bounds } => {
                self.resolve(field, Some("NUMERIC"))?.map(|field| range(RangeLeaf::numeric(field, *bounds)))
            }
            NodeKind::Geo { field, circle } => {
                self.resolve(field, Some("GEO"))?.map(|field| range(RangeLeaf::circle(field, *circle)))
            }
            NodeKind::Shape { field, relation, wkt } => {
                self.resolve(field, Some("GEOSHAPE"))?.map(|it| self.shape(it, *relation, wkt)).transpose()?
            }
            NodeKind::VectorRange(query) => {
                let (target, name) = (Target::Radius(query.radius), &query.search.distance_alias);
                let leaf = self.vector(&query.search, target, name.as_ref())?;
                leaf.map(|leaf| Node::new(Kind::Vector(leaf), COSTLY_ESTIMATE))
            }
            NodeKind::Missing(name) => {
                self.resolve(name, None)?.map(|it| self.missing(it, name)).transpose()?
            }
            _ => None,
        };
        Ok(planned.unwrap_or_else(nothing))
    }

    /// Finds a field of the `expected` type. Returns `None` if the field is not indexed. In dialect 1, an
    /// unknown field or a wrong type also gives `None` instead of an error. On `None`, the caller plans a
    /// clause that matches nothing.
    fn resolve(
        &self,
        field: &FieldName,
        expected: Option<&'static str>,
    ) -> Result<Option<FieldId>, ExecError> {
        let (name, offset) = (field.name.clone(), field.offset);
        let error = match (self.index.schema().field_id(name.as_bytes()), expected) {
            (None, _) => ExecError::UnknownField { offset, name },
            (Some(id), Some(expected)) if self.field(id).kind.name() != expected => {
                ExecError::WrongFieldType { expected, offset, name }
            }
            (Some(id), _) => return Ok(self.field(id).is_indexed().then_some(id)),
        };
        if self.request.dialect == Dialect::V1 { Ok(None) } else { Err(error) }
    }

    fn field(&self, id: FieldId) -> &'a Field {
        self.index.schema().field(id)
    }

    fn text_mask(&self, fields: &[FieldId]) -> FieldMask {
        let mask = fields.iter().fold(0, |mask, field| mask | self.index.field(*field).text_mask());
        if mask != 0 && self.index.schema().flags.contains(IndexFlags::NO_FIELDS) {
            FieldMask::MAX
        } else {
            mask
        }
    }

    /// Returns the text fields that satisfy a condition.
    fn mask_where(&self, condition: impl Fn(&Field) -> bool) -> FieldMask {
        let fields =
            (0..self.index.schema().fields.len()).map(FieldId).filter(|id| condition(self.field(*id)));
        fields.fold(0, |mask, id| mask | self.index.field(id).text_mask())
    }

    fn proximity(&self, attributes: Attributes) -> Option<Proximity> {
        let slop = attributes.slop.or(self.request.slop);
        let in_order = attributes.in_order.unwrap_or(self.request.in_order);
        (slop.is_some() || in_order).then(|| Proximity { slop: slop.unwrap_or(u32::MAX), in_order })
    }

    fn intersection(&mut self, mut children: Vec<Node>, proximity: Option<Proximity>) -> Node {
        self.has_proximity |= proximity.is_some();
        if !proximity.is_some_and(|proximity| proximity.in_order) {
            children.sort_by_key(|child| child.estimate);
        }
        let Some(estimate) = children.iter().map(|child| child.estimate).min() else { return nothing() };
        Node::new(Kind::And(Box::new(Intersection::new(children, proximity))), estimate)
    }

    /// Plans the union of `terms`. Leaves out the terms that are not in the index.
    fn terms(&self, terms: impl IntoIterator<Item = Term>) -> Node {
        let mut estimate = 0;
        let existing = terms.into_iter().filter(|term| {
            self.index.text().postings(&term.text).inspect(|postings| estimate += postings.len()).is_some()
        });
        let leaf = TermsLeaf::with_terms(existing.collect());
        Node::new(Kind::Terms(Box::new(leaf)), estimate)
    }

    /// A CJK word is indexed character by character, and so not under its synonym groups. The query must
    /// search for each such synonym as a phrase.
    fn word_or_cjk_synonyms(&mut self, text: &str, scope: Scope) -> Planned {
        let (word, synonyms) = (self.word(text, scope)?, self.index.synonyms());
        let mut phrases = synonyms.cjk_synonyms(text).peekable();
        if self.request.verbatim
            || self.index.schema().cjk_runs() == CjkRuns::Whole
            || phrases.peek().is_none()
        {
            return Ok(word);
        }
        let mut children = vec![word];
        for phrase in phrases.filter(|phrase| *phrase != text) {
            children.push(self.phrase(std::iter::once(phrase.as_str()), scope)?);
        }
        if analysis::is_cjk_phrase(text.as_bytes()) {
            let groups = synonyms.groups_of(text.as_bytes()).iter();
            children.push(self.terms(groups.map(|it| Term::new(Derived::Synonym.term(it), scope.fields))));
        }
        Ok(union(children))
    }

    /// Plans a word together with its synonyms, its phonetic code and its stem.
    fn word(&mut self, text: &str, scope: Scope) -> Planned {
        let pieces = split_query_word(text, self.index.schema().cjk_runs());
        let ([word], false) = (&pieces[..], self.request.verbatim || text.is_empty()) else {
            return self.phrase(std::iter::once(text), scope);
        };
        let mut terms = Vec::with_capacity(4);
        terms.push(Term::new(SmallBytes::new(word), scope.fields));
        self.budget.charge(self.index.synonyms().expansion_steps(word))?;
        let groups = self.index.synonyms().groups_of(word);
        terms.extend(groups.iter().map(|group| Term::new(Derived::Synonym.term(group), scope.fields)));
        let phonetic_fields = self.mask_where(|it| matches!(it.kind, FieldKind::Text(text) if text.phonetic));
        match (scope.phonetic, phonetic_fields & scope.fields) {
            (Some(_), 0) => return Err(ExecError::NotPhonetic),
            (Some(false), _) | (None, 0) => {}
            (_, fields) => {
                let code = analysis::phonetic_code(word);
                terms.extend(code.map(|code| Term::new(Derived::Phonetic.term(&code), fields)));
            }
        }
        let mut stem_fields = scope.fields;
        if stem_fields != FieldMask::MAX {
            stem_fields &= !self.mask_where(|it| matches!(it.kind, FieldKind::Text(text) if text.no_stem));
        }
        // A word that is its own stem, such as `run`, is indexed without a stem term. A query for `running`
        // must therefore look up both the stem term `+run` and the plain word `run`.
        let stem = analysis::stem(word, self.request.language.unwrap_or(self.index.schema().language));
        terms.push(Term::new(Derived::Stem.term(stem.as_ref().unwrap_or(word)), stem_fields));
        terms.extend(stem.map(|stem| Term::new(SmallBytes::new(&stem), stem_fields)));
        Ok(self.terms(terms))
    }

    /// Plans adjacent words without expanding them.
    fn phrase<'w>(&mut self, words: impl Iterator<Item = &'w str>, scope: Scope) -> Planned {
        let mut children = Vec::new();
        let pieces = words.flat_map(|word| split_query_word(word, self.index.schema().cjk_runs()));
        for word in pieces.filter(|word| !self.index.stop_words().contains(word)) {
            let indexes_empty = |field: &Field| field.flags.contains(FieldFlags::INDEX_EMPTY);
            if word.is_empty()
                && scope.fields != FieldMask::MAX
                && self.mask_where(indexes_empty) & scope.fields == 0
            {
                return Err(ExecError::EmptyNotIndexed);
            }
            children.push(self.terms([Term::new(SmallBytes::new(&word), scope.fields)]));
        }
        Ok(self.adjacent(children))
    }

    fn adjacent(&mut self, mut children: Vec<Node>) -> Node {
        if children.len() == 1 {
            return children.remove(0);
        }
        self.intersection(children, Some(Proximity::PHRASE))
    }

    fn splitter(&self) -> Splitter<'a> {
        Splitter::new(self.index.schema().cjk_runs(), self.index.stop_words())
    }

    fn piece(&self, piece: Piece, scope: Scope) -> Node {
        match piece {
            Piece::Exact(term) => self.terms([Term::new(SmallBytes::new(&term), scope.fields)]),
            Piece::Inexact(matcher) => expansion(matcher, scope),
        }
    }

    fn pieces(&mut self, pieces: Vec<Piece>, scope: Scope) -> Node {
        let children = pieces.into_iter().map(|piece| self.piece(piece, scope)).collect();
        self.adjacent(children)
    }

    /// Plans the matches of a split pattern in which a wildcard stands for a stop word, as `d’or` is for
    /// `d’or*`. Returns `None` if there can be none, or if the index has none of the other words either.
    fn stop_word_phrase(&self, pattern: &Pattern, scope: Scope) -> Result<Option<Node>, ExecError> {
        let split = || self.splitter().split_whole_pattern(pattern).unwrap_or_default();
        let stop_words = self.index.stop_words();
        let (mut children, mut wildcards, mut has_stop_word) = (Vec::new(), Vec::new(), false);
        for piece in split() {
            match &piece {
                Piece::Exact(term) if stop_words.contains(term) => {}
                Piece::Exact(_) => children.push(self.piece(piece, scope)),
                Piece::Inexact(matcher) => {
                    self.budget.charge(stop_words.iter().map(|word| matcher.steps(word)).sum())?;
                    has_stop_word |= stop_words.iter().any(|word| piece.matches_token(word));
                    wildcards.push(self.piece(piece, scope));
                }
            }
        }
        if children.is_empty() && wildcards.len() > 1 {
            // In `*d’or*`, either wildcard can stand for the word that is indexed.
            children.push(union(wildcards));
        }
        if !has_stop_word || children.is_empty() {
            return Ok(None);
        }
        let phrase = StopWordPhrase::new(split(), scope.fields);
        let intersection = Intersection::new(children, None).with_phrase(phrase);
        Ok(Some(Node::new(Kind::And(Box::new(intersection)), PATTERN_ESTIMATE)))
    }

    fn text_pattern(&mut self, pattern: &Pattern, scope: Scope) -> Planned {
        let Some(whole) = self.matcher(pattern.kind, pattern.text.as_bytes())? else { return Ok(nothing()) };
        let Some(pieces) = self.splitter().split_pattern(pattern) else { return Ok(expansion(whole, scope)) };
        let indexed = self.pieces(pieces, scope);
        Ok(match self.stop_word_phrase(pattern, scope)? {
            Some(unindexed) => union(vec![indexed, unindexed]),
            None => indexed,
        })
    }

    /// A split word is also compared as a whole, because its punctuation may be the typo.
    fn fuzzy(&mut self, word: &str, distance: usize, scope: Scope) -> Node {
        let whole = expansion(Matcher::Fuzzy(FuzzyMatcher::new(word.as_bytes(), distance)), scope);
        match self.splitter().split_fuzzy(word, distance) {
            Some(pieces) => union(vec![self.pieces(pieces, scope), whole]),
            None => whole,
        }
    }

    /// Returns `None` if the pattern is too short to match anything.
    fn matcher(&self, kind: PatternKind, text: &[u8]) -> Result<Option<Matcher>, ExecError> {
        if text.len() > MAX_PATTERN_BYTES {
            return Err(ExecError::PatternTooLong(match kind {
                PatternKind::Prefix => "PREFIX",
                PatternKind::Suffix => "SUFFIX",
                PatternKind::Infix => "INFIX",
                PatternKind::Wildcard => "Wildcard",
            }));
        }
        let is_long_enough =
            kind == PatternKind::Wildcard || text.len() >= self.request.limits.min_prefix_len;
        Ok(is_long_enough.then(|| Matcher::Pattern { kind, text: text.to_vec() }))
    }

    fn tags(&self, id: FieldId, values: &[TagValue]) -> Planned {
        let field = self.field(id);
        let (FieldKind::Tag(options), Some(tags)) = (&field.kind, self.index.field(id).tags()) else {
            return Ok(nothing());
        };
        let normalize =
            |tag: &[u8]| if options.case_sensitive { tag.to_vec() } else { fold_case(tag).into() };
        let (mut queries, mut estimate) = (Vec::new(), 0);
        for value in values {
            match value {
                TagValue::Exact(tag) if tag.is_empty() && !field.flags.contains(FieldFlags::INDEX_EMPTY) => {
                    return Err(ExecError::EmptyNotIndexed);
                }
                TagValue::EmptyParameter => {
                    estimate += tags.sets().get(&b""[..]).map_or(0, |ids| ids.len());
                    queries.push(TagQuery::Exact(Vec::new()));
                }
                TagValue::Exact(tag) => {
                    let tag = normalize(tag);
                    estimate += tags.sets().get(&tag[..]).map_or(0, |ids| ids.len());
                    queries.push(TagQuery::Exact(tag));
                }
                TagValue::Pattern(pattern) => {
                    let matcher = self.matcher(pattern.kind, &normalize(pattern.text.as_bytes()))?;
                    queries.extend(matcher.map(TagQuery::Pattern));
                }
            }
        }
        if values.iter().any(|value| matches!(value, TagValue::Pattern(_))) {
            estimate = PATTERN_ESTIMATE;
        }
        Ok(Node::new(Kind::Tags(Box::new(TagsLeaf::new(id, queries))), estimate))
    }

    fn shape(&mut self, id: FieldId, relation: query::ShapeRelation, wkt: &str) -> Planned {
        let FieldKind::GeoShape(system) = self.field(id).kind else { return Ok(nothing()) };
        let shape = Shape::parse(wkt.as_bytes(), system)?;
        self.shape_points += shape.point_count();
        if self.shape_points > MAX_POINTS {
            return Err(ExecError::TooManyCostlyClauses);
        }
        self.budget.charge(shape.validation_steps()?)?;
        shape.validate()?;
        Ok(Node::new(Kind::Shape(Box::new(ShapeLeaf::new(id, relation, shape))), COSTLY_ESTIMATE))
    }

    fn missing(&self, id: FieldId, name: &FieldName) -> Planned {
        let field = self.field(id);
        if !field.flags.contains(FieldFlags::INDEX_MISSING) {
            return Err(ExecError::MissingNotIndexed(name.clone()));
        }
        Ok(Node::new(Kind::Missing(id), self.index.field(id).missing().len()))
    }

    fn vector(
        &self,
        search: &query::VectorSearch,
        target: Target,
        name: Option<&String>,
    ) -> Result<Option<Box<VectorLeaf>>, ExecError> {
        let Some(id) = self.resolve(&search.field, Some("VECTOR"))? else { return Ok(None) };
        let FieldKind::Vector(options) = &self.field(id).kind else { return Ok(None) };
        if search.blob.len() != options.blob_bytes() {
            return Err(ExecError::BlobSize { actual: search.blob.len(), expected: options.blob_bytes() });
        }
        if options.algorithm == VectorAlgorithm::Flat
            && (search.ef_runtime.is_some() || search.epsilon.is_some())
        {
            return Err(ExecError::VectorOption);
        }
        let query =
            QueryVector::decode(&search.blob, options.element_type).ok_or(ExecError::VectorNotFinite)?;
        let ef = search.ef_runtime.or(options.ef_runtime).unwrap_or(DEFAULT_EF);
        let mut leaf = Box::new(VectorLeaf::new(id, query, target, ef));
        leaf.name_index = self.names.iter().position(|known| Some(known) == name);
        Ok(Some(leaf))
    }
}

fn expansion(matcher: Matcher, scope: Scope) -> Node {
    Node::new(Kind::Terms(Box::new(TermsLeaf::with_pattern(matcher, scope.fields))), PATTERN_ESTIMATE)
}
