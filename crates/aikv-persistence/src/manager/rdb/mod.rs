//! Saves and loads RDB files. The file format itself is in [`crate::rdb`].

pub mod load;
pub mod ownership;
pub mod save;
