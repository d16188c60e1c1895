//! Writes `status.binding` of KvClusters.
//!
//! The field has a merge patch of its own. An older CRD ignores it there, but would reject the whole status if the field
//! were part of the server-side apply.

use std::collections::BTreeMap;

use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use kv_api::KvCluster;
use serde_json::json;
use tokio::time::sleep;

use super::{Failures, Operator, PERIOD};
use crate::names;
use crate::stores::Key;

impl Operator {
    /// Never returns.
    pub(super) async fn keep_bindings(&self) {
        // Whether the status has the binding, by the UID of the KvCluster.
        let mut written = BTreeMap::<String, bool>::new();
        let failures = Failures::default();
        loop {
            sleep(PERIOD).await;
            let mut before = std::mem::take(&mut written);
            for (key, cluster) in self.managed() {
                let mut has_binding = before.remove(&cluster.uid);
                if let Some(wanted) =
                    cluster.provider.has_connection_secret().filter(|now| Some(*now) != has_binding)
                {
                    let write = async {
                        self.write_binding(&key, wanted).await?;
                        has_binding = Some(wanted);
                        Ok(())
                    };
                    failures.attempt(&key, "status.binding", write).await;
                }
                written.extend(has_binding.map(|has_binding| (cluster.uid, has_binding)));
            }
        }
    }

    async fn write_binding(&self, (namespace, name): &Key, has_secret: bool) -> kube::Result<()> {
        let resource = ApiResource::erase::<KvCluster>(&());
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, &resource);
        let binding = has_secret.then(|| json!({ "name": names::connection(name) }));
        let Some(live) = api.get_opt(name).await? else { return Ok(()) };
        if live.data.pointer("/status/binding") == binding.as_ref() {
            return Ok(());
        }
        let patch = Patch::Merge(json!({ "status": { "binding": binding } }));
        self.count_write("KvCluster", api.patch_status(name, &PatchParams::default(), &patch).await)
    }
}
