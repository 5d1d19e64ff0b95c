//! Turns a survey into a verdict, without any I/O. The serialized [`Status`] is the output of `--json`.

use super::groups::{Group, Member};
use super::survey::Survey;
use crate::count;
use crate::layout::Info;
use aikv_sys::util::hash_slot::SLOTS;
use aikv_sys::util::text::host_and_port;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

const NO_SPARE_NODE: &str = "tolerates no failure; it needs three running voters that reach each other, and \
                             a follower without cluster-replica-no-failover";
/// This warning is a problem. The old connections still work, but the next failover needs new ones.
const BROKEN_LINK: &str = "broken_link";
/// These warnings are problems too, but hold up no restart, because the link to another region may be down.
const LINK_WARNINGS: [&str; 3] = ["standby_behind", "standby_stopped", "replica_missing"];
/// The state of a standby whose leader has not replied.
pub(super) const UNKNOWN: &str = "unknown";
/// In a large cluster, every node repeats the same warning. Only `--json` then names them all.
const MAX_NAMED_SUBJECTS: usize = 5;
const MAX_NAMED_OVERRIDES: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Ok,
    Degraded,
    /// The server is not ready, or some slots are not served.
    Failing,
}

#[derive(Serialize)]
pub(super) struct Status {
    pub verdict: Verdict,
    pub version: String,
    /// The minimum of the groups that are needed to serve. `None` for a standalone server.
    pub failures_tolerated: Option<u64>,
    pub nodes: Vec<Node>,
    /// `None` unless a node of each shard has replied.
    pub data: Option<Data>,
    /// `None` unless the cluster is a standby.
    pub standby: Option<Standby>,
    /// `None` if no cluster-wide command overrides the files.
    pub overrides: Option<Overrides>,
    /// Empty if and only if the verdict is `Ok`.
    pub problems: Vec<Finding>,
    pub warnings: Vec<Finding>,
    /// The only problem is that a member has not reached the commit index.
    #[serde(skip)]
    pub is_only_behind: bool,
}

#[derive(Default, Serialize)]
pub(super) struct Node {
    pub address: String,
    pub id: Option<String>,
    pub shard: Option<String>,
    /// The number of slots that the shard owns.
    pub slots: Option<u64>,
    pub role: Option<String>,
    pub state: String,
    pub lag_entries: Option<u64>,
    /// The `replica-priority` of a cluster node.
    pub priority: Option<u64>,
    /// `None` if the node has not replied, so that the other fields are only the cluster's view.
    pub stats: Option<NodeStats>,
    /// Why the node has not replied.
    pub error: Option<String>,
}

/// The values that a node reports about itself in INFO.
#[derive(Serialize)]
pub(super) struct NodeStats {
    pub version: String,
    pub process_id: u64,
    pub is_ready: bool,
    pub uptime_seconds: u64,
    pub keys: u64,
    pub used_memory_bytes: u64,
    /// 0 means no limit.
    pub maxmemory_bytes: u64,
    pub disk_free_bytes: Option<u64>,
    /// The mean time that recent replies were held for the disk or the quorum. 0 if none was.
    pub durability_wait_us: u64,
    /// The options that avoid that wait. Empty unless the wait is most of the latency.
    pub durability_wait_options: Vec<String>,
}

impl NodeStats {
    fn new(info: &Info) -> NodeStats {
        let options = info.field("durability_wait_options").split_terminator(',');
        NodeStats {
            version: info.field("aikv_version").to_owned(),
            process_id: info.number("process_id"),
            is_ready: info.number("health_ready") == 1,
            uptime_seconds: info.number("uptime_in_seconds"),
            keys: info.key_counts().keys,
            used_memory_bytes: info.number("used_memory"),
            maxmemory_bytes: info.number("maxmemory"),
            disk_free_bytes: info.field("data_dir_free_bytes").parse().ok(),
            durability_wait_us: info.number("durability_wait_usec"),
            durability_wait_options: Vec::from_iter(options.map(str::to_owned)),
        }
    }
}

/// The times are those of the worst shard, and `None` if a shard has none.
#[derive(Serialize)]
pub(super) struct Data {
    pub keys: u64,
    pub last_backup_age_seconds: Option<u64>,
    /// A Unix time in seconds.
    pub oldest_recoverable_time: Option<u64>,
    pub recent_flush: Option<Flush>,
}

/// The largest flush of the last hour.
#[derive(Serialize)]
pub(super) struct Flush {
    /// A Unix time in seconds.
    pub time: u64,
    /// `None` for all databases.
    pub db: Option<u64>,
    /// The sum of the shards, each of which runs its own flush.
    pub keys: u64,
}

impl Data {
    fn new(shards: &[&Info]) -> Data {
        let largest = |name: &str, min: u64| {
            let value = |info: &&Info| info.field(name).parse().ok().filter(|value| *value >= min);
            shards.iter().map(value).collect::<Option<Vec<u64>>>()?.into_iter().max()
        };
        let flushed_keys = |info: &&Info| info.number("recent_flush_keys");
        let flushed = shards.iter().copied().max_by_key(flushed_keys).filter(|info| flushed_keys(info) > 0);
        Data {
            recent_flush: flushed.map(|info| Flush {
                time: info.number("recent_flush_time"),
                db: info.field("recent_flush_db").parse().ok(),
                keys: shards.iter().map(flushed_keys).sum(),
            }),
            keys: shards.iter().map(|info| info.key_counts().keys).sum(),
            last_backup_age_seconds: largest("last_backup_age_seconds", 0),
            oldest_recoverable_time: largest("oldest_recoverable_time", 1),
        }
    }
}

/// The link of a standby cluster, as its leader reports it.
#[derive(Serialize)]
pub(super) struct Standby {
    pub source: String,
    pub state: String,
    /// `None` without a complete copy, and if its age is unknown.
    pub copy_age_ms: Option<u64>,
    /// The copy is complete, but the source reports neither times nor offsets.
    pub is_age_unknown: bool,
}

impl Standby {
    fn new(info: &Info) -> Option<Standby> {
        info.is_standby().then(|| Standby {
            source: info.field("standby_source").to_owned(),
            state: Some(info.field("standby_state"))
                .filter(|it| !it.is_empty())
                .unwrap_or(UNKNOWN)
                .to_owned(),
            copy_age_ms: info.field("standby_copy_age_ms").parse().ok(),
            is_age_unknown: info.field("standby_copy_age_ms") == "unknown",
        })
    }
}

/// The users and options that cluster-wide commands have taken from the files.
#[derive(Serialize)]
pub(super) struct Overrides {
    pub users: u64,
    pub options: u64,
    /// The first few, with the users before the options.
    pub names: Vec<String>,
}

impl Overrides {
    fn new(info: &Info) -> Option<Overrides> {
        let [users, options] =
            ["replicated_users", "replicated_options"].map(|name| info.field(name).split_terminator(','));
        let overrides = Overrides {
            users: info.number("replicated_user_count"),
            options: options.clone().count() as u64,
            names: users.chain(options).take(MAX_NAMED_OVERRIDES).map(str::to_owned).collect(),
        };
        (overrides.users + overrides.options > 0).then_some(overrides)
    }
}

/// A problem or a warning, with all nodes or groups that have it.
#[derive(Serialize)]
pub(super) struct Finding {
    subjects: Vec<String>,
    /// The stable name of a warning.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (named, others) = self.subjects.split_at(self.subjects.len().min(MAX_NAMED_SUBJECTS));
        match others.len() {
            0 => write!(f, "{}: {}", named.join(", "), self.text),
            more => write!(f, "{} and {more} more: {}", named.join(", "), self.text),
        }
    }
}

fn add_finding(findings: &mut Vec<Finding>, subject: &str, name: Option<&str>, text: &str) {
    let subject = subject.to_owned();
    match findings.iter_mut().find(|finding| finding.text == text) {
        Some(same) if same.subjects.contains(&subject) => {}
        Some(same) => same.subjects.push(subject),
        None => findings.push(Finding {
            subjects: vec![subject],
            name: name.map(str::to_owned),
            text: text.to_owned(),
        }),
    }
}

impl Status {
    fn add_problem(&mut self, subject: &str, text: &str) {
        add_finding(&mut self.problems, subject, None, text);
    }

    /// Returns false if a standby's link needs an operator, or if a serving cluster has no such link.
    pub(super) fn can_start_streaming(&self) -> bool {
        match &self.standby {
            Some(standby) => !["needs_copy", "halted"].contains(&&*standby.state),
            None => self.verdict == Verdict::Failing,
        }
    }

    fn judge_standby(&mut self, address: &str, goal: Goal) {
        let is_problem = |warning: &mut Finding| {
            goal != Goal::Restart && warning.name.as_deref().is_some_and(|name| LINK_WARNINGS.contains(&name))
        };
        self.problems.extend(self.warnings.extract_if(.., is_problem));
        match self.standby.as_ref().map(|standby| standby.state.as_str()) {
            _ if goal != Goal::Streaming => {}
            Some("streaming") => {}
            Some(state) => self.add_problem(address, &format!("the standby's state is {state}")),
            None => self.add_problem(address, "not a standby; run REPLICAOF on the service port"),
        }
    }

    fn add_health(&mut self, address: &str, info: &Info) {
        if info.field("health_status") != "ok" {
            self.add_problem(address, info.field("health_reason"));
        }
        for index in 0..info.number("health_warnings") {
            let Some((name, text)) = info.field(&format!("health_warning{index}")).split_once(' ') else {
                break;
            };
            let findings = if name == BROKEN_LINK { &mut self.problems } else { &mut self.warnings };
            add_finding(findings, address, Some(name), text);
        }
    }

    fn add_standalone(&mut self, Survey { address, info, .. }: &Survey) {
        let role = match info.field("master_host") {
            "" => "primary".to_owned(),
            host => format!("replica of {}", host_and_port(host, info.field("master_port"))),
        };
        self.add_health(address, info);
        self.data = Some(Data::new(&[info]));
        self.nodes.push(Node {
            address: address.clone(),
            role: Some(role),
            state: "online".to_owned(),
            stats: Some(NodeStats::new(info)),
            ..Node::default()
        });
    }

    fn add_node(&mut self, survey: &Survey, group: &Group, member: &Member) {
        let info = survey.info_of(member);
        if let Some(info) = info {
            self.add_health(&member.address, info);
        }
        self.nodes.push(Node {
            address: member.address.clone(),
            id: Some(member.node_id.clone()),
            shard: Some(group.name.clone()),
            slots: Some(group.slots),
            role: member.role.clone(),
            state: member.state.clone(),
            lag_entries: member.lag_entries,
            priority: member.priority,
            stats: info.map(NodeStats::new),
            error: survey.replies[&member.node_id].as_ref().err().cloned(),
        });
    }
}

/// The question that a run answers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// The cluster's view counts as proof that a member is well, although that view lags a failure.
    Health,
    /// `--wait`: each member must reply directly, and one may fail.
    Restart,
    /// `--wait-standby`: like `Health`, and the cluster follows a source.
    Streaming,
}

/// Assesses the surveys of one run.
pub(super) struct Judge {
    goal: Goal,
    /// The commit index that was first seen, by group. Under load, no member ever has the current one.
    first_indexes: BTreeMap<String, u64>,
}

impl Judge {
    pub(super) fn new(goal: Goal) -> Judge {
        Judge { goal, first_indexes: BTreeMap::new() }
    }

    pub(super) fn assess(&mut self, survey: &Survey) -> Status {
        let needed = survey.groups.iter().filter(|group| group.slots > 0 || !group.is_shard());
        let mut status = Status {
            verdict: Verdict::Ok,
            version: survey.info.field("aikv_version").to_owned(),
            failures_tolerated: needed.map(|group| group.failures_tolerated).min(),
            nodes: Vec::new(),
            data: None,
            standby: Standby::new(survey.leader_info()),
            overrides: Overrides::new(&survey.info),
            problems: Vec::new(),
            warnings: Vec::new(),
            is_only_behind: false,
        };
        if survey.groups.is_empty() {
            status.add_standalone(survey);
        } else {
            self.add_cluster(&mut status, survey);
        }
        status.judge_standby(&survey.address, self.goal);
        if !status.problems.is_empty() {
            status.verdict = if is_serving(survey) { Verdict::Degraded } else { Verdict::Failing };
        }
        status
    }

    fn add_cluster(&mut self, status: &mut Status, survey: &Survey) {
        // A forgotten node may be in none of its own groups.
        if !survey.replies.contains_key(survey.info.field("raft_node_id")) {
            status.add_health(&survey.address, &survey.info);
        }
        for group in &survey.groups {
            for member in &group.members {
                if let Some(problem) = self.member_problem(survey, group, member) {
                    status.add_problem(&member.address, &problem);
                }
            }
            if let Some(cause) = &group.waiting_for {
                status.add_problem(&format!("group {}", group.name), &format!("waiting for {cause}"));
            }
            for member in group.data_members() {
                status.add_node(survey, group, member);
            }
        }
        let has_other_problems = !status.problems.is_empty();
        for group in &survey.groups {
            self.check_progress(status, survey, group);
        }
        status.is_only_behind = !has_other_problems && !status.problems.is_empty();
        // Any other problem names the cause more precisely.
        if self.goal == Goal::Restart && status.problems.is_empty() {
            for group in survey.groups.iter().filter(|group| group.lacks_spare_node()) {
                status.add_problem(&format!("group {}", group.name), NO_SPARE_NODE);
            }
        }
        let best_info = |group: &Group| {
            let infos = group.data_members().filter_map(|member| survey.info_of(member));
            infos.max_by_key(|info| info.field("raft_role") == "leader")
        };
        let shards: Option<Vec<_>> =
            survey.groups.iter().filter(|group| group.slots > 0).map(best_info).collect();
        status.data = shards.map(|shards| Data::new(&shards));
    }

    fn member_problem(&self, survey: &Survey, group: &Group, member: &Member) -> Option<String> {
        match survey.replies.get(&member.node_id) {
            _ if member.state != "online" => Some(member.state.clone()),
            Some(Err(_)) if self.goal == Goal::Restart => Some("no direct answer".to_owned()),
            Some(Err(_)) if group.is_primary(member) && survey.can_reach_listed_addresses() => {
                Some("this primary does not reply, although other nodes do".to_owned())
            }
            Some(Ok(info)) if info.number("raft_recovering") == 1 => Some("recovering".to_owned()),
            // The metadata group has permanent learners.
            _ if group.is_shard() && !member.is_voter => Some("still joining a shard".to_owned()),
            _ => None,
        }
    }

    fn check_progress(&mut self, status: &mut Status, survey: &Survey, group: &Group) {
        let Some(current) = group.commit_index() else { return };
        // The index can fall if a node joins a cluster, and so gets another metadata group.
        let needed = current.min(*self.first_indexes.entry(group.name.clone()).or_insert(current));
        for member in group.members.iter().filter(|member| member.state == "online") {
            let info = survey.info_of(member).filter(|info| info.field("raft_shard") == group.name);
            let reached = info.map_or(member.commit_index, |info| info.number("raft_applied_index"));
            if reached < needed {
                status.add_problem(
                    &member.address,
                    &format!("{} behind", count(needed - reached, "log entry")),
                );
            }
        }
    }
}

fn is_serving(survey: &Survey) -> bool {
    if survey.groups.is_empty() {
        return survey.info.number("health_ready") == 1;
    }
    let serving = survey.groups.iter().filter(|group| group.waiting_for.is_none());
    serving.map(|group| group.slots).sum::<u64>() == u64::from(SLOTS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::AddressKind;
    use crate::status::groups;
    use crate::status::render::render;

    /// The cluster sees both nodes online at `commit_index`. `applied_index` is from the follower's INFO.
    fn survey(commit_index: u64, applied_index: Option<u64>) -> Survey {
        let info = |index| Info::from(format!("health_status:ok\nraft_shard:1\nraft_applied_index:{index}"));
        let view = format!(
            "group=1 slots=16384 leader=a:1 failures_tolerated=1\n  \
             a a:1 voter online commit_index={commit_index}\n  \
             b b:1 voter online commit_index={commit_index}\ncluster_version=1\n  a:1 node_version=1"
        );
        let follower = applied_index.map(info).ok_or_else(String::new);
        Survey {
            address: "a:1".to_owned(),
            info: info(commit_index),
            groups: groups::parse(&view, AddressKind::Internal),
            replies: [("a".to_owned(), Ok(info(commit_index))), ("b".to_owned(), follower)].into(),
        }
    }

    #[test]
    fn gate_does_not_trust_the_view_of_a_silent_member() {
        let verdict = |goal| Judge::new(goal).assess(&survey(10, None)).verdict;
        assert_eq!([Goal::Health, Goal::Restart].map(verdict), [Verdict::Ok, Verdict::Degraded]);
    }

    #[test]
    fn silent_primary_is_a_problem_only_if_another_listed_address_answers() {
        let verdict = |address: &str, slots| {
            let mut survey = survey(10, None);
            survey.info = Info::from("health_status:ok\nraft_node_id:a".to_owned());
            survey.address = address.to_owned();
            survey.groups[0].slots = slots;
            survey.groups[0].members[1].role = Some("leader".to_owned());
            Judge::new(Goal::Health).assess(&survey).verdict
        };
        assert_eq!(verdict("a:1", 16384), Verdict::Degraded);
        assert_eq!([verdict("published:1", 16384), verdict("a:1", 0)], [Verdict::Ok; 2]);
    }

    #[test]
    fn broken_link_is_a_problem_unlike_other_warnings() {
        let mut survey = survey(10, Some(10));
        let info = "health_status:ok\nhealth_warnings:2\nhealth_warning0:relay_failing earlier\n\
                    health_warning1:broken_link cannot connect";
        survey.replies.insert("b".to_owned(), Ok(Info::from(info.to_owned())));
        let status = Judge::new(Goal::Health).assess(&survey);
        assert_eq!((status.verdict, status.warnings.len()), (Verdict::Degraded, 1));
        assert_eq!(status.problems[0].to_string(), "b:1: cannot connect");
    }

    #[test]
    fn lost_link_to_another_region_is_a_problem_but_holds_up_no_restart() {
        for name in LINK_WARNINGS {
            let mut survey = survey(10, Some(10));
            let info = format!("health_status:ok\nhealth_warnings:1\nhealth_warning0:{name} lost");
            survey.replies.insert("b".to_owned(), Ok(Info::from(info)));
            let [health, restart] = [Goal::Health, Goal::Restart].map(|it| Judge::new(it).assess(&survey));
            assert_eq!((health.verdict, health.warnings.len()), (Verdict::Degraded, 0));
            assert_eq!((restart.verdict, restart.warnings.len()), (Verdict::Ok, 1));
        }
    }

    #[test]
    fn gate_needs_a_spare_node_in_a_group_with_slots_and_several_data_members() {
        let passes = |goal, slots, members| {
            let mut survey = survey(10, Some(10));
            let group = &mut survey.groups[0];
            (group.failures_tolerated, group.slots) = (0, slots);
            group.members.truncate(members);
            Judge::new(goal).assess(&survey).problems.is_empty()
        };
        assert!(!passes(Goal::Restart, 1, 2) && passes(Goal::Health, 1, 2));
        assert!(passes(Goal::Restart, 0, 2) && passes(Goal::Restart, 1, 1));
    }

    #[test]
    fn member_must_apply_the_commit_index_that_was_first_seen() {
        let mut judge = Judge::new(Goal::Restart);
        assert!(judge.assess(&survey(10, Some(5))).is_only_behind);
        assert_eq!(judge.assess(&survey(20, Some(9))).problems[0].to_string(), "b:1: 1 log entry behind");
        assert_eq!(judge.assess(&survey(30, Some(10))).verdict, Verdict::Ok);
    }

    #[test]
    fn longest_wait_for_the_quorum_is_shown_but_is_no_finding() {
        let report = |wait_fields: &str| {
            let mut survey = survey(10, Some(10));
            let info = format!("health_status:ok\n{wait_fields}");
            survey.replies.insert("b".to_owned(), Ok(Info::from(info)));
            let status = Judge::new(Goal::Health).assess(&survey);
            assert_eq!((status.verdict, status.warnings.len()), (Verdict::Ok, 0));
            render(&status)
        };
        assert!(!report("durability_wait_usec:0").contains("Latency"));
        let short = report("durability_wait_usec:250");
        assert!(
            short.ends_with("Latency: replies wait 0.25 ms on average for the quorum, on b:1."),
            "{short}"
        );
        let long = report("durability_wait_usec:175000\ndurability_wait_options:one,two");
        assert!(long.contains("wait 175.00 ms") && long.ends_with("to lose, see one or two."), "{long}");
    }

    #[test]
    fn finding_of_many_nodes_names_only_a_few() {
        let finding = Finding {
            subjects: ('a'..='z').map(String::from).collect(),
            name: None,
            text: "slow".to_owned(),
        };
        assert_eq!(finding.to_string(), "a, b, c, d, e and 21 more: slow");
    }
}
