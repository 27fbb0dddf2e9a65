# Values of every test release. They fit all pods on one small machine.
image: {tag: test}
engine:
  nodeSelector: {role: engines}
gateway:
  control: &little-cpu
    resources:
      requests: {cpu: 10m}
  dataplane: *little-cpu
server:
  <<: *little-cpu
  nodeSelector: {role: engines}
storage:
  capacityGiB: 1
  drainSeconds: 20  # the test engines use a prompt again within seconds
  card: *little-cpu
  cluster: *little-cpu
