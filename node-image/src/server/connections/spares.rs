//! Output buffers that clients use in turn. An idle client then needs none, and a busy one no new memory for each reply.

use crate::memory::SpareBuffers;

/// The largest buffer that any client may get.
const SMALL: usize = 64 * 1024;
/// The most small buffers.
const MOST_SMALL: usize = 64;
/// The most bytes of all large buffers.
const LARGE_BYTES: usize = 32 * 1024 * 1024;

/// Empty buffers.
#[derive(Debug)]
pub(super) struct Spares {
    small: Vec<Vec<u8>>,
    large: SpareBuffers,
}

impl Default for Spares {
    fn default() -> Self {
        Self { small: Vec::new(), large: SpareBuffers::new(LARGE_BYTES) }
    }
}

impl Spares {
    /// A buffer for a client whose last replies had this many bytes. Only large replies get a large buffer, because its
    /// size counts as the client's memory.
    pub(super) fn take(&mut self, last_bytes: usize) -> Vec<u8> {
        self.large.take_within(last_bytes.saturating_mul(4)).or_else(|| self.small.pop()).unwrap_or_default()
    }

    /// Keeps an empty buffer, if there is room for it.
    pub(super) fn put(&mut self, buffer: Vec<u8>) {
        if buffer.capacity() <= SMALL {
            self.small.extend((self.small.len() < MOST_SMALL).then_some(buffer));
        } else {
            self.large.put(buffer);
        }
    }

    /// Frees the large buffers that nobody has needed since the last call.
    pub(super) fn trim(&mut self) {
        self.large.trim();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: usize = 1024 * 1024;

    #[test]
    fn large_buffers_go_to_large_replies_until_nobody_needs_them() {
        let mut spares = Spares::default();
        (0..100).for_each(|_| spares.put(Vec::with_capacity(MB)));
        assert_eq!(spares.large.bytes(), LARGE_BYTES);
        assert_eq!(spares.take(100).capacity(), 0);
        for _ in 0..3 {
            let buffer = spares.take(MB / 2);
            assert_eq!(buffer.capacity(), MB);
            spares.put(buffer);
            spares.trim();
        }
        assert_eq!(spares.large.bytes(), MB);
        spares.trim();
        assert_eq!(spares.take(MB).capacity(), 0);
    }
}
