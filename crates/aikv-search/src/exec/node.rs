//! The plan of a query: a tree whose nodes compute sets of documents.
//!
//! A node receives the set of documents that can still match, so a selective clause makes later clauses
//! cheap. Each node holds its own cursor, and a time slice resumes by descending the tree again. A cursor is
//! a document ID or a term, so it stays valid when the index changes between slices.

use std::ops::RangeInclusive;

use roaring::RoaringBitmap;

use super::ExecError;
use super::context::{Context, Filter, Step};
use super::proximity::Proximity;
use super::stop_words::StopWordPhrase;
use super::terms::TermsLeaf;
use super::values::{RangeLeaf, ShapeLeaf, TagsLeaf};
use super::vector::VectorLeaf;
use crate::index::DocId;
use crate::schema::FieldId;
use crate::work::Progress;

/// A clause of a running query.
pub(super) struct Node {
    pub(super) kind: Kind,
    pub(super) weight: f64,
    /// The documents that match this node. The parent moves the set out of this field, unless the parent must
    /// later know which of its children matched a document.
    pub(super) matches: RoaringBitmap,
    /// The expected number of matches. An intersection sorts its children by this number.
    pub(super) estimate: u64,
}

/// The operator or leaf of a [`Node`], with its progress.
pub(super) enum Kind {
    Nothing,
    All,
    Missing(FieldId),
    Terms(Box<TermsLeaf>),
    Tags(Box<TagsLeaf>),
    Range(Box<RangeLeaf>),
    Shape(Box<ShapeLeaf>),
    Vector(Box<VectorLeaf>),
    And(Box<Intersection>),
    Or(Union),
    Not(Box<Node>),
    Optional(Box<Node>),
}

impl Node {
    pub(super) fn new(kind: Kind, estimate: u64) -> Node {
        Node { kind, weight: 1.0, matches: RoaringBitmap::new(), estimate }
    }

    pub(super) fn children(&self) -> &[Node] {
        match &self.kind {
            Kind::And(intersection) => &intersection.children,
            Kind::Or(union) => &union.children,
            Kind::Not(child) | Kind::Optional(child) => std::slice::from_ref(child),
            _ => &[],
        }
    }

    pub(super) fn visit<'a>(&'a self, visitor: &mut impl FnMut(&'a Node)) {
        visitor(self);
        for child in self.children() {
            child.visit(visitor);
        }
    }

    /// Returns a range of encoded numbers in which every match has a value of `field`.
    pub(super) fn required_keys(&self, field: FieldId) -> Option<RangeInclusive<u64>> {
        match &self.kind {
            Kind::Range(leaf) => leaf.keys_of(field),
            Kind::And(_) => self.children().iter().find_map(|child| child.required_keys(field)),
            _ => None,
        }
    }

    /// Returns the number of nodes in the subtree.
    pub(super) fn size(&self) -> usize {
        1 + self.children().iter().map(Node::size).sum::<usize>()
    }

    /// Computes the matches among `within`, which must be the same set in every call.
    pub(super) fn run(&mut self, cx: &mut Context<'_>, within: &RoaringBitmap) -> Step {
        if cx.work.is_exhausted() {
            return Ok(Progress::Pending);
        }
        let out = &mut self.matches;
        let progress = match &mut self.kind {
            _ if within.is_empty() => Progress::Done,
            Kind::Nothing => Progress::Done,
            Kind::All => {
                out.clone_from(within);
                Progress::Done
            }
            Kind::Missing(field) => {
                *out = cx.index.field(*field).missing() & within;
                Progress::Done
            }
            Kind::Terms(leaf) => leaf.run(cx, within, out)?,
            Kind::Tags(leaf) => leaf.run(cx, within, out)?,
            Kind::Range(leaf) => leaf.run(cx, within, out),
            Kind::Shape(leaf) => leaf.run(cx, within, out)?,
            Kind::Vector(leaf) => leaf.run(cx, within, out)?,
            Kind::And(intersection) => intersection.run(cx, within, out)?,
            Kind::Or(union) => union.run(cx, within, out)?,
            Kind::Not(child) => {
                let progress = child.run(cx, within)?;
                if progress == Progress::Done {
                    *out = within - child.take_matches(cx);
                }
                progress
            }
            Kind::Optional(child) => {
                let progress = child.run(cx, within)?;
                if progress == Progress::Done {
                    out.clone_from(within);
                }
                progress
            }
        };
        if progress == Progress::Done {
            cx.work.spend(10 + out.serialized_size() / 32);
            cx.budget.allocate(out.serialized_size())?;
        }
        Ok(progress)
    }

    fn take_matches(&mut self, cx: &mut Context<'_>) -> RoaringBitmap {
        cx.budget.release(self.matches.serialized_size());
        std::mem::take(&mut self.matches)
    }

    /// Returns the children that match document `id`. This node must be a union or an optional clause.
    pub(super) fn matching_children(&self, id: DocId) -> impl Iterator<Item = &Node> {
        self.children().iter().filter(move |child| child.matches.contains(id.0))
    }

    /// Appends the word positions at which this node matches a document, in any order.
    pub(super) fn positions(&self, id: DocId, out: &mut Vec<u32>) {
        match &self.kind {
            Kind::Terms(leaf) => {
                for it in leaf.occurrences(id) {
                    leaf.posting(it).append_positions(out);
                }
            }
            Kind::And(intersection) => {
                for it in &intersection.children {
                    it.positions(id, out);
                }
            }
            Kind::Or(_) | Kind::Optional(_) => {
                for it in self.matching_children(id) {
                    it.positions(id, out);
                }
            }
            _ => {}
        }
    }
}

/// An AND clause in progress. Each child narrows the candidates of the next.
pub(super) struct Intersection {
    /// Never empty.
    children: Vec<Node>,
    /// The positions in `children`, in the order in which they run: the most selective first.
    order: Vec<usize>,
    finished: usize,
    /// The documents that match all finished children.
    candidates: RoaringBitmap,
    proximity: Option<Proximity>,
    /// Never set together with `proximity`.
    phrase: Option<StopWordPhrase>,
    filter: Filter,
}

impl Intersection {
    pub(super) fn new(children: Vec<Node>, proximity: Option<Proximity>) -> Intersection {
        let (candidates, filter) = Default::default();
        let mut order = Vec::from_iter(0..children.len());
        order.sort_by_key(|position| children[*position].estimate);
        Intersection { children, order, finished: 0, candidates, proximity, phrase: None, filter }
    }

    /// Keeps only the matches whose text has `phrase`.
    pub(super) fn with_phrase(self, phrase: StopWordPhrase) -> Intersection {
        assert!(self.proximity.is_none(), "the two tests would share one filter");
        Intersection { phrase: Some(phrase), ..self }
    }

    fn run(&mut self, cx: &mut Context<'_>, within: &RoaringBitmap, out: &mut RoaringBitmap) -> Step {
        while let Some(child) = self.order.get(self.finished).map(|position| &mut self.children[*position]) {
            let within = if self.finished == 0 { within } else { &self.candidates };
            if child.run(cx, within)? == Progress::Pending {
                return Ok(Progress::Pending);
            }
            self.candidates = child.take_matches(cx);
            self.finished += 1;
        }
        if let Some(phrase) = &self.phrase {
            let mut status = Ok(());
            let progress = self.filter.run(&self.candidates, out, cx.work, |id, _| {
                phrase.is_in(cx, DocId(id)).map_err(|error| status = Err(error)) == Ok(true)
            });
            return status.map(|()| progress);
        }
        let Some(proximity) = self.proximity else {
            *out = std::mem::take(&mut self.candidates);
            return Ok(Progress::Done);
        };
        let mut lists = vec![Vec::new(); self.children.len()];
        let mut status = Ok(());
        let progress = self.filter.run(&self.candidates, out, cx.work, |id, work| {
            let mut cost = 0;
            for (child, list) in self.children.iter().zip(&mut lists) {
                list.clear();
                child.positions(DocId(id), list);
                list.sort_unstable();
                cost += 4 + list.len() * self.children.len();
            }
            work.spend(cost);
            if cost > cx.max_pause_work {
                status = Err(ExecError::TooMuchWork);
            }
            status.is_ok() && proximity.holds(&lists)
        });
        status?;
        if progress == Progress::Done {
            self.candidates.clear();
        }
        Ok(progress)
    }
}

/// An OR clause in progress.
pub(super) struct Union {
    children: Vec<Node>,
    finished: usize,
}

impl Union {
    pub(super) fn new(children: Vec<Node>) -> Union {
        Union { children, finished: 0 }
    }

    fn run(&mut self, cx: &mut Context<'_>, within: &RoaringBitmap, out: &mut RoaringBitmap) -> Step {
        while let Some(child) = self.children.get_mut(self.finished) {
            if child.run(cx, within)? == Progress::Pending {
                return Ok(Progress::Pending);
            }
            if cx.needs.any() {
                *out |= &child.matches;
            } else {
                *out |= child.take_matches(cx);
            }
            self.finished += 1;
        }
        Ok(Progress::Done)
    }
}
