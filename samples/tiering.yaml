# Tiered storage keeps rarely used values on disk. See docs/features/tiering.md for sizing.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 1
  replicasPerShard: 2
  storage:
    volume:
      size: 4Gi
      retention: Delete
    tiering: {}
  resources:
    requests:
      cpu: 100m
    limits:
      memory: 256Mi
