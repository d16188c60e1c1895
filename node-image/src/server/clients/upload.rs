//! Requests that take many reads to arrive. Each reserves memory as it grows. A request that does not fit is skipped
//! and answered with an error, so that its connection remains usable.

use kv_data::resp::Shortfall;

use crate::memory::budget::{self, Account, Reservation};
use crate::resp::{ParseError, Request};
use crate::server::Client;

/// Incomplete requests up to this size need no reservation.
const SMALL: usize = 64 << 10;

/// The maximum length of a line that announces a length.
const HEADER: usize = 32;

/// The state of a client's incomplete request.
#[derive(Debug)]
pub(in crate::server) enum Upload {
    Receiving { _reservation: Reservation },
    Skipping(Skipper, Shortfall),
}

/// Finds the end of a request without storing the request.
#[derive(Debug, Default)]
pub(in crate::server) struct Skipper {
    /// The arguments that have not begun, or `None` before the request's first line.
    arguments: Option<usize>,
    /// The remaining bytes of the current argument.
    bytes: usize,
}

impl Skipper {
    fn is_done(&self) -> bool {
        self.arguments == Some(0) && self.bytes == 0
    }

    /// Returns how many bytes at the start of `input` can be discarded.
    fn skip(&mut self, input: &[u8]) -> Result<usize, ParseError> {
        let mut rest = input;
        loop {
            let count = self.bytes.min(rest.len());
            self.bytes -= count;
            rest = rest.get(count..).unwrap_or_default();
            let end = rest.iter().take(HEADER).position(|byte| *byte == b'\n');
            if self.is_done() || (end.is_none() && rest.len() < HEADER) {
                return Ok(input.len() - rest.len());
            }
            let (line, after) = rest.split_at(end.ok_or(ParseError::BulkLength)? + 1);
            let prefix = if self.arguments.is_some() { '$' } else { '*' };
            let number = str::from_utf8(line)
                .ok()
                .and_then(|line| line.strip_prefix(prefix)?.strip_suffix("\r\n")?.parse::<usize>().ok())
                .ok_or(ParseError::BulkLength)?;
            (self.arguments, self.bytes) = match self.arguments {
                None => (Some(number), 0),
                Some(left) => (Some(left - 1), number.saturating_add(2)),
            };
            rest = after;
        }
    }
}

/// The result of [`Client::resume_upload`].
pub(in crate::server) enum Resumed {
    /// No request is being skipped.
    Parse,
    /// This many bytes were skipped, and the request continues.
    Incomplete(usize),
    /// The skipped request ends after this many bytes, and must be answered now.
    Refused(usize, Shortfall),
    Invalid(ParseError),
}

impl Client {
    /// Reserves memory for the incomplete request at the start of the input, or begins to skip that request. The
    /// reservation is proportional to the bytes received, so announcing a length reserves nothing.
    pub(in crate::server) fn reserve_upload(&mut self) {
        let received = self.input.len();
        if received <= SMALL || !self.parser.has_begun() || !self.is_budgeted() {
            return;
        }
        let missing = self.parser.wanted(&self.input).saturating_sub(received);
        let mut reservation = Reservation::new(Account::Requests);
        // Running the request takes a second list of its arguments.
        let outcome = budget::check_input(&self.input, missing.max(SMALL))
            .and_then(|()| reservation.resize(missing.min(received) + self.request.memory()));
        match outcome {
            Ok(()) => self.upload = Some(Box::new(Upload::Receiving { _reservation: reservation })),
            Err(shortfall) => self.skip_upload(shortfall),
        }
    }

    /// Frees the large request that is arriving, which is then refused. Returns false if there is none.
    pub(in crate::server) fn cancel_upload(&mut self) -> bool {
        let is_receiving = matches!(self.upload.as_deref(), Some(Upload::Receiving { .. }));
        if is_receiving {
            self.skip_upload(Shortfall {
                needed: self.parser.wanted(&self.input).max(self.input.len()),
                available: 0,
            });
        }
        is_receiving
    }

    fn skip_upload(&mut self, shortfall: Shortfall) {
        let mut skipper = Skipper::default();
        // An error is found again, and reported, when more input arrives.
        let skipped = skipper.skip(&self.input).unwrap_or(0);
        self.parser.restart();
        self.request = Request::default();
        self.used(skipped);
        self.upload = Some(Box::new(Upload::Skipping(skipper, shortfall)));
    }

    /// Prepares to parse `input`: releases the reservation, or skips more of a refused request.
    #[cold]
    pub(in crate::server) fn resume_upload(&mut self, input: &[u8]) -> Resumed {
        let Some(mut upload) = self.upload.take() else { return Resumed::Parse };
        let Upload::Skipping(skipper, shortfall) = &mut *upload else { return Resumed::Parse };
        match skipper.skip(input) {
            Err(error) => Resumed::Invalid(error),
            Ok(count) if skipper.is_done() => Resumed::Refused(count, *shortfall),
            Ok(count) => {
                self.upload = Some(upload);
                Resumed::Incomplete(count)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_request_is_skipped_wherever_the_input_is_split() {
        let input = b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$10\r\n*1\r\n$1\r\nab\r\nPING\r\n";
        for split in 0..input.len() {
            let mut skipper = Skipper::default();
            let first = skipper.skip(&input[..split]).unwrap();
            let second = skipper.skip(&input[first..]).unwrap();
            assert!(skipper.is_done());
            assert_eq!(&input[first + second..], b"PING\r\n");
        }
    }

    #[test]
    fn invalid_lengths_are_errors() {
        for input in ["*1\r\n$-1\r\n", "*1\r\nFLUSHALL\r\n", &format!("*1\r\n${}", "0".repeat(99))] {
            assert_eq!(Skipper::default().skip(input.as_bytes()), Err(ParseError::BulkLength));
        }
    }
}
