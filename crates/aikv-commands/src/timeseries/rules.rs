//! TS.CREATERULE, TS.DELETERULE, and the links between the keys of a compaction rule.
//!
//! A compaction rule aggregates the samples of a source series into a destination series. Each of the two
//! series stores the other's key as a *link*. A rule and its links are *active* only while both links exist.
//! Deleting or replacing one key therefore needs no change to the other. Only the commands in this file
//! remove inactive links. Adding a sample does not remove an inactive link, because during a slot migration
//! the other key may not have arrived yet.

use super::options::{Words, fail, non_negative, parse_aggregators};
use super::{event, series_of};
use aikv_config::Config;
use aikv_db::budget::{BYTES_PER_STEP, Estimate, Exceeded};
use aikv_db::command::{CmdError, CmdResult, Ctx, Outcome};
use aikv_db::keyspace::HashedKey;
use aikv_db::keyspace::snapshot::KeyView;
use aikv_db::value::{module_type, timeseries};
use aikv_sys::util::hash_slot::key_slot;
use aikv_timeseries::{Buckets, Change, Rule, Sample, Series, Update};
use std::collections::BTreeSet;

/// Returns false if the keys could be on different shards.
pub(super) fn can_link(config: &Config, source: &[u8], destination: &[u8]) -> bool {
    !config.uses_slots() || key_slot(source) == key_slot(destination)
}

/// Returns the work of copying, hashing and comparing the two names of a link.
fn link_steps(source: &[u8], destination: &[u8]) -> usize {
    4 * (source.len() + destination.len()) / BYTES_PER_STEP
}

/// Calls `read` with the series at `key`. Returns `None` if `key` holds no series, or could be on a different
/// shard than `own_key`.
fn read_peer<T>(
    ctx: &Ctx<'_>,
    own_key: &[u8],
    key: &[u8],
    read: impl FnOnce(&Series) -> Option<T>,
) -> Option<T> {
    let entry = ctx.ks.peek(ctx.db, HashedKey::new(key)).filter(|_| can_link(ctx.config, own_key, key))?;
    read(timeseries::view(&entry)?)
}

/// Calls `change` if the key holds a series. The caller must record the change.
fn change_series<T>(ctx: &mut Ctx<'_>, key: &[u8], change: impl FnOnce(&mut Series) -> T) -> Option<T> {
    let mut entry = ctx.ks.write(ctx.db, HashedKey::new(key))?;
    module_type::view_mut(&mut entry).map(change)
}

pub(super) fn active_rules<'s>(
    ctx: &Ctx<'_>,
    key: &[u8],
    series: &'s Series,
) -> impl Iterator<Item = &'s Rule> {
    let is_active = move |rule: &&Rule| {
        read_peer(ctx, key, rule.destination(), |peer| Some(peer.source()? == key)) == Some(true)
    };
    series.rules().iter().filter(is_active)
}

pub(super) fn active_source<'s>(ctx: &Ctx<'_>, key: &[u8], series: &'s Series) -> Option<&'s [u8]> {
    series.source().filter(|source| read_peer(ctx, key, source, |peer| peer.rule_to(key).map(drop)).is_some())
}

/// Returns the sample that the `LATEST` option adds to a destination series: the aggregate of the bucket that
/// the rule is still filling.
pub(super) fn latest_sample(ctx: &Ctx<'_>, key: &[u8], series: &Series) -> Option<Sample> {
    read_peer(ctx, key, series.source()?, |source| source.rule_to(key)?.latest())
}

/// Like [`latest_sample`], at the start of a view of the database `db`.
pub(super) fn latest_sample_in_view(
    ctx: &Ctx<'_>,
    db: usize,
    view: &KeyView,
    key: &[u8],
    series: &Series,
) -> Option<Sample> {
    let source = series.source().filter(|source| can_link(ctx.config, key, source))?;
    let entry = ctx.ks.db(db).find_version(Some(view), HashedKey::new(source))?;
    let is_live = entry.expiry().is_none_or(|at_ms| at_ms > view.expiry_cutoff_ms());
    timeseries::view(entry.hot().filter(|_| is_live)?)?.rule_to(key)?.latest()
}

/// Checks the budget for adding one sample to each of the series at the argument indexes `keys`. Every rule
/// can store a sample and record a change, so the rules multiply the size of the request.
pub(super) fn reserve_updates(ctx: &Ctx<'_>, keys: impl Iterator<Item = usize>) -> Result<(), Exceeded> {
    let (mut previous, mut bytes_each, mut bytes) = (None, 0, 0);
    for at in keys {
        let key = ctx.args.get(at);
        if previous.replace(key) != Some(key) {
            let entry = ctx.ks.peek(ctx.db, ctx.key(at));
            let rules = entry.as_ref().and_then(|entry| timeseries::view(entry.hot()?)).map(Series::rules);
            let update_bytes = |rule: &Rule| size_of::<Update>() + key.len() + rule.destination().len();
            bytes_each = rules.unwrap_or_default().iter().map(update_bytes).sum();
        }
        bytes += bytes_each;
    }
    Estimate::new(ctx.budget).add(0, bytes)
}

/// Updates the destination of a rule after a write to `source`. Does nothing if the rule is inactive.
#[inline(never)]
pub(super) fn update_destination(ctx: &mut Ctx<'_>, source: &[u8], Update { destination, change }: &Update) {
    let apply = |series: &mut Series| (series.source() == Some(source)).then(|| series.apply(*change));
    if !can_link(ctx.config, source, destination)
        || change_series(ctx, destination, apply).flatten().is_none()
    {
        return;
    }
    ctx.ks.log_linked_write(source, destination);
    match change {
        Change::Put(_) => ctx.ks.record_related_write(ctx.db, destination, event("ts.add:dest")),
        Change::Delete(_) => ctx.ks.record_silent_writes(ctx.db, destination, 0),
    }
}

/// The keys that a series has active links to.
struct Peers {
    source: Option<Vec<u8>>,
    destinations: BTreeSet<Vec<u8>>,
}

impl Peers {
    /// Finds the keys that link back to the series at `key`. `known_as` is the name by which those keys refer
    /// to the series. Linked keys that have expired are deleted first. Otherwise this server would treat the
    /// links to those keys as inactive, while a replica, which still has the keys, would treat the links as
    /// active.
    fn find(ctx: &mut Ctx<'_>, key: &[u8], known_as: &[u8]) -> Result<Peers, CmdError> {
        let key = HashedKey::new(key);
        let linked: Vec<Vec<u8>> =
            series_of(ctx.ks.write(ctx.db, key).as_deref())?.linked_keys().map(Vec::from).collect();
        for linked in &linked {
            ctx.ks.exists(ctx.db, HashedKey::new(linked));
        }
        let entry = ctx.ks.peek(ctx.db, key);
        let series = series_of(entry.as_deref())?;
        let destinations =
            active_rules(ctx, known_as, series).map(|rule| rule.destination().to_vec()).collect();
        Ok(Peers { source: active_source(ctx, known_as, series).map(Vec::from), destinations })
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.source.as_deref() == Some(key) || self.destinations.contains(key)
    }
}

/// Adds a rule and points its destination at the source. The caller must record both changes.
pub(super) fn link(ctx: &mut Ctx<'_>, source: &[u8], rule: Rule) {
    change_series(ctx, rule.destination(), |series| series.set_source(Some(source)));
    change_series(ctx, source, |series| series.add_rule(rule));
}

fn parse_rule(ctx: &Ctx<'_>) -> Result<Rule, CmdError> {
    let words = Words::new(ctx, 3);
    let at = words.find("AGGREGATION").filter(|_| words.len() <= 4).ok_or_else(|| words.wrong_arity())?;
    let (lists, duration_ms) = parse_aggregators(words, at, 1)?;
    let alignment = words
        .get(at + 3)
        .map_or(Some(0), non_negative)
        .ok_or_else(|| fail("Couldn't parse alignTimestamp"))?;
    let [aggregator] = lists[0][..] else {
        return Err(fail("CREATERULE requires exactly one aggregation type"));
    };
    Ok(Rule::new(ctx.args.get(2), aggregator, Buckets { duration_ms, alignment }))
}

pub(super) fn createrule(ctx: &mut Ctx<'_>) -> CmdResult {
    let (source, destination, rule) = (ctx.args.get(1), ctx.args.get(2), parse_rule(ctx)?);
    if source == destination {
        return Err(fail("the source key and destination key should be different"));
    }
    let source_peers = Peers::find(ctx, source, source)?;
    if source_peers.source.is_some() {
        return Err(fail("the source key already has a source rule"));
    }
    let destination_peers = Peers::find(ctx, destination, destination)?;
    if !destination_peers.destinations.is_empty() {
        return Err(fail("the destination key already has a dst rule"));
    }
    if destination_peers.source.is_some() {
        return Err(fail("the destination key already has a src rule"));
    }
    change_series(ctx, source, |series| series.retain_links(|key| source_peers.contains(key)));
    change_series(ctx, destination, |series| series.retain_links(|_| false));
    link(ctx, source, rule);
    ctx.ks.record_write(ctx.db, source, event("ts.createrule:src"));
    ctx.ks.record_related_write(ctx.db, destination, event("ts.createrule:dest"));
    ctx.reply.ok();
    Ok(Outcome::Done)
}

pub(super) fn deleterule(ctx: &mut Ctx<'_>) -> CmdResult {
    let (source, destination) = (ctx.args.get(1), ctx.args.get(2));
    let mut peers = Peers::find(ctx, source, source)?;
    if !peers.destinations.remove(destination) {
        return Err(fail("compaction rule does not exist"));
    }
    change_series(ctx, source, |series| series.retain_links(|key| peers.contains(key)));
    change_series(ctx, destination, |series| series.set_source(None));
    ctx.ks.record_write(ctx.db, source, event("ts.deleterule:src"));
    ctx.ks.record_related_write(ctx.db, destination, event("ts.deleterule:dest"));
    ctx.reply.ok();
    Ok(Outcome::Done)
}

fn has_links(ctx: &Ctx<'_>, db: usize, key: HashedKey<'_>) -> bool {
    ctx.ks.peek(db, key).is_some_and(|entry| {
        entry.hot().and_then(timeseries::view).is_some_and(|series| series.linked_keys().next().is_some())
    })
}

/// Called before a key is renamed. Each linked series will store a copy of the new name.
pub(crate) fn charge_rename(ctx: &Ctx<'_>, from: HashedKey<'_>, to: &[u8]) -> Result<(), Exceeded> {
    let entry = ctx.ks.peek(ctx.db, from);
    let Some(series) = entry.as_ref().and_then(|entry| timeseries::view(entry.hot()?)) else { return Ok(()) };
    let mut estimate = Estimate::new(ctx.budget);
    series.linked_keys().try_for_each(|peer| estimate.add(link_steps(from.bytes, peer), to.len()))
}

/// Called after a key has been renamed. If the key holds a series, updates the source and the destinations of
/// that series, so that they link to the new name.
pub(crate) fn follow_rename(ctx: &mut Ctx<'_>, from: &[u8], to: HashedKey<'_>) {
    if has_links(ctx, ctx.db, to)
        && let Ok(peers) = Peers::find(ctx, to.bytes, from)
    {
        change_series(ctx, to.bytes, |series| series.retain_links(|key| peers.contains(key)));
        for peer in peers.source.iter().chain(&peers.destinations) {
            change_series(ctx, peer, |series| series.rename_link(from, to.bytes));
            ctx.ks.record_silent_writes(ctx.db, peer, 0);
            ctx.ks.log_linked_write(from, peer);
        }
    }
}

/// Called after COPY has created `key`. If the copy is a series, removes its links to other series.
pub(crate) fn unlink_copy(ctx: &mut Ctx<'_>, db: usize, key: HashedKey<'_>) {
    if has_links(ctx, db, key)
        && let Some(series) = ctx.ks.write(db, key).as_deref_mut().and_then(module_type::view_mut::<Series>)
    {
        series.retain_links(|_| false);
    }
}
