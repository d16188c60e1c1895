{{- $wanted := and .Values.admissionPolicy (not (include "kvcluster.namespaces" .)) }}
{{- if and $wanted (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") }}
{{- $account := include "kvcluster.name" . }}
{{- $name := printf "%s-%s-secrets" $account .Release.Namespace }}
# Restricts the operator's Secret writes by label, which RBAC cannot do.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      resources: [secrets]
      operations: [CREATE, UPDATE, DELETE]
  matchConditions:
  - name: by-the-operator
    expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ $account }}'
  validations:
  # Falls back to the owner reference if the label was removed.
  - expression: >-
      [object, oldObject].all(secret, secret == null
        || (has(secret.metadata.labels) && 'kvcluster.io/cluster' in secret.metadata.labels
          && (secret.metadata.name.startsWith(secret.metadata.labels['kvcluster.io/cluster'] + '-')
            || secret.metadata.name.endsWith('-connection')))
        || (has(secret.metadata.ownerReferences) && secret.metadata.ownerReferences.exists(owner,
          (owner.kind == 'KvCluster' && secret.metadata.name.startsWith(owner.name + '-'))
          || (owner.kind == 'KvUser' && secret.metadata.name == owner.name + '-connection'))))
    reason: Forbidden
    message: >-
      the operator writes only Secrets that have the label kvcluster.io/cluster=NAME, and whose names begin with NAME-,
      or the connection Secret of a KvUser
  # Other Secret types could be used to obtain or forge tokens.
  - expression: oldObject != null || object.type == 'Opaque'
    reason: Forbidden
    message: the operator creates only Secrets of the type Opaque
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
