# Site us of a local active-active pair. See docs/features/active-active.md.
# On Kubernetes, set `address` to the other site's NAME-external Service.
apiVersion: v1
kind: Secret
metadata:
  name: shop-login
stringData:
  password: change-me
---
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 2
  replicasPerShard: 1
  resources:
    limits: {memory: 256Mi}
  storage:
    volume:
      size: 1Gi
      retention: Delete
  auth:
    secretRef: {name: shop-login}
  sites:
    self: us
    mode: ActiveActive
    primary: eu
    peers:
      - name: eu
        address: 127.0.0.1:7000
        secretRef: {name: shop-login}
