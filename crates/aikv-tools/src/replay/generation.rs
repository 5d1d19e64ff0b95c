//! Reads a generation, which is an AOF base or a Raft snapshot with the log that follows it, and copies it up
//! to a position. A position is the number of commands of the log that precede it.

use crate::loss::Loss;
use aikv::{read_aux_fields, read_time_mark};
use aikv_cluster::ids::LogIndex;
use aikv_cluster::wal::{self, OpenedMember};
use aikv_config::Config;
use aikv_db::resp::{Args, OwnedArgs, QueryBuffer, RequestLimits, push_request};
use aikv_persistence::aof::manifest::{AofDir, Manifest};
use aikv_persistence::aof::opened::{IncrItem, OpenedAof};
use aikv_persistence::history::KeptGeneration;
use aikv_persistence::progress_bar::{ProgressBar, ProgressReader};
use aikv_sys::clock::UnixMs;
use aikv_sys::file;
use aikv_sys::util::num::parse_i64;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};

/// Tries three times, because a running server may be replacing the files.
pub(crate) fn open_with_retries<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    open().or_else(|_| open()).or_else(|_| open())
}

/// An item of a log.
pub(crate) enum Record<'a> {
    Command(Args<'a>),
    /// In an AOF: the following commands were written in the second that starts at this time.
    SecondStarts(UnixMs),
    /// In a Raft log: the preceding commands were written by this time.
    WrittenBy(UnixMs),
}

type Visit<'a> = &'a mut dyn FnMut(Record<'_>) -> io::Result<()>;

enum Log {
    Aof(OpenedAof),
    Raft(OpenedMember),
}

/// The open files of a generation.
pub(crate) struct Generation {
    path: PathBuf,
    log: Log,
    /// See [`KeptGeneration::successor`].
    pub successor: Option<u64>,
}

impl Generation {
    /// Opens an AOF by its manifest, or a Raft member by its directory.
    pub(crate) fn open(path: &Path) -> io::Result<Generation> {
        let successor = KeptGeneration::read(file::directory_of(path))?.and_then(|kept| kept.successor);
        let log = if file::is_dir(path)? {
            Log::Raft(open_with_retries(|| OpenedMember::open(path, successor.map(LogIndex)))?)
        } else {
            Log::Aof(open_with_retries(|| OpenedAof::open(path))?)
        };
        Ok(Generation { path: path.to_owned(), log, successor })
    }

    /// Returns the sequence number of the base, or the index of the snapshot.
    pub(crate) fn number(&self) -> u64 {
        match &self.log {
            Log::Aof(aof) => aof.manifest.base_seq(),
            Log::Raft(member) => member.snapshot_index().0,
        }
    }

    /// Returns the base, positioned at its start.
    fn base(&self) -> io::Result<Option<&File>> {
        let base = match &self.log {
            Log::Aof(aof) => aof.base(),
            Log::Raft(member) => member.rdb(),
        };
        base.map(|mut file| file.rewind().map(|()| file)).transpose()
    }

    /// The loader runs no commands from a `.base.rdb` file.
    fn base_name(&self) -> &str {
        match &self.log {
            Log::Aof(aof) => aof.files.first().map_or("", |base| &base.name),
            Log::Raft(_) => "snapshot.base.rdb",
        }
    }

    fn aux_field(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let fields = self.base()?.map(|rdb| read_aux_fields(&Config::default(), rdb)).unwrap_or_default();
        Ok(fields.into_iter().find(|field| field.name == name).map(|field| field.value))
    }

    /// Returns the Unix time in seconds at which the base was started. A base that was once a whole AOF has
    /// no such time.
    pub(crate) fn base_second(&self) -> io::Result<Option<i64>> {
        const HEAD_BYTES: u64 = 256;
        if self.base_name().ends_with(".base.rdb") {
            return Ok(self.aux_field("ctime")?.and_then(|text| parse_i64(&text)));
        }
        let Some(base) = self.base()?.filter(|_| self.base_name().ends_with(".base.aof")) else {
            return Ok(None);
        };
        let mut lines = BufReader::new(base.take(HEAD_BYTES)).lines().map_while(Result::ok);
        Ok(lines.find_map(|line| line.strip_prefix("#TS:")?.parse().ok()))
    }

    /// Passes the log to `visit`. With [`Loss::Accept`], a damaged log ends where the damage is noticed.
    pub(crate) fn read(&self, config: &Config, loss: Loss, visit: Visit<'_>) -> io::Result<()> {
        let result = match &self.log {
            Log::Aof(aof) => aof.read_incrs(config, &mut |item| match item {
                IncrItem::Command(args) => visit(Record::Command(args)),
                IncrItem::Timestamp(second) => {
                    visit(Record::SecondStarts(UnixMs::from_ms(second.saturating_mul(1000))))
                }
            }),
            Log::Raft(member) => self.read_raft_log(member, visit),
        };
        match result {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                loss.report(&format!("the rest of the log is unreadable: {error}")).map_err(io::Error::other)
            }
            result => result,
        }
    }

    fn read_raft_log(&self, member: &OpenedMember, visit: Visit<'_>) -> io::Result<()> {
        let invalid = |reason: String| io::Error::new(ErrorKind::InvalidData, reason);
        // The entries continue in the database that was selected at the snapshot.
        let db = self.aux_field("repl-stream-db")?.unwrap_or_else(|| b"0".to_vec());
        visit(Record::Command(OwnedArgs::from_slices(&[b"SELECT", &db]).as_args()))?;
        let (mut bar, mut done) = (ProgressBar::default(), 0);
        member.read_entries(&mut |commands| {
            done += 1;
            bar.draw(done, member.entry_count());
            let mut input = QueryBuffer::new();
            input.feed(commands);
            loop {
                input.parse(RequestLimits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false });
                while let Some(request) = input.next_request() {
                    let args = input.args(request);
                    visit(
                        read_time_mark(args)
                            .map_err(invalid)?
                            .map_or(Record::Command(args), Record::WrittenBy),
                    )?;
                }
                if let Some(error) = input.take_error() {
                    return Err(invalid(error.to_string()));
                }
                if !input.has_more() {
                    return Ok(());
                }
            }
        })
    }

    /// Writes the base and the log up to `position`, or all of the log, as a new AOF.
    pub(crate) fn copy_to(
        &self,
        aof_dir: &AofDir,
        position: Option<u64>,
        config: &Config,
        loss: Loss,
    ) -> io::Result<()> {
        file::create_dirs_durably(&aof_dir.path())?;
        let mut manifest = Manifest::default();
        if let Some(base) = self.base()? {
            let mut copy = BufWriter::with_capacity(1 << 20, file::create(&aof_dir.file(self.base_name()))?);
            io::copy(&mut ProgressReader::new(base, base.metadata()?.len()), &mut copy)?;
            copy.flush()?;
            manifest = Manifest::for_legacy_file(self.base_name());
        }
        let mut incr = BufWriter::new(file::create(&aof_dir.file(&manifest.new_incr("log")))?);
        let (mut remaining, mut bytes) = (position.unwrap_or(u64::MAX), Vec::new());
        self.read(config, loss, &mut |record| {
            if let (Record::Command(args), 1..) = (record, remaining) {
                remaining -= 1;
                bytes.clear();
                push_request(&mut bytes, args.iter());
                incr.write_all(&bytes)?;
            }
            Ok(())
        })?;
        if position.is_some() && remaining > 0 {
            return Err(io::Error::other("the log has become shorter; try again"));
        }
        incr.flush()?;
        manifest.store(&aof_dir.manifest_path())
    }

    /// Returns true if this log is known to belong to a node of a sharded cluster.
    pub(crate) fn is_of_shard(&self) -> bool {
        let Log::Raft(_) = &self.log else { return false };
        let mut node_dir = file::directory_of(&self.path).to_owned();
        if let Ok(Some(kept)) = KeptGeneration::read(&node_dir) {
            node_dir = file::directory_of(&node_dir).with_file_name(kept.owner);
        }
        wal::is_sharded_node(&node_dir)
    }
}
