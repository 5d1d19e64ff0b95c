//! The syntax tree of a query.
//!
//! The parser has already substituted parameters, removed escapes and dropped stop words. Field names are not
//! resolved, because the parser does not know the schema.

/// A parsed query.
#[derive(Clone, Debug, PartialEq)]
pub struct Query {
    /// The condition that documents must match. If `knn` is set, the nearest neighbors are chosen from the
    /// matching documents.
    pub root: Node,
    /// The `=>[KNN ...]` clause, if there is one.
    pub knn: Option<Knn>,
}

impl Query {
    /// Returns true if a clause searches TEXT fields.
    pub fn has_text_clause(&self) -> bool {
        use NodeKind::{Fuzzy, Pattern, Phrase, Term};
        let mut has_text = false;
        self.root.visit(&mut |node| {
            has_text |= matches!(node.kind, Term(_) | Phrase(_) | Pattern(_) | Fuzzy { .. })
        });
        has_text
    }

    /// Returns the names under which the query yields vector distances.
    pub fn distance_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.knn.iter().map(Knn::distance_name).collect();
        self.root.visit(&mut |node| {
            if let NodeKind::VectorRange(range) = &node.kind {
                names.extend(range.search.distance_alias.clone());
            }
        });
        names
    }

    /// Disables expansion (the matching of stems, synonyms and phonetic codes) for the words in the operands
    /// of `-` and `~`, and in the filter of a KNN clause. The query engine of Redis 8 expands those words,
    /// but RediSearch 2.10 does not.
    pub fn make_operands_verbatim(&mut self) {
        self.root.make_operands_verbatim(self.knn.is_some());
    }
}

/// A clause of a query, with the clauses nested in it.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// The condition of the clause.
    pub kind: NodeKind,
    pub(crate) attributes: Attributes,
}

impl Node {
    /// Creates a node without attributes.
    pub fn new(kind: NodeKind) -> Node {
        Node { kind, attributes: Attributes::default() }
    }

    /// Returns the direct operands. A leaf has none.
    pub fn children(&self) -> &[Node] {
        match &self.kind {
            NodeKind::And(children) | NodeKind::Or(children) => children,
            NodeKind::Not(child) | NodeKind::Optional(child) | NodeKind::InFields { child, .. } => {
                std::slice::from_ref(child)
            }
            _ => &[],
        }
    }

    pub(crate) fn children_mut(&mut self) -> &mut [Node] {
        match &mut self.kind {
            NodeKind::And(children) | NodeKind::Or(children) => children,
            NodeKind::Not(child) | NodeKind::Optional(child) | NodeKind::InFields { child, .. } => {
                std::slice::from_mut(child)
            }
            _ => &mut [],
        }
    }

    fn make_operands_verbatim(&mut self, is_operand: bool) {
        self.attributes.is_verbatim = is_operand;
        let has_operands = is_operand || matches!(self.kind, NodeKind::Not(_) | NodeKind::Optional(_));
        for child in self.children_mut().iter_mut() {
            child.make_operands_verbatim(has_operands);
        }
    }

    /// Calls `visitor` for this node and then for all of its descendants.
    pub(crate) fn visit<'a>(&'a self, visitor: &mut impl FnMut(&'a Node)) {
        visitor(self);
        for child in self.children() {
            child.visit(visitor);
        }
    }
}

/// The kinds of clauses in the query language.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeKind {
    /// Matches nothing: the query is empty or has only stop words. This kind occurs only at the root.
    Empty,
    /// `*`
    All,
    /// A word in lowercase. The query `""` produces an empty word, which can be searched for only in a field
    /// with INDEXEMPTY.
    Term(String),
    /// `"a b"`: one or more lowercase words that must be adjacent and in order. The words are not expanded.
    Phrase(Vec<String>),
    /// The text of the pattern is in lowercase.
    Pattern(Pattern),
    /// `%word%`, with a Levenshtein distance from 1 to 3.
    Fuzzy {
        /// The word between the percent signs.
        term: String,
        /// The number of percent signs on each side.
        distance: u8,
    },
    /// `a b`
    And(Vec<Node>),
    /// `a|b`
    Or(Vec<Node>),
    /// `-child`
    Not(Box<Node>),
    /// `~child`
    Optional(Box<Node>),
    /// `@a|b:child` restricts the text nodes in `child` to some fields. If restrictions are nested, a field
    /// is searched only if every restriction names it.
    InFields {
        /// The fields to search.
        fields: Vec<FieldName>,
        /// The restricted clause.
        child: Box<Node>,
    },
    /// `@field:{a | b}`
    Tags {
        /// A TAG field.
        field: FieldName,
        /// A document must have at least one of these.
        values: Vec<TagValue>,
    },
    /// `@field:[min max]`, or a comparison such as `@field > 5`. The parser represents `@field != 5` as a
    /// `Not` node around the range `[5 5]`.
    Numeric {
        /// A NUMERIC field.
        field: FieldName,
        /// The accepted values.
        range: NumericRange,
    },
    /// `@field:[longitude latitude radius unit]`
    Geo {
        /// A GEO field.
        field: FieldName,
        /// The area that must contain a point of the document.
        circle: Circle,
    },
    /// `@field:[WITHIN $shape]`. The text of the shape has not been validated.
    Shape {
        /// A GEOSHAPE field.
        field: FieldName,
        /// The predicate before the shape.
        relation: ShapeRelation,
        /// The shape in well-known text.
        wkt: String,
    },
    /// `@field:[VECTOR_RANGE radius $vector]`
    VectorRange(Box<VectorRange>),
    /// `ismissing(@field)`
    Missing(FieldName),
}

/// The name of a field, without the `@`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldName {
    /// The name, which has not been checked against a schema.
    pub name: String,
    /// The position of the `@` in the query, for error messages.
    pub offset: usize,
}

/// The attributes in `=>{$weight: 2; ...}`. `None` means that an attribute was not given.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Attributes {
    pub(crate) weight: Option<f64>,
    pub(crate) slop: Option<u32>,
    pub(crate) in_order: Option<bool>,
    /// `$phonetic`: whether words that sound alike match.
    pub phonetic: Option<bool>,
    /// Disables the matching of stems, synonyms and phonetic codes. The query syntax cannot set this.
    pub is_verbatim: bool,
}

/// A pattern that expands to the matching words or tags of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    /// How `text` is matched.
    pub kind: PatternKind,
    /// The text without the enclosing `*` or `w'...'`.
    pub text: String,
}

/// The syntax of a [`Pattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternKind {
    /// `text*`
    Prefix,
    /// `*text`
    Suffix,
    /// `*text*`
    Infix,
    /// `?` matches one character, and `*` matches any number of characters. A backslash in the text escapes
    /// the next character.
    Wildcard,
}

/// One alternative of a tag query, in its original case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TagValue {
    /// If the tag consists of several unquoted words, they are joined with single spaces. An empty tag can be
    /// searched for only in a field with INDEXEMPTY.
    Exact(Vec<u8>),
    /// A parameter whose value is empty. Unlike `""`, this is no error in a field without INDEXEMPTY.
    EmptyParameter,
    /// Any tag that matches the pattern.
    Pattern(Pattern),
}

/// A range of numbers. The bounds may be infinite but not NaN, and `min` may exceed `max`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NumericRange {
    /// The lower bound.
    pub min: f64,
    /// The upper bound.
    pub max: f64,
    /// True for `(min`.
    pub excludes_min: bool,
    /// True for `(max`.
    pub excludes_max: bool,
}

impl NumericRange {
    pub(crate) fn inclusive(min: f64, max: f64) -> NumericRange {
        NumericRange { min, max, excludes_min: false, excludes_max: false }
    }

    #[cfg(test)]
    pub(crate) fn contains(&self, value: f64) -> bool {
        let is_above = if self.excludes_min { value > self.min } else { value >= self.min };
        is_above && if self.excludes_max { value < self.max } else { value <= self.max }
    }
}

/// An area on the surface of the earth.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Circle {
    /// The center, in degrees east.
    pub longitude: f64,
    /// The center, in degrees north.
    pub latitude: f64,
    /// The radius in `unit`.
    pub radius: f64,
    /// The unit given in the query.
    pub unit: DistanceUnit,
}

impl Circle {
    pub(crate) fn radius_meters(&self) -> f64 {
        self.radius
            * match self.unit {
                DistanceUnit::Meters => 1.0,
                DistanceUnit::Kilometers => 1000.0,
                DistanceUnit::Miles => 1609.34,
                DistanceUnit::Feet => 0.3048,
            }
    }
}

/// The unit of a radius.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DistanceUnit {
    /// `m`
    Meters,
    /// `km`
    Kilometers,
    /// `mi`
    Miles,
    /// `ft`
    Feet,
}

impl DistanceUnit {
    /// Parses an abbreviation such as `km`, ignoring case.
    pub fn parse(name: &[u8]) -> Option<DistanceUnit> {
        let units = [Self::Meters, Self::Kilometers, Self::Miles, Self::Feet];
        units.into_iter().find(|unit| name.eq_ignore_ascii_case(unit.name().as_bytes()))
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            DistanceUnit::Meters => "m",
            DistanceUnit::Kilometers => "km",
            DistanceUnit::Miles => "mi",
            DistanceUnit::Feet => "ft",
        }
    }
}

/// How the shape in a document must relate to the shape in the query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShapeRelation {
    /// The document's shape lies inside the query's shape.
    Within,
    /// The query's shape lies inside the document's shape.
    Contains,
    /// The shapes share a point.
    Intersects,
    /// The shapes share no point.
    Disjoint,
}

/// `=>[KNN k @field $vector ...]`
#[derive(Clone, Debug, PartialEq)]
pub struct Knn {
    /// The maximum number of documents to find.
    pub k: usize,
    pub(crate) search: VectorSearch,
}

impl Knn {
    /// Returns the name of the distance in results: the alias, or `__<field>_score`.
    pub fn distance_name(&self) -> String {
        let default = || format!("__{}_score", self.search.field.name);
        self.search.distance_alias.clone().unwrap_or_else(default)
    }
}

/// `@field:[VECTOR_RANGE radius $vector]`. The results include the distance only if the query gives the
/// distance an alias.
#[derive(Clone, Debug, PartialEq)]
pub struct VectorRange {
    /// Not negative.
    pub(crate) radius: f64,
    pub(crate) search: VectorSearch,
}

/// The parts that KNN and range queries have in common.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct VectorSearch {
    pub(crate) field: FieldName,
    /// The bytes of the query vector. Their length has not been checked.
    pub(crate) blob: Vec<u8>,
    /// The name of the parameter that held the vector.
    pub(crate) parameter: String,
    pub(crate) distance_alias: Option<String>,
    /// EF_RUNTIME, or its SVS-VAMANA counterpart SEARCH_WINDOW_SIZE.
    pub(crate) ef_runtime: Option<usize>,
    pub(crate) epsilon: Option<f64>,
    /// All options as they were given, including those that are validated but have no effect.
    pub(crate) options: Vec<VectorOption>,
}

/// An option of a vector clause, before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VectorOption {
    pub(crate) name: String,
    pub(crate) value: String,
}
