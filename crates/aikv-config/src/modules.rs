//! The `loadmodule` directive for the modules that are built in, and the names that their options had before
//! Redis 8. Those names are the arguments of `loadmodule` and of FT.CONFIG.

use super::error::{ConfigError, Location, redact_name};
use super::load::Loader;
use super::setting::ValueError;
use super::spec::OptionSpec;
use super::{OPTIONS, lossy};
use aikv_sys::util::num::parse_i64;
use aikv_sys::util::text::{eq_ignore_case, lowercase};
use std::ops::Range;
use std::path::Path;

/// The old names that cannot be derived from the option name. To derive the old name of any other option,
/// remove its first word, convert the rest to upper case and replace hyphens with underscores.
const IRREGULAR_NAMES: &[(&str, &str)] = &[
    ("cf-max-expansions", "CF_MAX_EXPANSIONS"),
    ("search-ext-load", "EXTLOAD"),
    ("search-fork-gc-sleep-before-exit", "FORKGC_SLEEP_BEFORE_EXIT"),
    ("search-friso-ini", "FRISOINI"),
    ("search-gc-scan-size", "GCSCANSIZE"),
    ("search-max-aggregate-results", "MAXAGGREGATERESULTS"),
    ("search-max-doctablesize", "MAXDOCTABLESIZE"),
    ("search-max-prefix-expansions", "MAXEXPANSIONS"),
    ("search-max-prefix-expansions", "MAXPREFIXEXPANSIONS"),
    ("search-max-search-results", "MAXSEARCHRESULTS"),
    ("search-min-prefix", "MINPREFIX"),
    ("search-min-stem-len", "MINSTEMLEN"),
    ("search-no-gc", "NOGC"),
    ("search-threads", "SEARCH_THREADS"),
    ("ts-encoding", "CHUNK_TYPE"),
    ("ts-encoding", "ENCODING"),
];

/// The options for which a negative value selects [`UNLIMITED`].
const RESULT_LIMITS: [&str; 2] = ["search-max-aggregate-results", "search-max-search-results"];
const UNLIMITED: &str = "2147483648";

/// The old names of `search-max-prefix-expansions`.
const EXPANSION_NAMES: [&str; 2] = ["MAXEXPANSIONS", "MAXPREFIXEXPANSIONS"];
/// The values from Redis' default up to ours. Under those names, they select our default. They were chosen to
/// find more, and at the limit a query fails where Redis truncates.
const RAISED_EXPANSIONS: Range<i64> = 200..100_000;
const DEFAULT_EXPANSIONS: &str = "100000";

/// An option of a module under one of its old names.
pub struct OldOption {
    /// The old name, in upper case.
    pub name: String,
    /// The option that has replaced the old one.
    pub spec: &'static OptionSpec,
}

impl OldOption {
    /// Returns the options whose current names start with `prefix`.
    pub fn with_prefix(prefix: &str) -> Vec<OldOption> {
        let mut options = Vec::new();
        for spec in OPTIONS.iter().filter(|spec| spec.name.starts_with(prefix)) {
            let irregular = IRREGULAR_NAMES.iter().filter(|(name, _)| *name == spec.name);
            let mut names: Vec<String> = irregular.map(|(_, old)| (*old).to_owned()).collect();
            if names.is_empty() {
                names.push(Vec::from_iter(spec.name.split('-').skip(1)).join("_").to_uppercase());
            }
            options.extend(names.into_iter().map(|name| OldOption { name, spec }));
        }
        options
    }

    /// Converts a value of the old option to the syntax of the current one.
    pub fn convert<'a>(&self, value: &'a [u8]) -> &'a [u8] {
        if eq_ignore_case(value, "true") {
            b"yes"
        } else if eq_ignore_case(value, "false") {
            b"no"
        } else if RESULT_LIMITS.contains(&self.spec.name) && parse_i64(value).is_some_and(|n| n < 0) {
            UNLIMITED.as_bytes()
        } else if EXPANSION_NAMES.contains(&self.name.as_str())
            && parse_i64(value).is_some_and(|n| RAISED_EXPANSIONS.contains(&n))
        {
            DEFAULT_EXPANSIONS.as_bytes()
        } else {
            value
        }
    }

    /// Returns true if `value`, in the current syntax, turns a limit on results off.
    pub fn is_unlimited(&self, value: &str) -> bool {
        value == UNLIMITED && RESULT_LIMITS.contains(&self.spec.name)
    }
}

/// Executes `loadmodule path args...`.
pub(super) fn load(
    loader: &mut Loader,
    path: &str,
    args: &[&[u8]],
    location: &Location,
) -> Result<(), ConfigError> {
    let Some((reason, prefixes)) = built_in_module(path) else {
        let error = ValueError::new(format!(
            "{path} cannot be loaded: modules are not supported, and this one is not built in. Remove this \
             directive if you do not use the module"
        ));
        return Err(ConfigError::about("loadmodule", None, &error, location));
    };
    loader.warn(location, "loadmodule", format!("{path} is not loaded, because {reason}"));
    let options = Vec::from_iter(prefixes.iter().flat_map(|prefix| OldOption::with_prefix(prefix)));
    let find = |word: &[u8]| options.iter().find(|option| eq_ignore_case(word, &option.name));
    let is_name = |word: &[u8]| {
        find(word).is_some() || has_password(word) || word.iter().all(|b| matches!(b, b'A'..=b'Z' | b'_'))
    };
    // An option on an earlier line wins. One on a later line wins by replacing the value.
    let open = Vec::from_iter(options.iter().map(|it| it.spec.name).filter(|name| !loader.is_set(name)));
    let mut words = args.iter().copied().peekable();
    while let Some(word) = words.next() {
        if let Some(option) = find(word).filter(|option| option.spec.note.is_none()) {
            let value = words.next().map(|value| option.convert(value));
            // Of a repeated argument, RedisTimeSeries takes the first, and the other modules take the last.
            let name = option.spec.name;
            if open.contains(&name) && !(name.starts_with("ts-") && loader.is_set(name)) {
                loader.set(option.spec, &option.name, value.as_slice(), location)?;
            }
            continue;
        }
        // Some arguments are flags, so the next word may be another name.
        let _value = words.next_if(|next| has_password(word) || !is_name(next));
        let reason = find(word).and_then(|option| option.spec.note).unwrap_or("AiKv has no such option");
        let text = format!("the argument {} is ignored: {reason}", redact_name(&lossy(word)));
        loader.warn(location, "loadmodule", text);
    }
    Ok(())
}

/// Returns true if `text` names an argument whose value is secret, such as `OSS_GLOBAL_PASSWORD`.
pub(super) fn has_password(text: &[u8]) -> bool {
    lowercase(text).contains("password")
}

/// Returns why the module at `path` is not needed, and the prefixes of the options that the module takes as
/// arguments. Returns `None` if AiKv has nothing in its place.
fn built_in_module(path: &str) -> Option<(&'static str, &'static [&'static str])> {
    let file = Path::new(path).file_name()?.to_str()?.to_ascii_lowercase();
    // Release archives append the platform and version, as in `rejson.Linux-x86_64.2.8.4.so`.
    let name = file.strip_prefix("lib").unwrap_or(&file).split(['.', '-', '_']).next()?;
    match name {
        "rejson" | "redisjson" | "json" | "valkeyjson" => Some(("JSON is built in", &[])),
        "redisearch" | "search" | "valkeysearch" => Some(("search is built in", &["search-"])),
        "redisbloom" | "rebloom" => Some(("RedisBloom is built in", &["bf-", "cf-max-expansions"])),
        "redistimeseries" => Some(("RedisTimeSeries is built in", &["ts-"])),
        "valkeylua" => Some(("Lua is built in", &[])),
        "rediscompat" => Some(("it has no commands, and serves only old files of RedisGraph", &[])),
        _ => None,
    }
}
