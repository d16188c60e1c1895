//! Makes another node the master of a shard, for `kubectl kv switchover` and `kv-operator local switchover`: records
//! the wish, and waits until the operator has fulfilled it.

use std::process::ExitCode;
use std::time::Duration;

use crate::object::ObjectMeta;
use clap::Parser;
use tokio::time::{Instant, sleep};

use super::{Failure, IS_HIBERNATED};
use crate::crd::KvClusterStatus;
use crate::wish;

/// A change of master that a user wants.
#[derive(Debug, Parser)]
#[group(skip)] // clap would name the group as the subcommand that these are part of.
pub struct Switchover {
    /// Index of the shard.
    #[arg(long)]
    shard: u16,
    /// Name of the node that is to lead. Default: the ready replica that is behind the least.
    #[arg(long)]
    to: Option<String>,
    /// Seconds to wait for it. Then the wish is taken back.
    #[arg(long, default_value_t = 30)]
    timeout: u64,
}

/// How often to check whether the node leads.
const PERIOD: Duration = Duration::from_millis(100);

/// The KvCluster that records the wish.
pub(super) trait Place {
    /// Reads the metadata and status.
    async fn look(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure>;

    /// Adds the nodes of a shard that the status leaves out.
    async fn complete(&self, _shard: u16, _status: &mut KvClusterStatus) -> Result<(), Failure> {
        Ok(())
    }

    /// Records the wish that `node` leads the shard. Without a node, removes the wish.
    async fn wish(&self, shard: u16, node: Option<&str>) -> Result<(), Failure>;
}

impl Switchover {
    /// A switchover to the best replica.
    pub(super) fn to_any(shard: u16, timeout: Duration) -> Self {
        Self { shard, to: None, timeout: timeout.as_secs() }
    }

    /// Records the wish, and waits until the node leads.
    /// Fails if no node can lead, if somebody asks for another node in the meantime, or if it takes too long.
    pub(super) async fn run(&self, place: &impl Place) -> Result<ExitCode, Failure> {
        let shard = self.shard;
        let (_, mut status) = place.look().await?;
        if status.is_hibernated() {
            return Err(IS_HIBERNATED.into());
        }
        place.complete(shard, &mut status).await?;
        let node = wish::successor(&status, shard, self.to.as_deref())?;
        place.wish(shard, Some(&node)).await?;
        let deadline = Instant::now() + Duration::from_secs(self.timeout.min(24 * 3600));
        loop {
            let (metadata, status) = place.look().await?;
            let wished = wish::wishes(&metadata).remove(&shard);
            if let Some(other) = wished.as_ref().filter(|wished| **wished != node) {
                let text = format!("shard {shard}: {other} was asked to lead meanwhile, in place of {node}");
                return Err(text.into());
            }
            if wished.is_none() && wish::leads(&status, shard, &node) {
                super::print(&format!("shard {shard}: {node} leads"))?;
                return Ok(ExitCode::SUCCESS);
            }
            if Instant::now() > deadline {
                if wished.is_some() {
                    place.wish(shard, None).await?;
                }
                let (why, seconds) = (why(&status), self.timeout);
                let text = format!(
                    "{node} does not lead shard {shard} after {seconds} s: {why}; it is not asked any more"
                );
                return Err(text.into());
            }
            sleep(PERIOD).await;
        }
    }
}

/// Why the wish is not fulfilled yet, according to the status.
fn why(status: &KvClusterStatus) -> String {
    let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready");
    ready.map_or_else(|| "there is no status".to_owned(), |ready| ready.message.clone())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::json;

    use super::*;

    /// A place where somebody else asks for `other` right after any wish.
    struct Contested {
        other: &'static str,
        wishes: Mutex<Vec<Option<String>>>,
    }

    impl Place for Contested {
        async fn look(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure> {
            let node = |name: &str| json!({"name": name, "role": "Replica", "state": "Ready"});
            let nodes = [node("a-0-1"), node("a-0-2")];
            let status = json!({"shards": [{"index": 0, "master": "a-0-0", "nodes": nodes}]});
            let annotations = [(wish::annotation(0), self.other.to_owned())];
            let metadata = ObjectMeta { annotations: Some(annotations.into()), ..ObjectMeta::default() };
            Ok((metadata, serde_json::from_value(status)?))
        }

        async fn wish(&self, _: u16, node: Option<&str>) -> Result<(), Failure> {
            self.wishes.lock().unwrap().push(node.map(str::to_owned));
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_who_wish_for_different_nodes_the_first_is_told_of_the_other_whose_wish_stands() {
        let place = Contested { other: "a-0-2", wishes: Mutex::default() };
        let change = Switchover { shard: 0, to: Some("a-0-1".into()), timeout: 30 };
        let error = change.run(&place).await.unwrap_err().to_string();
        assert_eq!(error, "shard 0: a-0-2 was asked to lead meanwhile, in place of a-0-1");
        assert_eq!(*place.wishes.lock().unwrap(), [Some("a-0-1".to_owned())]);
    }
}
