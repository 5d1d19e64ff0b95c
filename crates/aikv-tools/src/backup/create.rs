//! Creates one backup. The shards are fetched one after another, so the memory use does not depend on their
//! number. Each snapshot is parsed and checksummed on its way to the sink.

use super::manifest::{
    self, BackupName, INCOMPLETE_FILE, MANIFEST_FILE, Manifest, OPTIONS_FILE, Shard, USERS_FILE,
};
use super::store::{FileWriter, Sink, join, write_file};
use super::{catalog, settings};
use crate::command_line::Endpoint;
use crate::connection::{Access, Address, Connection};
use crate::full_resync::Stream;
use crate::layout::{Info, Layout, Primary};
use crate::loss::Loss;
use crate::{ToolResult, full_resync, warn};
use aikv_persistence::rdb::skim::{RdbSummary, skim};
use aikv_sys::util::hash_slot::{SLOTS, key_slot};
use aikv_sys::util::memsize::human_bytes;
use aikv_sys::version::AIKV_VERSION;
use jiff::Timestamp;
use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How often a backup starts again after slots have moved or a shard has failed over.
const MAX_RETRIES: u32 = 2;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_READ_AHEAD_BYTES: usize = 32 << 20;

/// The counters of the current attempt. `Display` gives the progress bar.
#[derive(Default)]
pub(super) struct Progress {
    expected_keys: AtomicU64,
    keys: AtomicU64,
    bytes: AtomicU64,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.keys.load(Relaxed);
        let percent = (100 * keys / self.expected_keys.load(Relaxed).max(1)).min(100);
        let bar = "#".repeat(percent as usize / 4);
        write!(f, "[{bar:25}] {percent:3}%  {keys} keys, {}", human_bytes(self.bytes.load(Relaxed)))
    }
}

/// The reason why an attempt has failed.
enum Failure {
    /// Another attempt may succeed.
    LayoutChanged(String),
    Other(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Failure {
        Failure::Other(reason)
    }
}

/// A backup that has just been completed.
pub(super) struct Created {
    pub name: String,
    pub manifest: Manifest,
}

impl Created {
    /// Runs after the backup is stored, because its keys are worth keeping without the options.
    pub(super) fn check_options(&self, loss: Loss) -> ToolResult<()> {
        if self.manifest.users.is_none() || self.manifest.options.is_some() {
            return Ok(());
        }
        loss.omit(
            "The backup has the keys and the users, but not the cluster's options, which this user may not \
             read on this server. Upgrade the server, or use a user with +config|get",
        )
    }
}

pub(super) struct Job {
    address: Address,
    access: Access,
    source: String,
    source_id: String,
    progress: Arc<Progress>,
}

impl Job {
    /// Identifies the source by `name`, or else by its own ID. Fails if neither exists and `needs_identity`
    /// is set, because an address can lead to different servers.
    pub(super) fn new(
        Endpoint { address, access }: Endpoint,
        name: Option<String>,
        needs_identity: bool,
        progress: Arc<Progress>,
    ) -> ToolResult<Job> {
        let info = Info::fetch(&mut Connection::open(&address, &access)?)?;
        let id = Some(info.field("backup_source_id")).filter(|id| !id.is_empty());
        if needs_identity && name.is_none() && id.is_none() {
            return Err(format!(
                "{address} has no lasting ID by which --keep could recognize its backups. Add --name with a \
                 name that no other server uses"
            ));
        }
        let source_id = id.map_or_else(|| describe_address(&address), str::to_owned);
        let source = name.unwrap_or_else(|| source_id.clone());
        Ok(Job { address, access, source, source_id, progress })
    }

    /// Returns the name by which the retention groups backups.
    pub(super) fn source(&self) -> &str {
        &self.source
    }

    fn connect(&self, address: &Address) -> ToolResult<Connection> {
        Connection::open(address, &self.access)
    }

    pub(super) fn run(&self, sink: &dyn Sink) -> ToolResult<Created> {
        let mut retries = 0;
        loop {
            let started = super::now();
            let name = BackupName::generate(started, &self.source);
            let failure = match self.attempt(sink, &name, started) {
                Ok(manifest) => {
                    let _manifest_overrides_it =
                        sink.as_store().map(|store| store.delete(&join(&name, INCOMPLETE_FILE)));
                    return Ok(Created { name, manifest });
                }
                Err(failure) => failure,
            };
            let _later_run_retries =
                sink.as_store().map(|store| catalog::delete(store, &name, manifest::is_backup_file));
            match failure {
                Failure::LayoutChanged(_) if retries < MAX_RETRIES => retries += 1,
                Failure::LayoutChanged(reason) | Failure::Other(reason) => return Err(reason),
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn attempt(&self, sink: &dyn Sink, name: &str, started: Timestamp) -> Result<Manifest, Failure> {
        let mut seed = self.connect(&self.address)?;
        let info = Info::fetch(&mut seed)?;
        let primaries = self.plan(&mut seed)?;
        sink.as_store().map(|store| catalog::mark_incomplete(store, name)).transpose()?;
        let (mut users, mut options, mut shards) = (None, None, Vec::new());
        let mut format = manifest::FORMAT;
        if info.is_aikv() {
            let (acl, json) = (settings::fetch_users(&mut seed)?, settings::fetch_options(&mut seed, &info)?);
            if settings::has_roles(&acl) {
                format = manifest::FORMAT_WITH_ROLES;
            }
            users = Some(write_file(sink, name, USERS_FILE, &acl)?);
            options = json.map(|json| write_file(sink, name, OPTIONS_FILE, &json)).transpose()?;
        }
        for (index, primary) in primaries.iter().enumerate() {
            shards.push(
                self.save_shard(primary, FileWriter::create(sink, name, &manifest::shard_file(index))?)?,
            );
        }
        let (time, source, tool_version) =
            (format!("{started:.3}"), self.source.clone(), AIKV_VERSION.to_owned());
        let manifest = Manifest {
            format,
            time,
            source,
            source_id: Some(self.source_id.clone()),
            tool_version,
            shards,
            users,
            options,
        };
        sink.as_store().map(|store| catalog::check_files(store, name, &manifest)).transpose()?;
        let json = serde_json::to_vec_pretty(&manifest).expect("the manifest is serializable");
        write_file(sink, name, MANIFEST_FILE, &json)?;
        Ok(manifest)
    }

    /// Returns the servers to read from, and resets the progress.
    fn plan(&self, seed: &mut Connection) -> Result<Vec<Primary>, Failure> {
        let mut primaries = Layout::fetch(seed).map_err(Failure::LayoutChanged)?.primaries;
        primaries.retain(Primary::has_slots);
        if !manifest::covers_each_slot_once(primaries.iter().flat_map(Primary::slots)) {
            return Err(Failure::LayoutChanged(format!(
                "Not every slot of the cluster of {} has a primary. Run redis-cli --cluster check",
                self.address
            )));
        }
        let keys =
            |primary: &Primary| Ok(Info::fetch(&mut self.connect(&primary.address)?)?.key_counts().keys);
        self.progress.expected_keys.store(primaries.iter().map(keys).sum::<ToolResult<u64>>()?, Relaxed);
        self.progress.keys.store(0, Relaxed);
        self.progress.bytes.store(0, Relaxed);
        Ok(primaries)
    }

    /// Checks that a server has current data for exactly the planned slots. The epoch reveals a slot that has
    /// moved away and back.
    fn check_shard(server: &mut Connection, planned: &Primary) -> Result<Info, Failure> {
        let (info, address) = (Info::fetch(server)?, &planned.address);
        let layout = Layout::fetch(server).map_err(Failure::LayoutChanged)?;
        let is_unchanged = |now: &Primary| {
            now.id == planned.id && now.epoch == planned.epoch && now.slots().eq(planned.slots())
        };
        if !layout.primaries.iter().any(is_unchanged) {
            return Err(Failure::LayoutChanged(format!(
                "{address} has resharded or failed over during the backup. Repeat the backup later"
            )));
        }
        // A standby that has lost its source may have the only copy of some writes.
        if !info.is_primary() && !info.is_standby() && info.field("master_link_status") != "up" {
            return Err(Failure::Other(format!(
                "{address} is a replica without a link to its primary, so its data may be outdated. Repair \
                 the link, or back up the primary"
            )));
        }
        Ok(info)
    }

    fn save_shard(&self, primary: &Primary, mut writer: FileWriter<'_>) -> Result<Shard, Failure> {
        let mut link = self.connect(&primary.address)?;
        let info = Job::check_shard(&mut link, primary)?;
        if info.is_standby() && info.field("standby_state") != "streaming" {
            warn(&format!(
                "{} is a standby that is not streaming, so its data may be outdated",
                primary.address
            ));
        }
        let summary = self.transfer(link, primary, &mut writer);
        let reconnected = self.connect(&primary.address).map_err(Failure::from);
        let summary = match reconnected.and_then(|mut server| Job::check_shard(&mut server, primary)) {
            // A failover also breaks the transfer.
            Err(changed @ Failure::LayoutChanged(_)) => return Err(changed),
            checked => summary.and_then(|summary| checked.map(|_| summary))?,
        };
        let version_of = |server| {
            let version = info.field(&format!("{server}_version"));
            (!version.is_empty()).then(|| format!("{server} {version}"))
        };
        Ok(Shard {
            address: primary.address.to_string(),
            server_version: ["aikv", "valkey", "redis"].into_iter().find_map(version_of).unwrap_or_default(),
            rdb_version: summary.version,
            slots: primary.slot_ranges().to_vec(),
            keys: summary.keys,
            file: writer.finish()?,
        })
    }

    fn transfer(
        &self,
        mut link: Connection,
        primary: &Primary,
        writer: &mut FileWriter<'_>,
    ) -> Result<RdbSummary, Failure> {
        let address = &primary.address;
        let input = full_resync::request(&mut link, Stream::Unwanted)
            .map_err(|error| error.explain("aikv backup"))?
            .rdb;
        let input = ReadAhead { input, buffer: VecDeque::new(), error: None };
        let mut tee = Tee { input, writer, progress: &self.progress, written: Ok(()) };
        let is_owned: Vec<bool> = (0..SLOTS).map(|slot| primary.has_slot(slot)).collect();
        let (has_all_slots, mut foreign_slot) = (!is_owned.contains(&false), None);
        let summary = skim(&mut tee, &mut |key| {
            self.progress.keys.fetch_add(1, Relaxed);
            if !has_all_slots && !is_owned[usize::from(key_slot(key))] {
                foreign_slot = Some(key_slot(key));
            }
        });
        tee.written?;
        if let Some(slot) = foreign_slot {
            return Err(Failure::LayoutChanged(format!(
                "{address} has keys in slot {slot}, which it does not own. If no slots are moving, see \
                 'Recover stray keys' in docs/guides/cluster-recovery.md"
            )));
        }
        Ok(summary
            .map_err(|error| format!("Cannot read the snapshot of {address}: {error}. See its server log"))?)
    }

    /// Records a successful backup on each shard of an AiKv source.
    pub(super) fn record(&self) -> ToolResult<()> {
        let mut seed = self.connect(&self.address)?;
        if Info::fetch(&mut seed)?.is_aikv() {
            for primary in Layout::fetch(&mut seed)?.primaries {
                self.connect(&primary.address)?.call(&[b"BACKUP", b"RECORD"])?;
            }
        }
        Ok(())
    }
}

/// Several machines may back up their own 127.0.0.1:6379 to one location.
fn describe_address(address: &Address) -> String {
    if address.is_local() {
        format!("{address} on {}", aikv_sys::process::hostname())
    } else {
        address.to_string()
    }
}

/// Keeps a snapshot flowing while a part is sent, which can take longer than the source's `repl-timeout`.
struct ReadAhead<'a> {
    input: Box<dyn Read + 'a>,
    buffer: VecDeque<u8>,
    /// The error that follows the bytes in `buffer`.
    error: Option<io::Error>,
}

impl ReadAhead<'_> {
    /// Reads at half the pace of the sink, so that the buffer also lasts for a retry of the part.
    fn keep_pace(&mut self, sent_bytes: usize) {
        let wanted = (sent_bytes / 2).min(MAX_READ_AHEAD_BYTES - self.buffer.len());
        if self.error.is_none() {
            self.error = io::copy(&mut (&mut self.input).take(wanted as u64), &mut self.buffer).err();
        }
    }
}

impl Read for ReadAhead<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if !self.buffer.is_empty() {
            return self.buffer.read(out);
        }
        self.error.take().map_or_else(|| self.input.read(out), Err)
    }
}

/// Writes everything that the parser reads.
struct Tee<'a, 'b> {
    input: ReadAhead<'a>,
    writer: &'a mut FileWriter<'b>,
    progress: &'a Progress,
    /// Keeps an error of the sink from being reported as one of the source.
    written: ToolResult<()>,
}

impl Read for Tee<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(out)?;
        self.progress.bytes.fetch_add(count as u64, Relaxed);
        if let Err(error) = self.writer.write(&out[..count], &mut |sent| self.input.keep_pace(sent)) {
            self.written = Err(error);
            return Err(io::ErrorKind::Other.into());
        }
        Ok(count)
    }
}
