# The settings of the chart. They have the names of the chart bitnami/etcd where they mean the same.
# README.md lists the differences.

replicaCount: 3
# When you add members to a running cluster, set this to `existing`.
initialClusterState: new
initialClusterToken: etcd-cluster-k8s
# Whether members that lost their volume return by themselves. Set this to true only after the
# cluster has started.
rejoin: false

# There is no published image. README.md says how to build one.
image:
  registry: ""
  repository: conclave
  # Default: the version of the application in Chart.yaml.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

logLevel: info
# How much history to keep: hours, or a duration such as 30m. Empty means all.
autoCompactionRetention: ""
autoCompactionMode: periodic
# Variables for all other flags of `conclave --help`, for example:
#   - name: CONCLAVE_QUOTA_BACKEND_BYTES
#     value: "8589934592"
extraEnvVars: []
# A ConfigMap and a secret with variables. Only the prefix CONCLAVE_ overrides the chart's settings.
extraEnvVarsCM: ""
extraEnvVarsSecret: ""

# The stores of the cluster, as in the file of `conclave store apply`. A job creates and changes
# them. A setting that you remove stays as it is, and the value `default` resets it. For example:
#   - name: tenant-7
#     quota-bytes: 2Gi
#     client-ca: |
#       -----BEGIN CERTIFICATE-----
stores: []
# With `stores`: whether only administrators can use the store `default`.
closeDefault: true
# With `stores`: whether the job deletes the stores, and revokes the authorities, that the list
# lacks.
pruneStores: false
# With `stores`: the job refuses a change that harms a client at work, or lets a stranger in. These
# stores are the exceptions, as with `--give-up`. Empty the list again after the upgrade.
giveUpStores: []

auth:
  # The port for clients.
  client:
    secureTransport: false
    # Each member makes its own certificate, which clients cannot verify.
    useAutoTLS: false
    # A secret with a certificate for the names of the service and of all pods.
    existingSecret: ""
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ca.crt
    # Whether clients need a certificate. This needs existingSecret or certManager.
    enableAuthentication: false
  # The port for other members. If it uses a certificate, each member needs one.
  peer:
    secureTransport: false
    # Connections are encrypted, but members do not prove their identity.
    useAutoTLS: false
    existingSecret: ""
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ca.crt
  # The user `root`. With `create`, each request needs a user.
  rbac:
    create: false
    rootPassword: ""
    # A secret with the password. It takes precedence over rootPassword.
    existingSecret: ""
    existingSecretPasswordKey: etcd-root-password
    # An image with a shell, awk and curl, for the job that adds the user.
    image: docker.io/curlimages/curl:8.10.1
  token:
    # `simple` or `jwt`. The other settings are for `jwt`.
    type: simple
    signMethod: RS256
    ttl: 10m
    privateKey:
      existingSecret: ""
      filename: jwt-token.pem

# Certificates from cert-manager, for each port with secureTransport. The issuer must provide its
# own certificate in `ca.crt`, as a CA issuer does.
certManager:
  enabled: false
  issuerRef:
    name: ""
    kind: Issuer
  # If both ports use cert-manager, the peer port has an authority of its own. This is its issuer.
  # Without a name, the chart makes one.
  peerIssuerRef:
    name: ""
    kind: Issuer
  # `shared` (issuerRef signs for both ports), `trust-both`, `switch` or `separate`. Default:
  # `separate` for a new installation, and no change in an upgrade. README.md has the steps.
  peerAuthority: ""
  # Further names of the client port, such as "*.stores.example" for the host names of stores.
  extraDnsNames: []

persistence:
  enabled: true
  # Default: the storage class of the cluster. The node needs a disk with fast syncs.
  storageClass: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  annotations: {}

# Each member regularly saves the stores of which it has a replica.
backup:
  enabled: false
  interval: 1h
  # Number of snapshots that a member keeps of each store.
  keep: 24
  # A volume that all members share. Without it, each member has its own, and a restore needs the
  # volumes of all members.
  existingClaim: ""
  storageClass: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  annotations: {}

# The members upload all changes, so that each store can be restored to a chosen moment.
archive:
  # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Empty means no archive.
  url: ""
  # The first public keys for the archive and the back-ups, separated by commas. Empty means clear
  # text. See docs/operations/encryption.md.
  recipient: ""
  # A secret with the cloud's variables, such as AWS_ACCESS_KEY_ID. With a workload identity, set
  # serviceAccount.name instead. README.md has the settings for Azure.
  existingSecret: ""
  interval: 1m
  keep: 7d

# Creates a new cluster from a snapshot. README.md has the steps.
startFromSnapshot:
  enabled: false
  # A volume that all members can read.
  existingClaim: ""
  # The path of the snapshot of the store `default` in this volume.
  snapshotFilename: ""
  # Further flags of `conclave snapshot restore`.
  extraArgs: []

persistentVolumeClaimRetentionPolicy:
  enabled: false
  whenScaled: Retain
  whenDeleted: Retain

# The service for clients.
service:
  type: ClusterIP
  ports:
    client: 2379
  nodePorts:
    client: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  externalTrafficPolicy: Cluster
  annotations: {}

# The port for metrics also serves the probes. It never uses TLS.
containerPorts:
  client: 2379
  peer: 2380
  metrics: 9090

networkPolicy:
  enabled: true
  # With false, clients need the label `<name of the StatefulSet>-client: "true"`.
  allowExternal: true
  # Who reaches the port for metrics, as in `from` of a NetworkPolicy. Default: the namespace of the
  # release, the namespace `monitoring`, and metrics.serviceMonitor.namespace.
  metricsFrom: []
  extraIngress: []

metrics:
  # For the Prometheus operator.
  serviceMonitor:
    enabled: false
    # Default: the namespace of the release.
    namespace: ""
    interval: 30s
    scrapeTimeout: ""
    additionalLabels: {}
    relabelings: []
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    # Rules in addition to those in files/alerts.yaml.
    rules: []
  # A ConfigMap that Grafana's sidecar finds by its labels.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# A drain evicts one member at a time, because a store with three replicas survives only one loss.
# Helm refuses a budget that allows more. With fewer than three members, the default evicts none.
pdb:
  create: true
  minAvailable: ""
  maxUnavailable: ""

# Whether `helm upgrade` fails if it could restart a ready member while another one is down or sick,
# if it takes away the pod of a member, or if it skips a step of certManager.peerAuthority. The
# check needs the permission to get pods.
checkBeforeUpgrade: true
updateStrategy:
  type: RollingUpdate
# For how long a restarted member must be ready before an upgrade restarts the next one.
minReadySeconds: 0
terminationGracePeriodSeconds: 30
# The requests and limits of a member. A namespace with a ResourceQuota needs them.
resources: {}
# The jobs that add the user `root` and the stores. A LimitRange can bound the ratio of a limit to its
# request, so both are equal.
jobs:
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {cpu: 250m, memory: 256Mi}

# A new member waits for the others before it answers.
startupProbe:
  enabled: true
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 120
livenessProbe:
  enabled: true
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  enabled: true
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 3

podSecurityContext:
  enabled: true
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
containerSecurityContext:
  enabled: true
  runAsUser: 1001
  runAsGroup: 1001
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
  seccompProfile:
    type: RuntimeDefault

# `soft` or `hard` puts the members on different machines. `affinity` replaces it.
podAntiAffinityPreset: soft
affinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
# The label of a pod that has the member's zone. From version 1.35, Kubernetes copies this label
# from the node. A member that has a zone keeps it.
zoneLabel: topology.kubernetes.io/zone
priorityClassName: ""
podAnnotations: {}
podLabels: {}
serviceAccount:
  name: ""

extraVolumes: []
extraVolumeMounts: []
initContainers: []
sidecars: []

nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local
commonLabels: {}
commonAnnotations: {}
