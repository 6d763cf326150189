apiVersion: v2
name: conclave
description: A strongly consistent key-value server with the API of etcd
type: application
version: 0.2.0
appVersion: 0.2.0
keywords: [etcd, key-value, coordination, raft]
