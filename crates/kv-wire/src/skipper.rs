//! Finds the end of a reply that is too large to buffer.

use crate::token::{BadReply, Token, count, is_line};

/// Skips one reply as it arrives. Only an incomplete header has to stay in the caller's buffer.
#[derive(Debug)]
pub struct Skipper {
    /// The number of values whose headers have not been read yet.
    missing: usize,
    /// The remaining bytes of the current string, including its line ending.
    string: usize,
    /// Whether the current value continues until the end of the line.
    is_in_line: bool,
}

impl Default for Skipper {
    fn default() -> Self {
        Self { missing: 1, string: 0, is_in_line: false }
    }
}

impl Skipper {
    /// Advances `input` past the bytes of the reply. Returns whether the reply has ended.
    ///
    /// # Errors
    /// If the bytes are not RESP.
    pub fn skip(&mut self, input: &mut &[u8]) -> Result<bool, BadReply> {
        loop {
            let length = if self.is_in_line {
                let end = memchr::memchr(b'\n', input);
                self.is_in_line = end.is_none();
                end.map_or(input.len(), |end| end + 1)
            } else {
                let length = self.string.min(input.len());
                self.string -= length;
                length
            };
            *input = input.get(length..).unwrap_or_default();
            if self.is_in_line || self.string > 0 {
                return Ok(false);
            }
            if self.missing == 0 {
                return Ok(true);
            }
            match Token::take(input) {
                Ok(token) => self.missing = self.missing.saturating_add(token.children()),
                Err(BadReply::Incomplete) if is_line(input) => self.is_in_line = true,
                Err(BadReply::Incomplete) => {
                    let [b'$' | b'=' | b'!', header @ ..] = *input else { return Ok(false) };
                    let Ok((length, rest)) = count(header) else { return Ok(false) };
                    (self.string, *input) = (length + 2, rest);
                }
                Err(error) => return Err(error),
            }
            self.missing -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_reply_is_skipped_however_it_is_split() {
        let nested = "|1\r\n+a\r\n#t\r\n*4\r\n$-1\r\n*-1\r\n%1\r\n:12\r\n=6\r\ntxt:\r\n\r\n*0\r\n";
        for reply in [nested, "$12\r\n+OK\r\n$3\r\nabc\r\n", "-ERR a long line\r\n"] {
            let stream = format!("{reply}+next\r\n");
            for size in 1..=stream.len() {
                let (mut skipper, mut skipped) = (Skipper::default(), 0);
                let has_ended = (1..=stream.len()).any(|reads| {
                    let end = stream.len().min(reads * size);
                    let mut rest = stream.as_bytes().get(skipped..end).unwrap();
                    let has_ended = skipper.skip(&mut rest).unwrap();
                    assert!(has_ended || rest.len() < 5, "only a header is kept");
                    skipped = end - rest.len();
                    has_ended
                });
                assert_eq!((has_ended, skipped), (true, reply.len()), "{reply:?} in pieces of {size}");
            }
        }
    }
}
