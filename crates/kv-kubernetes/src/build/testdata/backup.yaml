---
apiVersion: v1
data:
  node.conf: |
    # Written by kv-operator; changes belong into spec.config of the KvCluster.
    appendonly no
    save ""
kind: ConfigMap
metadata:
  annotations:
    kvcluster.io/valid-spec: "{\"backup\":{\"encryption\":{\"secretRef\":{\"name\":\"backup.key\"}},\"resources\":{\"limits\":{\"memory\":\"1Gi\"}},\"retention\":\"336h\",\"schedule\":{\"cron\":\"0 2 * * *\",\"timeZone\":\"UTC\"},\"store\":{\"caSecretRef\":{\"name\":\"s3\"},\"credentials\":{\"secretRef\":{\"name\":\"s3\"}},\"url\":\"s3://bucket/kv\"},\"stream\":\"Continuous\"},\"failover\":{\"downAfter\":\"2s\",\"failback\":\"Never\",\"failbackAfter\":\"1m\",\"gameDays\":\"Forbidden\",\"onIsolation\":\"RefuseWrites\",\"onQuorumLoss\":\"Abort\"},\"imagePullSecrets\":[{\"name\":\"registry\"}],\"networkPolicy\":{},\"podTemplate\":{\"metadata\":{\"labels\":{\"team\":\"a\"}},\"spec\":{\"serviceAccountName\":\"kv\"}},\"rebalance\":{\"batchSlots\":1024,\"maxConcurrentMoves\":1,\"paused\":false,\"singleServerClients\":\"Protect\",\"stabilizationWindow\":\"0s\",\"strategy\":\"Slots\"},\"replicasPerShard\":1,\"replication\":{\"acknowledge\":{\"mode\":\"Async\",\"timeout\":\"1s\"},\"topology\":{\"type\":\"Star\"}},\"scheduling\":{\"tolerations\":[{\"key\":\"node.kubernetes.io/unreachable\",\"operator\":\"Exists\"}]},\"shards\":1}"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-config
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  ports:
  - appProtocol: tcp
    name: client
    port: 6379
    protocol: TCP
    targetPort: client
  - appProtocol: tcp
    name: sentinel
    port: 26379
    protocol: TCP
    targetPort: sentinel
  selector:
    kvcluster.io/cluster: shop
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-master
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  ports:
  - appProtocol: tcp
    name: client
    port: 6379
    protocol: TCP
    targetPort: client
  - appProtocol: tcp
    name: sentinel
    port: 26379
    protocol: TCP
    targetPort: sentinel
  publishNotReadyAddresses: true
  selector:
    kvcluster.io/cluster: shop
    kvcluster.io/role: master
    kvcluster.io/shard: "0"
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-readonly
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  ports:
  - appProtocol: tcp
    name: client
    port: 6379
    protocol: TCP
    targetPort: client
  - appProtocol: tcp
    name: sentinel
    port: 26379
    protocol: TCP
    targetPort: sentinel
  selector:
    kvcluster.io/cluster: shop
    kvcluster.io/role: replica
    kvcluster.io/shard: "0"
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-nodes
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  clusterIP: None
  ports:
  - appProtocol: tcp
    name: client
    port: 6379
    protocol: TCP
    targetPort: client
  - appProtocol: tcp
    name: sentinel
    port: 26379
    protocol: TCP
    targetPort: sentinel
  publishNotReadyAddresses: true
  selector:
    kvcluster.io/cluster: shop
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          kvcluster.io/cluster: shop
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: kvcluster-system
      podSelector:
        matchLabels:
          app.kubernetes.io/name: kv-operator
    - podSelector:
        matchLabels:
          kvcluster.io/backup-of: shop
  - from:
    - podSelector: {}
    ports:
    - port: 6379
      protocol: TCP
    - port: 26379
      protocol: TCP
    - port: 4143
      protocol: TCP
    - port: 15008
      protocol: TCP
  - ports:
    - port: 9121
      protocol: TCP
    - port: 4191
      protocol: TCP
    - port: 15020
      protocol: TCP
    - port: 15021
      protocol: TCP
  podSelector:
    matchLabels:
      kvcluster.io/cluster: shop
  policyTypes:
  - Ingress
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
    kvcluster.io/shard: "0"
  name: shop-0
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  podManagementPolicy: Parallel
  replicas: 2
  revisionHistoryLimit: 2
  selector:
    matchLabels:
      kvcluster.io/cluster: shop
      kvcluster.io/shard: "0"
  serviceName: shop-nodes
  template:
    metadata:
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: data
        kubectl.kubernetes.io/default-container: node
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: shop
        app.kubernetes.io/managed-by: kv-operator
        app.kubernetes.io/name: kvcluster
        app.kubernetes.io/part-of: kvcluster
        kvcluster.io/cluster: shop
        kvcluster.io/shard: "0"
        team: a
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  kvcluster.io/cluster: shop
                  kvcluster.io/shard: "0"
              topologyKey: kubernetes.io/hostname
            weight: 100
      automountServiceAccountToken: false
      containers:
      - args:
        - /etc/kv/node.conf
        - --port
        - "6379"
        - --bind
        - "* -::*"
        - --dir
        - /data
        - --cluster-enabled
        - "yes"
        - --cluster-announce-ip
        - $(POD_IP)
        - --cluster-announce-hostname
        - $(POD_NAME).shop-nodes.market.svc
        - --cluster-announce-bus-port
        - "16379"
        - --kv-cluster-uid
        - 8c5c3ef0-0000-4000-8000-000000000001
        - --kv-shard
        - "0"
        - --kv-node-name
        - $(POD_NAME)
        - --kv-control-password-file
        - /etc/kv/control/control-password
        - --kv-password-file
        - /etc/kv/auth/password
        - --kv-health-port
        - "9121"
        - --sentinel-port
        - "26379"
        command:
        - /kv-node
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              apiVersion: v1
              fieldPath: metadata.name
        - name: POD_IP
          valueFrom:
            fieldRef:
              apiVersion: v1
              fieldPath: status.podIP
        image: kvcluster/node:1
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 4
          httpGet:
            path: /livez
            port: metrics
          periodSeconds: 10
          timeoutSeconds: 5
        name: node
        ports:
        - containerPort: 6379
          name: client
          protocol: TCP
        - containerPort: 26379
          name: sentinel
          protocol: TCP
        - containerPort: 9121
          name: metrics
          protocol: TCP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: metrics
          periodSeconds: 1
          timeoutSeconds: 1
        resources:
          requests:
            cpu: 10m
            memory: 32Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsNonRoot: true
          seccompProfile:
            type: RuntimeDefault
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /data
          name: data
        - mountPath: /etc/kv
          name: config
          readOnly: true
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: kv
      terminationGracePeriodSeconds: 30
      tolerations:
      - key: node.kubernetes.io/unreachable
        operator: Exists
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            kvcluster.io/cluster: shop
            kvcluster.io/shard: "0"
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      - labelSelector:
          matchLabels:
            kvcluster.io/cluster: shop
            kvcluster.io/shard: "0"
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - name: config
        projected:
          defaultMode: 288
          sources:
          - configMap:
              items:
              - key: node.conf
                path: node.conf
              name: shop-config
          - secret:
              items:
              - key: control-password
                path: control/control-password
              name: shop-control
          - secret:
              items:
              - key: password
                path: auth/password
              name: shop-auth
      - emptyDir: {}
        name: data
  updateStrategy:
    type: OnDelete
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
    kvcluster.io/shard: "0"
  name: shop-0
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      kvcluster.io/cluster: shop
      kvcluster.io/shard: "0"
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-backup
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  clusterIP: None
  ports:
  - appProtocol: tcp
    name: client
    port: 6379
    protocol: TCP
    targetPort: client
  publishNotReadyAddresses: true
  selector:
    kvcluster.io/backup-of: shop
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-backup
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          kvcluster.io/cluster: shop
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: kvcluster-system
      podSelector:
        matchLabels:
          app.kubernetes.io/name: kv-operator
  - ports:
    - port: 4191
      protocol: TCP
    - port: 15020
      protocol: TCP
    - port: 15021
      protocol: TCP
  - from:
    - ipBlock:
        cidr: 169.254.7.127/32
    - ipBlock:
        cidr: fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128
    ports:
    - port: 6379
      protocol: TCP
  podSelector:
    matchLabels:
      kvcluster.io/backup-of: shop
  policyTypes:
  - Ingress
---
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: kvcluster
    kvcluster.io/cluster: shop
  name: shop-backup
  namespace: market
  ownerReferences:
  - apiVersion: kvcluster.io/v1alpha1
    blockOwnerDeletion: true
    controller: true
    kind: KvCluster
    name: shop
    uid: 8c5c3ef0-0000-4000-8000-000000000001
spec:
  replicas: 1
  revisionHistoryLimit: 2
  selector:
    matchLabels:
      kvcluster.io/backup-of: shop
  strategy:
    rollingUpdate:
      maxSurge: 0
      maxUnavailable: 1
    type: RollingUpdate
  template:
    metadata:
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: scratch
        kvcluster.io/backup-config: "{\"cluster\":\"shop\",\"uid\":\"8c5c3ef0-0000-4000-8000-000000000001\",\"listen\":\"[::]:6379\",\"nodes\":[\"shop-nodes.market.svc:6379\"],\"passwordFile\":\"/etc/kv/control/control-password\",\"tlsFile\":null,\"scratch\":\"/scratch\",\"nodeProgram\":\"/kv-node\",\"backup\":{\"store\":{\"url\":\"s3://bucket/kv\",\"endpoint\":null,\"region\":null,\"caFile\":\"/secrets/s3/ca.crt\",\"credentialsDir\":\"/secrets/s3\",\"workloadIdentity\":false,\"keysDir\":\"/secrets/backup.key\"},\"hasStream\":true,\"retentionMs\":1209600000,\"handoverMs\":120000},\"restore\":null}"
      labels:
        app.kubernetes.io/component: backup
        app.kubernetes.io/instance: shop
        app.kubernetes.io/managed-by: kv-operator
        app.kubernetes.io/name: kvcluster
        app.kubernetes.io/part-of: kvcluster
        kvcluster.io/backup-of: shop
        team: a
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - run
        - --config
        - /etc/kv/backup.json
        command:
        - /kv-backup
        image: kvcluster/node:1
        imagePullPolicy: IfNotPresent
        name: backup
        ports:
        - containerPort: 6379
          name: client
          protocol: TCP
        readinessProbe:
          periodSeconds: 5
          tcpSocket:
            port: client
        resources:
          limits:
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsNonRoot: true
          seccompProfile:
            type: RuntimeDefault
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /etc/kv
          name: config
          readOnly: true
        - mountPath: /scratch
          name: scratch
        - mountPath: /secrets/backup.key
          name: secret-0
          readOnly: true
        - mountPath: /secrets/s3
          name: secret-1
          readOnly: true
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: kv
      terminationGracePeriodSeconds: 125
      tolerations:
      - key: node.kubernetes.io/unreachable
        operator: Exists
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
      volumes:
      - name: config
        projected:
          defaultMode: 288
          sources:
          - downwardAPI:
              items:
              - fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.annotations['kvcluster.io/backup-config']
                path: backup.json
          - secret:
              items:
              - key: control-password
                path: control/control-password
              name: shop-control
      - emptyDir: {}
        name: scratch
      - name: secret-0
        secret:
          defaultMode: 288
          optional: true
          secretName: backup.key
      - name: secret-1
        secret:
          defaultMode: 288
          optional: true
          secretName: s3
