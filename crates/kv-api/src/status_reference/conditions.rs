//! The condition types, and the reasons that are specific to each type.

use super::Section;

pub(super) const SECTIONS: &[Section] = &[
    Section {
        heading: "## Conditions",
        text: "Every KvCluster has `Ready`, `Progressing` and `Degraded` once an operator has seen it. \
                The other conditions appear only where they apply.",
        reasons: &[],
    },
    Section {
        heading: "### Ready",
        text: "True when all shards and proxies are available, all nodes are in sync and no work is \
                pending. While false, it can also have the reason of a [shard \
                operation](#shard-operations), a [problem](#problems) or [Restored](#restored).",
        reasons: &[
            ("AllNodesReady", "The cluster is fully available."),
            ("NodesNotReady", "Some nodes are missing or not yet in sync."),
            ("ReplicaUnhealthy", "A replica is running, but fails its health checks."),
            (
                "NodeOverloaded",
                "A node's load keeps it from answering requests in time. This causes no failover.",
            ),
            ("ReplicationStalled", "A replica's stream makes no progress, although its upstream responds."),
            ("ReplicaLagging", "A replica is more than 10 seconds behind its master."),
            ("ClientsPaused", "`CLIENT PAUSE` is blocking writes on a master."),
            ("ProxiesNotReady", "Fewer proxies are ready than specified."),
            ("NoProxyReady", "Clients cannot reach any proxy."),
            ("InitialSync", "This standby site does not have a complete copy of the data yet."),
            ("CheckingArchive", "A new cluster is checking whether its backup store has an earlier archive."),
            (
                "ArchiveHasData",
                "A new cluster has an earlier archive, and is waiting for a restore or for confirmation to start \
                empty.",
            ),
            ("CheckingStandby", "A new primary site is checking whether its standby has data."),
            ("StandbyHasData", "A new primary site does not start, because its standby has data."),
            ("Paused", "Changes are deferred because `spec.state` is `Paused`."),
            ("Hibernating", "The nodes are saving their data and stopping."),
            ("Hibernated", "All nodes are stopped."),
            ("Waking", "The nodes are starting after hibernation."),
            ("NoOperator", "The operator was scaled to zero or uninstalled, so the status is `Unknown`."),
        ],
    },
    Section {
        heading: "### Progressing",
        text: "True while the operator is applying a change or waiting for one. It can also have the \
                reason of a [shard operation](#shard-operations), a [problem](#problems), [Ready](#ready), \
                [Secure](#secure) or [Restored](#restored).",
        reasons: &[
            ("AsSpecified", "The cluster matches its spec."),
            ("OutdatedNodes", "A rolling update is in progress and is waiting to restart the next node."),
            ("UpdatingProxies", "A rolling update of the proxies is in progress."),
            ("ChangingKeyGroups", "A change to `spec.keyGroups` is being checked or applied."),
            ("PullingImage", "A pod is pulling its image."),
        ],
    },
    Section {
        heading: "### Degraded",
        text: "True when something has failed. New nodes and brief interruptions such as switchovers do \
                not count. It usually has the reason of a [problem](#problems), a [shard \
                operation](#shard-operations) or [Ready](#ready). During hibernation it is false with the same reason as \
                `Ready`, unless there is a problem.",
        reasons: &[
            ("AllWell", "Nothing has failed."),
            (
                "NodesApart",
                "All nodes are running, but some cannot reach each other, which could affect the next \
                 election.",
            ),
            (
                "HostNotReady",
                "A Kubernetes node is `NotReady`, but the cluster's pods on it are still running.",
            ),
            ("NoProxyReady", "All proxies have become unavailable."),
        ],
    },
    Section {
        heading: "### UpToDate",
        text: "True when every node was started from the current spec.",
        reasons: &[
            ("AsSpecified", "No node needs a restart."),
            ("OutdatedNodes", "A spec change requires a restart of the listed nodes."),
            ("Restarting", "A user has requested a restart."),
            ("ReplacingVolumes", "The listed nodes need new storage, and are replaced one at a time."),
            ("ExpandingVolumes", "Volumes have not reached the specified size yet."),
            ("Resizing", "The CPU or memory of pods is changing without a restart."),
            (
                "ResizeNeedsRestart",
                "New resources are applied by a rolling update, for the reason in the message.",
            ),
            ("WaitingForWindow", "The update is waiting for a window in `spec.updates.windows`."),
            ("Paused", "The restart is deferred until `spec.state` is `Running`."),
        ],
    },
    Section {
        heading: "### Spread",
        text: "True when no Kubernetes node hosts more than half of a shard's pods, or all proxies if there is more than one. \
                If the zones are known, no zone may have more than half of a shard's pods either.",
        reasons: &[
            ("OnSeveralMachines", "The pods are spread across Kubernetes nodes."),
            ("SharedMachine", "Losing one Kubernetes node would stop a shard or all proxies."),
            ("SharedZone", "Losing one zone would stop a shard."),
        ],
    },
    Section {
        heading: "### RiskySpec",
        text: "Present while the spec is valid but risks data loss or an outage. The reason is that of the most \
                serious risk, and the message lists all of them.",
        reasons: &[
            ("ImportWithoutVolumes", "`spec.source` or `spec.restore` fills a cluster that has no volumes."),
            (
                "QuorumNeedsAllNodes",
                "`Quorum` cannot acknowledge writes while one node is down or being evicted.",
            ),
            ("MaxLagNeedsAllNodes", "`maxLag` stops writes while a shard's only replica restarts."),
            ("NoMemoryLimit", "Neither a memory limit nor `maxmemory` is set."),
            (
                "NoVolumes",
                "The cluster has no volumes, and no `allkeys-*` policy that would mark it as a cache.",
            ),
            ("ShardsRestartEmpty", "The shards of an active-active site have neither replicas nor volumes."),
            (
                "LikelyMistake",
                "A volume size is below 1Mi, a key group prefix contains `*`, or a backup retention in minutes looks like months.",
            ),
        ],
    },
    Section {
        heading: "### Autoscaling",
        text: "False when the cluster needs more capacity than the operator can add. Present with `spec.autoscaling` or \
                `spec.storage.volume.maxSize`, and while a size that they led to is in effect. Each reason but the \
                first also emits an event.",
        reasons: &[
            ("SizeSufficient", "No step is needed, and the message gives the current size."),
            ("ScalingOut", "The cluster is growing."),
            ("ScaleInPlanned", "The cluster is about to shrink."),
            ("ScalingIn", "The cluster is shrinking."),
            ("Recommendation", "`mode: Recommend` reports the step that `Auto` would take."),
            ("SizeKept", "The bounds were removed, and the cluster keeps a size above that of its spec."),
            ("AtMaximum", "No step within the bounds would help."),
            ("VolumeAtMaximum", "A volume is filling up, and has reached `maxSize`."),
            (
                "StepWithdrawn",
                "The step that would help was refused or did not finish, and is tried again later.",
            ),
            ("NamespaceLimit", "A ResourceQuota or LimitRange does not admit the step that would help."),
            ("HotSlot", "One key or hash tag causes most of a shard's load, so more shards would not help."),
            ("LargeSlot", "One key or hash tag has most of a shard's data, so more shards would not help."),
            ("SingleServerClients", "A second shard would help, but some clients need a single server."),
        ],
    },
    Section {
        heading: "### Exposed",
        text: "True when the external addresses are ready for use. Present with `spec.service.external`.",
        reasons: &[
            ("AddressesKnown", "The cluster and all its nodes have external addresses."),
            ("WaitingForService", "An external Service is not ready yet."),
            ("WaitingForLoadBalancer", "A load balancer has no address yet."),
            (
                "WaitingForPods",
                "Some pods must be scheduled or restarted before they have an external address.",
            ),
            ("Settling", "A new address is waiting for `spec.service.external.settleTime` to pass."),
        ],
    },
    Section {
        heading: "### Durable",
        text: "True when acknowledged writes have the configured number of copies. Present if the spec \
                requires more than one copy, or sets `maxLag`.",
        reasons: &[
            ("AsSpecified", "Writes are replicated as set in `spec.replication.acknowledge`."),
            (
                "NotDurable",
                "A shard is not currently acknowledging writes with the required number of copies, or has too few replicas in sync for `maxLag`.",
            ),
            (
                "ReplicationStalled",
                "Too few replicas keep up for `maxLag`, because a replication stream has stalled.",
            ),
            ("ReplicaLagging", "Too few replicas keep up for `maxLag`, because a replica is far behind."),
            (
                "MaxLagExceeded",
                "A master rejects writes, because too few replicas are within `maxLag`. `Ready` and `Degraded` say so too.",
            ),
            ("MaxLagNotEnforced", "A node has not applied `maxLag` yet, or its image is too old."),
        ],
    },
    Section {
        heading: "### Adopting",
        text: "Present while the cluster replicates from `spec.source`. These reasons are [shard \
                operations](#shard-operations), and other shard operations can appear here too.",
        reasons: &[
            ("ConnectingToSource", "A master is connecting to its source."),
            ("CopyingSource", "The initial copy is in progress. The message estimates the time remaining."),
            (
                "FollowingSource",
                "The cluster is a read-only replica of the source; remove `spec.source` to cut over.",
            ),
            (
                "SourceFails",
                "A master cannot replicate from its source. If the source has lost its data, the copy is kept until \
                 you run `source abandon` or `source recopy`.",
            ),
            ("SourceChanged", "New source settings are being applied."),
            (
                "CutOverNotPossible",
                "Replication works, but the problem in the message would prevent a cutover.",
            ),
            ("SourceAhead", "The cutover is waiting for the replication lag to fall below 1 MB."),
            ("AwaitingOtherSources", "The cutover is waiting until all shards are ready."),
            ("CuttingOver", "A master is receiving the last writes from its source."),
            ("CutOverFails", "A cutover attempt failed and will be retried."),
            ("CutOver", "A shard is stopping replication and starting to accept writes."),
        ],
    },
    Section {
        heading: "### SourceFenced",
        text: "Present from the cutover until the source is released. True while the source accepts no writes.",
        reasons: &[
            ("WritesPaused", "Writes to the source are paused."),
            ("FencingSource", "The pause of the cutover is being extended."),
            ("WatchingSource", "With `writers: Stopped`, the source accepts writes but has received none."),
            ("SourceUnpaused", "The pause was lifted, for example with `CLIENT UNPAUSE`."),
            ("SourceWritten", "The source has accepted writes that the cluster does not have."),
            (
                "SourceUnreachable",
                "The source is down or rejects the credentials. It is released after an hour.",
            ),
            ("BackupNotRunning", "`kv-backup`, which watches the source, is not running."),
        ],
    },
    Section {
        heading: "### Rebalancing",
        text: "Present while slots need to migrate: true while they are migrating, and false while \
                migration is blocked. A pending key group change blocks migration with its own reason.",
        reasons: &[
            ("MovingSlots", "Slots are migrating between shards."),
            ("RebalancingPaused", "`spec.rebalance.paused` or `spec.state` has paused slot migration."),
            (
                "MovingClients",
                "Standalone and Sentinel clients are being moved to the proxies before a scale-out.",
            ),
            ("Stabilizing", "A scale-in is waiting for `spec.rebalance.stabilizationWindow` to pass."),
            ("NoRoomForSlots", "A target shard does not have enough memory for the data."),
            (
                "SingleServerClients",
                "Clients are sending cross-slot requests that would fail with a second shard.",
            ),
            ("OtherDatabase", "The master's image is too old to migrate databases other than 0."),
            ("ReleasesDiffer", "Migration is waiting until all nodes run the same release."),
        ],
    },
    Section {
        heading: "### Secure",
        text: "True when the nodes accept only TLS and have presented a valid certificate. Present with \
                `spec.tls`, and while TLS is being disabled.",
        reasons: &[
            ("TlsOnly", "The nodes require TLS, and their certificate is valid."),
            ("Renewing", "The current certificate is valid, and a new one is being rolled out."),
            ("NoCertificate", "The first certificate has not been issued yet."),
            ("EnablingTls", "The nodes are switching to the specified TLS mode."),
            ("DisablingTls", "The nodes are switching to plaintext."),
            ("NotSeen", "No node has responded to a TLS handshake yet."),
            ("HandshakeFailed", "The TLS handshake with a node failed."),
            ("CertificateExpired", "A node presented an expired certificate."),
            ("ClientsNotChecked", "`spec.tls.clientCertificates` is not in effect yet."),
            ("PlaintextAllowed", "`spec.tls.plaintext` allows clients to connect without TLS."),
        ],
    },
    Section {
        heading: "### Shardable",
        text: "Present once clients of a single-shard cluster have used keys from several slots together. \
                True if they would not need key groups with several shards. With several shards, \
                present and false for an hour after repeated cross-slot errors.",
        reasons: &[
            ("ProxySplitsCommands", "The proxy supports these requests across shards."),
            ("KeysCombined", "The clients would need the proxy and the settings in the message."),
            (
                "CrossSlotRequestsRefused",
                "Cross-slot requests are failing. The message lists the settings that they need.",
            ),
        ],
    },
    Section {
        heading: "### Paused",
        text: "Present while `spec.state` is `Paused`. The message lists the deferred changes.",
        reasons: &[("PausedBySpec", "Changes are deferred, but failover still works.")],
    },
    Section {
        heading: "### ClientErrors",
        text: "Present while applications use the proxies. The message gives the requests, errors and p99 \
                latency of the last minute. This condition does not affect `Ready`.",
        reasons: &[
            ("RequestsFailing", "Applications are receiving errors. The message has a remedy for each code."),
            ("RequestsSucceeding", "Applications are receiving few or no errors."),
        ],
    },
    Section {
        heading: "### Hibernated",
        text: "True when all nodes are stopped because of `spec.state`, and false while entering or \
                leaving hibernation.",
        reasons: &[
            ("StoppingNodes", "The nodes are saving their data and stopping."),
            ("NodesStopped", "All nodes are stopped, and the data is on their volumes."),
            ("StartingNodes", "The nodes are starting from their volumes."),
        ],
    },
    Section {
        heading: "### Restorable",
        text: "True when the store has every object that a restore of the latest writes needs, and the latest \
                drill (restore test) has not failed. Present with `spec.backup`. While false, it can also have the reason of a [backup \
                error](#backup-errors).",
        reasons: &[
            ("BackedUp", "A backup exists, but no drill has verified it yet."),
            ("DrillPassed", "A backup exists, and the latest drill succeeded."),
            ("NoBackupYet", "The first backup has not completed."),
            ("DrillFailed", "The latest drill failed."),
            (
                "ArchiveBehind",
                "Continuous archiving is at least a minute behind, or a shard's log has a gap.",
            ),
        ],
    },
    Section {
        heading: "### Restored",
        text: "True when `spec.restore` has finished. While false, it can also have the reason of a \
                [backup error](#backup-errors).",
        reasons: &[
            ("Starting", "The restore is waiting for `kv-backup` to start."),
            ("FindingBackup", "The store is being searched for the recovery point."),
            ("ReadingBackup", "The backup is being read from the store."),
            ("LoadingData", "The shards are loading the restored keys."),
            ("LoadFails", "A master cannot load its data from `kv-backup`."),
            (
                "TakingFirstBackup",
                "All shards have their data, and will accept writes after the first backup.",
            ),
            ("Finishing", "All shards have their data and are about to accept writes."),
            (
                "RestoreFinished",
                "The restore is complete, and the message gives the recovery point and the key counts.",
            ),
            (
                "NoArchive",
                "`IfArchiveExists`: the store has no archive of this cluster, which started empty.",
            ),
            ("NotNeeded", "`IfArchiveExists`: the cluster already had data, or is a standby site."),
            ("RestoringShard", "One shard is being restored into the running cluster."),
            ("ClusterHasData", "Nothing was restored because the nodes already have data."),
        ],
    },
    Section {
        heading: "### SitesInSync",
        text: "True when the cross-site replication lag is below 5 seconds. Present with `spec.sites`. \
                While false, it can also have the reason of a [backup error](#backup-errors).",
        reasons: &[
            ("InSync", "Replication has caught up."),
            ("Connecting", "The cross-site replicator is starting or connecting to a peer."),
            (
                "Copying",
                "A full resync is in progress, or existing keys are being converted for active-active mode.",
            ),
            ("SwitchingOver", "The primary and standby are exchanging roles."),
            ("StandbyBehind", "The standby is lagging behind the primary."),
            ("SiteBehind", "This active-active site is lagging behind a peer."),
            (
                "ForceWaits",
                "`spec.sites.forceEpoch` is set, but takes effect only once the primary is unreachable.",
            ),
            (
                "PrimaryReplaced",
                "This primary rejects writes, because its own spec promotes the other site by force.",
            ),
            ("LinkNotRunning", "The cross-site replicator is not running or not responding."),
            ("PeerUnreachable", "A peer cannot be reached."),
            ("PeerRefusesLogin", "A peer is rejecting the credentials."),
            ("InvalidSecret", "A Secret in `spec.sites.peers` is unreadable or invalid."),
            ("PeerHasNoSites", "A peer has no `spec.sites`."),
            ("PeerTooOld", "A peer's image does not support this replication mode."),
            ("PeerIsSelf", "A peer's address points to this cluster."),
            ("SameName", "Two sites have the same `spec.sites.self`."),
            ("OtherName", "A peer's address points to a site with a different name."),
            ("ModeDiffers", "The sites disagree on `spec.sites.mode`."),
            ("PeersDiffer", "The sites disagree on the list of sites."),
            ("PrimaryDiffers", "The sites disagree on `spec.sites.primary`."),
            ("KeyGroupsDiffer", "The sites disagree on `spec.keyGroups`."),
            ("DatabasesDiffer", "The sites have different numbers of databases."),
            ("NotEmpty", "A joining site has keys that would be deleted or cannot be converted."),
            ("TwoPrimaries", "Both sites are accepting writes and have different data (split-brain)."),
            ("TooFewReplicas", "A site switchover is waiting for a master's replicas to connect."),
            ("Unrelated", "The other site has unrelated data or has lost its data."),
            ("PrimaryLostData", "A shard of the primary has lost keys that this site still has."),
            ("NoFullCopy", "A forced promotion was rejected because the initial sync is incomplete."),
            ("SlotNotMerged", "A slot from an active-active peer cannot be merged."),
        ],
    },
    Section {
        heading: "### UnusedVolumes",
        text: "Present on Kubernetes while the cluster has PVCs that no node uses.",
        reasons: &[(
            "NodesRemoved",
            "Removed nodes left PVCs behind, and the message has a command to delete them.",
        )],
    },
    Section {
        heading: "### Stalled",
        text: "Present while the spec needs correcting, so that Flux and Helm stop waiting. `Degraded` \
                has the same reason.",
        reasons: &[
            (
                "InvalidSpec",
                "The latest spec is invalid, and the last valid spec, if any, remains in effect.",
            ),
            ("UnknownFields", "The spec has fields that this operator does not recognize and ignores."),
            (
                "FieldsLost",
                "An older CRD pruned fields from the spec, and their saved values remain in effect.",
            ),
        ],
    },
    Section {
        heading: "### Reconciling",
        text: "Present on Kubernetes while the cluster is `Degraded` or `Progressing` and not `Stalled`, \
                with the reason of that condition. Flux and Helm wait while it is true.",
        reasons: &[],
    },
];
