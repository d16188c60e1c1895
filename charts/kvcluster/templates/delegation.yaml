{{- if .Values.crds.install }}
{{- $name := printf "%s-%s" (include "kvcluster.name" .) .Release.Namespace }}
# Lets a team manage users and run routine operations. It grants no access to pods or Secrets, and no write access to
# KvClusters. Bind it with a RoleBinding. The built-in edit and admin roles include it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-delegate
  labels:
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [kvcluster.io]
  resources: [kvusers, kvoperations]
  verbs: [get, list, watch, create, update, patch, delete, deletecollection]
- apiGroups: [kvcluster.io]
  resources: [kvclusters]
  verbs: [get, list, watch]
---
# Lets the built-in view role read KvUsers and KvOperations.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-delegate-view
  labels:
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [kvcluster.io]
  resources: [kvusers, kvoperations]
  verbs: [get, list, watch]
---
# Lets a Service Binding controller read the resources that have status.binding.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-service-binding
  labels:
    servicebinding.io/controller: "true"
    {{- include "kvcluster.labels" . | nindent 4 }}
rules:
- apiGroups: [kvcluster.io]
  resources: [kvclusters, kvusers]
  verbs: [get, list, watch]
{{- end }}
