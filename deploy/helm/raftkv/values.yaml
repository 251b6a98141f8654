# docs/kubernetes.md has the procedures that use these values.
#
# To do without a value that is commented out here, omit it. An empty one is an error, so that a
# failed substitution never turns a protection off.

# The number of members: 1, 3, 5 or 7. To grow the cluster, raise it. To shrink the cluster, remove
# the members first.
replicaCount: 3

# How long a restarted pod must be ready before a rollout restarts the next one. Set it to the time
# for which your DNS caches records, usually 30, while you upgrade from 0.6 or go back to it.
minReadySeconds: 0

image:
  repository: raftkv
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

security:
  # Turns on TLS and authentication on all ports.
  enabled: true
  # A Secret whose key `secret` has the output of `raftkv secret new`. Without it, the chart
  # generates one. Set it if you use `helm template` or Argo CD, which would generate a new secret
  # each time.
  existingSecret: ""
  # More host names or IP addresses for the certificates, such as a load balancer's. They already
  # name the Services, the pod and localhost.
  extraNames: []
clusterDomain: cluster.local

# The Service for clients.
service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  # Admits only members to the peer port.
  enabled: true
  # The sources that may reach the client and Redis ports, as in a NetworkPolicy's `from`. Include
  # Prometheus. The default admits all sources, even in a namespace with a default-deny policy.
  # clients: [{podSelector: {matchLabels: {app: web}}}]

redis:
  # Serves Redis clients on port 6379. The Service then keeps each client on one member.
  enabled: false
  # Use "[::]" if the pods have IPv6 addresses.
  listenAddress: 0.0.0.0

# More server flags, without the dashes. For example: {log-format: json, quota-bytes: 200MiB}
settings: {}

# The volume of each member. Kubernetes rejects changes to these values after the installation.
persistence:
  size: 8Gi
  # The default is the default storage class.
  storageClass: ""

# A member derives its quota from the memory limit: 1Gi holds 320 MiB of keys and values. The
# memory request defaults to the limit.
resources:
  requests:
    cpu: 250m
  limits:
    memory: 1Gi

backup:
  # Turns on scheduled backups: s3://bucket/prefix, or a directory in extraVolumeMounts that all
  # pods share.
  # to: s3://backups/raftkv
  # The time between full backups, and how far back a moment can be restored. These are the defaults.
  # interval: 1h
  # retention: 7d
  # Encrypts the backups for these public keys from age-keygen.
  # recipients: [age1...]
  # A Secret with variables such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  credentialsSecret: ""

# With one of these values, the chart starts no members. A Job prepares the first volume of a new
# cluster instead.
restore:
  # The URL of a backup. A directory or an S3 prefix stands for its last covered moment.
  fromBackup: ""
  # Further flags for `raftkv restore`, such as --to, --timeline or --identity.
  args: []
  # The name of the PersistentVolumeClaim that survived the loss of a majority.
  fromVolume: ""

# These objects need the Prometheus Operator.
monitoring:
  podMonitor: false
  prometheusRule: false
  # The labels by which your Prometheus selects them.
  labels: {}
  # A Secret whose key `ca.crt` has the output of `raftkv cert ca`. Without it, Prometheus does not
  # verify the members. It sends no credentials in either case.
  # caSecret: raftkv-ca

serviceAccount:
  # For example, the IAM role that may write the backups.
  annotations: {}

# `required` gives each member its own node. `preferred` also runs on fewer nodes, where the loss of
# one node can stop the cluster.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

extraEnv: []
extraVolumes: []
extraVolumeMounts: []
