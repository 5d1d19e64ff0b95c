//! Text helpers: case-insensitive comparison, "did you mean" suggestions, and conversion of Unix time to a
//! UTC date for the server log.

/// Returns true if two byte strings are equal, ignoring ASCII case.
#[inline]
pub fn eq_ignore_case(left: impl AsRef<[u8]>, right: impl AsRef<[u8]>) -> bool {
    left.as_ref().eq_ignore_ascii_case(right.as_ref())
}

/// Returns an ASCII-lowercased copy for use as a lookup key. Invalid UTF-8 becomes U+FFFD.
pub fn lowercase(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).to_ascii_lowercase()
}

/// The cost of swapping two adjacent bytes in [`edit_distance`].
#[derive(Clone, Copy, Debug)]
pub enum Transposition {
    /// Suits typing mistakes.
    OneEdit = 1,
    /// Gives the Levenshtein distance.
    TwoEdits = 2,
}

/// Returns the edit distance in bytes, counting insertions, deletions, substitutions and transpositions of
/// adjacent bytes.
pub fn edit_distance(one: &str, other: &str, transposition: Transposition) -> usize {
    let (one, other) = (one.as_bytes(), other.as_bytes());
    let mut rows = vec![vec![0; other.len() + 1]; one.len() + 1];
    for i in 0..=one.len() {
        for j in 0..=other.len() {
            rows[i][j] = if i == 0 || j == 0 {
                i + j
            } else {
                let replaced = rows[i - 1][j - 1] + usize::from(one[i - 1] != other[j - 1]);
                let swapped = i > 1 && j > 1 && one[i - 1] == other[j - 2] && one[i - 2] == other[j - 1];
                let swapped = if swapped { rows[i - 2][j - 2] + transposition as usize } else { usize::MAX };
                replaced.min(rows[i - 1][j] + 1).min(rows[i][j - 1] + 1).min(swapped)
            };
        }
    }
    rows[one.len()][other.len()]
}

/// Cuts the arguments from the error reply to an unknown command. They can be a password, a key or a value.
pub fn without_echoed_args(error: &str) -> &str {
    error.split_once(", with args beginning with:").map_or(error, |(start, _)| start)
}

/// Returns the known name closest to a mistyped one, for a "did you mean" hint. Returns `None` if no
/// candidate is within `max_edits`. Ties go to the name that sorts first.
pub fn nearest(name: &str, known: impl Iterator<Item = String>, max_edits: usize) -> Option<String> {
    let (edits, closest) = known.map(|it| (edit_distance(name, &it, Transposition::OneEdit), it)).min()?;
    (edits <= max_edits).then_some(closest)
}

/// A date and time of day in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UtcTime {
    /// Year of the Gregorian calendar.
    pub year: i64,
    /// 1..=12.
    pub month: u32,
    /// 1..=31.
    pub day: u32,
    /// 0..=23.
    pub hour: u32,
    /// 0..=59.
    pub minute: u32,
    /// 0..=59. As in POSIX time, there are no leap seconds.
    pub second: u32,
    /// 0..=999.
    pub(crate) millisecond: u32,
}

impl UtcTime {
    /// Converts a Unix time in ms, which may be negative.
    pub fn from_unix_ms(unix_ms: i64) -> UtcTime {
        let (days, ms) = (unix_ms.div_euclid(86_400_000), unix_ms.rem_euclid(86_400_000) as u32);
        // Howard Hinnant's `civil_from_days` ("chrono-Compatible Low-Level Date Algorithms"). Years start in
        // March, so that the leap day comes last.
        let shifted = days + 719_468;
        let era = shifted.div_euclid(146_097);
        let day_of_era = shifted.rem_euclid(146_097);
        let leap_days = day_of_era / 1_460 + day_of_era / 146_096 - day_of_era / 36_524;
        let year_of_era = (day_of_era - leap_days) / 365;
        let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
        let from_march = (5 * day_of_year + 2) / 153;
        let day = (day_of_year - (153 * from_march + 2) / 5 + 1) as u32;
        let month = if from_march < 10 { from_march + 3 } else { from_march - 9 } as u32;
        UtcTime {
            year: year_of_era + era * 400 + i64::from(month <= 2),
            month,
            day,
            hour: ms / 3_600_000,
            minute: ms / 60_000 % 60,
            second: ms / 1_000 % 60,
            millisecond: ms % 1_000,
        }
    }
}

/// RFC 3339 with milliseconds: `2026-11-22T13:18:30.874Z`.
impl std::fmt::Display for UtcTime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let UtcTime { year, month, day, hour, minute, second, millisecond } = self;
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millisecond:03}Z")
    }
}

/// Joins a host and a port for an operator or a tool. An IPv6 address gets brackets, which the replies that
/// Redis defines do not have.
pub fn host_and_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Formats an I/O error without the `(os error N)` suffix, like `strerror`.
pub fn io_error_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_owned()
}

/// Formats an I/O error and appends a suggested fix, if there is one.
pub fn error_with_hint(error: &std::io::Error) -> String {
    use std::io::ErrorKind;
    let hint = match error.kind() {
        ErrorKind::NotFound => ". Create it or choose another path.",
        ErrorKind::PermissionDenied => ". Make the server's user its owner (chown) or choose another path.",
        ErrorKind::ReadOnlyFilesystem => ". Under systemd, add the path to ReadWritePaths= in the unit.",
        ErrorKind::AddrInUse => ". Stop the process using it (see lsof -i) or set another port.",
        ErrorKind::StorageFull => ". Free up space on this disk.",
        _ => "",
    };
    format!("{}{hint}", io_error_text(error))
}

/// Converts text to lowercase one character at a time, as RediSearch does. Unlike [`str::to_lowercase`], this
/// ignores the position of a Greek sigma, so the result for a prefix is a prefix of the result for its word.
pub fn lowercase_chars(text: &str) -> String {
    text.chars().flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_and_lowercase_ignore_ascii_case() {
        assert!(eq_ignore_case("GeT", b"get") && !eq_ignore_case("get", "gets"));
        assert_eq!(lowercase(b"MaxMemory"), "maxmemory");
    }

    #[test]
    fn nearest_suggests_only_close_names() {
        assert_eq!(edit_distance("kitten", "sitting", Transposition::TwoEdits), 3);
        assert_eq!(edit_distance("", "abc", Transposition::TwoEdits), 3);
        let known = || ["maxmemory", "maxclients", "port"].into_iter().map(String::from);
        assert_eq!(nearest("maxmemry", known(), 3).as_deref(), Some("maxmemory"));
        assert_eq!(nearest("prot", known(), 3).as_deref(), Some("port"));
        assert_eq!(nearest("appendonly", known(), 3).as_deref(), None);
    }

    #[test]
    fn unix_ms_formats_as_rfc3339() {
        for (ms, want) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (1_795_353_510_874, "2026-11-22T13:18:30.874Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (4_107_542_399_999, "2100-02-28T23:59:59.999Z"),
        ] {
            assert_eq!(UtcTime::from_unix_ms(ms).to_string(), want);
        }
    }
}
