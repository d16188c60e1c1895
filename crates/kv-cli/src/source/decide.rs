//! `source abandon` and `source recopy`, with which the user decides how a migration continues after it has lost its
//! source.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kv_api::annotations::migration::{DECISION, Outage, Record, Stage};
use kv_api::{KvCluster, WantedState};
use kv_protocol::continuity::Decision;
use tokio::time::{Instant, sleep};

use crate::annotated::{Annotated, value, why};
use crate::{Failure, IS_HIBERNATED, print};

/// How long to wait until the operator has recorded an outage, and until it has applied a decision.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(120);

const PERIOD: Duration = Duration::from_millis(200);

/// The arguments of `source abandon`.
#[derive(Debug, Parser)]
#[group(skip)]
pub(crate) struct Abandon {
    /// Cut over even if some shards have no complete copy. They start with the keys that they have.
    #[arg(long)]
    allow_incomplete: bool,
}

impl Abandon {
    pub(crate) async fn run(&self, place: &impl Annotated) -> Result<ExitCode, Failure> {
        let outage = outage(place, |_| true).await?.ok_or(
            "nothing was changed: a source can be abandoned only while the cluster has a copy of its data and cannot \
             follow it; see the Adopting condition",
        )?;
        if place.read().await?.spec.source.is_some() {
            return Err("nothing was changed: remove spec.source first".into());
        }
        if let Some(shard) = outage.incomplete.first().filter(|_| !self.allow_incomplete) {
            return Err(format!(
                "nothing was changed: shard {shard} has no complete copy; to cut over without its missing keys, add \
                 --allow-incomplete"
            )
            .into());
        }
        let applies = |now: &Outage| now.incomplete.is_subset(&outage.incomplete);
        decide(place, Decision::Abandon, applies, |record| record.stage >= Stage::Fenced).await?;
        print("cut over with the copied data; once no client uses the source, run `source release`")?;
        Ok(ExitCode::SUCCESS)
    }
}

pub(crate) async fn recopy(place: &impl Annotated) -> Result<ExitCode, Failure> {
    let outage = outage(place, |outage| !outage.replaced.is_empty()).await?.ok_or(
        "nothing was changed: the cluster is not keeping a copy that differs from its source; see the Adopting condition",
    )?;
    let applies = |now: &Outage| now.replaced.is_subset(&outage.replaced);
    let has_begun =
        |record: &Record| record.outage.as_ref().is_none_or(|now| now.replaced.is_disjoint(&outage.replaced));
    decide(place, Decision::Recopy, applies, has_begun).await?;
    print("the source is being copied again")?;
    Ok(ExitCode::SUCCESS)
}

fn record(cluster: &KvCluster) -> Result<Record, Failure> {
    if cluster.spec.state == WantedState::Hibernated {
        return Err(IS_HIBERNATED.into());
    }
    Ok(Record::of(cluster).ok_or("this cluster is not migrating from a source")?)
}

/// Waits briefly for an outage that `is_wanted`, because the status can report it before it is recorded.
async fn outage(
    place: &impl Annotated,
    is_wanted: impl Fn(&Outage) -> bool,
) -> Result<Option<Outage>, Failure> {
    let deadline = Instant::now() + NOTICE_TIMEOUT;
    loop {
        let outage = record(&place.read().await?)?.outage.filter(&is_wanted);
        if outage.is_some() || Instant::now() > deadline {
            return Ok(outage);
        }
        sleep(PERIOD).await;
    }
}

/// Requests `decision` until it `is_done`. An outage gets a new ID whenever it changes, so the request is renewed for as
/// long as it `applies`.
async fn decide(
    place: &impl Annotated,
    decision: Decision,
    applies: impl Fn(&Outage) -> bool,
    is_done: impl Fn(&Record) -> bool,
) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let cluster = place.read().await?;
        let record = record(&cluster)?;
        if is_done(&record) {
            return place.annotate(DECISION, None).await;
        }
        if Instant::now() > deadline {
            return Err(format!(
                "your decision is recorded, but has not taken effect yet: {}",
                why(&cluster)
            )
            .into());
        }
        let request = record.outage.filter(&applies).map(|outage| decision.encode([&outage.id]));
        if request.is_some() && request.as_deref() != value(&cluster, DECISION) {
            place.annotate(DECISION, request.as_deref()).await?;
        }
        sleep(PERIOD).await;
    }
}
