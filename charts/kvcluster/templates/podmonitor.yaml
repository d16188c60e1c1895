{{- $monitor := (.Values.monitoring).podMonitor | default dict }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvcluster.name" . }}-nodes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labelsWith" (list . $monitor.labels) | nindent 4 }}
spec:
  namespaceSelector:
    {{- with include "kvcluster.namespaces" . }}
    matchNames: {{ splitList "," . | toJson }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    # spec.podTemplate can replace the labels app.kubernetes.io/*.
    matchExpressions:
    - {key: kvcluster.io/cluster, operator: Exists}
  podMetricsEndpoints:
  - port: metrics
    {{- with $monitor.interval }}
    interval: {{ . }}
    {{- end }}
    # There is no role label, because every failover would start new series. `cluster` is avoided because it often names the Kubernetes
    # cluster.
    relabelings:
    - {action: replace, targetLabel: job, replacement: kvcluster-node}
    - {action: replace, targetLabel: kvcluster, sourceLabels: [__meta_kubernetes_pod_label_kvcluster_io_cluster]}
    - {action: replace, targetLabel: shard, sourceLabels: [__meta_kubernetes_pod_label_kvcluster_io_shard]}
    - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvcluster.name" . }}-proxies
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labelsWith" (list . $monitor.labels) | nindent 4 }}
spec:
  namespaceSelector:
    {{- with include "kvcluster.namespaces" . }}
    matchNames: {{ splitList "," . | toJson }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchExpressions:
    - {key: kvcluster.io/proxy-of, operator: Exists}
  podMetricsEndpoints:
  - port: metrics
    {{- with $monitor.interval }}
    interval: {{ . }}
    {{- end }}
    relabelings:
    - {action: replace, targetLabel: job, replacement: kvcluster-proxy}
    - {action: replace, targetLabel: kvcluster, sourceLabels: [__meta_kubernetes_pod_label_kvcluster_io_proxy_of]}
    - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "kvcluster.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labelsWith" (list . $monitor.labels) | nindent 4 }}
spec:
  namespaceSelector:
    matchNames: [{{ quote .Release.Namespace }}]
  selector:
    matchLabels:
      {{- include "kvcluster.selector" . | nindent 6 }}
  podMetricsEndpoints:
  - port: http
    {{- with $monitor.interval }}
    interval: {{ . }}
    {{- end }}
    # Preserve the KvCluster's namespace label on its metrics.
    honorLabels: true
    relabelings:
    - {action: replace, targetLabel: job, replacement: kvcluster-operator}
    - {action: replace, targetLabel: release, replacement: {{ quote .Release.Name }}}
{{- end }}
