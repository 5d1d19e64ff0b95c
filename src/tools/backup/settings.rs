//! Saves and restores the ACL users and the cluster-wide options, which are not in an RDB file.

use super::catalog::StoredFile;
use crate::tools::connection::{Access, Address, Connection};
use crate::tools::layout::{Info, Layout};
use crate::tools::{ToolResult, report};
use std::collections::BTreeMap;

/// Returns the users in the format of an `aclfile`.
pub(super) fn fetch_users(server: &mut Connection) -> ToolResult<Vec<u8>> {
    let lines = server.call(&[b"ACL", b"LIST"])?.into_strings();
    Ok(lines.into_iter().flat_map(|line| line.into_iter().chain(*b"\n")).collect())
}

/// Returns the options as a JSON object.
pub(super) fn fetch_options(server: &mut Connection, info: &Info) -> ToolResult<Vec<u8>> {
    let mut options = BTreeMap::new();
    for name in info.field("replicated_options").split_terminator(',') {
        let value = server.call(&[b"CONFIG", b"GET", name.as_bytes()])?.into_strings().pop();
        options.extend(value.map(|value| (name, String::from_utf8_lossy(&value).into_owned())));
    }
    Ok(serde_json::to_vec_pretty(&options).expect("strings are serializable"))
}

/// The verified settings that the operator has chosen to restore.
#[derive(Default)]
pub(in crate::tools) struct Settings {
    users: Vec<u8>,
    options: BTreeMap<String, String>,
}

impl Settings {
    pub(in crate::tools) fn load_users(&mut self, file: &StoredFile) -> ToolResult<()> {
        file.copy_to(&mut self.users)
    }

    pub(in crate::tools) fn load_options(&mut self, file: &StoredFile) -> ToolResult<()> {
        let mut json = Vec::new();
        file.copy_to(&mut json)?;
        self.options = serde_json::from_slice(&json).map_err(|error| format!("{file}: {error}"))?;
        Ok(())
    }

    /// Returns an `ACL SETUSER` for each user. The tool's own user is last, because it may lose permissions.
    fn user_commands(&self, access: &Access) -> Vec<Vec<&[u8]>> {
        let own_name = if let [name, _] = &access.login[..] { name.as_bytes() } else { b"default" };
        let mut commands = Vec::new();
        for line in self.users.split(|byte| *byte == b'\n') {
            let mut words = line.split(|byte| *byte == b' ').skip(1);
            let Some(name) = words.next() else { continue };
            let command = [b"ACL", &b"SETUSER"[..], name, b"reset"].into_iter().chain(words).collect();
            commands.insert(if name == own_name { commands.len() } else { 0 }, command);
        }
        commands
    }

    pub(in crate::tools) fn apply(&self, target: &Address, access: &Access) -> ToolResult<()> {
        let users = self.user_commands(access);
        let pairs = self.options.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let config_set: Vec<&[u8]> = [&b"CONFIG"[..], b"SET"].into_iter().chain(pairs).collect();
        for mut node in connect_to_owners(target, access)? {
            for command in (!self.options.is_empty()).then_some(&config_set).into_iter().chain(&users) {
                node.call(command)
                    .map_err(|error| format!("{error}. The settings are only partly restored"))?;
            }
        }
        report(&format!(
            "Restored {} ACL users and {} options. Except in single mode, save them on each server with \
             CONFIG REWRITE, and with ACL SAVE if it has an aclfile.",
            users.len(),
            self.options.len()
        ));
        Ok(())
    }
}

/// Connects to each server that has its own settings. In single mode, the leader replicates them.
fn connect_to_owners(target: &Address, access: &Access) -> ToolResult<Vec<Connection>> {
    let mut seed = Connection::open(target, access)?;
    let layout = Layout::fetch(&mut seed)?;
    let is_single_mode = !Info::fetch(&mut seed)?.field("service_state").is_empty();
    let replicas = layout.nodes.iter().filter(|node| node.id != node.primary_id && !is_single_mode);
    let addresses =
        layout.primaries.iter().map(|primary| &primary.address).chain(replicas.map(|node| &node.address));
    addresses.map(|address| Connection::open(address, access)).collect()
}
