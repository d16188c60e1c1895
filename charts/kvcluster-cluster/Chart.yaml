apiVersion: v2
name: kvcluster-cluster
description: A Redis-compatible cluster, managed by the kvcluster operator
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.30.0-0"
keywords: [redis, cache, database]
