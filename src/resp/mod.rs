//! The Redis serialization protocol (RESP2 and RESP3): request parsing, request encoding and the reply
//! writer.

pub mod args;
pub mod encode;
pub mod reply;
pub mod request;

pub use args::{Arg, Args, OwnedArgs};
pub use encode::{push_arg, push_header, push_request, request_len};
pub use reply::{Proto, Reply, ReplyMark};
pub use request::{ProtocolError, QueryBuffer, Request, RequestLimits, TLS_UNEXPECTED};
