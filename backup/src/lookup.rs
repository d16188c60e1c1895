//! Looks for an earlier archive of a cluster that is about to start empty.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_archive::{ArchiveLookup, BackupSettings, Owner};
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::record::own_archive;
use crate::restore::catalog::Catalog;
use crate::state::State;

/// The interval between lookups while the cluster waits, and after a failure.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long lookups must keep failing before that is reported.
const GRACE: Duration = Duration::from_secs(4);

/// The time limit for one lookup.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Repeats the lookup for as long as the operator asks for it. Never returns.
pub(crate) async fn keep(state: Arc<State>, settings: BackupSettings) {
    let (mut orders, mut failing_since) = (state.orders.subscribe(), None);
    loop {
        let owner =
            orders.wait_for(|orders| orders.lookup.is_some()).await.ok().and_then(|it| it.lookup.clone());
        let Some(owner) = owner else { return };
        let began = Instant::now();
        let found = match timeout(TIMEOUT, look_up(&state, &settings, &owner)).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(elapsed) => Err(elapsed.to_string()),
        };
        match found {
            Ok(found) => (state.facts().report.lookup, failing_since) = (Some(found), None),
            Err(why) => {
                tracing::warn!("cannot look for an earlier archive of this cluster: {why}");
                if failing_since.get_or_insert(began).elapsed() >= GRACE {
                    state.facts().report.lookup = Some(ArchiveLookup::Failed);
                }
            }
        }
        sleep(INTERVAL).await;
    }
}

async fn look_up(state: &State, settings: &BackupSettings, owner: &Owner) -> Result<ArchiveLookup> {
    let own = own_archive(state, settings).await?;
    match Catalog::read(&own.store, &state.settings.cluster).await {
        Ok(catalog) => {
            Ok(catalog.restorable(&own.cluster, owner).map_or(ArchiveLookup::NotFound, ArchiveLookup::Found))
        }
        // The credentials may be restricted to this cluster's own archive.
        Err(Error::Denied { .. }) => Ok(ArchiveLookup::Failed),
        Err(error) => Err(error),
    }
}
