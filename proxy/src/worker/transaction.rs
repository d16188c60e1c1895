//! `MULTI` and `WATCH`.
//!
//! The proxy buffers a transaction's commands and sends them as one job at `EXEC`. A transaction therefore
//! needs no dedicated link, and can be retried if a node refuses it. Only `WATCH` pins a client to a link.
//! `split_transaction` handles cross-slot transactions, if enabled.

use std::sync::Arc;
use std::time::Instant;

use kv_types::key_groups::{KeyGroups, LONGEST};
use kv_types::slot::Slot;

use super::job::{Finish, Job, Route};
use super::link::{Expect, Lane};
use super::memory::UNCHECKED;
use super::requests::LARGE;
use super::script_errors::needs_own_link;
use super::serve::{ClientRequest, Later, Serve};
use crate::freshness::Micros;
use crate::pipeline::Access;
use crate::plan::{Handling, Local, Pieces};
use crate::scripts::Sha;
use crate::table::Command;
use crate::view::{Node, View};
use crate::{cost, wire};

/// How long a successful `MULTI` permission check is cached.
const TRUSTED: Micros = 1_000_000;

/// The commands queued since `MULTI`.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The error for `EXEC`, once the transaction has failed.
    failure: Option<Vec<u8>>,
    /// The encoded `MULTI` and queued commands.
    requests: Vec<u8>,
    count: u32,
    slot: Option<Slot>,
    /// The key groups at `MULTI`, or at the `WATCH` before it.
    groups: KeyGroups,
    access: Access,
    /// Whether a command may write undeclared keys.
    writes_any: bool,
    runs_script: bool,
    needs_own_link: bool,
    publishes: bool,
    may_be_long: bool,
    scripts: Vec<Sha>,
    /// The commands by slot, as long as the transaction may be split.
    pieces: Option<Pieces>,
    /// Whether the transaction's keys span slots.
    is_across_slots: bool,
    /// Whether a `SELECT` made the transaction fail.
    selects: bool,
    /// Whether the transaction failed for lack of memory, so that further commands are not kept.
    is_oversized: bool,
    /// When the first command was rejected as cross-slot.
    pub refused_at: Option<Instant>,
}

impl Transaction {
    pub fn memory(&self) -> usize {
        self.requests.len()
            + self.pieces.as_ref().map_or(0, Pieces::memory)
            + self.access.keys.len() * size_of::<u64>()
            + self.scripts.len() * size_of::<Sha>()
    }

    /// The encoded `MULTI` and queued commands.
    pub fn requests(&self) -> &[u8] {
        &self.requests
    }

    pub fn len(&self) -> u32 {
        self.count
    }
}

/// The keys that a client watches.
#[derive(Debug)]
pub(super) struct Watch {
    /// The node that `WATCH` was redirected to, and whether it needs `ASKING`.
    redirect: Option<(Arc<Node>, bool)>,
    slot: Slot,
    /// The key groups used to compute `slot`.
    groups: KeyGroups,
    /// The serial number of the link that holds the watch, or 0 if the keys were watched on different links.
    link: u64,
    /// A prefix of the first watched key.
    key: Box<[u8]>,
}

impl Watch {
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Whether a key group change may have moved the keys to a shard that is not watching them.
    fn is_outdated(&self, view: &View) -> bool {
        self.groups != view.kind.groups && !view.is_one_server()
    }
}

impl Serve<'_> {
    pub fn multi(&mut self) -> Result<(), Later> {
        if self.client.has(|extras| extras.transaction.is_some()) {
            self.refuse("ERR Command 'multi' not allowed inside a transaction");
        } else if self.client.profile.may_multi_until.get() > self.hub.now {
            self.open_transaction();
        } else {
            // Check the permission first: if a node rejected the MULTI, it would run the following commands
            // individually.
            self.alone()?;
            let mut job =
                self.job(&[wire::request(&[b"MULTI"]), wire::request(&[b"EXEC"])].concat(), Route::Any);
            job.more().queued = Some(0);
            job.more().profile = Some(self.client.profile.clone());
            self.submit_finishing(job, Finish::Multi);
        }
        Ok(())
    }

    /// Handles the reply to the empty transaction that checks the user's `MULTI` permission.
    pub fn begin_transaction(&mut self, reply: &[u8]) {
        let denial = reply.windows(7).position(|word| word == b"NOPERM ").and_then(|at| reply.get(at..));
        match (denial, wire::error_text(reply)) {
            (Some(denial), _) => self.refuse(denial.trim_ascii_end()),
            // Defer the error to EXEC. If MULTI failed, the client's pipelined commands would run
            // individually.
            (None, Some(error)) if error.starts_with(b"CLUSTERDOWN ") => {
                self.open_transaction();
                self.fail_transaction(&[b"EXECABORT Transaction discarded because of: ", error].concat());
            }
            (None, error) => {
                self.client.profile.may_multi_until.set(if error.is_none() {
                    self.hub.now + TRUSTED
                } else {
                    0
                });
                self.open_transaction();
            }
        }
    }

    /// Marks the open transaction, if any, as failed. The first error wins.
    pub fn fail_transaction(&mut self, error: &[u8]) {
        if let Some(transaction) = self.client.extras.as_mut().and_then(|extras| extras.transaction.as_mut())
        {
            transaction.failure.get_or_insert_with(|| error.to_vec());
        }
    }

    fn open_transaction(&mut self) {
        let may_split = self.hub.splits_for(&self.client.profile.identity) && self.hub.view.kind.is_cluster;
        let extras = self.client.extras();
        // Never split after WATCH, because the client relies on atomicity.
        let pieces = (may_split && extras.watch.is_none()).then(Pieces::default);
        let slot = extras.watch.as_ref().map(|watch| watch.slot);
        let groups = extras.watch.as_ref().map_or(&self.hub.view.kind.groups, |watch| &watch.groups).clone();
        extras.transaction = Some(Transaction {
            requests: wire::request(&[b"MULTI"]),
            slot,
            groups,
            pieces,
            ..Transaction::default()
        });
        self.answer(|reply| reply.ok());
    }

    /// Queues a request in the open transaction. Returns whether the request was handled.
    pub fn queues(&mut self, view: &View, command: &Command, incoming: ClientRequest<'_>) -> bool {
        if !self.client.has(|extras| extras.transaction.is_some()) {
            return false;
        }
        let is_one_shard = view.shards.len() == 1 && view.unowned.is_empty();
        let objection = match command.handling {
            Handling::Local(
                Local::Multi | Local::Exec | Local::Discard | Local::Watch | Local::Quit | Local::Reset,
            )
            | Handling::Refuse(_) => return false,
            Handling::Local(Local::Select)
                if incoming.args.integer(1) == Ok(self.client.profile.identity.db) =>
            {
                None
            }
            Handling::Local(Local::Ping | Local::Echo | Local::Unwatch | Local::Wait) => None,
            Handling::Local(_) | Handling::Urgent(_) => {
                Some("uses the state of a node connection that is shared with other clients of the proxy")
            }
            Handling::Masters(_) if command.name == "config|get" => None,
            Handling::Masters(_) | Handling::Nodes | Handling::Scan if !is_one_shard => {
                Some("runs on all shards")
            }
            _ => None,
        };
        if objection.is_some()
            && let Some(transaction) = &mut self.client.extras().transaction
        {
            transaction.selects |= command.handling == Handling::Local(Local::Select);
        }
        match objection {
            Some(why) => self
                .refuse(format!("ERR Command '{}' not allowed inside a transaction: it {why}", command.name)),
            None if self.refuses_growth(incoming.bytes.len()) => {}
            None => self.queue(view, command, incoming),
        }
        true
    }

    /// Fails the transaction and frees its commands if it has outgrown the memory budget. Returns whether it has.
    fn refuses_growth(&mut self, bytes: usize) -> bool {
        let Some(transaction) = &mut self.client.extras().transaction else { return false };
        let size = transaction.memory() + bytes;
        if size <= UNCHECKED || self.hub.fits(bytes.min(UNCHECKED)) {
            return false;
        }
        let error = self.hub.shortfall("transaction", size).to_string();
        let failure = format!("EXECABORT Transaction discarded because of: {error}").into_bytes();
        *transaction = Transaction { failure: Some(failure), is_oversized: true, ..Transaction::default() };
        self.refuse(error);
        true
    }

    fn queue(&mut self, view: &View, command: &Command, incoming: ClientRequest<'_>) {
        if self.client.has(|extras| extras.transaction.as_ref().is_some_and(|it| it.is_oversized)) {
            return self.answer(|reply| reply.simple("QUEUED"));
        }
        let (keys, script) = (self.keys(command, incoming.args), self.note_script(command, incoming.args));
        let publishes = self.publishes(view, command, incoming.args);
        let may_split =
            self.client.has(|extras| extras.transaction.as_ref().is_some_and(|it| it.pieces.is_some()));
        let pieces = match may_split.then(|| self.pieces_of(command, incoming, &keys, script)) {
            Some(Ok(pieces)) => pieces,
            Some(Err(error)) if !view.is_one_server() => return self.refuse(error),
            Some(Err(_)) | None => None,
        };
        let Some(transaction) = &mut self.client.extras().transaction else { return };
        let fits = keys.are_together
            && keys.slot.zip(transaction.slot).is_none_or(|(this, earlier)| this == earlier);
        // After a change of key groups, only the node knows the slot of the earlier keys.
        let may_fit = fits || (keys.are_together && transaction.groups != view.kind.groups);
        if !may_fit && pieces.is_none() && !view.is_one_server() {
            return self.refuse_cross_slot(command, incoming.args);
        }
        transaction.is_across_slots |= !fits;
        match (&mut transaction.pieces, pieces) {
            (Some(all), Some((pieces, merge))) => all.push(pieces, merge),
            (all, _) => *all = None,
        }
        transaction.slot = transaction.slot.or(keys.slot);
        transaction.requests.extend_from_slice(incoming.bytes);
        transaction.count += 1;
        transaction.access.writes |= keys.access.writes;
        transaction.writes_any |= keys.access.writes && keys.access.keys.is_empty();
        transaction.access.keys.extend(keys.access.keys);
        transaction.runs_script |= command.runs_script;
        transaction.needs_own_link |= needs_own_link(command);
        transaction.publishes |= publishes;
        transaction.may_be_long |= cost::may_be_long(command, incoming.args);
        transaction.scripts.extend(script);
        if fits {
            self.hub.note_hash_tags(command, incoming.args);
        }
        self.answer(|reply| reply.simple("QUEUED"));
    }

    pub fn exec(&mut self) -> Result<(), Later> {
        let publishing =
            self.client.extras().transaction.as_ref().filter(|transaction| transaction.publishes);
        if let Some(slot) = publishing.map(|transaction| transaction.slot) {
            self.order_publisher(&std::rc::Rc::clone(&self.hub.view), slot)?;
        }
        let extras = self.client.extras();
        let is_unshared = |it: &Transaction| it.needs_own_link || it.requests.len() > LARGE;
        let on_own_link = extras.transaction.as_ref().is_some_and(is_unshared) || extras.watch.is_some();
        // A single shard runs the transaction unsplit, unless that would block slot migration.
        let is_whole = self.hub.view.is_one_server() && !self.hub.view.kind.is_spread;
        let splits = !is_whole
            && extras.transaction.as_ref().is_some_and(|it| it.is_across_slots && it.pieces.is_some());
        // A keyless script may be redirected to another shard, and later requests must not overtake it.
        let may_move = extras.transaction.as_ref().is_some_and(|it| it.slot.is_none() && it.runs_script);
        let is_outdated = extras.watch.as_ref().is_some_and(|watch| watch.is_outdated(&self.hub.view));
        if on_own_link || splits || may_move {
            self.alone()?;
        }
        match self.client.extras().transaction.take() {
            None => self.refuse("ERR EXEC without MULTI"),
            Some(Transaction { failure: Some(error), selects, .. }) => {
                self.unwatch();
                self.refuse(error);
                if selects {
                    self.check_databases();
                }
            }
            Some(_) if is_outdated => {
                self.unwatch();
                self.take_caching();
                self.answer(|reply| reply.nil_array());
            }
            Some(Transaction { pieces: Some(pieces), .. }) if splits => {
                self.submit_pieces(pieces, on_own_link)
            }
            Some(mut transaction) => {
                transaction.requests.extend(wire::request(&[b"EXEC"]));
                let mut job =
                    self.job(&transaction.requests, transaction.slot.map_or(Route::Any, Route::Slot));
                (job.traits.on_own_link, job.traits.runs_script) = (on_own_link, transaction.runs_script);
                job.traits.may_be_long = transaction.may_be_long;
                let more = job.more();
                (more.queued, more.scripts) = (Some(transaction.count), transaction.scripts);
                if let Some(watch) = self.client.extras().watch.take() {
                    (more.watched_on, more.redirect) = (Some(watch.link), watch.redirect);
                }
                more.preface = self.take_caching();
                if transaction.writes_any {
                    transaction.access.keys.clear();
                }
                self.submit(job, transaction.access);
            }
        }
        Ok(())
    }

    /// Answers a malformed `EXEC`.
    pub fn abort_transaction(&mut self, error: &str) {
        self.client.extras().transaction = None;
        self.unwatch();
        self.refuse(format!(
            "EXECABORT Transaction discarded because of: {}",
            error.trim_start_matches("ERR ")
        ));
    }

    pub fn discard(&mut self) {
        if self.client.extras().transaction.take().is_none() {
            return self.refuse("ERR DISCARD without MULTI");
        }
        self.unwatch();
        self.answer(|reply| reply.ok());
    }

    pub fn watch(&mut self, command: &Command, incoming: ClientRequest<'_>) -> Result<(), Later> {
        if self.client.has(|extras| extras.transaction.is_some()) {
            self.refuse("ERR Command 'watch' not allowed inside a transaction");
            return Ok(());
        }
        self.alone()?;
        let keys = self.keys(command, incoming.args);
        let fits = keys.are_together
            && self
                .client
                .extras()
                .watch
                .as_ref()
                .is_none_or(|watch| Some(watch.slot) == keys.slot || watch.is_outdated(&self.hub.view));
        if fits || self.hub.view.is_one_server() {
            self.hub.note_hash_tags(command, incoming.args);
            let mut job = self.job(incoming.bytes, keys.slot.map_or(Route::Any, Route::Slot));
            job.traits.on_own_link = true;
            self.submit_finishing(job, Finish::Watch);
        } else {
            self.refuse_cross_slot(command, incoming.args);
        }
        Ok(())
    }

    /// Records that a node watches keys for the client.
    pub fn note_watch(&mut self, job: &Job) {
        let redirect = job.more.as_ref().and_then(|more| more.redirect.clone());
        let extras = self.client.extras();
        let watch = extras.watch.get_or_insert_with(|| {
            let (key, groups) = (job.words().get(1).copied().unwrap_or_default(), &self.hub.view.kind.groups);
            let (slot, key) = (groups.slot(key), key.get(..LONGEST).unwrap_or(key).into());
            Watch { redirect, slot, groups: groups.clone(), link: extras.last_link, key }
        });
        if watch.link != extras.last_link {
            watch.link = 0;
        }
    }

    pub fn unwatch(&mut self) {
        let Some(extras) = self.client.extras.as_mut().filter(|extras| extras.watch.is_some()) else {
            return;
        };
        extras.watch = None;
        for key in extras.links.iter().filter(|key| key.lane == Lane::Own) {
            let link = self.hub.links.find(key).and_then(|index| self.hub.links.writable(index));
            if let Some(link) = link.filter(|link| link.is_ready) {
                link.send(&wire::request(&[b"UNWATCH"]), Expect::Ignored, self.hub.now);
            }
        }
    }
}
