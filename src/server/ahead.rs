//! Looking ahead: the commands of a batch are looked up together, and the memory of their keys and members is
//! fetched, so that the cache misses of a pipeline overlap. Runs nothing.

use super::Server;
use super::running::Prepared;
use crate::collections::dict::{LOOKUPS_AHEAD, Ref};
use crate::collections::hash::{hash_bytes, hash_key};
use crate::command::Hashed;
use crate::resp::Input;
use crate::resp::request::Request;
use crate::value::{self, Entry, MemberTable, Stage};

/// For how many clients with single requests memory is fetched together.
pub const CLIENTS_AHEAD: usize = LOOKUPS_AHEAD;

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
        self.keyspace.prefetch(keys.iter().flatten().copied());
    }

    /// Takes the next request, which is number `at` of `batch`, with what was found out of it.
    #[inline(always)]
    pub(super) fn next_prepared(
        &self,
        db: usize,
        input: &mut Input,
        batch: &mut Vec<Prepared>,
        at: usize,
    ) -> Option<(Prepared, Request)> {
        if at == batch.len() && !input.ready().is_empty() {
            self.prepare(db, input, batch);
        }
        Some((*batch.get(at)?, input.next_request()?))
    }

    /// Adds the commands of the next requests to `batch`, and brings the memory of their keys into the cache.
    #[inline(never)]
    fn prepare(&self, db: usize, input: &Input, batch: &mut Vec<Prepared>) {
        let (ready, known) = (&input.ready()[..input.ready().len().min(LOOKUPS_AHEAD)], batch.len());
        let (mut hashes, mut keys, mut with_members) = ([0; LOOKUPS_AHEAD], 0, false);
        for request in ready {
            let args = input.args(*request);
            let mut prepared = Prepared { command: self.table.resolve(&args), hashed: Hashed::default() };
            if let Some(command) = prepared.command.filter(|command| ready.len() > 1 && command.first_key > 0)
                && let Some(key) = args.try_get(command.first_key)
            {
                prepared.hashed = Hashed { index: command.first_key as u32, hash: hash_key(key) };
                (hashes[keys], keys) = (prepared.hashed.hash, keys + 1);
                with_members |= command.spec.member > 0;
            }
            batch.push(prepared);
        }
        if keys > 0 {
            let entries = self.keyspace.prefetch(hashes[..keys].iter().map(|hash| (db, *hash)));
            if with_members {
                prefetch_members(input, &batch[known..], &entries);
            }
        }
    }
}

/// Where the next requests name members of collections, their tables and elements are misses as well.
/// `entries` are those of the requests that have a key.
fn prefetch_members(input: &Input, next: &[Prepared], entries: &[Option<Ref<'_, Entry>>]) {
    let mut found = [None::<(MemberTable<'_>, &[u8], u64)>; LOOKUPS_AHEAD];
    let mut places = found.iter_mut();
    let with_key = next.iter().zip(input.ready()).filter(|(prepared, _)| prepared.hashed.index > 0);
    for ((prepared, request), entry) in with_key.zip(entries) {
        if let (Some(entry), Some(index @ 1..)) = (entry, prepared.command.map(|command| command.spec.member))
            && let Some(table) = value::member_table(value::kind(entry), entry.into_payload())
            && let Some(member) = input.args(*request).try_get(index)
        {
            let hash = if table.is_hashed() { hash_bytes(member) } else { 0 };
            table.prefetch(Stage::Directory, member, hash);
            if !matches!(table, MemberTable::Short(_)) {
                *places.next().expect("there is one for each request") = Some((table, member, hash));
            }
        }
    }
    let found = || found.iter().map_while(Option::as_ref);
    found().for_each(|(table, member, hash)| table.prefetch(Stage::Bucket, member, *hash));
    found().for_each(|(table, member, hash)| table.prefetch(Stage::Member, member, *hash));
}
