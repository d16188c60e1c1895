//! A pool of reusable buffers. Page faults make a fresh buffer more expensive to map than to fill.

/// A size-limited pool of empty buffers.
#[derive(Debug, Default)]
pub struct SpareBuffers {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
    max: usize,
    /// Number of buffers at the front that have not been used since the last trim.
    unused: usize,
}

impl SpareBuffers {
    /// Keeps up to `max` bytes.
    pub fn new(max: usize) -> Self {
        Self { max, ..Self::default() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the most recently used buffer, or creates a new one.
    #[inline]
    pub fn take(&mut self) -> Vec<u8> {
        self.take_within(usize::MAX).unwrap_or_default()
    }

    /// Takes the most recently used buffer, unless its capacity exceeds `bytes`.
    #[inline]
    pub fn take_within(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let buffer = self.buffers.pop_if(|buffer| buffer.capacity() <= bytes)?;
        self.bytes -= buffer.capacity();
        self.unused = self.unused.min(self.buffers.len());
        Some(buffer)
    }

    /// Clears a buffer and returns it to the pool, unless the pool is full.
    #[inline]
    pub fn put(&mut self, mut buffer: Vec<u8>) {
        if self.bytes + buffer.capacity() <= self.max {
            buffer.clear();
            self.bytes += buffer.capacity();
            self.buffers.push(buffer);
        }
    }

    /// Sets the size limit, and frees any excess buffers.
    pub fn limit(&mut self, max: usize) {
        self.max = max;
        while self.bytes > max {
            self.take();
        }
    }

    /// Frees the buffers that have not been used since the last call.
    pub fn trim(&mut self) {
        self.bytes -= self.buffers.drain(..self.unused).map(|buffer| buffer.capacity()).sum::<usize>();
        self.unused = self.buffers.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_come_back_empty_and_a_lower_limit_frees_them_at_once() {
        let mut spare = SpareBuffers::new(1000);
        (0..20).for_each(|_| spare.put(vec![1; 100]));
        spare.trim();
        spare.limit(250);
        assert_eq!(spare.bytes(), 200);
        let buffer = spare.take();
        assert_eq!((buffer.len(), buffer.capacity()), (0, 100));
        spare.trim();
        assert_eq!((spare.bytes(), spare.take().capacity()), (0, 0));
    }
}
