//! The queue of unwritten log lines. It is bounded, so a blocked log cannot use unlimited memory.

use std::collections::VecDeque;

/// Maximum size of the queue, in bytes.
const MAX: usize = 1 << 20;

/// Unwritten lines, oldest first.
#[derive(Debug)]
pub(super) struct Queue {
    lines: VecDeque<String>,
    bytes: usize,
    /// Number of lines dropped because the queue was full and not yet reported.
    dropped: u64,
    /// Total numbers of lines queued and written since startup.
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

    /// Queues a line, or drops it if the queue is full. After a drop, all further lines are dropped until the
    /// loss is reported, so that the report appears exactly where the gap is.
    pub fn push(&mut self, line: String) {
        let cost = cost(&line);
        if self.dropped > 0 || self.bytes + cost > MAX {
            self.dropped += 1;
            return;
        }
        self.bytes += cost;
        self.added += 1;
        self.lines.push_back(line);
    }

    /// Returns the number of dropped lines if it is time to report them. Reporting waits until the queue is
    /// half empty, to avoid a report every few lines.
    pub fn take_dropped(&mut self) -> Option<u64> {
        let reports = self.dropped > 0 && self.bytes <= MAX / 2;
        reports.then(|| std::mem::take(&mut self.dropped))
    }

    /// Takes the next line. Call [`Queue::note_written`] after writing it.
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

    /// The value that `written` will reach once the queue is drained, including any report of dropped lines.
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
        assert!(queue.bytes <= MAX && queue.bytes > MAX - 200);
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
        queue.push("x".repeat(MAX));
        assert_eq!((queue.pop(), queue.end(), queue.take_dropped()), (None, 1, Some(1)));
    }
}
