//! What both providers have in common about `kv-backup`: whether it is to run, its configuration, and what is seen of it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kv_core::backup::orders::{BackupSettings, RestoreSettings, Settings, StoreSettings};
use kv_core::id::ClusterUid;
use kv_core::sites::{LinkSettings, Mode, PeerSettings};
use serde::{Deserialize, Serialize};

use crate::crd::{Backup, Encryption, KvCluster, Restore, SitePeer, Sites, Store, Stream, WantedState};
use crate::restore::{self, Record};

/// The name of the program.
pub(crate) const PROGRAM: &str = "kv-backup";

/// The entry of the planner's `config` that brings [`Archiving`] to engine and provider, whose types can get no further field.
const ENTRY: &str = "spec.backup";

/// What a KvCluster says about backups, a restore and sites.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Archiving {
    /// The UID of the KvCluster. Nodes on the volumes of a former one have that one's.
    pub uid: String,
    pub backup: Option<Backup>,
    pub restore: Option<Restore>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<Sites>,
    pub work: Option<BackupWork>,
}

impl Archiving {
    /// The entry for the `config` of a cluster; `None` if it has no backups and no sites, and never had a restore.
    pub(crate) fn entry(cluster: &KvCluster) -> Option<(String, String)> {
        let (backup, restore) = (cluster.spec.added::<Backup>(), cluster.spec.added::<Restore>());
        let sites = cluster.spec.added::<Sites>();
        if backup.is_none() && restore.is_none() && sites.is_none() && Record::of(cluster).is_none() {
            return None;
        }
        let uid = cluster.metadata.uid.clone().unwrap_or_default();
        let text = serde_json::to_string(&Self {
            uid,
            backup,
            restore,
            sites,
            work: BackupWork::until_nodes_stop(cluster),
        })
        .ok()?;
        Some((ENTRY.to_owned(), text))
    }

    /// Reads that entry.
    pub(crate) fn of(config: &BTreeMap<String, String>) -> Self {
        config.get(ENTRY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}

/// What `kv-backup` has to do for a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupWork {
    /// The name of the cluster.
    cluster: String,
    /// `spec.backup`, unless a restore is under way: a part of its data must not pass for a backup.
    pub backup: Option<Backup>,
    /// `spec.restore`, until the restore is finished.
    pub restore: Option<Restore>,
    /// The mode and the peers of `spec.sites`. The nodes have the rest of that field, so a switchover restarts nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<(Mode, Vec<SitePeer>)>,
}

/// The part of the configuration that follows from where `kv-backup` runs. Fields without a comment are those of [`Settings`].
pub(crate) struct BackupPlace<'a> {
    pub uid: ClusterUid,
    pub listen: String,
    pub nodes: Vec<String>,
    pub password_file: PathBuf,
    pub tls_file: Option<PathBuf>,
    pub scratch: PathBuf,
    pub node_program: PathBuf,
    /// The folder of the Secret with this name.
    pub secret_dir: &'a dyn Fn(&str) -> PathBuf,
    /// The folder at which the claim with this name is mounted; `None` if the URL names a folder of the machine.
    pub claim_dir: &'a dyn Fn(&str) -> Option<PathBuf>,
}

impl BackupWork {
    /// The work for a valid KvCluster; `None` if the program is not to run. It also depends on an annotation that the engine writes.
    pub(crate) fn of(cluster: &KvCluster) -> Option<Self> {
        Self::until_nodes_stop(cluster).filter(|_| cluster.spec.state() != WantedState::Hibernated)
    }

    /// The same, but also for a cluster that is to hibernate. That may take writes until its nodes stop.
    pub(crate) fn until_nodes_stop(cluster: &KvCluster) -> Option<Self> {
        let (asked, record) = (cluster.spec.added(), Record::of(cluster));
        let restore = restore::under_way(asked.as_ref(), record.as_ref()).cloned();
        let backup = cluster.spec.added::<Backup>().filter(|_| restore.is_none());
        let link = cluster.spec.added::<Sites>().map(|sites| (sites.mode, sites.peers));
        let work = Self { cluster: cluster.metadata.name.clone().unwrap_or_default(), backup, restore, link };
        (work.backup.is_some() || work.restore.is_some() || work.link.is_some()).then_some(work)
    }

    /// The stores that the program uses, each with its keys.
    pub(crate) fn stores(&self) -> impl Iterator<Item = (&Store, Option<&Encryption>)> {
        let backup = self.backup.iter().map(|backup| (&backup.store, backup.encryption.as_ref()));
        backup.chain(self.restore.iter().map(|restore| (&restore.store, restore.encryption.as_ref())))
    }

    /// What the spec gives to the program's container.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn resources(&self) -> Option<&crate::crd::BackupResources> {
        let of_restore = self.restore.as_ref().and_then(|restore| restore.resources.as_ref());
        of_restore.or(self.backup.as_ref().and_then(|backup| backup.resources.as_ref()))
    }

    /// The names of the Secrets that the program reads. A name may come twice.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &str> {
        let of_stores = self.stores().flat_map(|(store, keys)| {
            let others = [store.ca_secret_ref.as_ref(), keys.map(|keys| &keys.secret_ref)];
            store
                .credentials_secret()
                .into_iter()
                .chain(others.into_iter().flatten().map(|secret| secret.name.as_str()))
        });
        of_stores.chain(self.link.iter().flat_map(|(_, peers)| peers).flat_map(SitePeer::secrets))
    }

    /// What [`SightedBackup::restore_id`] is for a process that was started for this work.
    pub(crate) fn restore_id(&self) -> Option<String> {
        self.restore.as_ref().map(Restore::id)
    }

    /// The configuration of `kv-backup run`. It has no schedules, so their changes restart nothing.
    pub(crate) fn settings(&self, place: BackupPlace<'_>) -> Settings {
        let backup = self.backup.as_ref().map(|backup| BackupSettings {
            store: place.store(&backup.store, backup.encryption.as_ref()),
            has_stream: backup.stream == Stream::Continuous,
            retention_ms: backup.retention_ms(),
        });
        let restore = self.restore.as_ref().map(|restore| RestoreSettings {
            store: place.store(&restore.store, restore.encryption.as_ref()),
            cluster: restore.cluster.clone(),
            backup: restore.backup.clone(),
            time_ms: restore.time_ms(),
            keys: restore.keys.clone(),
        });
        let peer = |peer: &SitePeer| {
            let (host, port) = peer.host_and_port().unwrap_or_default();
            let ca_file =
                peer.ca_secret_ref.as_ref().map(|secret| (place.secret_dir)(&secret.name).join("ca.crt"));
            PeerSettings {
                name: peer.name.clone(),
                host,
                port,
                secret_dir: (place.secret_dir)(&peer.secret_ref.name),
                ca_file,
            }
        };
        let sites = self
            .link
            .as_ref()
            .map(|(mode, peers)| LinkSettings { mode: *mode, peers: peers.iter().map(peer).collect() });
        let BackupPlace { uid, listen, nodes, password_file, tls_file, scratch, node_program, .. } = place;
        let cluster = self.cluster.clone();
        Settings {
            cluster,
            uid,
            listen,
            nodes,
            password_file,
            tls_file,
            scratch,
            node_program,
            backup,
            restore,
            sites,
        }
    }
}

impl BackupPlace<'_> {
    fn store(&self, store: &Store, keys: Option<&Encryption>) -> StoreSettings {
        let mounted = store.claim_name.as_deref().and_then(self.claim_dir).zip(store.folder());
        StoreSettings {
            url: mounted.map_or_else(
                || store.url.clone(),
                |(dir, folder)| format!("file://{}{folder}", dir.display()),
            ),
            endpoint: store.endpoint.clone(),
            region: store.region.clone(),
            ca_file: store
                .ca_secret_ref
                .as_ref()
                .map(|secret| (self.secret_dir)(&secret.name).join("ca.crt")),
            credentials_dir: store.credentials_secret().map(self.secret_dir),
            workload_identity: store.workload_identity().is_some(),
            keys_dir: keys.map(|keys| (self.secret_dir)(&keys.secret_ref.name)),
        }
    }
}

/// What a provider sees of the `kv-backup` of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SightedBackup {
    /// The IP address and port at which the operator reaches it; `None` while it does not run.
    pub(crate) address: Option<(String, u16)>,
    /// The [`BackupWork::restore_id`] with which the process at `address` was started. After a correction of `spec.restore`, the
    /// process of the old one gets no orders.
    pub(crate) restore_id: Option<String>,
    /// The host and port at which nodes reach it. They stay the same when it restarts, and are known before it runs.
    pub(crate) source: Option<(String, u16)>,
    /// Why it does not run, if that is a fault: a sentence that names the object and what to do.
    pub(crate) problem: Option<String>,
}
