//! Writes the elements of a streamed reply, and splits those that are larger than one step.
//!
//! An unfinished element is presented again from its start, and the writer skips what it has already written.

use crate::resp::Reply;

/// The approximate number of bytes written in one step.
const STEP_BYTES: usize = 16 << 10;

/// How much of the current element has been written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The number of complete tokens, such as headers and strings.
    tokens: usize,
    /// The bytes of the next string, or `None` before its header.
    bytes: Option<usize>,
}

impl Position {
    /// Writes the header of a string that is longer than one step, unless it has been written. Returns how many bytes
    /// of the string have been written.
    pub(super) fn begin_bulk(&mut self, reply: &mut Reply<'_>, len: usize) -> usize {
        if self.bytes.is_none() {
            reply.raw(format!("${len}\r\n").as_bytes());
        }
        *self.bytes.get_or_insert(0)
    }
}

pub(super) struct Writer<'a, 'r> {
    reply: &'a mut Reply<'r>,
    written: &'a mut Position,
    /// The number of tokens of the current element that have been presented in this step.
    presented: usize,
    /// The buffer length at which this step began.
    start: usize,
    /// The approximate number of bytes to write in this step.
    step: usize,
}

impl<'a, 'r> Writer<'a, 'r> {
    pub(super) fn new(reply: &'a mut Reply<'r>, written: &'a mut Position) -> Self {
        Self { start: reply.position(), step: STEP_BYTES, reply, written, presented: 0 }
    }

    /// Lengthens this step to at least `bytes`.
    pub(super) fn extend_step(&mut self, bytes: usize) {
        self.step = self.step.max(bytes);
    }

    fn is_due(&mut self) -> bool {
        self.presented += 1;
        self.presented == self.written.tokens + 1 && self.reply.position() < self.start + self.step
    }

    /// Writes a token that is too short to be split.
    pub(super) fn short(&mut self, write: impl FnOnce(&mut Reply<'_>)) {
        if self.is_due() {
            write(self.reply);
            self.written.tokens += 1;
        }
    }

    pub(super) fn bulk(&mut self, bytes: &[u8]) {
        if bytes.len() <= STEP_BYTES {
            return self.short(|reply| reply.bulk(bytes));
        }
        if !self.is_due() {
            return;
        }
        let start = self.written.begin_bulk(self.reply, bytes.len());
        let end = bytes.len().min(start + self.step);
        self.reply.raw(bytes.get(start..end).unwrap_or_default());
        self.written.bytes = Some(end);
        if end == bytes.len() {
            self.reply.raw(b"\r\n");
            *self.written = Position { tokens: self.presented, bytes: None };
        }
    }

    /// Whether a token has been left for the next step, so that the rest of the element need not be presented.
    pub(super) fn has_stopped(&self) -> bool {
        self.presented > self.written.tokens
    }

    /// Returns whether the element is complete.
    pub(super) fn end_element(&mut self) -> bool {
        let is_complete = !self.has_stopped();
        if is_complete {
            (self.presented, *self.written) = (0, Position::default());
        }
        is_complete
    }
}
