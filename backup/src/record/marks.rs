//! Records a mark (a position in the replication stream) in every shard once per second.
//!
//! A client may write to one shard based on a reply from another. The marks therefore form a consistent
//! recovery point only if no shard changes between its own mark and the last one. To ensure this, each master
//! pauses writes (a "hold") until all masters have replied, which takes one round trip, and then confirms
//! that its data is unchanged. A preliminary round without a pause keeps an unreachable master from delaying
//! writes on the others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kv_client::Master;
use kv_protocol::backup::stream::{LONGEST_HOLD_MS, Mark, is_whole};
use kv_wire::Command;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::Recording;
use crate::error::{Error, Result};
use crate::time::now_ms;

const PERIOD: Duration = Duration::from_secs(1);

/// Initial limit on the write pause. It doubles whenever a master fails to reply in time.
const SHORTEST_HOLD_MS: u64 = 10;

/// Maximum write pause, unless no recovery point has been recorded for [`STARVED`]. Masters that are slow for
/// that long already delay their clients, and no backup can complete without a recovery point.
const USUAL_HOLD_MS: u64 = 100;
const STARVED: Duration = Duration::from_secs(10);

/// Number of attempts per period.
const TRIES: usize = 3;

/// Retry delay when slots were in transit between two shards.
const BETWEEN: Duration = Duration::from_millis(150);

/// If the clock is more than this many milliseconds behind the last mark, it is assumed to have been set
/// back. For smaller differences, the archiver waits for it to catch up.
const SET_BACK_MS: u64 = 3000;

type Marks = Vec<(u16, Mark)>;

struct Marker<'a> {
    recording: &'a Recording,
    masters: BTreeMap<u16, Master>,
    hold_ms: u64,
    /// When write pauses started to time out.
    failing_since: Option<Instant>,
    /// Each shard's replication ID and data offset at the last mark.
    data: Vec<(String, u64)>,
    users_digest: Option<String>,
}

/// Records marks forever.
pub(super) async fn keep(recording: &Recording) {
    let mut marker = Marker {
        recording,
        masters: BTreeMap::new(),
        hold_ms: SHORTEST_HOLD_MS,
        failing_since: None,
        data: Vec::new(),
        users_digest: None,
    };
    let mut period = interval(PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        period.tick().await;
        let shards = recording.nodes.shards();
        marker.masters.retain(|shard, _| shards.contains(shard));
        for shard in shards {
            marker.masters.entry(shard).or_insert_with(|| Master::new(shard));
        }
        if !marker.masters.is_empty() {
            recording.state.note("marks", marker.mark().await);
        }
    }
}

impl Marker<'_> {
    async fn mark(&mut self) -> Result<()> {
        let mut failure = String::new();
        for _ in 0..TRIES {
            let Some(marks) = self.observe().await? else {
                failure = "not every slot is served by exactly one shard".to_owned();
                sleep(BETWEEN).await;
                continue;
            };
            if let Some((time_ms, marks)) = self.hold(&marks).await {
                self.hold_ms = (self.hold_ms * 3 / 4).clamp(SHORTEST_HOLD_MS, USUAL_HOLD_MS);
                self.failing_since = None;
                return self.take(time_ms, marks).await;
            }
            failure = format!("not all masters replied within {} ms", self.hold_ms);
            let is_starved = self.failing_since.get_or_insert_with(Instant::now).elapsed() >= STARVED;
            // Allow only one long pause per `STARVED` interval, so that a hung master rarely stalls the
            // others.
            self.failing_since.take_if(|_| is_starved);
            self.hold_ms = if is_starved { LONGEST_HOLD_MS } else { (self.hold_ms * 2).min(USUAL_HOLD_MS) };
        }
        Err(Error::Node { node: "cannot record a recovery point".to_owned(), why: failure })
    }

    /// Queries all masters without pausing writes. Returns the marks of those that own slots, or `None`
    /// unless they cover every slot exactly once.
    async fn observe(&mut self) -> Result<Option<Marks>> {
        let nodes = &*self.recording.nodes;
        let mut answers = FuturesUnordered::new();
        for master in self.masters.values_mut() {
            answers.push(async move {
                (
                    master.shard,
                    master.query::<Mark>(nodes, nodes.command("MARK", master.shard).arg(0).arg(0)).await,
                )
            });
        }
        let (mut marks, mut failure) = (Marks::new(), None);
        while let Some((shard, answer)) = answers.next().await {
            match answer {
                Ok(mark) if mark.slots.is_empty() => {}
                Ok(mark) => marks.push((shard, mark)),
                Err(error) => failure = Some(error.into()),
            }
            if is_whole(&marks) {
                return Ok(Some(marks));
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Records the stream positions (marks) of the given shards at a single instant. Returns the time and the marks, or
    /// `None` if a shard changed in the meantime.
    async fn hold(&mut self, seen: &Marks) -> Option<(u64, Marks)> {
        let (nodes, id, hold_ms) = (&*self.recording.nodes, fastrand::u32(1..), self.hold_ms);
        let mut masters: Vec<_> = self
            .masters
            .values_mut()
            .filter(|one| seen.iter().any(|(shard, _)| *shard == one.shard))
            .collect();
        let mut requests = Vec::new();
        for master in &mut masters {
            requests.push(async move {
                let mark = master
                    .query::<Mark>(nodes, nodes.command("MARK", master.shard).arg(id).arg(hold_ms))
                    .await;
                Some((master.shard, mark.ok()?))
            });
        }
        let marks: Option<Marks> = join_all(requests).await.into_iter().collect();
        // Every shard is at its recorded stream position at this instant, provided that its data is still unchanged
        // when writes resume.
        let time_ms = now_ms();
        let mut releases = Vec::new();
        for master in masters {
            releases.push(async move {
                let mut command = nodes.command("RELEASE", master.shard);
                master.call(nodes, command.arg(id), |_, reply| Ok(reply.value().integer())).await
            });
        }
        let is_exact = join_all(releases).await.iter().all(|answer| matches!(answer, Ok(Some(1))));
        Some((time_ms, marks.filter(|marks| is_exact && is_whole(marks))?))
    }

    async fn take(&mut self, time_ms: u64, mut marks: Marks) -> Result<()> {
        marks.sort_by_key(|(shard, _)| *shard);
        let has_new_users = self.follow_users(time_ms, &marks).await?;
        let data: Vec<_> = marks.iter().map(|(_, mark)| (mark.replid.clone(), mark.data_offset)).collect();
        {
            let mut shared = self.recording.shared();
            let is_set_back = time_ms + SET_BACK_MS < shared.recorder.marked_ms();
            if is_set_back {
                tracing::warn!("the clock was set back; starting a new backup");
                shared.recorder.set_clock_back();
                shared.needs_backup = true;
                shared.gap_ms = shared.gap_ms.map(|_| time_ms);
            }
            shared
                .running
                .iter_mut()
                .filter(|one| time_ms + SET_BACK_MS < one.began_ms)
                .for_each(|one| one.began_ms = time_ms);
            let has_changed = data != self.data || has_new_users || is_set_back;
            if shared.recorder.mark(time_ms, &marks) && has_changed {
                (shared.changed_ms, self.data) = (time_ms, data);
            }
        }
        self.recording.shared().marked_at = Instant::now();
        self.recording.publish(|_| {});
        Ok(())
    }

    /// Fetches the ACL users if they have changed. Returns whether they changed.
    async fn follow_users(&mut self, time_ms: u64, marks: &Marks) -> Result<bool> {
        let first = marks.first().filter(|(_, mark)| self.users_digest.as_ref() != Some(&mark.users_digest));
        let Some((master, mark)) = first.and_then(|(shard, mark)| Some((self.masters.get_mut(shard)?, mark)))
        else {
            return Ok(false);
        };
        let users = master.query(&self.recording.nodes, &Command::new("KV USERS")).await?;
        self.recording.shared().recorder.set_users(time_ms, users);
        self.users_digest = Some(mark.users_digest.clone());
        Ok(true)
    }
}
