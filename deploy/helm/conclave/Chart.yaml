apiVersion: v2
name: conclave
description: A strongly consistent key-value server with the API of etcd
type: application
version: 0.1.2
appVersion: 0.1.2
keywords: [etcd, key-value, coordination, raft]
