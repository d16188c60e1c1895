# A cluster with TLS, and a user for an application. docs/tls.md says how to make the Secret app-login, and how to connect.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 3
  replicasPerShard: 1
  storage:
    volume: {size: 1Gi}
  tls: {}
  users:
  - name: app
    rules: "~app:* &app:* +@all -@dangerous +info"
    passwordsFrom:
    - secretRef: {name: app-login}
