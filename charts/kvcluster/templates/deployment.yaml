{{- $name := include "kvcluster.name" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "kvcluster.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels:
      {{- include "kvcluster.selector" . | nindent 6 }}
  strategy:
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 1
  template:
    metadata:
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8080"
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      labels:
        {{- include "kvcluster.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      terminationGracePeriodSeconds: 10
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- if .Values.podSecurityContext }}
      securityContext:
        {{- include "kvcluster.podSecurityContext" . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels:
            {{- include "kvcluster.selector" . | nindent 12 }}
      # Replaces an operator on an unreachable Kubernetes node sooner than the default tolerations would.
      tolerations:
      - key: node.kubernetes.io/unreachable
        operator: Exists
        effect: NoExecute
        tolerationSeconds: 10
      - key: node.kubernetes.io/not-ready
        operator: Exists
        effect: NoExecute
        tolerationSeconds: 10
      {{- with .Values.tolerations }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
      - name: operator
        image: {{ include "kvcluster.image" (list . .Values.operator.image) }}
        imagePullPolicy: {{ .Values.operator.image.pullPolicy }}
        args:
        - run
        - --leader-election
        - --lease-name={{ $name }}
        {{- range include "kvcluster.namespaces" . | default "all" | splitList "," }}
        - --namespace={{ . }}
        {{- end }}
        - --node-image={{ include "kvcluster.image" (list . .Values.node.image) }}
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: KV_NODE_IMAGE # for `kv-operator plan` in this pod
          value: {{ include "kvcluster.image" (list . .Values.node.image) | quote }}
        - name: KV_DEPLOYMENT
          value: {{ $name }}
        - name: MALLOC_ARENA_MAX # per-thread arenas would retain memory
          value: "2"
        - name: RUST_LOG
          value: {{ .Values.operator.log | quote }}
        {{- if .Values.allowExternalIPs }}
        - name: KV_ALLOW_EXTERNAL_IPS
          value: "true"
        {{- end }}
        {{- if .Values.notify.secretName }}
        - name: KV_NOTIFY_URL
          valueFrom:
            secretKeyRef:
              name: {{ .Values.notify.secretName }}
              key: url
        {{- else if .Values.notify.url }}
        - name: KV_NOTIFY_URL
          value: {{ .Values.notify.url | quote }}
        {{- end }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        ports:
        - name: http
          containerPort: 8080
        livenessProbe:
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
        readinessProbe:
          httpGet:
            path: /readyz
            port: http
          periodSeconds: 5
        resources:
          {{- toYaml .Values.operator.resources | nindent 10 }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          runAsNonRoot: true
          capabilities:
            drop: [ALL]
          seccompProfile:
            type: RuntimeDefault
