{{- if .Values.crds.install }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: kvusers.kvcluster.io
spec:
  group: kvcluster.io
  names:
    kind: KvUser
    plural: kvusers
    shortNames:
    - kvu
    singular: kvuser
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Reason
      type: string
    - jsonPath: .status.binding.name
      name: Secret
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          An ACL user of a KvCluster. The operator writes its connection details to the
          Secret NAME-connection. Deleting this object deletes the user and closes its
          connections.
        properties:
          spec:
            description: The requested user.
            properties:
              cluster:
                description: Name of a KvCluster in the same namespace. Cannot be changed.
                maxLength: 40
                pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                type: string
              passwordsFrom:
                description: |-
                  Up to two Secrets that hold the user's passwords. Each Secret must list this KvUser in its annotation
                  `kvcluster.io/allowed-kvusers`. The first password is copied to the connection Secret. If omitted, the operator
                  generates a password.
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
                  The user's permissions in ACL SETUSER syntax, such as `~app:* +@read +@string`. The commands in `@admin` and MIGRATE
                  are denied regardless of these rules. Passwords, `nopass`, selectors and quotes are not allowed.
                maxLength: 4096
                type: string
              username:
                description: |-
                  The name that clients authenticate with. Default: the name of this object. It must not be `default`, an internal
                  user or a user that the cluster already has. Cannot be changed.
                maxLength: 128
                nullable: true
                pattern: ^[-A-Za-z0-9_.:@]+$
                type: string
            required:
            - cluster
            type: object
            x-kubernetes-validations:
            - message: "spec.cluster cannot be changed: create another KvUser"
              rule: self.cluster == oldSelf.cluster
            - message: "spec.username cannot be changed: create another KvUser"
              rule: >-
                has(self.username) == has(oldSelf.username) && (!has(self.username) ||
                self.username == oldSelf.username)
            - message: "spec.rules must not contain passwords: put them in a Secret and reference it in passwordsFrom"
              rule: "!self.rules.matches('(^|\\\\s)[<>#!]')"
          status:
            default:
              observedGeneration: -1
            description: Observed state of the user.
            nullable: true
            properties:
              binding:
                description: >-
                  The Secret with the user's connection details, as in the Service Binding
                  specification.
                nullable: true
                properties:
                  name:
                    description: Name of the Secret.
                    type: string
                required:
                - name
                type: object
              conditions:
                description: "Ready: every responsive node has the user as specified, and the connection Secret is up to date."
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
              observedGeneration:
                default: 0
                description: >-
                  The generation of the spec that this status describes; -1 until an operator has
                  seen the user.
                format: int64
                type: integer
              username:
                description: The name of the user, while the nodes have a user that belongs to this KvUser.
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: KvUser
        type: object
        x-kubernetes-validations:
        - message: metadata.name must have at most 128 characters
          rule: self.metadata.name.size() <= 128
        - message: "the user name must not be one of default, kv-operator, kv-replica, kv-proxy: these names are reserved"
          rule: "!((has(self.spec.username) ? self.spec.username : self.metadata.name) in [\"default\", \"kv-operator\", \"kv-replica\", \"kv-proxy\"])"
    served: true
    storage: true
    subresources:
      status: {}
{{- end }}
