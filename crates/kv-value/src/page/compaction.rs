//! Defragments a page and its out-of-line values.

use super::space::size_class;
use super::{GROUP, LANES, Object, Page};
use crate::value::Value;
use crate::value::compaction::{Cursor, Mover, Progress, Within};

impl Page {
    /// Resumes defragmentation at the object that `at` points to. Entry indices are preserved.
    pub(crate) fn compact(&mut self, at: &mut Cursor, mover: &mut Mover<'_>) -> Progress {
        if at.object == 0 && at.within == Within::default() {
            self.compact_own(mover);
        }
        let Some(objects) = self.objects.as_deref_mut() else { return Progress::Continue(()) };
        while let Some(place) = objects.list.get_mut(at.object) {
            if let Some(object) = place {
                let before = object.memory();
                let progress = object.compact(&mut at.within, mover);
                objects.memory = (objects.memory + object.memory()).saturating_sub(before);
                progress?;
            }
            (at.object, at.within) = (at.object + 1, Within::default());
            mover.go_on()?;
        }
        Progress::Continue(())
    }

    /// Defragments the page's own allocations.
    fn compact_own(&mut self, mover: &mut Mover<'_>) {
        let (size, needed) = (self.bytes.len(), self.live_bytes() + self.len().div_ceil(LANES) * GROUP);
        if self.garbage as usize * 32 > size && size_class(needed) < size {
            self.rebuild(size_class(needed));
            mover.shrank(size, self.bytes.len());
        } else {
            mover.slice(&mut self.bytes);
        }
        if let Some(objects) = &mut self.objects {
            mover.boxed(objects);
            mover.small(&mut objects.list);
        }
    }
}

impl Object {
    #[expect(clippy::replace_box, reason = "reallocating is the intent")]
    fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if let Self::Keyed(keyed) = self {
            mover.slice(&mut keyed.0);
            if mover.takes(&raw const **keyed, size_of_val(&**keyed)) {
                *keyed = Box::new(std::mem::replace(&mut **keyed, (Box::default(), Value::string(b""))));
            }
        }
        if let Self::Clean(clean) = self
            && mover.takes(&raw const **clean, size_of_val(&**clean))
        {
            *clean = Box::new((clean.0, std::mem::replace(&mut clean.1, Value::string(b""))));
        }
        self.value_mut().compact(at, mover)
    }
}
