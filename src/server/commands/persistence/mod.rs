//! Commands that save or back up the dataset: SAVE, BGSAVE, BGREWRITEAOF and BACKUP.

pub mod aof;
pub mod backup;
pub mod save;
