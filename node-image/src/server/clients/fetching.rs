//! The cold values that a client is waiting for.

/// Tracks the prefetches that a client is waiting for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fetching {
    pub(in crate::server) left: u32,
    /// Number of requests covered by the prefetch. They then run even if their values are not in memory, so
    /// that no client waits forever.
    pub(in crate::server) requests: u8,
    /// The chunks being fetched may refer to further chunks, so the requests are examined once more.
    pub(in crate::server) checks_again: bool,
}

impl Fetching {
    pub(crate) fn waits(self) -> bool {
        self.left > 0
    }

    /// Whether any requests are held until their values have been loaded.
    pub(crate) fn holds_requests(self) -> bool {
        self.waits() && self.requests > 0
    }

    /// Releases the held requests without waiting for their values. Returns whether there were any.
    pub(in crate::server) fn release(&mut self) -> bool {
        std::mem::take(&mut self.requests) > 0
    }
}
