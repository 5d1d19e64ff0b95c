//! Describes all contents of an RDB file or an AOF base except for the keys. Foreground saves, fork children
//! and snapshot threads all write through [`SnapshotFile`].

use super::PersistCtx;
use crate::aof::rewrite::{self, RewriteOptions};
use crate::rdb::{self, RdbPurpose, RdbWriteOptions, SaveObserver};
use aikv_db::keyspace::dataset::Dataset;
use aikv_db::search::saved::SavedCatalog;
use aikv_sys::file::{SequentialFile, WritebackMode};
use std::io::{self, Seek, Write};
use std::path::Path;

pub(super) enum SnapshotFormat {
    Rdb(RdbWriteOptions),
    /// An AOF base under `aof-use-rdb-preamble no`.
    Commands(RewriteOptions),
}

/// The options, function libraries and search indexes of a file, fixed at the time of the snapshot.
pub(super) struct SnapshotFile {
    format: SnapshotFormat,
    libraries: Vec<Vec<u8>>,
    pub(crate) writeback: WritebackMode,
}

impl SnapshotFile {
    pub(super) fn new(ctx: &PersistCtx<'_>, mut format: SnapshotFormat) -> SnapshotFile {
        match &mut format {
            SnapshotFormat::Rdb(options) => options.search = SavedCatalog::with_graphs_of(ctx.search),
            SnapshotFormat::Commands(options) => options.search = SavedCatalog::definitions_of(ctx.search),
        }
        let is_incremental = match &format {
            SnapshotFormat::Rdb(options) if options.purpose == RdbPurpose::Snapshot => {
                ctx.config.rdb_save_incremental_fsync
            }
            _ => ctx.config.aof_rewrite_incremental_fsync,
        };
        let writeback = if is_incremental { WritebackMode::Incremental } else { WritebackMode::AtEnd };
        let libraries = ctx.functions.sources().into_iter().map(Vec::from).collect();
        SnapshotFile { format, libraries, writeback }
    }

    /// Writes the contents and returns their size in bytes.
    pub(super) fn write_to(
        &self,
        mut sink: impl Write + Seek,
        dataset: &dyn Dataset,
        observer: &mut dyn SaveObserver,
    ) -> io::Result<u64> {
        let libraries: Vec<&[u8]> = self.libraries.iter().map(Vec::as_slice).collect();
        match &self.format {
            SnapshotFormat::Rdb(options) => {
                rdb::write(sink, dataset, &libraries, options, observer).map(|(_, written)| written.bytes)
            }
            SnapshotFormat::Commands(options) => {
                rewrite::write(&mut sink, dataset, &libraries, options.clone(), observer)
            }
        }
    }

    /// Creates the file, fsyncs it and returns its size in bytes.
    pub(super) fn save(
        &self,
        path: &Path,
        dataset: &dyn Dataset,
        observer: &mut dyn SaveObserver,
    ) -> io::Result<u64> {
        let mut file = SequentialFile::create(path, self.writeback)?;
        let size = self.write_to(&mut file, dataset, observer)?;
        file.finish().map(|()| size)
    }
}
