"""The cluster service in a StatefulSet: it forms the cluster and publishes the gateways' credentials."""
