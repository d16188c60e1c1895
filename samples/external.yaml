# Three shards exposed through node ports. See docs/operating/networking.md.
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
    volume: {size: 1Gi}
  service:
    external:
      type: NodePort
