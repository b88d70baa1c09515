{{- /* Pool settings with which no pod could run. Renders nothing. */ -}}
{{- range include "millrace.pools" . | fromJsonArray -}}
  {{- $at := .at -}}
  {{- $values := .values -}}
  {{- $hosts := int .hosts -}}
  {{- if and $values.autoscaling.external (not $values.autoscaling.enabled) -}}
    {{- fail (printf "%s.autoscaling.external needs autoscaling.enabled" $at) -}}
  {{- end -}}
  {{- if gt $values.autoscaling.minReplicas $values.autoscaling.maxReplicas -}}
    {{- fail (printf "%s.autoscaling.minReplicas exceeds maxReplicas" $at) -}}
  {{- end -}}
  {{- if and $values.autoscaling.enabled (not $values.autoscaling.minReplicas) (not $.Values.coordinator.scaleFromZeroTimeoutSeconds) -}}
    {{- fail (printf "%s.autoscaling.minReplicas of 0 needs coordinator.scaleFromZeroTimeoutSeconds" $at) -}}
  {{- end -}}
  {{- if and $values.maxNumBatchedTokens (include "millrace.hasStepArg" $values) -}}
    {{- fail (printf "%s.maxNumBatchedTokens is also set in extraArgs" $at) -}}
  {{- end -}}
  {{- /* A StatefulSet puts its name and a hash into a label. A LeaderWorkerSet adds each group's number. */ -}}
  {{- $nameMax := gt $hosts 1 | ternary 48 (empty .disk.claim | ternary 253 52) -}}
  {{- if gt (len .name) $nameMax -}}
    {{- fail (printf "%s: %q is longer than %d characters; shorten the model's key or set fullnameOverride" $at .name $nameMax) -}}
  {{- end -}}

  {{- $ranks := mul ($values.tensorParallelSize | default 1) ($values.pipelineParallelSize | default 1) -}}
  {{- $nodes := int .nodes -}}
  {{- if gt (int .data) 1 -}}
    {{- if mod .data $hosts }}{{ fail (printf "%s.nnodes is %d, which does not divide dataParallelSize" $at $hosts) }}{{ end -}}
    {{- if gt (int $values.pipelineParallelSize) 1 }}{{ fail (printf "%s.dataParallelSize does not work with pipelineParallelSize" $at) }}{{ end -}}
  {{- else if and (gt (int $values.dataParallelSize) 1) $values.autoscaling.enabled -}}
    {{- fail (printf "%s.dataParallelSize without enableExpertParallel multiplies replicas, which autoscaling replaces" $at) -}}
  {{- else if mod $ranks $hosts -}}
    {{- fail (printf "%s.nnodes is %d, which does not divide tensorParallelSize x pipelineParallelSize = %d" $at $hosts $ranks) -}}
  {{- end -}}
  {{- if $values.gpu -}}
    {{- /* 0 leaves the GPUs to another resource, such as a MIG profile. */ -}}
    {{- $gpus := get $values.resources.limits "nvidia.com/gpu" | int -}}
    {{- if and $gpus (ne $gpus (int .ranks)) -}}
      {{- fail (printf "%s.resources.limits has %d nvidia.com/gpu, but each pod uses %d; set tensorParallelSize instead" $at $gpus (int .ranks)) -}}
    {{- end -}}
    {{- if not (has .model.kvDtype (list .model.dtype "fp8")) -}}
      {{- fail (printf "models.%s.kvDtype must equal dtype on a GPU, or be fp8" .model.key) -}}
    {{- end -}}
  {{- else if eq .model.kvDtype "fp8" -}}
    {{- fail (printf "models.%s.kvDtype fp8 needs gpu: true; on a CPU, use int8" .model.key) -}}
  {{- else if $values.kvOffload -}}
    {{- fail (printf "%s.kvOffload needs gpu: true; a CPU node has all its KV in host memory" $at) -}}
  {{- else if $values.kvHostSize -}}
    {{- fail (printf "%s.kvHostSize needs gpu: true; on a CPU, kvCacheSize sizes the one KV pool" $at) -}}
  {{- end -}}

  {{- $limit := dig "limits" "memory" "" $values.resources -}}
  {{- $limitBytes := include "millrace.bytes" $limit | int64 -}}
  {{- $sizes := dict "kvHostSize" $values.kvHostSize "kvCacheSize" (eq $values.kvCacheSize "auto" | ternary "" $values.kvCacheSize) -}}
  {{- if and (not $limit) (not $sizes.kvCacheSize) (not $values.gpu) -}}
    {{- fail (printf "%s.kvCacheSize must be a size, such as 8GiB, without a memory limit" $at) -}}
  {{- end -}}
  {{- $cudaGib := $values.gpu | ternary (int .ranks) 0 -}}
  {{- if and $limit (le $limitBytes (mul $cudaGib 0x40000000)) -}}
    {{- fail (printf "%s.resources.limits.memory is %v, but CUDA alone takes %dGi" $at $limit $cudaGib) -}}
  {{- end -}}
  {{- range $name, $size := $sizes -}}
    {{- if and $limit (ge (add (include "millrace.bytes" $size | mul $nodes) (mul $cudaGib 0x40000000)) $limitBytes) -}}
      {{- fail (printf "%s.%s of %s does not fit in resources.limits.memory of %v; raise the limit" $at $name $size $limit) -}}
    {{- end -}}
  {{- end -}}
  {{- if and $sizes.kvHostSize (lt (include "millrace.bytes" $sizes.kvHostSize | int64) (include "millrace.bytes" $sizes.kvCacheSize | int64)) -}}
    {{- fail (printf "%s.kvHostSize is less than kvCacheSize, of which it holds a copy" $at) -}}
  {{- end -}}

  {{- $disk := $values.kvDisk | default dict -}}
  {{- with ($disk.claim).size -}}
    {{- if $disk.volume }}{{ fail (printf "%s.kvDisk takes either claim or volume" $at) }}{{ end -}}
    {{- if not $disk.size }}{{ fail (printf "%s.kvDisk.claim needs kvDisk.size" $at) }}{{ end -}}
    {{- if gt $hosts 1 }}{{ fail (printf "%s.kvDisk.claim is not supported with nnodes above 1; use kvDisk.volume" $at) }}{{ end -}}
    {{- if lt (include "millrace.bytes" . | int64) (include "millrace.bytes" $disk.size | int64) -}}
      {{- fail (printf "%s.kvDisk.claim.size of %s is less than kvDisk.size of %s" $at . $disk.size) -}}
    {{- end -}}
  {{- else -}}
    {{- if ($disk.claim).className }}{{ fail (printf "%s.kvDisk.claim needs a size" $at) }}{{ end -}}
  {{- end -}}
  {{- $gib := include "millrace.ephemeralGib" (set . "root" $) | int64 -}}
  {{- with dig "limits" "ephemeral-storage" "" $values.resources -}}
    {{- if lt (include "millrace.bytes" . | int64) (mul $gib 0x40000000) -}}
      {{- fail (printf "%s.resources.limits.ephemeral-storage is %v, but kvDisk.size, downloadSize and lora.cacheSize need %dGi" $at . $gib) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
