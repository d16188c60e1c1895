//! Rejects requests that do not fit in the memory budget. A request cannot be streamed, because it must be kept for
//! retries.

use kv_data::resp::Request;
use kv_wire::Skipper;

use super::client::{Replies, consume};
use super::memory::UNCHECKED;
use super::serve::Serve;

/// The memory that routing needs for each argument.
const ARGUMENT_OVERHEAD: usize = 48;

/// A request that is discarded as it arrives.
#[derive(Debug, Default)]
pub(super) struct Rejected {
    skipper: Skipper,
    length: usize,
}

impl Serve<'_> {
    /// Starts to discard the incomplete request in the input buffer if its known size does not fit.
    #[cold]
    pub fn admit_request(&mut self) {
        self.charge();
        let busy = &mut *self.busy;
        let missing = busy.parser.wanted(&busy.input).saturating_sub(busy.input.len());
        if busy.parser.has_begun() && !self.hub.fits(missing + busy.request.args.len() * ARGUMENT_OVERHEAD) {
            busy.parser.restart();
            (busy.request, busy.rejected) = (Request::default(), Some(Box::default()));
            self.discard_request();
            self.charge();
        }
    }

    /// Drops the received part of a rejected request. At its end, sends the error and returns true.
    #[cold]
    pub fn discard_request(&mut self) -> bool {
        let Some(mut request) = self.busy.rejected.take() else { return true };
        let mut rest = self.busy.input.as_slice();
        let outcome = request.skipper.skip(&mut rest);
        let count = self.busy.input.len() - rest.len();
        request.length += count;
        consume(&mut self.busy.input, count);
        self.busy.is_muted = self.client.replies != Replies::On;
        match outcome {
            Ok(true) => {
                self.refuse(self.hub.shortfall("request", request.length).to_string());
                self.take_caching();
                if self.client.replies == Replies::SkipNext {
                    self.client.replies = Replies::On;
                }
            }
            Ok(false) if self.busy.input.len() <= UNCHECKED => self.busy.rejected = Some(request),
            _ => self.refuse_and_close("ERR Protocol error: invalid argument in request"),
        }
        self.busy.rejected.is_none()
    }

    /// Rejects the current request unless `bytes` more bytes fit in the budget. Returns whether it was rejected.
    #[inline]
    pub fn refuses_size(&mut self, bytes: usize) -> bool {
        if bytes <= UNCHECKED || self.hub.fits(bytes) {
            return false;
        }
        self.refuse(self.hub.shortfall("request", bytes).to_string());
        true
    }
}
