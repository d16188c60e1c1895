{{- /* The name is never truncated, because two releases could then claim the same volumes. */ -}}
{{- define "kvcluster-cluster.name" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) -}}
{{- fail (printf "%q cannot be the name of a KvCluster: set fullnameOverride to at most 40 lower-case letters, digits and '-', starting with a letter" $name) -}}
{{- end -}}
{{ $name }}
{{- end -}}

{{- define "kvcluster-cluster.labels" -}}
app.kubernetes.io/name: kvcluster-cluster
app.kubernetes.io/instance: {{ quote .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- /* The label by which the cluster's NetworkPolicy admits the test pod. */ -}}
{{- define "kvcluster-cluster.testSelector" -}}
kvcluster.io/test-of: {{ include "kvcluster-cluster.name" . | quote }}
{{- end -}}

{{- /* The name of the Secret with the passwords that are given as values. Each key is the name of a user. */ -}}
{{- define "kvcluster-cluster.passwords" -}}
{{ include "kvcluster-cluster.name" . }}-passwords
{{- end -}}

{{- /*
Renders the reference to a user's password, or nothing if the values have no password for the user.
Takes a list: root context, user name, path of the user's values, the user's values.
*/ -}}
{{- define "kvcluster-cluster.secretRef" -}}
{{- $user := index . 1 -}}
{{- $path := index . 2 -}}
{{- $values := index . 3 | default dict -}}
{{- if and $values.password $values.existingSecret -}}
{{- fail (printf "%s has both password and existingSecret: remove one of them" $path) -}}
{{- else if $values.existingSecret -}}
{{ dict "name" $values.existingSecret "key" ($values.existingSecretPasswordKey | default "password") | toYaml }}
{{- else if $values.password -}}
{{- if not (regexMatch "^[-_a-zA-Z0-9][-._a-zA-Z0-9]*$" $user) -}}
{{- fail (printf "%s needs existingSecret instead of password, because the user's name is not a valid key for a Secret" $path) -}}
{{- end -}}
{{ dict "name" (include "kvcluster-cluster.passwords" (first .)) "key" $user | toYaml }}
{{- end -}}
{{- end -}}
