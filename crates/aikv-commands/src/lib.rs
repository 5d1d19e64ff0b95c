//! The data commands, with one module per data type. [`COMMAND_GROUPS`] lists their specs and handlers.
//!
//! A handler sees only a [`Ctx`](aikv_db::command::Ctx), so it knows no client, file or cluster. It parses
//! all arguments before its first change, because a command that fails must change nothing.
#![forbid(unsafe_code)]

mod array;
mod bitmap;
mod field_ttl;
mod generic;
mod geo;
mod hash;
mod hyperloglog;
mod json;
mod list;
mod search;
mod set;
mod sketch;
mod stream;
mod string;
mod timeseries;
mod vectorset;
mod zset;

use aikv_db::command::{DataFn, Spec};
pub use generic::scan::{MAX_INLINE_COUNT, ScanOptions, is_listed};
pub use hash::set_fields;
pub use search::SEARCH;
pub use search::manage::drop_commands;

/// The specs and handlers of all data commands, by command group.
pub const COMMAND_GROUPS: &[&[(Spec, DataFn)]] = &[
    generic::COMMANDS,
    generic::expire::COMMANDS,
    generic::scan::COMMANDS,
    generic::object::COMMANDS,
    generic::bless::COMMANDS,
    generic::database::COMMANDS,
    string::COMMANDS,
    string::range::COMMANDS,
    string::incr::COMMANDS,
    string::increx::COMMANDS,
    string::compare::COMMANDS,
    string::lcs::COMMANDS,
    bitmap::COMMANDS,
    bitmap::bitfield::COMMANDS,
    stream::add::COMMANDS,
    stream::COMMANDS,
    stream::read::COMMANDS,
    stream::group::COMMANDS,
    stream::claim::COMMANDS,
    stream::info::COMMANDS,
    stream::refs::COMMANDS,
    stream::idmp::COMMANDS,
    hash::COMMANDS,
    hash::incr::COMMANDS,
    hash::random::COMMANDS,
    hash::scan::COMMANDS,
    hash::expire::COMMANDS,
    set::COMMANDS,
    set::ops::COMMANDS,
    set::expire::COMMANDS,
    zset::COMMANDS,
    zset::range::COMMANDS,
    zset::ops::COMMANDS,
    zset::pop::COMMANDS,
    zset::zmove::COMMANDS,
    geo::COMMANDS,
    geo::search::COMMANDS,
    hyperloglog::COMMANDS,
    list::COMMANDS,
    list::lmove::COMMANDS,
    list::blocking::COMMANDS,
    list::lmovem::COMMANDS,
    array::COMMANDS,
    generic::sort::COMMANDS,
    vectorset::COMMANDS,
    json::COMMANDS,
    timeseries::COMMANDS,
    sketch::bloom::COMMANDS,
    sketch::cuckoo::COMMANDS,
    sketch::count_min::COMMANDS,
    sketch::top_k::COMMANDS,
    sketch::t_digest::COMMANDS,
    search::manage::COMMANDS,
    search::info::COMMANDS,
    search::query::COMMANDS,
    search::aggregate::COMMANDS,
    search::hybrid::COMMANDS,
    search::explain::COMMANDS,
    search::extras::dictionary::COMMANDS,
    search::extras::documents::COMMANDS,
    search::extras::profile::COMMANDS,
    search::extras::spellcheck::COMMANDS,
    search::extras::suggest::COMMANDS,
    search::extras::vocabulary::COMMANDS,
];
