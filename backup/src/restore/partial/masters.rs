//! Sends `KV RESTORE` to the masters. Every request can be repeated, so it is retried through write pauses, failovers
//! and slot migrations.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_archive::PartialMethod;
use kv_client::{Connection, Master, Nodes};
use kv_protocol::backup::keys::{Answer, Counts, Job, REFUSED};
use kv_types::slot::SlotSet;
use kv_wire::{Command, Reply};
use tokio::time::sleep;

use super::spool::Key;
use super::{Failure, Result, Task};
use crate::error::Error;
use crate::state::GRACE;

/// The delays after a failure and after a write pause.
pub(super) const RETRY: Duration = Duration::from_millis(200);
const PAUSED: Duration = Duration::from_millis(10);

/// Longer than a master waits for its replicas before it replies with an error.
const TIMEOUT: Duration = Duration::from_secs(15);

fn cluster_error(why: impl ToString) -> Error {
    Error::Node { node: "the cluster".to_owned(), why: why.to_string() }
}

/// The error for a reply that does not belong to the request.
pub(super) fn unexpected(answer: &Answer) -> Failure {
    cluster_error(format_args!("a master has sent the unexpected reply {answer:?}")).into()
}

/// Divides `slots` among the shards that own them. Fails if a slot has no owner.
pub(super) fn owners(nodes: &Nodes, slots: &SlotSet) -> crate::error::Result<Vec<(u16, SlotSet)>> {
    let (map, mut rest, mut owners) = (nodes.map(), slots.clone(), Vec::new());
    for config in map.iter().flat_map(|map| &map.shards).filter(|config| config.source.is_none()) {
        let own = rest.clone().intersection(&config.slots);
        rest = rest.without(&own);
        owners.extend((!own.is_empty()).then_some((config.shard, own)));
    }
    match rest.len() {
        0 => Ok(owners),
        count => Err(cluster_error(format_args!("{count} slots have no master"))),
    }
}

pub(super) struct Masters<'a> {
    pub task: &'a Task<'a>,
    job: Vec<u8>,
    all: BTreeMap<u16, Master>,
    /// How long a request is retried. `None` means forever.
    timeout: Option<Duration>,
}

impl<'a> Masters<'a> {
    pub(super) fn new(task: &'a Task<'a>, timeout: Option<Duration>) -> Self {
        let (id, scope) = (task.order.id.clone(), &task.order.scope);
        let job = Job { id, groups: scope.groups.clone(), replaces: scope.method == PartialMethod::Replace };
        Self { task, job: serde_json::to_vec(&job).unwrap_or_default(), all: BTreeMap::new(), timeout }
    }

    /// Sends a request about the leading `keys` that belong to one shard. `add` appends the arguments for the key
    /// with the given index. Returns the answer and the number of keys.
    pub(super) async fn query(
        &mut self,
        verb: &str,
        keys: &[Key],
        add: impl Fn(&mut Command, usize, &Key) + Send + Sync,
    ) -> Result<(Answer, usize)> {
        let began = Instant::now();
        loop {
            let (map, slot) = (self.task.nodes.map(), keys.first().map_or(0, |key| key.slot));
            let owner = map.as_ref().and_then(|map| map.shards.iter().find(|one| one.slots.contains(slot)));
            let Some(owner) = owner else {
                self.back_off(began, Some(cluster_error(format!("slot {slot} has no master")))).await?;
                continue;
            };
            let count = keys.iter().take_while(|key| owner.slots.contains(key.slot)).count();
            let mut command = self.command(verb, owner.shard);
            keys.iter().take(count).enumerate().for_each(|(index, key)| add(&mut command, index, key));
            match self.call(owner.shard, &command).await {
                Ok(Answer::Paused) => self.back_off(began, None).await?,
                Ok(answer) => return Ok((answer, count)),
                Err(error) => self.back_off(began, Some(error)).await?,
            }
        }
    }

    /// Sends `COUNT` or `CLEAR` to the owners of the selected slots, until their replies cover each of those slots
    /// exactly once. Returns the sum of the replies.
    pub(super) async fn query_all(&mut self, verb: &str) -> Result<Counts> {
        let (began, wanted) = (Instant::now(), &self.task.order.scope.slots);
        loop {
            let (mut rest, mut sum, mut failure) = (wanted.clone(), Counts::default(), None);
            let map = self.task.nodes.map();
            let shards = map.as_ref().map(|map| map.shards.as_slice()).unwrap_or_default();
            for config in shards {
                if config.slots.is_disjoint(wanted) {
                    continue;
                }
                let command = self.command(verb, config.shard);
                match self.call(config.shard, &command).await {
                    Ok(Answer::Counts(slots, counts))
                        if rest.is_superset(&slots.clone().intersection(wanted)) =>
                    {
                        (rest, sum) = (rest.without(&slots), sum.plus(counts));
                    }
                    Ok(_) => {}
                    Err(error) => failure = Some(error),
                }
            }
            if rest.is_empty() {
                return Ok(sum);
            }
            self.back_off(began, failure).await?;
        }
    }

    fn command(&self, verb: &str, shard: u16) -> Command {
        let mut command = self.task.nodes.command_of("KV RESTORE", verb, shard);
        command.bytes(&self.job);
        command
    }

    async fn call(&mut self, shard: u16, command: &Command) -> crate::error::Result<Answer> {
        let _requesting = self.task.requesting.lock().await;
        let master = self.all.entry(shard).or_insert_with(|| Master::new(shard));
        let read = |connection: &Connection, reply: Reply| connection.parse(reply.value().bytes());
        Ok(master.call_within(self.task.nodes, command, TIMEOUT, read).await?)
    }

    /// Waits before the next attempt at a request, or fails if there should be none. `error` is `None` after a write
    /// pause.
    async fn back_off(&self, began: Instant, error: Option<Error>) -> Result<()> {
        let delay = if error.is_some() { RETRY } else { PAUSED };
        let error = error.unwrap_or_else(|| cluster_error("writes are paused, or slots have no master"));
        if let Error::Node { node, why } = &error {
            if let Some(why) = why.strip_prefix(REFUSED) {
                return Err(Failure::Refused(format!("{node}:{why}")));
            }
            // A restore that has begun waits instead, since the node may be updated.
            if why.contains("update spec.image") && self.timeout.is_some() {
                return Err(error.into());
            }
        }
        if self.timeout.is_some_and(|timeout| began.elapsed() > timeout) {
            return Err(error.into());
        }
        if began.elapsed() > GRACE {
            self.task.notify(|report| _ = report.problem.get_or_insert_with(|| error.to_string()));
        }
        sleep(delay).await;
        Ok(())
    }
}
