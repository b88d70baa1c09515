{{/*
Helm deletes a value that a file leaves empty, so templates read optional sections with `default dict`. A value that is newer than 0.8.0
needs its default in the template too, because `helm upgrade --reuse-values` keeps the defaults of the chart that it replaces.
*/}}

{{/* Bytes of a size (100GiB) or of a Kubernetes quantity (2Gi, 1e9); 0 for none. */}}
{{- define "millrace.bytes" -}}
{{- $text := . | default 0 | toString | trimSuffix "B" -}}
{{- $unit := regexFind "[mkKMGTP]i?$" $text -}}
{{- $scales := dict "m" 1e-3 "k" 1e3 "K" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15
    "Ki" 0x400 "Mi" 0x100000 "Gi" 0x40000000 "Ti" 0x10000000000 "Pi" 0x4000000000000 -}}
{{- mulf (trimSuffix $unit $text) (get $scales $unit | default 1) | printf "%.0f" -}}
{{- end -}}

{{/* Whole GiB that hold a size and 5% for its bookkeeping. */}}
{{- define "millrace.gibFor" -}}
{{- divf (mulf (include "millrace.bytes" .) 1.05) 0x40000000 | ceil | int -}}
{{- end -}}

{{/*
The pools as a JSON list. Each has name, at (its place in the values), component, model, image, values with their final resources,
hosts, data (the data-parallel ranks of a replica), nodes and ranks on each host, and disk.
*/}}
{{- define "millrace.pools" -}}
{{- $pools := list -}}
{{- range $model := include "millrace.models" . | fromJsonArray -}}
  {{- range $role, $values := pick $model "prefill" "decode" -}}
    {{- $hosts := $values.nnodes | default 1 | int -}}
    {{- $data := $values.dataParallelSize | default 1 | int -}}
    {{- if not $values.enableExpertParallel -}}
      {{- $_ := set $values "replicas" (mul $values.replicas $data) -}}
      {{- $data = 1 -}}
    {{- end -}}
    {{- $ranks := mul ($values.tensorParallelSize | default 1) ($values.pipelineParallelSize | default 1) $data -}}
    {{- $pool := dict
        "name" (printf "%s-%s-%s" (include "millrace.name" $) $model.key $role)
        "at" (printf "models.%s.%s" $model.key $role)
        "component" $role "model" $model "values" $values "hosts" $hosts "ranks" (div $ranks $hosts)
        "data" $data "nodes" (div $data $hosts | max 1)
        "image" ($values.gpu | ternary "node-cuda" "node-cpu") -}}
    {{- $_ := set $values "resources" ($values.resources | default dict) -}}
    {{- $_ = set $pool "disk" (include "millrace.disk" $pool | fromJson) -}}
    {{- $own := get (get $.Values.models $model.key) $role | default dict -}}
    {{- $setResources := $values.gpu | ternary "millrace.setGpuResources" "millrace.setCpuMemory" -}}
    {{- include $setResources (dict "pool" $pool "own" ($own.resources | default dict)) -}}
    {{- $pools = append $pools $pool -}}
  {{- end -}}
{{- end -}}
{{- /* A node deletes other models' records from its directory, so pools that share a volume get one each. */ -}}
{{- range $pool := $pools -}}
  {{- range $pools -}}
    {{- if and $pool.disk.slots (ne .name $pool.name) (deepEqual .disk.volume $pool.disk.volume) -}}
      {{- $_ := set $pool.disk "path" (printf "/kv-disk/%s-%s" $pool.model.key $pool.component) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $pools -}}
{{- end -}}

{{/* The most data-parallel ranks that one pod has. Each has ports of its own. */}}
{{- define "millrace.podNodesMax" -}}
{{- $most := 1 -}}
{{- range include "millrace.pools" . | fromJsonArray }}{{ $most = max $most .nodes }}{{ end -}}
{{- $most -}}
{{- end -}}

{{/* A pool's KV disk as JSON: size, path, and either claim or volume. A volume that several pods can reach also has slots. */}}
{{- define "millrace.disk" -}}
{{- $given := .values.kvDisk | default dict -}}
{{- $disk := dict -}}
{{- if $given.size -}}
  {{- $disk = dict "size" $given.size "path" "/kv-disk" -}}
  {{- if ($given.claim).size -}}
    {{- $_ := set $disk "claim" $given.claim -}}
  {{- else -}}
    {{- $_ := set $disk "volume" ($given.volume | default (dict "emptyDir" dict)) -}}
    {{- if not (or (hasKey $disk.volume "emptyDir") (hasKey $disk.volume "ephemeral")) -}}
      {{- $pods := .values.autoscaling.enabled | ternary .values.autoscaling.maxReplicas .values.replicas -}}
      {{- $_ = set $disk "slots" ($given.slots | default $pods | max 1) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $disk -}}
{{- end -}}

{{/*
Takes pool, and own: the resources that the model sets. The pool defaults suit a CPU, and a GPU's KV pool would shrink to them,
so a GPU pool that still has them gets its own.
*/}}
{{- define "millrace.setGpuResources" -}}
{{- $values := .pool.values -}}
{{- $gpus := .pool.ranks -}}
{{- $nodes := .pool.nodes -}}
{{- $limits := $values.resources.limits | default dict -}}
{{- $requests := $values.resources.requests | default dict -}}
{{- if and (eq (toString $limits.memory) "2Gi") (not (dig "limits" "memory" "" .own)) -}}
  {{- $gib := mul 32 $gpus -}}
  {{- with $values.kvHostSize -}}
    {{- $gib = add (include "millrace.gibFor" . | mul $nodes) (mul 4 $gpus) -}}
    {{- /* The driver takes 1% of the pool for each rank of a node. gibFor covers the first. */ -}}
    {{- $gib = add $gib (div (include "millrace.gibFor" . | mul (sub $gpus $nodes)) 100) -}}
  {{- else -}}
    {{- if ne $values.kvCacheSize "auto" -}}
      {{- $gib = add (include "millrace.gibFor" $values.kvCacheSize | mul $nodes) (mul 4 $gpus) | max $gib -}}
    {{- end -}}
  {{- end -}}
  {{- $_ := set $limits "memory" (printf "%dGi" $gib) -}}
  {{- if and (eq (toString $requests.memory) "2Gi") (not (dig "requests" "memory" "" .own)) -}}
    {{- $_ = set $requests "memory" $limits.memory -}}
  {{- else if gt (include "millrace.bytes" $requests.memory | int64) (mul $gib 0x40000000) -}}
    {{- $_ = set $limits "memory" $requests.memory -}}
  {{- end -}}
  {{- if and (eq (toString $requests.cpu) "1") (not (dig "requests" "cpu" "" .own)) (not $limits.cpu) -}}
    {{- $_ = set $requests "cpu" (mul 2 $gpus) -}}
  {{- end -}}
{{- end -}}
{{- if not (hasKey $limits "nvidia.com/gpu") -}}
  {{- $_ := set $limits "nvidia.com/gpu" $gpus -}}
{{- end -}}
{{- $_ := set $values.resources "limits" $limits -}}
{{- end -}}

{{/* Takes the same. A CPU node keeps its weights in memory, so it gets them on top of a default limit that cannot hold them. */}}
{{- define "millrace.setCpuMemory" -}}
{{- $model := .pool.model -}}
{{- $values := .pool.values -}}
{{- $limits := $values.resources.limits | default dict -}}
{{- $requests := $values.resources.requests | default dict -}}
{{- $bytes := div (include "millrace.bytes" $model.downloadSize | int64) .pool.hosts -}}
{{- if and (eq (toString $limits.memory) "2Gi") (not (dig "limits" "memory" "" .own)) $model.huggingFace (gt $bytes 0x80000000) -}}
  {{- $gib := include "millrace.gibFor" $bytes | mul (eq $model.dtype "f32" | ternary 2 1) | add 2 -}}
  {{- if ne $values.kvCacheSize "auto" }}{{ $gib = add $gib (include "millrace.gibFor" $values.kvCacheSize | mul .pool.nodes) }}{{ end -}}
  {{- $_ := set $limits "memory" (printf "%dGi" $gib) -}}
  {{- if and (eq (toString $requests.memory) "2Gi") (not (dig "requests" "memory" "" .own)) -}}
    {{- $_ = set $requests "memory" $limits.memory -}}
  {{- else if gt (include "millrace.bytes" $requests.memory | int64) (mul $gib 0x40000000) -}}
    {{- $_ = set $limits "memory" $requests.memory -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* GiB that a pod of a pool writes to the machine's own disk, as far as the values tell. */}}
{{- define "millrace.ephemeralGib" -}}
{{- $sizes := list -}}
{{- $cache := include "millrace.fetchesModel" . | empty | ternary dict .root.Values.huggingFace.cacheVolume -}}
{{- if and .model.huggingFace (or (not $cache) (hasKey $cache "emptyDir")) }}{{ $sizes = append $sizes .model.downloadSize }}{{ end -}}
{{- $draft := include "millrace.draftWeights" . | fromYaml -}}
{{- if $draft.huggingFace }}{{ $sizes = append $sizes $draft.downloadSize }}{{ end -}}
{{- $volume := .disk.volume | default dict -}}
{{- if and (hasKey $volume "emptyDir") (not (dig "emptyDir" "medium" "" $volume)) }}{{ $sizes = append $sizes .disk.size }}{{ end -}}
{{- $nodeCache := .values.cacheVolume | default (dict "emptyDir" dict) -}}
{{- if hasKey $nodeCache "emptyDir" }}{{ $sizes = append $sizes ((.model.lora).cacheSize | default "10GiB") }}{{ end -}}
{{- $gib := 0 -}}
{{- range compact $sizes }}{{ $gib = add $gib (include "millrace.gibFor" .) }}{{ end -}}
{{- $gib -}}
{{- end -}}

{{/* Whether the pool's KV disk is a claim that only one machine can mount. Unknown, and so empty, under `helm template`. */}}
{{- define "millrace.diskIsOnOneMachine" -}}
{{- with dig "volume" "persistentVolumeClaim" "claimName" "" .disk -}}
  {{- $modes := lookup "v1" "PersistentVolumeClaim" $.root.Release.Namespace . | dig "spec" "accessModes" list -}}
  {{- if and (has "ReadWriteOnce" $modes) (not (has "ReadWriteMany" $modes)) }}true{{ end -}}
{{- end -}}
{{- end -}}

{{/*
The replicas of an autoscaled pool, or nothing if the chart can leave them out. Takes an entry of millrace.pools, with root, apiVersion
and kind.

When Helm drops a field that it has set, Kubernetes resets it, here to one pod. So the chart repeats the running count. With server-side
apply, that ends once the autoscaler has taken the field over. With client-side apply it never ends, which an annotation records.
*/}}
{{- define "millrace.autoscaledReplicas" -}}
{{- $namespace := .root.Release.Namespace -}}
{{- with $running := lookup .apiVersion .kind $namespace .name -}}
  {{- $isApplied := false -}}
  {{- $isSetByHelm := false -}}
  {{- range $running.metadata.managedFields -}}
    {{- if and (eq .operation "Apply") (hasPrefix "helm" .manager) -}}
      {{- $isApplied = true -}}
      {{- $isSetByHelm = hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas" -}}
    {{- end -}}
  {{- end -}}
  {{- if not $isApplied -}}
    {{- $wasAutoscaled := false -}}
    {{- range (lookup "autoscaling/v2" "HorizontalPodAutoscaler" $namespace "").items -}}
      {{- if eq .spec.scaleTargetRef.name $.name }}{{ $wasAutoscaled = true }}{{ end -}}
    {{- end -}}
    {{- $isSetByHelm = or (not $wasAutoscaled) (dig "annotations" "millrace/keeps-replicas" "" $running.metadata) -}}
  {{- end -}}
  {{- if $isSetByHelm -}}
    {{- /* A HorizontalPodAutoscaler leaves a pool of no pods alone. */ -}}
    {{- $least := $.values.autoscaling.external | default false | ternary 0 $.values.autoscaling.minReplicas -}}
    {{- max $running.spec.replicas $least -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The apiVersion and kind of a pool's workload, as JSON. */}}
{{- define "millrace.workload" -}}
{{- if gt (int .hosts) 1 -}}
  {{- dict "apiVersion" "leaderworkerset.x-k8s.io/v1" "kind" "LeaderWorkerSet" | toJson -}}
{{- else -}}
  {{- dict "apiVersion" "apps/v1" "kind" (empty .disk.claim | ternary "Deployment" "StatefulSet") | toJson -}}
{{- end -}}
{{- end -}}
