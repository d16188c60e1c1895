//! `kubectl kv switchover` and `kv-operator local switchover`, which make another node the master of a shard.
//! They record a switchover request (a "wish") and wait for the operator to complete it.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kv_api::KvClusterStatus;
use kv_api::annotations::switchover_request;
use kv_api::object::ObjectMeta;
use tokio::time::{Instant, sleep};

use super::{Failure, IS_HIBERNATED};

/// The arguments of `switchover`.
#[derive(Debug, Parser)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub struct Switchover {
    /// Index of the shard.
    #[arg(long)]
    pub(super) shard: u16,
    /// Node to promote. Default: the ready replica with the lowest lag.
    #[arg(long)]
    pub(super) to: Option<String>,
    /// Seconds to wait for the switchover. The request is withdrawn after a timeout.
    #[arg(long, default_value_t = 30)]
    pub(super) timeout: u64,
}

/// Interval for checking whether the node has become master.
const PERIOD: Duration = Duration::from_millis(100);

/// The KvCluster on which the request is recorded.
pub(super) trait Place {
    /// Reads the metadata and status.
    async fn observe(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure>;

    /// Adds the nodes of a shard that the status leaves out.
    async fn complete(&self, _shard: u16, _status: &mut KvClusterStatus) -> Result<(), Failure> {
        Ok(())
    }

    /// Requests that `node` become the shard's master, or withdraws the request if `node` is `None`.
    async fn set_request(&self, shard: u16, node: Option<&str>) -> Result<(), Failure>;
}

impl Switchover {
    /// A switchover to the best replica.
    pub(super) fn to_any(shard: u16, timeout: Duration) -> Self {
        Self { shard, to: None, timeout: timeout.as_secs() }
    }

    /// Records the request and waits until the node is master. Fails if there is no eligible node, if someone
    /// requests a different node in the meantime, or on timeout.
    pub(super) async fn run(&self, place: &impl Place) -> Result<ExitCode, Failure> {
        let shard = self.shard;
        let (_, mut status) = place.observe().await?;
        if status.is_hibernated() {
            return Err(IS_HIBERNATED.into());
        }
        place.complete(shard, &mut status).await?;
        let node = switchover_request::successor(&status, shard, self.to.as_deref())?;
        place.set_request(shard, Some(&node)).await?;
        let deadline = Instant::now() + Duration::from_secs(self.timeout.min(24 * 3600));
        loop {
            let (metadata, status) = place.observe().await?;
            let requested = switchover_request::pending(&metadata).remove(&shard);
            if let Some(other) = requested.as_ref().filter(|requested| **requested != node) {
                let text = format!(
                    "shard {shard}: the switchover to {node} was superseded by a request for {other}"
                );
                return Err(text.into());
            }
            if requested.is_none() && switchover_request::leads(&status, shard, &node) {
                super::print(&format!("shard {shard}: {node} is the master"))?;
                return Ok(ExitCode::SUCCESS);
            }
            if Instant::now() > deadline {
                if requested.is_some() {
                    place.set_request(shard, None).await?;
                }
                let (why, seconds) = (why(&status), self.timeout);
                let text = format!(
                    "{node} did not become master of shard {shard} within {seconds} s: {why}; the request \
                     was withdrawn"
                );
                return Err(text.into());
            }
            sleep(PERIOD).await;
        }
    }
}

/// Explains from the status why the switchover has not completed.
fn why(status: &KvClusterStatus) -> String {
    let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready");
    ready.map_or_else(|| "the cluster has no status".to_owned(), |ready| ready.message.clone())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::json;

    use super::*;

    /// A cluster in which every switchover request is immediately replaced by a request for `other`.
    struct Contested {
        other: &'static str,
        requests: Mutex<Vec<Option<String>>>,
    }

    impl Place for Contested {
        async fn observe(&self) -> Result<(ObjectMeta, KvClusterStatus), Failure> {
            let node = |name: &str| json!({"name": name, "role": "Replica", "state": "Ready"});
            let nodes = [node("a-0-1"), node("a-0-2")];
            let status = json!({"shards": [{"index": 0, "master": "a-0-0", "nodes": nodes}]});
            let annotations = [(switchover_request::annotation(0), self.other.to_owned())];
            let metadata = ObjectMeta { annotations: Some(annotations.into()), ..ObjectMeta::default() };
            Ok((metadata, serde_json::from_value(status)?))
        }

        async fn set_request(&self, _: u16, node: Option<&str>) -> Result<(), Failure> {
            self.requests.lock().unwrap().push(node.map(str::to_owned));
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_who_wish_for_different_nodes_the_first_is_told_of_the_other_whose_wish_stands() {
        let place = Contested { other: "a-0-2", requests: Mutex::default() };
        let change = Switchover { shard: 0, to: Some("a-0-1".into()), timeout: 30 };
        let error = change.run(&place).await.unwrap_err().to_string();
        assert_eq!(error, "shard 0: the switchover to a-0-1 was superseded by a request for a-0-2");
        assert_eq!(*place.requests.lock().unwrap(), [Some("a-0-1".to_owned())]);
    }
}
