//! Reconciles the KvUsers and KvOperations of a running `up`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use kv_api::kv_operation::KvOperation;
use kv_api::kv_user::KvUser;
use kv_api::{KvCluster, SecretKeyRef};
use kv_engine::delegation::operations::{Observation, has_work, plan};
use kv_engine::delegation::users::{
    PASSWORD_UNAVAILABLE, UserSecrets, generate_password, password_in, reconcile,
};
use kv_engine::delegation::{Delegation, problem};
use kv_engine::provider::SecretValues;
use kv_local::delegated::{self, OWNER};
use kv_local::layout::Layout;
use kv_local::{admit, secrets};
use kv_plan::Problem;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Failure;
use super::backup::LocalArchive;
use crate::backup::Archive;
use crate::restart::Place;
use crate::screen::Screen;

/// How often the objects are read.
const PERIOD: Duration = Duration::from_millis(200);

/// The file in a connection Secret that has the generated password.
const GENERATED: &str = ".generated";

/// Never returns. `applied` has the latest KvCluster.
pub(super) async fn run(
    layout: &Layout,
    delegation: &Delegation,
    applied: watch::Receiver<KvCluster>,
    screen: &Screen,
) {
    let users = async {
        let (mut secrets, mut reported) = (Secrets { layout, unpublished: BTreeMap::new() }, None);
        loop {
            report(screen, "KvUsers", reconcile_users(delegation, &mut secrets).await, &mut reported);
            sleep(PERIOD).await;
        }
    };
    let operations = async {
        let mut reported = None;
        loop {
            report(
                screen,
                "KvOperations",
                reconcile_operations(layout, delegation, &applied).await,
                &mut reported,
            );
            sleep(PERIOD).await;
        }
    };
    tokio::join!(users, operations);
}

/// Shows an error, unless it is the one that was `reported` last.
fn report(screen: &Screen, what: &str, result: Result<(), Failure>, reported: &mut Option<String>) {
    let message = result.err().map(|error| format!("cannot reconcile the {what}: {error}"));
    if let Some(message) = message.as_ref().filter(|message| reported.as_ref() != Some(message)) {
        screen.line(message);
    }
    *reported = message;
}

async fn reconcile_users(delegation: &Delegation, secrets: &mut Secrets<'_>) -> Result<(), Failure> {
    let stored = delegated::list::<KvUser>(secrets.layout)?;
    secrets.unpublished.retain(|uid, _| stored.iter().any(|user| user.metadata.uid == *uid));
    let users: Vec<_> = stored.iter().collect();
    for (user, status) in reconcile(delegation, secrets, &users, admit::now()).await {
        delegated::save_status(secrets.layout, user, status)?;
    }
    Ok(())
}

async fn reconcile_operations(
    layout: &Layout,
    delegation: &Delegation,
    applied: &watch::Receiver<KvCluster>,
) -> Result<(), Failure> {
    let stored = delegated::list::<KvOperation>(layout)?;
    for operation in stored.iter().filter(|operation| operation.is_expired(Timestamp::now())) {
        delegated::delete(layout, operation)?;
    }
    let operations: Vec<_> = stored.iter().collect();
    if !has_work(&operations, Some(&applied.borrow())) {
        delegation.request_drill(None);
        return Ok(());
    }
    let has_drill =
        stored.iter().any(|operation| operation.spec.drill.is_some() && !operation.phase().is_final());
    let backups = if has_drill { backup_report(layout).await } else { Err("no drill is requested".into()) };
    let (cluster, instances) = layout.observe().await?;
    // An operation that was applied before `up` started waits until the cluster has formed.
    if cluster.status.as_ref().is_none_or(|status| status.ready_nodes == 0 && !status.is_hibernated()) {
        return Ok(());
    }
    let seen = Observation { cluster, instances, backups: backups.map_err(|error| error.to_string()) };
    let plan = plan(&operations, Some(&seen), admit::now());
    delegation.request_drill(plan.drill_since_ms);
    if !plan.annotations.is_empty() {
        admit::swap_annotations(layout, &seen.cluster.metadata, plan.annotations)?;
    }
    for (operation, status) in plan.statuses {
        delegated::save_status(layout, operation, status)?;
    }
    Ok(())
}

async fn backup_report(layout: &Layout) -> Result<kv_archive::Report, Failure> {
    LocalArchive::of(layout)?.report().await
}

/// The Secrets in the cluster directory. Whoever can apply a KvUser can read them all, so they need no annotation.
struct Secrets<'a> {
    layout: &'a Layout,
    /// The generated passwords that are not stored yet, by the UID of the KvUser.
    unpublished: BTreeMap<Option<String>, Vec<u8>>,
}

impl Secrets<'_> {
    fn password(&self, SecretKeyRef { name, key }: &SecretKeyRef) -> Result<Vec<u8>, Problem> {
        let values: SecretValues = secrets::values(self.layout, name)
            .map_err(|error| problem(PASSWORD_UNAVAILABLE, error.to_string()))?
            .ok_or_else(|| problem(PASSWORD_UNAVAILABLE, format!("Secret {name} does not exist")))?;
        password_in(&values, key).ok_or_else(|| {
            problem(PASSWORD_UNAVAILABLE, format!("Secret {name} has no password under the key {key}"))
        })
    }
}

impl UserSecrets for Secrets<'_> {
    async fn passwords(&mut self, user: &KvUser) -> Result<Vec<Vec<u8>>, Problem> {
        let name = user.binding_name();
        if self.layout.secret(&name, "").exists() && !delegated::owns_secret(self.layout, user) {
            return Err(problem(
                "SecretNameTaken",
                format!("Secret {name} already exists; give the KvUser another name"),
            ));
        }
        if !user.spec.passwords_from.is_empty() {
            return user.spec.passwords_from.iter().map(|source| self.password(&source.secret_ref)).collect();
        }
        let stored =
            std::fs::read(self.layout.secret(&name, GENERATED)).ok().filter(|password| !password.is_empty());
        let password = match stored {
            Some(password) => password,
            None => {
                let password =
                    self.unpublished.remove(&user.metadata.uid).map_or_else(generate_password, Ok)?;
                self.unpublished.entry(user.metadata.uid.clone()).or_insert(password).clone()
            }
        };
        Ok(vec![password])
    }

    async fn publish(&mut self, user: &KvUser, password: &[u8]) -> Result<(), Problem> {
        let generated = if user.spec.passwords_from.is_empty() { password } else { &[] };
        let files = [
            (OWNER, user.metadata.uid.as_deref().unwrap_or_default().as_bytes()),
            (GENERATED, generated),
            ("username", user.username().as_bytes()),
            ("password", password),
        ];
        for (key, value) in files {
            let saved = self.layout.save_secret(&user.binding_name(), key, value);
            saved.map_err(|error| problem("SecretNotWritten", error.to_string()))?;
        }
        self.unpublished.remove(&user.metadata.uid);
        Ok(())
    }
}
