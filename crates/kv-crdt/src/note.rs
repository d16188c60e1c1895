//! Annotations on deltas. A note is encoded as a change that adds and removes nothing, so earlier releases
//! ignore it.

use crate::{Change, Delta, Dot, Kind, Malformed, Place, Reader, Wire};

/// Says why a delta was written. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// The delta removes atoms because they expired at this time.
    Expired(u64),
    /// The delta removes atoms without deleting the key.
    Cleanup,
    /// The delta removes the last elements that its site has of a collection, but does not delete the key, because other
    /// sites may have an earlier key with this name. The collection has existed since this hybrid time.
    Emptied(u64),
    /// Like [`Note::Emptied`], if the site may have evicted the earlier key.
    EmptiedAfterEviction(u64),
    /// The delta changes elements of a key that has this expiry time at the writing site.
    ExpiresAt(u64),
    /// Flushes one database, or all of them. Not sent to other sites.
    Flush(Option<usize>, Dot),
    /// Sets whether all sites run a release that understands notes and [records](crate::lifetime). Not sent to
    /// other sites.
    Upgraded(bool),
    /// Turns the data into that of an ordinary cluster. Not sent to other sites.
    Leave,
    /// Sets whether the data has keys from an ordinary cluster that have no atoms yet. Not sent to other sites.
    Converting(bool),
    /// The delta adds atoms without bytes to a key from an ordinary cluster, whose value stays as it is.
    Converted,
}

impl Note {
    #[must_use]
    pub fn change<'a>(self) -> Change<'a> {
        let name = match self {
            Self::Expired(time) => (0_usize, time).encode(),
            Self::Cleanup => 1_usize.encode(),
            Self::ExpiresAt(time) => (2_usize, time).encode(),
            Self::Flush(db, dot) => (3_usize, (db, dot)).encode(),
            Self::Upgraded(is_upgraded) => (4_usize, is_upgraded).encode(),
            Self::Leave => 5_usize.encode(),
            Self::Converting(is_converting) => (6_usize, is_converting).encode(),
            Self::Converted => 7_usize.encode(),
            Self::EmptiedAfterEviction(since) => (8_usize, since).encode(),
            Self::Emptied(since) => (9_usize, since).encode(),
        };
        Change {
            place: Place::new(Kind::Expiry, name),
            removes: Default::default(),
            adds: Default::default(),
        }
    }

    /// Encodes an update that consists of this note only.
    #[must_use]
    pub fn to_update(self) -> Vec<u8> {
        Delta { changes: [self.change()].into(), ..Delta::local(0, 0) }.to_update()
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(match from.read::<usize>()? {
            0 => Self::Expired(from.read()?),
            1 => Self::Cleanup,
            2 => Self::ExpiresAt(from.read()?),
            3 => Self::Flush(from.read()?, from.read()?),
            4 => Self::Upgraded(from.read()?),
            5 => Self::Leave,
            6 => Self::Converting(from.read()?),
            7 => Self::Converted,
            8 => Self::EmptiedAfterEviction(from.read()?),
            9 => Self::Emptied(from.read()?),
            _ => return Err(Malformed),
        })
    }
}

impl Delta<'_> {
    /// The delta's note, which is its last change.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn note(&self) -> Option<Note> {
        let place = &self.changes.last().filter(|change| change.place.kind == Kind::Expiry)?.place;
        Note::read(&mut Reader(&place.name)).ok()
    }
}
