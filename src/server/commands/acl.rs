//! The ACL command. The `acl` module implements the rules, and `server::exec::auth` applies them to clients.

use crate::cluster::ClusterCtx;
use crate::cluster::settings::changes::{Draft, Drafter};
use crate::server::exec::auth::{DenialDetail, denial_message};
use crate::server::search::IndexAccess;
use crate::server::settings::declarations::Declarations;
use crate::server::settings::users::{MAX_LOGGED_NAMES, quote_names};
use crate::server::users::read_acl_file;
use crate::server::{ServerCtx, ServerHandler};
use aikv_clients::acl::{
    AclLog, CommandCatalog, DEFAULT_USER, RuleListError, RuleOrigin, Selector, User, UserChange, UserRecord,
    check_role_name, has_spaces,
};
use aikv_clients::client::info::quoted_name;
use aikv_cluster::topology::settings::SharedSettings;
use aikv_config::{role_key, role_name};
use aikv_db::command::Outcome;
use aikv_db::command::args::{int, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult, wrong_arity};
use aikv_db::command::spec::{ACL_NAMES, Acl, Flags, SPEC, Scope, Spec};
use aikv_db::resp::byte_list::encode_list;
use aikv_db::resp::{Args, Reply};
use aikv_sys::clock::UnixMs;
use aikv_sys::log;
use aikv_sys::util::digest::sha256_hex;
use std::collections::BTreeSet;

const NON_ADMIN: Flags = Flags::NOSCRIPT.with(Flags::LOADING).with(Flags::STALE);
const ADMIN: Flags = NON_ADMIN.with(Flags::ADMIN);
const SECRET: Flags = ADMIN.with(Flags::SENSITIVE);
const BASE_SPEC: Spec = Spec { flags: ADMIN, group: "server", since: "6.0.0", ..SPEC };
const ROLE_SPEC: Spec = Spec { scope: Some(Scope::Cluster), since: "valkey 9.2.0", ..BASE_SPEC };
const ROLE_CHANGE: Spec = Spec {
    flags: SECRET.with(Flags::WITHOUT_USERS),
    tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
    ..ROLE_SPEC
};
const PER_USER: &str = "O(N). Where N is the number of configured users.";
const PER_RULE: &str = "O(N). Where N is the number of rules provided.";
const PER_DEFINITION: &str =
    "O(N). Where N is the number of password, command and pattern rules that the user has.";

pub(crate) const COMMANDS: &[(Spec, ServerHandler)] = &[
    (
        Spec {
            name: "acl",
            arity: -2,
            flags: Flags::CONTAINER,
            summary: "A container for access control commands.",
            complexity: "Depends on subcommand.",
            ..BASE_SPEC
        },
        ServerHandler::Container,
    ),
    (
        Spec {
            name: "acl|cat",
            arity: -2,
            flags: NON_ADMIN,
            summary: "Lists the ACL categories, or the commands in a category.",
            complexity: "O(1) since the categories and commands are a fixed set.",
            usage: "[category]",
            ..BASE_SPEC
        },
        ServerHandler::Server(cat),
    ),
    (
        Spec {
            name: "acl|delrole",
            arity: -3,
            summary: "Deletes roles that no user holds.",
            complexity: PER_USER,
            usage: "rolename [rolename ...]",
            ..ROLE_CHANGE
        },
        ServerHandler::Server(delrole),
    ),
    (
        Spec {
            name: "acl|deluser",
            scope: Some(Scope::Cluster),
            arity: -3,
            flags: SECRET.with(Flags::WITHOUT_USERS),
            summary: "Deletes users and closes their connections.",
            complexity: "O(1) amortized time considering the typical user.",
            usage: "username [username ...]",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            ..BASE_SPEC
        },
        ServerHandler::Server(deluser),
    ),
    (
        Spec {
            name: "acl|dryrun",
            scope: Some(Scope::Cluster),
            arity: -4,
            since: "7.0.0",
            summary: "Checks whether a user may run a command, without running it.",
            usage: "username command [arg [arg ...]]",
            ..BASE_SPEC
        },
        ServerHandler::Server(dryrun),
    ),
    (
        Spec {
            name: "acl|genpass",
            arity: -2,
            flags: NON_ADMIN,
            summary: "Generates a random password.",
            usage: "[bits]",
            ..BASE_SPEC
        },
        ServerHandler::Server(genpass),
    ),
    (
        Spec {
            name: "acl|getrole",
            arity: 3,
            summary: "Returns the ACL rules and the users of a role.",
            complexity: PER_USER,
            usage: "rolename",
            ..ROLE_SPEC
        },
        ServerHandler::Server(getrole),
    ),
    (
        Spec {
            name: "acl|getuser",
            scope: Some(Scope::Cluster),
            arity: 3,
            flags: SECRET,
            summary: "Returns the ACL rules of a user.",
            complexity: PER_DEFINITION,
            usage: "username",
            history: &[
                ("6.2.0", "Added Pub/Sub channel patterns."),
                ("7.0.0", "Added selectors and changed the format of key and channel patterns."),
            ],
            ..BASE_SPEC
        },
        ServerHandler::Server(getuser),
    ),
    (
        Spec {
            name: "acl|help",
            arity: 2,
            flags: Flags::LOADING.with(Flags::STALE),
            acl: Acl(0),
            summary: "Returns help for the subcommands.",
            ..BASE_SPEC
        },
        ServerHandler::Server(help),
    ),
    (
        Spec {
            name: "acl|list",
            scope: Some(Scope::Cluster),
            arity: 2,
            summary: "Returns the rules of all roles and users in ACL file format.",
            complexity: PER_USER,
            ..BASE_SPEC
        },
        ServerHandler::Server(list),
    ),
    (
        Spec {
            name: "acl|load",
            scope: Some(Scope::Cluster),
            arity: 2,
            summary: "Reloads the users from the ACL file.",
            complexity: PER_USER,
            ..BASE_SPEC
        },
        ServerHandler::Server(load),
    ),
    (
        Spec {
            name: "acl|log",
            scope: Some(Scope::Leader),
            arity: -2,
            summary: "Returns or clears the log of recent ACL denials.",
            complexity: "O(N) with N being the number of entries shown.",
            usage: "[count | RESET]",
            history: &[("7.2.0", "Added entry ID, timestamp created, and timestamp last updated.")],
            ..BASE_SPEC
        },
        ServerHandler::Server(log),
    ),
    (
        Spec {
            name: "acl|roles",
            arity: 2,
            summary: "Lists the names of all roles.",
            complexity: PER_USER,
            ..ROLE_SPEC
        },
        ServerHandler::Server(roles),
    ),
    (
        Spec {
            name: "acl|save",
            scope: Some(Scope::Node),
            arity: 2,
            summary: "Saves the users to the ACL file.",
            complexity: PER_USER,
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            ..BASE_SPEC
        },
        ServerHandler::Server(save),
    ),
    (
        Spec {
            name: "acl|setrole",
            arity: -3,
            summary: "Creates a role or modifies its rules.",
            complexity: PER_USER,
            usage: "rolename [rule [rule ...]]",
            ..ROLE_CHANGE
        },
        ServerHandler::Server(setrole),
    ),
    (
        Spec {
            name: "acl|setuser",
            scope: Some(Scope::Cluster),
            arity: -3,
            flags: SECRET.with(Flags::WITHOUT_USERS),
            summary: "Creates a user or modifies its rules.",
            complexity: PER_RULE,
            usage: "username [rule [rule ...]]",
            tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
            history: &[
                ("6.2.0", "Added Pub/Sub channel patterns."),
                ("7.0.0", "Added selectors and key based permissions."),
            ],
            ..BASE_SPEC
        },
        ServerHandler::Server(setuser),
    ),
    (
        Spec {
            name: "acl|unset",
            scope: Some(Scope::Cluster),
            arity: -3,
            since: "aikv 0.1.0",
            summary: "Ends the overrides of users, so that the files define those users again.",
            complexity: PER_USER,
            usage: "username [username ...]",
            ..BASE_SPEC
        },
        ServerHandler::Server(unset),
    ),
    (
        Spec {
            name: "acl|users",
            scope: Some(Scope::Cluster),
            arity: 2,
            summary: "Lists the names of all users.",
            complexity: PER_USER,
            ..BASE_SPEC
        },
        ServerHandler::Server(users),
    ),
    (
        Spec {
            name: "acl|whoami",
            arity: 2,
            flags: NON_ADMIN,
            summary: "Returns the user name of the connection.",
            ..BASE_SPEC
        },
        ServerHandler::Server(whoami),
    ),
];

// ---- Users and roles ----

/// Checks that a command for this node alone may turn the user `name` into `new`. `None` is a deletion.
///
/// # Errors
/// Fails if that would change an overridden user, because the next restart would undo the change.
pub(super) fn check_local_change(
    ctx: &ServerCtx<'_>,
    name: &[u8],
    new: Option<&User>,
) -> Result<(), CmdError> {
    let (acl, config) = (&ctx.server.acl, &ctx.server.config);
    if config.cluster_ignore_replicated_acl
        || ctx.server.stores_overrides()
        || !acl.is_overridden(name)
        || acl.user(name).map(|user| &**user) == new
    {
        return Ok(());
    }
    let place = if config.is_ha_mode() { "on the service port" } else { "with cluster-wide-settings yes" };
    Err(CmdError::text(format!(
        "ERR A cluster-wide command overrides the user {}, so this node cannot change it alone. Run this \
         command {place}, or return the user to the files with ACL UNSET. Without a quorum, first run CONFIG \
         SET cluster-ignore-replicated-acl yes, and repeat the change cluster-wide before you turn that off",
        quoted_name(name)
    )))
}

/// Checks that a cluster-wide command may give `user` its passwords.
///
/// # Errors
/// Fails if the next restart would undo that.
pub(super) fn check_new_passwords(acl: &aikv_clients::acl::Acl, user: &User) -> Result<(), CmdError> {
    if !acl.contradicts_environment(user) {
        return Ok(());
    }
    Err(CmdError::new(
        "ERR The password of the user 'default' comes from the environment, so a restart would undo this \
         change. To rotate it, restart each node with the new password as second-password, switch the \
         clients, and then restart each node with only the new password",
    ))
}

fn setuser(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let name = ctx.args.get(2);
    if has_spaces(name) {
        return Err(CmdError::new("ERR Usernames can't contain spaces or null characters"));
    }
    set_entry(ctx, name, |ctx, settings, args| draft_set(ctx, settings, args.get(2), args))
}

fn setrole(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let name = ctx.args.get(2);
    check_role_name(name).map_err(|reason| CmdError::text(format!("ERR {reason}")))?;
    set_entry(ctx, &role_key(name), |ctx, settings, args| {
        draft_set(ctx, settings, &role_key(args.get(2)), args)
    })
}

/// Applies the rules in the arguments to a user, or to the role with the key `name`.
fn set_entry(ctx: &mut ServerCtx<'_>, name: &[u8], drafter: Drafter) -> CmdResult {
    if ctx.is_cluster_wide() {
        return ctx.change_cluster_settings(drafter, &[&quoted_name(name)]);
    }
    let rules: Vec<&[u8]> = ctx.args.iter().skip(3).collect();
    let all_channels = ctx.server.config.new_users_have_all_channels();
    let user =
        ctx.server.acl.user_with_rules(name, &rules, all_channels).map_err(|it| rules_error(name, it))?;
    check_local_change(ctx, name, Some(&user))?;
    ctx.server.store_user(&user, rules.iter().any(|rule| User::is_password_rule(rule)))?;
    ctx.log_change(&[&quoted_name(name)]);
    ctx.server.with_users(|users| users.change_user(user, Some(ctx.client)));
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

/// Tools for Redis Cluster send the command to every node. A repetition therefore has the result of the first
/// command, although it would otherwise fail to remove a password, or add a selector again.
fn draft_set(
    ctx: &ClusterCtx<'_>,
    settings: &SharedSettings,
    name: &[u8],
    args: Args<'_>,
) -> Result<Draft, CmdError> {
    let rules = Vec::from_iter(args.iter().skip(3));
    let mut draft =
        Draft { command_digest: sha256_hex(&encode_list(args.iter().skip(2))), ..Draft::default() };
    let user = match ctx.acl.cluster_user(name) {
        Some(user) if settings.is_latest_command(name, &draft.command_digest) => user,
        _ => {
            let (base, all_channels) =
                (ctx.acl.user_to_change(name), ctx.config.new_users_have_all_channels());
            // The source of a standby may have sent this change already.
            let is_repeated = ctx.lifecycle.is_standby() && name != DEFAULT_USER;
            let origin = if is_repeated { RuleOrigin::Repetition } else { RuleOrigin::Complete };
            let user = ctx.acl.apply_rules(name, base.as_ref(), &rules, all_channels, origin);
            user.map_err(|error| rules_error(name, error))?
        }
    };
    let sets_password = rules.iter().any(|rule| User::is_password_rule(rule));
    if sets_password {
        check_new_passwords(ctx.acl, &user)?;
    }
    ctx.acl.add_to_change(&mut draft.users, user, sets_password);
    Ok(draft)
}

fn rules_error(name: &[u8], error: RuleListError) -> CmdError {
    let (command, place) = if role_name(name).is_some() {
        ("SETROLE", "selector definition")
    } else {
        ("SETUSER", "acl selector")
    };
    CmdError::text(match error {
        RuleListError::Unmatched(arg) => {
            [format!("ERR Unmatched parenthesis in {place} starting at '").as_bytes(), &arg, b"'."].concat()
        }
        RuleListError::Rule(rule, error) => {
            let reason = format!("': {error}");
            [format!("ERR Error in ACL {command} modifier '").as_bytes(), &rule, reason.as_bytes()].concat()
        }
    })
}

fn deluser(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.iter().skip(2).any(|name| name == DEFAULT_USER) {
        return Err(CmdError::new("ERR The 'default' user cannot be removed"));
    }
    if ctx.is_cluster_wide() {
        return change_named_users(ctx, |ctx, _, args| Ok(draft_deletion(ctx, user_deletions(args))));
    }
    delete_entries(ctx, user_deletions(ctx.args))
}

fn delrole(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.is_cluster_wide() {
        return change_named_users(ctx, |ctx, _, args| {
            Ok(draft_deletion(ctx, role_deletions(ctx.acl, args)?))
        });
    }
    let change = role_deletions(&ctx.server.acl, ctx.args)?;
    delete_entries(ctx, change)
}

/// The permission for ACL DELUSER must not suffice to delete a role.
fn user_deletions(args: Args<'_>) -> UserChange {
    change_to(&UserRecord::Deleted, args.iter().skip(2).filter(|name| role_name(name).is_none()))
}

fn role_deletions(acl: &aikv_clients::acl::Acl, args: Args<'_>) -> Result<UserChange, CmdError> {
    let held = BTreeSet::from_iter(acl.users().values().flat_map(|user| user.roles()).map(Vec::as_slice));
    if let Some(name) = args.iter().skip(2).find(|name| held.contains(name)) {
        let advice = b"' is assigned to one or more users. Remove it from them first.";
        return Err(CmdError::text([b"ERR Role '", name, advice].concat()));
    }
    Ok(change_to(&UserRecord::Deleted, args.iter().skip(2).map(role_key)))
}

/// Deletes users or roles on this server alone.
fn delete_entries(ctx: &mut ServerCtx<'_>, change: UserChange) -> CmdResult {
    let mut deletions = change.records;
    deletions.keys().try_for_each(|name| check_local_change(ctx, name, None))?;
    deletions.retain(|name, _| exists(&ctx.server.acl, name));
    ctx.server.store_users(deletions.clone())?;
    for name in deletions.keys() {
        if ctx.server.acl.user(name).is_some() {
            ctx.log_change(&[&quoted_name(name)]);
        }
    }
    let removed = ctx.server.with_users(|users| {
        deletions.keys().filter(|name| users.remove_user(name, Some(ctx.client))).count()
    });
    ctx.client.reply.len_int(removed);
    Ok(Outcome::Done)
}

/// Runs a cluster-wide command whose arguments are the names of users or roles.
fn change_named_users(ctx: &mut ServerCtx<'_>, drafter: Drafter) -> CmdResult {
    let names = Vec::from_iter(ctx.args.iter().skip(2).take(MAX_LOGGED_NAMES).map(quoted_name));
    ctx.change_cluster_settings(drafter, &Vec::from_iter(names.iter().map(|name| &name[..])))
}

/// Returns the change that gives `record` to each of `names`.
fn change_to(record: &UserRecord, names: impl Iterator<Item = impl Into<Vec<u8>>>) -> UserChange {
    let records = names.map(|name| (name.into(), record.clone())).collect();
    UserChange { records, ..UserChange::default() }
}

fn draft_deletion(ctx: &ClusterCtx<'_>, users: UserChange) -> Draft {
    let count = users.records.keys().filter(|name| exists(ctx.acl, name)).count();
    Draft { deleted_count: Some(count), users, ..Draft::default() }
}

/// Returns true if the user is in effect, or has an override that this server ignores.
fn exists(acl: &aikv_clients::acl::Acl, name: &[u8]) -> bool {
    acl.user(name).is_some() || acl.user_to_change(name).is_some()
}

fn unset(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let is_standalone = ctx.server.stores_overrides();
    if !is_standalone {
        ctx.check_can_unset("ACL")?;
    }
    let acl = &ctx.server.acl;
    let would_be_open = || {
        let files = Declarations::read(ctx.server.cluster.options().read_files());
        let user = files.user(acl, DEFAULT_USER).unwrap_or_else(|| acl.implied_default_user(files.config()));
        acl.is_open_without_override(Some(&user))
    };
    if ctx.args.iter().skip(2).any(|name| name == DEFAULT_USER)
        && acl.user_to_change(DEFAULT_USER).is_some_and(|user| !user.is_open())
        && would_be_open()
    {
        return Err(CmdError::new(
            "ERR The files of this node give the user 'default' no password. First save the password on each \
             node with CONFIG REWRITE, or with ACL SAVE if it has an aclfile",
        ));
    }
    if !is_standalone {
        return change_named_users(ctx, draft_unset);
    }
    let change = change_to(&UserRecord::Unset, ctx.args.iter().skip(2));
    ctx.server.store_users(change.records.clone())?;
    ctx.log_change(&[&quote_names(&Vec::from_iter(change.records.keys().cloned()))]);
    ctx.server.with_users(|admin| {
        admin.apply_own_change(change);
        admin.update_stored_users();
        admin.refresh_running_client(ctx.client);
    });
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn draft_unset(_: &ClusterCtx<'_>, _: &SharedSettings, args: Args<'_>) -> Result<Draft, CmdError> {
    Ok(Draft { users: change_to(&UserRecord::Unset, args.iter().skip(2)), ..Draft::default() })
}

fn getuser(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let reply = &mut ctx.client.reply;
    let Some(user) = ctx.server.acl.named_user(ctx.args.get(2)) else {
        reply.null();
        return Ok(Outcome::Done);
    };
    // Redis has no fields `databases` and `roles`, and some of its clients read the reply by position.
    let (has_databases, has_roles) = (user.has_database_rules(), !user.roles().is_empty());
    reply.map(6 + usize::from(has_databases) + usize::from(has_roles));
    reply.bulk_str("flags");
    reply.set(user.flags().count());
    for flag in user.flags() {
        reply.bulk_str(flag);
    }
    reply.bulk_str("passwords");
    reply.array(user.passwords().len());
    for digest in user.passwords() {
        reply.bulk_str(digest);
    }
    push_selectors(reply, user, has_databases);
    if has_roles {
        reply.bulk_str("roles");
        reply.bulk_array(user.roles().iter().map(Vec::as_slice));
    }
    Ok(Outcome::Done)
}

fn getrole(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (name, reply) = (ctx.args.get(2), &mut ctx.client.reply);
    let Some(role) = ctx.server.acl.user(&role_key(name)) else {
        reply.null();
        return Ok(Outcome::Done);
    };
    reply.map(6);
    push_selectors(reply, role, true);
    reply.bulk_str("users");
    reply.bulk_array(ctx.server.acl.role_members(name).map(|user| &user.name[..]));
    Ok(Outcome::Done)
}

/// Writes the fields of the root selector, and the field `selectors`.
fn push_selectors(reply: &mut Reply, user: &User, has_databases: bool) {
    let push_fields = |reply: &mut Reply, selector: &Selector| {
        reply.bulk_str("commands");
        reply.bulk_str(&selector.commands_text());
        reply.bulk_str("keys");
        reply.bulk(&selector.keys_text());
        reply.bulk_str("channels");
        reply.bulk(&selector.channels_text());
        if has_databases {
            reply.bulk_str("databases");
            reply.bulk_str(&selector.databases_text());
        }
    };
    let (root, others) = user.selectors().split_first().expect("a user has a selector");
    push_fields(reply, root);
    reply.bulk_str("selectors");
    reply.array(others.len());
    for selector in others {
        reply.map(3 + usize::from(has_databases));
        push_fields(reply, selector);
    }
}

fn list(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.bulk_array(ctx.server.acl.lines().iter().map(Vec::as_slice));
    Ok(Outcome::Done)
}

fn users(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let users = ctx.server.acl.users().values().filter(|user| !user.is_role());
    ctx.client.reply.bulk_array(users.map(|user| &user.name[..]));
    Ok(Outcome::Done)
}

fn roles(ctx: &mut ServerCtx<'_>) -> CmdResult {
    ctx.client.reply.bulk_array(ctx.server.acl.users().keys().filter_map(|key| role_name(key)));
    Ok(Outcome::Done)
}

fn whoami(ctx: &mut ServerCtx<'_>) -> CmdResult {
    match ctx.client.user().cloned() {
        Some(user) => ctx.client.reply.bulk(&user.name),
        None => ctx.client.reply.null(),
    }
    Ok(Outcome::Done)
}

// ---- ACL file ----

/// The reply to ACL LOAD and ACL SAVE if `aclfile` is not set.
const NO_ACL_FILE: CmdError = CmdError::new(
    "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL \
     SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in \
     order to store users in the Redis configuration.",
);
const SAVE_FAILED: CmdError = CmdError::new(
    "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
);

fn load(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.server.config.aclfile.is_empty() {
        return Err(NO_ACL_FILE);
    }
    if ctx.is_cluster_wide() {
        return ctx.change_cluster_settings(draft_load, &[]);
    }
    let users = read_acl_file(&ctx.server.acl, &ctx.server.config).map_err(load_error)?;
    if ctx.server.stores_overrides() {
        // A file that lacks the default user does not replace it, so that user keeps its password.
        let names = ctx.server.acl.overrides().map(|(name, _)| name.to_vec());
        let replaced = names.filter(|name| name != DEFAULT_USER || users.contains_key(name));
        let records = replaced.map(|name| (name, UserRecord::Unset)).collect();
        let (acl, mut change) = (&ctx.server.acl, UserChange { records, ..UserChange::default() });
        let is_undefined = !users.contains_key(DEFAULT_USER) && !acl.is_overridden(DEFAULT_USER);
        if is_undefined && acl.has_password_beyond_requirepass(&ctx.server.config) {
            acl.add_to_change(&mut change, User::clone(acl.default_user()), true);
        }
        ctx.server.store_users(change.records)?;
    } else if !ctx.server.config.cluster_ignore_replicated_acl {
        check_complete_load(&ctx.server.acl.names_that_resist_load(&users))?;
    }
    ctx.log_change(&[]);
    ctx.server.with_users(|admin| {
        admin.load_file_users(users);
        admin.update_stored_users();
        admin.refresh_running_client(ctx.client);
    });
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

fn load_error(error: String) -> CmdError {
    CmdError::text(format!("ERR {error}"))
}

/// Fails if a load would leave the users `names` different from the file.
fn check_complete_load(names: &[Vec<u8>]) -> Result<(), CmdError> {
    if names.is_empty() {
        return Ok(());
    }
    Err(CmdError::text(format!(
        "ERR Nothing was loaded, because cluster-wide commands have made these users differ from the file: \
         {}. To return a user to the file, run ACL UNSET. To keep it, make the file agree with ACL LIST",
        quote_names(names)
    )))
}

fn draft_load(ctx: &ClusterCtx<'_>, _: &SharedSettings, _: Args<'_>) -> Result<Draft, CmdError> {
    let users = read_acl_file(ctx.acl, ctx.config).map_err(load_error)?;
    let mut names = ctx.acl.names_that_resist_load(&users);
    let change = ctx.acl.change_for_load(users);
    names.retain(|name| !change.records.contains_key(name));
    check_complete_load(&names)?;
    Ok(Draft { users: change, ..Draft::default() })
}

fn save(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let file = &ctx.server.config.aclfile;
    if file.is_empty() {
        return Err(NO_ACL_FILE);
    }
    let write = |text: Vec<u8>| {
        aikv_sys::file::write_atomically(std::path::Path::new(file), &text).map_err(|error| error.to_string())
    };
    let text = ctx.server.acl.file_text(&ctx.server.config).map_err(|error| error.to_string());
    if let Err(error) = text.and_then(write) {
        log::warn!("Failed to write the ACL file {file}: {error}");
        return Err(SAVE_FAILED);
    }
    ctx.server.acl.on_users_saved();
    ctx.server.end_saved_overrides();
    ctx.server.with_users(|admin| admin.update_stored_users());
    ctx.client.reply.ok();
    Ok(Outcome::Done)
}

// ---- Other subcommands ----

fn cat(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let reply = &mut ctx.client.reply;
    match ctx.args.len() {
        2 => {
            reply.array(ACL_NAMES.len());
            for (_, name) in ACL_NAMES {
                reply.bulk_str(name);
            }
        }
        3 => {
            let name = ctx.args.get(2);
            let category = CommandCatalog::category(name).ok_or_else(|| {
                let name = &name[..name.len().min(128)];
                CmdError::text([b"ERR Unknown category '", name, b"'"].concat())
            })?;
            let catalog = ctx.server.acl.catalog();
            reply.array(catalog.in_category(category).count());
            for id in catalog.in_category(category) {
                reply.bulk_str(catalog.spec(id).name);
            }
        }
        _ => return Err(error::wrong_subcommand(&ctx.args)),
    }
    Ok(Outcome::Done)
}

fn dryrun(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let (name, args) = (ctx.args.get(2), ctx.args.skip(3));
    let missing = |prefix: &[u8], name: &[u8]| CmdError::text([prefix, b" '", name, b"' not found"].concat());
    let user = ctx.server.acl.named_user(name).ok_or_else(|| missing(b"ERR User", name))?;
    let command = ctx.server.table.resolve(&args).filter(|c| args.len() == 1 || !c.is_container());
    let command = command.ok_or_else(|| missing(b"ERR Command", args.get(0)))?;
    if !command.spec.accepts_argc(args.len()) {
        return Err(wrong_arity(command.spec.name));
    }
    let request = ctx.client.acl_request(command, args, ctx.server.keyspace.databases(), &ctx.server.config);
    let denied = user.check(&request).err();
    let server = &*ctx.server;
    let indexes =
        IndexAccess { search: &server.search, table: &server.table, databases: server.keyspace.databases() };
    match denied.or_else(|| indexes.find_denial(user, &request, command, &args)) {
        None => ctx.client.reply.ok(),
        Some(denied) => {
            ctx.client.reply.bulk(&denial_message(user, command, &args, denied, DenialDetail::Full))
        }
    }
    Ok(Outcome::Done)
}

/// Default password size of ACL GENPASS.
const DEFAULT_PASSWORD_BITS: i64 = 256;
const PASSWORD_BITS_MAX: i64 = 4096;

fn genpass(ctx: &mut ServerCtx<'_>) -> CmdResult {
    if ctx.args.len() > 3 {
        return Err(error::wrong_subcommand(&ctx.args));
    }
    let bits = ctx.args.try_get(2).map_or(Ok(DEFAULT_PASSWORD_BITS), int)?;
    if !(1..=PASSWORD_BITS_MAX).contains(&bits) {
        return Err(CmdError::text(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number \
             up to {PASSWORD_BITS_MAX}"
        )));
    }
    let digits = (bits as usize).div_ceil(4);
    let mut random = vec![0; digits.div_ceil(2)];
    aikv_sys::process::os_random(&mut random);
    ctx.client.reply.bulk(&aikv_sys::util::digest::hex(&random).as_bytes()[..digits]);
    Ok(Outcome::Done)
}

/// Default number of entries returned by ACL LOG.
const DEFAULT_LOG_COUNT: usize = 10;

fn log(ctx: &mut ServerCtx<'_>) -> CmdResult {
    let count = match ctx.args.try_get(2) {
        _ if ctx.args.len() > 3 => return Err(error::wrong_subcommand(&ctx.args)),
        None => DEFAULT_LOG_COUNT,
        Some(arg) if is_keyword(arg, "reset") => {
            ctx.log_change(&["RESET"]);
            ctx.server.acl.log.reset();
            ctx.client.reply.ok();
            return Ok(Outcome::Done);
        }
        Some(count) => int(count)?.max(0) as usize,
    };
    let now = ctx.server.time.now.unix();
    push_log(&mut ctx.client.reply, &ctx.server.acl.log, count, now);
    Ok(Outcome::Done)
}

fn push_log(reply: &mut Reply, log: &AclLog, count: usize, now: UnixMs) {
    reply.array(count.min(log.len()));
    for entry in log.iter().take(count) {
        let event = &entry.event;
        reply.map(10);
        reply.bulk_str("count");
        reply.int(entry.count as i64);
        reply.bulk_str("reason");
        reply.bulk_str(event.reason.name());
        reply.bulk_str("context");
        reply.bulk_str(event.context.name());
        reply.bulk_str("object");
        reply.bulk(&event.object);
        reply.bulk_str("username");
        reply.bulk(&event.user);
        reply.bulk_str("age-seconds");
        reply.double(now.ms_since(entry.updated_at) as f64 / 1000.0);
        reply.bulk_str("client-info");
        reply.bulk(&event.client);
        reply.bulk_str("entry-id");
        reply.int(entry.id as i64);
        reply.bulk_str("timestamp-created");
        reply.int(entry.created_at.as_ms());
        reply.bulk_str("timestamp-last-updated");
        reply.int(entry.updated_at.as_ms());
    }
}

fn help(ctx: &mut ServerCtx<'_>) -> CmdResult {
    super::help(
        ctx,
        "ACL",
        &[
            "CAT [<category>]",
            "    List the command categories, or the commands in <category>.",
            "DELROLE <rolename> [<rolename> ...]",
            "    Delete roles that no user holds.",
            "DELUSER <username> [<username> ...]",
            "    Delete users and close their connections.",
            "DRYRUN <username> <command> [<arg> ...]",
            "    Check whether the user may run the command, without running it.",
            "GETROLE <rolename>",
            "    Return the rules and the users of a role.",
            "GETUSER <username>",
            "    Return the rules of a user.",
            "GENPASS [<bits>]",
            "    Generate a random password of <bits> bits (default: 256).",
            "LIST",
            "    Return the rules of all users in ACL file format.",
            "LOAD",
            "    Reload the users from the ACL file.",
            "LOG [<count> | RESET]",
            "    Return recent ACL denials, or clear the log.",
            "ROLES",
            "    Return the names of all roles.",
            "SAVE",
            "    Save the users to the ACL file.",
            "SETROLE <rolename> <rule> [<rule> ...]",
            "    Create a role or modify its rules.",
            "SETUSER <username> <rule> [<rule> ...]",
            "    Create a user or modify its rules.",
            "UNSET <username> [<username> ...]",
            "    Return overridden users to the files. Name a role as 'role <rolename>'.",
            "USERS",
            "    Return the names of all users.",
            "WHOAMI",
            "    Return the user of this connection.",
        ],
    );
    Ok(Outcome::Done)
}
