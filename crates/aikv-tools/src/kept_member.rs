//! Converts the Raft snapshot and log in a `kept-shard-*` directory to an AOF, for `aikv --restore`.

use aikv::command_table;
use aikv::{AuxField, read_aux_fields};
use aikv_cluster::wal;
use aikv_config::Config;
use aikv_db::command::spec::Flags;
use aikv_db::resp::{QueryBuffer, RequestLimits, push_request};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

/// Writes an AOF with an RDB preamble. Entries beyond the stored commit index are included, because that
/// index lags behind the acknowledged writes. Administrative commands are left out, because they need a
/// cluster.
pub(super) fn write_aof(kept: &Path, target: &Path) -> io::Result<()> {
    let (log, table) = (wal::read_kept_member(kept)?, command_table());
    let (mut aof, mut db) = (BufWriter::new(File::create(target)?), b"0".to_vec());
    if !log.snapshot.data.is_empty() {
        let rdb = wal::snapshot_data_path(&log.snapshot.data);
        io::copy(&mut File::open(&rdb)?, &mut aof)?;
        // The entries continue in the database that was selected at the snapshot.
        let mut fields = read_aux_fields(&Config::default(), &File::open(&rdb)?).into_iter();
        db = fields.find(|AuxField { name, .. }| name == "repl-stream-db").map_or(db, |field| field.value);
    }
    let mut commands = Vec::new();
    push_request(&mut commands, [&b"SELECT"[..], &db[..]].into_iter());
    aof.write_all(&commands)?;
    for payload in log.payloads() {
        let mut input = QueryBuffer::new();
        input.feed(&payload);
        commands.clear();
        loop {
            input.parse(RequestLimits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false });
            while let Some(request) = input.next_request() {
                let args = input.args(request);
                if !table.resolve(&args).is_some_and(|command| command.spec.flags.any(Flags::ADMIN)) {
                    push_request(&mut commands, args.iter());
                }
            }
            if !input.has_more() {
                break;
            }
        }
        aof.write_all(&commands)?;
    }
    aof.flush()
}
