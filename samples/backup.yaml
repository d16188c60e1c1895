# A cluster with backups in a folder, for `make up SAMPLE=samples/backup.yaml`. docs/backup.md has object stores, and how to restore.
apiVersion: kvcluster.io/v1alpha1
kind: KvCluster
metadata:
  name: shop
spec:
  shards: 3
  replicasPerShard: 1
  storage:
    volume:
      size: 1Gi
      retention: Delete
  backup:
    store:
      url: file:///tmp/kvcluster-backups
      # On Kubernetes the folder lies on this PersistentVolumeClaim, which you create.
      claimName: backups
    schedule: {cron: "0 2 * * *", timeZone: UTC}
    retention: 336h
    drill: {cron: "0 4 * * 0"}
