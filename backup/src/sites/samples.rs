//! States of another site that this one is yet to reach. The lag is the age of the newest that it has, so it needs no common clock.

/// The most states that wait. Beyond that every second one is dropped.
const MOST: usize = 64;

/// The oldest comes first.
pub(super) struct Samples<T>(Vec<T>);

impl<T> Default for Samples<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Samples<T> {
    pub(super) fn push(&mut self, sample: T) {
        if self.0.len() >= MOST {
            let mut keeps = false;
            self.0.retain(|_| {
                keeps = !keeps;
                keeps
            });
        }
        self.0.push(sample);
    }

    pub(super) fn newest(&self) -> Option<&T> {
        self.0.last()
    }

    /// Takes out the newest that is reached, and all before it.
    pub(super) fn take(&mut self, is_reached: impl Fn(&T) -> bool) -> Option<T> {
        let newest = self.0.iter().rposition(is_reached)?;
        self.0.drain(..=newest).next_back()
    }
}
