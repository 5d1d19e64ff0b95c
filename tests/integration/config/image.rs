//! Runs the environment, entry point and health check of the Dockerfile without a container engine.

use super::{aikv, can_log_in, dir_with, get, run_ok, start};
use aikv_testkit::port::free_port;
use aikv_testkit::{Reply, ServerProcess, wait_until};
use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;

/// Returns the arguments of the Dockerfile's only `name` instruction.
fn instruction(name: &str) -> Option<String> {
    let text = include_str!("../../../Dockerfile").replace("\\\n", " ");
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(' ')?.to_owned()))
}

/// Returns the image's environment, with the test's volume and metrics port.
fn environment(volume: &Path, metrics_port: u16) -> Vec<(String, String)> {
    let adapt = |value: &str| match value {
        "/data" => volume.display().to_string(),
        "8379" => metrics_port.to_string(),
        _ => value.to_owned(),
    };
    let variables = instruction("ENV").unwrap();
    let pairs = variables.split_whitespace().map(|variable| variable.split_once('=').unwrap());
    pairs.map(|(name, value)| (name.to_owned(), adapt(value))).collect()
}

fn run_image(volume: &Path, metrics_port: u16, args: &[&str]) -> ServerProcess {
    assert_eq!(instruction("ENTRYPOINT").unwrap(), r#"["aikv"]"#);
    assert_eq!(instruction("CMD"), None, "arguments would replace it");
    // Kubernetes sets this variable for a Service named aikv-metrics.
    let mut command = aikv(args, &[("AIKV_METRICS_PORT", "tcp://10.0.0.1:8379")]);
    command.envs(environment(volume, metrics_port));
    start(volume, command)
}

/// Returns an address of this machine other than loopback, if it has one.
fn external_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the status of a GET request that is sent from a non-loopback address, if there is one.
fn status(port: u16, path: &str) -> String {
    let host = external_address().unwrap_or([127, 0, 0, 1].into());
    let mut stream = TcpStream::connect((host, port)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn image_is_durable_and_monitored_with_any_arguments() {
    let volume = dir_with(&[("own.conf", "requirepass secret\nprotected-mode yes\n")]);
    let port = free_port();
    let server = run_image(volume.path(), port, &["--maxmemory", "1gb"]);
    wait_until("the health check", || status(port, "/health") == "200");
    assert_eq!(status(port, "/metrics"), "200");
    assert_eq!(get(&mut server.connect(), "protected-mode"), "no");
    run_ok(&mut server.connect(), "SET key kept");
    drop(server);

    let server = run_image(volume.path(), port, &["own.conf"]);
    assert!(can_log_in(&server, "secret"));
    let mut client = server.connect();
    run_ok(&mut client, "AUTH secret");
    assert_eq!(client.line("GET key"), Reply::Text("kept".into()));
    assert_eq!(get(&mut client, "protected-mode"), "yes");
    wait_until("the health check in protected mode", || status(port, "/health") == "200");
}

#[test]
#[ignore = "needs curl"]
fn image_health_check_follows_the_server() {
    let (volume, port) = (dir_with(&[]), free_port());
    let check = instruction("HEALTHCHECK").unwrap();
    let exit_code = || {
        let mut shell = Command::new("sh");
        shell.args(["-c", check.split_once(" CMD ").unwrap().1]).envs(environment(volume.path(), port));
        shell.env("AIKV_METRICS_PORT", "tcp://10.0.0.1:8379").output().unwrap().status.code()
    };
    let server = run_image(volume.path(), port, &["--requirepass", "a", "--metrics-password", "b"]);
    wait_until("the health check to pass", || exit_code() == Some(0));
    drop(server);
    assert_eq!(exit_code(), Some(1));
}
