{{- if (.Values.tests).enabled }}
{{- $name := include "kvcluster-cluster.name" . }}
# Connects with the connection Secret as an application would, and reads a key.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "kvcluster-cluster.labels" . | nindent 4 }}
    {{- include "kvcluster-cluster.testSelector" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation # keeps the pod for `helm test --logs`
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with .Values.spec.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  # The image or the platform chooses the user.
  securityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
  - name: test
    image: {{ printf "%s:%s" .Values.tests.image.repository (.Values.tests.image.tag | default .Chart.AppVersion) | quote }}
    args: [local, check-connection, /connection, "--timeout={{ .Values.tests.timeoutSeconds | int }}"]
    terminationMessagePolicy: FallbackToLogsOnError
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {cpu: 500m, memory: 128Mi}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    volumeMounts:
    - {name: connection, mountPath: /connection, readOnly: true}
  volumes:
  - name: connection
    projected:
      sources:
      - secret:
          name: {{ $name }}-connection
      {{- with .Values.tests.clientCertificateSecret }}
      - secret:
          name: {{ quote . }}
          items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
      {{- end }}
{{- end }}
