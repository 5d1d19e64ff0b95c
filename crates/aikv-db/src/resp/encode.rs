//! Encodes commands as RESP arrays, for the AOF, replicas and other servers. `resp::request` is the matching
//! parser.

use aikv_sys::util::num;

/// Appends a command as an array of bulk strings.
pub fn push_request<'a>(out: &mut Vec<u8>, args: impl ExactSizeIterator<Item = &'a [u8]>) {
    push_header(out, args.len());
    for arg in args {
        push_arg(out, arg);
    }
}

/// Returns the number of bytes that [`push_request`] would append.
pub fn request_len<'a>(args: impl ExactSizeIterator<Item = &'a [u8]>) -> usize {
    /// The type byte and CRLF around a length.
    const LINE_OVERHEAD: usize = 3;
    let digits = |n: usize| n.checked_ilog10().map_or(1, |log| log as usize + 1);
    let head = LINE_OVERHEAD + digits(args.len());
    head + args.map(|arg| LINE_OVERHEAD + digits(arg.len()) + arg.len() + 2).sum::<usize>()
}

/// Appends the array header of a command. The caller must then call [`push_arg`] `argc` times.
#[inline]
pub fn push_header(out: &mut Vec<u8>, argc: usize) {
    push_line(out, b'*', argc as i64);
}

/// Appends a bulk string. Requests and replies use the same encoding.
#[inline]
pub fn push_arg(out: &mut Vec<u8>, arg: &[u8]) {
    out.reserve(arg.len() + ARG_FRAME_MAX);
    push_line(out, b'$', arg.len() as i64);
    out.extend_from_slice(arg);
    out.extend_from_slice(b"\r\n");
}

/// Maximum framing overhead of a bulk string in bytes: `$`, 20 digits and two CRLFs.
const ARG_FRAME_MAX: usize = 25;

/// Appends a type byte, a number and CRLF. Numbers below 100, the common case, skip the general formatter.
#[inline(always)]
pub(super) fn push_line(out: &mut Vec<u8>, kind: u8, n: i64) {
    match n {
        0..10 => out.extend_from_slice(&[kind, b'0' + n as u8, b'\r', b'\n']),
        10..100 => out.extend_from_slice(&[kind, b'0' + n as u8 / 10, b'0' + n as u8 % 10, b'\r', b'\n']),
        _ => push_long_line(out, kind, n),
    }
}

/// Most values that are not short have a length of three or four digits.
#[inline(never)]
fn push_long_line(out: &mut Vec<u8>, kind: u8, n: i64) {
    let digit = |unit: u32| b'0' + (n as u32 / unit % 10) as u8;
    match n {
        100..1000 => out.extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n']),
        1000..10_000 => {
            out.extend_from_slice(&[kind, digit(1000), digit(100), digit(10), digit(1), b'\r', b'\n'])
        }
        _ => {
            out.push(kind);
            num::push_i64(out, n);
            out.extend_from_slice(b"\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_argument_is_encoded() {
        let mut out = b"+".to_vec();
        push_request(&mut out, [&b"SET"[..], b"", b"0123456789"].into_iter());
        assert_eq!(out, b"+*3\r\n$3\r\nSET\r\n$0\r\n\r\n$10\r\n0123456789\r\n");
    }

    #[test]
    fn header_numbers_of_any_length_are_encoded() {
        for n in (-11..10_001).chain([i64::MIN, i64::MAX]) {
            let mut out = Vec::new();
            push_line(&mut out, b':', n);
            assert_eq!(out, format!(":{n}\r\n").as_bytes());
        }
    }
}
