//! Streamed replies from hashes, sets, lists and sorted sets.

use std::ops::Range;

use super::writer::Writer;
use super::{LongReply, Source};
use crate::command::zranges::Layout;
use crate::command::{CommandResult, Effects, Settings};
use crate::resp::Reply;
use crate::value::chunked::Chunked;
use crate::value::{Element, LONG, Step, ValueRef};

/// Replies from chunked collections up to roughly this many bytes are written immediately.
const SHORT: usize = 256 * 1024;

/// Which data the reply includes for each element.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) enum Form {
    /// A list or set element.
    Items,
    /// The name, the value or both, for each hash field that has not expired by `now`.
    Fields { names: bool, values: bool, now: u64 },
    /// A member of a sorted set.
    Members(Layout),
}

impl Form {
    /// Returns whether the element is complete.
    pub(super) fn write(self, out: &mut Writer<'_, '_>, element: Element<'_>) -> bool {
        match (self, element) {
            (Self::Fields { now, .. }, Element::Expiring(.., time)) if time < now => {}
            (
                Self::Fields { names, values, .. },
                Element::Pair(name, value) | Element::Expiring(name, value, _),
            ) => {
                names
                    .then_some(name)
                    .into_iter()
                    .chain(values.then_some(value))
                    .for_each(|text| out.bulk(text));
            }
            (Self::Members(layout), Element::Scored(member, score)) => {
                if layout == Layout::Pairs {
                    out.short(|reply| reply.array(2));
                }
                out.bulk(member);
                if layout != Layout::Names {
                    out.short(|reply| reply.double(score));
                }
            }
            (_, Element::One(item)) => out.bulk(item),
            _ => {}
        }
        out.end_element()
    }
}

/// The elements that a command replies with.
pub(in crate::command) struct Elements<'a> {
    pub(in crate::command) key: &'a [u8],
    pub(in crate::command) value: ValueRef<'a>,
    pub(in crate::command) range: Range<usize>,
    pub(in crate::command) reverse: bool,
    pub(in crate::command) form: Form,
}

impl<'a> Elements<'a> {
    #[inline]
    pub(in crate::command) fn all(key: &'a [u8], value: ValueRef<'a>, form: Form) -> Self {
        Self { key, value, range: 0..value.elements(), reverse: false, form }
    }

    /// Completes a reply whose header has been written. A long reply is deferred. For a short reply from memory,
    /// `write` must write all elements.
    #[inline]
    pub(in crate::command) fn reply(
        self,
        reply: &mut Reply<'_>,
        effects: &mut Effects,
        settings: &Settings,
        write: impl FnOnce(&mut Reply<'_>),
    ) -> CommandResult {
        if let Some(chunked) = self.value.chunked() {
            return self.reply_from_chunks(chunked, reply, effects);
        }
        let is_large = self.value.memory() > LONG;
        if is_large && self.size() > LONG && self.defer(effects, settings) {
            return Ok(());
        }
        let start = reply.position();
        write(reply);
        // The estimate is too low if the range contains the largest elements.
        if is_large && reply.status().is_err() && self.defer(effects, settings) {
            reply.rewind(start);
        }
        Ok(())
    }

    /// The estimated bytes of the elements.
    fn size(&self) -> usize {
        self.range.len().saturating_mul(self.value.memory().div_ceil(self.value.elements().max(1)))
    }

    /// Returns false if the reply cannot be streamed.
    fn defer(&self, effects: &mut Effects, settings: &Settings) -> bool {
        let Some(budget) = effects.streaming_budget(settings) else { return false };
        let Some(snapshot) = self.value.snapshot(self.key, self.range.clone(), self.reverse, budget) else {
            return false;
        };
        effects.defer(LongReply::new(
            self.key,
            Source::Memory(snapshot, self.form),
            self.size(),
            Some(budget),
        ));
        true
    }

    fn reply_from_chunks(
        &self,
        chunked: &Chunked,
        reply: &mut Reply<'_>,
        effects: &mut Effects,
    ) -> CommandResult {
        let average = chunked.bytes() / chunked.len().max(1);
        let size = self.range.len().saturating_mul(average);
        let source = Source::Chunks(Box::new(chunked.excerpt(self.range.clone(), self.reverse)), self.form);
        let mut rest = LongReply::new(self.key, source, size, reply.budget());
        // The first chunk of a long reply is read now if it may be large, while the command can still fail.
        let immediate = if size <= chunked.short_reply(SHORT) { LONG } else { usize::from(average > SHORT) };
        let end = reply.position() + immediate;
        while reply.position() < end {
            if reply.is_full() || rest.advance(None, reply)? == Step::Done {
                return Ok(());
            }
        }
        effects.defer(rest);
        Ok(())
    }
}
