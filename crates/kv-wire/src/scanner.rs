//! Finds the end of a reply that arrives in pieces, in linear time.

use crate::token::{BadReply, Token, count, is_line};

/// The longest status or error that [`Scanner::scan_within`] accepts.
pub(crate) const MAX_LINE: usize = 64 << 10;

/// Scan progress for an incomplete reply. Uses constant memory regardless of the reply's length or depth.
#[derive(Debug, Default)]
pub struct Scanner {
    /// The offset of the next token.
    at: usize,
    /// Number of values still expected; 0 between replies.
    missing: usize,
    /// If the next token is an incomplete line, the offset already searched for its end. Otherwise 0.
    searched: usize,
}

impl Scanner {
    /// The length of the reply at the start of `bytes`. After `None`, call again when `bytes` has grown.
    ///
    /// # Errors
    /// If the bytes are not RESP.
    #[inline]
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, BadReply> {
        // Most replies are one token, and arrive in one piece.
        let mut rest = bytes;
        match (self.missing, bytes.first()) {
            (0, None) => Ok(None),
            (0, Some(b'$' | b'+' | b':' | b'_')) if Token::take(&mut rest).is_ok() => {
                Ok(Some(bytes.len() - rest.len()))
            }
            _ => self.resume(bytes),
        }
    }

    fn resume(&mut self, bytes: &[u8]) -> Result<Option<usize>, BadReply> {
        if self.searched > 0
            && memchr::memchr(b'\n', bytes.get(self.searched..).unwrap_or_default()).is_none()
        {
            self.searched = bytes.len();
            return Ok(None);
        }
        let (mut rest, mut missing) = (bytes.get(self.at..).unwrap_or_default(), self.missing.max(1));
        while missing > 0 {
            match Token::take(&mut rest) {
                Ok(token) => missing = (missing - 1).saturating_add(token.children()),
                Err(BadReply::Incomplete) => {
                    let searched = if is_line(rest) { bytes.len() } else { 0 };
                    *self = Self { at: bytes.len() - rest.len(), missing, searched };
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
        *self = Self::default();
        Ok(Some(bytes.len() - rest.len()))
    }

    /// Like [`Scanner::scan`], but bounds the reply size for an untrusted server.
    ///
    /// # Errors
    /// Also fails as soon as the reply is known to exceed `max_bytes`, or 64 KiB for a status or error.
    pub(crate) fn scan_within(&mut self, bytes: &[u8], max_bytes: usize) -> Result<Option<usize>, BadReply> {
        let max = if is_line(bytes) { max_bytes.min(MAX_LINE) } else { max_bytes };
        let length = self.scan(bytes.get(..max).unwrap_or(bytes))?;
        let announced = match bytes.get(self.at..) {
            Some([b'$' | b'=' | b'!', header @ ..]) => count(header).map_or(0, |(length, _)| length),
            _ => 0,
        };
        if length.is_none() && bytes.len().max(self.at + announced) >= max {
            return Err(BadReply::TooLarge);
        }
        Ok(length)
    }
}
