{{- define "kvcluster.name" -}}
{{- if contains "kv-operator" .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-operator" .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "kvcluster.selector" -}}
app.kubernetes.io/name: kv-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "kvcluster.labels" -}}
{{ include "kvcluster.selector" . }}
app.kubernetes.io/component: operator
app.kubernetes.io/part-of: kvcluster
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- /* Merges the common labels with the user's, which take precedence. Takes a list: root context, user labels. */ -}}
{{- define "kvcluster.labelsWith" -}}
{{ mergeOverwrite (include "kvcluster.labels" (first .) | fromYaml) (last . | default dict) | toYaml }}
{{- end -}}

{{- /* Renders an image reference. Takes a list: root context, image values. */ -}}
{{- define "kvcluster.image" -}}
{{- $image := last . -}}
{{ $image.repository }}:{{ $image.tag | default (first .).Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{- /* Renders the watched namespaces, separated by commas. Empty if all namespaces are watched. */ -}}
{{- define "kvcluster.namespaces" -}}
{{ append (.Values.watchNamespaces | default list) .Values.watchNamespace | compact | uniq | sortAlpha | join "," }}
{{- end -}}

{{- /* Renders "true" if the operator may watch Kubernetes nodes, and nothing otherwise. */ -}}
{{- define "kvcluster.watchesNodes" -}}
{{- if eq (toString .Values.watchNodes) "auto" -}}
{{- if not .Values.watchNamespaces }}true{{ end -}}
{{- else if .Values.watchNodes }}true{{ end -}}
{{- end -}}

{{- /* Renders the security context of the operator's pods. OpenShift assigns the IDs, and would reject the default ones. */ -}}
{{- define "kvcluster.podSecurityContext" -}}
{{- $context := deepCopy .Values.podSecurityContext -}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
{{- range $field := list "runAsUser" "runAsGroup" -}}
{{- if eq (int (get $context $field)) 65532 }}{{ $_ := unset $context $field }}{{ end -}}
{{- end -}}
{{- end -}}
{{ toYaml $context }}
{{- end -}}
