//! The log of refusals, which `ACL LOG` shows, and their number.

use std::collections::VecDeque;

use super::Reason;

/// A refusal that is repeated within this time is not a new entry.
const SAME_WITHIN_MS: u64 = 60_000;
/// How many entries are compared with a new refusal.
const COMPARED: usize = 10;
/// The longest name of an object or of a user that is kept. Clients choose these names.
const MOST_BYTES: usize = 4096;

/// Where a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// When it arrived.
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

/// What was refused, and to whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// What the user lacked.
    pub reason: Reason,
    /// Where.
    pub context: Context,
    /// The command, the key, the channel or the database.
    pub object: Vec<u8>,
    /// The name of the user.
    pub user: Vec<u8>,
}

impl Refused {
    /// A refusal with the beginnings of these names.
    #[must_use]
    pub fn new(reason: Reason, context: Context, object: &[u8], user: &[u8]) -> Self {
        let kept = |name: &[u8]| name.get(..MOST_BYTES).unwrap_or(name).to_vec();
        Self { reason, context, object: kept(object), user: kept(user) }
    }
}

/// An entry of the log: a refusal, which may have been repeated.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// What was refused.
    pub refused: Refused,
    /// How often.
    pub count: u64,
    /// The number of the entry. It grows with each one.
    pub id: u64,
    /// When it was refused first, in Unix milliseconds.
    pub first_ms: u64,
    /// When it was refused last.
    pub last_ms: u64,
    /// The description of the client to which it was refused last.
    pub client: String,
}

/// The log, with the latest refusals first, and the counters of `INFO`.
#[derive(Debug, Default)]
pub struct Refusals {
    /// The entries.
    pub entries: VecDeque<Refusal>,
    next_id: u64,
    counts: [u64; Reason::ALL.len()],
}

impl Refusals {
    /// Adds a refusal, or counts it with the same one from shortly before. The log keeps `most` entries.
    pub fn note(&mut self, refused: Refused, client: String, now_ms: u64, most: usize) {
        if let Some(count) = self.counts.get_mut(refused.reason as usize) {
            *count += 1;
        }
        let is_same = |entry: &Refusal| {
            entry.refused == refused && now_ms.saturating_sub(entry.last_ms) <= SAME_WITHIN_MS
        };
        let known = self.entries.iter().take(COMPARED).position(is_same);
        let entry = match known.and_then(|place| self.entries.remove(place)) {
            Some(known) => Refusal { count: known.count + 1, last_ms: now_ms, client, ..known },
            None if most == 0 => return self.entries.clear(),
            None => {
                self.next_id += 1;
                let id = self.next_id - 1;
                Refusal { refused, count: 1, id, first_ms: now_ms, last_ms: now_ms, client }
            }
        };
        self.entries.push_front(entry);
        self.entries.truncate(most);
    }

    /// Sets the counters to zero. The entries stay.
    pub fn reset_counts(&mut self) {
        self.counts.fill(0);
    }

    /// How often something was refused for this reason.
    #[must_use]
    pub fn count(&self, reason: Reason) -> u64 {
        self.counts.get(reason as usize).copied().unwrap_or_default()
    }
}
