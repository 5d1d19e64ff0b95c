//! The choice that `--accept-loss` makes in each tool.

use crate::warn;

/// The treatment of data that a tool cannot load.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Refuse,
    /// `--accept-loss`.
    Accept,
}

impl Loss {
    pub(crate) fn from_flag(accepts_loss: bool) -> Loss {
        if accepts_loss { Loss::Accept } else { Loss::Refuse }
    }

    /// Fails or warns about a part of the job that is not done.
    pub(crate) fn omit(self, problem: &str) -> Result<(), String> {
        if self == Loss::Refuse {
            return Err(format!("{problem}. To do without that, add --accept-loss"));
        }
        warn(problem);
        Ok(())
    }

    /// Fails or warns about writes of a log that are left out.
    pub(crate) fn report(self, problem: &str) -> Result<(), String> {
        if self == Loss::Refuse {
            return Err(format!(
                "{problem}. To continue without that data, add --accept-loss, with which deleted keys and \
                 old values can return"
            ));
        }
        warn(problem);
        Ok(())
    }
}
