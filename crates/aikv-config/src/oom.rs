//! Computes the process's `oom_score_adj`, which the kernel's OOM killer uses to choose a victim.

use super::{Config, OomScoreAdj};

/// The role of a process, used as an index into `oom-score-adj-values`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OomClass {
    /// The server, as a primary.
    Primary = 0,
    /// The server, as a replica.
    Replica = 1,
    /// A fork child.
    Child = 2,
}

/// The kernel accepts scores from -1000 to 1000.
const OOM_SCORE_MAX: i32 = 1000;

impl Config {
    /// Returns the score for `class`. `base` is the process's score before any adjustment. Returns `None` if
    /// `oom-score-adj` is `no`. Also returns `None` if the adjustment is relative and `base` is unknown.
    pub fn oom_score(&self, class: OomClass, base: Option<i32>) -> Option<i32> {
        let value = self.oom_score_adj_values[class as usize];
        let score = match self.oom_score_adj {
            OomScoreAdj::No => return None,
            OomScoreAdj::Relative => base? + value,
            _ => value,
        };
        Some(score.clamp(-OOM_SCORE_MAX, OOM_SCORE_MAX))
    }
}
