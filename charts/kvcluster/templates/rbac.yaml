{{- $name := include "kvcluster.name" . }}
{{- /* Without watched namespaces, the list has one empty name, which yields a ClusterRole. */}}
{{- range $namespace := include "kvcluster.namespaces" . | splitList "," }}
{{- $kind := ternary "Role" "ClusterRole" (ne $namespace "") }}
---
# Permissions that the operator needs in the watched namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  {{- with $namespace }}
  namespace: {{ quote . }}
  {{- end }}
  labels:
    {{- include "kvcluster.labels" $ | nindent 4 }}
rules:
# patch: sets annotations, and removes the finalizer that earlier releases added.
- apiGroups: [kvcluster.io]
  resources: [kvclusters]
  verbs: [get, list, watch, patch]
- apiGroups: [kvcluster.io]
  resources: [kvclusters/status, kvbackups/status]
  verbs: [patch]
- apiGroups: [kvcluster.io]
  resources: [kvbackups]
  verbs: [list, watch]
- apiGroups: [kvcluster.io]
  resources: [kvusers/status, kvoperations/status]
  verbs: [patch]
- apiGroups: [kvcluster.io]
  resources: [kvusers]
  verbs: [list, watch]
# delete: spec.ttlAfterFinished
- apiGroups: [kvcluster.io]
  resources: [kvoperations]
  verbs: [list, watch, delete]
# update: required to set blockOwnerDeletion where owner reference permissions are enforced.
- apiGroups: [kvcluster.io]
  resources: [kvclusters/finalizers]
  verbs: [update]
# patch: server-side apply, which needs create too. delete: shards that are no longer wanted.
- apiGroups: [apps]
  resources: [statefulsets]
  verbs: [get, list, watch, create, patch, delete]
# spec.proxy, spec.backup and spec.restore
- apiGroups: [apps]
  resources: [deployments]
  verbs: [get, list, watch, create, patch, delete]
# delete: never used, but the OwnerReferencesPermissionEnforcement admission plugin (enabled in
# OpenShift) requires it to adopt an orphan.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch, create, patch, delete]
# delete: single-shard Services after scaling out, and the Services of removed nodes, proxies and backup pods.
- apiGroups: [""]
  resources: [services]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch, delete]
# Detects template changes that affect only labels, which can be applied without a restart.
- apiGroups: [apps]
  resources: [controllerrevisions]
  verbs: [get]
# get, patch: sets role labels and repairs missing labels. delete: replaces outdated pods that cannot start.
# create: replaces pods while volumes are being added, when the StatefulSet controller cannot.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, create, patch, delete]
# Changes CPU and memory without a restart.
- apiGroups: [""]
  resources: [pods/resize]
  verbs: [patch]
# Evicts outdated pods, subject to disruption budgets.
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
# create: as for pods. patch: expands volumes. delete: replaces volumes, and rebuilds a node on request.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [list, watch, create, patch, delete]
# Detects whether the namespace sets default resources, and which sizes it admits.
- apiGroups: [""]
  resources: [limitranges, resourcequotas]
  verbs: [list]
# list, watch: reads only the metadata of Secrets with a cluster label, to restore deleted ones
# immediately.
# update: changes the operator's own Secrets.
# delete: required as for ConfigMaps, and to make PVCs owners of NAME-recovery.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, update, delete]
# spec.tls.issuerRef
- apiGroups: [cert-manager.io]
  resources: [certificates]
  verbs: [get, create, patch, delete]
# Explains why a certificate has not been issued.
- apiGroups: [cert-manager.io]
  resources: [certificaterequests]
  verbs: [get]
# list: finds out why a pod was not created or is not starting.
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  {{- with $namespace }}
  namespace: {{ quote . }}
  {{- end }}
  labels:
    {{- include "kvcluster.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $name }}
subjects:
- kind: ServiceAccount
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
{{- end }}
{{- if .Values.crds.install }}
---
# Lets the built-in view, edit and admin roles read KvClusters and KvBackups.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-view
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [kvcluster.io]
  resources: [kvclusters, kvbackups]
  verbs: [get, list, watch]
{{- end }}
{{- if include "kvcluster.watchesNodes" . }}
---
# Reads Kubernetes nodes for their zones (spec.failover.preferred) and addresses (spec.service.external), and to detect drains so that
# masters can switch over before eviction.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-nodes
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [list, watch]
# Finds the hosts that a volume is tied to (spec.storage.volume.onHostLoss).
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}-nodes
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-{{ .Release.Namespace }}-nodes
subjects:
- kind: ServiceAccount
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
{{- end }}
---
# Leader election. RBAC cannot restrict `create` to a resource name.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-lease
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ $name }}]
  verbs: [get, update]
# Lets a terminating operator check whether it is the last one.
- apiGroups: [apps]
  resources: [deployments]
  resourceNames: [{{ $name }}]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-lease
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-lease
subjects:
- kind: ServiceAccount
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
---
# Lets other installations see that this operator is active, and lets `kubectl kv` detect a stale status.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-lease-seen
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [{{ $name }}]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-lease-seen
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-lease-seen
subjects:
- kind: Group
  apiGroup: rbac.authorization.k8s.io
  name: system:serviceaccounts
{{- range .Values.leaseReaders }}
- kind: Group
  apiGroup: rbac.authorization.k8s.io
  name: {{ quote . }}
{{- end }}
