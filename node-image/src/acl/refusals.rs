//! The log of denied requests behind `ACL LOG`, and the denial counters.

use std::collections::VecDeque;

use super::Reason;

/// A denial that repeats within this interval is merged into the existing entry.
const SAME_WITHIN_MS: u64 = 60_000;
/// Number of recent entries that are searched for a duplicate.
const COMPARED: usize = 10;
/// Maximum stored length of an object name or username, since both are client-controlled.
const MAX_BYTES: usize = 4096;

/// The context in which a request was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// Outside a transaction or script.
    TopLevel,
    /// In a transaction.
    Transaction,
    /// In a script or a function.
    Script,
}

impl Context {
    /// The name in `ACL LOG`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::TopLevel => "toplevel",
            Self::Transaction => "multi",
            Self::Script => "lua",
        }
    }
}

/// A denied request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The reason for the denial.
    pub reason: Reason,
    /// The context of the request.
    pub context: Context,
    /// The command, the key, the channel or the database.
    pub object: Vec<u8>,
    /// The name of the user.
    pub user: Vec<u8>,
}

impl Refused {
    /// Creates a denial, truncating overlong names.
    #[must_use]
    pub fn new(reason: Reason, context: Context, object: &[u8], user: &[u8]) -> Self {
        let kept = |name: &[u8]| name.get(..MAX_BYTES).unwrap_or(name).to_vec();
        Self { reason, context, object: kept(object), user: kept(user) }
    }
}

/// A log entry, which aggregates identical denials.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// The denied request.
    pub refused: Refused,
    /// Number of occurrences.
    pub count: u64,
    /// Monotonically increasing entry id.
    pub id: u64,
    /// Time of the first occurrence, in Unix milliseconds.
    pub first_ms: u64,
    /// Time of the latest occurrence.
    pub last_ms: u64,
    /// Description of the client that was denied most recently.
    pub client: String,
}

/// The ACL log, newest entry first, and the denial counters for `INFO`.
#[derive(Debug, Default)]
pub struct Refusals {
    /// The entries.
    pub entries: VecDeque<Refusal>,
    next_id: u64,
    counts: [u64; Reason::ALL.len()],
}

impl Refusals {
    /// Records a denial, merging it into a recent identical entry if there is one. Keeps up to `max`
    /// entries.
    pub fn note(&mut self, refused: Refused, client: String, now_ms: u64, max: usize) {
        if let Some(count) = self.counts.get_mut(refused.reason as usize) {
            *count += 1;
        }
        let is_same = |entry: &Refusal| {
            entry.refused == refused && now_ms.saturating_sub(entry.last_ms) <= SAME_WITHIN_MS
        };
        let known = self.entries.iter().take(COMPARED).position(is_same);
        let entry = match known.and_then(|place| self.entries.remove(place)) {
            Some(known) => Refusal { count: known.count + 1, last_ms: now_ms, client, ..known },
            None if max == 0 => return self.entries.clear(),
            None => {
                self.next_id += 1;
                let id = self.next_id - 1;
                Refusal { refused, count: 1, id, first_ms: now_ms, last_ms: now_ms, client }
            }
        };
        self.entries.push_front(entry);
        self.entries.truncate(max);
    }

    /// Resets the counters but keeps the entries.
    pub fn reset_counts(&mut self) {
        self.counts.fill(0);
    }

    /// Number of denials with this reason.
    #[must_use]
    pub fn count(&self, reason: Reason) -> u64 {
        self.counts.get(reason as usize).copied().unwrap_or_default()
    }
}
