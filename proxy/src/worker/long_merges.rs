//! Streams an array whose items come from several shards, one part after another.
//!
//! `KEYS` waits for the header of every part, because the total length comes first. A cross-slot `MGET` is restarted
//! with one part for each run of consecutive keys in the same slot, so that the values arrive in the client's order.

use std::ops::Range;

use kv_data::resp::Reply;

use super::job::{Finish, Job, Route, Then, Traits, parse_words};
use super::long_replies::{Action, REVIEW_BYTES, SHARED_BUFFER};
use super::memory::PART_OVERHEAD;
use super::serve::Serve;
use crate::pipeline::{Access, Reordering, Ticket};
use crate::plan::{Combine, Handling, Merge};
use crate::view::View;
use crate::wire;

/// A part whose reply supplies consecutive items of the client's array.
#[derive(Clone, Copy, Debug)]
pub(super) struct Items {
    /// For the first part, the length of the client's array.
    total: Option<usize>,
    count: usize,
    is_last: bool,
}

impl Items {
    /// How to deliver the items. Only the last part counts in the statistics.
    pub fn then(self) -> Then {
        if self.is_last { Then::Reply } else { Then::Push }
    }

    /// The reply handling for consecutive parts with these numbers of items.
    fn sequence(counts: &[usize], gathered: usize) -> impl Iterator<Item = Then> {
        let total = counts.iter().fold(gathered, |sum, count| sum.saturating_add(*count));
        counts.iter().enumerate().map(move |(index, &count)| {
            let items =
                Self { total: (index == 0).then_some(total), count, is_last: index + 1 == counts.len() };
            Then::Finish(Box::new(Finish::Items(items)))
        })
    }
}

impl Serve<'_> {
    /// Writes whatever precedes a part's items, and returns the length of the part's own header. Disconnects the
    /// client if the part does not have the expected items.
    pub fn begin_items(
        &mut self,
        items: Items,
        header: Option<(usize, usize)>,
        is_muted: bool,
    ) -> Option<usize> {
        let Some((_, length)) = header.filter(|(count, _)| *count == items.count) else {
            self.abort_reply("a shard did not return its part of the reply");
            return None;
        };
        let (gathered, _) = std::mem::take(&mut self.busy.gathered);
        if let Some(total) = items.total.filter(|_| !is_muted) {
            Reply::new(&mut self.busy.output, self.client.protocol()).array(total);
            for part in gathered {
                let start = wire::array_header(&part).map_or(0, |(_, length)| length);
                self.busy.output.extend_from_slice(part.get(start..).unwrap_or_default());
            }
        }
        self.busy.is_mid_reply = !items.is_last;
        Some(length)
    }

    /// Decides what to do with a long part of an all-shard list. Returns `None` if the job is not such a part, or
    /// if all parts have reported their lengths and can now be streamed.
    pub fn await_list_headers(&mut self, index: usize, ticket: Ticket) -> Option<Action> {
        let parts = self.parts_around(ticket);
        let (last, _) = self.busy.pipeline.get(parts.end - 1)?;
        let handling = self.hub.view.table.get(last.command).map(|command| command.handling);
        if handling != Some(Handling::Masters(Combine::Concat))
            || !matches!(&last.then, Then::Finish(finish) if matches!(**finish, Finish::Merge { .. }))
        {
            return None;
        }
        let (me, pipeline) = (self.client.me, &self.busy.pipeline);
        let receiving = self.hub.links.all.iter().filter(|(_, link)| link.transfer.is_none());
        let arriving: foldhash::HashMap<_, _> = receiving
            .filter_map(|(_, link)| {
                Some((link.awaited_job().filter(|job| job.0 == me)?.1, link.input.as_slice()))
            })
            .collect();
        let count = |reply: &[u8]| wire::array_header(reply).map(|(count, _)| count);
        let count_of = |part| count(pipeline.reply(part).or_else(|| arriving.get(&part).copied())?);
        let gathered: Option<usize> = self.busy.gathered.0.iter().map(|reply| count(reply)).sum();
        if let (Some(counts), Some(gathered)) =
            (parts.clone().map(count_of).collect::<Option<Vec<_>>>(), gathered)
        {
            for (part, then) in parts.zip(Items::sequence(&counts, gathered)) {
                if let Some((job, _)) = self.busy.pipeline.get(part) {
                    job.then = then;
                }
            }
            self.hub.enqueue(self.client);
            return None;
        }
        let has_failed =
            gathered.is_none() || parts.filter_map(|part| pipeline.reply(part)).any(|it| count(it).is_none());
        let is_alone = self.hub.links.all.get(index)?.jobs().count() == 1;
        Some(if has_failed || count_of(ticket).is_none() {
            Action::Buffer
        } else if is_alone && pipeline.may_send(self.hub.view.map) {
            Action::Pause
        } else if self.movable_reads(Reordering::None).contains(&ticket) {
            // Limit the attempts, because another shard may keep refusing its part.
            self.busy.pipeline.get(ticket)?.0.more().moves += 1;
            Action::Resend
        } else {
            Action::Buffer
        })
    }

    /// Abandons the parts of a cross-slot `MGET` that is too large to merge in memory, and schedules its restart.
    /// Returns the links on which replies were abandoned.
    pub fn restart_mget(&mut self, index: usize, ticket: Ticket) -> Option<Vec<usize>> {
        let parts = self.parts_around(ticket);
        let (me, last, pipeline) = (self.client.me, parts.end - 1, &mut self.busy.pipeline);
        let is_first = parts.start == pipeline.tickets().start;
        let size = wire::min_length(&self.hub.links.all.get(index)?.input)
            + parts.clone().filter_map(|part| pipeline.reply(part)).map(<[u8]>::len).sum::<usize>()
            + if is_first { self.busy.gathered.1 } else { 0 };
        if size <= REVIEW_BYTES || (size <= SHARED_BUFFER && !self.hub.is_short_of_memory(2 * size)) {
            return None;
        }
        let words = parse_words(pipeline.get(last)?.0.whole_mget()?);
        let access = Access {
            writes: false,
            keys: words.iter().skip(1).map(|key| self.hub.shared.hash(key)).collect(),
        };
        let gathered = self.busy.gathered.0.iter().filter(|_| is_first).map(Vec::as_slice);
        let has_error = gathered
            .chain(parts.clone().filter_map(|part| pipeline.reply(part)))
            .any(|it| it.starts_with(b"-"));
        let may_restart = !has_error
            && !pipeline.is_overwritten(last, &access)
            && !pipeline.jobs_mut().any(|job| job.is_rejoin())
            && self.hub.fits(access.keys.len() * PART_OVERHEAD);
        let (job, _) = pipeline.get(last)?;
        if !may_restart {
            if let Then::Finish(finish) = &mut job.then
                && let Finish::Values { request, .. } = &mut **finish
            {
                *request = None;
            }
            return None;
        }
        job.more().restarts_mget = true;
        pipeline.restart(parts.clone(), access);
        if is_first {
            self.busy.gathered = Default::default();
        }
        self.hub.enqueue(self.client);
        let is_part = |client, ticket| client == me && parts.contains(&ticket);
        let links = self.hub.links.all.iter_mut();
        Some(links.filter_map(|(index, link)| (!link.abandon(is_part).is_empty()).then_some(index)).collect())
    }

    /// The jobs in the pipeline that belong to the same request as `ticket`.
    fn parts_around(&mut self, ticket: Ticket) -> Range<Ticket> {
        let pipeline = &mut self.busy.pipeline;
        let mut is_gathered =
            |part: &Ticket| pipeline.get(*part).is_some_and(|(job, _)| matches!(job.then, Then::Gather));
        let start = (0..ticket).rev().take_while(&mut is_gathered).last().unwrap_or(ticket);
        start..(ticket..Ticket::MAX).find(|part| !is_gathered(part)).unwrap_or(ticket) + 1
    }
}

/// Stores a cross-slot `MGET` in its last part, so that it can be restarted.
pub(super) fn keep_request(parts: &mut [(Job, Access)], request: &[u8]) {
    if let Some((Job { then: Then::Finish(finish), .. }, _)) = parts.last_mut()
        && let Finish::Merge { merge: Merge::Values(origins), .. } = &mut **finish
    {
        **finish = Finish::Values { origins: std::mem::take(origins), request: Some(request.into()) };
    }
}

/// The parts of a restarted `MGET`, or `None` for any other job.
pub(super) fn ordered_parts(
    job: &Job,
    view: &View,
    hash: impl Fn(&[u8]) -> u64,
) -> Option<Vec<(Job, Access)>> {
    let preface = &job.more.as_ref().filter(|more| more.restarts_mget)?.preface;
    let words = parse_words(job.whole_mget()?);
    let ((name, keys), groups) = (words.split_first()?, &view.kind.groups);
    let runs: Vec<_> = keys.chunk_by(|a, b| groups.slot(a) == groups.slot(b)).collect();
    let counts: Vec<_> = runs.iter().map(|keys| keys.len()).collect();
    let part = |(keys, then): (&[&[u8]], Then)| {
        let mut part = Job {
            request: wire::request(&[&[*name], keys].concat()).as_slice().into(),
            route: Route::Slot(groups.slot(keys.first()?)),
            then,
            traits: Traits { can_split: keys.len() > 1, may_be_long: true, ..job.traits },
            more: None,
            ..*job
        };
        if preface.is_some() {
            part.more().preface.clone_from(preface);
        }
        Some((part, Access { writes: false, keys: keys.iter().map(|key| hash(key)).collect() }))
    };
    runs.into_iter().zip(Items::sequence(&counts, 0)).map(part).collect()
}

impl Job {
    fn whole_mget(&self) -> Option<&[u8]> {
        let Then::Finish(finish) = &self.then else { return None };
        let Finish::Values { request, .. } = &**finish else { return None };
        request.as_deref()
    }

    fn is_rejoin(&self) -> bool {
        matches!(&self.then, Then::Finish(finish) if matches!(**finish, Finish::Rejoin { .. }))
    }
}
