//! What a primary sends, taken in by its replica: the talk before, a snapshot, and then the stream of what
//! the primary did. A command of the stream runs in `call` like everyone's, as if keys had no deadlines,
//! and its bytes are handed on as they came, so that all servers behind one primary have the same stream.
//!
//! The old data is served, or not, as the options say, until the new data is to take its place.

use super::Server;
use super::life::What;
use super::load::{Asked, Fed, From, Load};
use super::running::Prepared;
use crate::command::Outcome;
use crate::command::args::{db_index, is};
use crate::command::error::DB_OUT_OF_RANGE;
use crate::command::spec::Flags;
use crate::config::{DisklessLoad, PropagationErrorBehavior};
use crate::effects::{History, HistoryId, Position};
use crate::keyspace::access::{AccessClock, Policy};
use crate::keyspace::{Db, Expiry, Keyspace};
use crate::persist::Persist;
use crate::persist::load::{Duplicates, Loading};
use crate::rdb::Progress;
use crate::replication::incoming::{End, First, Taken};
use crate::replication::link::{Heard, Phase};
use crate::resp::request::Limits;
use crate::resp::{Args, Input};
use crate::script::functions::Policy as LibraryPolicy;
use crate::server::request::Turn;
use crate::session::client::{Blocked, Client, Role};
use crate::session::gates;
use crate::sys::background::Background;
use crate::sys::file::{self, rename_durably};
use crate::sys::process;
use crate::sys::signals::{self, Urgency};
use std::path::{Path, PathBuf};

/// Longest line that a primary says before it sends data, in bytes.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// Room for what comes at once while a snapshot does, in bytes.
const BULK_BYTES: usize = 256 * 1024;
/// Bytes of a snapshot that may wait to be loaded.
const UNREAD_MAX: usize = 4 << 20;

/// Whether there is more to do with what has come.
#[derive(PartialEq, Eq)]
enum Step {
    Again,
    Enough,
}

impl Server {
    /// The turn of the client that stands for the primary.
    #[cold]
    pub(super) fn run_link(&mut self, mut client: Box<Client>) -> Turn {
        client.active_ms = self.time.now.mono_ms();
        self.keyspace.touching = true;
        if self.runner.is_parked() {
            // Nothing else may touch the data.
            client.input.hold(true);
            self.clients.put(client);
            return Turn::More;
        }
        while client.close.is_none() && client.blocked.is_none() && self.link_step(&mut client) == Step::Again
        {
        }
        let is_stuck = self.replication.link.as_ref().is_some_and(|link| link.stuck);
        let may_go_on = client.close.is_none() && client.blocked.is_none() && !is_stuck;
        let more = may_go_on && client.input.has_more();
        self.clients.put(client);
        if more { Turn::More } else { Turn::Done }
    }

    fn link_step(&mut self, client: &mut Client) -> Step {
        let heard_ms = self.time.now.mono_ms();
        let stuck = self.cannot_write_down();
        let Some(link) = &mut self.replication.link else { return Step::Enough };
        if link.client != Some(client.id) {
            return Step::Enough;
        }
        link.heard_ms = heard_ms;
        match &link.phase {
            Phase::Talking(_) => self.hear_line(client),
            Phase::Receiving(_) => self.receive(client),
            Phase::Up if self.life.paused().is_some() => {
                client.input.hold(true);
                self.waits.wait(client, Blocked::Postponed);
                Step::Enough
            }
            Phase::Up if stuck => {
                if !std::mem::replace(&mut link.stuck, true) {
                    log::warn!(
                        target: "aikv",
                        "Replica is unable to write to disk: it does nothing more until it can \
                         (replica-ignore-disk-write-errors)"
                    );
                }
                client.input.hold(true);
                Step::Enough
            }
            Phase::Up => self.apply_stream(client),
            // What follows the snapshot waits until that is loaded.
            Phase::Loading | Phase::Down(_) | Phase::Connecting => {
                client.input.hold(true);
                Step::Enough
            }
        }
    }

    /// Whether what the primary does would not be on this server's disk, as it should.
    pub(super) fn cannot_write_down(&self) -> bool {
        self.armed & gates::DISK != 0 && !self.config.replica_ignore_disk_write_errors
    }

    // ---- before any data ----

    fn hear_line(&mut self, client: &mut Client) -> Step {
        let Some(line) = take_line(client) else { return Step::Enough };
        let me = self.introduction();
        let Some(link) = &mut self.replication.link else { return Step::Enough };
        match link.hear(&line, &me) {
            Heard::Nothing => {}
            Heard::Say(bytes) => client.reply.raw(&bytes),
            Heard::Continue(id) => {
                self.failover_answered(true);
                client.db = self.effects.selected();
                self.continue_stream(id);
                self.effects.relay(&[], client.db);
            }
            Heard::Snapshot => self.failover_answered(true),
            Heard::Failed(why) => {
                log::warn!(target: "aikv", "{why}");
                client.close_now();
                self.failover_answered(false);
            }
        }
        Step::Again
    }

    /// The primary goes on where this server stands.
    fn continue_stream(&mut self, id: Option<HistoryId>) {
        let Some(link) = &mut self.replication.link else { return };
        let Some((asked, at)) = link.have.clone() else { return };
        (link.phase, link.down_since_s) = (Phase::Up, None);
        let id = id.unwrap_or_else(|| asked.clone());
        if id != self.effects.history().id {
            log::info!(target: "aikv", "Master replication ID changed to {id}");
            // Replicas have to hear of it: they come back at once and lack nothing.
            self.close_replicas();
            let before = (asked != id).then_some((asked, at));
            self.effects.follow(History { id, before }, at);
        }
        self.effects.share();
        self.effects.keep_backlog(self.config.repl_backlog_size);
        log::info!(
            target: "aikv",
            "MASTER <-> REPLICA sync: Master accepted a Partial Resynchronization."
        );
        self.rearm();
        self.resume_log();
    }

    // ---- a snapshot ----

    fn receive(&mut self, client: &mut Client) -> Step {
        let Some(Phase::Receiving(incoming)) = self.replication.link.as_mut().map(|link| &mut link.phase)
        else {
            return Step::Enough;
        };
        if incoming.end.is_some() {
            return if incoming.has_file() {
                self.receive_to_file(client)
            } else {
                self.receive_to_memory(client)
            };
        }
        let Some(line) = take_line(client) else { return Step::Enough };
        match incoming.begin(&line) {
            First::Alive => Step::Again,
            First::Begins => self.begin_receiving(client),
            First::Failed(why) => {
                log::warn!(target: "aikv", "{why}");
                if let Some(link) = &mut self.replication.link {
                    link.put_off();
                }
                client.close_now();
                Step::Enough
            }
        }
    }

    /// Whether a snapshot is loaded as it comes.
    fn loads_at_once(&self) -> bool {
        match self.config.repl_diskless_load {
            DisklessLoad::Disabled => false,
            DisklessLoad::Swapdb => true,
            DisklessLoad::OnEmptyDb => {
                (0..self.keyspace.databases()).all(|db| self.keyspace.db(db).is_empty())
            }
        }
    }

    fn begin_receiving(&mut self, client: &mut Client) -> Step {
        client.input.widen(BULK_BYTES);
        let at_once = self.loads_at_once();
        let Some(link) = &mut self.replication.link else { return Step::Enough };
        let Phase::Receiving(incoming) = &mut link.phase else { return Step::Enough };
        let (to, total) = (if at_once { "to parser" } else { "to disk" }, incoming.total);
        match &incoming.end {
            Some(End::Mark(_)) => log::info!(
                target: "aikv",
                "MASTER <-> REPLICA sync: receiving streamed RDB from master with EOF {to}"
            ),
            _ => log::info!(
                target: "aikv",
                "MASTER <-> REPLICA sync: receiving {total} bytes from master {to}"
            ),
        }
        if !at_once {
            if let Err(error) = incoming.write_to(unfinished(process::pid())) {
                log::warn!(
                    target: "aikv",
                    "Opening the temp file needed for MASTER <-> REPLICA synchronization: {error}"
                );
                link.put_off();
                client.close_now();
            }
            return Step::Again;
        }
        // The same stream at another time: until the new data is there, the old may be read.
        let same = link.coming.as_ref().is_some_and(|(id, _)| *id == self.effects.history().id);
        let swap = self.config.repl_diskless_load == DisklessLoad::Swapdb;
        if !swap {
            self.empty_for_sync();
        }
        let spare = swap.then(|| self.spare_keyspace());
        let loading = Box::new(self.disk(|_, world| Loading::fed(total, world)));
        log::info!(target: "aikv", "MASTER <-> REPLICA sync: Loading DB in memory");
        let load = Load { from: From::Primary(Fed { loading, spare }), asked: Asked::Primary };
        match swap && same {
            true => {
                self.load = Some(load);
                self.life.load_aside();
                self.rearm();
            }
            false => self.begin_load(What::Sync, load),
        }
        Step::Again
    }

    fn spare_keyspace(&self) -> Box<Keyspace> {
        let access = AccessClock::new(Policy::from_config(&self.config), self.time.now.wall_ms);
        // It only takes in: nothing is dropped there.
        let (seed, background) = (process::os_random_u64(), Background::inline());
        let mut spare = Keyspace::new(self.keyspace.databases(), access, seed, background);
        spare.expiry = Expiry::Ignore;
        spare.begin(self.time.now.wall_ms);
        Box::new(spare)
    }

    fn receive_to_file(&mut self, client: &mut Client) -> Step {
        let Some(link) = &mut self.replication.link else { return Step::Enough };
        let Phase::Receiving(incoming) = &mut link.phase else { return Step::Enough };
        let bytes = client.input.unparsed();
        let length = bytes.len();
        let taken = incoming.take(bytes);
        self.replication.counts.input_bytes += length as u64;
        match taken {
            Ok(Taken::All) => {
                client.input.pass(length);
                client.input.widen(BULK_BYTES);
                Step::Enough
            }
            Ok(Taken::Whole(length)) => {
                client.input.pass(length);
                client.input.hold(true);
                self.load_received(client)
            }
            Err(error) => {
                log::warn!(
                    target: "aikv",
                    "Write error or short write writing to the DB dump file needed for MASTER <-> REPLICA \
                     synchronization: {error}"
                );
                link.put_off();
                client.close_now();
                Step::Enough
            }
        }
    }

    /// The file is whole: it becomes the snapshot of this server and is loaded.
    fn load_received(&mut self, client: &mut Client) -> Step {
        let Some(link) = &mut self.replication.link else { return Step::Enough };
        let Phase::Receiving(incoming) = std::mem::replace(&mut link.phase, Phase::Loading) else {
            return Step::Enough;
        };
        let path = PathBuf::from(&self.config.dbfilename);
        let opened = incoming.finish().and_then(|temporary| {
            // A child that saves the old data must not take the place of the new.
            self.disk(Persist::begin_sync);
            rename_durably(&temporary, &path)
                .inspect_err(|_| drop(file::remove(&temporary)))
                .and_then(|()| self.disk(|_, world| Loading::open(&path, world)))
                .inspect_err(|_| self.persist.snapshots.call_off_reload())
        });
        match opened {
            Ok(loading) => {
                self.empty_for_sync();
                log::info!(target: "aikv", "MASTER <-> REPLICA sync: Loading DB in memory");
                let load = Load { from: From::Snapshot(Box::new(loading)), asked: Asked::Primary };
                self.begin_load(What::Sync, load);
            }
            Err(error) => {
                log::warn!(
                    target: "aikv",
                    "Failed trying to load the MASTER synchronization DB from disk: {error}"
                );
                client.close_now();
                if let Some(link) = &mut self.replication.link {
                    link.put_off();
                }
                self.resume_log();
            }
        }
        Step::Enough
    }

    fn receive_to_memory(&mut self, client: &mut Client) -> Step {
        let Some(Phase::Receiving(incoming)) = self.replication.link.as_mut().map(|link| &mut link.phase)
        else {
            return Step::Enough;
        };
        let Some(From::Primary(fed)) = self.load.as_mut().map(|load| &mut load.from) else {
            return Step::Enough;
        };
        let feed = fed.loading.feed();
        if feed.unread() > UNREAD_MAX || feed.has_items() {
            // It is loaded more slowly than it comes.
            client.input.hold(true);
            return Step::Enough;
        }
        let bytes = client.input.unparsed();
        let length = match &mut incoming.end {
            Some(End::Length(left)) => {
                let length = bytes.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= length as u64;
                length
            }
            _ => bytes.len(),
        };
        feed.push(&bytes[..length]);
        if incoming.end == Some(End::Length(0)) {
            // It would else wait for the rest of a snapshot that is longer than the primary said.
            feed.end();
        }
        incoming.received += length as u64;
        self.replication.counts.input_bytes += length as u64;
        client.input.pass(length);
        client.input.hold(matches!(incoming.end, Some(End::Length(0))));
        client.input.widen(BULK_BYTES);
        Step::Enough
    }

    /// Loads on what a primary sends. True when all of it is there, with its mark.
    pub(super) fn load_fed_on(&mut self, fed: &mut Fed) -> Result<bool, String> {
        let Fed { loading, spare } = fed;
        let stepped = self.disk(|_, world| {
            if let Some(spare) = spare {
                std::mem::swap(world.keyspace, spare);
            }
            let stepped = loading.load_some(world, u64::MAX, Duplicates::Refuse);
            if let Some(spare) = spare {
                std::mem::swap(world.keyspace, spare);
            }
            stepped
        });
        if stepped.map_err(|error| error.to_string())? == Progress::More {
            return Ok(false);
        }
        let Some(Phase::Receiving(incoming)) = self.replication.link.as_mut().map(|link| &mut link.phase)
        else {
            return Err("the connection with the primary has ended".to_owned());
        };
        let rest = loading.feed().rest();
        match &incoming.end {
            Some(End::Mark(mark)) if rest.len() < mark.len() && mark.starts_with(rest) => Ok(false),
            Some(End::Mark(mark)) if rest == &mark[..] => Ok(true),
            Some(End::Length(0)) if rest.is_empty() => Ok(true),
            _ => Err("Replication stream EOF marker is broken".to_owned()),
        }
    }

    /// The data is about to be replaced by a primary's: nobody may go on with the old stream.
    pub(super) fn empty_for_sync(&mut self) {
        self.close_replicas();
        self.disk(Persist::begin_sync);
        log::info!(target: "aikv", "MASTER <-> REPLICA sync: Flushing old data");
        self.enter_unit();
        let flushed = self.keyspace.flush(None);
        self.drop_databases(flushed);
        drop(self.runner.scripts.functions.flush());
        self.leave_unit();
        // What is here until the new data is whole is no part of any stream: nobody may go on from it.
        self.rename_stream();
        if let Some(link) = &mut self.replication.link {
            link.have = None;
        }
    }

    fn drop_databases(&self, databases: Vec<Db>) {
        let weight = databases.iter().map(Db::len).sum();
        self.keyspace.drop_later(Box::new(databases), weight);
    }

    /// A loading for the primary's sake has failed, or its end will not come. What was there is kept,
    /// unless it had to make room.
    pub(super) fn abandon_sync(&mut self) {
        let Some(load) = self.load.take_if(|load| matches!(load.asked, Asked::Primary)) else { return };
        log::warn!(
            target: "aikv",
            "Internal error in RDB reading offset {}: the connection with the primary has ended",
            load.progress().loaded_bytes
        );
        self.sync_failed(load);
    }

    pub(super) fn sync_failed(&mut self, load: Load) {
        if let From::Primary(Fed { spare: Some(mut spare), .. }) = load.from {
            log::info!(target: "aikv", "MASTER <-> REPLICA sync: Discarding temporary DB in background");
            self.drop_databases(spare.flush(None));
        } else {
            self.empty_for_sync();
        }
        self.life.serve();
        signals::set_urgency(Urgency::Normal);
        let Some(link) = &mut self.replication.link else { return self.rearm() };
        if link.client.is_some() {
            // It has come as it is, and would not be better at once.
            link.put_off();
        }
        link.phase = Phase::Down(self.time.now.mono_ms() + std::mem::take(&mut link.wait_ms));
        if let Some(slot) = link.client.take().and_then(|id| self.clients.slot_of(id)) {
            self.close_client(slot, crate::session::client::Close::Now);
        }
        self.rearm();
    }

    /// The data of the primary is there.
    pub(super) fn take_up_data(&mut self, from: From) {
        let (stream_db, libraries) = match from {
            From::Snapshot(loading) => {
                self.remove_sync_file();
                (loading.stream_db(), None)
            }
            From::Primary(Fed { mut loading, spare }) => {
                if let Some(spare) = spare {
                    self.swap_in(*spare);
                }
                (loading.stream_db(), Some(loading.take_libraries()))
            }
            From::Log(..) => unreachable!("a primary sends no log"),
        };
        if let Some(libraries) = libraries {
            drop(self.runner.scripts.functions.flush());
            for source in libraries {
                let functions = &mut self.runner.scripts.functions;
                let loaded = functions.without_limit(|f| f.load(&source, LibraryPolicy::Append, || false));
                if let Err(error) = loaded {
                    let error = String::from_utf8_lossy(error.as_bytes()).into_owned();
                    log::warn!(target: "aikv", "A library of the primary cannot be loaded: {error}");
                }
            }
        }
        let Some(link) = &mut self.replication.link else { return };
        let (id, at) = link.coming.take().unwrap_or_else(|| (super::replicas::new_id(), Position::default()));
        (link.phase, link.down_since_s, link.failures) = (Phase::Up, None, 0);
        let client = link.client.and_then(|id| self.clients.slot_of(id));
        self.replace_stream(id, at);
        self.effects.relay(&[], stream_db);
        self.effects.share();
        self.effects.keep_backlog(self.config.repl_backlog_size);
        log::info!(target: "aikv", "MASTER <-> REPLICA sync: Finished with success");
        self.keyspace.changes.dirty += 1;
        self.replication.wrote_itself = false;
        if client.is_none() {
            // The primary went while its data was being loaded.
            let (have, now) = (self.effects.known_place(), self.time.now);
            if let Some(link) = &mut self.replication.link {
                (link.phase, link.have) = (Phase::Down(now.mono_ms()), have);
                link.down_since_s = Some(now.wall_ms / 1000);
            }
        }
        if let Some(mut client) = client.and_then(|slot| self.clients.take(slot)) {
            client.db = stream_db;
            client.woken = true;
            self.clients.put(client);
        }
        self.rearm();
        self.report_progress();
        self.resume_log();
        self.wake_for_new_data();
    }

    /// Other data are here, and their stream goes on at this position.
    pub(super) fn replace_stream(&mut self, id: HistoryId, at: Position) {
        self.effects.replace(History { id, before: None }, at);
        self.clients.begin_at(at);
    }

    /// Who waits for keys may find them in the new data.
    pub(super) fn wake_for_new_data(&mut self) {
        self.waits.replaced();
        self.serve_ready();
    }

    /// Lets data that was loaded beside the old take its place.
    fn swap_in(&mut self, spare: Keyspace) {
        self.close_replicas();
        self.disk(Persist::begin_sync);
        log::info!(target: "aikv", "MASTER <-> REPLICA sync: Swapping active DB with loaded DB");
        self.enter_unit();
        let old = self.keyspace.take_over(spare);
        self.drop_databases(old);
        self.leave_unit();
        log::info!(target: "aikv", "MASTER <-> REPLICA sync: Discarding old DB in background");
    }

    // ---- the stream ----

    /// Does what the primary did, as far as it has come, and hands it on.
    fn apply_stream(&mut self, client: &mut Client) -> Step {
        let mut input = std::mem::take(&mut client.input);
        let whole = self.repeat_batch(client, &mut input);
        let taken = input.taken();
        self.replication.counts.input_bytes += taken.len() as u64;
        self.hand_on(client.db, &taken[..whole], &taken[whole..]);
        if let Some(error) = input.take_error() {
            log::warn!(target: "aikv", "Protocol error from the primary: {}", error.0);
            client.close_now();
        }
        client.input = input;
        if self.replication.link.as_ref().is_some_and(|link| link.asked) {
            client.reply.raw(&self.progress());
            if let Some(link) = &mut self.replication.link {
                link.asked = false;
            }
        }
        Step::Enough
    }

    /// Does a batch of what a primary did. Gives the bytes of the input up to the end of the last whole unit.
    pub(super) fn repeat_batch(&mut self, client: &mut Client, input: &mut Input) -> usize {
        input.parse(Limits { bulk_bytes_max: i64::MAX as u64, unauthenticated: false });
        let mut batch = std::mem::take(&mut self.batch);
        batch.clear();
        self.set_applying(true);
        if self.armed & gates::MEMORY != 0 {
            self.make_room();
        }
        let outer = std::mem::replace(&mut self.unit.no_waiting, true);
        let mut whole = 0;
        for at in 0.. {
            let Some((prepared, request)) = self.next_prepared(client.db, input, &mut batch, at) else {
                break;
            };
            if !self.repeat(client, prepared, input.args(request)) {
                client.close_now();
                break;
            }
            if client.multi.is_none() {
                whole = input.taken().len();
            }
            if client.close.is_some() {
                break;
            }
        }
        self.unit.no_waiting = outer;
        self.set_applying(false);
        self.batch = batch;
        whole
    }

    /// Whole units go into the stream as they came; the beginning of one waits for its end.
    fn hand_on(&mut self, db: usize, whole: &[u8], begun: &[u8]) {
        let Some(link) = &mut self.replication.link else { return };
        if !whole.is_empty() {
            if link.open_unit.is_empty() {
                self.effects.relay(whole, db);
            } else {
                let mut unit = std::mem::take(&mut link.open_unit);
                unit.extend_from_slice(whole);
                self.effects.relay(&unit, db);
            }
            self.effects.release();
        }
        link.open_unit.extend_from_slice(begun);
    }

    /// Does again what the primary did. False if the stream cannot be followed from here on.
    fn repeat(&mut self, client: &mut Client, prepared: Prepared, args: Args<'_>) -> bool {
        // What clients may not use, or by another name, a server does itself: when a key expires, say.
        let command = prepared.command.or_else(|| self.table.original(&args));
        client.last_command = command;
        client.commands += 1;
        let Some(command) = command.filter(|command| self.is_runnable(command, &args)) else {
            self.note_unknown(Role::Primary, &String::from_utf8_lossy(args.get(0)));
            return true;
        };
        if let Some(multi) = &mut client.multi
            && !command.is(Flags::IMMEDIATE_IN_MULTI)
        {
            let fits = !self.selects_nothing(&args);
            if fits {
                multi.queue.push(command, &args, prepared.hashed);
            } else {
                self.lacks_database();
            }
            return fits;
        }
        let (begun, errors) = (self.begin(client), self.stats.counters.error_replies);
        // What it would wait for is of no interest here.
        if let Outcome::Free(garbage) = self.call(client, command, args, prepared.hashed) {
            self.keyspace.background().drop_later(garbage.value, garbage.weight);
        }
        if self.clients.has_monitors() {
            self.feed_monitors(client, command, args);
        }
        let mut fits = true;
        if errors != self.stats.counters.error_replies
            && let Some(error) = first_error(&client.reply.since(begun.mark))
        {
            self.note_divergence(Role::Primary, &error, command.spec.name);
            fits = error.as_bytes() != DB_OUT_OF_RANGE.as_bytes();
        }
        client.reply.rewind(begun.mark);
        self.finish(client, command, Some(&args), begun);
        if !fits {
            self.lacks_database();
        }
        fits
    }

    /// Whether a command selects a database that is not here: what comes behind it would change another one.
    pub(super) fn selects_nothing(&self, args: &Args<'_>) -> bool {
        is(args.get(0), "select") && db_index(args.get(1), self.keyspace.databases()).is_err()
    }

    /// What comes next is meant for a database that is not here, and would change another one.
    fn lacks_database(&mut self) {
        log::error!(target: "aikv", "The primary uses more databases than `databases` allows here");
        if let Some(link) = &mut self.replication.link {
            link.put_off();
        }
    }

    /// The primary used a command that is not here.
    pub(super) fn note_unknown(&mut self, role: Role, name: &str) {
        self.note_divergence(role, &format!("ERR unknown command '{name}'"), name);
    }

    /// Something that the primary did, or the log holds, cannot be done here: the data is not the same.
    #[cold]
    pub(super) fn note_divergence(&mut self, role: Role, error: &str, command: &str) {
        let (me, other) = match role {
            Role::Primary => ("replica", "master"),
            _ => ("server", "AOF-loading-client"),
        };
        self.stats.counters.unexpected_error_replies += 1;
        let after = format!("'{error}' after processing the command '{command}'");
        log::warn!(
            target: "aikv",
            "== CRITICAL == This {me} is sending an error to its {other}: {after}"
        );
        let ends = match self.config.propagation_error_behavior {
            PropagationErrorBehavior::Ignore => false,
            PropagationErrorBehavior::Panic => role != Role::Primary || self.config.replica_read_only,
            PropagationErrorBehavior::PanicOnReplicas => {
                role == Role::Primary && self.config.replica_read_only
            }
        };
        if ends {
            self.fail(format!("This {me} panicked sending an error to its {other} after {after}"));
        }
    }
}

/// Bytes of an error that are logged: a script can make one of any length.
const LOGGED_BYTES_MAX: usize = 4096;

/// The first error in a reply, which may be that of a transaction.
pub(super) fn first_error(reply: &[u8]) -> Option<String> {
    let line = reply.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"-"))?;
    let logged = &line[..line.len().min(LOGGED_BYTES_MAX)];
    Some(String::from_utf8_lossy(logged).trim_end().to_owned())
}

/// The next line of what has come, without its end. A line that does not end closes the connection.
fn take_line(client: &mut Client) -> Option<Vec<u8>> {
    let bytes = client.input.unparsed();
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        if bytes.len() > LINE_BYTES_MAX {
            log::warn!(target: "aikv", "The primary sends a line that does not end: disconnecting");
            client.close_now();
        }
        return None;
    };
    let line = bytes[..end].strip_suffix(b"\r").unwrap_or(&bytes[..end]).to_vec();
    client.input.pass(end + 1);
    Some(line)
}

/// Where a snapshot that this process receives is until it is whole.
pub(super) fn unfinished(pid: u32) -> PathBuf {
    Path::new(".").join(format!("temp-sync-{pid}.rdb"))
}
