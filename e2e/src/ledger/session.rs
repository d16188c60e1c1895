//! A ledger session: starts the writers, serves queries while they run, then stops them and verifies the
//! data.

use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::book::{Book, Clock, Kind, Outcome};
use super::check::judge;
use super::lane::{self, Shared};
use super::outage::{Outage, outages};
use super::readback::read_back;
use super::report::{LaneReport, Report, Tally};
use super::route::{Access, hash_tags};
use super::{Error, cluster_lane};

const REFRESH: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(10);
/// Number of keys that a single-shard writer cycles through, each in a different slot.
const KEYS_PER_LANE: usize = 16;

/// Options for a ledger session.
#[derive(Clone, Debug)]
pub struct Options {
    /// How to reach the cluster.
    pub access: Access,
    /// Interval between the starts of a writer's consecutive writes.
    pub pace: Duration,
    /// Number of writers per shard.
    pub lanes_per_shard: usize,
    /// Number of cluster client writers, which cover all slots.
    pub cluster_lanes: usize,
    /// How long the cluster may take to acknowledge the first writes.
    pub start_within: Duration,
    /// Whether writers use long reply timeouts. Otherwise they abandon an unresponsive master after one
    /// second, which lets them measure outages.
    pub patient: bool,
}

impl Options {
    /// The defaults: one writer per shard and one cluster client writer, each writing every 2 ms.
    #[must_use]
    pub fn new(access: Access) -> Self {
        Self {
            access,
            pace: Duration::from_millis(2),
            lanes_per_shard: 1,
            cluster_lanes: 1,
            start_within: Duration::from_secs(30),
            patient: false,
        }
    }
}

/// A running ledger session.
pub struct Session {
    books: Vec<Arc<Mutex<Book>>>,
    shared: Shared,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    prefix: String,
    shards: usize,
    stopped_us: Option<u64>,
}

impl Session {
    /// Starts the writers, and waits until each has an acknowledged write.
    ///
    /// # Errors
    /// If there is no slot map, or a writer gets no acknowledgment in time.
    pub async fn start(options: Options) -> Result<Self, Error> {
        let routes = options.access.routes(&[], options.start_within).await?;
        let (stop, stopped) = watch::channel(false);
        let prefix = format!("ledger-{:08x}:", fastrand::u32(..));
        let tags = hash_tags(&routes, KEYS_PER_LANE * options.lanes_per_shard);
        let mut session = Self {
            books: Vec::new(),
            shards: routes.shards.len(),
            shared: Shared {
                access: options.access.clone(),
                clock: Clock::start(),
                routes: Arc::new(RwLock::new(routes)),
                stop: stopped,
                pace: options.pace,
                patient: options.patient,
            },
            stop,
            tasks: Vec::new(),
            prefix,
            stopped_us: None,
        };
        session.tasks.push(tokio::spawn(refresh(session.shared.clone())));
        for (shard, tags) in tags.iter().enumerate() {
            for (n, tags) in tags.chunks(KEYS_PER_LANE).enumerate() {
                let name = format!("s{shard}.{n}");
                let keys = tags.iter().map(|tag| format!("{}{{{tag}}}:{name}", session.prefix)).collect();
                let book = session.open(Book::new(name, Some(shard), Kind::Append(keys)));
                session.tasks.push(tokio::spawn(lane::run(book, session.shared.clone())));
            }
        }
        for n in 0..options.cluster_lanes {
            let name = format!("c{n}");
            let keys = Kind::Fresh(format!("{}{name}:", session.prefix));
            let connection = cluster_lane::connect_as(&options.access, options.patient).await?;
            let book = session.open(Book::new(name, None, keys));
            session.tasks.push(tokio::spawn(cluster_lane::run(book, connection, session.shared.clone())));
        }
        session.acknowledged_since(0, options.start_within).await?;
        Ok(session)
    }

    fn open(&mut self, book: Book) -> Arc<Mutex<Book>> {
        let book = Arc::new(Mutex::new(book));
        self.books.push(book.clone());
        book
    }

    /// The current Unix time in microseconds, on the session's clock.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.shared.clock.now_us()
    }

    /// When the writers were stopped, or now.
    fn end_us(&self) -> u64 {
        self.stopped_us.unwrap_or_else(|| self.now_us())
    }

    /// Waits until every writer has an acknowledged write that started after `since_us`.
    ///
    /// # Errors If the wait takes longer than `within`.
    pub async fn acknowledged_since(&self, since_us: u64, within: Duration) -> Result<(), Error> {
        let started = Instant::now();
        loop {
            let waiting: Vec<String> =
                self.books.iter().filter_map(|book| waits(&lock(book), since_us)).collect();
            if waiting.is_empty() {
                return Ok(());
            }
            if started.elapsed() > within {
                let (waited_s, lanes) = (within.as_secs(), waiting.join(", "));
                return Err(Error::NoAcknowledgement { waited_s, lanes, tally: self.tally().to_string() });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The write counts so far.
    #[must_use]
    pub fn tally(&self) -> Tally {
        Tally::sum(self.books.iter().map(|book| Tally::of([&*lock(book)])))
    }

    /// The outages that ended after `since_us` and lasted at least `min_us`, limited to the `max` longest
    /// per shard.
    #[must_use]
    pub fn outages(&self, since_us: u64, min_us: u64, max: usize) -> Vec<Outage> {
        let books: Vec<Book> = self.books.iter().map(|book| lock(book).clone()).collect();
        outages_of(&books, self.shards, Span { since_us, min_us, max, now_us: self.end_us() })
    }

    /// Stops the writers, and returns when the outcome of each write is known.
    pub async fn stop(&mut self) {
        self.stopped_us.get_or_insert(self.shared.clock.now_us());
        self.stop.send_replace(true);
        for task in self.tasks.drain(..) {
            // A writer that has already exited has nothing left to record.
            let _ended = task.await;
        }
    }

    /// Stops the writers, then reads back and verifies all writes.
    ///
    /// # Errors
    /// If the data cannot be read back in time.
    pub async fn finish(mut self, within: Duration) -> Result<Report, Error> {
        self.stop().await;
        let now_us = self.end_us();
        let books: Vec<Book> = self.books.iter().map(|book| lock(book).clone()).collect();
        let longest = outages_of(&books, self.shards, Span { since_us: 0, min_us: 0, max: 1, now_us });
        let known: Vec<String> = self.shared.routes().nodes().cloned().collect();
        let read = read_back(&self.shared.access, &known, &books, &self.prefix, within).await?;
        let lanes = books
            .iter()
            .map(|book| LaneReport { lane: book.lane.clone(), shard: book.shard, tally: Tally::of([book]) })
            .collect();
        Ok(Report { lanes, longest, verdict: judge(&books, &read.found, &read.strays) })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// A filter for outages.
struct Span {
    since_us: u64,
    min_us: u64,
    max: usize,
    now_us: u64,
}

fn outages_of(books: &[Book], shards: usize, span: Span) -> Vec<Outage> {
    let books: Vec<&Book> = books.iter().collect();
    let lanes = |shard| books.iter().any(|book| book.shard == shard);
    let shards = (0..shards).map(Some).chain([None]).filter(|&shard| lanes(shard));
    shards
        .flat_map(|shard| {
            let mut found = outages(&books, shard, span.since_us, span.min_us, span.now_us);
            found.truncate(span.max);
            found
        })
        .collect()
}

fn lock(book: &Mutex<Book>) -> std::sync::MutexGuard<'_, Book> {
    book.lock().unwrap_or_else(PoisonError::into_inner)
}

fn waits(book: &Book, since_us: u64) -> Option<String> {
    let fresh = |attempt: &&super::Attempt| attempt.began_us >= since_us;
    let mut newest = book.attempts.iter().rev().take_while(fresh);
    let acked = newest.any(|attempt| attempt.outcome == Outcome::Acked);
    (!acked).then(|| book.lane.clone())
}

/// Periodically refreshes the topology, cycling through the known nodes and seeds.
async fn refresh(shared: Shared) {
    let mut turn = 0_usize;
    while !*shared.stop.borrow() {
        let routes = shared.routes();
        let known: Vec<&String> = routes.nodes().chain(&shared.access.seeds).collect();
        let address = known.get(turn.checked_rem(known.len()).unwrap_or(0)).map(|address| (*address).clone());
        turn = turn.wrapping_add(1);
        if let Some(address) = address
            && let Ok(fresh) = shared.access.routes_from(&address).await
            && fresh.complete()
            && fresh.shards.len() == routes.shards.len()
        {
            *shared.routes.write().unwrap_or_else(PoisonError::into_inner) = fresh;
        }
        tokio::time::sleep(REFRESH).await;
    }
}
