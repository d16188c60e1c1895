//! Copies a server without `PSYNC`: scans its keys, and reads each changed key again.
//!
//! The listener starts before the scan, so every change is seen by one or the other. Whenever changes may have been
//! missed, both sides are scanned and compared. Only client tracking is reliable enough to do without such a comparison
//! at the cutover.

mod changes;
mod digest;
mod keys;
mod patch;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_archive::MigrationPhase;
use kv_source::{ChangeSource, Info, Master};

use self::changes::Listener;
use self::keys::Copier;
use self::patch::Depth;
use crate::error::{Error, Result};
use crate::lock;
use crate::session::{Server, Session};
use crate::throttle::Throttle;
use crate::worker::{Follower, check_role};

/// The number of changed keys that are read together.
const BATCH: usize = 1000;

/// The shortest interval at which changed keys are read.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The most keys that are remembered for a comparison at the cutover. The rest are still copied after each change.
const MAX_UNVERIFIED: usize = 10_000;

/// How often streams that may have been replaced are compared.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);

/// A scan of one database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Copy,
    Compare,
    /// Scans the shard with this feed for keys to delete.
    Surplus(usize),
    /// Updates the streams, because changes to consumer groups are not reported.
    Streams,
}

/// The number of commands that changed keys without naming them. `None` if the server does not count commands.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Unreported {
    databases: Option<u64>,
    streams: Option<u64>,
}

impl Unreported {
    fn of(info: &Info) -> Self {
        const STREAM_READS: [&str; 6] = ["xinfo", "xlen", "xpending", "xrange", "xread", "xrevrange"];
        Self {
            databases: info.calls_of(|name| ["swapdb", "flushall", "flushdb"].contains(&name)),
            streams: info.calls_of(|name| name.starts_with('x') && !STREAM_READS.contains(&name)),
        }
    }
}

/// The numbers of commands that can replace a stream with one that has the same IDs. Updating a stream in place would
/// not notice that.
#[derive(Clone, Copy)]
struct Replacements {
    /// Commands that create a whole value.
    keys: Option<u64>,
    entries: Option<u64>,
}

impl Replacements {
    fn of(info: &Info) -> Self {
        Self {
            keys: info.calls_of(|name| ["rename", "renamenx", "restore", "copy", "move"].contains(&name)),
            entries: info.calls_of(|name| name == "xadd"),
        }
    }

    /// Whether a stream of this length can have been created since `before`.
    fn may_include(self, before: Self, length: u64) -> bool {
        let added = self.entries.zip(before.entries).and_then(|(now, before)| now.checked_sub(before));
        self.keys != before.keys || added.is_none_or(|added| added >= length)
    }
}

struct Link<'a> {
    master: Master,
    listener: Listener,
    copier: Copier<'a>,
    unreported: Unreported,
    /// As of the last two refreshes, because the name of a changed key can arrive after the statistics.
    replacements: [Replacements; 2],
    /// The scans that remain, with their databases, and the position in the first one.
    passes: VecDeque<(Pass, u64)>,
    cursor: Vec<u8>,
}

pub(crate) struct Scanner<'a> {
    session: &'a Arc<Session>,
    server: &'a Server,
    link: Option<Link<'a>>,
    /// Every database that has had keys. Empty before the first connection.
    databases: BTreeSet<u64>,
    /// Whether changes may have been missed since the last comparison began.
    needs_comparison: bool,
    /// Keys that changed too often to be compared.
    unverified: BTreeSet<(u64, Vec<u8>)>,
    /// Streams that were updated in place, but may have been replaced.
    suspect_streams: BTreeSet<(u64, Vec<u8>)>,
    throttle: Throttle,
    refresh_at: Instant,
    audit_at: Instant,
}

impl<'a> Scanner<'a> {
    pub fn new(session: &'a Arc<Session>, server: &'a Server) -> Self {
        let (databases, unverified, suspect_streams, throttle) = Default::default();
        Self {
            session,
            server,
            link: None,
            databases,
            needs_comparison: false,
            unverified,
            suspect_streams,
            throttle,
            refresh_at: Instant::now(),
            audit_at: Instant::now(),
        }
    }

    fn take_link(&mut self) -> Result<Link<'a>> {
        if let Some(link) = self.link.take() {
            return Ok(link);
        }
        let master = self.server.master();
        let (listener, mut copier) =
            (Listener::start(self.session, self.server)?, Copier::new(self.session, self.server)?);
        let (info, is_first) = (copier.source.connection.statistics()?, self.databases.is_empty());
        check_role(self.server, &master, &info)?;
        lock(&self.server.status).changes = Some(listener.source);
        self.databases.extend(info.databases());
        let mut link = Link {
            master,
            listener,
            copier,
            unreported: Unreported::of(&info),
            replacements: [Replacements::of(&info); 2],
            passes: VecDeque::new(),
            cursor: Vec::new(),
        };
        if is_first {
            self.server.enter(MigrationPhase::Copying);
            let comparison = (link.listener.source == ChangeSource::Tracking).then_some(Pass::Compare);
            self.schedule(&mut link, [Pass::Copy].into_iter().chain(comparison));
        } else {
            lock(&self.server.status).is_comparing = true;
            self.schedule_comparison(&mut link);
        }
        Ok(link)
    }

    fn schedule(&self, link: &mut Link<'_>, passes: impl IntoIterator<Item = Pass>) {
        link.passes
            .extend(passes.into_iter().flat_map(|pass| self.databases.iter().map(move |db| (pass, *db))));
    }

    /// Replaces all scheduled scans with a complete comparison. Deletions come first, because they free memory.
    fn schedule_comparison(&mut self, link: &mut Link<'_>) {
        (link.passes, link.cursor, self.unverified, self.needs_comparison) = Default::default();
        self.suspect_streams.clear();
        lock(&self.server.status).keys = 0;
        self.schedule(link, (0..self.session.feeds.len()).map(Pass::Surplus).chain([Pass::Compare]));
    }

    /// Reads the changed keys again. Returns the server's current counters.
    fn refresh(&mut self, link: &mut Link<'_>) -> Result<Unreported> {
        let began = Instant::now();
        link.listener.check()?;
        let changed = std::mem::take(&mut *lock(&self.server.changed));
        // Messages do not name the database, so the list must be at least as recent as the keys.
        let info = link.copier.source.connection.statistics()?;
        check_role(self.server, &link.master, &info)?;
        self.session.check_origin(self.server, &info)?;
        self.databases.extend(info.databases());
        let unreported = Unreported::of(&info);
        self.needs_comparison |= changed.is_incomplete || unreported.databases != link.unreported.databases;
        link.unreported.databases = unreported.databases;
        lock(&self.server.status).lag_bytes = changed.bytes as u64;
        let ([earlier, last], now) = (link.replacements, Replacements::of(&info));
        link.replacements = [last, now];
        let (deferred, mut keys) = (self.throttle.due(began), changed.keys);
        keys.retain(|key| !self.throttle.defers(key, began) && deferred.binary_search(key).is_err());
        self.copy_changed(&mut link.copier, &Vec::from_iter(keys), |length| {
            now.may_include(earlier, length)
        })?;
        self.copy_changed(&mut link.copier, &deferred, |_| true)?;
        link.copier.close_targets();
        self.needs_comparison |= self.suspect_streams.len() >= MAX_UNVERIFIED;
        let mut status = lock(&self.server.status);
        (status.lag_bytes, status.busy_key) = (0, self.throttle.busy_key());
        // Many changes must leave time for the scan, and for the source's clients.
        self.refresh_at = Instant::now() + REFRESH_INTERVAL.max(began.elapsed());
        Ok(unreported)
    }

    /// Copies keys in all databases. `is_suspect` tells whether a stream of some length may have been replaced.
    fn copy_changed(
        &mut self,
        copier: &mut Copier<'_>,
        keys: &[Vec<u8>],
        is_suspect: impl Fn(u64) -> bool,
    ) -> Result<()> {
        for keys in keys.chunks(BATCH) {
            let mut sizes = vec![0; keys.len()];
            for &db in &self.databases {
                let copied = copier.copy(db, keys, Some(Depth::Recent))?;
                for ((key, copied), size) in keys.iter().zip(copied).zip(&mut sizes) {
                    *size += copied.bytes;
                    copied.exists.then(|| self.session.note_write());
                    let has_room = self.suspect_streams.len() < MAX_UNVERIFIED;
                    if copied.kept_entries > 0 && is_suspect(copied.kept_entries) && has_room {
                        self.suspect_streams.insert((db, key.clone()));
                    }
                }
            }
            let now = Instant::now();
            keys.iter().zip(sizes).for_each(|(key, bytes)| self.throttle.note_read(key, bytes, now));
        }
        Ok(())
    }

    /// Compares the streams that may have been replaced.
    fn audit(&mut self, copier: &mut Copier<'_>) -> Result<()> {
        for &db in &self.databases {
            let keys = self.suspect_streams.extract_if(.., |(of, _)| *of == db).map(|(_, key)| key).collect();
            self.unverified.extend(copier.repair(db, keys)?.into_iter().map(|key| (db, key)));
        }
        copier.close_targets();
        self.audit_at = Instant::now() + AUDIT_INTERVAL;
        Ok(())
    }

    /// Handles the next batch of the current scan. Returns false if there is none.
    fn advance(&mut self, link: &mut Link<'_>) -> Result<bool> {
        let Link { copier, passes, cursor, .. } = link;
        let Some(&(pass, db)) = passes.front() else { return Ok(false) };
        if cursor.is_empty() && pass != Pass::Copy {
            copier.await_masters()?;
        }
        let keys = match pass {
            Pass::Copy | Pass::Compare => copier.scan(db, cursor, &[])?,
            Pass::Streams => copier.scan(db, cursor, &[b"TYPE", b"stream"])?,
            Pass::Surplus(feed) => copier.remove_surplus(feed, db, cursor).map(|()| Vec::new())?,
        };
        lock(&self.server.status).keys += keys.len() as u64;
        if pass == Pass::Compare {
            let room = MAX_UNVERIFIED.saturating_sub(self.unverified.len());
            self.unverified.extend(copier.repair(db, keys)?.into_iter().take(room).map(|key| (db, key)));
        } else {
            copier.copy(db, &keys, (pass == Pass::Streams).then_some(Depth::Groups))?;
        }
        if cursor.is_empty() {
            passes.pop_front();
            copier.close_targets();
            lock(&self.server.status).is_comparing &= !passes.is_empty();
            match passes.front() {
                None => self.server.enter(MigrationPhase::Following),
                Some((Pass::Compare, _)) if pass == Pass::Copy => {
                    self.server.enter(MigrationPhase::Comparing)
                }
                Some(_) => {}
            }
        }
        Ok(true)
    }

    /// Compares the keys that were changing during the last comparison. Returns one that still differs.
    fn verify_rest(&mut self, copier: &mut Copier<'_>) -> Result<Option<Vec<u8>>> {
        copier.await_masters()?;
        for db in &self.databases {
            let keys = self.unverified.extract_if(.., |(of, _)| of == db).map(|(_, key)| key).collect();
            self.unverified.extend(copier.repair(*db, keys)?.into_iter().map(|key| (*db, key)));
        }
        copier.close_targets();
        Ok(self.unverified.first().map(|(_, key)| key.clone()))
    }
}

impl Follower for Scanner<'_> {
    fn step(&mut self) -> Result<()> {
        let mut link = self.take_link()?;
        let is_filling = lock(&self.server.changed).bytes > self.server.max_changed_bytes / 2;
        if is_filling || Instant::now() >= self.refresh_at {
            let was_verified = link.passes.is_empty() && !self.needs_comparison;
            self.refresh(&mut link)?;
            // Only the first of several comparisons in a row delays a cutover, since they may never end.
            lock(&self.server.status).is_comparing |= was_verified && self.needs_comparison;
        }
        match self.advance(&mut link)? {
            true => {}
            false if self.needs_comparison => self.schedule_comparison(&mut link),
            false if !self.suspect_streams.is_empty() && Instant::now() >= self.audit_at => {
                self.audit(&mut link.copier)?
            }
            false => self.session.sleep(Duration::from_millis(10))?,
        }
        self.link = Some(link);
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        let mut link = self.take_link()?;
        link.listener.synchronize()?;
        self.throttle.expire(Instant::now());
        let unreported = self.refresh(&mut link)?;
        if self.needs_comparison
            || link.listener.source != ChangeSource::Tracking
            || unreported.databases.is_none()
        {
            self.schedule_comparison(&mut link);
        } else if unreported.streams != link.unreported.streams {
            self.schedule(&mut link, [Pass::Streams]);
        }
        // If the cutover is cancelled, later steps complete the scans.
        while !link.passes.is_empty() && self.session.is_cutting_over.load(Ordering::SeqCst) {
            self.advance(&mut link)?;
        }
        self.audit(&mut link.copier)?;
        let differing = self.verify_rest(&mut link.copier)?;
        self.link = Some(link);
        differing.map_or(Ok(()), |key| Err(Error::Differs(key)))
    }
}
