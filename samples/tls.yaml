# TLS and an application user. Create the app-login Secret first, as shown in docs/operating/security.md.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 3
  replicasPerShard: 1
  resources:
    limits: {memory: 256Mi}
  storage:
    volume: {size: 1Gi}
  tls: {}
  users:
  - name: app
    rules: "~app:* &app:* +@all -@dangerous +info"
    passwordsFrom:
    - secretRef: {name: app-login}
