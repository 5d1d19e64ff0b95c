//! Parses the reply of CLUSTER RAFT, which is one node's view of all Raft groups.

use crate::connection::{Address, AddressKind, Connection};

pub(crate) struct Group {
    /// The ID of the shard, or `metadata`.
    pub name: String,
    pub slots: u64,
    pub failures_tolerated: u64,
    /// Completes the sentence "The group is waiting for". `None` if the group serves.
    pub waiting_for: Option<String>,
    pub members: Vec<Member>,
}

pub(crate) struct Member {
    pub node_id: String,
    pub address: String,
    pub is_witness: bool,
    pub is_voter: bool,
    /// `online`, or what is wrong.
    pub state: String,
    /// `None` if the member is unreachable.
    pub role: Option<String>,
    pub commit_index: u64,
    pub lag_entries: Option<u64>,
    pub priority: Option<u64>,
}

impl Group {
    pub(crate) fn is_shard(&self) -> bool {
        self.name != "metadata"
    }

    /// Returns the members that hold a dataset. Each node is one of those in exactly one group.
    pub(crate) fn data_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| self.is_shard() && !member.is_witness)
    }

    /// Returns true if clients need `member` for some slots.
    pub(super) fn is_primary(&self, member: &Member) -> bool {
        self.slots > 0 && member.role.as_deref() == Some("leader")
    }

    /// Returns true if the group is meant to survive a restart, but would not.
    pub(super) fn lacks_spare_node(&self) -> bool {
        self.slots > 0 && self.data_members().count() > 1 && self.failures_tolerated == 0
    }

    /// Returns `None` while the group does not serve, because its members may then know only an old index.
    pub(super) fn commit_index(&self) -> Option<u64> {
        self.members.iter().map(|member| member.commit_index).max().filter(|_| self.waiting_for.is_none())
    }
}

/// Parses the reply of `server`, with the kind of address by which that server was reached.
pub(crate) fn parse_reply_of(server: &Connection, reply: &str) -> Vec<Group> {
    let listed = |kind| {
        let members = parse(reply, kind).into_iter().flat_map(|group| group.members);
        members.filter_map(|member| Address::parse(&member.address)).collect()
    };
    parse(reply, server.address_kind(listed))
}

/// Skips the lines about versions and risks.
pub(super) fn parse(reply: &str, kind: AddressKind) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for line in reply.lines().take_while(|line| line.starts_with("group=") || line.starts_with(' ')) {
        match (groups.last_mut(), line.strip_prefix("  waiting for ")) {
            (Some(group), Some(cause)) => group.waiting_for = Some(cause.to_owned()),
            (Some(group), None) if line.starts_with(' ') => group.members.extend(parse_member(line, kind)),
            _ => groups.push(Group {
                name: field(line, "group").unwrap_or_default().to_owned(),
                slots: number(line, "slots").unwrap_or(0),
                failures_tolerated: number(line, "failures_tolerated").unwrap_or(0),
                waiting_for: (field(line, "leader") == Some("-")).then(|| "a leader".to_owned()),
                members: Vec::new(),
            }),
        }
    }
    groups
}

/// Returns the address and the role of each node, with the leaders of the shards last.
pub(crate) fn list_leaders_last(server: &Connection, reply: &str) -> Vec<String> {
    let groups = parse_reply_of(server, reply);
    let mut members: Vec<_> = groups.iter().flat_map(Group::data_members).collect();
    members.sort_by_key(|member| member.role.as_deref() == Some("leader"));
    let describe =
        |member: &Member| format!("{} ({})", member.address, member.role.as_ref().unwrap_or(&member.state));
    members.into_iter().map(describe).collect()
}

fn parse_member(line: &str, address_kind: AddressKind) -> Option<Member> {
    let [node_id, name, kind, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let address = match address_kind {
        AddressKind::Internal => field(line, "address"),
        AddressKind::Client => field(line, "client_address"),
    };
    Some(Member {
        node_id: node_id.to_owned(),
        address: address.unwrap_or(name).to_owned(),
        is_witness: matches!(kind, "witness" | "joining-witness"),
        is_voter: matches!(kind, "voter" | "witness"),
        state: state.to_owned(),
        role: field(line, "role").filter(|role| *role != "-").map(str::to_owned),
        commit_index: number(line, "commit_index").unwrap_or(0),
        lag_entries: number(line, "lag"),
        priority: number(line, "priority"),
    })
}

fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

fn number(line: &str, name: &str) -> Option<u64> {
    field(line, name)?.parse().ok()
}
