//! Saves and loads RDB files. The file format itself is in [`crate::rdb`].

pub(crate) mod load;
pub(crate) mod ownership;
pub(crate) mod save;
