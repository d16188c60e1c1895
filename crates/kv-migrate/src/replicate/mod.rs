//! Copies a server as its replica: routes its snapshot, and then its replication stream.

pub(crate) mod link;
mod route;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_archive::{MigrationPhase, module_of_command};
use kv_data::command::Args;
use kv_source::{Connection, Info, Master};

use self::link::{Command, Position};
use self::route::{Route, Router};
use crate::error::{Error, Result};
use crate::lock;
use crate::output::Output;
use crate::read::{Entry, Features, dump};
use crate::session::{Server, Session};
use crate::throttle::Throttle;
use crate::worker::{Follower, check_role};

/// How long one step waits for commands, and the most that it handles.
const POLL: Duration = Duration::from_millis(10);
const BATCH: usize = 10_000;

/// How often the offset is acknowledged and stale keys are read.
const INTERVAL: Duration = Duration::from_millis(200);

/// How long the stream may be silent although the server has more.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of stale keys that are requested together.
const READS: usize = 16;

struct Link {
    stream: Connection,
    requests: Connection,
    /// When the stream last advanced, or was known to be complete.
    heard: Instant,
}

pub(crate) struct Replica<'a> {
    session: &'a Session,
    server: &'a Server,
    link: Option<Link>,
    /// The master that `link` was opened for.
    master: Master,
    /// The end of the last routed command. `None` before the snapshot.
    position: Option<Position>,
    router: Router,
    throttle: Throttle,
    output: Output<'a>,
    poll_at: Instant,
    read_at: Instant,
}

impl<'a> Replica<'a> {
    pub fn new(session: &'a Session, server: &'a Server) -> Self {
        let (output, now, router) = (Output::new(session, server), Instant::now(), Router::default());
        Self {
            session,
            server,
            link: None,
            master: server.master(),
            position: None,
            router,
            throttle: Throttle::default(),
            output,
            poll_at: now,
            read_at: now,
        }
    }

    fn offset(&self) -> u64 {
        self.position.as_ref().map_or(0, |position| position.offset)
    }

    fn take_link(&mut self) -> Result<Link> {
        if let Some(link) = self.link.take() {
            return Ok(link);
        }
        // After a failover, keys may have been read with writes that the new master does not have.
        self.router.forget_reads();
        self.master = self.server.master();
        let mut stream = self.session.connect(self.server)?;
        let info = stream.info("")?;
        check_role(self.server, &self.master, &info)?;
        let position = link::psync(&mut stream, self.position.as_ref())?;
        lock(&self.server.status).problem = None;
        let mut has_marker = false;
        if self.position.is_none() {
            has_marker = link::await_snapshot(&mut stream)?;
            self.load(&mut stream)?;
        }
        self.position = Some(position);
        has_marker.then(|| link::skip_marker(&mut stream)).transpose()?;
        Ok(Link { stream, requests: self.session.connect(self.server)?, heard: Instant::now() })
    }

    fn load(&mut self, stream: &mut Connection) -> Result<()> {
        self.server.enter(MigrationPhase::Copying);
        let outcome = dump::read_snapshot(self.session, &mut *stream, |chunk| {
            lock(&self.server.status).keys += u64::from(chunk.is_last);
            self.router.add_database(chunk.db);
            self.output.write(chunk.db, chunk.key, |out| out.extend_from_slice(chunk.commands))
        })?;
        let aux = outcome.map_err(|cause| Error::Snapshot { server: stream.address.clone(), cause })?;
        self.session.findings.note_modules(self.session, &aux.modules);
        self.router.select(aux.repl_stream_db.unwrap_or(0).into());
        self.output.flush()?;
        self.server.enter(MigrationPhase::Following);
        Ok(())
    }

    /// Routes the commands that have arrived.
    fn receive(&mut self, link: &mut Link) -> Result<()> {
        if !link.stream.poll(POLL)? {
            return Ok(());
        }
        let mut command = Command::default();
        for _ in 0..BATCH {
            let offset = self.offset() + command.read(&mut link.stream)?;
            self.apply(link, &command, offset)?;
            self.position.iter_mut().for_each(|position| position.offset = offset);
            if !link.stream.has_input() {
                break;
            }
        }
        self.server.note_offset(self.offset());
        self.output.flush()?;
        link.heard = Instant::now();
        Ok(())
    }

    fn apply(&mut self, link: &mut Link, command: &Command, offset: u64) -> Result<()> {
        let (words, session) = (command.words(), self.session);
        let (args, db) = (Args::new(&words), self.router.db);
        let is_any = |names: &[&str]| names.iter().any(|name| args.is(0, name));
        if is_any(&["restore-asking"]) {
            return Err(Error::TopologyChanged);
        }
        // A payload may have an unsupported type, and the copy may lack the key that another is created from.
        let may_lack_keys = session.findings.has_skipped.load(Ordering::Relaxed);
        let needs_read =
            is_any(&["restore"]) || (may_lack_keys && is_any(&["rename", "renamenx", "copy", "move"]));
        let route = self.router.route(&session.placement, args, offset, !command.is_truncated && !needs_read);
        if !matches!(route, Route::Skip | Route::Unknown) && !is_any(&["del", "unlink", "hdel"]) {
            session.note_write();
        }
        match route {
            Route::Skip => Ok(()),
            Route::Forward(keys) => {
                keys.iter().skip(1).for_each(|at| self.output.note_key(db, args.at(*at)));
                keys.first().map_or(Ok(()), |at| self.output.command(db, args.at(*at), &words))
            }
            Route::Split { keys, width } => keys.into_iter().try_for_each(|at| {
                let part = args.from(at).get(..width).unwrap_or_default();
                self.output.command(db, args.at(at), &[&[args.at(0)], part].concat())
            }),
            Route::Effects(effects) => effects.iter().try_for_each(|(at, words)| {
                self.output.command(db, args.at(*at), &words.iter().map(AsRef::as_ref).collect::<Vec<_>>())
            }),
            Route::Broadcast if session.servers.len() == 1 && !(may_lack_keys && is_any(&["swapdb"])) => {
                self.output.broadcast(db, &words)
            }
            Route::Broadcast => Err(Error::Flushed(link.stream.address.clone())),
            Route::Unknown => self.invalidate_unknown(&mut link.requests, args),
        }
    }

    /// Asks the server for the keys of a command that the nodes do not have.
    fn invalidate_unknown(&mut self, requests: &mut Connection, args: Args<'_>) -> Result<()> {
        let (name, placement) =
            (args.at(0).to_ascii_lowercase().escape_ascii().to_string(), &self.session.placement);
        if module_of_command(&name).is_some_and(|module| placement.settings.exclude.has_module(module)) {
            self.session.findings.has_skipped.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let unroutable = || Error::Unroutable(name.to_uppercase());
        match requests.call(&[&[&b"COMMAND"[..], b"GETKEYS"], args.all()].concat()) {
            // A script can change keys that it does not declare.
            Ok(keys) if name.starts_with("eval") || keys.value().items().is_empty() => {
                return Err(unroutable());
            }
            Ok(keys) => {
                keys.value().items().iter().for_each(|key| self.router.invalidate(placement, key.bytes()))
            }
            Err(kv_source::Error::Refused { .. }) => return Err(unroutable()),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// The offset in a reply to `INFO`, provided that it belongs to the stream being read.
    fn offset_in(&self, info: &Info, connection: &Connection) -> Result<u64> {
        check_role(self.server, &self.master, info)?;
        let is_ours = info
            .text("master_replid")
            .is_none_or(|id| self.position.as_ref().is_some_and(|own| own.id == id));
        let offset = info.number("master_repl_offset").filter(|_| is_ours);
        offset.ok_or_else(|| {
            Error::NotReady(format!("the replication ID of {} has changed", connection.address))
        })
    }

    /// Acknowledges the stream, and returns the server's offset.
    fn poll(&mut self, link: &mut Link) -> Result<u64> {
        link.stream.push(&[b"REPLCONF", b"ACK", self.offset().to_string().as_bytes()]);
        let end = self.offset_in(&link.requests.info("replication")?, &link.requests)?;
        lock(&self.server.status).lag_bytes =
            end.saturating_sub(self.offset()) + self.router.stale_bytes as u64;
        if end <= self.offset() {
            link.heard = Instant::now();
        } else if link.heard.elapsed() > STALL_TIMEOUT && !link.stream.poll(POLL)? {
            return Err(link.stream.failed(std::io::ErrorKind::TimedOut.into()).into());
        }
        self.poll_at = Instant::now() + INTERVAL;
        Ok(end)
    }

    /// Reads the stale keys again. Each is read in a transaction that also returns the server's offset.
    fn read_stale(&mut self, requests: &mut Connection) -> Result<()> {
        let (began, changed) = (Instant::now(), std::mem::take(&mut *lock(&self.server.changed)));
        changed.keys.iter().for_each(|key| self.router.invalidate(&self.session.placement, key));
        // Deferred keys remain stale, so the router lists them too.
        self.throttle.due(began);
        let mut keys = self.router.unread(self.offset());
        keys.retain(|key| !self.throttle.defers(key, began));
        if changed.is_incomplete || self.router.stale_bytes > self.server.max_changed_bytes {
            return Err(Error::TooManyChanges);
        }
        if !keys.is_empty() {
            if !self.server.survey.can_dump
                || requests.attempt("MULTI")?.is_err()
                || requests.attempt("EXEC")?.is_err()
            {
                return Err(Error::Unroutable(
                    "a command whose keys must be read with MULTI and DUMP".to_owned(),
                ));
            }
            let features = Features::of(requests, true)?;
            for batch in keys.chunks(READS) {
                batch.iter().for_each(|key| self.request_key(requests, features, key));
                batch.iter().try_for_each(|key| self.receive_key(requests, features, key))?;
            }
        }
        lock(&self.server.status).busy_key = self.throttle.busy_key();
        // Many stale keys must leave time for the stream, and for the source's clients.
        self.read_at = Instant::now() + INTERVAL.max(2 * began.elapsed());
        self.output.flush()
    }

    fn request_key(&self, requests: &mut Connection, features: Features, key: &[u8]) {
        requests.push(&[b"MULTI"]);
        requests.push(&[b"INFO", b"replication"]);
        for db in &self.router.databases {
            requests.push(&[b"SELECT", db.to_string().as_bytes()]);
            features.request_entry(requests, key);
            requests.push(&[b"DUMP", key]);
        }
        requests.push(&[b"EXEC"]);
    }

    fn receive_key(&mut self, requests: &mut Connection, features: Features, key: &[u8]) -> Result<()> {
        let (queued, before) = (1 + 4 * self.router.databases.len(), requests.received());
        (0..=queued).try_for_each(|_| requests.header().map(drop))?;
        if requests.array()? != queued {
            return Err(requests.unexpected().into());
        }
        let offset = self.offset_in(&Info::new(requests.reply()?.value().bytes()), requests)?;
        for &db in &self.router.databases {
            requests.header()?;
            let expire_at = match features.entry(requests)? {
                Entry::Value { expire_at, .. } => expire_at,
                entry => {
                    if let Entry::Unsupported(name) = entry {
                        self.session.findings.note_unsupported(self.session, db, key, &name);
                    }
                    requests.bulk()?.map(|length| requests.contents(length, |_| {})).transpose()?;
                    self.output.command(db, key, &[b"UNLINK", key])?;
                    continue;
                }
            };
            dump::copy(self.session, requests, &mut self.output, (db, key, expire_at))?;
        }
        self.router.note_read(key, offset);
        self.throttle.note_read(key, requests.received() - before, Instant::now());
        Ok(())
    }
}

impl Follower for Replica<'_> {
    fn step(&mut self) -> Result<()> {
        let mut link = self.take_link()?;
        if Instant::now() >= self.poll_at {
            self.poll(&mut link)?;
        }
        self.receive(&mut link)?;
        if Instant::now() >= self.read_at || self.router.stale_bytes > self.server.max_changed_bytes / 2 {
            self.read_stale(&mut link.requests)?;
        }
        self.link = Some(link);
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        let mut link = self.take_link()?;
        let end = self.poll(&mut link)?;
        self.link = Some(link);
        while self.offset() < end {
            self.session.check()?;
            self.step()?;
        }
        let mut link = self.take_link()?;
        self.throttle.expire(Instant::now());
        self.read_stale(&mut link.requests)?;
        self.link = Some(link);
        Ok(())
    }
}
