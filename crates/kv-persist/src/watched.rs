//! A reader that reports its progress.

use std::io::{self, BufReader, Read};

/// How many bytes are read at a time.
const PIECE: usize = 1024 * 1024;

/// A reader that passes the size of every read to `tell`, which can abort reading by returning an error.
pub struct Watched<R, F> {
    input: R,
    tell: F,
}

impl<R: Read, F: FnMut(usize) -> Result<(), String>> Watched<R, F> {
    /// Wraps `input` in a buffered, progress-reporting reader.
    pub fn buffered(input: R, tell: F) -> BufReader<Self> {
        BufReader::with_capacity(PIECE, Self { input, tell })
    }
}

impl<R: Read, F: FnMut(usize) -> Result<(), String>> Read for Watched<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        (self.tell)(count).map_err(io::Error::other)?;
        Ok(count)
    }
}
