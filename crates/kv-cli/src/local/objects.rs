//! `kv-operator local apply` and `delete` for KvUsers and KvOperations.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use kv_api::kv_operation::{KvOperation, Phase};
use kv_api::kv_user::KvUser;
use kv_engine::delegation::users::is_ready;
use kv_local::delegated::{self, Object};
use kv_local::layout::Layout;
use tokio::time::{Instant, sleep};

use super::desired::{self, Overrides};
use super::{Failure, change, needs_up, stored_cluster};
use crate::{note, print};

/// Status polling interval.
const PERIOD: Duration = Duration::from_millis(100);

/// How long `apply` waits for a user to become ready.
const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Applies a manifest. If it has no KvCluster and `up` is running, waits for the result of each object.
pub(super) async fn apply(layout: &Layout, file: &Path) -> Result<ExitCode, Failure> {
    let manifest = desired::read(file)?;
    let Overrides { text, place, .. } = &manifest;
    let objects = kv_api::objects(text).unwrap_or_default();
    let is_delegated = |object: &serde_json::Value| {
        object.get("kind").is_some_and(|kind| kind == KvUser::KIND || kind == KvOperation::KIND)
    };
    if objects.iter().any(kv_api::is_cluster) || !objects.iter().any(is_delegated) {
        return change(layout, false, || desired::admit_read(layout, manifest));
    }
    let reviewed = delegated::admit(layout, text, place)?;
    if let Err(why) = needs_up(layout) {
        let names = reviewed.users.iter().map(title).chain(reviewed.operations.iter().map(title));
        for name in names {
            print(&format!("{name} applied"))?;
        }
        note(&format!("note: {why}"));
        return Ok(ExitCode::SUCCESS);
    }
    let mut results = Vec::new();
    for user in &reviewed.users {
        results.push((title(user), await_user(layout, user).await));
    }
    for operation in &reviewed.operations {
        results.push((title(operation), await_operation(layout, operation).await));
    }
    let mut code = ExitCode::SUCCESS;
    for (title, result) in results {
        match result {
            Ok(message) => print(&format!("{title}: {message}"))?,
            Err(error) => {
                note(&format!("error: {title}: {error}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Deletes the KvUsers and KvOperations that a manifest names. Fails without deleting anything if one does not exist.
pub(super) fn delete(layout: &Layout, file: &Path) -> Result<ExitCode, Failure> {
    stored_cluster(layout)?;
    let manifest = desired::read(file)?;
    let (users, operations) = (named::<KvUser>(layout, &manifest)?, named::<KvOperation>(layout, &manifest)?);
    if users.is_empty() && operations.is_empty() {
        let place = manifest.place;
        return Err(format!(
            "{place} has no KvUser or KvOperation; to delete the cluster, use `down --purge`"
        )
        .into());
    }
    for user in &users {
        delegated::delete(layout, user)?;
        delegated::delete_secret(layout, user)?;
        print(&format!("{} deleted", title(user)))?;
    }
    for operation in &operations {
        delegated::delete(layout, operation)?;
        print(&format!("{} deleted", title(operation)))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn title<T: Object>(object: &T) -> String {
    format!("{}.kvcluster.io/{}", T::KIND.to_lowercase(), object.name())
}

/// The stored versions of the objects in a manifest.
fn named<T: Object>(layout: &Layout, manifest: &Overrides) -> Result<Vec<T>, Failure> {
    delegated::parse::<T>(&manifest.text, &manifest.place)?
        .iter()
        .map(|object| stored(layout, object))
        .collect()
}

fn stored<T: Object>(layout: &Layout, object: &T) -> Result<T, Failure> {
    let found = delegated::list::<T>(layout)?.into_iter().find(|stored| stored.name() == object.name());
    Ok(found.ok_or_else(|| format!("{} does not exist", title(object)))?)
}

async fn await_user(layout: &Layout, user: &KvUser) -> Result<String, Failure> {
    let deadline = Instant::now() + USER_TIMEOUT;
    loop {
        // The first pause lets `up` notice a Secret that was missing before.
        sleep(PERIOD * 5).await;
        let user = stored(layout, user)?;
        if is_ready(&user) {
            return Ok(format!(
                "ready; its password is in {}",
                layout.secret(&user.binding_name(), "password").display()
            ));
        }
        let current =
            user.status.iter().filter(|status| Some(status.observed_generation) == user.metadata.generation);
        let condition = current.flat_map(|status| &status.conditions).next();
        if Instant::now() > deadline
            || condition.is_some_and(|condition| condition.reason != "WaitingForNodes")
        {
            return Err(condition
                .map_or("`up` has not reported on the user", |condition| &condition.message)
                .into());
        }
    }
}

async fn await_operation(layout: &Layout, operation: &KvOperation) -> Result<String, Failure> {
    let mut reported = String::new();
    loop {
        let status = stored(layout, operation)?.status.unwrap_or_default();
        match (status.phase, status.message()) {
            (Phase::Completed, message) => return Ok(message.to_owned()),
            (Phase::Failed, message) => return Err(message.into()),
            (_, message) if message != reported => {
                note(message);
                message.clone_into(&mut reported);
            }
            _ => {}
        }
        needs_up(layout)?;
        sleep(PERIOD).await;
    }
}
