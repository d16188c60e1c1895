//! Splits the input into requests, and replies based only on the command name.

use crate::peer::client;

pub(super) struct Replies {
    value: Vec<u8>,
}

impl Replies {
    /// `bytes` is the size of the value that `GET` returns.
    pub(super) fn new(bytes: usize) -> Self {
        Self { value: format!("${bytes}\r\n{}\r\n", client::value(bytes)).into() }
    }

    /// Appends a reply for each whole request, and returns what is left of `input`.
    pub(super) fn answer<'a>(&self, mut input: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        while let Some((name, rest)) = request(input) {
            match name {
                b"GET" => out.extend_from_slice(&self.value),
                b"SET" | b"AUTH" => out.extend_from_slice(b"+OK\r\n"),
                _ => out.extend_from_slice(b"-ERR unknown command\r\n"),
            }
            input = rest;
        }
        input
    }
}

/// Returns the command name of the first request, and the input that follows that request.
fn request(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let (count, rest) = length(b'*', input)?;
    let (name, mut rest) = word(rest)?;
    for _ in 1..count {
        (_, rest) = word(rest)?;
    }
    Some((name, rest))
}

fn word(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = length(b'$', input)?;
    let (word, rest) = rest.split_at_checked(len)?;
    Some((word, rest.get(2..)?))
}

fn length(mark: u8, input: &[u8]) -> Option<(usize, &[u8])> {
    let (_, mut rest) = input.split_first().filter(|(first, _)| **first == mark)?;
    let mut number = 0_usize;
    while let [digit @ b'0'..=b'9', more @ ..] = rest {
        (number, rest) = (number.checked_mul(10)?.checked_add(usize::from(digit - b'0'))?, more);
    }
    Some((number, rest.get(2..)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::link::encode_line;

    #[test]
    fn requests_may_be_cut_anywhere_and_values_may_look_like_requests() {
        let (replies, mut input) = (Replies::new(2), Vec::new());
        for line in ["SET a *1\r\n$3\r\nGET\r\n", "GET a", "PING"] {
            encode_line(line, &mut input);
        }
        for cut in 0..input.len() {
            let mut out = Vec::new();
            let rest = [replies.answer(&input[..cut], &mut out), &input[cut..]].concat();
            assert!(replies.answer(&rest, &mut out).is_empty());
            assert_eq!(out, b"+OK\r\n$2\r\nxx\r\n-ERR unknown command\r\n");
        }
    }
}
