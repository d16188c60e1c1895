//! Keeps a key alive although another site has expired it without knowing of a longer TTL.
//!
//! That site's removal applies everywhere, like any other write. Before applying it, this site writes the key's
//! current contents again under new dots, which the removal does not cover. The rewritten values keep their
//! [rank](kv_crdt::lifetime::rank), so they lose against any value that a client wrote later.

use kv_crdt::lifetime::{Record, rank, rewritten, rewritten_ttl, written};
use kv_crdt::note::Note;
use kv_crdt::{Atom, Dot, Kind, Place, Register};
use kv_types::slot::SlotSet;

use super::Site;
use super::copy::removal;
use super::key::Key;
use super::stored::{Name, is_dump, is_primary_only, shown};
use crate::command::Ctx;
use crate::keyspace::Layer;

/// A collection with more batches of elements than this is rewritten in the background.
const MAX_BATCHES: usize = 8;

/// The number of copies of a whole value that exist while it is rewritten and replicated.
const COPIES: usize = 3;

/// The progress of a pass over a collection.
#[derive(Debug)]
pub(super) struct Job {
    db: usize,
    key: Vec<u8>,
    cursor: Option<u64>,
    task: Task,
}

#[derive(Debug)]
enum Task {
    /// Rewrites all atoms that are older than the new [`Record::Creation`], which the first batch writes.
    Rewrite { creation: Option<Dot> },
    /// Removes the rescued elements of a collection that had been deleted at this hybrid time.
    Undo { deleted: u64 },
}

/// Whether an atom is the rescued form of a value that a client wrote before this hybrid time.
fn is_rescued_from_before(atom: &Atom<'_>, time: u64) -> bool {
    rank(atom) != atom.dot && rank(atom).time < time
}

/// The time of the last client write that is part of a register's value. If several sites rewrite a counter, the one
/// with the latest increment therefore wins.
fn last_write(register: &Register<'_>) -> u64 {
    let counts = register.atoms().iter().filter(|atom| atom.count().is_some());
    counts.chain(register.winner()).map(|atom| rank(atom).time).max().unwrap_or(0)
}

impl Site {
    /// Rewrites a key. Returns false if that has not finished, in which case the removal must wait.
    pub(super) fn rescue(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>) -> bool {
        if self.has_job(name) {
            return false;
        }
        let mut key = Key::for_upkeep(ctx, name);
        if key.kind == Some(Kind::Whole) {
            return self.rewrite_whole(ctx, &mut key);
        }
        self.start_job(ctx, name, Task::Rewrite { creation: None })
    }

    /// Rewrites or removes the next batch of a large collection. Returns false if there was nothing to do.
    #[doc(hidden)]
    pub fn continue_rescue(&mut self, ctx: &mut Ctx<'_>, slots: &SlotSet) -> bool {
        let Some(mut job) = self.rescues.pop() else { return false };
        if slots.contains(ctx.keyspace.groups().slot(&job.key)) && !self.run_batch(ctx, &mut job) {
            self.rescues.push(job);
        }
        true
    }

    fn has_job(&self, name: Name<'_>) -> bool {
        self.rescues.iter().any(|it| (it.db, &*it.key) == (name.db, name.key))
    }

    /// Returns false if the job continues in the background.
    fn start_job(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, task: Task) -> bool {
        let mut job = Job { db: name.db, key: name.key.to_vec(), cursor: Some(0), task };
        let is_done = (0..MAX_BATCHES).any(|_| self.run_batch(ctx, &mut job));
        self.rescues.extend((!is_done).then_some(job));
        is_done
    }

    /// Returns whether the whole collection has been visited.
    fn run_batch(&mut self, ctx: &mut Ctx<'_>, Job { db, key, cursor, task }: &mut Job) -> bool {
        let name = Name { db: *db, key };
        match task {
            Task::Rewrite { creation } => self.rewrite_batch(ctx, name, cursor, creation),
            Task::Undo { deleted } => self.undo_batch(ctx, name, cursor, *deleted),
        }
    }

    /// Removes the rescued values that clients wrote before the key was deleted at the hybrid time `deleted`. Returns false
    /// if that has not finished, in which case the deletion must wait.
    pub(super) fn undo_rescue(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>, deleted: u64) -> bool {
        if self.has_job(name) {
            return false;
        }
        let has_any = |is_deleted: bool| {
            let matches = |register: &Register<'_>| {
                let mut atoms = register.atoms().iter().filter(|it| it.reset().is_none());
                atoms.any(|it| is_rescued_from_before(it, deleted) == is_deleted)
            };
            let mut cursor = Some(0);
            matches(&name.header(ctx.keyspace).0.whole)
                || std::iter::from_fn(|| name.next_places(ctx.keyspace, &mut cursor, |_, it| matches(it)))
                    .any(|it| !it.is_empty())
        };
        if !has_any(false) {
            self.delete(ctx, name);
            return true;
        }
        if !has_any(true) {
            return true;
        }
        self.remove_rescued(ctx, name, vec![Place::WHOLE], deleted);
        self.start_job(ctx, name, Task::Undo { deleted })
    }

    fn undo_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: Name<'_>,
        cursor: &mut Option<u64>,
        deleted: u64,
    ) -> bool {
        let is_hit =
            |_, it: &Register<'_>| it.atoms().iter().any(|atom| is_rescued_from_before(atom, deleted));
        let Some(places) = name.next_places(ctx.keyspace, cursor, is_hit) else { return true };
        self.remove_rescued(ctx, name, places, deleted);
        cursor.is_none()
    }

    fn remove_rescued(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: Name<'_>,
        places: Vec<Place<'static>>,
        deleted: u64,
    ) {
        let mut key = Key::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now);
        key.note = Some(Note::Cleanup);
        self.emit(ctx, &mut key, |keyspace, _, _, delta, _| {
            for place in places {
                let atoms = name.register(keyspace, &place).into_atoms();
                let dots = atoms.filter(|it| is_rescued_from_before(it, deleted)).map(|it| it.dot);
                delta.changes.extend(Some(removal(place, dots)).filter(|it| !it.removes.is_empty()));
            }
        });
        key.close(ctx.keyspace);
    }

    fn rewrite_whole(&mut self, ctx: &mut Ctx<'_>, key: &mut Key<'_>) -> bool {
        let bytes = key.name.visible_bytes(ctx.keyspace, &Place::WHOLE);
        if ctx.reply.ensure(COPIES * bytes).is_err() {
            return false;
        }
        let site = self.id;
        self.emit(ctx, key, |keyspace, key, dots, delta, _| {
            let Some(entry) = key.name.entry(keyspace, Layer::Keys) else { return };
            let (since, is_dump) = (key.header.lifetime().since().max(1), is_dump(entry.value));
            let mut records = removal(Place::EXPIRY, key.header.expiry.atoms().iter().map(|atom| atom.dot));
            if is_primary_only(entry.value) {
                dots.link(site, entry.expire_at, None, &mut records);
            }
            let value = rewritten(
                shown(entry.value, &Place::WHOLE).unwrap_or_default(),
                is_dump,
                last_write(&key.header.whole),
            );
            delta.changes.extend(dots.write(&key.header.whole, Place::WHOLE, Some(value)));
            // The TTL must not apply to a value that a client has set since.
            let ttls = key.header.lifetime().ttl_writes().map(|(atom, _)| written(atom).time);
            records.adds.push(rewritten_ttl(
                since,
                ttls.max().unwrap_or(since),
                dots.next(),
                entry.expire_at,
            ));
            delta.changes.push(records);
        });
        key.close(ctx.keyspace);
        true
    }

    /// The new creation record goes first, because sites that evict keys discard elements without one. The old
    /// record goes last, so that a new master starts over if this one fails.
    fn rewrite_batch(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: Name<'_>,
        cursor: &mut Option<u64>,
        creation: &mut Option<Dot>,
    ) -> bool {
        let mut key = Key::for_upkeep(ctx, name);
        key.note = Some(Note::Cleanup);
        let before = creation.map_or(u64::MAX, |dot| dot.time);
        let is_old = |kind, register: &Register<'_>| {
            let runs = register.atoms().iter().filter_map(|atom| Some(atom.count()?.run));
            let mut times = runs.chain(register.winner().map(|atom| atom.dot.time));
            key.kind == Some(kind) && times.any(|time| time < before)
        };
        let places = name.next_places(ctx.keyspace, cursor, is_old);
        let is_done = places.is_none() || cursor.is_none();
        let mut places = places.unwrap_or_default();
        places.sort_unstable();
        places.dedup();
        self.emit(ctx, &mut key, |keyspace, key, dots, delta, _| {
            let Some(entry) = name.entry(keyspace, Layer::Keys) else { return };
            let (lifetime, mut records) = (key.header.lifetime(), removal(Place::EXPIRY, []));
            if creation.is_none() && !places.is_empty() {
                let since = lifetime.since().max(1);
                records.removes.extend(lifetime.ttl_writes().map(|(atom, _)| atom.dot));
                records
                    .adds
                    .push(Record::Creation { since }.atom(*creation.insert(dots.next()), entry.expire_at));
                let ttls = lifetime.ttl_writes().map(|(atom, _)| written(atom).time);
                records.adds.push(rewritten_ttl(
                    since,
                    ttls.fold(since + 1, u64::max),
                    dots.next(),
                    entry.expire_at,
                ));
            }
            if let Some(new) = creation.filter(|_| is_done) {
                records.removes.extend(lifetime.creations().map(|(dot, _)| dot).filter(|dot| *dot < new));
            }
            for place in places {
                let register = name.element(keyspace, &place);
                let value =
                    shown(entry.value, &place).map(|bytes| rewritten(bytes, false, last_write(&register)));
                delta.changes.extend(dots.write(&register, place, value));
            }
            delta.changes.extend(Some(records).filter(|it| !it.adds.is_empty() || !it.removes.is_empty()));
        });
        key.close(ctx.keyspace);
        is_done
    }
}
