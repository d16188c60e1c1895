//! `kv-backup` logic shared by both providers: whether it should run, and its configuration.

use std::path::PathBuf;

use kv_archive::{BackupSettings, Owner, RestoreSettings, Settings, StoreSettings};
use kv_protocol::sites::{LinkSettings, Mode, PeerSettings};
use kv_types::id::ClusterUid;
use serde::{Deserialize, Serialize};

use crate::annotations::migration;
use crate::annotations::restore::{self, Record};
use crate::{
    Backup, BackupResources, Encryption, EnvVar, KvCluster, KvClusterSpec, Restore, SitePeer, Sites, Source,
    Store, Stream, WantedState,
};

/// Name of the binary.
pub const PROGRAM: &str = "kv-backup";

/// The namespace of a local cluster whose manifest has none.
const DEFAULT_NAMESPACE: &str = "default";

/// A KvCluster's backup, restore, site and migration settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archiving {
    /// UID of the KvCluster. Nodes that reuse a previous KvCluster's volumes keep that cluster's UID instead.
    pub uid: String,
    #[serde(default)]
    pub namespace: String,
    pub backup: Option<Backup>,
    pub restore: Option<Restore>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<Sites>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    pub work: Option<BackupWork>,
}

impl Archiving {
    /// Returns the default if the cluster has no backups or sites and was never restored or migrated.
    pub fn of(cluster: &KvCluster) -> Self {
        let KvClusterSpec { backup, restore, sites, source, .. } = &cluster.spec;
        let migrates = source.is_some() || migration::Record::of(cluster).is_some();
        if !migrates
            && backup.is_none()
            && restore.is_none()
            && sites.is_none()
            && Record::of(cluster).is_none()
        {
            return Self::default();
        }
        Self {
            uid: cluster.metadata.uid.clone().unwrap_or_default(),
            namespace: cluster.metadata.namespace.clone().unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned()),
            backup: backup.clone(),
            restore: Restore::of(cluster),
            sites: sites.clone(),
            source: source.clone(),
            work: BackupWork::until_nodes_stop(cluster),
        }
    }

    /// What distinguishes this cluster's archives from those of other clusters with its name.
    pub fn owner(&self) -> Owner {
        Owner { namespace: self.namespace.clone(), site: self.sites.as_ref().map(|sites| sites.own.clone()) }
    }
}

/// What `kv-backup` has to do for a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupWork {
    /// The name of the cluster.
    cluster: String,
    /// `spec.backup`, or `None` during a restore with the policy `Required`.
    pub backup: Option<Backup>,
    /// `spec.restore`, until the restore is finished. With the policy `IfArchiveExists`, one process restores and
    /// then archives the cluster. Its settings never change, because a restart would leave writes unarchived.
    pub restore: Option<Restore>,
    /// The mode and peers from `spec.sites`. The rest of that field is stored on the nodes, so a site
    /// switchover needs no restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<(Mode, Vec<SitePeer>)>,
    /// `spec.sites.resources`, or else `spec.backup.resources`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicator_resources: Option<BackupResources>,
    /// `spec.source.resources`, until the source is released. All other settings of a migration are sent as orders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrator_resources: Option<BackupResources>,
}

/// The part of the configuration that depends on where `kv-backup` runs. See [`Settings`] for the
/// undocumented fields.
pub struct BackupPlace<'a> {
    pub uid: ClusterUid,
    pub listen: String,
    pub nodes: Vec<String>,
    pub password_file: PathBuf,
    pub tls_file: Option<PathBuf>,
    pub scratch: PathBuf,
    pub node_program: PathBuf,
    /// Maps a Secret name to its directory.
    pub secret_dir: &'a dyn Fn(&str) -> PathBuf,
    /// Maps a PVC name to its mount point. Returns `None` if the URL refers to a host directory.
    pub claim_dir: &'a dyn Fn(&str) -> Option<PathBuf>,
}

impl BackupWork {
    /// Returns the work for a valid KvCluster, or `None` if `kv-backup` should not run. The result also
    /// depends on an annotation that the engine writes.
    pub fn of(cluster: &KvCluster) -> Option<Self> {
        Self::until_nodes_stop(cluster).filter(|_| cluster.spec.state != WantedState::Hibernated)
    }

    /// Like [`Self::of`], but includes a cluster that is entering hibernation, which may accept writes until
    /// its nodes stop.
    pub fn until_nodes_stop(cluster: &KvCluster) -> Option<Self> {
        let (record, requested) = (Record::of(cluster), Restore::of(cluster));
        let standing =
            requested.as_ref().filter(|requested| requested.is_optional() && cluster.spec.backup.is_some());
        let restore = restore::under_way(requested.as_ref(), record.as_ref()).or(standing).cloned();
        let backup =
            cluster.spec.backup.clone().filter(|_| restore.as_ref().is_none_or(Restore::is_optional));
        let link = cluster.spec.sites.clone().map(|sites| (sites.mode, sites.peers));
        let of_backup = || cluster.spec.backup.as_ref()?.resources.clone();
        let replicator_resources =
            cluster.spec.sites.as_ref().and_then(|sites| sites.resources.clone().or_else(of_backup));
        let migration =
            migration::Record::of(cluster).filter(|record| record.stage < migration::Stage::Released);
        let migrator_resources = migration.as_ref().and_then(|record| record.source.resources.clone());
        let cluster = cluster.metadata.name.clone().unwrap_or_default();
        let work = Self { cluster, backup, restore, link, replicator_resources, migrator_resources };
        (work.backup.is_some() || work.restore.is_some() || work.link.is_some() || migration.is_some())
            .then_some(work)
    }

    /// Returns the stores that `kv-backup` uses, each with its encryption keys.
    pub fn stores(&self) -> impl Iterator<Item = (&Store, Option<&Encryption>)> {
        let backup = self.backup.iter().map(|backup| (&backup.store, backup.encryption.as_ref()));
        backup.chain(self.restore.iter().map(|restore| (&restore.store, restore.encryption.as_ref())))
    }

    /// Whether the cross-site replicator needs a second container, because the first one backs up or restores.
    #[cfg(feature = "kubernetes")]
    pub fn has_separate_replicator(&self) -> bool {
        self.link.is_some() && self.stores().next().is_some()
    }

    /// Returns the resources that the spec sets for the first container.
    #[cfg(feature = "kubernetes")]
    pub fn resources(&self) -> Option<&BackupResources> {
        if self.migrator_resources.is_some() {
            return self.migrator_resources.as_ref();
        }
        if self.stores().next().is_none() {
            return self.replicator_resources.as_ref();
        }
        let of_restore = self.restore.as_ref().and_then(|restore| restore.resources.as_ref());
        of_restore.or(self.backup.as_ref().and_then(|backup| backup.resources.as_ref()))
    }

    /// The scratch volume from the spec. A restore's volume takes precedence.
    #[cfg(feature = "kubernetes")]
    pub fn scratch(&self) -> Option<&crate::Scratch> {
        let of_restore = self.restore.as_ref().and_then(|restore| restore.scratch.as_ref());
        of_restore.or(self.backup.as_ref().and_then(|backup| backup.scratch.as_ref()))
    }

    /// The environment variables from the spec. A restore has its own.
    pub fn env(&self) -> &[EnvVar] {
        let of_restore = self.restore.as_ref().map(|restore| restore.env.as_slice());
        of_restore.or(self.backup.as_ref().map(|backup| backup.env.as_slice())).unwrap_or_default()
    }

    /// Returns the names of the Secrets that `kv-backup` reads. May contain duplicates.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let of_stores = self.stores().flat_map(|(store, keys)| {
            let others = [store.ca_secret_ref.as_ref(), keys.map(|keys| &keys.secret_ref)];
            store
                .credentials_secret()
                .into_iter()
                .chain(others.into_iter().flatten().map(|secret| secret.name.as_str()))
        });
        of_stores.chain(self.link.iter().flat_map(|(_, peers)| peers).flat_map(SitePeer::secrets))
    }

    /// Returns the expected [`SightedBackup::restore_id`] of a process started for this work.
    pub fn restore_id(&self) -> Option<String> {
        self.restore.as_ref().map(Restore::id)
    }

    /// Builds the configuration for `kv-backup run`. Schedules are excluded so that changing them does not
    /// cause a restart.
    pub fn settings(&self, place: BackupPlace<'_>) -> Settings {
        let backup = self.backup.as_ref().map(|backup| BackupSettings {
            store: place.store(&backup.store, backup.encryption.as_ref()),
            has_stream: backup.stream == Stream::Continuous,
            retention_ms: backup.retention_ms(),
            handover_ms: None,
        });
        let restore = self.restore.as_ref().map(|restore| RestoreSettings {
            store: place.store(&restore.store, restore.encryption.as_ref()),
            cluster: restore.cluster.clone(),
            backup: restore.backup.clone(),
            time_ms: restore.time_ms(),
            keys: restore.keys.clone(),
            is_optional: restore.is_optional(),
            rdb_files: restore.rdb_files.clone(),
            exclude: restore.exclude.clone().map(Into::into),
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
            is_local: false,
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
            allow_unencrypted: keys.is_some_and(|keys| keys.allow_unencrypted),
            virtual_hosted_style: store.virtual_hosted_style,
            server_side_encryption: store.server_side_encryption.clone(),
            kms_key_id: store.kms_key_id.clone(),
        }
    }
}
