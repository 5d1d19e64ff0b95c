//! The fields of INFO as values. The INFO command, the Prometheus metrics and the dashboard all render these.

use std::borrow::Cow;
use std::fmt::{self, Display};

const TYPICAL_LINE_BYTES: usize = 32;

/// The fields of some INFO sections, in order.
#[derive(Default)]
pub struct Info {
    sections: Vec<InfoSection>,
}

struct InfoSection {
    name: &'static str,
    fields: Vec<InfoField>,
}

/// One `name:value` line, or one `name=value` part of a line.
pub struct InfoField {
    /// The name, as INFO shows it.
    pub name: Cow<'static, str>,
    /// The typed value, so that metrics need not parse text.
    pub value: InfoValue,
}

/// The value of an [`InfoField`].
pub enum InfoValue {
    /// An integer that may be negative.
    Signed(i64),
    /// A count or a size.
    Unsigned(u64),
    /// A number with a fraction.
    Real {
        /// The number.
        value: f64,
        /// The decimal places. `None` shows as many as are needed.
        places: Option<u8>,
    },
    /// A word such as `ok`, which is 1 as a metric if `is_on`, and 0 otherwise.
    State {
        /// The text that INFO shows.
        word: &'static str,
        /// The value of the metric.
        is_on: bool,
    },
    /// Text that is not exported as a metric value.
    Text(String),
    /// A list such as `keys=3,expires=0`.
    Parts(Vec<InfoField>),
}

/// Replaces the characters that could end a line, because some texts come from clients.
fn one_line(text: String) -> String {
    let ends_line = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
    if text.contains(ends_line) { text.replace(ends_line, "_") } else { text }
}

/// Creates a field, or a part for [`InfoValue::Parts`].
pub fn field(name: impl Into<Cow<'static, str>>, value: impl Into<InfoValue>) -> InfoField {
    let name = match name.into() {
        Cow::Owned(text) => one_line(text).into(),
        literal => literal,
    };
    InfoField { name, value: value.into() }
}

impl Info {
    /// Starts the section to which [`Info::add`] appends.
    pub fn begin_section(&mut self, name: &'static str) {
        self.sections.push(InfoSection { name, fields: Vec::new() });
    }

    /// Appends a field to the current section.
    pub fn add(&mut self, name: impl Into<Cow<'static, str>>, value: impl Into<InfoValue>) {
        self.sections.last_mut().expect("a section has begun").fields.push(field(name, value));
    }

    /// Iterates over the fields of all sections.
    pub fn fields(&self) -> impl Iterator<Item = &InfoField> {
        self.sections.iter().flat_map(|section| &section.fields)
    }

    /// Iterates over the fields of the sections with this name.
    pub(crate) fn section(&self, name: &str) -> impl Iterator<Item = &InfoField> {
        self.sections.iter().filter(move |section| section.name == name).flat_map(|section| &section.fields)
    }

    /// Returns the first field with this name.
    pub fn get(&self, name: &str) -> Option<&InfoValue> {
        self.fields().find(|field| field.name == name).map(|field| &field.value)
    }

    /// Formats the reply to INFO. A section without a name has no header.
    pub fn to_text(&self) -> String {
        let mut out = String::with_capacity(self.fields().count() * TYPICAL_LINE_BYTES);
        for (index, InfoSection { name, fields }) in self.sections.iter().enumerate() {
            if !name.is_empty() {
                out.extend([if index == 0 { "# " } else { "\r\n# " }, name, "\r\n"]);
            }
            for InfoField { name, value } in fields {
                out.push_str(name);
                out.push(':');
                value.write_to(&mut out).expect("a string accepts any text");
                out.push_str("\r\n");
            }
        }
        out
    }
}

impl InfoValue {
    /// Returns a number that is shown with `places` decimal places.
    pub fn real(value: f64, places: u8) -> InfoValue {
        InfoValue::Real { value, places: Some(places) }
    }

    /// Returns the word `on` or `off`.
    pub fn state(is_on: bool, on: &'static str, off: &'static str) -> InfoValue {
        InfoValue::State { word: if is_on { on } else { off }, is_on }
    }

    /// Returns the value as a Prometheus sample, or `None` if it is not a number or a state.
    pub(crate) fn sample(&self) -> Option<&dyn Display> {
        match self {
            InfoValue::State { is_on, .. } => Some(if *is_on { &1 } else { &0 }),
            InfoValue::Text(_) | InfoValue::Parts(_) => None,
            number => Some(number),
        }
    }

    /// Like [`InfoValue::sample`], for arithmetic.
    pub(crate) fn number(&self) -> Option<f64> {
        match *self {
            InfoValue::Signed(n) => Some(n as f64),
            InfoValue::Unsigned(n) => Some(n as f64),
            InfoValue::Real { value, .. } => Some(value),
            InfoValue::State { is_on, .. } => Some(f64::from(is_on)),
            InfoValue::Text(_) | InfoValue::Parts(_) => None,
        }
    }

    /// Returns the parts of a list. Any other value has none.
    pub(crate) fn parts(&self) -> &[InfoField] {
        if let InfoValue::Parts(parts) = self { parts } else { &[] }
    }

    pub(crate) fn part(&self, name: &str) -> Option<&InfoValue> {
        self.parts().iter().find(|part| part.name == name).map(|part| &part.value)
    }

    /// Avoids `write!` for the common values, because many clients send INFO whenever they connect.
    fn write_to(&self, out: &mut impl fmt::Write) -> fmt::Result {
        match self {
            InfoValue::Signed(n) => out.write_str(itoa::Buffer::new().format(*n)),
            InfoValue::Unsigned(n) => out.write_str(itoa::Buffer::new().format(*n)),
            InfoValue::Real { value, places: None } => write!(out, "{value}"),
            InfoValue::Real { value, places: Some(places) } => {
                write!(out, "{value:.*}", usize::from(*places))
            }
            InfoValue::State { word, .. } => out.write_str(word),
            InfoValue::Text(text) => out.write_str(text),
            InfoValue::Parts(parts) => {
                for (index, InfoField { name, value }) in parts.iter().enumerate() {
                    if index > 0 {
                        out.write_char(',')?;
                    }
                    out.write_str(name)?;
                    out.write_char('=')?;
                    value.write_to(out)?;
                }
                Ok(())
            }
        }
    }
}

impl Display for InfoValue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_to(out)
    }
}

macro_rules! from_integers {
    ($variant:ident: $($integer:ty),*) => {$(
        impl From<$integer> for InfoValue {
            fn from(n: $integer) -> InfoValue {
                InfoValue::$variant(n as _)
            }
        }
    )*};
}

from_integers!(Signed: i32, i64, isize);
from_integers!(Unsigned: u8, u16, u32, u64, usize);

impl From<f64> for InfoValue {
    fn from(value: f64) -> InfoValue {
        InfoValue::Real { value, places: None }
    }
}

impl From<String> for InfoValue {
    fn from(text: String) -> InfoValue {
        InfoValue::Text(one_line(text))
    }
}

impl From<&str> for InfoValue {
    fn from(text: &str) -> InfoValue {
        text.to_owned().into()
    }
}

impl From<&String> for InfoValue {
    fn from(text: &String) -> InfoValue {
        text.clone().into()
    }
}

impl<const N: usize> From<[InfoField; N]> for InfoValue {
    fn from(parts: [InfoField; N]) -> InfoValue {
        InfoValue::Parts(parts.into())
    }
}
