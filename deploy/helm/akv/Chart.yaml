apiVersion: v2
name: akv
description: An inference engine with the akv KV-cache gateway as sidecars, and optional software cards
type: application
version: 0.1.0
appVersion: 0.1.0
# Sidecar containers are enabled by default since 1.29.
kubeVersion: ">=1.29.0-0"
