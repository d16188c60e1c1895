//! Decides when the copy and the writes to migrating slots wait for the target, so that the source's buffers stay bounded.

use std::time::{Duration, Instant};

/// Writes never wait for a target that has read nothing for this long.
const STALL: Duration = Duration::from_secs(2);

/// The bounds of [`Throttle::window`]. The minimum lets a node without free memory migrate slots away.
pub(super) const MAX_WINDOW: usize = 1 << 20;
const MIN_WINDOW: usize = 64 << 10;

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
    window: usize,
}

impl Throttle {
    pub(super) fn new(now: Instant) -> Self {
        Self { queued: 0, progress: now, quota: None, window: MAX_WINDOW }
    }

    /// Copying pauses while this many bytes are unsent.
    pub(super) fn window(&self) -> usize {
        self.window
    }

    /// Shrinks the window when memory is short. The output buffer can take four times the window, because it keeps sent
    /// bytes for a while and is copied when it grows.
    pub(super) fn set_free_memory(&mut self, free: Option<u64>) {
        self.window =
            free.map_or(MAX_WINDOW, |free| (free / 16).clamp(MIN_WINDOW as u64, MAX_WINDOW as u64) as usize);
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
        let limit = if self.window < MAX_WINDOW { limit.min(4 * self.window) } else { limit };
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
    fn less_is_buffered_when_memory_is_short() {
        let now = Instant::now();
        let with_free = |free| {
            let mut throttle = Throttle::new(now);
            throttle.set_free_memory(free);
            (throttle.window() >> 10, throttle.update(1 << 20, 4 << 20, false, now))
        };
        assert_eq!(
            [None, Some(1 << 30), Some(2 << 20), Some(0)].map(with_free),
            [(1024, false), (1024, false), (128, true), (64, true)]
        );
    }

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
