# README.md lists these values. See also docs/guides/kubernetes.md in the AiKv repository.

# Shared with a parent chart.
global:
  # Overrides image.registry.
  imageRegistry: ""
  imagePullSecrets: []
  # These apply in this order if persistence.storageClass is empty.
  storageClass: ""
  defaultStorageClass: ""
  redis:
    # Overrides auth.password.
    password: ""

# Replaces the chart's name or alias in names and labels. Cannot change after installation.
nameOverride: ""
# The name of the Service, the StatefulSet and the Secret. Cannot change after installation.
fullnameOverride: ""
# Labels for all objects, and for all pods.
commonLabels: {}
podLabels: {}
# Annotations for all objects except the pods of nodes and jobs.
commonAnnotations: {}

image:
  # Replaces the registry in repository.
  registry: ""
  # Required. No image is published yet: build the repository's Dockerfile and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # Overrides tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Cannot change after installation.
#   standalone  One node without failover.
#   ha          Three or more nodes that clients use like one server.
#   sharded     A cluster for Redis Cluster clients.
mode: ha
# The number of nodes: by default 3, or 1 in standalone mode. All of them must run for the first start. Nodes
# that are added later join as replicas. Lowering the number deletes the volumes of the removed nodes.
replicas: null
# The number of shards of a sharded cluster. Each needs at least two nodes. A new shard gets its slots by itself.
shards: 1
# In HA mode, the port for clients that are configured for Sentinel, usually 26379. It has no password, and
# names the leader's pod, so the clients must be inside Kubernetes. 0 disables it.
sentinelPort: 0

# In HA mode, lets this cluster follow another one, or Redis. REPLICAOF sets its role, which is not a value.
standby:
  # Set this in both regions, because a switchover makes the source the standby.
  enabled: false
  # A Secret with the other side's password in the key `password`. The default is this release's password.
  existingSecret: ""

# Options of the server, by their names in docs/reference/config.md.
config:
  # Disk space for undoing mistakes, within persistence.size. 0 deletes the history.
  history-max-size: 1gb
#  maxmemory: 1gb
#  appendfsync: everysec
#  maxmemory-exempt-databases: "0 2"
# Commands that no client can run, such as FLUSHALL.
disableCommands: []

auth:
  # With false, clients need no password, and protected mode is off.
  enabled: true
  # The first password. The default is a random one. To change it later, see the guide.
  password: ""
  # A Secret with the password, for a cluster also cluster-secret, and optionally metrics-password. Without an
  # existing Secret, the chart generates one and keeps it. Tools that use `helm template`, such as Argo CD,
  # need an existing one, because they would generate other values each time.
  existingSecret: ""
  # The password's key in that Secret or in existingSecret.
  existingSecretPasswordKey: password
  acl:
    # More users. A change restarts the pods. The example shows the defaults of the last three fields.
    users: []
    #  - {username: app, password: secret, keys: "~*", channels: "&*", commands: "+@all"}
    # A Secret with an ACL file in the key users.acl instead. A server reads the file when it starts.
    existingSecret: ""

# A separate Secret for cluster-secret, metrics-password and, without auth.existingSecret, the password.
existingSecret: ""

# Encrypts all connections except those to the metrics port. See the guide before changing it.
tls:
  enabled: false
  # A Secret with the following keys, as cert-manager writes it. A renewed certificate needs no restart.
  existingSecret: ""
  certFilename: tls.crt
  certKeyFilename: tls.key
  # For a Secret without a CA, repeat certFilename.
  certCAFilename: ca.crt
  # Whether clients need a certificate from that CA.
  authClients: false

persistence:
  # With false, a standalone server has no volume and saves nothing, so a restart empties it.
  enabled: true
  # Allow five times the size of a snapshot, plus the history.
  size: 10Gi
  # Empty selects the default class.
  storageClass: ""
  # A PersistentVolumeClaim for a standalone server, instead of a new one.
  existingClaim: ""

backup:
  # s3://BUCKET/PREFIX, or a directory below /backup. Setting this creates the backup and restore CronJobs.
  to: ""
  # For a directory: the PersistentVolumeClaim to mount at /backup.
  existingClaim: ""
  # For S3: a Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  existingSecret: ""
  # For S3 without keys: an existing ServiceAccount with an IAM role. The default is that of the nodes.
  serviceAccountName: ""
  schedule: "0 3 * * *"
  # Ends a backup job, including its retries.
  activeDeadlineSeconds: 21600
  suspend: false
  keep: 14
  # Identifies these backups for keep and for a restore. The default is FULLNAME.NAMESPACE.
  name: ""
  # More arguments for aikv backup.
  extraArgs: []
  resources:
    requests:
      cpu: 100m
      memory: 128Mi

# A restore runs only on request: kubectl create job restore --from=cronjob/NAME-restore
restore:
  # The location of one backup. The default is the newest backup in backup.to.
  from: ""
  # More arguments for aikv import, for example --replace, or --allow-eviction for a cache.
  extraArgs: []

# The jobs that repair and scale a cluster. They need Roles and access to the Kubernetes API.
jobs:
  # With false, the role `edit` can install the chart. The guide has the manual steps.
  enabled: true
  # Gives slots to a new shard even if its ACL users differ from those of the other shards.
  allowDifferentUsers: false
  annotations: {}
  # Also for backups, restores and `helm test`. Turn off a mesh's sidecar here, or these pods never end.
  podAnnotations: {}
  # Also for `helm test`. A ResourceQuota can require the limits.
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {cpu: 500m, memory: 128Mi}

# Limits incoming connections. The nodes and jobs of this release can always connect.
networkPolicy:
  enabled: false
  # The peers that may use port 6379, the reader port and sentinelPort. The default is every pod in the
  # namespace. An empty list admits none.
  clients:
    - podSelector: {}
  # The peers that may use the metrics port, such as Prometheus.
  metrics: []

# The image runs with any IDs. Set all three to null if the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}

containerSecurityContext:
  enabled: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

startupProbe: {enabled: true, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 150}
livenessProbe: {enabled: true, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3}
# The threshold must outlast an election.
readinessProbe: {enabled: true, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 3}

# The PodDisruptionBudget of a cluster. A standalone server has none.
pdb:
  create: true
  maxUnavailable: 1
  # Overrides maxUnavailable.
  minAvailable: ""

# 75% of limits.memory becomes maxmemory, unless config.maxmemory is set.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# "required" runs each pod on its own Kubernetes node. Use "preferred" only to try the chart on fewer nodes.
antiAffinity: required
# For the pods of nodes. A podAntiAffinity here replaces that of antiAffinity.
affinity: {}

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
# Additions to the pods of nodes and jobs.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# More containers for the pods of nodes.
initContainers: []
sidecars: []

# For the pods of nodes, backups and restores, which need no permissions.
serviceAccount:
  create: true
  # The default is the release's full name, or "default" if create is false.
  name: ""
  annotations: {}
  automountServiceAccountToken: false

service:
  type: ClusterIP
  port: 6379
  annotations: {}
  # In HA mode, the Service NAME-readers, with the same port. It spreads reads over all pods, and none is stale.
  readers:
    enabled: false
    type: ClusterIP
    annotations: {}
  # Exposes a sharded cluster at one host name, with a Service and a port for each pod.
  perPod:
    # The name or IPv4 address to which all clients are redirected. Setting this creates the Services.
    host: ""
    # Pod N has this port plus N.
    firstPort: 30000
    # NodePort, LoadBalancer if the Services can share an address, or ClusterIP behind your own proxy.
    type: NodePort
    annotations: {}

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# AiKv's alerts, limited to the metrics that this release's ServiceMonitor collects.
prometheusRule:
  enabled: false
  labels: {}
