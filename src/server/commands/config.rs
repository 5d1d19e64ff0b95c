//! CONFIG GET, INFO, SET, UNSET, REWRITE and RESETSTAT, and the hooks that put changed options into effect.

use super::acl::{check_local_change, check_new_passwords};
use super::replication::change_role;
use crate::cluster::ClusterCtx;
use crate::cluster::settings::changes::{Draft, check_version};
use crate::cluster::state::ClusterState;
use crate::environment::{Environment, NetOp};
use crate::server::crash_report::apply_crash_log;
use crate::server::exec::auth::has_command;
use crate::server::exec::checks::LOADING;
use crate::server::exec::cold::check_tier_dir;
use crate::server::ha::standby::NEEDS_QUORUM;
use crate::server::process::{apply_jemalloc_thread, apply_watchdog};
use crate::server::settings::options::{check_scope, propagate_options, replicate_options};
use crate::server::{Server, ServerCtx, ServerHandler};
use aikv_clients::acl::{self, DEFAULT_USER, User, UserChange, UserRecord};
use aikv_cluster::topology::settings::SharedSettings;
use aikv_config::{
    ApplyHook, Config, ConfigCaller, ConfigChange, ConfigSyntax, OptionSpec, PendingApply, RewriteScope,
    SetError, ValueKind, lookup,
};
use aikv_db::command::Outcome;
use aikv_db::command::args::is_keyword;
use aikv_db::command::error::{CmdError, CmdResult, MAX_QUOTED_BYTES, clip};
use aikv_db::command::spec::{Acl, Flags, OnReaderPort, SPEC, Scope, Spec};
use aikv_db::keyspace::LazyFreeOptions;
use aikv_db::keyspace::lru_lfu::AccessPolicy;
use aikv_db::resp::{Args, Reply};
use aikv_persistence::manager::Persistence;
use aikv_sys::log;
use aikv_sys::process;
use aikv_sys::util::digest::sha256_hex;
use aikv_tls::TlsContext;
use std::collections::BTreeMap;
use std::path::Path;

const ADMIN: Flags = Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::LOADING).with(Flags::STALE);
const REQUIREPASS: &str = "requirepass";

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "config",
            arity: -2,
            flags: Flags::CONTAINER,
            group: "server",
            since: "2.0.0",
            summary: "Reads, changes and saves options.",
            complexity: "Depends on subcommand.",
            ..SPEC
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "config|get",
            on_reader_port: OnReaderPort::Allowed,
            scope: Some(Scope::Cluster),
            arity: -3,
            flags: ADMIN,
            group: "server",
            since: "2.0.0",
            summary: "Returns the values of the configuration parameters that match the patterns.",
            complexity: "O(N) when N is the number of configuration parameters provided",
            usage: "parameter [parameter ...]",
            history: &[("7.0.0", "Added the ability to pass multiple pattern parameters in one call")],
            ..SPEC
        },
        ServerHandler::Server(config_get),
    ),
    (
        Spec {
            name: "config|info",
            on_reader_port: OnReaderPort::Allowed,
            scope: Some(Scope::Cluster),
            arity: -3,
            flags: ADMIN,
            group: "server",
            since: "valkey 9.2.0",
            summary: "Returns the type, flags and range of the parameters that match the patterns.",
            complexity: "O(N) when N is the number of configuration parameters provided",
            usage: "pattern [pattern ...]",
            ..SPEC
        },
        ServerHandler::Server(config_info),
    ),
    (
        Spec {
            name: "config|set",
            scope: Some(Scope::Cluster),
            arity: -4,
            flags: ADMIN.with(Flags::SENSITIVE_OPTIONS).with(Flags::WITHOUT_USERS),
            group: "server",
            since: "2.0.0",
            summary: "Sets configuration parameters atomically at runtime.",
            complexity: "O(N) when N is the number of configuration parameters provided",
            usage: "parameter value [parameter value ...]",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            history: &[("7.0.0", "Added the ability to set multiple parameters in one call.")],
            ..SPEC
        },
        ServerHandler::Server(config_set),
    ),
    (
        Spec {
            name: "config|unset",
            scope: Some(Scope::Cluster),
            arity: -3,
            flags: ADMIN,
            group: "server",
            summary: "Ends the overrides of parameters, so that the files define those parameters again.",
            complexity: "O(N) when N is the number of configuration parameters provided",
            usage: "parameter [parameter ...]",
            since: "aikv 0.1.0",
            ..SPEC
        },
        ServerHandler::Server(config_unset),
    ),
    (
        Spec {
            name: "config|resetstat",
            scope: Some(Scope::Leader),
            arity: 2,
            flags: ADMIN,
            group: "server",
            since: "2.0.0",
            summary: "Sets the counters of INFO back to zero.",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            ..SPEC
        },
        ServerHandler::Server(config_resetstat),
    ),
    (
        Spec {
            name: "config|rewrite",
            scope: Some(Scope::Node),
            arity: 2,
            flags: ADMIN,
            group: "server",
            since: "2.8.0",
            summary: "Saves the current configuration to the configuration file.",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            ..SPEC
        },
        ServerHandler::Server(config_rewrite),
    ),
    (
        Spec {
            name: "config|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            acl: Acl(0),
            group: "server",
            since: "5.0.0",
            summary: "Returns help for the subcommands.",
            ..SPEC
        },
        ServerHandler::Server(config_help),
    ),
];

fn config_get(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let patterns: Vec<&[u8]> = ctx.args.iter().skip(2).collect();
    let found = ctx.server.config.get_bytes(&patterns);
    let reply = &mut ctx.client.reply;
    reply.map(found.len());
    for (name, value) in found {
        reply.bulk_str(name);
        let replicated = (name == REQUIREPASS).then(|| ctx.server.acl.overriding_password(&value));
        reply.bulk(&replicated.flatten().unwrap_or(value));
    }
    Ok(Outcome::Done)
}

fn config_info(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let config = &ctx.server.config;
    let found = config.get_bytes(&Vec::from_iter(ctx.args.iter().skip(2)));
    let options =
        BTreeMap::from_iter(found.iter().filter_map(|(name, _)| Some((*name, lookup(name.as_bytes())?))));
    ctx.client.reply.array(options.len());
    for (name, option) in options {
        push_option_info(&mut ctx.client.reply, name, option, option.value(config).kind());
    }
    Ok(Outcome::Done)
}

fn push_option_info(reply: &mut Reply, name: &str, option: &OptionSpec, kind: ValueKind) {
    let (kind, limits) = match kind {
        ValueKind::Bool => ("bool", None),
        ValueKind::Numeric(min, max) => ("numeric", Some(("range", vec![min.to_string(), max.to_string()]))),
        ValueKind::Text => ("string", None),
        ValueKind::Enum(names) => ("enum", Some(("values", names.into_iter().map(String::from).collect()))),
        ValueKind::Special => ("special", None),
    };
    let alias = option.other_name(name);
    reply.map(3 + usize::from(alias.is_some()) + usize::from(limits.is_some()));
    for text in ["name", name, "type", kind, "flags"] {
        reply.bulk_str(text);
    }
    reply.bulk_array(option.flag_names(name).map(str::as_bytes));
    if let Some(alias) = alias {
        reply.bulk_str("alias");
        reply.bulk_str(alias);
    }
    if let Some((field, texts)) = limits {
        reply.bulk_str(field);
        reply.bulk_array(texts.iter().map(String::as_bytes));
    }
}

/// Returns the names and values of a CONFIG SET.
fn pairs_to_set<'a>(acl: &acl::Acl, config: &Config, args: Args<'a>) -> Vec<(&'a [u8], &'a [u8])> {
    let args: Vec<&[u8]> = args.iter().skip(2).collect();
    let mut pairs: Vec<(&[u8], &[u8])> = args.chunks(2).map(|pair| (pair[0], pair[1])).collect();
    // Some tools write back what CONFIG GET returned. A password's hash must not become the password.
    if let Some(shown) = acl.overriding_password(config.requirepass.as_bytes())
        && !acl.default_user().nopass
    {
        pairs.retain(|(name, value)| !is_keyword(name, REQUIREPASS) || *value != shown);
    }
    pairs
}

fn config_set(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.len() % 2 == 1 {
        return Err(aikv_db::command::error::wrong_arity("config|set"));
    }
    let pairs = pairs_to_set(&ctx.server.acl, &ctx.server.config, ctx.args);
    let options: Vec<&OptionSpec> = pairs.iter().filter_map(|(name, _)| lookup(name)).collect();
    check_scope(ctx, &options)?;
    let caller = ConfigCaller {
        local: ctx.client.conn.is_local,
        loading: ctx.server.is_loading() || ctx.server.lifecycle.is_async_loading(),
    };
    let drops_quorum =
        |(name, value): &(&[u8], &[u8])| is_keyword(name, "cluster-write-acks") && is_keyword(value, "local");
    if ctx.server.lifecycle.is_standby() && pairs.iter().any(drops_quorum) {
        return Err(CmdError::text(format!("ERR CONFIG SET failed, because {NEEDS_QUORUM}")));
    }
    let names = Vec::from_iter(options.iter().map(|option| option.name));
    if ctx.has_cluster_wide_settings() && options.iter().any(|option| option.is_cluster_wide()) {
        check_cluster_wide(&ctx.server.config, &pairs, caller)?;
        return ctx.change_cluster_settings(draft_set, &names);
    }
    let password = pairs.iter().find(|(name, _)| is_keyword(name, REQUIREPASS));
    let old_record = ctx.server.acl.record(DEFAULT_USER).cloned().unwrap_or(UserRecord::Unset);
    let plan = password.map_or(Ok(PasswordPlan::Local), |pair| plan_password(ctx, *pair))?;
    let old_strict_end = ctx.server.repl_stream.strict_end();
    let pending = set_options(ctx.server, &pairs, caller).map_err(|error| {
        if matches!(plan, PasswordPlan::Stored) {
            let _logged = ctx.server.store_users([(DEFAULT_USER.to_vec(), old_record)]);
        }
        set_error(&error)
    })?;
    ctx.log_change(&names);
    if ctx.server.repl_stream.strict_end() != old_strict_end {
        // A change of `cache-databases` has made the relaxed writes strict.
        let start = ctx.client.output_end();
        ctx.server.holds().hold_behind_all_writes(ctx.client, start);
    }
    replicate_options(ctx, &options);
    if names.contains(&"import-mode") {
        ctx.server.fence_imports();
    }
    let has_hook = |apply| pending.iter().any(|hook| hook.apply == apply);
    ctx.server.with_users(|users| {
        // An override's password may differ from `requirepass`, so an unchanged value counts too.
        match plan {
            PasswordPlan::Replicated(change) => users.replicate_change(change, ctx.client),
            PasswordPlan::Local if !has_hook(ApplyHook::RequirePass) => {}
            PasswordPlan::Local | PasswordPlan::Stored => users.apply_password(Some(ctx.client)),
        }
        if has_hook(ApplyHook::ReplicatedAcl) {
            users.resume_following();
            users.refresh_running_client(ctx.client);
        }
    });
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// How a CONFIG SET changes the password of the default user.
enum PasswordPlan {
    /// Until a restart, and only if `requirepass` changes.
    Local,
    /// As an override that this standalone server has stored already.
    Stored,
    Replicated(UserChange),
}

/// Checks that the client may set `requirepass`, and stores the password on a standalone server. As in Redis,
/// setting the current value on one node has no effect.
fn plan_password(ctx: &mut ServerCtx<'_>, pair: (&[u8], &[u8])) -> Result<PasswordPlan, CmdError> {
    let (acl, mut config) = (&ctx.server.acl, ctx.server.config.clone());
    let is_changed = !config.set(&[pair]).map_err(|error| set_error(&error))?.pending.is_empty();
    if ctx.client.conn.is_service() {
        let change = password_change(acl, &config)?;
        return check_version(&change, ctx.server.cluster.version())
            .map(|()| PasswordPlan::Replicated(change));
    }
    // The file has only hashes, so after a restart `requirepass` may still be a revoked password.
    let is_revoked = !pair.1.is_empty() && !acl.default_user().passwords().contains(&sha256_hex(pair.1));
    if is_changed
        || (is_revoked && ctx.server.stores_overrides())
        || acl.overriding_password(pair.1).is_some()
    {
        let user = acl.default_with_password(&config);
        if ctx.server.stores_overrides() {
            return ctx.server.store_user(&user, true).map(|()| PasswordPlan::Stored);
        }
        check_local_change(ctx, DEFAULT_USER, Some(&user))?;
    }
    Ok(PasswordPlan::Local)
}

/// Returns the cluster-wide change that gives the default user the `requirepass` of `config`.
fn password_change(acl: &acl::Acl, config: &Config) -> Result<UserChange, CmdError> {
    let user = acl.user_to_change(DEFAULT_USER).expect("the default user always exists");
    let user = acl.with_password(User::clone(&user), config);
    check_new_passwords(acl, &user)?;
    let mut change = UserChange::default();
    acl.add_to_change(&mut change, user, true);
    Ok(change)
}

/// Checks a CONFIG SET for all nodes as far as this node can, and changes nothing.
fn check_cluster_wide(
    config: &Config,
    pairs: &[(&[u8], &[u8])],
    caller: ConfigCaller,
) -> Result<(), CmdError> {
    if pairs.iter().any(|(name, _)| is_keyword(name, "cluster-wide-settings")) {
        return Err(CmdError::new(
            "ERR 'cluster-wide-settings' decides where the other options apply. Set them with separate \
             commands",
        ));
    }
    let mut config = config.clone();
    for hook in config.set_for(pairs, caller).map_err(|error| set_error(&error))?.pending {
        check_hook(&config, hook.apply).map_err(|reason| set_error(&SetError::not_applied(hook, &reason)))?;
    }
    Ok(())
}

/// `requirepass` becomes the password of the default user, because the topology holds no secret options.
fn draft_set(ctx: &ClusterCtx<'_>, _: &SharedSettings, args: Args<'_>) -> Result<Draft, CmdError> {
    let (pairs, mut config) = (pairs_to_set(ctx.acl, ctx.config, args), ctx.config.clone());
    config.set(&pairs).map_err(|error| set_error(&error))?;
    let mut draft = Draft::default();
    for (option, value) in pairs.iter().filter_map(|(name, value)| Some((lookup(name)?, value))) {
        if option.name == REQUIREPASS {
            draft.users = password_change(ctx.acl, &config)?;
        }
        if option.is_cluster_wide() && option.is_replicated() {
            draft.options.insert(option.name, Some(option.value(&config).text().into_bytes()));
        } else {
            draft.own_options.push((option.name, value.to_vec()));
        }
    }
    Ok(draft)
}

/// Sets options atomically and puts them into effect, except for `requirepass`. Returns their hooks.
///
/// # Errors
/// Fails without changing anything if an option is rejected or a hook fails.
pub(crate) fn set_options(
    server: &mut Server,
    pairs: &[(&[u8], &[u8])],
    caller: ConfigCaller,
) -> Result<Vec<PendingApply>, SetError> {
    let saved_tls = server.env.tls.clone();
    let ConfigChange { mut pending, previous } = server.config.set_for(pairs, caller)?;
    // Start with the hooks that can fail. The other hooks have effects that cannot be undone, such as
    // disconnecting clients or trimming the slow log. Among the hooks that can fail, `appendonly` comes last,
    // because it is hard to roll back: once the AOF is disabled, it cannot be re-enabled immediately.
    pending.sort_by_key(|hook| hook.apply == ApplyHook::Appendonly);
    for (i, hook) in pending.iter().enumerate() {
        if let Err(reason) = server.apply_fallible(hook.apply) {
            server.config = previous;
            // Rerun the completed hooks with the old values. The hook of `dir` can fail after its first step.
            for done in &pending[..i + usize::from(hook.apply == ApplyHook::Dir)] {
                if let Err(error) = server.apply_fallible(done.apply) {
                    log::error!("CONFIG SET failed to roll back {}: {error}", done.option);
                }
            }
            // While the hooks ran, subsystems may also have cached the new values of other options. Refresh
            // those caches from the restored configuration.
            server.apply_all();
            server.env.tls = saved_tls;
            return Err(SetError::not_applied(*hook, &reason));
        }
    }
    for hook in &pending {
        server.apply_infallible(hook.apply);
    }
    // This call applies the options that have no hook, such as the lazy free and LFU settings.
    server.apply_all();
    Ok(pending)
}

/// Returns the options that a CONFIG UNSET names, each only once.
fn options_to_unset(args: Args<'_>) -> Result<BTreeMap<&'static str, &'static OptionSpec>, CmdError> {
    let find = |name| match lookup(name).filter(|option| option.is_replicated()) {
        Some(option) => Ok((option.name, option)),
        None if is_keyword(name, REQUIREPASS) => {
            Err(CmdError::new("ERR 'requirepass' sets the password of a user. Run ACL UNSET default"))
        }
        None => {
            let name = clip(name, MAX_QUOTED_BYTES).escape_ascii();
            Err(CmdError::text(format!("ERR '{name}' is not an option that can be unset")))
        }
    };
    args.iter().skip(2).map(find).collect()
}

fn draft_unset(_: &ClusterCtx<'_>, _: &SharedSettings, args: Args<'_>) -> Result<Draft, CmdError> {
    let options = options_to_unset(args)?.into_keys().map(|name| (name, None)).collect();
    Ok(Draft { options, ..Draft::default() })
}

/// Returns a standalone server to the role in its files, as REPLICAOF would.
fn unset_role(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if !ctx.args.iter().skip(2).all(|name| lookup(name).is_some_and(|option| option.name == "replicaof")) {
        return Err(CmdError::new(
            "ERR A standalone server can unset only 'replicaof'. For the password, run ACL UNSET default",
        ));
    }
    if !has_command(&ctx.server.table, ctx.client, &[b"replicaof"]) {
        return Err(CmdError::new("NOPERM Unsetting 'replicaof' needs the permission to run REPLICAOF"));
    }
    if ctx.server.is_loading() || ctx.server.lifecycle.is_async_loading() {
        return Err(LOADING);
    }
    let primary = ctx.server.cluster.options().read_files().replicaof;
    change_role(ctx, primary)
}

fn config_unset(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.server.stores_overrides() {
        return unset_role(ctx);
    }
    ctx.check_can_unset("CONFIG")?;
    let options = options_to_unset(ctx.args)?;
    let names = Vec::from_iter(options.keys().copied());
    if !ctx.client.conn.is_service() {
        return ctx.change_cluster_settings(draft_unset, &names);
    }
    let mut values = ctx.server.cluster.options().replicated().clone();
    for option in options.values() {
        values.remove(option);
    }
    ctx.log_change(&names);
    propagate_options(ctx, values);
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn set_error(error: &SetError) -> CmdError {
    match error {
        SetError::Loading => CmdError::text(error.to_string()),
        _ => CmdError::text(format!("ERR {error}")),
    }
}

fn config_resetstat(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.server.stats.reset();
    for meter in ctx.server.wait_meters() {
        meter.reset();
    }
    ctx.server.replication.stats = Default::default();
    ctx.server.clients.limit_stats = Default::default();
    ctx.server.memory.reset_stats(ctx.server.time.now.mono_ns);
    ctx.server.keyspace.stats = Default::default();
    ctx.server.keyspace.cold_stats().reset();
    ctx.server.background.reset_freed_objects();
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn config_rewrite(ctx: &mut ServerCtx<'_>) -> CmdResult {
    rewrite(ctx, RewriteScope::Changed)
}

/// Implements DEBUG CONFIG-REWRITE-FORCE-ALL, which also writes options that have their default value.
pub(super) fn rewrite_all(ctx: &mut ServerCtx<'_>) -> CmdResult {
    rewrite(ctx, RewriteScope::All)
}

fn rewrite(ctx: &mut ServerCtx<'_>, scope: RewriteScope) -> CmdResult {
    let path = ctx.server.env.process.config_file.clone();
    if path.is_empty() {
        return Err(CmdError::new("ERR The server is running without a config file"));
    }
    let failed = |reason: String| CmdError::text(format!("ERR Rewriting config file: {reason}"));
    let path = std::path::Path::new(&path);
    let old = aikv_sys::file::read_user_text(path)
        .map_err(|e| failed(aikv_sys::file::error_at("read", path)(e).to_string()))?;
    let syntax = ConfigSyntax::detect(path, &old);
    ctx.server.config.users = ctx.server.acl.directives(&ctx.server.config);
    let options = ctx.server.cluster.options();
    let overridden = Vec::from_iter(options.overridden().map(|option| option.name));
    let saved = options.without_overrides(&ctx.server.config).map_err(|error| {
        failed(format!("the file would be invalid without the cluster-wide options: {error}"))
    })?;
    let new = saved.rewrite(&old, syntax, scope, &overridden).map_err(|e| failed(e.to_string()))?;
    aikv_sys::file::write_atomically(path, &new).map_err(|e| failed(e.to_string()))?;
    ctx.server.cluster.options_mut().set_configured(&saved);
    ctx.server.acl.set_file_password(&saved);
    if saved.aclfile.is_empty() {
        ctx.server.acl.on_users_saved();
    }
    ctx.server.end_saved_overrides();
    ctx.server.finish_move_of_overrides();
    ctx.server.with_users(|admin| admin.update_stored_users());
    log::info!("CONFIG REWRITE executed with success.");
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn config_help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::help(
        ctx,
        "CONFIG",
        &[
            "GET <pattern> [<pattern> ...]",
            "    Return parameters that match the glob patterns, with their values.",
            "INFO <pattern> [<pattern> ...]",
            "    Return the type, flags and range of the parameters that match the glob patterns.",
            "SET <parameter> <value> [<parameter> <value> ...]",
            "    Set parameters atomically: if one is rejected, none is changed.",
            "UNSET <parameter> [<parameter> ...]",
            "    Return overridden parameters to their configured values.",
            "RESETSTAT",
            "    Reset the statistics reported by INFO.",
            "REWRITE",
            "    Write the changed parameters to the configuration file.",
        ],
    );
    Ok(Outcome::Done)
}

impl Server {
    /// Refreshes the settings that subsystems cache from the configuration. Runs at startup and after CONFIG
    /// SET.
    pub(crate) fn apply_all(&mut self) {
        self.keyspace.access.set_policy(AccessPolicy::from_config(&self.config));
        crate::memory::eviction::configure(&mut self.keyspace, &self.config);
        self.keyspace.configure_cold_values(&self.config);
        self.memory.cache_limit.apply(&mut self.keyspace, &self.config);
        self.keyspace.lazy_free = LazyFreeOptions::from_config(&self.config);
        self.memory.guard.request_measurement();
        self.fit_standby_backlog();
        self.refresh_derived_state();
        self.evict_clients();
        self.with_persistence(Persistence::update_durability);
    }

    /// Runs `apply` if it is a hook that can fail, and returns the reason on failure.
    /// [`Server::apply_infallible`] handles the other hooks.
    fn apply_fallible(&mut self, apply: ApplyHook) -> Result<(), String> {
        match apply {
            ApplyHook::Bind => {
                self.env.apply_listeners(&self.config, "Failed to bind to specified addresses.")
            }
            ApplyHook::Port => {
                self.env.apply_listeners(&self.config, "Unable to listen on this port. Check server logs.")
            }
            ApplyHook::Tls => {
                self.config.check_service_ports().map_err(|conflict| conflict.reason)?;
                self.env.load_tls(&self.config, TlsContext::reload).map_err(tls_error)
            }
            ApplyHook::TlsPort => {
                self.env.load_tls(&self.config, TlsContext::reload).map_err(tls_error)?;
                self.env.apply_listeners(&self.config, "Unable to listen on this port. Check server logs.")
            }
            ApplyHook::Maxclients => self.apply_maxclients(),
            ApplyHook::SocketGroup if self.config.unixsocket.is_empty() => Ok(()),
            ApplyHook::SocketGroup => {
                let (path, group) = (Path::new(&self.config.unixsocket), &self.config.unixsocketgroup);
                process::set_file_group(path, group).map_err(|e| aikv_sys::util::text::io_error_text(&e))
            }
            ApplyHook::Log => {
                aikv_sys::logging::reconfigure(self.config.log_options()).map_err(|e| e.to_string())
            }
            ApplyHook::Appendonly => {
                self.with_persistence(Persistence::apply_appendonly).map_err(|e| e.to_string())
            }
            ApplyHook::Dir => {
                self.with_persistence(Persistence::apply_rdb_path).map_err(|e| e.to_string())?;
                self.move_overrides().map_err(|e| e.to_string())
            }
            ApplyHook::OomScoreAdj => self.env.process.apply_oom_score(&self.config, &self.lifecycle),
            ApplyHook::JemallocThread => apply_jemalloc_thread(&self.config),
            _ => check_hook(&self.config, apply),
        }
    }

    /// Runs `apply` if it is a hook that cannot fail. The caller must call [`Server::apply_all`] afterward.
    fn apply_infallible(&mut self, apply: ApplyHook) {
        match apply {
            ApplyHook::ProcTitle => self.env.process.set_process_title(&self.config),
            ApplyHook::Slowlog => self.stats.trim_logs(&self.config),
            ApplyHook::Maxmemory => {
                if let Some(warning) = self.config.maxmemory_warning() {
                    log::warn!("maxmemory: {warning}");
                }
                self.keyspace.clear_eviction_pool();
                self.memory.eviction.schedule_eviction();
            }
            ApplyHook::Scripts => self.scripting.scripts.set_limit(self.config.lua_memory_limit as usize),
            ApplyHook::AofGc => self.with_persistence(Persistence::delete_history),
            ApplyHook::ReplBacklog if self.repl_stream.backlog_size() > 0 => {
                self.repl_stream.set_backlog_size(self.config.repl_backlog_size);
            }
            ApplyHook::CrashLog => apply_crash_log(&self.config),
            ApplyHook::Watchdog => apply_watchdog(&self.config),
            ApplyHook::Cluster => self.if_node(ClusterState::apply_cluster_options),
            _ => {}
        }
    }
}

/// Runs `apply` if it is a hook that only checks `config`, and returns the reason on failure.
fn check_hook(config: &Config, apply: ApplyHook) -> Result<(), String> {
    match apply {
        ApplyHook::Tier => check_tier_dir(config),
        ApplyHook::Locale if aikv_sys::locale::Collation::named(&config.locale_collate).is_none() => {
            Err("Invalid locale name".into())
        }
        _ => Ok(()),
    }
}

/// Formats the Redis error text and appends `reason`. Redis writes the reason only to its log.
fn tls_error(reason: String) -> String {
    format!("Unable to update TLS configuration: {reason}")
}

impl Environment {
    /// Checks that the configured addresses can be bound and requests a rebind from the network layer.
    /// Returns `failure` as the error if an address cannot be bound.
    fn apply_listeners(&mut self, config: &Config, failure: &str) -> Result<(), String> {
        if let Err(error) = (self.listen_check)(config, &self.process.addresses) {
            log::warn!("Could not listen: {error}");
            return Err(failure.to_owned());
        }
        self.request(NetOp::Rebind);
        Ok(())
    }
}
