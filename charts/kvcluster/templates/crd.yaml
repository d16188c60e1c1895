{{- if .Values.crds.install }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
    kvcluster.io/free-form: spec.podTemplate.spec
  name: kvclusters.kvcluster.io
spec:
  group: kvcluster.io
  names:
    categories:
    - kv
    kind: KvCluster
    plural: kvclusters
    shortNames:
    - kvc
    singular: kvcluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.shards
      name: Shards
      type: integer
    - jsonPath: .spec.replicasPerShard
      name: Replicas
      type: integer
    - jsonPath: .status.ready
      name: Ready
      type: string
    - jsonPath: .status.masters
      name: Masters
      type: string
    - jsonPath: .status['phase','state']
      name: Status
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.topology
      name: Topology
      priority: 1
      type: string
    - jsonPath: .status.image
      name: Image
      priority: 1
      type: string
    - jsonPath: .status.moved
      name: Moved
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A replicated, sharded key-value cluster that speaks the Redis protocol.
        properties:
          spec:
            description: The wanted cluster.
            properties:
              auth:
                description: "How clients log in. Default: with a generated password, in the key `password` of the Secret `NAME-auth`."
                nullable: true
                properties:
                  gracePeriod:
                    default: 1h
                    description: |-
                      How long a password stays valid after it was replaced in its Secret, up to 720h: applications may get the new one
                      late. This holds for all users of the spec. `0s` ends replaced passwords at once.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.auth.gracePeriod must be at most 720h
                      rule: duration(self) <= duration('720h')
                  secretRef:
                    description: |-
                      A Secret in the same namespace with the password of the user `default` in its key `password`. Absent: the Secret
                      `NAME-auth`, which the operator generates. If the password in the Secret changes, all nodes accept the new one
                      within seconds, without a restart.
                    nullable: true
                    properties:
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              backup:
                description: >-
                  Backups of the whole cluster, and the writes between them, in an object store.
                  Changes restart no node. The condition Restorable tells whether the cluster could
                  be restored. If the field is removed, the store keeps what it has.
                properties:
                  drill:
                    description: "When the latest moment is restored on trial, checked, and thrown away. Absent: never."
                    properties:
                      cron:
                        description: "The times, in the five fields of cron: `0 2 * * *` is each day at 02:00."
                        maxLength: 128
                        pattern: ^\s*(@[A-Za-z]+|\S+(\s+\S+){4})\s*$
                        type: string
                      timeZone:
                        default: UTC
                        description: The time zone of `cron`, by its IANA name, such as `Europe/Berlin`.
                        maxLength: 64
                        type: string
                    required:
                    - cron
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  encryption:
                    description: Encrypts what is written to the store. Without the key nothing can be restored.
                    properties:
                      secretRef:
                        description: "A Secret in the same namespace. Its key `key` encrypts, and has at least 32 characters. Each of its keys decrypts: keep older ones under other names."
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    required:
                    - secretRef
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  resources:
                    description: "Compute resources of the container of kv-backup. Default: requests of 10m CPU and 32Mi memory, or the defaults of a LimitRange. Local clusters ignore this field."
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "The most that it may use of each resource, such as `memory: 1Gi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "What is reserved for it, such as `ephemeral-storage: 20Gi` for restores and drills."
                        maxProperties: 32
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  retention:
                    default: 336h
                    description: >-
                      For how long a time can be restored, from 1m to 87600h. What is not needed for
                      that is deleted; the newest backup always stays.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.backup.retention must be from 1m to 87600h
                      rule: duration(self) >= duration('1m') && duration(self) <= duration('87600h')
                  schedule:
                    default:
                      cron: 0 2 * * *
                      timeZone: UTC
                    description: "When a backup is made. The first one is made at once. Default: each day at 02:00 UTC."
                    properties:
                      cron:
                        description: "The times, in the five fields of cron: `0 2 * * *` is each day at 02:00."
                        maxLength: 128
                        pattern: ^\s*(@[A-Za-z]+|\S+(\s+\S+){4})\s*$
                        type: string
                      timeZone:
                        default: UTC
                        description: The time zone of `cron`, by its IANA name, such as `Europe/Berlin`.
                        maxLength: 64
                        type: string
                    required:
                    - cron
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  store:
                    description: Where backups are kept.
                    properties:
                      caSecretRef:
                        description: >-
                          A Secret in the same namespace whose key `ca.crt` has the authorities that sign
                          the certificate of the service.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      claimName:
                        description: >-
                          The PersistentVolumeClaim that has the folder of a `file://` URL. Local
                          clusters ignore this field.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      credentials:
                        description: "How to log in: by one of `secretRef` and `workloadIdentity`. Required, except for a `file://` URL."
                        properties:
                          secretRef:
                            description: "A Secret in the same namespace. For S3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and perhaps `AWS_SESSION_TOKEN`. For Azure: `AZURE_STORAGE_ACCOUNT`, and `AZURE_STORAGE_KEY` or `AZURE_STORAGE_SAS_TOKEN`. For GCS: the key of a service account, under a name that ends in `.json`."
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          workloadIdentity:
                            description: "`{}` uses the identity that the cloud gives to the pod or machine."
                            properties:
                              serviceAccountName:
                                description: "The service account of the pod of kv-backup. Default: that of spec.podTemplate. Local clusters ignore this field."
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: spec.backup.store.credentials must have one of secretRef and workloadIdentity
                          rule: has(self.secretRef) != has(self.workloadIdentity)
                      endpoint:
                        description: "The URL of the service, such as `https://s3.example.com`. Default: that of the cloud."
                        maxLength: 1024
                        pattern: ^https?://[^/?#@ ]+(/[^?# ]*)?$
                        type: string
                      region:
                        description: The region of an S3 bucket.
                        maxLength: 64
                        minLength: 1
                        type: string
                      url:
                        description: "`s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///FOLDER`. Many clusters can share one URL."
                        maxLength: 1024
                        pattern: ^((s3|gs|az)://[A-Za-z0-9][-A-Za-z0-9._]*(/[^?#]*)?|file:///[^?#]*)$
                        type: string
                    required:
                    - url
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: "spec.backup.store.credentials is required, since none are looked for: set secretRef, or workloadIdentity: {}"
                      rule: self.url.startsWith('file:') || has(self.credentials)
                    - message: spec.backup.store.claimName is required for a file:// URL, and only for that
                      rule: self.url.startsWith('file:') == has(self.claimName)
                    - message: >-
                        spec.backup.store must have no credentials, endpoint, region or caSecretRef
                        with a file:// URL
                      rule: "!self.url.startsWith('file:') || !(has(self.credentials) || has(self.endpoint) || has(self.region) || has(self.caSecretRef))"
                    - message: spec.backup.store.url must not have '..' in its path
                      rule: "!self.url.contains('/../') && !self.url.endsWith('/..')"
                  stream:
                    default: Continuous
                    description: "Continuous: writes are archived each second, and each second can be restored. \"Off\", which YAML needs in quotes: only backups can."
                    enum:
                    - Continuous
                    - "Off"
                    type: string
                required:
                - store
                type: object
                x-kubernetes-preserve-unknown-fields: true
              config:
                additionalProperties:
                  x-kubernetes-int-or-string: true
                description: |-
                  Directives for every node, as in the configuration file of Redis, such as `maxmemory: 512mb`. Directives that a
                  running node can change take effect at once. For the others, the nodes restart as for a new image. Directives
                  that the operator sets itself are refused. If somebody changes these directives by CONFIG SET, the operator
                  changes them back. Other directives that are changed by CONFIG SET stay until the node restarts.
                maxProperties: 256
                type: object
              failover:
                default:
                  downAfter: 2s
                  failback: Never
                  failbackAfter: 1m
                  gameDays: Forbidden
                  onIsolation: RefuseWrites
                  onQuorumLoss: Abort
                description: When a replica takes over.
                properties:
                  busyAfter:
                    description: "How long a node may work on one command or script, from 1s to 1h. Until then a master stays the master. Afterwards it counts as silent, and is replaced after `downAfter`. Default: 15s."
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.failover.busyAfter must be from 1s to 1h
                      rule: duration(self) >= duration('1s') && duration(self) <= duration('1h')
                  downAfter:
                    default: 2s
                    description: |-
                      How long a master may be silent before it counts as down, from 500ms to 60s. A master whose process is known to
                      have ended, or whose pod is being deleted, is replaced at once.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.failover.downAfter must be from 500ms to 60s
                      rule: duration(self) >= duration('500ms') && duration(self) <= duration('60s')
                  failback:
                    default: Never
                    description: |-
                      Whether a master switches over to a preferred node only because that node is preferred. Never: it does not.
                      WhenCaughtUp: it does when the preferred node has been in sync for `failbackAfter`.
                    enum:
                    - Never
                    - WhenCaughtUp
                    type: string
                  failbackAfter:
                    default: 1m
                    description: |-
                      How long a preferred node must have been in sync without interruption before a master switches over to it, from 1s
                      to 24h. This keeps masters away from a node that comes and goes.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.failover.failbackAfter must be from 1s to 24h
                      rule: duration(self) >= duration('1s') && duration(self) <= duration('24h')
                  gameDays:
                    default: Forbidden
                    description: |-
                      Whether `kubectl kv gameday` may kill, freeze and isolate nodes for a moment, to show how that affects clients.
                      Otherwise nodes refuse these faults.
                    enum:
                    - Forbidden
                    - Allowed
                    type: string
                  lease:
                    description: |-
                      How long a master that cannot reach a majority of its shard's voters goes on as before, from 200ms to less than
                      `downAfter`. The voters are the nodes of the shard, and also the operator if the number of nodes is even.
                      Default: three quarters of `downAfter`.
                    maxLength: 16
                    nullable: true
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.failover.lease must be from 200ms to 60s
                      rule: duration(self) >= duration('200ms') && duration(self) <= duration('60s')
                  onIsolation:
                    default: RefuseWrites
                    description: |-
                      What a master does when its lease has expired. RefuseWrites: it refuses writes, since another master may have
                      been elected. KeepWriting: it accepts writes, which are lost if another master was elected. KeepWriting needs
                      spec.replication.acknowledge.mode Async.
                    enum:
                    - RefuseWrites
                    - KeepWriting
                    type: string
                  onQuorumLoss:
                    default: Abort
                    description: |-
                      What happens if a shard has lost its master, and too few nodes answer to elect another one safely. Abort: the
                      shard waits until enough nodes are back. ForceWithPossibleDataLoss: the shard goes on with the nodes that
                      answer, and loses acknowledged writes that only the others have. This works once, for the shards that need it at
                      that time. For a later loss, set it to Abort first, and then again. Before you use it, make sure that the
                      missing nodes do not run any more.
                    enum:
                    - Abort
                    - ForceWithPossibleDataLoss
                    type: string
                  pingInterval:
                    description: |-
                      How often the nodes of a shard ask each other for their state, from 50ms to 5s, and at most a quarter of the
                      lease. Default: 250ms, or a quarter of the lease if that is less.
                    maxLength: 16
                    nullable: true
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.failover.pingInterval must be from 50ms to 5s
                      rule: duration(self) >= duration('50ms') && duration(self) <= duration('5s')
                  preferred:
                    description: |-
                      Where masters should live. Among nodes with equally new data, a preferred node is elected. A master that switches
                      over for another reason chooses a preferred node if it can. Absent: no place is preferred.
                    nullable: true
                    properties:
                      ordinal:
                        description: "The preferred node of each shard, by its number: 1 for NAME-SHARD-1."
                        maximum: 8
                        minimum: 0
                        nullable: true
                        type: integer
                      zone:
                        description: "The preferred zone: the label topology.kubernetes.io/zone of the nodes' machines. Local processes have none."
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: spec.failover.preferred must have one of zone and ordinal
                      rule: has(self.zone) != has(self.ordinal)
                type: object
                x-kubernetes-preserve-unknown-fields: true
                x-kubernetes-validations:
                - message: spec.failover.lease must be less than spec.failover.downAfter
                  rule: "!has(self.lease) || duration(self.lease) < duration(self.downAfter)"
                - message: spec.failover.failback needs spec.failover.preferred
                  rule: self.failback == 'Never' || has(self.preferred)
              image:
                description: |-
                  Image of the nodes. Default: the node image of the installed chart. Then an upgrade of the chart restarts the
                  nodes of this cluster; set this field to choose the time yourself. Nodes restart one at a time in each shard,
                  while all others are in sync: replicas first, and the master after a switchover. The condition UpToDate names
                  outdated nodes.
                maxLength: 512
                minLength: 1
                nullable: true
                type: string
              imagePullSecrets:
                description: >-
                  Secrets in the same namespace for pulling the image, in addition to those of
                  the service account `default`.
                items:
                  description: The name of a Secret in the same namespace.
                  properties:
                    name:
                      description: Name of the Secret.
                      maxLength: 253
                      minLength: 1
                      type: string
                  required:
                  - name
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                maxItems: 16
                type: array
              keyGroups:
                description: >-
                  Keys with a given prefix share a slot, so that transactions and scripts can use
                  them together. No key is renamed. A change takes effect without a restart, and
                  is refused while keys would belong to another shard.
                items:
                  properties:
                    hashTag:
                      description: "The keys are in the slot of this hash tag. Groups with the same one share a slot; an empty one is the slot of the empty key. Default: the prefix."
                      maxLength: 128
                      minLength: 0
                      type: string
                    prefix:
                      description: >-
                        What the keys begin with. The longest prefix that fits a key wins, also over a
                        hash tag in the key.
                      maxLength: 128
                      minLength: 1
                      type: string
                  required:
                  - prefix
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - prefix
                x-kubernetes-list-type: map
              networkPolicy:
                description: |-
                  Who may connect to nodes and proxies. Absent: the operator makes no NetworkPolicy. The nodes, the operator and what is named
                  here can connect then, and nobody else. Local clusters ignore this field.
                nullable: true
                properties:
                  clients:
                    description: |-
                      Who may connect as a client, as in `from` of a NetworkPolicy: `podSelector`, `namespaceSelector` and `ipBlock`.
                      Absent: all pods of the namespace. Empty: nobody.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 64
                    nullable: true
                    type: array
                  external:
                    description: "Who may connect through spec.service.external, in the same form. Absent: everybody."
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 64
                    nullable: true
                    type: array
                  metrics:
                    description: |-
                      Who may read the metrics, in the same form. Absent: everybody, since some networks treat the checks of kubelets like
                      any other connection.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 64
                    nullable: true
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              podTemplate:
                description: >-
                  What is added to the pods, such as labels, more containers, or `affinity`.
                  Local clusters ignore this field.
                nullable: true
                properties:
                  metadata:
                    description: Labels and annotations of the pods. Running pods get them without a restart.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 4096
                          type: string
                        description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                        maxProperties: 64
                        type: object
                      labels:
                        additionalProperties:
                          maxLength: 63
                          pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                          type: string
                        description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                        maxProperties: 64
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: labels that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                    - message: annotations that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                  spec:
                    description: |-
                      Fields as in `kubectl explain pod.spec`. They are merged into those of the operator as by `kubectl patch`: containers,
                      volumes, environment variables and the like by their names, other lists as a whole. The container of the nodes is
                      named `node`.
                    properties:
                      containers:
                        description: "More containers, and changes to the container `node`: `env`, `envFrom`, `volumeMounts`, `volumeDevices`, `securityContext`, `lifecycle` and `imagePullPolicy`."
                        items:
                          properties:
                            image:
                              description: Image of the container.
                              type: string
                            name:
                              description: Name of the container.
                              maxLength: 63
                              type: string
                            resources:
                              description: Compute resources of the container.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          required:
                          - name
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                          x-kubernetes-validations:
                          - message: >-
                              the container node has its image by spec.image, and its resources by
                              spec.resources
                            rule: self.name != 'node' || !(has(self.image) || has(self.resources))
                        maxItems: 16
                        type: array
                        x-kubernetes-list-map-keys:
                        - name
                        x-kubernetes-list-type: map
                      terminationGracePeriodSeconds:
                        description: >-
                          How long a node may take to stop, in seconds. A master that is the only one
                          with the data waits for a replica for as long.
                        format: int64
                        minimum: 30
                        type: integer
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              proxy:
                description: |-
                  Proxies behind the Service `NAME-proxy`, for clients that know no cluster: they see one server, whatever happens to
                  shards and masters. Changes restart no node. Absent: no proxies on Kubernetes, and one in a local cluster.
                nullable: true
                properties:
                  image:
                    description: |-
                      Image of the proxies. Default: the image of the nodes. Set it while spec.image names a release without the program
                      `/kv-proxy`.
                    maxLength: 512
                    minLength: 1
                    nullable: true
                    type: string
                  reads:
                    default:
                      from: Master
                      maxStaleness: 1s
                      ownWrites: true
                    description: Which nodes serve reads.
                    properties:
                      from:
                        default: Master
                        description: |-
                          Master: the masters serve all reads. Replicas: the replicas share them. Nearest: nodes in the zone of the proxy are
                          preferred. If no replica is fresh enough, the master serves.
                        enum:
                        - Master
                        - Replicas
                        - Nearest
                        type: string
                      maxStaleness:
                        default: 1s
                        description: The age of its data at which a replica gets no more reads, from 100ms to 1h.
                        maxLength: 16
                        pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                        type: string
                        x-kubernetes-validations:
                        - message: spec.proxy.reads.maxStaleness must be from 100ms to 1h
                          rule: duration(self) >= duration('100ms') && duration(self) <= duration('1h')
                      ownWrites:
                        default: true
                        description: Whether a connection always reads what it wrote itself, also from replicas.
                        type: boolean
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  replicas:
                    default: 2
                    description: Number of proxies. A local cluster has one, or none if this is 0.
                    maximum: 64
                    minimum: 0
                    type: integer
                  resources:
                    description: |-
                      Compute resources of each proxy's container. Default: requests of 10m CPU and 32Mi memory, or the defaults of a
                      LimitRange in the namespace.
                    nullable: true
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "The most that a proxy may use of each resource, such as `memory: 256Mi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "The amount of each resource that is reserved for a proxy, such as `cpu: 500m`. A proxy uses one core at most."
                        maxProperties: 32
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  service:
                    description: >-
                      The Service `NAME-proxy`. It also gets the labels, annotations and IP families
                      of spec.service.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Fields as in `kubectl explain service.spec`, such as `type` and `loadBalancerSourceRanges`. Of a port, `nodePort` can
                          be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  transactionsAcrossShards:
                    default: Refuse
                    description: "What happens to a transaction with keys of several slots. Refuse: it fails with CROSSSLOT. Split: each shard runs its part as one transaction, so the whole is not atomic. This is for libraries that send a pipeline as a transaction."
                    enum:
                    - Refuse
                    - Split
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              rebalance:
                default:
                  batchSlots: 1024
                  maxConcurrentMoves: 1
                  paused: false
                  singleServerClients: Protect
                  stabilizationWindow: 0s
                  strategy: Slots
                description: How slots move between shards. Changes take effect without a restart.
                properties:
                  batchSlots:
                    default: 1024
                    description: >-
                      The most slots that move together. Writes to these slots wait for a moment when
                      the slots change their owner.
                    maximum: 16384
                    minimum: 1
                    type: integer
                  maxBytesPerSecond:
                    description: |-
                      The most bytes that a shard sends per second for a move, such as `50Mi`, at least 1Ki. New writes to the moving
                      slots count towards this limit, but do not wait for it. Absent: no limit.
                    maxLength: 32
                    minLength: 1
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.rebalance.maxBytesPerSecond must be a quantity of at least 1Ki, such as
                        50Mi
                      rule: isQuantity(self) && quantity(self).compareTo(quantity('1Ki')) >= 0
                  maxConcurrentMoves:
                    default: 1
                    description: The most moves at the same time. No shard takes part in two of them.
                    maximum: 64
                    minimum: 1
                    type: integer
                  paused:
                    default: false
                    description: |-
                      Whether to start no further moves. Moves that have begun are completed. The condition Rebalancing shows how many
                      slots are left.
                    type: boolean
                  singleServerClients:
                    default: Protect
                    description: >-
                      How clients without support for Redis Cluster are treated when a cluster of one
                      shard gets more shards.
                    enum:
                    - Protect
                    - Refuse
                    type: string
                  stabilizationWindow:
                    default: 0s
                    description: |-
                      How long the spec must ask for fewer shards before surplus shards are removed, up to 24h. So an autoscaler that
                      changes its mind moves no data. Shards are added at once, and moves that have begun go on. The time starts again
                      when the operator restarts.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.rebalance.stabilizationWindow must be at most 24h
                      rule: duration(self) <= duration('24h')
                  strategy:
                    default: Slots
                    description: What is divided equally among the shards.
                    enum:
                    - Slots
                    - Memory
                    - Commands
                    type: string
                  weights:
                    additionalProperties:
                      maximum: 100
                      minimum: 1
                      type: integer
                    description: |-
                      Weights of shards, from 1 to 100, by index. With `{"2": 3}`, shard 2 gets three times as much as any other
                      shard, whose weight is 1. A weight may be set before the shard exists.
                    maxProperties: 1024
                    type: object
                type: object
                x-kubernetes-preserve-unknown-fields: true
              replicasPerShard:
                default: 1
                description: Replicas of each shard. The master is not counted.
                maximum: 8
                minimum: 0
                type: integer
              replication:
                default:
                  acknowledge:
                    mode: Async
                    timeout: 1s
                  topology:
                    type: Star
                description: >-
                  How data is copied from a shard's master to its replicas. Changes take effect
                  without a restart.
                properties:
                  acknowledge:
                    default:
                      mode: Async
                      timeout: 1s
                    description: When a write is acknowledged. Changes take effect without a restart.
                    properties:
                      copies:
                        description: "For Quorum: how many nodes must have a write, including the master. Default: more than half of a shard's nodes."
                        maximum: 9
                        minimum: 2
                        nullable: true
                        type: integer
                      mode:
                        default: Async
                        description: |-
                          Async: when the master has the write. If the master is lost, so are the writes that it had not sent yet.
                          SemiSync: when `replicas` replicas have it as well. If they do not answer within `timeout`, the shard goes on as
                          with Async until they have caught up, and the condition Durable says so. Quorum: when `copies` nodes have it.
                          Acknowledged writes survive the loss of fewer nodes than that. If too few nodes answer within `timeout`, the
                          reply is the error UNCERTAIN, and while too few nodes are there, writes are refused with NOREPLICAS. For
                          SemiSync and Quorum, only replicas that the master feeds itself count.
                        enum:
                        - Async
                        - SemiSync
                        - Quorum
                        type: string
                      replicas:
                        description: "For SemiSync: how many replicas must have a write. Default: 1."
                        maximum: 8
                        minimum: 1
                        nullable: true
                        type: integer
                      timeout:
                        default: 1s
                        description: How long a reply may wait for replicas, from 10ms to 60s. Async ignores it.
                        maxLength: 16
                        pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m))+$
                        type: string
                        x-kubernetes-validations:
                        - message: spec.replication.acknowledge.timeout must be from 10ms to 60s
                          rule: duration(self) >= duration('10ms') && duration(self) <= duration('60s')
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: spec.replication.acknowledge.replicas has a meaning with mode SemiSync only
                      rule: "!has(self.replicas) || self.mode == 'SemiSync'"
                    - message: spec.replication.acknowledge.copies has a meaning with mode Quorum only
                      rule: "!has(self.copies) || self.mode == 'Quorum'"
                  topology:
                    default:
                      type: Star
                    description: Which nodes feed the replicas of a shard.
                    properties:
                      fanout:
                        description: "For Tree: how many replicas a node may feed. Tree needs this field, and the other types refuse it."
                        maximum: 8
                        minimum: 1
                        nullable: true
                        type: integer
                      type:
                        default: Star
                        description: |-
                          Star: the master feeds every replica. Chain: the master feeds one replica, which feeds the next, and so on.
                          Tree: the master and every replica feed up to `fanout` replicas each.
                        enum:
                        - Star
                        - Chain
                        - Tree
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: >-
                        spec.replication.topology.fanout must be given with type Tree, and with no
                        other type
                      rule: (self.type == 'Tree') == has(self.fanout)
                type: object
                x-kubernetes-preserve-unknown-fields: true
              resources:
                description: |-
                  Compute resources of each node's container. A change restarts the nodes as for a new image. Default: requests of
                  10m CPU and 32Mi memory, or the defaults of a LimitRange in the namespace. Without `maxmemory` in `config`,
                  nodes use 80 % of `limits.memory`: so they refuse writes, or evict keys, before Kubernetes kills them.
                nullable: true
                properties:
                  limits:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    description: |-
                      The most that a node may use of each resource, such as `memory: 1Gi`. A node that uses more memory is killed:
                      the limit should be at least a quarter above `maxmemory` in spec.config.
                    maxProperties: 32
                    type: object
                  requests:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    description: "The amount of each resource that is reserved for a node, such as `cpu: 500m`."
                    maxProperties: 32
                    type: object
                type: object
                x-kubernetes-preserve-unknown-fields: true
              restore:
                description: >-
                  Fills a new KvCluster from the backups of another one, with any number of
                  shards. The cluster is Ready when it has all data; the condition Restored shows the
                  progress. The field can be corrected until the data is loaded, and be removed
                  afterwards.
                properties:
                  backup:
                    description: The name of the backup to restore.
                    maxLength: 253
                    pattern: ^[A-Za-z0-9][-A-Za-z0-9._]*$
                    type: string
                  cluster:
                    description: "Whose backups: the name of the other KvCluster, or `NAME/UID` if several have had that name."
                    maxLength: 128
                    pattern: ^[a-z][-a-z0-9]*(/[-A-Za-z0-9]+)?$
                    type: string
                  encryption:
                    description: The keys of encrypted backups.
                    properties:
                      secretRef:
                        description: "A Secret in the same namespace. Its key `key` encrypts, and has at least 32 characters. Each of its keys decrypts: keep older ones under other names."
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    required:
                    - secretRef
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  keys:
                    description: "Only keys that match one of these patterns are restored, such as `cart:*`. Default: all keys."
                    items:
                      maxLength: 256
                      minLength: 1
                      type: string
                    maxItems: 32
                    type: array
                  resources:
                    description: "Compute resources of the container of kv-backup. Default: requests of 10m CPU and 32Mi memory, or the defaults of a LimitRange. Local clusters ignore this field."
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "The most that it may use of each resource, such as `memory: 1Gi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "What is reserved for it, such as `ephemeral-storage: 20Gi` for restores and drills."
                        maxProperties: 32
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  store:
                    description: Where the backups are, as in spec.backup.store of the other cluster.
                    properties:
                      caSecretRef:
                        description: >-
                          A Secret in the same namespace whose key `ca.crt` has the authorities that sign
                          the certificate of the service.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      claimName:
                        description: >-
                          The PersistentVolumeClaim that has the folder of a `file://` URL. Local
                          clusters ignore this field.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      credentials:
                        description: "How to log in: by one of `secretRef` and `workloadIdentity`. Required, except for a `file://` URL."
                        properties:
                          secretRef:
                            description: "A Secret in the same namespace. For S3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and perhaps `AWS_SESSION_TOKEN`. For Azure: `AZURE_STORAGE_ACCOUNT`, and `AZURE_STORAGE_KEY` or `AZURE_STORAGE_SAS_TOKEN`. For GCS: the key of a service account, under a name that ends in `.json`."
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          workloadIdentity:
                            description: "`{}` uses the identity that the cloud gives to the pod or machine."
                            properties:
                              serviceAccountName:
                                description: "The service account of the pod of kv-backup. Default: that of spec.podTemplate. Local clusters ignore this field."
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: spec.restore.store.credentials must have one of secretRef and workloadIdentity
                          rule: has(self.secretRef) != has(self.workloadIdentity)
                      endpoint:
                        description: "The URL of the service, such as `https://s3.example.com`. Default: that of the cloud."
                        maxLength: 1024
                        pattern: ^https?://[^/?#@ ]+(/[^?# ]*)?$
                        type: string
                      region:
                        description: The region of an S3 bucket.
                        maxLength: 64
                        minLength: 1
                        type: string
                      url:
                        description: "`s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///FOLDER`. Many clusters can share one URL."
                        maxLength: 1024
                        pattern: ^((s3|gs|az)://[A-Za-z0-9][-A-Za-z0-9._]*(/[^?#]*)?|file:///[^?#]*)$
                        type: string
                    required:
                    - url
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: "spec.restore.store.credentials is required, since none are looked for: set secretRef, or workloadIdentity: {}"
                      rule: self.url.startsWith('file:') || has(self.credentials)
                    - message: spec.restore.store.claimName is required for a file:// URL, and only for that
                      rule: self.url.startsWith('file:') == has(self.claimName)
                    - message: >-
                        spec.restore.store must have no credentials, endpoint, region or caSecretRef
                        with a file:// URL
                      rule: "!self.url.startsWith('file:') || !(has(self.credentials) || has(self.endpoint) || has(self.region) || has(self.caSecretRef))"
                    - message: spec.restore.store.url must not have '..' in its path
                      rule: "!self.url.contains('/../') && !self.url.endsWith('/..')"
                  time:
                    description: "Instead of `backup`: the time to restore, such as `2026-12-26T09:00:00Z`. Default: the latest moment."
                    format: date-time
                    maxLength: 40
                    type: string
                required:
                - cluster
                - store
                type: object
                x-kubernetes-preserve-unknown-fields: true
                x-kubernetes-validations:
                - message: spec.restore must have backup or time, not both
                  rule: "!(has(self.backup) && has(self.time))"
              scheduling:
                description: |-
                  Which machines the pods run on. A change restarts the nodes as for a new image. Local clusters ignore this
                  field.
                nullable: true
                properties:
                  nodeSelector:
                    additionalProperties:
                      type: string
                    description: "Labels that a machine must have, such as `kubernetes.io/arch: amd64`."
                    maxProperties: 32
                    type: object
                  priorityClassName:
                    description: >-
                      PriorityClass of the pods. On a full machine, pods with a lower priority make
                      way for them.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  tolerations:
                    description: "Taints that the pods tolerate: they may run on machines with these taints."
                    items:
                      description: Taints that the pods tolerate.
                      properties:
                        effect:
                          description: How a taint affects pods that do not tolerate it.
                          enum:
                          - NoSchedule
                          - PreferNoSchedule
                          - NoExecute
                          nullable: true
                          type: string
                        key:
                          description: "Key of the taints. Absent: any key."
                          maxLength: 317
                          minLength: 1
                          nullable: true
                          type: string
                        operator:
                          default: Equal
                          description: "Equal: tolerates taints with this `value`. Exists: tolerates taints with any value."
                          enum:
                          - Equal
                          - Exists
                          type: string
                        tolerationSeconds:
                          description: "How many seconds a pod stays after its machine got such a taint. Absent: forever."
                          format: int64
                          nullable: true
                          type: integer
                        value:
                          description: Value of the taints.
                          maxLength: 63
                          nullable: true
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      x-kubernetes-validations:
                      - message: a toleration without a key must have the operator Exists
                        rule: has(self.key) || self.operator == 'Exists'
                      - message: a toleration with a value must have the operator Equal
                        rule: "!has(self.value) || self.operator == 'Equal'"
                      - message: a toleration with tolerationSeconds must have the effect NoExecute
                        rule: "!has(self.tolerationSeconds) || (has(self.effect) && self.effect == 'NoExecute')"
                    maxItems: 32
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              service:
                description: >-
                  The Services through which clients reach the cluster. Local clusters ignore
                  this field.
                nullable: true
                properties:
                  cluster:
                    description: The Service `NAME`, which leads to all nodes.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Fields as in `kubectl explain service.spec`, such as `type` and `loadBalancerSourceRanges`. Of a port, `nodePort` can
                          be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  external:
                    description: >-
                      Access for clients outside the pods' network. Adding or removing it renews the
                      pods.
                    nullable: true
                    properties:
                      bootstrap:
                        description: |-
                          The Service `NAME-external`, from which clients start. It leads to all nodes. Annotations can have the placeholders
                          of bootstrapHost, and `{host}` for its result.
                        nullable: true
                        properties:
                          metadata:
                            description: Labels and annotations, in addition to those of all Services.
                            properties:
                              annotations:
                                additionalProperties:
                                  maxLength: 4096
                                  type: string
                                description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                                maxProperties: 64
                                type: object
                              labels:
                                additionalProperties:
                                  maxLength: 63
                                  pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                  type: string
                                description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                                maxProperties: 64
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                            x-kubernetes-validations:
                            - message: labels that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                            - message: annotations that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                          spec:
                            description: |-
                              Fields as in `kubectl explain service.spec`, such as `type` and `loadBalancerSourceRanges`. Of a port, `nodePort` can
                              be set.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      bootstrapHost:
                        description: |-
                          DNS name of the Service `NAME-external`, such as `{cluster}.kv.example.com`. The placeholders are `{cluster}` and
                          `{namespace}`.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      firstPort:
                        description: |-
                          For HostPort: the nodes of shard N take the port firstPort + 2N of their machines, and the next one for the
                          Sentinel protocol.
                        maximum: 63488
                        minimum: 1024
                        nullable: true
                        type: integer
                      hostTemplate:
                        description: |-
                          DNS name of each node, such as `{node}.kv.example.com`. The placeholders are `{cluster}`, `{namespace}`, `{node}`,
                          `{shard}` and `{ordinal}`. Clients are told these names if spec.config has `cluster-preferred-endpoint-type:
                          hostname`, as it has by default with spec.tls.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      machineAddress:
                        description: A kind of address of a machine, as `kubectl get nodes -o wide` shows them.
                        enum:
                        - ExternalIP
                        - InternalIP
                        nullable: true
                        type: string
                      nodes:
                        description: |-
                          The Service `NODE-external` of each node. Annotations can have the placeholders of hostTemplate, and `{host}` for
                          its result.
                        nullable: true
                        properties:
                          metadata:
                            description: Labels and annotations, in addition to those of all Services.
                            properties:
                              annotations:
                                additionalProperties:
                                  maxLength: 4096
                                  type: string
                                description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                                maxProperties: 64
                                type: object
                              labels:
                                additionalProperties:
                                  maxLength: 63
                                  pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                  type: string
                                description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                                maxProperties: 64
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                            x-kubernetes-validations:
                            - message: labels that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                            - message: annotations that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                          spec:
                            description: |-
                              Fields as in `kubectl explain service.spec`, such as `type` and `loadBalancerSourceRanges`. Of a port, `nodePort` can
                              be set.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      settleTime:
                        description: "How long load balancers and DNS need until they lead to a node, up to 1h. It counts from when the node's Service got its address, and from when the node started. Until then the node gets no slots, and does not become master in an update or a drain. A failover does not wait. Default: 3m for load balancers, otherwise 0s."
                        maxLength: 16
                        pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                        type: string
                        x-kubernetes-validations:
                        - message: spec.service.external.settleTime must be at most 1h
                          rule: duration(self) <= duration('1h')
                      type:
                        description: |-
                          LoadBalancer and NodePort: a Service of this type for each node. HostPort: a port of the node's machine, without a
                          Service.
                        enum:
                        - LoadBalancer
                        - NodePort
                        - HostPort
                        type: string
                    required:
                    - type
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: >-
                        spec.service.external.firstPort must be set for the type HostPort, and for no
                        other
                      rule: has(self.firstPort) == (self.type == 'HostPort')
                  ipFamilies:
                    description: "IP families of the Services' addresses, the main one first. Default: that of the Kubernetes cluster."
                    items:
                      description: A family of IP addresses.
                      enum:
                      - IPv4
                      - IPv6
                      type: string
                    maxItems: 2
                    type: array
                  ipFamilyPolicy:
                    description: Whether Services have addresses of one IP family or of two.
                    enum:
                    - SingleStack
                    - PreferDualStack
                    - RequireDualStack
                    nullable: true
                    type: string
                  master:
                    description: The Service `NAME-master`. It exists while one shard has all slots.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Fields as in `kubectl explain service.spec`, such as `type` and `loadBalancerSourceRanges`. Of a port, `nodePort` can
                          be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  metadata:
                    description: >-
                      Labels and annotations of all Services of the cluster, in addition to those
                      that the operator sets.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 4096
                          type: string
                        description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                        maxProperties: 64
                        type: object
                      labels:
                        additionalProperties:
                          maxLength: 63
                          pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                          type: string
                        description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                        maxProperties: 64
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: labels that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                    - message: annotations that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                  readonly:
                    description: >-
                      The Service `NAME-readonly`, which leads to the replicas. It exists while one
                      shard has all slots.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Fields as in `kubectl explain service.spec`, such as `type` and `loadBalancerSourceRanges`. Of a port, `nodePort` can
                          be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              shards:
                description: |-
                  Number of shards. Each serves a part of the 16384 slots. After a change, slots move between the shards while
                  clients go on.
                maximum: 1024
                minimum: 1
                type: integer
              sites:
                description: >-
                  Makes this cluster one of several sites that have the same data. All have this
                  field. In the mode Standby, adding it restarts no node, and after its removal the
                  cluster takes writes and is on its own.
                properties:
                  forceEpoch:
                    description: >-
                      Promotes this site without the other, which may lose writes. `primary` must
                      name this site, and the value must be the next site epoch, as the condition
                      SitesInSync gives it. So it works once.
                    maximum: 1000000000.0
                    minimum: 2
                    type: integer
                  mode:
                    default: Standby
                    description: "Standby: one site takes writes, and the other follows it and serves reads. ActiveActive: up to five sites take writes, and merge those of the others. A cluster is ActiveActive from its creation on, or never."
                    enum:
                    - Standby
                    - ActiveActive
                    type: string
                  peers:
                    description: "The other sites: one in the mode Standby."
                    items:
                      properties:
                        address:
                          description: >-
                            HOST:PORT of any of its nodes, or of a Service in front of them; not of its
                            proxies. The masters must be reachable at the addresses that clients are told there.
                          maxLength: 260
                          pattern: ^([-._A-Za-z0-9]+|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}$
                          type: string
                        caSecretRef:
                          description: "A Secret whose `ca.crt` has the authorities that sign the certificate of that site. The certificate must have the host of `address`. Absent: no TLS."
                          properties:
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              minLength: 1
                              type: string
                          required:
                          - name
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        name:
                          description: Its spec.sites.self.
                          maxLength: 63
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        secretRef:
                          description: >-
                            A Secret in the same namespace with the `password` of a user of that site, and
                            its `username` unless it is the default user. The user must be allowed to run
                            SITESYNC.
                          properties:
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              minLength: 1
                              type: string
                          required:
                          - name
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      required:
                      - address
                      - name
                      - secretRef
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 4
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  primary:
                    description: "The same at all sites. Standby: the site that takes writes; once both sites name the standby, they switch over without losing a write. ActiveActive: the site that takes the writes that do not merge, such as those of lists and streams."
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                  self:
                    description: The name of this site.
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                required:
                - peers
                - primary
                - self
                type: object
                x-kubernetes-preserve-unknown-fields: true
                x-kubernetes-validations:
                - message: the name of a peer must differ from spec.sites.self
                  rule: self.peers.all(peer, peer.name != self.self)
                - message: peers must have one site in the mode Standby
                  rule: self.mode != 'Standby' || size(self.peers) == 1
                - message: "forceEpoch is only for the mode Standby: active-active sites need no promotion"
                  rule: self.mode == 'Standby' || !has(self.forceEpoch)
                - message: primary must be spec.sites.self, or the name of a peer
                  rule: >-
                    self.primary == self.self || size(self.peers) == 0 || self.peers.exists(peer,
                    peer.name == self.primary)
              source:
                description: |-
                  A running Redis, Valkey or Redis Cluster whose data a new cluster takes over. The cluster starts as its replica:
                  clients can read, and writes are refused. To cut over, remove spec.source: the cluster accepts writes as soon as
                  it has all data. Until then you can set spec.source again to stop the cut-over. The condition Adopting and
                  status.shards[].source show the progress.
                nullable: true
                properties:
                  host:
                    description: >-
                      Host name or IP address of a single master that has all data. Then spec.shards
                      must be 1.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  masters:
                    description: |-
                      Instead of `host` and `port`: the masters of a Redis Cluster, with the slots of each, as CLUSTER SHARDS shows
                      them. Each shard follows one master and serves its slots, so spec.shards must be the number of masters.
                    items:
                      description: A master of a Redis Cluster.
                      properties:
                        host:
                          description: Host name or IP address of the master.
                          maxLength: 253
                          minLength: 1
                          type: string
                        port:
                          default: 6379
                          description: Port of the master.
                          maximum: 65535
                          minimum: 1
                          type: integer
                        slots:
                          description: "All slots of the master, as ranges: 0-5460 or 7."
                          items:
                            type: string
                          maxItems: 16384
                          minItems: 1
                          type: array
                      required:
                      - host
                      - slots
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 1024
                    minItems: 1
                    nullable: true
                    type: array
                  port:
                    default: 6379
                    description: Port of the server.
                    maximum: 65535
                    minimum: 1
                    type: integer
                  secretRef:
                    description: |-
                      A Secret in the same namespace with the password in its key `password`, and the user in `username`, unless it is
                      the default user. The user must be allowed to run PSYNC, REPLCONF, PING, INFO and CLIENT, and for a Redis
                      Cluster also CLUSTER NODES. Absent: no login.
                    nullable: true
                    properties:
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  tls:
                    description: >-
                      Set this if the source uses TLS. `{}` trusts the authorities that the node
                      image trusts.
                    nullable: true
                    properties:
                      secretRef:
                        description: |-
                          A Secret in the same namespace, as cert-manager creates them. `ca.crt` has the authorities that sign the
                          source's certificate; the name in that certificate is not checked then. `tls.crt` and `tls.key` have the client
                          certificate, if the source asks for one. Absent: public authorities, and the certificate must have the name of
                          the host.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  writers:
                    default: Pause
                    description: |-
                      How the source's writers are stopped at the cut-over. Pause: the source holds their writes (CLIENT PAUSE WRITE,
                      since Redis 6.2) until the cluster has all data, and for another minute. Stopped: you stop them yourself; the
                      cut-over waits while the source accepts writes.
                    enum:
                    - Pause
                    - Stopped
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              state:
                default: Running
                description: "Running: the operator keeps the cluster as specified. Paused: it changes no workload, config or slots, and restarts nothing, so changes of the spec wait; lost masters are still replaced. Hibernated: no node and no proxy runs, and volumes, Secrets and Services stay; this needs spec.storage.volume."
                enum:
                - Running
                - Paused
                - Hibernated
                type: string
              storage:
                description: "Where the data is kept. Absent: in memory only."
                nullable: true
                properties:
                  tiering:
                    description: >-
                      With `{}`, values that are seldom used go to the volume when a node reaches
                      `maxmemory`; keys stay in memory. It needs `volume`, the append-only file, and a
                      memory limit in spec.resources or `maxmemory` in spec.config. Adding the field
                      restarts no node. After its removal, nodes go on with tiering until the data of every
                      shard fit 90 % of `maxmemory`.
                    type: object
                  volume:
                    description: |-
                      A volume for each node. Absent: data is only in memory, and a node that restarts is empty until it has copied
                      the data again.
                    nullable: true
                    properties:
                      metadata:
                        description: >-
                          Labels and annotations of the PersistentVolumeClaims, in addition to those that
                          the operator sets.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. Those that begin with `kvcluster.io/` are set by the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. Those that begin with `kvcluster.io/` are set by the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      retention:
                        default: Retain
                        description: |-
                          Whether volumes are kept when the KvCluster or a node is deleted. A new KvCluster with the same name gets the
                          data of retained volumes. It must have as many shards as the old one.
                        enum:
                        - Retain
                        - Delete
                        type: string
                      size:
                        description: |-
                          Size of each node's volume, such as `10Gi`. It can grow if the storage class allows expansion. If volumes could
                          not grow, it can be reduced to the size of the smallest volume (status.volumeSize).
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: spec.storage.volume.size must be a quantity above 0, such as 10Gi
                          rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                      storageClassName:
                        description: |-
                          Storage class of the volumes. Absent: the default of the Kubernetes cluster. Empty: no class, for volumes that
                          were created by hand. It cannot be changed after creation.
                        maxLength: 253
                        nullable: true
                        type: string
                    required:
                    - size
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: spec.storage.volume.storageClassName cannot be changed after creation
                      rule: >-
                        has(self.storageClassName) == has(oldSelf.storageClassName) &&
                        (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)
                type: object
                x-kubernetes-preserve-unknown-fields: true
              tls:
                description: |-
                  TLS on the ports for clients and for Sentinel, among the nodes, and for the operator. With `{}` the operator keeps a
                  CA, and renews certificates by itself. Clients find the CA in the key `ca.crt` of the Secret `NAME-ca`. Adding or
                  removing this field restarts the nodes as for a new image; changes within it restart nothing.
                nullable: true
                properties:
                  caGracePeriod:
                    default: 1h
                    description: |-
                      How long a certificate of another CA waits before nodes serve it, up to 720h. Meanwhile the Secret `NAME-ca` has both
                      CAs, and applications can load them.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.tls.caGracePeriod must be at most 720h
                      rule: duration(self) <= duration('720h')
                  certificateLifetime:
                    default: 2160h
                    description: |-
                      How long a certificate is valid, from 1h to 26280h. It is renewed after two thirds of this time. Without effect with
                      `secretRef`.
                    maxLength: 16
                    pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.tls.certificateLifetime must be from 1h to 26280h
                      rule: duration(self) >= duration('1h') && duration(self) <= duration('26280h')
                  clientCertificates:
                    description: "The certificates of clients. Absent: clients are not asked for one."
                    nullable: true
                    properties:
                      caSecretRef:
                        description: >-
                          A Secret in the same namespace whose key `ca.crt` has the CAs that sign the
                          certificates of clients.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      mode:
                        default: Required
                        description: >-
                          Whether a client with TLS must show a certificate. A certificate that is shown
                          must be valid in both modes.
                        enum:
                        - Required
                        - Optional
                        type: string
                      userFrom:
                        description: The part of a client's certificate that names its user.
                        enum:
                        - CommonName
                        - URI
                        nullable: true
                        type: string
                    required:
                    - caSecretRef
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  extraNames:
                    description: |-
                      DNS names and IP addresses for the certificate, in addition to those of the cluster's Services and nodes. With `secretRef`,
                      a renewed certificate is refused if it has lost all of these names.
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                  issuerRef:
                    description: |-
                      An issuer of cert-manager. The operator makes the Certificate `NAME-tls` with all names of the cluster. Not for local
                      clusters.
                    nullable: true
                    properties:
                      group:
                        description: "API group of the issuer. Default: `cert-manager.io`."
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      kind:
                        description: "Kind of the issuer, such as `ClusterIssuer`. Default: `Issuer`."
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        type: string
                      name:
                        description: Name of the issuer.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  plaintext:
                    default: Refuse
                    description: >-
                      Whether nodes also serve clients without TLS, on the same ports. Set `Allow`
                      while clients move to TLS, or away from it.
                    enum:
                    - Refuse
                    - Allow
                    type: string
                  privateKey:
                    description: "The key that cert-manager makes for `issuerRef`. Some issuers, such as a role of Vault with its defaults, sign only for RSA. Default: ECDSA with 256 bits."
                    properties:
                      algorithm:
                        default: ECDSA
                        description: The algorithm of the key.
                        enum:
                        - ECDSA
                        - RSA
                        - Ed25519
                        type: string
                      size:
                        description: "Bits of the key: 256 (the default), 384 or 521 for ECDSA; 2048 (the default), 3072 or 4096 for RSA."
                        type: integer
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    x-kubernetes-validations:
                    - message: >-
                        spec.tls.privateKey.size must be 256, 384 or 521 for ECDSA, 2048, 3072 or 4096
                        for RSA, and absent for Ed25519
                      rule: "!has(self.size) || (self.algorithm == 'ECDSA' && self.size in [256, 384, 521]) || (self.algorithm == 'RSA' && self.size in [2048, 3072, 4096])"
                  secretRef:
                    description: |-
                      A Secret in the same namespace with the certificate of the nodes in `tls.crt`, its key in `tls.key`, and, unless the CA
                      is a public one, the CA in `ca.crt`. A changed Secret reaches all nodes without a restart.
                    nullable: true
                    properties:
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
                x-kubernetes-validations:
                - message: spec.tls can have only one of secretRef and issuerRef
                  rule: "!(has(self.secretRef) && has(self.issuerRef))"
                - message: "spec.tls.privateKey needs issuerRef: the operator's CA makes ECDSA keys, and secretRef brings its own"
                  rule: "!has(self.privateKey) || has(self.issuerRef)"
              updates:
                description: When nodes and proxies are replaced for an update.
                properties:
                  windows:
                    description: "The times in which pods are replaced for a change of the spec or an upgrade of the operator. Failovers, drains, repairs and requested restarts never wait. The condition UpToDate names the next window. Absent: at any time."
                    items:
                      properties:
                        duration:
                          description: For how long the window stays open, from 1m to 168h.
                          maxLength: 16
                          pattern: ^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$
                          type: string
                          x-kubernetes-validations:
                          - message: the duration of a window must be from 1m to 168h
                            rule: duration(self) >= duration('1m') && duration(self) <= duration('168h')
                        start:
                          description: "When the window opens, in the five fields of cron: `0 3 * * 6` is Saturday at 03:00."
                          maxLength: 128
                          pattern: ^\s*(@[A-Za-z]+|\S+(\s+\S+){4})\s*$
                          type: string
                        timeZone:
                          default: UTC
                          description: The time zone of `start`, by its IANA name, such as `Europe/Berlin`.
                          maxLength: 64
                          type: string
                      required:
                      - duration
                      - start
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 16
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              users:
                description: |-
                  Users beside `default`, or other rules for `default`. They reach all nodes within seconds, without a restart. If
                  somebody changes them by ACL SETUSER, the operator changes them back. Users that others make are left alone.
                items:
                  description: A user that can log in to all nodes.
                  properties:
                    name:
                      description: >-
                        Name of the user. For the user `default`, the rules here replace the usual
                        ones, which allow everything.
                      maxLength: 128
                      minLength: 1
                      pattern: ^\S+$
                      type: string
                    passwordsFrom:
                      default: []
                      description: |-
                        Where the user's passwords are. Two of them are valid at the same time, for instance while applications move from
                        one to the other.
                      items:
                        description: Where a password is.
                        properties:
                          secretRef:
                            description: A Secret in the same namespace, and a key in it.
                            properties:
                              key:
                                default: password
                                description: The key whose value is the password.
                                maxLength: 253
                                minLength: 1
                                type: string
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                minLength: 1
                                type: string
                            required:
                            - name
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        required:
                        - secretRef
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      maxItems: 2
                      type: array
                    rules:
                      default: ""
                      description: |-
                        What the user may do, in the words of ACL SETUSER, such as `~app:* +@all -@dangerous`. The user can log in unless
                        `off` is among the words. Passwords are not accepted here.
                      maxLength: 4096
                      type: string
                      x-kubernetes-validations:
                      - message: "spec.users[].rules must not contain passwords: put them into a Secret, and name it in passwordsFrom"
                        rule: "!self.matches('(^|\\\\s)[<>#!]')"
                  required:
                  - name
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  x-kubernetes-validations:
                  - message: "spec.users[].name must not be kv-operator or kv-replica: the operator and the nodes log in with these names"
                    rule: "!(self.name in ['kv-operator', 'kv-replica'])"
                  - message: >-
                      spec.users[].passwordsFrom must be empty for the user default, whose password
                      is in spec.auth.secretRef
                    rule: self.name != 'default' || size(self.passwordsFrom) == 0
                  - message: >-
                      spec.users[].passwordsFrom must name a Secret, unless the rules have nopass,
                      off, or resetpass for a user of client certificates
                    rule: >-
                      self.name == 'default' || size(self.passwordsFrom) > 0 ||
                      self.rules.matches('(^|\\s)(off|nopass|resetpass)(\\s|$)')
                maxItems: 128
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
            required:
            - shards
            type: object
            x-kubernetes-preserve-unknown-fields: true
            x-kubernetes-validations:
            - message: spec.storage.volume cannot be added or removed after creation
              rule: >-
                (has(self.storage) && has(self.storage.volume)) == (has(oldSelf.storage) &&
                has(oldSelf.storage.volume))
            - message: "spec.state Hibernated needs spec.storage.volume: without volumes the data would end with the nodes"
              rule: "!has(self.state) || self.state != 'Hibernated' || (has(self.storage) && has(self.storage.volume))"
            - message: spec.storage.tiering needs spec.storage.volume
              rule: "!has(self.storage) || !has(self.storage.tiering) || has(self.storage.volume)"
            - message: >-
                spec.storage.tiering needs spec.resources.limits.memory, or a maxmemory above 0
                in spec.config
              rule: "!has(self.storage) || !has(self.storage.tiering) || (has(self.config) && 'maxmemory' in self.config ? string(self.config['maxmemory']) != '0' : has(self.resources) && has(self.resources.limits) && 'memory' in self.resources.limits)"
            - message: "spec.storage.tiering needs the append-only file: remove appendonly from spec.config"
              rule: "!has(self.storage) || !has(self.storage.tiering) || !has(self.config) || !('appendonly' in self.config) || string(self.config['appendonly']) != 'no'"
            - message: "spec.replication.acknowledge.copies must be at most the nodes of a shard: spec.replicasPerShard + 1"
              rule: "!has(self.replication.acknowledge.copies) || self.replication.acknowledge.copies <= self.replicasPerShard + 1"
            - message: >-
                spec.failover.onIsolation KeepWriting needs spec.replication.acknowledge.mode
                Async
              rule: >-
                self.failover.onIsolation != 'KeepWriting' || self.replication.acknowledge.mode
                == 'Async'
            - message: spec.failover.preferred.ordinal must be at most spec.replicasPerShard
              rule: "!has(self.failover.preferred) || !has(self.failover.preferred.ordinal) || self.failover.preferred.ordinal <= self.replicasPerShard"
            - message: >-
                spec.replicasPerShard must be at least 1 unless
                spec.replication.acknowledge.mode is Async
              rule: self.replication.acknowledge.mode == 'Async' || self.replicasPerShard > 0
            - message: spec.replication.acknowledge.replicas must be at most spec.replicasPerShard
              rule: "!has(self.replication.acknowledge.replicas) || self.replication.acknowledge.replicas <= self.replicasPerShard"
            - message: >-
                spec.shards must be the number of spec.source.masters, and 1 for a spec.source
                with a host
              rule: "!has(self.source) || self.shards == (has(self.source.masters) ? size(self.source.masters) : 1)"
            - message: spec.source must have one of host and masters
              rule: "!has(self.source) || has(self.source.host) != has(self.source.masters)"
            - message: "spec.proxy needs the name kv-proxy for its own login: rename that user of spec.users"
              rule: "!has(self.proxy) || !has(self.users) || !self.users.exists(user, user.name == 'kv-proxy')"
          status:
            default:
              observedGeneration: -1
            description: >-
              The last known state of the cluster. An operator that takes over goes on from
              it.
            nullable: true
            properties:
              conditions:
                description: |-
                  Ready: every shard and every proxy serves, every node is in sync, and nothing is left to do. Progressing: the operator changes
                  something, or waits. Degraded: something does not work as it should. UpToDate: every node was started from the
                  present spec. Spread: no machine has more than half of a shard's nodes, or all of several proxies. Exposed: the
                  external addresses work. Durable: acknowledged writes are as safe as specified. UnusedVolumes: removed nodes have left
                  claims, and the message has a command that deletes them.
                  Adopting: the cluster follows spec.source. Rebalancing: slots move between shards. Secure: the nodes
                  accept only TLS, and showed a valid certificate. Shardable: the keys that clients combine on one shard need no key
                  groups; if false, the message has those that they need, as YAML. Paused: changes wait, as spec.state says.
                  Hibernated: no node runs, as spec.state says. Restorable: the store of spec.backup is up to date, and no drill has failed since
                  the last good one. Restored: spec.restore is finished; the message names the moment. SitesInSync: the standby of spec.sites lags by
                  less than 5 s, or an active-active site behind each other one; the message has the role of this site, the lag, and the receipt of a forced promotion. Stalled: the
                  newest spec is not valid, and the last valid one stays in force; or it has unknown or lost fields. Reconciling: Progressing
                  or Degraded, and not Stalled; Flux and Helm wait for as long. Each `reason` is for programs, and each
                  `message` for people.
                items:
                  description: A condition.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: The reason for people, with what they can do.
                      type: string
                    observedGeneration:
                      description: The metadata.generation that the condition is about.
                      format: int64
                      type: integer
                    reason:
                      description: The reason for programs, in CamelCase.
                      type: string
                    status:
                      description: True, False or Unknown.
                      type: string
                    type:
                      description: Which condition it is.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              currentShards:
                default: 0
                description: |-
                  Number of shards that have a master, including shards that are being removed. `kubectl scale` and autoscalers
                  read it.
                minimum: 0
                type: integer
              external:
                description: >-
                  Where clients outside the pods' network start. While it is absent, the
                  condition Exposed says what is waited for.
                nullable: true
                properties:
                  host:
                    description: DNS name or IP address. For a NodePort it is one machine; all others work, too.
                    type: string
                  port:
                    description: Port for clients of Redis Cluster.
                    maximum: 65535
                    minimum: 0
                    type: integer
                  sentinelPort:
                    description: Port for clients of Sentinel.
                    maximum: 65535
                    minimum: 0
                    type: integer
                required:
                - host
                - port
                - sentinelPort
                type: object
              failovers:
                description: The last changes of master, at most 5, the latest first.
                items:
                  description: |-
                    The record of a change of master. Times are those of the operator, which asks each node up to four times a second,
                    or those of the nodes if they held the election.
                  properties:
                    accepted:
                      description: >-
                        When the new master had accepted the config; absent if others held the election
                        and left no record.
                      format: date-time
                      nullable: true
                      type: string
                    by:
                      description: Who proposed the new master.
                      enum:
                      - Operator
                      - Nodes
                      - Others
                      type: string
                    candidates:
                      description: >-
                        The nodes that could have led; empty if others held the election and left no
                        record.
                      items:
                        description: A node that could have led.
                        properties:
                          data:
                            description: The state of the node's data.
                            enum:
                            - Empty
                            - Syncing
                            - Restored
                            - Live
                            type: string
                          name:
                            description: Name of the node.
                            type: string
                          offset:
                            description: Bytes of the replication stream that the node had.
                            minimum: 0
                            type: integer
                          promised:
                            description: Whether the node had promised to follow the new master.
                            type: boolean
                          writeEpoch:
                            description: |-
                              Epoch of the last master whose barrier the node had. A node with a higher epoch has newer data, whatever the
                              offset.
                            minimum: 0
                            type: integer
                        required:
                        - data
                        - name
                        - offset
                        - promised
                        - writeEpoch
                        type: object
                      type: array
                    detected:
                      description: |-
                        When the need for a new master was noticed. If others held the election and left no record: when the new master
                        was noticed.
                      format: date-time
                      type: string
                    discardedBytes:
                      description: |-
                        Bytes of the replication stream that the old master had and the new one never got; absent if that is not known,
                        for instance until the old master returns. Some of these bytes may not be writes, and some of the writes may not
                        have been acknowledged.
                      minimum: 0
                      nullable: true
                      type: integer
                    epoch:
                      description: Epoch under which the new master leads.
                      minimum: 0
                      type: integer
                    epochBefore:
                      description: Epoch of the shard's config before the change.
                      minimum: 0
                      type: integer
                    from:
                      description: Name of the old master.
                      type: string
                    interruption:
                      description: |-
                        The time from `lastServed` to `served`, such as `412ms`. Writes were refused for at most this long, or had to
                        wait, in a planned change. If another operator changed the master, this includes the time until the present
                        operator started.
                      nullable: true
                      type: string
                    kind:
                      description: Whether this was a switchover, or the old master was lost.
                      enum:
                      - Planned
                      - Unplanned
                      - Unknown
                      type: string
                    lastServed:
                      description: When the old master was last seen to accept writes; absent if it never was.
                      format: date-time
                      nullable: true
                      type: string
                    lost:
                      description: Whether acknowledged writes were lost.
                      enum:
                      - None
                      - NoneByQuorum
                      - Discarded
                      - AtLeast
                      - Unknown
                      - All
                      type: string
                    message:
                      description: The reason in a sentence.
                      type: string
                    node:
                      description: Name of the node that proposed the new master; absent if no node did.
                      nullable: true
                      type: string
                    promised:
                      description: >-
                        When enough nodes had promised to follow the new master; absent if others held
                        the election and left no record.
                      format: date-time
                      nullable: true
                      type: string
                    reason:
                      description: The reason in one word, such as MasterExited.
                      type: string
                    served:
                      description: >-
                        When the new master was first seen to accept writes; absent if it was replaced
                        before that.
                      format: date-time
                      nullable: true
                      type: string
                    shard:
                      description: Index of the shard.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    to:
                      description: Name of the new master.
                      type: string
                  required:
                  - by
                  - detected
                  - epoch
                  - epochBefore
                  - from
                  - kind
                  - lost
                  - message
                  - reason
                  - shard
                  - to
                  type: object
                type: array
              image:
                description: The image of new pods.
                type: string
              masters:
                default: ""
                description: Number of shards whose master serves, and of wanted shards, such as `3/3`.
                type: string
              moved:
                description: "The progress of slot moves: how many of the slots have moved, such as `1024/6553`. Absent if no slot is to move."
                nullable: true
                type: string
              moves:
                description: >-
                  Present moves of slots, at most 10, and the last 5 finished ones, the latest
                  first.
                items:
                  description: Slots that move together, or have just moved.
                  properties:
                    bytes:
                      default: 0
                      description: Bytes of keys and values that have been sent.
                      minimum: 0
                      type: integer
                    bytesPerSecond:
                      description: >-
                        Average rate since the move began, in bytes per second; absent while it is not
                        known.
                      minimum: 0
                      nullable: true
                      type: integer
                    from:
                      description: Index of the shard that the slots leave.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    pause:
                      description: >-
                        The longest time that writes to these slots had to wait, such as `12ms`; absent
                        until the move is over.
                      nullable: true
                      type: string
                    slots:
                      description: The slots, as ranges.
                      items:
                        type: string
                      type: array
                    state:
                      description: The present step of the move.
                      enum:
                      - Copying
                      - Switching
                      - Completing
                      - Done
                      type: string
                    timeLeft:
                      description: >-
                        The estimated time until the move is over, such as `12s`; absent while it is
                        not known, and after the move.
                      nullable: true
                      type: string
                    to:
                      description: Index of the shard that gets the slots.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    totalBytes:
                      default: 0
                      description: Bytes of keys and values when the move began.
                      minimum: 0
                      type: integer
                  required:
                  - from
                  - slots
                  - state
                  - to
                  type: object
                type: array
              observedGeneration:
                description: >-
                  The generation of the spec that this status describes; -1 until an operator has
                  seen the cluster.
                format: int64
                nullable: true
                type: integer
              phase:
                description: >-
                  Paused or Hibernated, while that condition is true and nothing is wrong.
                  `kubectl get` then shows it in the place of `state`.
                type: string
              proxy:
                description: The proxies, if the cluster has any.
                nullable: true
                properties:
                  address:
                    default: ""
                    description: Host and port that clients connect to.
                    type: string
                  instances:
                    description: The proxies in order of their names.
                    items:
                      description: One proxy.
                      properties:
                        clients:
                          description: >-
                            Number of connected clients, up to 30 seconds ago. Absent if the proxy does not
                            answer.
                          minimum: 0
                          nullable: true
                          type: integer
                        name:
                          description: Name of the proxy's pod.
                          type: string
                        problem:
                          description: Why the proxy is not ready.
                          nullable: true
                          type: string
                        ready:
                          default: false
                          description: Whether the proxy takes new clients, and reaches each master that serves.
                          type: boolean
                      required:
                      - name
                      type: object
                    type: array
                  ready:
                    default: ""
                    description: Number of ready proxies, and of wanted ones, such as `2/2`.
                    type: string
                type: object
              ready:
                default: ""
                description: Number of ready nodes, and of wanted ones, such as `6/6`.
                type: string
              readyNodes:
                default: 0
                description: Number of nodes that serve or copy data as they should.
                minimum: 0
                type: integer
              selector:
                description: >-
                  Selects the pods of the masters, one for each shard. Autoscalers measure these
                  pods.
                nullable: true
                type: string
              shards:
                description: The shards in order of their index.
                items:
                  description: A shard.
                  properties:
                    epoch:
                      default: 0
                      description: >-
                        Epoch of the shard's config. It grows with every change of the config; 0 before
                        the shard is founded.
                      minimum: 0
                      type: integer
                    index:
                      description: Index of the shard, from 0.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    master:
                      description: Name of the master; absent before the shard has one.
                      nullable: true
                      type: string
                    nodes:
                      description: >-
                        The nodes in order of their name. A cluster of more than 1000 nodes shows only
                        those that are not well, and 200 at most.
                      items:
                        description: A node.
                        properties:
                          external:
                            description: >-
                              Address and port at which clients outside the pods' network reach the node;
                              absent if it has none.
                            nullable: true
                            type: string
                          id:
                            description: The node's random id; absent if the node never answered.
                            nullable: true
                            type: string
                          lag:
                            description: >-
                              For how long the node has been behind its parent, such as `3ms`; absent for a
                              master.
                            nullable: true
                            type: string
                          lagBytes:
                            description: >-
                              Bytes of the replication stream by which the node is behind its master; absent
                              for a master.
                            minimum: 0
                            nullable: true
                            type: integer
                          name:
                            description: Name of the node and of its pod.
                            type: string
                          offset:
                            description: Bytes of the replication stream that the node has written or applied.
                            minimum: 0
                            nullable: true
                            type: integer
                          parent:
                            description: Name of the node that feeds this one; absent for a master.
                            nullable: true
                            type: string
                          problem:
                            description: |-
                              What is wrong with the node: which others it does not answer, why it answers nobody (ended, frozen, not reached), or that its disk takes
                              no writes. Absent if nothing is wrong.
                            nullable: true
                            type: string
                          role:
                            description: >-
                              Whether the node is the shard's writer or a copy; absent if it is no member of
                              the shard yet.
                            enum:
                            - Master
                            - Replica
                            type: string
                          state:
                            description: What the node does at present.
                            enum:
                            - Ready
                            - Syncing
                            - Joining
                            - Fenced
                            - Starting
                            - DiskFull
                            - Leaving
                            - Down
                            - Stray
                            type: string
                        required:
                        - name
                        - state
                        type: object
                      type: array
                      x-kubernetes-list-map-keys:
                      - name
                      x-kubernetes-list-type: map
                    slots:
                      description: The slots that the shard serves, as ranges.
                      items:
                        type: string
                      type: array
                    source:
                      description: The server that the shard follows; absent if the shard has data of its own.
                      nullable: true
                      properties:
                        address:
                          description: Host and port of the server.
                          type: string
                        following:
                          default: false
                          description: Whether the shard has the server's data, and receives its changes.
                          type: boolean
                        lagBytes:
                          description: >-
                            Bytes of the server's replication stream that are still to come; absent while
                            that is not known.
                          minimum: 0
                          nullable: true
                          type: integer
                        problem:
                          description: What is wrong with the connection, or prevents the cut-over.
                          nullable: true
                          type: string
                      required:
                      - address
                      type: object
                    usage:
                      description: |-
                        The size of the shard's data and the load on its master, as the master reported them when the status was written; absent
                        before the shard has a master.
                      nullable: true
                      properties:
                        commandsPerSecond:
                          default: 0
                          description: Commands per second.
                          minimum: 0
                          type: integer
                        dataBytes:
                          default: 0
                          description: Bytes of keys and values.
                          minimum: 0
                          type: integer
                        keys:
                          default: 0
                          description: Number of keys.
                          minimum: 0
                          type: integer
                        maxBytes:
                          description: "`maxmemory` in bytes; absent for no limit. With tiering, also the room for values on the volume."
                          minimum: 0
                          nullable: true
                          type: integer
                        usedBytes:
                          default: 0
                          description: >-
                            Bytes that count against `maxmemory`. With tiering, also those of the values on
                            the volume.
                          minimum: 0
                          type: integer
                      type: object
                  required:
                  - index
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - index
                x-kubernetes-list-type: map
              state:
                description: A summary of all conditions.
                enum:
                - Ready
                - Progressing
                - Degraded
                - Failed
                nullable: true
                type: string
              targetShards:
                description: |-
                  Number of shards that the cluster is brought to. It is spec.shards, or more during
                  spec.rebalance.stabilizationWindow.
                maximum: 65535
                minimum: 0
                nullable: true
                type: integer
              topology:
                default: ""
                description: The topology of the spec in one word, such as `Tree(2)`.
                type: string
              volumeSize:
                description: Size of the smallest volume of a node. spec.storage.volume.size cannot be less.
                maxLength: 32
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: KvCluster
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must have at most 40 characters, of which the first is a
            lower-case letter and the others are lower-case letters, digits or '-', since Services
            and pods are named after it
          rule: >-
            self.metadata.name.size() <= 40 &&
            self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - message: "spec.storage.volume.size must be at least that of the smallest volume, status.volumeSize: volumes cannot shrink"
          rule: "!(has(self.spec.storage) && has(self.spec.storage.volume) && has(oldSelf.spec.storage) && has(oldSelf.spec.storage.volume) && has(self.status) && has(self.status.volumeSize)) || self.spec.storage.volume.size == oldSelf.spec.storage.volume.size || !isQuantity(self.spec.storage.volume.size) || quantity(self.spec.storage.volume.size).compareTo(quantity(self.status.volumeSize)) >= 0"
        - message: "spec.restore cannot be combined with spec.source: a new cluster gets its data from one of them"
          rule: "!(has(self.spec.restore) && has(self.spec.source))"
        - message: "spec.restore cannot be added to an existing KvCluster, whose data it would replace: restore into a new one"
          rule: "!has(self.spec.restore) || has(oldSelf.spec.restore) || (has(self.status) && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Restored' && (c.status == 'True')))"
        - message: "spec.restore cannot be changed once its data is loaded: remove it, or restore into a new KvCluster"
          rule: "!(has(self.spec.restore) && has(oldSelf.spec.restore)) || self.spec.restore == oldSelf.spec.restore || !(has(self.status) && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Restored' && (c.status == 'True')))"
        - message: "spec.restore cannot be removed before the restore is finished: correct it, or delete the KvCluster"
          rule: >-
            has(self.spec.restore) || !has(oldSelf.spec.restore) || (has(self.status) &&
            has(self.status.conditions) && self.status.conditions.exists(c, c.type ==
            'Restored' && (c.status == 'True' || c.reason == 'ClusterHasData')))
        - message: "spec.sites.mode cannot become ActiveActive after creation, nor end to be: create another KvCluster. A site that is to be alone has `peers: []`"
          rule: >-
            (has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') ==
            (has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive')
        - message: spec.sites.self cannot be changed with spec.sites.mode ActiveActive
          rule: "!((has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') && (has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive')) || self.spec.sites.self == oldSelf.spec.sites.self"
        - message: spec.keyGroups cannot be changed with spec.sites.mode ActiveActive
          rule: "!(has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive') || ((has(self.spec.keyGroups) && size(self.spec.keyGroups) > 0) && (has(oldSelf.spec.keyGroups) && size(oldSelf.spec.keyGroups) > 0) ? self.spec.keyGroups == oldSelf.spec.keyGroups : (has(self.spec.keyGroups) && size(self.spec.keyGroups) > 0) == (has(oldSelf.spec.keyGroups) && size(oldSelf.spec.keyGroups) > 0))"
        - message: spec.config.databases cannot be changed with spec.sites.mode ActiveActive
          rule: "!(has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive') || ((has(self.spec.config) && 'databases' in self.spec.config) && (has(oldSelf.spec.config) && 'databases' in oldSelf.spec.config) ? self.spec.config['databases'] == oldSelf.spec.config['databases'] : (has(self.spec.config) && 'databases' in self.spec.config) == (has(oldSelf.spec.config) && 'databases' in oldSelf.spec.config))"
        - message: spec.restore cannot be used with spec.sites.mode ActiveActive
          rule: "!(has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') || !has(self.spec.restore)"
        - message: spec.source cannot be used with spec.sites.mode ActiveActive
          rule: "!(has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') || !has(self.spec.source)"
        - message: spec.storage.tiering cannot be used with spec.sites.mode ActiveActive
          rule: "!(has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') || !has(self.spec.storage) || !has(self.spec.storage.tiering)"
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.shards
        statusReplicasPath: .status.currentShards
      status: {}
{{- end }}
