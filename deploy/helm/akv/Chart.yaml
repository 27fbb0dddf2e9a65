apiVersion: v2
name: akv
description: A shared KV-cache tier for LLM inference, with its card cluster, gateways and engines
type: application
version: 0.1.0
appVersion: 0.1.0
# Sidecar containers are enabled by default since 1.29.
kubeVersion: ">=1.29.0-0"
