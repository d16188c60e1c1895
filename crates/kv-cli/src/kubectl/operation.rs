//! Runs a subcommand as a KvOperation, which needs no permission to edit the KvCluster and leaves a record.

use std::process::ExitCode;
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::api::{Api, DeleteParams, PostParams, Preconditions};
use kube::{Client, ResourceExt};
use kv_api::kv_operation::{KvOperation, KvOperationSpec, Phase};
use tokio::time::{Instant, sleep};

use super::failure;
use crate::{Failure, note, print};

/// Status polling interval.
const PERIOD: Duration = Duration::from_millis(100);

/// How long an operator may take to write the first status. An earlier release ignores KvOperations.
const PICK_UP: Duration = Duration::from_secs(5);

/// How long the object is kept after the operation.
const TTL: &str = "24h";

/// How long to wait for the result.
#[derive(Clone, Copy)]
pub(super) enum Wait {
    /// Until the operator has accepted the operation.
    Accepted,
    /// At most this long. After a timeout, the operation continues if it has started, and is cancelled otherwise.
    AtMost(Duration),
    /// At most this long. The operation is cancelled after a timeout.
    OrCancel(Duration),
    Finished,
}

/// Whether the user may edit a KvCluster, or that is unknown. Such a user's requests must not wait in a queue behind others.
pub(super) async fn may_edit(client: &Client, namespace: &str, cluster: &str) -> bool {
    let attributes = ResourceAttributes {
        namespace: Some(namespace.to_owned()),
        verb: Some("patch".to_owned()),
        group: Some("kvcluster.io".to_owned()),
        resource: Some("kvclusters".to_owned()),
        name: Some(cluster.to_owned()),
        ..ResourceAttributes::default()
    };
    let spec =
        SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), non_resource_attributes: None };
    let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
    let reviewed = Api::all(client.clone()).create(&PostParams::default(), &review).await;
    reviewed.ok().and_then(|review| review.status).is_none_or(|status| status.allowed)
}

/// The KvOperations of one cluster.
pub(super) struct Operations {
    api: Api<KvOperation>,
    cluster: String,
    /// What to tell the user once an operator has accepted the operation.
    notes: Vec<&'static str>,
}

impl Operations {
    pub fn of(client: &Client, namespace: &str, cluster: &str, notes: Vec<&'static str>) -> Self {
        Self { api: Api::namespaced(client.clone(), namespace), cluster: cluster.to_owned(), notes }
    }

    /// Runs the operation in `task` under a name that contains `verb`. Returns `None` if KvOperations are not installed, not
    /// permitted or not served. Nothing has happened then, and the caller sends its request directly.
    pub async fn run(
        mut self,
        verb: &str,
        task: KvOperationSpec,
        wait: Wait,
    ) -> Result<Option<ExitCode>, Failure> {
        let spec = KvOperationSpec {
            cluster: self.cluster.clone(),
            ttl_after_finished: Some(TTL.to_owned()),
            ..task
        };
        let mut operation = KvOperation::new("", spec);
        (operation.metadata.name, operation.metadata.generate_name) =
            (None, Some(format!("{}-{verb}-", self.cluster)));
        let name = match self.api.create(&PostParams::default(), &operation).await {
            Ok(created) => created.name_any(),
            Err(kube::Error::Api(status)) if status.code == 403 || status.code == 404 => return Ok(None),
            Err(error) => return Err(failure(error)),
        };
        let (began, mut reported) = (Instant::now(), String::new());
        loop {
            sleep(PERIOD).await;
            let found = self.api.get_opt(&name).await.map_err(failure)?;
            let operation = found.ok_or_else(|| format!("KvOperation {name} was deleted"))?;
            let Some(status) = &operation.status else {
                if began.elapsed() > PICK_UP && self.cancel(&operation).await? {
                    // An operator may have submitted the request without a status, and only a drill is safe to repeat.
                    if operation.spec.drill.is_none() {
                        return Err(format!("no operator responded to KvOperation {name}, so it was deleted; check the cluster's status before you try again").into());
                    }
                    note(&format!(
                        "note: no operator picked up KvOperation {name}; sending the request directly"
                    ));
                    return Ok(None);
                }
                continue;
            };
            let message = status.message();
            if status.phase != Phase::Failed {
                self.notes.drain(..).for_each(note);
            }
            match (status.phase, wait) {
                (Phase::Failed, _) => return Err(message.into()),
                (Phase::Completed, _) | (Phase::Running, Wait::Accepted) => {
                    print(message)?;
                    return Ok(Some(ExitCode::SUCCESS));
                }
                (Phase::Pending, Wait::Accepted) => {
                    print(&format!("KvOperation {name}: {message}"))?;
                    return Ok(Some(ExitCode::SUCCESS));
                }
                (Phase::Running, Wait::AtMost(limit)) if began.elapsed() > limit => {
                    let seconds = limit.as_secs();
                    return Err(format!(
                        "not finished after {seconds} s: {message}; KvOperation {name} continues"
                    )
                    .into());
                }
                (_, Wait::OrCancel(limit) | Wait::AtMost(limit))
                    if began.elapsed() > limit && self.cancel(&operation).await? =>
                {
                    let seconds = limit.as_secs();
                    return Err(format!(
                        "not finished after {seconds} s: {message}; the request was withdrawn"
                    )
                    .into());
                }
                _ if message != reported => {
                    note(&format!("KvOperation {name}: {message}"));
                    message.clone_into(&mut reported);
                }
                _ => {}
            }
        }
    }

    /// Deletes an operation. Returns false if it has changed in the meantime.
    async fn cancel(&self, operation: &KvOperation) -> Result<bool, Failure> {
        let unchanged =
            Preconditions { uid: operation.uid(), resource_version: operation.resource_version() };
        match self.api.delete(&operation.name_any(), &DeleteParams::default().preconditions(unchanged)).await
        {
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
            Err(error) => Err(failure(error)),
        }
    }
}
