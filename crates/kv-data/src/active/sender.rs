//! The sending side of a [chunked merge](kv_crdt::chunk).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use kv_crdt::chunk::{Chunk, KeyUpdate, Location, Request, Staging};
use kv_crdt::note::Note;
use kv_crdt::{Atom, Clear, Context, Delta, Dot, Kind, Missing, Place, Update, Wire};
use kv_types::slot::Slot;

use super::apply::check;
use super::copy::{Walk, with_bytes};
use super::large::{ValueReader, is_being_read, large_value};
use super::stored::{Name, shared};
use super::{context, interrupted, pending};
use crate::command::CommandError;
use crate::keyspace::Keyspace;
use crate::resp::{Budget, Shortfall};
use crate::transfer::CHUNK;

/// The scan pauses while this many large values wait to be sent.
const MAX_WAITING: usize = 64;

/// Maximum number of tombstones that a merge passes on.
const MAX_TOMBSTONES: usize = 32 * 1024;

/// The number of copies of a value that exist while its chunk is encoded, compressed and sent.
const COPIES: usize = 3;

/// See [`Chunk::is_congested`].
const CONGESTED: usize = 1 << 20;

/// The state of one merge at the master that has the data.
#[derive(Debug, Default)]
pub struct Sender {
    slot: Slot,
    sequence: u64,
    merges: u64,
    /// The receiver's context in its first and its latest request.
    first_base: Context,
    base: Context,
    can_stage: bool,
    directory: PathBuf,
    /// `None` until the receiver has sent its probes. Removals go first because they free memory.
    walk: Option<Walk>,
    is_scanned: bool,
    /// Registers that the scan has found, and registers that have changed since the merge began.
    found: Vec<Location>,
    changed: BTreeSet<Location>,
    /// Clears and edits, which are forwarded because their results can be large.
    forwarded: VecDeque<KeyUpdate<'static>>,
    /// The size of `changed` and `forwarded`.
    queued: usize,
    waiting: BTreeSet<Location>,
    reader: Option<ValueReader>,
    /// The large values that the receiver has once it has applied `forwarded`.
    delivered: BTreeMap<Location, Dot>,
}

/// A chunk that is being filled.
struct Draft {
    chunk: Chunk<'static>,
    scope: BTreeMap<Location, Vec<Kind>>,
    bytes: usize,
    check_memory: Budget,
    shortfall: Option<Shortfall>,
}

impl Draft {
    fn push(&mut self, key: &[u8], update: Vec<u8>) {
        self.bytes += key.len() + update.len();
        self.chunk.updates.push((key.to_vec().into(), update.into()));
    }
}

fn size_of_update((key, update): &KeyUpdate<'_>) -> usize {
    2 * size_of::<KeyUpdate<'_>>() + key.len() + update.len()
}

impl Sender {
    /// Starts the merge that begins with `request`. `directory` is for temporary files.
    #[must_use]
    pub fn new(request: &Request, directory: PathBuf) -> Self {
        let Request { slot, can_stage, ref base, .. } = *request;
        Self { slot, can_stage, directory, first_base: base.clone(), ..Self::default() }
    }

    /// The memory used by changes that the receiver has not fetched yet.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.queued + self.reader.as_ref().map_or(0, |it| it.large().kept() + it.large().copied())
    }

    /// Must be called for every update that the master has applied.
    pub fn observe(&mut self, keyspace: &Keyspace, key: &[u8], update: &[u8]) {
        if Update::slot(update) != Some(self.slot) {
            return;
        }
        match Update::decode(update) {
            Ok(Update::Delta(delta)) if delta.pending().is_none() => self.observe_delta(keyspace, key, delta),
            Ok(Update::Eviction(_, db, _)) => self.mark(Location::new(db, key, &Place::WHOLE)),
            Ok(Update::Context(..)) => self.merges += 1,
            Ok(_) => {}
            Err(_) => {
                if let Ok((_, Staging::Commit(_, delta))) = Staging::decode(update) {
                    self.observe_delta(keyspace, key, *delta);
                }
            }
        }
    }

    fn observe_delta(&mut self, keyspace: &Keyspace, key: &[u8], delta: Delta<'_>) {
        let at = Location::new(delta.db, key, &Place::WHOLE);
        delta.changes.iter().for_each(|change| self.mark(Location::new(delta.db, key, &change.place)));
        if let Some(Clear { seen, spared }) = delta.clear.clone() {
            // The key-level atoms are sent together with their successors.
            let clear = Some(Clear { seen, spared: spared.or(Some(Kind::Whole)) });
            let expired = delta.note().filter(|note| matches!(note, Note::Expired(_)));
            let changes = expired.map(Note::change).into_iter().collect();
            self.forward(key, &Delta { clear, changes, ..Delta::local(self.slot, delta.db) });
            self.mark(at.clone());
        }
        if let Some((edit, value)) = delta.edit.as_ref().zip(delta.whole_value())
            && !self.reader.as_mut().is_some_and(|reader| reader.queue_edit(&delta))
            && self.is_delivered(&at, edit.base)
            && large_value(keyspace, Name::of(&at)).is_some()
        {
            self.delivered.insert(at, value.dot);
            self.forward(key, &Delta { span: None, ..delta });
        }
    }

    fn is_delivered(&self, at: &Location, dot: Dot) -> bool {
        self.base.covers(dot) || self.delivered.get(at) == Some(&dot)
    }

    fn mark(&mut self, at: Location) {
        let size = at.size();
        self.queued += if self.changed.insert(at) { size } else { 0 };
    }

    fn forward(&mut self, key: &[u8], delta: &Delta<'_>) {
        let update = (key.to_vec().into(), delta.to_update().into());
        self.queued += size_of_update(&update);
        self.forwarded.push_back(update);
    }

    /// Returns the next encoded chunk. Recent changes, the scan and large values each get about `budget` bytes,
    /// so that all of them make progress.
    ///
    /// # Errors
    /// If a request was lost or is malformed, or an element is too large for the free memory. The merge must then start again.
    pub fn answer(
        &mut self,
        keyspace: &mut Keyspace,
        request: Request,
        budget: usize,
        check_memory: Budget,
    ) -> Result<Vec<u8>, CommandError> {
        if (request.slot, request.sequence) != (self.slot, self.sequence) {
            return Err(interrupted());
        }
        (self.base, self.sequence) = (request.base, self.sequence + 1);
        let absent = keyspace.active().and_then(|active| active.absent(self.slot));
        let may_have_missed_deletion = !request.probes.is_empty()
            && absent.is_some_and(|absent| {
                !self.base.covers_all(&absent.forgotten)
                    || absent.tombstones.iter().any(|it| it.is_deletion() && !self.base.covers(it.dot()))
            });
        for (at, dots) in request.probes {
            self.check_location(keyspace, &at)?;
            // The receiver must apply a deletion or flush to a rescued key, even if both sites have the same atoms.
            if may_have_missed_deletion
                && at.is_key_level()
                && Name::of(&at).header(keyspace).0.lifetime().rescues().next().is_some()
            {
                self.mark(at.clone());
            }
            self.probe(keyspace, at, &dots);
        }
        for at in request.resend {
            self.check_location(keyspace, &at)?;
            self.delivered.remove(&at);
            self.mark(at);
        }
        if !request.has_more_probes {
            self.walk.get_or_insert_default();
        }
        let mut draft = Draft {
            chunk: Chunk::default(),
            scope: BTreeMap::new(),
            bytes: 0,
            check_memory,
            shortfall: None,
        };
        while draft.bytes < budget
            && let Some(update) = self.forwarded.pop_front()
        {
            self.queued -= size_of_update(&update);
            draft.push(&update.0, update.1.into_owned());
        }
        // A register must not overtake the edits that produced its value.
        if self.forwarded.is_empty() {
            self.add_changed(keyspace, &mut draft, budget);
            self.add_scanned(keyspace, &mut draft, budget);
            self.add_values(keyspace, &mut draft, budget);
        }
        if let Some(shortfall) = draft.shortfall {
            return Err(shortfall.into());
        }
        Ok(self.encode(keyspace, draft, request.has_more_probes))
    }

    fn check_location(&self, keyspace: &Keyspace, at: &Location) -> Result<(), kv_crdt::Malformed> {
        check(keyspace, at.db)?;
        (keyspace.groups().slot(&at.key) == self.slot).then_some(()).ok_or(kv_crdt::Malformed)
    }

    fn probe(&mut self, keyspace: &Keyspace, at: Location, dots: &[Dot]) {
        let registers = Name::of(&at).registers(keyspace, &at.place);
        let live = || registers.iter().flat_map(|(_, register)| register.atoms()).map(|atom| atom.dot);
        if let Some((dot, _)) = large_value(keyspace, Name::of(&at)).filter(|(dot, _)| dots.contains(dot)) {
            self.delivered.insert(at.clone(), dot);
        }
        // This does not hold for elements, which a clear can remove before the scan reaches them.
        let will_be_scanned =
            self.walk.is_none() && at.is_key_level() && live().any(|dot| !self.first_base.covers(dot));
        if !will_be_scanned && dots.iter().any(|dot| live().all(|own| own != *dot)) {
            self.mark(at);
        }
    }

    fn add_changed(&mut self, keyspace: &Keyspace, draft: &mut Draft, budget: usize) {
        let end = draft.bytes + budget;
        while draft.bytes < end
            && let Some(at) = self.changed.pop_first()
        {
            self.queued -= at.size();
            self.add(keyspace, draft, at);
        }
    }

    fn add_scanned(&mut self, keyspace: &Keyspace, draft: &mut Draft, budget: usize) {
        /// The share of the budget for visiting a register, which limits the time that a chunk takes.
        const VISIT: usize = 32;
        let end = draft.bytes + budget;
        while draft.bytes < end && !self.is_scanned && self.waiting.len() < MAX_WAITING {
            if let Some(at) = self.found.pop() {
                self.add(keyspace, draft, at);
                continue;
            }
            let Some(walk) = &mut self.walk else { return };
            self.is_scanned = !walk.step(keyspace, self.slot, |_, name, place, register| {
                draft.bytes += VISIT;
                if register.atoms().iter().any(|atom| !self.first_base.covers(atom.dot)) {
                    self.found.push(Location::new(name.db, name.key, &place));
                }
            });
        }
    }

    fn add_values(&mut self, keyspace: &mut Keyspace, draft: &mut Draft, budget: usize) {
        let end = draft.bytes + budget;
        while draft.bytes < end {
            let Some(reader) = &mut self.reader else {
                let is_free = |at: &Location| !is_being_read(keyspace, at);
                let Some(at) = self.waiting.extract_if(.., is_free).next() else { return };
                let value = large_value(keyspace, Name::of(&at)).filter(|it| !self.is_delivered(&at, it.0));
                self.reader = value.and_then(|_| {
                    ValueReader::begin(keyspace, Name::of(&at), &self.directory, draft.check_memory)
                });
                match value.filter(|_| self.reader.is_some()) {
                    Some((_, bytes)) => draft.push(&at.key, Staging::Reset(bytes).encode(self.slot, at.db)),
                    None => self.add_registers(keyspace, draft, at),
                }
                continue;
            };
            let at = Location::clone(&reader.at);
            let Some(next) = reader.step(keyspace) else {
                draft.push(&at.key, Staging::Reset(0).encode(self.slot, at.db));
                draft.shortfall = draft.shortfall.or(reader.shortfall);
                self.reader = None;
                self.waiting.insert(at);
                return;
            };
            draft.push(&at.key, Staging::Extend(next.commands).encode(self.slot, at.db));
            if next.is_last {
                draft.chunk.staged.push(reader.dot);
                self.delivered.insert(at.clone(), reader.dot);
                self.reader = None;
                self.add_registers(keyspace, draft, at);
            }
        }
    }

    /// Adds a location together with the key's TTL, or queues it if it has a large value.
    fn add(&mut self, keyspace: &Keyspace, draft: &mut Draft, at: Location) {
        let value = large_value(keyspace, Name::of(&at)).filter(|_| self.can_stage);
        let key_level = at.key_level();
        if value.is_some_and(|(dot, _)| !self.is_delivered(&key_level, dot)) {
            self.waiting.insert(key_level);
        } else {
            self.add_registers(keyspace, draft, key_level);
        }
        // A TTL that arrived without any element would be removed as orphaned.
        let element = if at.is_key_level() {
            let has_ttl = |_: &Location| Name::of(&at).header(keyspace).0.expiry.is_live();
            Name::of(&at).any_element(keyspace).filter(has_ttl)
        } else {
            Some(at)
        };
        if let Some(element) = element {
            self.add_registers(keyspace, draft, element);
        }
    }

    fn add_registers(&mut self, keyspace: &Keyspace, draft: &mut Draft, at: Location) {
        if draft.scope.contains_key(&at) {
            return;
        }
        let (name, chunk) = (Name::of(&at), &mut draft.chunk);
        for (place, register) in name.registers(keyspace, &at.place) {
            chunk.copy.live.extend(register.atoms().iter().map(|atom| atom.dot));
            let atoms: Vec<_> = match shared(&register).filter(|dot| self.is_delivered(&at, *dot)) {
                Some(dot) => {
                    chunk.omitted.extend(Some(dot).filter(|dot| !self.base.covers(*dot)));
                    register.into_atoms().collect()
                }
                None => {
                    let bytes = name.visible_bytes(keyspace, &place);
                    if bytes > CHUNK
                        && let Err(shortfall) = (draft.check_memory)(COPIES * bytes, 0)
                    {
                        draft.shortfall = Some(shortfall);
                        return;
                    }
                    with_bytes(keyspace, name, &place, register).map(Atom::into_owned).collect()
                }
            };
            for atom in atoms.into_iter().filter(|atom| !self.base.covers(atom.dot)) {
                draft.bytes += atom.bytes().len();
                let (key, place) = (at.key.clone().into(), place.clone());
                chunk.copy.missing.push(Missing { db: at.db, key, place, atom });
            }
        }
        let mut kinds = Vec::new();
        if at.is_key_level() {
            kinds.extend(name.header(keyspace).0.kinds());
            match large_value(keyspace, name) {
                Some((dot, _)) => self.delivered.insert(at.clone(), dot),
                None => self.delivered.remove(&at),
            };
        }
        draft.bytes += at.size();
        draft.scope.insert(at, kinds);
    }

    fn encode(&self, keyspace: &Keyspace, draft: Draft, has_more_probes: bool) -> Vec<u8> {
        let Draft { mut chunk, scope, .. } = draft;
        let none = kv_crdt::Absent::default();
        let absent = keyspace.active().and_then(|active| active.absent(self.slot)).unwrap_or(&none);
        let is_idle = self.is_scanned && self.queued == 0 && self.waiting.is_empty() && self.reader.is_none();
        let copy = &mut chunk.copy;
        (copy.slot, copy.base, copy.context) = (self.slot, self.base.clone(), context(keyspace, self.slot));
        copy.absent = absent.for_scope(&self.base, scope.keys());
        copy.live.sort_unstable();
        Chunk {
            sequence: self.sequence - 1,
            merges: self.merges,
            slot_bytes: keyspace.slot_sizes().memory(self.slot),
            pending: pending(keyspace, self.slot),
            is_congested: self.queued > CONGESTED,
            scope: scope.into_iter().collect(),
            end: (is_idle && !has_more_probes).then(|| absent.latest_since(&self.base, MAX_TOMBSTONES)),
            ..chunk
        }
        .encode()
    }
}
