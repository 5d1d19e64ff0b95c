//! The things that go wrong during a random scenario. To add one, write its function and add a row.

use crate::actors::{FORCE_RESYNC, Node};
use crate::datasets::Dataset;
use crate::options::{Feature, Options, Topology};
use crate::requests::Connection;
use crate::servers::{Deployment, Disk, USUAL_DISK, eventually};
use aikv_testkit::Reply;
use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::Duration;

/// The expected effect on clients.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// No server replies meanwhile, so that time does not count as waiting.
    Pauses,
    Continues,
}

pub struct DisturbanceKind {
    pub name: &'static str,
    pub effect: Effect,
    /// The range of durations, which must lie on both sides of the server's timeouts.
    pub millis: RangeInclusive<usize>,
    pub fits: fn(&Options) -> bool,
    /// Returns once the cause of the disturbance is gone.
    run: fn(&mut Deployment<'_>, Dataset, Duration),
}

#[derive(Clone, Copy)]
pub struct Disturbance {
    pub kind: &'static DisturbanceKind,
    pub duration: Duration,
}

impl Disturbance {
    pub fn run(&self, deployment: &mut Deployment<'_>, dataset: Dataset) {
        (self.kind.run)(deployment, dataset, self.duration);
    }
}

const ANYWHERE: DisturbanceKind = DisturbanceKind {
    name: "",
    effect: Effect::Continues,
    millis: 900..=4_000,
    fits: |_| true,
    run: |_, _, _| {},
};

fn is_ha_mode(options: &Options) -> bool {
    options.topology == Topology::Ha
}

pub const DISTURBANCES: &[DisturbanceKind] = &[
    DisturbanceKind { name: "sigstop", effect: Effect::Pauses, run: stop_primary, ..ANYWHERE },
    DisturbanceKind {
        name: "long-script",
        effect: Effect::Pauses,
        millis: 900..=3_000,
        run: long_script,
        ..ANYWHERE
    },
    DisturbanceKind { name: "slow-fsync", millis: 300..=3_000, run: slow_fsync, ..ANYWHERE },
    DisturbanceKind { name: "slow-snapshot", run: slow_primary_snapshot, ..ANYWHERE },
    DisturbanceKind {
        name: "slow-replica-snapshot",
        fits: |options| options.has_replica() || is_ha_mode(options),
        run: slow_replica_snapshot,
        ..ANYWHERE
    },
    DisturbanceKind {
        name: "canceled-resync",
        millis: 20..=2_000,
        fits: |options| !is_ha_mode(options),
        run: cancel_resync,
        ..ANYWHERE
    },
    DisturbanceKind { name: "stops-reading", millis: 300..=2_500, run: stop_reading, ..ANYWHERE },
    DisturbanceKind {
        name: "stalled-uploads",
        fits: |options| options.has(Feature::Container),
        run: stall_uploads,
        ..ANYWHERE
    },
    DisturbanceKind { name: "resync", fits: Options::has_replica, run: resync, ..ANYWHERE },
    DisturbanceKind {
        name: "lower-maxmemory",
        millis: 300..=2_500,
        fits: |options| options.memory_limit.is_some(),
        run: lower_maxmemory,
        ..ANYWHERE
    },
    DisturbanceKind { name: "handover", fits: is_ha_mode, run: hand_over, ..ANYWHERE },
    DisturbanceKind { name: "leader-restart", fits: is_ha_mode, run: restart_leader, ..ANYWHERE },
    DisturbanceKind { name: "leader-crash", fits: is_ha_mode, run: crash_leader, ..ANYWHERE },
    DisturbanceKind { name: "follower-crash", fits: is_ha_mode, run: crash_follower, ..ANYWHERE },
    DisturbanceKind { name: "lagging-follower", fits: is_ha_mode, run: stop_follower, ..ANYWHERE },
];

fn stop(deployment: &Deployment<'_>, node: Node, duration: Duration) {
    let server = deployment.server(node);
    server.signal(libc::SIGSTOP);
    sleep(duration);
    server.signal(libc::SIGCONT);
}

fn stop_primary(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    stop(deployment, Node::Primary, duration);
}

fn long_script(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    // TIME does not advance during a script, so this measures CPU time.
    const SOURCE: &[u8] = b"local stop = os.clock() + ARGV[1] / 1000 while os.clock() < stop do end";
    if let Some(mut client) = deployment.data_client() {
        client.try_call(&[b"EVAL", SOURCE, b"0", duration.as_millis().to_string().as_bytes()]);
    }
}

/// `duration` is that of each fsync. The disk is slow for long enough to start two of them.
fn slow_fsync(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    deployment.set_disk(Disk { fsync: duration, ..USUAL_DISK });
    sleep(duration + Duration::from_millis(1_200));
    deployment.set_disk(USUAL_DISK);
    sleep(duration.saturating_sub(Duration::from_secs(1)));
}

/// Starts a snapshot on a disk that takes 5 MB per second for `duration`.
fn slow_snapshot(deployment: &Deployment<'_>, node: Node, duration: Duration) {
    let server = deployment.server(node);
    deployment.set_disk(Disk { bytes_per_second: Some(5_000_000), ..USUAL_DISK });
    server.call("BGSAVE SCHEDULE");
    sleep(duration);
    deployment.set_disk(USUAL_DISK);
    eventually(|| server.info_sum(&["rdb_bgsave_in_progress"]) == 0);
}

fn slow_primary_snapshot(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    slow_snapshot(deployment, Node::Primary, duration);
}

fn slow_replica_snapshot(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    slow_snapshot(deployment, Node::Replica, duration);
}

/// A new replica requests a full resync, reads nothing for `duration`, and disconnects.
fn cancel_resync(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    let Some(mut link) = deployment.data_client() else { return };
    if link.try_inline("REPLCONF capa eof").is_ok() && link.try_send_raw(b"PSYNC ? -1\r\n").is_ok() {
        sleep(duration);
    }
}

/// One client requests the dataset and 64 MB of other replies, and a second one subscribes.
fn stop_reading(deployment: &mut Deployment<'_>, dataset: Dataset, duration: Duration) {
    let reads = format!("{}\r\n{}", dataset.data_type.whole, "GET wide\r\n".repeat(256));
    let open = |requests: &str| {
        let mut connection = Connection::open(&deployment.endpoint(Node::Primary, 0)).ok()?;
        connection.send(requests.as_bytes()).ok().map(|()| connection)
    };
    let _unread = [open(&format!("SETRANGE wide 250000 x\r\n{reads}")), open("SUBSCRIBE news\r\n")];
    sleep(duration);
}

/// A hundred clients each send most of a value of 2 MB.
fn stall_uploads(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    let request = format!("*3\r\n$3\r\nSET\r\n$6\r\nupload\r\n$2000000\r\n{}", "x".repeat(1_900_000));
    let mut clients: Vec<_> = (0..100).filter_map(|_| deployment.data_client()).collect();
    clients.retain_mut(|client| client.try_send_raw(request.as_bytes()).is_ok());
    sleep(duration);
}

fn resync(deployment: &mut Deployment<'_>, _: Dataset, _: Duration) {
    let port = deployment.server(Node::Primary).port().to_string();
    for line in FORCE_RESYNC.replace("{port}", &port).split("; ") {
        deployment.server(Node::Replica).call(line);
    }
    eventually(|| deployment.is_ready());
}

fn lower_maxmemory(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    let primary = deployment.server(Node::Primary);
    let (original, used) = (primary.info_sum(&["maxmemory"]), primary.info_sum(&["used_memory"]));
    let set = |bytes: u64| {
        if let Some(mut client) = deployment.data_client() {
            client.try_call(&[b"CONFIG", b"SET", b"maxmemory", bytes.to_string().as_bytes()]);
        }
    };
    set(used.min(original) * 3 / 4);
    sleep(duration);
    set(original);
}

// ---- HA mode, whose control has nothing to disturb ----

fn hand_over(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    if deployment.is_cluster() {
        if let Some(Reply::Error(error)) = deployment.server(Node::Replica).call("CLUSTER FAILOVER") {
            println!("        no handover: {error}");
        }
        sleep(duration);
    }
}

fn restart(deployment: &mut Deployment<'_>, node: Node, signal: i32, downtime: Duration) {
    if deployment.is_cluster() {
        let position = deployment.position(node);
        deployment.servers_mut()[position].restart(signal, downtime);
        eventually(|| deployment.is_ready());
    }
}

fn restart_leader(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    restart(deployment, Node::Primary, libc::SIGTERM, duration);
}

fn crash_leader(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    restart(deployment, Node::Primary, libc::SIGKILL, duration);
}

fn crash_follower(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    restart(deployment, Node::Replica, libc::SIGKILL, duration);
}

fn stop_follower(deployment: &mut Deployment<'_>, _: Dataset, duration: Duration) {
    if deployment.is_cluster() {
        stop(deployment, Node::Replica, duration);
    }
}
