# One shard whose replicas form a chain: the master feeds one, that one the next.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: chain
spec:
  shards: 1
  replicasPerShard: 3
  replication:
    topology:
      type: Chain
