"""Kubernetes, Helm and podman for tests/k8s."""
