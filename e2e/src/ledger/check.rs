//! Verifies the data that was read back against the writers' logs. Does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::book::{Attempt, Book, Kind, Outcome};

/// The data that was read back: each existing key's value, or its list elements in order.
pub type Found = HashMap<String, Vec<String>>;

/// Maximum number of examples per anomaly type in a verdict.
const EXAMPLES: usize = 20;

/// An anomalous write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Suspect {
    /// The key.
    pub key: String,
    /// The affected value or list element.
    pub value: String,
    /// When the write's outcome became known, in Unix microseconds, or 0 if no writer sent this value.
    pub ended_us: u64,
}

/// The count and examples of one anomaly type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Suspects {
    /// Number of occurrences.
    pub count: u64,
    /// The first few occurrences.
    pub examples: Vec<Suspect>,
    /// Time of the oldest occurrence, in Unix microseconds.
    pub oldest_us: u64,
}

impl Suspects {
    fn add(&mut self, key: &str, value: String, attempt: Option<&Attempt>) {
        let ended_us = attempt.map_or(0, |attempt| attempt.ended_us);
        self.oldest_us = if self.count == 0 { ended_us } else { self.oldest_us.min(ended_us) };
        self.count += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(Suspect { key: key.to_owned(), value, ended_us });
        }
    }
}

/// The anomalies found in the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verdict {
    /// Writes that were acknowledged but are absent.
    pub missing: Suspects,
    /// Writes that are present more than once.
    pub double: Suspects,
    /// Values that a later acknowledged write should have replaced, and list elements that are out of order.
    pub stale: Suspects,
    /// Values that are present although their write was rejected, not sent or never attempted.
    pub phantom: Suspects,
}

impl Verdict {
    /// Whether there are no anomalies other than lost writes, which the caller checks separately.
    #[must_use]
    pub fn clean_but_missing(&self) -> bool {
        self.double.count == 0 && self.stale.count == 0 && self.phantom.count == 0
    }

    /// Whether there are no anomalies.
    #[must_use]
    pub fn clean(&self) -> bool {
        self.missing.count == 0 && self.clean_but_missing()
    }
}

/// Verifies the data against the writers' logs. `strays` are keys found on a node that does not own their slot, or on
/// two nodes.
#[must_use]
pub fn judge(books: &[Book], found: &Found, strays: &[String]) -> Verdict {
    let mut verdict = Verdict::default();
    for book in books {
        match &book.kind {
            Kind::Append(_) => judge_lists(book, found, &mut verdict),
            Kind::Fresh(_) | Kind::Register(_) => judge_values(book, found, &mut verdict),
        }
    }
    for key in strays {
        verdict.double.add(key, String::new(), None);
    }
    verdict
}

/// The sequence numbers of the writes to each key, in order.
fn by_key(book: &Book) -> BTreeMap<String, Vec<usize>> {
    let mut writes: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for seq in 0..book.attempts.len() {
        writes.entry(book.key(seq)).or_default().push(seq);
    }
    writes
}

fn judge_lists(book: &Book, found: &Found, verdict: &mut Verdict) {
    for (key, writes) in by_key(book) {
        let elements = found.get(&key).map_or(&[][..], Vec::as_slice);
        let mut seen: BTreeSet<usize> = BTreeSet::new();
        let mut newest = None;
        for element in elements {
            let seq = number(book, element).filter(|seq| book.key(*seq) == key);
            let attempt = seq.and_then(|seq| book.attempts.get(seq));
            let (Some(seq), Some(attempt)) = (seq, attempt) else {
                verdict.phantom.add(&key, element.clone(), None);
                continue;
            };
            if !seen.insert(seq) {
                verdict.double.add(&key, element.clone(), Some(attempt));
            } else if attempt.outcome.is_void() {
                verdict.phantom.add(&key, element.clone(), Some(attempt));
            } else if attempt.outcome == Outcome::Acked {
                // An unanswered write may be applied late, but acknowledged writes must stay in order.
                if newest > Some(seq) {
                    verdict.stale.add(&key, element.clone(), Some(attempt));
                }
                newest = newest.max(Some(seq));
            }
        }
        for seq in writes {
            let Some(attempt) = book.attempts.get(seq) else { continue };
            if attempt.outcome == Outcome::Acked && !seen.contains(&seq) {
                verdict.missing.add(&key, book.value(seq), Some(attempt));
            }
        }
    }
}

fn judge_values(book: &Book, found: &Found, verdict: &mut Verdict) {
    for (key, writes) in by_key(book) {
        let attempts = || writes.iter().filter_map(|&seq| Some((seq, book.attempts.get(seq)?)));
        let last_acked = attempts().rfind(|(_, attempt)| attempt.outcome == Outcome::Acked);
        let Some(value) = found.get(&key).and_then(|values| values.last()) else {
            if let Some((seq, attempt)) = last_acked {
                verdict.missing.add(&key, book.value(seq), Some(attempt));
            }
            continue;
        };
        let seq = number(book, value).filter(|seq| book.key(*seq) == key);
        match seq.and_then(|seq| Some((seq, book.attempts.get(seq)?))) {
            None => verdict.phantom.add(&key, value.clone(), None),
            Some((_, attempt)) if attempt.outcome.is_void() => {
                verdict.phantom.add(&key, value.clone(), Some(attempt));
            }
            Some((seq, attempt)) if last_acked.is_some_and(|(acked, _)| seq < acked) => {
                // An unanswered write that was applied late may legitimately overwrite a newer one.
                if attempt.outcome == Outcome::Acked {
                    verdict.stale.add(&key, value.clone(), Some(attempt));
                }
            }
            Some(_) => {}
        }
    }
}

/// The sequence number of the write that produced `value`, or `None` if it is not from this writer.
fn number(book: &Book, value: &str) -> Option<usize> {
    value.strip_prefix(book.lane.as_str())?.strip_prefix(':')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A write log with one write for each letter: `a`cked, `r`efused, `u`nknown.
    fn book(kind: Kind, outcomes: &str) -> Book {
        let mut book = Book::new("w", Some(0), kind);
        for (i, letter) in outcomes.chars().enumerate() {
            let outcome = match letter {
                'a' => Outcome::Acked,
                'r' => Outcome::Refused,
                'n' => Outcome::NotSent,
                _ => Outcome::Unknown,
            };
            let ended_us = 10 * (i as u64 + 1);
            book.enter(Attempt { began_us: ended_us - 5, ended_us, outcome }, None);
        }
        book
    }

    fn list(outcomes: &str) -> Book {
        book(Kind::Append(vec!["k".into()]), outcomes)
    }

    fn found(pairs: &[(&str, &[&str])]) -> Found {
        pairs
            .iter()
            .map(|(key, values)| ((*key).to_owned(), values.iter().map(|v| (*v).to_owned()).collect()))
            .collect()
    }

    /// The anomaly counts, as (missing, double, stale, phantom).
    fn counts(verdict: &Verdict) -> (u64, u64, u64, u64) {
        (verdict.missing.count, verdict.double.count, verdict.stale.count, verdict.phantom.count)
    }

    fn lists(outcomes: &str, elements: &[&str]) -> (u64, u64, u64, u64) {
        counts(&judge(&[list(outcomes)], &found(&[("k", elements)]), &[]))
    }

    #[test]
    fn a_list_with_all_acknowledged_elements_is_clean() {
        assert_eq!(lists("aaa", &["w:0", "w:1", "w:2"]), (0, 0, 0, 0));
        assert!(judge(&[list("aa")], &found(&[("k", &["w:0", "w:1"])]), &[]).clean());
    }

    #[test]
    fn an_unanswered_write_may_be_there_or_not_and_late() {
        assert_eq!(lists("aua", &["w:0", "w:2"]), (0, 0, 0, 0));
        assert_eq!(lists("aua", &["w:0", "w:1", "w:2"]), (0, 0, 0, 0));
        assert_eq!(lists("aua", &["w:0", "w:2", "w:1"]), (0, 0, 0, 0));
    }

    #[test]
    fn a_lost_element_is_missing() {
        let verdict = judge(&[list("aaa")], &found(&[("k", &["w:0"])]), &[]);
        assert_eq!(counts(&verdict), (2, 0, 0, 0));
        assert_eq!(verdict.missing.oldest_us, 20);
        assert_eq!(verdict.missing.examples[0].value, "w:1");
        assert!(!verdict.clean());
        assert!(verdict.clean_but_missing());
    }

    #[test]
    fn a_lost_key_is_missing_once_for_each_write() {
        assert_eq!(counts(&judge(&[list("aau")], &Found::new(), &[])), (2, 0, 0, 0));
    }

    #[test]
    fn a_repeated_element_is_double() {
        assert_eq!(lists("aa", &["w:0", "w:1", "w:1"]), (0, 1, 0, 0));
        assert_eq!(lists("au", &["w:0", "w:1", "w:1"]), (0, 1, 0, 0));
    }

    #[test]
    fn acknowledged_elements_out_of_order_are_stale() {
        assert_eq!(lists("aa", &["w:1", "w:0"]), (0, 0, 1, 0));
    }

    #[test]
    fn refused_and_foreign_elements_are_phantoms() {
        assert_eq!(lists("ar", &["w:0", "w:1"]), (0, 0, 0, 1));
        assert_eq!(lists("an", &["w:0", "w:1"]), (0, 0, 0, 1));
        assert_eq!(lists("a", &["w:0", "x:1", "w:7"]), (0, 0, 0, 2));
    }

    #[test]
    fn a_register_holds_the_last_acknowledged_value_or_a_later_unknown_one() {
        let register = |outcomes, value: &[&str]| {
            let book = book(Kind::Register(vec!["k".into()]), outcomes);
            counts(&judge(&[book], &found(&[("k", value)]), &[]))
        };
        assert_eq!(register("aa", &["w:1"]), (0, 0, 0, 0));
        assert_eq!(register("aau", &["w:2"]), (0, 0, 0, 0));
        assert_eq!(register("aaur", &["w:1"]), (0, 0, 0, 0));
        assert_eq!(register("aaa", &["w:1"]), (0, 0, 1, 0), "stale");
        assert_eq!(register("ua", &["w:0"]), (0, 0, 0, 0), "carried out late");
        assert_eq!(register("ar", &["w:1"]), (0, 0, 0, 1), "refused, and there");
        assert_eq!(register("a", &["other"]), (0, 0, 0, 1), "nobody wrote this");
    }

    #[test]
    fn fresh_keys_are_missing_one_by_one() {
        let fresh = book(Kind::Fresh("f:".into()), "aaru");
        let verdict = judge(&[fresh], &found(&[("f:0", &["w:0"]), ("f:3", &["w:3"])]), &[]);
        assert_eq!(counts(&verdict), (1, 0, 0, 0));
        assert_eq!(verdict.missing.examples[0].key, "f:1");
    }

    #[test]
    fn a_key_that_two_masters_hold_is_double() {
        let verdict = judge(&[list("a")], &found(&[("k", &["w:0"])]), &["k".to_owned()]);
        assert_eq!(counts(&verdict), (0, 1, 0, 0));
    }
}
