//! A compact encoding for the most common write, setting a string. Times are stored as differences and the
//! varying fields come first, so it compresses quickly.

use std::borrow::Cow;

use kv_types::slot::Slot;

use crate::codec::STRING;
use crate::{
    Atom, Change, Clear, Content, Context, Delta, Dot, Malformed, Origin, Place, Reader, Span, Wire,
};

/// A write that sets a string on a key with at most one atom. It is decoded as a [`Delta`].
#[derive(Clone, Copy, Debug)]
pub struct StringWrite<'a> {
    /// The slot of the key.
    pub slot: Slot,
    /// The write's span, whose last dot identifies the new string.
    pub span: &'a Span,
    /// The database of the key.
    pub db: usize,
    /// The slot's evicted context, which the write [clears](Clear).
    pub evicted: Option<&'a Context>,
    /// The atom being replaced.
    pub old: Option<Dot>,
    /// The string.
    pub bytes: &'a [u8],
    /// The expiry time; 0 for no expiry.
    pub expire_at: u64,
}

impl StringWrite<'_> {
    /// Encodes this write as an [`Update`](crate::Update) and appends it to `out`.
    #[inline]
    pub fn write_update(&self, out: &mut Vec<u8>) {
        let Span { after, last, needs } = self.span;
        let age = |time: u64| if time == 0 { 0 } else { last.time.wrapping_sub(time) };
        out.push(STRING);
        self.slot.write(out);
        age(*after).write(out);
        age(self.old.map_or(0, |old| old.time)).write(out);
        last.write(out);
        needs.write(out);
        u64::from(self.old.map_or(0, |old| old.origin ^ last.origin)).write(out);
        self.db.write(out);
        self.evicted.is_some().write(out);
        self.evicted.iter().for_each(|evicted| evicted.write(out));
        self.expire_at.write(out);
        Cow::from(self.bytes).write(out);
    }
}

/// Reads the fields after the slot: the span and the dot of the replaced atom.
pub(crate) fn read_dots(from: &mut Reader<'_>) -> Result<(Span, Option<Dot>), Malformed> {
    let (after, old, last): (u64, u64, Dot) = (from.read()?, from.read()?, from.read()?);
    let time = |age| if age == 0 { Ok(0) } else { last.time.checked_sub(age).ok_or(Malformed) };
    let span = Span { after: time(after)?, last, needs: from.read()? };
    let origin = Origin::try_from(from.read::<u64>()?).map_err(|_| Malformed)? ^ last.origin;
    Ok((span, Some(Dot { time: time(old)?, origin }).filter(|old| old.time != 0)))
}

/// Decodes a string write whose tag has already been read.
pub(crate) fn read<'a>(from: &mut Reader<'a>) -> Result<Delta<'a>, Malformed> {
    let (slot, (span, old), db) = (from.read()?, read_dots(from)?, from.read()?);
    let clear = from.read::<Option<Context>>()?.map(|seen| Clear { seen, spared: None });
    let content = Content::Value { is_dump: false, expire_at: from.read()?, bytes: from.read()? };
    let adds = [Atom { dot: span.last, content }].into();
    let changes = [Change { place: Place::WHOLE, removes: old.into_iter().collect(), adds }].into();
    Ok(Delta { slot, span: Some(span), db, clear, changes, edit: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Route, Update};

    #[test]
    fn it_reads_as_its_delta_and_damaged_bytes_cause_no_panic() {
        let (last, other) = (Dot { time: 1 << 56, origin: 7 }, Dot { time: 5, origin: Origin::MAX });
        let seen = Context::from_iter([other]);
        for (after, old, evicted) in [(0, None, None), (9, Some(other), Some(&seen))] {
            let (span, mut bytes) = (Span { after, last, needs: seen.clone() }, Vec::new());
            StringWrite { slot: 3, span: &span, db: 2, evicted, old, bytes: b"v", expire_at: 8 }
                .write_update(&mut bytes);
            let content = Content::Value { bytes: b"v".into(), is_dump: false, expire_at: 8 };
            let (removes, adds) = (old.into_iter().collect(), [Atom { dot: last, content }].into());
            let changes = [Change { place: Place::WHOLE, removes, adds }].into();
            let clear = evicted.map(|seen| Clear { seen: seen.clone(), spared: None });
            let delta = Delta { slot: 3, span: Some(span), db: 2, clear, changes, edit: None };
            assert_eq!(Update::decode(&bytes), Ok(Update::Delta(delta)));
            assert_eq!(Update::route(&bytes), Some(Route { slot: 3, origin: Some(7) }));
            for at in 0..bytes.len() {
                assert!(Update::decode(&bytes[..at]).is_err());
                for byte in 0..=u8::MAX {
                    _ = Update::decode(&[&bytes[..at], &[byte], &bytes[at + 1..]].concat());
                }
            }
        }
    }
}
