{{- if and .Values.flowSchema (not (include "kvcluster.namespaces" .)) }}
{{- $name := include "kvcluster.name" . }}
# Prioritizes the requests that failover depends on when the API server is overloaded: the operator's Lease, its witness votes
# (StatefulSets), and the role labels that Services select (pods).
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: {{ $name }}-{{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
spec:
  priorityLevelConfiguration:
    name: workload-high
  matchingPrecedence: 1000
  distinguisherMethod:
    type: ByUser
  rules:
  - subjects:
    - kind: ServiceAccount
      serviceAccount:
        name: {{ $name }}
        namespace: {{ .Release.Namespace }}
    resourceRules:
    - apiGroups: [coordination.k8s.io]
      resources: [leases]
      verbs: [get, create, update]
      namespaces: [{{ .Release.Namespace }}]
    - apiGroups: [apps]
      resources: [statefulsets]
      verbs: [get, patch]
      namespaces: ["*"]
    - apiGroups: [""]
      resources: [pods]
      verbs: [patch]
      namespaces: ["*"]
{{- end }}
