//! `kv-backup run`: the long-running process deployed with a cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv_archive::Settings;
use kv_client::Nodes;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::state::State;
use crate::{drill, identity, lookup, port, record, restore};

/// Runs until SIGTERM, SIGINT or an adoption. The next process resumes from the contents of the store. No recovery
/// points are recorded between the two processes, so after SIGTERM this one continues to archive until the next one
/// takes over.
pub(crate) async fn run(config: &Path) -> Result<()> {
    let settings = read_settings(config)?;
    let no_signals = |error| Error::Settings(format!("cannot install signal handlers: {error}"));
    let (mut terminate, mut interrupt) = (
        signal(SignalKind::terminate()).map_err(no_signals)?,
        signal(SignalKind::interrupt()).map_err(no_signals)?,
    );
    // Bind the port first, so that a second process with the same settings fails before deleting the first
    // one's files.
    let listener = listen(&settings.listen).await?;
    empty(&settings.scratch).map_err(Error::file(&settings.scratch))?;
    tracing::info!(
        "kv-backup {} for the cluster {}, on {}",
        kv_types::commit::version(),
        settings.cluster,
        settings.listen
    );

    let state = Arc::new(State::new(settings.clone()));
    let nodes = Arc::new(Nodes::new(settings.clone()));
    let handover =
        Duration::from_millis(settings.backup.as_ref().and_then(|backup| backup.handover_ms).unwrap_or(0));
    let (mut tasks, mut archiver, mut drills) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
    tasks.spawn(Arc::clone(&state.migrator).run(Arc::clone(&nodes), settings.clone()));
    if let Some(backup) = settings.backup {
        let record = record::keep(Arc::clone(&state), Arc::clone(&nodes), backup.clone());
        archiver.spawn(restore::cluster::when_decided(Arc::clone(&state), Arc::clone(&nodes), record));
        tasks.spawn(identity::keep(Arc::clone(&state), backup.clone()));
        tasks.spawn(lookup::keep(Arc::clone(&state), backup.clone()));
        tasks.spawn(restore::partial::keep(Arc::clone(&state), Arc::clone(&nodes), backup.clone()));
        drills.spawn(drill::keep(Arc::clone(&state), backup));
    }
    if let Some(link) = settings.sites {
        tasks.spawn(kv_sites::run(Arc::clone(&nodes), link, settings.scratch, state.sites.clone()));
    }
    if let Some(restore) = settings.restore {
        tasks.spawn(restore::cluster::keep(Arc::clone(&state), Arc::clone(&nodes), restore));
    }
    tasks.spawn(port::serve(listener, Arc::clone(&state)));
    let reported = Arc::clone(&state);
    archiver.spawn(async move {
        nodes.follow_map(|outcome| _ = reported.note("nodes", outcome.map_err(Error::from))).await
    });
    let hands_over = tokio::select! {
        _ = terminate.recv() => state.has_archive(),
        () = state.reassigned() => {
            tracing::info!("exiting, because another KvCluster has adopted this pod; the next process writes its archive");
            false
        }
        _ = interrupt.recv() => return Ok(()),
        Some(ended) = tasks.join_next() => return Ok(ended?),
        Some(ended) = archiver.join_next() => return Ok(ended?),
        Some(ended) = drills.join_next() => return Ok(ended?),
    };
    let handover = if hands_over { handover } else { Duration::ZERO };
    state.stop();
    tasks.abort_all();
    let _ = tokio::join!(timeout(handover, archiver.join_next()), drills.join_next());
    Ok(())
}

pub(crate) fn read_settings(config: &Path) -> Result<Settings> {
    std::fs::read(config).and_then(|json| Ok(serde_json::from_slice(&json)?)).map_err(Error::file(config))
}

async fn listen(address: &str) -> Result<TcpListener> {
    let bound = match (TcpListener::bind(address).await, address.parse::<SocketAddr>()) {
        (Err(_), Ok(all)) if all.is_ipv6() && all.ip().is_unspecified() => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, all.port())).await
        }
        (bound, _) => bound,
    };
    bound.map_err(|error| Error::Settings(format!("cannot listen on {address}: {error}")))
}

/// Creates the directory if necessary, and removes temporary directories left by a previous process.
fn empty(folder: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(b".tmp") && entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}
