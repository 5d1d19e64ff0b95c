//! The clauses of FT.HYBRID, and the fusion of its text ranking with its vector ranking.
//!
//! Each ranking is a separate query. Each hit becomes a *candidate*: an input row with three extra cells for
//! the key, the score and the ranking that found the hit. Candidates from several shards can be concatenated
//! before they are fused.

use super::value::set_cell;
use super::{AggregateError, KEY_PROPERTY, Plan, Property, Row, SCORE_PROPERTY, Source, Steps, Value};
use crate::args::ArgError::{self, Malformed};
use crate::args::{Arguments, Code, parse_count, parse_number};
use crate::exec::Scorer;
use crate::query::{
    self, FieldName, Knn, Node, NodeKind, ParseOptions, Query, VectorOption, VectorRange, VectorSearch,
    VectorUse, check_shard_ratio, lossy,
};
use crate::schema::DistanceMetric;
use hashbrown::HashMap;

const DEFAULT_K: usize = 10;
const DEFAULT_WINDOW: usize = 20;
const DEFAULT_RRF_CONSTANT: f64 = 60.0;
const DEFAULT_LINEAR_WEIGHTS: [f64; 2] = [0.3, 0.7];
/// The name under which a range query reports each hit's vector distance. A range query reports distances
/// only if it has such an alias.
const RANGE_DISTANCE: &str = "__vsim_distance";
const NO_DIALECT: ArgError = Malformed(
    "DIALECT is not supported in FT.HYBRID or any of its subqueries. Please check the documentation on \
     search-default-dialect configuration.",
);

/// One of the two queries of FT.HYBRID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ranking {
    /// The SEARCH clause.
    Text,
    /// The VSIM clause.
    Vector,
}

impl Ranking {
    /// Both rankings, in the order of their clauses.
    pub const ALL: [Ranking; 2] = [Ranking::Text, Ranking::Vector];

    /// Returns the keyword of the ranking's clause.
    pub fn name(self) -> &'static str {
        match self {
            Ranking::Text => "SEARCH",
            Ranking::Vector => "VSIM",
        }
    }
}

/// The selection of the VSIM clause: KNN with its K, or RANGE with its radius.
#[derive(Clone, Copy, Debug)]
enum Neighbors {
    Nearest(usize),
    Within(f64),
}

/// The method of the COMBINE clause.
#[derive(Clone, Copy, Debug)]
enum Fusion {
    /// Reciprocal rank fusion: each ranking adds `1 / (constant + rank)`.
    Reciprocal { constant: f64 },
    /// A weighted sum of the scores, with one weight per ranking.
    Linear { weights: [f64; 2] },
}

/// The SEARCH, VSIM and COMBINE clauses.
#[derive(Clone, Debug)]
pub struct Hybrid {
    text: Vec<u8>,
    scorer: Option<Scorer>,
    vector_field: String,
    /// The query vector: either a parameter reference (`$name`) or the bytes of the vector.
    vector: Vec<u8>,
    neighbors: Neighbors,
    vector_options: Vec<VectorOption>,
    filter: Option<Vec<u8>>,
    fusion: Fusion,
    /// The number of hits that each ranking contributes to the fusion.
    window: usize,
    /// The YIELD_SCORE_AS name of each ranking's score, indexed by `Ranking`.
    aliases: [Option<String>; 2],
    combined_alias: Option<String>,
    /// NOSORT: the reply has all fused rows, instead of the best ten.
    is_unsorted: bool,
}

impl Hybrid {
    /// Consumes the optional number of queries, the SEARCH clause and the VSIM clause, in that order.
    ///
    /// # Errors
    /// Fails if a clause is missing or malformed.
    pub fn parse(args: &mut Arguments<'_>) -> Result<Hybrid, AggregateError> {
        if !args.take_keyword("SEARCH") {
            let invalid = |_| Code::Syntax.error("Invalid subqueries count: expected an unsigned integer");
            if args.count("SEARCH", 1).map_err(invalid)? != Ranking::ALL.len() {
                return Err(Malformed("FT.HYBRID currently supports only two subqueries").into());
            }
            if !args.take_keyword("SEARCH") {
                return Err(Code::Syntax.error("SEARCH keyword is required").into());
            }
        }
        let mut hybrid = Hybrid {
            text: args.value("SEARCH")?.to_vec(),
            scorer: None,
            vector_field: String::new(),
            vector: Vec::new(),
            neighbors: Neighbors::Nearest(DEFAULT_K),
            vector_options: Vec::new(),
            filter: None,
            fusion: Fusion::Reciprocal { constant: DEFAULT_RRF_CONSTANT },
            window: DEFAULT_WINDOW,
            aliases: [None, None],
            combined_alias: None,
            is_unsorted: false,
        };
        while !args.take_keyword("VSIM") {
            if args.take_keyword("SCORER") {
                hybrid.scorer = Some(Scorer::parse_argument(args)?);
            } else if args.take_keyword("DIALECT") {
                return Err(NO_DIALECT.into());
            } else if args.is_done() {
                return Err(Code::Syntax.error("VSIM argument is required").into());
            } else if !parse_alias(args, &mut hybrid.aliases[Ranking::Text as usize])? {
                return Err(args.unknown("SEARCH").into());
            }
        }
        hybrid.parse_vector_clause(args)?;
        Ok(hybrid)
    }

    /// Consumes COMBINE or NOSORT, which may appear anywhere among the steps. Returns false for other
    /// arguments.
    ///
    /// # Errors
    /// Fails if the option is malformed or is DIALECT.
    pub fn parse_option(&mut self, args: &mut Arguments<'_>) -> Result<bool, ArgError> {
        if args.take_keyword("COMBINE") {
            self.parse_combine(args)?;
        } else if args.take_keyword("NOSORT") {
            self.is_unsorted = true;
        } else {
            return if args.take_keyword("DIALECT") { Err(NO_DIALECT) } else { Ok(false) };
        }
        Ok(true)
    }

    /// Applies the default LIMIT to `steps`, unless NOSORT was given.
    ///
    /// # Errors
    /// Fails if the steps contradict NOSORT.
    pub fn limit_by_default(&self, steps: &mut Steps) -> Result<(), ArgError> {
        if !self.is_unsorted {
            steps.limit_by_default();
        } else if steps.has_sort() {
            return Err(Malformed("NOSORT is not allowed with SORTBY"));
        }
        Ok(())
    }

    fn parse_vector_clause(&mut self, args: &mut Arguments<'_>) -> Result<(), AggregateError> {
        let field = args.value("VSIM")?.strip_prefix(b"@");
        self.vector_field =
            lossy(field.ok_or_else(|| Code::Syntax.error("Missing @ prefix for vector field name"))?);
        self.vector = args.value("VSIM")?.to_vec();
        if args.take_keyword("KNN") {
            self.parse_neighbors(args, "KNN", &["K", "EF_RUNTIME", "SHARD_K_RATIO"])?;
        } else if args.take_keyword("RANGE") {
            self.parse_neighbors(args, "RANGE", &["RADIUS", "EPSILON"])?;
        }
        if args.take_keyword("FILTER") {
            self.parse_filter(args)?;
        }
        parse_alias(args, &mut self.aliases[Ranking::Vector as usize])?;
        Ok(())
    }

    /// Reads the count and the name-value pairs of KNN or RANGE. The first of `names` is required.
    fn parse_neighbors(
        &mut self,
        args: &mut Arguments<'_>,
        clause: &str,
        names: &[&'static str],
    ) -> Result<(), AggregateError> {
        let count = args
            .count(clause, 0)
            .map_err(|_| Malformed("Invalid argument count: expected an unsigned integer"))?;
        let provided = args.rest().len();
        let too_few =
            || Code::Syntax.error(format!("Expected arguments {count}, but {provided} were provided"));
        let mut list = Arguments::new(args.take_many(count).ok_or_else(too_few)?);
        let mut seen = Vec::new();
        while !list.is_done() {
            if parse_alias(&mut list, &mut self.aliases[Ranking::Vector as usize])? {
                continue;
            }
            let name = list.take_one_of(names).ok_or_else(|| list.unknown(clause))?;
            if seen.contains(&name) {
                return Err(Code::Duplicate.error(format!("Duplicate {name} argument")).into());
            }
            seen.push(name);
            let value = list.value(name)?;
            match (name, parse_count(value, 1), parse_number(value)) {
                ("K", Ok(k), _) => self.neighbors = Neighbors::Nearest(k),
                ("RADIUS", _, Ok(radius @ 0.0..)) => self.neighbors = Neighbors::Within(radius),
                ("EF_RUNTIME", Ok(ef), _) => self.add_vector_option(name, ef),
                ("EPSILON", _, Ok(epsilon)) if epsilon > 0.0 => self.add_vector_option(name, epsilon),
                ("SHARD_K_RATIO", ..) => check_shard_ratio(value)?,
                _ => return Err(Code::Syntax.error(format!("Invalid {name} value")).into()),
            }
        }
        if !seen.contains(&names[0]) {
            return Err(ArgError::Invalid(format!("Missing required argument {}", names[0])).into());
        }
        Ok(())
    }

    fn add_vector_option(&mut self, name: &str, value: impl ToString) {
        self.vector_options.push(VectorOption { name: name.to_owned(), value: value.to_string() });
    }

    /// Reads `query [POLICY policy] [BATCH_SIZE size]`, which may be preceded by a count.
    fn parse_filter(&mut self, args: &mut Arguments<'_>) -> Result<(), ArgError> {
        let first = args.take().ok_or(Malformed("Missing argument count for FILTER"))?;
        let Ok(count) = parse_count(first, 0) else { return self.parse_filter_options(first, args) };
        let provided = args.rest().len();
        let Some(mut list) = args.take_many(count).map(Arguments::new) else {
            let text =
                format!("Not enough arguments in FILTER, specified {count} but provided only {provided}");
            return Err(Code::Syntax.error(text));
        };
        self.parse_filter_options(list.value("FILTER")?, &mut list)?;
        if list.is_done() { Ok(()) } else { Err(list.unknown("FILTER")) }
    }

    fn parse_filter_options(&mut self, filter: &[u8], args: &mut Arguments<'_>) -> Result<(), ArgError> {
        self.filter = Some(filter.to_vec());
        loop {
            if args.take_keyword("BATCH_SIZE") {
                self.add_vector_option("BATCH_SIZE", args.count("BATCH_SIZE", 1)?);
            } else if !args.take_keyword("POLICY") {
                return Ok(());
            } else if args.take_keyword("ADHOC") {
                self.add_vector_option("HYBRID_POLICY", "ADHOC_BF");
            } else if args.take_keyword("BATCHES") {
                self.add_vector_option("HYBRID_POLICY", "BATCHES");
            } else {
                return Err(Malformed("POLICY: Invalid value for argument"));
            }
        }
    }

    fn parse_combine(&mut self, args: &mut Arguments<'_>) -> Result<(), ArgError> {
        if args.take_keyword("LINEAR") {
            self.fusion = Fusion::Linear { weights: DEFAULT_LINEAR_WEIGHTS };
        } else if args.take_keyword("RRF") {
            self.fusion = Fusion::Reciprocal { constant: DEFAULT_RRF_CONSTANT };
        } else {
            return Err(args.unknown("COMBINE"));
        }
        let has_list = args.rest().first().is_some_and(|arg| arg.first().is_some_and(u8::is_ascii_digit));
        let mut list = if has_list { args.list("COMBINE")? } else { Arguments::new(&[]) };
        let (mut alpha, mut beta) = (None, None);
        while !list.is_done() {
            match &mut self.fusion {
                Fusion::Reciprocal { constant } if list.take_keyword("CONSTANT") => {
                    *constant = list.non_negative("CONSTANT")?
                }
                Fusion::Linear { .. } if list.take_keyword("ALPHA") => {
                    alpha = Some(list.non_negative("ALPHA")?)
                }
                Fusion::Linear { .. } if list.take_keyword("BETA") => beta = Some(list.non_negative("BETA")?),
                _ if list.take_keyword("WINDOW") => self.window = list.count("WINDOW", 1)?,
                _ if parse_alias(&mut list, &mut self.combined_alias)? => {}
                _ => return Err(list.unknown("COMBINE")),
            }
        }
        match (alpha, beta) {
            (Some(alpha), Some(beta)) => self.fusion = Fusion::Linear { weights: [alpha, beta] },
            (Some(_), None) => return Err(Code::Syntax.error("Missing value for BETA")),
            (None, Some(_)) => return Err(Code::Syntax.error("Missing value for ALPHA")),
            (None, None) => {}
        }
        parse_alias(args, &mut self.combined_alias).map(|_| ())
    }

    /// Returns the SCORER of the SEARCH clause, if one was given.
    pub fn scorer(&self) -> Option<Scorer> {
        self.scorer
    }

    /// Returns the field of the VSIM clause, without the `@`.
    pub fn vector_field(&self) -> &str {
        &self.vector_field
    }

    /// Returns the number of hits that a ranking contributes.
    pub fn limit(&self, ranking: Ranking) -> usize {
        match (ranking, self.neighbors) {
            (Ranking::Vector, Neighbors::Nearest(k)) => k.min(self.window),
            _ => self.window,
        }
    }

    /// Returns the query of a ranking. For the vector ranking, the distance of a hit is reported under the
    /// first name in `Query::distance_names`.
    ///
    /// # Errors
    /// Fails if the query is malformed or has a vector clause of its own.
    pub fn query(&self, ranking: Ranking, options: &ParseOptions<'_>) -> Result<Query, AggregateError> {
        if ranking == Ranking::Text {
            let mut root = parse_without_vectors(&self.text, "SEARCH", options)?;
            exclude_tags_from_score(&mut root);
            return Ok(Query { root, knn: None });
        }
        let root = parse_without_vectors(self.filter.as_deref().unwrap_or(b"*"), "VSIM FILTER", options)?;
        let mut has_weight = false;
        root.visit(&mut |node| has_weight |= node.attributes.weight.is_some());
        if has_weight {
            return Err(AggregateError::WeightedFilter);
        }
        let name = self.vector.strip_prefix(b"$").filter(|name| query::lexer::word_len(name) == name.len());
        let blob = name.map_or(Ok(self.vector.as_slice()), |name| options.params.get(name))?;
        let field = FieldName { name: self.vector_field.clone(), offset: 0 };
        let mut search = VectorSearch::new(field, lossy(name.unwrap_or_default()), blob.to_vec());
        let is_range = matches!(self.neighbors, Neighbors::Within(_));
        for option in &self.vector_options {
            search.set_option(
                option.clone(),
                if is_range { VectorUse::Range } else { VectorUse::knn(&root) },
            )?;
        }
        let Neighbors::Within(radius) = self.neighbors else {
            return Ok(Query { root, knn: Some(Knn { k: self.limit(ranking), search }) });
        };
        search.distance_alias = Some(RANGE_DISTANCE.to_owned());
        let range = Node::new(NodeKind::VectorRange(Box::new(VectorRange { radius, search })));
        let root = match root.kind {
            NodeKind::All => range,
            NodeKind::Empty => root,
            _ => Node::new(NodeKind::And(vec![range, root])),
        };
        Ok(Query { root, knn: None })
    }

    /// Returns the properties of a fused row. If `steps` has no LOAD, the reply includes the key and the
    /// combined score by default.
    pub fn properties(&self, steps: &Steps) -> Vec<Property> {
        let property =
            |name: &str, source, is_returned| Property { name: name.to_owned(), source, is_returned };
        let mut properties = vec![
            property(KEY_PROPERTY, Source::Key, !steps.has_load()),
            property(SCORE_PROPERTY, Source::Score, !steps.has_load() && self.combined_alias.is_none()),
        ];
        for (ranking, alias) in self.aliases.iter().enumerate() {
            properties.extend(alias.as_ref().map(|alias| property(alias, Source::Yielded(ranking), true)));
        }
        properties.extend(self.combined_alias.as_ref().map(|alias| property(alias, Source::Score, true)));
        properties
    }

    /// Converts a distance to a score that is higher for nearer vectors.
    pub fn similarity(metric: DistanceMetric, distance: f64) -> f64 {
        match metric {
            DistanceMetric::L2 => 1.0 / (1.0 + distance),
            DistanceMetric::Cosine | DistanceMetric::InnerProduct => 1.0 - distance / 2.0,
        }
    }

    /// Turns the input row of a hit into a candidate.
    pub fn candidate(mut row: Row, ranking: Ranking, key: &[u8], score: f64) -> Row {
        row.extend(
            [Value::string(key), Value::Number(score), Value::Number(f64::from(ranking as u8))].map(Some),
        );
        row
    }

    /// Merges the two rankings into one list of input rows for `plan`, with the highest combined score first.
    /// Rows with equal scores stay in ranked order, with the text hits before the hits that only the vector
    /// query found.
    pub fn fuse(&self, candidates: Vec<Row>, plan: &Plan) -> Vec<Row> {
        let mut positions = HashMap::new();
        let mut fused: Vec<Fused> = Vec::new();
        for (ranking, hits) in self.rank(candidates).into_iter().enumerate() {
            for (Candidate { row, key, score }, rank) in hits.into_iter().zip(1u32..) {
                let position = *positions.entry(key).or_insert(fused.len());
                if position == fused.len() {
                    fused.push(Fused { row, combined: 0.0, scores: [None, None] });
                }
                fused[position].scores[ranking] = Some(score);
                fused[position].combined += match self.fusion {
                    Fusion::Reciprocal { constant } => 1.0 / (constant + f64::from(rank)),
                    Fusion::Linear { weights } => weights[ranking] * score,
                };
            }
        }
        fused.sort_by(|left, right| right.combined.total_cmp(&left.combined));
        fused.into_iter().map(|fused| fused.into_row(plan)).collect()
    }

    /// Returns the input rows of each ranking separately, for WITHCURSOR.
    pub fn separate(&self, candidates: Vec<Row>, plan: &Plan) -> [Vec<Row>; 2] {
        let mut rankings = [Vec::new(), Vec::new()];
        for (ranking, hits) in self.rank(candidates).into_iter().enumerate() {
            for Candidate { row, score, .. } in hits {
                let mut fused = Fused { row, combined: score, scores: [None, None] };
                fused.scores[ranking] = Some(score);
                rankings[ranking].push(fused.into_row(plan));
            }
        }
        rankings
    }

    /// Returns the best candidates of each ranking, in order.
    fn rank(&self, candidates: Vec<Row>) -> [Vec<Candidate>; 2] {
        let mut rankings = [Vec::new(), Vec::new()];
        for mut row in candidates {
            let mut pop = || row.pop().flatten();
            if let (Some(ranking), Some(Value::Number(score)), Some(key)) = (pop(), pop(), pop()) {
                rankings[usize::from(ranking.is_true())].push(Candidate { row, key, score });
            }
        }
        for (hits, ranking) in rankings.iter_mut().zip(Ranking::ALL) {
            hits.sort_by(|left, right| right.score.total_cmp(&left.score));
            hits.truncate(self.limit(ranking));
        }
        rankings
    }
}

/// A hit of one ranking, before fusion.
struct Candidate {
    row: Row,
    key: Value,
    score: f64,
}

/// A document after fusion, with its combined score.
struct Fused {
    row: Row,
    combined: f64,
    /// The score in each ranking that contains the document.
    scores: [Option<f64>; 2],
}

impl Fused {
    fn into_row(mut self, plan: &Plan) -> Row {
        for input in plan.inputs() {
            let score = match input.source {
                Source::Score => Some(self.combined),
                Source::Yielded(ranking) => self.scores.get(ranking).copied().flatten(),
                _ => continue,
            };
            set_cell(&mut self.row, input.column, score.map(Value::Number));
        }
        self.row
    }
}

/// Consumes `YIELD_SCORE_AS name`, and returns whether it was present.
fn parse_alias(args: &mut Arguments<'_>, alias: &mut Option<String>) -> Result<bool, ArgError> {
    let is_present = args.take_keyword("YIELD_SCORE_AS");
    if is_present {
        *alias = Some(args.text("YIELD_SCORE_AS")?);
    }
    Ok(is_present)
}

fn parse_without_vectors(
    text: &[u8],
    clause: &'static str,
    options: &ParseOptions<'_>,
) -> Result<Node, AggregateError> {
    let query = query::parse(text, options)?;
    let mut has_vectors = query.knn.is_some();
    query.root.visit(&mut |node| has_vectors |= matches!(node.kind, NodeKind::VectorRange(_)));
    if has_vectors {
        return Err(AggregateError::NestedVector(clause));
    }
    Ok(query.root)
}

/// In FT.HYBRID, Redis treats tags as filters that add nothing to the text score.
fn exclude_tags_from_score(node: &mut Node) {
    if matches!(node.kind, NodeKind::Tags { .. }) {
        node.attributes.weight.get_or_insert(0.0);
    }
    for child in node.children_mut().iter_mut() {
        exclude_tags_from_score(child);
    }
}
