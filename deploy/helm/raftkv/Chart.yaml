apiVersion: v2
name: raftkv
description: A replicated key-value server for HTTP, etcd and Redis clients
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.30.0-0"
