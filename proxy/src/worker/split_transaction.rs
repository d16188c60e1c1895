//! Transactions that are split across shards (`transactionsAcrossShards: Split`).
//!
//! In a dry run, each shard first queues its part and discards it, so a rejected command or a shard without a
//! master aborts the transaction before anything has run. Each part then runs as an ordinary transaction job.
//! A part that must be retried is split again if its slots are no longer on one shard.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use kv_types::slot::Slot;

use super::hub::Hub;
use super::job::{Finish, Job, More, Route, Then, Traits};
use super::login::Identity;
use super::requests::Keys;
use super::serve::{ClientRequest, Serve};
use crate::pipeline::Access;
use crate::plan::{Handling, Merge, Piece, Pieces};
use crate::scripts::Sha;
use crate::table::Command;
use crate::view::View;
use crate::wire;

/// A split transaction in progress.
#[derive(Debug)]
struct Run {
    pieces: Pieces,
    on_own_link: bool,
    /// The `CLIENT CACHING` request that must precede each part.
    preface: Option<Vec<u8>>,
    /// Whether this is the dry run, in which parts are only queued.
    is_check: Cell<bool>,
    /// The parts that have replied, and their total number of pieces.
    answered: RefCell<(Vec<Vec<usize>>, usize)>,
}

/// The pieces of a queued command, and how to merge their replies.
type Divided = (Vec<Piece>, Option<Merge>);

/// The part of a transaction that one job runs.
#[derive(Clone, Debug)]
pub(super) struct Subtransaction {
    run: Rc<Run>,
    pieces: Vec<usize>,
}

impl Subtransaction {
    /// Splits into parts that nodes will accept. Only KV nodes accept several slots in one transaction.
    fn divide(&self, view: &View, by_slot: bool) -> Vec<Vec<usize>> {
        let shard = |slot: Slot| view.shard(slot).map(|(index, _)| index);
        match by_slot || !view.kind.is_kv {
            true => self.run.pieces.divide(&self.pieces, |slot| slot),
            false => self.run.pieces.divide(&self.pieces, shard),
        }
    }
}

impl More {
    /// The smaller parts that replace a part that came back without running, or `None` if it needs no further
    /// splitting.
    pub fn smaller_parts(&self, view: &View) -> Option<Vec<Vec<usize>>> {
        let part = self.part.as_ref()?;
        let by_slot = self.must_split || matches!(self.redirect, Some((_, true)));
        Some(part.divide(view, by_slot)).filter(|parts| parts.len() > 1)
    }
}

/// Builds the job for a part, inheriting the command, start time and reply mode from `model`.
fn job_of(part: Subtransaction, model: &Job) -> (Job, Access) {
    let Run { pieces, on_own_link, preface, is_check, .. } = &*part.run;
    let (mut request, mut access, mut more) =
        (wire::request(&[b"MULTI"]), Access::default(), More::default());
    let mut traits =
        Traits { on_own_link: *on_own_link, is_muted: model.traits.is_muted, ..Traits::default() };
    for piece in pieces.of(&part.pieces) {
        request.extend_from_slice(&piece.request);
        access.keys.extend_from_slice(&piece.access.keys);
        if !is_check.get() {
            access.writes |= piece.access.writes;
            traits.runs_script |= piece.hides_writes;
            more.scripts.extend(piece.script);
        }
    }
    let mut queued = part.pieces.len();
    if is_check.get() {
        // If the user may not run DISCARD, that error aborts the transaction and `EXEC` clears it. Otherwise
        // `EXEC` runs an empty transaction.
        request.extend([wire::request(&[b"DISCARD"]), wire::request(&[b"MULTI"])].concat());
        queued += 2;
    } else {
        more.preface.clone_from(preface);
    }
    request.extend(wire::request(&[b"EXEC"]));
    let slot = pieces.slot(part.pieces.first().copied().unwrap_or_default());
    traits.can_split = part.pieces.iter().any(|index| pieces.slot(*index) != slot);
    (more.queued, more.part) = (u32::try_from(queued).ok(), Some(part));
    let job = Job {
        request: request.into(),
        route: Route::Slot(slot),
        then: Then::Finish(Box::new(Finish::Subtransaction)),
        traits,
        more: Some(Box::new(more)),
        ..*model
    };
    (job, access)
}

/// Splits a transaction part's job further. Returns `None` for other jobs.
pub(super) fn smaller_jobs(job: &Job, view: &View) -> Option<Vec<(Job, Access)>> {
    let more = job.more.as_deref()?;
    let run = &more.part.as_ref()?.run;
    let parts = more.smaller_parts(view)?.into_iter();
    Some(parts.map(|pieces| job_of(Subtransaction { run: Rc::clone(run), pieces }, job)).collect())
}

/// Whether a part's dry run shows that the node rejected one of its commands.
fn is_objection(reply: &[u8]) -> bool {
    wire::error_text(reply).is_some_and(|error| {
        let is_right = error.starts_with(b"EXECABORT Transaction discarded because of: NOPERM ");
        !(is_right && error.ends_with(b"'discard' command"))
    })
}

impl Hub {
    /// Whether the cross-slot transactions and blocking pops of such a client are split.
    pub(super) fn splits_for(&self, identity: &Identity) -> bool {
        self.shared.split.includes(identity.user(), identity.db.cast_unsigned())
    }
}

impl Serve<'_> {
    /// Splits a queued command into pieces. Returns `None` for a cross-slot command that cannot be split. Fails if the
    /// command is malformed.
    pub fn pieces_of(
        &self,
        command: &Command,
        incoming: ClientRequest<'_>,
        keys: &Keys,
        script: Option<Sha>,
    ) -> Result<Option<Divided>, String> {
        if keys.are_together {
            let (request, access) = (incoming.bytes.to_vec(), keys.access.clone());
            let hides_writes = command.handling == Handling::Script || (command.hides_keys && access.writes);
            return Ok(Some((vec![Piece { slot: keys.slot, request, access, hides_writes, script }], None)));
        }
        let Handling::Split(how) = command.handling else { return Ok(None) };
        let (mut pieces, mut merge) = (Vec::new(), None);
        for (job, access) in self.parts(how, command, incoming.args, Traits::default())? {
            let Route::Slot(slot) = job.route else { return Ok(None) };
            let request = job.request.to_vec();
            pieces.push(Piece { slot: Some(slot), request, access, hides_writes: false, script: None });
            if let Then::Finish(finish) = job.then
                && let Finish::Merge { merge: of_all, .. } = *finish
            {
                merge = Some(of_all);
            }
        }
        // The first piece is only a permission check. Give it a single key, because cross-slot keys would
        // fail the whole transaction.
        if let (Some(Merge::Compute { .. }), Some(whole)) = (&merge, pieces.first_mut()) {
            let (args, places) = (incoming.args, command.keys(incoming.args));
            let first = places.first().copied().unwrap_or_default();
            let word = |at| args.at(if places.binary_search(&at).is_ok() { first } else { at });
            whole.request = wire::request(&(0..args.len()).map(word).collect::<Vec<_>>());
        }
        Ok(Some((pieces, merge)))
    }

    /// Starts a split transaction. The pipeline must be empty.
    pub fn submit_pieces(&mut self, pieces: Pieces, on_own_link: bool) {
        let (preface, is_check) = (self.take_caching(), Cell::new(pieces.writes()));
        let run = Run { pieces, on_own_link, preface, is_check, answered: RefCell::default() };
        self.submit_parts(&Rc::new(run));
    }

    fn submit_parts(&mut self, run: &Rc<Run>) {
        let whole = Subtransaction { run: Rc::clone(run), pieces: (0..run.pieces.len()).collect() };
        let (parts, model) = (whole.divide(&self.hub.view, false), self.job(&[], Route::Any));
        run.is_check.set(run.is_check.get() && parts.len() > 1);
        for pieces in parts {
            let (job, access) = job_of(Subtransaction { run: Rc::clone(run), pieces }, &model);
            self.submit(job, access);
        }
    }

    /// Records a completed part. Returns the `EXEC` reply once the transaction has finished.
    pub fn end_part(&mut self, job: &Job) -> Option<Vec<u8>> {
        let Subtransaction { run, pieces } = job.more.as_ref()?.part.clone()?;
        let (mut parts, count) = run.answered.take();
        let count = count + pieces.len();
        parts.push(pieces);
        if count < run.pieces.len() {
            run.answered.replace((parts, count));
            return None;
        }
        let (replies, _) = std::mem::take(&mut self.busy.gathered);
        if !run.is_check.replace(false) {
            return Some(run.pieces.join(&parts, &replies, self.client.protocol(), &self.hub.shared.budget));
        }
        let objection = replies.into_iter().find(|reply| is_objection(reply));
        if objection.is_none() {
            self.submit_parts(&run);
        }
        objection
    }
}
