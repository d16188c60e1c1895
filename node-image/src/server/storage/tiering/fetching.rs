//! Gets the values of commands from the disk, in two layers.
//!
//! Before a command runs, its cold values are read at once. That is always right, but stops the data thread. So a client first waits
//! while other threads read the values of all its requests, which makes it rare.

use std::time::Duration;

use foldhash::HashMap;
use kv_data::command::row::Need;
use kv_data::command::{LongReply, parts};
use kv_disk::Locator;
use smallvec::SmallVec;

use super::readers::Readers;
use super::{Node, Tiering};
use crate::command::{Args, CommandError, CommandResult, CommandSpec, Flags, as_asked, table};
use crate::keyspace::At;
use crate::keyspace::tier::Fetch;
use crate::server::{Blocked, ClientKey, Mailbox, User};

/// A client's further requests get their values later when those of the first ones take this part of the memory. The reads of all clients
/// that run at a time have the same limit.
const AHEAD_PART: u64 = 64;

/// The values that a client waits for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fetching {
    left: u32,
    /// For how many requests they are. These run afterwards whatever has become of the values, so that no client waits for ever.
    requests: u8,
    /// The parts that it waits for may tell of further ones, so its requests are looked at once more.
    looks_again: bool,
}

impl Fetching {
    pub(crate) fn waits(self) -> bool {
        self.left > 0
    }

    /// Whether requests are held until their values are there.
    pub(crate) fn holds_requests(self) -> bool {
        self.waits() && self.requests > 0
    }

    /// Lets the requests run without their values. Returns whether there are any.
    pub(super) fn release(&mut self) -> bool {
        std::mem::take(&mut self.requests) > 0
    }
}

pub(super) struct Fetches {
    readers: Readers,
    /// The records that are being read, each with the keys and ids of the clients that wait for it.
    running: HashMap<Locator, SmallVec<[(ClientKey, u64); 1]>>,
}

impl Fetches {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        Self { readers: Readers::new(mailbox), running: HashMap::default() }
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }
}

/// What the next requests of a client lack.
#[derive(Default)]
struct Wanted {
    fetches: Vec<Fetch>,
    /// For how many requests these are.
    requests: usize,
    /// See [`parts::Missing::leads_on`].
    leads_on: bool,
}

/// The indices of the keys whose values a request needs.
pub(super) fn needed(spec: &'static CommandSpec, args: Args<'_>) -> impl Iterator<Item = usize> {
    let spec = as_asked(spec, args);
    let keys = spec.has_keys().then(|| table::details(spec).keys(spec.keys, args)).into_iter().flatten();
    keys.filter(|(_, access)| !matches!(access.need, Need::Overwrite | Need::Metadata)).map(|(at, _)| at)
}

impl Tiering {
    /// Brings the values of a command into memory, directly before it runs. Fails if one cannot be read.
    pub(super) fn load_values(
        &mut self,
        node: &mut Node<'_>,
        db: usize,
        spec: &'static CommandSpec,
        args: Args<'_>,
    ) -> Result<(), CommandError> {
        self.spill_if_behind(node);
        let at = At { db, now: node.clock.unix_ms };
        for key in needed(spec, args).map(|at| args.at(at)) {
            let outcome = node.keyspace.load_value(at, key);
            if self.counts.note_load(&outcome) && spec.flags.contains(Flags::READONLY) {
                self.warming.note(db, key);
            }
            outcome?;
        }
        node.keyspace.begin_command();
        self.counts.begin_command(&self.parts);
        Ok(())
    }

    /// Called directly after the handler of a command, and fails if that has lacked a part of a collection. `rest` is what
    /// its reply still lacks, and for whom.
    pub(super) fn end_reads(
        &mut self,
        node: &mut Node<'_>,
        db: usize,
        spec: &CommandSpec,
        args: Args<'_>,
        rest: Option<(Box<LongReply>, ClientKey)>,
    ) -> CommandResult {
        let outcome = node.keyspace.end_command(db, spec.keys.indices(args).map(|at| args.at(at)));
        let outcome =
            outcome.and_then(|()| rest.map_or(Ok(()), |(rest, key)| self.continue_reply(node, key, rest)));
        self.counts.end_command(&self.parts);
        Ok(outcome.inspect_err(|error| self.counts.note_error(error))?)
    }

    /// Begins to read the cold values of a client's next requests. Returns how many of them may run now. If none, the client is woken
    /// when the values are there.
    pub(super) fn fetch_values<'a>(
        &mut self,
        node: &mut Node<'_>,
        key: ClientKey,
        requests: impl ExactSizeIterator<Item = (Option<&'static CommandSpec>, SmallVec<[&'a [u8]; 8]>)>,
    ) -> usize {
        let count = requests.len();
        let client = node.clients.get_mut(key).filter(|client| count > 0 && client.user != User::Nobody);
        let Some(client) = client.filter(|client| client.blocked.is_none()) else { return count };
        if client.fetching.waits() && !client.hung_up {
            client.blocked = Some(Blocked::Pause);
            return 0;
        }
        let (served, is_second) = (
            usize::from(std::mem::take(&mut client.fetching.requests)),
            std::mem::take(&mut client.fetching.looks_again),
        );
        let count = if served > 0 { count.min(served) } else { count };
        if served > 0 && !is_second {
            return count;
        }
        // The stream of another node is not held, because changes of role rely on all of it being applied.
        let (id, can_be_held) = (client.id, !client.is_applied() && !client.hung_up);
        let Wanted { fetches, requests: served, leads_on } = cold_values_of(node, key, requests.take(count));
        if fetches.is_empty() {
            return if served > 0 { served } else { count };
        }
        let left = fetches.len() as u32;
        fetches.into_iter().for_each(|fetch| self.start_fetch(fetch, Some((key, id))));
        let Some(client) = node.clients.get_mut(key) else { return count };
        client.fetching.left += left;
        if can_be_held {
            (client.fetching.requests, client.blocked) = (served as u8, Some(Blocked::Pause));
            client.fetching.looks_again = leads_on && !is_second;
            return 0;
        }
        let Fetches { readers, running } = &mut self.fetches;
        readers.prefer(|fetch| {
            running.get(&fetch.locator()).is_some_and(|waiters| waiters.contains(&(key, id)))
        });
        while node.clients.get(key).is_some_and(|client| client.fetching.waits()) {
            self.spill_if_behind(node);
            self.submit_fetches(node);
            std::thread::sleep(Duration::from_micros(20));
            self.accept_fetched(node);
        }
        count
    }

    /// Begins to read a cold value.
    pub(super) fn fetch(&mut self, node: &Node<'_>, db: usize, key: &[u8], locator: Locator) {
        node.keyspace.fetch(db, key, locator).into_iter().for_each(|fetch| self.start_fetch(fetch, None));
    }

    /// Begins a read, unless it has begun. `waiter` is the key and the id of a client that waits for it.
    pub(super) fn start_fetch(&mut self, fetch: Fetch, waiter: Option<(ClientKey, u64)>) {
        let Fetches { readers, running } = &mut self.fetches;
        let waiters = running.entry(fetch.locator()).or_insert_with(|| {
            readers.add(fetch);
            SmallVec::new()
        });
        waiters.extend(waiter);
    }

    /// Passes the reads that were begun to their threads. No tick ends without this.
    pub(super) fn submit_fetches(&mut self, node: &Node<'_>) {
        let memory = node.limit.map_or(usize::MAX, |limit| (limit / AHEAD_PART) as usize);
        self.fetches.readers.submit(memory);
    }

    /// Begins to read the value of a key if it is cold, and if few other reads are running.
    pub(super) fn fetch_if_cold(&mut self, node: &Node<'_>, db: usize, key: &[u8]) {
        const FEW: usize = 256;
        let is_calm = self.fetches.running() < FEW;
        if let Some(stub) =
            node.keyspace.peek(At { db, now: 0 }, key).filter(|_| is_calm).and_then(|entry| entry.stub())
        {
            self.fetch(node, db, key, stub.locator);
        }
    }

    /// Takes the values that were read, and wakes the clients that have all theirs.
    pub(super) fn accept_fetched(&mut self, node: &mut Node<'_>) {
        if self.fetches.running() == 0 {
            return;
        }
        for fetched in self.fetches.readers.take() {
            let waiters = self.fetches.running.remove(&fetched.locator()).unwrap_or_default();
            // The command reads a value that has failed once more, and replies with the error.
            if node.keyspace.accept(fetched, node.clock.unix_ms).is_ok() && !waiters.is_empty() {
                self.counts.note_fetch();
            }
            for (key, id) in waiters {
                let Some(client) = node.clients.get_mut(key).filter(|client| client.id == id) else {
                    continue;
                };
                client.fetching.left -= 1;
                if !client.fetching.waits()
                    && client.fetching.requests > 0
                    && client.blocked == Some(Blocked::Pause)
                {
                    client.blocked = None;
                    node.clients.wake(key);
                }
            }
        }
    }
}

/// The cold values and parts of the first requests.
fn cold_values_of<'a>(
    node: &Node<'_>,
    key: ClientKey,
    requests: impl Iterator<Item = (Option<&'static CommandSpec>, SmallVec<[&'a [u8]; 8]>)>,
) -> Wanted {
    let (mut wanted, mut served) = (Wanted::default(), 0);
    let Some(client) = node.clients.get(key).filter(|_| node.keyspace.uses_disk()) else {
        return wanted;
    };
    let (mut db, mut room) = (client.db, node.limit.map_or(u64::MAX, |limit| limit / AHEAD_PART));
    // Returns whether there is room for more.
    let mut add = |spec: &'static CommandSpec, args: Args<'_>| {
        if spec.name == "select" {
            db = args.integer(1).ok().and_then(|db| usize::try_from(db).ok()).unwrap_or(db);
        }
        let before = wanted.fetches.len();
        for at in needed(spec, args) {
            let Some(entry) = node.keyspace.peek(At { db, now: node.clock.unix_ms }, args.at(at)) else {
                continue;
            };
            if let Some(stub) = entry.stub() {
                wanted.fetches.extend(node.keyspace.fetch(db, entry.key, stub.locator));
            } else if entry.value.is_in_parts() {
                let missing = parts::missing(node.keyspace, spec.name, args, at, &entry);
                wanted.fetches.extend(missing.fetches);
                wanted.leads_on |= missing.leads_on;
            }
        }
        let new = wanted.fetches.iter().skip(before);
        let bytes = new.map(|fetch| fetch.locator().size() as u64).sum();
        if node.limit.is_some_and(|limit| bytes > limit / 2) {
            // The first values would have to leave again before the last ones are there.
            wanted.fetches.truncate(before);
        }
        room = room.saturating_sub(bytes);
        room > 0
    };
    let open = client.session.as_ref().and_then(|session| session.transaction.as_ref());
    for (spec, words) in requests {
        served += 1;
        let Some(spec) = spec else { continue };
        if let Some(open) = open.filter(|_| spec.name == "exec") {
            open.commands().all(|(spec, words)| add(spec, Args::new(&words)));
        }
        if !add(spec, Args::new(&words)) {
            break;
        }
    }
    Wanted { requests: served, ..wanted }
}
