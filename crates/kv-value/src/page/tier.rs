//! Switches entries between holding a value and holding only a reference to the value on disk (a stub). Entry indices
//! are preserved.

use kv_disk::Locator;

use super::entry::{Head, Meta};
use super::{Object, Objects, Page, Stub};
use crate::prefetch;
use crate::value::Value;

/// Where an entry's value is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Residence {
    /// Only in memory.
    Dirty,
    /// In memory, with an up-to-date copy in this disk record.
    Clean(Locator),
    /// Only in this disk record.
    Cold(Locator),
}

impl Residence {
    pub fn locator(self) -> Option<Locator> {
        if let Self::Clean(locator) | Self::Cold(locator) = self { Some(locator) } else { None }
    }
}

impl Page {
    #[inline]
    #[doc(hidden)]
    pub fn residence(&self, index: usize) -> Residence {
        let found = || {
            let tail = self.tail(index)?;
            let head = Head::read(tail)?;
            if head.is_cold() {
                let locator = tail.get(head.len() + head.key_len()..)?.first_chunk()?;
                return Some(Residence::Cold(Locator::from_bytes(*locator)));
            }
            let Object::Clean(clean) = self.objects.as_ref()?.get(head.object_index()?)? else { return None };
            Some(Residence::Clean(clean.0))
        };
        found().unwrap_or(Residence::Dirty)
    }

    /// Whether an entry's value is only on disk. Cheaper than [`Page::residence`].
    #[inline]
    #[doc(hidden)]
    pub fn is_cold(&self, index: usize) -> bool {
        self.tail(index).and_then(<[u8]>::first).is_some_and(|flags| Head::says_cold(*flags))
    }

    /// Prefetches all entries into the CPU cache.
    #[inline]
    #[doc(hidden)]
    pub fn warm_whole(&self) {
        prefetch::whole(&*self.bytes);
        self.objects.as_deref().into_iter().for_each(prefetch::whole);
    }

    /// Returns an entry's stub if its value has a disk record.
    #[doc(hidden)]
    pub fn stub(&self, index: usize) -> Option<Stub> {
        match self.residence(index) {
            Residence::Dirty => None,
            Residence::Clean(locator) => {
                Some(Stub { locator, first_expiry: self.value(index)?.first_expiry() })
            }
            Residence::Cold(_) => self.entry(index)?.stub(),
        }
    }

    /// Replaces an entry's value with a stub and returns the entry's object. Returns `None` and changes
    /// nothing if the page is full or the key is stored in the object.
    #[doc(hidden)]
    pub fn set_stub(&mut self, index: usize, stub: Stub) -> Option<Option<Value>> {
        let (old, bytes) = (self.head(index).filter(|head| !head.is_key_in_object())?, stub.to_bytes());
        self.set_content(index, &old, old.cold(bytes.len()), &bytes)?;
        Some(
            old.object_index().and_then(|object| self.objects.as_mut()?.take(object)).map(Object::into_value),
        )
    }

    /// Installs the value loaded from a cold entry's record.
    #[doc(hidden)]
    pub fn set_clean(&mut self, index: usize, locator: Locator, value: Value) -> Option<()> {
        let old = self.head(index)?;
        let object = self.objects.get_or_insert_default().add(Object::Clean(Box::new((locator, value))));
        self.set_content(index, &old, old.loaded(object as u16), &[])
    }

    /// Whether an entry is a stub of at least `len` bytes.
    #[inline]
    pub(crate) fn is_stub_of(&self, index: usize, len: usize) -> bool {
        self.is_cold(index) && self.head(index).is_some_and(|head| head.entry_len() >= len)
    }

    /// Replaces a cold entry's stub with a new value, in place. The stub must be [large
    /// enough](Page::is_stub_of). The entry's next stub can then reuse the same space.
    pub(crate) fn replace_stub(&mut self, index: usize, key: &[u8], value: Value, meta: Meta) -> Option<()> {
        let old = self.head(index)?;
        let object = self.objects.get_or_insert_default().add(Object::Value(value));
        self.set_content(index, &old, Head::object(Some(key), object as u16, meta), &[])
    }

    /// Replaces or clears the disk record of a clean value.
    #[doc(hidden)]
    pub fn set_record(&mut self, index: usize, locator: Option<Locator>) -> Option<()> {
        let object = self.head(index)?.object_index()?;
        let objects = self.objects.as_deref_mut()?;
        let place = objects.list.get_mut(object)?;
        let old = place.take()?;
        let before = old.memory();
        let new = place.insert(match locator {
            Some(locator) => Object::Clean(Box::new((locator, old.into_value()))),
            None => Object::Value(old.into_value()),
        });
        objects.memory = (objects.memory + new.memory()).saturating_sub(before);
        Some(())
    }

    /// Replaces an entry's header and the bytes that follow its key.
    fn set_content(&mut self, index: usize, old: &Head, new: Head, content: &[u8]) -> Option<()> {
        let fill = |entry: &mut [u8]| {
            entry.copy_within(old.len()..old.len() + old.key_len(), new.len());
            new.write(entry)?.get_mut(new.key_len()..)?.get_mut(..content.len())?.copy_from_slice(content);
            Some(())
        };
        self.reshape(index, (old, &new), fill).ok()
    }

    /// Shrinks the object list if at least half of it is vacant.
    #[doc(hidden)]
    pub fn pack_objects(&mut self) {
        // A one-byte index never makes an entry longer, so the header updates cannot fail.
        let is_sparse = |objects: &mut Box<Objects>| {
            objects.vacant * 2 >= objects.list.len() && objects.list.len() - objects.vacant <= 0xff
        };
        let Some(mut old) = self.objects.take_if(is_sparse) else { return };
        let mut packed = Objects::default();
        packed.list.reserve_exact(old.list.len() - old.vacant);
        for index in 0..self.len() {
            if let Some(object) = self.head(index).and_then(|head| old.take(head.object_index()?)) {
                let object = packed.add(object) as u16;
                let _ = self.change_head(index, |head| head.with_object(object));
            }
        }
        self.objects = (!packed.list.is_empty()).then(|| Box::new(packed));
    }
}
