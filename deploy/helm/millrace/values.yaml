# A first install needs image.repository and one entry in models. See `millctl docs kubernetes`.

image:
  # Prefix of the images REPOSITORY/control, REPOSITORY/node-cpu and REPOSITORY/node-cuda.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins each image that the release runs, such as {control: "sha256:...", node-cuda: "sha256:..."}.
  digests: {}
  # amd64 or arm64: every pod keeps to machines of the images' architecture. Leave it empty for multi-platform images.
  architecture: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Each model gets a prefill pool and a decode pool. Give it either huggingFace or volume.
models: {}
#  smollm2:
#    huggingFace: HuggingFaceTB/SmolLM2-135M-Instruct  # ORG/NAME[:QUANTIZATION][@REVISION]
#    downloadSize: 300MB                # requested as ephemeral storage, so that a pod lands on a disk with space
#  llama:
#    volume:                            # any volume source; mounted read-only
#      persistentVolumeClaim: {claimName: models}
#    path: llama-3-8b                   # directory or GGUF file in the volume; defaults to its root
#    servedName: meta-llama/Llama-3-8B  # "model" in requests; defaults to the key
#    dtype: bf16                        # or f32; vLLM's names work too, and float16 and half become bf16
#    kvDtype: bf16                      # or f32, int8 (CPU), fp8 (GPU); defaults to dtype, as auto does
#    blockTokens: 16
#    maxModelLen: 32768                 # or 32K; defaults to the model's context length
#    chatTemplate: chat.jinja           # the Jinja text (--set-file), a file in this volume, or an absolute path in the coordinator
#    draftModel: {path: llama-3-1b}     # for the decode pool: in this volume, or with its own volume or huggingFace
#    speculativeConfig:                 # the keys of vLLM's --speculative-config
#      method: eagle3                   # or mtp, ngram, draft_model
#      model: org/name                  # a Hugging Face id, or an absolute path; without it, draftModel has the weights
#      num_speculative_tokens: 3
#    lora:
#      modules:                         # LoRA adapters, by the name that requests give as "model"
#        sql: {path: adapters/sql}      # in this volume; an absolute path is in the pools' extraVolumeMounts
#        chat: {huggingFace: org/name}  # every node downloads it
#      maxLoras: 8                      # in a node's memory
#      maxLoraRank: 256
#      cacheSize: 10GiB                 # for each node's copies of adapters that are added at run time; requested as ephemeral storage
#    prefill: {replicas: 4}             # overrides the pool defaults below
#    decode: {gpu: true, kvCacheSize: 16GiB}

# dtype, kvDtype, blockTokens and maxModelLen for the models that do not set them.
modelDefaults: {}

# Cluster settings, such as {slo.ttft_ms: 5000}. A Job applies them with `millctl config set` whenever they change.
# A key that you remove keeps its value; "" restores the default.
settings: {}

huggingFace:
  # A Secret with the key "token", for gated and private models.
  tokenSecret: ""
  # A mirror of the Hub.
  endpoint: ""
  # More environment for the download, such as HTTPS_PROXY.
  extraEnv: []
  # Nodes get the weights from each other, and one from the Hub. With false, an init container of every pod downloads them.
  peers: true
  # With peers: a writable volume source, such as a hostPath, that keeps the nodes' downloads beyond their pods.
  cacheVolume: {}

kvSharedMemory:
  # With a volume source that the pods of one machine have in common and can write to, such as {hostPath: {path: /dev/shm}}, they pass
  # KV through shared memory instead of QUIC. The volume only holds Unix sockets.
  volume: {}

zones:
  # The pod label that names a node's zone. Kubernetes 1.35 and later copy this one, and topology.kubernetes.io/region, from the machine.
  # Empty puts all pools that set no zone of their own in one.
  label: topology.kubernetes.io/zone
  # Cap on the mean rate of KV from one zone to another, in gigabits a second. 0 keeps KV in its zone, and "" sets no cap.
  maxCrossZoneGbps: ""
  # The pods of a replica with nnodes above 1 prefer one zone. With true they wait for it, and their machines need a zone label.
  strictReplicas: false

# coordinator, proxy, prefill and decode also take extraArgs, extraEnv, extraVolumes, extraVolumeMounts,
# podAnnotations, podLabels, nodeSelector, tolerations, affinity, topologySpreadConstraints, priorityClassName,
# runtimeClassName and serviceAccountName.

coordinator:
  # 1, 3, 5 or 7.
  replicas: 3
  # Further coordinators that serve the API and do not vote; at most 15.
  learners: 0
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  # For the Raft log, and a copy of each adapter that is added at run time. The copies leave 1 GiB free.
  storage:
    size: 8Gi
    # Empty selects the default StorageClass.
    className: ""
  # Serves requests that cannot meet the SLO of `settings` late, instead of refusing them.
  serveLate: false
  # Lets pools scale to zero: a request waits this long for its model's first node. 0 refuses it at once.
  scaleFromZeroTimeoutSeconds: 0
  # A model is then recommended no nodes after this long without a request.
  scaleToZeroAfterSeconds: 300
  # Pause between pods in a rollout, so that DNS caches learn each new address.
  minReadySeconds: 30
  # After SIGTERM: time to keep serving while not ready, then time for running requests to finish.
  # The proxy resumes the remaining streams on another coordinator.
  shutdownDelaySeconds: 2
  drainSeconds: 10

proxy:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  # Must cover the time that your load balancer takes to stop sending to a terminating pod.
  shutdownDelaySeconds: 10
  # Must cover your longest response: a stream cannot move to another proxy.
  drainSeconds: 300

# Defaults of every model's prefill pool. With 0 replicas, decode nodes prefill too.
prefill:
  replicas: 1
  # Uses the CUDA image and one nvidia.com/gpu per rank.
  gpu: false
  # Each replica is one node of tensorParallelSize x pipelineParallelSize ranks.
  tensorParallelSize: 1
  pipelineParallelSize: 1
  # With enableExpertParallel, a replica of a MoE model is so many nodes that share the experts, and kvCacheSize and kvHostSize are
  # for each of them. Otherwise it multiplies replicas.
  dataParallelSize: 1
  # Gives each rank whole experts.
  enableExpertParallel: false
  # Pods among which a replica's ranks are divided. Above 1 the pool is a LeaderWorkerSet, whose controller you install.
  nnodes: 1
  # Keeps the pool's nodes in its role, as for unlike hardware. Otherwise roles follow the load.
  pinRole: false
  # The zone of all its nodes, instead of zones.label. Select the machines with nodeSelector.
  zone: ""
  # Token budget of every step, as --max-num-batched-tokens. 0 leaves the step to the node, which sizes it for its device.
  maxNumBatchedTokens: 0
  # A size such as 8GiB, or auto: derived from the memory limit, or on a GPU from gpuMemoryUtilization.
  kvCacheSize: auto
  # Share of the GPU's memory for weights, activations and the KV pool, such as 0.8. Empty takes the node's default.
  gpuMemoryUtilization: ""
  # Host memory for KV on a GPU, such as 200GiB, including a copy of the GPU's pool. Empty takes the node's default.
  kvHostSize: ""
  # Serves contexts that are larger than the GPU's pool, by streaming their older KV from host memory.
  kvOffload: false
  # Adds the capability IPC_LOCK, with which NCCL may lock memory for InfiniBand. See docs/kubernetes.md.
  ipcLock: false
  # Where a node keeps checksums of weights and compiled kernels. The default, an emptyDir, outlives a container but not its pod.
  cacheVolume: {}
  # QUIC connections that carry KV to each peer, 1 to 32; 0 takes the node's default.
  dataConnections: 0
  kvDisk:
    # With a size such as 100GiB, each pod also keeps so much KV on disk. Without claim or volume it ends with the pod.
    size: ""
    # With a size such as 120Gi, each pod has its own PersistentVolumeClaim, and the pool is a StatefulSet.
    claim: {size: "", className: ""}
    # Or a volume source, such as a claim or a hostPath. Pods that share it each lock a directory, which their successor takes over.
    volume: {}
    # Such directories in the volume. 0 takes replicas, or maxReplicas. For a hostPath, set the pods per machine.
    slots: 0
  # A node runs one compute thread per requested CPU, rounded up. While the memory limit is this default, a GPU pool gets
  # 2 CPUs and 32Gi per GPU instead, or the memory that kvHostSize needs. A CPU pool gets the memory for a larger downloadSize.
  resources:
    requests: {cpu: 1, memory: 2Gi}
    limits: {memory: 2Gi}
  # Needs a spare GPU or memory for one more pod in each pool at once, since new weights roll through both pools in step.
  # Without that, swap the numbers in both pools.
  rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  # After SIGTERM: time to migrate requests and to write cached KV to storage. Keep it below the notice of a spot machine.
  # The pod's grace period is 10 s longer.
  shutdownTimeoutSeconds: 20
  autoscaling:
    enabled: false
    # Leaves the pool to an autoscaler that you install, such as KEDA: the chart makes no HorizontalPodAutoscaler.
    external: false
    # 0 needs coordinator.scaleFromZeroTimeoutSeconds.
    minReplicas: 1
    maxReplicas: 8
    # recommended follows millrace_pool_recommended_nodes, and perPod the target below. Both need a metrics adapter.
    # Only recommended counts the working set of agent sessions.
    # Empty: recommended, unless there is a target or the pool already scales per pod.
    signal: ""
    # Mean of millrace_node_queued_tokens per pod; empty takes 2048.
    target: ""
    # Merged into the HorizontalPodAutoscaler's behavior, such as {scaleUp: {tolerance: 0}}.
    behavior: {}

# Defaults of every model's decode pool.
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
    # Mean of millrace_node_kv_cache_usage_ratio per pod; empty takes 700m.
    target: ""
    behavior: {}

# KV storage that all prefill and decode pods mount. It outlives the pods.
kvShared:
  # A volume source, such as a ReadWriteMany persistentVolumeClaim. It must be writable by user 65532.
  volume: {}
  size: 100GiB

service:
  type: ClusterIP
  port: 8080
  # For NodePort and LoadBalancer. 0 lets Kubernetes choose.
  nodePort: 0
  # Empty means https with api.tlsSecret, and otherwise none. GKE spells it HTTPS.
  appProtocol: ""
  annotations: {}

# An Ingress for the Service. Turn off your controller's response buffering, and raise its timeouts and body limit.
ingress:
  enabled: false
  className: ""
  annotations: {}
  hosts: []
  #  - host: llm.example.com
  #    paths: [{path: /v1, pathType: Prefix}]  # defaults to all paths
  tls: []
  #  - {secretName: llm-tls, hosts: [llm.example.com]}

# A Gateway API HTTPRoute for the Service.
httpRoute:
  enabled: false
  annotations: {}
  parentRefs: []
  #  - {name: public, namespace: gateways}
  hostnames: []
  # Defaults to all paths.
  matches: []
  # 0s lifts the gateway's limit on the length of a response. Empty leaves that limit.
  # auto is 0s. GKE's own Gateways reject a timeout, so there it keeps that of the release's route, and a new route has none.
  requestTimeout: auto

# For workload identity or image pull secrets. No pod calls the Kubernetes API, so none mounts a token.
serviceAccount:
  create: false
  # Defaults to the release's name with create, and otherwise to the namespace's default account.
  name: ""
  annotations: {}

# Where the Responses API stores responses: a volume or S3. With neither, nothing is stored.
responses:
  # A volume source that all coordinators mount, such as a ReadWriteMany persistentVolumeClaim. It must be writable by user 65532.
  volume: {}
  s3:
    # s3://BUCKET[/PREFIX]
    url: ""
    # For a server other than AWS, such as https://minio.example.com:9000.
    endpoint: ""
    region: ""
    # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    credentialsSecret: ""
    # In place of that Secret, use the role of the machine, or of serviceAccount, which only the coordinators then get.
    instanceCredentials: false
  # How long a response stays, such as 7d. Empty means 30d.
  ttl: ""
  # For each tenant, such as 10GiB. Empty means 1GiB.
  quota: ""

api:
  # A Secret with the key "api-key". Without a key, the API is only for the release's namespace.
  keySecret: ""
  # A kubernetes.io/tls Secret. With it, the Service speaks HTTPS.
  tlsSecret: ""
  # A Secret with the key "admin-key", which opens the live page at /ui and all of /metrics on the Service.
  adminKeySecret: ""
  # Lets the chart expose the API without a key, and an upgrade remove keySecret or tlsSecret.
  allowUnprotected: false

# Mutual TLS inside the cluster, with one certificate per role.
certificates:
  # chart or cert-manager. Tools that only render charts, such as Argo CD, need cert-manager.
  source: chart
  # chart: raise this to issue new certificates from the same CA. Pods reload them without a restart.
  generation: 1
  days: 365
  # cert-manager: an issuer that fills ca.crt. If empty, the chart creates a CA issuer.
  issuerRef: {}

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may reach the API. Empty allows all if the API needs a key, and otherwise the release's namespace.
  apiFrom: []
  # Peers that may reach the metrics ports, which show every tenant's counts. Empty allows the release's namespace. For a Prometheus
  # elsewhere: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  metricsFrom: []
  # Peers that may reach the coordinators' API port past the proxy, such as an endpoint picker and its gateway. Empty allows none.
  gatewayFrom: []

podDisruptionBudgets: true

backup:
  # A volume source. If set, a CronJob saves snapshots of the coordinators' state to it.
  volume: {}
  schedule: "0 3 * * *"
  # A snapshot in that volume from which to fill empty coordinator volumes. Unset it after the restore.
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
  # podMonitor and alerts need the Prometheus Operator.
  podMonitor: false
  interval: 30s
  alerts: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # Added to all three, for example the release label that your Prometheus selects by.
  labels: {}
  # OTEL_* variables for every server.
  otel: {}
  #  OTEL_EXPORTER_OTLP_ENDPOINT: http://otel-collector.monitoring:4318

clusterDomain: cluster.local
fullnameOverride: ""
