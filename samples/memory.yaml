# An in-memory cache with LRU eviction.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: cache
spec:
  shards: 3
  replicasPerShard: 1
  config:
    maxmemory: 256mb
    maxmemory-policy: allkeys-lru
  failover:
    downAfter: 1s
  resources:
    requests:
      cpu: 100m
      memory: 384Mi
    limits:
      memory: 512Mi
