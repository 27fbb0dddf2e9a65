# The socket folder of the akv release `akv` in the namespace `akv`, as a claim in the namespace `engines`.
# Pod Security allows claims where it forbids host paths. See docs/guide/kubernetes.md.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: akv-socket-engines
spec:
  hostPath: {path: /run/akv-node/akv/akv/socket, type: DirectoryOrCreate}
  claimRef: {namespace: engines, name: akv-socket}
  accessModes: [ReadOnlyMany]
  capacity: {storage: 1Mi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: akv-socket
  namespace: engines
spec:
  volumeName: akv-socket-engines
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  resources:
    requests: {storage: 1Mi}
