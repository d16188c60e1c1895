# Three shards that clients outside of Kubernetes reach at ports of the machines. See docs/external-access.md.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 3
  replicasPerShard: 1
  service:
    external:
      type: NodePort
