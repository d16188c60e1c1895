# Three shards with a replica each, and a volume for each node.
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
      # Deletes the volumes with the cluster. Retain, the default, keeps them.
      retention: Delete
