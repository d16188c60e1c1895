---
apiVersion: v1
data:
  node.conf: |
    # Written by kv-operator; changes belong into spec.config of the KvCluster.
    appendonly yes
    save ""
kind: ConfigMap
metadata:
  annotations:
    kvcluster.io/valid-spec: "{\"shards\":1,\"replicasPerShard\":1,\"replication\":{\"topology\":{\"type\":\"Star\"},\"acknowledge\":{\"mode\":\"Async\",\"timeout\":\"1s\"}},\"failover\":{\"downAfter\":\"2s\",\"onIsolation\":\"RefuseWrites\",\"onQuorumLoss\":\"Abort\",\"failback\":\"Never\",\"failbackAfter\":\"1m\",\"gameDays\":\"Forbidden\"},\"rebalance\":{\"strategy\":\"Slots\",\"batchSlots\":1024,\"maxConcurrentMoves\":1,\"stabilizationWindow\":\"0s\",\"paused\":false,\"singleServerClients\":\"Protect\"},\"image\":\"kv:2\",\"imagePullSecrets\":[{\"name\":\"registry\"}],\"scheduling\":{\"nodeSelector\":{\"disk\":\"fast\"},\"tolerations\":[{\"key\":\"data\",\"operator\":\"Equal\",\"value\":\"kv\",\"effect\":\"NoExecute\",\"tolerationSeconds\":60}],\"priorityClassName\":\"high\"},\"storage\":{\"volume\":{\"size\":\"1Gi\",\"storageClassName\":\"fast\",\"retention\":\"Delete\"}},\"resources\":{\"limits\":{\"memory\":\"1Gi\"},\"requests\":{\"cpu\":\"500m\"}},\"service\":{\"metadata\":{\"labels\":{\"app.kubernetes.io/part-of\":\"platform\",\"team\":\"a\"},\"annotations\":{\"example.com/owner\":\"a b\"}},\"ipFamilyPolicy\":\"PreferDualStack\",\"ipFamilies\":[\"IPv6\"]},\"auth\":{\"secretRef\":{\"name\":\"mine\"},\"gracePeriod\":\"1h\"}}"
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
  annotations:
    example.com/owner: a b
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: platform
    kvcluster.io/cluster: shop
    team: a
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
  ipFamilies:
  - IPv6
  ipFamilyPolicy: PreferDualStack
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
  annotations:
    example.com/owner: a b
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: platform
    kvcluster.io/cluster: shop
    team: a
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
  ipFamilies:
  - IPv6
  ipFamilyPolicy: PreferDualStack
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
  annotations:
    example.com/owner: a b
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: platform
    kvcluster.io/cluster: shop
    team: a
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
  ipFamilies:
  - IPv6
  ipFamilyPolicy: PreferDualStack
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
  annotations:
    example.com/owner: a b
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: kv-operator
    app.kubernetes.io/name: kvcluster
    app.kubernetes.io/part-of: platform
    kvcluster.io/cluster: shop
    team: a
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
  ipFamilies:
  - IPv6
  ipFamilyPolicy: PreferDualStack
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
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Delete
    whenScaled: Delete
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
        kubectl.kubernetes.io/default-container: node
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: shop
        app.kubernetes.io/managed-by: kv-operator
        app.kubernetes.io/name: kvcluster
        app.kubernetes.io/part-of: kvcluster
        kvcluster.io/cluster: shop
        kvcluster.io/shard: "0"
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
          limits:
            memory: 1Gi
          requests:
            cpu: 500m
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
      nodeSelector:
        disk: fast
      priorityClassName: high
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      tolerations:
      - effect: NoExecute
        key: data
        operator: Equal
        tolerationSeconds: 60
        value: kv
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
              name: mine
  updateStrategy:
    type: OnDelete
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      annotations:
        argocd.argoproj.io/sync-options: Prune=false,Delete=false
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/managed-by: kv-operator
        app.kubernetes.io/name: kvcluster
        app.kubernetes.io/part-of: kvcluster
        kvcluster.io/cluster: shop
        kvcluster.io/shard: "0"
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 1Gi
      storageClassName: fast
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
  unhealthyPodEvictionPolicy: AlwaysAllow
