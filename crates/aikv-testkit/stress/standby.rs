//! The pair of a standby and its source in equal containers. A queue is copied, grows until the source
//! refuses it, and drains. Redis has no standby, so this pair has no control.

use crate::actors::Node;
use crate::memory::MemoryGauge;
use crate::options::{CONTAINER_MB, Feature, Options, Topology};
use crate::requests::Endpoint;
use crate::servers::{Deployment, Program, SharedFiles, eventually};
use aikv_testkit::{Client, Reply};

pub const TAGS: [&str; 3] = ["pressure", "container", "standby"];

const JOB_BYTES: usize = 4_000;
const JOBS_PER_REQUEST: usize = 16;
/// The standby must catch up after each round of about 1 MB, because a full source keeps no more backlog.
const REQUESTS_PER_ROUND: usize = 16;
/// The rounds before the full copy. A single command with that queue would not fit in the container.
const COPIED_ROUNDS: u64 = CONTAINER_MB / 3;

/// Returns the finding, if there is one.
pub fn run(program: &Program, files: &SharedFiles) -> Result<(), String> {
    let options = Options { topology: Topology::Ha, ..Options::standalone(&[Feature::Container]) };
    let source = Deployment::start(program, &options, files);
    let mut standby = Deployment::start(program, &options, files);
    let gauges: Vec<MemoryGauge> = standby.servers().iter().map(MemoryGauge::start).collect();
    let result = fill_and_drain(&source, &standby);
    for (gauge, server) in gauges.into_iter().zip(standby.servers_mut()) {
        let peak_mb = gauge.finish(server).peak_mb;
        if let Some(log) = server.crash_log() {
            return Err(format!("Crash: a node of the standby has exited: {log}"));
        }
        if peak_mb >= CONTAINER_MB {
            return Err(format!("Memory: a node of the standby took {peak_mb} of {CONTAINER_MB} MiB"));
        }
    }
    result
}

fn fill_and_drain(source: &Deployment<'_>, standby: &Deployment<'_>) -> Result<(), String> {
    let (mut writer, mut reader) = (connect(source)?, connect(standby)?);
    for _ in 0..COPIED_ROUNDS {
        push_round(&mut writer)?;
    }
    let Endpoint::Tcp(port) = source.endpoint(Node::Primary, 0) else {
        unreachable!("a service port uses TCP")
    };
    call(&mut reader, &format!("REPLICAOF 127.0.0.1 {port}"))?;
    let (mut length, mut has_room) = (catch_up(&mut writer, &mut reader)?, true);
    while has_room {
        if length as u64 * JOB_BYTES as u64 > CONTAINER_MB << 20 {
            return Err("Memory: the source takes more than its container holds".to_owned());
        }
        has_room = push_round(&mut writer)?;
        length = catch_up(&mut writer, &mut reader)?;
    }
    while length > 0 {
        for _ in 0..REQUESTS_PER_ROUND {
            call(&mut writer, &format!("LPOP queue {JOBS_PER_REQUEST}"))?;
        }
        length = catch_up(&mut writer, &mut reader)?;
    }
    Ok(())
}

fn connect(deployment: &Deployment<'_>) -> Result<Client, String> {
    let mut client: Option<Client> = None;
    let is_serving = eventually(|| {
        client = deployment.data_client();
        client.as_mut().is_some_and(|client| call(client, "DBSIZE").is_ok())
    });
    client.filter(|_| is_serving).ok_or_else(|| "NoReply: a service port does not serve".to_owned())
}

fn call(client: &mut Client, line: &str) -> Result<Reply, String> {
    match client.try_call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()) {
        Some(Reply::Error(error)) => Err(format!("Error: {error}")),
        Some(reply) => Ok(reply),
        None => Err(format!("NoReply: {line:.20}")),
    }
}

/// Returns false once the source is full.
fn push_round(writer: &mut Client) -> Result<bool, String> {
    let line = format!("RPUSH queue {}", vec!["x".repeat(JOB_BYTES); JOBS_PER_REQUEST].join(" "));
    match (0..REQUESTS_PER_ROUND).try_for_each(|_| call(writer, &line).map(drop)) {
        Err(error) if error.starts_with("Error: OOM") => Ok(false),
        result => result.map(|()| true),
    }
}

/// Waits until the queue has the same length on both sides, and returns that.
fn catch_up(writer: &mut Client, reader: &mut Client) -> Result<i64, String> {
    let Reply::Int(length) = call(writer, "LLEN queue")? else { unreachable!("LLEN replies with a number") };
    if eventually(|| call(reader, "LLEN queue") == Ok(Reply::Int(length))) {
        return Ok(length);
    }
    let health = call(reader, "INFO health")?.text();
    Err(format!("Lag: the standby does not reach the source's {length} jobs\n{health}"))
}
