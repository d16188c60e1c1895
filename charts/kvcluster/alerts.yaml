# The alerts of the PrometheusRule; docs/monitoring.md explains them. The value monitoring.rules.overrides changes `for`, `severity`
# and `threshold`. In `expr`, SCOPE selects the namespaces of this release, and RELEASE its operators.
KvShardDown:
  severity: critical
  for: 1m
  expr: >-
    max by (namespace, kvcluster) (kv_cluster_shards{SCOPE} - kv_cluster_shards_serving{SCOPE}) > 0
    and on (namespace, kvcluster) kv_cluster_condition{SCOPE, condition="Degraded"} == 1
  summary: A shard takes no writes.
  description: "Shards of {{ $labels.namespace }}/{{ $labels.kvcluster }} that take no writes: {{ $value }}. `kubectl kv status` says why."
KvClusterDegraded:
  severity: warning
  for: 5m
  expr: max by (namespace, kvcluster) (kv_cluster_condition{SCOPE, condition="Degraded"}) == 1
  summary: A part of a cluster does not work.
  description: "{{ $labels.namespace }}/{{ $labels.kvcluster }} is Degraded. `kubectl kv status` names the cause and the remedy."
KvClusterNotReady:
  severity: warning
  for: 30m
  expr: >-
    max by (namespace, kvcluster) (kv_cluster_condition{SCOPE, condition="Ready"}) == 0
    unless on (namespace, kvcluster) kv_cluster_condition{SCOPE, condition=~"Rebalancing|Adopting|Paused|Hibernated"} == 1
  summary: A cluster does not become Ready.
  description: "{{ $labels.namespace }}/{{ $labels.kvcluster }} is not Ready. `kubectl kv status` says what it waits for."
KvSpecInvalid:
  severity: warning
  for: 1m
  expr: max by (namespace, kvcluster) (kv_cluster_condition{SCOPE, condition="Stalled"}) == 1
  summary: The newest spec of a cluster is not in force.
  description: "The spec of {{ $labels.namespace }}/{{ $labels.kvcluster }} is not valid. The condition Stalled names the field."
KvWritesNotDurable:
  severity: warning
  for: 2m
  expr: max by (namespace, kvcluster) (kv_cluster_condition{SCOPE, condition="Durable"}) == 0
  summary: Writes do not get the copies that the spec asks for.
  description: "{{ $labels.namespace }}/{{ $labels.kvcluster }} has too few replicas in sync. The condition Durable names the shard."
KvShardNotSpread:
  severity: info
  for: 1h
  expr: max by (namespace, kvcluster) (kv_cluster_condition{SCOPE, condition="Spread"}) == 0
  summary: The loss of one machine would stop a shard, or all proxies.
  description: "Most nodes of a shard, or all proxies, of {{ $labels.namespace }}/{{ $labels.kvcluster }} share a machine. The condition Spread names it."
KvMasterLost:
  severity: info
  for: 0s
  threshold: 600
  expr: time() - max by (namespace, kvcluster) (kv_cluster_last_failover_timestamp_seconds{SCOPE}) < THRESHOLD
  summary: A master was lost and replaced.
  description: "{{ $labels.namespace }}/{{ $labels.kvcluster }} lost a master. `kubectl kv receipts` says why, and whether writes were lost."
KvDataLost:
  severity: critical
  for: 0s
  threshold: 3600
  expr: time() - max by (namespace, kvcluster) (kv_cluster_last_data_loss_timestamp_seconds{SCOPE, extent!="unknown"}) < THRESHOLD
  summary: A shard restarted with less data than it had.
  description: "A shard of {{ $labels.namespace }}/{{ $labels.kvcluster }} lost data. `kubectl kv receipts` shows which shard, and how much."
KvOperatorDown:
  severity: critical
  for: 2m
  expr: absent(kv_operator_leader{RELEASE} == 1)
  summary: No operator acts.
  description: Shards of two nodes cannot replace a lost master, and the alerts on whole clusters are silent.
KvNodeDown:
  severity: warning
  for: 5m
  expr: up{SCOPE, job="kvcluster-node"} == 0
  summary: A node does not answer Prometheus.
  description: "The metrics of {{ $labels.namespace }}/{{ $labels.pod }} cannot be read."
KvReplicaLagging:
  severity: warning
  for: 5m
  threshold: 30
  expr: kv_data_age_seconds{SCOPE} > THRESHOLD
  summary: A replica is behind its master.
  description: "The data of {{ $labels.namespace }}/{{ $labels.pod }} may be {{ $value | humanizeDuration }} old."
KvMemoryNearlyFull:
  severity: warning
  for: 5m
  threshold: 0.9
  # With tiering a node stays at about 94 %. It takes more only if what is left cannot go to the volume.
  expr: >-
    kv_memory_used_bytes{SCOPE} / (kv_memory_max_bytes{SCOPE} > 0) > THRESHOLD unless kv_memory_evicts{SCOPE} == 1
    unless (kv_tiering_cold_keys{SCOPE} and kv_memory_used_bytes{SCOPE} < 0.98 * kv_memory_max_bytes{SCOPE})
  summary: A node will soon refuse writes for lack of memory.
  description: "{{ $labels.namespace }}/{{ $labels.pod }} uses {{ $value | humanizePercentage }} of maxmemory, and has no keys that it may evict."
KvTieringNearlyFull:
  severity: warning
  for: 5m
  threshold: 0.9
  expr: kv_tiering_cold_bytes{SCOPE} / (kv_tiering_disk_limit_bytes{SCOPE} > 0) > THRESHOLD unless kv_memory_evicts{SCOPE} == 1
  summary: A node with tiering will soon refuse writes for lack of room on its volume.
  description: "{{ $labels.namespace }}/{{ $labels.pod }} uses {{ $value | humanizePercentage }} of the room for values, and has no keys that it may evict."
KvValuesUnreadable:
  severity: critical
  for: 0s
  threshold: 600
  expr: increase(kv_tiering_read_errors_total{SCOPE}[THRESHOLDs]) > 0
  summary: A node with tiering could not read values from its volume.
  description: "{{ $labels.namespace }}/{{ $labels.pod }} has a damaged or failing volume. Its log has the error."
KvClientsNearLimit:
  severity: warning
  for: 5m
  threshold: 0.8
  expr: kv_connected_clients{SCOPE} / kv_max_clients{SCOPE} > THRESHOLD
  summary: A node will soon refuse connections.
  description: "{{ $labels.namespace }}/{{ $labels.pod }} has {{ $value | humanizePercentage }} of maxclients."
KvDiskFailing:
  severity: critical
  for: 1m
  expr: kv_disk_failing{SCOPE} == 1
  summary: A node cannot write its files.
  description: "{{ $labels.namespace }}/{{ $labels.pod }} cannot write to its volume. Its log has the error."
KvCertificateExpiring:
  severity: warning
  for: 15m
  threshold: 604800
  # A short-lived certificate is renewed before the last eighth of its lifetime. Nodes of 0.1.0 do not report the lifetime.
  expr: >-
    min by (namespace, kvcluster) (kv_tls_certificate_expiry_timestamp_seconds{SCOPE} - time() < THRESHOLD
    unless kv_tls_certificate_expiry_timestamp_seconds{SCOPE} - time() > kv_tls_certificate_lifetime_seconds{SCOPE} / 8)
  summary: A node serves a certificate that ends soon.
  description: "A certificate of {{ $labels.namespace }}/{{ $labels.kvcluster }} ends in {{ $value | humanizeDuration }}. See the condition Secure."
KvBackupFailing:
  severity: warning
  for: 10m
  expr: max by (namespace, kvcluster) (kv_backup_problems{SCOPE} > 0 or kv_backup_up{SCOPE} == 0)
  summary: The backups of a cluster fail.
  description: "kv-backup of {{ $labels.namespace }}/{{ $labels.kvcluster }} fails, or does not answer. The condition Restorable says why."
KvBackupLagging:
  severity: warning
  for: 5m
  threshold: 60
  expr: max by (namespace, kvcluster) (kv_backup_lag_seconds{SCOPE} and kv_backup_continuous{SCOPE} == 1) > THRESHOLD
  summary: The latest writes of a cluster are not in its store.
  description: "The writes of the last {{ $value | humanizeDuration }} would be lost with {{ $labels.namespace }}/{{ $labels.kvcluster }}."
KvBackupOverdue:
  severity: warning
  for: 5m
  threshold: 7200
  expr: time() - max by (namespace, kvcluster) (kv_backup_due_timestamp_seconds{SCOPE}) > THRESHOLD
  summary: A scheduled backup is missing.
  description: "A backup of {{ $labels.namespace }}/{{ $labels.kvcluster }} was due {{ $value | humanizeDuration }} ago. See `kubectl kv backups`."
KvDrillFailing:
  severity: critical
  for: 5m
  threshold: 21600
  expr: >-
    max by (namespace, kvcluster) (kv_backup_drill_failed{SCOPE} == 1 or time() - kv_backup_drill_due_timestamp_seconds{SCOPE} > THRESHOLD)
  summary: It is not known that a cluster can be restored.
  description: "The last drill of {{ $labels.namespace }}/{{ $labels.kvcluster }} has failed, or the next one is overdue. See the condition Restorable."
KvSitesNotInSync:
  severity: warning
  for: 5m
  expr: max by (namespace, kvcluster) (kv_cluster_condition{SCOPE, condition="SitesInSync"}) == 0
  summary: A site lacks the latest writes of another.
  description: "The sites of {{ $labels.namespace }}/{{ $labels.kvcluster }} are not in sync. The condition SitesInSync has the cause and the lag."
