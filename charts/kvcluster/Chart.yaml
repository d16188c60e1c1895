apiVersion: v2
name: kvcluster
description: An operator for replicated, sharded key-value clusters that speak the Redis protocol
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.30.0-0"
keywords: [redis, cache, database, operator]
