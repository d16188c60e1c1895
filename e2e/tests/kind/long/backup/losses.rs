//! The namespace is deleted under load, and the same manifests are applied again, as a GitOps tool would do.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Programs, Result, patient_manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::json;

use super::s3::S3;
use super::{delete_namespace, query};
use crate::long::chart::run;

const LOSSES: usize = 3;

/// The number of acknowledged writes before each loss.
const WRITES: usize = 30;

/// The longest period whose acknowledged writes may be missing after a loss.
const MAX_MISSING: Duration = Duration::from_secs(3);

/// Sets one key after the other to its own name, and sends each acknowledged key with the time of its
/// acknowledgement. Stops at the first failure after [`WRITES`] writes, or when the receiver is dropped.
fn start_writer(kind: &Kind, round: usize) -> Result<Receiver<(String, Instant)>> {
    let (plugin, namespace) = (Programs::find()?.path("kubectl-kv"), kind.namespace().to_owned());
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let (began, mut acknowledged) = (Instant::now(), 0);
        for number in 0.. {
            let key = format!("write:{round}:{number}");
            let arguments = ["cli", "shop", "--namespace", &namespace, "--", "SET", &key, &key];
            if run(Command::new(&plugin).args(arguments)).is_ok_and(|reply| reply.trim() == "OK") {
                acknowledged += 1;
                if sender.send((key, Instant::now())).is_err() {
                    return;
                }
            } else if acknowledged >= WRITES || began.elapsed() > SETTLE_WITHIN {
                return;
            }
        }
    });
    Ok(receiver)
}

/// Creates the Secrets and the KvCluster, and waits until it is ready. Returns the reason of Restored.
async fn apply_manifests(kind: &mut Kind, s3: &S3) -> Result<String> {
    let (backup, template) = s3.introduce(kind).await?;
    let rest = json!({"podTemplate": template, "backup": backup, "restore": {"policy": "IfArchiveExists"}});
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    let view = kind.wait("Ready", SETTLE_WITHIN, |view| view.ready() && view.holds("Restored")).await?;
    let restored = view.condition("Restored").unwrap();
    println!("{}: {}", restored.reason, restored.message);
    Ok(restored.reason.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_manifests_bring_a_deleted_namespace_back_three_times() -> Result<()> {
    let mut kind = Kind::new("losses").await?;
    let (s3, namespace) = (S3::start(&kind).await?, kind.namespace().to_owned());
    assert_eq!(apply_manifests(&mut kind, &s3).await?, "NoArchive");
    let mut kept = BTreeSet::<String>::new();
    for round in 0..LOSSES {
        let writer = start_writer(&kind, round)?;
        let mut writes: Vec<_> = tokio::task::block_in_place(|| writer.iter().take(WRITES).collect());
        assert_eq!(writes.len(), WRITES, "the cluster does not accept writes");
        delete_namespace(kind).await?;
        writes.extend(tokio::task::block_in_place(|| Vec::from_iter(writer)));

        kind = Kind::in_namespace(namespace.clone()).await?;
        assert_eq!(apply_manifests(&mut kind, &s3).await?, "RestoreFinished");
        let keys: Vec<&str> =
            kept.iter().chain(writes.iter().map(|(key, _)| key)).map(String::as_str).collect();
        let values = query(&kind, &format!("MGET {}", keys.join(" ")))?;
        let present: BTreeSet<_> = values.split_whitespace().map(str::to_owned).collect();
        assert!(present.is_superset(&kept), "keys from before the previous loss are missing");

        let missing: Vec<_> = writes.iter().filter(|(key, _)| !present.contains(key)).collect();
        let period =
            missing.first().zip(writes.last()).map_or(Duration::ZERO, |(first, last)| last.1 - first.1);
        println!(
            "loss {round}: {} of {} writes are missing, those of {period:?}",
            missing.len(),
            writes.len()
        );
        assert!(period <= MAX_MISSING && missing.len() < writes.len());
        kept.extend(writes.into_iter().map(|(key, _)| key).filter(|key| present.contains(key)));
    }
    Ok(())
}
