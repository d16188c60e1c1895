//! Retries single requests, so that callers keep their finished work while the store fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::failure;
use super::watchdog::Watchdog;
use crate::error::{Error, Result};
use crate::state::lock;

/// How long a failing request is retried.
const RETRY_FOR: Duration = Duration::from_secs(10 * 60);

/// The same, until the endpoint has responded for the first time. An endpoint that never has is probably wrong.
const FIRST_CONTACT: Duration = Duration::from_secs(4);

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// Each timeout doubles the time that the request's next attempt gets, up to this factor.
const MAX_TIMEOUT_FACTOR: u32 = 4;

/// A request is reported once its failures span this long.
const REPORT_FAILING: Duration = Duration::from_secs(8);

/// A request is also reported if no request at all has made progress for this long.
const REPORT_STALLED: Duration = Duration::from_secs(20);

/// The minimum interval between log messages about retries.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum number of concurrent large uploads.
const UPLOAD_PERMITS: u32 = 16;

/// If an upload takes longer, the link is saturated. More concurrency would only increase what an outage interrupts.
const SLOW_UPLOAD: Duration = Duration::from_secs(4);

/// Uploads are sized to take about this long, because a failure wastes the whole upload.
const UPLOAD_TIME: Duration = Duration::from_secs(2);
const MIN_UPLOAD_SIZE: usize = 1 << 20;

/// The requests to one store.
pub(super) struct Requests {
    state: Mutex<State>,
    uploads: Semaphore,
}

#[derive(Default)]
struct State {
    next_id: u64,
    open: BTreeMap<u64, Open>,
    has_contact: bool,
    succeeded: Option<Instant>,
    logged: Option<Instant>,
    /// How many large uploads may run at a time: a power of two, up to [`UPLOAD_PERMITS`].
    concurrency: u32,
    /// What [`UPLOAD_TIME`] allows at the rate of the last large upload.
    upload_size: usize,
}

struct Open {
    action: &'static str,
    object: String,
    watchdog: Arc<Watchdog>,
    /// The last failure, if the request has been failing for [`REPORT_FAILING`].
    failure: Option<String>,
}

/// One request, across its attempts.
pub(super) struct Request<'a> {
    requests: &'a Requests,
    id: u64,
    action: &'static str,
    object: String,
    watchdog: Arc<Watchdog>,
    /// The size of the object that is being created, or 0 for other requests.
    pub upload_bytes: usize,
    failing_since: Option<Instant>,
    backoff: Duration,
    timeout_factor: u32,
}

impl Requests {
    pub(super) fn new() -> Self {
        let state = Mutex::new(State { concurrency: 2, ..State::default() });
        Self { state, uploads: Semaphore::new(UPLOAD_PERMITS as usize) }
    }

    /// Registers a request. `action` and `object` describe it in errors.
    pub(super) fn begin(&self, action: &'static str, object: String) -> Request<'_> {
        let (mut state, watchdog) = (lock(&self.state), Arc::<Watchdog>::default());
        let id = state.next_id;
        state.next_id += 1;
        state.open.insert(
            id,
            Open { action, object: object.clone(), watchdog: Arc::clone(&watchdog), failure: None },
        );
        Request {
            requests: self,
            id,
            action,
            object,
            watchdog,
            upload_bytes: 0,
            failing_since: None,
            backoff: MIN_BACKOFF,
            timeout_factor: 1,
        }
    }

    /// See [`super::Store::upload_size`].
    pub(super) fn upload_size(&self) -> usize {
        lock(&self.state).upload_size.max(MIN_UPLOAD_SIZE)
    }

    /// See [`super::Store::trouble`].
    pub(super) fn trouble(&self) -> Option<Error> {
        let state = lock(&self.state);
        let progress = state.open.values().map(|open| open.watchdog.observed().progressed);
        let progressed = progress.max().flatten().max(state.succeeded);
        let is_stalled = progressed.is_none_or(|time| time.elapsed() >= REPORT_STALLED);
        let failing = state.open.values().find_map(|open| Some((open, open.failure.clone()?)));
        let (open, why) = failing.or_else(|| {
            let is_waiting = |open: &&Open| is_stalled && open.watchdog.observed().waited >= REPORT_STALLED;
            Some((state.open.values().find(is_waiting)?, "the store is not responding".to_owned()))
        })?;
        Some(Error::Store { action: open.action, object: open.object.clone(), why })
    }
}

impl Request<'_> {
    /// Makes one attempt. Returns `None`, after the backoff, if the caller should make another.
    pub(super) async fn attempt<T>(
        &mut self,
        attempt: impl Future<Output = object_store::Result<T>>,
    ) -> Result<Option<T>> {
        let permits = UPLOAD_PERMITS / lock(&self.requests.state).concurrency;
        let is_large = self.is_large_upload();
        let turn = if is_large { self.requests.uploads.acquire_many(permits).await.ok() } else { None };
        let began = Instant::now();
        let outcome = self.watchdog.watch(self.timeout_factor, attempt).await;
        let took = began.elapsed();
        drop(turn);
        lock(&self.requests.state).has_contact |= self.watchdog.observed().has_response;
        let why = match outcome {
            Ok(Ok(value)) => {
                let mut state = lock(&self.requests.state);
                state.succeeded = Some(Instant::now());
                // A small upload, which mostly measures latency, gives a lower bound for the speed of the link.
                let size = (self.upload_bytes as f64 * UPLOAD_TIME.div_duration_f64(took)) as usize;
                state.upload_size = if is_large { size } else { size.max(state.upload_size) };
                if is_large {
                    let wanted =
                        if took < SLOW_UPLOAD { state.concurrency * 2 } else { state.concurrency / 2 };
                    state.concurrency = wanted.clamp(2, UPLOAD_PERMITS);
                }
                return Ok(Some(value));
            }
            Ok(Err(error)) if failure::is_temporary(&error) => failure::describe(&error),
            Ok(Err(error)) => return Err(failure::permanent(self.action, self.object.clone(), &error)),
            Err(idle) => {
                self.note_timeout();
                format!("timed out after {} s without progress", idle.as_secs())
            }
        };
        self.back_off(why).await.map(|()| None)
    }

    /// Whether the request counts towards the limit of concurrent uploads.
    pub(super) const fn is_large_upload(&self) -> bool {
        self.upload_bytes >= super::LARGE
    }

    fn note_timeout(&mut self) {
        let mut state = lock(&self.requests.state);
        if state.has_contact {
            self.timeout_factor = (2 * self.timeout_factor).min(MAX_TIMEOUT_FACTOR);
        }
        if self.is_large_upload() {
            state.concurrency = 1;
        }
    }

    /// Records a temporary failure, and waits until the next attempt is due. Fails if there should be none.
    pub(super) async fn back_off(&mut self, why: String) -> Result<()> {
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let error = Error::Store { action: self.action, object: self.object.clone(), why: why.clone() };
        {
            let mut state = lock(&self.requests.state);
            if failing_for >= if state.has_contact { RETRY_FOR } else { FIRST_CONTACT } {
                return Err(error);
            }
            if state.logged.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
                state.logged = Some(Instant::now());
                tracing::warn!("{error}; retrying");
            }
            if let Some(open) = state.open.get_mut(&self.id) {
                open.failure = (failing_for >= REPORT_FAILING).then_some(why);
            }
        }
        sleep(self.backoff.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        self.backoff = (2 * self.backoff).min(MAX_BACKOFF);
        Ok(())
    }

    /// Forgets the failures so far, because an attempt has achieved something that the next one will not repeat.
    pub(super) fn note_progress(&mut self) {
        (self.failing_since, self.backoff) = (None, MIN_BACKOFF);
        if let Some(open) = lock(&self.requests.state).open.get_mut(&self.id) {
            open.failure = None;
        }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        lock(&self.requests.state).open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use object_store::client::{HttpError, HttpErrorKind};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn unavailable() -> object_store::Error {
        let source = HttpError::new(HttpErrorKind::Request, std::io::Error::other("unavailable")).into();
        object_store::Error::Generic { store: "test", source }
    }

    async fn retried<F: Future<Output = object_store::Result<()>>>(
        requests: &Requests,
        attempt: impl Fn() -> F,
    ) -> Result<()> {
        let mut request = requests.begin(failure::WRITE, "object".to_owned());
        request.upload_bytes = 4 << 20;
        while request.attempt(attempt()).await?.is_none() {}
        Ok(())
    }

    /// An attempt that gets an error response before `end`.
    async fn fails_until(end: Instant) -> object_store::Result<()> {
        Watchdog::current().note_response();
        if Instant::now() < end { Err(unavailable()) } else { Ok(()) }
    }

    async fn trouble_after(requests: &Requests, seconds: u32) -> Option<String> {
        sleep(seconds * SECOND).await;
        requests.trouble().map(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_reported_while_it_lasts_and_the_request_succeeds() {
        let (requests, end) = (Requests::new(), Instant::now() + 300 * SECOND);
        let (outcome, early, later) = tokio::join!(
            retried(&requests, || fails_until(end)),
            trouble_after(&requests, 5),
            trouble_after(&requests, 13)
        );
        outcome.unwrap();
        assert!(end.elapsed() <= MAX_BACKOFF);
        assert_eq!(early, None);
        assert!(later.unwrap().contains("unavailable"));
        assert!(requests.trouble().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn retries_end_quickly_only_if_the_endpoint_has_never_responded() {
        let (requests, began) = (Requests::new(), Instant::now());
        assert!(retried(&requests, || async { Err(unavailable()) }).await.is_err());
        assert!(began.elapsed() < 10 * SECOND);
        retried(&requests, || fails_until(began)).await.unwrap();
        assert!(retried(&requests, || async { Err(unavailable()) }).await.is_err());
        assert!(began.elapsed() >= RETRY_FOR);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_is_neither_repeated_nor_reported() {
        let (requests, attempts) = (Requests::new(), Cell::new(0));
        let upload = || async {
            attempts.set(attempts.get() + 1);
            for _ in 0..100 {
                Watchdog::current().note_sent(64 << 10);
                sleep(10 * SECOND).await;
            }
            Ok(())
        };
        let (outcome, trouble) = tokio::join!(retried(&requests, upload), trouble_after(&requests, 500));
        assert_eq!((outcome.is_ok(), trouble, attempts.get()), (true, None, 1));
        assert_eq!(requests.upload_size(), MIN_UPLOAD_SIZE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_upload_is_reported_and_repeated_and_fewer_uploads_run_at_once() {
        let (requests, should_hang) = (Requests::new(), Cell::new(false));
        let upload = || async {
            Watchdog::current().note_sent(1 << 20);
            sleep(if should_hang.replace(false) { 3600 * SECOND } else { SECOND }).await;
            Ok(())
        };
        let seconds_for_eight = async || {
            let began = Instant::now();
            futures::future::try_join_all((0..8).map(|_| retried(&requests, upload))).await.unwrap();
            began.elapsed().as_secs()
        };
        assert_eq!([seconds_for_eight().await, seconds_for_eight().await], [4, 1]);
        assert!(requests.upload_size() > 7 << 20);
        should_hang.set(true);
        let began = Instant::now();
        let (outcome, trouble) = tokio::join!(retried(&requests, upload), trouble_after(&requests, 25));
        assert!(outcome.is_ok() && began.elapsed() < 60 * SECOND);
        assert!(trouble.unwrap().contains("not responding"));
        assert_eq!(seconds_for_eight().await, 4);
    }
}
