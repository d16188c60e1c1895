//! Replies with many elements of a collection in parts. They may be larger than memory, so they are made while the client takes them.

use std::ops::Range;

use super::Effects;
use super::zranges::Layout;
use crate::keyspace::tier::Unreadable;
use crate::keyspace::value::Element;
use crate::keyspace::value::parted::{Excerpt, Parted};
use crate::resp::Reply;

/// A reply up to about this size is made at once.
const SHORT: usize = 256 * 1024;

/// What a reply has of each element.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    /// The element of a list or a set.
    Items,
    /// Of each field of a hash that expires at this time or later: the name, the value, or both.
    Fields { names: bool, values: bool, now: u64 },
    /// A member of a sorted set.
    Members(Layout),
}

/// The elements that a reply still lacks, as they were when its command ran.
#[derive(Debug)]
pub struct LongReply {
    key: Box<[u8]>,
    excerpt: Excerpt,
    form: Form,
}

impl LongReply {
    /// Adds some kilobytes to the reply. Returns whether more may follow.
    ///
    /// # Errors
    /// If a part cannot be read. The reply cannot be completed then.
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

    /// Adds all the rest.
    ///
    /// # Errors
    /// As with [`LongReply::step`].
    pub fn finish(mut self, reply: &mut Reply<'_>) -> Result<(), Unreadable> {
        while !reply.is_full() && self.step(reply)? {}
        Ok(())
    }
}

/// Ends a reply, whose head is written, with the elements at some positions.
pub(super) fn end_with(
    (reply, effects): (&mut Reply<'_>, &mut Effects),
    (key, parted): (&[u8], &Parted),
    (range, reverse): (Range<usize>, bool),
    form: Form,
) -> Result<(), Unreadable> {
    let is_short =
        range.len().saturating_mul(parted.bytes() / parted.len().max(1)) <= parted.short_reply(SHORT);
    let rest = LongReply { key: key.into(), excerpt: parted.excerpt(range, reverse), form };
    if is_short {
        return rest.finish(reply);
    }
    effects.defer(rest);
    Ok(())
}
