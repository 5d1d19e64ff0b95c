//! The scorers, and the explanations of EXPLAINSCORE. The formulas and texts are those of Redis 8.
//!
//! Each clause is scored for a batch of documents at a time. A union passes each child only the documents
//! that match that child, so the union does not have to visit every child for every document. To explain a
//! score, the same code scores a batch of one document and records each step.

use aikv_sys::budget::Budget;
use roaring::RoaringBitmap;

use super::node::{Kind, Node};
use super::proximity::distance_penalty;
use super::terms::TermsLeaf;
use super::values::TagsLeaf;
use super::{Request, Scorer};
use crate::index::text::display_term;
use crate::index::{DocId, Index};

/// Redis stores this constant in single precision, and the rounding affects the last digits of a score.
const K1: f32 = 1.2;
const BM25_B: f64 = 0.5;
const BM25_STD_B: f64 = 0.75;
/// The work of scoring one clause for one document.
const SCORE_WORK: usize = 2;
/// The work of finding out whether a clause matches any document of a batch.
const CLAUSE_WORK: usize = 8;

/// One step in the calculation of a score.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    /// The line that EXPLAINSCORE shows.
    pub text: String,
    /// The steps whose results this step combines.
    pub children: Vec<Explanation>,
}

/// The inverse document frequency of a term.
#[derive(Clone, Copy, Default)]
pub(super) struct Idf {
    /// For TFIDF and BM25.
    classic: f64,
    /// For BM25STD.
    standard: f64,
}

impl Idf {
    pub(super) fn new(documents: u64, with_term: u64) -> Idf {
        let classic = f64::from((1 + (documents + 1) / with_term.max(1)).ilog2());
        let without_term = documents.saturating_sub(with_term) as f64;
        Idf { classic, standard: (1.0 + (without_term + 0.5) / (with_term as f64 + 0.5)).ln() }
    }
}

/// The part of a request that determines scores.
pub(super) struct Scoring {
    scorer: Scorer,
    tanh_factor: f64,
    payload: Vec<u8>,
    average_length: f64,
    is_knn: bool,
}

impl Scoring {
    pub(super) fn new(request: &Request, average_length: f64) -> Scoring {
        Scoring {
            scorer: request.scorer,
            tanh_factor: request.tanh_factor,
            payload: request.payload.clone().unwrap_or_default(),
            average_length,
            is_knn: request.query.knn.is_some(),
        }
    }

    pub(super) fn scorer(&self) -> Scorer {
        self.scorer
    }

    /// Returns true if scores depend on the distance between words.
    pub(super) fn uses_positions(&self) -> bool {
        !self.is_knn && matches!(self.scorer, Scorer::TfIdf | Scorer::TfIdfDocNorm | Scorer::Bm25)
    }

    pub(super) fn evaluation<'a>(&'a self, index: &'a Index, root: &'a Node) -> Evaluation<'a> {
        Evaluation { scoring: self, index, root, trace: None }
    }

    pub(super) fn explain(&self, index: &Index, root: &Node, id: DocId, max_score: f64) -> Explanation {
        let mut evaluation = Evaluation { trace: Some(Vec::new()), ..self.evaluation(index, root) };
        let words = evaluation.clause_scores(&[id])[0];
        let score = evaluation.total(id, words, None, &Budget::unlimited());
        let mut explanation = evaluation.trace.and_then(|mut trace| trace.pop()).unwrap_or_default();
        if self.scorer == Scorer::Bm25StdNorm && max_score > 0.0 {
            explanation.text = format!(
                "Final BM25STD.NORM: {:.2} = Original Score: {score:.2} / Max Score: {max_score:.2}",
                score / max_score
            );
        }
        explanation
    }
}

/// The work of [`Evaluation::clause_scores`].
#[derive(Clone, Copy, Default)]
pub(super) struct ScoringWork {
    pub(super) per_batch: usize,
    /// The average over all matches.
    pub(super) per_match: usize,
}

impl ScoringWork {
    pub(super) fn new(root: &Node, match_count: u64) -> ScoringWork {
        let per_match = scored_pairs(root, match_count).div_ceil(match_count.max(1)) as usize * SCORE_WORK;
        ScoringWork { per_batch: root.size() * CLAUSE_WORK, per_match }
    }
}

/// Returns an upper bound for the number of (clause, document) pairs to score if `node` has `count` matches.
fn scored_pairs(node: &Node, count: u64) -> u64 {
    let count_of = |child: &Node| match node.kind {
        Kind::And(_) => count,
        _ => count.min(child.matches.len()),
    };
    count + node.children().iter().map(|child| scored_pairs(child, count_of(child))).sum::<u64>()
}

/// A document of a batch.
#[derive(Clone, Copy)]
struct Document {
    id: DocId,
    /// The term in the BM25STD divisor that depends on the document's length.
    length_term: f64,
}

/// Returns the indexes into `documents` of the documents whose ID is in `ids`.
fn positions_in(ids: &RoaringBitmap, documents: &[Document]) -> Vec<usize> {
    let (Some(first), Some(last)) = (documents.first(), documents.last()) else { return Vec::new() };
    let range = first.id.0..=last.id.0;
    let count = ids.range_cardinality(range.clone()) as usize;
    let mut positions = Vec::with_capacity(count.min(documents.len()));
    if count > documents.len() {
        positions.extend((0..documents.len()).filter(|position| ids.contains(documents[*position].id.0)));
    } else if count > 0 {
        let find = |id| documents.binary_search_by_key(&id, |document| document.id.0).ok();
        positions.extend(ids.range(range).filter_map(find));
    }
    positions
}

/// The scoring of the matches of a query.
pub(super) struct Evaluation<'a> {
    scoring: &'a Scoring,
    index: &'a Index,
    root: &'a Node,
    /// The explanations that have no parent yet, if the score is being explained.
    trace: Option<Vec<Explanation>>,
}

impl Evaluation<'_> {
    fn mark(&self) -> usize {
        self.trace.as_ref().map_or(0, Vec::len)
    }

    /// Adds an explanation whose children are those added since `mark`.
    #[inline(always)]
    fn explain_since(&mut self, mark: usize, text: impl FnOnce() -> String) {
        #[cold]
        fn push(trace: &mut Vec<Explanation>, mark: usize, text: impl FnOnce() -> String) {
            let children = trace.split_off(mark);
            trace.push(Explanation { text: text(), children });
        }
        if let Some(trace) = &mut self.trace {
            push(trace, mark, text);
        }
    }

    #[inline(always)]
    fn explain(&mut self, text: impl FnOnce() -> String) {
        self.explain_since(self.mark(), text);
    }

    /// Returns for each match the combined score of its clauses. `ids` must be in ascending order.
    pub(super) fn clause_scores(&mut self, ids: &[DocId]) -> Vec<f64> {
        if matches!(self.scoring.scorer, Scorer::DocScore | Scorer::Hamming) {
            return vec![0.0; ids.len()];
        }
        let average = self.scoring.average_length;
        let document = |id: &DocId| {
            let length = f64::from(self.index.documents().norms(*id).length);
            let relative = if average > 0.0 { BM25_STD_B * length / average } else { 0.0 };
            Document { id: *id, length_term: f64::from(K1) * (1.0 - BM25_STD_B + relative) }
        };
        let documents: Vec<Document> = ids.iter().map(document).collect();
        self.node(self.root, &documents)
    }

    /// Returns the final score of a match. `words` is the combined score of its clauses. As a shortcut, a
    /// score that cannot exceed `threshold` may be returned without its word distance penalty. The returned
    /// value is then still at most `threshold`.
    #[inline]
    pub(super) fn total(&mut self, id: DocId, words: f64, threshold: Option<f64>, work: &Budget) -> f64 {
        let document = self.index.document_score(id);
        match self.scoring.scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm => self.total_tf_idf(id, words, threshold, work),
            Scorer::Bm25 => {
                let slop = self.slop_above(id, document * words, threshold, work);
                self.explain_since(0, || {
                    format!("Final BM25 : words BM25 {words:.2} * document score {document:.2} / slop {slop}")
                });
                document * words / slop as f64
            }
            Scorer::Bm25Std | Scorer::Bm25StdNorm | Scorer::Bm25StdTanh => {
                self.explain_since(0, move || {
                    format!("Final BM25 : words BM25 {words:.2} * document score {document:.2}")
                });
                let (score, factor) = (document * words, self.scoring.tanh_factor);
                if self.scoring.scorer != Scorer::Bm25StdTanh {
                    return score;
                }
                self.explain_since(0, move || {
                    format!("Final Normalized BM25 : tanh(stretch factor 1/{factor} * Final BM25 {score:.2})")
                });
                (score / factor).tanh()
            }
            Scorer::DisMax => words,
            Scorer::DocScore => {
                self.explain(|| format!("Document's score is {document:.2}"));
                document
            }
            Scorer::Hamming => self.hamming(id),
        }
    }

    fn total_tf_idf(&mut self, id: DocId, words: f64, threshold: Option<f64>, work: &Budget) -> f64 {
        let (document, norms) = (self.index.document_score(id), self.index.documents().norms(id));
        let (norm, norm_name) = match self.scoring.scorer {
            Scorer::TfIdf => (norms.max_frequency, "max frequency"),
            _ => (norms.length, "length"),
        };
        if document == 0.0 || norm == 0 {
            self.explain(|| format!("Document {} is 0", if document == 0.0 { "score" } else { norm_name }));
            return 0.0;
        }
        let score = document * words / f64::from(norm);
        let slop = self.slop_above(id, score, threshold, work);
        self.explain_since(0, || {
            let factors = format!("document score {document:.2} / norm {norm} / slop {slop}");
            format!("Final TFIDF : words TFIDF {words:.2} * {factors}")
        });
        score / slop as f64
    }

    fn hamming(&mut self, id: DocId) -> f64 {
        let query = &self.scoring.payload;
        let len = query.len();
        let Some(payload) = self.index.payload(id).filter(|payload| payload.len() == len && len > 0) else {
            self.explain(|| "Payloads provided to scorer vary in length".to_owned());
            return 0.0;
        };
        let bits: u64 = payload.iter().zip(query).map(|(a, b)| u64::from((a ^ b).count_ones())).sum();
        let score = 1.0 / (bits + 1) as f64;
        self.explain(|| {
            format!("String length is {len}. Bit count is {bits}. Result is (1 / count + 1) = {score:.2}")
        });
        score
    }

    /// Returns the word distance penalty by which the caller divides `score`. The division can only lower a
    /// score. If `score` is already at most `threshold`, this function therefore returns 1 without reading
    /// the word positions.
    fn slop_above(&self, id: DocId, score: f64, threshold: Option<f64>, work: &Budget) -> u64 {
        if threshold.is_some_and(|threshold| (0.0..=threshold).contains(&score)) {
            return 1;
        }
        work.spend(self.root.size() * CLAUSE_WORK);
        self.slop(self.root, id, work)
    }

    /// Returns the penalty for the distance between the top-level clauses.
    fn slop(&self, root: &Node, id: DocId, work: &Budget) -> u64 {
        let positions = |node: &Node| {
            let mut list = Vec::new();
            node.positions(id, &mut list);
            list.sort_unstable();
            list
        };
        let lists: Vec<Vec<u32>> = match &root.kind {
            _ if self.scoring.is_knn => return 1,
            Kind::Optional(_) => {
                return root.matching_children(id).next().map_or(1, |it| self.slop(it, id, work));
            }
            Kind::And(_) => root.children().iter().map(positions).collect(),
            Kind::Or(_) if root.matching_children(id).count() > 1 => {
                root.matching_children(id).map(positions).collect()
            }
            Kind::Terms(leaf) if leaf.scored_occurrences(id).len() > 1 => {
                leaf.scored_occurrences(id).iter().map(|it| leaf.posting(it).positions()).collect()
            }
            Kind::Tags(leaf) => {
                let mut lists = Vec::new();
                leaf.for_each_tag(self.index, id, |_, _| lists.push(Vec::new()));
                lists
            }
            _ => return 1,
        };
        work.spend(lists.iter().map(Vec::len).sum());
        if lists.len() > 1 { distance_penalty(&lists) } else { 1 }
    }

    /// Scores a node that matches all of `documents`.
    fn node(&mut self, node: &Node, documents: &[Document]) -> Vec<f64> {
        let (mark, weight, count) = (self.mark(), node.weight, documents.len());
        let mut scores = match &node.kind {
            // As in Redis, a single term is not wrapped in a union.
            Kind::Terms(leaf) if leaf.terms().len() == 1 => return self.terms(leaf, documents, weight),
            Kind::Terms(leaf) => self.terms(leaf, documents, 1.0),
            Kind::Tags(leaf) if leaf.found_count() == 1 => return self.tags(leaf, documents, weight),
            Kind::Tags(leaf) => self.tags(leaf, documents, 1.0),
            Kind::And(_) => self.intersection(node.children(), documents),
            Kind::Or(_) => self.union(node.children(), documents),
            Kind::Optional(child) if !positions_in(&child.matches, documents).is_empty() => {
                return self.union(node.children(), documents).into_iter().map(|it| weight * it).collect();
            }
            Kind::All if self.scoring.is_knn => return vec![self.filter(0, weight); count],
            Kind::All | Kind::Missing(_) if self.is_standard() => {
                let idf = Idf { classic: 1.0, standard: 1.0 };
                return documents.iter().map(|it| self.term(*it, || b"*", idf, 1, weight)).collect();
            }
            Kind::All | Kind::Missing(_) | Kind::Range(_) | Kind::Shape(_) => {
                return vec![self.filter(1, weight); count];
            }
            Kind::Nothing | Kind::Not(_) | Kind::Optional(_) | Kind::Vector(_) => {
                return vec![self.filter(0, weight); count];
            }
        };
        let scorer = self.scoring.scorer;
        self.explain_since(mark, || {
            let (children, score) = (scores[0], weight * scores[0]);
            match scorer {
                Scorer::TfIdf | Scorer::TfIdfDocNorm => {
                    format!("(Weight {weight:.2} * total children TFIDF {children:.2})")
                }
                Scorer::DisMax => format!("{score:.2} = Weight {weight:.2} * children DISMAX {children:.2}"),
                _ => format!("(Weight {weight:.2} * children BM25 {children:.2})"),
            }
        });
        for score in &mut scores {
            *score *= weight;
        }
        scores
    }

    fn terms(&mut self, leaf: &TermsLeaf, documents: &[Document], weight: f64) -> Vec<f64> {
        let score = |document: &Document| {
            leaf.scored_occurrences(document.id).iter().fold(0.0, |total, occurrence| {
                let term = leaf.term(occurrence);
                let score = self.term(*document, || &term.text, term.idf, leaf.frequency(occurrence), weight);
                self.unite(total, score)
            })
        };
        documents.iter().map(score).collect()
    }

    fn tags(&mut self, leaf: &TagsLeaf, documents: &[Document], weight: f64) -> Vec<f64> {
        let score = |document: &Document| {
            let mut total = 0.0;
            leaf.for_each_tag(self.index, document.id, |tag, idf| {
                let score = self.term(*document, || tag, idf, 1, weight);
                total = self.unite(total, score);
            });
            total
        };
        documents.iter().map(score).collect()
    }

    fn intersection(&mut self, children: &[Node], documents: &[Document]) -> Vec<f64> {
        let mut totals = vec![0.0; documents.len()];
        for child in children {
            for (total, score) in totals.iter_mut().zip(self.node(child, documents)) {
                *total += score;
            }
        }
        totals
    }

    fn union(&mut self, children: &[Node], documents: &[Document]) -> Vec<f64> {
        let mut totals = vec![0.0; documents.len()];
        for child in children {
            let positions = positions_in(&child.matches, documents);
            if positions.is_empty() {
                continue;
            }
            let matching: Vec<Document> = positions.iter().map(|position| documents[*position]).collect();
            for (position, score) in positions.into_iter().zip(self.node(child, &matching)) {
                totals[position] = self.unite(totals[position], score);
            }
        }
        totals
    }

    #[inline]
    fn unite(&self, total: f64, score: f64) -> f64 {
        if self.scoring.scorer == Scorer::DisMax { total.max(score) } else { total + score }
    }

    fn is_standard(&self) -> bool {
        matches!(self.scoring.scorer, Scorer::Bm25Std | Scorer::Bm25StdNorm | Scorer::Bm25StdTanh)
    }

    #[inline(always)]
    fn term<'t>(
        &mut self,
        document: Document,
        text: impl FnOnce() -> &'t [u8],
        idf: Idf,
        frequency: u32,
        weight: f64,
    ) -> f64 {
        let f = f64::from(frequency);
        match self.scoring.scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm => {
                let (score, idf) = (weight * f * idf.classic, idf.classic);
                self.explain(move || {
                    format!("(TFIDF {score:.2} = Weight {weight:.2} * TF {f} * IDF {idf:.2})")
                });
                score
            }
            Scorer::Bm25 => self.bm25(Some(idf.classic), f, weight),
            Scorer::DisMax => self.filter(frequency, weight),
            _ => {
                let (idf, index, average) = (idf.standard, self.index, self.scoring.average_length);
                let score = weight * idf * f * f64::from(K1 + 1.0) / (f + document.length_term);
                self.explain(move || {
                    let length = index.documents().norms(document.id).length;
                    format!(
                        "{}: ({score:.2} = Weight {weight:.2} * IDF {idf:.2} * (F {f:.2} * (k1 1.2 + 1)) / \
                         (F {f:.2} + k1 1.2 * (1 - b 0.75 + b 0.75 * Doc Len {length} / Average Doc Len \
                         {average:.2})))",
                        String::from_utf8_lossy(display_term(text()))
                    )
                });
                score
            }
        }
    }

    fn bm25(&mut self, idf: Option<f64>, f: f64, weight: f64) -> f64 {
        let average = self.scoring.average_length;
        let score = weight * idf.unwrap_or(1.0) * f / (f + f64::from(K1) * (1.0 - BM25_B + BM25_B * average));
        self.explain(|| {
            let idf = idf.map(|idf| format!(" * IDF {idf:.2}")).unwrap_or_default();
            let divisor = format!("(F {f} + k1 1.2 * (1 - b 0.5 + b 0.5 * Average Len {average:.2}))");
            format!("({score:.2} = Weight {weight:.2}{idf} * F {f} / {divisor})")
        });
        score
    }

    /// Scores a clause that has no inverse document frequency.
    fn filter(&mut self, frequency: u32, weight: f64) -> f64 {
        let f = f64::from(frequency);
        let score = weight * f;
        match self.scoring.scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm => {
                self.explain(|| format!("(TFIDF {score:.2} = Weight {weight:.2} * Frequency {f})"));
            }
            Scorer::DisMax => {
                self.explain(|| format!("DISMAX {score:.2} = Weight {weight:.2} * Frequency {f}"))
            }
            Scorer::Bm25 if frequency > 0 => return self.bm25(None, f, weight),
            Scorer::Bm25 => self.explain(|| "Frequency 0 -> value 0".to_owned()),
            _ => {
                self.explain(|| "Irrelevant token -> score is 0".to_owned());
                return 0.0;
            }
        }
        score
    }
}
