//! The part of a long reply that is generated as the client reads it.

use std::time::{Duration, Instant};

use kv_data::command::{Interrupted, LongReply};
use kv_data::value::Step;

use crate::keyspace::Keyspace;
use crate::memory::budget;
use crate::resp::Reply;
use crate::server::{Client, Replies};

/// Time slice per reply and tick.
const SLICE: Duration = Duration::from_micros(300);

/// A client's unfinished reply.
#[derive(Debug)]
pub(crate) struct StreamedReply {
    pub(in crate::server) reply: LongReply,
    /// The length of the part that the command wrote, as long as the output ends with that part.
    pub(in crate::server) head: Option<usize>,
    /// Push messages, which must not be interleaved with the reply.
    pub(in crate::server) messages: Vec<u8>,
    /// The retained bytes that count as client memory.
    pub(in crate::server) counted: usize,
    /// Whether the last step could make no progress. It is repeated in the next tick that has other work.
    pub(in crate::server) is_pending: bool,
    /// Whether the last step lacked the memory to read from disk. It is retried once, after spilling values.
    pub(in crate::server) was_refused: bool,
}

impl StreamedReply {
    pub(in crate::server) fn memory(&self) -> usize {
        self.reply.memory() + self.messages.capacity() + self.counted
    }

    /// The buffer for a client's push messages.
    pub(in crate::server) fn message_buffer<'a>(
        rest: &'a mut Option<Box<Self>>,
        output: &'a mut Vec<u8>,
    ) -> &'a mut Vec<u8> {
        rest.as_mut().map_or(output, |rest| &mut rest.messages)
    }
}

impl Client {
    /// The length of the output, plus the estimated length of a deferred reply.
    #[inline]
    pub(in crate::server) fn expected_output(&self) -> usize {
        self.output.len() + self.rest.as_ref().map_or(0, |rest| rest.reply.size())
    }

    /// The bytes of the push messages that wait for the end of a reply.
    pub(in crate::server) fn deferred_messages(&self) -> usize {
        self.rest.as_ref().map_or(0, |rest| rest.messages.len())
    }

    /// Stops streaming, and appends the push messages that arrived in the meantime.
    pub(in crate::server) fn end_streaming(&mut self) {
        if let Some(mut rest) = self.rest.take() {
            self.output.append(&mut rest.messages);
        }
    }

    /// Drops the unfinished reply of a disconnected client and mutes later replies, so that the rest of its pipeline can
    /// run. Returns whether there was such a reply.
    pub(in crate::server) fn abandon_reply(&mut self) -> bool {
        let was_streaming = self.rest.take().is_some();
        if was_streaming {
            (self.replies, self.hung_up) = (Replies::Off, true);
        }
        was_streaming
    }

    /// Whether the client has an unfinished reply and buffer space for more of it.
    pub(in crate::server) fn takes_more(&self, ahead: usize) -> bool {
        let Some(rest) = &self.rest else { return false };
        // Many libraries send a whole pipeline before they read, so its replies are buffered up to the usual limit.
        let pause = self.output_pause as usize;
        let is_buffered = || {
            !self.input.is_empty()
                && self.pending().max(rest.reply.size()) <= pause
                && budget::headroom(Instant::now()).is_none_or(|free| free > 2 * pause)
        };
        let is_held = self.held.as_ref().is_some_and(|held| held.waits());
        !is_held && !self.doomed && (self.pending() < ahead || is_buffered())
    }

    /// Generates more of the reply for one time slice. After an error, the connection is closed, because the reply's
    /// header has announced more data. If the step can be retried, the reply stays in `rest` instead.
    pub(in crate::server) fn continue_reply(
        &mut self,
        keyspace: &Keyspace,
        ahead: usize,
    ) -> Result<Step, Interrupted> {
        let (began, mut outcome) = (Instant::now(), Ok(Step::Done));
        while let Some(rest) = &mut self.rest {
            let reply = &mut Reply::new(&mut self.output, self.protocol);
            outcome = rest.reply.advance(Some(keyspace), reply);
            (rest.head, rest.is_pending) = (None, matches!(outcome, Ok(Step::Pending)));
            rest.was_refused =
                !rest.was_refused && matches!(outcome, Err(Interrupted::Memory(_))) && rest.reply.uses_disk();
            match &outcome {
                Err(_) if rest.was_refused => break,
                Err(error) => {
                    if rest.reply.is_between_elements() {
                        reply.error(format!("ERR {error}"));
                    }
                    (self.rest, self.closing) = (None, true);
                }
                Ok(Step::Done) => self.end_streaming(),
                Ok(Step::More) if self.takes_more(ahead) && began.elapsed() < SLICE => {}
                Ok(_) => break,
            }
        }
        outcome
    }
}
