//! Tracks a node's replication history. [`Lineage`] decides whether a replica can do a partial resync.

use kv_consensus::{Lineage, ResyncVerdict};

use super::{Absent, Backlog};

/// The replication history of a node: its ids, its offset, and the backlog.
#[derive(Debug)]
pub struct History {
    /// The replication ID, as 40 hex digits.
    pub replid: String,
    /// The previous replication ID, and the offset up to which both histories are identical.
    pub previous: Option<(String, u64)>,
    /// The tail of the stream. Its end is the replication offset.
    pub backlog: Backlog,
    /// Disconnected replicas for which extra backlog is retained.
    pub absent: Absent,
    /// The database that is selected in the stream. `None` if the next command needs a SELECT.
    pub stream_db: Option<usize>,
    /// Whether the stream is recorded, see [`History::record`].
    recorded: bool,
    /// Whether the id has changed since [`History::take_new_id`] was last called.
    has_new_id: bool,
}

/// A position in a replication history. Any node that has reached it has all the data that a client had seen
/// by that point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The replication ID.
    pub replid: [u8; 40],
    /// The replication offset.
    pub offset: u64,
}

/// 40 random hex digits.
#[must_use]
pub fn random_hex(random: &mut fastrand::Rng) -> String {
    (0..40).map(|_| random.digit(16)).collect()
}

impl History {
    /// An empty history with a new id.
    #[must_use]
    pub fn new(random: &mut fastrand::Rng, backlog: usize) -> Self {
        Self {
            replid: random_hex(random),
            previous: None,
            backlog: Backlog::new(0, backlog),
            absent: Absent::default(),
            stream_db: None,
            recorded: false,
            has_new_id: true,
        }
    }

    /// Whether the id has changed since the last call.
    pub fn take_new_id(&mut self) -> bool {
        std::mem::take(&mut self.has_new_id)
    }

    /// Starts recording the replication stream. A node that has never had a replica, an upstream or an AOF
    /// skips recording for speed, and its offset does not advance, as in Redis. Recording is never turned off
    /// again, because a gap in the stream would go unnoticed.
    pub fn record(&mut self) {
        self.recorded = true;
    }

    /// Whether the stream is recorded.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.recorded
    }

    /// The length of the stream so far, in bytes.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.backlog.end()
    }

    /// Called on promotion. Starts a new history that branches off the current one.
    pub fn fork(&mut self, random: &mut fastrand::Rng) {
        let old = std::mem::replace(&mut self.replid, random_hex(random));
        (self.recorded, self.has_new_id) = (true, true);
        // There is no previous history if the old one was abandoned.
        self.previous = Some((old, self.offset())).filter(|(old, _)| !old.is_empty());
        self.stream_db = None;
    }

    /// Called after loading files that record their offset. If other nodes may share their history, the files
    /// also record its ID, and the new history branches off it. The old ID is not reused, because other nodes
    /// may have extended that history with different writes.
    pub fn restore(&mut self, replid: Option<String>, offset: u64) {
        self.backlog.reset(offset);
        if let Some(replid) = replid {
            // Without recording, the offset would not advance, and a stale replica would appear up to date.
            self.recorded = true;
            self.previous = Some((replid, offset));
        }
    }

    /// Whether nothing has been written since this history branched off the previous one.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.previous.as_ref().is_some_and(|(_, switch)| *switch == self.backlog.end())
    }

    /// Reverts to the previous history when the node becomes a replica again without having written anything.
    /// `stream_db` is the database selected in the stream at that point.
    pub fn resume(&mut self, stream_db: usize) {
        if let Some((replid, _)) = self.previous.take_if(|(_, switch)| *switch == self.backlog.end()) {
            self.replid = replid;
            self.has_new_id = true;
            self.stream_db = Some(stream_db);
        }
    }

    /// Adopts another history at `offset` after a full resync.
    pub fn adopt(&mut self, replid: String, offset: u64) {
        self.replid = replid;
        (self.recorded, self.has_new_id) = (true, true);
        self.previous = None;
        self.backlog.reset(offset);
        self.stream_db = None;
    }

    /// Switches to the upstream's new ID, `replid`. Both histories are identical up to `switch`.
    pub fn rename(&mut self, replid: String, switch: u64) {
        self.recorded = true;
        if replid != self.replid {
            let old = std::mem::replace(&mut self.replid, replid);
            self.previous = Some((old, switch));
            self.has_new_id = true;
        }
    }

    pub(crate) fn lineage(&self) -> Lineage<'_> {
        Lineage {
            replid: &self.replid,
            previous: self.previous.as_ref(),
            start: self.backlog.start(),
            end: self.offset(),
        }
    }

    /// Whether this history contains everything up to `mark`.
    #[must_use]
    pub fn holds(&self, mark: &Mark) -> bool {
        self.lineage().contains(&mark.replid, mark.offset)
    }

    /// Returns how many bytes of this history another node is missing, given that node's `replid`, `offset`
    /// and `previous` history. Returns `None` if the histories have no known common prefix.
    #[must_use]
    pub fn beyond(&self, replid: &str, offset: u64, previous: Option<&(String, u64)>) -> Option<u64> {
        let shared =
            if replid == self.replid { Some(offset) } else { self.lineage().branch_offset(previous) };
        shared.map(|shared| self.offset().saturating_sub(shared))
    }

    /// Whether a replica that holds the history `replid` up to `offset` can continue from there.
    #[must_use]
    pub fn resync(&self, replid: &str, offset: u64) -> ResyncVerdict {
        self.lineage().resync(replid, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_beyond_another_history_is_counted_where_they_parted() {
        let mut history = History::new(&mut fastrand::Rng::with_seed(1), 1024);
        history.backlog.append(&[0; 100]);
        let own = history.replid.clone();
        let other = "e".repeat(40);
        assert_eq!(history.beyond(&other, 500, Some(&(own.clone(), 60))), Some(40));
        assert_eq!(history.beyond(&other, 500, Some(&(own.clone(), 160))), Some(0));
        assert_eq!(history.beyond(&own, 90, None), Some(10));
        assert_eq!(history.beyond(&other, 500, Some(&("f".repeat(40), 60))), None);
        assert_eq!(history.beyond(&other, 500, None), None);
    }

    #[test]
    fn a_mark_is_held_where_its_history_goes_on() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut history = History::new(&mut random, 1024);
        history.backlog.append(&[0; 100]);
        let mark = |history: &History, offset| Mark {
            replid: history.replid.as_bytes().try_into().unwrap(),
            offset,
        };
        let first = [100, 101, 130].map(|offset| mark(&history, offset));
        assert_eq!(first.map(|mark| history.holds(&mark)), [true, false, false]);
        history.fork(&mut random);
        history.backlog.append(&[0; 50]);
        assert_eq!(first.map(|mark| history.holds(&mark)), [true, false, false], "the rest was lost");
        assert!(history.holds(&mark(&history, 150)) && !history.holds(&mark(&history, 151)));
        history.fork(&mut random);
        assert!(!history.holds(&first[0]), "nobody knows any more");
    }

    #[test]
    fn who_may_go_on() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut history = History::new(&mut random, 1024);
        history.backlog.append(&[0; 100]);
        let first = history.replid.clone();
        assert_eq!(history.resync(&first, 40), ResyncVerdict::Continue(40));
        assert_eq!(history.resync(&first, 100), ResyncVerdict::Continue(100));
        assert_eq!(history.resync(&first, 101), ResyncVerdict::Ahead(101));
        assert_eq!(history.resync("?", 0), ResyncVerdict::Full);

        history.fork(&mut random);
        history.backlog.append(&[0; 50]);
        assert_eq!(history.resync(&first, 100), ResyncVerdict::Continue(100));
        assert_eq!(history.resync(&first, 101), ResyncVerdict::Full, "a tail that the new master never had");
        assert_eq!(history.resync(&history.replid, 150), ResyncVerdict::Continue(150));

        history.restore(Some("e".repeat(40)), 300);
        assert_eq!(history.resync(&"e".repeat(40), 300), ResyncVerdict::Continue(300));
        history.backlog.append(&[0; 50]);
        assert_eq!(history.resync(&"e".repeat(40), 301), ResyncVerdict::Full);
        history.resume(0);
        assert_ne!(history.replid, "e".repeat(40), "something was written since");
        history.restore(Some("e".repeat(40)), 300);
        history.resume(3);
        assert_eq!((history.replid.clone(), history.stream_db), ("e".repeat(40), Some(3)));

        history.adopt("f".repeat(40), 7000);
        assert_eq!(history.resync(&first, 100), ResyncVerdict::Full);
        assert_eq!(history.resync(&"f".repeat(40), 6999), ResyncVerdict::Full);
        assert_eq!(history.resync(&"f".repeat(40), 7000), ResyncVerdict::Continue(7000));
    }
}
