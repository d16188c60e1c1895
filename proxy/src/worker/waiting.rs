//! Requests that wait for something other than the reply to a job. The pipeline is empty meanwhile.

use std::sync::atomic::Ordering::Relaxed;

use kv_data::command::Args;

use super::Worker;
use super::client::Phase;
use super::link::Lane;
use super::links::Unready;
use super::listening::Kind;
use super::serve::{Later, Serve};
use super::tracking::Tracking;
use crate::freshness::Micros;

/// What a request waits for.
#[derive(Debug)]
pub(super) enum Wait {
    /// `WAIT`: this many replicas of each shard have all that their master had at `since`.
    Replicas { count: i64, since: Micros, until: Option<Micros> },
    /// Nodes have confirmed these subscriptions.
    Subscriptions { kind: Kind, names: Vec<Vec<u8>>, since: Micros },
    /// Nodes have accepted the client's new options of tracking. Otherwise the client gets back those it had.
    Tracking { earlier: Option<Tracking>, since: Micros },
    /// All workers have answered a question.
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

    /// Answers the present request now, or has it wait.
    pub fn wait(&mut self, wait: Wait) {
        let unfinished = match wait {
            Wait::Workers => {
                self.busy.wait = Some(Box::new(wait));
                return;
            }
            Wait::Replicas { count, since, until } => {
                (!self.count_replicas(count, since, until)).then_some(wait)
            }
            Wait::Subscriptions { kind, names, since } => {
                (!self.join(kind, &names, since)).then_some(Wait::Subscriptions { kind, names, since })
            }
            Wait::Tracking { mut earlier, since } => {
                (!self.start_tracking(&mut earlier, since)).then_some(Wait::Tracking { earlier, since })
            }
        };
        if let Some(wait) = unfinished {
            self.busy.wait = Some(Box::new(wait));
            self.hub.park(self.client);
        }
    }

    /// The error for a request that has needed a link since `since`; `None` if it can wait longer.
    pub fn hopeless(&self, why: Unready, since: Micros) -> Option<Vec<u8>> {
        let is_over = self.hub.now.saturating_sub(since) >= self.hub.max_wait;
        match why {
            Unready::Denied(error) => Some(error),
            Unready::Failed(cause) => is_over.then(|| self.hub.gave_up(&cause)),
            Unready::Soon => is_over.then(|| self.hub.gave_up("the node does not answer")),
        }
    }

    /// Asks all workers, and goes on with their answers.
    pub fn ask_workers<T: Send + 'static>(
        &mut self,
        question: impl Fn(&mut Worker) -> T + Clone + Send + 'static,
        then: impl FnOnce(&mut Serve<'_>, Vec<T>) + Send + 'static,
    ) {
        let (crew, index, me) = (self.hub.crew.clone(), self.hub.index, self.client.me);
        self.wait(Wait::Workers);
        self.hub.crew.ask_all(question, move |answers| {
            crew.tell(index, move |worker| {
                worker.wake(me, |serve| {
                    serve.busy.wait = None;
                    then(serve, answers);
                });
            });
        });
    }

    /// `WAIT`. A node would count only the writes of the link that asks, so the proxy compares the offsets itself.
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
        let counts = shards()
            .map(|(_, shard)| shard.replicas.iter().filter(|node| node.as_of.load(Relaxed) > since).count());
        let count = counts.min().unwrap_or(0);
        let is_over = until.is_some_and(|until| self.hub.now >= until) || self.hub.ending.is_some();
        if i64::try_from(count).is_ok_and(|count| count < wanted) && !is_over {
            shards().flat_map(|(_, shard)| shard.nodes()).for_each(|node| node.hurry.notify_one());
            return false;
        }
        self.answer(|reply| reply.count(count));
        true
    }

    pub fn waits_for_replicas(&self) -> bool {
        matches!(self.busy.wait.as_deref(), Some(Wait::Replicas { .. }))
    }

    /// Has the node end the client's blocking command. An element that is already on its way still reaches the client.
    pub fn release_blocked(&mut self) {
        let own =
            self.client.extras.iter().flat_map(|extras| &extras.links).filter(|key| key.lane == Lane::Own);
        for key in own {
            let link = self.hub.links.find(key).and_then(|index| self.hub.links.all.get_mut(index));
            match link.filter(|link| link.is_blocked()) {
                Some(link) if link.has_unsent() => self.hub.parked.push(self.client.me),
                Some(link) => link.socket.finish(),
                None => {}
            }
        }
        self.client.reach(Phase::Closing);
    }
}
