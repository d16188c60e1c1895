//! Streamed replies to `XRANGE` and `XREVRANGE`.

use super::writer::Writer;
use super::{Interrupted, LongReply, Source};
use crate::resp::{Budget, Reply};
use crate::value::chunked::ReadLimit;
use crate::value::stream::{Entry, Selection, StreamSnapshot};
use crate::value::{LONG, Stream, Unreadable, ValueRef};

#[derive(Debug)]
pub(super) struct Entries {
    pub(super) snapshot: StreamSnapshot,
    /// The first pass, which counts the entries for the header, and its count so far.
    pub(super) counting: Option<(StreamSnapshot, usize)>,
}

impl LongReply {
    /// Begins a reply with the selected entries of a stream.
    pub(in crate::command) fn of_entries(
        reply: &mut Reply<'_>,
        key: &[u8],
        stream: &Stream,
        selection: Selection,
        budget: Budget,
    ) -> Self {
        let (marks, snapshot) = (stream.marks(), stream.snapshot(selection));
        let (counting, size) = if selection.from <= marks.first && marks.last <= selection.to {
            let count = selection.count.min(marks.len);
            reply.array(count);
            (None, count * ValueRef::Stream(stream).memory().div_ceil(marks.len.max(1)))
        } else {
            // The node withholds the start of a reply until its data is confirmed, so the start must not be empty.
            reply.raw(b"*");
            (Some((snapshot.clone(), 0)), LONG)
        };
        Self::new(key, Source::Entries(Box::new(Entries { snapshot, counting })), size, Some(budget))
    }
}

impl Entries {
    /// Returns whether more may follow.
    pub(super) fn write(
        &mut self,
        key: &[u8],
        budget: Budget,
        out: &mut Writer<'_, '_>,
    ) -> Result<bool, Interrupted> {
        ReadLimit::begin(budget, false);
        let more = self.write_block(key, out);
        ReadLimit::end()?;
        Ok(more?)
    }

    fn write_block(&mut self, key: &[u8], out: &mut Writer<'_, '_>) -> Result<bool, Unreadable> {
        let Some((snapshot, count)) = &mut self.counting else {
            return self.snapshot.read(key, |entry| write_entry(out, entry));
        };
        let more = snapshot.read(key, |_| {
            *count += 1;
            true
        })?;
        if !more {
            out.short(|reply| reply.raw(format!("{count}\r\n").as_bytes()));
            out.end_element();
            self.counting = None;
        }
        Ok(true)
    }
}

/// Returns whether the entry is complete.
fn write_entry(out: &mut Writer<'_, '_>, entry: &Entry<'_>) -> bool {
    out.short(|reply| {
        reply.array(2);
        reply.bulk(&entry.id.text());
        reply.array(2 * entry.len);
    });
    for (field, value) in entry.fields() {
        out.bulk(&field);
        out.bulk(&value);
        if out.has_stopped() {
            break;
        }
    }
    out.end_element()
}
