//! The options of a source that change what a replicated command stores. `TS.ADD` creates a series with the
//! defaults of the server that runs it, and a JSON write can create the missing objects of its path.

use aikv_config::{OptionSpec, lookup};

/// Returns those options as an array of names and values.
pub const REQUEST: [&[u8]; 4] = [b"CONFIG", b"GET", b"ts-*", DEEP_PATHS.as_bytes()];
const DEEP_PATHS: &str = "json-auto-create-deep-paths";
/// The options that change only how the source works.
const TUNING: [&str; 3] = ["ts-num-threads", "ts-libmr-protocol", "ts-topology-events"];
/// A longer reply to [`REQUEST`] is not stored.
pub(super) const MAX_STRINGS: usize = 64;

/// Checks `reply`, the strings that [`REQUEST`] has returned.
///
/// # Errors
/// Fails if the source creates JSON paths. Its commands do not show that, so writes would be lost unnoticed.
pub fn check(reply: &[String]) -> Result<(), String> {
    if reply.chunks_exact(2).any(|pair| pair == [DEEP_PATHS, "yes"]) {
        return Err(format!(
            "The source has {DEEP_PATHS} yes, which AiKv does not support. Set it to no there"
        ));
    }
    Ok(())
}

/// Returns a warning if any option in `reply`, the strings that [`REQUEST`] has returned, has another value
/// here. Unknown options are left out.
pub fn describe_differences(
    reply: &[String],
    own_value: impl Fn(&OptionSpec) -> Option<String>,
) -> Option<String> {
    let differing = reply.chunks_exact(2).filter_map(|pair| {
        let option = lookup(pair[0].as_bytes()).filter(|it| {
            (it.name.starts_with("ts-") || it.name == DEEP_PATHS) && !TUNING.contains(&it.name)
        })?;
        (!is_same_value(&own_value(option)?, &pair[1])).then_some(option.name)
    });
    let names = Vec::from_iter(differing).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "the source has other values for {names}, so its writes can store other data here; set the same \
             values on both sides"
        )
    })
}

fn is_same_value(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b) || a.parse::<f64>().is_ok_and(|number| b.parse() == Ok(number))
}

#[cfg(test)]
mod tests {
    use super::*;
    use aikv_config::Config;

    #[test]
    fn only_options_that_change_the_data_count() {
        let config = Config::default();
        let describe = |reply: &str| {
            let reply = Vec::from_iter(reply.split(' ').map(str::to_owned));
            describe_differences(&reply, |option| Some(option.value(&config).text()))
        };
        let same =
            "ts-duplicate-policy BLOCK ts-ignore-max-val-diff 0.000000 ts-num-threads 99 ts-new 1 hz 1";
        assert_eq!(describe(same), None);
        assert_eq!(describe("ts-topology-events no json-auto-create-deep-paths no"), None);
        assert!(describe("json-auto-create-deep-paths yes").unwrap().contains(DEEP_PATHS));
        let text =
            describe("ts-retention-policy 1 ts-encoding compressed ts-compaction-policy avg:1m:1h").unwrap();
        assert!(text.contains("for ts-retention-policy, ts-compaction-policy, so"), "{text}");
    }
}
