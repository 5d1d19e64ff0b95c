//! The options of a source that change what a replicated command stores. `TS.ADD` creates a series with the
//! defaults of the server that runs it.

use aikv_config::{OptionSpec, lookup};

/// Returns those options as an array of names and values.
pub const REQUEST: [&[u8]; 3] = [b"CONFIG", b"GET", b"ts-*"];
/// A longer reply to [`REQUEST`] is not stored.
pub(super) const MAX_STRINGS: usize = 64;

/// Returns a warning if any option in `reply`, the strings that [`REQUEST`] has returned, has another value
/// here. Options that AiKv lacks, and the number of threads, are left out.
pub fn describe_differences(
    reply: &[String],
    own_value: impl Fn(&OptionSpec) -> Option<String>,
) -> Option<String> {
    let differing = reply.chunks_exact(2).filter_map(|pair| {
        let option = lookup(pair[0].as_bytes())
            .filter(|it| it.name.starts_with("ts-") && it.name != "ts-num-threads")?;
        (!is_same_value(&own_value(option)?, &pair[1])).then_some(option.name)
    });
    let names = Vec::from_iter(differing).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "the source has other values for {names}, so its writes can store other time series here; set \
             the values of the source"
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
        let text =
            describe("ts-retention-policy 1 ts-encoding compressed ts-compaction-policy avg:1m:1h").unwrap();
        assert!(text.contains("for ts-retention-policy, ts-compaction-policy, so"), "{text}");
    }
}
