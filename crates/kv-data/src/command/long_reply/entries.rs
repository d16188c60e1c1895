//! Streamed replies to `XRANGE` and `XREVRANGE`.

use super::writer::Writer;
use super::{Interrupted, LongReply, Source};
use crate::resp::{Budget, Reply};
use crate::value::chunked::ReadLimit;
use crate::value::stream::{Entry, Selection, StreamSnapshot};
use crate::value::{LONG, Stream, ValueRef};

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
        let more = match &mut self.counting {
            None => self.snapshot.read(key, |entry| write_entry(out, entry)),
            Some((snapshot, count)) => snapshot.read(key, |_| {
                *count += 1;
                true
            }),
        };
        // A refused read looks like the end of the stream, so check for a refusal before writing the count.
        ReadLimit::end()?;
        if more? {
            return Ok(true);
        }
        let Some((_, count)) = self.counting.take() else { return Ok(false) };
        out.short(|reply| reply.raw(format!("{count}\r\n").as_bytes()));
        out.end_element();
        Ok(true)
    }
}

/// Returns whether the entry is complete.
fn write_entry(out: &mut Writer<'_, '_>, entry: &Entry<'_>) -> bool {
    // Each step scans the entry's fields again. Steps of proportional length keep the total time linear.
    out.extend_step(entry.len / 2);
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
