//! FT.INFO. Clients read parts of the reply by position, so the reply has exactly the fields of RediSearch,
//! in the same order.

use super::{OldError, READS_INDEX, find_index, index_entry};
use aikv_db::command::cluster_scope::{ClusterScope, Distributed, INVALID_PART};
use aikv_db::command::spec::Spec;
use aikv_db::command::{CmdError, CmdResult, Ctx, DataFn, Outcome};
use aikv_db::keyspace::HashedKey;
use aikv_db::resp::byte_list::{decode_list, encode_list};
use aikv_db::resp::{Proto, Reply};
use aikv_db::search::{CatalogEntry, Pause};
use aikv_search::index::{Failures, IndexStats};
use aikv_search::schema::{
    Field, FieldFlags, FieldId, FieldKind, IndexFlags, KeyType, Language, Schema, VectorAlgorithm,
    VectorOptions,
};
use aikv_sys::util::num;
use bytes::Bytes;
use std::borrow::Cow;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[(
    Spec {
        name: "ft.info",
        arity: 2,
        summary: "Returns the definition and the statistics of an index.",
        complexity: "O(N) where N is the number of fields.",
        usage: "index",
        cluster_scope: ClusterScope::Shards(&Distributed::new(part, merge)),
        ..READS_INDEX
    },
    info,
)];

/// A part of the reply.
enum Item {
    Status(Vec<u8>),
    Bulk(Vec<u8>),
    Int(u64),
    Double(f64),
    Array(Vec<Item>),
    Map(Pairs),
    /// A field of the schema, as name-value pairs and flags. In RESP2, the flags are bare words after the
    /// pairs.
    Attribute(Pairs, Vec<&'static str>),
}

type Pairs = Vec<(Cow<'static, str>, Item)>;

fn status(text: impl AsRef<[u8]>) -> Item {
    Item::Status(escape_line_breaks(text.as_ref()))
}

/// Prepares a name for a status reply, as Redis does.
pub(super) fn escape_line_breaks(text: &[u8]) -> Vec<u8> {
    let pieces = text.chunks(1).flat_map(|byte| match byte {
        b"\r" => br"\r",
        b"\n" => br"\n",
        other => other,
    });
    pieces.copied().collect()
}

fn pairs(items: impl IntoIterator<Item = (&'static str, Item)>) -> Pairs {
    items.into_iter().map(|(name, item)| (name.into(), item)).collect()
}

impl Item {
    fn write(&self, reply: &mut Reply) {
        match self {
            Item::Status(text) => reply.status(text),
            Item::Bulk(bytes) => reply.bulk(bytes),
            Item::Int(number) => reply.len_int(*number as usize),
            Item::Double(number) => reply.double(*number),
            Item::Array(items) => {
                reply.array(items.len());
                for item in items {
                    item.write(reply);
                }
            }
            Item::Map(pairs) => {
                reply.map(pairs.len());
                write_pairs(pairs, reply);
            }
            Item::Attribute(pairs, flags) => {
                if reply.proto == Proto::Resp3 {
                    reply.map(pairs.len() + 1);
                    write_pairs(pairs, reply);
                    reply.simple("flags");
                    reply.array(flags.len());
                } else {
                    reply.array(2 * pairs.len() + flags.len());
                    write_pairs(pairs, reply);
                }
                for flag in flags {
                    reply.simple(flag);
                }
            }
        }
    }
}

fn write_pairs(pairs: &Pairs, reply: &mut Reply) {
    for (name, item) in pairs {
        reply.simple(name);
        item.write(reply);
    }
}

fn info(ctx: &mut Ctx<'_>) -> CmdResult {
    Item::Map(describe_index(ctx)?).write(ctx.reply);
    Ok(Outcome::Done)
}

/// Writes this shard's partial result: the top-level numbers of FT.INFO, in the order in which they appear in
/// the reply.
fn part(ctx: &mut Ctx<'_>) -> CmdResult {
    let numbers = describe_index(ctx)?.into_iter().filter_map(|(_, item)| match item {
        Item::Int(number) => Some(number as f64),
        Item::Double(number) => Some(number),
        _ => None,
    });
    ctx.reply.raw(&encode_list(numbers.map(f64::to_le_bytes)));
    Ok(Outcome::Done)
}

/// Replies with this node's description of the index, but replaces each top-level number with the combined
/// value from all shards.
fn merge(ctx: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let shards: Vec<_> =
        parts.iter().map(|part| decode_list(part)).collect::<Option<_>>().ok_or(INVALID_PART)?;
    let mut items = describe_index(ctx)?;
    let numbers = items.iter_mut().filter(|(_, item)| matches!(item, Item::Int(_) | Item::Double(_)));
    for (position, (name, item)) in numbers.enumerate() {
        let decode = |shard: &Vec<&[u8]>| Some(f64::from_le_bytes((*shard.get(position)?).try_into().ok()?));
        let values: Vec<f64> = shards.iter().map(decode).collect::<Option<_>>().ok_or(INVALID_PART)?;
        let combined = combine(name, values);
        *item = if let Item::Int(_) = item { Item::Int(combined as u64) } else { Item::Double(combined) };
    }
    Item::Map(items).write(ctx.reply);
    Ok(Outcome::Done)
}

/// Combines the values that the shards have for one field of the reply.
fn combine(name: &str, mut values: Vec<f64>) -> f64 {
    // Skip the averages of an empty shard, which are NaN.
    values.retain(|value| !value.is_nan());
    let sum: f64 = values.iter().sum();
    match name {
        "indexing" | "number_of_uses" | "max_doc_id" => values.into_iter().fold(0.0, f64::max),
        _ if name == "percent_indexed" || name.ends_with("_avg") => sum / values.len() as f64,
        _ => sum,
    }
}

fn describe_index(ctx: &mut Ctx<'_>) -> Result<Pairs, CmdError> {
    let id = find_index(ctx, ctx.args.get(1), OldError::Definition)?;
    let entry = index_entry(ctx, id)?;
    let (schema, index) = (entry.schema(), entry.index());
    let mut stats = index.stats();
    stats.documents = index.visible_len(ctx.expiry_cutoff_ms()) as u64;
    if let Some(is_in_scope) = ctx.key_filter {
        let ids = std::iter::successors(index.next_document(None), |last| index.next_document(Some(*last)));
        let ids = ids.filter(|id| index.is_visible(*id, ctx.expiry_cutoff_ms()));
        stats.documents = ids.filter(|id| is_in_scope(index.key(*id))).count() as u64;
    }
    let mut items = vec![
        ("index_name", status(entry.name())),
        ("index_options", describe_options(schema)),
        ("index_definition", describe_definition(schema)),
        (
            "attributes",
            Item::Array(schema.fields.iter().map(|it| describe_field(it, schema.key_type)).collect()),
        ),
    ];
    items.extend(describe_sizes(&stats, index.memory_bytes()));
    items.extend([
        ("hash_indexing_failures", Item::Int(index.failures().count)),
        ("total_indexing_time", Item::Double(entry.background_ns() as f64 / 1e6)),
        ("indexing", Item::Int(entry.is_building().into())),
        ("percent_indexed", Item::Double(entry.scan_fraction())),
        ("number_of_uses", Item::Int(entry.uses())),
        ("cleaning", Item::Int(0)),
        ("gc_stats", describe_sweeps(&stats)),
        ("cursor_stats", describe_cursors(ctx, entry)),
    ]);
    if let Some(words) = &schema.stop_words {
        items.push(("stopwords_list", Item::Array(words.iter().cloned().map(Item::Bulk).collect())));
    }
    let mut errors = describe_failures(ctx, index.failures());
    if let Item::Map(errors) = &mut errors {
        let lacks_memory =
            entry.is_starved() || (entry.is_building() && ctx.search.pause() == Some(Pause::OutOfMemory));
        errors.push((
            "background indexing status".into(),
            status(if lacks_memory { "OOM failure" } else { "OK" }),
        ));
    }
    let dialect = |n: u8| (format!("dialect_{n}").into(), Item::Int(entry.has_used_dialect(n).into()));
    items.extend([
        ("dialect_stats", Item::Map((1..=4).map(dialect).collect())),
        ("Index Errors", errors),
        ("field statistics", describe_field_failures(ctx, entry)),
    ]);
    Ok(pairs(items))
}

fn describe_options(schema: &Schema) -> Item {
    const NARROW_TEXT_FIELDS: usize = 32;
    let mut flags = schema.flags;
    let texts = schema.fields.iter().filter(|it| matches!(it.kind, FieldKind::Text(_)) && it.is_indexed());
    if texts.count() > NARROW_TEXT_FIELDS && !flags.contains(IndexFlags::NO_FIELDS) {
        flags |= IndexFlags::MAX_TEXT_FIELDS;
    }
    let names = [
        (IndexFlags::NO_FREQS, "NOFREQS"),
        (IndexFlags::NO_FIELDS, "NOFIELDS"),
        (IndexFlags::NO_OFFSETS, "NOOFFSETS"),
        (IndexFlags::NO_HIGHLIGHT, "NOHL"),
        (IndexFlags::MAX_TEXT_FIELDS, "MAXTEXTFIELDS"),
    ];
    Item::Array(
        names.iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, name)| status(name)).collect(),
    )
}

fn describe_definition(schema: &Schema) -> Item {
    let optional = |text: &Option<Vec<u8>>| text.as_ref().map(status);
    let items = [
        ("key_type", Some(status(if schema.key_type == KeyType::Hash { "HASH" } else { "JSON" }))),
        ("prefixes", Some(Item::Array(schema.prefixes.iter().map(status).collect()))),
        ("filter", optional(&schema.filter)),
        ("default_language", (schema.language != Language::English).then(|| status(schema.language.name()))),
        ("language_field", optional(&schema.language_field)),
        ("default_score", Some(Item::Double(schema.score))),
        ("score_field", optional(&schema.score_field)),
        ("payload_field", optional(&schema.payload_field)),
        ("indexes_all", Some(status(schema.flags.contains(IndexFlags::INDEX_ALL).to_string()))),
    ];
    Item::Map(pairs(items.into_iter().filter_map(|(name, item)| Some((name, item?)))))
}

fn name_field(field: &Field) -> Pairs {
    pairs([("identifier", status(&field.path)), ("attribute", status(&field.name))])
}

fn describe_field(field: &Field, key_type: KeyType) -> Item {
    let mut items = name_field(field);
    items.push(("type".into(), status(field.kind.name())));
    items.extend(match &field.kind {
        FieldKind::Text(text) => pairs([("WEIGHT", Item::Double(text.weight))]),
        FieldKind::Tag(tag) => pairs([("SEPARATOR", status(tag.separator.as_slice()))]),
        FieldKind::GeoShape(system) => pairs([("coord_system", status(system.name()))]),
        FieldKind::Vector(vector) => describe_vector(vector),
        FieldKind::Numeric | FieldKind::Geo => Pairs::new(),
    });
    let has = |flag: FieldFlags| field.flags.contains(flag);
    let is_case_sensitive = matches!(field.kind, FieldKind::Tag(tag) if tag.case_sensitive);
    let is_never_normalized =
        is_case_sensitive || field.kind == FieldKind::Numeric || key_type == KeyType::Json;
    let flags = [
        (is_case_sensitive, "CASESENSITIVE"),
        (field.is_sortable(), "SORTABLE"),
        (has(FieldFlags::UNNORMALIZED) || (field.is_sortable() && is_never_normalized), "UNF"),
        (matches!(field.kind, FieldKind::Text(text) if text.no_stem), "NOSTEM"),
        (has(FieldFlags::NO_INDEX), "NOINDEX"),
        (has(FieldFlags::WITH_SUFFIX_TRIE), "WITHSUFFIXTRIE"),
        (has(FieldFlags::INDEX_EMPTY), "INDEXEMPTY"),
        (has(FieldFlags::INDEX_MISSING), "INDEXMISSING"),
    ];
    Item::Attribute(items, flags.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name).collect())
}

fn describe_vector(vector: &VectorOptions) -> Pairs {
    let mut items = pairs([
        ("algorithm", status(vector.algorithm.name())),
        ("data_type", status(vector.element_type.name())),
        ("dim", Item::Int(vector.dimensions as u64)),
        ("distance_metric", status(vector.metric.name())),
    ]);
    if vector.algorithm == VectorAlgorithm::Hnsw {
        let (m, ef_construction) = (vector.m as u64, vector.ef_construction as u64);
        items.extend(pairs([("M", Item::Int(m)), ("ef_construction", Item::Int(ef_construction))]));
    }
    for hint in &vector.hints {
        let value = num::parse_u64(hint.value.as_bytes()).map_or_else(|| status(&hint.value), Item::Int);
        items.push((hint.name.to_ascii_lowercase().into(), value));
    }
    items
}

fn describe_sizes(stats: &IndexStats, total_bytes: usize) -> Vec<(&'static str, Item)> {
    let megabytes = |bytes: usize| Item::Double(bytes as f64 / (1024.0 * 1024.0));
    let average = |sum: u64, count: u64| Item::Double(sum as f64 / count as f64);
    let inverted_bytes = stats.text_bytes + stats.tag_bytes + stats.numeric_bytes;
    vec![
        ("num_docs", Item::Int(stats.documents)),
        ("max_doc_id", Item::Int(stats.max_doc_id)),
        ("num_terms", Item::Int(stats.terms)),
        ("num_records", Item::Int(stats.records)),
        ("inverted_sz_mb", megabytes(inverted_bytes)),
        ("vector_index_sz_mb", megabytes(stats.vector_bytes)),
        ("total_inverted_index_blocks", Item::Int(stats.posting_blocks)),
        ("offset_vectors_sz_mb", megabytes(stats.position_bytes)),
        ("doc_table_size_mb", megabytes(stats.doc_table_bytes)),
        ("sortable_values_size_mb", megabytes(stats.sortable_bytes)),
        ("key_table_size_mb", megabytes(stats.key_table_bytes)),
        // In Redis, the next two fields give the size of its tries. AiKv counts its term dictionaries in
        // `inverted_sz_mb` instead.
        ("tag_overhead_sz_mb", megabytes(0)),
        ("text_overhead_sz_mb", megabytes(0)),
        ("total_index_memory_sz_mb", megabytes(total_bytes)),
        ("geoshapes_sz_mb", megabytes(stats.geoshape_bytes)),
        ("records_per_doc_avg", average(stats.records, stats.documents)),
        ("bytes_per_record_avg", average(inverted_bytes as u64, stats.records)),
        ("offsets_per_term_avg", average(stats.positions, stats.records)),
        ("offset_bits_per_record_avg", average(8 * stats.position_bytes as u64, stats.positions)),
    ]
}

/// Returns the garbage collection statistics. The fields that are always 0 describe the forked garbage
/// collector of Redis, which AiKv does not have.
fn describe_sweeps(stats: &IndexStats) -> Item {
    let items = [
        ("bytes_collected", stats.swept_bytes),
        ("total_ms_run", 0),
        ("total_cycles", stats.sweeps),
        ("average_cycle_time_ms", 0),
        ("last_run_time_ms", 0),
        ("gc_numeric_trees_missed", 0),
        ("gc_blocks_denied", 0),
    ];
    Item::Map(pairs(items.map(|(name, value)| (name, Item::Double(value as f64)))))
}

fn describe_cursors(ctx: &Ctx<'_>, entry: &CatalogEntry) -> Item {
    let (all, of_index) = (ctx.search.cursors.len(), ctx.search.cursors.count_of(entry.id()));
    let items = [
        ("global_idle", all),
        ("global_total", all),
        ("index_capacity", ctx.config.search_index_cursor_limit),
        ("index_total", of_index),
    ];
    Item::Map(pairs(items.map(|(name, value)| (name, Item::Int(value as u64)))))
}

/// The last error can quote a value, so the error and its key are shown only while that key exists.
fn describe_failures(ctx: &Ctx<'_>, failures: &Failures) -> Item {
    let key = failures.last_key.as_deref().filter(|key| ctx.ks.peek(ctx.db, HashedKey::new(key)).is_some());
    Item::Map(pairs([
        ("indexing failures", Item::Int(failures.count)),
        ("last indexing error", status(key.and(failures.last_error.as_deref()).unwrap_or("N/A"))),
        ("last indexing error key", Item::Bulk(key.unwrap_or(b"N/A").to_vec())),
    ]))
}

fn describe_field_failures(ctx: &Ctx<'_>, entry: &CatalogEntry) -> Item {
    let describe = |(position, field): (usize, &Field)| {
        let mut items = name_field(field);
        items.push((
            "Index Errors".into(),
            describe_failures(ctx, entry.index().field_failures(FieldId(position))),
        ));
        Item::Map(items)
    };
    Item::Array(entry.schema().fields.iter().enumerate().map(describe).collect())
}
