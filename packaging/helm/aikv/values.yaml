# See docs/guides/high-availability.md in the AiKv repository.

image:
  # Required. No image is published yet: build the repository's Dockerfile and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# "single" serves standalone clients. "sharded" serves Redis Cluster clients. Cannot change after installation.
mode: single
# The number of nodes. All of them must run for the first start. Nodes that are added later join as replicas.
replicas: 3
# The number of shards of a sharded cluster. Each needs at least two nodes. After raising it, run aikv --rebalance.
shards: 1

# Options of the server, by their names in docs/reference/config.md.
config: {}
#  maxmemory: 1gb
#  appendfsync: always

# A Secret with the keys password, metrics-password and cluster-secret. If this is empty, the chart generates
# one and keeps it across upgrades. Tools that use `helm template`, such as Argo CD, must set it, because they
# would generate other values each time.
existingSecret: ""

persistence:
  # Allow five times the size of a snapshot.
  size: 10Gi
  # Empty selects the default class.
  storageClass: ""

# Set maxmemory to at most half of a memory limit.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# "required" runs each pod on its own Kubernetes node. Use "preferred" only to try the chart on fewer nodes.
antiAffinity: required

zones:
  # "preferred" spreads the pods over zones where possible. "required" leaves a pod pending otherwise.
  spread: preferred
  # The node label that names the zone. A pod's label of the same name becomes its cluster-zone. Kubernetes
  # copies the standard label from the node to the pod since version 1.35.
  label: topology.kubernetes.io/zone

nodeSelector: {}
tolerations: []
podAnnotations: {}
priorityClassName: ""
clusterDomain: cluster.local
# Additions to the pod, for example for TLS certificates or an ACL file.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

service:
  type: ClusterIP
  annotations: {}

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
