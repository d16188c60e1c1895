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
    {{ include "kvcluster.unknownKeys" . }}
    {{- range $name, $schema := .schema.properties -}}
      {{- $value := printf "%s['%s']" $.value $name -}}
      {{- with include "kvcluster.unknownFields" (dict "value" $value "path" (print $.path "." $name) "schema" $schema "freeForm" $.freeForm) -}}
        {{ printf "\n+ ('%s' in %s && %s != null ? %s : '')" $name $.value $value . }}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* Like kvcluster.unknownFields, but only for the keys of the object itself. */ -}}
{{- define "kvcluster.unknownKeys" -}}
  {{ .value }}.map(key, !(key in {{ keys .schema.properties | sortAlpha | toJson }}), ',{{ .path }}.' + key).join('')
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
  # Each variable up to `unknown` is a pair, for the new and the old object. Each top-level field has its own
  # variable, because the API server compiles one large expression several times slower.
  variables:
  - name: specs
    expression: "[dyn(object), dyn(oldObject)].map(cluster, cluster == null ? dyn({}) : cluster.spec)"
  {{- $parts := list (include "kvcluster.unknownKeys" (dict "value" "variables.specs[i]" "path" "spec" "schema" $spec)) }}
  {{- range $name, $schema := $spec.properties }}
  {{- $value := printf "spec['%s']" $name }}
  {{- with include "kvcluster.unknownFields" (dict "value" $value "path" (print "spec." $name) "schema" $schema "freeForm" $freeForm) }}
  {{- $parts = append $parts (printf "variables.unknown_%s[i]" $name) }}
  - name: unknown_{{ $name }}
    expression: |
      variables.specs.map(spec, !('{{ $name }}' in spec) || {{ $value }} == null ? '' :
      {{- nindent 6 . }})
  {{- end }}
  {{- end }}
  - name: unknown
    expression: |
      [0, 1].map(i, [{{ join ", " $parts }}].join(''))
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
