//! Parses the arguments of FT.CREATE and FT.ALTER into a [`Schema`]. The result does not depend on the
//! configuration, so a definition that was accepted once can always be loaded again.

use super::Definition;
use super::document::{parse_path, parse_path_within};
use crate::budget::{Budget, Exceeded};
use aikv_search::args::{ArgError, Arguments, Code, Problem, parse_count, parse_number, quoted};
use aikv_search::schema::{
    CoordinateSystem, DistanceMetric, Field, FieldFlags, FieldKind, IndexFlags, KeyType, Language,
    MAX_FIELDS, MAX_TEXT_FIELDS, Schema, TagOptions, TextOptions, VectorAlgorithm, VectorHint, VectorOptions,
    VectorType,
};
use aikv_sys::util::text::eq_ignore_case;

/// The upper bound of `search-max-dimensions`.
const MAX_DIMENSIONS: usize = 32_768;
/// The words that `append_fields` inserts between two fields of a stored definition if the boundary between
/// the fields would otherwise be ambiguous. The words cannot be mistaken for a field named `SCHEMA`, because
/// `ADD` is not a field type.
const SEPARATOR: [&[u8]; 2] = [b"SCHEMA", b"ADD"];
const PHONETIC_MATCHERS: [&[u8]; 4] = [b"dm:en", b"dm:fr", b"dm:pt", b"dm:es"];
const SVS_COMPRESSIONS: [&str; 6] = ["LVQ4", "LVQ8", "LVQ4x4", "LVQ4x8", "LeanVec4x8", "LeanVec8x8"];

const NO_SCHEMA: ArgError = ArgError::Malformed("No schema found");
const NO_FIELDS: ArgError = ArgError::Malformed("Fields arguments are missing");
const INVALID_MATCHER: &str = "Matcher Format: <2 chars algorithm>:<2 chars language>. Support algorithms: \
    double metaphone (dm). Supported languages: English (en), French (fr), Portuguese (pt) and Spanish (es)";

fn borrow_all(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

/// Consumes the value of an option that has its own message for a missing value.
fn required<'a>(args: &mut Arguments<'a>, option: &str) -> Result<&'a [u8], ArgError> {
    args.take().ok_or_else(|| ArgError::Invalid(format!("{option} requires an argument")))
}

/// Parses the arguments of FT.CREATE that follow the index name. The schema has at least one prefix, which
/// may be empty.
///
/// # Errors
/// Returns the error reply for invalid arguments.
pub fn parse(args: &[Vec<u8>]) -> Result<Schema, ArgError> {
    let args = borrow_all(args);
    let (mut args, mut schema) = (Arguments::new(&args), Schema::default());
    while !args.take_keyword("SCHEMA") {
        let option = args.take().ok_or(NO_SCHEMA)?;
        parse_index_option(option, &mut args, &mut schema)?;
    }
    if schema.prefixes.is_empty() {
        schema.prefixes.push(Vec::new());
    }
    schema.fields = parse_fields(args, &schema)?;
    Ok(schema)
}

/// Parses the fields that FT.ALTER adds to an index with this schema.
///
/// # Errors
/// Returns the error reply for invalid arguments.
pub fn parse_added_fields(schema: &Schema, args: &[Vec<u8>]) -> Result<Vec<Field>, ArgError> {
    parse_fields(Arguments::new(&borrow_all(args)), schema)
}

/// Returns an equivalent of a valid definition without the words that Redis 8.12 has added, so that every
/// replica and every release can load it. Malay has the stemmer of Indonesian.
pub fn to_portable(definition: &[Vec<u8>]) -> Definition {
    let args = borrow_all(definition);
    let (mut args, mut schema, mut options) = (Arguments::new(&args), Schema::default(), Definition::new());
    while let Some(option) = args.take() {
        let is_option = parse_index_option(option, &mut args, &mut schema).is_ok();
        options.extend_from_slice(&definition[options.len()..definition.len() - args.rest().len()]);
        if !is_option {
            break;
        } else if let (Language::Malay, Some(value)) = (schema.language, options.last_mut()) {
            schema.language = Language::Indonesian;
            *value = schema.language.name().into();
        }
    }
    options.extend(to_portable_fields(&definition[options.len()..]));
    options
}

/// Like [`to_portable`], for valid fields. Removes the compression of HNSW, which has no effect. Only the
/// type of a field can read `VECTOR HNSW` and a number.
pub fn to_portable_fields(fields: &[Vec<u8>]) -> Definition {
    let is_kept = |pair: &&[&[u8]]| {
        !eq_ignore_case(pair[0], "COMPRESSION") && !eq_ignore_case(pair[0], "TRAINING_THRESHOLD")
    };
    let args = borrow_all(fields);
    let (mut args, mut portable) = (Arguments::new(&args), Definition::new());
    while let Some(word) = args.take() {
        portable.push(word.to_vec());
        let mut after = args;
        if eq_ignore_case(word, "VECTOR")
            && after.take_keyword("HNSW")
            && let Ok(attributes) = after.list("HNSW")
        {
            let kept =
                Vec::from_iter(attributes.rest().chunks(2).filter(is_kept).flatten().map(|it| it.to_vec()));
            portable.extend(
                [args.rest()[0].to_vec(), kept.len().to_string().into_bytes()].into_iter().chain(kept),
            );
            args = after;
        }
    }
    portable
}

/// Checks that the parsed paths of a JSON index and of its new `fields` fit in the budget together.
///
/// # Errors
/// Fails if the paths need too much memory.
pub fn check_path_memory(schema: &Schema, fields: &[Field], budget: &Budget) -> Result<(), Exceeded> {
    let others = [&schema.language_field, &schema.score_field, &schema.payload_field];
    let paths = fields.iter().map(|field| &field.path).chain(others.into_iter().flatten());
    if schema.key_type == KeyType::Json {
        let _parsed: Vec<_> = paths.map(|path| parse_path_within(path, Some(budget))).collect();
    }
    budget.status()
}

/// Checks the fields that a client adds to the index `name`. [`parse`] accepts more, because it also reads
/// the definitions from an RDB, an AOF or a primary, which must not be rejected.
///
/// # Errors
/// Fails if a JSON path is invalid or the options of a vector field contradict each other.
pub fn check_new_fields(name: &[u8], key_type: KeyType, fields: &[Field]) -> Result<(), ArgError> {
    for field in fields {
        if key_type == KeyType::Json && parse_path(&field.path).is_none() {
            let [path, field, name] = [field.path.as_slice(), &field.name, name].map(quoted);
            return Err(Code::Path
                .error(format!("Invalid JSONPath '{path}' in attribute '{field}' in index '{name}'")));
        }
        if let FieldKind::Vector(options) = &field.kind {
            check_hints(&options.hints).map_err(ArgError::Malformed)?;
        }
    }
    Ok(())
}

fn check_hints(hints: &[VectorHint]) -> Result<(), &'static str> {
    let value = |name: &str| hints.iter().rfind(|hint| hint.name == name).map(|hint| hint.value.as_bytes());
    match (value("COMPRESSION"), value("TRAINING_THRESHOLD")) {
        (_, Some(threshold)) if parse_count(threshold, 1024).is_err() => {
            Err("Invalid TRAINING_THRESHOLD: cannot be lower than DEFAULT_BLOCK_SIZE (1024)")
        }
        (None, Some(_)) => Err("TRAINING_THRESHOLD is irrelevant when compression was not requested"),
        (kind, _) if value("REDUCE").is_some() && !kind.is_some_and(|it| it.starts_with(b"LeanVec")) => {
            Err("REDUCE is irrelevant when compression is not of type LeanVec")
        }
        _ => Ok(()),
    }
}

/// Appends the arguments of new fields to a definition. The fields must be valid. The name of the first new
/// field could be misread as an option of the last old field. For example, in `a TEXT weight NUMERIC`, the
/// name `weight` would be parsed as the WEIGHT option of `a`. In that case, the words `SCHEMA ADD` are
/// inserted between the two fields.
pub(super) fn append_fields(definition: &mut Definition, args: &[Vec<u8>]) {
    if !args.first().is_some_and(|name| is_field_option(name)) {
        definition.extend_from_slice(args);
        return;
    }
    let separated = [definition.as_slice(), &SEPARATOR.map(<[u8]>::to_vec), args].concat();
    definition.extend_from_slice(args);
    if parse(definition) != parse(&separated) {
        *definition = separated;
    }
}

/// Returns true if some field would read `word` as one of its options.
fn is_field_option(word: &[u8]) -> bool {
    const ENDINGS: [&[&[u8]]; 4] = [&[b"TEXT"], &[b"TAG"], &[b"TAG", b"SORTABLE"], &[b"GEOSHAPE"]];
    ENDINGS.into_iter().any(|ending| {
        let args = [&[&b""[..]][..], ending, &[word, &b"NUMERIC"[..]][..]].concat();
        !parse_fields(Arguments::new(&args), &Schema::default()).is_ok_and(|fields| fields.len() == 2)
    })
}

fn parse_index_option(option: &[u8], args: &mut Arguments<'_>, schema: &mut Schema) -> Result<(), ArgError> {
    match option.to_ascii_uppercase().as_slice() {
        b"ON" => schema.key_type = parse_key_type(args.value("ON")?)?,
        b"PREFIX" => schema.prefixes = args.list("PREFIX")?.to_vec(),
        b"FILTER" => schema.filter = Some(args.value("FILTER")?.to_vec()),
        b"LANGUAGE" => {
            let language = Language::parse(args.value("LANGUAGE")?);
            schema.language = language.ok_or_else(|| Code::Definition.error("Invalid language"))?;
            schema.flags |= IndexFlags::NAMES_LANGUAGE;
        }
        b"LANGUAGE_FIELD" => schema.language_field = Some(args.value("LANGUAGE_FIELD")?.to_vec()),
        b"SCORE" => {
            let score = args.parse("SCORE", parse_number).ok().filter(|score| (0.0..=1.0).contains(score));
            schema.score = score.ok_or_else(|| Code::Definition.error("Invalid score"))?;
        }
        b"SCORE_FIELD" => schema.score_field = Some(args.value("SCORE_FIELD")?.to_vec()),
        b"PAYLOAD_FIELD" => schema.payload_field = Some(args.value("PAYLOAD_FIELD")?.to_vec()),
        b"STOPWORDS" => schema.stop_words = Some(args.list("STOPWORDS")?.to_vec()),
        b"TEMPORARY" => schema.idle_timeout_s = Some(args.count("TEMPORARY", 0)? as u64),
        b"NOOFFSETS" => schema.flags |= IndexFlags::NO_OFFSETS | IndexFlags::NO_HIGHLIGHT,
        b"NOHL" => schema.flags |= IndexFlags::NO_HIGHLIGHT,
        b"NOFIELDS" => schema.flags |= IndexFlags::NO_FIELDS,
        b"NOFREQS" => schema.flags |= IndexFlags::NO_FREQS,
        b"MAXTEXTFIELDS" => schema.flags |= IndexFlags::MAX_TEXT_FIELDS,
        b"SKIPINITIALSCAN" => schema.flags |= IndexFlags::SKIP_INITIAL_SCAN,
        // These options never change a result in Redis.
        b"ASYNC" | b"NOSCOREIDX" => {}
        b"INDEXALL" if args.take_keyword("ENABLE") => schema.flags |= IndexFlags::INDEX_ALL,
        b"INDEXALL" if args.take_keyword("DISABLE") => schema.flags -= IndexFlags::INDEX_ALL,
        b"INDEXALL" => {
            return Err(Code::Definition.error("Invalid argument for `INDEXALL`, use ENABLE/DISABLE"));
        }
        _ => return Err(Code::Unrecognized.error(format!("Unknown argument `{}`", quoted(option)))),
    }
    Ok(())
}

fn parse_key_type(name: &[u8]) -> Result<KeyType, ArgError> {
    match name.to_ascii_uppercase().as_slice() {
        b"HASH" => Ok(KeyType::Hash),
        b"JSON" => Ok(KeyType::Json),
        _ => Err(Code::Definition.error(format!("Invalid rule type: {}", quoted(name)))),
    }
}

/// Parses one or more fields that follow those of `schema`.
fn parse_fields(mut args: Arguments<'_>, schema: &Schema) -> Result<Vec<Field>, ArgError> {
    if args.is_done() {
        return Err(NO_FIELDS);
    }
    let mut fields: Vec<Field> = Vec::new();
    while let Some(path) = args.take() {
        let name = if args.take_keyword("AS") { required(&mut args, "AS")? } else { path };
        if schema.fields.iter().chain(&fields).any(|field| field.name == name) {
            return Err(Code::Query.error(format!("Duplicate field in schema - {}", quoted(name))));
        }
        if schema.fields.len() + fields.len() == MAX_FIELDS {
            return Err(Code::Limit.error(format!("Schema is limited to {MAX_FIELDS} fields")));
        }
        let kind = parse_kind(&mut args, name, schema.key_type)?;
        let mut field = Field { name: name.to_vec(), ..Field::new(path, kind) };
        parse_field_options(&mut args, &mut field)?;
        fields.push(field);
        if args.rest().len() > SEPARATOR.len() && args.rest().starts_with(&SEPARATOR) {
            args.take_many(SEPARATOR.len());
        }
    }
    let is_text = |field: &&Field| matches!(field.kind, FieldKind::Text(_)) && field.is_indexed();
    if schema.fields.iter().chain(&fields).filter(is_text).count() > MAX_TEXT_FIELDS {
        return Err(Code::Limit.error(format!("Schema is limited to {MAX_TEXT_FIELDS} TEXT fields")));
    }
    Ok(fields)
}

fn parse_kind(args: &mut Arguments<'_>, name: &[u8], key_type: KeyType) -> Result<FieldKind, ArgError> {
    let Some(keyword) = args.take() else {
        return Err(ArgError::Invalid(format!("Field `{}` does not have a type", quoted(name))));
    };
    Ok(match keyword.to_ascii_uppercase().as_slice() {
        b"TEXT" => FieldKind::Text(TextOptions::default()),
        b"TAG" => FieldKind::Tag(TagOptions::new(key_type)),
        b"NUMERIC" => FieldKind::Numeric,
        b"GEO" => FieldKind::Geo,
        b"GEOSHAPE" => {
            let system = CoordinateSystem::ALL.iter().find(|system| args.take_keyword(system.name()));
            FieldKind::GeoShape(system.copied().unwrap_or(CoordinateSystem::Spherical))
        }
        b"VECTOR" => FieldKind::Vector(parse_vector(args)?),
        _ => return Err(ArgError::Invalid(format!("Invalid field type for field `{}`", quoted(name)))),
    })
}

/// Type-specific options such as WEIGHT must precede SORTABLE and NOINDEX. After SORTABLE or NOINDEX, a word
/// such as `weight` is the name of the next field.
fn parse_field_options(args: &mut Arguments<'_>, field: &mut Field) -> Result<(), ArgError> {
    while parse_kind_option(args, &mut field.kind)? || parse_flag(args, field) {}
    while !matches!(field.kind, FieldKind::Vector(_)) {
        if args.take_keyword("SORTABLE") {
            field.flags |= FieldFlags::SORTABLE;
            field.flags.set(FieldFlags::UNNORMALIZED, args.take_keyword("UNF"));
        } else if args.take_keyword("NOINDEX") {
            field.flags |= FieldFlags::NO_INDEX;
        } else {
            break;
        }
    }
    if field.flags.contains(FieldFlags::NO_INDEX | FieldFlags::INDEX_MISSING) {
        let name = quoted(&field.name);
        let text = format!("'Field cannot be defined with both `NOINDEX` and `INDEXMISSING` `{name}` '");
        return Err(ArgError::Invalid(text));
    }
    Ok(())
}

fn parse_flag(args: &mut Arguments<'_>, field: &mut Field) -> bool {
    let has_strings = matches!(field.kind, FieldKind::Text(_) | FieldKind::Tag(_));
    field.flags |= if args.take_keyword("INDEXMISSING") {
        FieldFlags::INDEX_MISSING
    } else if has_strings && args.take_keyword("INDEXEMPTY") {
        FieldFlags::INDEX_EMPTY
    } else if has_strings && args.take_keyword("WITHSUFFIXTRIE") {
        FieldFlags::WITH_SUFFIX_TRIE
    } else {
        return false;
    };
    true
}

/// Returns false if the next argument is not an option of the field type `kind`.
fn parse_kind_option(args: &mut Arguments<'_>, kind: &mut FieldKind) -> Result<bool, ArgError> {
    match kind {
        FieldKind::Text(text) if args.take_keyword("NOSTEM") => text.no_stem = true,
        FieldKind::Text(text) if args.take_keyword("WEIGHT") => {
            text.weight = args.parse("weight", parse_number)?;
        }
        FieldKind::Text(text) if args.take_keyword("PHONETIC") => {
            if !PHONETIC_MATCHERS.contains(&required(args, "PHONETIC")?) {
                return Err(Code::Query.error(INVALID_MATCHER));
            }
            text.phonetic = true;
        }
        FieldKind::Tag(tag) if args.take_keyword("CASESENSITIVE") => tag.case_sensitive = true,
        FieldKind::Tag(tag) if args.take_keyword("SEPARATOR") => match required(args, "SEPARATOR")? {
            [separator] => tag.separator = Some(*separator),
            other => {
                let text = format!("Tag separator must be a single character. Got `{}`", quoted(other));
                return Err(ArgError::Invalid(text));
            }
        },
        _ => return Ok(false),
    }
    Ok(true)
}

fn parse_vector(args: &mut Arguments<'_>) -> Result<VectorOptions, ArgError> {
    let algorithm =
        args.parse("vector similarity algorithm", |arg| VectorAlgorithm::parse(arg).ok_or(Problem::Unknown))?;
    let count = args.count("vector similarity number of parameters", 0)?;
    if algorithm == VectorAlgorithm::Hnsw && count > args.rest().len() {
        return Err(ArgError::Malformed("Bad arguments for vector similarity: not enough arguments"));
    }
    if !count.is_multiple_of(2) {
        return Err(ArgError::Invalid(format!(
            "Bad number of arguments for vector similarity index: got {count} but expected even number as \
             algorithm parameters (should be submitted as named arguments)"
        )));
    }
    let attributes = &args.rest()[..count.min(args.rest().len())];
    let mut options = VectorOptions::new(algorithm, VectorType::Float32, 1, DistanceMetric::L2);
    for pair in attributes.chunks(2) {
        parse_vector_attribute(pair[0], pair.get(1).copied().unwrap_or_default(), &mut options)?;
    }
    if args.take_many(count).is_none() {
        return Err(ArgError::Invalid(format!("Expected {count} parameters but got {}", attributes.len())));
    }
    for required in ["TYPE", "DIM", "DISTANCE_METRIC"] {
        if !attributes.iter().step_by(2).any(|name| name.eq_ignore_ascii_case(required.as_bytes())) {
            return Err(ArgError::Invalid(format!(
                "Missing mandatory parameter: cannot create {} index without specifying {required} argument",
                algorithm.name()
            )));
        }
    }
    let is_supported = matches!(options.element_type, VectorType::Float32 | VectorType::Float16);
    if algorithm == VectorAlgorithm::SvsVamana && !is_supported {
        return Err(ArgError::Malformed("Not supported data type is given. Expected: FLOAT16, FLOAT32"));
    }
    Ok(options)
}

fn parse_vector_attribute(name: &[u8], value: &[u8], options: &mut VectorOptions) -> Result<(), ArgError> {
    use VectorAlgorithm::{Flat, Hnsw, SvsVamana};
    let algorithm = options.algorithm;
    let keyword = quoted(name).to_ascii_uppercase();
    let invalid = |error: Problem| {
        error.for_option(format_args!("vector similarity {} index `{keyword}`", algorithm.name()))
    };
    let count = |min: usize| parse_count(value, min).map_err(invalid);
    match (keyword.as_str(), algorithm) {
        ("TYPE", _) => {
            options.element_type = VectorType::parse(value).ok_or_else(|| invalid(Problem::Unknown))?;
        }
        ("DISTANCE_METRIC", _) => {
            options.metric = DistanceMetric::parse(value).ok_or_else(|| invalid(Problem::Unknown))?;
        }
        ("DIM", _) => match count(1)? {
            dimensions @ ..=MAX_DIMENSIONS => options.dimensions = dimensions,
            _ => return Err(invalid(Problem::OutOfRange)),
        },
        ("M", Hnsw) => options.m = count(1)?,
        ("EF_CONSTRUCTION", Hnsw) => options.ef_construction = count(1)?,
        ("EF_RUNTIME", Hnsw) => options.ef_runtime = Some(count(1)?),
        ("EPSILON", Hnsw | SvsVamana) => {
            let positive = |epsilon: f64| if epsilon > 0.0 { Ok(epsilon) } else { Err(Problem::OutOfRange) };
            let epsilon = parse_number(value).and_then(positive);
            options.epsilon = epsilon.map_err(invalid)?;
        }
        ("INITIAL_CAP", Flat | Hnsw) | ("TRAINING_THRESHOLD", Hnsw) => _ = count(0)?,
        ("BLOCK_SIZE", Flat) => _ = count(1)?,
        ("COMPRESSION", Hnsw) if !value.eq_ignore_ascii_case(b"SQ8") => {
            return Err(invalid(Problem::Unknown));
        }
        ("COMPRESSION", Hnsw) => {}
        ("COMPRESSION", SvsVamana) => {
            let known = SVS_COMPRESSIONS.iter().find(|known| value.eq_ignore_ascii_case(known.as_bytes()));
            let value = known.ok_or_else(|| invalid(Problem::Unknown))?.to_string();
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
            let value = count(1)?.to_string();
            options.hints.push(VectorHint { name: keyword, value });
        }
        _ => {
            let text = format!("Bad arguments for algorithm {}: {}", algorithm.name(), quoted(name));
            return Err(ArgError::Invalid(text));
        }
    }
    Ok(())
}
