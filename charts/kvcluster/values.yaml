# Operators that run at the same time. One acts, the others wait for its lease.
replicas: 2

operator:
  image:
    repository: kvcluster/operator
    # Default: the chart's appVersion.
    tag: ""
    # Pins the image: sha256:...
    digest: ""
    pullPolicy: IfNotPresent
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  # How much is logged, as in RUST_LOG.
  log: info

# Image of nodes whose KvCluster names none.
node:
  image:
    repository: kvcluster/node
    # Default: the chart's appVersion.
    tag: ""
    # Pins the image: sha256:...
    digest: ""

# The one namespace whose KvClusters are taken care of. Empty: all.
watchNamespace: ""

# Where each warning and each change of master is posted as JSON. A URL that holds a secret belongs into a Secret, under the
# key `url`; that Secret is in the namespace of the release.
notify:
  url: ""
  secretName: ""

# Let the operator look at the machines of the Kubernetes cluster: where masters should live, and which are drained.
watchNodes: true

# Let the API server take the operator's urgent requests before those of other workloads (a FlowSchema). Not with watchNamespace: it would
# need rights for the whole Kubernetes cluster.
flowSchema: true

# The groups that may read the operator's Lease, beside all service accounts. `kubectl kv` tells by it whether a status is old.
# On GKE, system:authenticated is everybody who has a Google account.
leaseReaders: []

# Let the API server refuse the operator's writes of Secrets that belong to no KvCluster (a ValidatingAdmissionPolicy). Not with
# watchNamespace, for the same reason.
admissionPolicy: true

# Let KvClusters give their Services externalIPs. Whoever may create a KvCluster can then divert the traffic of other pods.
allowExternalIPs: false

crds:
  # Install the resources KvCluster and KvBackup. They stay when the release is deleted.
  install: true
  # Refuse KvClusters with misspelt fields, by a ValidatingAdmissionPolicy. The resource itself keeps unknown fields, so that a rollback
  # loses none. Without the policy, the operator reports them.
  refuseUnknownFields: true

# See docs/monitoring.md. PodMonitors and rules need the resources of the Prometheus Operator.
monitoring:
  podMonitor:
    enabled: false
    # Labels by which your Prometheus selects PodMonitors.
    labels: {}
    # Default: that of your Prometheus.
    interval: ""
  rules:
    enabled: false
    # Labels by which your Prometheus selects PrometheusRules.
    labels: {}
    # Labels of every alert, for routing.
    alertLabels: {}
    # Changes by alert, such as KvMemoryNearlyFull: {threshold: 0.8, for: 15m, severity: critical}, or {enabled: false}.
    overrides: {}
  dashboards:
    enabled: false
    # Where Grafana's sidecar looks for ConfigMaps. Default: the namespace of the release.
    namespace: ""
    # Labels by which it selects them. Default: grafana_dashboard: "1".
    labels: {}
    annotations: {}

# From here on: for the operator's own pods. Those of a KvCluster have spec.imagePullSecrets and spec.scheduling.
imagePullSecrets: []
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
affinity: {}
extraEnv: []
serviceAccount:
  annotations: {}
# null where the platform chooses user and group, as OpenShift does.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  seccompProfile:
    type: RuntimeDefault

# Do not set it: it tells these defaults from those of an older chart, which `helm upgrade --reuse-values` keeps.
defaultsVersion: 3
