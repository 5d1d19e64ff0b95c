//! Looking ahead: the commands of a batch are looked up together, and the memory of their keys and members is
//! fetched, so that the cache misses of a pipeline overlap. Runs nothing.

use super::Server;
use super::running::Prepared;
use crate::collections::hash::{hash_bytes, hash_key};
use crate::command::Hashed;
use crate::keyspace::Key;
use crate::resp::Input;
use crate::resp::request::Request;
use crate::session::client::Client;
use crate::value::{MemberTable, Stage};

/// How many members are looked for at once.
const MEMBERS_AHEAD: usize = 64;
/// For how many clients with single requests.
pub const CLIENTS_AHEAD: usize = 16;

impl Server {
    /// Fetches the memory of the keys that up to [`CLIENTS_AHEAD`] clients are likely to ask for next.
    pub fn prefetch_for(&self, slots: &[usize]) {
        if slots.len() < 2 {
            return;
        }
        let mut keys = [None; CLIENTS_AHEAD];
        for (key, client) in keys.iter_mut().zip(slots.iter().filter_map(|slot| self.clients.get(*slot))) {
            *key = client.input.likely_key().map(|key| (client.db, hash_key(key)));
        }
        let keys = || keys.iter().flatten();
        keys().for_each(|(db, hash)| self.keyspace.prefetch_bucket(*db, *hash));
        keys().for_each(|(db, hash)| self.keyspace.prefetch_entry(*db, *hash));
    }

    /// Looks up the commands of the ready requests and brings the memory of their keys into the cache.
    pub(super) fn prepare(&mut self, client: &Client, input: &Input) -> Vec<Prepared> {
        let mut batch = std::mem::take(&mut self.batch);
        batch.clear();
        for request in input.ready() {
            let args = input.args(*request);
            let command = self.table.resolve(&args);
            batch.push(Prepared { command, hashed: Hashed::default() });
        }
        if batch.len() > 1 {
            self.prefetch(client.db, input, &mut batch);
        }
        batch
    }

    /// Pass by pass: all buckets first, then all entries, so that the cache misses overlap.
    fn prefetch(&self, db: usize, input: &Input, batch: &mut [Prepared]) {
        let mut with_members = false;
        for (prepared, request) in batch.iter_mut().zip(input.ready()) {
            let Some(first_key) = prepared.command.map(|c| c.first_key).filter(|i| *i > 0) else { continue };
            let args = input.args(*request);
            let Some(key) = args.try_get(first_key) else { continue };
            let hash = hash_key(key);
            prepared.hashed = Hashed { index: first_key as u32, hash };
            match self.seat {
                None => self.keyspace.prefetch_bucket(db, hash),
                Some(_) => self.keyspace.prefetch_table(db, hash),
            }
            with_members |= prepared.command.is_some_and(|command| command.spec.member > 0);
        }
        if self.seat.is_some() {
            let found = || batch.iter().filter(|p| p.hashed.index > 0).map(|p| p.hashed.hash);
            found().for_each(|hash| self.keyspace.prefetch_directory(db, hash));
            found().for_each(|hash| self.keyspace.prefetch_bucket(db, hash));
        }
        for prepared in batch.iter().filter(|p| p.hashed.index > 0) {
            self.keyspace.prefetch_entry(db, prepared.hashed.hash);
        }
        if with_members {
            for (batch, ready) in batch.chunks(MEMBERS_AHEAD).zip(input.ready().chunks(MEMBERS_AHEAD)) {
                self.prefetch_members(db, input, batch, ready);
            }
        }
    }

    /// The same for members of big collections: their tables and elements are misses as well.
    fn prefetch_members(&self, db: usize, input: &Input, batch: &[Prepared], ready: &[Request]) {
        let mut found = [None::<(MemberTable<'_>, &[u8], u64)>; MEMBERS_AHEAD];
        for ((prepared, request), found) in batch.iter().zip(ready).zip(&mut found) {
            let Some(command) = prepared.command.filter(|c| c.spec.member > 0) else { continue };
            let args = input.args(*request);
            let Some(member) = args.try_get(command.spec.member) else { continue };
            let Hashed { index, hash } = prepared.hashed;
            let key = Key { bytes: args.get(index as usize), hash };
            let Some(table) = self.keyspace.member_table(db, key) else { continue };
            let hash = if table.is_hashed() { hash_bytes(member) } else { 0 };
            table.prefetch(Stage::Directory, member, hash);
            *found = Some((table, member, hash));
        }
        let found = || found.iter().flatten();
        found().for_each(|(table, member, hash)| table.prefetch(Stage::Bucket, member, *hash));
        found().for_each(|(table, member, hash)| table.prefetch(Stage::Member, member, *hash));
    }
}
