//! The warnings about users and options that are not what a server's files, or its cluster, say.

use crate::cluster::settings::options::ClusterOptions;
use aikv_clients::acl::{Acl, DEFAULT_USER};
use aikv_config::{Config, role_name};
use aikv_db::command::error::{MAX_QUOTED_BYTES, clip};
use aikv_metrics::health::{Warning, WarningKind};

/// INFO and the warnings name at most this many users, and as many options.
pub(in crate::server) const MAX_NAMED_ENTRIES: usize = 10;

const IGNORED: &str = "cluster-ignore-replicated-acl is on, so this node misses cluster-wide changes of \
    users; repeat its local changes cluster-wide, and then run CONFIG SET cluster-ignore-replicated-acl no";
const IGNORED_IF_STANDALONE: &str = "cluster-ignore-replicated-acl is on, so this server may lack \
    the users that commands have changed; run CONFIG SET cluster-ignore-replicated-acl no";
const FAILED_LOAD: &str = "a cluster-wide ACL LOAD has failed on this node, which keeps its earlier users; \
    correct its ACL file as the server log says, and run ACL LOAD";
const KEPT_DEFAULT: &str = "this node has kept the user 'default' despite ACL UNSET, because its files give \
    that user no password; run CONFIG REWRITE here, or ACL SAVE if the node has an aclfile";

/// Escapes a name for INFO, whose values clients split at commas and equals signs.
pub(in crate::server) fn printable_name(name: &[u8]) -> String {
    clip(name, MAX_QUOTED_BYTES).escape_ascii().to_string().replace(',', "\\x2c").replace('=', "\\x3d")
}

/// `node` is the name of this node, or `None` on a standalone server.
pub(super) fn check_overrides(
    acl: &Acl,
    options: &ClusterOptions,
    config: &Config,
    node: Option<&str>,
    is_role_edited: bool,
) -> Vec<Warning> {
    let (owner, command, ignored) = match node {
        Some(node) => (format!("node {node}"), "a cluster-wide", IGNORED),
        None => ("this server".to_owned(), "an earlier", IGNORED_IF_STANDALONE),
    };
    let lost_edit = |entry: String, remedy: String| {
        WarningKind::EditOverridden.warn(format!(
            "an edit of the {entry} in the files of {owner} has no effect, because {command} command \
             overrides it; {remedy}"
        ))
    };
    let mut found = Vec::new();
    for name in acl.edited_names().iter().take(MAX_NAMED_ENTRIES) {
        if let Some(role) = role_name(name).map(printable_name) {
            let remedy = format!("run ACL UNSET 'role {role}', or undo the edit");
            found.push(lost_edit(format!("role '{role}'"), remedy));
            continue;
        }
        let (option, name) =
            (if name == DEFAULT_USER { " or of requirepass" } else { "" }, printable_name(name));
        found.push(lost_edit(
            format!("user '{name}'{option}"),
            format!("run ACL UNSET {name}, or undo the edit"),
        ));
    }
    let names = options.edited_names().iter().take(MAX_NAMED_ENTRIES).map(|name| printable_name(name));
    for name in names.chain(is_role_edited.then(|| "replicaof".to_owned())) {
        found.push(lost_edit(format!("option {name}"), format!("run CONFIG UNSET {name}, or undo the edit")));
    }
    let states = [
        (config.cluster_ignore_replicated_acl, ignored),
        (acl.has_failed_load, FAILED_LOAD),
        (acl.has_kept_default_user(), KEPT_DEFAULT),
    ];
    for (_, text) in states.into_iter().filter(|(applies, _)| *applies) {
        found.push(WarningKind::UsersNotApplied.warn(text.to_owned()));
    }
    found
}
