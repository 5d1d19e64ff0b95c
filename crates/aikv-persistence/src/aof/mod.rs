//! The file formats of the append-only file (AOF). The `manager` module decides when files are written.
//!
//! - `manifest`: the list of files that make up the AOF.
//! - `reader` and `writer`: read and append commands and annotations.
//! - `journal`: completes an incr file from its journal after a power cut.
//! - `opened`: reads an AOF whose server may be running.
//! - `rewrite`: serializes the keyspace as commands.
//! - `check` and `truncation_report`: implement `aikv check aof`.
//!
//! The format is the multi-part AOF of Redis 7: a base file, the incremental (incr) files that hold the later
//! writes, and a manifest that lists all these files. Base and incr files are sequences of RESP commands,
//! except that the base may be an RDB file. Lines that start with `#` are annotations, which Redis skips when
//! loading. AiKv uses three:
//!
//! - `#TS:<seconds>`: the Unix time at which the following commands were written.
//! - `#CRC:<16 hex digits>@<offset>`: the CRC-64 of all preceding bytes of the file, and the file offset of
//!   this line.
//! - `#AT:<replid>:<offset>[:<db>]`: the replication ID and offset at this point. An RDB base stores these in
//!   aux fields instead, as Redis does.

pub mod check;
pub(crate) mod journal;
pub mod manifest;
pub mod opened;
pub(crate) mod reader;
pub(crate) mod rewrite;
pub(crate) mod truncation_report;
pub(crate) mod writer;

#[cfg(feature = "test-util")]
pub use rewrite::write_plain_base;
pub use rewrite::{largest_piece_bytes, write_pieces};
