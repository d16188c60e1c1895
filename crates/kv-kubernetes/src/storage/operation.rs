//! The writes that change a cluster's storage, apart from applying its objects.

use std::fmt;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Client, ResourceExt};
use serde_json::json;

use crate::apply::{ApplyError, failed};
use crate::retries::Object;
use crate::{names, witness};

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Operation {
    AnnotateClaim {
        name: String,
        uid: Option<String>,
        annotation: (&'static str, String),
    },
    /// Deletes a StatefulSet, and leaves its pods and PVCs for the next one.
    OrphanPods {
        set: String,
        uid: Option<String>,
    },
    CreateClaim(Box<PersistentVolumeClaim>),
    DeleteClaim {
        name: String,
        uid: Option<String>,
    },
    CreatePod(Box<Pod>),
    DeletePod {
        name: String,
        uid: Option<String>,
    },
}

impl Operation {
    /// The verb, kind and name of the request.
    fn parts(&self) -> (&'static str, &'static str, String) {
        const CLAIM: &str = "PersistentVolumeClaim";
        match self {
            Self::AnnotateClaim { name, .. } => ("annotate", CLAIM, name.clone()),
            Self::OrphanPods { set, .. } => ("recreate", "StatefulSet", set.clone()),
            Self::CreateClaim(claim) => ("create", CLAIM, claim.name_any()),
            Self::DeleteClaim { name, .. } => ("delete", CLAIM, name.clone()),
            Self::CreatePod(pod) => ("create", "Pod", pod.name_any()),
            Self::DeletePod { name, .. } => ("delete", "Pod", name.clone()),
        }
    }

    /// The key for retries. It includes the verb, because another change to the same object may be retried too.
    pub fn object(&self) -> Object {
        let (verb, kind, name) = self.parts();
        (kind, format!("{name} {verb}"))
    }

    /// Makes the request. Returns false if the object has changed since it was observed.
    pub async fn write(&self, client: &Client, namespace: &str) -> Result<bool, ApplyError> {
        let (claims, pods): (Api<PersistentVolumeClaim>, Api<Pod>) =
            (Api::namespaced(client.clone(), namespace), Api::namespaced(client.clone(), namespace));
        let only = |uid: &Option<String>| {
            DeleteParams::default().preconditions(Preconditions { uid: uid.clone(), resource_version: None })
        };
        let manager = Some(names::MANAGER.to_owned());
        let create = PostParams { field_manager: manager.clone(), ..PostParams::default() };
        let outcome = match self {
            Self::AnnotateClaim { name, uid, annotation: (key, value) } => {
                let mut metadata = json!({ "annotations": { *key: value } });
                uid.iter().for_each(|uid| names::merge(&mut metadata, json!({ "uid": uid })));
                let patch = Patch::Merge(json!({ "metadata": metadata }));
                let params = PatchParams { field_manager: manager, ..PatchParams::default() };
                claims.patch_metadata(name, &params, &patch).await.map(drop)
            }
            Self::OrphanPods { set, uid } => orphan_pods(client, namespace, set, uid.clone()).await,
            Self::CreateClaim(claim) => claims.create(&create, claim).await.map(drop),
            Self::DeleteClaim { name, uid } => claims.delete(name, &only(uid)).await.map(drop),
            Self::CreatePod(pod) => pods.create(&create, pod).await.map(drop),
            Self::DeletePod { name, uid } => pods.delete(name, &only(uid)).await.map(drop),
        };
        let (verb, kind, name) = self.parts();
        match outcome {
            Ok(()) => Ok(true),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(false),
            Err(source) => Err(failed(verb, kind, &name, source)),
        }
    }
}

async fn orphan_pods(
    client: &Client,
    namespace: &str,
    name: &str,
    uid: Option<String>,
) -> Result<(), kube::Error> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let set = sets.get(name).await?;
    witness::save(client, &set).await?;
    // The deletion fails if a newer vote has been stored since.
    let only = Preconditions { uid, resource_version: set.resource_version() };
    sets.delete(name, &DeleteParams::orphan().preconditions(only)).await.map(drop)
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, kind, name) = self.parts();
        write!(f, "{verb} {kind} {name}")
    }
}
