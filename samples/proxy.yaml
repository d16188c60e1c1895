# A cluster for clients that know no cluster: they connect to the Service shop-proxy as to one server. Replicas serve the reads.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 2
  # A shard of three nodes serves on while one is away, also without an operator.
  replicasPerShard: 2
  storage:
    volume:
      size: 1Gi
      # The volumes go with the cluster. Retain, the default, keeps them.
      retention: Delete
  proxy:
    replicas: 2
    reads: {from: Replicas, maxStaleness: 1s}
