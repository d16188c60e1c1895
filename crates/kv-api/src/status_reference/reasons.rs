//! Reasons that several conditions and events share.

use super::Section;

pub(super) const SECTIONS: &[Section] = &[
    Section {
        heading: "## Shard operations",
        text: "These reasons describe what a shard is doing or waiting for. They appear in `Ready`, \
                `Progressing` and `Degraded`, and the main steps also emit events. The reasons of \
                [Adopting](#adopting) and [Rebalancing](#rebalancing) can appear in the same places.",
        reasons: &[],
    },
    Section {
        heading: "### Bootstrap and membership",
        text: "",
        reasons: &[
            ("Founding", "A new shard is being bootstrapped with its first master."),
            ("FoundingAnew", "A shard is starting empty because no node has its data."),
            ("WaitingForNodes", "The shard is waiting for nodes to respond."),
            ("WaitingForFirstShard", "The shard cannot be bootstrapped until the first shard has a master."),
            ("AgreeingOnChange", "The nodes are voting on a configuration change."),
            ("NoAgreement", "Too few nodes are reachable to vote on a configuration change."),
            ("Reconfiguring", "A new shard configuration is being applied."),
            ("InformingNodes", "The current configuration is being sent to nodes that have an older one."),
            ("ReplicaAdded", "A node is joining the shard as a replica."),
            ("ReplicaReplaced", "An empty node is replacing the member with the same name."),
            ("ReplicaRemoved", "A replica is leaving the shard."),
            ("ReplicaMoved", "A replica is switching to a different upstream."),
            ("ReplicaTakenBack", "A replica is rejoining after an abandoned election."),
            ("EpochRenewed", "The shard is moving to a new epoch with no other change."),
            ("AcknowledgeChanged", "A new acknowledgement mode is being applied."),
            ("TopologyChanged", "A new replication topology is being applied."),
            ("FailoverChanged", "New failover settings are being applied."),
            ("Settling", "The quorum has changed, and not enough nodes have all earlier writes yet."),
            ("MembersSettled", "The transition to the new quorum is complete."),
            ("NotDurable", "Writes are being acknowledged without the replicas, which are not keeping up."),
            ("DiskFull", "A node cannot write to its disk."),
            ("StrayNode", "A node from another cluster or shard is responding at a member's address."),
        ],
    },
    Section {
        heading: "### Failover",
        text: "The reasons that say how a master was lost also appear in `status.failovers`.",
        reasons: &[
            ("MasterExited", "The master's process has exited."),
            ("MasterSilent", "The master is unresponsive."),
            (
                "MasterUnhealthy",
                "The master is running, but fails its health checks. The message gives the evidence, and says why if \
                 the master is not being replaced.",
            ),
            ("MasterRestarted", "The master was restarted."),
            ("MasterReplaced", "The master is being recreated."),
            ("MasterReborn", "The master has returned without its data."),
            ("MasterAbsent", "The master no longer exists."),
            ("MasterSuperseded", "The master was voted out, and its successor is unresponsive."),
            ("MasterFenced", "The master has stepped down."),
            ("MasterPromoted", "The elected node is being promoted to master."),
            ("WaitingForMaster", "The master has not responded since it started, but has not timed out."),
            (
                "MasterHeardByOthers",
                "The operator cannot reach the master, but its replicas can, so there is no failover.",
            ),
            ("MasterIsolated", "The master is rejecting writes because it cannot reach enough nodes."),
            ("NoQuorum", "Too few nodes are reachable to elect a master safely."),
            (
                "NoCandidate",
                "No reachable node has all of the data, for example because the master was shut down before a \
                 replica had caught up.",
            ),
            (
                "ForcedWithPossibleDataLoss",
                "A node is being promoted without a quorum, as allowed by `spec.failover.onQuorumLoss`.",
            ),
        ],
    },
    Section {
        heading: "### Switchover and rolling update",
        text: "",
        reasons: &[
            ("HandingOver", "The master is pausing writes so that its successor can catch up."),
            ("CatchingUp", "The successor is applying the last writes."),
            ("SwitchingOver", "The successor has caught up and is being elected."),
            ("NoSuccessor", "No replica is in sync to take over."),
            ("SuccessorLags", "The switchover is waiting until the successor has nearly caught up."),
            ("RenewingNode", "A node is being restarted with the current spec."),
            ("ReplacingNode", "A node that never became ready with an earlier spec is being restarted."),
            (
                "SparingData",
                "A shard's only in-memory node is handing its data to a temporary node before it restarts.",
            ),
            ("WaitingForDns", "The update is waiting for DNS caches to pick up a node's new address."),
            (
                "WaitingForExternalAccess",
                "A node cannot become master or receive slots until external clients can reach it.",
            ),
        ],
    },
    Section {
        heading: "### Slot migration",
        text: "",
        reasons: &[
            ("SlotsAwaited", "The target shard is recording which slots it will import."),
            ("ImportingSlots", "The target shard is starting or retrying an import."),
            ("ImportGivenUp", "An import is being cancelled because the slots no longer need to migrate."),
            ("HoldingSlots", "Writes to the slots are briefly paused for the transfer of ownership."),
            ("SlotsGiven", "The source shard is handing over ownership of the slots."),
            ("SlotsTaken", "The target shard is taking ownership of the slots."),
            ("SlotsLeft", "The source shard can delete its copy of the keys."),
            ("SlotsMoved", "The migration is complete."),
            ("RetiringShard", "A surplus shard will be removed once its slots have migrated."),
        ],
    },
    Section {
        heading: "## Problems",
        text: "These reasons make a cluster `Degraded`. If there are several problems, the condition has \
                the first reason and all messages. A pod that is merely slow to start is reported in \
                `Progressing` instead.",
        reasons: &[],
    },
    Section {
        heading: "### Pods and processes",
        text: "",
        reasons: &[
            (
                "CannotStart",
                "The operator cannot start managing the cluster, so the rest of the status is stale.",
            ),
            ("PodRefused", "Kubernetes rejected the creation of a pod."),
            ("Unschedulable", "A pod cannot be scheduled."),
            ("VolumeNotBound", "A pod is waiting for its PVC to be bound."),
            ("SecretMissing", "A pod needs a Secret that does not exist."),
            ("MountFailed", "A pod's volume cannot be mounted."),
            ("ImageNotPulled", "A pod's image cannot be pulled."),
            ("PodNotStarting", "A pod is failing to start for another reason, given in the message."),
            ("OOMKilled", "A container exceeded its memory limit."),
            ("CrashLoop", "A container keeps crashing."),
            ("EvictionRefused", "A pod needs a restart, but its eviction is blocked."),
            ("ProxyNotStarted", "A proxy cannot be started."),
            ("ProxyDown", "A proxy is unresponsive or cannot serve all slots."),
            ("NodeNotStarted", "A local node's process cannot be started."),
            ("NotRunning", "No node of the local cluster is running."),
        ],
    },
    Section {
        heading: "### Data and settings",
        text: "",
        reasons: &[
            (
                "VolumesLost",
                "A shard has lost volumes, and is waiting for them, for a restore or for confirmation to continue \
                without them.",
            ),
            (
                "VolumeBeingDeleted",
                "A running node's PVC is being deleted, and will be gone once the node stops.",
            ),
            ("VolumeTooSmall", "A volume has not been expanded to the specified size."),
            (
                "VolumeSizeRefused",
                "The data does not fit in the specified storage, so the nodes keep their volumes.",
            ),
            ("SlotsUnserved", "Some slots are not assigned to any shard."),
            ("SourceRefused", "`spec.source` is ignored because it would replace existing data."),
            ("RestoreFails", "The restore has failed and is being retried."),
            ("MigrationFails", "A slot migration keeps failing and is being retried."),
            ("MemoryLimitRefused", "A lower memory limit cannot be applied because the data would not fit."),
            (
                "ResourcesExceedHosts",
                "No eligible Kubernetes node is large enough for the new resources, so the pods keep their \
                 current ones.",
            ),
            (
                "ResourcesExceedQuota",
                "A ResourceQuota or LimitRange does not admit the new resources, storage or pods, so the change is withheld.",
            ),
            (
                "RestartRefused",
                "A rolling update waits, because Kubernetes would not create the restarted pod.",
            ),
            (
                "PodTemplateRefused",
                "Kubernetes would reject pods with the new settings, so the pods keep their current ones.",
            ),
            (
                "TemporaryNodeRefused",
                "A ResourceQuota or LimitRange does not admit the temporary node that a shard needs.",
            ),
            ("TieringNotApplied", "A node's image is too old for tiering."),
            ("TieringStillNeeded", "Tiering stays enabled because the data does not fit in memory."),
            (
                "KeysInTheWay",
                "`spec.keyGroups` cannot be applied because existing keys would change shard and cannot be migrated.",
            ),
            (
                "NoRoomForKeyGroups",
                "`spec.keyGroups` cannot be applied because a shard could not hold its new keys.",
            ),
            (
                "HostLossNotDetected",
                "`onHostLoss` has no effect because the operator cannot read Kubernetes nodes or PersistentVolumes.",
            ),
            (
                "ZonesUnknown",
                "The preferred zone has no effect because the operator cannot read Kubernetes nodes.",
            ),
        ],
    },
    Section {
        heading: "### Failed operations",
        text: "The operator retries these operations, and emits a warning event when one fails.",
        reasons: &[
            ("ApplyFailed", "A workload or another object cannot be written."),
            ("MapRefused", "The cluster map cannot be sent to a node."),
            ("AddressesRefused", "A node cannot be told whether Sentinel should announce the proxies."),
            ("ConfigRefused", "Configuration directives cannot be applied to a node."),
            ("KeyGroupsRefused", "A node or proxy does not support or accept the key groups."),
            ("UsersRefused", "The ACL users cannot be applied."),
            ("TlsRefused", "A certificate cannot be obtained, stored or applied."),
            (
                "MigrationNotRecorded",
                "The progress of a migration cannot be stored in the KvCluster's annotations.",
            ),
            ("NoLogin", "The credentials for `spec.source` cannot be read."),
            ("CannotHibernate", "The nodes cannot be stopped without losing writes."),
            ("RebuildFailed", "A node cannot be rebuilt from an empty volume."),
            ("SizingFailed", "An automatically chosen size cannot be stored."),
            ("DamageUnknown", "A node cannot be queried for corrupt files."),
            ("WishNotEnded", "A finished switchover request cannot be removed."),
            ("ConsentNotRemoved", "An obsolete confirmation to start empty cannot be removed."),
            ("ForceNotKept", "The use of a forced failover cannot be recorded."),
            ("ShardsNotRecorded", "The list of shards that have data cannot be recorded."),
            ("RestoreNotRecorded", "The progress of a restore cannot be recorded."),
        ],
    },
    Section {
        heading: "## Backup errors",
        text: "These errors can occur during backups, drills, restores and cross-site replication. \
                Errors that persist for a minute also make the cluster `Degraded`.",
        reasons: &[
            ("BackupNotRunning", "`kv-backup` is not running or not responding."),
            ("InvalidStore", "The store's settings are invalid."),
            ("NoCredentials", "The store's credentials are missing or unusable."),
            ("StoreRefuses", "Access to the store was denied."),
            ("StoreFails", "A request to the store failed."),
            ("StoreIgnoresConditions", "The store does not support conditional writes."),
            ("ObjectMissing", "A required object is missing from the store."),
            ("ObjectDamaged", "An object in the store is corrupt."),
            ("WrongKey", "The encryption key is missing or does not match."),
            ("LaterFormat", "An object was written in a newer format."),
            ("NoSuchMoment", "The requested backup or recovery point is not available."),
            ("RdbFileChanged", "An RDB file was replaced or is still being written. The restore restarts."),
            (
                "RdbFilesRejected",
                "The RDB files contain duplicate keys, conflicting functions or unsupported data.",
            ),
            ("NoRoomForData", "The data does not fit in a shard."),
            ("NodeFails", "A request to a node failed."),
            ("FileFails", "A local file cannot be read or written."),
            ("BackupOutOfMemory", "A restore or drill needs a higher memory limit for kv-backup."),
            ("ScratchTooSmall", "A restore or drill needs more scratch space for kv-backup."),
            ("BackupTooOld", "The kv-backup in spec.image does not support a field of the spec."),
            ("DataDiffers", "The restored data failed verification."),
            ("DrillInterrupted", "kv-backup was killed during a drill, which will be retried once."),
            ("DrillInterruptedTwice", "The retry of an interrupted drill was interrupted too."),
            ("InternalError", "A task in `kv-backup` failed unexpectedly."),
        ],
    },
    Section {
        heading: "## Failover records",
        text: "Entries in `status.failovers` have a [failover reason](#failover), `FoundingAnew`, or one \
                of these reasons.",
        reasons: &[
            ("MasterStopping", "The master was about to stop."),
            ("MasterSurplus", "The master was due for removal in a scale-in."),
            ("SuccessorAsked", "A specific replica was asked to take over."),
            ("MasterYielding", "The master was asked to switch over."),
            ("MasterOutdated", "The master was due for a restart."),
            ("MasterDraining", "The master's Kubernetes node was being drained, or was `NotReady`."),
            ("MasterAwayFromHome", "The master was not in the location set by `spec.failover.preferred`."),
            ("MachineCrowded", "The master's Kubernetes node hosted more masters than the others."),
            ("MasterDiskFull", "The master could not write to its disk."),
            ("ElectedByOthers", "The nodes or a previous operator changed the master."),
            ("RestartedFromDisk", "No node had the shard's data in memory, so it was loaded from disk."),
        ],
    },
];
