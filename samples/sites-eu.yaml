# The site eu of two local clusters; docs/sites.md starts them. On Kubernetes, `address` is that of the other site's Service NAME-external.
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
