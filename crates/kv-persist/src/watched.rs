//! A reader that reports its progress.

use std::io::{self, BufReader, Read};

/// How many bytes are read at a time.
const PIECE: usize = 1024 * 1024;

/// A reader that passes the size of every read to `notify`, which can abort reading by returning an error.
pub struct Watched<R, F> {
    input: R,
    notify: F,
}

impl<R: Read, F: FnMut(usize) -> Result<(), String>> Watched<R, F> {
    /// Wraps `input` in a buffered, progress-reporting reader.
    pub fn buffered(input: R, notify: F) -> BufReader<Self> {
        BufReader::with_capacity(PIECE, Self { input, notify })
    }
}

impl<R: Read, F: FnMut(usize) -> Result<(), String>> Read for Watched<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        (self.notify)(count).map_err(io::Error::other)?;
        Ok(count)
    }
}
