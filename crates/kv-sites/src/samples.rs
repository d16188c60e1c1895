//! Samples of a peer site's state that the local site has not yet caught up with. Lag is the age of the
//! newest sample reached, so measuring it needs no synchronized clocks.

/// Maximum number of pending samples. At the limit, every other sample is dropped.
const MAX_SAMPLES: usize = 64;

/// Pending samples, oldest first.
pub(crate) struct Samples<T>(Vec<T>);

impl<T> Default for Samples<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Samples<T> {
    pub(crate) fn push(&mut self, sample: T) {
        if self.0.len() >= MAX_SAMPLES {
            let mut keeps = false;
            self.0.retain(|_| {
                keeps = !keeps;
                keeps
            });
        }
        self.0.push(sample);
    }

    pub(crate) fn newest(&self) -> Option<&T> {
        self.0.last()
    }

    /// Removes and returns the newest sample that has been reached, discarding all older ones.
    pub(crate) fn take(&mut self, is_reached: impl Fn(&T) -> bool) -> Option<T> {
        let newest = self.0.iter().rposition(is_reached)?;
        self.0.drain(..=newest).next_back()
    }
}
