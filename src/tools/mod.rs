//! The command-line tools, which run instead of the server. A tool that talks to a server uses
//! [`connection::Connection`].

mod backup_source;
pub(crate) mod check_config;
pub(crate) mod check_files;
mod connection;
pub(crate) mod import;
pub(crate) mod restore;

/// The error is a message for the operator. The message names the server or file, the reason and the next
/// step.
type ToolResult<T> = Result<T, String>;
