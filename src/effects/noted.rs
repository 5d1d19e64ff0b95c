//! The effects of the running unit, in order, until its end; and how they are written: with the database they
//! are for, and as a transaction where they belong together. Knows no position and no sink.

use crate::command::Propagate;
use crate::command::spec::Flags;
use crate::command::table::Command;
use crate::keyspace::change::ChangeLog;
use crate::resp::{Args, push_request};

/// Most bytes of the buffer that are kept from one unit to the next.
const BUFFER_KEPT_BYTES: usize = 1 << 20;

/// How the effects of a unit belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Together {
    /// All or none of them: more than one is wrapped in MULTI and EXEC.
    Whole,
    /// Each by itself: removals of keys whose time was over, or that had to make room. What a command did
    /// belongs together all the same.
    Apart,
}

/// What a unit has done so far.
#[derive(Default)]
pub struct Noted {
    /// The effects as requests. What has to stand before the first one is known only at the unit's end.
    buffer: Vec<u8>,
    /// How many there are.
    count: usize,
    /// The databases of the first and the last one.
    first_db: usize,
    last_db: usize,
    /// The database that is selected at the end of the stream.
    pub selected: Option<usize>,
}

impl Noted {
    /// See [`super::Effects::note`].
    #[inline]
    pub fn note(
        &mut self,
        changes: &mut ChangeLog,
        db: usize,
        command: &Command,
        args: Args<'_>,
        how: Propagate,
    ) {
        match how {
            // What a transaction or script did was noted by its inner commands.
            Propagate::Verbatim if command.is(Flags::EXEC) || command.is(Flags::SCRIPT_RUNNER) => {}
            Propagate::Never => {}
            Propagate::Verbatim | Propagate::Always => {
                self.push_removals(changes);
                self.push(db, args);
            }
            Propagate::As(commands) => {
                self.push_removals(changes);
                commands.iter().for_each(|args| self.push(db, args.as_args()));
            }
        }
    }

    /// Adds an effect.
    pub fn push(&mut self, db: usize, args: Args<'_>) {
        if self.is_empty() {
            self.first_db = db;
        } else if db != self.last_db {
            push_select(&mut self.buffer, db);
        }
        push_request(&mut self.buffer, args.iter());
        (self.count, self.last_db) = (self.count + 1, db);
    }

    /// Adds what the keyspace has removed by itself.
    #[inline]
    fn push_removals(&mut self, changes: &mut ChangeLog) {
        changes.take_implicit().for_each(|(db, args)| self.push(db, args.as_args()));
    }

    /// Whether there is none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Forgets all effects, and what the keyspace removed since the last one. If there are any, `take` gets
    /// their bytes and the database that is selected behind them.
    pub fn end(&mut self, changes: &mut ChangeLog, together: Together, take: impl FnOnce(&[u8], usize)) {
        let apart = self.is_empty() && together == Together::Apart;
        self.push_removals(changes);
        if self.is_empty() {
            return;
        }
        let mut head = Vec::new();
        if std::mem::take(&mut self.count) > 1 && !apart {
            push_request(&mut head, [&b"MULTI"[..]].into_iter());
            push_request(&mut self.buffer, [&b"EXEC"[..]].into_iter());
        }
        if self.selected.replace(self.last_db) != Some(self.first_db) {
            push_select(&mut head, self.first_db);
        }
        if !head.is_empty() {
            self.buffer.splice(..0, head);
        }
        take(&self.buffer, self.last_db);
        // At once: what a big unit left would count as used memory, and keep the next write out.
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_KEPT_BYTES);
    }
}

fn push_select(out: &mut Vec<u8>, db: usize) {
    push_request(out, [&b"SELECT"[..], db.to_string().as_bytes()].into_iter());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::OwnedArgs;

    #[test]
    fn a_big_unit_leaves_no_big_buffer() {
        let (mut noted, mut taken) = (Noted::default(), 0);
        let set = OwnedArgs::from_slices(&[b"SET", b"k", &[b'v'; 1000]]);
        (0..5000).for_each(|_| noted.push(0, set.as_args()));
        noted.end(&mut ChangeLog::default(), Together::Whole, |bytes, _| taken = bytes.len());
        assert!(taken > 5_000_000 && noted.is_empty());
        assert!(noted.buffer.capacity() <= BUFFER_KEPT_BYTES);
    }
}
