//! Formats and parses UTC times with the conversions of `strftime` and `strptime` in the C locale.
//!
//! `jiff` cannot replace this module without changing replies: it parses neither `%c` nor `%Z`, rejects a
//! partial date, and ends at the year 9999.

use aikv_sys::util::text::UtcTime;

pub(super) const SECONDS_PER_DAY: i64 = 86_400;
/// With this limit, converting a time to milliseconds cannot overflow.
const MAX_SECONDS: f64 = 1e15;
const MAX_PATTERN_BYTES: usize = 1024;

const WEEKDAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

/// A point in time.
pub(super) struct DateTime {
    /// Unix time.
    seconds: i64,
}

impl DateTime {
    pub(super) fn from_seconds(seconds: f64) -> Option<DateTime> {
        (seconds.abs() < MAX_SECONDS).then_some(DateTime { seconds: seconds as i64 })
    }

    pub(super) fn civil(&self) -> UtcTime {
        UtcTime::from_unix_ms(self.seconds * 1000)
    }

    pub(super) fn rounded_down(&self, unit_seconds: i64) -> i64 {
        self.seconds - self.seconds.rem_euclid(unit_seconds)
    }

    pub(super) fn start_of_month(&self) -> i64 {
        let UtcTime { year, month, .. } = self.civil();
        first_day_of_month(year, month.into()) * SECONDS_PER_DAY
    }

    /// Sunday is 0.
    pub(super) fn day_of_week(&self) -> i64 {
        (self.seconds.div_euclid(SECONDS_PER_DAY) + 4).rem_euclid(7)
    }

    /// January 1 is 0.
    pub(super) fn day_of_year(&self) -> i64 {
        self.seconds.div_euclid(SECONDS_PER_DAY) - first_day_of_month(self.civil().year, 1)
    }

    fn days_since_monday(&self) -> i64 {
        (self.day_of_week() + 6) % 7
    }

    /// Returns the Thursday of this week. An ISO 8601 week belongs to the year that contains its Thursday.
    fn thursday(&self) -> DateTime {
        DateTime { seconds: self.seconds + (3 - self.days_since_monday()) * SECONDS_PER_DAY }
    }

    pub(super) fn format(&self, pattern: &[u8]) -> Option<Vec<u8>> {
        let pattern = expand(pattern)?;
        let (mut bytes, mut result) = (pattern.iter(), Vec::with_capacity(32));
        while let Some(&byte) = bytes.next() {
            match if byte == b'%' { bytes.next() } else { None } {
                Some(&conversion) => result.extend(self.convert(conversion).bytes()),
                None => result.push(byte),
            }
        }
        Some(result)
    }

    fn convert(&self, conversion: u8) -> String {
        let UtcTime { year, month, day, hour, minute, second, .. } = self.civil();
        let (weekday_name, month_name) = (WEEKDAYS[self.day_of_week() as usize], MONTHS[month as usize - 1]);
        let hour_of_12 = (hour + 11) % 12 + 1;
        match conversion {
            b'a' => weekday_name[..3].to_owned(),
            b'A' => weekday_name.to_owned(),
            b'b' => month_name[..3].to_owned(),
            b'B' => month_name.to_owned(),
            b'C' => format!("{:02}", year.div_euclid(100)),
            b'd' => format!("{day:02}"),
            b'e' => format!("{day:2}"),
            b'g' => format!("{:02}", self.thursday().civil().year.rem_euclid(100)),
            b'G' => self.thursday().civil().year.to_string(),
            b'H' => format!("{hour:02}"),
            b'I' => format!("{hour_of_12:02}"),
            b'j' => format!("{:03}", self.day_of_year() + 1),
            b'k' => format!("{hour:2}"),
            b'l' => format!("{hour_of_12:2}"),
            b'm' => format!("{month:02}"),
            b'M' => format!("{minute:02}"),
            b'p' => if hour < 12 { "AM" } else { "PM" }.to_owned(),
            b's' => self.seconds.to_string(),
            b'S' => format!("{second:02}"),
            b'u' => (self.days_since_monday() + 1).to_string(),
            b'U' => format!("{:02}", (self.day_of_year() + 7 - self.day_of_week()) / 7),
            b'V' => format!("{:02}", self.thursday().day_of_year() / 7 + 1),
            b'w' => self.day_of_week().to_string(),
            b'W' => format!("{:02}", (self.day_of_year() + 7 - self.days_since_monday()) / 7),
            b'y' => format!("{:02}", year.rem_euclid(100)),
            b'Y' => year.to_string(),
            b'z' => "+0000".to_owned(),
            b'Z' => "GMT".to_owned(),
            b'%' => "%".to_owned(),
            other => format!("%{}", char::from(other)),
        }
    }
}

/// Returns the number of days from January 1, 1970 to the first day of the month (Howard Hinnant's
/// `days_from_civil`). January is month 1.
fn first_day_of_month(year: i64, month: i64) -> i64 {
    let year = year - i64::from(month <= 2);
    let year_of_era = year.rem_euclid(400);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5;
    let day_of_era = year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year;
    year.div_euclid(400) * 146_097 + day_of_era - 719_468
}

/// Expands shorthand conversions, such as `%F` to `%Y-%m-%d`. Returns `None` if the pattern is too long.
fn expand(mut pattern: &[u8]) -> Option<Vec<u8>> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return None;
    }
    let mut result = Vec::with_capacity(32);
    while !pattern.is_empty() {
        let (piece, rest) = pattern.split_at(if pattern[0] == b'%' { pattern.len().min(2) } else { 1 });
        result.extend_from_slice(match piece {
            b"%c" => b"%a %b %e %H:%M:%S %Y".as_slice(),
            b"%D" | b"%x" => b"%m/%d/%y",
            b"%F" => b"%Y-%m-%d",
            b"%h" => b"%b",
            b"%n" => b"\n",
            b"%r" => b"%I:%M:%S %p",
            b"%R" => b"%H:%M",
            b"%t" => b"\t",
            b"%T" | b"%X" => b"%H:%M:%S",
            _ => piece,
        });
        pattern = rest;
    }
    Some(result)
}

/// Parses `text` into a Unix time. As with `strptime`, any text that remains after the end of the pattern is
/// ignored.
pub(super) fn parse(text: &[u8], pattern: &[u8]) -> Option<i64> {
    let pattern = expand(pattern)?;
    let mut scanner = Scanner { text, year: 1900, month: 1, day: 1, ..Scanner::default() };
    let mut bytes = pattern.iter();
    while let Some(&byte) = bytes.next() {
        match byte {
            b'%' => scanner.convert(*bytes.next()?)?,
            _ if byte.is_ascii_whitespace() => scanner.text = scanner.text.trim_ascii_start(),
            _ => scanner.text = scanner.text.strip_prefix(&[byte])?,
        }
    }
    let days = first_day_of_month(scanner.year, scanner.month) + scanner.day - 1;
    Some(scanner.unix_time.unwrap_or(days * SECONDS_PER_DAY + scanner.seconds))
}

/// The state of `parsetime`: the unread text and the parts of the date found so far.
#[derive(Default)]
struct Scanner<'a> {
    text: &'a [u8],
    year: i64,
    month: i64,
    day: i64,
    /// The time since midnight.
    seconds: i64,
    unix_time: Option<i64>,
}

impl Scanner<'_> {
    fn convert(&mut self, conversion: u8) -> Option<()> {
        match conversion {
            b'a' | b'A' => _ = self.name(&WEEKDAYS)?,
            b'b' | b'B' => self.month = self.name(&MONTHS)? + 1,
            b'd' | b'e' => self.day = self.number(1, 31)?,
            b'H' | b'k' => self.seconds += self.number(0, 23)? * 3600,
            b'I' | b'l' => self.seconds += self.number(1, 12)? % 12 * 3600,
            b'j' => self.day = self.number(1, 366)?,
            b'm' => self.month = self.number(1, 12)?,
            b'M' => self.seconds += self.number(0, 59)? * 60,
            b'p' => self.seconds += self.name(&["AM", "PM"])? * 12 * 3600,
            b's' => self.unix_time = Some(self.number(0, MAX_SECONDS as i64)?),
            b'S' => self.seconds += self.number(0, 61)?,
            // As in POSIX, a two-digit year means a year between 1969 and 2068.
            b'y' => self.year = 1969 + (self.number(0, 99)? + 31) % 100,
            b'Y' => self.year = self.number(0, 9999)?,
            b'z' => self.seconds -= self.zone_offset()?,
            b'Z' => _ = self.name(&["UTC", "GMT", "Z"])?,
            b'%' => self.text = self.text.strip_prefix(b"%")?,
            _ => return None,
        }
        Some(())
    }

    fn number(&mut self, min: i64, max: i64) -> Option<i64> {
        let text = self.text.trim_ascii_start();
        let len =
            text.iter().take(max.ilog10() as usize + 1).take_while(|byte| byte.is_ascii_digit()).count();
        self.text = &text[len..];
        str::from_utf8(&text[..len]).ok()?.parse().ok().filter(|number| (min..=max).contains(number))
    }

    /// Consumes one of `names` or its first three letters, and returns its position.
    fn name(&mut self, names: &[&str]) -> Option<i64> {
        for (name, position) in names.iter().zip(0..) {
            for spelling in [*name, &name[..name.len().min(3)]] {
                if self
                    .text
                    .get(..spelling.len())
                    .is_some_and(|it| it.eq_ignore_ascii_case(spelling.as_bytes()))
                {
                    self.text = &self.text[spelling.len()..];
                    return Some(position);
                }
            }
        }
        None
    }

    /// Returns the seconds east of UTC.
    fn zone_offset(&mut self) -> Option<i64> {
        let sign = self.name(&["-", "Z", "+"])? - 1;
        if sign == 0 {
            return Some(0);
        }
        let hours = self.number(0, 23)?;
        self.text = self.text.strip_prefix(b":").unwrap_or(self.text);
        Some(sign * (hours * 3600 + self.number(0, 59).unwrap_or(0) * 60))
    }
}
