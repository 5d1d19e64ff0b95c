//! The cache of compiled scripts for EVAL and SCRIPT LOAD, indexed by body and by SHA1 digest. As in Redis
//! 7.4, scripts added only by EVAL are evicted in LRU order.

use aikv_db::command::error::CmdError;
use aikv_db::command::script_flags::{ScriptFlags, parse_script_shebang};
use aikv_lua::{FunctionRef, Vm, VmRole};
use aikv_sys::defrag::Defragger;
use aikv_sys::util::digest::sha1_hex;
use foldhash::fast::RandomState;
use slab::Slab;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of cached scripts that were added only by EVAL.
pub(crate) const EVAL_SCRIPTS_MAX: usize = 500;

/// A SHA1 digest as 40 lowercase hex digits.
pub(crate) type Sha = [u8; 40];

/// The index of a script in the [`ScriptCache`]. Valid until the script is evicted or flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptId(usize);

/// The command that added a script to the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptOrigin {
    /// EVAL: the script can be evicted.
    Eval,
    /// SCRIPT LOAD: the script is never evicted.
    Load,
}

/// A script's neighbors in the LRU list.
#[derive(Clone, Copy, Debug, Default)]
struct LruLinks {
    older: Option<usize>,
    newer: Option<usize>,
}

/// A compiled script in the cache.
#[derive(Debug)]
pub struct Script {
    pub sha: Sha,
    /// The source code, including any `#!` line.
    pub body: Arc<[u8]>,
    /// The flags declared in the `#!` line.
    pub flags: ScriptFlags,
    function: FunctionRef,
    /// Position in the LRU list, or `None` if the script is pinned (exempt from eviction).
    lru_links: Option<LruLinks>,
}

/// The cached EVAL scripts and the Lua VM that runs them.
pub struct ScriptCache {
    pub vm: Vm,
    scripts: Slab<Script>,
    by_body: HashMap<Arc<[u8]>, usize, RandomState>,
    by_sha: HashMap<Sha, usize, RandomState>,
    oldest: Option<usize>,
    newest: Option<usize>,
    /// Length of the LRU list.
    evictable: usize,
    body_bytes: usize,
    limit: usize,
    seed: u64,
}

impl ScriptCache {
    /// Creates an empty cache. `limit` is the VM's memory limit in bytes (0 for none), and `seed` seeds
    /// `math.random`.
    pub fn new(limit: usize, seed: u64) -> ScriptCache {
        ScriptCache {
            vm: Vm::new(VmRole::Scripts, limit, seed),
            scripts: Slab::new(),
            by_body: HashMap::default(),
            by_sha: HashMap::default(),
            oldest: None,
            newest: None,
            evictable: 0,
            body_bytes: 0,
            limit,
            seed,
        }
    }

    /// Sets the VM's memory limit. 0 means no limit.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.limit = bytes;
        self.vm.set_limit(bytes);
    }

    pub fn len(&self) -> usize {
        self.scripts.len()
    }

    pub fn is_empty(&self) -> bool {
        self.scripts.is_empty()
    }

    /// Returns the memory used by the cache, excluding the Lua VM.
    pub(crate) fn memory_bytes(&self) -> usize {
        let entry = size_of::<Script>() + 2 * (size_of::<Sha>() + 2 * size_of::<usize>());
        self.body_bytes + self.scripts.capacity() * entry
    }

    /// Returns a cached script.
    ///
    /// # Panics
    ///
    /// Panics if `id` does not refer to a cached script.
    #[inline]
    pub fn get(&self, id: ScriptId) -> &Script {
        &self.scripts[id.0]
    }

    /// Looks up a script by its body, without computing a digest.
    #[inline]
    pub(crate) fn find_body(&self, body: &[u8]) -> Option<ScriptId> {
        self.by_body.get(body).map(|id| ScriptId(*id))
    }

    /// Looks up a script by its hex digest, ignoring case.
    #[inline]
    pub(crate) fn find_sha(&self, sha: &[u8]) -> Option<ScriptId> {
        let mut key: Sha = sha.try_into().ok()?;
        key.make_ascii_lowercase();
        self.by_sha.get(&key).map(|id| ScriptId(*id))
    }

    /// Compiles and caches a script that is not yet in the cache. Increments `evicted` for each script that
    /// is evicted to make room.
    pub fn add(
        &mut self,
        body: &[u8],
        origin: ScriptOrigin,
        evicted: &mut u64,
    ) -> Result<ScriptId, CmdError> {
        let (flags, shebang_len) = parse_script_shebang(body)?;
        let function = self.vm.compile(c"@user_script", &body[shebang_len..]).map_err(|text| {
            CmdError::text([&b"ERR Error compiling script (new function): "[..], &text].concat())
        })?;
        while origin == ScriptOrigin::Eval
            && self.evictable >= EVAL_SCRIPTS_MAX
            && let Some(oldest) = self.oldest
        {
            self.remove(oldest);
            *evicted += 1;
        }
        let (sha, body): (Sha, Arc<[u8]>) = (sha1_hex(body), body.into());
        self.body_bytes += body.len();
        let id = self.scripts.insert(Script { sha, body: body.clone(), flags, function, lru_links: None });
        self.by_body.insert(body, id);
        self.by_sha.insert(sha, id);
        if origin == ScriptOrigin::Eval {
            self.lru_push(id);
        }
        Ok(ScriptId(id))
    }

    /// Returns the script of an EVAL, and adds it if it is new. See [`ScriptCache::add`] for `evicted`.
    #[inline]
    pub(crate) fn find_or_add(&mut self, body: &[u8], evicted: &mut u64) -> Result<ScriptId, CmdError> {
        self.find_body(body).map_or_else(|| self.add(body, ScriptOrigin::Eval, evicted), Ok)
    }

    /// Returns the scripts that only EVAL added, least recently used first.
    pub(crate) fn evictable_bodies(&self) -> impl Iterator<Item = &[u8]> {
        let ids = std::iter::successors(self.oldest, |id| self.scripts[*id].lru_links?.newer);
        ids.map(|id| &*self.scripts[id].body)
    }

    /// Implements SCRIPT LOAD, which guarantees that the script stays cached, even if EVAL added it first.
    pub(crate) fn load(&mut self, body: &[u8]) -> Result<ScriptId, CmdError> {
        let id = self.find_body(body).map_or_else(|| self.add(body, ScriptOrigin::Load, &mut 0), Ok)?;
        self.pin(id);
        Ok(id)
    }

    /// Returns the scripts that SCRIPT LOAD added.
    pub(crate) fn loaded_bodies(&self) -> impl Iterator<Item = &[u8]> {
        self.scripts.iter().filter(|(_, script)| script.lru_links.is_none()).map(|(_, script)| &*script.body)
    }

    /// Exempts a script from eviction.
    fn pin(&mut self, id: ScriptId) {
        self.lru_remove(id.0);
    }

    /// Marks a script as most recently used.
    #[inline]
    pub(crate) fn touch(&mut self, id: ScriptId) {
        if self.newest != Some(id.0) && self.scripts[id.0].lru_links.is_some() {
            self.lru_remove(id.0);
            self.lru_push(id.0);
        }
    }

    /// Prepares the VM to run a script. See [`Vm::prepare_call`].
    #[inline]
    pub(crate) fn prepare_call<'a>(
        &mut self,
        id: ScriptId,
        keys: impl ExactSizeIterator<Item = &'a [u8]>,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        interruptible: bool,
    ) {
        self.vm.prepare_call(&self.scripts[id.0].function, keys, args, interruptible);
    }

    /// Defragments the bodies of a batch of scripts, starting at cursor `from` (initially 0). Returns the
    /// next cursor, or `None` when the scan is complete.
    ///
    /// A body is moved by copying it. Bodies are reference counted, so any other holder of the old copy can
    /// keep using it. Compiled code in the VM is not moved.
    pub fn defrag_step(&mut self, from: usize, defragger: &mut Defragger) -> Option<usize> {
        const BATCH_SIZE: usize = 32;
        for id in from..(from + BATCH_SIZE).min(self.scripts.capacity()) {
            let Some(script) = self.scripts.get_mut(id) else { continue };
            if !defragger.should_copy(&script.body) {
                defragger.misses += 1;
                continue;
            }
            let new: Arc<[u8]> = Arc::from(&*script.body);
            self.by_body.remove(&script.body);
            script.body = new.clone();
            self.by_body.insert(new, id);
            defragger.record_rebuild();
        }
        (from + BATCH_SIZE < self.scripts.capacity()).then_some(from + BATCH_SIZE)
    }

    /// Replaces the cache and its VM with empty ones. Returns the old cache and its object count. The caller
    /// can then free the old cache lazily.
    pub fn flush(&mut self) -> (Box<dyn std::any::Any + Send>, usize) {
        self.seed = self.seed.wrapping_add(1);
        let old = std::mem::replace(self, ScriptCache::new(self.limit, self.seed));
        let object_count = old.len() + 1;
        (Box::new(old), object_count)
    }

    fn remove(&mut self, id: usize) {
        self.lru_remove(id);
        let script = self.scripts.remove(id);
        self.by_body.remove(&script.body);
        self.by_sha.remove(&script.sha);
        self.body_bytes -= script.body.len();
        self.vm.release(script.function);
    }

    /// Inserts a script at the most recently used end of the LRU list.
    fn lru_push(&mut self, id: usize) {
        self.scripts[id].lru_links = Some(LruLinks { older: self.newest, newer: None });
        match self.newest {
            Some(newest) => self.lru_links_mut(newest).newer = Some(id),
            None => self.oldest = Some(id),
        }
        self.newest = Some(id);
        self.evictable += 1;
    }

    fn lru_remove(&mut self, id: usize) {
        let Some(LruLinks { older, newer }) = self.scripts[id].lru_links.take() else { return };
        match older {
            Some(older) => self.lru_links_mut(older).newer = newer,
            None => self.oldest = newer,
        }
        match newer {
            Some(newer) => self.lru_links_mut(newer).older = older,
            None => self.newest = older,
        }
        self.evictable -= 1;
    }

    fn lru_links_mut(&mut self, id: usize) -> &mut LruLinks {
        self.scripts[id].lru_links.as_mut().expect("neighbors are in the LRU list")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_sys::defrag::DefragSelection;
    use aikv_sys::util::rng::Rng;

    #[test]
    fn eval_scripts_are_evicted_in_lru_order() {
        let seed = 11;
        let (mut rng, mut cache, mut evicted) = (Rng::from_seed(seed), ScriptCache::new(0, 1), 0);
        // Reference model: bodies in LRU order, most recently used last.
        let mut model: Vec<String> = Vec::new();
        let (mut defragger, mut cursor) = (Defragger::new(DefragSelection::All), 0);
        for round in 0..4000 {
            cursor = cache.defrag_step(cursor, &mut defragger).unwrap_or(0);
            let body = format!("return {}", rng.below(700));
            match cache.find_body(body.as_bytes()) {
                Some(id) => {
                    assert!(model.contains(&body), "seed {seed} round {round}");
                    cache.touch(id);
                    model.retain(|other| *other != body);
                }
                None => {
                    assert!(!model.contains(&body), "seed {seed} round {round}");
                    cache.add(body.as_bytes(), ScriptOrigin::Eval, &mut evicted).unwrap();
                    if model.len() == EVAL_SCRIPTS_MAX {
                        model.remove(0);
                    }
                }
            }
            model.push(body);
            assert_eq!(cache.len(), model.len());
        }
        let bytes: usize = model.iter().map(String::len).sum();
        assert_eq!(cache.body_bytes, bytes);
        let first = cache.find_body(model[0].as_bytes()).unwrap();
        cache.pin(first);
        for i in 1000..1600 {
            cache.add(format!("return {i}").as_bytes(), ScriptOrigin::Eval, &mut evicted).unwrap();
        }
        assert_eq!(cache.find_body(model[0].as_bytes()), Some(first));
        assert_eq!(cache.len(), EVAL_SCRIPTS_MAX + 1);
        cache.flush();
        assert!(cache.is_empty());
    }

    #[test]
    fn sha_lookup_ignores_case() {
        let mut cache = ScriptCache::new(0, 1);
        let id = cache.add(b"return 1", ScriptOrigin::Load, &mut 0).unwrap();
        assert_eq!(cache.find_sha(b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB"), Some(id));
        assert_eq!(cache.find_sha(b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db"), Some(id));
        assert_eq!(cache.find_sha(b"e0e1"), None);
    }
}
