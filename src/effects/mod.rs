//! The stream of effects: what commands did to the data, in order, as requests that do it again. Each byte
//! has a position. The log, replicas and a group of servers are *sinks*: each takes the same bytes at its own
//! pace and reports how safe they are with it. Come here to learn what is written for a command, and when a
//! reply may leave. Knows no file, no connection and no client.
//!
//! The way of an effect: [`Effects::note`] encodes it while a unit runs; [`Effects::seal`] at its end
//! gives it a position; sinks [`Effects::take`] it and [`Effects::confirm`] it; [`Effects::open`] is the
//! position up to which the promise of the configuration is kept.
//!
//! - `noted`: the running unit. `tape`: the bytes. `promise`: what replies wait for, also after the
//!   configuration has changed. `recent`: which keys have writes that are not safe yet.

mod noted;
mod promise;
mod recent;
mod tape;
#[cfg(test)]
mod tests;

pub use crate::collections::tape::View;
use crate::command::Propagate;
use crate::command::table::Command;
use crate::keyspace::change::{Change, ChangeLog};
use crate::resp::{Args, OwnedArgs};
use noted::Noted;
pub use noted::Together;
use promise::Promises;
pub use promise::{Kept, Promise};
use recent::Recent;
use std::ops::{Add, AddAssign, Sub};
use tape::Tape;

/// A place in the stream: the number of bytes before it (Redis' replication offset).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

impl Position {
    /// Behind everything.
    pub const MAX: Position = Position(u64::MAX);
}

impl Add<u64> for Position {
    type Output = Position;

    fn add(self, bytes: u64) -> Position {
        Position(self.0.saturating_add(bytes))
    }
}

impl AddAssign<u64> for Position {
    fn add_assign(&mut self, bytes: u64) {
        self.0 += bytes;
    }
}

impl Sub for Position {
    type Output = u64;

    fn sub(self, before: Position) -> u64 {
        self.0 - before.0
    }
}

/// The name of a stream: forty hex digits (Redis' replication ID).
pub type HistoryId = String;

/// So much more than the backlog a replica may lack, if it is there.
const CHANCE_BYTES: u64 = 64 * 1024;

/// Which stream it is: positions of another one mean nothing here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Its name.
    pub id: HistoryId,
    /// The stream that it goes on from, and up to where the two are the same.
    pub before: Option<(HistoryId, Position)>,
}

/// What a sink is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The log of this server.
    Log,
    /// A replica. What it has not taken is kept: who may fall how far behind is the server's to say.
    Replica,
    /// The majority of a group.
    Group,
}

/// The name of a sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SinkId(u64);

/// Somebody who takes the effects. Always `synced <= written <= taken`.
struct Sink {
    id: SinkId,
    kind: Kind,
    taken: Position,
    written: Position,
    synced: Position,
}

impl Sink {
    /// Up to where it has the stream so safe.
    fn has(&self, kept: Kept) -> Position {
        if kept == Kept::Synced { self.synced } else { self.written }
    }
}

/// What a sink says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Report {
    /// It has everything up to here.
    Written(Position),
    /// It has everything up to here on disk.
    Synced(Position),
    /// It takes nothing more.
    Gone,
}

/// Some of the stream.
#[derive(Clone, Debug)]
pub struct Piece {
    /// The bytes.
    pub bytes: View,
    /// Whether something else may stand behind them: a unit ends there.
    pub ends_unit: bool,
}

/// The stream.
#[derive(Default)]
pub struct Effects {
    noted: Noted,
    tape: Tape,
    history: History,
    sinks: Vec<Sink>,
    next_sink: u64,
    /// Bytes that are kept for replicas that come back; 0: none.
    backlog_bytes: u64,
    /// The database that is selected at the end.
    db: usize,
    /// Whether the stream is another server's, handed on: what comes next will not name the database again.
    relays: bool,
    /// How often the stream became another one.
    turns: u64,
    /// Whether somebody else knows the stream by its name.
    told: bool,
    promises: Promises,
    recent: Recent,
    /// Up to where replies may leave.
    open: Position,
    /// Whether replies have to name what they depend on.
    holding: bool,
    /// Whether what is done now reaches the system later than the replies that tell of it would leave.
    late: bool,
}

// ---- what is done ----

impl Effects {
    /// Notes the effect of a command, behind what the keyspace removed by itself until then: `changes` holds
    /// it. An effect that was already there is older than both.
    #[inline]
    pub fn note(
        &mut self,
        changes: &mut ChangeLog,
        db: usize,
        command: &Command,
        args: Args<'_>,
        how: Propagate,
    ) {
        self.noted.note(changes, db, command, args, how);
    }

    /// Notes a command that nobody ran (DEBUG REPLICATE).
    pub fn note_also(&mut self, db: usize, args: OwnedArgs) {
        self.noted.push(db, args.as_args());
    }

    /// Whether nothing is noted.
    #[inline]
    pub fn is_unit_empty(&self) -> bool {
        self.noted.is_empty()
    }

    /// Ends a unit: what was noted, and what the keyspace removed since, gets its place in the stream. Gives
    /// the position behind it.
    pub fn seal(&mut self, changes: &mut ChangeLog, together: Together) -> Position {
        self.noted.end(changes, together, |bytes, db| {
            if !self.sinks.is_empty() || self.backlog_bytes > 0 {
                self.tape.append(bytes);
                self.db = db;
            }
        });
        self.tape.end()
    }

    /// Notes that a unit which was sealed changed something: who reads it depends on it.
    pub fn changed(&mut self, change: &Change) {
        self.recent.note(change, self.tape.end());
    }

    /// Takes over whole units of a primary as they came; `db` is the database that is selected behind it.
    pub fn relay(&mut self, bytes: &[u8], db: usize) -> Position {
        assert!(self.noted.is_empty(), "a server that follows does nothing of its own");
        self.tape.append(bytes);
        (self.db, self.relays) = (db, true);
        self.tape.end()
    }

    /// Says something to replicas that concerns no data (PING). It has its place in the stream like an
    /// effect.
    pub fn say(&mut self, words: &[&[u8]]) {
        let mut bytes = Vec::new();
        crate::resp::push_request(&mut bytes, words.iter().copied());
        self.tape.append(&bytes);
    }

    /// The database that is selected behind the last effect.
    pub fn selected(&self) -> usize {
        self.db
    }

    /// Whether the stream is another server's: what comes next will not name the database again.
    pub fn relays(&self) -> bool {
        self.relays
    }

    /// The next effect names its database: a reader begins there.
    pub fn forget_selected(&mut self) {
        self.noted.selected = None;
    }

    /// Goes on in another stream, or at another place of it. Nobody has taken anything of it yet.
    pub fn follow(&mut self, history: History, position: Position) {
        let end = self.tape.end();
        self.turns += 1;
        self.relays = false;
        self.told = false;
        self.history = history;
        if position != end {
            self.begin_at(position);
        }
        self.noted.selected = None;
        self.settle();
    }

    /// Goes on in another stream that has nothing of this one, be it at the same place.
    pub fn replace(&mut self, history: History, position: Position) {
        self.begin_at(position);
        self.follow(history, position);
    }

    fn begin_at(&mut self, position: Position) {
        self.tape.begin_at(position);
        self.recent = Recent::default();
        for sink in &mut self.sinks {
            (sink.taken, sink.written, sink.synced) = (position, position, position);
        }
        self.promises.give_up(position);
    }

    /// Which stream it is.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// A number that is another one after each [`Effects::follow`].
    pub fn turns(&self) -> u64 {
        self.turns
    }

    /// Notes that somebody else knows the stream by its name.
    pub fn share(&mut self) {
        self.told = true;
    }

    /// Whether somebody else may know the stream by its name, or the one that it goes on from.
    pub fn is_shared(&self) -> bool {
        self.told || self.history.before.is_some()
    }

    /// The name and place by which others know best what is here: as long as a new name was told to nobody
    /// and nothing was done under it, those of the stream before. Nothing, if not everything that was done
    /// is in the stream.
    pub fn known_place(&self) -> Option<(HistoryId, Position)> {
        let end = self.end();
        match &self.history.before {
            _ if !self.is_heard() => None,
            Some((id, at)) if *at == end && !self.told => Some((id.clone(), end)),
            _ => Some((self.history.id.clone(), end)),
        }
    }

    /// The position behind the last effect.
    #[inline]
    pub fn end(&self) -> Position {
        self.tape.end()
    }

    /// Bytes of memory that the stream takes.
    pub fn memory_bytes(&self) -> usize {
        self.tape.memory_bytes()
    }

    /// The position of the first effect that can still be taken.
    pub fn start(&self) -> Position {
        self.tape.start()
    }
}

// ---- who takes it ----

impl Effects {
    /// Nobody takes effects any more: this process is a copy that shares nothing with the server.
    pub fn silence(&mut self) {
        self.sinks.clear();
        self.backlog_bytes = 0;
        self.promises = Promises::default();
        self.settle();
    }

    /// Whether anybody takes effects; else nothing need be noted.
    pub fn is_heard(&self) -> bool {
        !self.sinks.is_empty() || self.backlog_bytes > 0
    }

    /// Lets somebody take the stream from a position on; the next effect names its database. Nothing if that
    /// position is not there any more.
    pub fn join(&mut self, kind: Kind, from: Position) -> Option<SinkId> {
        // What is there by chance, in one block with a long unit, counts only as far as another block would.
        let by_chance = kind == Kind::Replica && from + CHANCE_BYTES < self.kept_from();
        if from < self.start() || from > self.end() || by_chance {
            return None;
        }
        self.forget_selected();
        self.told |= kind == Kind::Replica;
        self.next_sink += 1;
        let id = SinkId(self.next_sink);
        // What a replica has it says itself.
        let has = if kind == Kind::Replica { Position::default() } else { from };
        self.sinks.push(Sink { id, kind, taken: from, written: has, synced: has });
        self.settle();
        Some(id)
    }

    /// Keeps so many bytes for replicas that come back; 0: none.
    pub fn keep_backlog(&mut self, bytes: u64) {
        self.backlog_bytes = bytes;
        self.tape.block_for(bytes);
        self.release();
    }

    /// Bytes that are kept for replicas that come back; 0: none.
    pub fn backlog(&self) -> u64 {
        self.backlog_bytes
    }

    fn sink(&self, id: SinkId) -> &Sink {
        self.sinks.iter().find(|sink| sink.id == id).expect("a sink is there until it is gone")
    }

    fn sink_mut(&mut self, id: SinkId) -> &mut Sink {
        self.sinks.iter_mut().find(|sink| sink.id == id).expect("a sink is there until it is gone")
    }

    /// Up to where a sink has taken the stream.
    pub fn taken(&self, id: SinkId) -> Position {
        self.sink(id).taken
    }

    /// Up to where a sink has it on disk.
    pub fn synced(&self, id: SinkId) -> Position {
        self.sink(id).synced
    }

    /// Up to where a sink has it at all.
    pub fn written(&self, id: SinkId) -> Position {
        self.sink(id).written
    }

    /// What a sink has not had, at most so many bytes; nothing when it has everything.
    pub fn take(&mut self, id: SinkId, max: usize) -> Option<Piece> {
        let from = self.taken(id);
        assert!(from >= self.start(), "what a sink has not taken is kept");
        let (bytes, ends_unit) = self.tape.read(from, max)?;
        self.sink_mut(id).taken = from + bytes.len() as u64;
        Some(Piece { bytes, ends_unit })
    }

    /// Lets a sink pass over everything there is.
    pub fn skip(&mut self, id: SinkId) {
        let end = self.end();
        self.sink_mut(id).taken = end;
    }

    /// Forgets what everybody has taken.
    pub fn release(&mut self) {
        self.tape.release(self.kept_from());
    }

    /// From where on the stream is kept on purpose: for who takes it, and for replicas that come back.
    fn kept_from(&self) -> Position {
        let end = self.end();
        let held = self.sinks.iter().map(|sink| sink.taken).min().unwrap_or(end);
        held.min(Position(end.0.saturating_sub(self.backlog_bytes)))
    }

    /// A sink tells how far it is.
    pub fn confirm(&mut self, id: SinkId, report: Report) {
        match report {
            Report::Written(position) => {
                let sink = self.sink_mut(id);
                sink.written = sink.written.max(position);
            }
            Report::Synced(position) => {
                let sink = self.sink_mut(id);
                sink.written = sink.written.max(position);
                sink.synced = sink.synced.max(position);
            }
            Report::Gone => {
                let kind = self.sink(id).kind;
                self.sinks.retain(|sink| sink.id != id);
                if kind != Kind::Replica {
                    self.promises.give_up(self.tape.end());
                }
            }
        }
        self.settle();
    }
}

// ---- what replies may count on ----

impl Effects {
    /// How safe all that comes from now on has to be in the log of this server. What came before is waited
    /// for as it was promised.
    pub fn promise_here(&mut self, here: Kept) {
        self.promise(Promise { here, ..self.promises.current() });
    }

    /// The same of the majority of a group.
    pub fn promise_quorum(&mut self, quorum: bool) {
        self.promise(Promise { quorum, ..self.promises.current() });
    }

    fn promise(&mut self, promise: Promise) {
        self.promises.change(self.tape.end(), promise);
        self.settle();
    }

    /// What older promises still wait for cannot be had. Who waited for a write of its own must not be
    /// answered any more.
    pub fn give_up(&mut self) {
        self.promises.give_up(self.tape.end());
        self.settle();
    }

    /// The log cannot write at the end of each turn, or can again.
    pub fn write_late(&mut self, late: bool) {
        self.late = late;
        self.settle();
    }

    /// Up to where a promise is fulfilled.
    pub fn reach(&self, promise: Promise) -> Position {
        reach(&self.sinks, promise)
    }

    /// Up to where replies may leave.
    #[inline]
    pub fn open(&self) -> Position {
        self.open
    }

    /// Whether replies have to name what they depend on.
    #[inline]
    pub fn is_holding(&self) -> bool {
        self.holding
    }

    /// Whether the log has to be synced for the sake of an older promise.
    pub fn owes_sync(&self) -> bool {
        self.promises.owe_sync()
    }

    /// What a reader of keys may have seen; without keys: everything.
    pub fn depends<'a>(&self, db: usize, keys: impl Iterator<Item = &'a [u8]>) -> Position {
        let mut keys = keys.peekable();
        match keys.peek() {
            None => self.end(),
            Some(_) => {
                let last = keys.map(|key| self.recent.of_key(db, key)).max();
                last.filter(|position| *position > self.open).unwrap_or_default()
            }
        }
    }

    /// Computes anew what follows from sinks and promises.
    fn settle(&mut self) {
        let sinks = &self.sinks;
        self.open = self.promises.open(|promise| reach(sinks, promise));
        // Under a laxer promise replies leave unasked only when nothing from before is on its way any more.
        self.holding = self.promises.hold() || self.late || (self.holding && self.open < self.tape.end());
    }
}

/// Up to where a promise is fulfilled by these sinks.
fn reach(sinks: &[Sink], promise: Promise) -> Position {
    let of = |kind: Kind| sinks.iter().filter(move |sink| sink.kind == kind);
    let mut upto = Position::MAX;
    if promise.here != Kept::Nowhere {
        upto = of(Kind::Log).map(|log| log.has(promise.here)).min().unwrap_or_default();
    }
    if promise.replicas > 0 {
        let mut theirs: Vec<Position> = of(Kind::Replica).map(|r| r.has(promise.there)).collect();
        theirs.sort_unstable_by(|a, b| b.cmp(a));
        upto = upto.min(theirs.get(promise.replicas as usize - 1).copied().unwrap_or_default());
    }
    if promise.quorum {
        upto = upto.min(of(Kind::Group).map(|group| group.synced).min().unwrap_or_default());
    }
    upto
}
