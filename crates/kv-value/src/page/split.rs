//! Splits and merges pages, and allocates pages sized for their entries.

use std::ops::AddAssign;

use smallvec::SmallVec;

use super::entry::{Head, KEY_MAX, Meta, STRING_MAX};
use super::space::size_class;
use super::{Full, GROUP, LANES, Objects, PAGE_MAX, Page};

/// The page space that a set of entries needs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    entries: usize,
    bytes: usize,
    objects: usize,
}

impl Room {
    /// The space needed for one entry.
    #[inline]
    pub fn of(head: &Head) -> Self {
        Self { entries: 1, bytes: head.entry_len(), objects: usize::from(head.object_index().is_some()) }
    }

    pub(crate) fn bytes(self) -> usize {
        self.bytes
    }
}

impl AddAssign for Room {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.entries += other.entries;
        self.bytes += other.bytes;
        self.objects += other.objects;
    }
}

impl Page {
    /// Like [`Page::new`], but preallocates the given space.
    pub(crate) fn with_room(version: u32, Room { entries, bytes, objects }: Room) -> Self {
        let mut page = Self::new(version);
        if objects > 0 {
            let list = SmallVec::with_capacity(objects);
            page.objects = Some(Box::new(Objects { list, ..Objects::default() }));
        }
        if entries > 0 {
            // Adding an entry reserves 2 extra bytes for wide lengths, even if it does not need them.
            let capacity = (bytes + 2 + entries.div_ceil(LANES) * GROUP).min(PAGE_MAX);
            page.bytes = vec![0; size_class(capacity)].into_boxed_slice();
        }
        page
    }

    /// Inserts a string and returns the size of its entry. Returns `None` and changes nothing if the key
    /// exists or the entry does not fit in the free space.
    #[inline]
    pub(crate) fn fill(&mut self, tag: u8, key: &[u8], bytes: &[u8], meta: Meta) -> Option<usize> {
        let head = Head::string(key, bytes.len(), false, meta);
        let needed = self.used as usize + head.entry_len() + (self.len() + 1).div_ceil(LANES) * GROUP;
        let fits = key.len() <= KEY_MAX && bytes.len() <= STRING_MAX && needed <= self.bytes.len();
        (fits && self.find(tag, key).is_none()).then(|| {
            let offset = self.write(&head, key, bytes);
            self.set_lane(self.len(), tag, offset);
            self.count += 1;
            head.entry_len()
        })
    }

    /// Moves an entry from another page to this one. In the other page it counts as garbage, but keeps its index.
    /// Fails if this page would be too large.
    fn adopt(&mut self, from: &mut Self, index: usize) -> Result<(), Full> {
        let Some(head) = from.head(index) else { return Ok(()) };
        self.reserve(head.entry_len() + 2)?;
        let object = head.object_index().and_then(|object| from.objects.as_mut()?.take(object));
        let content = from.tail(index).and_then(|tail| tail.get(head.len()..head.entry_len()));
        let head = match object {
            Some(object) => head.with_object(self.objects.get_or_insert_default().add(object) as u16),
            None => head,
        };
        let offset = self.write(&head, content.unwrap_or_default(), &[]);
        if let Some(dot) = from.tail(index).and_then(|tail| head.dot(tail)) {
            self.write_dot(offset, dot);
        }
        self.set_lane(self.len(), from.tag(index), offset);
        self.count += 1;
        Ok(())
    }

    /// Moves the entries whose keys satisfy `leaves` to a new page, and returns that page.
    pub(crate) fn split(&mut self, leaves: impl Fn(&[u8]) -> bool) -> Self {
        let chosen: Vec<bool> = (0..self.len()).map(|index| self.key(index).is_some_and(&leaves)).collect();
        let mut rooms = [Room::default(); 2];
        for (index, leaves) in chosen.iter().enumerate() {
            if let Some((sum, head)) = rooms.get_mut(usize::from(*leaves)).zip(self.head(index)) {
                *sum += Room::of(&head);
            }
        }
        let mut pages = rooms.map(|room| Self::with_room(self.version, room));
        for (index, leaves) in chosen.into_iter().enumerate() {
            if let Some(page) = pages.get_mut(usize::from(leaves)) {
                // Both pages have room, because they were sized for their entries.
                let _ = page.adopt(self, index);
            }
        }
        let [stay, left] = pages;
        *self = stay;
        left
    }

    /// Moves all entries of `other` into this page. Fails without moving anything if this page would become
    /// too large.
    pub(crate) fn merge(&mut self, mut other: Self) -> Result<(), (Full, Self)> {
        let both = self.live_bytes() + other.live_bytes() + 4 * (self.len() + other.len() + LANES);
        if both > PAGE_MAX / 2 {
            return Err((Full, other));
        }
        for index in 0..other.len() {
            let _ = self.adopt(&mut other, index);
        }
        Ok(())
    }
}
