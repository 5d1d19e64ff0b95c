//! The request path: parsing, admission checks, `call`, execution units, blocking and held replies.

pub mod admission;
pub mod auth;
pub mod blocking;
pub mod call;
pub mod held_replies;
pub mod prefetch;
pub mod reject;
pub mod request;
pub mod state;
pub mod unit;
