//! The scorers, and the explanations of EXPLAINSCORE. The formulas and texts are those of Redis 8.

use super::node::{Kind, Node};
use super::proximity::distance_penalty;
use super::{Request, Scorer};
use crate::index::text::display_term;
use crate::index::{DocId, Index};

/// Redis has this constant in single precision, which shows in the last digits of a score.
const K1: f32 = 1.2;
const BM25_B: f64 = 0.5;
const BM25_STD_B: f64 = 0.75;

/// One step in the calculation of a score.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    pub text: String,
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

    #[inline]
    pub(super) fn score(&self, index: &Index, root: &Node, id: DocId) -> f64 {
        Evaluation { scoring: self, index, id, trace: None }.total(root)
    }

    pub(super) fn explain(&self, index: &Index, root: &Node, id: DocId) -> Explanation {
        let mut evaluation = Evaluation { scoring: self, index, id, trace: Some(Vec::new()) };
        evaluation.total(root);
        evaluation.trace.and_then(|mut trace| trace.pop()).unwrap_or_default()
    }
}

/// The scoring of one document.
struct Evaluation<'a> {
    scoring: &'a Scoring,
    index: &'a Index,
    id: DocId,
    /// The explanations that have no parent yet, if the score is being explained.
    trace: Option<Vec<Explanation>>,
}

impl Evaluation<'_> {
    fn mark(&self) -> usize {
        self.trace.as_ref().map_or(0, Vec::len)
    }

    /// Adds an explanation whose children are those added since `mark`.
    #[inline]
    fn explain_since(&mut self, mark: usize, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let children = trace.split_off(mark);
            trace.push(Explanation { text: text(), children });
        }
    }

    #[inline]
    fn explain(&mut self, text: impl FnOnce() -> String) {
        self.explain_since(self.mark(), text);
    }

    fn total(&mut self, root: &Node) -> f64 {
        let document = self.index.document_score(self.id);
        match self.scoring.scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm => self.total_tf_idf(root, document),
            Scorer::Bm25 => {
                let (words, slop) = (self.node(root), self.slop(root));
                self.explain_since(0, || {
                    format!("Final BM25 : words BM25 {words:.2} * document score {document:.2} / slop {slop}")
                });
                document * words / slop as f64
            }
            Scorer::Bm25Std | Scorer::Bm25StdNorm | Scorer::Bm25StdTanh => {
                let words = self.node(root);
                self.explain_since(0, || {
                    format!("Final BM25 : words BM25 {words:.2} * document score {document:.2}")
                });
                let (score, factor) = (document * words, self.scoring.tanh_factor);
                if self.scoring.scorer != Scorer::Bm25StdTanh {
                    return score;
                }
                self.explain_since(0, || {
                    format!("Final Normalized BM25 : tanh(stretch factor 1/{factor} * Final BM25 {score:.2})")
                });
                (score / factor).tanh()
            }
            Scorer::DisMax => self.node(root),
            Scorer::DocScore => {
                self.explain(|| format!("Document's score is {document:.2}"));
                document
            }
            Scorer::Hamming => self.hamming(),
        }
    }

    fn total_tf_idf(&mut self, root: &Node, document: f64) -> f64 {
        let norms = self.index.documents().norms(self.id);
        let (norm, norm_name) = match self.scoring.scorer {
            Scorer::TfIdf => (norms.max_frequency, "max frequency"),
            _ => (norms.length, "length"),
        };
        if document == 0.0 || norm == 0 {
            self.explain(|| format!("Document {} is 0", if document == 0.0 { "score" } else { norm_name }));
            return 0.0;
        }
        let (words, slop) = (self.node(root), self.slop(root));
        self.explain_since(0, || {
            let factors = format!("document score {document:.2} / norm {norm} / slop {slop}");
            format!("Final TFIDF : words TFIDF {words:.2} * {factors}")
        });
        document * words / f64::from(norm) / slop as f64
    }

    fn hamming(&mut self) -> f64 {
        let query = &self.scoring.payload;
        let len = query.len();
        let Some(payload) = self.index.payload(self.id).filter(|payload| payload.len() == len && len > 0)
        else {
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

    /// Returns the penalty for the distance between the top-level clauses.
    fn slop(&self, root: &Node) -> u64 {
        let id = self.id;
        let positions = |node: &Node| {
            let mut list = Vec::new();
            node.positions(id, &mut list);
            list.sort_unstable();
            list
        };
        let lists: Vec<Vec<u32>> = match &root.kind {
            _ if self.scoring.is_knn => return 1,
            Kind::Optional(_) => return root.matching_children(id).next().map_or(1, |it| self.slop(it)),
            Kind::And(_) => root.children().iter().map(positions).collect(),
            Kind::Or(_) if root.matching_children(id).count() > 1 => {
                root.matching_children(id).map(positions).collect()
            }
            Kind::Terms(leaf) if leaf.scored_occurrences(id).len() > 1 => {
                leaf.scored_occurrences(id).iter().map(|it| leaf.positions(it).collect()).collect()
            }
            Kind::Tags(leaf) => {
                let mut lists = Vec::new();
                leaf.for_each_tag(self.index, id, |_, _| lists.push(Vec::new()));
                lists
            }
            _ => return 1,
        };
        if lists.len() > 1 { distance_penalty(&lists) } else { 1 }
    }

    /// Scores a node that matches the document.
    fn node(&mut self, node: &Node) -> f64 {
        let (id, mark, weight) = (self.id, self.mark(), node.weight);
        let is_max = self.scoring.scorer == Scorer::DisMax;
        let unite = |total: f64, score: f64| if is_max { total.max(score) } else { total + score };
        let children = match &node.kind {
            // As in Redis, a single term is not wrapped in a union.
            Kind::Terms(leaf) => {
                let is_single = leaf.terms().len() == 1;
                let total = leaf.scored_occurrences(id).iter().fold(0.0, |total, occurrence| {
                    let (term, weight) = (leaf.term(occurrence), if is_single { weight } else { 1.0 });
                    unite(total, self.term(&term.text, term.idf, occurrence.frequency, weight))
                });
                if is_single {
                    return total;
                }
                total
            }
            Kind::Tags(leaf) => {
                let (is_single, mut total) = (leaf.found_count() == 1, 0.0);
                leaf.for_each_tag(self.index, id, |tag, idf| {
                    total = unite(total, self.term(tag, idf, 1, if is_single { weight } else { 1.0 }));
                });
                if is_single {
                    return total;
                }
                total
            }
            Kind::And(_) => node.children().iter().map(|child| self.node(child)).sum(),
            Kind::Or(_) => node.matching_children(id).fold(0.0, |total, it| unite(total, self.node(it))),
            Kind::Optional(child) if child.matches.contains(id.0) => return weight * self.node(child),
            Kind::All if self.scoring.is_knn => return self.filter(0, weight),
            Kind::All | Kind::Missing(_) if self.is_standard() => {
                return self.term(b"*", Idf { classic: 1.0, standard: 1.0 }, 1, weight);
            }
            Kind::All | Kind::Missing(_) | Kind::Range(_) | Kind::Shape(_) => return self.filter(1, weight),
            Kind::Nothing | Kind::Not(_) | Kind::Optional(_) | Kind::Vector(_) => {
                return self.filter(0, weight);
            }
        };
        let (score, scorer) = (weight * children, self.scoring.scorer);
        self.explain_since(mark, || match scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm => {
                format!("(Weight {weight:.2} * total children TFIDF {children:.2})")
            }
            Scorer::DisMax => format!("{score:.2} = Weight {weight:.2} * children DISMAX {children:.2}"),
            _ => format!("(Weight {weight:.2} * children BM25 {children:.2})"),
        });
        score
    }

    fn is_standard(&self) -> bool {
        matches!(self.scoring.scorer, Scorer::Bm25Std | Scorer::Bm25StdNorm | Scorer::Bm25StdTanh)
    }

    #[inline]
    fn term(&mut self, text: &[u8], idf: Idf, frequency: u32, weight: f64) -> f64 {
        let (f, average) = (f64::from(frequency), self.scoring.average_length);
        match self.scoring.scorer {
            Scorer::TfIdf | Scorer::TfIdfDocNorm => {
                let (score, idf) = (weight * f * idf.classic, idf.classic);
                self.explain(|| format!("(TFIDF {score:.2} = Weight {weight:.2} * TF {f} * IDF {idf:.2})"));
                score
            }
            Scorer::Bm25 => self.bm25(Some(idf.classic), f, weight),
            Scorer::DisMax => self.filter(frequency, weight),
            _ => {
                let (idf, length) = (idf.standard, self.index.documents().norms(self.id).length);
                let relative = if average > 0.0 { BM25_STD_B * f64::from(length) / average } else { 0.0 };
                let divisor = f + f64::from(K1) * (1.0 - BM25_STD_B + relative);
                let score = weight * idf * f * f64::from(K1 + 1.0) / divisor;
                self.explain(|| {
                    format!(
                        "{}: ({score:.2} = Weight {weight:.2} * IDF {idf:.2} * (F {f:.2} * (k1 1.2 + 1)) / \
                         (F {f:.2} + k1 1.2 * (1 - b 0.75 + b 0.75 * Doc Len {length} / Average Doc Len \
                         {average:.2})))",
                        String::from_utf8_lossy(display_term(text))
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
