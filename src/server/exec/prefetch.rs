//! CPU prefetching for pipelines. Commands are looked up in batches. The hash buckets, entries, long strings
//! and collection members that a batch needs are prefetched together, so that their cache misses overlap.

use super::cold::may_wait_for_values;
use super::state::ResolvedCommand;
use crate::server::Server;
use aikv_collections::dict::{DictRef, PREFETCH_BATCH_SIZE};
use aikv_collections::hash::{hash_bytes, hash_key};
use aikv_collections::keys_equal;
use aikv_db::client_id::ClientIndex;
use aikv_db::command::KeyHashHint;
use aikv_db::command::table::Command;
use aikv_db::resp::QueryBuffer;
use aikv_db::resp::request::Request;
use aikv_db::value::{self, Entry, MemberTable, PrefetchStage, string};

/// Maximum number of non-pipelining clients whose keys are prefetched together.
pub(crate) const PREFETCH_CLIENTS: usize = PREFETCH_BATCH_SIZE;

impl Server {
    /// Prefetches the key that each client's next request is likely to access. Handles at most
    /// `PREFETCH_CLIENTS` clients.
    pub(crate) fn prefetch_for(&self, indexes: &[ClientIndex]) {
        if indexes.len() < 2 {
            return;
        }
        let (mut keys, mut names) = ([None; PREFETCH_CLIENTS], [&[][..]; PREFETCH_CLIENTS]);
        let clients = indexes.iter().filter_map(|index| self.clients.get(*index));
        let requests = clients.filter_map(|client| Some((client.db, client.query_buf.peek_request()?)));
        for ((key, name), (db, request)) in keys.iter_mut().zip(&mut names).zip(requests) {
            (*key, *name) = (Some((db, hash_key(request.key))), request.name);
        }
        let entries = self.keyspace.prefetch(keys.iter().flatten().copied());
        if string::is_worth_prefetching(&entries) {
            prefetch_strings(names.map(|name| self.table.get(name)).into_iter(), &entries);
        }
    }

    /// Takes the next request from `input` and returns it with its resolved command, which is `batch[at]`. If
    /// `batch` has no such element yet, resolves more requests first.
    #[inline(always)]
    pub(crate) fn next_resolved(
        &mut self,
        db: usize,
        input: &mut QueryBuffer,
        batch: &mut Vec<ResolvedCommand>,
        at: usize,
    ) -> Option<(ResolvedCommand, Request)> {
        if at == batch.len() && !input.parsed_requests().is_empty() {
            self.resolve_batch(db, input, batch);
        }
        Some((*batch.get(at)?, input.next_request()?))
    }

    /// Resolves the commands of the next requests, appends them to `batch`, and prefetches their first keys.
    #[inline(never)]
    fn resolve_batch(&mut self, db: usize, input: &QueryBuffer, batch: &mut Vec<ResolvedCommand>) {
        let ready = &input.parsed_requests()[..input.parsed_requests().len().min(PREFETCH_BATCH_SIZE)];
        let (batch_start, may_be_cold) = (batch.len(), may_wait_for_values(&self.keyspace));
        let (mut hashes, mut keys, mut with_members) = ([0; PREFETCH_BATCH_SIZE], 0, false);
        for request in ready {
            let args = input.args(*request);
            let mut resolved = ResolvedCommand {
                command: self.table.resolve(&args),
                hash_hint: KeyHashHint::default(),
                may_be_cold,
            };
            if let Some(command) = resolved.command.filter(|command| ready.len() > 1 && command.first_key > 0)
                && let Some(key) = args.try_get(command.first_key)
            {
                resolved.hash_hint = KeyHashHint { index: command.first_key as u32, hash: hash_key(key) };
                hashes[keys] = resolved.hash_hint.hash;
                keys += 1;
                with_members |= command.spec.member > 0;
            }
            batch.push(resolved);
        }
        if keys > 0 {
            let entries = self.keyspace.prefetch(hashes[..keys].iter().map(|hash| (db, *hash)));
            if may_be_cold {
                rule_out_cold_values(input, &mut batch[batch_start..], &entries);
            }
            if with_members {
                prefetch_members(input, &batch[batch_start..], &entries);
            }
            if string::is_worth_prefetching(&entries) {
                let with_key = batch[batch_start..].iter().filter(|resolved| resolved.hash_hint.index > 0);
                prefetch_strings(with_key.map(|resolved| resolved.command), &entries);
            }
        }
        // Reading, parsing and prefetching are not part of the first command's duration.
        self.time.refresh();
    }
}

/// Clears `may_be_cold` for each request whose only key has a hot value, which saves a second lookup.
/// `entries` has one element for each request that has a key.
#[inline(never)]
fn rule_out_cold_values(
    input: &QueryBuffer,
    next: &mut [ResolvedCommand],
    entries: &[Option<DictRef<'_, Entry>>],
) {
    let with_key =
        next.iter_mut().zip(input.parsed_requests()).filter(|(resolved, _)| resolved.hash_hint.index > 0);
    for ((resolved, request), entry) in with_key.zip(entries) {
        let name = input.args(*request).get(resolved.hash_hint.index as usize);
        let is_hot = entry.is_some_and(|entry| !entry.is_cold() && keys_equal(entry.key(), name));
        resolved.may_be_cold = !(is_hot && resolved.command.is_some_and(|command| command.has_one_key));
    }
}

/// Prefetches the long strings that the next requests will copy. `commands` has the command of each entry.
fn prefetch_strings(
    commands: impl Iterator<Item = Option<&'static Command>> + Clone,
    entries: &[Option<DictRef<'_, Entry>>],
) {
    let copied =
        commands.zip(entries).filter(|(command, _)| command.is_some_and(|command| command.copies_strings));
    string::prefetch_all(copied.filter_map(|(_, entry)| *entry));
}

/// Prefetches the collection members that the next requests will access, such as the field of an HGET.
/// `entries` has one element for each request that has a key.
fn prefetch_members(input: &QueryBuffer, next: &[ResolvedCommand], entries: &[Option<DictRef<'_, Entry>>]) {
    let mut found = [None::<(MemberTable<'_>, &[u8], u64)>; PREFETCH_BATCH_SIZE];
    let mut free = found.iter_mut();
    let with_key =
        next.iter().zip(input.parsed_requests()).filter(|(resolved, _)| resolved.hash_hint.index > 0);
    for ((resolved, request), entry) in with_key.zip(entries) {
        if let (Some(entry), Some(index @ 1..)) = (entry, resolved.command.map(|command| command.spec.member))
            && !entry.is_cold()
            && let Some(table) = value::member_table(value::entry_type(entry), entry.into_payload())
            && let Some(member) = input.args(*request).try_get(index)
        {
            let hash = if table.is_hashed() { hash_bytes(member) } else { 0 };
            table.prefetch(PrefetchStage::Directory, member, hash);
            if !matches!(table, MemberTable::Short(_)) {
                *free.next().expect("one element per request") = Some((table, member, hash));
            }
        }
    }
    let found = || found.iter().map_while(Option::as_ref);
    for (table, member, hash) in found() {
        table.prefetch(PrefetchStage::Bucket, member, *hash);
    }
    for (table, member, hash) in found() {
        table.prefetch(PrefetchStage::Member, member, *hash);
    }
}
