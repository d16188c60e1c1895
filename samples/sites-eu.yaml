# The primary of two local sites. See docs/features/standby.md.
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
  shards: 3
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
    self: eu
    primary: eu
    peers:
      - name: us
        address: 127.0.0.1:7300
        secretRef: {name: shop-login}
