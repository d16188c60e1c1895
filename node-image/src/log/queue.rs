//! Lines that wait to be written. Their number is bounded: a log that nobody reads takes no more memory than that.

use std::collections::VecDeque;

/// Bytes that waiting lines may take.
const MOST: usize = 1 << 20;

/// Waiting lines, the oldest first.
#[derive(Debug)]
pub(super) struct Queue {
    lines: VecDeque<String>,
    bytes: usize,
    /// Lines that were dropped for want of room, and not reported yet.
    dropped: u64,
    /// Lines that were added, and lines that were written, since the start.
    added: u64,
    written: u64,
}

fn cost(line: &String) -> usize {
    line.capacity() + size_of::<String>()
}

impl Queue {
    pub const fn new() -> Self {
        Self { lines: VecDeque::new(), bytes: 0, dropped: 0, added: 0, written: 0 }
    }

    /// Adds a line, or drops it if there is no room. Once a line was dropped, those that follow are dropped, too, until the loss is
    /// reported: so the report stands where the lines are missing.
    pub fn push(&mut self, line: String) {
        let cost = cost(&line);
        if self.dropped > 0 || self.bytes + cost > MOST {
            self.dropped += 1;
            return;
        }
        self.bytes += cost;
        self.added += 1;
        self.lines.push_back(line);
    }

    /// How many lines were dropped, if that is to be reported now. This waits until half of the room is free. Otherwise there would
    /// be a report for every few lines.
    pub fn take_dropped(&mut self) -> Option<u64> {
        let reports = self.dropped > 0 && self.bytes <= MOST / 2;
        reports.then(|| std::mem::take(&mut self.dropped))
    }

    /// The next line to be written. [`Queue::note_written`] is to be called when it is.
    pub fn pop(&mut self) -> Option<String> {
        let line = self.lines.pop_front()?;
        self.bytes -= cost(&line);
        Some(line)
    }

    pub fn note_written(&mut self) {
        self.written += 1;
    }

    /// How many lines have been written.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// How many lines will have been written when all that came so far is, the report of dropped lines included.
    pub fn end(&self) -> u64 {
        self.added + u64::from(self.dropped > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_bound_are_dropped_and_reported_once_where_they_are_missing() {
        let mut queue = Queue::new();
        let line = |n: usize| format!("{n:0100}");
        (0..100_000).for_each(|n| queue.push(line(n)));
        assert!(queue.bytes <= MOST && queue.bytes > MOST - 200);
        let kept = queue.lines.len();
        assert_eq!(queue.take_dropped(), None, "there is no room");
        for n in 0..kept / 2 + 1 {
            assert_eq!(queue.pop(), Some(line(n)));
            queue.push("it would stand before the report".to_owned());
        }
        let dropped = 100_000 - kept + kept / 2 + 1;
        assert_eq!(queue.take_dropped(), Some(dropped as u64));
        queue.push("report".to_owned());
        queue.push("later".to_owned());
        assert_eq!(queue.take_dropped(), None);
        let rest: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(rest[rest.len() - 3..], [line(kept - 1), "report".to_owned(), "later".to_owned()]);
        assert_eq!(queue.bytes, 0);
    }

    #[test]
    fn a_line_that_never_fits_is_reported_too() {
        let mut queue = Queue::new();
        queue.push("x".repeat(MOST));
        assert_eq!((queue.pop(), queue.end(), queue.take_dropped()), (None, 1, Some(1)));
    }
}
