//! A minimal reference master: a map of registers that implements only the merge rules.

use std::borrow::Cow;
use std::collections::BTreeMap;

use fastrand::Rng;
use kv_crdt::{
    Absent, Admission, Amount, Atom, Change, Clear, Clock, Content, Context, Delta, Dot, Edit, Kind, Merge,
    Missing, Origin, Place, Register, Shown, SlotCopy, Update, Wire,
};
use kv_types::slot::Slot;

use crate::sites::{Command, ELEMENTS, KEYS, Key, Master, SLOTS, Updates, View, key_of, slot_of};

type Places = BTreeMap<Place<'static>, Register<'static>>;

#[derive(Clone, Debug)]
pub struct Model {
    keys: [Places; KEYS.len()],
    contexts: [Context; SLOTS.len()],
    absent: [Absent; SLOTS.len()],
    clock: Clock,
    origin: Origin,
    random: Rng,
}

fn place(kind: Kind, element: usize) -> Place<'static> {
    Place::new(kind, if matches!(kind, Kind::Whole | Kind::Expiry) { &[] } else { ELEMENTS[element] })
}

fn known(place: &Place<'_>) -> Place<'static> {
    self::place(place.kind, usize::from(*place.name == *ELEMENTS[1]))
}

fn empty<'a>(key: Key) -> Delta<'a> {
    Delta { slot: slot_of(key), span: None, db: 0, clear: None, changes: Default::default(), edit: None }
}

fn keys(slot: Slot) -> impl Iterator<Item = Key> {
    (0..KEYS.len()).filter(move |key| slot_of(*key) == slot)
}

/// Builds one write.
struct Writer<'a> {
    places: &'a Places,
    evicted: &'a Context,
    origin: Origin,
    next: &'a mut dyn FnMut() -> Dot,
    delta: Delta<'static>,
}

impl Writer<'_> {
    fn register(&self, place: &Place<'static>) -> Register<'static> {
        self.places.get(place).cloned().unwrap_or_default()
    }

    fn write(&mut self, place: Place<'static>, content: Content<'static>) {
        let change = self.register(&place).write(place, content, self.origin, &mut self.next);
        self.delta.changes.push(change);
    }

    fn remove(&mut self, place: Place<'static>) {
        let change = self.register(&place).remove(place, self.origin, &mut self.next);
        self.delta.changes.push(change);
    }

    /// Removes everything except the `spared` kind and the TTL. If `spared` is `None`, removes everything.
    fn clear(&mut self, spared: Option<Kind>) {
        let mut seen = if spared.is_none() { self.evicted.clone() } else { Context::default() };
        for (place, register) in self.places {
            if spared.is_none_or(|kind| ![kind, Kind::Expiry].contains(&place.kind)) && register.is_live() {
                register.atoms().iter().for_each(|atom| seen.add(atom.dot));
                if register.has_counts() {
                    self.remove(place.clone());
                }
            }
        }
        self.delta.clear = (!seen.is_empty()).then_some(Clear { seen, spared });
    }
}

impl Model {
    fn kind(&self, key: Key) -> Option<Kind> {
        let is_live = |kind| self.keys[key].iter().any(|(place, it)| place.kind == kind && it.is_live());
        Kind::VALUES.into_iter().find(|kind| is_live(*kind))
    }

    fn shown(&self, key: Key, place: &Place<'static>) -> Option<Shown<'_, 'static>> {
        self.keys[key].get(place)?.shown()
    }

    fn expire_at(&self, key: Key) -> u64 {
        let none = Register::default();
        let at = |place| self.keys[key].get(&place).unwrap_or(&none);
        kv_crdt::expiry(at(Place::WHOLE), at(Place::EXPIRY))
    }

    fn is_over(&self, key: Key, now: u64) -> bool {
        self.kind(key).is_none() || (1..now).contains(&self.expire_at(key))
    }

    /// The whole value that an edit would apply to.
    fn base(&self, key: Key) -> Option<&Atom<'static>> {
        if let Some(Shown::Atom(atom)) = self.shown(key, &Place::WHOLE) { Some(atom) } else { None }
    }

    /// Applies the write produced by `build`, unless it is empty.
    fn emit(&mut self, key: Key, now: u64, out: &mut Updates, build: impl FnOnce(&mut Writer<'_>)) {
        let (mut last, origin) = (None, self.origin);
        let mut next = || *last.insert(self.clock.next(origin, now));
        let evicted = &self.absent[usize::from(slot_of(key))].evicted;
        let mut writer =
            Writer { places: &self.keys[key], evicted, origin, next: &mut next, delta: empty(key) };
        build(&mut writer);
        let mut delta = writer.delta;
        if delta.clear.is_some() || !delta.changes.is_empty() {
            let last = last.unwrap_or_else(|| self.clock.next(origin, now));
            delta.span = Some(self.contexts[usize::from(delta.slot)].span(last));
            let update = Update::Delta(delta).encode();
            self.apply(key, &update, now);
            self.contexts[usize::from(slot_of(key))].add_own(last);
            out.push((key, update));
        }
    }

    fn set_context(&mut self, slot: Slot, context: Context) {
        let own = &mut self.contexts[usize::from(slot)];
        if context.time_of(self.origin) < own.time_of(self.origin) {
            self.origin = self.random.u32(..);
        }
        self.clock.observe(context.latest());
        *own = context;
    }

    /// Evicts a key regardless of its type.
    fn drop_key(&mut self, key: Key) -> Updates {
        let atoms = self.keys[key].values().flat_map(Register::atoms).filter(|atom| atom.reset().is_none());
        let update = Update::Eviction(slot_of(key), 0, atoms.map(|atom| atom.dot).collect()).encode();
        self.apply(key, &update, 0);
        vec![(key, update)]
    }

    fn each_atom(&self, slot: Slot) -> impl Iterator<Item = (Key, &Place<'static>, &Atom<'static>)> {
        let places =
            keys(slot).flat_map(|key| self.keys[key].iter().map(move |(place, it)| (key, place, it)));
        places.flat_map(|(key, place, register)| register.atoms().iter().map(move |atom| (key, place, atom)))
    }
}

/// Builds a site-local update, which has no span.
fn patch(key: Key, place: &Place<'_>, removes: Option<Dot>, adds: Option<&Atom<'_>>) -> (Key, Vec<u8>) {
    let mut delta = empty(key);
    let (removes, adds) = (removes.into_iter().collect(), adds.into_iter().cloned().collect());
    delta.changes.push(Change { place: place.clone(), removes, adds });
    (key, Update::Delta(delta).encode())
}

impl Master for Model {
    fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let (keys, contexts, absent, clock) = Default::default();
        Self { keys, contexts, absent, clock, origin: random.u32(..), random }
    }

    fn view(&mut self, key: Key) -> Option<View> {
        let kind = self.kind(key)?;
        let value = |element| {
            let shown =
                self.shown(key, &place(kind, element)).filter(|_| element == 0 || kind != Kind::Whole);
            shown.map(|shown| shown.bytes().to_vec())
        };
        let is_list = self.base(key).is_some_and(Atom::is_dump);
        Some(View { kind, is_list, expire_at: self.expire_at(key), values: std::array::from_fn(value) })
    }

    fn context(&self, slot: Slot) -> Context {
        self.contexts[usize::from(slot)].clone()
    }

    fn write(&mut self, key: Key, command: &Command, now: u64) -> Updates {
        let mut out = Updates::new();
        let spared = self.kind(key).filter(|_| !self.is_over(key, now));
        let is_last = |view: View| view.values.iter().flatten().count() == 1;
        let spared = match command {
            Command::Set(..) | Command::Delete => None,
            Command::Remove(..) if self.view(key).is_some_and(is_last) => None,
            _ => spared,
        };
        // A list edit must be its command's only delta, because a receiving site may turn out to be behind.
        let base = self.base(key).filter(|_| spared.is_some() && matches!(command, Command::Push(_)));
        let base = base.map(|base| base.dot);
        // A `SET` is also a single delta, because its value is the only evidence of what it replaced.
        if base.is_none() && !matches!(command, Command::Set(..)) {
            self.emit(key, now, &mut out, |writer| writer.clear(spared));
        }
        let expire_at = self.expire_at(key);
        let bytes = |text: &str| Cow::from(text.as_bytes().to_vec());
        self.emit(key, now, &mut out, |writer| match *command {
            Command::Set(ref text, expire_at) => {
                writer.clear(None);
                writer.write(Place::WHOLE, Content::Value { bytes: bytes(text), is_dump: false, expire_at });
            }
            Command::Push(ref item) => {
                writer.clear(None);
                writer.delta.edit = base.map(|base| Edit { base, commands: vec![vec![bytes(item)]] });
                let bytes = bytes(if base.is_some() { "" } else { item });
                writer.write(Place::WHOLE, Content::Value { bytes, is_dump: true, expire_at });
            }
            Command::Put(kind, element, ref text) => {
                writer.write(place(kind, element), Content::value(bytes(text)))
            }
            Command::Remove(kind, element) if spared.is_some() => writer.remove(place(kind, element)),
            Command::Remove(..) | Command::Delete => {}
            Command::Increment(kind, element, by) => {
                let (register, by) =
                    (writer.register(&place(kind, element)), Amount { integer: by.into(), float: 0.0 });
                let old = register.shown().and_then(|shown| Amount::parse(shown.bytes())).unwrap_or_default();
                let (result, expire_at) =
                    (old.plus(by).text(), if kind == Kind::Whole { expire_at } else { 0 });
                let change =
                    register.increment(place(kind, element), by, (&result, expire_at), (writer.next)());
                writer.delta.changes.extend(change);
            }
            Command::Expire(time) => writer.write(Place::EXPIRY, Content::Expiry(time)),
        });
        out
    }

    fn evict(&mut self, key: Key) -> Updates {
        let may_go = |(place, register): (&Place<'_>, &Register<'_>)| match place.kind {
            Kind::Whole => register.is_evictable(),
            kind => kind == Kind::Expiry || !register.is_live(),
        };
        if self.kind(key).is_some() && self.keys[key].iter().all(may_go) {
            self.drop_key(key)
        } else {
            Updates::new()
        }
    }

    fn expire(&mut self, now: u64) -> Updates {
        let mut out = Updates::new();
        for key in 0..KEYS.len() {
            if !self.keys[key].values().any(Register::is_live) {
                continue;
            }
            if self.kind(key).is_none() && !self.absent[usize::from(slot_of(key))].evicted.is_empty() {
                out.extend(self.drop_key(key));
            } else if self.is_over(key, now) {
                self.emit(key, now, &mut out, |writer| writer.clear(None));
            }
        }
        out
    }

    fn forget(&mut self, now: u64, before_ms: u64) -> Updates {
        self.absent.iter_mut().for_each(|absent| absent.forget(|dot| dot.unix_ms() < before_ms));
        let mut out = Updates::new();
        for key in 0..KEYS.len() {
            self.emit(key, now, &mut out, |writer| {
                let changes = writer.places.iter().map(|(place, register)| Change {
                    place: place.clone(),
                    removes: register.spent_resets(writer.origin, before_ms).collect(),
                    adds: Default::default(),
                });
                writer.delta.changes = changes.filter(|change| !change.removes.is_empty()).collect();
            });
        }
        out
    }

    fn admit(&self, key: Key, update: &[u8]) -> Admission {
        match Update::decode(update).expect("an update") {
            Update::Context(slot, context) if self.contexts[usize::from(slot)].covers_all(&context) => {
                Admission::Known
            }
            Update::Context(..) => Admission::Behind,
            Update::Absent(..) | Update::MoreAbsent(..) | Update::Eviction(..) | Update::CaughtUp(..) => {
                panic!("an update leaves its site")
            }
            Update::Delta(delta) => {
                let lacks_base = |edit: &Edit<'_>| self.base(key).is_none_or(|base| base.dot != edit.base);
                match delta.admit(&self.contexts[usize::from(delta.slot)]) {
                    Admission::Apply if delta.edit.as_ref().is_some_and(lacks_base) => Admission::Behind,
                    admission => admission,
                }
            }
        }
    }

    fn apply(&mut self, key: Key, update: &[u8], _: u64) {
        let delta = match Update::decode(update).expect("an update") {
            Update::Delta(delta) => delta,
            Update::Context(slot, context) => return self.set_context(slot, context),
            Update::Absent(slot, absent) => return self.absent[usize::from(slot)] = absent,
            Update::MoreAbsent(slot, more) => return self.absent[usize::from(slot)].extend(&more),
            Update::CaughtUp(..) => return,
            Update::Eviction(slot, _, atoms) => {
                self.keys[key].values_mut().for_each(|it| it.retain(|atom| atom.reset().is_some()));
                return self.absent[usize::from(slot)].add_eviction(&atoms, 0, KEYS[key]);
            }
        };
        if let Some(span) = delta.span.as_ref().filter(|_| delta.is_removal()) {
            self.absent[usize::from(delta.slot)].add_tombstone(span.last, 0, KEYS[key]);
        }
        let edited =
            delta.edit.map(|edit| [self.base(key).expect("a list").bytes(), &edit.commands[0][0]].concat());
        let places = &mut self.keys[key];
        if let Some(clear) = &delta.clear {
            places.iter_mut().for_each(|(place, it)| it.retain(|atom| !clear.removes(place.kind, atom)));
        }
        for Change { place, removes, adds } in delta.changes {
            let adds = adds.into_iter().map(Atom::into_owned).collect();
            let mut change: Change<'static> = Change { place: known(&place), removes, adds };
            if let (Some(edited), Some(Atom { content: Content::Value { bytes, .. }, .. })) =
                (&edited, change.adds.last_mut())
            {
                *bytes = edited.clone().into();
            }
            places.entry(change.place.clone()).or_default().apply(&change);
        }
        if let Some(span) = delta.span {
            self.clock.observe(span.last.time);
            self.contexts[usize::from(delta.slot)].add(span.last);
        }
    }

    fn copy(&self, slot: Slot, base: Context) -> Option<Vec<u8>> {
        let context = Some(self.context(slot)).filter(|own| !base.covers_all(own))?;
        let mut live: Vec<_> = self.each_atom(slot).map(|(.., atom)| atom.dot).collect();
        live.sort_unstable();
        let missing = self.each_atom(slot).filter(|(.., atom)| !base.covers(atom.dot));
        let missing = missing
            .map(|(key, place, atom)| Missing {
                db: 0,
                key: KEYS[key].into(),
                place: place.clone(),
                atom: atom.clone(),
            })
            .collect();
        let absent = self.absent[usize::from(slot)].since(&base);
        Some(SlotCopy { slot, base, context, absent, live, missing }.encode())
    }

    fn merge(&self, copy: &SlotCopy<'_>) -> Updates {
        let mut own = self.context(copy.slot);
        if !copy.fits(&own) || own.covers_all(&copy.context) {
            return Updates::new();
        }
        let mut merge = Merge::new(copy, &own);
        let removed = self
            .each_atom(copy.slot)
            .filter(|(key, place, atom)| merge.removes(0, KEYS[*key], place.kind, atom));
        let mut out: Updates =
            removed.map(|(key, place, atom)| patch(key, place, Some(atom.dot), None)).collect();
        out.extend(copy.adds(&own).map(|it| patch(key_of(&it.key), &it.place, None, Some(&it.atom))));
        own.join(&copy.context);
        out.push((0, Update::MoreAbsent(copy.slot, merge.finish()).encode()));
        out.push((0, Update::Context(copy.slot, own).encode()));
        out
    }

    fn send(&self, slot: Slot) -> Updates {
        let atoms = self.each_atom(slot).map(|(key, place, atom)| patch(key, place, None, Some(atom)));
        let absent = Update::Absent(slot, self.absent[usize::from(slot)].clone());
        let known = [absent, Update::Context(slot, self.context(slot))];
        known.iter().map(|update| (0, update.encode())).chain(atoms).collect()
    }

    fn purge(&mut self, slot: Slot, _: u64) {
        keys(slot).for_each(|key| self.keys[key].clear());
        self.absent[usize::from(slot)] = Absent::default();
        self.set_context(slot, Context::default());
    }
}
