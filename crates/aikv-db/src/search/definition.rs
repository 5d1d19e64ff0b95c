//! Parses the arguments of FT.CREATE and FT.ALTER into a [`Schema`]. The result does not depend on the
//! configuration, so a definition that was accepted once can always be loaded again.

use super::{ArgError, Definition, SearchError, parse_count, parse_number, quoted};
use aikv_search::schema::{
    CoordinateSystem, DistanceMetric, Field, FieldFlags, FieldKind, IndexFlags, KeyType, Language,
    MAX_FIELDS, MAX_TEXT_FIELDS, Schema, TagOptions, TextOptions, VectorAlgorithm, VectorHint, VectorOptions,
    VectorType,
};

/// The upper bound of `search-max-dimensions`.
const MAX_DIMENSIONS: usize = 32_768;
/// The words that `append_fields` inserts between two fields of a stored definition if the boundary between
/// the fields would otherwise be ambiguous. The words cannot be mistaken for a field named `SCHEMA`, because
/// `ADD` is not a field type.
const SEPARATOR: [&[u8]; 2] = [b"SCHEMA", b"ADD"];
const PHONETIC_MATCHERS: [&[u8]; 4] = [b"dm:en", b"dm:fr", b"dm:pt", b"dm:es"];
const SVS_COMPRESSIONS: [&str; 6] = ["LVQ4", "LVQ8", "LVQ4x4", "LVQ4x8", "LeanVec4x8", "LeanVec8x8"];

const NO_SCHEMA: SearchError = SearchError::new("No schema found");
const NO_FIELDS: SearchError = SearchError::new("Fields arguments are missing");
const INVALID_MATCHER: SearchError = SearchError::new(
    "Matcher Format: <2 chars algorithm>:<2 chars language>. Support algorithms: double metaphone (dm). \
     Supported languages: English (en), French (fr), Portuguese (pt) and Spanish (es)",
);

/// The arguments that have not been parsed yet.
struct Reader<'a>(&'a [Vec<u8>]);

impl<'a> Reader<'a> {
    fn next(&mut self) -> Option<&'a [u8]> {
        self.0.split_off_first().map(Vec::as_slice)
    }

    fn take_keyword(&mut self, keyword: &str) -> bool {
        self.0.first().is_some_and(|arg| arg.eq_ignore_ascii_case(keyword.as_bytes()))
            && self.next().is_some()
    }

    fn value(&mut self, option: &str) -> Result<&'a [u8], SearchError> {
        self.next().ok_or_else(|| ArgError::Missing.for_option(option))
    }

    fn required(&mut self, option: &str) -> Result<&'a [u8], SearchError> {
        self.next().ok_or_else(|| SearchError::text(format_args!("{option} requires an argument")))
    }

    /// Reads a count and that many arguments.
    fn list(&mut self, option: &str) -> Result<&'a [Vec<u8>], SearchError> {
        let count = parse_count(self.next(), 0).map_err(|error| error.for_option(option))?;
        self.0.split_off(..count).ok_or_else(|| ArgError::Missing.for_option(option))
    }
}

/// Parses the arguments of FT.CREATE that follow the index name. The schema has at least one prefix, which
/// may be empty.
///
/// # Errors
/// Returns the error reply for invalid arguments.
pub fn parse(args: &[Vec<u8>]) -> Result<Schema, SearchError> {
    let (mut reader, mut schema) = (Reader(args), Schema::default());
    while !reader.take_keyword("SCHEMA") {
        let option = reader.next().ok_or(NO_SCHEMA)?;
        parse_index_option(option, &mut reader, &mut schema)?;
    }
    if schema.prefixes.is_empty() {
        schema.prefixes.push(Vec::new());
    }
    parse_fields(reader, &mut schema)?;
    Ok(schema)
}

/// Parses the fields that FT.ALTER adds to an index with this definition.
///
/// # Errors
/// Returns the error reply for invalid arguments.
pub fn parse_added_fields(definition: &[Vec<u8>], args: &[Vec<u8>]) -> Result<Vec<Field>, SearchError> {
    let mut schema = parse(definition)?;
    let old_fields = schema.fields.len();
    parse_fields(Reader(args), &mut schema)?;
    Ok(schema.fields.split_off(old_fields))
}

/// Appends the arguments of new fields to a definition. The fields must be valid. The name of the first new
/// field could be misread as an option of the last old field. For example, in `a TEXT weight NUMERIC`, the
/// name `weight` would be parsed as the WEIGHT option of `a`. In that case, the words `SCHEMA ADD` are
/// inserted between the two fields.
pub(super) fn append_fields(definition: &mut Definition, args: &[Vec<u8>]) {
    let separated = [definition.as_slice(), &SEPARATOR.map(<[u8]>::to_vec), args].concat();
    definition.extend_from_slice(args);
    if parse(definition) != parse(&separated) {
        *definition = separated;
    }
}

fn parse_index_option(
    option: &[u8],
    reader: &mut Reader<'_>,
    schema: &mut Schema,
) -> Result<(), SearchError> {
    match option.to_ascii_uppercase().as_slice() {
        b"ON" => schema.key_type = parse_key_type(reader.value("ON")?)?,
        b"PREFIX" => schema.prefixes = reader.list("PREFIX")?.to_vec(),
        b"FILTER" => schema.filter = Some(reader.value("FILTER")?.to_vec()),
        b"LANGUAGE" => {
            let language = Language::parse(reader.value("LANGUAGE")?);
            schema.language = language.ok_or(SearchError::new("Invalid language"))?;
            schema.flags |= IndexFlags::NAMES_LANGUAGE;
        }
        b"LANGUAGE_FIELD" => schema.language_field = Some(reader.value("LANGUAGE_FIELD")?.to_vec()),
        b"SCORE" => {
            let score = parse_number(reader.next()).ok().filter(|score| (0.0..=1.0).contains(score));
            schema.score = score.ok_or(SearchError::new("Invalid score"))?;
        }
        b"SCORE_FIELD" => schema.score_field = Some(reader.value("SCORE_FIELD")?.to_vec()),
        b"PAYLOAD_FIELD" => schema.payload_field = Some(reader.value("PAYLOAD_FIELD")?.to_vec()),
        b"STOPWORDS" => schema.stop_words = Some(reader.list("STOPWORDS")?.to_vec()),
        b"TEMPORARY" => {
            let seconds = parse_count(reader.next(), 0).map_err(|error| error.for_option("TEMPORARY"))?;
            schema.idle_timeout_s = Some(seconds as u64);
        }
        b"NOOFFSETS" => schema.flags |= IndexFlags::NO_OFFSETS | IndexFlags::NO_HIGHLIGHT,
        b"NOHL" => schema.flags |= IndexFlags::NO_HIGHLIGHT,
        b"NOFIELDS" => schema.flags |= IndexFlags::NO_FIELDS,
        b"NOFREQS" => schema.flags |= IndexFlags::NO_FREQS,
        b"MAXTEXTFIELDS" => schema.flags |= IndexFlags::MAX_TEXT_FIELDS,
        b"SKIPINITIALSCAN" => schema.flags |= IndexFlags::SKIP_INITIAL_SCAN,
        // ASYNC and INDEXALL are accepted and ignored. In Redis, they trade freshness or memory for speed,
        // but never change a result.
        b"ASYNC" => {}
        b"INDEXALL" if reader.take_keyword("ENABLE") || reader.take_keyword("DISABLE") => {}
        _ => return Err(SearchError::text(format_args!("Unknown argument `{}`", quoted(option)))),
    }
    Ok(())
}

fn parse_key_type(name: &[u8]) -> Result<KeyType, SearchError> {
    match name.to_ascii_uppercase().as_slice() {
        b"HASH" => Ok(KeyType::Hash),
        b"JSON" => Ok(KeyType::Json),
        _ => Err(SearchError::text(format_args!("Invalid rule type: {}", quoted(name)))),
    }
}

/// Appends one or more fields to the schema.
fn parse_fields(mut reader: Reader<'_>, schema: &mut Schema) -> Result<(), SearchError> {
    if reader.0.is_empty() {
        return Err(NO_FIELDS);
    }
    while let Some(path) = reader.next() {
        let name = if reader.take_keyword("AS") { reader.required("AS")? } else { path };
        if schema.field_id(name).is_some() {
            return Err(SearchError::text(format_args!("Duplicate field in schema - {}", quoted(name))));
        }
        if schema.fields.len() == MAX_FIELDS {
            return Err(SearchError::text(format_args!("Schema is limited to {MAX_FIELDS} fields")));
        }
        let kind = parse_kind(&mut reader, name, schema.key_type)?;
        let mut field = Field { name: name.to_vec(), ..Field::new(path, kind) };
        parse_field_options(&mut reader, &mut field)?;
        schema.fields.push(field);
        if let [first, second, rest @ ..] = reader.0
            && [first.as_slice(), second.as_slice()] == SEPARATOR
            && !rest.is_empty()
        {
            reader.0 = rest;
        }
    }
    let is_text = |field: &&Field| matches!(field.kind, FieldKind::Text(_)) && field.is_indexed();
    if schema.fields.iter().filter(is_text).count() > MAX_TEXT_FIELDS {
        return Err(SearchError::text(format_args!("Schema is limited to {MAX_TEXT_FIELDS} TEXT fields")));
    }
    Ok(())
}

fn parse_kind(reader: &mut Reader<'_>, name: &[u8], key_type: KeyType) -> Result<FieldKind, SearchError> {
    let Some(keyword) = reader.next() else {
        return Err(SearchError::text(format_args!("Field `{}` does not have a type", quoted(name))));
    };
    Ok(match keyword.to_ascii_uppercase().as_slice() {
        b"TEXT" => FieldKind::Text(TextOptions::default()),
        b"TAG" => FieldKind::Tag(TagOptions::new(key_type)),
        b"NUMERIC" => FieldKind::Numeric,
        b"GEO" => FieldKind::Geo,
        b"GEOSHAPE" => {
            let system = CoordinateSystem::ALL.iter().find(|system| reader.take_keyword(system.name()));
            FieldKind::GeoShape(system.copied().unwrap_or(CoordinateSystem::Spherical))
        }
        b"VECTOR" => FieldKind::Vector(parse_vector(reader)?),
        _ => return Err(SearchError::text(format_args!("Invalid field type for field `{}`", quoted(name)))),
    })
}

/// Type-specific options such as WEIGHT must precede SORTABLE and NOINDEX. After SORTABLE or NOINDEX, a word
/// such as `weight` is the name of the next field.
fn parse_field_options(reader: &mut Reader<'_>, field: &mut Field) -> Result<(), SearchError> {
    while parse_kind_option(reader, &mut field.kind)? || parse_flag(reader, field) {}
    while !matches!(field.kind, FieldKind::Vector(_)) {
        if reader.take_keyword("SORTABLE") {
            field.flags |= FieldFlags::SORTABLE;
            field.flags.set(FieldFlags::UNNORMALIZED, reader.take_keyword("UNF"));
        } else if reader.take_keyword("NOINDEX") {
            field.flags |= FieldFlags::NO_INDEX;
        } else {
            break;
        }
    }
    if field.flags.contains(FieldFlags::NO_INDEX | FieldFlags::INDEX_MISSING) {
        let name = quoted(&field.name);
        let text = format!("'Field `{name}` cannot be defined with both `NOINDEX` and `INDEXMISSING`'");
        return Err(SearchError::text(text));
    }
    Ok(())
}

fn parse_flag(reader: &mut Reader<'_>, field: &mut Field) -> bool {
    let has_strings = matches!(field.kind, FieldKind::Text(_) | FieldKind::Tag(_));
    field.flags |= if reader.take_keyword("INDEXMISSING") {
        FieldFlags::INDEX_MISSING
    } else if has_strings && reader.take_keyword("INDEXEMPTY") {
        FieldFlags::INDEX_EMPTY
    } else if has_strings && reader.take_keyword("WITHSUFFIXTRIE") {
        FieldFlags::WITH_SUFFIX_TRIE
    } else {
        return false;
    };
    true
}

/// Returns false if the next argument is not an option of the field type `kind`.
fn parse_kind_option(reader: &mut Reader<'_>, kind: &mut FieldKind) -> Result<bool, SearchError> {
    match kind {
        FieldKind::Text(text) if reader.take_keyword("NOSTEM") => text.no_stem = true,
        FieldKind::Text(text) if reader.take_keyword("WEIGHT") => {
            text.weight = parse_number(reader.next()).map_err(|error| error.for_option("weight"))?;
        }
        FieldKind::Text(text) if reader.take_keyword("PHONETIC") => {
            if !PHONETIC_MATCHERS.contains(&reader.required("PHONETIC")?) {
                return Err(INVALID_MATCHER);
            }
            text.phonetic = true;
        }
        FieldKind::Tag(tag) if reader.take_keyword("CASESENSITIVE") => tag.case_sensitive = true,
        FieldKind::Tag(tag) if reader.take_keyword("SEPARATOR") => match reader.required("SEPARATOR")? {
            [separator] => tag.separator = Some(*separator),
            other => {
                let text = format!("Tag separator must be a single character. Got `{}`", quoted(other));
                return Err(SearchError::text(text));
            }
        },
        _ => return Ok(false),
    }
    Ok(true)
}

fn parse_keyword<T>(arg: Option<&[u8]>, parse: fn(&[u8]) -> Option<T>) -> Result<T, ArgError> {
    parse(arg.ok_or(ArgError::Missing)?).ok_or(ArgError::Unknown)
}

fn parse_vector(reader: &mut Reader<'_>) -> Result<VectorOptions, SearchError> {
    let algorithm = parse_keyword(reader.next(), VectorAlgorithm::parse)
        .map_err(|error| error.for_option("vector similarity algorithm"))?;
    let count = parse_count(reader.next(), 0)
        .map_err(|error| error.for_option("vector similarity number of parameters"))?;
    if !count.is_multiple_of(2) {
        return Err(SearchError::text(format_args!(
            "Bad number of arguments for vector similarity index: got {count} but expected even number as \
             algorithm parameters (should be submitted as named arguments)"
        )));
    }
    let Some(attributes) = reader.0.split_off(..count) else {
        return Err(SearchError::text(format_args!(
            "Expected {count} parameters but got {}",
            reader.0.len()
        )));
    };
    let mut options = VectorOptions::new(algorithm, VectorType::Float32, 1, DistanceMetric::L2);
    for pair in attributes.chunks(2) {
        parse_vector_attribute(&pair[0], &pair[1], &mut options)?;
    }
    for required in ["TYPE", "DIM", "DISTANCE_METRIC"] {
        if !attributes.iter().step_by(2).any(|name| name.eq_ignore_ascii_case(required.as_bytes())) {
            return Err(SearchError::text(format_args!(
                "Missing mandatory parameter: cannot create {} index without specifying {required} argument",
                algorithm.name()
            )));
        }
    }
    let is_supported = matches!(options.element_type, VectorType::Float32 | VectorType::Float16);
    if algorithm == VectorAlgorithm::SvsVamana && !is_supported {
        return Err(SearchError::new("Not supported data type is given. Expected: FLOAT16, FLOAT32"));
    }
    Ok(options)
}

fn parse_vector_attribute(name: &[u8], value: &[u8], options: &mut VectorOptions) -> Result<(), SearchError> {
    use VectorAlgorithm::{Flat, Hnsw, SvsVamana};
    let algorithm = options.algorithm;
    let invalid = |what: &str, error: ArgError| {
        error.for_option(format_args!("vector similarity {} index {what}", algorithm.name()))
    };
    let count = |what: &str, min: usize| parse_count(Some(value), min).map_err(|error| invalid(what, error));
    let keyword = quoted(name).to_ascii_uppercase();
    match (keyword.as_str(), algorithm) {
        ("TYPE", _) => {
            let element_type = parse_keyword(Some(value), VectorType::parse);
            options.element_type = element_type.map_err(|error| invalid("type", error))?;
        }
        ("DISTANCE_METRIC", _) => {
            let metric = parse_keyword(Some(value), DistanceMetric::parse);
            options.metric = metric.map_err(|error| invalid("metric", error))?;
        }
        ("DIM", _) => match count("dim", 1)? {
            dimensions @ ..=MAX_DIMENSIONS => options.dimensions = dimensions,
            _ => return Err(invalid("dim", ArgError::OutOfRange)),
        },
        ("M", Hnsw) => options.m = count("m", 1)?,
        ("EF_CONSTRUCTION", Hnsw) => options.ef_construction = count("efConstruction", 1)?,
        ("EF_RUNTIME", Hnsw) => options.ef_runtime = Some(count("efRuntime", 1)?),
        ("EPSILON", Hnsw | SvsVamana) => {
            let positive = |epsilon: f64| if epsilon > 0.0 { Ok(epsilon) } else { Err(ArgError::OutOfRange) };
            let epsilon = parse_number(Some(value)).and_then(positive);
            options.epsilon = epsilon.map_err(|error| invalid("epsilon", error))?;
        }
        ("INITIAL_CAP", Flat | Hnsw) => _ = count("initial cap", 0)?,
        ("BLOCK_SIZE", Flat) => _ = count("blocksize", 1)?,
        ("COMPRESSION", SvsVamana) => {
            let known = SVS_COMPRESSIONS.iter().find(|known| value.eq_ignore_ascii_case(known.as_bytes()));
            let value = known.ok_or_else(|| invalid("compression", ArgError::Unknown))?.to_string();
            options.hints.push(VectorHint { name: keyword, value });
        }
        (
            "GRAPH_MAX_DEGREE"
            | "CONSTRUCTION_WINDOW_SIZE"
            | "SEARCH_WINDOW_SIZE"
            | "TRAINING_THRESHOLD"
            | "REDUCE",
            SvsVamana,
        ) => {
            let value = count(&keyword.to_ascii_lowercase(), 1)?.to_string();
            options.hints.push(VectorHint { name: keyword, value });
        }
        _ => {
            let text = format!("Bad arguments for algorithm {}: {}", algorithm.name(), quoted(name));
            return Err(SearchError::text(text));
        }
    }
    Ok(())
}
