//! The plan nodes for tags, numbers, points and shapes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};

use aikv_sys::budget::Budget;
use aikv_sys::util::geohash::{self, Point};
use roaring::RoaringBitmap;

use super::ExecError;
use super::context::{Collector, Context, Filter, Step};
use super::score::Idf;
use super::terms::LOOKUP_WORK;
use crate::analysis::{FuzzyMatch, Matcher};
use crate::index::shape::Shape;
use crate::index::value_index::{IdSet, Tag, ValueIndex, encode_number};
use crate::index::{DocId, Index};
use crate::query::{Circle, NumericRange, ShapeRelation};
use crate::schema::FieldId;
use crate::work::Progress;

/// The geohash cells around a circle may fail to cover a circle that is near a pole or very large. Beyond
/// these limits, a search considers all points.
const MAX_CELL_LATITUDE: f64 = 75.0;
const MAX_CELL_RADIUS_METERS: f64 = 500_000.0;
/// A search of the R-tree cannot be resumed. If the search finds this many shapes, its result is discarded
/// and every document that can still match is tested instead.
const MAX_TREE_CANDIDATES: usize = 10_000;

/// An alternative of a tag clause that has yet to be looked up.
pub(super) enum TagQuery {
    Exact(Vec<u8>),
    /// A pattern whose search has not started.
    Pattern(Matcher),
    /// `from` is the next tag to examine.
    Scan {
        matcher: Matcher,
        from: Vec<u8>,
    },
    /// `numbers` has the remaining candidates from the field's suffix index.
    Candidates {
        matcher: Matcher,
        numbers: Box<roaring::bitmap::IntoIter>,
    },
}

impl TagQuery {
    /// Chooses how to find the tags that match a pattern.
    fn expand(matcher: Matcher, tags: &ValueIndex<Tag>, work: &Budget) -> TagQuery {
        match tags.suffixes().and_then(|suffixes| suffixes.candidates(&matcher, work)) {
            Some(numbers) => TagQuery::Candidates { matcher, numbers: Box::new(numbers) },
            None => TagQuery::Scan { from: matcher.prefix().to_vec(), matcher },
        }
    }
}

/// Matches the documents that have any of several tags.
pub(super) struct TagsLeaf {
    field: FieldId,
    pending: Vec<TagQuery>,
    /// The tags in the index that match the clause. Filled only if the query needs scores.
    found: BTreeMap<Tag, Idf>,
}

impl TagsLeaf {
    pub(super) fn new(field: FieldId, queries: Vec<TagQuery>) -> TagsLeaf {
        TagsLeaf { field, pending: queries, found: BTreeMap::new() }
    }

    pub(super) fn found_count(&self) -> usize {
        self.found.len()
    }

    /// Calls `visit` for each tag that is in the document and matches this clause. The document must be a
    /// match of this clause.
    #[inline]
    pub(super) fn for_each_tag(&self, index: &Index, id: DocId, mut visit: impl FnMut(&[u8], Idf)) {
        if let (1, Some((tag, idf))) = (self.found.len(), self.found.first_key_value()) {
            return visit(tag, *idf);
        }
        let Some(store) = index.field(self.field).tags() else { return };
        let tags = store.values(id);
        // The work that is counted for scoring depends on the size of the clause, and not of the document.
        if tags.len() > 4 * self.found.len() {
            let has_tag = |tag: &Tag| store.sets().get(tag).is_some_and(|ids| ids.contains(id));
            for (tag, idf) in self.found.iter().filter(|(tag, _)| has_tag(tag)) {
                visit(tag, *idf);
            }
            return;
        }
        let mut matching: Vec<_> = tags.iter().filter_map(|tag| self.found.get_key_value(tag)).collect();
        matching.sort_unstable_by_key(|(tag, _)| *tag);
        matching.dedup_by_key(|(tag, _)| *tag);
        for (tag, idf) in matching {
            visit(tag, *idf);
        }
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        let Some(tags) = cx.index.field(self.field).tags() else { return Ok(Progress::Done) };
        let mut add = |cx: &mut Context<'_>, tag: &Tag, ids: &IdSet| -> Result<(), ExecError> {
            let is_exact = cx.index.has_exact_counts(cx.snapshot);
            let can_copy = is_exact && out.is_empty() && std::ptr::eq(within, &*cx.snapshot.live);
            cx.work.spend(if can_copy { copy_ids(ids, out) } else { ids.add_to(out, within) });
            if cx.needs.scores {
                let count = if is_exact { ids.len() } else { ids.intersection_len(&cx.snapshot.live) };
                cx.budget.allocate(2 * size_of::<(Tag, Idf)>())?;
                self.found.insert(Tag::clone(tag), Idf::new(cx.snapshot.live.len(), count));
            }
            Ok(())
        };
        while !cx.work.is_exhausted()
            && let Some(query) = self.pending.pop()
        {
            match query {
                TagQuery::Exact(tag) => {
                    if let Some((tag, ids)) = tags.sets().get_key_value(&tag[..]) {
                        add(cx, tag, ids)?;
                    }
                }
                TagQuery::Pattern(matcher)
                    if cx.would_stall(&matcher) && within.len() < tags.sets().len() as u64 =>
                {
                    for tag in BTreeSet::from_iter(within.iter().flat_map(|id| tags.values(DocId(id)))) {
                        if cx.check(&matcher, tag)? == FuzzyMatch::Yes
                            && let Some(ids) = tags.sets().get(tag)
                        {
                            add(cx, tag, ids)?;
                        }
                    }
                }
                TagQuery::Pattern(matcher) => {
                    self.pending.push(TagQuery::expand(matcher, tags, cx.work));
                    continue;
                }
                TagQuery::Candidates { matcher, mut numbers } => {
                    let Some(tag) = numbers.next().zip(tags.suffixes()).map(|(at, all)| all.string(at))
                    else {
                        continue;
                    };
                    if cx.check(&matcher, tag)? == FuzzyMatch::Yes
                        && let Some((tag, ids)) = tags.sets().get_key_value(tag)
                    {
                        cx.add_expansion()?;
                        add(cx, tag, ids)?;
                    }
                    self.pending.push(TagQuery::Candidates { matcher, numbers });
                }
                TagQuery::Scan { matcher, from } => {
                    let rest = tags.sets().range::<[u8], _>((Bound::Included(&from[..]), Bound::Unbounded));
                    for (tag, ids) in rest {
                        if !matcher.has_prefix_of(tag) {
                            break;
                        }
                        if cx.work.is_exhausted() {
                            self.pending.push(TagQuery::Scan { matcher, from: tag.to_vec() });
                            return Ok(Progress::Pending);
                        }
                        if cx.check(&matcher, tag)? == FuzzyMatch::Yes {
                            cx.add_expansion()?;
                            add(cx, tag, ids)?;
                        }
                    }
                }
            }
            cx.work.spend(LOOKUP_WORK);
        }
        Ok(if self.pending.is_empty() { Progress::Done } else { Progress::Pending })
    }
}

/// Replaces `out` with `ids`, and returns the work that this took.
fn copy_ids(ids: &IdSet, out: &mut RoaringBitmap) -> usize {
    *out = ids.to_bitmap();
    out.serialized_size() / 16
}

/// The condition of a numeric or geo clause, applied to the 64-bit keys of a value index.
#[derive(Clone, Copy)]
enum KeyTest {
    Number { min: u64, max: u64 },
    Circle { center: Point, radius_meters: f64 },
}

impl KeyTest {
    #[inline]
    fn accepts(self, key: u64) -> bool {
        match self {
            KeyTest::Number { min, max } => min <= key && key <= max,
            KeyTest::Circle { center, radius_meters } => {
                geohash::distance(center, geohash::point(key as f64)) <= radius_meters
            }
        }
    }

    fn work(self) -> usize {
        match self {
            KeyTest::Number { .. } => 1,
            KeyTest::Circle { .. } => 15,
        }
    }
}

/// A numeric range or a circle. The number of matches is not known in advance, so the node starts by walking
/// the tree of values. Once that walk has cost as much as testing every candidate would, the node switches to
/// testing the candidates' values in the column.
pub(super) struct RangeLeaf {
    field: FieldId,
    test: KeyTest,
    /// The parts of the tree that remain to be walked.
    ranges: Vec<RangeInclusive<u64>>,
    tree_work: usize,
    collector: Collector,
    column_scan: Option<Filter>,
}

impl RangeLeaf {
    pub(super) fn numeric(field: FieldId, range: NumericRange) -> RangeLeaf {
        // Adding or subtracting 1 cannot overflow. Only NaNs are encoded as 0 or `u64::MAX`. All other
        // numbers, including the infinities, are encoded as values in between.
        let min = encode_number(range.min) + u64::from(range.excludes_min);
        let max = encode_number(range.max) - u64::from(range.excludes_max);
        RangeLeaf::new(field, KeyTest::Number { min, max }, std::iter::once(min..=max))
    }

    pub(super) fn circle(field: FieldId, circle: Circle) -> RangeLeaf {
        let center = Point { longitude: circle.longitude, latitude: circle.latitude };
        let radius = circle.radius_meters();
        let test = KeyTest::Circle { center, radius_meters: radius };
        let has_cells = center.latitude.abs() <= MAX_CELL_LATITUDE
            && center.longitude.abs() < geohash::LONGITUDE_MAX
            && (0.0..=MAX_CELL_RADIUS_METERS).contains(&radius);
        if !has_cells {
            return RangeLeaf::new(field, test, std::iter::once(0..=u64::MAX));
        }
        let cells = geohash::cells(geohash::Shape::Circle { radius }, center).into_iter();
        RangeLeaf::new(field, test, cells.map(|cell| cell.scores().0 as u64..=cell.scores().1 as u64 - 1))
    }

    fn new(field: FieldId, test: KeyTest, ranges: impl Iterator<Item = RangeInclusive<u64>>) -> RangeLeaf {
        let ranges = ranges.filter(|range| !range.is_empty()).collect();
        RangeLeaf { field, test, ranges, tree_work: 0, collector: Collector::default(), column_scan: None }
    }

    /// Returns the encoded numbers that the clause accepts, if it is a numeric range of `field`.
    pub(super) fn keys_of(&self, field: FieldId) -> Option<RangeInclusive<u64>> {
        match self.test {
            KeyTest::Number { min, max } if self.field == field => Some(min..=max),
            _ => None,
        }
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Progress {
        let Some(keys) = cx.index.field(self.field).keys() else { return Progress::Done };
        let test = self.test;
        let scan_work = within.len() as usize * test.work();
        while let (Some(range), None) = (self.ranges.last_mut(), &self.column_scan) {
            for (key, ids) in keys.sets().range(range.clone()) {
                if self.tree_work > scan_work {
                    self.column_scan = Some(Filter::default());
                    self.collector = Collector::default();
                    out.clear();
                    break;
                }
                if cx.work.is_exhausted() {
                    *range = *key..=*range.end();
                    return Progress::Pending;
                }
                let work = test.work()
                    + if test.accepts(*key) { self.collector.add(cx, ids, within, out) } else { 0 };
                cx.work.spend(work);
                self.tree_work += work;
            }
            self.ranges.pop();
        }
        let Some(scan) = &mut self.column_scan else {
            self.collector.finish(within, out);
            return Progress::Done;
        };
        scan.run(within, out, cx.work, |id, work| {
            let values = keys.values(DocId(id));
            work.spend(test.work() * values.len().max(1));
            values.iter().any(|key| test.accepts(*key))
        })
    }
}

/// Matches the documents whose shape has a relation to the shape in the query.
pub(super) struct ShapeLeaf {
    field: FieldId,
    relation: ShapeRelation,
    shape: Shape,
    candidates: Option<RoaringBitmap>,
    filter: Filter,
}

impl ShapeLeaf {
    pub(super) fn new(field: FieldId, relation: ShapeRelation, shape: Shape) -> ShapeLeaf {
        ShapeLeaf { field, relation, shape, candidates: None, filter: Filter::default() }
    }

    pub(super) fn run(
        &mut self,
        cx: &mut Context<'_>,
        within: &RoaringBitmap,
        out: &mut RoaringBitmap,
    ) -> Step {
        let Some(shapes) = cx.index.field(self.field).shapes() else { return Ok(Progress::Done) };
        let candidates = self.candidates.get_or_insert_with(|| {
            if self.relation == ShapeRelation::Disjoint {
                return within.clone();
            }
            let near: RoaringBitmap =
                shapes.near(&self.shape).take(MAX_TREE_CANDIDATES).map(|id| id.0).collect();
            cx.work.spend(LOOKUP_WORK + 4 * near.len() as usize);
            if near.len() < MAX_TREE_CANDIDATES as u64 { near & within } else { within.clone() }
        });
        let mut status = Ok(());
        let progress = self.filter.run(candidates, out, cx.work, |id, work| {
            work.spend(2);
            let Some(shape) = shapes.get(DocId(id)) else { return false };
            let holds = shape.relates(self.relation, &self.shape, cx.max_pause_work, work);
            holds.inspect_err(|limit| status = Err(*limit)) == Ok(true)
        });
        status?;
        if progress == Progress::Done {
            candidates.clear();
        }
        Ok(progress)
    }
}
