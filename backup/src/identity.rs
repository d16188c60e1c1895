//! The object `identity` of an archive, which records whose archive it is and where its data came from.
//!
//! The object is created once and never replaced. Like a manifest, it has a checksum and is not encrypted: clusters
//! with different keys can share a store, and each must be able to tell that the others' archives are not its own.

use std::sync::Arc;
use std::time::Duration;

use kv_archive::{BackupSettings, Identity, Owner, before_adoption};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::archive::Archive;
use crate::envelope::CRC;
use crate::error::{Error, Result};
use crate::record::own_archive;
use crate::restore::catalog::Catalog;
use crate::state::State;
use crate::time::now_ms;

/// Retry delay after a store error.
const RETRY: Duration = Duration::from_secs(2);

/// Poll interval while waiting for the first backup.
const POLL: Duration = Duration::from_millis(200);

/// For how long after its first backup a cluster reports an archive that it did not start from.
const WARNING_MS: u64 = 24 * 3_600_000;

/// How often an adopted cluster checks whether its earlier archives have expired or were deleted.
const EXPIRY_CHECK: Duration = Duration::from_secs(3600);

/// The contents of the object.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    #[serde(flatten)]
    pub identity: Identity,
    /// When the record was written, as Unix time in milliseconds.
    pub created_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    /// A [`Record`]. It is kept as a value so that the checksum also covers fields that later releases add.
    record: serde_json::Value,
    checksum: String,
}

fn checksum(record: &serde_json::Value) -> String {
    format!("{:016x}", crc_fast::checksum(CRC, record.to_string().as_bytes()))
}

fn object(archive: &Archive) -> String {
    format!("{}/identity", archive.cluster)
}

/// Returns `None` if the record is missing or damaged.
pub(crate) async fn read(archive: &Archive) -> Result<Option<Record>> {
    let json = match archive.store.get(&object(archive)).await {
        Err(Error::Missing(_)) => return Ok(None),
        outcome => outcome?,
    };
    let stored = serde_json::from_slice::<Stored>(&json).ok();
    let intact = stored.filter(|stored| stored.checksum == checksum(&stored.record));
    Ok(intact.and_then(|stored| serde_json::from_value(stored.record).ok()))
}

/// Creates the record unless the archive already has one.
pub(crate) async fn create(archive: &Archive, identity: Identity) -> Result<()> {
    // A write-once bucket may deny the attempt to create an existing object.
    match archive.store.get(&object(archive)).await {
        Err(Error::Missing(_)) => {}
        outcome => return outcome.map(drop),
    }
    let record = serde_json::to_value(Record { identity, created_ms: now_ms() }).unwrap_or_default();
    let json = serde_json::to_vec_pretty(&Stored { checksum: checksum(&record), record }).unwrap_or_default();
    match archive.store.create(&object(archive), json.into()).await {
        Err(Error::Taken(_)) => Ok(()),
        outcome => outcome,
    }
}

/// Records the identity that the operator sends. Then reports if the cluster has started without the data of an
/// earlier archive, or has left one behind. Never returns.
pub(crate) async fn keep(state: Arc<State>, settings: BackupSettings) {
    let mut orders = state.orders.subscribe();
    let identity = orders
        .wait_for(|orders| orders.identity.is_some())
        .await
        .ok()
        .and_then(|orders| orders.identity.clone());
    let Some(identity) = identity else { return };
    let archive = insist(&state, &settings, &identity).await;
    let warn = async {
        match adopted_root(&state, &archive) {
            Some(root) => warn_of_expired_archives(&state, &settings, &archive, &identity.owner, &root).await,
            None => warn_of_earlier_archive(&state, &archive).await,
        }
    };
    tokio::join!(warn, recreate(&state, &settings, &identity));
}

/// The name of the archive of the KvCluster that created the nodes, if they were adopted.
fn adopted_root(state: &State, archive: &Archive) -> Option<String> {
    Some(format!("{}/{}", state.settings.cluster, state.settings.uid.0))
        .filter(|root| *root != archive.cluster)
}

/// The archive that adopted nodes had before `archive`.
async fn adopted_from(state: &State, archive: &Archive, owner: &Owner) -> Result<Option<String>> {
    let Some(root) = adopted_root(state, archive) else { return Ok(None) };
    match Catalog::read(&archive.store, &state.settings.cluster).await {
        Ok(catalog) => Ok(before_adoption(&catalog.summaries, &archive.cluster, owner, &root)
            .pop()
            .map(|one| one.name.clone())),
        // The credentials may be restricted to this cluster's own archive.
        Err(Error::Denied { .. }) => Ok(Some(root)),
        Err(error) => Err(error),
    }
}

async fn insist(state: &State, settings: &BackupSettings, identity: &Identity) -> Archive {
    loop {
        let recorded = async {
            let archive = own_archive(state, settings).await?;
            let mut identity = identity.clone();
            if identity.predecessor.is_none() && read(&archive).await?.is_none() {
                identity.predecessor = adopted_from(state, &archive, &identity.owner).await?;
                identity.is_adopted = identity.predecessor.is_some();
            }
            create(&archive, identity).await.map(|()| archive)
        };
        match state.note("identity", recorded.await) {
            Some(archive) => return archive,
            None => sleep(RETRY).await,
        }
    }
}

/// Creates the record again after each backup, which may have repaired an emptied store. Never returns.
async fn recreate(state: &State, settings: &BackupSettings, identity: &Identity) {
    let newest = || Some(state.facts().report.archive.as_ref()?.backups.last()?.last_segment);
    let mut known = newest();
    loop {
        sleep(POLL).await;
        let now = newest();
        if now.is_some() && std::mem::replace(&mut known, now) != now {
            insist(state, settings, identity).await;
        }
    }
}

async fn warn_of_earlier_archive(state: &State, archive: &Archive) {
    let oldest = || state.facts().report.archive.as_ref()?.backups.first().cloned();
    let first = loop {
        match oldest() {
            Some(backup) => break backup,
            None => sleep(POLL).await,
        }
    };
    let time_left =
        || Duration::from_millis(first.time_ms.saturating_add(WARNING_MS).saturating_sub(now_ms()));
    // A restore reports other namespaces itself, and another site's archive is expected.
    let includes_foreign = state.settings.restore.is_none() && state.settings.sites.is_none();
    while first.first_segment == 0 && !time_left().is_zero() {
        match Catalog::read(&archive.store, &state.settings.cluster).await {
            Ok(catalog) => {
                let Some(warning) = catalog.overlooked(&archive.cluster, first.keys, includes_foreign) else {
                    return;
                };
                tracing::warn!("{warning}");
                state.facts().report.earlier_archive = Some(warning);
                sleep(time_left()).await;
                state.facts().report.earlier_archive = None;
            }
            // The credentials may be restricted to this cluster's own archive.
            Err(Error::Denied { .. }) => return,
            Err(error) => {
                tracing::warn!("cannot look for earlier archives of this cluster: {error}");
                sleep(30 * RETRY).await;
            }
        }
    }
}

/// Reports the archives from before an adoption once they are older than the retention period. They are never deleted
/// automatically, because this cluster may be a copy of the one that owns them. Never returns.
async fn warn_of_expired_archives(
    state: &State,
    settings: &BackupSettings,
    archive: &Archive,
    owner: &Owner,
    root: &str,
) {
    loop {
        match Catalog::read(&archive.store, &state.settings.cluster).await {
            Ok(catalog) => {
                let mut expired = before_adoption(&catalog.summaries, &archive.cluster, owner, root);
                expired.retain(|one| one.ended_ms.saturating_add(settings.retention_ms) < now_ms());
                let names = Vec::from_iter(expired.iter().map(|one| one.name.as_str())).join(", ");
                state.facts().report.earlier_archive = (!expired.is_empty()).then(|| {
                    format!(
                        "archives from before this cluster adopted its nodes are past the retention period, and are \
                         not deleted automatically; delete them from the store unless they are still needed: {names}"
                    )
                });
            }
            Err(error) => tracing::warn!("cannot look for earlier archives of this cluster: {error}"),
        }
        sleep(EXPIRY_CHECK).await;
    }
}
