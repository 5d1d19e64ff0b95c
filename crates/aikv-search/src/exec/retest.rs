//! [`Retest`], which runs a finished query on the new versions of hits that have changed since.

use aikv_sys::budget::Budget;
use roaring::RoaringBitmap;

use super::{ExecError, Execution, Order, Request, Results};
use crate::document::DocumentSource;
use crate::index::{DocId, Index};

/// The verdicts of a query on some documents. The snapshot of the execution keeps each verdict valid, because
/// a document that changes again gets another ID.
pub struct Retest {
    execution: Execution,
    /// A document that has moved beyond this KNN distance may no longer be among the nearest.
    knn_radius: Option<f64>,
}

impl Retest {
    /// Tests visible documents whose keys are among the hits of `results`, and spends the cost on `work`.
    /// `index` must be up to date with `source`.
    ///
    /// # Errors
    /// Fails if the test, which cannot pause, exceeds a limit of the query.
    pub fn new(
        results: &Results,
        ids: impl Iterator<Item = DocId>,
        index: &Index,
        source: &dyn DocumentSource,
        work: &Budget,
    ) -> Result<Retest, ExecError> {
        let request = Request {
            order: Order::Unordered,
            limit: 0,
            expiry_cutoff_ms: i64::MIN,
            ..results.request.clone()
        };
        let mut execution = Execution::new(index, request)?;
        let candidates: RoaringBitmap = ids.map(|id| id.0).collect();
        work.spend(execution.run_without_pause(candidates, index, source)?);
        Ok(Retest { execution, knn_radius: results.plan.knn.as_ref().and_then(|knn| knn.kth_distance()) })
    }

    /// Returns true if this version of a document was tested.
    pub fn has_tested(&self, id: DocId) -> bool {
        self.execution.state.candidates.as_ref().is_some_and(|ids| ids.contains(id.0))
    }

    /// Returns true if the document was tested and matches the query.
    pub fn is_match(&self, id: DocId) -> bool {
        let is_within = |radius| self.distance(0, id).is_some_and(|distance| distance <= radius);
        self.execution.state.result_set().contains(id.0) && self.knn_radius.is_none_or(is_within)
    }

    /// Like [`Results::distance`], for a tested document.
    pub fn distance(&self, name_index: usize, id: DocId) -> Option<f64> {
        self.execution.state.plan.vector_leaf(name_index)?.distance(id)
    }
}
