//! Requests as bytes: what the log, other servers and replicas are sent. The other direction is `request.rs`.

use crate::util::num;

/// Appends a request: its number of arguments, then each.
pub fn push_request<'a>(out: &mut Vec<u8>, args: impl ExactSizeIterator<Item = &'a [u8]>) {
    push_head(out, args.len());
    args.for_each(|arg| push_arg(out, arg));
}

/// Bytes of a request in this form.
pub fn request_len<'a>(args: impl ExactSizeIterator<Item = &'a [u8]>) -> usize {
    /// The sign before a length and the ends of lines.
    const AROUND: usize = 3;
    let digits = |n: usize| n.checked_ilog10().map_or(1, |log| log as usize + 1);
    let head = AROUND + digits(args.len());
    head + args.map(|arg| AROUND + digits(arg.len()) + arg.len() + 2).sum::<usize>()
}

/// Appends the beginning of a request; [`push_arg`] has to follow so many times.
#[inline]
pub fn push_head(out: &mut Vec<u8>, argc: usize) {
    push_line(out, b'*', argc as i64);
}

/// Appends an argument of a request; a string in a reply looks the same.
#[inline]
pub fn push_arg(out: &mut Vec<u8>, arg: &[u8]) {
    out.reserve(arg.len() + ARG_FRAME_MAX);
    push_line(out, b'$', arg.len() as i64);
    out.extend_from_slice(arg);
    out.extend_from_slice(b"\r\n");
}

/// Most bytes that an argument needs around it: `$`, 20 digits and two line ends.
const ARG_FRAME_MAX: usize = 25;

/// Appends a type byte, a number and a line end. Most numbers are small, and need no loop over digits.
#[inline(always)]
pub(super) fn push_line(out: &mut Vec<u8>, kind: u8, n: i64) {
    match n {
        0..10 => out.extend_from_slice(&[kind, b'0' + n as u8, b'\r', b'\n']),
        10..100 => out.extend_from_slice(&[kind, b'0' + n as u8 / 10, b'0' + n as u8 % 10, b'\r', b'\n']),
        _ => push_long_line(out, kind, n),
    }
}

#[inline(never)]
fn push_long_line(out: &mut Vec<u8>, kind: u8, n: i64) {
    out.push(kind);
    num::push_i64(out, n);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_may_be_empty() {
        let mut out = b"+".to_vec();
        push_request(&mut out, [&b"SET"[..], b"", b"0123456789"].into_iter());
        assert_eq!(out, b"+*3\r\n$3\r\nSET\r\n$0\r\n\r\n$10\r\n0123456789\r\n");
    }

    #[test]
    fn numbers_of_all_lengths_are_written() {
        for n in (-11..1001).chain([i64::MIN, i64::MAX]) {
            let mut out = Vec::new();
            push_line(&mut out, b':', n);
            assert_eq!(out, format!(":{n}\r\n").as_bytes());
        }
    }
}
