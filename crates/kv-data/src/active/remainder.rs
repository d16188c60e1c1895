//! Hides the *remainder* of a key: the elements or increments that arrive after this site has expired the rest.
//!
//! The site that wrote them had extended the TTL, and will [rescue](super::rescue) the whole key when it learns of the
//! expiration. Until then, clients must not mistake the remainder for the key. It keeps its atoms, and its entry gets
//! an expiry time in the past.

use kv_types::slot::Slot;

use super::stored::{Header, Name};
use crate::keyspace::{At, Keyspace, Layer};

/// The expiry time in the entry of a hidden key.
const HIDDEN: u64 = 1;

/// Whether a key has a TTL but none of the atoms that it was created with, because it has expired since.
fn is_remainder(keyspace: &Keyspace, (slot, name): (Slot, Name<'_>), header: &Header) -> bool {
    let lifetime = header.lifetime();
    let absent = || keyspace.active().and_then(|active| active.absent(slot));
    header.whole.winner().is_none()
        && lifetime.creations().next().is_none()
        && lifetime.since() != 0
        && absent().is_some_and(|it| it.has_expired_after(lifetime.since(), name.db, name.key))
        && !keyspace.is_arriving(slot)
}

/// The expiry time for the entry of a key that has just changed. `was_visible` refers to the time before the change.
#[inline]
pub(super) fn entry_expiry(
    keyspace: &Keyspace,
    at: (Slot, Name<'_>),
    header: &Header,
    was_visible: bool,
) -> u64 {
    if !was_visible && is_remainder(keyspace, at, header) { HIDDEN } else { header.lifetime().expiry() }
}

#[inline]
pub(super) fn is_hidden(keyspace: &Keyspace, name: Name<'_>, header: &Header) -> bool {
    header.expiry.is_live()
        && header.whole.winner().is_none()
        && name.entry(keyspace, Layer::Keys).is_some_and(|entry| entry.expire_at == HIDDEN)
        && header.lifetime().expiry() != HIDDEN
}

/// Shows a hidden key, because a client is about to add to it or no rescue is expected any more.
pub(super) fn reveal(keyspace: &mut Keyspace, name: Name<'_>, header: &Header) {
    let (at, time) = (At { db: name.db, now: 0 }, header.lifetime().expiry());
    keyspace.aside(false, |keyspace| keyspace.set_expire(at, name.key, time));
}

/// Undoes [`reveal`].
pub(super) fn hide(keyspace: &mut Keyspace, name: Name<'_>) {
    keyspace.aside(false, |keyspace| keyspace.set_expire(At { db: name.db, now: 0 }, name.key, HIDDEN));
}

/// Called for a key whose entry has expired. Returns whether the key is a remainder whose real TTL lasts until `cutoff`.
/// The remainder is revealed unless some site `may_rescue` the key.
pub(super) fn review(
    keyspace: &mut Keyspace,
    (slot, name): (Slot, Name<'_>),
    cutoff: u64,
    may_rescue: bool,
) -> bool {
    if name.entry(keyspace, Layer::Keys).is_none_or(|entry| entry.expire_at != HIDDEN) {
        return false;
    }
    let header = name.header(keyspace).0;
    let is_alive = is_hidden(keyspace, name, &header) && !(1..cutoff).contains(&header.lifetime().expiry());
    if is_alive && !(may_rescue && is_remainder(keyspace, (slot, name), &header)) {
        reveal(keyspace, name, &header);
    }
    is_alive
}
