//! The [`Setting`] trait, which parses and prints an option's value, and its implementations for simple
//! values: booleans, bounded integers, memory sizes, octal modes, strings and enums. Compound values are in
//! the `compound` module.

#[cfg(test)]
mod tests;

use super::info::ValueKind;
use super::text;
use aikv_sys::alloc::limit::MemoryLimit;
use aikv_sys::util::memsize::parse_memory;
use aikv_sys::util::num::{parse_f64, parse_i64};
use std::fmt::{self, Display};
use std::path::{Component, Path, PathBuf};

/// Parses and prints option values of type `V`. Each entry of the option table contains a `Setting` that
/// carries the bounds, while the `Config` field holds the plain value.
pub(super) trait Setting<V> {
    /// True for a size in bytes. As in Redis, an empty text is then a valid 0.
    const IS_SIZE: bool = false;
    /// True for a path that is relative to the data directory.
    const IS_PATH: bool = false;
    /// True if `yes` and `no` are keywords or errors. Only then may TOML's booleans stand for them.
    const TAKES_BOOLEAN: bool = false;
    /// The result of [`Setting::kind`], unless that depends on the setting's bounds.
    const KIND: ValueKind = ValueKind::Special;

    /// Parses `args`, the arguments after the option name. `old` is the current value. For example,
    /// `client-output-buffer-limit` updates only part of `old`, and a relative `dir` is resolved against
    /// `old`.
    fn parse(&self, args: &[&[u8]], old: &V, occurrence: Occurrence) -> Result<V, ValueError>;

    /// Parses `args` into `value`, and returns true if the value changed.
    #[inline(never)] // Hundreds of options share a few instances.
    fn assign(&self, value: &mut V, args: &[&[u8]], occurrence: Occurrence) -> Result<bool, ValueError>
    where
        V: PartialEq,
    {
        let new = self.parse(args, value, occurrence)?;
        Ok(std::mem::replace(value, new) != *value)
    }

    /// Formats the value as text that [`Setting::parse`] accepts.
    fn show(&self, value: &V) -> String;

    /// Formats the value for CONFIG GET. Unlike [`Setting::show`], this preserves bytes that are not valid
    /// UTF-8.
    fn bytes(&self, value: &V) -> Vec<u8> {
        self.show(value).into_bytes()
    }

    /// Converts the value for a TOML file.
    fn literal(&self, value: &V) -> TomlValue {
        TomlValue::Text(self.show(value))
    }

    /// Formats the arguments for redis.conf, one string per line. An empty list means that no line is needed.
    fn conf(&self, value: &V) -> Vec<String> {
        vec![match self.literal(value) {
            TomlValue::Bool(_) | TomlValue::Int(_) => self.show(value),
            TomlValue::Text(text) => text::quoted(&text),
            TomlValue::List(items) if items.is_empty() => "\"\"".to_owned(),
            TomlValue::List(items) => items.join(" "),
        }]
    }

    /// Returns the type of the value, for CONFIG INFO.
    fn kind(&self) -> ValueKind {
        Self::KIND
    }

    /// Describes the accepted values, for the generated documentation.
    fn describe(&self) -> String;
}

/// The value of an option of any type.
pub trait OptionValue {
    /// Formats the value as text.
    fn text(&self) -> String;
    /// Formats the value for CONFIG GET. This differs from `text` only for a password and `maxmemory`.
    fn bytes(&self) -> Vec<u8>;
    /// Converts the value for a TOML file.
    fn literal(&self) -> TomlValue;
    /// Formats the arguments for redis.conf, one string per line.
    fn conf_args(&self) -> Vec<String>;
    /// Describes the accepted values.
    fn describe(&self) -> String;
    /// Returns the type of the value.
    fn kind(&self) -> ValueKind;
    /// Returns true for a size in bytes.
    fn is_size(&self) -> bool;
    /// Returns true for a path that is relative to the data directory.
    fn is_path(&self) -> bool;
    /// Returns true if TOML's `true` and `false` may stand for `yes` and `no`.
    fn takes_boolean(&self) -> bool;
}

/// A value and the [`Setting`] that formats it.
pub(super) struct Typed<'a, S, V> {
    pub(super) setting: S,
    pub(super) value: &'a V,
}

impl<S: Setting<V>, V> OptionValue for Typed<'_, S, V> {
    fn text(&self) -> String {
        self.setting.show(self.value)
    }

    fn bytes(&self) -> Vec<u8> {
        self.setting.bytes(self.value)
    }

    fn literal(&self) -> TomlValue {
        self.setting.literal(self.value)
    }

    fn conf_args(&self) -> Vec<String> {
        self.setting.conf(self.value)
    }

    fn describe(&self) -> String {
        self.setting.describe()
    }

    fn kind(&self) -> ValueKind {
        self.setting.kind()
    }

    fn is_size(&self) -> bool {
        S::IS_SIZE
    }

    fn is_path(&self) -> bool {
        S::IS_PATH
    }

    fn takes_boolean(&self) -> bool {
        S::TAKES_BOOLEAN
    }
}

/// Whether a directive is the first for its option. Some options, such as `save`, accumulate repeated
/// directives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Occurrence {
    /// The first directive, or a CONFIG SET. Replaces the old value.
    First,
    /// A later directive for the same option during startup.
    Repeated,
}

/// An option value as written in TOML.
#[derive(Clone, PartialEq, Debug)]
pub enum TomlValue {
    /// `true` or `false`.
    Bool(bool),
    /// An unquoted integer.
    Int(i64),
    /// A string, before quoting.
    Text(String),
    /// An array of strings.
    List(Vec<String>),
}

/// The reason an option value was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ValueError {
    /// The text for error replies and the Redis-style report. Clients and the Redis test suite match it.
    pub(crate) redis_text: String,
    /// A clearer text for the startup error, if it differs from `redis_text`.
    pub(crate) startup_text: Option<String>,
}

impl ValueError {
    /// Creates an error with the same text for replies and startup.
    pub(crate) fn new(reply: impl Into<String>) -> ValueError {
        ValueError { redis_text: reply.into(), startup_text: None }
    }

    /// Returns the reason for a startup error such as `port = 70000: <reason>`. The leading word "argument"
    /// is dropped, because the message already names the option.
    pub(crate) fn startup_message(&self) -> String {
        if let Some(plain) = &self.startup_text {
            return plain.clone();
        }
        let bare = self.redis_text.strip_prefix("argument ").unwrap_or(&self.redis_text);
        bare.strip_suffix(" inclusive").unwrap_or(bare).to_owned()
    }

    pub(super) fn wrong_arg_count() -> ValueError {
        ValueError::new("wrong number of arguments")
    }

    fn range(min: impl Display, max: impl Display) -> ValueError {
        ValueError::new(format!("argument must be between {min} and {max} inclusive"))
    }
}

impl Display for ValueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.redis_text)
    }
}

/// Returns the only argument, or an error if there is not exactly one.
pub(super) fn single<'a>(args: &[&'a [u8]]) -> Result<&'a [u8], ValueError> {
    match args {
        [arg] => Ok(arg),
        _ => Err(ValueError::wrong_arg_count()),
    }
}

/// Validates `arg` as UTF-8, so that every configuration value is printable.
pub(super) fn utf8(arg: &[u8]) -> Result<&str, ValueError> {
    std::str::from_utf8(arg).map_err(|_| ValueError::new("argument must be valid UTF-8"))
}

/// A boolean written as `yes` or `no`.
pub(super) struct YesNo;

impl Setting<bool> for YesNo {
    const KIND: ValueKind = ValueKind::Bool;
    const TAKES_BOOLEAN: bool = true;

    fn parse(&self, args: &[&[u8]], _old: &bool, _occurrence: Occurrence) -> Result<bool, ValueError> {
        let arg = single(args)?;
        if arg.eq_ignore_ascii_case(b"yes") {
            Ok(true)
        } else if arg.eq_ignore_ascii_case(b"no") {
            Ok(false)
        } else {
            Err(ValueError {
                redis_text: "argument must be 'yes' or 'no'".to_owned(),
                startup_text: Some("must be yes or no (in TOML: true or false)".to_owned()),
            })
        }
    }

    fn show(&self, value: &bool) -> String {
        if *value { "yes" } else { "no" }.to_owned()
    }

    fn literal(&self, value: &bool) -> TomlValue {
        TomlValue::Bool(*value)
    }

    fn describe(&self) -> String {
        "yes or no".to_owned()
    }
}

/// Like [`YesNo`], but also accepts some names that other servers use, which all stand for the given value.
pub(super) struct YesNoOr(pub &'static [&'static str], pub bool);

impl Setting<bool> for YesNoOr {
    const KIND: ValueKind = ValueKind::Bool;
    const TAKES_BOOLEAN: bool = true;

    fn parse(&self, args: &[&[u8]], old: &bool, occurrence: Occurrence) -> Result<bool, ValueError> {
        let arg = single(args)?;
        let is_synonym = self.0.iter().any(|name| arg.eq_ignore_ascii_case(name.as_bytes()));
        if is_synonym { Ok(self.1) } else { YesNo.parse(args, old, occurrence) }
    }

    fn show(&self, value: &bool) -> String {
        YesNo.show(value)
    }

    fn literal(&self, value: &bool) -> TomlValue {
        YesNo.literal(value)
    }

    fn describe(&self) -> String {
        YesNo.describe()
    }
}

/// C's `INT_MAX`, the upper bound of many options.
pub(super) const INT_MAX: i128 = i32::MAX as i128;
/// C's `UINT_MAX`.
pub(super) const UINT_MAX: i128 = u32::MAX as i128;
/// C's `LONG_MAX` and `LLONG_MAX`.
pub(super) const LONG_MAX: i128 = i64::MAX as i128;

/// A bounded integer, stored in any primitive integer type that can hold the bounds.
pub(super) struct Int {
    /// Smallest accepted value.
    pub(crate) min: i128,
    /// Largest accepted value.
    pub(crate) max: i128,
    /// A narrower range. A value that is within `min..=max` but outside this range is accepted and silently
    /// clamped.
    pub(crate) clamp: Option<(i128, i128)>,
    /// The minimum shown in the startup error. Used for options such as `port`, where 0 is valid but disables
    /// the feature.
    pub(crate) displayed_min: Option<i128>,
}

/// Creates a setting for an integer in `min..=max`.
pub(super) const fn int(min: i128, max: i128) -> Int {
    Int { min, max, clamp: None, displayed_min: None }
}

/// A TCP port. 0 disables the listener.
pub(super) const PORT: Int = Int { displayed_min: Some(1), ..int(0, 65535) };

/// An integer in a range, or 0 to let the server choose the value.
pub(super) struct ZeroOr(pub Int);

impl Setting<u16> for ZeroOr {
    fn parse(&self, args: &[&[u8]], old: &u16, occurrence: Occurrence) -> Result<u16, ValueError> {
        if single(args)? == b"0" { Ok(0) } else { self.0.parse(args, old, occurrence) }
    }

    fn show(&self, value: &u16) -> String {
        value.to_string()
    }

    fn literal(&self, value: &u16) -> TomlValue {
        self.0.literal(value)
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Numeric(0, self.0.max)
    }

    fn describe(&self) -> String {
        format!("0, or an integer from {} to {}", self.0.min, self.0.max)
    }
}

/// The value of `array-slice-size`: a power of two in a range.
pub(super) struct SliceSize(pub Int);

impl Setting<u32> for SliceSize {
    fn parse(&self, args: &[&[u8]], old: &u32, occurrence: Occurrence) -> Result<u32, ValueError> {
        let size = Some(self.0.parse(args, old, occurrence)?).filter(|size| size.is_power_of_two());
        size.ok_or_else(|| ValueError::new("array-slice-size must be a power of two"))
    }

    fn show(&self, value: &u32) -> String {
        value.to_string()
    }

    fn literal(&self, value: &u32) -> TomlValue {
        self.0.literal(value)
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Numeric(self.0.min, self.0.max)
    }

    fn describe(&self) -> String {
        format!("a power of two from {} to {}", self.0.min, self.0.max)
    }
}

fn narrow<T: TryFrom<i128>>(value: i128) -> T {
    T::try_from(value).ok().expect("the option's bounds fit its field type")
}

fn widen<T: Copy + TryInto<i128>>(value: &T) -> i128 {
    (*value).try_into().ok().expect("option integers fit in i128")
}

impl<T: Copy + TryFrom<i128> + TryInto<i128>> Setting<T> for Int {
    fn parse(&self, args: &[&[u8]], _old: &T, _occurrence: Occurrence) -> Result<T, ValueError> {
        let value = parse_i64(single(args)?).ok_or_else(|| ValueError {
            redis_text: "argument couldn't be parsed into an integer".to_owned(),
            startup_text: Some("must be an integer".to_owned()),
        })?;
        let value = i128::from(value);
        if !(self.min..=self.max).contains(&value) {
            let named = self
                .displayed_min
                .map(|min| format!("must be between {min} and {}, or 0 to disable it", self.max));
            return Err(ValueError { startup_text: named, ..ValueError::range(self.min, self.max) });
        }
        let (low, high) = self.clamp.unwrap_or((self.min, self.max));
        Ok(narrow(value.clamp(low, high)))
    }

    fn show(&self, value: &T) -> String {
        widen(value).to_string()
    }

    fn literal(&self, value: &T) -> TomlValue {
        TomlValue::Int(narrow(widen(value)))
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Numeric(self.min, self.max)
    }

    fn describe(&self) -> String {
        let (min, max) = self.clamp.unwrap_or((self.min, self.max));
        if max >= INT_MAX {
            format!("integer, {min} or more")
        } else {
            format!("integer from {min} to {max}")
        }
    }
}

/// A number of seconds, or a whole number with a unit, such as `24h`.
pub(super) struct Seconds(pub Int);

impl Setting<u32> for Seconds {
    fn parse(&self, args: &[&[u8]], old: &u32, occurrence: Occurrence) -> Result<u32, ValueError> {
        let (digits, unit) = match single(args)? {
            [digits @ .., b'd'] => (digits, 86_400),
            [digits @ .., b'h'] => (digits, 3600),
            [digits @ .., b'm'] => (digits, 60),
            [digits @ .., b's'] | digits => (digits, 1),
        };
        let number = parse_i64(digits).ok_or_else(|| {
            ValueError::new("argument must be seconds, or a whole number with a unit, such as 90m, 24h or 7d")
        })?;
        self.0.parse(&[number.saturating_mul(unit).to_string().as_bytes()], old, occurrence)
    }

    fn show(&self, value: &u32) -> String {
        value.to_string()
    }

    fn literal(&self, value: &u32) -> TomlValue {
        self.0.literal(value)
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Numeric(self.0.min, self.0.max)
    }

    fn describe(&self) -> String {
        "seconds, or a whole number with a unit (s, m, h, d)".to_owned()
    }
}

/// A number that is greater than 0 and less than 1.
pub(super) struct Fraction;

impl Setting<f64> for Fraction {
    fn parse(&self, args: &[&[u8]], _old: &f64, _occurrence: Occurrence) -> Result<f64, ValueError> {
        let number = parse_f64(single(args)?).filter(|number| *number > 0.0 && *number < 1.0);
        number.ok_or_else(|| ValueError::new("argument must be a number between 0 and 1, exclusive"))
    }

    fn show(&self, value: &f64) -> String {
        value.to_string()
    }

    fn describe(&self) -> String {
        "number between 0 and 1, exclusive".to_owned()
    }
}

/// A size in bytes with an optional unit (`1k` = 1000, `1kb` = 1024, likewise m, mb, g, gb).
pub(super) struct Memory {
    /// Smallest accepted size in bytes.
    pub(crate) min: u64,
    /// Largest accepted size in bytes.
    pub(crate) max: u64,
}

/// Upper bound for sizes that Redis stores in a signed 64-bit integer.
pub(super) const SIGNED_MAX: u64 = i64::MAX as u64;

impl<T: Copy + TryFrom<i128> + TryInto<i128>> Setting<T> for Memory {
    const IS_SIZE: bool = true;

    fn parse(&self, args: &[&[u8]], _old: &T, _occurrence: Occurrence) -> Result<T, ValueError> {
        let bytes = parse_memory(single(args)?).ok_or_else(|| ValueError {
            redis_text: "argument must be a memory value".to_owned(),
            startup_text: Some("must be a whole number with a unit, such as 1536mb, 2gb or 512Mi".to_owned()),
        })?;
        if !(self.min..=self.max).contains(&bytes) {
            return Err(ValueError::range(self.min, self.max));
        }
        Ok(narrow(i128::from(bytes)))
    }

    fn show(&self, value: &T) -> String {
        widen(value).to_string()
    }

    fn literal(&self, value: &T) -> TomlValue {
        bytes_literal(narrow(widen(value)))
    }

    fn conf(&self, value: &T) -> Vec<String> {
        vec![text::with_unit(narrow(widen(value)))]
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Numeric(self.min.into(), self.max.into())
    }

    fn describe(&self) -> String {
        match self.min {
            0 => "bytes, with an optional unit (kb, mb, gb)".to_owned(),
            min => format!("bytes, with an optional unit (kb, mb, gb); at least {}", text::with_unit(min)),
        }
    }
}

/// A size in bytes with an optional unit, or -1. It is written without a unit, which Valkey 9.1 cannot read.
pub(super) struct SizeOrOff;

impl Setting<i64> for SizeOrOff {
    const KIND: ValueKind = ValueKind::Numeric(-1, LONG_MAX);
    const IS_SIZE: bool = true;

    fn parse(&self, args: &[&[u8]], old: &i64, occurrence: Occurrence) -> Result<i64, ValueError> {
        if single(args)?.starts_with(b"-") {
            return int(-1, LONG_MAX).parse(args, old, occurrence);
        }
        Memory { min: 0, max: SIGNED_MAX }.parse(args, old, occurrence)
    }

    fn show(&self, value: &i64) -> String {
        value.to_string()
    }

    fn literal(&self, value: &i64) -> TomlValue {
        TomlValue::Int(*value)
    }

    fn describe(&self) -> String {
        "bytes, with an optional unit (kb, mb, gb), or -1".to_owned()
    }
}

fn bytes_literal(bytes: u64) -> TomlValue {
    let text = text::with_unit(bytes);
    match text.parse() {
        Ok(number) => TomlValue::Int(number),
        Err(_) => TomlValue::Text(text),
    }
}

/// A memory limit, either absolute or relative to `maxmemory`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemoryOrPercent {
    /// A size in bytes. 0 means no limit.
    Bytes(u64),
    /// A percentage of `maxmemory`, from 1 to 100.
    Percent(u8),
}

/// Parses a [`MemoryOrPercent`], such as `100mb` or `5%`.
pub(super) struct SizeOrPercent;

impl Setting<MemoryOrPercent> for SizeOrPercent {
    const KIND: ValueKind = ValueKind::Numeric(-100, LONG_MAX);
    const IS_SIZE: bool = true;

    fn parse(
        &self,
        args: &[&[u8]],
        _old: &MemoryOrPercent,
        _occurrence: Occurrence,
    ) -> Result<MemoryOrPercent, ValueError> {
        let arg = single(args)?;
        if let Some(bytes) = parse_memory(arg) {
            return match bytes {
                0..=SIGNED_MAX => Ok(MemoryOrPercent::Bytes(bytes)),
                _ => Err(ValueError::range(-100, SIGNED_MAX)),
            };
        }
        match arg.strip_suffix(b"%").and_then(parse_i64) {
            Some(0) => Ok(MemoryOrPercent::Bytes(0)),
            Some(percent @ 1..=100) => Ok(MemoryOrPercent::Percent(narrow(i128::from(percent)))),
            Some(101..) => Err(ValueError::new("percentage argument must be less or equal to 100")),
            _ => Err(ValueError::new("argument must be a memory or percent value")),
        }
    }

    fn show(&self, value: &MemoryOrPercent) -> String {
        match value {
            MemoryOrPercent::Bytes(bytes) => bytes.to_string(),
            MemoryOrPercent::Percent(percent) => format!("{percent}%"),
        }
    }

    fn literal(&self, value: &MemoryOrPercent) -> TomlValue {
        match value {
            MemoryOrPercent::Bytes(bytes) => bytes_literal(*bytes),
            MemoryOrPercent::Percent(_) => TomlValue::Text(self.show(value)),
        }
    }

    fn describe(&self) -> String {
        "bytes with an optional unit, or a percentage of maxmemory such as 5%".to_owned()
    }
}

/// The value of `maxmemory`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Maxmemory {
    bytes: u64,
    /// The percentage of [`MemoryLimit::lowest`] from which `bytes` was computed, if any.
    percent: Option<u8>,
}

impl Maxmemory {
    /// Creates a fixed limit.
    pub const fn from_bytes(bytes: u64) -> Maxmemory {
        Maxmemory { bytes, percent: None }
    }

    /// Returns the limit on this machine. 0 means no limit.
    #[inline]
    pub const fn bytes(self) -> u64 {
        self.bytes
    }

    /// Returns the percentage as which the limit was given, or `None` for a fixed limit.
    pub const fn percent(self) -> Option<u8> {
        self.percent
    }
}

/// Parses a [`Maxmemory`]. Only CONFIG GET shows a percentage as bytes.
pub(super) struct SizeOrHostPercent;

const ANY_SIZE: Memory = Memory { min: 0, max: u64::MAX };

impl Setting<Maxmemory> for SizeOrHostPercent {
    const KIND: ValueKind = ValueKind::Numeric(0, u64::MAX as i128);
    const IS_SIZE: bool = true;

    fn parse(
        &self,
        args: &[&[u8]],
        old: &Maxmemory,
        occurrence: Occurrence,
    ) -> Result<Maxmemory, ValueError> {
        if !single(args)?.ends_with(b"%") {
            return ANY_SIZE.parse(args, &old.bytes, occurrence).map(Maxmemory::from_bytes);
        }
        Ok(match SizeOrPercent.parse(args, &MemoryOrPercent::Bytes(0), occurrence)? {
            MemoryOrPercent::Bytes(bytes) => Maxmemory::from_bytes(bytes),
            MemoryOrPercent::Percent(percent) => Maxmemory {
                bytes: MemoryLimit::lowest().bytes() as u64 * u64::from(percent) / 100,
                percent: Some(percent),
            },
        })
    }

    fn show(&self, value: &Maxmemory) -> String {
        value.percent.map_or_else(|| value.bytes.to_string(), |percent| format!("{percent}%"))
    }

    fn bytes(&self, value: &Maxmemory) -> Vec<u8> {
        value.bytes.to_string().into_bytes()
    }

    fn literal(&self, value: &Maxmemory) -> TomlValue {
        value.percent.map_or_else(|| bytes_literal(value.bytes), |_| TomlValue::Text(self.show(value)))
    }

    fn conf(&self, value: &Maxmemory) -> Vec<String> {
        value.percent.map_or_else(|| ANY_SIZE.conf(&value.bytes), |_| vec![self.show(value)])
    }

    fn describe(&self) -> String {
        "bytes with an optional unit (kb, mb, gb), or a percentage such as 75%".to_owned()
    }
}

/// A file mode in octal digits, 0 to 777.
pub(super) struct OctalMode;

impl Setting<u32> for OctalMode {
    const KIND: ValueKind = ValueKind::Numeric(0, 0o777);

    fn parse(&self, args: &[&[u8]], _old: &u32, _occurrence: Occurrence) -> Result<u32, ValueError> {
        let mode = std::str::from_utf8(single(args)?).ok().and_then(|arg| u32::from_str_radix(arg, 8).ok());
        match mode {
            Some(mode @ 0..=0o777) => Ok(mode),
            Some(_) => Err(ValueError::range(0, 777)),
            None => Err(ValueError {
                redis_text: "argument couldn't be parsed as an octal number".to_owned(),
                startup_text: Some("must be octal digits, such as 700".to_owned()),
            }),
        }
    }

    fn show(&self, value: &u32) -> String {
        format!("{value:o}")
    }

    fn describe(&self) -> String {
        "octal digits, 0 to 777".to_owned()
    }
}

/// A string that must not appear in logs or `Debug` output. CONFIG GET returns it, as in Redis.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(String);

impl Secret {
    /// Returns the secret in plain text.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Returns true if no secret is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Secret {
        Secret(text.to_owned())
    }
}

impl AsRef<str> for Secret {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A password of the Redis protocol. Like [`Secret`], but a password can contain any bytes.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Password(Vec<u8>);

impl Password {
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<&str> for Password {
    fn from(text: &str) -> Password {
        Password(text.into())
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(..)")
    }
}

/// Parses a [`Password`].
pub(super) struct AnyBytes;

impl Setting<Password> for AnyBytes {
    const KIND: ValueKind = ValueKind::Text;

    fn parse(
        &self,
        args: &[&[u8]],
        _old: &Password,
        _occurrence: Occurrence,
    ) -> Result<Password, ValueError> {
        Ok(Password(single(args)?.to_vec()))
    }

    fn show(&self, value: &Password) -> String {
        String::from_utf8_lossy(&value.0).into_owned()
    }

    fn bytes(&self, value: &Password) -> Vec<u8> {
        value.0.clone()
    }

    fn conf(&self, value: &Password) -> Vec<String> {
        vec![text::quoted(&value.0)]
    }

    fn describe(&self) -> String {
        "text".to_owned()
    }
}

/// A string accepted by `check`, stored in a `String` or a [`Secret`].
pub(super) struct TextSetting {
    check: fn(&str) -> Result<(), &'static str>,
    form: &'static str,
}

/// Accepts any string.
pub(super) const TEXT: TextSetting = TextSetting { check: |_| Ok(()), form: "text" };

/// Creates a setting for strings that `check` accepts. `form` describes them in the documentation.
pub(super) const fn checked(form: &'static str, check: fn(&str) -> Result<(), &'static str>) -> TextSetting {
    TextSetting { check, form }
}

impl<T: AsRef<str> + for<'a> From<&'a str>> Setting<T> for TextSetting {
    const KIND: ValueKind = ValueKind::Text;

    fn parse(&self, args: &[&[u8]], _old: &T, _occurrence: Occurrence) -> Result<T, ValueError> {
        let value = utf8(single(args)?)?;
        (self.check)(value).map_err(ValueError::new)?;
        Ok(T::from(value))
    }

    fn show(&self, value: &T) -> String {
        value.as_ref().to_owned()
    }

    fn describe(&self) -> String {
        self.form.to_owned()
    }
}

/// A path that is relative to the data directory, or an empty text.
pub(super) struct FilePath;

impl Setting<String> for FilePath {
    const KIND: ValueKind = ValueKind::Text;
    const IS_PATH: bool = true;

    fn parse(&self, args: &[&[u8]], old: &String, occurrence: Occurrence) -> Result<String, ValueError> {
        TEXT.parse(args, old, occurrence)
    }

    fn show(&self, value: &String) -> String {
        value.clone()
    }

    fn describe(&self) -> String {
        "a path".to_owned()
    }
}

/// Returns advice for a path such as `~/data`, which would create a directory `~`, unless `base` has one.
pub fn tilde_advice(path: &str, base: &Path) -> Option<&'static str> {
    let first = path.split('/').next().unwrap_or_default();
    let is_mistake = first.starts_with('~') && !aikv_sys::file::exists(&base.join(first)).unwrap_or(true);
    is_mistake.then_some("only a shell expands '~'. Write the full path")
}

pub(super) fn check_tilde(path: &str, base: &Path) -> Result<(), ValueError> {
    let Some(advice) = tilde_advice(path, base) else { return Ok(()) };
    Err(ValueError {
        redis_text: "No such file or directory".to_owned(),
        startup_text: Some(advice.to_owned()),
    })
}

/// A directory path. As with `cd`, a relative path is resolved against the previous value, which is initially
/// the working directory.
pub(super) struct Directory;

impl Setting<PathBuf> for Directory {
    fn parse(&self, args: &[&[u8]], old: &PathBuf, _occurrence: Occurrence) -> Result<PathBuf, ValueError> {
        match utf8(single(args)?)? {
            "" => Err(ValueError::new("No such file or directory")),
            path => check_tilde(path, old).map(|()| normalize(&old.join(path))),
        }
    }

    fn show(&self, value: &PathBuf) -> String {
        value.display().to_string()
    }

    fn describe(&self) -> String {
        "a directory".to_owned()
    }
}

/// Removes `.` components from `path`. `..` is kept because the preceding component may be a symbolic link.
fn normalize(path: &Path) -> PathBuf {
    let path: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
    if path.as_os_str().is_empty() { PathBuf::from(".") } else { path }
}

/// An enum whose values have names in the configuration.
pub trait Choice: Copy + PartialEq + 'static {
    /// All names with their values. The first name of a value is the canonical one.
    const NAMES: &'static [(&'static str, Self)];
    /// Synonyms that no message or page shows.
    const UNLISTED_NAMES: &'static [(&'static str, Self)] = &[];

    /// Returns the canonical name.
    fn name(self) -> &'static str {
        let found = Self::NAMES.iter().find(|(_, value)| *value == self);
        found.expect("every value of a choice has a name").0
    }

    /// Looks up a value by name, ignoring case.
    fn by_name(arg: &[u8]) -> Option<Self> {
        let mut names = Self::NAMES.iter().chain(Self::UNLISTED_NAMES);
        let found = names.find(|(name, _)| arg.eq_ignore_ascii_case(name.as_bytes()));
        found.map(|(_, value)| *value)
    }
}

/// Builds the error for an argument that is not one of `names`.
pub(super) fn not_one_of(names: impl Iterator<Item = &'static str>) -> ValueError {
    let names: Vec<_> = names.collect();
    let plain = match names.as_slice() {
        [rest @ .., last] if !rest.is_empty() => format!("must be {} or {last}", rest.join(", ")),
        _ => format!("must be {}", names.concat()),
    };
    let redis_text = format!("argument(s) must be one of the following: {}", names.join(", "));
    ValueError { redis_text, startup_text: Some(plain) }
}

/// Parses an enum that implements [`Choice`].
pub(super) struct OneOf;

impl<T: Choice> Setting<T> for OneOf {
    const TAKES_BOOLEAN: bool = true;

    fn parse(&self, args: &[&[u8]], _old: &T, _occurrence: Occurrence) -> Result<T, ValueError> {
        T::by_name(single(args)?).ok_or_else(|| not_one_of(T::NAMES.iter().map(|(name, _)| *name)))
    }

    fn show(&self, value: &T) -> String {
        value.name().to_owned()
    }

    fn conf(&self, value: &T) -> Vec<String> {
        vec![self.show(value)]
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Enum(T::NAMES.iter().map(|(name, _)| *name).collect())
    }

    fn describe(&self) -> String
    where
        T: Choice,
    {
        T::NAMES.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
    }
}
