//! Retires old writer IDs, so that a slot's metadata does not grow with every failover.
//!
//! The upper 16 bits of a writer ID are its [`Prefix`], which identifies the site. The last ID of each prefix is reserved for
//! *floors*. In a [`Context`], a floor covers all dots with its prefix up to its time, and replaces their entries.
//!
//! A site raises its own floor with a *retirement*: a write without changes whose dot is the new floor. The site must have
//! all of its own writes up to that time that any other site has, because those would otherwise count as removed. The
//! prefix keeps a floor from covering the data of a site that joins later.

use crate::{Absent, Context, Delta, Dot, Origin, Span};

/// The part of a writer ID that all masters of a site share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix(u16);

impl Prefix {
    /// The prefix of the cluster with this UID.
    #[must_use]
    pub fn of_cluster(uid: &str) -> Self {
        let hash = crate::eviction::hash_of(0, uid.as_bytes());
        Self((hash >> 16) as u16 ^ hash as u16)
    }

    #[inline]
    #[must_use]
    pub const fn of(origin: Origin) -> Self {
        Self((origin >> 16) as u16)
    }

    /// The ID with this prefix and the lower 16 bits of `suffix`.
    #[inline]
    #[must_use]
    pub const fn with(self, suffix: u32) -> Origin {
        (self.0 as Origin) << 16 | (suffix & 0xffff)
    }

    /// The ID that is reserved for floors.
    #[inline]
    #[must_use]
    pub const fn floor(self) -> Origin {
        self.with(0xffff)
    }
}

/// Whether no master may write with this ID.
#[inline]
#[must_use]
pub const fn is_floor(origin: Origin) -> bool {
    Prefix::of(origin).floor() == origin
}

/// The writer IDs that a site may retire.
#[derive(Clone, Copy, Debug)]
pub struct Retirable {
    pub prefix: Prefix,
    /// The IDs must not have written to the slot since this Unix time in milliseconds.
    pub before_ms: u64,
    /// A slot with fewer such IDs is left as it is.
    pub min_ids: usize,
}

impl Retirable {
    /// The span of the write that retires these IDs in a slot with this context, if there are enough.
    #[must_use]
    pub fn span(self, context: &Context) -> Option<Span> {
        let origin = self.prefix.floor();
        let old = writers(context, self.prefix).filter(|dot| dot.unix_ms() < self.before_ms);
        if old.clone().count() < self.min_ids {
            return None;
        }
        let last = Dot { time: Dot::last_time_at(old.max()?.unix_ms()), origin };
        // The floor also covers the early writes of IDs that are still in use, so it depends on all entries.
        Some(Span { after: context.time_of(origin), last, needs: context.clone() })
    }
}

/// The entries with this prefix, except for the floor.
fn writers(context: &Context, prefix: Prefix) -> impl Iterator<Item = Dot> + Clone {
    let dots = context.last_dots().iter().copied();
    dots.filter(move |dot| Prefix::of(dot.origin) == prefix && !is_floor(dot.origin))
}

impl Context {
    /// Whether a retirement has replaced entries, so that release 0.2.0 would misread the context.
    #[doc(hidden)]
    #[must_use]
    pub fn has_floor(&self) -> bool {
        // That release may have chosen a reserved ID, but its writes do not have the last time of a millisecond.
        self.last_dots()
            .iter()
            .any(|dot| is_floor(dot.origin) && dot.time == Dot::last_time_at(dot.unix_ms()))
    }
}

impl Delta<'_> {
    /// If this delta is a retirement, returns the new floor. A retirement belongs to no key.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn floor(&self) -> Option<Dot> {
        // An earlier release may have chosen a reserved ID for its writes.
        let is_empty = self.changes.is_empty() && self.clear.is_none() && self.edit.is_none();
        Some(self.span.as_ref()?.last).filter(|last| is_empty && is_floor(last.origin))
    }
}

impl Absent {
    /// Replaces the entries that `floor` covers with one floor in each summary, which may then cover more dots.
    ///
    /// A site that lacks `floor` would assume that it has missed purged tombstones, so pass a floor that all sites have had
    /// time to receive.
    #[doc(hidden)]
    pub fn retire(&mut self, floor: Dot) {
        for summary in [&mut self.evicted, &mut self.forgotten] {
            let covered = writers(summary, Prefix::of(floor.origin)).filter(|dot| dot.time <= floor.time);
            if let Some(latest) = covered.max() {
                summary.add(Dot { time: latest.time, ..floor });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Admission;

    const OWN: Prefix = Prefix(7);
    const OTHER: Prefix = Prefix(8);

    fn dot(prefix: Prefix, suffix: u32, unix_ms: u64) -> Dot {
        Dot { time: Dot::last_time_at(unix_ms), origin: prefix.with(suffix) }
    }

    fn floor(unix_ms: u64) -> Dot {
        dot(OWN, u32::MAX, unix_ms)
    }

    fn retirement(context: &Context, before_ms: u64, min_ids: usize) -> Option<Delta<'static>> {
        let span = Some(Retirable { prefix: OWN, before_ms, min_ids }.span(context)?);
        Some(Delta { span, ..Delta::local(0, 0) })
    }

    #[test]
    fn a_retirement_replaces_only_the_old_entries_of_its_own_site() {
        let kept = [dot(OWN, 3, 90), dot(OTHER, 1, 5)];
        let mut context = Context::from_iter([dot(OWN, 1, 10), dot(OWN, 2, 20)].into_iter().chain(kept));
        assert_eq!(retirement(&context, 50, 3), None);
        let new = retirement(&context, 50, 2).unwrap().floor().unwrap();
        assert!(!context.has_floor());
        context.add(new);
        assert!(context.has_floor());
        assert_eq!(context, Context::from_iter(kept.into_iter().chain([floor(20)])));
        assert!(context.covers(dot(OWN, 1, 10)) && context.covers(dot(OWN, 2, 20)));
        assert!(!context.covers(dot(OWN, 2, 21)) && !context.covers(dot(OTHER, 2, 1)));
        assert_eq!(retirement(&context, 50, 0), None);
    }

    #[test]
    fn a_retirement_waits_for_all_writes_below_the_floor() {
        let context = Context::from_iter([dot(OWN, 1, 20), dot(OWN, 2, 90)]);
        let delta = retirement(&context, 50, 1).unwrap();
        assert_eq!(delta.admit(&context), Admission::Apply);
        assert_eq!(delta.admit(&Context::from_iter([dot(OWN, 1, 20), dot(OWN, 2, 10)])), Admission::Behind);
        assert_eq!(delta.admit(&Context::from_iter([floor(20)])), Admission::Known);
    }

    #[test]
    fn the_first_write_of_an_id_lists_all_dependencies_despite_a_floor() {
        let mut context = Context::from_iter([floor(20), dot(OTHER, 1, 30)]);
        context.add_own(dot(OWN, 1, 40));
        let span = context.span(dot(OWN, 2, 50));
        assert_eq!((span.after, &span.needs), (floor(20).time, &context));
    }

    #[test]
    fn a_reserved_id_from_an_earlier_release_still_covers_its_own_writes() {
        let write = Dot { time: floor(20).time + 1, ..floor(20) };
        let context = Context::from_iter([write, dot(OTHER, 1, 5)]);
        assert!(context.covers(write) && context.covers(dot(OTHER, 1, 5)) && !context.has_floor());
    }

    #[test]
    fn summaries_keep_covering_their_dots() {
        let old = [dot(OWN, 1, 10), dot(OWN, 2, 15), dot(OWN, 3, 90), dot(OTHER, 1, 5)];
        let mut absent = Absent { forgotten: Context::from_iter(old), ..Absent::default() };
        absent.retire(floor(20));
        assert_eq!(absent.forgotten, Context::from_iter([floor(15), old[2], old[3]]));
        assert!(absent.evicted.is_empty());
    }

    #[test]
    fn contexts_with_floors_behave_as_sets_of_dots() {
        let mut random = fastrand::Rng::with_seed(1);
        let all = || {
            let ids = [OWN, OTHER].into_iter().flat_map(|it| [0, 1, 2, u32::MAX].map(|suffix| (it, suffix)));
            ids.flat_map(|(prefix, suffix)| (1..6).map(move |unix_ms| dot(prefix, suffix, unix_ms)))
        };
        let includes = |dots: &[Dot], dot: Dot| {
            let origins = [dot.origin, Prefix::of(dot.origin).floor()];
            dots.iter().any(|it| origins.contains(&it.origin) && it.time >= dot.time)
        };
        for _ in 0..2000 {
            let [a, b] = [(); 2].map(|()| Vec::from_iter(all().filter(|_| random.u8(..10) == 0)));
            let [first, second] = [&a, &b].map(|dots| Context::from_iter(dots.iter().copied()));
            assert_eq!(first, Context::from_iter(a.iter().rev().copied()));
            let (mut union, intersection) = (first.clone(), first.intersection(&second));
            union.join(&second);
            for dot in all() {
                assert_eq!(union.covers(dot), includes(&a, dot) || includes(&b, dot));
                assert_eq!(intersection.covers(dot), includes(&a, dot) && includes(&b, dot));
            }
            assert_eq!(first.covers_all(&second), all().all(|dot| includes(&a, dot) || !includes(&b, dot)));
        }
    }
}
