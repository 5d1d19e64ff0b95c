//! Starts the servers of one side of a comparison.

use crate::actors::Node;
use crate::options::{CONTAINER_MB, Feature, Options, Topology};
use crate::requests::{Endpoint, REPLY_TIMEOUT};
use aikv_testkit::port::free_port;
use aikv_testkit::{Client, Reply, ServerProcess};
use rustls::{ClientConfig, RootCertStore};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The behavior that `slow_disk.c` gives to the disk.
pub struct Disk {
    pub fsync: Duration,
    /// The speed at which snapshots are written. `None` sets no limit.
    pub bytes_per_second: Option<u64>,
}

pub const USUAL_DISK: Disk = Disk { fsync: Duration::from_millis(3), bytes_per_second: None };

const HA_MODE_NODES: usize = 3;

/// Polls `condition` for up to [`REPLY_TIMEOUT`], and returns whether it became true.
pub fn eventually(mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > REPLY_TIMEOUT {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

fn connect(port: u16) -> Option<Client> {
    let client = Client::connect_timeout("127.0.0.1", port, REPLY_TIMEOUT)?;
    client.stream().set_write_timeout(Some(REPLY_TIMEOUT)).ok().map(|()| client)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Flavor {
    AiKv,
    /// AiKv with inline reads, snapshots by fork, and no cold values.
    PlainAiKv,
    Redis,
}

#[derive(Clone)]
pub struct Program {
    pub path: PathBuf,
    pub flavor: Flavor,
}

impl Program {
    /// Runs the program to find out whether it is AiKv.
    pub fn identify(path: &Path) -> Result<Program, String> {
        let failed = |error| format!("cannot run {}: {error}", path.display());
        let path = std::path::absolute(path).map_err(failed)?;
        let version = Command::new(&path).arg("--version").output().map_err(failed)?.stdout;
        let is_aikv = String::from_utf8_lossy(&version).to_lowercase().contains("aikv");
        Ok(Program { path, flavor: if is_aikv { Flavor::AiKv } else { Flavor::Redis } })
    }

    pub fn name(&self) -> &'static str {
        match self.flavor {
            Flavor::AiKv => "AiKv",
            Flavor::PlainAiKv => "plain AiKv",
            Flavor::Redis => "Redis",
        }
    }
}

/// The files that all servers share: the library that slows the disk, and a certificate.
pub struct SharedFiles {
    dir: TempDir,
    tls: Arc<ClientConfig>,
}

impl SharedFiles {
    pub fn create() -> SharedFiles {
        let dir = TempDir::new().expect("create a directory");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/stress/slow_disk.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o", "slow_disk.so", source]).current_dir(&dir);
        assert!(compiler.status().is_ok_and(|status| status.success()), "cc cannot compile {source}");

        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        fs::write(dir.path().join("tls.crt"), identity.cert.pem()).expect("write the certificate");
        fs::write(dir.path().join("tls.key"), identity.signing_key.serialize_pem()).expect("write the key");
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).expect("a valid certificate");
        #[allow(deprecated)] // The server uses this provider too.
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = builder.expect("the default versions").with_root_certificates(roots).with_no_client_auth();
        SharedFiles { dir, tls: Arc::new(tls) }
    }
}

/// A server process, with the command that starts it again.
pub struct Server {
    process: ServerProcess,
    command: Command,
    endpoint: Endpoint,
    /// The first unexpected exit of an earlier process.
    earlier_crash: Option<String>,
}

impl Server {
    pub fn port(&self) -> u16 {
        self.process.port
    }

    pub fn pid(&self) -> u32 {
        self.process.child.id()
    }

    /// Connects to the node port, which in HA mode does not lead to the leader.
    pub fn connect(&self) -> Option<Client> {
        connect(self.port())
    }

    /// Returns `None` if the server does not reply.
    pub fn call(&self, line: &str) -> Option<Reply> {
        self.connect()?.try_call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    /// Returns the default sections of INFO, or an empty string if the server does not reply.
    pub fn info(&self) -> String {
        self.connect().and_then(|mut client| client.try_inline("INFO").ok()).unwrap_or_default()
    }

    /// Returns the sum of numeric INFO fields. A missing field counts as 0.
    pub fn info_sum(&self, fields: &[&str]) -> u64 {
        let info = self.info();
        let values =
            info.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| fields.contains(name));
        values.filter_map(|(_, value)| value.parse::<u64>().ok()).sum()
    }

    pub fn signal(&self, number: i32) {
        self.process.signal(number);
    }

    /// Ends the server with the signal `number`, and starts it again after `downtime`.
    pub fn restart(&mut self, number: i32, downtime: Duration) {
        self.earlier_crash = self.crash_log();
        if self.process.child.try_wait().expect("poll the server").is_none() {
            self.process.signal(number);
            if !self.process.wait_for_exit().success() && number != libc::SIGKILL {
                self.earlier_crash = self.crash_log();
            }
        }
        std::thread::sleep(downtime);
        let dir = self.process.dir().to_owned();
        self.process = ServerProcess::spawn(&mut self.command, &dir, self.process.port);
    }

    /// Returns the end of the log if a process has exited unexpectedly.
    pub fn crash_log(&mut self) -> Option<String> {
        let Some(status) = self.process.child.try_wait().expect("poll the server") else {
            return self.earlier_crash.clone();
        };
        let log = self.process.log();
        let start = log.find("BUG REPORT").unwrap_or(log.floor_char_boundary(log.len().saturating_sub(600)));
        Some(format!("{status}: {:.600}", &log[start..]))
    }
}

/// A primary with an optional replica, or the nodes of a cluster.
pub struct Deployment<'a> {
    /// On a standalone deployment, the primary is first.
    servers: Vec<Server>,
    program: &'a Program,
    options: Options,
    files: &'a SharedFiles,
    dir: TempDir,
}

impl<'a> Deployment<'a> {
    /// Starts all servers but the replica, which is cheaper to add once the data is loaded.
    pub fn start(program: &'a Program, options: &Options, files: &'a SharedFiles) -> Deployment<'a> {
        let dir = TempDir::new().expect("create a directory");
        let mut deployment = Deployment { servers: vec![], program, options: options.clone(), files, dir };
        deployment.set_disk(USUAL_DISK);
        if deployment.is_cluster() {
            deployment.spawn_cluster();
        } else {
            deployment.spawn(free_port(), "", None);
        }
        deployment.assert_ready();
        deployment
    }

    /// Adds a replica unless there is one, and waits until it is in sync.
    pub fn add_replica(&mut self) {
        if self.servers.len() == 1 {
            self.spawn(free_port(), &format!("--replicaof 127.0.0.1 {}", self.servers[0].port()), None);
            self.assert_ready();
        }
    }

    fn spawn_cluster(&mut self) {
        let ports = [(); HA_MODE_NODES].map(|()| free_port());
        let seeds = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
        fs::write(self.dir.path().join("secret"), "a secret of sufficient length").expect("write the secret");
        for port in ports {
            let service_port = free_port();
            let args = format!(
                "--cluster-mode ha --service-port {service_port} --cluster-port {} \
                 --cluster-seeds {seeds} --cluster-initial-nodes {HA_MODE_NODES} \
                 --cluster-secret-file ../secret",
                free_port()
            );
            self.spawn(port, &args, Some(Endpoint::Tcp(service_port)));
        }
    }

    fn spawn(&mut self, port: u16, role_args: &str, service: Option<Endpoint>) {
        let dir = self.dir.path().join(self.servers.len().to_string());
        fs::create_dir(&dir).expect("create a directory");
        let mut args = format!("--port {port} --bind 127.0.0.1 {} {role_args}", self.options.common_args());
        let endpoint = service.unwrap_or_else(|| self.listen(port, &dir, &mut args));
        args += &self.flavor_args(&dir);
        let mut command = Command::new(&self.program.path);
        command.args(args.split_whitespace());
        command.env("LD_PRELOAD", self.files.dir.path().join("slow_disk.so"));
        command.env("DISK_FILE", self.dir.path().join("disk"));
        if self.has_container() {
            // A group of version 2, whose path leads from /sys/fs/cgroup to the server's directory.
            fs::write(dir.join("cgroup"), format!("0::/../../..{}", dir.display())).expect("write the group");
            fs::write(dir.join("memory.max"), (CONTAINER_MB << 20).to_string()).expect("write the limit");
            fs::write(dir.join("memory.swap.max"), "0").expect("write the limit");
            command.env("CGROUP_FILE", dir.join("cgroup"));
        }
        self.servers.push(Server {
            process: ServerProcess::spawn(&mut command, &dir, port),
            command,
            endpoint,
            earlier_crash: None,
        });
    }

    /// Adds the arguments for the actors' endpoint to `args`.
    fn listen(&self, port: u16, dir: &Path, args: &mut String) -> Endpoint {
        if self.options.has(Feature::UnixSocket) {
            *args += &format!(" --unixsocket {}/socket", dir.display());
            return Endpoint::Unix(dir.join("socket"));
        }
        if self.options.has(Feature::Tls) {
            let (tls_port, files) = (free_port(), self.files.dir.path().display());
            *args += &format!(" --tls-port {tls_port} --tls-auth-clients no");
            *args += &format!(" --tls-cert-file {files}/tls.crt --tls-key-file {files}/tls.key");
            return Endpoint::Tls(tls_port, Arc::clone(&self.files.tls));
        }
        Endpoint::Tcp(port)
    }

    fn flavor_args(&self, dir: &Path) -> String {
        let has_aof = self.options.has(Feature::Aof);
        if has_aof {
            fs::write(dir.join("config.toml"), include_str!("../../../config.toml")).expect("copy the file");
        }
        // With a log, all flavors wait for the disk, as AiKv does by default.
        let durability = format!(" --appendfsync always --appendonly {}", if has_aof { "yes" } else { "no" });
        durability
            + &match self.program.flavor {
                Flavor::Redis => String::new(),
                Flavor::AiKv => format!(" --metrics-port 0{}", self.options.cold_value_args()),
                Flavor::PlainAiKv => {
                    format!(
                        " --metrics-port 0 --snapshot-method fork --debug-large-read-elements {}",
                        i32::MAX
                    )
                }
            }
    }

    fn assert_ready(&mut self) {
        let is_ready = eventually(|| self.is_ready());
        let logs: Vec<String> = self.servers.iter().map(|server| server.process.log()).collect();
        assert!(is_ready, "{} is not ready:\n{}", self.program.name(), logs.join("\n"));
    }

    /// Returns true if there is one primary, and all other servers are in sync with it.
    pub fn is_ready(&self) -> bool {
        let infos: Vec<String> = self.servers.iter().map(Server::info).collect();
        let count = |line: &str| infos.iter().filter(|info| info.lines().any(|other| other == line)).count();
        let is_formed = |server: &Server| {
            server.call("CLUSTER INFO").is_some_and(|reply| reply.text().contains("cluster_state:ok"))
        };
        count("loading:0") == infos.len()
            && count("role:master") == 1
            && count("master_link_status:up") == infos.len() - 1
            && (!self.is_cluster() || self.servers.iter().all(is_formed))
    }

    pub fn has_container(&self) -> bool {
        self.options.has(Feature::Container) && self.program.flavor != Flavor::Redis
    }

    pub fn is_cluster(&self) -> bool {
        self.options.topology == Topology::Ha && self.program.flavor != Flavor::Redis
    }

    pub fn program(&self) -> &Program {
        self.program
    }

    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    pub fn servers_mut(&mut self) -> &mut [Server] {
        &mut self.servers
    }

    /// Returns the position of a node in [`Deployment::servers`]. Without a replica, returns the primary.
    pub fn position(&self, node: Node) -> usize {
        let is_leader = |server: &Server| self.is_cluster() && server.info().contains("role:master");
        let primary = self.servers.iter().position(is_leader).unwrap_or(0);
        match node {
            Node::Primary => primary,
            Node::Replica => (primary + 1) % self.servers.len(),
        }
    }

    pub fn server(&self, node: Node) -> &Server {
        &self.servers[self.position(node)]
    }

    /// Returns the endpoint for the client with the given number. A cluster's clients use all its nodes.
    pub fn endpoint(&self, node: Node, client: usize) -> Endpoint {
        let position = if self.is_cluster() { client % self.servers.len() } else { self.position(node) };
        self.servers[position].endpoint.clone()
    }

    /// Connects to the primary, through the service port in HA mode.
    pub fn data_client(&self) -> Option<Client> {
        match self.servers[0].endpoint {
            Endpoint::Tcp(port) => connect(port),
            Endpoint::Unix(_) | Endpoint::Tls(..) => self.servers[0].connect(),
        }
    }

    /// Applies to each fsync and write that starts from now on.
    pub fn set_disk(&self, disk: Disk) {
        let fields = [disk.fsync.as_micros() as u64, disk.bytes_per_second.unwrap_or(0)];
        // The servers have mapped the file, so it must never be truncated or replaced.
        let file =
            File::options().write(true).create(true).truncate(false).open(self.dir.path().join("disk"));
        let bytes = fields.map(u64::to_ne_bytes).concat();
        file.and_then(|mut file| file.write_all(&bytes)).expect("write the disk file");
    }
}
