# The defaults of the released chart (ec9d1f3f), without their comments.

image:
  repository: ""
  tag: ""
  digests: {}
  architecture: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

models: {}

modelDefaults: {}

settings: {}

huggingFace:
  tokenSecret: ""
  endpoint: ""
  extraEnv: []
  peers: true
  cacheVolume: {}

kvSharedMemory:
  volume: {}

zones:
  label: topology.kubernetes.io/zone
  maxCrossZoneGbps: ""
  strictReplicas: false

coordinator:
  replicas: 3
  learners: 0
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  storage:
    size: 8Gi
    className: ""
  protocolMax: 0
  serveLate: false
  scaleFromZeroTimeoutSeconds: 0
  scaleToZeroAfterSeconds: 300
  minReadySeconds: 30
  shutdownDelaySeconds: 2
  drainSeconds: 10

proxy:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  shutdownDelaySeconds: 10
  drainSeconds: 300

prefill:
  replicas: 1
  gpu: false
  tensorParallelSize: 1
  pipelineParallelSize: 1
  dataParallelSize: 1
  enableExpertParallel: false
  nnodes: 1
  pinRole: false
  zone: ""
  maxNumBatchedTokens: 0
  kvCacheSize: auto
  gpuMemoryUtilization: ""
  kvHostSize: ""
  kvOffload: false
  ipcLock: false
  cacheVolume: {}
  dataConnections: 0
  kvDisk:
    size: ""
    claim: {size: "", className: ""}
    volume: {}
    slots: 0
  resources:
    requests: {cpu: 1, memory: 2Gi}
    limits: {memory: 2Gi}
  rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  shutdownTimeoutSeconds: 20
  autoscaling:
    enabled: false
    external: false
    minReplicas: 1
    maxReplicas: 8
    signal: ""
    target: ""
    behavior: {}

decode:
  replicas: 2
  gpu: false
  tensorParallelSize: 1
  pipelineParallelSize: 1
  dataParallelSize: 1
  enableExpertParallel: false
  nnodes: 1
  pinRole: false
  zone: ""
  maxNumBatchedTokens: 0
  kvCacheSize: auto
  gpuMemoryUtilization: ""
  kvHostSize: ""
  kvOffload: false
  ipcLock: false
  cacheVolume: {}
  dataConnections: 0
  kvDisk: {size: "", claim: {size: "", className: ""}, volume: {}, slots: 0}
  resources:
    requests: {cpu: 1, memory: 2Gi}
    limits: {memory: 2Gi}
  rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  shutdownTimeoutSeconds: 20
  autoscaling:
    enabled: false
    external: false
    minReplicas: 2
    maxReplicas: 8
    signal: ""
    target: ""
    behavior: {}

kvShared:
  volume: {}
  size: 100GiB

service:
  type: ClusterIP
  port: 8080
  nodePort: 0
  appProtocol: ""
  annotations: {}

ingress:
  enabled: false
  className: ""
  annotations: {}
  hosts: []
  tls: []

httpRoute:
  enabled: false
  annotations: {}
  parentRefs: []
  hostnames: []
  matches: []
  requestTimeout: auto

serviceAccount:
  create: false
  name: ""
  annotations: {}

responses:
  volume: {}
  s3:
    url: ""
    endpoint: ""
    region: ""
    credentialsSecret: ""
    instanceCredentials: false
  ttl: ""
  quota: ""

api:
  keySecret: ""
  tlsSecret: ""
  adminKeySecret: ""
  allowUnprotected: false

certificates:
  source: chart
  generation: 1
  days: 365
  issuerRef: {}

networkPolicy:
  enabled: true
  apiFrom: []
  metricsFrom: []
  gatewayFrom: []

podDisruptionBudgets: true

backup:
  volume: {}
  schedule: "0 3 * * *"
  restore: ""

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

log:
  format: json
  filter: info

monitoring:
  podMonitor: false
  interval: 30s
  alerts: false
  dashboard: false
  labels: {}
  otel: {}

clusterDomain: cluster.local
fullnameOverride: ""
