//! Creates and enforces [deferred removals](kv_crdt::deferred).

use kv_crdt::deferred::{DeferredRemoval, Extent};
use kv_crdt::{Atom, Change, Context, Delta, Dot, Kind, Place, Register};

use super::stored::Name;
use crate::keyspace::{Keyspace, Layer};

/// The records in the register at `place`, each with its own dot.
pub(super) fn stored(keyspace: &Keyspace, name: Name<'_>, place: &Place<'_>) -> Vec<(Dot, DeferredRemoval)> {
    let mut resets = Register::default();
    name.load(keyspace, Layer::Resets, place, &mut resets);
    resets.atoms().iter().filter_map(|atom| Some((atom.dot, DeferredRemoval::of(atom)?))).collect()
}

/// Whether a stored record removes an atom at `place`.
pub(super) fn is_removed(keyspace: &Keyspace, name: Name<'_>, place: &Place<'_>, atom: &Atom<'_>) -> bool {
    [(place, true), (&Place::WHOLE, false)].into_iter().any(|(at, has_record)| {
        stored(keyspace, name, at).iter().any(|(_, removal)| removal.removes(place.kind, has_record, atom))
    })
}

/// Whether a write removes atoms that `context` does not cover.
#[inline]
pub(super) fn is_needed(delta: &Delta<'_>, context: &Context) -> bool {
    delta.clear.as_ref().is_some_and(|clear| !context.covers_all(&clear.seen))
        || delta.changes.iter().flat_map(|change| &change.removes).any(|dot| !context.covers(*dot))
}

/// Adds records to a write for the removed atoms that `context` does not cover. `whole` is the key's whole-value
/// register before the write, and `next` generates dots.
#[cold]
pub(super) fn record(
    keyspace: &Keyspace,
    (name, whole): (Name<'_>, &Register<'_>),
    context: &Context,
    delta: &mut Delta<'_>,
    mut next: impl FnMut() -> Dot,
) {
    let uncovered = |dots: &[Dot], extent| -> Vec<_> {
        let dots: Context = dots.iter().copied().filter(|dot| !context.covers(*dot)).collect();
        dots.last_dots().iter().map(|last| DeferredRemoval { last: *last, extent }).collect()
    };
    let mut add = |change: &mut Change<'_>, removals: Vec<DeferredRemoval>| {
        for removal in removals {
            let earlier = stored(keyspace, name, &change.place).into_iter();
            let redundant = earlier.filter(|(dot, old)| context.covers(*dot) && removal.includes(*old));
            change.removes.extend(redundant.map(|(dot, _)| dot));
            change.adds.push(removal.atom(next()));
        }
    };
    let clear = delta.clear.iter();
    let mut key_level: Vec<_> =
        clear.flat_map(|clear| uncovered(clear.seen.last_dots(), Extent::Key(clear.spared))).collect();
    for change in &mut delta.changes {
        let register = match change.place.kind {
            Kind::Expiry => {
                // A record also removes its origin's earlier atoms, which this master must therefore remove too.
                let removals = uncovered(&change.removes, Extent::Expiry);
                let is_removed =
                    |atom: &Atom<'_>| removals.iter().any(|it| it.removes(Kind::Expiry, true, atom));
                let atoms = name.header(keyspace).0.expiry.into_atoms();
                let more: Vec<_> =
                    atoms.filter(|atom| is_removed(atom) && !change.removes.contains(&atom.dot)).collect();
                change.removes.extend(more.iter().map(|atom| atom.dot));
                key_level.extend(removals);
                continue;
            }
            Kind::Whole => whole,
            _ => &name.element(keyspace, &change.place),
        };
        // Records do not apply to resets, so those are left for the background cleanup.
        let is_reset = |dot| register.atoms().iter().any(|atom| atom.dot == dot && atom.reset().is_some());
        change.removes.retain(|dot| context.covers(*dot) || !is_reset(*dot));
        let removals = uncovered(&change.removes, Extent::Register);
        add(change, removals);
    }
    if !key_level.is_empty() && delta.changes.iter().all(|change| change.place != Place::WHOLE) {
        delta.changes.push(super::copy::removal(Place::WHOLE, []));
    }
    if let Some(change) = delta.changes.iter_mut().find(|change| change.place == Place::WHOLE) {
        add(change, key_level);
    }
}

/// Whether [`enforce`] may have any effect.
#[inline]
pub(super) fn applies(keyspace: &Keyspace, name: Name<'_>, delta: &Delta<'_>) -> bool {
    name.entry(keyspace, Layer::Resets).is_some()
        || delta.changes.iter().flat_map(|change| &change.adds).any(|atom| atom.reset().is_some())
}

/// Drops the atoms of an incoming delta that stored records remove. Returns the records that the delta adds,
/// which must be [carried out](carry_out) after it.
#[cold]
pub(super) fn enforce(
    keyspace: &Keyspace,
    name: Name<'_>,
    delta: &mut Delta<'_>,
) -> Vec<(Place<'static>, DeferredRemoval)> {
    let (mut added, had_value) = (Vec::new(), delta.whole_value().is_some());
    for Change { place, adds, .. } in &mut delta.changes {
        adds.retain(|atom| atom.reset().is_some() || !is_removed(keyspace, name, place, atom));
        let records = adds.iter().filter_map(DeferredRemoval::of);
        added.extend(records.map(|removal| (Place::new(place.kind, place.name.to_vec()), removal)));
    }
    if had_value && delta.whole_value().is_none() {
        delta.edit = None;
    }
    added
}

/// Extends a delta to remove the atoms to which the record at `place` applies.
pub(super) fn carry_out<'a>(
    keyspace: &Keyspace,
    name: Name<'_>,
    (place, removal): (Place<'a>, DeferredRemoval),
    delta: &mut Delta<'a>,
) {
    delta.clear = removal.clear();
    if delta.clear.is_none() {
        let place = if removal.extent == Extent::Expiry { Place::EXPIRY } else { place };
        let (kind, atoms) = (place.kind, name.register(keyspace, &place).into_atoms());
        let dots = atoms.filter(|atom| removal.removes(kind, true, atom)).map(|atom| atom.dot);
        delta.changes.push(super::copy::removal(place, dots.chain([removal.last])));
    }
}
