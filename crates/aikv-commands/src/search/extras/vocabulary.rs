//! The commands for the vocabulary of an index: FT.TAGVALS, FT.SYNUPDATE and FT.SYNDUMP.

use crate::search::merge::merge_rows;
use crate::search::rows::EncodedRows;
use crate::search::{
    OldError, READ_ACL, READS_INDEX, UNKNOWN_INDEX, WRITES_INDEX, find_index, index_entry, prepare_index,
};
use aikv_db::budget::{BYTES_PER_STEP, Estimate};
use aikv_db::command::cluster_scope::{ClusterScope, Distributed};
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, Spec};
use aikv_db::command::task::{self, Progress, Task};
use aikv_db::command::{Ctx, DataFn, Outcome};
use aikv_db::resp::byte_list::{encode_list, take_item};
use aikv_db::search::{IndexId, Readiness};
use aikv_search::args::Arguments;
use aikv_search::index::Vocabulary;
use aikv_search::schema::{FieldId, FieldKind};
use bytes::Bytes;

/// Each word stores the ID of its synonym group. This leaves room to save and to dump those IDs too.
const COPIES_OF_A_GROUP_ID: usize = 4;

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "ft.tagvals",
            arity: 3,
            acl: READ_ACL.with(Acl::SLOW).with(Acl::DANGEROUS),
            summary: "Returns the distinct values of a tag field.",
            complexity: "O(N) where N is the number of distinct values",
            usage: "index field",
            cluster_scope: ClusterScope::Shards(&Distributed::new(
                |ctx| tagvals(ctx, Recipient::Coordinator),
                merge_tags,
            )),
            ..READS_INDEX
        },
        |ctx| tagvals(ctx, Recipient::Client),
    ),
    (
        Spec {
            name: "ft.synupdate",
            arity: -4,
            flags: WRITES_INDEX.flags.with(Flags::DENYOOM),
            since: "1.2.0",
            summary: "Adds words to a group of synonyms.",
            complexity: "O(N) where N is the number of words, plus a background scan of all keys",
            usage: "index group [SKIPINITIALSCAN] word [word ...]",
            ..WRITES_INDEX
        },
        synupdate,
    ),
    (
        Spec {
            name: "ft.syndump",
            arity: 2,
            since: "1.2.0",
            summary: "Returns each word that has synonyms, with its groups.",
            complexity: "O(N) where N is the number of words",
            usage: "index",
            cluster_scope: ClusterScope::Node,
            ..READS_INDEX
        },
        syndump,
    ),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Recipient {
    Client,
    /// Gets the tags of one shard as a list of byte strings.
    Coordinator,
}

fn tagvals(ctx: &mut Ctx<'_>, recipient: Recipient) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Other)?;
    let schema = ctx.search.get(id).ok_or(UNKNOWN_INDEX)?.schema();
    let field = schema.field_id(ctx.args.get(2)).ok_or(CmdError::new("SEARCH_ATTR_BAD No such field"))?;
    if !matches!(schema.field(field).kind, FieldKind::Tag(_)) {
        return Err(CmdError::new("SEARCH_ATTR_BAD Not a tag field"));
    }
    let rows = EncodedRows::new(ctx);
    task::continue_with(TagValues { id, field, vocabulary: None, from: Vec::new(), rows, recipient })
}

fn merge_tags(_: &mut Ctx<'_>, parts: &[Bytes]) -> CmdResult {
    let decode = |rest: &mut &[u8]| take_item(rest).map(<[u8]>::to_vec);
    merge_rows(parts.to_vec(), decode, |ctx, mut tags| {
        // Each part is sorted, and the stable sort only merges such runs.
        tags.sort();
        tags.dedup();
        ctx.reply.set(tags.len());
        for tag in &tags {
            ctx.reply.bulk(tag);
        }
        Ok(Outcome::Done)
    })
}

/// The task of FT.TAGVALS. Waits until the index has scanned the existing keys, and then lists the values.
struct TagValues {
    id: IndexId,
    field: FieldId,
    /// `None` until the index is ready.
    vocabulary: Option<Vocabulary>,
    /// The next tag to list.
    from: Vec<u8>,
    rows: EncodedRows,
    recipient: Recipient,
}

impl Task for TagValues {
    fn step(&mut self, ctx: &mut Ctx<'_>) -> Result<Progress, CmdError> {
        if prepare_index(ctx, self.id)? == Readiness::Building {
            return Ok(Progress::Pending);
        }
        let index = ctx.search.get(self.id).ok_or(UNKNOWN_INDEX)?.index();
        let (from, work) = (std::mem::take(&mut self.from), ctx.search.work());
        let vocabulary = self.vocabulary.get_or_insert_with(|| index.vocabulary(ctx.key_filter.cloned()));
        for value in index.tag_values(self.field, &from, vocabulary) {
            if work.is_exhausted() {
                self.from = value.to_vec();
                return Ok(Progress::Pending);
            }
            self.rows.push(ctx.budget, &work, |reply| match self.recipient {
                Recipient::Client => reply.bulk(value),
                Recipient::Coordinator => reply.raw(&encode_list([value])),
            })?;
        }
        if self.recipient == Recipient::Client {
            ctx.reply.set(self.rows.len());
        }
        self.rows.write(ctx.reply);
        Ok(Progress::Done)
    }
}

fn synupdate(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Definition)?;
    let args: Vec<_> = ctx.args.skip(3).iter().collect();
    let mut cursor = Arguments::new(&args);
    let skips_scan = cursor.take_keyword("SKIPINITIALSCAN");
    // Each word gets a copy of the group's ID, which is first compared with the word's other groups.
    let (synonyms, mut estimate) = (index_entry(ctx, id)?.index().synonyms(), Estimate::new(ctx.budget));
    for word in cursor.rest() {
        estimate.add(
            synonyms.expansion_steps(word) / BYTES_PER_STEP,
            ctx.args.get(2).len() * COPIES_OF_A_GROUP_ID,
        )?;
    }
    ctx.search.get_mut(id).ok_or(UNKNOWN_INDEX)?.index_mut().add_synonyms(ctx.args.get(2), cursor.rest());
    if !skips_scan {
        ctx.search.rescan(id);
    }
    ctx.ks.record_keyless_writes(1);
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn syndump(ctx: &mut Ctx<'_>) -> CmdResult {
    let id = find_index(ctx, ctx.args.get(1), OldError::Definition)?;
    let mut words: Vec<_> = ctx.search.get(id).ok_or(UNKNOWN_INDEX)?.index().synonyms().iter().collect();
    words.sort();
    ctx.reply.map(words.len());
    for (word, groups) in words {
        ctx.reply.bulk(word);
        // Files do not keep the order in which a word joined its groups.
        let mut groups: Vec<_> = groups.iter().collect();
        groups.sort();
        ctx.reply.array(groups.len());
        for group in &groups {
            ctx.reply.bulk(group);
        }
    }
    Ok(Outcome::Done)
}
