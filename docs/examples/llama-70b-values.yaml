# Simulated: llama-70b on h100; 90.0 % of 100 requests must meet TTFT 2.0 s, TPOT 50 ms
# Recommended: 8 x h100 for 4.99 requests/s: pinned, 1 x TP4 + 1 x TP4
modelDefaults: {blockTokens: 64, kvDtype: bf16}
settings:
  slo.tpot_ms: "50"
  slo.ttft_ms: "2000"
coordinator:
  replicas: 3
  resources: {requests: {cpu: 2, memory: 5Gi}, limits: {memory: 5Gi}}
proxy:
  replicas: 2
  resources: {requests: {cpu: 1, memory: 1Gi}, limits: {memory: 1Gi}}
prefill:
  replicas: 1
  gpu: true
  tensorParallelSize: 4
  pipelineParallelSize: 1
  nnodes: 1
  pinRole: true
  extraArgs: [--step-tokens=8192, --max-num-seqs=1024]
  gpuMemoryUtilization: 0.9
  kvHostSize: 124500MiB  # the chart derives the memory limit from it
  dataConnections: 10
  resources: {requests: {cpu: 18}}
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  rollingUpdate: {maxSurge: 0, maxUnavailable: 1}  # no spare GPUs, so an upgrade runs one node short
decode:
  replicas: 1
  gpu: true
  tensorParallelSize: 4
  pipelineParallelSize: 1
  nnodes: 1
  pinRole: true
  extraArgs: [--step-tokens=8192, --max-num-seqs=1024]
  gpuMemoryUtilization: 0.9
  kvHostSize: 124500MiB  # the chart derives the memory limit from it
  dataConnections: 10
  resources: {requests: {cpu: 18}}
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
  rollingUpdate: {maxSurge: 0, maxUnavailable: 1}  # no spare GPUs, so an upgrade runs one node short
