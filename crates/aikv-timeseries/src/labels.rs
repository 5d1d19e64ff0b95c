//! The labels of a series, and the filters that select series by them.

/// Each label name and value is stored after its length. A length below this constant takes one byte. Any
/// other length is written as this marker plus eight bytes.
const LONG_LENGTH: u8 = u8::MAX;

/// One pair of the LABELS option.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Label<'a> {
    /// The left side of `name=value` in a filter.
    pub name: &'a [u8],
    /// The right side of `name=value` in a filter.
    pub value: &'a [u8],
}

/// A list of labels in one buffer. As in Redis, the order is kept and a name may repeat. Cluster nodes send
/// the buffer to each other, so its encoding must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Labels<B = Box<[u8]>>(pub(crate) B);

impl<'a> FromIterator<Label<'a>> for Labels {
    fn from_iter<I: IntoIterator<Item = Label<'a>>>(labels: I) -> Labels {
        let mut bytes = Vec::new();
        for text in labels.into_iter().flat_map(|label| [label.name, label.value]) {
            bytes.push(text.len().min(usize::from(LONG_LENGTH)) as u8);
            if text.len() >= usize::from(LONG_LENGTH) {
                bytes.extend((text.len() as u64).to_le_bytes());
            }
            bytes.extend_from_slice(text);
        }
        Labels(bytes.as_slice().into())
    }
}

impl Labels {
    /// Borrows the labels for reading.
    pub fn view(&self) -> Labels<&[u8]> {
        Labels(&self.0)
    }
}

impl<'a> Labels<&'a [u8]> {
    /// Accepts any bytes. If the bytes contain an incomplete label, the list ends before that label.
    pub fn from_bytes(bytes: &'a [u8]) -> Self {
        Labels(bytes)
    }

    /// Returns the encoded form of all labels.
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// Returns the labels in their stored order.
    pub fn iter(self) -> impl Iterator<Item = Label<'a>> {
        let mut rest = self.0;
        std::iter::from_fn(move || Some(Label { name: take_text(&mut rest)?, value: take_text(&mut rest)? }))
    }

    /// Returns the value of the first label with this name.
    pub fn get(self, name: &[u8]) -> Option<&'a [u8]> {
        self.iter().find(|label| label.name == name).map(|label| label.value)
    }
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = match *bytes.split_off_first()? {
        LONG_LENGTH => u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?) as usize,
        len => usize::from(len),
    };
    bytes.split_off(..len)
}

/// The reason why the expressions of FILTER were rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterError {
    /// An expression is malformed.
    Syntax,
    /// The filter has no expression of the form `name=value` or `name=(a,b)`. The label index needs such an
    /// expression to look up the matching series.
    NoPositiveMatcher,
}

/// One expression of a filter.
pub(crate) struct Matcher {
    name: Box<[u8]>,
    /// In ascending order. `None` matches any value.
    values: Option<Vec<Box<[u8]>>>,
    /// True if a series must have a label that matches `name` and `values`. False if it must have no such
    /// label.
    is_required: bool,
}

impl Matcher {
    /// Parses `name=value`, `name=(a,b)` or `name=`, or any of these forms with `!=` in place of `=`.
    fn parse(text: &[u8]) -> Option<Matcher> {
        let at = text.iter().position(|byte| *byte == b'=')?;
        let (left, right) = (&text[..at], &text[at + 1..]);
        let name = left.strip_suffix(b"!").unwrap_or(left);
        let mut values: Option<Vec<Box<[u8]>>> = match right {
            b"" => None,
            b"()" => Some(Vec::new()),
            [b'(', list @ ..] => {
                Some(list.strip_suffix(b")")?.split(|byte| *byte == b',').map(Box::from).collect())
            }
            value => Some(vec![value.into()]),
        };
        if let Some(values) = &mut values {
            values.sort();
            values.dedup();
        }
        let is_valid = !name.is_empty() && values.iter().flatten().all(|value| !value.is_empty());
        // `name=` selects the series without the label.
        let is_required = (name.len() == left.len()) == values.is_some();
        is_valid.then(|| Matcher { name: name.into(), values, is_required })
    }

    fn matches(&self, labels: Labels<&[u8]>) -> bool {
        let is_listed = |value: &[u8]| {
            self.values.as_ref().is_none_or(|all| all.binary_search_by(|other| (**other).cmp(value)).is_ok())
        };
        labels.iter().any(|label| *label.name == *self.name && is_listed(label.value)) == self.is_required
    }

    /// Returns a list of labels such that every matching series has at least one of them, or `None` if the
    /// expression requires no specific value.
    pub(crate) fn required_labels(&self) -> Option<impl Iterator<Item = Label<'_>>> {
        let values = self.values.as_ref().filter(|_| self.is_required)?;
        Some(values.iter().map(|value| Label { name: &self.name, value }))
    }
}

/// A list of expressions. A series matches if it satisfies all of them. The default filter is an empty list.
#[derive(Default)]
pub struct LabelFilter {
    pub(crate) matchers: Vec<Matcher>,
}

impl LabelFilter {
    /// # Errors
    /// Fails if an expression is malformed, or if no expression has the form `name=value` or `name=(a,b)`.
    pub fn parse<'a>(expressions: impl Iterator<Item = &'a [u8]>) -> Result<LabelFilter, FilterError> {
        let matchers =
            expressions.map(Matcher::parse).collect::<Option<Vec<_>>>().ok_or(FilterError::Syntax)?;
        let has_positive = matchers.iter().any(|matcher| matcher.required_labels().is_some());
        if has_positive { Ok(LabelFilter { matchers }) } else { Err(FilterError::NoPositiveMatcher) }
    }

    /// Returns true if the labels satisfy every expression.
    pub fn matches(&self, labels: Labels<&[u8]>) -> bool {
        self.matchers.iter().all(|matcher| matcher.matches(labels))
    }

    /// Returns the number of labels that [`LabelFilter::matches`] may compare.
    pub fn comparisons(&self, labels: Labels<&[u8]>) -> usize {
        self.matchers.len() * labels.iter().count()
    }
}
