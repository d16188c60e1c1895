//! Streams large replies from chunked collections. Such a reply may not fit in memory, so it is generated as
//! the client reads it.

use std::ops::Range;

use super::Effects;
use super::zranges::Layout;
use crate::resp::Reply;
use crate::value::chunked::{Chunked, Excerpt};
use crate::value::{Element, Unreadable};

/// Replies up to roughly this many bytes are written in a single step.
const SHORT: usize = 256 * 1024;

/// Which data the reply includes for each element.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    /// A list or set element.
    Items,
    /// The name, the value or both, for each hash field that has not expired by `now`.
    Fields { names: bool, values: bool, now: u64 },
    /// A member of a sorted set.
    Members(Layout),
}

/// The part of a reply that has not been written yet. Holds a snapshot of the data from when the command ran.
#[derive(Debug)]
pub struct LongReply {
    key: Box<[u8]>,
    excerpt: Excerpt,
    form: Form,
}

impl LongReply {
    /// Appends a few kilobytes to the reply. Returns whether more may follow.
    ///
    /// # Errors
    /// If a chunk cannot be read, in which case the reply cannot be completed.
    pub fn step(&mut self, reply: &mut Reply<'_>) -> Result<bool, Unreadable> {
        let form = self.form;
        let more = self.excerpt.step(|element| match (form, element) {
            (Form::Fields { now, .. }, Element::Expiring(.., time)) if time < now => {}
            (
                Form::Fields { names, values, .. },
                Element::Pair(name, value) | Element::Expiring(name, value, _),
            ) => {
                names
                    .then_some(name)
                    .into_iter()
                    .chain(values.then_some(value))
                    .for_each(|text| reply.bulk(text));
            }
            (Form::Members(layout), Element::Scored(member, score)) => layout.write(reply, score, member),
            (_, Element::One(item)) => reply.bulk(item),
            _ => {}
        });
        more.map_err(|cause| Unreadable::new(&self.key, cause))
    }

    /// Appends all remaining elements.
    ///
    /// # Errors
    /// See [`LongReply::step`].
    pub fn finish(mut self, reply: &mut Reply<'_>) -> Result<(), Unreadable> {
        while !reply.is_full() && self.step(reply)? {}
        Ok(())
    }
}

/// Completes a reply with the elements in `range`, deferring them if the reply is large. The header must
/// already be written.
pub(super) fn end_with(
    (reply, effects): (&mut Reply<'_>, &mut Effects),
    (key, chunked): (&[u8], &Chunked),
    (range, reverse): (Range<usize>, bool),
    form: Form,
) -> Result<(), Unreadable> {
    let is_short =
        range.len().saturating_mul(chunked.bytes() / chunked.len().max(1)) <= chunked.short_reply(SHORT);
    let rest = LongReply { key: key.into(), excerpt: chunked.excerpt(range, reverse), form };
    if is_short {
        return rest.finish(reply);
    }
    effects.defer(rest);
    Ok(())
}
