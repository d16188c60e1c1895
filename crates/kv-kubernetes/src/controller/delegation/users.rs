//! The KvUser controller.

use std::collections::{BTreeMap, BTreeSet};

use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::Store;
use kv_api::KvCluster;
use kv_api::kv_user::KvUser;
use kv_engine::delegation::users::{keeps_password, reconcile, without_cluster};
use tokio::time::sleep;

use super::secrets::{Secrets, SecretsByUser};
use super::{CONCURRENCY, Cache, Failures, MAX_WRITES, Managed, Operator, PERIOD, by_cluster};
use crate::stores::{Key, SecretWatch};

impl Operator {
    /// Never returns.
    pub(super) async fn keep_users(&self, cache: &Cache<KvUser>, clusters: &Store<KvCluster>) {
        let (mut known, failures) = (BTreeMap::<Key, SecretsByUser>::new(), Failures::default());
        let mut with_users = BTreeSet::new();
        loop {
            sleep(PERIOD).await;
            let Some(is_listed) = cache.is_listed() else { continue };
            let all = cache.store.state();
            let (mut groups, mut managed) = (by_cluster(&all, |user| &user.spec.cluster), self.managed());
            // A missing permission must not delete the users of KvUsers from the nodes.
            // A Secret that is deleted meanwhile, to rotate its password, changes nothing about that.
            let secrets = self.secrets.as_ref().filter(|secrets| secrets.is_listed());
            with_users.retain(|key| !is_listed && managed.contains_key(key));
            managed.retain(|key, cluster| {
                if !is_listed && secrets.is_some_and(|secrets| has_user_secrets(secrets, key)) {
                    with_users.insert(key.clone());
                }
                let is_unknown = !is_listed && (secrets.is_none() || with_users.contains(key));
                cluster.delegation.set_listing_forbidden(is_unknown);
                !is_unknown
            });
            known.retain(|key, _| managed.contains_key(key));
            managed.keys().for_each(|key| _ = known.entry(key.clone()).or_default());
            let steps =
                stream::iter(managed.iter().zip(known.values_mut())).map(|((key, cluster), known)| {
                    let users = groups.remove(key).unwrap_or_default();
                    failures.attempt(
                        key,
                        "the KvUsers",
                        self.reconcile_users(cluster, users, known, clusters),
                    )
                });
            steps.buffer_unordered(CONCURRENCY).count().boxed().await;
        }
    }

    /// Reports the KvUsers whose KvCluster does not exist. Never returns.
    pub(super) async fn keep_users_without_cluster(
        &self,
        cache: &Cache<KvUser>,
        clusters: &Store<KvCluster>,
    ) {
        let failures = Failures::default();
        loop {
            sleep(PERIOD).await;
            let all = cache.store.state();
            for (key, users) in super::without_cluster(by_cluster(&all, |user| &user.spec.cluster), clusters)
            {
                failures.attempt(&key, "the KvUsers", self.report_missing_cluster(&key, &users)).await;
            }
        }
    }

    async fn reconcile_users(
        &self,
        cluster: &Managed,
        users: Vec<&KvUser>,
        known: &mut SecretsByUser,
        clusters: &Store<KvCluster>,
    ) -> kube::Result<()> {
        known.retain(&users);
        let mut secrets = Secrets { operator: self, provider: &cluster.provider, clusters, known };
        let statuses = reconcile(&cluster.delegation, &mut secrets, &users, Timestamp::now()).await;
        let mut result = Ok(());
        for (user, status) in statuses.into_iter().take(MAX_WRITES) {
            result = result.and(self.write_status("KvUser", user, &status).await);
        }
        for user in users.into_iter().filter(|user| keeps_password(user)) {
            result = result.and(secrets.follow_cluster(user).await);
        }
        result
    }

    async fn report_missing_cluster(&self, key: &Key, users: &[&KvUser]) -> kube::Result<()> {
        let changed = users.iter().filter_map(|user| Some((*user, without_cluster(user, Timestamp::now())?)));
        let changed: Vec<_> = changed.take(MAX_WRITES).collect();
        if !changed.is_empty() && self.is_missing(key).await? {
            for (user, status) in changed {
                self.write_status("KvUser", user, &status).await?;
            }
        }
        Ok(())
    }
}

/// Whether a cluster has connection Secrets that belong to KvUsers.
fn has_user_secrets(secrets: &SecretWatch, key: &Key) -> bool {
    secrets.of(key).iter().any(|secret| secret.owner_references().iter().any(|owner| owner.kind == "KvUser"))
}
