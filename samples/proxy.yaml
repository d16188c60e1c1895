# Standalone clients connect to the shop-proxy Service, and replicas serve their reads. See docs/features/proxy.md.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 2
  # A three-node shard tolerates the loss of one node, even while the operator is down.
  replicasPerShard: 2
  resources:
    limits: {memory: 256Mi}
  storage:
    volume:
      size: 1Gi
      # Deletes the volumes with the cluster. Retain, the default, keeps them.
      retention: Delete
  proxy:
    replicas: 2
    reads: {from: Replicas, maxStaleness: 1s}
