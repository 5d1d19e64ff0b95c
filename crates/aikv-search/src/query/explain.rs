//! Prints a query in the format of FT.EXPLAIN.

use super::{
    Attributes, Node, NodeKind, NumericRange, ParseError, Pattern, PatternKind, Query, ShapeRelation,
    TagValue, VectorSearch, lossy,
};

/// The size limit of the output. Field names are repeated on each line, so the output can be much larger than
/// the query.
const MAX_TEXT_BYTES: usize = 64 << 20;

/// Supplies the other terms that a word matches, such as its stem and its synonyms.
pub trait Expander {
    /// `fields` are the fields to which the word is restricted, or `None` for all.
    fn expand(&self, word: &str, fields: Option<&[&str]>, attributes: &Attributes) -> Vec<String>;
}

/// Returns one line per leaf of the query, each ending in a newline.
///
/// # Errors
/// Fails if the text is too large.
pub fn explain(query: &Query, expander: &dyn Expander) -> Result<String, ParseError> {
    let mut printer = Printer { text: String::new(), depth: 0, expander };
    match &query.knn {
        None => printer.node(&query.root, None),
        Some(knn) => {
            let details = vector_details(&knn.search, Some(knn.distance_name()));
            let description = format!("{{K={} nearest vectors to {details}}}", knn.k);
            if query.root.kind == NodeKind::All {
                printer.line(&format!("VECTOR {description}"));
            } else {
                printer.open("VECTOR {");
                printer.node(&query.root, None);
                printer.close(&format!(" => {description}"));
            }
        }
    }
    if printer.is_full() { Err(ParseError::TooLarge) } else { Ok(printer.text) }
}

/// Writes the indented text of FT.EXPLAIN.
struct Printer<'a> {
    text: String,
    depth: usize,
    expander: &'a dyn Expander,
}

impl Printer<'_> {
    fn is_full(&self) -> bool {
        self.text.len() > MAX_TEXT_BYTES
    }

    fn line(&mut self, line: &str) {
        self.text.extend(std::iter::repeat_n("  ", self.depth));
        self.text.push_str(line);
        self.text.push('\n');
    }

    fn open(&mut self, line: &str) {
        self.line(line);
        self.depth += 1;
    }

    fn close(&mut self, suffix: &str) {
        self.depth -= 1;
        self.line(&format!("}}{suffix}"));
    }

    fn node(&mut self, node: &Node, fields: Option<&[&str]>) {
        let label = match &node.kind {
            _ if self.is_full() => return,
            NodeKind::InFields { fields: names, child } => {
                let names = names.iter().map(|field| field.name.as_str());
                let mut names: Vec<&str> =
                    names.filter(|name| fields.is_none_or(|outer| outer.contains(name))).collect();
                names.truncate(crate::schema::MAX_TEXT_FIELDS);
                return self.node(child, Some(&names));
            }
            NodeKind::And(_) => "INTERSECT {",
            NodeKind::Or(_) => "UNION {",
            NodeKind::Not(_) => "NOT{",
            NodeKind::Optional(_) => "OPTIONAL{",
            _ => return self.leaf(node, fields),
        };
        self.open(&format!("{}{label}", field_prefix(fields)));
        for child in node.children() {
            self.node(child, fields);
        }
        self.close(&attribute_suffix(&node.attributes));
    }

    fn leaf(&mut self, node: &Node, fields: Option<&[&str]>) {
        let prefix = field_prefix(fields);
        let suffix = attribute_suffix(&node.attributes);
        let text = match &node.kind {
            NodeKind::Term(word) => return self.term(word, &node.attributes, fields),
            NodeKind::Phrase(words) => {
                self.open(&format!("{prefix}EXACT {{"));
                for word in words {
                    if !self.is_full() {
                        self.line(&format!("{prefix}{word}"));
                    }
                }
                return self.close(&suffix);
            }
            NodeKind::Tags { field, values } => {
                self.open(&format!("TAG:@{} {{", field.name));
                for value in values {
                    self.line(&tag_text(value));
                }
                return self.close(&suffix);
            }
            NodeKind::Pattern(pattern) => prefix + &pattern_text(pattern),
            NodeKind::Fuzzy { term, .. } => format!("{prefix}FUZZY{{{term}}}"),
            NodeKind::Numeric { field, range } => range_text(&field.name, range),
            NodeKind::Geo { field, circle } => {
                let center = format!("{:.6},{:.6}", circle.longitude, circle.latitude);
                format!("GEO {}:{{{center} --> {:.6} {}}}", field.name, circle.radius, circle.unit.name())
            }
            NodeKind::Shape { relation, wkt, .. } => {
                format!("GEOSHAPE{{{} {wkt}}}", relation_code(*relation))
            }
            NodeKind::VectorRange(range) => {
                let details = vector_details(&range.search, range.search.distance_alias.clone());
                format!("VECTOR {{Vectors that are within {} distance radius from {details}}}", range.radius)
            }
            NodeKind::Missing(field) => format!("ISMISSING{{{}}}", field.name),
            NodeKind::All => "<WILDCARD>".to_owned(),
            _ => "<empty>".to_owned(),
        };
        self.line(&(text + &suffix));
    }

    fn term(&mut self, word: &str, attributes: &Attributes, fields: Option<&[&str]>) {
        let prefix = field_prefix(fields);
        let weight = attributes.weight.map(|weight| format!(" => {{$weight: {weight};}}"));
        let line = format!("{prefix}{}{}", quote_empty(word), weight.unwrap_or_default());
        let expansions = self.expander.expand(word, fields, attributes);
        if expansions.is_empty() {
            return self.line(&line);
        }
        self.open(&format!("{prefix}UNION {{"));
        self.line(&line);
        for expansion in expansions {
            self.line(&format!("{prefix}{expansion}(expanded)"));
        }
        self.close("");
    }
}

fn field_prefix(fields: Option<&[&str]>) -> String {
    match fields {
        None => String::new(),
        Some([]) => "@NULL:".to_owned(),
        Some(names) => format!("@{}:", names.join("|")),
    }
}

fn attribute_suffix(attributes: &Attributes) -> String {
    let weight = attributes.weight.map(|weight| format!(" $weight: {weight};"));
    let slop = attributes.slop.map(|slop| format!(" $slop: {slop};"));
    let in_order = attributes.in_order.or(attributes.slop.map(|_| false));
    let in_order = in_order.map(|in_order| format!(" $inorder: {in_order};"));
    let list: String = [weight, slop, in_order].into_iter().flatten().collect();
    if list.is_empty() { list } else { format!(" => {{{list} }}") }
}

fn quote_empty(text: &str) -> &str {
    if text.is_empty() { "\"\"" } else { text }
}

fn tag_text(value: &TagValue) -> String {
    match value {
        TagValue::EmptyParameter => quote_empty("").to_owned(),
        TagValue::Exact(value) => quote_empty(&lossy(value)).to_owned(),
        TagValue::Pattern(pattern) => pattern_text(pattern),
    }
}

fn pattern_text(Pattern { kind, text }: &Pattern) -> String {
    match kind {
        PatternKind::Prefix => format!("PREFIX{{{text}*}}"),
        PatternKind::Suffix => format!("SUFFIX{{*{text}}}"),
        PatternKind::Infix => format!("INFIX{{*{text}*}}"),
        PatternKind::Wildcard => format!("WILDCARD{{{}}}", text.replace(r"\'", "'")),
    }
}

fn range_text(field: &str, range: &NumericRange) -> String {
    let operator = |is_exclusive| if is_exclusive { "<" } else { "<=" };
    let (lower, upper) = (operator(range.excludes_min), operator(range.excludes_max));
    format!("NUMERIC {{{:.6} {lower} @{field} {upper} {:.6}}}", range.min, range.max)
}

/// Redis prints the relation as a number.
fn relation_code(relation: ShapeRelation) -> u8 {
    match relation {
        ShapeRelation::Contains => 1,
        ShapeRelation::Within => 2,
        ShapeRelation::Disjoint => 3,
        ShapeRelation::Intersects => 4,
    }
}

fn vector_details(search: &VectorSearch, distance_name: Option<String>) -> String {
    let mut text =
        format!("`${}` in vector index associated with field @{}", search.parameter, search.field.name);
    text.extend(search.options.iter().map(|option| format!(", {} = {}", option.name, option.value)));
    text.extend(distance_name.map(|name| format!(", yields distance as `{name}`")));
    text
}
