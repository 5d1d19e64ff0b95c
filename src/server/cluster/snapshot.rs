//! Saves and loads Raft snapshots, which hold the dataset and the other replicated state.

use crate::cluster::data_files::{
    BACKLOG_FIELD, OPTIONS_FIELD, ROLE_FIELD, SCRIPT_FIELD, USER_FIELD, read_aux_fields,
};
use crate::cluster::ha::standby::{StandbyState, to_json};
use crate::cluster::handover::Handover;
use crate::cluster::private_record::PrivateRecord;
use crate::cluster::settings::options::OptionValues;
use crate::cluster::state::ClusterState;
use crate::cluster::state::data_state::DataState;
use crate::lifecycle::LoadSource;
use crate::server::Server;
use crate::server::persistence::state::{LoadInput, LoadJob, LoadRequester};
use crate::server::replication::primary::new_repl_id;
use crate::server::settings::options::adopt_options;
use aikv_clients::acl::ReplicatedUsers;
use aikv_cluster::ids::LogIndex;
use aikv_cluster::multi_raft::ClusterRequest;
use aikv_cluster::raft_group::{ApplyResult, GroupSnapshot};
use aikv_cluster::wal;
use aikv_db::propagation::ReplOffset;
use aikv_db::resp::OwnedArgs;
use aikv_persistence::manager::rdb::load::RdbLoad;
use aikv_persistence::replication::BacklogUse;
use aikv_sys::log;
use aikv_sys::util::quote::{join_args, split_args};
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::sync::atomic::Ordering;

impl Server {
    pub(super) fn load_raft_snapshot(&mut self, snapshot: &GroupSnapshot) {
        let path = wal::snapshot_data_path(&snapshot.data);
        // Open the file only once, and before the data changes. The WAL thread can delete it at any time.
        let file = match (!snapshot.data.is_empty()).then(|| File::open(&path)).transpose() {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let node = self.cluster.expect_node();
                node.shard.wait_for_next_snapshot();
                let (member_id, data) = (node.shard.member_id(), snapshot.data.clone());
                return node.send(ClusterRequest::SnapshotMissing { member_id, data });
            }
            Err(error) => return self.exit_with_error(load_failure(&path, &error)),
        };
        // The writes in the snapshot cause no keyspace events.
        self.close_reader_subscribers();
        self.empty_for_full_resync();
        if self.cluster.expect_node().shard.data() == DataState::PartialUnit {
            self.wait_for_freed_dataset();
        }
        *self.cluster.handover_mut() = Handover::default();
        self.search.begin_catch_up();
        let node = self.cluster.expect_node();
        let commit_index = LogIndex(node.raft_status.commit_index.load(Ordering::Relaxed));
        node.shard.record_snapshot_load(snapshot.last_included.index, commit_index);
        let Some(mut file) = file else {
            // The whole log follows, so the offsets must start where they did on the other members.
            self.reset_repl_stream(new_repl_id(), ReplOffset(0));
            self.apply_backlog_use(BacklogUse::None);
            self.with_users(|users| users.restore_replicated_users(ReplicatedUsers::default()));
            adopt_options(self, OptionValues::default());
            self.adopt_standby_state(StandbyState::default());
            self.with_node(ClusterState::impose_definitions);
            self.restart_aof_if_stopped();
            return self.cluster.expect_node().send_apply_result(ApplyResult::SnapshotLoaded);
        };
        match restore_from_snapshot(self, &file, &path)
            .and_then(|()| file.rewind())
            .and_then(|()| self.with_persistence(|_, ctx| RdbLoad::from_file(file, &path, ctx)))
        {
            Ok(loading) => {
                self.cluster.expect_node().record_snapshot_size(loading.total_bytes);
                let load =
                    LoadJob { input: LoadInput::Rdb(Box::new(loading)), requester: LoadRequester::RaftGroup };
                self.start_load(LoadSource::FullResync, load);
                // Start loading now, so that a small snapshot finishes before any client sees `LOADING`.
                self.step_load(u64::MAX);
            }
            Err(error) => self.exit_with_error(load_failure(&path, &error)),
        }
    }

    /// Resumes normal operation after a Raft snapshot has been loaded.
    pub(crate) fn on_raft_snapshot_loaded(&mut self, snapshot: &RdbLoad) {
        if !self.cluster.is_enabled() {
            return;
        }
        let position = snapshot.repl_position();
        let repl_id = if position.replid.is_empty() { new_repl_id() } else { position.replid };
        self.reset_repl_stream(repl_id, ReplOffset(position.offset));
        // If the cluster was created from an RDB file, that file may select a database that does not exist
        // here. No Raft entry depends on that selection, so fall back to database 0.
        let db = snapshot.stream_db();
        self.repl_stream.forward(&[], if db < self.keyspace.databases() { db } else { 0 });
        self.with_users(|users| {
            users.restore_replicated_users(ReplicatedUsers::decode(snapshot.replicated_users()))
        });
        self.with_node(ClusterState::impose_definitions);
        self.cluster.expect_node().stats.snapshots_loaded += 1;
        self.cluster.expect_node().replay_cost.on_snapshot_loaded();
        self.repl_stream.mark_shared();
        self.restart_aof_if_stopped();
        self.refresh_derived_state();
        self.serve_blocked_after_load();
        self.cluster.expect_node().send_apply_result(ApplyResult::SnapshotLoaded);
        self.run_apply_tasks();
    }

    pub(super) fn start_raft_snapshot(&mut self) {
        let node = self.cluster.expect_node();
        let Some(request_id) = node.snapshots.take_request() else { return };
        let source = node.shard.snapshot_source();
        let name = node.snapshots.next_file_name(self.time.clock.boot_time_us());
        let file = node.dir().join(name);
        self.repl_stream.mark_shared();
        let fields = snapshot_fields(self);
        let started = source.filter(|_| {
            let saving = self.with_persistence(|persist, ctx| persist.save_raft_snapshot(ctx, &file, fields));
            if let Err(error) = &saving {
                log::warn!("Failed to start a Raft snapshot: {error}");
                self.cluster.expect_node().stats.record_failed_snapshot();
            }
            saving.is_ok()
        });
        let node = self.cluster.expect_node();
        match started {
            Some(source) => {
                node.send_apply_result(ApplyResult::SnapshotStarted { seq: request_id, source });
                node.snapshots.start(request_id, file);
                node.history.handle().record_base_start();
                node.replay_cost.on_snapshot_started(self.time.now.mono(), node.data_bytes());
            }
            None => node.send_apply_result(ApplyResult::SnapshotFinished { seq: request_id, data: None }),
        }
    }
}

/// Returns the aux fields of a Raft snapshot: the replicated state that is not part of the dataset.
fn snapshot_fields(server: &Server) -> Vec<(&'static str, String)> {
    let text = |line: Vec<u8>| String::from_utf8(line).expect("non-ASCII bytes are escaped");
    // A sharded cluster keeps its users and options in the topology.
    let is_ha_mode = server.config.is_ha_mode();
    let users = if is_ha_mode { server.acl.replicated.encode() } else { Vec::new() };
    let users = users.into_iter().map(|user| (USER_FIELD, user));
    let scripts = server.scripting.scripts.cache.loaded_bodies();
    let mut fields: Vec<_> =
        users.chain(scripts.map(|body| (SCRIPT_FIELD, text(join_args([body]))))).collect();
    let options = server.cluster.options().replicated();
    if is_ha_mode && options.iter().next().is_some() {
        let line =
            PrivateRecord::Options(options.clone()).encode_as_ack(|args| join_args(args.iter().copied()));
        fields.push((OPTIONS_FIELD, text(line)));
    }
    if server.replication.backlog_use != BacklogUse::None {
        fields.push((BACKLOG_FIELD, server.replication.backlog_use.encode()));
    }
    if *server.cluster.standby_state() != StandbyState::default() {
        fields.push((ROLE_FIELD, to_json(server.cluster.standby_state())));
    }
    fields
}

/// Switches to the options, scripts and standby state of a Raft snapshot, undoing uncommitted changes. Runs
/// before the keys are loaded, because options determine their encodings.
fn restore_from_snapshot(server: &mut Server, file: &File, path: &Path) -> io::Result<()> {
    let cache = &mut server.scripting.scripts.cache;
    // The limit is that of the last scripting command, and the next one sets it again.
    cache.set_limit(0);
    if !cache.is_empty() {
        drop(cache.flush());
    }
    let mut options = OptionValues::default();
    let (mut backlog_use, mut standby_state) = (BacklogUse::None, StandbyState::default());
    for field in read_aux_fields(&server.config, file) {
        if field.name == BACKLOG_FIELD {
            backlog_use = BacklogUse::decode(&field.value).unwrap_or(BacklogUse::Replicas);
        }
        let words = split_args(&field.value).unwrap_or_default();
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        if field.name == OPTIONS_FIELD
            && let Ok(Some(PrivateRecord::Options(values))) =
                PrivateRecord::parse(OwnedArgs::from_slices(&words).as_args())
        {
            options = values;
        } else if field.name == ROLE_FIELD {
            standby_state = serde_json::from_slice(&field.value)?;
        } else if field.name == SCRIPT_FIELD
            && let Err(error) = cache.load(&words.concat())
        {
            log::warn!("Skipping a script in {}: {}", path.display(), error.as_bytes().escape_ascii());
        }
    }
    adopt_options(server, options);
    server.apply_backlog_use(backlog_use);
    server.adopt_standby_state(standby_state);
    Ok(())
}

fn load_failure(path: &Path, error: &io::Error) -> String {
    format!("Failed to load the Raft snapshot {}: {error}", path.display())
}
