//! Saves and restores the ACL users and the cluster-wide options, which are not in an RDB file.

use super::catalog::StoredFile;
use crate::command_line::Endpoint;
use crate::connection::{Access, Address, Connection, Value};
use crate::layout::{Info, Layout, is_ha_mode};
use crate::loss::Loss;
use crate::status::groups;
use crate::{ToolResult, report};
use aikv_config::{lookup, role_name};
use std::collections::{BTreeMap, BTreeSet};

/// A role has no rule `reset`.
const RESET_ROLE: [&[u8]; 5] = [b"clearselectors", b"resetkeys", b"resetchannels", b"alldbs", b"-@all"];

/// Returns the roles and then the users, in the format of an `aclfile`.
pub(crate) fn fetch_users(server: &mut Connection) -> ToolResult<Vec<u8>> {
    let lines = server.call(&[b"ACL", b"LIST"])?.into_strings();
    Ok(lines.into_iter().flat_map(|line| line.into_iter().chain(*b"\n")).collect())
}

/// Returns the options as a JSON object, or `None` if the user may not read them.
pub(super) fn fetch_options(server: &mut Connection, info: &Info) -> ToolResult<Option<Vec<u8>>> {
    let mut options = BTreeMap::new();
    let names = Vec::from_iter(info.field("replicated_options").split_terminator(','));
    let mut listed = Value::Nil;
    if !names.is_empty() {
        listed = server.try_call(&[b"REPLCONF", b"aikv-list", b"options"])?;
    }
    for name in names {
        let reply = match listed.take_field(name.as_bytes()) {
            Some(value) => value,
            // AiKv 0.1.0 has no such list.
            None => server.try_call(&[b"CONFIG", b"GET", name.as_bytes()])?,
        };
        if reply.error().is_some() {
            return Ok(None);
        }
        let value = reply.into_strings().pop();
        options.extend(value.map(|value| (name, String::from_utf8_lossy(&value).into_owned())));
    }
    // CONFIG GET shows a percentage as the bytes of this machine.
    if let (Some(maxmemory), percent @ 1..) = (options.get_mut("maxmemory"), info.number("maxmemory_percent"))
    {
        *maxmemory = format!("{percent}%");
    }
    Ok(Some(serde_json::to_vec_pretty(&options).expect("strings are serializable")))
}

/// The policy for a user whose password on the target differs from that in the backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passwords {
    Refuse,
    Keep,
    Restore,
}

/// A line of `ACL LIST`.
#[derive(PartialEq, Eq)]
struct User<'a> {
    /// The name of a user, or the key of a role.
    name: &'a [u8],
    passwords: BTreeSet<&'a [u8]>,
    rules: Vec<&'a [u8]>,
}

fn parse_users(lines: &[u8]) -> impl Iterator<Item = User<'_>> {
    lines.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut words = line.split(|byte| *byte == b' ').skip(1);
        let name = words.next()?;
        let name = if role_name(line).is_some() { &line[..b"role ".len() + name.len()] } else { name };
        let (passwords, rules): (Vec<_>, _) =
            words.partition(|word| word.starts_with(b"#") || *word == b"nopass");
        Some(User { name, passwords: passwords.into_iter().collect(), rules })
    })
}

/// Returns true if this output of `ACL LIST` has a role.
pub(super) fn has_roles(lines: &[u8]) -> bool {
    parse_users(lines).any(|user| role_name(user.name).is_some())
}

/// Returns the name of a user that differs between two outputs of `ACL LIST`, or that one of them lacks.
pub(crate) fn find_different_user(first: &[u8], second: &[u8]) -> Option<String> {
    /// Defaults that only some servers list.
    const IMPLIED_RULES: [&[u8]; 2] = [b"alldbs", b"sanitize-payload"];
    let [first, second] = [first, second].map(|lines| {
        let users = parse_users(lines).map(|mut user| {
            user.rules.retain(|rule| !IMPLIED_RULES.contains(rule));
            (user.name, user)
        });
        users.collect::<BTreeMap<_, _>>()
    });
    let name = first.keys().chain(second.keys()).find(|name| first.get(*name) != second.get(*name))?;
    Some(name.escape_ascii().to_string())
}

/// Returns the users of each node of the cluster. A node that does not reply has none.
fn fetch_users_of_all_nodes(seed: &mut Connection, access: &Access) -> Vec<Vec<u8>> {
    let Ok(view) = seed.call(&[b"CLUSTER", b"RAFT"]) else { return vec![Vec::new()] };
    let fetch = |member: &groups::Member| {
        fetch_users(&mut Connection::open(&Address::parse(&member.address)?, access).ok()?).ok()
    };
    let groups = groups::parse_reply_of(seed, &view.into_text());
    groups.iter().flat_map(groups::Group::data_members).map(|it| fetch(it).unwrap_or_default()).collect()
}

/// The verified settings that the operator has chosen to restore.
#[derive(Default)]
pub(crate) struct Settings {
    users: Vec<u8>,
    /// `None` unless the options were selected.
    options: Option<BTreeMap<String, String>>,
}

impl Settings {
    pub(crate) fn load_users(&mut self, file: &StoredFile) -> ToolResult<()> {
        file.copy_to(&mut self.users)
    }

    pub(crate) fn load_users_of(&mut self, source: &Endpoint) -> ToolResult<()> {
        self.users = fetch_users(&mut source.connect()?)?;
        Ok(())
    }

    pub(crate) fn load_options(&mut self, file: &StoredFile) -> ToolResult<()> {
        let mut json = Vec::new();
        file.copy_to(&mut json)?;
        self.options = serde_json::from_slice(&json).map_err(|error| format!("{file}: {error}"))?;
        Ok(())
    }

    /// Returns a command for each role and then each user, given those of the target. The tool's own roles
    /// and user are last, because it may lose permissions. An entry that is equal there and on all
    /// `other_nodes` is skipped, because a cluster-wide command would take it away from the files.
    fn user_commands<'a>(
        &'a self,
        existing: &'a [u8],
        other_nodes: &'a [Vec<u8>],
        passwords: Passwords,
        access: &Access,
    ) -> ToolResult<Vec<Vec<&'a [u8]>>> {
        let own_name = if let [name, _] = &access.login[..] { name.as_bytes() } else { b"default" };
        let by_name = |lines: &'a [u8]| BTreeMap::from_iter(parse_users(lines).map(|user| (user.name, user)));
        let (existing, other_nodes) =
            (by_name(existing), Vec::from_iter(other_nodes.iter().map(|it| by_name(it))));
        let own_roles = existing.get(own_name).and_then(|user| user.rules.last()?.strip_prefix(b"role="));
        let own_roles = Vec::from_iter(own_roles.unwrap_or_default().split(|byte| *byte == b','));
        let (mut commands, mut own_commands) = (Vec::new(), Vec::new());
        for mut user in parse_users(&self.users) {
            let current = existing.get(user.name).map(|user| &user.passwords);
            match (current.filter(|current| **current != user.passwords), passwords) {
                (None, _) | (_, Passwords::Restore) => {}
                (Some(current), Passwords::Keep) => user.passwords.clone_from(current),
                (Some(_), Passwords::Refuse) => {
                    return Err(format!(
                        "The user '{}' has another password on the target than in the source. Add \
                         --passwords keep to keep the target's passwords, or --passwords restore to \
                         replace them. A cluster refuses to replace a password from its environment",
                        user.name.escape_ascii()
                    ));
                }
            }
            if other_nodes.iter().chain([&existing]).all(|users| users.get(user.name) == Some(&user)) {
                continue;
            }
            let (head, is_own) = match role_name(user.name) {
                Some(name) => {
                    ([&[&b"ACL"[..], b"SETROLE", name][..], &RESET_ROLE].concat(), own_roles.contains(&name))
                }
                None => (vec![&b"ACL"[..], b"SETUSER", user.name, b"reset"], user.name == own_name),
            };
            let command: Vec<_> = head.into_iter().chain(user.passwords).chain(user.rules).collect();
            if is_own { own_commands.push(command) } else { commands.push(command) }
        }
        Ok([commands, own_commands].concat())
    }

    /// Returns the users of the target, if they are needed.
    fn existing_users(&self, node: &mut Connection) -> ToolResult<Vec<u8>> {
        if self.users.is_empty() { Ok(Vec::new()) } else { fetch_users(node) }
    }

    /// Fails if [`Settings::apply`] would refuse a password.
    pub(crate) fn check(&self, target: &Endpoint, passwords: Passwords) -> ToolResult<()> {
        Owners::connect(target)?.nodes.iter_mut().try_for_each(|node| {
            self.user_commands(&self.existing_users(node)?, &[], passwords, &target.access).map(drop)
        })
    }

    pub(crate) fn apply(&self, target: &Endpoint, passwords: Passwords, loss: Loss) -> ToolResult<()> {
        let Owners { nodes, sharing } = Owners::connect(target)?;
        let mut options = self.options.clone().unwrap_or_default();
        let is_local = |name: &String| {
            sharing == Sharing::Topology
                && lookup(name.as_bytes()).is_some_and(|option| !option.is_cluster_wide())
        };
        let local = Vec::from_iter(options.extract_if(.., |name, _| is_local(name)));
        let pairs = options.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let config_set: Vec<&[u8]> = [&b"CONFIG"[..], b"SET"].into_iter().chain(pairs).collect();
        for mut node in nodes {
            let existing = self.existing_users(&mut node)?;
            let is_shared = sharing != Sharing::None && !self.users.is_empty();
            let others =
                if is_shared { fetch_users_of_all_nodes(&mut node, &target.access) } else { Vec::new() };
            let users = self.user_commands(&existing, &others, passwords, &target.access)?;
            for command in (!options.is_empty()).then_some(&config_set).into_iter().chain(&users) {
                node.call(command)
                    .map_err(|error| format!("{error}. The settings are only partly restored"))?;
            }
        }
        let advice = match sharing {
            Sharing::None => {
                " Save them on each server with CONFIG REWRITE, and with ACL SAVE if it has an aclfile."
            }
            Sharing::Leader | Sharing::Topology => "",
        };
        let (roles, users): (Vec<_>, Vec<_>) =
            parse_users(&self.users).partition(|it| role_name(it.name).is_some());
        report(&format!(
            "Restored {}{} and {}.{advice}",
            crate::count(users.len() as u64, "ACL user"),
            if roles.is_empty() {
                String::new()
            } else {
                format!(", {}", crate::count(roles.len() as u64, "role"))
            },
            crate::count(options.len() as u64, "option")
        ));
        if self.options.is_some() {
            let names = Vec::from_iter(options.into_keys());
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            report(&format!(
                "Copied options: {names}. A backup has only those that were set cluster-wide, so copy the \
                 options in the source's configuration files yourself."
            ));
        }
        local.iter().try_for_each(|(name, value)| {
            loss.omit(&format!("Shards do not share {name}. Set it to {value} in each node's configuration"))
        })
    }
}

/// How the settings of one server reach the others, and survive a restart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sharing {
    None,
    /// HA mode.
    Leader,
    /// A sharded cluster with `cluster-wide-settings`.
    Topology,
}

/// The servers to which the settings must be sent.
struct Owners {
    nodes: Vec<Connection>,
    sharing: Sharing,
}

impl Owners {
    fn connect(Endpoint { address: target, access }: &Endpoint) -> ToolResult<Owners> {
        let mut seed = Connection::open(target, access)?;
        let (layout, info) = (Layout::fetch(&mut seed)?, Info::fetch(&mut seed)?);
        if info.number("cluster_wide_settings") == 1 {
            return Ok(Owners { nodes: vec![seed], sharing: Sharing::Topology });
        }
        let is_ha_mode = is_ha_mode(&mut seed, &info)?;
        let replicas = layout.nodes.iter().filter(|node| node.id != node.primary_id && !is_ha_mode);
        let addresses =
            layout.primaries.iter().map(|primary| &primary.address).chain(replicas.map(|node| &node.address));
        let nodes = addresses.map(|address| Connection::open(address, access)).collect::<ToolResult<_>>()?;
        Ok(Owners { nodes, sharing: if is_ha_mode { Sharing::Leader } else { Sharing::None } })
    }
}
