---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: kvbackups.kvcluster.io
spec:
  group: kvcluster.io
  names:
    kind: KvBackup
    plural: kvbackups
    shortNames:
    - kvb
    singular: kvbackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Phase
      type: string
    - jsonPath: .status.progress
      name: Progress
      type: string
    - jsonPath: .status.time
      name: Time
      type: string
    - jsonPath: .status.keys
      name: Keys
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.bytes
      name: Bytes
      priority: 1
      type: integer
    - jsonPath: .status.conditions[?(@.type=="Complete")].message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          An on-demand backup of a KvCluster. The backup is saved in the cluster's
          spec.backup.store under this object's name. It is kept until the retention policy
          deletes it, even if this object is deleted.
        properties:
          spec:
            description: The requested backup.
            properties:
              cluster:
                description: >-
                  Name of a KvCluster in the same namespace. The cluster must have spec.backup
                  set.
                maxLength: 40
                pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                type: string
                x-kubernetes-validations:
                - message: "spec.cluster cannot be changed: create another KvBackup"
                  rule: self == oldSelf
            required:
            - cluster
            type: object
          status:
            description: Observed state of the backup.
            nullable: true
            properties:
              bytes:
                description: Total size of the snapshots before compression, in bytes.
                minimum: 0
                nullable: true
                type: integer
              cluster:
                description: The backed-up cluster as `NAME/UID`, for use in spec.restore.cluster.
                nullable: true
                type: string
              conditions:
                description: |-
                  Complete: the backup has been taken. Until then, the message says what it is waiting for. Failed: the
                  backup will not be taken.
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
              keys:
                description: Number of keys in the backup.
                minimum: 0
                nullable: true
                type: integer
              phase:
                default: Pending
                description: |-
                  Pending: the cluster cannot accept the request yet. Running: the backup is in progress, and is retried
                  after a failure. Completed: the backup can be restored. Expired: the backup is no longer in the store.
                  Failed: the backup will not be taken.
                enum:
                - Pending
                - Running
                - Completed
                - Expired
                - Failed
                type: string
              progress:
                description: Snapshot upload progress, such as `40%`.
                nullable: true
                type: string
              time:
                description: The point in time that the backup captures.
                format: date-time
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: KvBackup
        type: object
    served: true
    storage: true
    subresources:
      status: {}
