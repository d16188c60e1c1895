//! Output buffers that clients use in turn. An idle client then needs none, and a busy one no new memory for each reply.

/// The largest buffer that any client may get.
const SMALL: usize = 64 * 1024;
/// The most small buffers.
const MOST_SMALL: usize = 64;
/// The most bytes of all large buffers.
const LARGE_BYTES: usize = 32 * 1024 * 1024;

/// Empty buffers.
#[derive(Debug, Default)]
pub(super) struct Spares {
    small: Vec<Vec<u8>>,
    /// The kernel maps the pages of a new large buffer one by one, which costs more than to fill them.
    large: Vec<Vec<u8>>,
    large_bytes: usize,
    /// How many of the first large buffers nobody has needed since the last trim.
    unused: usize,
}

impl Spares {
    /// A buffer for a client whose last replies had this many bytes. Only large replies get a large buffer, because its
    /// size counts as the client's memory.
    pub(super) fn take(&mut self, last_bytes: usize) -> Vec<u8> {
        let fits = |buffer: &mut Vec<u8>| buffer.capacity() / 4 <= last_bytes;
        let Some(buffer) = self.large.pop_if(fits) else { return self.small.pop().unwrap_or_default() };
        self.large_bytes -= buffer.capacity();
        self.unused = self.unused.min(self.large.len());
        buffer
    }

    /// Keeps an empty buffer, if there is room for it.
    pub(super) fn put(&mut self, buffer: Vec<u8>) {
        if buffer.capacity() <= SMALL {
            self.small.extend((self.small.len() < MOST_SMALL).then_some(buffer));
        } else if self.large_bytes + buffer.capacity() <= LARGE_BYTES {
            self.large_bytes += buffer.capacity();
            self.large.push(buffer);
        }
    }

    /// Frees the large buffers that nobody has needed since the last call.
    pub(super) fn trim(&mut self) {
        self.large_bytes -= self.large.drain(..self.unused).map(|buffer| buffer.capacity()).sum::<usize>();
        self.unused = self.large.len();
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
        assert_eq!(spares.large_bytes, LARGE_BYTES);
        assert_eq!(spares.take(100).capacity(), 0);
        for _ in 0..3 {
            let buffer = spares.take(MB / 2);
            assert_eq!(buffer.capacity(), MB);
            spares.put(buffer);
            spares.trim();
        }
        assert_eq!(spares.large_bytes, MB);
        spares.trim();
        assert_eq!(spares.take(MB).capacity(), 0);
    }
}
