//! Snapshots of hashes and sets. Fields are read in [scan order](crate::page::table::KeyHash::order), which does not
//! change when pages are split or merged.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::{Cursor, Saved, Snapshots, Visit};
use crate::resp::Shortfall;
use crate::value::fields::Fields;
use crate::value::{Element, ValueRef};

/// Maximum number of saved fields to examine in one step.
const BATCH: usize = 256;

/// A field as it was when the snapshot was opened.
#[derive(Debug)]
struct Original {
    name: Box<[u8]>,
    /// The value and expiry time, or `None` if the field did not exist.
    content: Option<(Box<[u8]>, u64)>,
}

impl Original {
    fn bytes(&self) -> usize {
        self.name.len() + self.content.as_ref().map_or(0, |(value, _)| value.len())
    }
}

#[derive(Debug, Default)]
pub(in crate::value) struct FieldCursor {
    is_set: bool,
    /// All fields with a lower scan order have been read.
    next: u64,
    /// How many fields with scan order `next` have been read. Names can have equal hashes.
    ties: usize,
    /// The unread fields that have changed, by scan order.
    originals: BTreeMap<u64, SmallVec<[Original; 1]>>,
    /// The scan orders of the current page's entries, so that long names are not hashed in every step.
    orders: Vec<u64>,
}

impl FieldCursor {
    pub(super) fn new(is_set: bool) -> Self {
        Self { is_set, ..Self::default() }
    }

    /// Called before a field is added, changed or removed.
    pub(in crate::value) fn before_write(
        &mut self,
        live: &Fields,
        name: &[u8],
        is_removal: bool,
        saved: &mut Saved,
    ) -> Result<(), Shortfall> {
        self.orders.clear();
        let order = live.order(name);
        if order < self.next {
            return Ok(());
        }
        let originals = self.originals.entry(order).or_default();
        if originals.iter().all(|original| *original.name != *name) {
            let content = live.get_expiring(name);
            saved.add(name.len() + content.map_or(0, |(value, _)| value.len()))?;
            originals.push(Original {
                name: name.into(),
                content: content.map(|(value, time)| (value.into(), time)),
            });
        } else if is_removal && matches!(originals.as_slice(), [Original { content: None, .. }]) {
            self.originals.remove(&order);
            saved.remove(name.len());
        }
        Ok(())
    }
}

impl Cursor for FieldCursor {
    type Collection = Fields;

    fn find(value: ValueRef<'_>) -> Option<(&Fields, &Snapshots<Self>)> {
        value.fields().map(|fields| (fields, &fields.snapshots))
    }

    fn read(&mut self, live: &Fields, saved: &mut Saved, visit: Visit<'_>) -> bool {
        while let Some(entry) = self.originals.first_entry().filter(|entry| *entry.key() < self.next) {
            entry.remove().iter().for_each(|original| saved.remove(original.bytes()));
        }
        let (page, last) = live.page_in_order(self.next);
        let last = self.originals.range(..=last).nth(BATCH).map_or(last, |(order, _)| *order);
        let entries = || page.into_iter().flat_map(|page| page.entries());
        if self.orders.is_empty() {
            self.orders.extend(entries().map(|entry| live.order(entry.key)));
        }
        let mut fields = Vec::with_capacity(self.orders.len());
        for (entry, order) in
            entries().zip(&self.orders).filter(|(_, order)| (self.next..=last).contains(*order))
        {
            if self.originals.get(order).into_iter().flatten().all(|original| *original.name != *entry.key) {
                fields.push((
                    *order,
                    entry.key,
                    entry.value.resident_string().unwrap_or_default(),
                    entry.expire_at,
                ));
            }
        }
        for (order, originals) in self.originals.range(..=last) {
            for Original { name, content } in originals {
                fields.extend(content.as_ref().map(|(value, time)| (*order, &**name, &**value, *time)));
            }
        }
        fields.sort_unstable();
        for (order, name, value, time) in fields.into_iter().skip(self.ties) {
            let element = match time {
                _ if self.is_set => Element::One(name),
                0 => Element::Pair(name, value),
                _ => Element::Expiring(name, value, time),
            };
            if !visit(element) {
                return true;
            }
            (self.next, self.ties) = (order, if order == self.next { self.ties + 1 } else { 1 });
        }
        self.orders.clear();
        (self.next, self.ties) = (last.saturating_add(1), 0);
        last < u64::MAX
    }
}
