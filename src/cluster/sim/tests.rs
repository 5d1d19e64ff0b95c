//! Which runs there are: some seeds of each kind of fault, and for each rule a run that breaks without it.

use super::super::group::rules::{Rule, Rules};
use super::{Faults, Group, Kind, Letter, Log, MessageType, Output, Plan, Settings, Sim, Start, Word};
use crate::cluster::group::{Done, Order, Place, Stand};
use raft::eraftpb::{Entry, Message};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The plan of a seed.
fn plan(seed: u64, faults: Faults, broken: Option<Rule>) -> Plan {
    let (data, witnesses) = [(3, 0), (2, 1), (5, 0)][(seed % 3) as usize];
    let settings = Settings {
        tick_us: 20_000,
        heartbeat_ticks: 2,
        election_ticks: 10,
        election_ticks_max: 20,
        message_bytes_max: if seed % 11 < 4 { 64 } else { 1 << 20 },
        messages_max: if seed % 13 < 4 { 3 } else { 128 },
        entries_kept: 10,
        log_bytes_max: 300,
        witness_bytes_max: u64::MAX,
        waiting_bytes_max: u64::MAX,
    };
    let everysec =
        matches!(faults, Faults::Power | Faults::Members) || (faults == Faults::All && seed / 3 % 2 == 1);
    let faults_us = 3_000_000 + seed % 5 * 1_000_000;
    Plan { data, witnesses, faults, everysec, rules: Rules { broken }, settings, faults_us }
}

fn run(seed: u64, faults: Faults, broken: Option<Rule>) -> Result<super::Counts, String> {
    let mut sim = Sim::new(seed, plan(seed, faults, broken));
    sim.trace = std::env::var("AIKV_TRACE").is_ok();
    let ended = catch_unwind(AssertUnwindSafe(|| sim.run()));
    let text = |panic: Box<dyn std::any::Any + Send>| match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(other) => other.downcast_ref::<&str>().map_or("a panic", |text| text).to_owned(),
    };
    ended.unwrap_or_else(|panic| Err(text(panic))).map(|()| sim.counts)
}

fn number(name: &str, usual: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// `AIKV_SEEDS` seeds from `AIKV_SEED` on.
fn run_many(faults: Faults, usual: u64) {
    let (first, count) = (number("AIKV_SEED", 1), number("AIKV_SEEDS", usual));
    let mut sum = super::Counts::default();
    let mut failed = Vec::new();
    for seed in first..first + count {
        match run(seed, faults, None) {
            Ok(counts) => {
                sum.elections += counts.elections;
                sum.lossy += counts.lossy;
                sum.loads += counts.loads;
                sum.answered += counts.answered;
                sum.unknown += counts.unknown;
                sum.snapshots += counts.snapshots;
            }
            Err(error) => failed.push(format!("AIKV_SEED={seed}: {error}")),
        }
        if failed.len() > 9 {
            break;
        }
    }
    println!("{faults:?}: {count} seeds from {first}: {sum:?}");
    assert!(failed.is_empty(), "{faults:?}\n{}", failed.join("\n"));
    assert!(sum.answered > 0 && sum.elections > 0);
}

#[test]
fn nothing_is_lost_whatever_happens() {
    run_many(Faults::All, 12);
}

#[test]
fn there_is_one_primary_at_a_time() {
    run_many(Faults::Hunt, 12);
}

#[test]
fn members_come_and_go() {
    run_many(Faults::Members, 12);
}

#[test]
fn what_was_synced_survives_a_loss_of_power() {
    run_many(Faults::Power, 12);
}

/// Microseconds from the moment at which something happens to a primary until another one serves.
fn time_to_replace(seed: u64, what: &str) -> u64 {
    let settings = Settings::default();
    let plan =
        Plan { data: 2, witnesses: 1, settings, faults_us: u64::MAX / 2, ..plan(1, Faults::None, None) };
    let mut sim = Sim::new(seed, plan);
    sim.trace = std::env::var("AIKV_TRACE").is_ok();
    sim.go_on_for(2_000_000 + seed * 7919 % 500_000);
    let old = sim.leader().expect("somebody leads");
    match what {
        "killed" => sim.kill(old),
        _ => sim.isolate(old, what != "dumb", what != "deaf"),
    }
    let begin = sim.now;
    let serves = |sim: &Sim, at: usize| sim.machines[at].group.as_ref().is_some_and(Group::serves);
    while !(0..3).any(|at| at != old && serves(&sim, at)) {
        sim.next().expect("all is well");
    }
    sim.now - begin
}

#[test]
fn a_lost_primary_is_soon_replaced() {
    let first = number("AIKV_SEED", 1);
    for what in ["killed", "cut off", "dumb", "deaf"] {
        let times = (first..first + number("AIKV_SEEDS", 3)).map(|seed| (time_to_replace(seed, what), seed));
        let (longest_us, seed) = times.max().expect("a seed");
        assert!(longest_us < 1_000_000, "{what}: {longest_us} us with AIKV_SEED={seed}");
    }
}

/// A group of one, and machines that have nothing yet.
fn alone(seed: u64) -> Sim {
    let settings = Settings { log_bytes_max: u64::MAX, ..Settings::default() };
    let plan = Plan { data: 1, witnesses: 0, settings, ..plan(1, Faults::None, None) };
    let mut sim = Sim::new(seed, Plan { faults_us: u64::MAX / 2, ..plan });
    sim.go_on_for(1_000_000);
    sim
}

#[test]
fn one_snapshot_is_enough_for_a_newcomer() {
    for seed in 1..6 {
        let mut sim = alone(seed);
        sim.add_member(Kind::Data);
        sim.go_on_for(3_000_000);
        let members = sim.machines[0].group.as_ref().expect("it runs").members();
        assert_eq!((members.voters.len(), sim.counts.saves), (2, 1), "seed {seed}");
    }
}

/// While it is sent, more is written than the log otherwise has room for.
#[test]
fn one_snapshot_is_enough_however_long_it_takes() {
    for seed in 1..6 {
        let mut sim = alone(seed);
        sim.plan.settings = Settings { log_bytes_max: 3_000, witness_bytes_max: 5_000, ..sim.plan.settings };
        sim.kill(0);
        sim.boot(0);
        sim.go_on_for(1_000_000);
        sim.machines[0].group.as_mut().expect("it runs").note_data_bytes(1 << 20);
        sim.network.slow_snapshots_us = 2_000_000;
        sim.add_member(Kind::Data);
        let loads = sim.counts.loads;
        sim.go_on_for(8_000_000);
        let group = sim.machines[0].group.as_ref().expect("it runs");
        // A newcomer first loads the nothing that it has.
        assert_eq!((group.members().voters.len(), sim.counts.loads - loads), (2, 2), "seed {seed}");
    }
}

#[test]
fn who_was_alone_does_not_wait_for_members_that_never_come() {
    let mut sim = alone(1);
    // More than there are machines.
    (0..4).for_each(|_| sim.add_member(Kind::Data));
    sim.go_on_for(3_000_000);
    sim.kill(0);
    sim.go_on_for(1_000_000);
    assert!(sim.leader().is_some(), "two of three are there");
}

/// Member 3 of three, a witness.
fn witness(settings: Settings) -> Group {
    let (kind, log, rules) = (Kind::Witness, Log::first(&[1, 2, 3]), Rules::default());
    Group::new(Start { id: 3, kind, log, boot: 1, settings, rules, seed: 1 })
}

/// An entry (its term and index) from member 1, behind another one.
fn append((term, index): (u64, u64), behind: (u64, u64), commit: u64) -> Message {
    let mut message = Message { from: 1, to: 3, term, commit, ..Message::default() };
    (message.log_term, message.index) = behind;
    message.set_msg_type(MessageType::MsgAppend);
    message.entries.push(Entry { term, index, ..Entry::default() });
    message
}

/// Member 1 leads.
fn heartbeat() -> Message {
    let mut message = Message { from: 1, to: 3, term: 2, ..Message::default() };
    message.set_msg_type(MessageType::MsgHeartbeat);
    message
}

/// What a member wants done when member 1 says something.
fn hear(group: &mut Group, message: Message) -> Output {
    let (mut out, to) = (Output::default(), message.to);
    let (stand, word) = (Stand::default(), Word::Raft(Box::new(message)));
    group.hear(Letter { from: 1, to, stand, word }, &mut out);
    group.settle(0, &mut out);
    out
}

#[test]
fn who_has_a_slow_disk_is_not_taken_for_dead_but_who_has_a_hanging_one() {
    let settings = Settings::default();
    let mut group = witness(settings);
    let append = append((2, 2), (1, 1), 1);
    let appended = hear(&mut group, append);
    assert!(appended.letters.is_empty() && appended.writes.iter().any(|write| !write.letters.is_empty()));
    // Nothing is written yet.
    let is_answer = |letter: &Letter| {
        let kind = if let Word::Raft(message) = &letter.word { Some(message.get_msg_type()) } else { None };
        kind == Some(MessageType::MsgHeartbeatResponse)
    };
    assert!(is_answer(&hear(&mut group, heartbeat()).letters[0]));
    let wait = |group: &mut Group, ticks: usize| {
        for tick in 0..ticks {
            group.tick(tick as u64 * settings.tick_us, &mut Output::default());
            if tick % 10 == 0 {
                hear(group, heartbeat());
            }
        }
        hear(group, heartbeat()).letters.iter().any(is_answer)
    };
    let long = 10 * settings.election_ticks;
    assert!(wait(&mut group, long / 2) && !wait(&mut group, long / 2));
    // What is long may take longer.
    group.written(u64::MAX, &mut Output::default());
    let mut append = self::append((2, 3), (2, 2), 1);
    append.entries[0].data = vec![b'x'; 50 << 20].into();
    hear(&mut group, append);
    assert!(wait(&mut group, 2 * long) && !wait(&mut group, long));
}

/// What it has done gives it no time for later.
#[test]
fn a_disk_that_was_never_idle_is_soon_known_to_hang() {
    let settings = Settings { election_ticks: 10, election_ticks_max: 20, ..Settings::default() };
    let mut group = witness(settings);
    let hangs_after = |group: &mut Group, ticks: usize| {
        (0..ticks).for_each(|_| group.tick(0, &mut Output::default()));
        group.disk_hangs()
    };
    let mut unwritten = Vec::new();
    for index in 2..40 {
        let mut message = append((2, index), (if index == 2 { 1 } else { 2 }, index - 1), index - 1);
        message.entries[0].data = vec![b'x'; 1 << 20].into();
        unwritten.extend(hear(&mut group, message).writes.iter().map(|write| write.number));
        assert!(!hangs_after(&mut group, 2));
        let last = unwritten.len() - 1;
        unwritten.drain(..last).for_each(|number| group.written(number, &mut Output::default()));
    }
    hear(&mut group, heartbeat());
    assert!(!hangs_after(&mut group, 90) && hangs_after(&mut group, 30));
}

/// Its disk writes nothing, so it takes no more; or what it gets was sent seconds ago.
#[test]
fn a_replica_whose_data_stay_behind_does_not_show_them() {
    let settings = Settings { waiting_bytes_max: 1_000, ..Settings::default() };
    let (log, rules) = (Log::first(&[1, 2, 3]), Rules::default());
    let mut group = Group::new(Start { id: 3, kind: Kind::Data, log, boot: 1, settings, rules, seed: 1 });
    let (mut end, mut unwritten) = (1, Vec::new());
    // Seconds in which its disk writes, or does not. Its leader makes an entry ten times in each; so many are
    // under way.
    let mut go_on = |seconds: usize, writes: bool, under_way: u64| {
        let mut tell = |group: &mut Group, message: Message, end: u64| {
            let stand = Stand { last: Place { term: 2, index: end }, ..Stand::default() };
            let (mut out, word) = (Output::default(), Word::Raft(Box::new(message)));
            group.hear(Letter { from: 1, to: 3, stand, word }, &mut out);
            group.settle(0, &mut out);
            if out.orders.iter().any(|order| matches!(order, Order::Load(_))) {
                group.hear_data(Done::Loaded, &mut out);
            }
            unwritten.extend(out.writes.iter().map(|write| write.number));
            let written = unwritten.extract_if(.., |_| writes);
            written.for_each(|number| group.written(number, &mut Output::default()));
        };
        for _ in 0..10 * seconds {
            (0..10).for_each(|_| group.tick(0, &mut Output::default()));
            end += 1;
            tell(&mut group, heartbeat(), end);
            let mut last = 0;
            while group.log().last().index + under_way < end && group.log().last().index > last {
                last = group.log().last().index;
                let message = append((2, last + 1), (if last == 1 { 1 } else { 2 }, last), last);
                // The end of the log as it was when this was sent.
                tell(&mut group, message, last + 1);
            }
        }
        group.has_caught_up()
    };
    assert!(go_on(1, true, 0) && go_on(3, false, 0));
    assert!(!go_on(3, false, 0) && !go_on(60, false, 0));
    assert!(go_on(1, true, 0));
    assert!(!go_on(60, true, 100) && go_on(1, true, 0));
}

/// After an election in which not everything could be found again, a leader may lack what is committed here.
#[test]
fn nobody_acknowledges_what_a_leader_has_in_the_place_of_committed_entries() {
    let mut group = witness(Settings::default());
    for (index, behind) in [(2, 1), (3, 2), (4, 2)] {
        let out = hear(&mut group, append((2, index), (behind, index - 1), index));
        out.writes.iter().for_each(|write| group.written(write.number, &mut Output::default()));
    }
    assert_eq!((group.committed(), group.is_overruled()), (4, false));
    for message in [append((3, 3), (2, 2), 3), append((3, 5), (3, 4), 3)] {
        let out = hear(&mut group, message);
        let letters = out.letters.iter().chain(out.writes.iter().flat_map(|write| &write.letters));
        assert!(letters.count() == 0 && group.is_overruled());
    }
}

/// The witness keeps only so much of the log.
#[test]
fn a_slow_replica_can_take_over_whenever_its_primary_dies() {
    for seed in 1..6 {
        let plan = plan(1, Faults::None, None);
        let settings = Settings { waiting_bytes_max: 100_000, witness_bytes_max: 100_000, ..plan.settings };
        let mut sim = Sim::new(seed, Plan { data: 2, witnesses: 1, settings, faults_us: 12_000_000, ..plan });
        sim.go_on_for(2_000_000);
        let primary = sim.leader().expect("somebody leads");
        sim.machines[1 - primary].disk.slow_until = u64::MAX;
        let answered = sim.counts.answered;
        sim.go_on_for(8_000_000);
        assert!(sim.counts.answered > answered + 500);
        sim.dead = Some(primary);
        sim.kill(primary);
        sim.run().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// Whether a primary ever takes no writes, and whether it does so seconds later, as this happens to its only
/// replica.
fn waits(happen: impl Fn(&mut Sim, usize)) -> (bool, bool) {
    let plan = plan(1, Faults::None, None);
    let settings = Settings { waiting_bytes_max: 8_000, ..plan.settings };
    let mut sim = Sim::new(1, Plan { data: 2, witnesses: 1, settings, faults_us: u64::MAX / 2, ..plan });
    sim.go_on_for(2_000_000);
    let primary = sim.leader().expect("somebody leads");
    happen(&mut sim, 1 - primary);
    let mut waits_within = |seconds: usize| {
        let waits = (0..100 * seconds).filter(|_| {
            sim.go_on_for(10_000);
            sim.machines[primary].is_swamped
        });
        waits.count() > 0
    };
    (waits_within(5), waits_within(3))
}

#[test]
fn writes_wait_for_who_could_take_over_and_gets_further() {
    let has_slow_disk = |sim: &mut Sim, at: usize| sim.machines[at].disk.slow_until = u64::MAX;
    assert_eq!(waits(has_slow_disk), (true, true));
    assert_eq!(waits(|sim, at| sim.network.no_log_to = Some(at)), (true, false));
    let takes_over_when_told = |sim: &mut Sim, at: usize| {
        has_slow_disk(sim, at);
        sim.wanted.reluctant.insert(sim.machines[at].id);
        let groups = sim.machines.iter_mut().filter_map(|machine| machine.group.as_mut());
        groups.for_each(|group| group.want(sim.wanted.clone()));
    };
    assert_eq!(waits(takes_over_when_told), (false, false));
}

/// The first one may still load its data.
#[test]
fn all_are_asked_who_could_take_over_from_a_disk_that_hangs() {
    let mut sim = Sim::new(1, Plan { data: 3, faults_us: u64::MAX / 2, ..plan(3, Faults::None, None) });
    sim.go_on_for(1_000_000);
    let primary = sim.leader().expect("somebody leads");
    sim.machines[primary].disk.free_at = u64::MAX / 2;
    let quicker = |sim: &Sim| sim.machines[primary].group.as_ref().map_or(0, |g| g.quicker_members().len());
    sim.go_on_for(1_000_000);
    assert_eq!(quicker(&sim), 0);
    sim.go_on_for(2_000_000);
    assert_eq!(quicker(&sim), 2);
    // Of two, one cannot be elected without the other's vote.
    let others: Vec<usize> = (0..3).filter(|at| *at != primary).collect();
    sim.kill(others[0]);
    sim.go_on_for(1_000_000);
    assert_eq!(quicker(&sim), 0);
    sim.hand_over(others[1]);
    sim.go_on_for(1_000_000);
    assert!(sim.leader() == Some(primary) && sim.machines[primary].lease_end_us > sim.local(primary));
}

#[test]
fn a_primary_stays_that_shares_a_hanging_disk_with_its_witness() {
    let plan = plan(1, Faults::None, None);
    let mut sim = Sim::new(1, Plan { data: 2, witnesses: 1, faults_us: u64::MAX / 2, ..plan });
    sim.go_on_for(1_000_000);
    let primary = sim.leader().expect("somebody leads");
    for at in [primary, 2] {
        sim.machines[at].disk.free_at = u64::MAX / 2;
    }
    for _ in 0..500 {
        sim.go_on_for(10_000);
        let group = sim.machines[primary].group.as_ref().expect("it runs");
        assert!(group.serves() && group.quicker_members().is_empty());
    }
    assert!(sim.machines[primary].lease_end_us > sim.local(primary));
}

/// One member is away and takes nothing: a witness keeps the log for it, but no more than it may.
#[test]
fn a_witness_keeps_a_bounded_log() {
    const BYTES_MAX: u64 = 100_000;
    let mut cuts = 0;
    let mut group = witness(Settings { witness_bytes_max: BYTES_MAX, ..plan(1, Faults::All, None).settings });
    for index in 2..2000 {
        let mut message = append((2, index), (if index == 2 { 1 } else { 2 }, index - 1), index - 1);
        message.entries[0].data = vec![b'x'; 100].into();
        let out = hear(&mut group, message);
        for number in out.writes.iter().map(|write| write.number) {
            group.written(number, &mut Output::default());
        }
        cuts += out.writes.iter().filter(|write| write.snapshot.is_some()).count();
        // It forgets some entries at once.
        assert!(group.log().bytes() < BYTES_MAX * 3 / 2, "{} bytes at entry {index}", group.log().bytes());
    }
    assert_eq!(group.committed(), 1998);
    assert!(group.log().bytes() > BYTES_MAX / 2 && cuts < 40, "{cuts} cuts");
}

/// Its disk writes nothing, and its leader goes on.
#[test]
fn who_cannot_write_takes_no_more_than_has_room() {
    let settings = Settings { waiting_bytes_max: 10_000, ..Settings::default() };
    let mut group = witness(settings);
    for index in 2..1000 {
        let mut message = append((2, index), (if index == 2 { 1 } else { 2 }, index - 1), 1);
        message.entries[0].data = vec![b'x'; 100].into();
        hear(&mut group, message);
    }
    assert!((10_000..11_000).contains(&group.log().bytes_behind(1)), "{}", group.log().bytes_behind(1));
}

/// Each rule, and the faults that show what happens without it.
const NEEDED: &[(Rule, Faults)] = &[
    (Rule::Fence, Faults::All),
    (Rule::ApplyFirst, Faults::All),
    (Rule::Lease, Faults::Hunt),
    (Rule::LeaseFromSending, Faults::Hunt),
    (Rule::DeafAtStart, Faults::Hunt),
    (Rule::NoLeaseAfterHandOver, Faults::Hunt),
    (Rule::Undo, Faults::All),
    (Rule::CommitWithLog, Faults::Power),
    (Rule::SnapshotOfCommitted, Faults::All),
    (Rule::MembersOfSnapshot, Faults::Members),
    (Rule::WitnessKeepsLog, Faults::All),
    (Rule::WitnessHandsOver, Faults::All),
    (Rule::SyncMembers, Faults::Members),
    (Rule::FarewellLast, Faults::Members),
    (Rule::Mute, Faults::Power),
    (Rule::VotesOfMute, Faults::Power),
];

#[test]
#[ignore = "minutes, and one rule is not shown yet: docs/known-gaps.md"]
fn every_rule_is_needed() {
    std::panic::set_hook(Box::new(|_| {}));
    let most = number("AIKV_SEEDS", 2000);
    let mut spared = Vec::new();
    let only = std::env::var("AIKV_RULE").ok();
    for (rule, faults) in
        NEEDED.iter().filter(|(rule, _)| only.as_ref().is_none_or(|o| format!("{rule:?}") == *o))
    {
        match (1..=most).find_map(|seed| Some((seed, run(seed, *faults, Some(*rule)).err()?))) {
            Some((seed, error)) => println!("without {rule:?}, seed {seed}: {error}"),
            None => spared.push(format!("{rule:?} with {faults:?}")),
        }
    }
    assert!(spared.is_empty(), "{most} seeds each did not need: {}", spared.join(", "));
}
