//! Lets a command find out whether a large allocation fits into memory before it makes the allocation.

/// Decides whether a request that already holds `held` bytes may allocate `bytes` more.
pub type Budget = fn(bytes: usize, held: usize) -> Result<(), Shortfall>;

/// The budget is not consulted while a client's output and the command's allocations stay below this size.
pub(super) const THRESHOLD: usize = 64 << 10;

/// A reply of up to this size is never refused, because the error would be just as long.
pub(super) const NEGLIGIBLE: usize = 256;

/// The estimated bytes that a copied element takes in addition to its content.
const ELEMENT_OVERHEAD: usize = 48;

/// A request needs more memory than is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "OOM this request needs at least {needed} bytes, but only {available} are available under the node's \
     memory limit. Request less data at a time, or raise the limit"
)]
pub struct Shortfall {
    /// A lower bound on the bytes that the request needs.
    pub needed: usize,
    /// The bytes available to the request.
    pub available: usize,
}

/// Tracks the memory used by a command's intermediate result, and checks that the same amount is still available.
///
/// A command that counts elements while it collects them therefore keeps enough memory for one more copy: in a
/// vector that grows, in the reply, or in the destination key.
#[derive(Debug)]
pub struct Meter {
    budget: Option<Budget>,
    /// The bytes in the client's output buffer.
    held: usize,
    total: usize,
    /// The byte count above which the memory budget is checked again.
    checkpoint: usize,
    status: Result<(), Shortfall>,
}

impl Meter {
    #[inline]
    pub(super) fn new(budget: Option<Budget>, held: usize) -> Self {
        Self { budget, held, total: 0, checkpoint: THRESHOLD, status: Ok(()) }
    }

    /// Charges `bytes` to the memory budget. After one failure, all further calls fail.
    #[inline]
    pub fn add(&mut self, bytes: usize) -> Result<(), Shortfall> {
        self.total = self.total.saturating_add(bytes);
        if self.total > self.checkpoint
            && let (Some(budget), Ok(())) = (self.budget, self.status)
        {
            self.checkpoint = self.total.saturating_add(THRESHOLD);
            self.status = budget(self.total, self.held);
        }
        self.status
    }

    /// Checks that `bytes` are available for a temporary allocation, without adding them to the total.
    pub fn ensure(&self, bytes: usize) -> Result<(), Shortfall> {
        self.budget.filter(|_| bytes > THRESHOLD).map_or(Ok(()), |budget| budget(bytes, self.held))
    }

    /// Charges the size of a copy of `element` to the memory budget.
    #[inline]
    pub fn element(&mut self, element: &[u8]) -> Result<(), Shortfall> {
        self.add(element_bytes(element))
    }

    /// Copies an element if the memory budget allows it.
    #[inline]
    pub fn copy(&mut self, element: &[u8]) -> Result<Box<[u8]>, Shortfall> {
        self.element(element).map(|()| element.into())
    }

    /// Collects items that own no heap memory.
    pub fn collect<T>(mut self, mut items: impl Iterator<Item = T>) -> Result<Vec<T>, Shortfall> {
        // Collecting into a `Result` would move each item through several more adapters, which is much slower.
        let mut all = Vec::new();
        items.try_for_each(|item| self.add(size_of::<T>()).map(|()| all.push(item)))?;
        Ok(all)
    }

    /// Returns the first out-of-memory error, for callers that cannot return errors from inside a callback.
    pub fn status(&self) -> Result<(), Shortfall> {
        self.status
    }
}

/// The estimated memory for a copy of an element.
#[inline]
pub fn element_bytes(element: &[u8]) -> usize {
    element.len() + ELEMENT_OVERHEAD
}
