//! The memory of all clients together, and their recent peak buffer sizes.

use super::client::Account;

/// How many seconds of peaks are kept.
const SECONDS: usize = 8;

/// Total client memory by category, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub(in crate::server) evictable: usize,
    spared: usize,
    sources: usize,
    /// Memory used by replica connections.
    pub replicas: usize,
}

impl Totals {
    /// The memory of all clients except replicas.
    #[must_use]
    pub fn normal(&self) -> usize {
        self.bounded() + self.sources
    }

    /// The memory that `maxmemory-clients` limits.
    pub(in crate::server) fn bounded(&self) -> usize {
        self.evictable + self.spared
    }

    /// Updates the totals when the memory of a client has changed.
    pub(in crate::server) fn change(&mut self, before: (Account, usize), after: (Account, usize)) {
        *self.of(before.0) = self.of(before.0).saturating_sub(before.1);
        *self.of(after.0) += after.1;
    }

    fn of(&mut self, account: Account) -> &mut usize {
        match account {
            Account::Evictable => &mut self.evictable,
            Account::Spared => &mut self.spared,
            Account::Source => &mut self.sources,
            Account::Replica => &mut self.replicas,
        }
    }
}

/// Peak buffer sizes over the last few seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peaks {
    input: [usize; SECONDS],
    output: [usize; SECONDS],
    at: usize,
}

impl Peaks {
    pub(in crate::server) fn note_input(&mut self, bytes: usize) {
        note(&mut self.input, self.at, bytes);
    }

    pub(in crate::server) fn note_output(&mut self, bytes: usize) {
        note(&mut self.output, self.at, bytes);
    }

    /// Deletes peaks that are older than a few seconds.
    pub(in crate::server) fn turn(&mut self, seconds: u64) {
        let at = (seconds % SECONDS as u64) as usize;
        if at != self.at {
            self.at = at;
            for peaks in [&mut self.input, &mut self.output] {
                peaks.iter_mut().skip(at).take(1).for_each(|peak| *peak = 0);
            }
        }
    }

    /// The largest input, in bytes.
    #[must_use]
    pub fn input(&self) -> usize {
        self.input.into_iter().max().unwrap_or(0)
    }

    /// The largest output, in bytes.
    #[must_use]
    pub fn output(&self) -> usize {
        self.output.into_iter().max().unwrap_or(0)
    }
}

fn note(peaks: &mut [usize; SECONDS], at: usize, bytes: usize) {
    if let Some(peak) = peaks.get_mut(at) {
        *peak = bytes.max(*peak);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peaks_are_forgotten_after_some_seconds() {
        let mut peaks = Peaks::default();
        peaks.note_input(1000);
        peaks.note_input(10);
        for second in 1..=7 {
            peaks.turn(second);
            peaks.note_input(second as usize);
            assert_eq!(peaks.input(), 1000);
        }
        peaks.turn(8);
        assert_eq!((peaks.input(), peaks.output()), (7, 0));
    }
}
