//! Access to a KvCluster's `kv-backup` for the `backup` and `backups` commands. Reports are fetched over a
//! forwarded port, and backups are requested by creating a KvBackup.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{Api, DeleteParams, PostParams};
use kv_api::RESTORABLE;
use kv_api::kv_backup::{KvBackup, KvBackupSpec};
use kv_archive::{Report, Request};
use kv_kubernetes::{deployed, names, secrets, view};
use kv_plan::Presence;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::reach::{InNamespace, answer};
use crate::Failure;
use crate::backup::{Archive, check_archived};
use crate::client::{ANSWER_WITHIN, Link, Login, Reply};
use crate::reach::{Node, Reach};

/// A port-forwarded connection to a KvCluster's `kv-backup`.
pub(super) struct Forwarded {
    reach: InNamespace,
    login: Login,
    link: Mutex<Option<Link>>,
}

impl Forwarded {
    /// Fails if backups are not enabled for the cluster, or its Secrets cannot be read.
    pub(super) async fn of(reach: InNamespace) -> Result<Self, Failure> {
        check_archived(&reach.cluster().await?)?;
        let name = names::control(&reach.name);
        let password = reach.secret(&name).await?.and_then(|mut values| values.remove(secrets::CONTROL_KEY));
        let password =
            password.ok_or_else(|| format!("Secret {name} does not exist; is an operator running?"))?;
        let login = Login::of_operator(&reach, kv_tls::password(&password)?).await?;
        Ok(Self { reach, login, link: Mutex::default() })
    }

    fn requests(&self) -> Api<KvBackup> {
        Api::namespaced(self.reach.client.clone(), &self.reach.namespace)
    }

    async fn connect(&self) -> Result<Link, Failure> {
        let runs =
            |pod: &&Pod| view::presence(pod, deployed::container(pod, names::BACKUP)) == Presence::Running;
        let pods = self.reach.pods(names::BACKUP_OF).await?;
        let Some(pod) = pods.iter().find(runs) else {
            let status = self.reach.cluster().await?.status.unwrap_or_default();
            let cause =
                status.conditions.into_iter().find(|one| one.type_ == RESTORABLE && one.status != "True");
            let unknown = || format!("Deployment {} has no running pod", names::backup(&self.reach.name));
            return Err(cause.map_or_else(unknown, |cause| cause.message).into());
        };
        let node = Node { name: pod.name_any(), ips: Vec::new(), port: names::CLIENT_PORT };
        Ok(Link::open(&self.reach, &node, &self.login, &[]).await?)
    }

    /// Sends a command whose reply is a report.
    async fn query(&self, command: &[&str]) -> Result<Report, Failure> {
        let mut kept = self.link.lock().await;
        let mut link = match kept.take() {
            Some(link) => link,
            None => self.connect().await?,
        };
        let late = |_| format!("kv-backup did not reply within {} s", ANSWER_WITHIN.as_secs());
        let reply = timeout(ANSWER_WITHIN, link.query(command)).await.map_err(late)?;
        match reply.map_err(|error| format!("kv-backup did not reply: {error}"))? {
            Reply::Bulk(text) => {
                *kept = Some(link);
                Ok(serde_json::from_slice(&text)?)
            }
            Reply::Error(why) => Err(format!("kv-backup refused the request: {why}").into()),
            other => Err(format!("expected a report from kv-backup, but got {other:?}").into()),
        }
    }
}

impl Archive for Forwarded {
    async fn report(&self) -> Result<Report, Failure> {
        self.query(&["KV", "BACKUP"]).await
    }

    async fn send(&self, request: &Request) -> Result<(), Failure> {
        self.query(&["KV", "REQUEST", &serde_json::to_string(request)?]).await.map(drop)
    }

    async fn request(&self, name: &str) -> Result<(), Failure> {
        let backup = KvBackup::new(name, KvBackupSpec { cluster: self.reach.name.clone() });
        let api = self.requests();
        let created = answer(async {
            match api.create(&PostParams::default(), &backup).await {
                Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
                created => created.map(|_| true),
            }
        });
        let remedy = "the resource KvBackup is not installed; install it with: kv-operator crd kvbackups | kubectl apply --server-side -f -";
        if created.await? { Ok(()) } else { Err(remedy.into()) }
    }

    async fn withdraw(&self, name: &str) -> Result<(), Failure> {
        // Only warn, so that this error does not hide why the backup failed.
        if let Err(why) = answer(self.requests().delete(name, &DeleteParams::default())).await {
            crate::note(&format!("Warning: the KvBackup {name} could not be deleted: {why}"));
        }
        Ok(())
    }
}
