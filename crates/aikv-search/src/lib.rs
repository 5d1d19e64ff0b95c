//! The indexes, query language and aggregation pipeline of AiKv.
#![forbid(unsafe_code)]
