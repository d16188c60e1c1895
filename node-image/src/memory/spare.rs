//! Empty buffers that wait for their next use. The kernel maps the pages of a new buffer one by one, which costs more than to fill them.

/// Empty buffers, up to a limit.
#[derive(Debug, Default)]
pub(crate) struct SpareBuffers {
    buffers: Vec<Vec<u8>>,
    bytes: usize,
    most: usize,
    /// How many of the first buffers nobody has needed since the last trim.
    unused: usize,
}

impl SpareBuffers {
    /// Keeps up to `most` bytes.
    pub(crate) fn new(most: usize) -> Self {
        Self { most, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The buffer that was used last, or a new one.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.take_within(usize::MAX).unwrap_or_default()
    }

    /// The buffer that was used last, unless it is larger than this.
    pub(crate) fn take_within(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let buffer = self.buffers.pop_if(|buffer| buffer.capacity() <= bytes)?;
        self.bytes -= buffer.capacity();
        self.unused = self.unused.min(self.buffers.len());
        Some(buffer)
    }

    /// Empties a buffer, and keeps it if there is room.
    pub(crate) fn put(&mut self, mut buffer: Vec<u8>) {
        if self.bytes + buffer.capacity() <= self.most {
            buffer.clear();
            self.bytes += buffer.capacity();
            self.buffers.push(buffer);
        }
    }

    /// Sets the limit, and frees what exceeds it.
    pub(crate) fn limit(&mut self, most: usize) {
        self.most = most;
        while self.bytes > most {
            self.take();
        }
    }

    /// Frees the buffers that nobody has needed since the last call.
    pub(crate) fn trim(&mut self) {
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
