//! Tracks the cross-slot key combinations that clients use while a single shard owns all slots. The operator
//! derives key groups from them.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use kv_core::key_groups::advice::{Combination, MOST_PREFIXES, Way, is_tagged, prefix};
use kv_core::key_groups::{KeyGroups, LONGEST};
use kv_core::slot::Slot;
use kv_data::command::row::Handling;

use crate::command::table::details;
use crate::command::{Args, CommandSpec, Flags};
use crate::keyspace::Keyspace;
use crate::server::{Client, Server};

/// Maximum number of combinations tracked.
const MOST: usize = 128;

/// How long a combination is reported after its last use, and how long before a new one may replace it.
const LISTED: Duration = Duration::from_secs(24 * 3600);
const REPLACED: Duration = Duration::from_secs(600);

/// The combinations that clients have used.
#[derive(Debug, Default)]
pub(crate) struct Combined {
    uses: RefCell<Vec<Use>>,
    /// The time of the last cross-slot use that is not recorded in `uses`.
    unlisted: Cell<Option<Instant>>,
}

#[derive(Debug)]
struct Use {
    combination: Combination,
    /// The actual key prefixes, used to check whether a new key group covers this combination. They never
    /// leave the node.
    keys: [Head; 2],
    last: Instant,
    /// The time of the last cross-slot use that a multi-shard cluster would have rejected.
    needed: Option<Instant>,
}

/// The time of a cross-slot use, and how a multi-shard cluster would handle it.
#[derive(Clone, Copy)]
struct Occasion {
    now: Instant,
    /// Whether a multi-shard cluster would reject the request. If not, the request only loses atomicity, and does not
    /// block slot migration.
    is_refused: bool,
}

/// The common prefix of a set of keys.
#[derive(Debug)]
struct Head {
    bytes: Vec<u8>,
    /// Whether the prefix is a complete key, and the only key in the set.
    is_whole: bool,
}

impl Head {
    fn of(key: &[u8]) -> Self {
        Self { bytes: key.get(..LONGEST).unwrap_or(key).into(), is_whole: key.len() <= LONGEST }
    }

    fn add(&mut self, key: &[u8]) {
        self.is_whole &= self.bytes == key;
        self.bytes.truncate(self.bytes.iter().zip(key).take_while(|(one, other)| one == other).count());
    }

    /// The slot of these keys, if they are guaranteed to share a slot.
    fn slot(&self, groups: &KeyGroups) -> Option<Slot> {
        if self.is_whole { Some(groups.slot(&self.bytes)) } else { groups.slot_of_all(&self.bytes) }
    }
}

impl Combined {
    /// The time of the last cross-slot use that blocks slot migration.
    pub fn last(&self) -> Option<Instant> {
        self.uses.borrow().iter().filter_map(|one| one.needed).max().max(self.unlisted.get())
    }

    /// Whether any combination is recorded.
    pub fn has_list(&self) -> bool {
        !self.uses.borrow().is_empty()
    }

    /// Records a cross-slot request whose keys are not known.
    pub fn note_unlisted(&self, at: Option<Instant>) {
        self.unlisted.set(self.unlisted.get().max(at));
    }

    /// Records the keys that are in a different slot from the first key. Returns whether there are any such keys.
    fn note<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a [u8]>,
        way: Way,
        groups: &KeyGroups,
        occasion: Occasion,
    ) -> bool {
        let Some(first) = keys.next() else { return false };
        let slot = groups.slot(first);
        let (mut noted, mut last) = (0, None::<(&str, Option<usize>)>);
        for key in keys {
            // Fast path: the keys of a long command usually share a prefix.
            if let Some((_, index)) = last.filter(|(last, _)| key.starts_with(last.as_bytes())) {
                let mut uses = self.uses.borrow_mut();
                if let Some(Use { keys: [_, head], .. }) = index.and_then(|index| uses.get_mut(index)) {
                    head.add(key);
                }
                continue;
            }
            if groups.slot(key) == slot {
                continue;
            }
            if noted == MOST_PREFIXES {
                self.note_unlisted(occasion.is_refused.then_some(occasion.now));
                break;
            }
            let other = prefix(key);
            let tagged = is_tagged(groups, first) || is_tagged(groups, key);
            let index = self.note_pair([first, key], ([prefix(first), other], way, tagged), occasion);
            (noted, last) = (noted + 1, other.filter(|other| !other.is_empty()).map(|other| (other, index)));
        }
        noted > 0
    }

    /// Records a key pair. Returns its index in `uses`, or `None` if the list is full.
    fn note_pair(
        &self,
        keys: [&[u8]; 2],
        (prefixes, way, tagged): ([Option<&str>; 2], Way, bool),
        Occasion { now, is_refused }: Occasion,
    ) -> Option<usize> {
        let (mut uses, needed) = (self.uses.borrow_mut(), is_refused.then_some(now));
        let is_same = |one: &Combination| {
            one.way == way && one.tagged == tagged && one.prefixes.iter().map(Option::as_deref).eq(prefixes)
        };
        if let Some((index, known)) = uses.iter_mut().enumerate().find(|(_, one)| is_same(&one.combination)) {
            (known.last, known.needed) = (now, needed.or(known.needed));
            known.keys.iter_mut().zip(keys).for_each(|(head, key)| head.add(key));
            return Some(index);
        }
        if uses.len() == MOST {
            // Commands that the proxy can split need no key group, so commands that do need a group may replace their
            // entries.
            let gives_way = |one: &Use| {
                now.saturating_duration_since(one.last) > REPLACED
                    || (one.combination.way == Way::Split && way != Way::Split)
            };
            let Some(index) = uses.iter().position(gives_way) else {
                self.note_unlisted(needed);
                return None;
            };
            self.note_unlisted(uses.swap_remove(index).needed);
        }
        let mut combination = Combination::new(prefixes, way);
        combination.tagged = tagged;
        uses.push(Use { combination, keys: keys.map(Head::of), last: now, needed });
        Some(uses.len() - 1)
    }

    /// Drops the combinations whose keys `groups` maps to the same slot.
    fn forget_grouped(&self, groups: &KeyGroups) {
        let is_grouped = |[one, other]: &[Head; 2]| {
            one.slot(groups).is_some_and(|slot| other.slot(groups) == Some(slot))
                && groups.group(&one.bytes).or(groups.group(&other.bytes)).is_some()
        };
        self.uses.borrow_mut().retain(|one| !is_grouped(&one.keys));
    }

    fn list(&self, now: Instant) -> Vec<Combination> {
        let uses = self.uses.borrow();
        let recent = uses.iter().filter(|one| now.saturating_duration_since(one.last) < LISTED);
        let mut list: Vec<_> = recent.map(|one| one.combination.clone()).collect();
        list.sort();
        list
    }

    /// Drops the combinations that the current key groups cover.
    pub(in crate::server) fn review_across_slots(&self, keyspace: &Keyspace) {
        self.forget_grouped(keyspace.groups());
    }

    /// `KV COMBINED`: the key prefixes that clients have recently used together.
    pub(crate) fn combinations(&self, now: Instant) -> Vec<Combination> {
        self.list(now)
    }
}

impl Server {
    /// Records that a non-cluster-aware client uses these keys together, if they span slots. Returns whether
    /// anything was recorded.
    pub(in crate::server) fn note_keys<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, way: Way) -> bool {
        self.note_combination(keys, way, true)
    }

    /// Records a transaction that the proxy would split across shards, unless it is merely a pipeline. This
    /// does not block slot migration.
    pub(in crate::server) fn note_split_transaction<'a>(
        &self,
        client: &Client,
        commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)> + Clone,
    ) {
        if self.routing.is_one_server_for(&self.shard.moves, client)
            && Way::of_transaction(commands.clone().map(|(spec, _)| spec.name)) == Way::Atomic
        {
            self.note_combination(keys_of(client, commands), Way::Atomic, false);
        }
    }

    fn note_combination<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, way: Way, is_refused: bool) -> bool {
        let occasion = Occasion { now: self.clock.instant, is_refused };
        // Replicas record nothing, because their readers are unaffected by a failover or switchover.
        self.replication.link().is_none()
            && self.connections.combined.note(keys, way, self.keyspace.groups(), occasion)
    }

    /// Records the keys of a command, or of the commands of a transaction.
    #[cold]
    pub(in crate::server) fn note_across_slots<'a>(
        &self,
        client: &Client,
        commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)> + Clone,
    ) {
        let is_split = |(spec, args): (&CommandSpec, Args<'_>)| {
            let may_block =
                spec.flags.contains(Flags::BLOCKING) && (1..args.len()).any(|at| args.is(at, "block"));
            matches!(details(spec).proxy, Handling::Split(_)) && !may_block
        };
        let way = match client.session.as_deref() {
            Some(session) if session.executing || session.watched() > 0 => Way::Atomic,
            Some(session) if session.transaction.is_some() => {
                Way::of_transaction(commands.clone().map(|(spec, _)| spec.name))
            }
            _ if commands.clone().all(is_split) => Way::Split,
            _ => Way::Atomic,
        };
        // Shard channels also map to slots, but key groups do not apply to them.
        if !self.note_keys(keys_of(client, commands), way) && self.replication.link().is_none() {
            self.connections.combined.note_unlisted(Some(self.clock.instant));
        }
    }
}

/// The keys of a client's commands. For proxy clients, empty keys declared by a script are ignored.
pub(in crate::server) fn keys_of<'a>(
    client: &Client,
    commands: impl Iterator<Item = (&'a CommandSpec, Args<'a>)>,
) -> impl Iterator<Item = &'a [u8]> {
    let is_proxy = client.is_proxy;
    commands.filter(|(spec, _)| spec.has_keys()).flat_map(move |(spec, args)| {
        let keys = spec.keys.indices(args).map(move |index| args.at(index));
        keys.filter(move |key| !(key.is_empty() && is_proxy && spec.runs_script()))
    })
}

#[cfg(test)]
mod tests {
    use kv_core::key_groups::KeyGroup;

    use super::*;

    #[test]
    fn a_flood_of_prefixes_takes_bounded_room_and_is_not_forgotten_with_the_grouped_keys() {
        let (combined, none, now) = (Combined::default(), KeyGroups::default(), Instant::now());
        let occasion = Occasion { now, is_refused: true };
        let note =
            |keys: [&str; 2], way| combined.note(keys.map(str::as_bytes).into_iter(), way, &none, occasion);
        note(["{a}1", "{a}2"], Way::Atomic);
        assert_eq!(combined.last(), None);
        let letters = || 'a'..='z';
        for name in letters().flat_map(|one| letters().map(move |other| format!("x{one}{other}:"))) {
            note([&format!("{name}1"), &format!("{name}2")], Way::Split);
        }
        note(["rq:job:1", "rq:queue"], Way::Atomic);
        let list = combined.list(now);
        assert!(list.len() == MOST && list.contains(&Combination::new([Some("rq:"); 2], Way::Atomic)));
        assert_eq!(combined.list(now + LISTED), []);

        combined
            .forget_grouped(&vec![KeyGroup::new("x", None), KeyGroup::new("rq:", None)].try_into().unwrap());
        assert_eq!((combined.list(now), combined.last()), (Vec::new(), Some(now)));
    }
}
