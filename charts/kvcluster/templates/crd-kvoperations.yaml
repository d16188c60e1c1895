{{- if .Values.crds.install }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: kvoperations.kvcluster.io
spec:
  group: kvcluster.io
  names:
    kind: KvOperation
    plural: kvoperations
    shortNames:
    - kvop
    singular: kvoperation
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Phase
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.conditions[?(@.type=="Complete")].message
      name: Message
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A switchover, restart, rebuild or restore test (drill) of a KvCluster. It runs
          once and keeps its result. The spec cannot be changed. Deleting this object
          cancels the remaining steps.
        properties:
          spec:
            description: The requested operation.
            properties:
              cluster:
                description: Name of a KvCluster in the same namespace.
                maxLength: 40
                pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                type: string
              drill:
                description: "Runs a restore test on the latest recovery point. Write `drill: {}`."
                nullable: true
                type: object
              rebuild:
                description: |-
                  Replaces a node's volume with an empty one, and waits for the node to resync. A master is switched over first.
                  Fails if data or quorum would be lost.
                nullable: true
                properties:
                  node:
                    description: Name of the node, such as `shop-0-1`.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - node
                type: object
              restart:
                description: Restarts a node once its shard is in sync. A master is switched over first.
                nullable: true
                properties:
                  node:
                    description: Name of the node, such as `shop-0-1`.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - node
                type: object
              switchover:
                description: Makes another node the master of a shard.
                nullable: true
                properties:
                  shard:
                    description: Index of the shard.
                    maximum: 1023
                    minimum: 0
                    type: integer
                  to:
                    description: "The node to promote. Default: the ready replica with the lowest lag."
                    maxLength: 63
                    minLength: 1
                    nullable: true
                    type: string
                required:
                - shard
                type: object
              ttlAfterFinished:
                description: |-
                  Deletes this object this long after the operation has finished, from 1m to 8760h. If unset, the object is kept. Leave
                  it unset with GitOps tools, which would create the object again and so repeat the operation.
                maxLength: 16
                nullable: true
                pattern: ^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$
                type: string
                x-kubernetes-validations:
                - message: >-
                    spec.ttlAfterFinished must be from 1m to 8760h, written as a number followed by
                    ms, s, m (minutes), h, d or w
                  rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h|d|w)([0-9]+([.][0-9]+)?(ms|s|m|h))*$') && (self.matches('[dw]') ? [double(self.find('^[0-9.]+')) * (self.contains('w') ? 604800.0 : 86400.0) + double(duration(self.find('[^dw]*$') + '0s').getSeconds())].all(s, s >= 60.0 && s <= 31536000.0) : duration(self) >= duration('1m') && duration(self) <= duration('8760h'))"
            required:
            - cluster
            type: object
            x-kubernetes-validations:
            - message: "spec cannot be changed: create another KvOperation"
              rule: self == oldSelf
            - message: spec must have exactly one of switchover, restart, rebuild and drill
              rule: "[has(self.switchover), has(self.restart), has(self.rebuild), has(self.drill)].exists_one(given, given)"
          status:
            description: Observed state of the operation.
            nullable: true
            properties:
              completionTime:
                description: When the operation completed or failed.
                format: date-time
                nullable: true
                type: string
              conditions:
                description: |-
                  Complete: the operation has succeeded. Until then, the message says what it is waiting for. Failed: the operation
                  has failed, and is not retried.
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
              drillSinceMs:
                description: "For a drill: the result is that of the first restore test that starts at or after this Unix time in milliseconds."
                minimum: 0
                nullable: true
                type: integer
              phase:
                default: Pending
                description: |-
                  Pending: the operation is waiting for an earlier one or for the cluster. Running: it is in progress. Completed and
                  Failed are final.
                enum:
                - Pending
                - Running
                - Completed
                - Failed
                type: string
              startTime:
                description: When the operation reached the front of its queue.
                format: date-time
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: KvOperation
        type: object
        x-kubernetes-validations:
        - message: metadata.name must have at most 128 characters
          rule: self.metadata.name.size() <= 128
    served: true
    storage: true
    subresources:
      status: {}
{{- end }}
