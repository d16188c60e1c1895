{{- $name := include "kvcluster.name" . }}
{{- $kind := ternary "Role" "ClusterRole" (ne .Values.watchNamespace "") }}
# What the operator needs where KvClusters are. Each verb is one that it uses.
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  {{- with .Values.watchNamespace }}
  namespace: {{ . }}
  {{- end }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
# patch: annotations, such as which operator takes care of it; and the finalizer that earlier releases gave to it.
- apiGroups: [kvcluster.io]
  resources: [kvclusters]
  verbs: [get, list, watch, patch]
- apiGroups: [kvcluster.io]
  resources: [kvclusters/status, kvbackups/status]
  verbs: [patch]
- apiGroups: [kvcluster.io]
  resources: [kvbackups]
  verbs: [list, watch]
# update: owner references that block the deletion of their owner ask for it, where that is enforced.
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
# delete: never used. The admission plugin OwnerReferencesPermissionEnforcement, as in OpenShift, asks for it when an orphan is adopted.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch, create, patch, delete]
# delete: those for clients of a single server, once a cluster has several shards; external ones of removed nodes; those of proxies and of
# kv-backup.
- apiGroups: [""]
  resources: [services]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch, create, patch, delete]
# Whether pods differ from the present template only by labels, which they can get without a restart.
- apiGroups: [apps]
  resources: [controllerrevisions]
  verbs: [get]
# get, patch: the label of a pod's role, and labels that got lost. delete: pods that do not start and are outdated.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, patch, delete]
# Pods that run and are outdated, as far as disruption budgets let them go.
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
# patch: volumes that grow. delete: the volume of a node that a user rebuilds.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [list, watch, patch, delete]
# Whether a namespace says what pods get that ask for no resources.
- apiGroups: [""]
  resources: [limitranges]
  verbs: [list]
# list, watch: only the metadata of Secrets with a cluster's label, to restore a deleted one at once. update: the operator's own.
# delete: as for ConfigMaps, and when claims become owners of NAME-recovery.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, watch, create, update, delete]
# spec.tls.issuerRef
- apiGroups: [cert-manager.io]
  resources: [certificates]
  verbs: [get, create, patch, delete]
# Why a certificate is not issued.
- apiGroups: [cert-manager.io]
  resources: [certificaterequests]
  verbs: [get]
# list: why a pod is not made or does not start, which only events tell; asked for while one is missing.
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  {{- with .Values.watchNamespace }}
  namespace: {{ . }}
  {{- end }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $name }}
subjects:
- kind: ServiceAccount
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
{{- if .Values.crds.install }}
---
# Whoever may look at a namespace (the roles view, edit and admin) sees its KvClusters and KvBackups, too.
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
{{- if .Values.watchNodes }}
---
# Where pods run: the zone of a machine (spec.failover.preferred), and whether it is to be emptied, so that masters switch over
# before they are evicted. Without it the operator does neither. Also the public addresses of machines (spec.service.external).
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
# Which operator acts: one lease, beside the operators. A lease cannot be created by name alone.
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
# Whether an operator that stops is the last one.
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
# Any other installation of the operator can see whether this one acts, and leaves its clusters alone then. `kubectl kv` sees by it
# whether a status is old.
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
