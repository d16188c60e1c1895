//! Requests that wait for something other than a job's reply. The pipeline is empty during the wait.

use std::sync::atomic::Ordering::Relaxed;

use kv_data::command::Args;

use super::Worker;
use super::link::Lane;
use super::links::Unready;
use super::listening::Kind;
use super::login::{is_login_refused, log_out};
use super::serve::{Later, Serve};
use super::tracking::Tracking;
use crate::budget::Reservation;
use crate::freshness::Micros;

/// For this long, `WAIT` polls the nodes' offsets on every attempt.
const EAGER: Micros = 50_000;

/// What a request waits for.
#[derive(Debug)]
pub(super) enum Wait {
    /// `WAIT`: until `count` replicas of each shard have everything that their master had at `since`.
    Replicas { count: i64, since: Micros, until: Option<Micros> },
    /// Until the nodes confirm these subscriptions.
    Subscriptions { kind: Kind, names: Vec<Vec<u8>>, since: Micros, reservation: Reservation },
    /// Until the nodes accept the new tracking options. On failure, `earlier` is restored.
    Tracking { earlier: Option<Tracking>, since: Micros },
    /// Until subscribers have had time to resubscribe on a new master. The request is then retried.
    Subscribers { until: Micros },
    /// Until the slot map is complete. The request is then retried.
    Shards { until: Micros },
    /// Until all workers have answered a query.
    Workers,
}

impl Serve<'_> {
    /// Answers the waiting request if it can be answered now.
    #[inline]
    pub fn resume(&mut self) {
        if let Some(wait) = self.busy.wait.take() {
            self.wait(*wait);
        }
    }

    /// Answers the current request if `wait` is already satisfied, and otherwise parks the client.
    pub fn wait(&mut self, wait: Wait) {
        let unfinished = match wait {
            Wait::Workers => {
                self.busy.wait = Some(Box::new(wait));
                return;
            }
            Wait::Subscribers { until } => (self.hub.now < until).then_some(wait),
            Wait::Shards { until } => (self.hub.now < until && self.hub.awaits_shard()).then_some(wait),
            Wait::Replicas { count, since, until } => {
                (!self.count_replicas(count, since, until)).then_some(wait)
            }
            Wait::Subscriptions { kind, names, since, reservation } => (!self.join(kind, &names, since))
                .then_some(Wait::Subscriptions { kind, names, since, reservation }),
            Wait::Tracking { mut earlier, since } => {
                (!self.start_tracking(&mut earlier, since)).then_some(Wait::Tracking { earlier, since })
            }
        };
        if let Some(wait) = unfinished {
            self.busy.wait = Some(Box::new(wait));
            self.hub.park(self.client);
        }
    }

    /// The error for a request that started waiting for a link at `since`, or `None` if it can keep waiting.
    pub fn hopeless(&mut self, why: Unready, since: Micros) -> Option<Vec<u8>> {
        let may_be_busy = self
            .hub
            .view
            .masters()
            .filter(|node| matches!(why, Unready::Soon) || !node.answers.load(Relaxed));
        let busy_timeouts = may_be_busy.map(|node| node.busy_timeout.load(Relaxed));
        let is_over = self.hub.now.saturating_sub(since) >= busy_timeouts.fold(self.hub.max_wait, u64::max);
        match why {
            Unready::Denied(error) if is_login_refused(&error) => Some(log_out(self.client)),
            Unready::Denied(error) => Some(error),
            Unready::Failed(cause) => is_over.then(|| self.hub.gave_up(&cause)),
            Unready::Soon => is_over.then(|| self.hub.gave_up("the node is not responding")),
        }
    }

    /// Runs `question` on all workers, and then calls `then` with the results.
    pub fn query_workers<T: Send + 'static>(
        &mut self,
        question: impl Fn(&mut Worker) -> T + Clone + Send + 'static,
        then: impl FnOnce(&mut Serve<'_>, Vec<T>) + Send + 'static,
    ) {
        let (crew, index, me) = (self.hub.crew.clone(), self.hub.index, self.client.me);
        self.wait(Wait::Workers);
        self.hub.crew.query_all(question, move |answers| {
            crew.send(index, move |worker| {
                worker.wake(me, |serve| {
                    serve.busy.wait = None;
                    then(serve, answers);
                });
            });
        });
    }

    /// `WAIT`. A node would consider only the writes made on the calling link, so the proxy compares offsets
    /// itself.
    pub fn wait_for_replicas(&mut self, args: Args<'_>) -> Result<(), Later> {
        self.alone()?;
        match (args.integer(1), args.integer(2).map(u64::try_from)) {
            (Err(error), _) => self.refuse(error.to_string()),
            (_, Err(_)) => self.refuse("ERR timeout is not an integer or out of range"),
            (_, Ok(Err(_))) => self.refuse("ERR timeout is negative"),
            (Ok(count), Ok(Ok(timeout))) => {
                let since = self.hub.shared.now();
                let until = (timeout > 0).then(|| since.saturating_add(timeout.saturating_mul(1000)));
                self.wait(Wait::Replicas { count, since, until });
            }
        }
        Ok(())
    }

    fn count_replicas(&mut self, wanted: i64, since: Micros, until: Option<Micros>) -> bool {
        let view = &self.hub.view;
        let written =
            Some(self.client.shards_written(view.map)).filter(|bits| *bits != 0).unwrap_or(u64::MAX);
        let shards = || view.shards.iter().enumerate().filter(|(index, _)| written & 1 << (index % 64) != 0);
        let first_write = self.client.unconfirmed_since.map_or(u64::MAX, u64::from);
        let counts = shards()
            .map(|(_, shard)| shard.replicas.iter().filter(|node| node.as_of.load(Relaxed) > since).count());
        let mut count = counts.min().unwrap_or(0);
        // A new master may be missing the client's writes, even if its replicas have caught up with it.
        let may_be_lost = shards().any(|(_, shard)| shard.master.leads_since.load(Relaxed) > first_write);
        let is_over =
            may_be_lost || until.is_some_and(|until| self.hub.now >= until) || self.hub.ending.is_some();
        let is_reached = i64::try_from(count).is_ok_and(|count| count >= wanted);
        if !is_reached && !is_over {
            // Back off the extra probes as the wait gets longer.
            if self.hub.random.u64(..=self.hub.now.saturating_sub(since)) < EAGER {
                shards().flat_map(|(_, shard)| shard.nodes()).for_each(|node| node.hurry.notify_one());
            }
            return false;
        }
        if may_be_lost {
            count = 0;
        }
        self.client.unconfirmed_since.take_if(|_| may_be_lost || (is_reached && count > 0));
        self.answer(|reply| reply.count(count));
        true
    }

    pub fn waits_for_replicas(&self) -> bool {
        matches!(self.busy.wait.as_deref(), Some(Wait::Replicas { .. }))
    }

    /// Makes the node cancel the client's blocking command. An element that is already in flight still
    /// reaches the client.
    pub fn release_blocked(&mut self) {
        for key in
            self.client.extras.iter().flat_map(|extras| &extras.links).filter(|key| key.lane == Lane::Own)
        {
            let link = self.hub.links.find(key).and_then(|index| self.hub.links.all.get_mut(index));
            if let Some(link) = link.filter(|link| link.is_blocked() && !link.has_unsent()) {
                link.socket.finish();
            }
        }
        self.hub.park(self.client);
    }
}
