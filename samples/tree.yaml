# Two shards with cascading replication. Each node replicates to at most two others.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: tree
spec:
  shards: 2
  replicasPerShard: 4
  resources:
    limits: {memory: 256Mi}
  replication:
    topology:
      type: Tree
      fanout: 2
  storage:
    volume:
      size: 1Gi
