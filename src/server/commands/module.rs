//! The MODULE command. AiKv cannot load modules, so the loading subcommands always fail. MODULE LIST reports
//! the modules whose data types are built in, because clients check that list to find out which data types
//! are available.

use crate::server::{ServerCtx, ServerHandler};
use aikv_db::command::Outcome;
use aikv_db::command::error::{CmdError, CmdResult};
use aikv_db::command::spec::{Flags, SPEC, Scope, Spec};
use aikv_db::resp::{Proto, Reply};
use aikv_db::value::MODULES;
use aikv_db::value::module_type::Module;
use std::sync::LazyLock;

const ADMIN: Flags = Flags::ADMIN.with(Flags::NOSCRIPT);
const LOADING: Flags = ADMIN.with(Flags::NO_ASYNC_LOADING).with(Flags::PROTECTED);

const MODULE: Spec = Spec { group: "server", since: "4.0.0", ..SPEC };

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "module",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "Lists the built-in modules.",
            complexity: "Depends on subcommand.",
            ..MODULE
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "module|list",
            scope: Some(Scope::Leader),
            arity: 2,
            flags: ADMIN,
            summary: "Lists the Redis modules whose data types are built in.",
            complexity: "O(N) where N is the number of loaded modules.",
            tips: &["nondeterministic_output_order"],
            ..MODULE
        },
        ServerHandler::Server(list),
    ),
    (
        Spec {
            name: "module|load",
            scope: Some(Scope::Node),
            arity: -3,
            flags: LOADING,
            summary: "Always fails: AiKv does not load modules.",
            usage: "path [arg [arg ...]]",
            ..MODULE
        },
        ServerHandler::Server(load),
    ),
    (
        Spec {
            name: "module|loadex",
            scope: Some(Scope::Node),
            arity: -3,
            flags: LOADING,
            since: "7.0.0",
            summary: "Always fails: AiKv does not load modules.",
            usage: "path [CONFIG name value [CONFIG name value ...]] [ARGS arg [arg ...]]",
            ..MODULE
        },
        ServerHandler::Server(load),
    ),
    (
        Spec {
            name: "module|unload",
            scope: Some(Scope::Node),
            arity: 3,
            flags: LOADING,
            summary: "Always fails: built-in modules cannot be unloaded.",
            usage: "name",
            ..MODULE
        },
        ServerHandler::Server(unload),
    ),
    (
        Spec {
            name: "module|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            since: "5.0.0",
            summary: "Returns help for the subcommands.",
            ..MODULE
        },
        ServerHandler::Server(help),
    ),
];

const NO_MODULES: CmdError = CmdError::new("ERR Error loading the extension. Please check the server logs.");
const NO_SUCH_MODULE: CmdError = CmdError::new("ERR Error unloading module: no such module with that name");

fn list(ctx: &mut ServerCtx<'_>) -> CmdResult {
    reply_modules(&mut ctx.client.reply);
    Ok(Outcome::Done)
}

/// Writes the list of built-in modules, for MODULE LIST and HELLO.
pub(super) fn reply_modules(reply: &mut Reply) {
    // The list never changes, and is most of the reply to HELLO.
    static RESP2: LazyLock<Vec<u8>> = LazyLock::new(|| encode_modules(Proto::Resp2));
    static RESP3: LazyLock<Vec<u8>> = LazyLock::new(|| encode_modules(Proto::Resp3));
    reply.raw(if reply.proto == Proto::Resp2 { &RESP2 } else { &RESP3 });
}

fn encode_modules(proto: Proto) -> Vec<u8> {
    let mut reply = Reply::new(proto);
    reply.array(MODULES.len());
    for Module { name, version, .. } in MODULES {
        reply.map(4);
        reply.bulk_str("name");
        reply.bulk_str(name);
        reply.bulk_str("ver");
        reply.int(i64::from(*version));
        reply.bulk_str("path");
        reply.bulk_str("");
        reply.bulk_str("args");
        reply.array(0);
    }
    reply.take()
}

fn load(ctx: &mut ServerCtx<'_>) -> CmdResult {
    check_allowed(ctx)?;
    Err(NO_MODULES)
}

fn unload(ctx: &mut ServerCtx<'_>) -> CmdResult {
    check_allowed(ctx)?;
    Err(NO_SUCH_MODULE)
}

fn check_allowed(ctx: &ServerCtx<'_>) -> Result<(), CmdError> {
    super::check_protected(ctx, ctx.server.config.enable_module_command, "module")
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::help(
        ctx,
        "MODULE",
        &[
            "LIST",
            "    List the Redis modules whose data types are built in.",
            "LOAD <path> [<arg> ...]",
            "    Always fails: modules are not supported.",
            "LOADEX <path> [CONFIG <name> <value> ...] [ARGS <arg> ...]",
            "    Always fails: modules are not supported.",
            "UNLOAD <name>",
            "    Always fails: built-in modules cannot be unloaded.",
        ],
    );
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use crate::testing::TestServer;
    use aikv_clients::client::ConnInfo;
    use aikv_config::{Config, YesNoLocal};

    /// Returns the reply to a request under the given `enable-module-command` setting.
    fn reply(allowed: YesNoLocal, is_local: bool, request: &str) -> String {
        let config = Config { enable_module_command: allowed, protected_mode: false, ..Config::default() };
        let mut server = TestServer::new(config);
        let index = server.accept(ConnInfo { is_local, ..ConnInfo::default() }).unwrap();
        server.request(index, request)
    }

    #[test]
    fn module_loading_fails_for_allowed_and_denied_callers() {
        let not_allowed = "-ERR MODULE command not allowed. If the enable-module-command option is set to";
        for request in ["MODULE LOAD x.so", "MODULE LOADEX x.so ARGS a", "MODULE UNLOAD x"] {
            for (allowed, is_local) in
                [(YesNoLocal::No, true), (YesNoLocal::No, false), (YesNoLocal::Local, false)]
            {
                assert!(reply(allowed, is_local, request).starts_with(not_allowed), "{request}");
            }
            for (allowed, is_local) in [(YesNoLocal::Yes, false), (YesNoLocal::Local, true)] {
                let expected = if request.contains("UNLOAD") {
                    "-ERR Error unloading module: no such module with that name\r\n"
                } else {
                    "-ERR Error loading the extension. Please check the server logs.\r\n"
                };
                assert_eq!(reply(allowed, is_local, request), expected, "{request}");
            }
        }
        assert!(
            reply(YesNoLocal::No, false, "MODULE LIST").contains("ReJSON"),
            "built-in modules are listed"
        );
    }
}
