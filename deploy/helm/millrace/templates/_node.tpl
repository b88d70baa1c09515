{{/* The pod template of a pool. Takes an entry of millrace.pools, with root, and kvShared unless the pod uses no tiers. */}}
{{- define "millrace.nodePod" -}}
{{- $cluster := include "millrace.name" .root -}}
{{- $model := .model -}}
{{- $shared := .kvShared | default dict -}}
{{- $this := merge (dict "values" (deepCopy .values)) (omit . "values") -}}
{{- $resources := $this.values.resources -}}
{{- $gib := include "millrace.ephemeralGib" . | int -}}
{{- if and $gib (not (dig "limits" "ephemeral-storage" "" $resources)) -}}
  {{- $_ := merge $resources (dict "requests" (dict "ephemeral-storage" (printf "%dGi" $gib))) -}}
{{- end -}}
{{- /* A new pod on another machine would wait for the volume for ever, and the rollout with it. */ -}}
{{- if and (include "millrace.diskIsOnOneMachine" .) (not (hasKey .values "affinity")) (eq (int .hosts) 1) -}}
  {{- $pool := dict "matchLabels" (include "millrace.selector" . | fromYaml) -}}
  {{- $together := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $pool -}}
  {{- $_ := set $this.values "affinity" (dict "podAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $together))) -}}
{{- end -}}
{{- $downloadsAdapters := false -}}
{{- range ($model.lora).modules }}{{ $downloadsAdapters = or $downloadsAdapters .huggingFace }}{{ end -}}
{{- /* The node itself fetches such a model, into the Hugging Face cache. */ -}}
{{- $fetches := include "millrace.fetchesModel" . -}}
{{- $models := empty $fetches | ternary (list $model) list -}}
{{- $pulls := false -}}
{{- $draft := include "millrace.draftWeights" . | fromYaml -}}
{{- if $draft -}}
  {{- $draft = merge (dict "key" $model.key) $draft -}}
  {{- /* The kubelet cannot mount one claim as two volumes. */ -}}
  {{- if or $draft.huggingFace (and $draft.volume (not (deepEqual $draft.volume $model.volume))) -}}
    {{- $models = append $models (set $draft "key" (printf "%s-draft" $model.key)) -}}
  {{- end -}}
{{- end -}}
{{- range $models }}{{ $pulls = or $pulls .huggingFace }}{{ end -}}
{{- $volumes := include "millrace.nodeVolumes" (merge (dict "mountedModels" $models "downloadsAdapters" $downloadsAdapters) .) | trim -}}
{{- /* A node can download, compute or copy again whatever the chart puts in an emptyDir. kv-sockets holds only sockets. */ -}}
{{- $scratch := list -}}
{{- range fromYamlArray $volumes }}{{ if or (hasKey . "emptyDir") (eq .name "kv-sockets") }}{{ $scratch = append $scratch .name }}{{ end }}{{ end -}}
metadata:
  {{- include "millrace.podMetadata" (set $this "scratchVolumes" $scratch) | nindent 2 }}
spec:
  {{- include "millrace.podSpec" $this | nindent 2 }}
  {{- $shutdownTimeout := .values.shutdownTimeoutSeconds | default 20 | int }}
  terminationGracePeriodSeconds: {{ add (include "millrace.longestShutdownTimeout" .values) 10 }}
  {{- if $pulls }}
  initContainers:
    {{- range $models }}
    {{- if .huggingFace }}
    {{- include "millrace.pullContainer" (dict "root" $.root "model" . "weights" true) | nindent 4 }}
    {{- end }}
    {{- end }}
  {{- end }}
  containers:
    - name: {{ .component }}
      {{- include "millrace.container" $this | nindent 6 }}
      command: [{{ .component }}-node]
      args:
        {{- include "millrace.nodeArgs" $this | nindent 8 }}
        {{- if ne $shutdownTimeout 20 }}
        - --shutdown-timeout={{ $shutdownTimeout }}
        {{- end }}
        {{- $draftPath := "" }}
        {{- with $draft }}{{ $draftPath = printf "/models/%s/%s" .key (.path | default "") | clean }}{{ end }}
        {{- $speculative := $model.speculativeConfig | default dict }}
        {{- if and $speculative (or (eq .component "decode") (ne $speculative.method "draft_model")) }}
        {{- if $draft }}{{ $speculative = set (omit $speculative "revision") "model" $draftPath }}{{ end }}
        - {{ toJson $speculative | printf "--speculative-config=%s" | quote }}
        {{- else if $draft }}
        - {{ printf "--draft-model=%s" $draftPath | quote }}
        {{- end }}
        {{- include "millrace.args" $this | nindent 8 }}
      env:
        {{- include "millrace.memberEnv" .root | nindent 8 }}
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        {{- $zoneLabel := dig "label" "topology.kubernetes.io/zone" (.root.Values.zones | default dict) }}
        {{- if .values.zone }}
        - {name: MILLRACE_ZONE, value: {{ quote .values.zone }}}
        {{- else if $zoneLabel }}
        - name: MILLRACE_ZONE
          valueFrom: {fieldRef: {fieldPath: {{ printf "metadata.labels['%s']" $zoneLabel | quote }}}}
        {{- end }}
        - name: CPU_REQUEST
          valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: "1"}}
        - {name: XDG_CACHE_HOME, value: /node-cache}
        {{- /* The lasting copies of adapters are on the coordinators' volumes. */}}
        - {name: MILLRACE_LORA_CACHE_DIR, value: /node-cache/millrace/adapters/{{ $cluster }}}
        {{- if $model.huggingFace }}
        - {name: MILLRACE_ROLLOUT, value: {{ include "millrace.rollout" $model | quote }}}
        {{- end }}
        {{- if .values.gpu }}
        - {name: CUDA_CACHE_PATH, value: /node-cache/cuda}
        - {name: CUDA_CACHE_MAXSIZE, value: "4294967296"}
        {{- end }}
        {{- if $fetches }}
        - {name: HF_HUB_CACHE, value: /hub-cache}
        # Coordinators may start at the same time.
        - {name: MILLRACE_PEER_WEIGHTS_TIMEOUT, value: "120"}
        {{- include "millrace.hubEnv" .root | trim | nindent 8 }}
        {{- else if $downloadsAdapters }}
        - {name: HF_HUB_CACHE, value: /adapter-cache}
        {{- end }}
        {{- if .disk.slots }}
        - name: MILLRACE_KV_DISK_SLOTS
          valueFrom: {configMapKeyRef: {name: {{ $cluster }}, key: kv-disk-slots.{{ $model.key }}.{{ .component }}}}
        {{- end }}
        {{- include "millrace.env" $this | nindent 8 }}
      ports:
        - {name: quic, containerPort: 7000, protocol: UDP}
        - {name: kv, containerPort: 7001, protocol: UDP}
        - {name: health, containerPort: 9090}
        {{- /* Each further data-parallel rank has the ports of the one before, plus 2. */}}
        {{- range untilStep 1 (int .nodes) 1 }}
        - {name: health-dp{{ . }}, containerPort: {{ add 9090 (mul 2 .) }}}
        {{- end }}
      {{- include "millrace.probes" .root | nindent 6 }}
      volumeMounts:
        - {name: certs, mountPath: /certs, readOnly: true}
        - {name: node-cache, mountPath: /node-cache}
        {{- range $models }}
        - {name: model-{{ .key }}, mountPath: /models/{{ .key }}, readOnly: true}
        {{- end }}
        {{- if $fetches }}
        - {name: hub-cache, mountPath: /hub-cache}
        {{- else if $downloadsAdapters }}
        - {name: adapter-cache, mountPath: /adapter-cache}
        {{- end }}
        {{- if .disk }}
        - {name: kv-disk, mountPath: /kv-disk}
        {{- end }}
        {{- if $shared.volume }}
        - {name: kv-shared, mountPath: /kv-shared}
        {{- end }}
        {{- if (.root.Values.kvSharedMemory).volume }}
        - {name: kv-sockets, mountPath: /kv-sockets}
        {{- end }}
        {{- if gt (mul .ranks .hosts) 1 }}
        - {name: shm, mountPath: /dev/shm}
        {{- end }}
        {{- with .values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    {{- $volumes | nindent 4 }}
    {{- with .values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}

{{/* A node's volumes, without extraVolumes. Takes the arguments of millrace.nodePod, mountedModels and downloadsAdapters. */}}
{{- define "millrace.nodeVolumes" -}}
{{- with .disk.volume }}
- name: kv-disk
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with (.kvShared | default dict).volume }}
- name: kv-shared
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with (.root.Values.kvSharedMemory).volume }}
- name: kv-sockets
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- if include "millrace.fetchesModel" . }}
- name: hub-cache
  {{- .root.Values.huggingFace.cacheVolume | default (dict "emptyDir" dict) | toYaml | nindent 2 }}
{{- else if .downloadsAdapters }}
- name: adapter-cache
  emptyDir: {}
{{- end }}
- name: node-cache
  {{- .values.cacheVolume | default (dict "emptyDir" dict) | toYaml | nindent 2 }}
- name: certs
  secret: {secretName: {{ include "millrace.name" .root }}-{{ .component }}-tls}
{{- range .mountedModels }}
{{ include "millrace.modelVolume" . }}
{{- end }}
{{- if gt (mul .ranks .hosts) 1 }}
# NCCL needs more than the container runtime's 64 MiB. Only the pages in use count against the memory limit.
- name: shm
  emptyDir: {medium: Memory, sizeLimit: {{ int .ranks }}Gi}
{{- end }}
{{- end -}}

{{/* Whether a pool's nodes get their model from each other and the Hub, not from an init container. */}}
{{- define "millrace.fetchesModel" -}}
{{- if and .model.huggingFace (ne (toString .root.Values.huggingFace.peers) "false") }}true{{ end -}}
{{- end -}}

{{/* Where a pool has its draft model or head from, as draftModel says it. Prefill nodes compute a head's KV too. */}}
{{- define "millrace.draftWeights" -}}
{{- $config := .model.speculativeConfig | default dict -}}
{{- $weights := .model.draftModel | default dict -}}
{{- $method := $config.method | default "draft_model" -}}
{{- if and $config.model (not (hasPrefix "/" $config.model)) (ne $method "ngram") -}}
  {{- $weights = dict "huggingFace" (list $config.model $config.revision | compact | join "@") -}}
{{- end -}}
{{- if or (eq .component "decode") (ne $method "draft_model") }}{{ toYaml $weights }}{{ end -}}
{{- end -}}

{{/* Takes the arguments of millrace.nodePod. */}}
{{- define "millrace.nodeArgs" -}}
{{- $values := .values -}}
- --cluster={{ include "millrace.name" .root }}
- --name=$(POD_NAME)
- --coordinators=$(COORDINATORS)
- --listen=$(POD_IP):7000
- --lanes-port=7001
{{- with $values.dataConnections }}
- --data-connections={{ . }}
{{- end }}
{{- if (.root.Values.kvSharedMemory).volume }}
- --kv-socket-dir=/kv-sockets
{{- end }}
- --certs=/certs
- {{ printf "--model=%s" (include "millrace.fetchesModel" . | empty | ternary .model.location .model.huggingFace) | quote }}
{{- if eq (toString .root.Values.huggingFace.peers) "false" }}
- --no-peer-weights
{{- end }}
- {{ printf "--model-name=%s" .model.servedName | quote }}
- --dtype={{ .model.dtype }}
- --kv-dtype={{ .model.kvDtype }}
- --block-tokens={{ .model.blockTokens }}
{{- with .model.maxModelLen }}
- --max-model-len={{ . }}
{{- end }}
{{- with .model.lora }}
{{- range $name, $module := .modules }}
{{- $source := $module.huggingFace | default $module.path }}
{{- if and $module.path (not (hasPrefix "/" $source)) }}{{ $source = printf "/models/%s/%s" $.model.key $source | clean }}{{ end }}
- {{ printf "--lora-modules=%s=%s" $name $source | quote }}
{{- end }}
{{- with .maxLoras }}
- --max-loras={{ . }}
{{- end }}
{{- with .maxLoraRank }}
- --max-lora-rank={{ . }}
{{- end }}
{{- with .cacheSize }}
- --lora-cache-size={{ . }}
{{- end }}
{{- end }}
- --kv-cache-size={{ $values.kvCacheSize }}
{{- if and $values.gpu $values.gpuMemoryUtilization }}
- --gpu-memory-utilization={{ $values.gpuMemoryUtilization }}
{{- end }}
{{- with $values.maxNumBatchedTokens }}
{{- /* --prompt-step-ms lets a prompt exceed the budget, so a node refuses it beside --max-num-batched-tokens. */}}
- --{{ include "millrace.hasPromptStepArg" $values | empty | ternary "max-num-batched-tokens" "step-tokens" }}={{ int . }}
{{- end }}
{{- with $values.kvHostSize }}
- --kv-host-size={{ . }}
{{- end }}
{{- if $values.kvOffload }}
- --kv-offload
{{- end }}
{{- with .disk }}
- --kv-disk={{ .path }}
- --kv-disk-size={{ .size }}
{{- end }}
{{- if and .kvShared .kvShared.volume }}
- --kv-shared=/kv-shared
- --kv-shared-size={{ required "kvShared.size is required with kvShared.volume" .kvShared.size }}
{{- end }}
{{- if gt (int $values.tensorParallelSize) 1 }}
- --tensor-parallel-size={{ $values.tensorParallelSize }}
{{- end }}
{{- if gt (int $values.pipelineParallelSize) 1 }}
- --pipeline-parallel-size={{ $values.pipelineParallelSize }}
{{- end }}
{{- if gt (int .data) 1 }}
- --data-parallel-size={{ .data }}
{{- end }}
{{- if $values.pinRole }}
- --pin-role
{{- end }}
{{- if $values.enableExpertParallel }}
- --enable-expert-parallel
{{- end }}
{{- if gt (int .hosts) 1 }}
- --nnodes={{ .hosts }}
- --node-rank=$(LWS_WORKER_INDEX)
- --master-addr=$(LWS_LEADER_ADDRESS)
{{- end }}
- --threads=$(CPU_REQUEST)
{{- end -}}

{{/* Whether a pool's extraArgs set the tokens of a step. */}}
{{- define "millrace.hasStepArg" -}}
{{- range .extraArgs }}{{ if regexMatch "^--(step.tokens|max.num.batched.tokens)(=|$)" . }}true{{ end }}{{ end -}}
{{- end -}}

{{/* Whether a pool's extraArgs set --prompt-step-ms. */}}
{{- define "millrace.hasPromptStepArg" -}}
{{- range .extraArgs }}{{ if regexMatch "^--prompt.step.ms(=|$)" . }}true{{ end }}{{ end -}}
{{- end -}}

{{/* The longest shutdown timeout that a pool's shutdownTimeoutSeconds, extraArgs or extraEnv give, in seconds. */}}
{{- define "millrace.longestShutdownTimeout" -}}
{{- $seconds := .shutdownTimeoutSeconds | default 20 | int -}}
{{- range regexFindAll "--shutdown.timeout[= ][0-9]+" (join " " (.extraArgs | default list)) -1 -}}
  {{- $seconds = max $seconds (regexFind "[0-9]+" . | atoi) -}}
{{- end -}}
{{- range .extraEnv -}}
  {{- if eq .name "MILLRACE_SHUTDOWN_TIMEOUT" }}{{ $seconds = max $seconds (toString .value | atoi) }}{{ end -}}
{{- end -}}
{{- $seconds -}}
{{- end -}}
