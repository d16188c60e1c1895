{{- /*
Renders a CEL expression that lists a value's unknown field paths, each preceded by a comma. Empty if there can be none.
The arguments: value (an expression), its path and schema, and the paths of freeForm objects.
*/ -}}
{{- define "kvcluster.unknownFields" -}}
  {{- if .schema.items -}}
    {{- $item := printf "item%d" (len (splitList "[]" .path)) -}}
    {{- $inner := include "kvcluster.unknownFields" (dict "value" $item "path" (print .path "[]") "schema" .schema.items "freeForm" .freeForm) -}}
    {{- if $inner }}{{ .value }}.map({{ $item }}, {{ $inner }}).join(''){{ end -}}
  {{- else if and .schema.properties (not (has .path .freeForm)) -}}
    {{ .value }}.map(key, !(key in {{ keys .schema.properties | sortAlpha | toJson }}), ',{{ .path }}.' + key).join('')
    {{- range $name, $schema := .schema.properties -}}
      {{- $value := printf "%s['%s']" $.value $name -}}
      {{- with include "kvcluster.unknownFields" (dict "value" $value "path" (print $.path "." $name) "schema" $schema "freeForm" $.freeForm) -}}
        {{ printf "\n+ ('%s' in %s && %s != null ? %s : '')" $name $.value $value . }}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- if and .Values.crds.install .Values.crds.refuseUnknownFields }}
{{- $definition := include (print .Template.BasePath "/crd.yaml") . | fromYaml }}
{{- $spec := (first $definition.spec.versions).schema.openAPIV3Schema.properties.spec }}
{{- $freeForm := get $definition.metadata.annotations "kvcluster.io/free-form" | splitList "," }}
# The CRD preserves unknown fields so that they survive a rollback. This policy rejects newly added
# ones.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: known-fields.kvcluster.io
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
spec:
  # The operator reports any unknown fields that the policy misses.
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
    - apiGroups: [kvcluster.io]
      apiVersions: ["*"]
      operations: [CREATE, UPDATE]
      resources: [kvclusters]
  variables:
  - name: unknown
    expression: |
      [dyn(object), dyn(oldObject)].map(cluster, cluster == null ? '' :
      {{- include "kvcluster.unknownFields" (dict "value" "cluster.spec" "path" "spec" "schema" $spec "freeForm" $freeForm) | nindent 6 }})
  - name: added
    expression: variables.unknown[0].split(',').filter(path, !(path in variables.unknown[1].split(',')))
  validations:
  - expression: size(variables.added) == 0
    message: the spec has an unknown field; `kubectl explain kvc.spec --recursive` lists the known ones
    messageExpression: variables.added.map(path, 'unknown field "' + path + '"').join(', ')
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: known-fields.kvcluster.io
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
spec:
  policyName: known-fields.kvcluster.io
  validationActions: [Deny]
{{- end }}
