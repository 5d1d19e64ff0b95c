//! The Redis serialization protocol (RESP2 and RESP3): request parsing, request encoding and the reply
//! writer.

pub mod args;
pub mod byte_list;
pub mod encode;
pub mod reply;
pub mod request;

pub use args::{Args, OwnedArgs};
pub use encode::push_request;
pub use encode::{push_arg, push_header, request_len};
pub use reply::{Proto, Reply, ReplyMark};
pub use request::QueryBuffer;
pub use request::{ProtocolError, RequestLimits};
