//! Probes the shards that may be unhealthy, and revokes the leases of the masters that are. See
//! [`kv_protocol::health`].

use futures::future::join_all;
use kv_plan::spec::PlannerSpec;
use kv_plan::{MASTER_UNHEALTHY, Observed, Revocation, plan_revocations};

use super::jobs::{Done, Job};
use super::{ClusterEngine, proxies};
use crate::provider::Platform;

impl<P: Platform + 'static> ClusterEngine<P> {
    pub(super) fn start_revocations(&mut self, spec: &PlannerSpec, observed: &Observed) {
        if !self.sight.prober.probe_suspects() && !proxies::have_verdicts(spec) {
            return;
        }
        for Revocation { shard, epoch, nodes, message } in plan_revocations(spec, observed) {
            let nodes: Vec<_> = nodes.into_iter().filter_map(|id| self.sight.prober.node(id)).collect();
            self.jobs.start(Job::Revoke(shard), async move {
                let results = join_all(nodes.iter().map(|node| node.revoke(shard, epoch))).await;
                // The next pass sees which nodes have followed the request.
                Ok(match results.iter().any(Result::is_ok) {
                    true => Done::Event { warning: true, reason: MASTER_UNHEALTHY, message },
                    false => Done::Postponed,
                })
            });
        }
    }
}
