//! The Redis serialization protocol (RESP2 and RESP3): request parsing, request encoding and the reply
//! writer.

pub(crate) mod args;
pub(crate) mod byte_list;
pub(crate) mod encode;
pub(crate) mod reply;
pub(crate) mod request;

pub(crate) use args::{Args, OwnedArgs};
pub use encode::push_request;
pub(crate) use encode::{push_arg, push_header, request_len};
pub(crate) use reply::{Proto, Reply, ReplyMark};
pub use request::QueryBuffer;
pub(crate) use request::{ProtocolError, RequestLimits};
