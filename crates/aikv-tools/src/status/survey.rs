//! Reads INFO and CLUSTER RAFT from one server, and then INFO from each node of its cluster.

use super::LONG_TIMEOUT;
use super::groups::{self, Group, Member};
use crate::ToolResult;
use crate::command_line::Endpoint;
use crate::connection::{Access, Address, Connection, GreetingError, Value, is_refusal};
use crate::layout::Info;
use std::collections::BTreeMap;
use std::thread::{Builder, ScopedJoinHandle};
use std::time::Duration;

const INFO: &[&[u8]] = &[b"INFO", b"default", b"raft", b"health"];
const NO_LEADER: &str = "If that is a service port, the cluster may have no leader: try a node port";

pub(super) enum SurveyError {
    Temporary(String),
    /// Waiting is pointless, as after a wrong password.
    Permanent(String),
}

impl SurveyError {
    pub(super) fn into_reason(self) -> String {
        let (SurveyError::Temporary(reason) | SurveyError::Permanent(reason)) = self;
        reason
    }

    fn lost(reason: String) -> SurveyError {
        SurveyError::Temporary(format!("{reason}. {NO_LEADER}"))
    }
}

pub(super) struct Survey {
    /// The server on the command line.
    pub address: String,
    /// That server's INFO. On a service port, the leader replies.
    pub info: Info,
    /// Empty for a standalone server.
    pub groups: Vec<Group>,
    /// The INFO of each data member, by node ID.
    pub replies: BTreeMap<String, ToolResult<Info>>,
}

impl Survey {
    /// Fails only if the named server does not reply. The other nodes are queried in parallel.
    pub(super) fn take(
        Endpoint { address, access }: &Endpoint,
        timeout: Duration,
    ) -> Result<Survey, SurveyError> {
        let mut server =
            Connection::connect(address, access, LONG_TIMEOUT).map_err(SurveyError::Temporary)?;
        let info = Info::from(match server.greet(access) {
            Ok(()) => call(&mut server, INFO)?,
            // A server that is loading replies to INFO, and the ACL may deny PING.
            Err(GreetingError::NotReady(reason)) => {
                call(&mut server, INFO).map_err(|_| SurveyError::Temporary(reason))?
            }
            Err(GreetingError::Denied(reason)) => return Err(SurveyError::Permanent(reason)),
            Err(GreetingError::Lost(reason)) => return Err(SurveyError::lost(reason)),
        });
        if info.field("health_status").is_empty() {
            return Err(SurveyError::Permanent(format!(
                "{address} has no INFO health. Name a client port of AiKv"
            )));
        }
        let (own_id, mut groups) = (info.field("raft_node_id"), Vec::new());
        if !own_id.is_empty() {
            let view = call(&mut server, &[b"CLUSTER", b"RAFT"])?;
            groups = groups::parse_reply_of(&server, &view);
            if groups.is_empty() {
                let reason = info.field("health_reason");
                return Err(SurveyError::Temporary(format!("{address} is starting: {reason}")));
            }
        }
        let ask = |member: &Member| {
            let reply =
                if member.node_id == own_id { Ok(info.clone()) } else { ask_node(member, access, timeout) };
            (member.node_id.clone(), reply)
        };
        let replies = std::thread::scope(|scope| {
            let members = groups.iter().flat_map(Group::data_members);
            let start = |member| Builder::new().spawn_scoped(scope, move || ask(member)).map_err(|_| member);
            let threads: Vec<_> = members.map(start).collect();
            // A member whose thread could not start is asked from this one.
            let finish = |thread: Result<ScopedJoinHandle<'_, _>, _>| {
                thread.map_or_else(ask, |thread| thread.join().expect("a panic ends the process"))
            };
            threads.into_iter().map(finish).collect()
        });
        Ok(Survey { address: address.to_string(), info, groups, replies })
    }

    /// Returns true if a node has replied at the address that the cluster lists for it. From outside a
    /// container network none does, and the named server is reached at another address.
    pub(super) fn can_reach_listed_addresses(&self) -> bool {
        let was_dialed = |member: &&Member| {
            member.node_id != self.info.field("raft_node_id") || member.address == self.address
        };
        let members = self.groups.iter().flat_map(Group::data_members);
        members.filter(was_dialed).any(|member| self.info_of(member).is_some())
    }

    /// Returns the INFO of a leader, or else that of the named server.
    pub(super) fn leader_info(&self) -> &Info {
        let mut infos = self.replies.values().flatten();
        infos.find(|info| info.field("raft_role") == "leader").unwrap_or(&self.info)
    }

    /// Returns `None` if the member's node has not replied.
    pub(super) fn info_of(&self, member: &Member) -> Option<&Info> {
        self.replies.get(&member.node_id)?.as_ref().ok()
    }
}

fn call(server: &mut Connection, args: &[&[u8]]) -> Result<String, SurveyError> {
    match server.try_call(args).map_err(SurveyError::lost)? {
        Value::Error(error) if is_refusal(&error) => Err(SurveyError::Permanent(format!(
            "{}: {error}. This command needs +info +cluster|raft",
            server.address()
        ))),
        Value::Error(error) => Err(SurveyError::Temporary(format!("{}: {error}", server.address()))),
        reply => Ok(reply.into_text()),
    }
}

fn ask_node(member: &Member, access: &Access, timeout: Duration) -> ToolResult<Info> {
    let address = Address::parse(&member.address).ok_or("The node has no address")?;
    let mut node = Connection::connect(&address, access, timeout)?;
    if let Err(GreetingError::Denied(reason) | GreetingError::Lost(reason)) = node.greet(access) {
        return Err(reason);
    }
    let info = Info::from(node.call(INFO)?.into_text());
    if info.field("raft_node_id") != member.node_id {
        return Err(format!("Another server answers at {address}"));
    }
    Ok(info)
}
