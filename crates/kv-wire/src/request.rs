//! Writes requests: arrays of bulk strings.

use std::fmt::Display;

/// Maximum framing overhead for an argument smaller than 1 GB.
const FRAMING: usize = "$999999999\r\n\r\n".len();

/// Encodes `words` as a request.
#[must_use]
pub fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(words.iter().fold(FRAMING, |sum, word| sum + word.len() + FRAMING));
    header(&mut bytes, b'*', words.len());
    words.iter().for_each(|word| bulk(&mut bytes, word));
    bytes
}

/// A request builder.
pub struct Command {
    words: usize,
    text: Vec<u8>,
}

impl Command {
    /// Starts a command. `words` is its name and optional subcommand, separated by a space.
    #[must_use]
    pub fn new(words: &str) -> Self {
        let mut command = Self { words: 0, text: Vec::new() };
        words.split(' ').for_each(|word| _ = command.arg(word));
        command
    }

    /// Adds an argument.
    pub fn arg(&mut self, argument: impl Display) -> &mut Self {
        self.bytes(argument.to_string().as_bytes())
    }

    /// Adds a binary argument.
    pub fn bytes(&mut self, argument: &[u8]) -> &mut Self {
        self.words += 1;
        bulk(&mut self.text, argument);
        self
    }

    /// Returns the encoded request.
    #[must_use]
    pub fn finish(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FRAMING + self.text.len());
        header(&mut bytes, b'*', self.words);
        bytes.extend_from_slice(&self.text);
        bytes
    }
}

fn header(out: &mut Vec<u8>, kind: u8, count: usize) {
    out.push(kind);
    out.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn bulk(out: &mut Vec<u8>, word: &[u8]) {
    header(out, b'$', word.len());
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
}
