# Empty: the chart makes a fabric and its Secrets. For a fabric of your own: its id, as `outrider fabric init` wrote it to
# DIR/fabric-id. You make its Secrets, too.
fabric: ""

image:
  repository: outrider
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""
# The DNS domain of this Kubernetes cluster.
clusterDomain: cluster.local
# [IPv6] in an IPv6 cluster. For dual stack both, the cluster's primary family first. Empty: IPv4.
ipFamilies: []
# Overrides keys in the securityContext of all pods. runAsUser, runAsGroup and fsGroup are 10001, except on OpenShift, which
# assigns them.
podSecurityContext: {}

coordinator:
  # Members of the Raft group: 1, 3 or 5. One member survives nothing, three survive one, five two.
  replicas: 3
  # Only without a reconciler (`fabric` is set, storage.scaling.operatorSecret is not): an upgrade that changes `replicas` is
  # refused unless this repeats the new number.
  confirmReplicas: 0
  # Each member's identity is a Secret with the files ca.pem, cert.pem, key.pem and sign.pk8; a coordinator's holds enrol.pem and enrol.key, too, if machines are to join by tokens, and renew.pem and renew.key, by which it renews itself.
  # Its name is this prefix and the ordinal; empty: the pods' own names (RELEASE-outrider-coordinator-0).
  identitySecretPrefix: ""
  # The fabric's key-encryption key.
  kekSecret:
    # Empty: RELEASE-outrider-kek, or outrider-kek if `fabric` is set.
    name: ""
    key: kek
  # How agents outside this Kubernetes cluster reach each member: ClusterIP, NodePort or
  # LoadBalancer, as storage.expose says. A follower redirects every client to the leader's address,
  # so pods must reach these addresses, too.
  expose:
    type: ClusterIP
    host: ""
    hostTemplate: ""
    nodePortBase: 30800
    annotations: {}
  # As storage.zones, with the same names. `outrider status` shows what the loss of each would leave.
  zones: []
  persistence:
    size: 10Gi
    storageClass: ""
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    # A scan needs up to 2 GiB in a process of its own, and so does the check of its rules on the leader.
    limits: {memory: 5Gi}
  # required: two members never share a node of Kubernetes. preferred: they avoid it. none.
  antiAffinity: required
  # These two also place the reconciler and all Jobs.
  nodeSelector: {}
  tolerations: []
  # Sections of coordinator.toml beyond what the chart sets, such as alerts: {webhooks: [{url: https://...}]}.
  config: {}
  # As in a pod's spec. A value in `config` can name a variable as ${NAME}, or a file of a volume.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

storage:
  # Storage nodes. At least layout.replicas; more nodes hold more.
  replicas: 3
  scaling:
    # The reconciler drains pods before they are removed, and adds new ones to the layout.
    enabled: true
    # A Secret with an operator's identity for the reconciler; empty: the one that the chart has made.
    operatorSecret: ""
    # How far `kubectl scale` can go: so many pods get a configuration file and a Service in advance.
    # 0: `replicas` rounded up to a multiple of eight; with LoadBalancer, `replicas`.
    maxReplicas: 0
  identitySecretPrefix: ""
  # How agents outside this Kubernetes cluster reach each storage node. QUIC needs every pod to
  # have an address of its own, so each pod gets a Service of its own.
  expose:
    # ClusterIP     agents run inside this cluster, or its Service network is routed to the hosts
    # NodePort      host:(nodePortBase + ordinal) on UDP; set host
    # LoadBalancer  one load balancer with UDP a pod; set hostTemplate
    # HostPort      the Kubernetes node's own address; no Service in between, the fastest
    type: ClusterIP
    # NodePort: a name or address by which agents reach the Kubernetes nodes. It must survive the loss of any one of them.
    host: ""
    # LoadBalancer: the name of each, {ordinal} is replaced: storage-{ordinal}.backup.example.com
    hostTemplate: ""
    nodePortBase: 30811
    # On each pod's Service, for load balancer controllers and external-dns.
    annotations: {}
  # Failure domains by ordinal, repeated when there are more pods; empty: each pod is its own zone.
  zones: []
  # What the node may use; leave room for compaction below the volume's size. Empty: 88% of persistence.size.
  capacity: ""
  segmentSize: 256 MiB
  persistence:
    size: 1Ti
    storageClass: ""
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 2Gi}
  antiAffinity: required
  nodeSelector: {}
  tolerations: []
  # For off-site targets that use a cloud identity instead of a key. The account needs no rights in Kubernetes.
  serviceAccount:
    create: false
    # Empty: RELEASE-outrider-storage if it is created, else the namespace's default.
    name: ""
    # Such as eks.amazonaws.com/role-arn or azure.workload.identity/client-id.
    annotations: {}
  # Such as azure.workload.identity/use: "true".
  podLabels: {}
  # Sections of storage.toml beyond what the chart sets, such as limits: {...}.
  config: {}
  # As in a pod's spec. A value in `config` can name a variable as ${NAME}, or a file of a volume.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# The web console and the HTTP API: the Service RELEASE-outrider-console, HTTPS on port 9800.
console:
  enabled: true
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  # A Secret of type kubernetes.io/tls with a certificate that browsers trust; empty: each coordinator's own.
  tlsSecret: ""
  ingress:
    enabled: false
    className: ""
    host: ""
    # The Ingress's own certificate; empty: console.tlsSecret.
    tlsSecret: ""
    # The pods speak HTTPS only, which most controllers learn from an annotation.
    annotations: {}

# The first layout of the fabric.
layout:
  # Replicas of each placement group.
  replicas: 3
  # Replicas that must have synced before a recovery point counts as complete.
  minDurable: 2
  # Placement groups; fixed for the life of the fabric.
  pgCount: 64

observability:
  # OTLP receiver (gRPC) for traces, metrics and logs, such as http://otel-collector:4317. Headers and certificates are
  # OTEL_* variables in `extraEnv`.
  otlpEndpoint: ""
  # For the Prometheus operator. metrics.serviceMonitor, as other charts call it, is accepted too.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # Alert rules: a ConfigMap, and a PrometheusRule if serviceMonitor is enabled.
  rules:
    enabled: true
    labels: {}
  # A ConfigMap that Grafana's sidecar picks up.
  dashboard:
    enabled: true
    labels:
      grafana_dashboard: "1"

# Refuses every lower number of pods that does not come from the reconciler. It needs Kubernetes 1.30, and the right to create
# cluster-wide objects.
admissionPolicy:
  enabled: true

# For the loss of all coordinators: docs/operations/kubernetes-recovery.md.
recovery:
  # A Secret with the file recovery-kit.txt. While it is set, a Job runs in place of the coordinators.
  kitSecret: ""

podDisruptionBudget:
  enabled: true

# Closes all ports of the pods except those below. Entries are peers as in a NetworkPolicy, such as {ipBlock: {cidr: 10.0.0.0/8}}.
networkPolicy:
  enabled: false
  # Who reaches coordinators, storage nodes and the console besides the pods themselves; empty: everyone.
  clients: []
  # Who reads metrics; empty: everyone.
  metrics: []

podAnnotations: {}
