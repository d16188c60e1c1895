//! The KvUser controller.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::{StreamExt, stream};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};
use kv_api::KvCluster;
use kv_api::kv_user::KvUser;
use kv_engine::delegation::users::{reconcile, without_cluster};
use tokio::time::sleep;

use super::secrets::{Secrets, SecretsByUser};
use super::{CONCURRENCY, Cache, Failures, Managed, Operator, PERIOD, by_cluster};
use crate::stores::Key;

impl Operator {
    /// Never returns.
    pub(super) async fn keep_users(&self, cache: &Cache<KvUser>, clusters: &Store<KvCluster>) {
        let (mut known, failures) = (BTreeMap::<Key, SecretsByUser>::new(), Failures::default());
        loop {
            sleep(PERIOD).await;
            let is_listed = cache.is_listed.load(Ordering::Acquire);
            let Some(all) = cache.state() else { continue };
            let (mut groups, mut managed) = (by_cluster(&all, |user| &user.spec.cluster), self.managed());
            // A missing permission must not delete the users of KvUsers from the nodes.
            managed.retain(|key, _| is_listed || !self.may_have_users(key));
            known.retain(|key, _| managed.contains_key(key));
            managed.keys().for_each(|key| _ = known.entry(key.clone()).or_default());
            let mut steps = Vec::new();
            for ((key, cluster), known) in managed.iter().zip(known.values_mut()) {
                let step =
                    self.reconcile_users(cluster, groups.remove(key).unwrap_or_default(), known, clusters);
                steps.push(failures.attempt(key, "the KvUsers", step));
            }
            stream::iter(steps).buffer_unordered(CONCURRENCY).count().await;
            // A KvCluster without an engine is about to start, or is managed by another operator.
            groups.retain(|key, _| clusters.get(&ObjectRef::new(&key.1).within(&key.0)).is_none());
            for (key, users) in &groups {
                failures.attempt(key, "the KvUsers", self.report_missing_cluster(key, users)).await;
            }
        }
    }

    /// Whether a cluster has connection Secrets that belong to KvUsers, or that is not known yet.
    fn may_have_users(&self, key: &Key) -> bool {
        let Some(secrets) = self.secrets.as_ref().filter(|secrets| secrets.is_listed()) else { return true };
        secrets
            .of(key)
            .iter()
            .any(|secret| secret.owner_references().iter().any(|owner| owner.kind == "KvUser"))
    }

    async fn reconcile_users(
        &self,
        cluster: &Managed,
        users: Vec<&KvUser>,
        known: &mut SecretsByUser,
        clusters: &Store<KvCluster>,
    ) -> kube::Result<()> {
        known.retain(|uid, _| users.iter().any(|user| user.metadata.uid.as_ref() == Some(uid)));
        let mut secrets = Secrets { operator: self, provider: &cluster.provider, clusters, known };
        let mut result = Ok(());
        for (user, status) in reconcile(&cluster.delegation, &mut secrets, &users, Timestamp::now()).await {
            result = result.and(self.write_status("KvUser", user, &status).await);
        }
        result
    }

    async fn report_missing_cluster(&self, key: &Key, users: &[&KvUser]) -> kube::Result<()> {
        for user in users {
            if let Some(status) = without_cluster(user, Timestamp::now())
                && self.is_missing(key).await?
            {
                self.write_status("KvUser", *user, &status).await?;
            }
        }
        Ok(())
    }
}
