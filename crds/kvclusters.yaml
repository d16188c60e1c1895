---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
    - jsonPath: .status.recoveryPointAge
      name: Recovery-Point
      type: string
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
            description: Desired state of the cluster.
            properties:
              auth:
                description: |-
                  Client authentication. Default: a generated password, stored in the `password` key of the `NAME-auth`
                  Secret.
                nullable: true
                properties:
                  gracePeriod:
                    default: 1h
                    description: |-
                      How long an old password stays valid after it is replaced in its Secret, up to 720h. This gives
                      applications time to pick up the new password. Applies to all users in the spec. `0s` revokes old
                      passwords immediately.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.auth.gracePeriod must be from 0s to 720h, written as a number followed by
                        ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 0.0 && s <= 2592000.0) : duration(self) >= duration('0s') && duration(self) <= duration('720h'))"
                  secretRef:
                    description: |-
                      A Secret in the same namespace that holds the `default` user's password. If unset, the
                      operator generates the `NAME-auth` Secret. When the password changes, all nodes accept the new one
                      within seconds, without a restart.
                    nullable: true
                    properties:
                      key:
                        description: "The key whose value is the password. Default: `password`."
                        maxLength: 253
                        nullable: true
                        pattern: ^\.?[-_a-zA-Z0-9][-._a-zA-Z0-9]*$
                        type: string
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                type: object
              autoscaling:
                description: "Lets the operator choose the memory limit, shard count and replica count within bounds, based on the nodes' own reports. A dimension without bounds is not scaled. The spec is never edited: its values are the initial size, and the Autoscaling condition shows the current one. Removing this field does not shrink the cluster."
                properties:
                  memory:
                    description: >-
                      Bounds for spec.resources.limits.memory, such as `1Gi`. The memory request
                      changes in proportion. Cannot be combined with `maxmemory` in spec.config.
                    properties:
                      max:
                        description: The upper bound.
                        maxLength: 32
                        type: string
                      min:
                        description: The lower bound.
                        maxLength: 32
                        type: string
                    required:
                    - max
                    - min
                    type: object
                    x-kubernetes-validations:
                    - message: min and max must be quantities such as 1Gi, with min from 32Mi to max
                      rule: >-
                        isQuantity(self.min) && isQuantity(self.max) &&
                        quantity(self.min).compareTo(quantity('32Mi')) >= 0 && quantity(self.min).compareTo(quantity(self.max)) <= 0
                  mode:
                    default: Auto
                    description: "Auto: take the steps. Recommend: only report them in the Autoscaling condition."
                    enum:
                    - Auto
                    - Recommend
                    type: string
                  replicasPerShard:
                    description: Bounds for spec.replicasPerShard. Replicas are added when reads keep them busy.
                    properties:
                      max:
                        description: The upper bound.
                        maximum: 8
                        minimum: 1
                        type: integer
                      min:
                        description: The lower bound.
                        maximum: 8
                        minimum: 1
                        type: integer
                    required:
                    - max
                    - min
                    type: object
                    x-kubernetes-validations:
                    - message: min must not be above max
                      rule: self.min <= self.max
                  scaleInAfter:
                    description: "How long a smaller size must have been sufficient before the cluster shrinks, from 10s to 168h. Default: 1h."
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.autoscaling.scaleInAfter must be from 10s to 168h, written as a number
                        followed by ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 10.0 && s <= 604800.0) : duration(self) >= duration('10s') && duration(self) <= duration('168h'))"
                  shards:
                    description: Bounds for spec.shards. Requires a memory limit, `maxmemory` or `memory`.
                    properties:
                      max:
                        description: The upper bound.
                        maximum: 1024
                        minimum: 1
                        type: integer
                      min:
                        description: The lower bound.
                        maximum: 1024
                        minimum: 1
                        type: integer
                    required:
                    - max
                    - min
                    type: object
                    x-kubernetes-validations:
                    - message: min must not be above max
                      rule: self.min <= self.max
                  targets:
                    description: The utilization that steps aim for. The cluster grows when it is a tenth higher.
                    properties:
                      cpuPercent:
                        description: "Percentage of time that a node's command thread is busy. Default: 60."
                        maximum: 90
                        minimum: 10
                        type: integer
                      memoryPercent:
                        description: "Percentage of `maxmemory` in the fullest shard. Default: 70."
                        maximum: 90
                        minimum: 10
                        type: integer
                    type: object
                type: object
                x-kubernetes-validations:
                - message: spec.autoscaling needs bounds for shards, replicasPerShard or memory
                  rule: has(self.shards) || has(self.replicasPerShard) || has(self.memory)
              backup:
                description: >-
                  Backs up the whole cluster to an object store, and archives the writes between
                  backups for point-in-time recovery. Changes do not restart nodes. The Restorable
                  condition reports whether the cluster can be restored. Removing this field
                  deletes nothing from the store.
                properties:
                  drill:
                    description: >-
                      Schedule for drills (restore tests). A drill restores the latest recovery
                      point, verifies it and discards the result. If unset, no drills run.
                    properties:
                      cron:
                        description: A five-field cron expression. For example, `0 2 * * *` is daily at 02:00.
                        maxLength: 128
                        pattern: ^\s*(@[A-Za-z]+|\S+(\s+\S+){4})\s*$
                        type: string
                      timeZone:
                        default: UTC
                        description: IANA time zone for `cron`, such as `Europe/Berlin`.
                        maxLength: 64
                        type: string
                    required:
                    - cron
                    type: object
                  encryption:
                    description: >-
                      Encrypts data before it is written to the store. Nothing can be restored
                      without the key.
                    properties:
                      allowUnencrypted:
                        description: >-
                          If true, objects that were written without encryption are also accepted. Anyone
                          with write access to the store can forge such objects.
                        type: boolean
                      secretRef:
                        description: >-
                          A Secret in the same namespace. Its `key` entry is the encryption key, and must
                          have at least 32 characters. Every entry can be used for decryption, so keep
                          older keys under other names.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                    required:
                    - secretRef
                    type: object
                  env:
                    description: >-
                      Environment variables for kv-backup, such as `HTTPS_PROXY`. Changes restart
                      kv-backup.
                    items:
                      properties:
                        name:
                          description: Name of the variable. Names that begin with `KV_` are reserved.
                          maxLength: 253
                          pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                          type: string
                        value:
                          description: The literal value. References such as `$(NAME)` are not expanded.
                          maxLength: 4096
                          type: string
                        valueFrom:
                          description: Source of a confidential value.
                          properties:
                            secretKeyRef:
                              description: An entry of a Secret in the same namespace. It is read when kv-backup starts.
                              properties:
                                key:
                                  description: Key of the entry.
                                  maxLength: 253
                                  pattern: ^\.?[-_A-Za-z0-9][-._A-Za-z0-9]*$
                                  type: string
                                name:
                                  description: Name of the Secret.
                                  maxLength: 253
                                  pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                  type: string
                              required:
                              - key
                              - name
                              type: object
                          required:
                          - secretKeyRef
                          type: object
                      required:
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          names in spec.backup.env must not begin with KV_, which is reserved for the
                          operator
                        rule: "!self.name.startsWith('KV_')"
                      - message: each entry of spec.backup.env must have value or valueFrom, not both
                        rule: "!(has(self.value) && has(self.valueFrom))"
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  resources:
                    description: "Compute resources for the kv-backup container. Default: requests of 10m CPU and 128Mi memory, or the namespace's LimitRange defaults. Local clusters ignore this field."
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource limits, such as `memory: 1Gi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource requests, such as `ephemeral-storage: 5Gi` for restores and drills."
                        maxProperties: 32
                        type: object
                    type: object
                  retention:
                    default: 336h
                    description: >-
                      Length of the recovery window, such as `14d`, from one minute to ten years.
                      Data that is not needed for recovery within the window is deleted. The latest backup
                      is always kept.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.backup.retention must be from 1m to 87600h, written as a number followed
                        by ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 60.0 && s <= 315360000.0) : duration(self) >= duration('1m') && duration(self) <= duration('87600h'))"
                  schedule:
                    default:
                      cron: 0 2 * * *
                      timeZone: UTC
                    description: "Backup schedule. The first backup is taken immediately. Default: daily at 02:00 UTC."
                    properties:
                      cron:
                        description: A five-field cron expression. For example, `0 2 * * *` is daily at 02:00.
                        maxLength: 128
                        pattern: ^\s*(@[A-Za-z]+|\S+(\s+\S+){4})\s*$
                        type: string
                      timeZone:
                        default: UTC
                        description: IANA time zone for `cron`, such as `Europe/Berlin`.
                        maxLength: 64
                        type: string
                    required:
                    - cron
                    type: object
                  scratch:
                    description: "A volume for temporary files, which is deleted with the kv-backup pod. Default: an emptyDir. Local clusters ignore this field."
                    properties:
                      size:
                        description: Size of the volume, such as `100Gi`.
                        maxLength: 32
                        type: string
                        x-kubernetes-validations:
                        - message: spec.backup.scratch.size must be a quantity above 0, such as 100Gi
                          rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                      storageClassName:
                        description: Storage class of the volume. If unset, the default storage class is used.
                        maxLength: 253
                        type: string
                    required:
                    - size
                    type: object
                  store:
                    description: Where backups are kept.
                    properties:
                      caSecretRef:
                        description: >-
                          A Secret in the same namespace whose `ca.crt` key contains the CAs for
                          verifying the endpoint's certificate.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      claimName:
                        description: >-
                          The PersistentVolumeClaim that holds the directory of a `file://` URL. Local
                          clusters ignore this field.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      credentials:
                        description: >-
                          Credentials for the store. Set exactly one of `secretRef` and
                          `workloadIdentity`. Required, except for a `file://` URL.
                        properties:
                          secretRef:
                            description: "A Secret in the same namespace. For S3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and optionally `AWS_SESSION_TOKEN`. For Azure: `AZURE_STORAGE_ACCOUNT`, and `AZURE_STORAGE_KEY` or `AZURE_STORAGE_SAS_TOKEN`. For GCS: a service account key, in an entry whose name ends in `.json`."
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          workloadIdentity:
                            description: "Set to `{}` to authenticate with the pod's workload identity: IRSA or EKS Pod Identity for S3, Microsoft Entra Workload ID for Azure, or the metadata server's identity for GCS. EC2 instance profiles and Azure VM managed identities are not used."
                            properties:
                              serviceAccountName:
                                description: "Service account for the kv-backup pod. Default: the service account in spec.podTemplate. Local clusters ignore this field."
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: >-
                            spec.backup.store.credentials must have exactly one of secretRef and
                            workloadIdentity
                          rule: has(self.secretRef) != has(self.workloadIdentity)
                      endpoint:
                        description: "URL of the storage service, such as `https://s3.example.com`. Default: the cloud provider's endpoint. Azure with workloadIdentity requires `https://ACCOUNT.blob.core.windows.net`."
                        maxLength: 1024
                        type: string
                      kmsKeyId:
                        description: "ID, ARN or alias of the KMS key. Requires serverSideEncryption `aws:kms` or `aws:kms:dsse`. Default: the AWS managed key."
                        maxLength: 2048
                        pattern: ^[!-~]+$
                        type: string
                      region:
                        description: "The region of an S3 bucket. Default: the `AWS_REGION` environment variable, or `us-east-1`."
                        maxLength: 64
                        minLength: 1
                        type: string
                      serverSideEncryption:
                        description: "The server-side encryption that uploads request from S3. Default: the bucket's setting."
                        enum:
                        - AES256
                        - aws:kms
                        - aws:kms:dsse
                        type: string
                      url:
                        description: "`s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///PATH`. Several clusters can share one URL."
                        maxLength: 1024
                        type: string
                      virtualHostedStyle:
                        description: >-
                          If true, the name of an S3 bucket is part of the host name, as in
                          `https://BUCKET.s3.example.com`. Otherwise, it is part of the path.
                        type: boolean
                    required:
                    - url
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        spec.backup.store.url must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX,
                        az://CONTAINER/PREFIX or file:///PATH
                      rule: >-
                        self.url.matches('^((s3|gs|az)://[A-Za-z0-9][-A-Za-z0-9._]*(/[^?#]*)?|file:///[^?#]*)$')
                    - message: >-
                        spec.backup.store.endpoint must be a URL such as https://s3.example.com:9000,
                        without credentials
                      rule: "!has(self.endpoint) || self.endpoint.matches('^https?://[^/?#@ ]+(/[^?# ]*)?$')"
                    - message: "spec.backup.store.credentials is required, because credentials are not discovered automatically: set secretRef, or workloadIdentity: {}"
                      rule: self.url.startsWith('file:') || has(self.credentials)
                    - message: >-
                        spec.backup.store.claimName is required for a file:// URL, and not allowed for
                        other URLs
                      rule: self.url.startsWith('file:') == has(self.claimName)
                    - message: >-
                        spec.backup.store must not set credentials, endpoint, region or caSecretRef
                        with a file:// URL
                      rule: "!self.url.startsWith('file:') || !(has(self.credentials) || has(self.endpoint) || has(self.region) || has(self.caSecretRef))"
                    - message: spec.backup.store.url must not have '..' in its path
                      rule: "!self.url.contains('/../') && !self.url.endsWith('/..')"
                    - message: >-
                        spec.backup.store can set virtualHostedStyle and serverSideEncryption only with
                        an s3:// URL
                      rule: >-
                        self.url.startsWith('s3:') || !(has(self.serverSideEncryption) ||
                        (has(self.virtualHostedStyle) && self.virtualHostedStyle))
                    - message: spec.backup.store.kmsKeyId requires serverSideEncryption aws:kms or aws:kms:dsse
                      rule: "!has(self.kmsKeyId) || (has(self.serverSideEncryption) && self.serverSideEncryption != 'AES256')"
                    - message: "spec.backup.store.endpoint is required for Azure with workloadIdentity: set https://ACCOUNT.blob.core.windows.net"
                      rule: "!self.url.startsWith('az:') || has(self.endpoint) || !has(self.credentials) || !has(self.credentials.workloadIdentity)"
                  stream:
                    default: Continuous
                    description: "Continuous: writes are archived every second, which allows point-in-time recovery. \"Off\" (quote it in YAML): only backups can be restored."
                    enum:
                    - Continuous
                    - "Off"
                    type: string
                required:
                - store
                type: object
              config:
                additionalProperties:
                  x-kubernetes-int-or-string: true
                description: |-
                  Configuration directives for every node, as in redis.conf, such as `maxmemory: 512mb`. Directives that
                  can be changed at runtime take effect immediately; others trigger a rolling restart. Directives
                  managed by the operator are rejected. CONFIG SET cannot override a directive listed here: the operator
                  reverts the change on a node, and the proxy rejects it. For other directives, CONFIG SET sent directly
                  to a node lasts until that node restarts, while CONFIG SET sent through the proxy applies to all nodes
                  and persists across restarts.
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
                description: Failure detection and failover settings.
                properties:
                  busyAfter:
                    description: "How long a node may spend on a single command or script, from 1s to 1h. A busy master keeps its role during this time. After that it is considered unresponsive, and is replaced once `downAfter` has passed. Default: 15s."
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.failover.busyAfter must be from 1s to 1h, written as a number followed by
                        ms, s, m (minutes), h, d or w
                      rule: >-
                        self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('1s') && duration(self) <= duration('1h')
                  downAfter:
                    default: 2s
                    description: |-
                      How long a master may be unresponsive before it is considered down, from 500ms to 60s. A master is
                      replaced immediately if its process is known to have exited or its pod is being deleted.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.failover.downAfter must be from 500ms to 60s, written as a number followed
                        by ms, s, m (minutes), h, d or w
                      rule: >-
                        self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('500ms') && duration(self) <= duration('60s')
                  failback:
                    default: Never
                    description: |-
                      Whether to move the master role back to a preferred node automatically. Never: do not fail back.
                      WhenCaughtUp: switch over once a preferred node has been in sync for `failbackAfter`.
                    enum:
                    - Never
                    - WhenCaughtUp
                    type: string
                  failbackAfter:
                    default: 1m
                    description: |-
                      How long a preferred node must be continuously in sync before failback, from 1s to 24h. This prevents
                      failing back to a flapping node.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.failover.failbackAfter must be from 1s to 24h, written as a number
                        followed by ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 1.0 && s <= 86400.0) : duration(self) >= duration('1s') && duration(self) <= duration('24h'))"
                  gameDays:
                    default: Forbidden
                    description: |-
                      Whether `kubectl kv gameday` may kill nodes, or briefly freeze, isolate or impair them, to show the effect on
                      clients. If Forbidden, nodes reject fault injection.
                    enum:
                    - Forbidden
                    - Allowed
                    type: string
                  lease:
                    description: |-
                      How long a master keeps serving after it loses contact with a majority of its shard's voters. Must be
                      at least 200ms and less than `downAfter`. The voters are the shard's nodes, plus the operator if the
                      number of nodes is even. Default: three quarters of `downAfter`.
                    maxLength: 16
                    nullable: true
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.failover.lease must be from 200ms to 60s, written as a number followed by
                        ms, s, m (minutes), h, d or w
                      rule: >-
                        self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('200ms') && duration(self) <= duration('60s')
                  onIsolation:
                    default: RefuseWrites
                    description: |-
                      What a master does when its lease expires. RefuseWrites: reject writes, because another master may
                      have been elected. KeepWriting: keep accepting writes, which are lost if another master was elected.
                      KeepWriting requires spec.replication.acknowledge.mode Async.
                    enum:
                    - RefuseWrites
                    - KeepWriting
                    type: string
                  onQuorumLoss:
                    default: Abort
                    description: |-
                      What happens if a shard loses its master and too few nodes respond for a safe election. Abort: wait
                      until enough nodes are back. ForceWithPossibleDataLoss: continue with the responding nodes, and lose
                      any acknowledged writes that only the missing nodes have. Before forcing, make sure that the missing
                      nodes are no longer running. Forcing applies once, to the shards that need it at the time. To force
                      again later, first set the field back to Abort.
                    enum:
                    - Abort
                    - ForceWithPossibleDataLoss
                    type: string
                  pingInterval:
                    description: |-
                      How often the nodes of a shard poll each other's state, from 50ms to 5s and at most a quarter of the
                      lease. Default: 250ms or a quarter of the lease, whichever is less.
                    maxLength: 16
                    nullable: true
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.failover.pingInterval must be from 50ms to 5s, written as a number
                        followed by ms, s, m (minutes), h, d or w
                      rule: >-
                        self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('50ms') && duration(self) <= duration('5s')
                  preferred:
                    description: |-
                      Preferred location of masters. An election favors a preferred node among those with equally recent
                      data, and a switchover chooses a preferred node if possible. If unset, there is no preference.
                    nullable: true
                    properties:
                      ordinal:
                        description: >-
                          Ordinal of the preferred node in each shard. For example, 1 selects
                          NAME-SHARD-1.
                        maximum: 8
                        minimum: 0
                        nullable: true
                        type: integer
                      zone:
                        description: |-
                          Preferred zone, matched against the topology.kubernetes.io/zone label of Kubernetes nodes. Local
                          clusters have no zones.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - message: spec.failover.preferred must have exactly one of zone and ordinal
                      rule: has(self.zone) != has(self.ordinal)
                type: object
                x-kubernetes-validations:
                - message: spec.failover.lease must be less than spec.failover.downAfter
                  rule: "!has(self.lease) || duration(self.lease) < duration(self.downAfter)"
                - message: spec.failover.failback requires spec.failover.preferred
                  rule: self.failback == 'Never' || has(self.preferred)
              image:
                description: |-
                  Container image for the nodes. Defaults to the installed chart's node image, in which case upgrading
                  the chart restarts this cluster's nodes. Set this field to control when that happens. A change
                  triggers a rolling restart: each shard restarts one node at a time, and only while its other nodes are
                  in sync. Replicas restart first, then the master after a switchover. The UpToDate condition lists
                  outdated nodes.
                maxLength: 512
                minLength: 1
                nullable: true
                type: string
              imagePullSecrets:
                description: >-
                  Image pull Secrets in the same namespace, in addition to those of the `default`
                  service account.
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
                maxItems: 16
                type: array
              keyGroups:
                description: >-
                  Assigns all keys with a given prefix to the same slot, so that transactions and
                  scripts can use them together. Keys are not renamed. Changes take effect without
                  a restart, and migrate the affected keys between shards.
                items:
                  properties:
                    hashTag:
                      description: "Hash tag that determines the group's slot. Groups with the same hash tag share a slot. An empty string selects the slot of the empty key. Default: the prefix."
                      maxLength: 128
                      minLength: 0
                      type: string
                    prefix:
                      description: >-
                        Key prefix. The longest matching prefix applies, and takes precedence over a
                        hash tag in the key. Other keys belong to the group if their hash tag has the
                        prefix.
                      maxLength: 128
                      minLength: 1
                      type: string
                  required:
                  - prefix
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - prefix
                x-kubernetes-list-type: map
              networkPolicy:
                description: |-
                  Restricts who can connect to nodes and proxies. If set, only the cluster's own pods, the operator and
                  the peers allowed by the fields below can connect. If unset, the operator creates no NetworkPolicy, so
                  any pod can connect. Local clusters ignore this field.
                nullable: true
                properties:
                  clients:
                    description: |-
                      Peers that may connect as clients, in the format of a NetworkPolicy's `from` list: `podSelector`,
                      `namespaceSelector` and `ipBlock`. If unset, all pods in the namespace may connect. An empty list
                      allows none.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 64
                    nullable: true
                    type: array
                  external:
                    description: |-
                      Peers that may connect through spec.service.external, in the same format as `clients`. If unset,
                      anyone may connect.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 64
                    nullable: true
                    type: array
                  metrics:
                    description: |-
                      Peers that may scrape metrics, in the same format as `clients`. If unset, anyone may, because some
                      network plugins also apply the policy to kubelet probes.
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 64
                    nullable: true
                    type: array
                type: object
              podTemplate:
                description: |-
                  Pod customizations, such as labels, sidecar containers or `affinity`. Local clusters ignore this
                  field.
                nullable: true
                properties:
                  metadata:
                    description: >-
                      Pod labels and annotations. Changes are applied to running pods without a
                      restart.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 4096
                          type: string
                        description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                        maxProperties: 64
                        type: object
                      labels:
                        additionalProperties:
                          maxLength: 63
                          pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                          type: string
                        description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                        maxProperties: 64
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: labels that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                    - message: annotations that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                  spec:
                    description: |-
                      Pod spec fields, as in `kubectl explain pod.spec`. They are merged into the generated spec like a
                      strategic merge patch: containers, volumes, environment variables and similar lists are merged by
                      name, and other lists are replaced. The KV node's container is named `node`.
                    properties:
                      containers:
                        description: "Additional containers, and overrides for these fields of the `node` container: `env`, `envFrom`, `volumeMounts`, `volumeDevices`, `securityContext`, `lifecycle` and `imagePullPolicy`."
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
                              use spec.image and spec.resources to set the image and resources of the node
                              container
                            rule: self.name != 'node' || !(has(self.image) || has(self.resources))
                        maxItems: 16
                        type: array
                        x-kubernetes-list-map-keys:
                        - name
                        x-kubernetes-list-type: map
                      terminationGracePeriodSeconds:
                        description: >-
                          How long a node may take to shut down, in seconds. A master with the only copy
                          of the data waits up to this long for a replica.
                        format: int64
                        minimum: 30
                        type: integer
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
              proxy:
                description: |-
                  Proxies for non-cluster-aware clients, behind the `NAME-proxy` Service. Clients see a single server
                  across resharding and failovers. Changes do not restart nodes. If unset, a local cluster runs one proxy,
                  and on Kubernetes the operator runs two proxies from a scale-out of a single shard until one shard remains.
                nullable: true
                properties:
                  image:
                    description: |-
                      Container image for the proxies. Default: the node image. Set this if spec.image is a release that
                      does not include the `/kv-proxy` binary.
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
                          Master: masters serve all reads. Replicas: reads are spread across the replicas. Nearest: nodes in the
                          proxy's zone are preferred. Reads fall back to the master if no replica is fresh enough.
                        enum:
                        - Master
                        - Replicas
                        - Nearest
                        type: string
                      maxStaleness:
                        default: 1s
                        description: >-
                          How stale a replica's data may be before it stops receiving reads, from 100ms
                          to 1h.
                        maxLength: 16
                        pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            spec.proxy.reads.maxStaleness must be from 100ms to 1h, written as a number
                            followed by ms, s, m (minutes), h, d or w
                          rule: >-
                            self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('100ms') && duration(self) <= duration('1h')
                      ownWrites:
                        default: true
                        description: |-
                          Read-your-writes consistency for replica reads. If true, a read sees every write acknowledged by the
                          same proxy, including writes on other connections. The guarantee does not extend across proxies.
                        type: boolean
                    type: object
                  replicas:
                    default: 2
                    description: |-
                      Number of proxies. A local cluster has one, or none if this is 0. With 0, standalone and Sentinel
                      clients do not work with more than one shard.
                    maximum: 64
                    minimum: 0
                    type: integer
                  resources:
                    description: |-
                      Compute resources for each proxy's container. Default: requests of 10m CPU and 32Mi memory, or the
                      namespace's LimitRange defaults.
                    nullable: true
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: |-
                          Resource limits for each proxy, such as `memory: 1Gi`. The proxy derives its memory budget from the
                          memory limit.
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource requests for each proxy, such as `cpu: 500m`. A proxy uses at most one core."
                        maxProperties: 32
                        type: object
                    type: object
                  service:
                    description: |-
                      Template for the `NAME-proxy` Service, which also inherits the labels, annotations and IP families of
                      spec.service.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Service spec fields, as in `kubectl explain service.spec`, such as `type` and
                          `loadBalancerSourceRanges`. For ports, only `nodePort` can be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                  splitTransactionsFor:
                    description: |-
                      Applies `transactionsAcrossShards: Split` only to clients that match any of these users or databases. Set
                      this field instead of `Split`.
                    nullable: true
                    properties:
                      databases:
                        description: Database numbers, as in `SELECT`.
                        items:
                          maximum: 65535
                          minimum: 0
                          type: integer
                        maxItems: 256
                        type: array
                      users:
                        description: User names. Clients that do not authenticate with a name are the user `default`.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 256
                        type: array
                    type: object
                  transactionsAcrossShards:
                    default: Refuse
                    description: "How to handle a transaction whose keys span several slots. Refuse: fail with CROSSSLOT. Split: run a separate transaction on each shard, so the transaction as a whole is not atomic. Split is intended for libraries that wrap pipelines in transactions."
                    enum:
                    - Refuse
                    - Split
                    type: string
                type: object
                x-kubernetes-validations:
                - message: "spec.proxy.transactionsAcrossShards: Split applies to all clients; remove it to use splitTransactionsFor"
                  rule: "!has(self.splitTransactionsFor) || !has(self.transactionsAcrossShards) || self.transactionsAcrossShards != 'Split'"
              rebalance:
                default:
                  batchSlots: 1024
                  maxConcurrentMoves: 1
                  paused: false
                  singleServerClients: Protect
                  stabilizationWindow: 0s
                  strategy: Slots
                description: >-
                  How slots are distributed and migrated between shards. Changes take effect
                  without a restart.
                properties:
                  batchSlots:
                    default: 1024
                    description: |-
                      Maximum number of slots per migration. Writes to these slots pause briefly while ownership is
                      transferred.
                    maximum: 16384
                    minimum: 1
                    type: integer
                  maxBytesPerSecond:
                    description: |-
                      Per-shard rate limit for slot migration in bytes per second, such as `50Mi`. Minimum: 1Ki. New writes
                      to migrating slots count towards the limit but are not throttled. If unset, there is no limit.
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
                    description: >-
                      Maximum number of concurrent slot migrations. A shard takes part in at most one
                      at a time.
                    maximum: 64
                    minimum: 1
                    type: integer
                  paused:
                    default: false
                    description: |-
                      If true, no new slot migrations start. Migrations in progress still complete. The Rebalancing
                      condition shows how many slots remain.
                    type: boolean
                  singleServerClients:
                    default: Protect
                    description: |-
                      How to treat non-cluster-aware clients when a single-shard cluster scales out. Protect: migrate slots
                      only after ten minutes without a cross-slot command. Refuse: migrate immediately, after which such
                      commands fail with CROSSSLOT.
                    enum:
                    - Protect
                    - Refuse
                    type: string
                  stabilizationWindow:
                    default: 0s
                    description: |-
                      How long spec.shards must stay lower before surplus shards are removed, up to 24h. This keeps a
                      flapping autoscaler from moving data. Scale-out is immediate, and migrations in progress continue. The
                      timer resets when the operator restarts.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.rebalance.stabilizationWindow must be from 0s to 24h, written as a number
                        followed by ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 0.0 && s <= 86400.0) : duration(self) >= duration('0s') && duration(self) <= duration('24h'))"
                  strategy:
                    default: Slots
                    description: |-
                      The metric to balance across shards. Slots: the number of slots. Memory: the memory used by keys.
                      Commands: the rate of key commands, averaged over five minutes.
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
                      Relative shard weights from 1 to 100, keyed by shard index. The default weight is 1, so `{"2": 3}`
                      gives shard 2 three times the share of any other shard. A weight may be set before the shard exists.
                    maxProperties: 1024
                    type: object
                type: object
              replicasPerShard:
                default: 1
                description: Number of replicas per shard, not counting the master.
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
                  Replication from each shard's master to its replicas. Changes take effect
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
                      maxLag:
                        description: |-
                          For Async and SemiSync: the most that a failover may lose, from 100ms to 1h. While fewer than half of the
                          replicas are within this lag, new writes wait for `timeout` and are then rejected with NOREPLICAS. Reads
                          continue. With a single replica, this also happens while that replica restarts. Default: no limit.
                        maxLength: 16
                        nullable: true
                        pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            spec.replication.acknowledge.maxLag must be from 100ms to 1h, written as a
                            number followed by ms, s, m (minutes), h, d or w
                          rule: >-
                            self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('100ms') && duration(self) <= duration('1h')
                      mode:
                        default: Async
                        description: |-
                          Async: acknowledge once the master has the write. If the master is lost, so are any writes that it has
                          not replicated yet. SemiSync: also wait for `replicas` replicas. If they do not respond within
                          `timeout`, the shard falls back to Async until they catch up, and the Durable condition reports this.
                          Quorum: wait until `copies` nodes have the write, so that it survives the loss of fewer than `copies`
                          nodes. If too few nodes respond within `timeout`, the client receives an UNCERTAIN error. While too
                          few nodes are available, writes are rejected with NOREPLICAS. SemiSync and Quorum count only the
                          master's direct replicas.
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
                        description: >-
                          How long a write may wait for replicas, from 10ms to 60s. Async uses it only
                          with `maxLag`.
                        maxLength: 16
                        pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            spec.replication.acknowledge.timeout must be from 10ms to 60s, written as a
                            number followed by ms, s, m (minutes), h, d or w
                          rule: >-
                            self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('10ms') && duration(self) <= duration('60s')
                    type: object
                    x-kubernetes-validations:
                    - message: spec.replication.acknowledge.replicas is only valid with mode SemiSync
                      rule: "!has(self.replicas) || self.mode == 'SemiSync'"
                    - message: spec.replication.acknowledge.copies is only valid with mode Quorum
                      rule: "!has(self.copies) || self.mode == 'Quorum'"
                    - message: >-
                        spec.replication.acknowledge.maxLag is not valid with mode Quorum, which loses
                        no acknowledged write
                      rule: "!has(self.maxLag) || self.mode != 'Quorum'"
                  topology:
                    default:
                      type: Star
                    description: Replication topology within each shard.
                    properties:
                      fanout:
                        description: >-
                          Maximum number of direct replicas per node. Required for type Tree, and not
                          allowed for other types.
                        maximum: 8
                        minimum: 1
                        nullable: true
                        type: integer
                      type:
                        default: Star
                        description: |-
                          Star: every replica replicates directly from the master. Chain: the first replica replicates from the
                          master, and each further replica from the previous one. Tree: each node has up to `fanout` direct
                          replicas.
                        enum:
                        - Star
                        - Chain
                        - Tree
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        spec.replication.topology.fanout must be set for type Tree, and unset for other
                        types
                      rule: (self.type == 'Tree') == has(self.fanout)
                type: object
              resources:
                description: |-
                  Compute resources for each node's container. CPU and memory are changed in place where Kubernetes allows
                  it, and by a rolling restart otherwise. Default: requests of
                  10m CPU and 32Mi memory, or the namespace's LimitRange defaults. Unless `config` sets `maxmemory`, it
                  defaults to 80% of `limits.memory`, so that nodes reject writes or evict keys instead of being
                  OOM-killed.
                nullable: true
                properties:
                  limits:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    description: |-
                      Resource limits for each node, such as `memory: 1Gi`. Set the memory limit at least 25% above
                      `maxmemory` in spec.config. A node that approaches the limit evicts keys or rejects writes even below
                      `maxmemory`, and a node that exceeds it is OOM-killed.
                    maxProperties: 32
                    type: object
                  requests:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    description: "Resource requests for each node, such as `cpu: 500m`."
                    maxProperties: 32
                    type: object
                type: object
              restore:
                description: >-
                  Initializes a new KvCluster from backups or RDB files. The number of shards may
                  differ. The cluster becomes Ready once all data is loaded, and the Restored
                  condition reports progress. This field can be corrected until the data is loaded, and
                  removed afterwards.
                properties:
                  backup:
                    description: The name of the backup to restore.
                    maxLength: 253
                    pattern: ^[A-Za-z0-9][-A-Za-z0-9._]*$
                    type: string
                  cluster:
                    description: "Name of the KvCluster whose backups to restore. If it has been restored under the same name before, its newest archive is used. Use `NAME/UID` to choose an archive. Default with IfArchiveExists: the name of this KvCluster."
                    maxLength: 128
                    pattern: ^[a-z][-a-z0-9]*(/[-A-Za-z0-9]+)?$
                    type: string
                  encryption:
                    description: "Keys for decrypting the backups. Default with IfArchiveExists: spec.backup.encryption."
                    properties:
                      allowUnencrypted:
                        description: >-
                          If true, objects that were written without encryption are also accepted. Anyone
                          with write access to the store can forge such objects.
                        type: boolean
                      secretRef:
                        description: >-
                          A Secret in the same namespace. Its `key` entry is the encryption key, and must
                          have at least 32 characters. Every entry can be used for decryption, so keep
                          older keys under other names.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                    required:
                    - secretRef
                    type: object
                  env:
                    description: >-
                      Environment variables for kv-backup, such as `HTTPS_PROXY`. Changes restart
                      kv-backup.
                    items:
                      properties:
                        name:
                          description: Name of the variable. Names that begin with `KV_` are reserved.
                          maxLength: 253
                          pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                          type: string
                        value:
                          description: The literal value. References such as `$(NAME)` are not expanded.
                          maxLength: 4096
                          type: string
                        valueFrom:
                          description: Source of a confidential value.
                          properties:
                            secretKeyRef:
                              description: An entry of a Secret in the same namespace. It is read when kv-backup starts.
                              properties:
                                key:
                                  description: Key of the entry.
                                  maxLength: 253
                                  pattern: ^\.?[-_A-Za-z0-9][-._A-Za-z0-9]*$
                                  type: string
                                name:
                                  description: Name of the Secret.
                                  maxLength: 253
                                  pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                  type: string
                              required:
                              - key
                              - name
                              type: object
                          required:
                          - secretKeyRef
                          type: object
                      required:
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          names in spec.restore.env must not begin with KV_, which is reserved for the
                          operator
                        rule: "!self.name.startsWith('KV_')"
                      - message: each entry of spec.restore.env must have value or valueFrom, not both
                        rule: "!(has(self.value) && has(self.valueFrom))"
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  exclude:
                    description: >-
                      Data in `rdbFiles` that is not imported. Unsupported data stops the restore
                      unless it is listed here.
                    properties:
                      functions:
                        description: Names of function libraries that are not copied, or `*` for all.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 64
                        type: array
                      keys:
                        description: Glob-style patterns of keys that are not copied, such as `ts:*`.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 64
                        type: array
                      modules:
                        description: |-
                          Modules or types whose unsupported keys and indexes are not copied, such as `search`, `timeseries`,
                          `vectorset` or `array`. Arrays cannot be left out of RDB files.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 64
                        type: array
                    type: object
                  keys:
                    description: "Only keys that match one of these patterns are restored, such as `cart:*`. Default: all keys."
                    items:
                      maxLength: 256
                      minLength: 1
                      type: string
                    maxItems: 32
                    type: array
                  policy:
                    description: "Required (the default): restores the named cluster once, and can only be set when the KvCluster is created. IfArchiveExists: a new KvCluster without data restores its own newest archive, and starts empty only if the store answers that there is none. It can be added at any time and stay in the manifest."
                    enum:
                    - Required
                    - IfArchiveExists
                    type: string
                  rdbFiles:
                    description: >-
                      Paths of Redis or Valkey RDB files to import instead of a backup, relative to
                      the URL of `store`. Their keys are distributed among the shards. A key that is in
                      two files stops the restore.
                    items:
                      maxLength: 1024
                      type: string
                      x-kubernetes-validations:
                      - message: >-
                          spec.restore.rdbFiles must contain paths relative to store.url, such as
                          export/dump.rdb
                        rule: "!self.matches('(^|/)[.]{0,2}(/|$)|[[:cntrl:]]')"
                    maxItems: 1024
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                    x-kubernetes-validations:
                    - message: "spec.restore.rdbFiles must have at most 1024 paths, with 1024 characters each and 50000 in total: move their common prefix to store.url"
                      rule: self.map(path, size(path)).sum() <= 50000
                  resources:
                    description: "Compute resources for the kv-backup container. Default: requests of 10m CPU and 128Mi memory, or the namespace's LimitRange defaults. Local clusters ignore this field."
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource limits, such as `memory: 1Gi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource requests, such as `ephemeral-storage: 5Gi` for restores and drills."
                        maxProperties: 32
                        type: object
                    type: object
                  scratch:
                    description: "A volume for temporary files, which is deleted with the kv-backup pod. Default: an emptyDir. Local clusters ignore this field."
                    properties:
                      size:
                        description: Size of the volume, such as `100Gi`.
                        maxLength: 32
                        type: string
                        x-kubernetes-validations:
                        - message: spec.restore.scratch.size must be a quantity above 0, such as 100Gi
                          rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                      storageClassName:
                        description: Storage class of the volume. If unset, the default storage class is used.
                        maxLength: 253
                        type: string
                    required:
                    - size
                    type: object
                  store:
                    description: "Location of the backups, as in spec.backup.store of the original cluster, or of `rdbFiles`. Default with IfArchiveExists: spec.backup.store."
                    properties:
                      caSecretRef:
                        description: >-
                          A Secret in the same namespace whose `ca.crt` key contains the CAs for
                          verifying the endpoint's certificate.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      claimName:
                        description: >-
                          The PersistentVolumeClaim that holds the directory of a `file://` URL. Local
                          clusters ignore this field.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      credentials:
                        description: >-
                          Credentials for the store. Set exactly one of `secretRef` and
                          `workloadIdentity`. Required, except for a `file://` URL.
                        properties:
                          secretRef:
                            description: "A Secret in the same namespace. For S3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and optionally `AWS_SESSION_TOKEN`. For Azure: `AZURE_STORAGE_ACCOUNT`, and `AZURE_STORAGE_KEY` or `AZURE_STORAGE_SAS_TOKEN`. For GCS: a service account key, in an entry whose name ends in `.json`."
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          workloadIdentity:
                            description: "Set to `{}` to authenticate with the pod's workload identity: IRSA or EKS Pod Identity for S3, Microsoft Entra Workload ID for Azure, or the metadata server's identity for GCS. EC2 instance profiles and Azure VM managed identities are not used."
                            properties:
                              serviceAccountName:
                                description: "Service account for the kv-backup pod. Default: the service account in spec.podTemplate. Local clusters ignore this field."
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: >-
                            spec.restore.store.credentials must have exactly one of secretRef and
                            workloadIdentity
                          rule: has(self.secretRef) != has(self.workloadIdentity)
                      endpoint:
                        description: "URL of the storage service, such as `https://s3.example.com`. Default: the cloud provider's endpoint. Azure with workloadIdentity requires `https://ACCOUNT.blob.core.windows.net`."
                        maxLength: 1024
                        type: string
                      kmsKeyId:
                        description: "ID, ARN or alias of the KMS key. Requires serverSideEncryption `aws:kms` or `aws:kms:dsse`. Default: the AWS managed key."
                        maxLength: 2048
                        pattern: ^[!-~]+$
                        type: string
                      region:
                        description: "The region of an S3 bucket. Default: the `AWS_REGION` environment variable, or `us-east-1`."
                        maxLength: 64
                        minLength: 1
                        type: string
                      serverSideEncryption:
                        description: "The server-side encryption that uploads request from S3. Default: the bucket's setting."
                        enum:
                        - AES256
                        - aws:kms
                        - aws:kms:dsse
                        type: string
                      url:
                        description: "`s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///PATH`. Several clusters can share one URL."
                        maxLength: 1024
                        type: string
                      virtualHostedStyle:
                        description: >-
                          If true, the name of an S3 bucket is part of the host name, as in
                          `https://BUCKET.s3.example.com`. Otherwise, it is part of the path.
                        type: boolean
                    required:
                    - url
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        spec.restore.store.url must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX,
                        az://CONTAINER/PREFIX or file:///PATH
                      rule: >-
                        self.url.matches('^((s3|gs|az)://[A-Za-z0-9][-A-Za-z0-9._]*(/[^?#]*)?|file:///[^?#]*)$')
                    - message: >-
                        spec.restore.store.endpoint must be a URL such as https://s3.example.com:9000,
                        without credentials
                      rule: "!has(self.endpoint) || self.endpoint.matches('^https?://[^/?#@ ]+(/[^?# ]*)?$')"
                    - message: "spec.restore.store.credentials is required, because credentials are not discovered automatically: set secretRef, or workloadIdentity: {}"
                      rule: self.url.startsWith('file:') || has(self.credentials)
                    - message: >-
                        spec.restore.store.claimName is required for a file:// URL, and not allowed for
                        other URLs
                      rule: self.url.startsWith('file:') == has(self.claimName)
                    - message: >-
                        spec.restore.store must not set credentials, endpoint, region or caSecretRef
                        with a file:// URL
                      rule: "!self.url.startsWith('file:') || !(has(self.credentials) || has(self.endpoint) || has(self.region) || has(self.caSecretRef))"
                    - message: spec.restore.store.url must not have '..' in its path
                      rule: "!self.url.contains('/../') && !self.url.endsWith('/..')"
                    - message: >-
                        spec.restore.store can set virtualHostedStyle and serverSideEncryption only
                        with an s3:// URL
                      rule: >-
                        self.url.startsWith('s3:') || !(has(self.serverSideEncryption) ||
                        (has(self.virtualHostedStyle) && self.virtualHostedStyle))
                    - message: >-
                        spec.restore.store.kmsKeyId requires serverSideEncryption aws:kms or
                        aws:kms:dsse
                      rule: "!has(self.kmsKeyId) || (has(self.serverSideEncryption) && self.serverSideEncryption != 'AES256')"
                    - message: "spec.restore.store.endpoint is required for Azure with workloadIdentity: set https://ACCOUNT.blob.core.windows.net"
                      rule: "!self.url.startsWith('az:') || has(self.endpoint) || !has(self.credentials) || !has(self.credentials.workloadIdentity)"
                  time:
                    description: "Point in time to restore, such as `2026-12-26T09:00:00Z`. Mutually exclusive with `backup`. Default: the latest recovery point."
                    format: date-time
                    maxLength: 40
                    type: string
                type: object
                x-kubernetes-validations:
                - message: spec.restore must have backup or time, not both
                  rule: "!(has(self.backup) && has(self.time))"
                - message: >-
                    spec.restore must have store and cluster, or store and rdbFiles, unless its
                    policy is IfArchiveExists
                  rule: >-
                    (has(self.policy) && self.policy == 'IfArchiveExists') || (has(self.store) &&
                    (has(self.cluster) || has(self.rdbFiles)))
                - message: "spec.restore cannot have backup, time or keys with the policy IfArchiveExists, because every loss would then discard data: restore with the policy Required, and change the policy afterwards"
                  rule: "!(has(self.policy) && self.policy == 'IfArchiveExists') || !(has(self.backup) || has(self.time) || (has(self.keys) && size(self.keys) > 0))"
                - message: >-
                    spec.restore.rdbFiles cannot be combined with cluster, backup, time, encryption
                    or the policy IfArchiveExists
                  rule: "!has(self.rdbFiles) || !((has(self.policy) && self.policy == 'IfArchiveExists') || has(self.cluster) || has(self.backup) || has(self.time) || has(self.encryption))"
                - message: "spec.restore.exclude requires rdbFiles: use spec.restore.keys to restore part of a backup"
                  rule: "!has(self.exclude) || has(self.rdbFiles)"
              scheduling:
                description: |-
                  Scheduling constraints for the pods. A change triggers a rolling restart. Local clusters ignore this
                  field.
                nullable: true
                properties:
                  nodeSelector:
                    additionalProperties:
                      type: string
                    description: "Labels that a Kubernetes node must have to run the pods, such as `kubernetes.io/arch: amd64`."
                    maxProperties: 32
                    type: object
                  priorityClassName:
                    description: >-
                      PriorityClass of the pods. They can preempt lower-priority pods when a
                      Kubernetes node is full.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  tolerations:
                    description: Tolerations that allow the pods to run on tainted Kubernetes nodes.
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
                          description: Taint key to match. If unset, all keys match.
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
                          description: |-
                            How many seconds a pod keeps running after a matching taint is added to its Kubernetes node. If unset,
                            the taint is tolerated forever.
                          format: int64
                          nullable: true
                          type: integer
                        value:
                          description: Taint value to match.
                          maxLength: 63
                          nullable: true
                          type: string
                      type: object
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
              sentinel:
                description: Settings for clients that use the Sentinel protocol.
                nullable: true
                properties:
                  masterNames:
                    description: |-
                      Additional names under which Sentinel clients find the master, such as
                      `mymaster`. The name of the KvCluster keeps working. Changing the list restarts the nodes one at a time.
                    items:
                      maxLength: 253
                      pattern: ^[A-Za-z0-9_][-A-Za-z0-9_.:/@+]*$
                      type: string
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: set
                type: object
              service:
                description: >-
                  The Services through which clients reach the cluster. Local clusters ignore
                  this field.
                nullable: true
                properties:
                  cluster:
                    description: Template for the `NAME` Service, which routes to all nodes.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Service spec fields, as in `kubectl explain service.spec`, such as `type` and
                          `loadBalancerSourceRanges`. For ports, only `nodePort` can be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                  external:
                    description: >-
                      Access for clients outside the pod network. Adding or removing this field
                      triggers a rolling restart.
                    nullable: true
                    properties:
                      bootstrap:
                        description: |-
                          Template for the `NAME-external` Service, which routes to all nodes and is the initial endpoint for
                          clients. Annotations may use the bootstrapHost placeholders, and `{host}` for the resulting name.
                        nullable: true
                        properties:
                          metadata:
                            description: Labels and annotations, in addition to those of all Services.
                            properties:
                              annotations:
                                additionalProperties:
                                  maxLength: 4096
                                  type: string
                                description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                                maxProperties: 64
                                type: object
                              labels:
                                additionalProperties:
                                  maxLength: 63
                                  pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                  type: string
                                description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                                maxProperties: 64
                                type: object
                            type: object
                            x-kubernetes-validations:
                            - message: labels that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                            - message: annotations that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                          spec:
                            description: |-
                              Service spec fields, as in `kubectl explain service.spec`, such as `type` and
                              `loadBalancerSourceRanges`. For ports, only `nodePort` can be set.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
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
                          First host port, for type HostPort. The nodes of shard N use port firstPort + 2N for clients, and the
                          following port for the Sentinel protocol.
                        maximum: 63488
                        minimum: 1024
                        nullable: true
                        type: integer
                      hostTemplate:
                        description: |-
                          Template for each node's DNS name, such as `{node}.kv.example.com`. The placeholders are `{cluster}`,
                          `{namespace}`, `{node}`, `{shard}` and `{ordinal}`. These names are advertised to clients if
                          `cluster-preferred-endpoint-type` is `hostname`, which is the default for new clusters and with spec.tls.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      machineAddress:
                        description: Address type of a Kubernetes node, as shown by `kubectl get nodes -o wide`.
                        enum:
                        - ExternalIP
                        - InternalIP
                        nullable: true
                        type: string
                      nodes:
                        description: |-
                          Template for the per-node `NODE-external` Services. Annotations may use the hostTemplate placeholders,
                          and `{host}` for the resulting name.
                        nullable: true
                        properties:
                          metadata:
                            description: Labels and annotations, in addition to those of all Services.
                            properties:
                              annotations:
                                additionalProperties:
                                  maxLength: 4096
                                  type: string
                                description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                                maxProperties: 64
                                type: object
                              labels:
                                additionalProperties:
                                  maxLength: 63
                                  pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                                  type: string
                                description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                                maxProperties: 64
                                type: object
                            type: object
                            x-kubernetes-validations:
                            - message: labels that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                            - message: annotations that begin with kvcluster.io/ are set by the operator
                              rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                          spec:
                            description: |-
                              Service spec fields, as in `kubectl explain service.spec`, such as `type` and
                              `loadBalancerSourceRanges`. For ports, only `nodePort` can be set.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                      settleTime:
                        description: "Time that load balancers and DNS need to start routing to a node, up to 1h. It is measured from when the node's Service got its address or the node started, whichever is later. During this time the node receives no slots, and is not promoted for an update or a drain. Failovers do not wait. Default: 3m for load balancers, otherwise 0s."
                        maxLength: 16
                        pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            spec.service.external.settleTime must be from 0s to 1h, written as a number
                            followed by ms, s, m (minutes), h, d or w
                          rule: >-
                            self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && !self.matches('[dw]') && duration(self) >= duration('0s') && duration(self) <= duration('1h')
                      type:
                        description: |-
                          How nodes are exposed. LoadBalancer and NodePort create a Service of that type for each node. HostPort
                          uses a port on the Kubernetes node instead of a Service.
                        enum:
                        - LoadBalancer
                        - NodePort
                        - HostPort
                        type: string
                    required:
                    - type
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        spec.service.external.firstPort must be set for type HostPort, and unset for
                        other types
                      rule: has(self.firstPort) == (self.type == 'HostPort')
                  ipFamilies:
                    description: "IP families of the Services, primary family first. Default: the Kubernetes cluster's primary family."
                    items:
                      description: A family of IP addresses.
                      enum:
                      - IPv4
                      - IPv6
                      type: string
                    maxItems: 2
                    type: array
                  ipFamilyPolicy:
                    description: Whether Services are single-stack or dual-stack.
                    enum:
                    - SingleStack
                    - PreferDualStack
                    - RequireDualStack
                    nullable: true
                    type: string
                  master:
                    description: >-
                      Template for the `NAME-master` Service, which routes to the master, or to the
                      proxies after a scale-out.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Service spec fields, as in `kubectl explain service.spec`, such as `type` and
                          `loadBalancerSourceRanges`. For ports, only `nodePort` can be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                  metadata:
                    description: >-
                      Labels and annotations of all Services of the cluster, in addition to those
                      that the operator sets.
                    properties:
                      annotations:
                        additionalProperties:
                          maxLength: 4096
                          type: string
                        description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                        maxProperties: 64
                        type: object
                      labels:
                        additionalProperties:
                          maxLength: 63
                          pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                          type: string
                        description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                        maxProperties: 64
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: labels that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                    - message: annotations that begin with kvcluster.io/ are set by the operator
                      rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                  readonly:
                    description: |-
                      Template for the `NAME-readonly` Service, which routes to the replicas, or to the proxies' read-only
                      port after a scale-out.
                    nullable: true
                    properties:
                      metadata:
                        description: Labels and annotations, in addition to those of all Services.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      spec:
                        description: |-
                          Service spec fields, as in `kubectl explain service.spec`, such as `type` and
                          `loadBalancerSourceRanges`. For ports, only `nodePort` can be set.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                type: object
              shards:
                description: |-
                  Number of shards. The 16384 hash slots are divided among them. Changing this value migrates slots
                  while the cluster keeps serving clients.
                maximum: 1024
                minimum: 1
                type: integer
              sites:
                description: >-
                  Cross-site replication. Set this field at every site. In Standby mode, adding
                  it does not restart nodes, and removing it makes the cluster independent and
                  writable.
                properties:
                  forceEpoch:
                    description: >-
                      Forces promotion of this site without the other site's agreement, which may
                      lose writes. `primary` must name this site. The value must be the next site epoch,
                      as shown in the SitesInSync condition, so each value works only once. At the old
                      primary, the same two values make the site reject writes.
                    maximum: 1000000000.0
                    minimum: 2
                    type: integer
                  mode:
                    default: Standby
                    description: "Standby: the primary site accepts writes, and the standby site replicates from it and serves reads. ActiveActive: up to five sites accept writes and merge each other's changes. The mode cannot be changed to or from ActiveActive after creation."
                    enum:
                    - Standby
                    - ActiveActive
                    type: string
                  peers:
                    description: The other sites. Standby mode requires exactly one.
                    items:
                      properties:
                        address:
                          description: >-
                            HOST:PORT of any node of the peer, or of a Service in front of its nodes. Do
                            not use a proxy address. The peer's masters must be reachable at the addresses that
                            this endpoint advertises to clients.
                          maxLength: 260
                          type: string
                        caSecretRef:
                          description: >-
                            A Secret whose `ca.crt` contains the CAs for verifying the peer's certificate.
                            The certificate must be valid for the host in `address`. If unset, TLS is not
                            used.
                          properties:
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              minLength: 1
                              type: string
                          required:
                          - name
                          type: object
                        name:
                          description: The peer's spec.sites.self.
                          maxLength: 63
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        secretRef:
                          description: "A Secret in the same namespace with credentials for the peer: `password`, and `username` unless it is the default user. The user must be allowed to run SITESYNC. `tls.crt` and `tls.key` are presented as a client certificate, which can replace the password."
                          properties:
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              minLength: 1
                              type: string
                          required:
                          - name
                          type: object
                      required:
                      - address
                      - name
                      - secretRef
                      type: object
                      x-kubernetes-validations:
                      - message: "spec.sites.peers[].address must be HOST:PORT, such as us.example:6379: put credentials in the Secret named by secretRef"
                        rule: self.address.matches(r'^([-._A-Za-z0-9]+|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}$')
                    maxItems: 4
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  primary:
                    description: >-
                      Name of the primary site. Must be the same at all sites. In Standby mode, the
                      primary accepts all writes. Setting this field to the standby's name at both sites
                      triggers a switchover without data loss. In ActiveActive mode, the primary
                      accepts the writes that cannot be merged, such as list and stream writes.
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                  resources:
                    description: "Compute resources for the cross-site replicator's container. Default: spec.backup.resources, or the same defaults as for that field. Local clusters ignore this field."
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource limits, such as `memory: 1Gi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource requests, such as `ephemeral-storage: 5Gi` for restores and drills."
                        maxProperties: 32
                        type: object
                    type: object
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
                x-kubernetes-validations:
                - message: the name of a peer must differ from spec.sites.self
                  rule: self.peers.all(peer, peer.name != self.self)
                - message: peers must have exactly one site in Standby mode
                  rule: self.mode != 'Standby' || size(self.peers) == 1
                - message: "forceEpoch is only valid in Standby mode: active-active sites need no promotion"
                  rule: self.mode == 'Standby' || !has(self.forceEpoch)
                - message: primary must be spec.sites.self, or the name of a peer
                  rule: >-
                    self.primary == self.self || size(self.peers) == 0 || self.peers.exists(peer,
                    peer.name == self.primary)
              source:
                description: |-
                  Running Redis-compatible servers to migrate into a new cluster. The cluster starts as a
                  read-only copy of the source. To cut over, remove spec.source: the cluster accepts writes as soon
                  as it has all the data. Until then, setting spec.source again cancels the cutover. The Adopting
                  condition and status.shards[].source report progress.
                nullable: true
                properties:
                  exclude:
                    description: >-
                      Data to leave out. Anything else that cannot be copied prevents the cutover. A
                      change restarts the copy.
                    nullable: true
                    properties:
                      functions:
                        description: Names of function libraries that are not copied, or `*` for all.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 64
                        type: array
                      keys:
                        description: Glob-style patterns of keys that are not copied, such as `ts:*`.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 64
                        type: array
                      modules:
                        description: |-
                          Modules or types whose unsupported keys and indexes are not copied, such as `search`, `timeseries`,
                          `vectorset` or `array`. Arrays cannot be left out of RDB files.
                        items:
                          maxLength: 256
                          minLength: 1
                          type: string
                        maxItems: 64
                        type: array
                    type: object
                  host:
                    description: >-
                      Host name or IP address of a standalone master, or of any node of a Redis
                      Cluster.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  masters:
                    description: |-
                      The masters of a Redis Cluster and their slots, as shown by CLUSTER SHARDS. Use instead of `host` and
                      `port`. Each shard replicates one master and serves its slots, so spec.shards must equal the number of
                      masters. Prefer `host`, which discovers the masters and follows their failovers.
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
                          description: All slots of the master, as ranges such as 0-5460 or single slots such as 7.
                          items:
                            type: string
                          maxItems: 16384
                          minItems: 1
                          type: array
                      required:
                      - host
                      - slots
                      type: object
                    maxItems: 1024
                    minItems: 1
                    nullable: true
                    type: array
                  maxBytesPerSecond:
                    description: |-
                      Limits how fast a scan reads each server, such as 50Mi. Each key counts as 512 bytes in addition to its value.
                      The limit does not apply during the cutover. Default: 256Mi.
                    maxLength: 32
                    minLength: 1
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: spec.source.maxBytesPerSecond must be a quantity of at least 1Mi, such as 50Mi
                      rule: isQuantity(self) && quantity(self).compareTo(quantity('1Mi')) >= 0
                  method:
                    description: |-
                      How the data is copied. Replicate: as a replica, with PSYNC. Scan: with SCAN and read commands. Auto (the
                      default): Replicate if the source allows it, and otherwise Scan.
                    enum:
                    - Auto
                    - Replicate
                    - Scan
                    - null
                    nullable: true
                    type: string
                  port:
                    default: 6379
                    description: Port of the server.
                    maximum: 65535
                    minimum: 1
                    type: integer
                  resources:
                    description: "Compute resources for the container that copies and fences the source. A memory limit of 256Mi is enough. Default: spec.backup.resources, or the same defaults as for that field. Local clusters ignore this."
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource limits, such as `memory: 1Gi`."
                        maxProperties: 32
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: "Resource requests, such as `ephemeral-storage: 5Gi` for restores and drills."
                        maxProperties: 32
                        type: object
                    type: object
                  secretRef:
                    description: |-
                      A Secret in the same namespace with credentials for the source: `password`, and `username` unless it
                      is the default user. The migration guide lists the permissions that the user needs. If unset, the cluster
                      connects without authentication.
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
                  servers:
                    description: |-
                      Independent masters that each have some of the keys, as behind Twemproxy or Codis. Use instead of `host` and
                      `port`. A key that exists on several of them prevents the cutover.
                    items:
                      description: One of several independent servers.
                      properties:
                        host:
                          description: Host name or IP address of the server.
                          maxLength: 253
                          minLength: 1
                          type: string
                        port:
                          default: 6379
                          description: Port of the server.
                          maximum: 65535
                          minimum: 1
                          type: integer
                      required:
                      - host
                      type: object
                    maxItems: 256
                    minItems: 1
                    nullable: true
                    type: array
                  tls:
                    description: Set this if the source uses TLS. `{}` trusts the CAs in the node image.
                    nullable: true
                    properties:
                      secretRef:
                        description: |-
                          A Secret in the same namespace, in cert-manager's format. `ca.crt` contains the CAs for verifying the
                          source's certificate; if it is present, the host name is not verified. `tls.crt` and `tls.key` contain
                          the client certificate, if the source requires one. If unset, public CAs are trusted and the
                          certificate must match the host name.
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
                    type: object
                  writers:
                    default: Pause
                    description: |-
                      How writes to the source are stopped at cutover. Pause: writes are paused with CLIENT PAUSE WRITE
                      (Redis 6.2 or later) until you run `kubectl kv source release`. Stopped: you stop
                      the writers yourself, and the cutover waits while the source is still being written to.
                    enum:
                    - Pause
                    - Stopped
                    type: string
                type: object
              state:
                default: Running
                description: "Running: the operator reconciles the cluster normally. Paused: spec changes are deferred, and the operator does not change workloads, configuration or slots, or restart anything; failover still works. Hibernated: all nodes and proxies are stopped, while volumes, Secrets and Services are kept. Hibernated requires spec.storage.volume."
                enum:
                - Running
                - Paused
                - Hibernated
                type: string
              storage:
                description: Persistent storage. If unset, data is kept in memory only.
                nullable: true
                properties:
                  tiering:
                    description: >-
                      Set to `{}` to spill rarely used values to the volume when a node reaches
                      `maxmemory`. Keys stay in memory. Requires `volume`, AOF persistence, and either a
                      memory limit in spec.resources or `maxmemory` in spec.config. Adding this field does
                      not restart nodes. After it is removed, tiering stays enabled until every
                      shard's data fits in 90% of `maxmemory`.
                    type: object
                  volume:
                    description: |-
                      A persistent volume for each node. If unset, data is kept in memory only, and a restarted node is
                      empty until it has resynchronized. Adding or removing this field replaces the nodes one at a time.
                    nullable: true
                    properties:
                      maxSize:
                        description: If set, the operator raises the size up to this value before the volumes fill.
                        maxLength: 32
                        minLength: 1
                        nullable: true
                        type: string
                      metadata:
                        description: >-
                          Labels and annotations of the PersistentVolumeClaims, in addition to those that
                          the operator sets.
                        properties:
                          annotations:
                            additionalProperties:
                              maxLength: 4096
                              type: string
                            description: Annotations. The prefix `kvcluster.io/` is reserved for the operator.
                            maxProperties: 64
                            type: object
                          labels:
                            additionalProperties:
                              maxLength: 63
                              pattern: ^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$
                              type: string
                            description: "Labels, such as `team: payments`. The prefix `kvcluster.io/` is reserved for the operator."
                            maxProperties: 64
                            type: object
                        type: object
                        x-kubernetes-validations:
                        - message: labels that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.labels) || !self.labels.exists(key, key.startsWith('kvcluster.io/'))"
                        - message: annotations that begin with kvcluster.io/ are set by the operator
                          rule: "!has(self.annotations) || !self.annotations.exists(key, key.startsWith('kvcluster.io/'))"
                      onHostLoss:
                        description: >-
                          What happens to a node whose volume is tied to a host that was deleted or is
                          being drained.
                        enum:
                        - Wait
                        - Rebuild
                        nullable: true
                        type: string
                      rebuildAfter:
                        description: |-
                          How long a pod must have been unschedulable before `onHostLoss: Rebuild` applies, from 10s to 168h. Set it above
                          the time that a drained host needs for a reboot. Default: 5m.
                        maxLength: 16
                        nullable: true
                        pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            spec.storage.volume.rebuildAfter must be from 10s to 168h, written as a number
                            followed by ms, s, m (minutes), h, d or w
                          rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 10.0 && s <= 604800.0) : duration(self) >= duration('10s') && duration(self) <= duration('168h'))"
                      retention:
                        default: Retain
                        description: |-
                          Whether volumes are kept when the KvCluster or a node is deleted. A new KvCluster with the same name
                          reuses the retained volumes and their data, and must have the same number of shards.
                        enum:
                        - Retain
                        - Delete
                        type: string
                      size:
                        description: |-
                          Size of each node's volume, such as `10Gi`. A larger size expands the volumes if their storage class allows
                          that. Otherwise, and for a smaller size, the volumes are replaced one at a time.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: spec.storage.volume.size must be a quantity above 0, such as 10Gi
                          rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                      storageClassName:
                        description: |-
                          Storage class of the volumes. If unset, the default storage class is used. An empty string selects no
                          class, for manually provisioned volumes. A change replaces the volumes one at a time.
                        maxLength: 253
                        nullable: true
                        type: string
                    required:
                    - size
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        spec.storage.volume.maxSize must be a quantity of at least
                        spec.storage.volume.size
                      rule: "!has(self.maxSize) || (isQuantity(self.maxSize) && (!isQuantity(self.size) || quantity(self.maxSize).compareTo(quantity(self.size)) >= 0))"
                type: object
              tls:
                description: |-
                  Enables TLS for client, Sentinel, node-to-node and operator connections. With `{}`, the operator
                  manages a CA and renews certificates automatically. The CA certificate for clients is in the `ca.crt`
                  key of the `NAME-ca` Secret. Adding or removing this field triggers a rolling restart; changing its
                  contents does not.
                nullable: true
                properties:
                  caGracePeriod:
                    default: 1h
                    description: |-
                      Delay before nodes switch to a certificate from a new CA, up to 720h. During this time the `NAME-ca`
                      Secret contains both CAs, so that clients can load the new one first.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.tls.caGracePeriod must be from 0s to 720h, written as a number followed by
                        ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 0.0 && s <= 2592000.0) : duration(self) >= duration('0s') && duration(self) <= duration('720h'))"
                  certificateLifetime:
                    default: 2160h
                    description: |-
                      How long a certificate is valid, from 1h to 26280h. It is renewed after two thirds of this time.
                      Ignored with `secretRef`.
                    maxLength: 16
                    pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        spec.tls.certificateLifetime must be from 1h to 26280h, written as a number
                        followed by ms, s, m (minutes), h, d or w
                      rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 3600.0 && s <= 94608000.0) : duration(self) >= duration('1h') && duration(self) <= duration('26280h'))"
                  clientCertificates:
                    description: >-
                      Client certificate verification (mTLS). If unset, clients are not asked for a
                      certificate.
                    nullable: true
                    properties:
                      caSecretRef:
                        description: >-
                          A Secret in the same namespace whose `ca.crt` key contains the CAs for
                          verifying client certificates.
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - name
                        type: object
                      mode:
                        default: Required
                        description: >-
                          Whether TLS clients must present a certificate. In both modes, a presented
                          certificate must be valid.
                        enum:
                        - Required
                        - Optional
                        type: string
                      userFrom:
                        description: The client certificate field that holds the user name.
                        enum:
                        - CommonName
                        - URI
                        nullable: true
                        type: string
                    required:
                    - caSecretRef
                    type: object
                  extraNames:
                    description: |-
                      DNS names and IP addresses to include in the certificate, in addition to those of the cluster's
                      Services and nodes. With `secretRef`, a renewed certificate is rejected if it no longer covers any of
                      these names.
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                  issuerRef:
                    description: |-
                      A cert-manager issuer. The operator creates a Certificate named `NAME-tls` that covers all of the
                      cluster's names. Not supported for local clusters.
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
                  plaintext:
                    default: Refuse
                    description: |-
                      Whether nodes also accept plaintext connections on the same ports. Set to `Allow` while migrating
                      clients to or from TLS.
                    enum:
                    - Refuse
                    - Allow
                    type: string
                  privateKey:
                    description: "The private key that cert-manager generates for `issuerRef`. Some issuers, such as a Vault role with default settings, only sign RSA keys. Default: 256-bit ECDSA."
                    properties:
                      algorithm:
                        default: ECDSA
                        description: Key algorithm.
                        enum:
                        - ECDSA
                        - RSA
                        - Ed25519
                        type: string
                      size:
                        description: "Key size in bits: 256 (the default), 384 or 521 for ECDSA; 2048 (the default), 3072 or 4096 for RSA."
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        spec.tls.privateKey.size must be 256, 384 or 521 for ECDSA, 2048, 3072 or 4096
                        for RSA, and absent for Ed25519
                      rule: "!has(self.size) || (self.algorithm == 'ECDSA' && self.size in [256, 384, 521]) || (self.algorithm == 'RSA' && self.size in [2048, 3072, 4096])"
                  secretRef:
                    description: |-
                      A Secret in the same namespace with the nodes' certificate in `tls.crt`, its private key in `tls.key`,
                      and the CA in `ca.crt` (optional for a public CA). Changes to the Secret reach all nodes without a
                      restart.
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
                type: object
                x-kubernetes-validations:
                - message: spec.tls can have only one of secretRef and issuerRef
                  rule: "!(has(self.secretRef) && has(self.issuerRef))"
                - message: "spec.tls.privateKey requires issuerRef: the operator's CA always generates ECDSA keys, and secretRef provides its own key"
                  rule: "!has(self.privateKey) || has(self.issuerRef)"
              updates:
                description: Controls when rolling updates of nodes and proxies may run.
                properties:
                  windows:
                    description: >-
                      Maintenance windows during which pods may be replaced after a spec change or an
                      operator upgrade. Failovers, drains, repairs and requested restarts never wait
                      for a window. The UpToDate condition shows the next window. If unset, updates may
                      run at any time.
                    items:
                      properties:
                        duration:
                          description: How long the window stays open, from 1m to 168h.
                          maxLength: 16
                          pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                          type: string
                          x-kubernetes-validations:
                          - message: >-
                              spec.updates.windows[].duration must be from 1m to 168h, written as a number
                              followed by ms, s, m (minutes), h, d or w
                            rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 60.0 && s <= 604800.0) : duration(self) >= duration('1m') && duration(self) <= duration('168h'))"
                        start:
                          description: >-
                            When the window opens, as a five-field cron expression. For example, `0 3 * *
                            6` is Saturday at 03:00.
                          maxLength: 128
                          pattern: ^\s*(@[A-Za-z]+|\S+(\s+\S+){4})\s*$
                          type: string
                        timeZone:
                          default: UTC
                          description: IANA time zone for `start`, such as `Europe/Berlin`.
                          maxLength: 64
                          type: string
                      required:
                      - duration
                      - start
                      type: object
                    maxItems: 16
                    type: array
                type: object
              users:
                description: |-
                  Additional ACL users, or custom rules for the `default` user. Changes reach all nodes within seconds,
                  without a restart. The operator reverts changes made to these users with ACL SETUSER, and leaves other
                  users alone.
                items:
                  description: An ACL user that is defined on all nodes.
                  properties:
                    name:
                      description: |-
                        Name of the user. An entry named `default` replaces the default user's rules, which otherwise allow
                        everything.
                      maxLength: 128
                      minLength: 1
                      pattern: ^\S+$
                      type: string
                    passwordsFrom:
                      default: []
                      description: |-
                        Secrets that hold the user's passwords. Up to two passwords can be valid at the same time, for example
                        during a rotation.
                      items:
                        description: The source of a password.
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
                        required:
                        - secretRef
                        type: object
                      maxItems: 2
                      type: array
                    rules:
                      default: ""
                      description: |-
                        The user's permissions in ACL SETUSER syntax, such as `~app:* +@all -@dangerous`. The user is enabled
                        unless the rules include `off`. Passwords are not allowed here.
                      maxLength: 4096
                      type: string
                  required:
                  - name
                  type: object
                  x-kubernetes-validations:
                  - message: "spec.users[].name must not be kv-operator or kv-replica: these names are reserved for the operator and the nodes"
                    rule: "!(self.name in ['kv-operator', 'kv-replica'])"
                  - message: >-
                      spec.users[].passwordsFrom must be empty for the default user, whose password
                      is in spec.auth.secretRef
                    rule: self.name != 'default' || size(self.passwordsFrom) == 0
                  - message: >-
                      spec.users[].passwordsFrom must name a Secret, unless the rules include nopass,
                      off, or resetpass (for client certificate authentication)
                    rule: >-
                      self.name == 'default' || size(self.passwordsFrom) > 0 ||
                      self.rules.matches('(^|\\s)(off|nopass|resetpass)(\\s|$)')
                  - message: "spec.users[].rules must not contain passwords: put them in a Secret and reference it in passwordsFrom"
                    rule: "!self.rules.matches('(^|\\\\s)[<>#!]')"
                maxItems: 128
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
            required:
            - shards
            type: object
            x-kubernetes-validations:
            - message: "spec.storage.volume cannot be removed from a hibernated cluster: set spec.state to Running first"
              rule: "!has(oldSelf.state) || oldSelf.state != 'Hibernated' || (has(self.storage) && has(self.storage.volume))"
            - message: "spec.state Hibernated requires spec.storage.volume: without volumes, stopping the nodes would lose the data"
              rule: "!has(self.state) || self.state != 'Hibernated' || (has(self.storage) && has(self.storage.volume))"
            - message: spec.storage.tiering requires spec.storage.volume
              rule: "!has(self.storage) || !has(self.storage.tiering) || has(self.storage.volume)"
            - message: >-
                spec.storage.tiering requires spec.resources.limits.memory, or a maxmemory
                above 0 in spec.config
              rule: "!has(self.storage) || !has(self.storage.tiering) || (has(self.config) && 'maxmemory' in self.config ? string(self.config['maxmemory']) != '0' : has(self.resources) && has(self.resources.limits) && 'memory' in self.resources.limits)"
            - message: "spec.storage.tiering requires AOF persistence: remove appendonly from spec.config"
              rule: "!has(self.storage) || !has(self.storage.tiering) || !has(self.config) || !('appendonly' in self.config) || string(self.config['appendonly']) != 'no'"
            - message: >-
                spec.replication.acknowledge.copies must be at most the number of nodes per
                shard (spec.replicasPerShard + 1)
              rule: "!has(self.replication.acknowledge.copies) || self.replication.acknowledge.copies <= self.replicasPerShard + 1"
            - message: >-
                spec.failover.onIsolation KeepWriting requires
                spec.replication.acknowledge.mode Async
              rule: >-
                self.failover.onIsolation != 'KeepWriting' || self.replication.acknowledge.mode
                == 'Async'
            - message: spec.failover.preferred.ordinal must be at most spec.replicasPerShard
              rule: "!has(self.failover.preferred) || !has(self.failover.preferred.ordinal) || self.failover.preferred.ordinal <= self.replicasPerShard"
            - message: >-
                spec.replicasPerShard must be at least 1 unless
                spec.replication.acknowledge.mode is Async
              rule: self.replication.acknowledge.mode == 'Async' || self.replicasPerShard > 0
            - message: >-
                spec.replicasPerShard must be at least 1 while
                spec.replication.acknowledge.maxLag is set
              rule: "!has(self.replication.acknowledge.maxLag) || self.replicasPerShard > 0"
            - message: spec.replication.acknowledge.replicas must be at most spec.replicasPerShard
              rule: "!has(self.replication.acknowledge.replicas) || self.replication.acknowledge.replicas <= self.replicasPerShard"
            - message: >-
                spec.shards must be the number of spec.source.masters; spec.source.host allows
                any number
              rule: "!has(self.source) || !has(self.source.masters) || self.shards == size(self.source.masters)"
            - message: spec.source must have exactly one of host, servers and masters
              rule: "!has(self.source) || [has(self.source.host), has(self.source.servers), has(self.source.masters)].exists_one(set, set)"
            - message: "spec.proxy reserves the user name kv-proxy: rename that user in spec.users"
              rule: "!has(self.proxy) || !has(self.users) || !self.users.exists(user, user.name == 'kv-proxy')"
          status:
            default:
              observedGeneration: -1
            description: >-
              The last observed state of the cluster. A newly elected operator resumes from
              it.
            nullable: true
            properties:
              binding:
                description: The Secret with the connection details, as in the Service Binding specification.
                properties:
                  name:
                    description: Name of the Secret.
                    type: string
                type: object
              conditions:
                description: |-
                  The cluster's conditions. Each has a machine-readable `reason` and a human-readable `message`.

                  - Ready: all shards and proxies are available, all nodes are in sync, and no work is pending.
                  - Progressing: the operator is applying a change or waiting for one.
                  - Degraded: something is not working correctly.
                  - UpToDate: every node was started from the current spec.
                  - Spread: no Kubernetes node runs more than half of a shard's nodes, or all proxies if there are
                    several.
                  - Exposed: the external addresses work.
                  - Durable: acknowledged writes have the configured durability.
                  - UnusedVolumes: removed nodes have left PVCs behind. The message includes a command to delete them.
                  - Adopting: the cluster is replicating from spec.source.
                  - SourceFenced: after the cutover, the source accepts no writes.
                  - Rebalancing: slots are migrating between shards.
                  - Secure: the nodes accept only TLS and presented a valid certificate.
                  - Shardable: the keys that clients use together need no further key groups. If false, the
                    message lists the required settings as YAML.
                  - Paused: changes are deferred because of spec.state.
                  - Hibernated: all nodes are stopped because of spec.state.
                  - Restorable: the store has every object that a restore of the latest writes needs, and no drill has failed
                    since the last successful one.
                  - Restored: spec.restore has finished. The message gives the recovery point.
                  - SitesInSync: the standby site is less than 5 s behind the primary, or this active-active site is
                    less than 5 s behind every peer. The message gives the site's role, the lag and the receipt of any
                    forced promotion.
                  - Stalled: the latest spec is invalid and the last valid spec remains in effect, or the spec has
                    unknown or pruned fields.
                  - Reconciling: the cluster is Progressing or Degraded, and not Stalled. Flux and Helm wait while this
                    is true.
                items:
                  description: A condition.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: Human-readable explanation, including any suggested action.
                      type: string
                    observedGeneration:
                      description: The metadata.generation that the condition is based on.
                      format: int64
                      type: integer
                    reason:
                      description: Machine-readable reason, in CamelCase.
                      type: string
                    status:
                      description: True, False or Unknown.
                      type: string
                    type:
                      description: Type of the condition.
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
                description: |-
                  The initial endpoint for clients outside the pod network. Until it is set, the Exposed condition
                  explains what is pending.
                nullable: true
                properties:
                  host:
                    description: |-
                      DNS name or IP address. With NodePort, this is the address of one Kubernetes node, but any other also
                      works.
                    type: string
                  port:
                    description: Port for Redis Cluster clients.
                    maximum: 65535
                    minimum: 0
                    type: integer
                  sentinelPort:
                    description: Port for Sentinel clients.
                    maximum: 65535
                    minimum: 0
                    type: integer
                required:
                - host
                - port
                - sentinelPort
                type: object
              failovers:
                description: The last 5 failovers and switchovers, most recent first.
                items:
                  description: |-
                    The record of a failover or switchover. Timestamps come from the operator, which probes each node up to
                    four times per second, or from the nodes if they ran the election.
                  properties:
                    accepted:
                      description: >-
                        When the new master accepted the configuration. Absent if the operator has no
                        record of the election.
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
                        The nodes that were candidates for master. Empty if the operator has no record
                        of the election.
                      items:
                        description: A node that was a candidate for master.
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
                            description: Replication offset of the node, in bytes.
                            minimum: 0
                            type: integer
                          promised:
                            description: Whether the node had promised to follow the new master.
                            type: boolean
                          writeEpoch:
                            description: |-
                              Epoch of the last barrier in the node's data. A node with a higher epoch has newer data, regardless of
                              its offset.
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
                        When the need for a new master was detected. If the election left no record, this is when the operator
                        first saw the new master.
                      format: date-time
                      type: string
                    discardedBytes:
                      description: |-
                        Bytes of the old master's replication stream that the new master never received. Absent if unknown,
                        for example until the old master returns. May include unacknowledged writes and traffic other than
                        writes.
                      minimum: 0
                      nullable: true
                      type: integer
                    epoch:
                      description: Epoch in which the new master took over.
                      minimum: 0
                      type: integer
                    epochBefore:
                      description: Epoch of the shard configuration before the change.
                      minimum: 0
                      type: integer
                    from:
                      description: Name of the old master.
                      type: string
                    interruption:
                      description: |-
                        Time from `lastServed` to `served`, such as `412ms`. This is an upper bound on how long writes were
                        rejected, or paused during a switchover. If a previous operator changed the master, it includes the
                        time until the current operator started.
                      nullable: true
                      type: string
                    kind:
                      description: Whether this was a planned switchover or an unplanned failover.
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
                      description: Human-readable description of the reason.
                      type: string
                    node:
                      description: Name of the node that proposed the new master; absent if no node did.
                      nullable: true
                      type: string
                    promised:
                      description: |-
                        When a quorum promised to follow the new master. Absent if the operator has no record of the
                        election.
                      format: date-time
                      nullable: true
                      type: string
                    reason:
                      description: Machine-readable reason, such as MasterExited.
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
                description: The image used for new pods.
                type: string
              masters:
                default: ""
                description: Available masters and desired shards, such as `3/3`.
                type: string
              moved:
                description: |-
                  Rebalancing progress as migrated and total slots, such as `1024/6553`. Omitted if no slots need to
                  migrate.
                nullable: true
                type: string
              moves:
                description: Up to 10 active slot migrations and the last 5 finished ones, most recent first.
                items:
                  description: A slot migration that is in progress or has recently finished.
                  properties:
                    bytes:
                      default: 0
                      description: Bytes of keys and values that have been sent.
                      minimum: 0
                      type: integer
                    bytesPerSecond:
                      description: >-
                        Average transfer rate since the migration started, in bytes per second. Omitted
                        if unknown.
                      minimum: 0
                      nullable: true
                      type: integer
                    from:
                      description: Index of the source shard.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    pause:
                      description: |-
                        Longest time that writes to these slots were paused, such as `12ms`. Omitted until the migration has
                        finished.
                      nullable: true
                      type: string
                    slots:
                      description: The slots, as ranges.
                      items:
                        type: string
                      type: array
                    state:
                      description: Current phase of the migration.
                      enum:
                      - Copying
                      - Switching
                      - Completing
                      - Done
                      type: string
                    timeLeft:
                      description: >-
                        Estimated time remaining, such as `12s`. Omitted if unknown or if the migration
                        has finished.
                      nullable: true
                      type: string
                    to:
                      description: Index of the target shard.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    totalBytes:
                      default: 0
                      description: Total bytes of keys and values when the migration started.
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
                  Paused or Hibernated, while that condition is true and the cluster has no
                  problems. If set, `kubectl get` shows it instead of `state`.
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
                    description: The proxies, sorted by name.
                    items:
                      description: One proxy.
                      properties:
                        clients:
                          description: >-
                            Number of connected clients. May be up to 30 seconds old. Omitted if the proxy
                            does not respond.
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
                          description: Whether the proxy accepts new connections and can reach every available master.
                          type: boolean
                      required:
                      - name
                      type: object
                    type: array
                  ready:
                    default: ""
                    description: Ready and desired proxy counts, such as `2/2`.
                    type: string
                type: object
              ready:
                default: ""
                description: Ready and desired node counts, such as `6/6`.
                type: string
              readyNodes:
                default: 0
                description: Number of nodes that are serving or replicating normally.
                minimum: 0
                type: integer
              recoveryPointAge:
                description: "Age of the latest recovery point, which is how many writes a restore would lose: `<10s`, `<1m`, `<10m`, `<1h`, or whole hours or days. Omitted if nothing can be restored."
                type: string
              selector:
                description: >-
                  Label selector for the master pods, one per shard. Autoscalers read metrics
                  from these pods.
                nullable: true
                type: string
              shards:
                description: The shards, sorted by index.
                items:
                  description: Status of a shard.
                  properties:
                    epoch:
                      default: 0
                      description: |-
                        Epoch of the shard configuration. Increases with every configuration change; 0 until the shard is
                        bootstrapped.
                      minimum: 0
                      type: integer
                    index:
                      description: Index of the shard, starting at 0.
                      maximum: 65535
                      minimum: 0
                      type: integer
                    master:
                      description: Name of the master; absent before the shard has one.
                      nullable: true
                      type: string
                    nodes:
                      description: |-
                        The shard's nodes, sorted by name. In a cluster with more than 1000 nodes, only unhealthy nodes are
                        listed, up to 200.
                      items:
                        description: Status of a node.
                        properties:
                          external:
                            description: >-
                              Address and port at which clients outside the pods' network reach the node;
                              absent if it has none.
                            nullable: true
                            type: string
                          id:
                            description: The node's random ID; absent if the node has never responded.
                            nullable: true
                            type: string
                          lag:
                            description: >-
                              An upper bound on the age of the oldest write that the node lacks, such as
                              `120ms`; absent for a master.
                            nullable: true
                            type: string
                          lagBytes:
                            description: Replication lag behind the master in bytes; absent for a master.
                            minimum: 0
                            nullable: true
                            type: integer
                          name:
                            description: Name of the node and of its pod.
                            type: string
                          offset:
                            description: The node's replication offset in bytes.
                            minimum: 0
                            nullable: true
                            type: integer
                          parent:
                            description: Name of the node that this one replicates from; absent for a master.
                            nullable: true
                            type: string
                          problem:
                            description: |-
                              Describes a problem with the node: which peers cannot reach it, why it is unresponsive (exited, frozen
                              or unreachable), a failing health check, or a disk write error. Absent if there is none.
                            nullable: true
                            type: string
                          role:
                            description: Master or Replica; absent if the node has not joined the shard yet.
                            enum:
                            - Master
                            - Replica
                            type: string
                          state:
                            description: The node's current state.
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
                      description: The external server that the shard replicates from. Absent if there is none.
                      nullable: true
                      properties:
                        address:
                          description: Host and port of the server.
                          type: string
                        following:
                          default: false
                          description: >-
                            Whether the initial sync is complete and the shard is receiving the server's
                            changes.
                          type: boolean
                        lagBytes:
                          description: Replication lag behind the server in bytes; absent if unknown.
                          minimum: 0
                          nullable: true
                          type: integer
                        problem:
                          description: Describes a connection problem, or whatever is preventing the cutover.
                          nullable: true
                          type: string
                      required:
                      - address
                      type: object
                    usage:
                      description: |-
                        The shard's data size and its master's load as of the last status update. Absent until the shard has a
                        master.
                      nullable: true
                      properties:
                        commandsPerSecond:
                          default: 0
                          description: Commands per second.
                          minimum: 0
                          type: integer
                        dataBytes:
                          default: 0
                          description: Total size of keys and values in bytes.
                          minimum: 0
                          type: integer
                        keys:
                          default: 0
                          description: Number of keys.
                          minimum: 0
                          type: integer
                        maxBytes:
                          description: "`maxmemory` in bytes; absent if unlimited. With tiering, includes the volume's capacity for values."
                          minimum: 0
                          nullable: true
                          type: integer
                        usedBytes:
                          default: 0
                          description: >-
                            Bytes that count against `maxmemory`. With tiering, includes values stored on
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
                  Number of shards that the operator is scaling to. Equals spec.shards, but may be higher during
                  spec.rebalance.stabilizationWindow.
                maximum: 65535
                minimum: 0
                nullable: true
                type: integer
              topology:
                default: ""
                description: Short form of the replication topology, such as `Tree(2)`.
                type: string
              volumeSize:
                description: Size of the smallest node volume.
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
            metadata.name must have at most 40 characters, start with a lower-case letter
            and contain only lower-case letters, digits or '-', because Services and pods are
            named after it
          rule: >-
            self.metadata.name.size() <= 40 &&
            self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
        - message: "spec.restore cannot be combined with spec.source: a new cluster can get its data from only one of them"
          rule: "!(has(self.spec.restore) && has(self.spec.source))"
        - message: spec.restore must have a store if spec.backup is not set
          rule: "!has(self.spec.restore) || has(self.spec.restore.store) || has(self.spec.backup)"
        - message: "spec.restore cannot be added to an existing KvCluster, whose data it would replace: restore into a new one, or use the policy IfArchiveExists to prepare for a loss"
          rule: "!has(self.spec.restore) || has(oldSelf.spec.restore) || (has(self.status) && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Restored' && (c.status == 'True'))) || (has(self.spec.restore) && (has(self.spec.restore.policy) && self.spec.restore.policy == 'IfArchiveExists'))"
        - message: "spec.restore cannot be changed once its data is loaded: remove it, or restore into a new KvCluster"
          rule: "!(has(self.spec.restore) && has(oldSelf.spec.restore)) || self.spec.restore == oldSelf.spec.restore || !(has(self.status) && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Restored' && (c.status == 'True'))) || (has(self.spec.restore) && (has(self.spec.restore.policy) && self.spec.restore.policy == 'IfArchiveExists'))"
        - message: "spec.restore cannot be removed before the restore is finished: correct it, or delete the KvCluster"
          rule: >-
            has(self.spec.restore) || !has(oldSelf.spec.restore) || (has(self.status) &&
            has(self.status.conditions) && self.status.conditions.exists(c, c.type ==
            'Restored' && (c.status == 'True' || c.reason == 'ClusterHasData')))
        - message: "spec.sites.mode cannot be changed to or from ActiveActive after creation: create another KvCluster. To run a site on its own, set `peers: []`"
          rule: >-
            (has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') ==
            (has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive')
        - message: spec.sites.self cannot be changed with spec.sites.mode ActiveActive
          rule: "!((has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') && (has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive')) || self.spec.sites.self == oldSelf.spec.sites.self"
        - message: spec.keyGroups cannot be changed with spec.sites.mode ActiveActive
          rule: "!(has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive') || ((has(self.spec.keyGroups) && size(self.spec.keyGroups) > 0) && (has(oldSelf.spec.keyGroups) && size(oldSelf.spec.keyGroups) > 0) ? self.spec.keyGroups == oldSelf.spec.keyGroups : (has(self.spec.keyGroups) && size(self.spec.keyGroups) > 0) == (has(oldSelf.spec.keyGroups) && size(oldSelf.spec.keyGroups) > 0))"
        - message: spec.config.databases cannot be changed with spec.sites.mode ActiveActive
          rule: "!(has(oldSelf.spec.sites) && oldSelf.spec.sites.mode == 'ActiveActive') || ((has(self.spec.config) && 'databases' in self.spec.config) && (has(oldSelf.spec.config) && 'databases' in oldSelf.spec.config) ? self.spec.config['databases'] == oldSelf.spec.config['databases'] : (has(self.spec.config) && 'databases' in self.spec.config) == (has(oldSelf.spec.config) && 'databases' in oldSelf.spec.config))"
        - message: "spec.restore.policy must be Required with spec.sites.mode ActiveActive: a lost site gets its data from the other sites"
          rule: "!(has(self.spec.sites) && self.spec.sites.mode == 'ActiveActive') || !has(self.spec.restore) || !((has(self.spec.restore.policy) && self.spec.restore.policy == 'IfArchiveExists'))"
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
