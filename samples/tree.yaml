# Two shards whose replicas form a tree: every node feeds two others at the most.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: tree
spec:
  shards: 2
  replicasPerShard: 4
  replication:
    topology:
      type: Tree
      fanout: 2
  storage:
    volume:
      size: 1Gi
