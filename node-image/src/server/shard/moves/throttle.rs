//! Decides when writes to migrating slots wait for the target, so that the source's buffers stay bounded.

use std::time::{Duration, Instant};

/// Writes never wait for a target that has read nothing for this long.
const STALL: Duration = Duration::from_secs(2);

/// The limits on the memory that an export buffers, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct BufferLimits {
    /// Writes wait above this size.
    pub pause: usize,
    /// The export fails above this size, not counting its largest command.
    pub fail: usize,
}

impl BufferLimits {
    pub(super) fn new(process_limit: Option<usize>) -> Self {
        let fail = process_limit.map_or(usize::MAX, |limit| limit / 8).clamp(16 << 20, 256 << 20);
        Self { pause: fail / 4, fail }
    }
}

impl Default for BufferLimits {
    fn default() -> Self {
        Self::new(None)
    }
}

#[derive(Debug)]
pub(super) struct Throttle {
    /// The number of unsent bytes, if the target has read nothing since the last update.
    queued: usize,
    progress: Instant,
    /// While writes wait: the number of bytes to copy before they resume, so that they cannot starve the copy.
    quota: Option<usize>,
}

impl Throttle {
    pub(super) fn new(now: Instant) -> Self {
        Self { queued: 0, progress: now, quota: None }
    }

    pub(super) fn note_forwarded(&mut self, bytes: usize) {
        self.queued += bytes;
    }

    pub(super) fn note_copied(&mut self, bytes: usize) {
        self.queued += bytes;
        self.quota = self.quota.map(|quota| quota.saturating_sub(bytes));
    }

    /// Returns whether writes must wait, given that `pending` bytes are unsent.
    pub(super) fn update(&mut self, pending: usize, limit: usize, is_copied: bool, now: Instant) -> bool {
        if pending < std::mem::replace(&mut self.queued, pending) || pending == 0 {
            self.progress = now;
        }
        if pending > limit {
            self.quota = Some(limit);
        }
        self.quota.take_if(|quota| *quota == 0 || (is_copied && pending == 0));
        self.quota.is_some()
    }

    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.progress) > STALL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_until_the_copy_has_had_its_share_but_not_for_a_stalled_target() {
        let now = Instant::now();
        let (mut throttle, later) = (Throttle::new(now), now + 2 * STALL);
        assert!(!throttle.update(100, 100, false, now));
        assert!(throttle.update(101, 100, false, later) && throttle.is_stalled(later));
        assert!(throttle.update(1, 100, false, later) && !throttle.is_stalled(later));
        throttle.note_copied(100);
        assert!(!throttle.update(10, 100, false, later));
        assert!(throttle.update(101, 100, true, later) && !throttle.update(0, 100, true, later));
    }
}
