//! Finds the end of a reply that arrives in pieces, without reading any byte twice.

/// The bytes are not RESP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node does not answer in the Redis protocol")]
pub struct Malformed;

/// How much of an incomplete reply was read.
#[derive(Debug, Default)]
pub struct Scanner {
    /// The offset of the next value.
    at: usize,
    /// How many values are missing; 0 between two replies.
    missing: u64,
}

impl Scanner {
    /// The length of the reply at the start of `bytes`. After `None`, call again when `bytes` has grown.
    #[inline]
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
        self.missing = self.missing.max(1);
        while self.missing > 0 {
            let rest = bytes.get(self.at..).unwrap_or_default();
            let Some(&kind) = rest.first() else { return Ok(None) };
            let (length, children) = match kind {
                b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(' => match line_end(rest) {
                    Some(end) => (end, 0),
                    None => return Ok(None),
                },
                b'$' | b'=' | b'!' => match header(rest)? {
                    Some((Some(length), end)) => (end.saturating_add(length).saturating_add(2), 0),
                    Some((None, end)) => (end, 0),
                    None => return Ok(None),
                },
                b'*' | b'~' | b'>' | b'%' | b'|' => {
                    let Some((count, end)) = header(rest)? else { return Ok(None) };
                    let width = if matches!(kind, b'%' | b'|') { 2 } else { 1 };
                    // An attribute comes before the value that it belongs to.
                    let items = (count.unwrap_or(0) as u64).saturating_mul(width);
                    (end, items.saturating_add(u64::from(kind == b'|')))
                }
                _ => return Err(Malformed),
            };
            if length > rest.len() {
                return Ok(None);
            }
            self.at += length;
            self.missing = (self.missing - 1).saturating_add(children);
        }
        Ok(Some(std::mem::take(&mut self.at)))
    }
}

/// The offset behind the first line.
#[inline]
pub(super) fn line_end(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [b'+', b'O', b'K', b'\r', b'\n', ..] => Some(5),
        _ => memchr::memchr(b'\n', bytes).map(|at| at + 1),
    }
}

/// The count or length in the first line of a string or an aggregate (`None` for a nil), and the offset behind the line.
/// `None` if the line is incomplete.
#[inline]
pub fn header(bytes: &[u8]) -> Result<Option<(Option<usize>, usize)>, Malformed> {
    if bytes.get(1) == Some(&b'-') {
        return Ok((bytes.len() >= 5).then_some((None, 5)));
    }
    let mut number: usize = 0;
    for (at, &byte) in bytes.iter().enumerate().skip(1) {
        match byte {
            b'0'..=b'9' if at <= 18 => number = number * 10 + usize::from(byte - b'0'),
            b'\r' => return Ok((at + 2 <= bytes.len()).then_some((Some(number), at + 2))),
            _ => return Err(Malformed),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::Value;

    const REPLIES: [&str; 12] = [
        "+OK\r\n",
        "-ERR x\r\n",
        ":-1\r\n",
        "$5\r\na\r\nbc\r\n",
        "$0\r\n\r\n",
        "$-1\r\n",
        "*-1\r\n",
        "*0\r\n",
        "*2\r\n$1\r\na\r\n*1\r\n:1\r\n",
        "%1\r\n+a\r\n~1\r\n#t\r\n",
        ">2\r\n_\r\n=7\r\ntxt:a\r\n\r\n",
        "|1\r\n+a\r\n+b\r\n:3\r\n",
    ];

    #[test]
    fn a_reply_ends_at_its_last_byte_however_it_arrives() {
        let mut scanner = Scanner::default();
        for reply in REPLIES {
            let followed = format!("{reply}+next\r\n");
            assert_eq!(scanner.scan(followed.as_bytes()), Ok(Some(reply.len())), "{reply:?}");
            for length in 0..reply.len() {
                assert_eq!(scanner.scan(&reply.as_bytes()[..length]), Ok(None), "{reply:?} cut at {length}");
            }
            assert_eq!(scanner.scan(reply.as_bytes()), Ok(Some(reply.len())), "{reply:?}");
        }
    }

    #[test]
    fn other_protocols_are_refused() {
        for bytes in ["HTTP/1.1 400", "$x\r\n", "*99999999999999999999\r\n"] {
            assert_eq!(Scanner::default().scan(bytes.as_bytes()), Err(Malformed), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes in "[-+*$%|>=:_0-9a\r\n]{0,40}") {
            let _ = Scanner::default().scan(bytes.as_bytes());
            let _ = Value::parse(bytes.as_bytes());
        }
    }
}
