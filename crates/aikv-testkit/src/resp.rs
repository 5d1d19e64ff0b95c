//! Encodes requests and parses replies. [`Token`] is the exact form of RESP2 and RESP3 and allocates nothing.
//! [`Reply`] is the convenient form of RESP2.

/// Encodes a request as a RESP array of bulk strings.
pub fn encode_request(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        request.extend_from_slice(format!("${}\r\n", arg.as_ref().len()).as_bytes());
        request.extend_from_slice(arg.as_ref());
        request.extend_from_slice(b"\r\n");
    }
    request
}

/// The reason why bytes cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// More input is needed.
    Incomplete,
    /// The input violates the protocol.
    Malformed,
}

/// A scalar, or the header of an aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    /// The type byte, such as `b'+'`.
    pub kind: u8,
    /// The payload of a bulk or verbatim string. For any other token, the line after the type byte.
    pub text: &'a [u8],
    /// The value of an integer, or the length of a string or aggregate (-1 for a null). Otherwise 0.
    pub number: i64,
}

impl<'a> Token<'a> {
    /// Parses the token at the start of `input` and advances past it.
    ///
    /// # Errors
    /// Fails if `input` does not start with a complete, valid token.
    #[inline]
    pub fn parse(input: &mut &'a [u8]) -> Result<Token<'a>, ParseError> {
        let end = input.windows(2).position(|pair| pair == b"\r\n").ok_or(ParseError::Incomplete)?;
        let mut token = Token::from_line(&input[..end]).ok_or(ParseError::Malformed)?;
        let mut rest = &input[end + 2..];
        if let Some(len) = token.payload_len() {
            let payload = rest.split_off(..len + 2).ok_or(ParseError::Incomplete)?;
            token.text = payload.strip_suffix(b"\r\n").ok_or(ParseError::Malformed)?;
        }
        *input = rest;
        Ok(token)
    }

    /// Parses the first line of a token, without its CRLF. Returns `None` if the line is malformed.
    #[inline]
    pub(crate) fn from_line(line: &'a [u8]) -> Option<Token<'a>> {
        let (&kind, text) = line.split_first()?;
        let at_least = |min: i64| str::from_utf8(text).ok()?.parse().ok().filter(|number| *number >= min);
        let number = match kind {
            b'+' | b'-' | b',' | b'#' | b'(' => 0,
            b'_' if text.is_empty() => 0,
            b':' => at_least(i64::MIN)?,
            b'$' | b'*' => at_least(-1)?,
            b'=' | b'~' | b'>' | b'%' | b'|' => at_least(0)?,
            _ => return None,
        };
        Some(Token { kind, text, number })
    }

    /// Returns the length of a bulk or verbatim string, or `None` for a null or another type.
    #[inline]
    pub(crate) fn payload_len(&self) -> Option<usize> {
        usize::try_from(self.number).ok().filter(|_| matches!(self.kind, b'$' | b'='))
    }

    /// Returns the number of replies that are nested directly in this one. A map has two for each entry.
    #[inline]
    pub fn element_count(&self) -> usize {
        match self.kind {
            b'*' | b'~' | b'>' => self.number.max(0) as usize,
            b'%' | b'|' => 2 * self.number as usize,
            _ => 0,
        }
    }

    /// Like [`Token::element_count`], but includes the reply that an attribute describes.
    #[inline]
    pub(crate) fn following_count(&self) -> usize {
        self.element_count() + usize::from(self.kind == b'|')
    }
}

/// Returns the length in bytes of the reply at the start of `bytes`, including nested replies.
///
/// # Errors
/// Fails if `bytes` does not start with a complete, valid reply.
pub fn reply_len(bytes: &[u8]) -> Result<usize, ParseError> {
    let (mut rest, mut pending) = (bytes, 1);
    while pending > 0 {
        pending = pending - 1 + Token::parse(&mut rest)?.following_count();
    }
    Ok(bytes.len() - rest.len())
}

/// A RESP2 reply. Invalid UTF-8 is replaced, and simple strings and errors lose their trailing whitespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple or bulk string.
    Text(String),
    /// An error, without the leading `-`.
    Error(String),
    /// An integer.
    Int(i64),
    /// A null string or a null array.
    Nil,
    /// An array, which may be empty.
    Array(Vec<Reply>),
}

impl Reply {
    /// Panics unless the reply is an error whose text contains `part`.
    #[track_caller]
    pub fn assert_error(&self, part: &str) {
        let is_expected = matches!(self, Reply::Error(error) if error.contains(part));
        assert!(is_expected, "expected an error with {part:?}, got {:.500}", format!("{self:?}"));
    }

    /// Parses the reply at the start of `input` and advances past it. Returns `None` if it is incomplete.
    ///
    /// # Panics
    /// Panics at a type of RESP3 other than a null, a push or a map. Those two become arrays.
    pub fn parse(input: &mut &[u8]) -> Option<Reply> {
        let token = Token::parse(input);
        assert!(token != Err(ParseError::Malformed), "malformed reply: {}", input.escape_ascii());
        let Token { kind, text, number } = token.ok()?;
        let text = String::from_utf8_lossy(text);
        Some(match kind {
            b'+' => Reply::Text(text.trim_end().to_owned()),
            b'-' => Reply::Error(text.trim_end().to_owned()),
            b':' => Reply::Int(number),
            b'$' | b'*' if number < 0 => Reply::Nil,
            b'$' => Reply::Text(text.into_owned()),
            b'*' | b'>' | b'%' => {
                let len = if kind == b'%' { 2 * number } else { number };
                Reply::Array((0..len).map(|_| Reply::parse(input)).collect::<Option<_>>()?)
            }
            b'_' => Reply::Nil,
            _ => panic!("unexpected RESP type {}", char::from(kind)),
        })
    }

    /// Returns the string of a text reply, or the debug form of any other.
    pub fn text(&self) -> String {
        match self {
            Reply::Text(text) => text.clone(),
            other => format!("{other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_malformed_replies_are_distinguished() {
        let reply = b"|1\r\n+a\r\n_\r\n%1\r\n$2\r\n\r\n\r\n*2\r\n:-7\r\n*-1\r\n";
        assert_eq!(reply_len(&reply.repeat(2)), Ok(reply.len()));
        for len in 0..reply.len() {
            assert_eq!(reply_len(&reply[..len]), Err(ParseError::Incomplete), "{len}");
        }
        for text in ["\r\n", "?\r\n", ":x\r\n", "*-2\r\n", "%-1\r\n", "$1\r\nab\r\n"] {
            assert_eq!(reply_len(text.as_bytes()), Err(ParseError::Malformed), "{text:?}");
        }
    }
}
