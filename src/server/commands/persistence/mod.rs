//! Commands that save or back up the dataset: SAVE, BGSAVE, BGREWRITEAOF, BACKUP and ERASURE.

pub(crate) mod aof;
pub(crate) mod backup;
pub(crate) mod erasure;
pub(crate) mod last_backup;
pub(crate) mod save;
