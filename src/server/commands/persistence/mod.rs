//! Commands that save or back up the dataset: SAVE, BGSAVE, BGREWRITEAOF and BACKUP.

pub(crate) mod aof;
pub(crate) mod backup;
pub(crate) mod last_backup;
pub(crate) mod save;
