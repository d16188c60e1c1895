//! A pool of output buffers, so that idle clients hold no buffer and busy clients do not allocate for each
//! reply.

use crate::memory::{SpareBuffers, budget};

/// Buffers up to this size may be given to any client.
const SMALL: usize = 64 * 1024;
/// Maximum number of small buffers.
const MAX_SMALL: usize = 64;
/// Maximum total size of large buffers. A small memory limit lowers it.
const LARGE_BYTES: usize = 32 * 1024 * 1024;

/// The pool of empty buffers.
#[derive(Debug)]
pub(in crate::server) struct Spares {
    small: Vec<Vec<u8>>,
    large: SpareBuffers,
}

impl Default for Spares {
    fn default() -> Self {
        Self { small: Vec::new(), large: SpareBuffers::new(LARGE_BYTES) }
    }
}

impl Spares {
    /// Takes a buffer for a client whose last output was `last_bytes` long. Only clients with large replies
    /// get a large buffer, because its capacity counts towards the client's memory.
    pub(in crate::server) fn take(&mut self, last_bytes: usize) -> Vec<u8> {
        self.large.take_within(last_bytes.saturating_mul(4)).or_else(|| self.small.pop()).unwrap_or_default()
    }

    /// Returns an empty buffer to the pool, unless the pool is full.
    pub(in crate::server) fn put(&mut self, buffer: Vec<u8>) {
        if buffer.capacity() <= SMALL {
            self.small.extend((self.small.len() < MAX_SMALL).then_some(buffer));
        } else {
            self.large
                .limit(budget::container_limit().map_or(LARGE_BYTES, |limit| LARGE_BYTES.min(limit / 64)));
            self.large.put(buffer);
        }
    }

    /// Frees the large buffers that have not been used since the last call.
    pub(in crate::server) fn trim(&mut self) {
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
        assert!((MB..=LARGE_BYTES).contains(&spares.large.bytes()));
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
